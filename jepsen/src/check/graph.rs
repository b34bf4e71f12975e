//! The transaction dependency graph and cycle search shared by the `append` and `wr` checkers, as
//! in Elle.
//!
//! Edges are `ww` (write dependency), `wr` (read dependency), `rw` (anti-dependency) and `rt`
//! (real-time order). Any cycle violates strict serializability. Its Adya classification (G0, G1c,
//! G-single, G2) shows which weaker isolation levels it also violates.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};

use super::finding::{Anomaly, Finding, Link};

/// Maximum number of start nodes per component in the search for a shortest cycle.
const STARTS_MAX: usize = 40;
/// Maximum number of components reported.
const CYCLES_MAX: usize = 10;

/// Write dependency: the target overwrote the source's write.
pub const WW: u8 = 1;
/// Read dependency: the target read the source's write.
pub const WR: u8 = 2;
/// Anti-dependency: the target overwrote the version that the source read.
pub const RW: u8 = 4;
/// Real-time order: the source completed before the target was invoked.
pub const RT: u8 = 8;

/// A transaction and its real-time interval.
#[derive(Clone, Copy, Debug)]
pub struct Node {
    /// The operation ID.
    pub id: u64,
    /// Invocation time.
    pub start: u64,
    /// Completion time, or `None` if the transaction was not acknowledged.
    pub end: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Edge {
    to: u32,
    kind: u8,
    /// The caller's index of the key.
    key: u32,
}

/// Transactions and their dependencies.
#[derive(Debug, Default)]
pub struct Graph {
    nodes: Vec<Node>,
    edges: Vec<Vec<Edge>>,
}

impl Graph {
    /// Creates a graph with only real-time edges.
    pub fn new(nodes: Vec<Node>) -> Self {
        let mut graph = Self { edges: vec![Vec::new(); nodes.len()], nodes };
        graph.add_real_time();
        graph
    }

    /// Adds a dependency through `key`. Self-edges are ignored.
    pub fn add(&mut self, from: usize, to: usize, kind: u8, key: usize) {
        if from != to {
            self.edges[from].push(Edge { to: to as u32, kind, key: key as u32 });
        }
    }

    /// Adds the transitive reduction of the real-time order.
    fn add_real_time(&mut self) {
        let mut moments: Vec<(u64, bool, usize)> = Vec::with_capacity(self.nodes.len() * 2);
        for (at, node) in self.nodes.iter().enumerate() {
            // Invocations sort before completions, so operations with equal timestamps are
            // concurrent.
            moments.push((node.start, false, at));
            moments.extend(node.end.map(|end| (end, true, at)));
        }
        moments.sort_unstable();
        let mut frontier: Vec<usize> = Vec::new();
        for (_, ends, at) in moments {
            if ends {
                let start = self.nodes[at].start;
                frontier.retain(|other| self.nodes[*other].end.is_some_and(|end| end >= start));
                frontier.push(at);
            } else {
                for &from in &frontier {
                    self.edges[from].push(Edge { to: at as u32, kind: RT, key: 0 });
                }
            }
        }
    }

    /// Reports one cycle per strongly connected component, classified by the weakest isolation
    /// level it violates. `key` maps a key index to its name.
    pub fn check(&self, finding: &mut Finding, key: impl Fn(u32) -> String) {
        let all: Vec<u32> = (0..self.nodes.len() as u32).collect();
        let mut suspects: Vec<Vec<u32>> = self.components(&all, WW | WR | RW | RT);
        let mut reported = 0;
        for mask in [WW, WW | WR, WW | WR | RW, WW | RT, WW | WR | RT, WW | WR | RW | RT] {
            let mut left = Vec::new();
            for suspect in suspects {
                let found = self.components(&suspect, mask);
                if found.is_empty() {
                    left.push(suspect);
                }
                for component in found {
                    reported += 1;
                    if reported <= CYCLES_MAX {
                        finding.add(self.anomaly(&component, mask, &key));
                    }
                }
            }
            suspects = left;
        }
    }

    /// Returns the strongly connected components with more than one node (Tarjan's algorithm),
    /// using only the nodes in `among` and the edge types in `mask`.
    fn components(&self, among: &[u32], mask: u8) -> Vec<Vec<u32>> {
        const NEW: u32 = u32::MAX;
        let place: HashMap<u32, u32> = match among.len() == self.nodes.len() {
            true => HashMap::new(),
            false => among.iter().enumerate().map(|(at, node)| (*node, at as u32)).collect(),
        };
        let local = |node: u32| if place.is_empty() { Some(node) } else { place.get(&node).copied() };
        let mut index = vec![NEW; among.len()];
        let mut low = vec![0u32; among.len()];
        let mut on_stack = vec![false; among.len()];
        let (mut stack, mut found, mut next) = (Vec::new(), Vec::new(), 0u32);
        let mut calls: Vec<(u32, usize)> = Vec::new();
        for root in 0..among.len() as u32 {
            if index[root as usize] != NEW {
                continue;
            }
            calls.push((root, 0));
            while let Some((at, step)) = calls.pop() {
                let me = at as usize;
                if index[me] == NEW {
                    (index[me], low[me], on_stack[me]) = (next, next, true);
                    next += 1;
                    stack.push(at);
                }
                let edges = &self.edges[among[me] as usize];
                let mut descend = None;
                for (step, one) in edges.iter().enumerate().skip(step) {
                    let Some(to) = local(one.to).filter(|_| one.kind & mask != 0) else { continue };
                    if index[to as usize] == NEW {
                        descend = Some((step, to));
                        break;
                    }
                    if on_stack[to as usize] {
                        low[me] = low[me].min(low[to as usize]);
                    }
                }
                if let Some((step, to)) = descend {
                    // This edge is visited again after the child returns, which propagates the
                    // low-link.
                    calls.push((at, step));
                    calls.push((to, 0));
                    continue;
                }
                if low[me] == index[me] {
                    let from =
                        stack.iter().rposition(|node| *node == at).expect("the component's root is on the stack");
                    let component: Vec<u32> = stack.drain(from..).collect();
                    component.iter().for_each(|node| on_stack[*node as usize] = false);
                    if component.len() > 1 {
                        found.push(component.into_iter().map(|node| among[node as usize]).collect());
                    }
                }
            }
        }
        found
    }

    /// Builds an anomaly from the cycle with the fewest `rw` edges, preferring shorter cycles.
    fn anomaly(&self, component: &[u32], mask: u8, key: &impl Fn(u32) -> String) -> Anomaly {
        let cycle = component
            .iter()
            .take(STARTS_MAX)
            .filter_map(|start| self.cycle(*start, component, mask))
            .min_by_key(|(cost, _)| *cost)
            .map_or(Vec::new(), |(_, cycle)| cycle);
        let count = |kind: u8| cycle.iter().filter(|(_, edge)| edge.kind == kind).count();
        let base = match (count(RW), count(WR)) {
            (0, 0) => "G0",
            (0, _) => "G1c",
            (1, _) => "G-single",
            _ => "G2",
        };
        let name = if count(RT) > 0 { format!("{base}-realtime") } else { base.to_owned() };
        let link = |(from, edge): &(u32, Edge)| {
            let (a, b) = (self.nodes[*from as usize].id, self.nodes[edge.to as usize].id);
            let (kind, why) = match edge.kind {
                WW => ("ww", format!("operation {b} overwrote operation {a}'s write to {}", key(edge.key))),
                WR => ("wr", format!("operation {b} observed operation {a}'s write to {}", key(edge.key))),
                RW => ("rw", format!("operation {a} did not observe operation {b}'s write to {}", key(edge.key))),
                _ => ("rt", format!("operation {a} completed before operation {b} was invoked")),
            };
            Link { from: a, to: b, kind, why }
        };
        let links: Vec<Link> = cycle.iter().map(link).collect();
        let text = links.iter().map(|link| format!("{} ({})", link.why, link.kind)).collect::<Vec<_>>().join("; ");
        let operations = links.iter().map(|link| link.from).collect();
        Anomaly { name, text, operations, cycle: links, ..Anomaly::default() }
    }

    /// Returns the lowest-cost cycle through `start` (Dijkstra's algorithm).
    fn cycle(&self, start: u32, component: &[u32], mask: u8) -> Option<(u64, Vec<(u32, Edge)>)> {
        const RW_COST: u64 = 1 << 32;
        let inside: std::collections::HashSet<u32> = component.iter().copied().collect();
        let mut best: HashMap<u32, (u64, u32, Edge)> = HashMap::new();
        let mut queue = BinaryHeap::from([Reverse((0u64, start))]);
        while let Some(Reverse((cost, at))) = queue.pop() {
            if at == start && cost > 0 {
                break;
            }
            if at != start && best[&at].0 < cost {
                continue;
            }
            for edge in self.edges[at as usize].iter().filter(|edge| edge.kind & mask != 0 && inside.contains(&edge.to))
            {
                let cost = cost + if edge.kind == RW { RW_COST } else { 1 + u64::from(edge.kind == RT) };
                if best.get(&edge.to).is_none_or(|known| cost < known.0) {
                    best.insert(edge.to, (cost, at, *edge));
                    queue.push(Reverse((cost, edge.to)));
                }
            }
        }
        let cost = best.get(&start)?.0;
        let mut cycle = Vec::new();
        let mut at = start;
        loop {
            let (_, from, edge) = best[&at];
            cycle.push((from, edge));
            at = from;
            if at == start {
                break;
            }
        }
        cycle.reverse();
        Some((cost, cycle))
    }
}

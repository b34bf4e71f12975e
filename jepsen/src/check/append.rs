//! The `append` checker: strict serializability of list-append transactions, as in Elle. The
//! elements of each list reveal its version order.
//!
//! Besides dependency cycles, it detects duplicate and never-written elements, aborted reads (G1a),
//! intermediate reads (G1b), incompatible orders (two reads of a list, neither a prefix of the
//! other) and lost appends.

use std::collections::{HashMap, HashSet};

use super::finding::Finding;
use super::graph::{Graph, Node, RW, WR, WW};
use crate::history::op::{Op, Reply, Request};
use crate::workload::append::PREFIX;

/// A micro-operation within a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Appends an element to a list.
    Append(String, u64),
    /// Reads a list.
    Read(String, Vec<u64>),
}

/// A list-append transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The operation ID.
    pub id: u64,
    /// Invocation time.
    pub start: u64,
    /// Completion time, or `None` if there was no response.
    pub end: Option<u64>,
    /// True if the transaction definitely did not take effect.
    pub failed: bool,
    /// The micro-operations. Only the appends are known if there was no response.
    pub steps: Vec<Step>,
}

/// Extracts the list-append transactions from a history.
pub fn lift(ops: &[Op]) -> Vec<Transaction> {
    ops.iter().filter_map(transaction).collect()
}

fn transaction(op: &Op) -> Option<Transaction> {
    let reply = op.reply();
    let single = Reply { replies: reply.cloned().into_iter().collect(), ..Reply::default() };
    let mut failed = op.is_rejected();
    let (requests, replies): (&[Request], &[Reply]) = match &op.request {
        Request::Txn(txn) => {
            // If the comparison failed, none of the appends took effect.
            failed |= reply.is_some_and(|reply| !reply.succeeded);
            (&txn.success, reply.map_or(&[], |reply| &reply.replies))
        }
        request @ Request::Range(range) if !range.serializable && range.revision == 0 => {
            (std::slice::from_ref(request), &single.replies)
        }
        _ => return None,
    };
    let mut steps = Vec::new();
    for (at, request) in requests.iter().enumerate() {
        match request {
            Request::Put(put) if put.key.starts_with(PREFIX) => {
                steps.push(Step::Append(put.key.clone(), put.value.rsplit(' ').next()?.parse().ok()?));
            }
            Request::Range(range) if range.key.starts_with(PREFIX) && !failed => {
                let Some(reply) = replies.get(at) else { continue };
                if range.end.is_none() && reply.kvs.is_empty() {
                    steps.push(Step::Read(range.key.clone(), Vec::new()));
                }
                steps.extend(reply.kvs.iter().map(|kv| Step::Read(kv.key.clone(), elements(&kv.value))));
            }
            _ => {}
        }
    }
    let end = reply.map(|_| op.end);
    (!steps.is_empty()).then_some(Transaction { id: op.id, start: op.start, end, failed, steps })
}

/// Parses a list. A non-numeric element becomes a value that no client appends.
fn elements(list: &str) -> Vec<u64> {
    list.split(' ').filter(|word| !word.is_empty()).map(|word| word.parse().unwrap_or(u64::MAX)).collect()
}

#[derive(Clone, Copy)]
struct Writer {
    /// Index of the transaction.
    at: usize,
    /// True if the same transaction appends to this key again later.
    intermediate: bool,
}

struct Run<'a> {
    finding: Finding,
    transactions: &'a [Transaction],
    keys: Vec<&'a str>,
    numbers: HashMap<&'a str, usize>,
    writers: HashMap<(usize, u64), Writer>,
    /// External reads as (key, transaction, list), with the transaction's own appends removed.
    reads: Vec<(usize, usize, &'a [u64])>,
}

/// Checks the transactions for strict serializability.
pub fn check(transactions: &[Transaction]) -> Finding {
    let mut run = Run {
        finding: Finding::new("append"),
        transactions,
        keys: Vec::new(),
        numbers: HashMap::new(),
        writers: HashMap::new(),
        reads: Vec::new(),
    };
    run.finding.checked = transactions.len() as u64;
    run.index();
    let orders = run.orders();
    run.check_missing(&orders);
    let graph = run.graph(&orders);
    let keys = std::mem::take(&mut run.keys);
    graph.check(&mut run.finding, |key| keys[key as usize].to_owned());
    run.finding
}

impl<'a> Run<'a> {
    fn number(&mut self, key: &'a str) -> usize {
        *self.numbers.entry(key).or_insert_with(|| {
            self.keys.push(key);
            self.keys.len() - 1
        })
    }

    fn index(&mut self) {
        for (at, transaction) in self.transactions.iter().enumerate() {
            let mut own: HashMap<usize, Vec<u64>> = HashMap::new();
            for step in &transaction.steps {
                match step {
                    Step::Append(key, element) => {
                        let key = self.number(key);
                        let mine = own.entry(key).or_default();
                        if let Some(writer) = mine.last().and_then(|last| self.writers.get_mut(&(key, *last))) {
                            writer.intermediate = true;
                        }
                        mine.push(*element);
                        self.writers.insert((key, *element), Writer { at, intermediate: false });
                    }
                    Step::Read(key, list) => {
                        let key = self.number(key);
                        let mine = own.get(&key).map_or(&[][..], |mine| mine);
                        match list.strip_suffix(mine) {
                            Some(before) => self.reads.push((key, at, before)),
                            None => {
                                let text = format!(
                                    "the transaction appended {mine:?} to {} and then read {list:?}",
                                    self.keys[key]
                                );
                                self.finding.add_anomaly("internal", text, [transaction.id]);
                            }
                        }
                    }
                }
            }
        }
    }

    /// Infers each key's version order from its longest read. All other reads must be prefixes of
    /// it.
    fn orders(&mut self) -> Vec<&'a [u64]> {
        let mut longest: Vec<(&[u64], usize)> = vec![(&[], 0); self.keys.len()];
        for &(key, at, list) in &self.reads {
            if list.len() > longest[key].0.len() {
                longest[key] = (list, at);
            }
        }
        for &(key, at, list) in &self.reads {
            let (order, other) = longest[key];
            let (mine, theirs) = (self.transactions[at].id, self.transactions[other].id);
            if !order.starts_with(list) {
                let text = format!(
                    "{} was read as {list:?}, which is not a prefix of another read, {order:?}",
                    self.keys[key]
                );
                self.finding.add_anomaly("incompatible-order", text, [mine, theirs]);
            }
            if let Some(writer) = list.last().and_then(|last| self.writers.get(&(key, *last)))
                && writer.intermediate
                && writer.at != at
            {
                let text =
                    format!("intermediate read: {} was read between two appends of one transaction", self.keys[key]);
                self.finding.add_anomaly("G1b", text, [self.transactions[writer.at].id, mine]);
            }
        }
        for (key, &(order, at)) in longest.iter().enumerate() {
            let (name, id) = (self.keys[key], self.transactions.get(at).map_or(0, |transaction| transaction.id));
            let mut seen = HashSet::new();
            for element in order {
                if !seen.insert(element) {
                    self.finding.add_anomaly("duplicate", format!("{name} contains {element} twice"), [id]);
                }
                match self.writers.get(&(key, *element)) {
                    None => self.finding.add_anomaly(
                        "phantom",
                        format!("{name} contains {element}, which was never appended"),
                        [id],
                    ),
                    Some(writer) if self.transactions[writer.at].failed => {
                        let text = format!("aborted read: {name} contains {element}, appended by a failed transaction");
                        self.finding.add_anomaly("G1a", text, [self.transactions[writer.at].id, id]);
                    }
                    Some(_) => {}
                }
            }
        }
        longest.into_iter().map(|(order, _)| order).collect()
    }

    /// Checks that a read includes every append acknowledged before its invocation.
    fn check_missing(&mut self, orders: &[&[u64]]) {
        // Cycle detection covers elements in the version order. An element that was never read is
        // not in that order, so it needs this check.
        let mut latest: Vec<Option<(u64, usize)>> = vec![None; self.keys.len()];
        for &(key, at, _) in &self.reads {
            latest[key] = latest[key].max(Some((self.transactions[at].start, at)));
        }
        let placed: Vec<HashSet<u64>> = orders.iter().map(|order| order.iter().copied().collect()).collect();
        let mut lost: Vec<(usize, u64, usize, usize)> = Vec::new();
        for (&(key, element), writer) in &self.writers {
            let transaction = &self.transactions[writer.at];
            let Some((start, reader)) = latest[key] else { continue };
            let over = transaction.end.is_some_and(|end| !transaction.failed && end < start);
            if over && !placed[key].contains(&element) {
                lost.push((key, element, writer.at, reader));
            }
        }
        lost.sort_unstable();
        for (key, element, writer, reader) in lost {
            let text = format!("acknowledged append of {element} to {} is missing from every read", self.keys[key]);
            self.finding.add_anomaly("lost-append", text, [self.transactions[writer].id, self.transactions[reader].id]);
        }
    }

    fn graph(&self, orders: &[&[u64]]) -> Graph {
        let node = |one: &Transaction| Node { id: one.id, start: one.start, end: one.end.filter(|_| !one.failed) };
        let mut graph = Graph::new(self.transactions.iter().map(node).collect());
        let writer = |key: usize, element: u64| self.writers.get(&(key, element)).map(|writer| writer.at);
        for (key, order) in orders.iter().enumerate() {
            for pair in order.windows(2) {
                if let (Some(from), Some(to)) = (writer(key, pair[0]), writer(key, pair[1])) {
                    graph.add(from, to, WW, key);
                }
            }
        }
        for &(key, at, list) in &self.reads {
            if let Some(from) = list.last().and_then(|last| writer(key, *last)) {
                graph.add(from, at, WR, key);
            }
            if let Some(to) = orders[key].get(list.len()).and_then(|next| writer(key, *next)) {
                graph.add(at, to, RW, key);
            }
        }
        graph
    }
}

#[cfg(test)]
mod tests {
    use super::Step::{Append, Read};
    use super::*;

    fn transaction(id: u64, times: (u64, u64), steps: &[Step]) -> Transaction {
        Transaction { id, start: times.0, end: Some(times.1), failed: false, steps: steps.to_vec() }
    }

    fn append(key: &str, element: u64) -> Step {
        Append(key.into(), element)
    }

    fn read(key: &str, list: &[u64]) -> Step {
        Read(key.into(), list.to_vec())
    }

    fn names(transactions: &[Transaction]) -> Vec<String> {
        check(transactions).anomalies.into_iter().map(|anomaly| anomaly.name).collect()
    }

    #[test]
    fn strictly_serializable_history_is_valid() {
        let one = transaction(1, (0, 10), &[append("x", 1)]);
        let two = transaction(2, (5, 20), &[read("x", &[1]), append("x", 2)]);
        let three = transaction(3, (15, 30), &[read("x", &[1])]);
        let four = transaction(4, (31, 40), &[read("x", &[1, 2])]);
        assert_eq!(names(&[one, two, three, four]), Vec::<String>::new());
    }

    #[test]
    fn cycles_are_classified_by_their_edges() {
        let ww = [
            transaction(1, (0, 9), &[append("x", 1), append("y", 1)]),
            transaction(2, (0, 9), &[append("x", 2), append("y", 2)]),
            transaction(3, (10, 11), &[read("x", &[1, 2]), read("y", &[2, 1])]),
        ];
        let finding = check(&ww);
        assert!(finding.has("G0"), "{finding}");
        let cycle = &finding.anomalies[0].cycle;
        assert_eq!((cycle.len(), cycle[0].kind, cycle[1].kind), (2, "ww", "ww"));
        let wr = [
            transaction(1, (0, 9), &[append("x", 1), read("y", &[1])]),
            transaction(2, (0, 9), &[append("y", 1), read("x", &[1])]),
        ];
        assert_eq!(names(&wr), ["G1c"]);
        let single = [
            transaction(1, (0, 9), &[append("x", 1), append("y", 1)]),
            transaction(2, (0, 9), &[read("x", &[1]), read("y", &[])]),
            transaction(3, (0, 9), &[read("y", &[1])]),
        ];
        assert_eq!(names(&single), ["G-single"]);
        let skew = [
            transaction(1, (0, 9), &[read("x", &[]), append("y", 1)]),
            transaction(2, (0, 9), &[read("y", &[]), append("x", 1)]),
            transaction(3, (10, 11), &[read("x", &[1]), read("y", &[1])]),
        ];
        assert_eq!(names(&skew), ["G2"]);
        let stale = [
            transaction(1, (0, 5), &[append("x", 1)]),
            transaction(2, (6, 9), &[read("x", &[])]),
            transaction(3, (0, 9), &[read("x", &[1])]),
        ];
        assert_eq!(names(&stale), ["G-single-realtime"]);
    }

    #[test]
    fn detects_non_cycle_anomalies() {
        let failed = Transaction { failed: true, ..transaction(1, (0, 5), &[append("x", 1)]) };
        assert_eq!(names(&[failed, transaction(2, (6, 9), &[read("x", &[1])])]), ["G1a"]);
        let middle = [
            transaction(1, (0, 5), &[append("x", 1), append("x", 2)]),
            transaction(2, (0, 9), &[read("x", &[1])]),
            transaction(3, (0, 9), &[read("x", &[1, 2])]),
        ];
        assert!(names(&middle).contains(&"G1b".into()));
        assert_eq!(names(&[transaction(1, (0, 5), &[read("x", &[7])])]), ["phantom"]);
        let twice = [transaction(1, (0, 5), &[append("x", 1)]), transaction(2, (6, 9), &[read("x", &[1, 1])])];
        assert!(names(&twice).contains(&"duplicate".into()));
        assert_eq!(names(&[transaction(1, (0, 5), &[append("x", 1), read("x", &[])])]), ["internal"]);
        let lost = [transaction(1, (0, 5), &[append("x", 1)]), transaction(2, (6, 9), &[read("x", &[])])];
        assert_eq!(names(&lost), ["lost-append"]);
        let split = [
            transaction(1, (0, 5), &[append("x", 1)]),
            transaction(2, (0, 5), &[append("x", 2)]),
            transaction(3, (6, 9), &[read("x", &[1, 2])]),
            transaction(4, (6, 9), &[read("x", &[2])]),
        ];
        assert!(names(&split).contains(&"incompatible-order".into()));
    }
}

//! The simulation's nemesis: injects and heals faults on a schedule derived from the seed. Faults
//! of different kinds can overlap.

use std::collections::BTreeMap;
use std::time::Duration;

use jepsen::rng::Rng;
use kelson_server::raft::membership::Change;
use kelson_store::storage::fs::Faults;

use crate::cluster::{Cluster, ProcessExit};
use crate::member::{AdminRequest, STOPPED};
use crate::network::peer_url;
use crate::plan::{GRACE, Kind};
use crate::repair::may_wipe;

/// Maximum downtime before a process is restarted.
const DOWN_MS_MAX: u64 = 2_500;
/// Minimum and maximum duration of a network or disk fault.
const FAULT_MS: (u64, u64) = (100, 3_000);
/// Range of sync latencies on a slow disk.
const SLOW_SYNC_MICROS: (u64, u64) = (20_000, 400_000);
/// Range of maximum message latencies on a slow link.
const SLOW_MESSAGE_MS: (u64, u64) = (100, 800);
/// Upper bound on the free space that a `disk-full` fault leaves.
const FREE_BYTES_MAX: u64 = 40 << 10;
/// Choices for the fraction of unsynced data that survives a power cut.
const SURVIVAL_FRACTIONS: [f64; 4] = [0.0, 0.3, 0.6, 0.95];

/// Choices for the fraction of requests to duplicate.
const DUPLICATE_FRACTIONS: [f64; 3] = [0.1, 0.4, 1.0];

/// Time for which a majority runs with empty disks. Enough to wrongly bootstrap a cluster.
const DETACHED: Duration = Duration::from_secs(9);
/// Choices for `--leader-priority`.
const PRIORITIES: [Option<u32>; 4] = [None, Some(0), Some(5), Some(10)];

/// The action that heals a fault.
#[derive(Clone, Debug)]
enum Undo {
    Pass(Vec<(usize, usize)>, bool),
    Release(Vec<(usize, usize)>),
    Latency(usize, usize),
    Accept(usize),
    Disk(usize),
    Sync(usize),
    Start(usize),
    Duplicator(usize),
    Reattach,
}

/// Schedules the faults of one run.
pub struct Nemesis {
    rng: Rng,
    next_at: Duration,
    undo: Vec<(Duration, Undo)>,
    admin_requests: u64,
    /// Faults by kind.
    pub counts: BTreeMap<Kind, u64>,
    /// Number of processes that were killed or exited.
    pub crashes: u64,
    /// A chronological log of the nemesis's actions.
    pub list: Vec<(Duration, String)>,
}

impl Nemesis {
    /// Creates the nemesis for `seed`.
    pub fn new(seed: u64) -> Self {
        Self {
            rng: Rng::new(seed).fork(3),
            next_at: Duration::from_millis(300),
            undo: Vec::new(),
            admin_requests: 0,
            counts: BTreeMap::new(),
            crashes: 0,
            list: Vec::new(),
        }
    }

    /// Handles process exits, heals expired faults and injects the next fault if it is due.
    pub fn step(&mut self, cluster: &mut Cluster, ended: Vec<ProcessExit>) {
        let now = cluster.elapsed();
        for ProcessExit { slot, reason, disk_failed } in ended {
            self.crashes += 1;
            self.note(cluster, format!("node {slot} exited: {reason}"));
            let was_removed = reason.contains("removed from the cluster");
            if was_removed && !cluster.world.plan.self_heals {
                cluster.vacate(slot);
                continue;
            }
            if !disk_failed && !was_removed && reason != STOPPED {
                cluster.world.monitor.record_violation("member", format!("node {slot} exited unexpectedly: {reason}"));
            }
            if reason == STOPPED && self.rng.chance(0.4) {
                let (keep, seed) = (*self.rng.pick(&SURVIVAL_FRACTIONS), self.rng.bits());
                cluster.cut_power(slot, keep, seed);
                self.note(cluster, format!("node {slot} loses power (keep={keep})"));
            }
            self.start_later(now, slot);
        }
        let (due, later) = std::mem::take(&mut self.undo).into_iter().partition(|(at, _)| *at <= now);
        self.undo = later;
        let due: Vec<(Duration, Undo)> = due;
        due.into_iter().for_each(|(_, undo)| self.end(cluster, undo));
        if now >= self.next_at.max(cluster.world.plan.warm_up) {
            let calm = cluster.world.plan.calm_ms;
            self.next_at = now + Duration::from_millis(self.rng.between(1, 2 * calm));
            let kind = *self.rng.pick(&cluster.world.plan.kinds);
            if let Some(what) = self.begin(cluster, kind) {
                // A `duplicate` fault counts only if it took effect, which `count_copies`
                // determines after the run.
                if kind != Kind::Duplicate {
                    *self.counts.entry(kind).or_default() += 1;
                }
                self.note(cluster, format!("{}: {what}", kind.name()));
            }
        }
    }

    fn note(&mut self, cluster: &Cluster, what: String) {
        cluster.world.monitor.trace.note(format_args!("FAULT {what}"));
        self.list.push((cluster.elapsed(), what));
    }

    fn start_later(&mut self, now: Duration, slot: usize) {
        let pause = self.rng.below(DOWN_MS_MAX);
        self.undo.push((now + Duration::from_millis(pause), Undo::Start(slot)));
    }

    fn end(&mut self, cluster: &mut Cluster, undo: Undo) {
        match undo {
            Undo::Pass(ways, reset) => {
                for (from, to) in ways {
                    cluster.pass(from, to);
                    if reset {
                        cluster.world.connections.reset(from, to);
                    }
                }
            }
            Undo::Release(pairs) => pairs.into_iter().for_each(|(a, b)| cluster.release(a, b)),
            Undo::Latency(a, b) => cluster.set_latency(a, b, cluster.world.plan.latency_ms.1),
            Undo::Accept(slot) => cluster.world.connections.accept(slot),
            Undo::Disk(slot) => cluster.set_faults(slot, Faults::default()),
            Undo::Sync(slot) => *cluster.slots[slot].sync_micros.lock() = cluster.world.plan.sync_micros,
            Undo::Reattach => cluster.reattach(),
            Undo::Start(slot) => cluster.start(slot),
            Undo::Duplicator(slot) => cluster.slots[slot].copies.close(),
        }
    }

    fn later(&mut self, cluster: &Cluster, undo: Undo) {
        let lasts = Duration::from_millis(self.rng.between(FAULT_MS.0, FAULT_MS.1));
        self.undo.push((cluster.elapsed() + lasts, undo));
    }

    fn pair(&mut self, running: &[usize]) -> Option<(usize, usize)> {
        let a = *self.rng.pick(running);
        let others: Vec<usize> = running.iter().copied().filter(|&other| other != a).collect();
        (!others.is_empty()).then(|| (a, *self.rng.pick(&others)))
    }

    /// Injects a fault and returns its description, or `None` if the fault is not currently
    /// possible.
    fn begin(&mut self, cluster: &mut Cluster, kind: Kind) -> Option<String> {
        let running = cluster.running();
        if running.is_empty() {
            return None;
        }
        match kind {
            Kind::Partition | Kind::OneWay | Kind::Hold | Kind::Delay | Kind::Loss | Kind::Reset => {
                self.begin_network(cluster, kind, &running)
            }
            Kind::Reject => self.begin_reject(cluster, &running),
            Kind::Kill | Kind::PowerCut | Kind::Blackout => Some(self.begin_crash(cluster, kind, &running)),
            Kind::DiskFull | Kind::FailedSync | Kind::SlowDisk => {
                let slot = *self.rng.pick(&running);
                Some(self.begin_disk(cluster, kind, slot))
            }
            Kind::ClockJump => {
                let slot = *self.rng.pick(&running);
                let most: u64 = *self.rng.pick(&[2_000, 3_600_000, 315_360_000_000]);
                let by = self.rng.below(2 * most) as i64 - most as i64;
                cluster.set_wall_offset(slot, by);
                Some(format!("node {slot} by {by} ms"))
            }
            Kind::Transfer | Kind::Snapshot | Kind::Compact | Kind::Member => self.send_admin(cluster, kind),
            Kind::Wipe | Kind::WipeMajority | Kind::Spare | Kind::Priority => {
                let slot = *self.rng.pick(&running);
                self.begin_repair(cluster, kind, slot)
            }
            Kind::Stop => {
                let live = cluster.live();
                let slot = *live.get(self.rng.below(live.len().max(1) as u64) as usize)?;
                cluster.slots[slot].stop();
                Some(format!("node {slot}"))
            }
            Kind::Duplicate => {
                let slot = *self.rng.pick(&running);
                let share = *self.rng.pick(&DUPLICATE_FRACTIONS);
                cluster.slots[slot].copies.open(share);
                self.later(cluster, Undo::Duplicator(slot));
                Some(format!("requests to node {slot}, with probability {share}"))
            }
        }
    }

    fn begin_repair(&mut self, cluster: &mut Cluster, kind: Kind, slot: usize) -> Option<String> {
        if cluster.has_detached() {
            return None;
        }
        let now = cluster.elapsed();
        let what = match kind {
            Kind::Wipe if may_wipe(cluster, slot) => {
                cluster.wipe(slot);
                self.start_later(now, slot);
                format!("node {slot}")
            }
            // If the survivor had no data either, a bootstrap would be correct. The outage
            // is long, so a run has at most one.
            Kind::WipeMajority if cluster.live().contains(&slot) && !self.counts.contains_key(&kind) => {
                cluster.kill(slot);
                for other in (0..cluster.slots.len()).filter(|other| *other != slot) {
                    cluster.detach(other);
                    cluster.start(other);
                }
                self.start_later(now + DETACHED - Duration::from_millis(DOWN_MS_MAX), slot);
                self.undo.push((now + DETACHED, Undo::Reattach));
                format!("all except node {slot}")
            }
            // A second outage would cost the quorum that the replacement needs.
            Kind::Spare if cluster.down().is_empty() => {
                cluster.kill(slot);
                self.start_later(now + 2 * GRACE, slot);
                format!("node {slot} is down beyond the grace time")
            }
            Kind::Priority => {
                let priority = *self.rng.pick(&PRIORITIES);
                cluster.kill(slot);
                *cluster.slots[slot].priority.lock() = priority;
                cluster.start(slot);
                format!("node {slot} to {priority:?}")
            }
            _ => return None,
        };
        self.crashes += 1;
        Some(what)
    }

    fn begin_network(&mut self, cluster: &mut Cluster, kind: Kind, running: &[usize]) -> Option<String> {
        let (a, b) = self.pair(running)?;
        let between = |one: &[usize], two: &[usize]| -> Vec<(usize, usize)> {
            one.iter().flat_map(|&a| two.iter().map(move |&b| (a, b))).collect()
        };
        match kind {
            Kind::Partition => {
                let (one, two): (Vec<usize>, Vec<usize>) =
                    running.iter().partition(|&&slot| slot == a || (slot != b && self.rng.chance(0.4)));
                let ways = [between(&one, &two), between(&two, &one)].concat();
                ways.iter().for_each(|&(from, to)| cluster.drop_messages(from, to));
                let reset = self.rng.chance(0.7);
                self.later(cluster, Undo::Pass(ways, reset));
                Some(format!("{one:?} | {two:?}"))
            }
            Kind::OneWay => {
                let ways = if self.rng.chance(0.5) {
                    vec![(a, b)]
                } else {
                    between(&[a], &running.iter().copied().filter(|&to| to != a).collect::<Vec<_>>())
                };
                ways.iter().for_each(|&(from, to)| cluster.drop_messages(from, to));
                let reset = self.rng.chance(0.7);
                self.later(cluster, Undo::Pass(ways.clone(), reset));
                Some(format!("{ways:?}"))
            }
            Kind::Hold => {
                let pairs: Vec<(usize, usize)> =
                    running.iter().filter(|&&other| other != a).map(|&other| (a, other)).collect();
                pairs.iter().for_each(|&(a, b)| cluster.hold(a, b));
                self.later(cluster, Undo::Release(pairs));
                Some(format!("node {a}"))
            }
            Kind::Delay => {
                let most = self.rng.between(SLOW_MESSAGE_MS.0, SLOW_MESSAGE_MS.1);
                cluster.set_latency(a, b, most);
                self.later(cluster, Undo::Latency(a, b));
                Some(format!("{a} - {b} up to {most} ms"))
            }
            Kind::Loss => {
                let ways = vec![(a, b), (b, a)];
                ways.iter().for_each(|&(from, to)| cluster.drop_messages(from, to));
                let moment = Duration::from_millis(self.rng.between(1, 80));
                self.undo.push((cluster.elapsed() + moment, Undo::Pass(ways, self.rng.chance(0.5))));
                Some(format!("{a} - {b} for {moment:?}"))
            }
            _ => {
                let reset = cluster.world.connections.reset(a, b);
                Some(format!("{a} - {b}, {reset} connections"))
            }
        }
    }

    /// Makes a live leader look dead to some members. If they are a majority, they elect another
    /// leader while this one still holds its lease and serves clients.
    fn begin_reject(&mut self, cluster: &Cluster, running: &[usize]) -> Option<String> {
        let (leader, _) = cluster.nodes().into_iter().find(|(_, node)| node.is_leader())?;
        let callers: Vec<usize> =
            running.iter().copied().filter(|&slot| slot != leader && self.rng.chance(0.7)).collect();
        if callers.is_empty() {
            return None;
        }
        let is_mutual = self.rng.chance(0.6);
        for &caller in &callers {
            cluster.world.connections.reject(caller, leader);
            if is_mutual {
                cluster.world.connections.reject(leader, caller);
            }
        }
        self.later(cluster, Undo::Accept(leader));
        Some(format!("{callers:?} to node {leader}, mutual: {is_mutual}"))
    }

    fn begin_crash(&mut self, cluster: &mut Cluster, kind: Kind, running: &[usize]) -> String {
        let now = cluster.elapsed();
        let keep = *self.rng.pick(&SURVIVAL_FRACTIONS);
        let slots = match kind {
            Kind::Blackout => running.to_vec(),
            _ => vec![*self.rng.pick(running)],
        };
        for &slot in &slots {
            self.crashes += 1;
            let seed = self.rng.bits();
            if kind == Kind::Kill {
                cluster.kill(slot);
            } else {
                cluster.cut_power(slot, keep, seed);
            }
            self.start_later(now, slot);
        }
        format!("nodes {slots:?} (keep={keep})")
    }

    fn begin_disk(&mut self, cluster: &mut Cluster, kind: Kind, slot: usize) -> String {
        match kind {
            Kind::DiskFull => {
                let used = cluster.slots[slot].disk.lock().inner.used_bytes();
                let capacity = used + self.rng.below(FREE_BYTES_MAX);
                cluster.set_faults(slot, Faults { capacity_bytes: Some(capacity), ..Faults::default() });
                self.later(cluster, Undo::Disk(slot));
                format!("node {slot} at {capacity} bytes")
            }
            Kind::FailedSync => {
                let after = self.rng.below(4);
                cluster.set_faults(slot, Faults { fail_sync_after: Some(after), ..Faults::default() });
                self.later(cluster, Undo::Disk(slot));
                format!("node {slot}, successful syncs left: {after}")
            }
            _ => {
                *cluster.slots[slot].sync_micros.lock() = SLOW_SYNC_MICROS;
                self.later(cluster, Undo::Sync(slot));
                format!("node {slot}")
            }
        }
    }

    /// Sends an administrative request to a random ready member.
    fn send_admin(&mut self, cluster: &mut Cluster, kind: Kind) -> Option<String> {
        let live = cluster.live();
        if live.is_empty() {
            return None;
        }
        let by = *self.rng.pick(&live);
        let members = cluster.members()?;
        let member = self.rng.pick(&members).clone();
        let admin_request = match kind {
            Kind::Transfer => AdminRequest::Change(Change::MoveLeader(member.id)),
            Kind::Snapshot => AdminRequest::Snapshot,
            Kind::Compact => AdminRequest::Compact(self.rng.below(20) as i64),
            _ => {
                let learner = members.iter().find(|member| member.is_learner);
                let is_free = |slot: &usize| cluster.slots[*slot].assigned_member.lock().is_none();
                let free = (0..cluster.slots.len()).find(is_free);
                match (learner, free, self.rng.below(4)) {
                    (Some(learner), _, 0 | 1) => AdminRequest::Change(Change::Promote(learner.id)),
                    (_, Some(slot), 1 | 2) => AdminRequest::Change(Change::Add {
                        peer_urls: vec![peer_url(slot)],
                        is_learner: learner.is_none() && self.rng.chance(0.5),
                    }),
                    _ if members.len() > 1 => AdminRequest::Change(Change::Remove(member.id)),
                    _ => return None,
                }
            }
        };
        self.admin_requests += 1;
        cluster.slots[by].send_admin(self.admin_requests, admin_request.clone());
        Some(format!("{admin_request:?} sent to node {by}"))
    }

    /// Adds the effective `duplicate` windows to the fault counts, and returns the number of
    /// duplicates handled. Called after the run.
    pub fn count_copies(&mut self, cluster: &Cluster) -> u64 {
        let mut copies = 0;
        for (windows, handled) in cluster.slots.iter().map(|slot| slot.copies.handled()) {
            if windows > 0 {
                *self.counts.entry(Kind::Duplicate).or_default() += windows;
            }
            copies += handled;
        }
        copies
    }

    /// Heals all faults. Queued duplicates are still delivered, like any message in flight.
    pub fn heal(&mut self, cluster: &mut Cluster) {
        self.undo.clear();
        cluster.heal();
        cluster.reattach();
        for slot in 0..cluster.slots.len() {
            cluster.set_faults(slot, Faults::default());
            cluster.slots[slot].copies.close();
            cluster.world.connections.accept(slot);
            *cluster.slots[slot].sync_micros.lock() = cluster.world.plan.sync_micros;
        }
        for slot in cluster.down() {
            cluster.start(slot);
        }
        self.note(cluster, "all faults healed".to_owned());
    }
}

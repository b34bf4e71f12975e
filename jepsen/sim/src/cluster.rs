//! The simulated cluster: turmoil hosts, the members that run on them, and the fault injection
//! primitives that the nemesis calls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kelson_base::proto::etcdserverpb as pb;
use kelson_server::raft::Node;

use crate::clients::Clients;
use crate::determinism::{self, EPOCH_SECONDS};
use crate::disk::TracedDisk;
use crate::member::{self, MemberIdentity, NOT_STARTED, Slot, World};
use crate::monitor::Monitor;
use crate::network::{Connections, host};
use crate::plan::{DRIFT_PERMILLE_MAX, Mutant, Plan};
use crate::trace::Trace;

/// Simulated time per step. Messages are delivered only between steps.
pub const TICK: Duration = Duration::from_millis(1);
/// Number of steps between checks of leadership, alarms and WAL failures.
const POLL_STEPS: u64 = 4;
/// A member must exit within this time of a failed WAL write or sync.
pub const STOP_DEADLINE: Duration = Duration::from_secs(1);
/// Lease expiry tolerance on top of the maximum drift, in thousandths. Needed because clocks
/// advance in ticks.
const CLOCK_SLACK_PERMILLE: u64 = 10;

/// A cluster running inside one turmoil simulation.
pub struct Cluster {
    /// State shared by all members.
    pub world: World,
    /// The simulated machines, each of which holds at most one member.
    pub slots: Vec<Arc<Slot>>,
    sim: turmoil::Sim<'static>,
    steps: u64,
    /// Wall clock offset of each slot.
    wall_offset_ms: Vec<i64>,
    /// Directed links that drop all messages.
    cut: BTreeSet<(usize, usize)>,
    /// Links that buffer all messages until released.
    held: BTreeSet<(usize, usize)>,
    /// Slots with a running process.
    running: BTreeSet<usize>,
    /// For each slot, the disk's failure count at process start, and the time at which a WAL write
    /// or sync failed.
    failures: Vec<(u64, Option<Duration>)>,
    /// IDs of members that have had a disk. A member that has lost its disk is never restarted.
    used: BTreeSet<u64>,
    /// The disks that [`Cluster::detach`] took from their slots.
    detached: Vec<(usize, TracedDisk, Option<MemberIdentity>)>,
    cluster_id: u64,
}

/// A process exit that was not caused by a kill or power cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProcessExit {
    /// The slot of the process.
    pub slot: usize,
    /// The exit reason that the member reported.
    pub reason: String,
    /// True if the disk failed, or was full at a point where the member cannot wait for space.
    pub disk_failed: bool,
}

impl Cluster {
    /// Creates the cluster and starts the plan's initial members.
    pub fn new(plan: Plan, prints: bool) -> Self {
        let trace = Arc::new(Trace::new(prints));
        let second_permille = 1_000_000 / (1000 + DRIFT_PERMILLE_MAX) - CLOCK_SLACK_PERMILLE;
        let monitor = Monitor::new(trace, second_permille);
        let slots: Vec<Arc<Slot>> = (0..plan.slots).map(|number| Slot::new(number, &plan, &monitor)).collect();
        let clients = Arc::new(Clients::new(&plan));
        let world = World {
            plan: Arc::new(plan),
            monitor,
            connections: Arc::new(Connections::default()),
            clients,
            api: Arc::default(),
            fast_elections: Arc::default(),
        };
        let plan = &world.plan;
        let mut sim = turmoil::Builder::new()
            .rng_seed(plan.seed)
            .epoch(epoch())
            .tick_duration(TICK)
            .simulation_duration(Duration::from_secs(3600))
            .min_message_latency(Duration::from_millis(plan.latency_ms.0))
            .max_message_latency(Duration::from_millis(plan.latency_ms.1))
            .tcp_capacity(1 << 12)
            .enable_random_order()
            .build();
        let member_slots = if plan.self_heals {
            vec![MemberIdentity::default(); plan.slots]
        } else {
            member::initial_identities(plan.members)
        };
        let running: BTreeSet<usize> = (0..member_slots.len()).collect();
        let cluster_id = member_slots[0].cluster_id;
        for (slot, assigned_member) in slots.iter().zip(member_slots) {
            *slot.assigned_member.lock() = Some(assigned_member);
        }
        for slot in &slots {
            let (world, slot) = (world.clone(), slot.clone());
            sim.host(host(slot.number), move || {
                let (world, slot) = (world.clone(), slot.clone());
                async move {
                    if slot.assigned_member.lock().is_none() {
                        return Ok(());
                    }
                    let reason = member::run(world, slot.clone()).await;
                    *slot.exit_reason.lock() = Some(reason);
                    // Wait for `Cluster::reap` to crash this host.
                    std::future::pending().await
                }
            });
        }
        if plan.is_api {
            let driver = crate::api::drive(world.api.clone(), plan.clone(), world.monitor.clone());
            sim.client("api", async {
                driver.await;
                Ok(())
            });
        }
        let used = slots
            .iter()
            .filter_map(|slot| slot.assigned_member.lock().as_ref().map(|assigned_member| assigned_member.member_id))
            .collect();
        let (count, mutant) = (plan.slots, plan.mutant);
        let cluster = Self {
            world,
            slots,
            sim,
            steps: 0,
            wall_offset_ms: vec![0; count],
            cut: BTreeSet::new(),
            held: BTreeSet::new(),
            running,
            failures: vec![(0, None); count],
            used,
            detached: Vec::new(),
            cluster_id,
        };
        if mutant == Some(Mutant::LyingSync) {
            (0..count).for_each(|slot| cluster.set_faults(slot, kelson_store::storage::fs::Faults::default()));
        }
        cluster
    }

    /// Returns the simulated time since the start of the run.
    pub fn elapsed(&self) -> Duration {
        self.sim.elapsed()
    }

    /// Returns the number of steps taken.
    pub fn steps(&self) -> u64 {
        self.steps
    }

    /// Advances the simulation by one tick. Reaps and returns the processes that exited.
    pub fn step(&mut self) -> Vec<ProcessExit> {
        let now = self.sim.elapsed();
        determinism::set_elapsed(now);
        self.world.monitor.trace.set_elapsed(now);
        for slot in &self.slots {
            let drift = self.world.plan.drift_permille[slot.number];
            let monotonic = now + now / 1000 * drift.max(0) as u32;
            let monotonic = monotonic - now / 1000 * drift.min(0).unsigned_abs() as u32;
            let wall = EPOCH_SECONDS as i64 * 1000 + now.as_millis() as i64 + self.wall_offset_ms[slot.number];
            slot.clock.set(monotonic, wall.max(0) as u64);
        }
        if let Err(error) = self.sim.step() {
            self.world.monitor.record_violation("harness", format!("a host failed: {error}"));
        }
        self.steps += 1;
        if self.steps.is_multiple_of(POLL_STEPS) {
            self.poll_members();
        }
        self.reap()
    }

    fn poll_members(&mut self) {
        let now = self.elapsed();
        for &number in &self.running {
            let slot = &self.slots[number];
            if let Some(node) = &*slot.node.lock() {
                let role = node.role();
                if role.is_leader {
                    self.world.monitor.leads(role.term, node.status().member_id);
                }
                if self.world.plan.self_heals && role.is_leader {
                    self.world.monitor.votes(node.settled_voters().unwrap_or_default());
                }
                if node.store().alarms().iter().any(|alarm| !jepsen::api::ALARM_MEMBERS.contains(&alarm.member_id)) {
                    self.world.monitor.record_violation("alarm", format!("{:?} on {number}", node.store().alarms()));
                }
            }
            let failed = slot.disk.lock().log_failures() > 0;
            match self.failures[number].1 {
                None if failed => self.failures[number].1 = Some(now),
                Some(since) if now > since + STOP_DEADLINE => {
                    self.world
                        .monitor
                        .record_violation("failed-log", format!("node {number} is still running after a WAL failure"));
                    self.failures[number].1 = Some(now);
                }
                _ => {}
            }
        }
    }

    fn reap(&mut self) -> Vec<ProcessExit> {
        let exit_reason: Vec<(usize, String)> =
            self.running.iter().filter_map(|&slot| Some((slot, self.slots[slot].exit_reason.lock().take()?))).collect();
        let mut all = Vec::new();
        for (slot, reason) in exit_reason {
            let disk_failed = {
                let disk = self.slots[slot].disk.lock();
                // A full disk is fatal in only two places: at startup, and in the WAL, whose wait
                // for space needs other threads that the simulation does not have.
                let shortages = if reason.starts_with(NOT_STARTED) { disk.shortages() } else { disk.log_shortages() };
                disk.failures() > self.failures[slot].0 || shortages > 0
            };
            self.world.monitor.trace.note(format_args!("{slot} exited: {reason}"));
            self.end(slot);
            all.push(ProcessExit { slot, reason, disk_failed });
        }
        all
    }

    /// Kills a process, like SIGKILL.
    pub fn kill(&mut self, slot: usize) {
        self.world.monitor.trace.note(format_args!("{slot} is killed"));
        self.end(slot);
    }

    fn end(&mut self, slot: usize) {
        if !self.running.remove(&slot) {
            return;
        }
        let node = self.slots[slot].node.lock().as_ref().map(Arc::downgrade);
        self.slots[slot].clear_process();
        self.sim.crash(host(slot));
        self.world.connections.set_port_closed(slot, true);
        self.slots[slot].exit_reason.lock().take();
        self.world.monitor.on_member_exit(slot as u32);
        if node.is_some_and(|node| node.strong_count() > 0) {
            self.world
                .monitor
                .record_violation("harness", format!("node {slot} is still referenced after its process exited"));
        }
    }

    /// Cuts a machine's power. The process dies without its peers seeing connections close, and
    /// unsynced data survives with probability `keep`.
    pub fn cut_power(&mut self, slot: usize, keep: f64, seed: u64) {
        self.world.monitor.trace.note(format_args!("{slot} loses power (keep={keep})"));
        let others: Vec<usize> = (0..self.slots.len()).filter(|&other| other != slot).collect();
        for &other in others.iter().filter(|&&other| !self.is_held(slot, other)) {
            self.sim.partition(host(slot), host(other));
        }
        self.end(slot);
        self.world.connections.set_port_closed(slot, false);
        self.slots[slot].disk.lock().inner.crash(keep, seed);
        self.set_faults(slot, kelson_store::storage::fs::Faults::default());
        for &other in others.iter().filter(|&&other| !self.is_held(slot, other)) {
            self.sim.repair(host(slot), host(other));
            for (from, to) in [(slot, other), (other, slot)] {
                if self.cut.contains(&(from, to)) {
                    self.sim.partition_oneway(host(from), host(to));
                }
            }
        }
    }

    /// Starts the member in `slot`. Does nothing if the slot is empty or already running.
    pub fn start(&mut self, slot: usize) {
        if self.slots[slot].assigned_member.lock().is_none() || !self.running.insert(slot) {
            return;
        }
        self.world.monitor.trace.note(format_args!("{slot} is started"));
        self.slots[slot].disk.lock().reset_process_counters();
        self.failures[slot] = (self.slots[slot].disk.lock().failures(), None);
        self.world.connections.set_port_closed(slot, false);
        self.sim.bounce(host(slot));
    }

    /// Stops the member in `slot`, wipes its disk and frees the slot.
    pub fn vacate(&mut self, slot: usize) {
        self.end(slot);
        *self.slots[slot].assigned_member.lock() = None;
        *self.slots[slot].disk.lock() = TracedDisk::new(slot as u32, self.world.monitor.trace.clone());
        self.set_faults(slot, kelson_store::storage::fs::Faults::default());
        self.world.clients.reset_slot(slot);
    }

    /// Stops a self-healing member and wipes its disk. It obtains an ID when it is started.
    pub fn wipe(&mut self, slot: usize) {
        self.vacate(slot);
        *self.slots[slot].assigned_member.lock() = Some(MemberIdentity::default());
    }

    /// Like [`Cluster::wipe`], but keeps the disk for [`Cluster::reattach`].
    pub fn detach(&mut self, slot: usize) {
        self.end(slot);
        let Slot { disk, assigned_member, .. } = &*self.slots[slot];
        self.detached.push((slot, disk.lock().clone(), assigned_member.lock().clone()));
        self.wipe(slot);
    }

    /// Returns true if any disk is detached.
    pub fn has_detached(&self) -> bool {
        !self.detached.is_empty()
    }

    /// Restarts the members whose disks were detached, on those disks.
    pub fn reattach(&mut self) {
        for (slot, disk, assigned_member) in std::mem::take(&mut self.detached) {
            self.end(slot);
            *self.slots[slot].disk.lock() = disk;
            *self.slots[slot].assigned_member.lock() = assigned_member;
            self.set_faults(slot, kelson_store::storage::fs::Faults::default());
            self.start(slot);
        }
    }

    /// Starts each newly added member in its slot, replacing any removed member that is still
    /// there. Self-healing members need no such help.
    pub fn follow_membership(&mut self) {
        if self.world.plan.self_heals {
            return;
        }
        let Some(members) = self.members() else { return };
        let by_url: BTreeMap<String, u64> =
            members.iter().filter_map(|member| Some((member.peer_ur_ls.first()?.clone(), member.id))).collect();
        for slot in 0..self.slots.len() {
            let Some(&id) = by_url.get(&crate::network::peer_url(slot)) else { continue };
            // A known ID has been started before and must not get a fresh disk.
            if !self.used.insert(id) {
                continue;
            }
            self.world.monitor.trace.note(format_args!("{slot} becomes {id:x}"));
            self.vacate(slot);
            *self.slots[slot].assigned_member.lock() =
                Some(MemberIdentity { member_id: id, cluster_id: self.cluster_id, is_added: true });
            self.start(slot);
        }
    }

    /// Returns the membership according to the node with the highest applied index.
    pub fn members(&self) -> Option<Vec<pb::Member>> {
        self.nodes().into_iter().max_by_key(|(_, node)| node.status().applied_index).map(|(_, node)| node.members())
    }

    /// Returns the running nodes and their slots, including nodes that are not ready.
    pub fn nodes(&self) -> Vec<(usize, Arc<Node>)> {
        self.running.iter().filter_map(|&slot| Some((slot, self.slots[slot].node.lock().clone()?))).collect()
    }

    /// Returns the slots whose member is serving clients.
    pub fn live(&self) -> Vec<usize> {
        self.running.iter().copied().filter(|&slot| self.slots[slot].live.lock().is_some()).collect()
    }

    /// Returns the slots with a running process.
    pub fn running(&self) -> Vec<usize> {
        self.running.iter().copied().collect()
    }

    /// Returns the slots whose member is down.
    pub fn down(&self) -> Vec<usize> {
        let sits = |slot: &usize| self.slots[*slot].assigned_member.lock().is_some();
        (0..self.slots.len()).filter(|slot| !self.running.contains(slot)).filter(sits).collect()
    }

    /// Replaces the active disk faults of `slot`.
    pub fn set_faults(&self, slot: usize, faults: kelson_store::storage::fs::Faults) {
        let lying_sync = self.world.plan.mutant == Some(Mutant::LyingSync);
        self.slots[slot]
            .disk
            .lock()
            .inner
            .set_faults(kelson_store::storage::fs::Faults { fake_sync: lying_sync, ..faults });
    }

    /// Sets the wall clock offset of `slot`.
    pub fn set_wall_offset(&mut self, slot: usize, milliseconds: i64) {
        self.wall_offset_ms[slot] = milliseconds;
    }

    fn is_held(&self, a: usize, b: usize) -> bool {
        self.held.contains(&(a.min(b), a.max(b)))
    }

    /// Starts dropping all messages from `from` to `to`.
    pub fn drop_messages(&mut self, from: usize, to: usize) {
        if !self.is_held(from, to) && self.cut.insert((from, to)) {
            self.sim.partition_oneway(host(from), host(to));
        }
    }

    /// Stops dropping messages from `from` to `to`. Dropped data is not retransmitted, so affected
    /// connections hang until one end times out.
    pub fn pass(&mut self, from: usize, to: usize) {
        if self.cut.remove(&(from, to)) {
            self.sim.repair_oneway(host(from), host(to));
        }
    }

    /// Starts buffering all messages between two members.
    pub fn hold(&mut self, a: usize, b: usize) {
        let is_cut = self.cut.contains(&(a, b)) || self.cut.contains(&(b, a));
        if a != b && !is_cut && self.held.insert((a.min(b), a.max(b))) {
            self.sim.hold(host(a), host(b));
        }
    }

    /// Stops buffering and delivers the messages held between two members.
    pub fn release(&mut self, a: usize, b: usize) {
        if self.held.remove(&(a.min(b), a.max(b))) {
            self.sim.release(host(a), host(b));
        }
    }

    /// Sets the maximum message latency between two members.
    pub fn set_latency(&self, a: usize, b: usize, most_ms: u64) {
        self.sim.set_link_max_message_latency(host(a), host(b), Duration::from_millis(most_ms));
    }

    /// Heals all network faults.
    pub fn heal(&mut self) {
        for (from, to) in self.cut.clone() {
            self.pass(from, to);
            self.world.connections.reset(from, to);
        }
        for (a, b) in self.held.clone() {
            self.release(a, b);
        }
        for a in 0..self.slots.len() {
            for b in a + 1..self.slots.len() {
                self.set_latency(a, b, self.world.plan.latency_ms.1);
            }
        }
    }
}

fn epoch() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(EPOCH_SECONDS)
}

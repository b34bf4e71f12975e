//! Derives a schedule from a seed. It depends on no state of the cluster, so that both runs get the
//! same one.
//!
//! The cluster is bootstrapped, and perhaps forced or restored, which decides the history that must
//! survive. Several faults follow. Faults on different machines may overlap.

use std::collections::BTreeSet;
use std::fmt;

use jepsen::rng::Rng;

/// A kind of fault in `sim --operator`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Members start before their data volumes, WAL volumes or both are mounted.
    LateMount,
    /// All members start without volumes. With state `new`, they bootstrap a twin history.
    AllMissing,
    /// A member's volumes are replaced with empty ones.
    Wipe,
    /// A member runs on empty volumes, and then gets earlier ones back.
    Returning,
    /// Two members run on each other's volumes for a while.
    Swap,
    /// Only some members are restored from a snapshot. The operator later completes or undoes that.
    PartialRestore,
    /// The cluster is rebuilt from one member, which keeps `--force-new-cluster`.
    LeftoverForce,
    /// Another cluster holds a member's address for a while, and a second member is wiped.
    ReusedAddress,
    /// The member with the highest priority keeps a two-way link only to the next highest.
    OneSided,
    /// All members stop, and start in random order.
    Reboot,
    /// The connections to a running member are reset, and refused for a while.
    Reject,
    /// [`Fault::Returning`] on a majority: one by one, and then all volumes return together. This is
    /// a known violation, so it runs only on request.
    ReturningMajority,
}

impl Fault {
    /// The kinds that a seed chooses from by default.
    pub const DEFAULT: [Self; 11] = [
        Self::LateMount,
        Self::AllMissing,
        Self::Wipe,
        Self::Returning,
        Self::Swap,
        Self::PartialRestore,
        Self::LeftoverForce,
        Self::ReusedAddress,
        Self::OneSided,
        Self::Reboot,
        Self::Reject,
    ];

    /// Returns the name used on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::LateMount => "late-mount",
            Self::AllMissing => "all-missing",
            Self::Wipe => "wipe",
            Self::Returning => "returning",
            Self::Swap => "swap",
            Self::PartialRestore => "partial-restore",
            Self::LeftoverForce => "leftover-force",
            Self::ReusedAddress => "reused-address",
            Self::OneSided => "one-sided",
            Self::Reboot => "reboot",
            Self::Reject => "reject",
            Self::ReturningMajority => "returning-majority",
        }
    }

    /// Parses a kind from its name.
    pub fn of(name: &str) -> Option<Self> {
        Self::DEFAULT.into_iter().chain([Self::ReturningMajority]).find(|fault| fault.name() == name)
    }
}

/// The volume pairs that supply a machine's data and WAL. `None` leaves a bare mount point. A pair
/// is empty at its first use, and machine `n` begins with pair `n`.
pub(super) type Mounts = [Option<usize>; 2];

/// The flags in which a second cluster's member differs from the member whose address it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Difference {
    Name,
    Token,
    Both,
}

/// An event on one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Kills the member and keeps it down.
    Stop,
    /// Kills the member, if it runs, and starts it.
    Start,
    /// Changes the volumes. Restarts the member only if it has its data open.
    Mount(Mounts),
    /// Restores the latest backup onto this pair, and removes `--force-new-cluster`.
    Restore(usize),
    /// Adds `--force-new-cluster`.
    Force,
    /// Runs `etcdctl member add` until the cluster lists this machine.
    Add,
    /// Gives the address to another cluster, or takes it back.
    Lend(Option<Difference>),
    /// Blocks connections to or from all machines except one.
    Block { except: usize, outgoing: bool, incoming: bool },
    /// Removes all blocks.
    Unblock,
    /// Resets and refuses incoming connections.
    Reject,
    /// Ends [`Action::Reject`].
    Accept,
}

/// An [`Action`] at a time since the start of its phase.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub at_ms: u64,
    pub machine: usize,
    pub action: Action,
    pub fault: Fault,
}

/// The flags and events of one seed.
#[derive(Clone, Debug, Default)]
pub struct Schedule {
    pub(super) seed: u64,
    pub(super) members: usize,
    pub(super) has_wal_dir: bool,
    /// True if `--initial-cluster-state=new` stays after the bootstrap.
    pub(super) keeps_state_new: bool,
    pub(super) has_certificates: bool,
    /// The machines with a raised `--leader-priority`, highest first.
    pub(super) preferred: Vec<usize>,
    /// Each phase begins once all members serve one history. Only the last has no such end.
    pub(super) phases: Vec<Vec<Step>>,
    /// The machines that lose their volumes in the last phase.
    replaced: BTreeSet<usize>,
    faults: Vec<Fault>,
}

impl Schedule {
    /// Derives the schedule for `seed` from the kinds in `enabled`.
    ///
    /// # Panics
    /// Panics if `enabled` is empty.
    pub fn new(seed: u64, enabled: &[Fault]) -> Self {
        let mut rng = Rng::new(seed).fork(8);
        let faults: Vec<Fault> = (0..rng.between(2, 4)).map(|_| *rng.pick(enabled)).collect();
        let has_priorities = faults.contains(&Fault::OneSided);
        // Among three members, one link is enough for a quorum.
        let members = if rng.chance(if has_priorities { 0.3 } else { 0.05 }) { 5 } else { 3 };
        let schedule = Self {
            seed,
            members,
            has_wal_dir: rng.chance(0.5),
            keeps_state_new: rng.chance(0.7),
            has_certificates: rng.chance(0.5),
            preferred: sample(&mut rng, members, if has_priorities { 2 } else { 0 }),
            faults: faults.clone(),
            ..Self::default()
        };
        let mut builder = Builder {
            expendable: sample(&mut rng, members, members / 2),
            rng,
            schedule,
            steps: Vec::new(),
            fault: faults[0],
            own: (0..members).collect(),
            last_pair: members,
            free_at_ms: vec![0; members],
            now_ms: 0,
        };
        if faults.contains(&Fault::LeftoverForce) {
            builder.force();
        } else if faults.contains(&Fault::PartialRestore) && builder.rng.chance(0.3) {
            builder.restore_in_two_parts();
        }
        for fault in faults {
            builder.add(fault);
        }
        builder.end_phase();
        builder.schedule
    }

    /// Returns the machines that end on their own volumes. They are a majority.
    pub(super) fn intact(&self) -> Vec<usize> {
        (0..self.members).filter(|machine| !self.replaced.contains(machine)).collect()
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, members, has_wal_dir, keeps_state_new, has_certificates, preferred, .. } = self;
        let faults: Vec<&str> = self.faults.iter().map(|fault| fault.name()).collect();
        write!(
            f,
            "seed {seed}: cluster size {members}, WAL volumes: {has_wal_dir}, leftover state new: {keeps_state_new}, \
             peer certificates: {has_certificates}, preferred leaders {preferred:?}; faults: {}",
            faults.join(" ")
        )
    }
}

/// Draws `count` distinct machines, in random order.
fn sample(rng: &mut Rng, members: usize, count: usize) -> Vec<usize> {
    let mut rest: Vec<usize> = (0..members).collect();
    (0..count).map(|_| rest.swap_remove(rng.below(rest.len() as u64) as usize)).collect()
}

struct Builder {
    rng: Rng,
    schedule: Schedule,
    /// The steps of the current phase.
    steps: Vec<Step>,
    /// The fault that is being added.
    fault: Fault,
    /// The minority that may lose its volumes. No protocol can repair a greater loss.
    expendable: Vec<usize>,
    /// The volume pair that belongs to each machine.
    own: Vec<usize>,
    last_pair: usize,
    /// The time of each machine's last step.
    free_at_ms: Vec<u64>,
    /// The start of the current fault.
    now_ms: u64,
}

impl Builder {
    fn add(&mut self, fault: Fault) {
        self.fault = fault;
        let (members, victim) = (self.schedule.members, *self.rng.pick(&self.expendable));
        match fault {
            Fault::LateMount => {
                let count = self.rng.between(1, members as u64 - 1) as usize;
                for machine in self.begin_on_any(count) {
                    let mounts = self.mix(machine, None);
                    self.run_on(machine, mounts, 500);
                }
            }
            Fault::AllMissing => {
                for machine in self.begin_on_any(members) {
                    self.run_on(machine, [None; 2], 3_000);
                }
            }
            Fault::Wipe => self.wipe(victim),
            Fault::Returning => {
                let former = *self.rng.pick(&[victim, self.own[victim]]);
                self.wipe(victim);
                self.own[victim] = former;
                self.put_back(victim, 200);
            }
            Fault::Swap => {
                let pair = self.begin_on_any(2);
                let own = [pair[0], pair[1]].map(|machine| Some(self.own[machine]));
                let first = self.mix(pair[0], own[1]);
                let second = first.map(|source| if source == own[0] { own[1] } else { own[0] });
                let back_ms = self.rng.between(500, 3_000);
                for (machine, mounts) in [(pair[0], first), (pair[1], second)] {
                    self.push(0, machine, &[Action::Mount(mounts), Action::Start]);
                    self.push(back_ms, machine, &[Action::Mount([Some(self.own[machine]); 2])]);
                }
            }
            Fault::PartialRestore => {
                let count = self.rng.between(1, members as u64 - 1) as usize;
                for machine in self.begin_on_any(count) {
                    self.restore(machine);
                    self.put_back(machine, 1_500);
                }
            }
            Fault::LeftoverForce => {
                // The flag matters again once its disk is replaced, and its member starts alone.
                if self.rng.chance(0.7) {
                    self.wipe(self.expendable[0]);
                    self.now_ms += 2_000;
                }
                self.reboot();
            }
            Fault::ReusedAddress => self.reuse_address(victim),
            Fault::OneSided => self.block(),
            Fault::Reboot => self.reboot(),
            Fault::Reject => {
                let machine = self.begin_on_any(1)[0];
                let duration_ms = self.rng.between(50, 1_500);
                self.push(0, machine, &[Action::Reject]);
                self.push(duration_ms, machine, &[Action::Accept]);
            }
            Fault::ReturningMajority => {
                let machines = self.begin_on_any(members / 2 + 1);
                for (turn, machine) in machines.iter().enumerate() {
                    let empty = self.new_pair();
                    self.push(turn as u64 * 4_000, *machine, &[Action::Mount([Some(empty); 2]), Action::Start]);
                    self.push(machines.len() as u64 * 4_000, *machine, &[Action::Mount([Some(self.own[*machine]); 2])]);
                }
            }
        }
    }

    /// Rebuilds the cluster from one member, in a phase of its own.
    fn force(&mut self) {
        self.fault = Fault::LeftoverForce;
        for machine in self.begin_on_any(self.schedule.members) {
            if machine == self.expendable[0] {
                self.push(0, machine, &[Action::Force, Action::Start]);
            } else {
                self.own[machine] = self.new_pair();
                self.push(0, machine, &[Action::Stop, Action::Mount([Some(self.own[machine]); 2])]);
                self.push(500, machine, &[Action::Add, Action::Start]);
            }
        }
        self.end_phase();
    }

    /// Restores some members, and later all of them, in a phase of its own.
    fn restore_in_two_parts(&mut self) {
        self.fault = Fault::PartialRestore;
        let members = self.schedule.members;
        for count in [self.rng.between(1, members as u64 - 1) as usize, members] {
            for machine in self.begin_on_any(count) {
                self.own[machine] = self.restore(machine);
            }
        }
        self.end_phase();
    }

    /// Starts `machine` on a restored pair, which it returns.
    fn restore(&mut self, machine: usize) -> usize {
        let pair = self.new_pair();
        self.push(0, machine, &[Action::Restore(pair), Action::Mount([Some(pair); 2]), Action::Start]);
        pair
    }

    fn wipe(&mut self, machine: usize) {
        self.begin(&[machine]);
        self.own[machine] = self.new_pair();
        self.schedule.replaced.insert(machine);
        self.push(0, machine, &[Action::Mount([Some(self.own[machine]); 2]), Action::Start]);
    }

    fn reboot(&mut self) {
        for machine in self.begin_on_any(self.schedule.members) {
            let down_ms = self.rng.between(100, 1_200);
            self.push(0, machine, &[Action::Stop]);
            self.push(down_ms, machine, &[Action::Start]);
        }
    }

    fn reuse_address(&mut self, victim: usize) {
        let members = self.schedule.members;
        let machine = (victim + self.rng.between(1, members as u64 - 1) as usize) % members;
        let (pair, differs) =
            (self.new_pair(), *self.rng.pick(&[Difference::Name, Difference::Token, Difference::Both]));
        self.begin(&[machine, victim]);
        self.push(0, machine, &[Action::Lend(Some(differs)), Action::Mount([Some(pair); 2]), Action::Start]);
        self.wipe(victim);
        let (back_ms, own) = (self.rng.between(1_500, 3_000), [Some(self.own[machine]); 2]);
        self.push(back_ms, machine, &[Action::Lend(None), Action::Mount(own), Action::Start]);
    }

    /// Adds the schedule's only block. It does not delay other faults.
    fn block(&mut self) {
        if self.steps.iter().any(|step| step.action == Action::Unblock) {
            return;
        }
        let (machine, except) = (self.schedule.preferred[0], self.schedule.preferred[1]);
        let (outgoing, incoming) = *self.rng.pick(&[(true, false), (true, false), (true, true), (false, true)]);
        // A leader waits for ten election timeouts before each transfer.
        let until_ms = if self.schedule.members > 3 { 14_000 } else { 7_000 };
        for (at_ms, action) in [(0, Action::Block { except, outgoing, incoming }), (until_ms, Action::Unblock)] {
            self.steps.push(Step { at_ms, machine, action, fault: self.fault });
        }
    }

    /// Returns the machine's own volumes, with one or both taken from `other`.
    fn mix(&mut self, machine: usize, other: Option<usize>) -> Mounts {
        let own = Some(self.own[machine]);
        if self.schedule.has_wal_dir { *self.rng.pick(&[[other; 2], [own, other], [other, own]]) } else { [other; 2] }
    }

    fn run_on(&mut self, machine: usize, mounts: Mounts, duration_ms_min: u64) {
        self.push(0, machine, &[Action::Mount(mounts), Action::Start]);
        self.put_back(machine, duration_ms_min);
    }

    fn put_back(&mut self, machine: usize, delay_ms_min: u64) {
        let delay_ms = delay_ms_min + self.rng.below(3_000);
        self.push(delay_ms, machine, &[Action::Mount([Some(self.own[machine]); 2])]);
    }

    /// Moves to a time at which the earlier faults of `machines` have ended.
    fn begin(&mut self, machines: &[usize]) {
        let free_at_ms = machines.iter().map(|machine| self.free_at_ms[*machine]).fold(self.now_ms, u64::max);
        self.now_ms = free_at_ms + self.rng.between(100, 2_000);
    }

    fn begin_on_any(&mut self, count: usize) -> Vec<usize> {
        let machines = sample(&mut self.rng, self.schedule.members, count);
        self.begin(&machines);
        machines
    }

    fn new_pair(&mut self) -> usize {
        self.last_pair += 1;
        self.last_pair
    }

    fn push(&mut self, delay_ms: u64, machine: usize, actions: &[Action]) {
        let (at_ms, fault) = (self.now_ms + delay_ms, self.fault);
        self.free_at_ms[machine] = at_ms;
        self.steps.extend(actions.iter().map(|&action| Step { at_ms, machine, action, fault }));
    }

    fn end_phase(&mut self) {
        self.steps.sort_by_key(|step| step.at_ms);
        self.schedule.phases.push(std::mem::take(&mut self.steps));
        self.free_at_ms.fill(0);
        self.now_ms = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_cover_all_faults_and_leave_a_majority_intact() {
        let schedules: Vec<Schedule> = (0..100).map(|seed| Schedule::new(seed, &Fault::DEFAULT)).collect();
        assert!(schedules.iter().all(|schedule| schedule.intact().len() > schedule.members / 2));
        for fault in Fault::DEFAULT {
            assert_eq!(Fault::of(fault.name()), Some(fault));
            assert!(schedules.iter().flat_map(|schedule| schedule.phases.concat()).any(|step| step.fault == fault));
        }
    }
}

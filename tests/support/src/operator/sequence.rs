//! One sequence: a new cluster, and a few actions that its seed chooses, with writes between them.

use std::path::Path;

use super::Options;
use super::action::Action;
use super::cluster::{Cluster, Program};
use super::instance::{Instance, Wal};
use super::model::State;
use super::oracle::{Expect, Start};
use super::report::{Report, Result};
use crate::random::Random;

/// Frequent snapshots, after which the WAL is purged.
const SNAPSHOT_FLAGS: [&str; 3] = ["--snapshot-count=6", "--snapshot-log-bytes=1", "--snapshot-catchup-entries=2"];
/// Small data files and a small block cache, so that little data exercises both.
const SMALL_FILES_FLAG: &str = "--hot-bytes=16384";
/// A little more than the interval at which a member decides on a manifest and a WAL purge.
const IDLE_POLLS: usize = 120;

/// Runs the sequence of one seed, on tmpfs if there is one.
pub fn run(options: &Options, seed: u64) -> Report {
    let temporary = |parent: &Path| tempfile::Builder::new().prefix(&format!("operator-{seed}-")).tempdir_in(parent);
    let has_room = rustix::fs::statvfs("/dev/shm").is_ok_and(|shm| shm.f_bavail * shm.f_frsize > 2 << 30);
    let in_memory = has_room.then(|| temporary(Path::new("/dev/shm")).ok()).flatten();
    let dir = match in_memory.map_or_else(|| temporary(&std::env::temp_dir()), Ok) {
        Ok(dir) => dir,
        Err(error) => return Report { seed, failures: vec![("setup", error.into())], ..Report::default() },
    };
    // The first action goes round with the seed, so that a short run has every action.
    let mut actions = options.actions.clone();
    actions.retain(|action| action.is_possible(options.members.unwrap_or(3), options.etcd.is_some()));
    let Some(&first) = actions.get(seed as usize % actions.len().max(1)) else {
        let error = std::io::Error::other("none of the chosen actions is possible with these options");
        return Report { seed, failures: vec![("setup", error.into())], ..Report::default() };
    };
    let run = if first.is_incident() { super::incident::run } else { run_on_files };
    let mut report = run(options, seed, first, dir.path());
    if options.keep && !report.failures.is_empty() {
        report.kept = Some(dir.keep());
    }
    report
}

fn run_on_files(options: &Options, seed: u64, first: Action, dir: &Path) -> Report {
    let mut random = Random::new(seed);
    let mut cluster = Cluster {
        options,
        data: Random::new(random.next()),
        random,
        dir: dir.to_owned(),
        members: Vec::new(),
        starts: Vec::new(),
        program: Program::Kelson,
        flags: vec!["--disk-reserve-bytes=-1"],
        state: State::empty(),
        candidates: None,
        history: 0,
        copies: Vec::new(),
        snapshots: Vec::new(),
        imported: None,
        action: "setup",
        report: Report { seed, ..Report::default() },
        paths: 0,
    };
    if let Err(failure) = cluster.run_sequence(first) {
        cluster.record(failure);
    }
    cluster.report
}

impl Cluster<'_> {
    fn run_sequence(&mut self, first: Action) -> Result {
        let (has_etcd, mut actions) = (self.options.etcd.is_some(), self.options.actions.clone());
        let is_three = self.random.percent(10) || !first.is_possible(1, has_etcd);
        let size = self.options.members.unwrap_or(if is_three { 3 } else { 1 });
        actions.retain(|action| action.is_possible(size, has_etcd) && !action.is_incident());
        let weighted: Vec<Action> = actions.iter().flat_map(|action| vec![*action; action.weight()]).collect();

        self.set_up(size, first)?;
        for number in 0..self.options.length {
            let action = if number == 0 { first } else { self.random.pick(&weighted) };
            self.act(action)?;
            self.write()?;
            if self.random.percent(8) {
                self.write_large()?;
                self.idle(50)?;
            }
            self.idle(10)?;
        }
        // A start that served may have left files from which the next one cannot.
        self.report.steps.push("final restart".to_owned());
        self.stop_all()?;
        self.program = Program::Kelson;
        self.start_all(Expect::Serve)
    }

    fn set_up(&mut self, size: usize, first: Action) -> Result {
        let wal = self.random.pick(&[Wal::Default, Wal::Default, Wal::Default, Wal::Beside, Wal::Below]);
        for name in ('a'..).take(size) {
            self.members.push(Instance::new(name, &self.dir, wal)?);
            self.starts.push(Start::default());
        }
        // A start refuses a setting that is given both as a flag and as a variable.
        if !self.options.environment.iter().any(|(name, _)| name == "KELSON_IO_THREADS") {
            self.flags.push("--io-threads=1");
        }
        if self.random.percent(50) {
            self.flags.extend(SNAPSHOT_FLAGS);
        }
        if self.random.percent(50) {
            self.flags.push(SMALL_FILES_FLAG);
        }
        if self.random.percent(30) {
            self.set_migrate_flag();
        }
        if self.random.percent(25) && self.options.former.is_some() {
            self.program = Program::Former;
        }
        self.report.steps.push(format!("set up {size} members, WAL directory {wal:?}, {}", self.flags.join(" ")));
        let is_imported = self.random.percent(25);
        if is_imported && self.options.etcd.is_some() {
            self.run_etcd()?;
            self.import_all()?;
        } else {
            self.start_all(Expect::Create)?;
        }
        self.write()?;
        if is_imported && self.options.etcd.is_none() {
            self.act_as_prerequisite(Action::Import)?;
        }
        // A second WAL segment is expensive, and matters most where single files are lost.
        let percent = if first.corrupts_one_file() { 50 } else { 8 };
        if self.random.percent(if size == 1 { percent } else { percent / 4 }) {
            self.fill_wal_segment()?;
            self.write()?;
        }
        if self.program == Program::Former && size > 1 {
            // Only a leader of this release notices a follower that was rolled back.
            self.act_as_prerequisite(Action::CopyAtomic)?;
            self.stop_all()?;
            self.program = Program::Kelson;
            self.start_all(Expect::Serve)?;
        }
        self.idle(10)
    }

    /// Performs an action. All members serve before it and after it.
    fn act(&mut self, action: Action) -> Result {
        self.action = action.name();
        self.report.steps.push(action.name().to_owned());
        let outcome = match action {
            Action::CopyStopped | Action::CopyAtomic | Action::CopyRunning => self.copy(action),
            Action::SwapCluster => self.swap_cluster(),
            Action::Restore => self.restore(),
            Action::RestoreOver => self.restore_over(),
            Action::RestoreOldWal => self.restore_with_old_wal(),
            Action::RestoreMixed => self.restore_mixed(),
            Action::Import => self.import(),
            Action::ReturnToEtcd => self.return_to_etcd(),
            Action::StartEtcd => self.start_etcd_by_mistake(),
            _ => self.change_one_member(action),
        };
        self.report.outcomes.push((action.name(), outcome.as_ref().map_or("FAILED", |outcome| outcome.name())));
        self.history += usize::from(action.starts_history());
        // From here on, a member that exits has no excuse.
        self.starts.iter_mut().for_each(|start| start.expect = Expect::Serve);
        outcome.map(drop)
    }

    /// Performs an action on which the current one depends, and writes after it.
    pub fn act_as_prerequisite(&mut self, action: Action) -> Result {
        let current = self.action;
        self.act(action)?;
        self.write()?;
        self.action = current;
        self.report.steps.push(format!("{current}, continued"));
        Ok(())
    }

    /// Leaves the members to their background work, in `percent` of all calls.
    pub fn idle(&mut self, percent: usize) -> Result {
        if self.random.percent(percent) {
            self.note("idle");
            (0..IDLE_POLLS).try_for_each(|_| self.pause())?;
        }
        Ok(())
    }
}

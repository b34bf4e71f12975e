//! The operator nemesis: seeded sequences of operator actions on one and on three members.
//!
//! After each action it checks the recovery rule: a start serves every acknowledged write (or
//! exactly the state that the operator restored), or it refuses and changes nothing. It drives the
//! binary as a black box and finds files by walking the data directory.
//!
//! Some actions are incidents, which run with and without `--self-heal`: see `incident`.
//!
//! `tests/server/operations/nemesis.rs` runs a few seeds, and `jepsen operator` runs many.
//! `jepsen/README.md` lists the actions and what each may lead to.

mod action;
mod client;
mod cluster;
mod etcd;
mod files;
mod incident;
pub(crate) mod instance;
mod model;
mod oracle;
pub mod report;
mod restore;
mod sequence;
mod tree;
mod workload;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

pub use self::action::Action;
use self::report::{Report, Totals};

/// The settings of a run.
#[derive(Clone)]
pub struct Options {
    /// The kelson binary under test.
    pub binary: PathBuf,
    /// Environment variables for that binary.
    pub environment: Vec<(String, String)>,
    /// An earlier release. It creates the data directories of every fourth sequence.
    pub former: Option<PathBuf>,
    /// The directory of etcd and etcdutl. Without it, `kelson export` writes etcd's files.
    pub etcd: Option<PathBuf>,
    /// One sequence runs for each seed.
    pub seeds: Range<u64>,
    /// The number of concurrent sequences.
    pub jobs: usize,
    /// The cluster size. By default the seed chooses one or three members.
    pub members: Option<usize>,
    /// The actions to choose from. Others run only where one of these depends on them.
    pub actions: Vec<Action>,
    /// The number of chosen actions in a sequence.
    pub length: usize,
    /// A process that neither responds nor exits within this time counts as hung.
    pub timeout: Duration,
    /// Keeps the files and logs of failed sequences.
    pub keep: bool,
    /// Ends the run when set. Running sequences kill their processes and are not reported.
    pub cancel: Arc<AtomicBool>,
}

impl Options {
    /// The default settings: all actions, both cluster sizes, no etcd.
    pub fn new(binary: PathBuf, seeds: Range<u64>) -> Self {
        Self {
            binary,
            environment: Vec::new(),
            former: None,
            etcd: None,
            seeds,
            jobs: 4,
            members: None,
            actions: Action::ALL.to_vec(),
            length: 3,
            timeout: Duration::from_secs(60),
            keep: false,
            cancel: Arc::default(),
        }
    }
}

/// Runs all sequences and calls `on_report` after each one. Blocks.
pub fn run(options: &Options, on_report: impl Fn(&Report) + Sync) -> Totals {
    let next = AtomicU64::new(options.seeds.start);
    let totals = parking_lot::Mutex::new(Totals::default());
    let job = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= options.seeds.end {
                return;
            }
            let report = sequence::run(options, seed);
            if options.cancel.load(Ordering::Relaxed) {
                return;
            }
            on_report(&report);
            totals.lock().add(report);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..options.jobs {
            scope.spawn(job);
        }
    });
    totals.into_inner()
}

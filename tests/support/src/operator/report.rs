//! The results of the nemesis: one report for each sequence, and their totals.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

/// A kind of violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A member served a state that the rule does not allow.
    WrongData,
    /// A start or a tool refused after a harmless action.
    Refused,
    /// A refused start, or a tool that only reads, changed the files.
    Changed,
    /// `kelson verify` and the start disagree.
    Verify,
    /// A process panicked, died of a signal, or exited without a cause.
    Crashed,
    /// A process neither served nor exited.
    Hung,
    /// The cluster recovered from a schedule without `--self-heal`, but not with it.
    MadeWorse,
    /// A member was replaced, removed or admitted without a cause.
    Membership,
    /// The leader kept handing over to a member that cannot win an election.
    Unstable,
    /// The nemesis itself failed. This says nothing about kelson.
    Harness,
}

impl Kind {
    /// The name in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::WrongData => "wrong-data",
            Self::Refused => "refused",
            Self::Changed => "changed",
            Self::Verify => "verify",
            Self::Crashed => "crashed",
            Self::Hung => "hung",
            Self::MadeWorse => "made-worse",
            Self::Membership => "membership",
            Self::Unstable => "unstable",
            Self::Harness => "harness",
        }
    }
}

/// A violation. Returned as an error, it ends the sequence.
#[derive(Clone, Debug)]
pub struct Failure {
    /// Its kind.
    pub kind: Kind,
    /// What was seen.
    pub text: String,
}

impl Failure {
    pub(super) fn new(kind: Kind, text: impl Into<String>) -> Self {
        Self { kind, text: text.into() }
    }
}

impl From<std::io::Error> for Failure {
    #[track_caller]
    fn from(error: std::io::Error) -> Self {
        Self::new(Kind::Harness, format!("{error} at {}", std::panic::Location::caller()))
    }
}

pub(super) type Result<T = ()> = std::result::Result<T, Failure>;

/// The record of one sequence.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The seed that replays it.
    pub seed: u64,
    /// Everything that was done and seen, in order.
    pub steps: Vec<String>,
    /// Each action with its outcome.
    pub outcomes: Vec<(&'static str, &'static str)>,
    /// Each violation with the action that led to it.
    pub failures: Vec<(&'static str, Failure)>,
    /// The highest number of files of each name pattern that a start found.
    pub files: BTreeMap<String, usize>,
    /// The directory of the sequence, if it was kept.
    pub kept: Option<PathBuf>,
}

impl fmt::Display for Report {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(to, "seed {}:", self.seed)?;
        self.steps.iter().try_for_each(|step| writeln!(to, "  {step}"))?;
        self.kept.iter().try_for_each(|dir| writeln!(to, "  files and logs: {}", dir.display()))
    }
}

/// The sum of many reports.
#[derive(Debug, Default)]
pub struct Totals {
    /// The number of sequences that ran.
    pub sequences: usize,
    /// The sequences with a violation.
    pub failed: Vec<Report>,
    /// The count of each outcome, by action.
    pub outcomes: BTreeMap<&'static str, BTreeMap<&'static str, usize>>,
    /// By name pattern: the number of sequences that had such a file, and the most at one time.
    pub files: BTreeMap<String, (usize, usize)>,
}

impl Totals {
    pub(super) fn add(&mut self, report: Report) {
        self.sequences += 1;
        for (action, outcome) in &report.outcomes {
            *self.outcomes.entry(action).or_default().entry(outcome).or_default() += 1;
        }
        for (pattern, count) in &report.files {
            let (sequences, most) = self.files.entry(pattern.clone()).or_default();
            (*sequences, *most) = (*sequences + 1, *count.max(most));
        }
        if !report.failures.is_empty() {
            self.failed.insert(self.failed.partition_point(|other| other.seed < report.seed), report);
        }
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SEEDS_SHOWN_MAX: usize = 8;
        writeln!(to, "{:<72} sequences  most at once", "file")?;
        for (pattern, (sequences, most)) in &self.files {
            writeln!(to, "{pattern:<72} {sequences:>9}  {most:>12}")?;
        }
        writeln!(to, "\n{:<16} outcomes", "action")?;
        for (action, outcomes) in &self.outcomes {
            let counts: Vec<_> = outcomes.iter().map(|(outcome, count)| format!("{count} {outcome}")).collect();
            writeln!(to, "{action:<16} {}", counts.join(", "))?;
        }
        writeln!(to)?;
        let mut seeds: BTreeMap<_, Vec<u64>> = BTreeMap::new();
        for report in &self.failed {
            for (action, failure) in &report.failures {
                seeds.entry((failure.kind.name(), *action)).or_default().push(report.seed);
            }
        }
        for ((kind, action), mut seeds) in seeds {
            seeds.dedup();
            let shown = &seeds[..seeds.len().min(SEEDS_SHOWN_MAX)];
            writeln!(to, "FAILED {kind} after {action} in {} sequences, seeds {shown:?}", seeds.len())?;
        }
        writeln!(to, "{} of {} sequences passed", self.sequences - self.failed.len(), self.sequences)
    }
}

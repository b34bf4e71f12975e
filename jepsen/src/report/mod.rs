//! The summary of a crash test. The submodules render text and HTML reports of workload runs.

pub mod campaign;
mod charts;
pub mod coverage;
pub mod failure;
mod html;
mod legend;
pub mod overview;
pub mod page;
pub mod tally;

use std::path::PathBuf;

use serde::Serialize;

use crate::check::Violation;
use crate::check::durability::Totals;
pub use crate::run_dir::RunDir;
pub use crate::verdict::Verdict;

/// Statistics of one crash.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CutReport {
    /// Sequence number, starting at 1.
    pub number: usize,
    /// Load time before the crash, in milliseconds.
    pub load_ms: u64,
    /// The probability that an unsynced page survived; `None` for a kill.
    pub keep: Option<f64>,
    /// Time for which fsyncs stalled before the crash, in milliseconds.
    pub hold_ms: u64,
    /// Number of power cuts: one, or two if the restart was interrupted.
    pub cuts: u32,
    /// Unsynced pages. This field and the next three are summed over each
    /// [`Cut`](crate::chaosfs::Cut).
    pub pages_dirty: u64,
    /// Unsynced pages that were lost.
    pub pages_lost: u64,
    /// Unsynced pages that were torn.
    pub pages_torn: u64,
    /// Directory changes that were rolled back.
    pub entries_lost: u64,
    /// Requests acknowledged since the previous crash.
    pub acknowledged: u64,
    /// Indeterminate requests since the previous crash.
    pub unknown: u64,
    /// Time from process start to the first response, in milliseconds.
    pub start_ms: u64,
    /// Time to read and check the state, in milliseconds.
    pub check_ms: u64,
    /// The revision after the restart.
    pub head: i64,
}

/// The summary of a crash test, stored as `verdict.json`.
#[derive(Clone, Debug, Serialize)]
pub struct Summary {
    /// The result of the run.
    pub verdict: Verdict,
    /// A one-line reason if the run is not valid.
    pub reason: String,
    /// The command that ran.
    pub command: String,
    /// The seed of the plan.
    pub seed: u64,
    /// The binary under test.
    pub binary: PathBuf,
    /// Crashes planned.
    pub crashes_planned: usize,
    /// Crashes performed.
    pub crashes: usize,
    /// Power cuts, including those during startup.
    pub power_cuts: u64,
    /// Crashes that lost at least one page.
    pub cuts_with_loss: u64,
    /// Unsynced pages, summed over all crashes.
    pub pages_dirty: u64,
    /// Unsynced pages that were lost.
    pub pages_lost: u64,
    /// Unsynced pages that were torn.
    pub pages_torn: u64,
    /// Directory changes that were rolled back.
    pub entries_lost: u64,
    /// Longest startup time, in milliseconds.
    pub start_ms_max: u64,
    /// Counts of requests and checks.
    pub totals: Totals,
    /// The violations found.
    pub violations: Vec<Violation>,
    /// The operations and crashes that led to the first violation.
    pub details: String,
    /// The assumptions of the power cuts, in words. Empty for kills.
    pub disk_model: String,
    /// Duration of the run, in seconds.
    pub took_seconds: u64,
}

/// Returns the command line of this process.
pub fn command_line() -> String {
    std::env::args().collect::<Vec<_>>().join(" ")
}

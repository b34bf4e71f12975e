//! Run results: the output directory, the verdict and the summary of a crash test. The submodules
//! render text and HTML reports.

pub mod campaign;
mod legend;
pub mod overview;
pub mod page;
mod picture;
pub mod tally;

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::check::Violation;
use crate::check::durability::Totals;
use crate::target::ServerFailed;

/// The result of a run, which determines the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// No anomalies were found, and the faults took effect.
    Valid,
    /// The server violated a guarantee.
    Invalid,
    /// No anomalies were found, but too few faults took effect or the harness failed.
    Inconclusive,
}

impl Verdict {
    /// Returns 0 for valid, 1 for invalid and 2 for inconclusive.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Valid => 0,
            Self::Invalid => 1,
            Self::Inconclusive => 2,
        }
    }

    /// Classifies the error that aborted a run: invalid if the server failed, otherwise
    /// inconclusive.
    pub fn of_error(error: &anyhow::Error) -> Self {
        if error.is::<ServerFailed>() { Self::Invalid } else { Self::Inconclusive }
    }

    /// Returns the worse verdict. Invalid is worse than inconclusive, which is worse than valid.
    pub fn worse(self, other: Self) -> Self {
        match (self, other) {
            (Self::Invalid, _) | (_, Self::Invalid) => Self::Invalid,
            (Self::Inconclusive, _) | (_, Self::Inconclusive) => Self::Inconclusive,
            _ => Self::Valid,
        }
    }
}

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
    /// Duration of the run, in seconds.
    pub took_seconds: u64,
}

/// The output directory of a run.
#[derive(Clone, Debug)]
pub struct RunDir(PathBuf);

impl RunDir {
    /// Creates `out`, or by default `runs/<name>-<time>-<seed>` in the harness's directory.
    pub fn create(out: Option<&Path>, name: &str, seed: u64) -> io::Result<Self> {
        let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let default = || Path::new(env!("CARGO_MANIFEST_DIR")).join("runs").join(format!("{name}-{seconds}-{seed}"));
        let path = out.map_or_else(default, Path::to_owned);
        let made = std::fs::create_dir_all(&path).and_then(|()| path.canonicalize());
        made.map(Self).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    /// Creates the directory for a new run and removes any stale verdict, because the new run may
    /// abort before writing its own.
    pub fn begin(out: Option<&Path>, name: &str, seed: u64) -> io::Result<Self> {
        let dir = Self::create(out, name, seed)?;
        dir.remove("verdict.json")?;
        Ok(dir)
    }

    /// Opens an existing run directory.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(path.canonicalize()?))
    }

    /// Returns the path of an entry in the directory.
    pub fn join(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Writes `value` as JSON, replacing the file.
    pub fn write_json(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(self.join(name))?);
        serde_json::to_writer_pretty(&mut file, value)?;
        file.write_all(b"\n")?;
        file.flush()
    }

    /// Writes `items` as JSON Lines, replacing the file.
    pub fn write_lines<T: Serialize>(&self, name: &str, items: &[T]) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(self.join(name))?);
        crate::history::write_lines(&mut file, items)?;
        file.flush()
    }

    /// Removes a file if it exists.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        match std::fs::remove_file(self.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// Returns the command line of this process.
pub fn command_line() -> String {
    std::env::args().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aborted_run_is_invalid_only_if_server_failed() {
        let ended = |log: &str| ServerFailed::by_log("member 0 ended".into(), log).context("a run");
        assert_eq!(Verdict::of_error(&ended("fatal: the log has a hole")), Verdict::Invalid);
        assert_eq!(Verdict::of_error(&ended("bind: Address already in use (os error 98)")), Verdict::Inconclusive);
        assert_eq!(Verdict::of_error(&anyhow::anyhow!("no such file")), Verdict::Inconclusive);
    }
}

//! A run's complete history and the files that store it.
//!
//! | File | Contents |
//! |---|---|
//! | `plan.json` | the run's parameters |
//! | `history.jsonl` | client operations |
//! | `streams.jsonl` | watch streams |
//! | `events.jsonl` | the revisions collected from each member |
//! | `nemesis.jsonl` | fault windows |
//! | `api.jsonl` | the steps of the `api` workload |

use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::Path;

use anyhow::Context;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::op::Op;
use super::pairs::Pairs;
use super::stream::{Entry, Log, Stream};

/// A time window in which a fault was active.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// The fault kind, such as `pause`.
    pub name: String,
    /// The targeted members.
    pub nodes: Vec<u32>,
    /// For a partition, the targeted members that could not reach a quorum.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cut_off: Vec<u32>,
    /// The time just before injection, in nanoseconds since the start of the run.
    pub start: u64,
    /// The time just after the fault was healed.
    pub end: u64,
    /// Evidence that the fault took effect, or empty if there is none.
    pub evidence: String,
    /// The size of the effect. The unit depends on the kind: packets dropped, pages lost, processes
    /// killed or milliseconds.
    #[serde(default)]
    pub effect: u64,
    /// For a power cut, the data that the disks lost.
    #[serde(default, skip_serializing_if = "DataLoss::is_empty")]
    pub forgotten: DataLoss,
}

/// Data lost in power cuts, summed over the affected members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataLoss {
    /// Members that lost power.
    pub members: u64,
    /// Pages that were not synced.
    pub pages_unsynced: u64,
    /// Unsynced pages that were lost.
    pub pages_lost: u64,
    /// Unsynced pages that were torn.
    pub pages_torn: u64,
    /// Directory changes that were rolled back.
    pub entries_lost: u64,
}

impl DataLoss {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds the counts of `other`.
    pub fn add(&mut self, other: &Self) {
        self.members += other.members;
        self.pages_unsynced += other.pages_unsynced;
        self.pages_lost += other.pages_lost;
        self.pages_torn += other.pages_torn;
        self.entries_lost += other.entries_lost;
    }
}

/// A run's parameters and metadata, stored for checking, reporting and replay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Plan {
    /// The workload, which determines the checkers.
    pub workload: String,
    /// The random seed.
    pub seed: u64,
    /// Number of members.
    pub nodes: u32,
    /// Number of clients.
    pub clients: u32,
    /// Total requests per second across all clients.
    pub rate: u64,
    /// Seconds of load.
    pub seconds: u64,
    /// The system under test, such as a binary's path.
    pub target: String,
    /// The command that repeats the run.
    pub command: String,
    /// The revision of the empty store before the first operation.
    pub base: i64,
    /// The scheduled fault kinds.
    pub nemeses: Vec<String>,
    /// The time at which all faults were healed, in nanoseconds since the start of the run. 0 in a
    /// run without faults.
    pub healed: u64,
    /// The time of the last response, after which watches only had to catch up. 0 if unknown.
    pub stopped: u64,
    /// The command's arguments.
    pub arguments: Vec<String>,
    /// The first lines of the binary's `--version` output.
    pub version: String,
    /// The SHA-256 of the binary.
    pub sha256: String,
    /// The assumptions of the power cuts, in words. Empty on a real disk.
    pub disk_model: String,
    /// The seconds of the run in which the test machine was overloaded: the harness's own timers
    /// fired late enough for members to miss heartbeats. Deadlines exclude these seconds.
    pub busy: Vec<u64>,
    /// The changes and rebuilds of the `api` workload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pairs: Option<Pairs>,
}

/// Everything that a run records for the checkers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    /// The run's parameters.
    pub plan: Plan,
    /// Operations in completion order.
    pub ops: Vec<Op>,
    /// Watch streams.
    pub streams: Vec<Stream>,
    /// The revisions collected from each member.
    pub entries: Vec<Entry>,
    /// Fault windows.
    pub faults: Vec<Fault>,
    /// The steps of the `api` workload.
    pub api: Vec<Vec<crate::api::Record>>,
}

impl History {
    /// Returns the merged revision log and any disagreements between members.
    pub fn log(&self) -> (Log, Vec<String>) {
        Log::merge(self.plan.base, &self.entries)
    }

    /// Writes all files into the existing directory `dir`.
    pub fn write(&self, dir: &Path) -> anyhow::Result<()> {
        let mut plan = BufWriter::new(File::create(dir.join("plan.json"))?);
        serde_json::to_writer_pretty(&mut plan, &self.plan)?;
        plan.flush()?;
        write(&dir.join("history.jsonl"), &self.ops)?;
        write(&dir.join("streams.jsonl"), &self.streams)?;
        write(&dir.join("events.jsonl"), &self.entries)?;
        write(&dir.join("api.jsonl"), &self.api)?;
        write(&dir.join("nemesis.jsonl"), &self.faults)
    }

    /// Reads `plan.json`, which is enough to replay the run.
    pub fn read_plan(dir: &Path) -> anyhow::Result<Plan> {
        let path = dir.join("plan.json");
        let file = File::open(&path).with_context(|| path.display().to_string())?;
        serde_json::from_reader(BufReader::new(file))
            .with_context(|| format!("{} is not the plan of a workload run", path.display()))
    }

    /// Reads the output of [`History::write`]. Only `plan.json` and `history.jsonl` are required.
    pub fn read(dir: &Path) -> anyhow::Result<Self> {
        let plan = Self::read_plan(dir)?;
        anyhow::ensure!(dir.join("history.jsonl").exists(), "history.jsonl not found in {}", dir.display());
        let mut faults: Vec<Fault> = read(&dir.join("nemesis.jsonl"))?;
        // Earlier releases had another prefix for these windows.
        faults.iter_mut().for_each(|fault| fault.name = fault.name.replace("harness failed: ", "unfinished: "));
        Ok(Self {
            plan,
            ops: read(&dir.join("history.jsonl"))?,
            streams: read(&dir.join("streams.jsonl"))?,
            entries: read(&dir.join("events.jsonl"))?,
            api: read(&dir.join("api.jsonl"))?,
            faults,
        })
    }
}

fn write<T: Serialize>(path: &Path, items: &[T]) -> anyhow::Result<()> {
    let mut file = BufWriter::new(File::create(path).with_context(|| path.display().to_string())?);
    super::write_lines(&mut file, items)?;
    Ok(file.flush()?)
}

fn read<T: DeserializeOwned>(path: &Path) -> anyhow::Result<Vec<T>> {
    if !path.exists() {
        return Ok(Vec::new());
    }
    let mut items = Vec::new();
    for (number, line) in BufReader::new(File::open(path)?).lines().enumerate() {
        let line = line.with_context(|| path.display().to_string())?;
        let item = serde_json::from_str(&line).with_context(|| format!("{} line {}", path.display(), number + 1))?;
        items.push(item);
    }
    Ok(items)
}

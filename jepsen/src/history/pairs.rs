//! The record of which kinds of change the `api` workload has followed with which rebuilds.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// A way in which a member rebuilds its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rebuild {
    /// It receives the changes in a snapshot from the leader.
    Install,
    /// It crashes before it has saved the changes, and applies them again from its WAL.
    Replay,
    /// It stops gracefully, and starts from a saved state that has the changes.
    Manifest,
    /// It rewrites its files without the compacted records, crashes, and starts from the new files.
    Collection,
}

impl Rebuild {
    /// All ways.
    pub const ALL: [Self; 4] = [Self::Install, Self::Replay, Self::Manifest, Self::Collection];

    /// Returns the name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Install => "snapshot install",
            Self::Replay => "WAL replay",
            Self::Manifest => "start from the manifest",
            Self::Collection => "garbage collection and restart",
        }
    }
}

/// The *pairs* of a kind of change and a rebuild.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pairs {
    /// For each kind of change, the rebuilds that followed it, left evidence and were read back.
    pub confirmed: BTreeMap<String, BTreeSet<Rebuild>>,
    /// The kinds of change that this server or cluster does not allow.
    pub unsupported: BTreeSet<String>,
    /// The rebuilds that the harness can force and confirm on this cluster.
    pub required: BTreeSet<Rebuild>,
    /// The reason and the step, if the script stopped early without an anomaly.
    pub interruption: Option<String>,
}

impl Pairs {
    /// Returns the kinds of change that `rebuild` did not follow.
    pub fn missing(&self, rebuild: Rebuild) -> Vec<&str> {
        self.confirmed.iter().filter(|(_, seen)| !seen.contains(&rebuild)).map(|(kind, _)| kind.as_str()).collect()
    }
}

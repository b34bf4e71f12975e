//! Reads each member's encryption state from its metrics, for the output and the rules of `explain`.

use std::collections::BTreeMap;

use kelson_base::printable::{MESSAGE_CHARS_MAX, printable};
use serde::Serialize;

use super::cluster::{Cluster, Sample};

/// The encryption at rest of one member.
#[derive(Serialize)]
pub struct State {
    /// `file`, `kms` or `none`.
    pub provider: String,
    key_id: String,
    /// Bytes that do not have the current key, including the leftovers.
    pub(crate) outdated_bytes: u64,
    /// The number of files and directories that are never rewritten.
    pub leftovers: u64,
}

impl State {
    /// Returns `None` for etcd, an earlier release, or a member that is still starting.
    pub fn of(sample: &Sample) -> Option<Self> {
        let metrics = sample.metrics.as_ref().ok()?;
        let ([provider, key_id], _) = metrics.by_labels("kelson_encryption_info", ["provider", "key_id"]).pop()?;
        let outdated_bytes = sample.metric("kelson_encryption_outdated_bytes") as u64;
        Some(Self { provider, key_id, outdated_bytes, leftovers: sample.metric("kelson_encryption_leftovers") as u64 })
    }

    /// Returns true if new data is encrypted.
    pub(crate) fn is_on(&self) -> bool {
        self.provider != "none"
    }
}

/// Returns one line for each distinct state, with its members. Returns nothing for etcd.
pub fn summary(cluster: &Cluster) -> String {
    if !cluster.samples().any(Sample::is_kelson) {
        return String::new();
    }
    let mut groups = BTreeMap::<String, Vec<String>>::new();
    for entry in &cluster.members {
        let state = match entry.sample.as_ref().ok().and_then(State::of) {
            None => "unknown".to_owned(),
            Some(state) if !state.is_on() => "off".to_owned(),
            Some(state) if state.provider == "kms" => format!("on, with KMS key {}", state.key_id),
            Some(state) => format!("on, with key {}", state.key_id),
        };
        groups.entry(printable(&state, MESSAGE_CHARS_MAX)).or_default().push(entry.name());
    }
    groups.iter().map(|(state, names)| format!("Encryption at rest is {state}: {}\n", names.join(", "))).collect()
}

//! The expected state of the store: its revision, keys and leases.
//!
//! Keys and values are kept as the base64 text of the JSON gateway and are never decoded.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde_json::Value;

#[derive(Clone, PartialEq, Eq)]
struct Entry {
    value: Arc<str>,
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    lease: i64,
}

/// One operation of a transaction.
pub enum Operation {
    Put { key: String, value: Arc<str>, lease: i64 },
    Delete { key: String },
}

#[derive(Clone, PartialEq, Eq)]
pub struct State {
    pub revision: i64,
    keys: BTreeMap<String, Entry>,
    pub leases: BTreeSet<i64>,
}

impl State {
    /// The state of a new cluster.
    pub fn empty() -> Self {
        Self { revision: 1, keys: BTreeMap::new(), leases: BTreeSet::new() }
    }

    /// Builds the state from the responses to a Range over all keys and to LeaseLeases.
    pub fn from_responses(range: &Value, leases: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let entry = |kv: &Value| Entry {
            value: text(&kv["value"]).into(),
            create_revision: integer(&kv["create_revision"]),
            mod_revision: integer(&kv["mod_revision"]),
            version: integer(&kv["version"]),
            lease: integer(&kv["lease"]),
        };
        Self {
            revision: integer(&range["header"]["revision"]),
            keys: range["kvs"].as_array().into_iter().flatten().map(|kv| (text(&kv["key"]), entry(kv))).collect(),
            leases: leases["leases"].as_array().into_iter().flatten().map(|lease| integer(&lease["ID"])).collect(),
        }
    }

    pub fn version(&self, key: &str) -> i64 {
        self.keys.get(key).map_or(0, |entry| entry.version)
    }

    /// Applies a transaction that contains at least one put.
    pub fn apply(&mut self, operations: Vec<Operation>) {
        self.revision += 1;
        for operation in operations {
            match operation {
                Operation::Delete { key } => drop(self.keys.remove(&key)),
                Operation::Put { key, value, lease } => {
                    let create_revision = self.keys.get(&key).map_or(self.revision, |old| old.create_revision);
                    let version = self.version(&key) + 1;
                    self.keys
                        .insert(key, Entry { value, create_revision, mod_revision: self.revision, version, lease });
                }
            }
        }
    }

    /// Counts the keys that differ between two states.
    pub fn differing_keys(&self, other: &Self) -> usize {
        let all: BTreeSet<&String> = self.keys.keys().chain(other.keys.keys()).collect();
        all.into_iter().filter(|key| self.keys.get(*key) != other.keys.get(*key)).count()
    }
}

impl fmt::Display for State {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "revision {} ({} keys, {} leases)", self.revision, self.keys.len(), self.leases.len())
    }
}

/// Reads a 64-bit integer, which the gateway sends as a string and omits when it is zero.
pub fn integer(value: &Value) -> i64 {
    value.as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

//! History types: the plain data that workloads record, checkers read and runs store as JSON.
//!
//! This file defines the operations of crash runs, whose values identify their writer. [`op`],
//! [`stream`] and [`files`] define the common format, which is used on disk and by all other
//! workloads and checkers. [`mixed`] converts crash-run operations to it.

pub mod api;
pub mod files;
pub mod mixed;
pub mod op;
pub mod pairs;
pub mod protobuf;
pub mod store;
pub mod stream;

use std::io::{self, Write};

use serde::Serialize;

use crate::rng::Rng;

/// A key. The harness writes only ASCII, and decodes any other key lossily.
pub type Key = String;

/// A unique value that identifies its writer. Its bytes can be regenerated for a full comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Value {
    /// The ID of the writing operation.
    pub operation: u64,
    /// The index of this value within the operation.
    pub part: u32,
    /// Encoded length in bytes, including the header.
    pub length: u32,
}

impl Value {
    /// Encodes the value as the header `operation.part.length.`, with pseudorandom padding up to
    /// `length`.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = format!("{}.{}.{}.", self.operation, self.part, self.length).into_bytes();
        let mut rng = Rng::new(self.operation ^ (u64::from(self.part) << 40));
        while bytes.len() < self.length as usize {
            let word = rng.bits().to_le_bytes();
            let room = self.length as usize - bytes.len();
            bytes.extend(word.iter().take(room).map(|byte| b'a' + byte % 26));
        }
        bytes
    }

    /// Decodes a value. Returns `None` unless `bytes` is exactly its encoding.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut parts = bytes.splitn(4, |&byte| byte == b'.');
        let mut number = || std::str::from_utf8(parts.next()?).ok()?.parse::<u64>().ok();
        let (operation, part, length) = (number()?, number()?, number()?);
        let value = Self { operation, part: u32::try_from(part).ok()?, length: u32::try_from(length).ok()? };
        (length <= 1 << 24 && value.encode() == bytes).then_some(value)
    }
}

/// A key-value pair returned by the server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Kv {
    /// The key.
    pub key: Key,
    /// The value, or `None` if no operation could have written its bytes.
    pub value: Option<Value>,
    /// The revision that created the key.
    pub create_revision: i64,
    /// The revision that last modified the key.
    pub mod_revision: i64,
    /// Number of puts since the key was created.
    pub version: i64,
    /// The lease ID, or 0 for none.
    pub lease: i64,
}

/// A request in a crash run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Puts a key. A `lease` of 0 means none.
    Put { key: Key, value: Value, lease: i64 },
    /// Deletes one key or the range `key..end`.
    Delete { key: Key, end: Option<Key> },
    /// Puts the key if its mod revision is `expected`, and reads it otherwise.
    Cas { key: Key, expected: i64, value: Value },
    /// Puts and deletes distinct keys in one transaction.
    Many { puts: Vec<(Key, Value)>, deletes: Vec<Key> },
    /// Reads one key.
    Get { key: Key, serializable: bool },
    /// An invalid request, which the server must reject without any effect.
    Doomed { how: InvalidKind, key: Key, value: Value },
    /// Grants a lease with a client-chosen ID and a TTL in seconds.
    Grant { id: i64, ttl: i64 },
    /// Revokes a lease, which deletes its keys.
    Revoke { id: i64 },
    /// Compacts the history up to `revision`.
    Compact { revision: i64 },
}

/// The kinds of invalid request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum InvalidKind {
    /// A put whose lease does not exist.
    UnknownLease,
    /// A transaction that puts one key twice.
    DuplicateKey,
    /// A transaction whose second put has a lease that does not exist.
    HalfGood,
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The request succeeded.
    Acknowledged(ActionResponse),
    /// The server rejected the request, so it had no effect.
    Refused(String),
    /// The request is indeterminate, for example after a timeout or a lost connection.
    Unknown(String),
}

/// A successful response. Fields that do not apply to the action keep their defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ActionResponse {
    /// The header's revision.
    pub revision: i64,
    /// Keys deleted.
    pub deleted: i64,
    /// True if the comparison succeeded.
    pub succeeded: bool,
    /// The result of a get, or of the read in a failed compare-and-set.
    pub read: Option<Kv>,
    /// The granted TTL in seconds.
    pub ttl: i64,
}

/// A client request and its outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Operation {
    /// An ID that is unique within the run and embedded in the written values.
    pub id: u64,
    /// The client. Each has at most one request in flight.
    pub process: u32,
    /// Invocation time, in nanoseconds since the start of the run.
    pub start: u64,
    /// The time at which the response arrived or the client gave up.
    pub end: u64,
    /// The request.
    pub action: Action,
    /// The outcome.
    pub outcome: Outcome,
}

impl Operation {
    /// Returns the response if the request succeeded.
    pub fn answer(&self) -> Option<&ActionResponse> {
        match &self.outcome {
            Outcome::Acknowledged(answer) => Some(answer),
            Outcome::Refused(_) | Outcome::Unknown(_) => None,
        }
    }

    /// Returns true if the operation is indeterminate.
    pub fn is_unknown(&self) -> bool {
        matches!(self.outcome, Outcome::Unknown(_))
    }
}

/// Writes `items` as JSON Lines.
pub fn write_lines<T: Serialize>(to: &mut impl Write, items: &[T]) -> io::Result<()> {
    for item in items {
        serde_json::to_writer(&mut *to, item)?;
        to.write_all(b"\n")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_round_trips_and_detects_corruption() {
        let value = Value { operation: 77, part: 3, length: 120 };
        let bytes = value.encode();
        assert_eq!(bytes.len(), 120);
        assert_eq!(Value::decode(&bytes), Some(value));
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_ne!(Value::decode(&changed), Some(value), "byte {at}");
        }
        assert_eq!(Value::decode(&bytes[..119]), None);
    }
}

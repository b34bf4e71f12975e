//! The client's writes. Each one is retried until it is acknowledged, and takes effect once.

use std::sync::Arc;

use serde_json::Value;

use super::client;
use super::cluster::Cluster;
use super::instance::Instance;
use super::model::{Operation, State, integer};
use super::report::{Failure, Kind, Result};

const BASE64: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
/// Every transaction compares and raises the version of this key, which makes a retry harmless.
pub const COUNTER: &str = "seq0";
const KEYS: usize = 24;
const LEASE_TTL_SECONDS: u32 = 36_000;
/// Each fills a data file of a member with a small `--hot-bytes`.
const LARGE_VALUES: usize = 12;
const LARGE_VALUE_BYTES: usize = 96 << 10;
/// Together more than one WAL segment of 16 MiB.
const FILLERS: usize = 17;
const FILLER_BYTES: usize = 1 << 20;

impl Cluster<'_> {
    /// Sends a few puts and deletes, and sometimes a lease grant or a compaction.
    pub fn write(&mut self) -> Result {
        for _ in 0..=self.data.below(8) {
            self.write_one()?;
        }
        if self.data.percent(15) {
            let id = (self.data.next() >> 2) as i64 + 1;
            let grant = format!(r#"{{"ID":"{id}","TTL":"{LEASE_TTL_SECONDS}"}}"#);
            self.request("lease/grant", &grant, Some("lease already exists"))?;
            self.state.leases.insert(id);
        }
        if self.data.percent(20) {
            self.compact()?;
        }
        self.note(format!("write up to {}", self.state));
        Ok(())
    }

    /// Writes one revision.
    pub fn write_one(&mut self) -> Result {
        let key = key("key", self.data.below(KEYS));
        let bytes = self.data.pick(&[9, 9, 300, 3000, 9000]);
        let lease = self.state.leases.last().copied().filter(|_| bytes == 300).unwrap_or(0);
        let operation = match self.data.percent(20) {
            true => Operation::Delete { key },
            false => Operation::Put { key, value: self.value(bytes), lease },
        };
        self.transact(vec![operation])
    }

    pub fn compact(&mut self) -> Result {
        let revision = (self.state.revision - self.data.below(4) as i64).max(1);
        self.request("kv/compaction", &format!(r#"{{"revision":"{revision}"}}"#), Some("has been compacted")).map(drop)
    }

    /// Writes large values, and deletes all but one of them to keep later reads cheap.
    pub fn write_large(&mut self) -> Result {
        let puts = (0..LARGE_VALUES)
            .map(|number| Operation::Put { key: key("big", number), value: self.value(LARGE_VALUE_BYTES), lease: 0 })
            .collect();
        self.transact(puts)?;
        self.note("write large values");
        self.transact((1..LARGE_VALUES).map(|number| Operation::Delete { key: key("big", number) }).collect())
    }

    /// Fills a WAL segment with transactions whose comparison fails, so that the state stays small.
    pub fn fill_wal_segment(&mut self) -> Result {
        let put = format!(r#"{{"request_put":{{"key":"fill","value":"{}"}}}}"#, "AAAA".repeat(FILLER_BYTES / 3));
        let never = r#"{"key":"fill","target":"VERSION","result":"EQUAL","version":"1"}"#;
        let body = format!(r#"{{"compare":[{never}],"success":[{put}]}}"#);
        self.note("fill a WAL segment");
        (0..FILLERS).try_for_each(|_| self.request("kv/txn", &body, None).map(drop))
    }

    /// Returns the base64 text of random bytes. `bytes` is a multiple of three.
    fn value(&mut self, bytes: usize) -> Arc<str> {
        let mut text = String::with_capacity(bytes / 3 * 4);
        for _ in 0..bytes / 3 {
            let bits = self.data.next() as usize;
            text.extend([0, 6, 12, 18].map(|shift| char::from(BASE64[(bits >> shift) % 64])));
        }
        text.into()
    }

    fn transact(&mut self, mut operations: Vec<Operation>) -> Result {
        operations.push(Operation::Put { key: COUNTER.to_owned(), value: self.value(6), lease: 0 });
        let body = transaction(&self.state, &operations);
        let revision = integer(&self.request("kv/txn", &body, None)?["header"]["revision"]);
        self.state.apply(operations);
        if revision != self.state.revision {
            let text = format!("a write has revision {revision}, expected {}", self.state.revision);
            return Err(Failure::new(Kind::WrongData, text));
        }
        Ok(())
    }

    /// Sends a request until it succeeds, or fails with `done`, which an earlier attempt can cause.
    fn request(&mut self, path: &str, body: &str, done: Option<&str>) -> Result<Value> {
        let (mut polls, mut turn) = (self.timeout(), self.data.below(6));
        loop {
            self.reap()?;
            if !self.has_quorum() {
                return Err(Failure::new(Kind::Crashed, "too many members have exited to take a write"));
            }
            let running = self.running();
            let (port, members) = (self.members[running[turn % running.len()]].client.number, &mut self.members);
            match client::call(port, path, body, &mut || polls.spend() || members.iter_mut().any(Instance::has_exited))
            {
                Ok(response) => return Ok(response),
                Err(error) if done.is_some_and(|done| error.contains(done)) => return Ok(Value::Null),
                Err(error) if polls.spend() => return Err(Failure::new(Kind::Hung, format!("{path} fails: {error}"))),
                Err(_) => self.pause()?,
            }
            turn += 1;
        }
    }
}

/// Returns a Txn request that takes effect only in `state`. One operation must put [`COUNTER`].
pub fn transaction(state: &State, operations: &[Operation]) -> String {
    let encode = |operation: &Operation| match operation {
        Operation::Put { key, value, lease } => {
            format!(r#"{{"request_put":{{"key":"{key}","value":"{value}","lease":"{lease}"}}}}"#)
        }
        Operation::Delete { key } => format!(r#"{{"request_delete_range":{{"key":"{key}"}}}}"#),
    };
    let success = operations.iter().map(encode).collect::<Vec<_>>().join(",");
    let version = state.version(COUNTER);
    let compare = format!(r#"{{"key":"{COUNTER}","target":"VERSION","result":"EQUAL","version":"{version}"}}"#);
    // With a write in both branches, a failed comparison also goes through the Raft log.
    let failure = r#"{"request_delete_range":{"key":"none"}}"#;
    format!(r#"{{"compare":[{compare}],"success":[{success}],"failure":[{failure}]}}"#)
}

/// Returns four base64 characters that begin with `prefix`.
fn key(prefix: &str, number: usize) -> String {
    format!("{prefix}{}", char::from(BASE64[number]))
}

//! The operation format shared by all workloads: an etcd request, its invocation and completion
//! times, and its outcome.
//!
//! A history file has one JSON object per line: `{i,p,node,t0,t1,f,in,ty,out|err}`. As in Jepsen,
//! `ty` is `ok` (succeeded), `fail` (definitely had no effect) or `info` (indeterminate). Checkers
//! derive a request's meaning in its workload, such as a list append or a transfer, from its keys
//! and values.

use serde::{Deserialize, Serialize};

use super::Key;

/// A key-value pair returned by the server. The harness writes only text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Kv {
    /// The key.
    pub key: Key,
    /// The value. Empty in keys-only reads and delete events.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub value: String,
    /// The revision that created the key.
    #[serde(rename = "create", skip_serializing_if = "zero")]
    pub create_revision: i64,
    /// The revision that last modified the key.
    #[serde(rename = "mod")]
    pub mod_revision: i64,
    /// Number of puts since the key was created.
    #[serde(skip_serializing_if = "zero")]
    pub version: i64,
    /// The lease ID, or 0 for none.
    #[serde(skip_serializing_if = "zero")]
    pub lease: i64,
}

/// The sort target of a range. Sorting happens before the limit is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SortBy {
    /// By key.
    Key,
    /// By version.
    Version,
    /// By create revision.
    Create,
    /// By mod revision.
    Mod,
    /// By value, bytewise.
    Value,
}

/// A read of one key or a range, with all of etcd's options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Range {
    /// The key, or the start of the range.
    pub key: Key,
    /// The exclusive end of the range, or `None` for a single key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end: Option<Key>,
    /// The revision to read at, or 0 for the current revision.
    #[serde(skip_serializing_if = "zero")]
    pub revision: i64,
    /// Maximum number of keys, or 0 for no limit.
    #[serde(skip_serializing_if = "zero")]
    pub limit: i64,
    /// Allows a stale read from the member's local state.
    #[serde(skip_serializing_if = "no")]
    pub serializable: bool,
    /// Omits the values.
    #[serde(skip_serializing_if = "no")]
    pub keys_only: bool,
    /// Returns only the number of keys.
    #[serde(skip_serializing_if = "no")]
    pub count_only: bool,
    /// The sort target, and true for descending order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sort: Option<(SortBy, bool)>,
    /// Revision filters as `[min mod, max mod, min create, max create]`. 0 means unbounded.
    #[serde(skip_serializing_if = "no_bounds")]
    pub bounds: [i64; 4],
}

/// A write of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Put {
    /// The key.
    pub key: Key,
    /// The new value.
    pub value: String,
    /// The lease ID, or 0 for none.
    #[serde(skip_serializing_if = "zero")]
    pub lease: i64,
    /// Returns the previous key-value pair.
    #[serde(skip_serializing_if = "no")]
    pub prev_kv: bool,
}

/// A deletion of one key or a range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Delete {
    /// The key, or the start of the range.
    pub key: Key,
    /// The exclusive end of the range, or `None` for a single key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end: Option<Key>,
    /// Returns the deleted key-value pairs.
    #[serde(skip_serializing_if = "no")]
    pub prev_kv: bool,
}

/// The target field and operand of a comparison.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Expected {
    /// The version, which is 0 for a missing key.
    Version(i64),
    /// The create revision.
    Create(i64),
    /// The mod revision.
    Mod(i64),
    /// The value. Any value comparison on a missing key fails.
    Value(String),
    /// The lease.
    Lease(i64),
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Relation {
    /// The field equals the operand.
    #[default]
    Equal,
    /// The field differs from the operand.
    NotEqual,
    /// The field is greater than the operand.
    Greater,
    /// The field is less than the operand.
    Less,
}

/// A condition of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The key, or the start of the range.
    pub key: Key,
    /// The exclusive end of the range, or `None` for a single key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<Key>,
    /// The operator.
    #[serde(default, skip_serializing_if = "is_equal")]
    pub relation: Relation,
    /// The target field and operand.
    pub is: Expected,
}

impl Compare {
    /// Creates an equality test on a single key.
    pub fn equal(key: impl Into<Key>, is: Expected) -> Self {
        Self { key: key.into(), end: None, relation: Relation::Equal, is }
    }

    /// Returns true for an equality test on a single key.
    pub fn is_equality(&self) -> bool {
        self.relation == Relation::Equal && self.end.is_none()
    }
}

/// One transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Txn {
    /// The conditions.
    pub compare: Vec<Compare>,
    /// Requests to run, in order, if all conditions hold.
    pub success: Vec<Request>,
    /// Requests to run otherwise.
    pub failure: Vec<Request>,
}

/// Permissions that the guest role has, or that a request requires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    /// Permission to read, watch and compare.
    pub reads: bool,
    /// Permission to put and delete.
    pub writes: bool,
}

impl Rights {
    /// Returns true if these permissions include `needed`.
    pub fn cover(self, needed: Self) -> bool {
        (self.reads || !needed.reads) && (self.writes || !needed.writes)
    }
}

/// A request. In JSON, `f` holds its name and `in` its arguments.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "f", content = "in", rename_all = "snake_case")]
pub enum Request {
    /// KV.Range.
    Range(Range),
    /// KV.Put.
    Put(Put),
    /// KV.DeleteRange.
    Delete(Delete),
    /// KV.Txn.
    Txn(Txn),
    /// KV.Compact.
    Compact(i64),
    /// Lease.LeaseGrant with a client-chosen ID and a TTL in seconds.
    Grant(i64, i64),
    /// Lease.LeaseRevoke.
    Revoke(i64),
    /// A single Lease.LeaseKeepAlive exchange.
    KeepAlive(i64),
    /// Lease.LeaseTimeToLive with keys.
    TimeToLive(i64),
    /// Sets the guest role's permissions on a key prefix, with Auth.RoleGrantPermission, or with
    /// RoleRevokePermission if the rights are empty.
    Permit(Key, Rights),
    /// Maintenance.Status.
    Status,
    /// Maintenance.HashKV at a revision, or 0 for the current revision.
    HashKv(i64),
    /// A pseudo-operation that spans the time during which a client believed it held a lock or had
    /// won an election. The fields are the lock's name, the client's key, and that key's create
    /// revision, which is the fencing token.
    Hold(Key, Key, i64),
    /// A request of the `api` workload, by its method. `api.jsonl` has the messages.
    Api(String),
}

/// The fields of a Status or HashKV response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Member {
    /// The member ID, as a string because JSON numbers may not preserve 64 bits.
    pub member: String,
    /// The leader's ID, or "0" if there is none.
    pub leader: String,
    /// The Raft term.
    pub term: u64,
    /// The applied index.
    pub applied: u64,
    /// The hash of the key-value store.
    pub hash: u32,
    /// The revision up to which the store was hashed.
    pub hash_revision: i64,
    /// The compact revision at the time of hashing.
    pub compact_revision: i64,
}

/// A successful response. One flat type covers all requests, so it can be parsed without knowing
/// the request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reply {
    /// The header's revision.
    pub rev: i64,
    /// The key-value pairs read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kvs: Vec<Kv>,
    /// Number of keys in the range, ignoring the limit.
    #[serde(skip_serializing_if = "zero")]
    pub count: i64,
    /// True if the limit truncated the result.
    #[serde(skip_serializing_if = "no")]
    pub more: bool,
    /// Keys deleted.
    #[serde(skip_serializing_if = "zero")]
    pub deleted: i64,
    /// The previous key-value pairs, if the put or delete set `prev_kv`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prev: Vec<Kv>,
    /// True if all comparisons held.
    #[serde(skip_serializing_if = "no")]
    pub succeeded: bool,
    /// The responses to a transaction's requests, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replies: Vec<Reply>,
    /// The granted or remaining TTL in seconds. For a missing lease, KeepAlive returns 0 and
    /// TimeToLive returns -1.
    #[serde(skip_serializing_if = "zero")]
    pub ttl: i64,
    /// The granted TTL in seconds, in a TimeToLive response.
    #[serde(skip_serializing_if = "zero")]
    pub granted: i64,
    /// The keys attached to a lease, sorted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<Key>,
    /// The result of Status or HashKV.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<Box<Member>>,
}

/// The error of a failed or indeterminate operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The gRPC status code's name, `deadline` or `connection`.
    pub code: String,
    /// The error message.
    pub msg: String,
    /// True if the request definitely had no effect.
    pub definite: bool,
}

/// The outcome of an operation: Jepsen's `:ok`, `:fail` or `:info`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "ty", rename_all = "snake_case")]
pub enum Outcome {
    /// The operation succeeded.
    Ok {
        /// The response.
        out: Reply,
    },
    /// The operation definitely had no effect.
    Fail {
        /// The error.
        err: Failure,
    },
    /// The operation is indeterminate, for example after a timeout or a lost connection.
    Info {
        /// The error.
        err: Failure,
    },
}

/// A client request with its times and outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Op {
    /// An ID that is unique within the history.
    #[serde(rename = "i")]
    pub id: u64,
    /// The client. Each has at most one operation in flight.
    #[serde(rename = "p")]
    pub process: u32,
    /// The zero-based index of the member that received the request.
    pub node: u32,
    /// Invocation time, in nanoseconds since the start of the run.
    #[serde(rename = "t0")]
    pub start: u64,
    /// The time at which the response arrived or the client gave up.
    #[serde(rename = "t1")]
    pub end: u64,
    /// The request.
    #[serde(flatten)]
    pub request: Request,
    /// The outcome.
    #[serde(flatten)]
    pub outcome: Outcome,
}

impl Op {
    /// Returns the response if the operation succeeded.
    pub fn reply(&self) -> Option<&Reply> {
        match &self.outcome {
            Outcome::Ok { out } => Some(out),
            Outcome::Fail { .. } | Outcome::Info { .. } => None,
        }
    }

    /// Returns true if the operation is indeterminate.
    pub fn is_unknown(&self) -> bool {
        matches!(self.outcome, Outcome::Info { .. })
    }

    /// Returns true if the operation definitely had no effect.
    pub fn is_rejected(&self) -> bool {
        matches!(self.outcome, Outcome::Fail { .. })
    }
}

impl Request {
    /// Returns the name stored in the `f` field.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Range(_) => "range",
            Self::Put(_) => "put",
            Self::Delete(_) => "delete",
            Self::Txn(_) => "txn",
            Self::Compact(_) => "compact",
            Self::Grant(..) => "grant",
            Self::Revoke(_) => "revoke",
            Self::KeepAlive(_) => "keep_alive",
            Self::TimeToLive(_) => "time_to_live",
            Self::Permit(..) => "permit",
            Self::Status => "status",
            Self::HashKv(_) => "hash_kv",
            Self::Hold(..) => "hold",
            Self::Api(_) => "api",
        }
    }

    /// Creates a linearizable read of one key.
    pub fn get(key: impl Into<Key>) -> Self {
        Self::Range(Range { key: key.into(), ..Range::default() })
    }

    /// Creates a linearizable read of all keys under `prefix`.
    pub fn list(prefix: &str) -> Self {
        Self::Range(Range { key: prefix.into(), end: Some(prefix_end(prefix)), ..Range::default() })
    }

    /// Creates a put without a lease.
    pub fn put(key: impl Into<Key>, value: impl Into<String>) -> Self {
        Self::Put(Put { key: key.into(), value: value.into(), ..Put::default() })
    }

    /// Returns true if any branch of the request can modify a key.
    pub fn may_write(&self) -> bool {
        match self {
            Self::Put(_) | Self::Delete(_) | Self::Revoke(_) => true,
            Self::Txn(txn) => txn.success.iter().chain(&txn.failure).any(Self::may_write),
            _ => false,
        }
    }

    /// Returns true if any branch of the request contains a put. A server that is out of space
    /// rejects such requests.
    pub fn may_put(&self) -> bool {
        match self {
            Self::Put(_) => true,
            Self::Api(method) => method == "KV/Put",
            Self::Txn(txn) => txn.success.iter().chain(&txn.failure).any(Self::may_put),
            _ => false,
        }
    }

    /// Returns true if the request may observe stale state: a serializable range, or a transaction
    /// with only such ranges. etcd also serves an empty transaction locally.
    pub fn may_be_stale(&self) -> bool {
        match self {
            Self::Range(range) => range.serializable,
            Self::Txn(txn) => txn.success.iter().chain(&txn.failure).all(|request| match request {
                Self::Range(range) => range.serializable,
                _ => false,
            }),
            _ => false,
        }
    }
}

/// Returns the exclusive range end for an ASCII prefix.
pub fn prefix_end(prefix: &str) -> Key {
    let mut bytes = prefix.as_bytes().to_vec();
    match bytes.last_mut() {
        Some(last) => *last += 1,
        None => bytes.push(0x7f),
    }
    String::from_utf8(bytes).expect("ASCII below DEL stays ASCII")
}

fn zero(number: &i64) -> bool {
    *number == 0
}

fn no(flag: &bool) -> bool {
    !flag
}

fn is_equal(relation: &Relation) -> bool {
    *relation == Relation::Equal
}

fn no_bounds(bounds: &[i64; 4]) -> bool {
    bounds.iter().all(|bound| *bound == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(op: &Op) -> String {
        let line = serde_json::to_string(op).unwrap();
        assert_eq!(&serde_json::from_str::<Op>(&line).unwrap(), op, "{line}");
        line
    }

    #[test]
    fn json_round_trips_with_documented_field_names() {
        let put = Put { key: "k".into(), value: "v".into(), lease: 7, prev_kv: true };
        let out =
            Reply { rev: 9, prev: vec![Kv { key: "k".into(), mod_revision: 3, ..Kv::default() }], ..Reply::default() };
        let op = Op {
            id: 1,
            process: 2,
            node: 0,
            start: 5,
            end: 6,
            request: Request::Put(put.clone()),
            outcome: Outcome::Ok { out },
        };
        let line = round_trip(&op);
        assert!(line.starts_with(r#"{"i":1,"p":2,"node":0,"t0":5,"t1":6,"f":"put","in":{"key":"k""#), "{line}");
        assert!(line.contains(r#""ty":"ok","out":{"rev":9"#), "{line}");
        let err = Failure { code: "deadline".into(), msg: "3 s".into(), definite: false };
        let compare = vec![Compare::equal("k", Expected::Value("old".into()))];
        let txn = Txn { compare, success: vec![Request::Put(put)], failure: vec![Request::get("k")] };
        let permit = Request::Permit("p/".into(), Rights { reads: true, writes: false });
        let hold = Request::Hold("l".into(), "k".into(), 4);
        for request in [Request::Txn(txn), Request::Status, Request::Grant(1, 2), permit, hold] {
            let line = round_trip(&Op { request, outcome: Outcome::Info { err: err.clone() }, ..op.clone() });
            assert!(line.contains(r#""ty":"info","err":{"code":"deadline""#), "{line}");
        }
    }

    #[test]
    fn prefix_end_sorts_after_all_prefixed_keys() {
        assert_eq!(prefix_end("a/"), "a0");
        assert!(prefix_end("a/").as_str() > "a/zzz");
    }
}

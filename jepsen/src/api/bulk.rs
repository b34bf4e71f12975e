//! The requests that build, change and remove a large state: thousands of keys, a long version
//! chain and megabytes of history. Servers split index nodes, flush records and page their reads
//! only at such sizes. The keys lie between the generator's cold keys, so its ranges span them.

use bytes::Bytes;
use pb::compare::{CompareResult, TargetUnion};
use pb::request_op::Request as Op;

use super::message::Request;
use super::model::{REQUEST_BYTES_MAX, TTL_MAX_SECONDS};
use super::random::Random;
use super::requests::{COLD, Requests, cold};
use super::values::placeholder;
use crate::proto::etcdserverpb as pb;

/// Enough keys for three levels of a tree with 64 entries per node.
const KEYS: usize = 4800;
/// Puts per transaction, below `--max-txn-ops`.
const BATCH_KEYS: usize = 120;
/// Versions of one key. etcd sends at most 1,000 revisions per watch response.
pub const VERSIONS: usize = 1100;
/// The number of equal puts in a row, which the driver sends at once.
const CONCURRENT_PUTS: usize = 20;
/// Writes of about 1 MiB, which push older records out of a small cache. Together they stay below
/// kelson's default flush size, so that a member can replay all of them.
const LARGE_WRITES: usize = 10;
/// The lease of a quarter of the keys.
pub const LEASE: i64 = 1001;

/// Returns a key. Neighbours share prefixes of many lengths.
fn key(index: usize) -> Bytes {
    let (group, item) = (index / (KEYS / COLD), index % (KEYS / COLD));
    let infix = "x".repeat(if group % 50 == 7 { 300 } else { group % 12 });
    format!("k/{group:03}/{infix}{item}").into()
}

fn put(key: Bytes, value: Bytes, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key, value, lease, ..Default::default() }
}

fn txn(ops: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

fn delete(key: Bytes, range_end: Bytes) -> Request {
    Request::DeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: true })
}

/// Returns the requests that build the large state.
pub fn grow(random: &mut Random) -> Vec<Request> {
    let mut requests = vec![Request::LeaseGrant(pb::LeaseGrantRequest { id: LEASE, ttl: TTL_MAX_SECONDS })];
    requests.extend((0..VERSIONS).map(|version| Request::Put(put("a".into(), cold(version / CONCURRENT_PUTS), 0))));
    // Ascending inserts and random inserts split nodes differently.
    let mut order: Vec<usize> = (0..KEYS).collect();
    order[KEYS / 4..].sort_by_cached_key(|_| random.next());
    for batch in order.chunks(BATCH_KEYS) {
        let puts = batch.iter().map(|&at| {
            let value = if at % 10 == 0 { placeholder(random, 500 + at / 4) } else { cold(random.below(KEYS)) };
            put(key(at), value, if at % 4 == 0 { LEASE } else { 0 })
        });
        requests.push(Request::Txn(txn(puts.map(Op::RequestPut))));
    }
    for count in 0..LARGE_WRITES {
        let bytes = if count == 0 { REQUEST_BYTES_MAX - 1024 } else { (1 << 20) - 2 + random.below(5) };
        requests.push(Request::Put(put(format!("m/{}", count % 3).into(), placeholder(random, bytes), 0)));
    }
    let oversized = put("m/0".into(), placeholder(random, REQUEST_BYTES_MAX + 1), 0);
    requests.extend([Request::Put(oversized.clone()), Request::Txn(txn([Op::RequestPut(oversized)]))]);
    // With its previous values, this revision is large enough for a watch to fragment it.
    requests.push(delete("m/".into(), "m0".into()));
    requests.push(Request::Put(put("m/0".into(), placeholder(random, 300_000), 0)));
    requests
}

/// Returns a random request for the large state's keys.
pub fn request(requests: &mut Requests) -> Request {
    let index = requests.random.below(KEYS);
    let (start, end) = (key(index), key(index + requests.random.below(100)));
    match requests.random.below(8) {
        0 => Request::Put(pb::PutRequest { key: start, ..requests.put() }),
        1 => delete(start, end),
        2 | 3 => Request::Range(pb::RangeRequest { key: start, range_end: end, ..requests.range() }),
        4 => {
            let revision = requests.now.revision - requests.random.below(VERSIONS) as i64;
            Request::Range(pb::RangeRequest { key: "a".into(), revision, ..Default::default() })
        }
        5 => {
            // Each long read must see only the writes before it.
            let read = Op::RequestRange(pb::RangeRequest { key: cold(0), range_end: cold(50), ..requests.range() });
            let write = Op::RequestPut(put(key(index / 3), cold(index), 0));
            Request::Txn(txn([read.clone(), write, read]))
        }
        _ => {
            // These comparisons hold but are expensive, so a server may batch them with the rest.
            let exists = pb::Compare {
                key: "k/".into(),
                range_end: "k0".into(),
                result: CompareResult::Greater.into(),
                target_union: Some(TargetUnion::Version(0)),
                ..Default::default()
            };
            let probe = |_| Op::RequestTxn(pb::TxnRequest { compare: vec![requests.compare()], ..Default::default() });
            Request::Txn(pb::TxnRequest { compare: vec![exists; 6], ..txn((0..30).map(probe)) })
        }
    }
}

/// Returns writes for a member to miss. A long backlog takes several Raft messages.
pub fn backlog(is_long: bool) -> Vec<Request> {
    let mut random = Random::new(0);
    let sizes: &[usize] = if is_long { &[200_000; 8] } else { &[] };
    let values = sizes.iter().map(|bytes| placeholder(&mut random, *bytes)).chain(["last".into()]);
    values.map(|value| Request::Put(put("s/backlog".into(), value, 0))).collect()
}

/// Returns a write of many keys, two stages that each change a few of them, and their deletion.
pub fn sparse_changes() -> [Vec<Request>; 4] {
    let mut random = Random::new(0);
    let key = |index: usize| Bytes::from(format!("s/{index:03}"));
    let mut write = |index| put(key(index), format!("{:x}{:x}", random.next(), random.next()).into(), 0);
    let all = Request::Txn(txn((0..BATCH_KEYS).map(&mut write).map(Op::RequestPut)));
    // The put comes last, because a compaction keeps a deletion at its own revision.
    let mut few =
        |at| vec![delete(key(at), Bytes::new()), delete(key(at + 2), key(at + 4)), Request::Put(write(at + 5))];
    [vec![all], few(0), few(BATCH_KEYS / 2), vec![delete("s/".into(), "s0".into())]]
}

/// Returns stages of requests that thin the keys out, and then remove the rest.
pub fn shrink() -> [Vec<Request>; 2] {
    let mut thin = vec![Request::LeaseRevoke(pb::LeaseRevokeRequest { id: LEASE }), delete(cold(0), cold(COLD / 3))];
    thin.extend((COLD / 3..COLD).step_by(5).map(|group| delete(key(group * (KEYS / COLD) + 2), cold(group + 5))));
    [thin, vec![delete("k/".into(), "m0".into())]]
}

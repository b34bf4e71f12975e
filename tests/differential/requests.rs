//! Generates random requests that combine all fields. Most are valid, many use boundary values and
//! some are invalid. The differential test and the `api` workload of `jepsen/` share this file.

use bytes::Bytes;
use pb::compare::TargetUnion;
use pb::request_op::Request as Op;

use super::proto::etcdserverpb as pb;
use super::random::Random;

/// Keys that many requests touch; some are prefixes of others.
const HOT: [&[u8]; 12] = [b"a", b"a/", b"a/1", b"a/2", b"aa", b"b", b"b\0", b"b/1", b"c", b"\0", b"\xff", b"\xff\xff"];
/// Number of cold keys (`k/000` and up), enough for responses with several chunks or pages.
pub const COLD: usize = 150;
/// Values to write. Even the longest is far below every size limit.
const VALUES: [&[u8]; 7] = [b"", b"1", b"2", b"value", b"\0\xfe\xff", b"9", &[b'x'; 300]];
/// Lease IDs used in grants and other requests.
pub const LEASES: [i64; 8] = [1, 2, 3, 77, 0x1234_5678_9abc, -5, i64::MAX, i64::MIN];
/// etcd's `--max-txn-ops`.
const TXN_OPS_MAX: usize = 128;
const TXN_DEPTH_MAX: usize = 3;

/// The store's revisions, as tracked from responses.
#[derive(Clone, Copy, Debug, Default)]
pub struct Now {
    /// The store's current revision.
    pub revision: i64,
    /// The compact revision.
    pub compacted: i64,
}

/// A generator of random requests.
pub struct Requests {
    /// The source of all random choices.
    pub random: Random,
    /// The revisions that requests are generated relative to.
    pub now: Now,
}

impl Requests {
    /// Returns a random key. Rarely it is empty, which almost every RPC rejects.
    pub fn key(&mut self) -> Bytes {
        match self.random.below(100) {
            0 => Bytes::new(),
            1..=69 => Bytes::from_static(self.random.pick(&HOT)),
            _ => cold(self.random.below(COLD)),
        }
    }

    /// The end of a range that starts at `key`.
    fn range_end(&mut self, key: &[u8]) -> Bytes {
        match self.random.below(100) {
            0..=34 => Bytes::new(),
            35..=54 => prefix_end(key),
            55..=69 => Bytes::from_static(b"\0"),
            70..=79 => Bytes::from([key, b"\0"].concat()),
            80..=84 => Bytes::from_static(b"l"),
            _ => self.key(),
        }
    }

    /// Returns a key and range end, often spanning many keys.
    fn range_bounds(&mut self) -> (Bytes, Bytes) {
        match self.random.below(10) {
            0 => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
            1 => (Bytes::from_static(b"k/"), Bytes::from_static(b"k0")),
            2 => (cold(self.random.below(COLD)), cold(self.random.below(COLD))),
            _ => {
                let key = self.key();
                let end = self.range_end(&key);
                (key, end)
            }
        }
    }

    fn value(&mut self) -> Bytes {
        Bytes::from_static(self.random.pick(&VALUES))
    }

    fn lease(&mut self) -> i64 {
        if self.random.percent(75) { 0 } else { self.random.pick(&LEASES) }
    }

    /// Returns a revision to read at: usually the latest, otherwise often a boundary value.
    pub fn revision(&mut self) -> i64 {
        let Now { revision, compacted } = self.now;
        match self.random.below(100) {
            0..=59 => 0,
            60..=79 => compacted + self.random.below((revision - compacted + 1) as usize) as i64,
            80..=84 => compacted - 1,
            85..=88 => compacted,
            89..=92 => revision,
            93..=95 => revision + 1,
            96 => -1,
            97 => i64::MAX,
            98 => i64::MIN,
            _ => self.random.below(revision as usize + 3) as i64,
        }
    }

    /// Returns a bound for a revision filter, usually 0 (no filter).
    fn filter(&mut self) -> i64 {
        match self.random.below(100) {
            0..=84 => 0,
            85..=95 => self.random.below(self.now.revision as usize + 2) as i64,
            96 => -3,
            97 => i64::MAX,
            98 => i64::MIN,
            _ => 1,
        }
    }

    /// Returns a range request with every field randomised.
    pub fn range(&mut self) -> pb::RangeRequest {
        let (key, range_end) = self.range_bounds();
        let mut request = pb::RangeRequest {
            key,
            range_end,
            limit: self.random.pick(&[0, 0, 0, 0, 1, 2, 3, 10, 12, 25, 100, 1_000, -1, -7, i64::MAX, i64::MIN]),
            revision: self.revision(),
            serializable: self.random.percent(30),
            keys_only: self.random.percent(20),
            count_only: self.random.percent(15),
            min_mod_revision: self.filter(),
            max_mod_revision: self.filter(),
            min_create_revision: self.filter(),
            max_create_revision: self.filter(),
            ..Default::default()
        };
        if self.random.percent(40) {
            request.sort_order = self.random.pick(&[0, 1, 1, 1, 2, 2, 2, 2, 2, 3, -1]);
            request.sort_target = self.random.pick(&[0, 0, 0, 1, 1, 2, 2, 3, 3, 4, 4, 5, -1, i32::MAX]);
        }
        request
    }

    /// Returns a request for `RangeStream`, usually without the fields that it does not support.
    pub fn range_stream(&mut self) -> pb::RangeRequest {
        let mut request = self.range();
        if self.random.percent(80) {
            request.sort_order = 0;
            request.min_mod_revision = 0;
            request.max_mod_revision = 0;
            request.min_create_revision = 0;
            request.max_create_revision = 0;
        }
        request
    }

    /// Returns a random put.
    pub fn put(&mut self) -> pb::PutRequest {
        let ignore_value = self.random.percent(8);
        let ignore_lease = self.random.percent(8);
        pb::PutRequest {
            key: self.key(),
            value: if ignore_value && self.random.percent(85) { Bytes::new() } else { self.value() },
            lease: if ignore_lease && self.random.percent(85) { 0 } else { self.lease() },
            prev_kv: self.random.percent(30),
            ignore_value,
            ignore_lease,
        }
    }

    /// Returns a random delete, which rarely covers many keys.
    pub fn delete(&mut self) -> pb::DeleteRangeRequest {
        let (key, mut range_end) =
            if self.random.percent(5) { self.range_bounds() } else { (self.key(), Bytes::new()) };
        if self.random.percent(30) {
            range_end = Bytes::from([&key[..], b"\0"].concat());
        } else if self.random.percent(10) {
            range_end = self.range_end(&key);
        }
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.random.percent(40) }
    }

    /// Returns a random transaction, which rarely exceeds the operation limit.
    pub fn txn(&mut self) -> pb::TxnRequest {
        let mut txn = if self.random.percent(30) { self.txn_reading_own_writes() } else { self.txn_of(0) };
        if puts(&txn) {
            // etcd misses the overlap between an unbounded delete and a put in the same
            // transaction. It accepts both and may then crash, in the put or in a later read of
            // that revision.
            end_deletes(&mut txn);
        }
        if writes(&txn) {
            replace_inverted_ranges(&mut txn);
        }
        if self.random.below(150) == 0 {
            let count = self.random.pick(&[TXN_OPS_MAX - 1, TXN_OPS_MAX, TXN_OPS_MAX + 1]);
            let get = pb::RangeRequest { key: Bytes::from_static(b"a"), ..Default::default() };
            let get = pb::RequestOp { request: Some(Op::RequestRange(get)) };
            match self.random.below(3) {
                0 => txn.success = vec![get; count],
                1 => txn.failure = vec![get; count],
                _ => txn.compare = vec![self.compare(); count],
            }
        }
        txn
    }

    /// Returns a transaction in which each write is followed by a read or comparison of its key.
    fn txn_reading_own_writes(&mut self) -> pb::TxnRequest {
        let wrap = |request| pb::RequestOp { request: Some(request) };
        let mut success = Vec::new();
        for _ in 0..=self.random.below(3) {
            let key = self.key();
            success.push(wrap(match self.random.percent(75) {
                true => Op::RequestPut(pb::PutRequest { key: key.clone(), ..self.put() }),
                false => {
                    let prev_kv = self.random.percent(50);
                    Op::RequestDeleteRange(pb::DeleteRangeRequest { key: key.clone(), prev_kv, ..Default::default() })
                }
            }));
            let options = if self.random.percent(50) { self.range() } else { pb::RangeRequest::default() };
            let range_end = self.range_end(&key);
            let mut read = wrap(Op::RequestRange(pb::RangeRequest { key: key.clone(), range_end, ..options }));
            if self.random.percent(30) {
                let compare = vec![pb::Compare { key, range_end: Bytes::new(), ..self.compare() }];
                read =
                    wrap(Op::RequestTxn(pb::TxnRequest { compare, success: vec![read.clone()], failure: vec![read] }));
            }
            success.push(read);
        }
        pb::TxnRequest { success, ..Default::default() }
    }

    fn txn_of(&mut self, depth: usize) -> pb::TxnRequest {
        let compares = self.random.pick(&[0, 0, 1, 1, 1, 2, 3]);
        let read_only = self.random.percent(25);
        pb::TxnRequest {
            compare: (0..compares).map(|_| self.compare()).collect(),
            success: self.operations(depth, read_only),
            failure: self.operations(depth, read_only),
        }
    }

    fn operations(&mut self, depth: usize, read_only: bool) -> Vec<pb::RequestOp> {
        let count = self.random.pick(&[0, 1, 1, 1, 2, 2, 3, 5]);
        (0..count).map(|_| pb::RequestOp { request: self.operation(depth, read_only) }).collect()
    }

    fn operation(&mut self, depth: usize, read_only: bool) -> Option<Op> {
        match self.random.below(100) {
            0 if self.random.percent(30) => None,
            0..=8 if depth < TXN_DEPTH_MAX => Some(Op::RequestTxn(self.txn_of(depth + 1))),
            9..=44 if !read_only => Some(Op::RequestPut(self.put())),
            45..=59 if !read_only => Some(Op::RequestDeleteRange(self.delete())),
            _ => {
                let mut range = self.range();
                if self.random.percent(70) {
                    // Most combinations of boundary values fail the entire transaction, so keep
                    // most ranges simple.
                    range = pb::RangeRequest { key: range.key, range_end: range.range_end, ..Default::default() };
                }
                Some(Op::RequestRange(range))
            }
        }
    }

    /// Returns a random comparison.
    pub fn compare(&mut self) -> pb::Compare {
        let (key, end) = if self.random.percent(70) { (self.key(), Bytes::new()) } else { self.range_bounds() };
        let target = self.random.pick(&[0, 1, 2, 3, 4, 0, 1, 2, 3, 4, 0, 1, 2, 3, 4, 5, -1]);
        let number = match self.random.below(4) {
            0 => 0,
            1 => self.random.below(4) as i64,
            2 => self.random.pick(&LEASES),
            _ => self.random.below(self.now.revision as usize + 2) as i64,
        };
        // The operand usually matches the target, but is sometimes of another type or absent.
        let union = if self.random.percent(90) { target } else { self.random.below(7) as i32 };
        pb::Compare {
            result: self.random.pick(&[0, 0, 0, 1, 1, 2, 2, 3, 3, 4, -1]),
            target,
            key,
            range_end: end,
            target_union: match union {
                0 => Some(TargetUnion::Version(number)),
                1 => Some(TargetUnion::CreateRevision(number)),
                2 => Some(TargetUnion::ModRevision(number)),
                3 => Some(TargetUnion::Value(self.value())),
                4 => Some(TargetUnion::Lease(number)),
                _ => None,
            },
        }
    }

    /// Returns a random watch request. A future start revision is always close to the current one.
    pub fn watch(&mut self) -> pb::WatchCreateRequest {
        let (key, range_end) = self.range_bounds();
        let Now { revision, compacted } = self.now;
        pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: match self.random.below(100) {
                0..=59 => 0,
                60..=74 => compacted + self.random.below((revision - compacted + 1) as usize) as i64,
                75..=79 => compacted,
                80..=84 => compacted - 1,
                85..=88 => 1,
                89..=95 => revision + self.random.below(4) as i64,
                96 => -1,
                97 => i64::MIN,
                _ => revision,
            },
            progress_notify: self.random.percent(20),
            filters: self.random.pick(&[
                vec![],
                vec![],
                vec![],
                vec![0],
                vec![1],
                vec![0, 1],
                vec![1, 1],
                vec![7],
                vec![-1],
            ]),
            prev_kv: self.random.percent(40),
            watch_id: self.random.pick(&[0, 0, 0, 0, 0, 0, 1, 2, 3, 9, -3, i64::MAX]),
            fragment: self.random.percent(20),
        }
    }
}

fn puts(txn: &pb::TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
        Some(Op::RequestPut(_)) => true,
        Some(Op::RequestTxn(txn)) => puts(txn),
        _ => false,
    })
}

fn writes(txn: &pb::TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
        Some(Op::RequestPut(_) | Op::RequestDeleteRange(_)) => true,
        Some(Op::RequestTxn(txn)) => writes(txn),
        _ => false,
    })
}

/// Replaces inverted ranges with single keys. etcd's permission check for an inverted range depends
/// on the shape of its interval tree, and would decide whether the transaction's writes happen.
fn replace_inverted_ranges(txn: &mut pb::TxnRequest) {
    let replace = |key: &Bytes, end: &mut Bytes| {
        if end[..] != [0] && !end.is_empty() && *end <= *key {
            *end = Bytes::new();
        }
    };
    for compare in &mut txn.compare {
        replace(&compare.key, &mut compare.range_end);
    }
    for operation in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut operation.request {
            Some(Op::RequestRange(range)) => replace(&range.key, &mut range.range_end),
            Some(Op::RequestDeleteRange(delete)) => replace(&delete.key, &mut delete.range_end),
            Some(Op::RequestTxn(txn)) => replace_inverted_ranges(txn),
            Some(Op::RequestPut(_)) | None => {}
        }
    }
}

/// Gives every unbounded delete an explicit end that sorts after all keys.
fn end_deletes(txn: &mut pb::TxnRequest) {
    for operation in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut operation.request {
            Some(Op::RequestDeleteRange(delete)) if delete.range_end == b"\0"[..] => {
                delete.range_end = Bytes::from_static(b"\xff\xff\xff");
            }
            Some(Op::RequestTxn(txn)) => end_deletes(txn),
            _ => {}
        }
    }
}

/// Returns the cold key with the given index.
pub fn cold(index: usize) -> Bytes {
    Bytes::from(format!("k/{index:03}"))
}

fn prefix_end(key: &[u8]) -> Bytes {
    let mut end = key.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return Bytes::from(end);
        }
    }
    Bytes::from_static(b"\0")
}

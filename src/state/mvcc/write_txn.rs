//! The write transaction that executes one command against an index, like `TxnWrite` in etcd's
//! `mvcc`. All its writes get the same main revision, and none is visible until `apply` publishes
//! the index. Called by `apply`, and by `view` for read-only transactions.

use std::sync::Arc;

use parking_lot::RwLock;

use super::key_index::{KeyIndex, KeyRange, NEWEST};
use super::range::Reader;
use super::read_budget::ReadBudget;
use super::records::Records;
use crate::proto::Version;
use crate::proto::{Put, Record, etcdserverpb as pb};
use crate::state::error::Error;
use crate::state::event::{Change, ChangeKind, EventBatch, Revision, SharedBatch};
use crate::state::lease::{LeaseMove, Leases};

/// The working state of one command.
#[derive(Debug)]
pub struct WriteTxn<'a> {
    index: &'a mut KeyIndex,
    records: &'a Records,
    /// The store's revision before the command.
    base_revision: i64,
    compact_revision: i64,
    /// The lease table. If `None`, no lease exists.
    leases: Option<&'a RwLock<Leases>>,
    /// Limits the cost of reads.
    budget: Option<&'a ReadBudget>,
    changes: Vec<Change>,
    moves: Vec<LeaseMove>,
    bytes: ByteDelta,
    operations: OpCounts,
}

/// The operations that a command executed, including those in transactions. As in etcd's `mvcc`, a
/// range delete counts once however many keys it removes, but revoking a lease counts one delete
/// per key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpCounts {
    /// Keys written.
    pub puts: u64,
    /// Range deletions.
    pub deletes: u64,
    /// Ranges read.
    pub ranges: u64,
}

/// A command's effect on the store's [`Sizes`](crate::state::Sizes).
#[derive(Clone, Copy, Debug, Default)]
pub struct ByteDelta {
    /// The change in live bytes.
    pub live: i64,
    /// The change in bytes of superseded records and tombstones.
    pub history: i64,
    /// The bytes written by puts.
    pub put: i64,
    /// The change in the total length of the live keys.
    pub keys: i64,
}

/// The result of a finished [`WriteTxn`].
#[derive(Debug)]
pub struct WriteOutcome {
    /// The key changes, if any.
    pub batch: Option<SharedBatch>,
    /// Keys that changed their lease, in order.
    pub moves: Vec<LeaseMove>,
    /// The change in the store's size.
    pub bytes: ByteDelta,
    /// The number of operations of each kind.
    pub operations: OpCounts,
}

impl<'a> WriteTxn<'a> {
    /// Begins a transaction on `index`, which is at `base_revision`.
    pub fn new(
        index: &'a mut KeyIndex,
        records: &'a Records,
        base_revision: i64,
        compact_revision: i64,
        leases: Option<&'a RwLock<Leases>>,
    ) -> Self {
        let (changes, moves, bytes, operations) = Default::default();
        Self {
            index,
            records,
            base_revision,
            compact_revision,
            leases,
            budget: None,
            changes,
            moves,
            bytes,
            operations,
        }
    }

    /// Sets the budget of a read-only transaction.
    pub fn with_budget(self, budget: Option<&'a ReadBudget>) -> Self {
        Self { budget, ..self }
    }

    /// Ends the transaction and returns its outcome.
    pub fn finish(mut self) -> WriteOutcome {
        let revision = self.base_revision + 1;
        self.changes.shrink_to_fit();
        let batch = (!self.changes.is_empty()).then(|| Arc::new(EventBatch { revision, changes: self.changes }));
        WriteOutcome { batch, moves: self.moves, bytes: self.bytes, operations: self.operations }
    }

    /// Returns the revision seen inside the transaction, which advances with the first change.
    pub fn revision(&self) -> i64 {
        self.base_revision + i64::from(!self.changes.is_empty())
    }

    /// Returns a reader that sees the transaction's own writes in the index, but not their records.
    pub fn reader(&self) -> Reader<'_> {
        let (revision, compact_revision) = (self.revision(), self.compact_revision);
        Reader { index: self.index, records: self.records, revision, compact_revision, budget: self.budget }
    }

    /// Counts a range operation.
    pub fn count_range_op(&mut self) {
        self.operations.ranges += 1;
    }

    /// Validates a put without executing it.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`] or [`Error::KeyNotFound`].
    pub fn check_put(&self, request: &pb::PutRequest) -> Result<(), Error> {
        if request.lease != 0 && !self.leases.is_some_and(|leases| leases.read().contains(request.lease)) {
            return Err(Error::LeaseNotFound);
        }
        if (request.ignore_value || request.ignore_lease) && self.index.count(KeyRange::One(&request.key), NEWEST) == 0
        {
            return Err(Error::KeyNotFound);
        }
        Ok(())
    }

    /// Writes a key. The request must have passed [`WriteTxn::check_put`]. If the key has been
    /// deleted since that check, `ignore_value` and `ignore_lease` leave the value and the lease
    /// empty.
    pub fn put(&mut self, request: &pb::PutRequest) {
        self.operations.puts += 1;
        let revision = self.next_revision();
        let mut previous = None;
        let mut written = None;
        let mut lease_change = (0, request.lease);
        self.index.write(&request.key, |entry| {
            let old = entry.and_then(|entry| entry.live());
            previous = old.map(|old| record_of(old, self.records, &self.changes, self.base_revision));
            let kept = previous.as_ref().filter(|_| request.ignore_value).map(Record::must_load);
            let mut put = Put {
                key: &request.key,
                value: &request.value,
                create_revision: revision.main,
                mod_revision: revision.main,
                version: 1,
                lease: request.lease,
            };
            if let Some(old) = old {
                put.create_revision = old.create_revision;
                // Saturate, because a restored file can contain any version.
                put.version = old.number.saturating_add(1);
                put.value = kept.as_ref().map_or(put.value, Record::value);
                put.lease = if request.ignore_lease { old.lease } else { put.lease };
                lease_change = (old.lease, put.lease);
            }
            Version::of(revision, false, written.insert(Record::put(put)))
        });
        let record = written.expect("the index always calls the closure");
        self.record_lease_move(&record, lease_change);
        self.bytes.put += size(&record);
        self.bytes.live += size(&record);
        if let Some(previous) = &previous {
            self.bytes.live -= size(previous);
            self.bytes.history += size(previous);
        } else {
            self.bytes.keys += request.key.len() as i64;
        }
        if self.changes.is_empty() {
            // Most commands are a single put, and the history retains their batch, so avoid spare
            // capacity.
            self.changes.reserve_exact(1);
        }
        self.changes.push(Change { kind: ChangeKind::Put, record, previous });
    }

    /// Deletes every key in `range`, in key order, and returns their number.
    pub fn delete(&mut self, range: KeyRange<'_>) -> u64 {
        let first = self.changes.len();
        self.operations.deletes += 1;
        let Self { index, records, changes, moves, bytes, base_revision, .. } = self;
        index.delete_range(range, |entry| {
            let revision = Revision { main: *base_revision + 1, sub: changes.len() as i64 };
            let record = Record::tombstone(&entry.key(), revision.main);
            let old = entry.newest();
            let previous = record_of(old, records, changes, *base_revision);
            bytes.live -= size(&previous);
            bytes.keys -= record.key().len() as i64;
            bytes.history += size(&previous) + size(&record);
            if old.lease != 0 {
                moves.push(LeaseMove { record: record.clone(), from: old.lease, to: 0 });
            }
            changes.push(Change { kind: ChangeKind::Delete, record: record.clone(), previous: Some(previous) });
            Version::of(revision, true, &record)
        });
        (self.changes.len() - first) as u64
    }

    /// Returns the revision of the next change.
    pub fn next_revision(&self) -> Revision {
        Revision { main: self.base_revision + 1, sub: self.changes.len() as i64 }
    }

    fn record_lease_move(&mut self, record: &Record, (from, to): (i64, i64)) {
        if from != to {
            self.moves.push(LeaseMove { record: record.clone(), from, to });
        }
    }
}

fn size(record: &Record) -> i64 {
    record.size() as i64
}

/// Returns the record of a version, which may be one of the `changes` after `base_revision`.
fn record_of(version: Version, records: &Records, changes: &[Change], base_revision: i64) -> Record {
    if version.main > base_revision { changes[version.sub as usize].record.clone() } else { records.get(version) }
}

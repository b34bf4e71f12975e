//! The write transaction that executes one command against an index, like `TxnWrite` in etcd's
//! `mvcc`. All its writes get the same main revision, and none is visible until `apply` publishes
//! the index. Called by `apply`, and by `view` for read-only transactions.

use std::sync::Arc;

use kelson_base::proto::Version;
use kelson_base::proto::{Put, Record, etcdserverpb as pb};
use parking_lot::RwLock;

use super::event::{Change, ChangeKind, EventBatch, Previous, Revision, SharedBatch};
use super::key_index::{Deletion, KeyIndex, KeyRange, NEWEST};
use super::range::Reader;
use super::read_budget::ReadBudget;
use super::records::Records;
use crate::state::error::Error;
use crate::state::lease::{LeaseMove, Leases};

/// The working state of one command.
#[derive(Debug)]
pub(crate) struct WriteTxn<'a> {
    index: &'a mut KeyIndex,
    records: &'a Records,
    /// The store's revision before the command.
    base_revision: i64,
    compact_revision: i64,
    /// The lease table. If `None`, no lease exists.
    leases: Option<&'a RwLock<Leases>>,
    /// Limits the cost of reads.
    budget: Option<&'a ReadBudget>,
    batch: EventBatch,
    /// The memory left for listing deletions as changes. Later ones go to [`EventBatch::bulk`].
    listed_bytes_left: usize,
    has_leased_bulk: bool,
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
pub(crate) struct ByteDelta {
    /// The bytes of the tombstones written.
    pub tombstones: u64,
    /// The bytes written by puts.
    pub put: i64,
    /// The change in the total length of the live keys.
    pub keys: i64,
}

/// The result of a finished [`WriteTxn`].
#[derive(Debug)]
pub(crate) struct WriteOutcome {
    /// The key changes, if any.
    pub batch: Option<SharedBatch>,
    /// Keys that changed their lease, in order.
    pub moves: Vec<LeaseMove>,
    /// True if the batch's bulk deletions, which `moves` omits, must be detached from their leases.
    pub(crate) has_leased_bulk: bool,
    /// The change in the store's size.
    pub bytes: ByteDelta,
    /// The number of operations of each kind.
    pub operations: OpCounts,
}

impl<'a> WriteTxn<'a> {
    /// Begins a transaction on `index`, which is at `base_revision`.
    pub(crate) fn new(
        index: &'a mut KeyIndex,
        records: &'a Records,
        base_revision: i64,
        compact_revision: i64,
        leases: Option<&'a RwLock<Leases>>,
    ) -> Self {
        let (moves, bytes, operations) = Default::default();
        Self {
            index,
            records,
            base_revision,
            compact_revision,
            leases,
            budget: None,
            batch: EventBatch::new(base_revision + 1, Vec::new()),
            listed_bytes_left: 0,
            has_leased_bulk: false,
            moves,
            bytes,
            operations,
        }
    }

    /// Sets the budget of a read-only transaction.
    pub(crate) fn with_budget(self, budget: Option<&'a ReadBudget>) -> Self {
        Self { budget, ..self }
    }

    /// Lets the transaction list deletions as changes, which watchers receive faster, up to `bytes`.
    pub(crate) fn with_listed_deletes(self, bytes: usize) -> Self {
        Self { listed_bytes_left: bytes, ..self }
    }

    /// Ends the transaction and returns its outcome.
    pub(crate) fn finish(self) -> WriteOutcome {
        let Self { mut batch, moves, has_leased_bulk, bytes, operations, .. } = self;
        batch.changes.shrink_to_fit();
        let batch = (batch.change_count() > 0).then(|| Arc::new(batch));
        WriteOutcome { batch, moves, has_leased_bulk, bytes, operations }
    }

    /// Returns the revision seen inside the transaction, which advances with the first change.
    pub(crate) fn revision(&self) -> i64 {
        self.base_revision + i64::from(self.batch.change_count() > 0)
    }

    /// Returns a reader that sees the transaction's own writes in the index, but not their records.
    pub(crate) fn reader(&self) -> Reader<'_> {
        let (revision, compact_revision) = (self.revision(), self.compact_revision);
        Reader { index: self.index, records: self.records, revision, compact_revision, budget: self.budget }
    }

    /// Counts a range operation.
    pub(crate) fn count_range_op(&mut self) {
        self.operations.ranges += 1;
    }

    /// Validates a put without executing it.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`] or [`Error::KeyNotFound`].
    pub(crate) fn check_put(&self, request: &pb::PutRequest) -> Result<(), Error> {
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
    pub(crate) fn put(&mut self, request: &pb::PutRequest) {
        self.operations.puts += 1;
        let revision = self.next_revision();
        let mut previous = None;
        let mut written = None;
        let mut lease_change = (0, request.lease);
        self.index.write(&request.key, |entry| {
            let old = entry.and_then(|entry| entry.live());
            previous = old.map(|old| previous_of(old, self.records, &self.batch));
            let kept = previous.as_ref().filter(|_| request.ignore_value).map(|previous| match previous {
                Previous::Loaded(record) => record.clone(),
                Previous::Unloaded(version) => self.records.locate(*version).must_load(),
            });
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
        if previous.is_none() {
            self.bytes.keys += request.key.len() as i64;
        }
        if self.batch.changes.is_empty() {
            // Most commands are a single put, and the history retains their batch, so avoid spare
            // capacity.
            self.batch.changes.reserve_exact(1);
        }
        self.batch.changes.push(Change { kind: ChangeKind::Put, record, previous });
    }

    /// Deletes every key in `range`, in key order, and returns their number.
    pub(crate) fn delete(&mut self, range: KeyRange<'_>) -> u64 {
        self.operations.deletes += 1;
        let Self { index, records, batch, listed_bytes_left, has_leased_bulk, moves, bytes, .. } = self;
        let first_sub = batch.change_count();
        index.delete_range(range, |entry| {
            let sub = batch.change_count();
            let old = entry.newest();
            let tombstone_bytes = Record::tombstone_size(entry.key_len(), batch.revision);
            bytes.keys -= entry.key_len() as i64;
            bytes.tombstones += tombstone_bytes as u64;
            *listed_bytes_left = listed_bytes_left.saturating_sub(Change::OVERHEAD_BYTES + tombstone_bytes);
            let is_bulk = *listed_bytes_left == 0;
            if is_bulk {
                *has_leased_bulk |= old.lease != 0;
                batch.bulk.get_or_insert_default().push(entry, sub);
            } else {
                let record = Record::tombstone(&entry.key(), batch.revision);
                if old.lease != 0 {
                    moves.push(LeaseMove { record: record.clone(), from: old.lease, to: 0 });
                }
                let previous = Some(previous_of(old, records, batch));
                batch.changes.push(Change { kind: ChangeKind::Delete, record, previous });
            }
            Deletion { revision: Revision { main: batch.revision, sub: sub.into() }, is_bulk }
        });
        (batch.change_count() - first_sub).into()
    }

    /// Deletes the keys of a lease, but leaves them attached. The caller must remove the lease.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`].
    pub(crate) fn delete_lease_keys(&mut self, id: i64) -> Result<(), Error> {
        // Only this thread changes the table, so its read lock blocks no other.
        let leases = self.leases.map(RwLock::read).filter(|leases| leases.contains(id)).ok_or(Error::LeaseNotFound)?;
        for key in leases.keys(id) {
            let deleted = self.delete(KeyRange::One(key));
            debug_assert_eq!(deleted, 1, "an attached key is live");
        }
        self.moves.clear();
        self.has_leased_bulk = false;
        Ok(())
    }

    /// Returns the revision of the next change.
    pub(crate) fn next_revision(&self) -> Revision {
        Revision { main: self.base_revision + 1, sub: self.batch.change_count().into() }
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

/// Returns a replaced version, which the unpublished `batch` may have written.
fn previous_of(version: Version, records: &Records, batch: &EventBatch) -> Previous {
    if version.main == batch.revision { Previous::Loaded(batch.record(version.sub)) } else { records.previous(version) }
}

//! Rebuilds a store from its records and its [`Meta`].
//!
//! Bulk-loading versions sorted by key is the fastest way to build the index, but the sort needs
//! more memory than the index itself. Only the first versions, up to a memory budget, are therefore
//! bulk-loaded. The rest are inserted one by one.

use std::collections::BTreeMap;
use std::io;

use super::{Sizes, Store, StoreData};
use crate::base::memory_budget;
use crate::base::tunable::Tunable;
use crate::proto::Record;
use crate::state::alarm::Alarms;
use crate::state::auth::Auth;
use crate::state::event::Revision;
use crate::state::lease::{LeaseMove, Leases};
use crate::state::meta::{Meta, RestoreError};
use crate::state::mvcc::blob_file::{BlobBuilder, BlobFile, BlobItem};
use crate::state::mvcc::history::History;
use crate::state::mvcc::key_index::{
    HEAD_BYTES, IndexBuilder, KeyIndex, PREFETCH_BATCH, Version, Versions, head, prefetch_records,
};

/// The target size of the blob files that a restore writes.
const BLOB_FILE_BYTES: Tunable<usize> = Tunable::new(4 << 20, 64);

/// The memory used per version during the sort.
const SORT_BYTES_PER_VERSION: usize = 52;
/// The most versions that a restore sorts. In production, only the memory budget limits them.
const SORTED_VERSIONS_MAX: Tunable<usize> = Tunable::small_in_simulation(usize::MAX, 16);

/// Writes a blob file. An error fails the restore.
pub type FlushFn = Box<dyn FnMut(BlobBuilder) -> io::Result<BlobFile> + Send>;

/// Rebuilds a store record by record.
pub struct StoreBuilder {
    meta: Meta,
    flush: FlushFn,
    builder: BlobBuilder,
    blob_files: Vec<BlobFile>,
    /// Versions in revision order, buffered until the index is bulk-loaded.
    versions: Vec<Version>,
    state: Option<PartialState>,
    last_revision: Option<Revision>,
    /// True once a record newer than `meta.revision` has been seen.
    reached_target: bool,
}

impl StoreBuilder {
    /// Starts a restore from the result of [`Store::meta`]. `flush` stores the records.
    pub fn new(meta: Meta, flush: FlushFn) -> Self {
        let (builder, blob_files, versions) = Default::default();
        Self { meta, flush, builder, blob_files, versions, state: None, last_revision: None, reached_target: false }
    }

    /// Adds the next record in revision order. Records newer than `meta.revision` are ignored.
    ///
    /// # Errors
    /// Fails if the revision is invalid or out of order, or if `flush` fails.
    pub fn push<E>(&mut self, revision: Revision, tombstone: bool, record: Record) -> Result<(), RestoreError<E>> {
        if self.reached_target {
            return Ok(());
        }
        if revision.main < 0 || u32::try_from(revision.sub).is_err() {
            return Err(RestoreError::Revision(revision));
        }
        if let Some(after) = self.last_revision.filter(|after| revision <= *after) {
            return Err(RestoreError::Order { found: revision, after });
        }
        if revision.main > self.meta.revision {
            self.reached_target = true;
            return Ok(());
        }
        // etcd stores a tombstone as a `KeyValue` with only the key set, so add the revision.
        let record = if tombstone { Record::tombstone(record.key(), revision.main) } else { record };
        // Never split a revision across files, because history is read one file at a time.
        if self.builder.as_bytes().len() >= BLOB_FILE_BYTES.get()
            && self.last_revision.is_some_and(|last| last.main < revision.main)
        {
            self.flush_builder().map_err(RestoreError::Flush)?;
            // A restore that fills one file is likely to fill the next.
            self.builder.reserve(BLOB_FILE_BYTES.get() + BLOB_FILE_BYTES.get() / 64);
        }
        self.builder.push(revision, tombstone, &record);
        self.last_revision = Some(revision);
        Ok(())
    }

    /// Adds `items` from an existing blob file without copying them.
    ///
    /// Returns false and does nothing if the file cannot be reused: it is out of order, has
    /// revisions newer than the state, or has history that is missing from `items`.
    ///
    /// # Errors
    /// Propagates errors from `flush`.
    pub fn push_blob_file(&mut self, blob_file: &BlobFile, items: &[BlobItem]) -> io::Result<bool> {
        let Meta { revision, compact_revision, .. } = self.meta;
        let is_next = self.last_revision.is_none_or(|last| last.main < blob_file.first_revision())
            && blob_file.last_revision() <= revision;
        let history = items.iter().filter(|item| item.revision.main > compact_revision);
        if self.reached_target
            || !is_next
            || !blob_file.items(compact_revision).map(|item| item.revision).eq(history.map(|item| item.revision))
        {
            return Ok(false);
        }
        self.flush_builder()?;
        self.index_blob_file(blob_file, items.iter().cloned());
        self.last_revision = items.last().map(|item| item.revision).or(self.last_revision);
        Ok(true)
    }

    /// Flushes the remaining records and returns the store.
    ///
    /// # Errors
    /// Propagates errors from `flush`.
    pub fn finish(mut self) -> io::Result<Store> {
        self.flush_builder()?;
        let Self { meta, blob_files, versions, state, .. } = self;
        let PartialState { mut index, leases, sizes } =
            state.unwrap_or_else(|| PartialState::bulk_load(&meta, &versions));
        drop((index.prune_key_count_log(meta.compact_revision), index.trim_key_count_log()));
        let data = StoreData {
            index,
            revision: meta.revision.max(1),
            compact_revision: meta.compact_revision.max(0),
            history: History::from_blob_files(&blob_files, meta.compact_revision),
            blob_files,
            sizes,
            alarms: Alarms::new(&meta.alarms),
            members: meta.members.into_iter().map(|member| (member.id, member)).collect::<BTreeMap<_, _>>(),
            downgrade: meta.downgrade,
            generation: 0,
        };
        Ok(Store::from_parts(leases, data, Auth::new(meta.auth)))
    }

    fn flush_builder(&mut self) -> io::Result<()> {
        if !self.builder.is_empty() {
            let blob_file = (self.flush)(std::mem::take(&mut self.builder))?;
            self.index_blob_file(&blob_file, blob_file.items(i64::MIN));
        }
        Ok(())
    }

    fn index_blob_file(&mut self, blob_file: &BlobFile, items: impl Iterator<Item = BlobItem>) {
        // This limit may differ between members, because it does not affect the resulting state.
        let sorted_max = (memory_budget::RESTORE_SORT.bytes() / SORT_BYTES_PER_VERSION).min(SORTED_VERSIONS_MAX.get());
        for BlobItem { revision, is_tombstone, record } in items {
            if self.versions.len() >= sorted_max {
                self.state = Some(PartialState::bulk_load(&self.meta, &std::mem::take(&mut self.versions)));
            }
            let version = Version::new(record, revision, is_tombstone);
            match &mut self.state {
                Some(state) => state.write(version),
                None => self.versions.push(version),
            }
        }
        if let Some(state) = &mut self.state {
            drop(state.index.trim_key_count_log());
        }
        self.blob_files.push(blob_file.clone());
    }
}

impl Store {
    /// Rebuilds an in-memory store from [`Store::meta`] and all retained records in revision order.
    /// Records newer than `meta.revision` are ignored.
    ///
    /// # Errors
    /// Fails if `records` yields an error, or a revision is invalid or out of order.
    pub fn restore<E>(
        meta: Meta,
        records: impl Iterator<Item = Result<(Revision, bool, Record), E>>,
    ) -> Result<Self, RestoreError<E>> {
        Self::restore_with(meta, Box::new(|builder| Ok(builder.finish_in_memory())), records)
    }

    /// Like [`Store::restore`], but stores the records through `flush`.
    ///
    /// # Errors
    /// See [`Store::restore`]. Also propagates errors from `flush`.
    pub fn restore_with<E>(
        meta: Meta,
        flush: FlushFn,
        records: impl Iterator<Item = Result<(Revision, bool, Record), E>>,
    ) -> Result<Self, RestoreError<E>> {
        let mut builder = StoreBuilder::new(meta, flush);
        for record in records {
            let (revision, tombstone, record) = record.map_err(RestoreError::Source)?;
            builder.push(revision, tombstone, record)?;
        }
        builder.finish().map_err(RestoreError::Flush)
    }
}

/// The state derived from the versions seen so far.
struct PartialState {
    index: KeyIndex,
    leases: Leases,
    sizes: Sizes,
}

impl PartialState {
    /// Builds the state from `versions`, which must be in revision order.
    fn bulk_load(meta: &Meta, versions: &[Version]) -> Self {
        let mut loader = BulkLoader {
            index: IndexBuilder::default(),
            leases: Leases::new(&meta.leases),
            sizes: Sizes::default(),
            current: None,
            changes_count: vec![false; versions.len()],
        };
        for positions in sort_by_key_and_revision(versions).chunks(PREFETCH_BATCH) {
            prefetch_records(positions.iter().map(|pos| versions[*pos as usize].record()));
            for &pos in positions {
                loader.push(pos as usize, versions[pos as usize].clone());
            }
        }
        loader.finish_key();
        let mut index = loader.index.finish();
        let after_compacted = versions.partition_point(|version| version.revision().main <= meta.compact_revision);
        for (version, _) in versions
            .iter()
            .zip(&loader.changes_count)
            .skip(after_compacted)
            .filter(|(_, changes_count)| **changes_count)
        {
            index.log_count_change(version);
        }
        Self { index, leases: loader.leases, sizes: loader.sizes }
    }

    /// Adds a version that is newer than all others.
    fn write(&mut self, version: Version) {
        let Self { index, leases, sizes } = self;
        let record = version.record().clone();
        record.mark_live();
        *if version.is_tombstone() { &mut sizes.history_bytes } else { &mut sizes.live_bytes } +=
            record_bytes(&version);
        index.write(record.key(), |entry| {
            let previous = entry.and_then(|entry| entry.live());
            let superseded_bytes = previous.map_or(0, |previous| previous.size() as u64);
            sizes.live_bytes -= superseded_bytes;
            sizes.history_bytes += superseded_bytes;
            if !leases.is_empty() {
                let (from, to) = (previous.map_or(0, Record::lease), record.lease());
                leases.apply_moves(&[LeaseMove { record: record.clone(), from, to }]);
            }
            version
        });
    }
}

/// Accumulates the index, leases and sizes from versions in key order.
struct BulkLoader {
    index: IndexBuilder,
    leases: Leases,
    sizes: Sizes,
    /// The current key's versions, and the last known main revision that created or deleted it. If
    /// the creation was compacted, the first retained version serves as an upper bound.
    current: Option<(Versions, i64)>,
    /// For each version, true if it created or deleted its key.
    changes_count: Vec<bool>,
}

impl BulkLoader {
    fn push(&mut self, pos: usize, version: Version) {
        let main = version.revision().main;
        version.record().mark_live();
        match self.current.as_mut().filter(|(versions, _)| versions.newest.record().key() == version.record().key()) {
            Some((versions, count_changed_at)) => {
                if versions.newest.is_tombstone() != version.is_tombstone() {
                    *count_changed_at = main;
                    self.changes_count[pos] = true;
                }
                self.sizes.history_bytes += record_bytes(&versions.newest);
                versions.push(version);
            }
            None => {
                self.finish_key();
                self.changes_count[pos] = true;
                self.current = Some((Versions::new(version), main));
            }
        }
    }

    fn finish_key(&mut self) {
        let Some((versions, count_changed_at)) = self.current.take() else { return };
        let newest = &versions.newest;
        if newest.is_tombstone() {
            self.sizes.history_bytes += record_bytes(newest);
        } else {
            self.sizes.live_bytes += record_bytes(newest);
            if !self.leases.is_empty() {
                self.leases.attach(newest.record().lease(), newest.record().key());
            }
        }
        self.index.push(versions, count_changed_at);
    }
}

/// Returns the positions of `versions`, sorted by key and then by revision.
///
/// Comparing full keys takes seconds per million, because they share long prefixes and are
/// scattered in memory. This sorts by eight bytes at a time instead, and only sorts ties by the
/// next eight.
fn sort_by_key_and_revision(versions: &[Version]) -> Vec<u32> {
    let key = |pos: u32| versions[pos as usize].record().key();
    let mut items: Vec<(u64, u32)> = (0..versions.len() as u32).map(|pos| (0, pos)).collect();
    let mut ranges = vec![(0..items.len(), 0)];
    while let Some((range, depth)) = ranges.pop() {
        let items = &mut items[range.clone()];
        let mut longest = 0;
        for (key_head, pos) in items.iter_mut() {
            *key_head = head(key(*pos), depth);
            longest = longest.max(key(*pos).len());
        }
        if longest <= depth {
            // These keys differ only in trailing zero bytes, which heads cannot tell from padding.
            items.sort_unstable_by_key(|(_, pos)| (key(*pos).len(), *pos));
            continue;
        }
        items.sort_unstable();
        let mut start = range.start;
        for run in items.chunk_by(|(a, _), (b, _)| a == b) {
            if run.len() > 1 {
                ranges.push((start..start + run.len(), depth + HEAD_BYTES));
            }
            start += run.len();
        }
    }
    items.into_iter().map(|(_, pos)| pos).collect()
}

fn record_bytes(version: &Version) -> u64 {
    version.record().size() as u64
}

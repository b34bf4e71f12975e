//! Rebuilding a store from its records and its [`Meta`].
//!
//! An index is made quickest of versions that are sorted by key, but these take more memory meanwhile than it does itself. So that is done
//! with the first ones only, and all further ones are written to it as they come.

use std::collections::BTreeMap;
use std::io;

use super::blob_file::{BlobBuilder, BlobFile, BlobItem};
use super::event::Revision;
use super::history::History;
use super::key_index::{HEAD_BYTES, IndexBuilder, KeyIndex, PREFETCH_BATCH, Version, Versions, head, prefetch_records};
use super::store::{Sizes, Store, StoreData};
use crate::base::memory_budget;
use crate::proto::Record;
use crate::state::alarm::Alarms;
use crate::state::auth::Auth;
use crate::state::lease::{LeaseMove, Leases};
use crate::state::meta::{Meta, RestoreError};

/// Bytes of a volume in which restored records lie.
const BLOB_FILE_BYTES: usize = if cfg!(test) { 64 } else { 4 << 20 };

/// What a version takes while they are sorted.
const SORT_BYTES_PER_VERSION: usize = 52;

/// Stores a volume's bytes, or fails the restore.
pub type FlushFn = Box<dyn FnMut(BlobBuilder) -> io::Result<BlobFile> + Send>;

/// A store that is being rebuilt, record by record.
pub struct StoreBuilder {
    meta: Meta,
    flush: FlushFn,
    builder: BlobBuilder,
    blob_files: Vec<BlobFile>,
    /// In revision order, as long as there is no index.
    versions: Vec<Version>,
    state: Option<PartialState>,
    last_revision: Option<Revision>,
    /// Whether a record came that is newer than the state to be rebuilt.
    reached_target: bool,
}

impl StoreBuilder {
    /// Nothing but [`Store::meta`]. The records will lie where `keep` puts them.
    pub fn new(meta: Meta, flush: FlushFn) -> Self {
        let (builder, blob_files, versions) = Default::default();
        Self { meta, flush, builder, blob_files, versions, state: None, last_revision: None, reached_target: false }
    }

    /// Adds the next record in revision order; those newer than `meta.revision` are ignored.
    ///
    /// # Errors
    /// When it is out of order or its revision is none, and those of `keep`.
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
        // etcd's own record of a deletion is the bare key.
        let record = if tombstone { Record::tombstone(record.key(), revision.main) } else { record };
        // The changes of one revision are not parted: history is read volume by volume.
        if self.builder.as_bytes().len() >= BLOB_FILE_BYTES
            && self.last_revision.is_some_and(|last| last.main < revision.main)
        {
            self.flush_builder().map_err(RestoreError::Flush)?;
            // So many come that the next one will be full, too.
            self.builder.reserve(BLOB_FILE_BYTES + BLOB_FILE_BYTES / 64);
        }
        self.builder.push(revision, tombstone, &record);
        self.last_revision = Some(revision);
        Ok(())
    }

    /// Adds records that lie in a volume already, and stay there; `false`, and nothing is done, if the state cannot be read from
    /// it: something there is newer than the state, or is not among these records though it belongs to the history.
    ///
    /// # Errors
    /// Those of `keep`.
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

    /// The store.
    ///
    /// # Errors
    /// Those of `keep`.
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
        // The state is the same, however many that are.
        let sorted_max = if cfg!(any(test, feature = "simulation")) {
            16
        } else {
            memory_budget::RESTORE_SORT.bytes() / SORT_BYTES_PER_VERSION
        };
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
    /// Rebuilds a store from [`Store::meta`] and all kept records in revision order; those newer than `meta.revision`
    /// are ignored.
    ///
    /// # Errors
    /// What the iterator yields, or records out of order or with a revision that is none.
    pub fn restore<E>(
        meta: Meta,
        records: impl Iterator<Item = Result<(Revision, bool, Record), E>>,
    ) -> Result<Self, RestoreError<E>> {
        Self::restore_with(meta, Box::new(|builder| Ok(builder.finish_in_memory())), records)
    }

    /// As [`Store::restore`], with the records where `keep` puts them.
    ///
    /// # Errors
    /// The same.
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

/// What follows from the versions so far.
struct PartialState {
    index: KeyIndex,
    leases: Leases,
    sizes: Sizes,
}

impl PartialState {
    /// Of versions in revision order.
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

/// What is gathered while going through all versions by key.
struct BulkLoader {
    index: IndexBuilder,
    leases: Leases,
    sizes: Sizes,
    /// The key at hand, with the main revision at which it was last created or removed, as far as is known: a creation
    /// that compaction dropped lies before the first version left.
    current: Option<(Versions, i64)>,
    /// Whether each version created or removed its key.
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

/// The places of versions by key, then by revision. Comparing whole keys that are alike for most of their length, each
/// somewhere else in memory, takes seconds for a million of them; so they are sorted by eight bytes at a time, and only
/// what these leave equal is sorted by the next eight.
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
            // Equal but for zeros at the end, which the heads do not tell from nothing.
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

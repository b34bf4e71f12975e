//! Converts an etcd or kelson snapshot into a new member's data files, record by record.
//!
//! Restore uses this because loading the records into a store first would be slower and need as
//! much memory as there is data.

use std::io;

use kelson_base::proto::Fields;
use kelson_base::proto::{Record, Revision};

use super::SnapshotContent;
use crate::persist::applied_state::AppliedState;
use crate::state::meta::Meta;
use crate::storage::data_file::Writer;
use crate::storage::etcd_snapshot::{Bucket, Error, LiveKeySummary, LiveKeys, SnapshotReader};
use crate::storage::revision_key::RevisionKey;

/// The passes over the records: validate and write.
const PASSES: u64 = 2;

/// A validated conversion that is ready to be written.
pub struct Conversion<'a> {
    applied_state: AppliedState,
    meta: Meta,
    records: RecordSource<'a>,
    /// For each source record, true if it survives compaction.
    keep_mask: Vec<bool>,
    keys: usize,
}

/// The source of the records to convert.
pub struct RecordSource<'a> {
    /// The source snapshot.
    pub file: &'a SnapshotReader,
    /// If set, a keyless marker record is appended at this main revision. The records are then also
    /// compacted at that revision.
    pub marker_revision: Option<i64>,
    /// Called for each record with the progress and the total, in bytes of the source file.
    pub on_progress: &'a dyn Fn(u64, u64),
}

impl<'a> Conversion<'a> {
    /// Validates all records, so that nothing is written for an invalid source.
    /// Blocks.
    ///
    /// # Errors
    /// Fails if the source is unreadable or corrupt.
    pub fn new(applied_state: AppliedState, meta: Meta, records: RecordSource<'a>) -> Result<Self, Error> {
        let (mut keys, mut keep_mask, mut last) = (LiveKeys::default(), Vec::new(), None);
        let mut marker_index = None;
        records.for_each(0, |index, key, value| {
            let invalid = || records.file.corrupt(format!("key/{}", key.escape_ascii()));
            let revision =
                RevisionKey::decode(key).filter(|revision| u32::try_from(revision.sub).is_ok()).ok_or_else(invalid)?;
            let current = Some((revision.main, revision.sub));
            let record = Fields::parse(value).ok().filter(|_| current > last).ok_or_else(invalid)?;
            last = current;
            if record.key.is_empty() {
                marker_index = (!revision.tombstone).then_some(index);
            }
            keys.add(&value[record.key], revision.tombstone, revision.main <= meta.compact_revision);
            // The same rule as in `state::mvcc::hash`: keep each key's latest version at the
            // compact revision, but a tombstone only if it is at exactly that revision.
            keep_mask.push(!revision.tombstone || revision.main >= meta.compact_revision);
            Ok::<_, Error>(())
        })?;
        let LiveKeySummary { keys, superseded } = keys.finish();
        keep_mask.iter_mut().zip(superseded).for_each(|(is_kept, is_superseded)| *is_kept &= !is_superseded);
        // A keyless record only marks a revision, and the new marker replaces it.
        if let Some(marker_index) = marker_index.filter(|_| records.marker_revision.is_some()) {
            keep_mask[marker_index] = false;
        }
        let keys = keys - usize::from(marker_index.is_some());

        Ok(Self { applied_state, meta, records, keep_mask, keys })
    }

    /// Returns the number of live keys.
    pub fn keys(&self) -> usize {
        self.keys
    }
}

impl SnapshotContent for Conversion<'_> {
    fn applied_state(&self) -> &AppliedState {
        &self.applied_state
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }

    fn write_records(&self, to: &mut Writer) -> io::Result<()> {
        self.records.for_each(1, |index, key, value| match (self.keep_mask.get(index), RevisionKey::decode(key)) {
            (Some(true), Some(RevisionKey { main, sub, tombstone })) => {
                to.push(Revision { main, sub }, tombstone, &Record::from_bytes(value)?)
            }
            (Some(false), _) => Ok(()),
            _ => Err(self.records.file.corrupt("the file has changed").into()),
        })?;
        self.records
            .marker_revision
            .map_or(Ok(()), |main| to.push(Revision { main, sub: 0 }, false, &Record::default()))
    }
}

impl RecordSource<'_> {
    /// Visits each record's index, key and value, as pass number `pass`, counted from 0.
    fn for_each<E: From<Error>>(
        &self,
        pass: u64,
        mut visit: impl FnMut(usize, &[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let records = self.file.bucket(Bucket::Key)?;
        let (mut records, mut index) = (records.ok_or_else(|| self.file.corrupt("the key bucket is missing"))?, 0);
        let (mut bytes, total) = (0, self.file.used_bytes());
        while let Some((key, value)) = records.advance()? {
            visit(index, key, value)?;
            index += 1;
            bytes += (key.len() + value.len()) as u64;
            (self.on_progress)((pass * total + bytes) / PASSES, total);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;

    use super::*;
    use crate::persist::raft_types::log_id;
    use crate::persist::snapshot::{Snapshots, StateView, bbolt};
    use crate::state::{Command, Store};
    use crate::storage::data_file::DataFiles;
    use crate::storage::fs::{Disk, RealDisk};
    use kelson_base::proto::etcdserverpb as pb;

    /// Returns the converted store and the number of records in its files.
    fn convert(conversion: &Conversion<'_>) -> (Store, usize) {
        let (snapshots, mut records) = (Snapshots::memory_only(), 0);
        snapshots.save_initial(conversion).unwrap();
        let manifest = snapshots.manifest().unwrap();
        for file in &manifest.files {
            file.for_each_entry(&[], &mut Default::default(), |_, _| records += 1).unwrap();
        }
        (manifest.load().unwrap().store, records)
    }

    #[test]
    fn conversion_matches_loading_and_rewriting() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let store = Store::new();
        let put = |key: &'static str| Command::Put(pb::PutRequest { key: key.into(), ..Default::default() });
        let delete =
            |key: &'static str| Command::DeleteRange(pb::DeleteRangeRequest { key: key.into(), ..Default::default() });
        for command in [put("a"), put("b"), put("a"), delete("b"), put("c"), delete("c"), put("b"), put("a")] {
            store.apply(&command);
        }
        let applied_state = AppliedState { log_id: Some(log_id(1, 7)), ..AppliedState::default() };
        let state = StateView { applied_state: applied_state.clone(), meta: store.meta(), view: store.view() };
        state.write(&disk, &from).unwrap();
        // Revisions run from 2 to 9. Key b is deleted at 5 and key c at 7.
        for compact_revision in [0, 1, 4, 5, 6, 7, 8, 9] {
            let file = SnapshotReader::open(&from).unwrap();
            let meta = Meta { compact_revision, ..store.meta() };
            let progress = Cell::new(0);
            let on_progress = |bytes: u64, total: u64| {
                assert!((progress.get()..=total).contains(&bytes), "{bytes} of {total}");
                progress.set(bytes);
            };
            let records = RecordSource { file: &file, marker_revision: None, on_progress: &on_progress };
            let conversion = Conversion::new(applied_state.clone(), meta.clone(), records).unwrap();
            assert_eq!(conversion.keys(), 2);
            let (converted, count) = convert(&conversion);
            assert!(progress.get() > file.used_bytes() / 2);
            let restored = Store::restore(meta, &DataFiles::in_memory(), bbolt::records(&file).unwrap()).unwrap();
            assert_eq!((converted.meta(), converted.view().records()), (restored.meta(), restored.view().records()));
            assert_eq!(count, restored.view().versions().count(), "compacted at {compact_revision}");
        }

        let file = SnapshotReader::open(&from).unwrap();
        let meta = Meta { revision: 100, compact_revision: 100, ..store.meta() };
        let records = RecordSource { file: &file, marker_revision: Some(100), on_progress: &|_, _| () };
        let conversion = Conversion::new(applied_state, meta, records).unwrap();
        let (bumped, records) = convert(&conversion);
        assert_eq!((bumped.revision(), bumped.view().count(&[0], &[0]), records), (100, 2, 3));
    }
}

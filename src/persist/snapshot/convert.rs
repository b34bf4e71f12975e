//! A snapshot file made of another one, etcd's or ours, record by record. A restore that makes a state of them first needs as much
//! memory as there is data, and longer.

use std::path::Path;
use std::sync::Arc;

use super::{Content, put};
use crate::persist::applied_state::AppliedState;
use crate::proto::Fields;
use crate::state::meta::Meta;
use crate::storage::backend::RevisionKey;
use crate::storage::etcd_snapshot::{
    Bucket, Counted, Error, Finished, Layout, LiveKeys, Manner, SnapshotReader, SnapshotWriter,
};
use crate::storage::fs::Disk;

/// The records are gone through so often at most: to be checked, to measure what compaction has left of them, and to be written.
const PASSES: u64 = 3;

/// Everything in the new file but the records, and where these are.
pub struct Transcript<'a> {
    applied_state: AppliedState,
    meta: Meta,
    records: Records<'a>,
    /// Which of them compaction has left, in their order.
    are_kept: Vec<bool>,
    layout: Layout,
    keys: usize,
}

/// The records of a file.
pub struct Records<'a> {
    /// The file.
    pub file: &'a SnapshotReader,
    /// Main revision of a record without a key that comes behind them, if one does; then they are compacted there, too.
    pub marked: Option<i64>,
    /// Hears how far this has come, in bytes of the file, and how many these are; with each record.
    pub note: &'a dyn Fn(u64, u64),
}

impl<'a> Transcript<'a> {
    /// Goes through all records once, so that nothing is written of a file in which they make no sense. Blocks.
    ///
    /// # Errors
    /// What is wrong with the file.
    pub fn new(applied_state: AppliedState, meta: Meta, records: Records<'a>) -> Result<Self, Error> {
        let (mut keys, mut are_kept, mut last) = (LiveKeys::default(), Vec::new(), None);
        let (mut measured, mut mark) = (SnapshotWriter::measuring(), None);
        put(&mut measured, &applied_state, &meta, |to| {
            records.copy(to, 0, |place, key, value| {
                let revision = RevisionKey::decode(key).filter(|revision| u32::try_from(revision.sub).is_ok())?;
                let reached = Some((revision.main, revision.sub));
                let record = Fields::parse(value).ok().filter(|_| reached > last)?;
                last = reached;
                if record.key.is_empty() {
                    mark = (!revision.tombstone).then_some(place);
                }
                keys.note(&value[record.key], revision.tombstone, revision.main <= meta.compact_revision);
                // As `state::hash` has it: the newest there is at the compacted revision, and a removal only if it was made just there.
                are_kept.push(!revision.tombstone || revision.main >= meta.compact_revision);
                Some(true)
            })
        })?;
        let mut layout = measured.end()?;
        let Counted { keys, are_superseded } = keys.finish();
        are_kept.iter_mut().zip(are_superseded).for_each(|(is_kept, is_superseded)| *is_kept &= !is_superseded);
        // What has no key is nobody's: it marks a revision, and here comes a newer one.
        if let Some(mark) = mark.filter(|_| records.marked.is_some()) {
            are_kept[mark] = false;
        }
        let keys = keys - usize::from(mark.is_some());
        if are_kept.contains(&false) {
            let mut measured = SnapshotWriter::measuring();
            put(&mut measured, &applied_state, &meta, |to| {
                records.copy(to, 1, |place, _, _| are_kept.get(place).copied())
            })?;
            layout = measured.end()?;
        }
        Ok(Self { applied_state, meta, records, are_kept, layout, keys })
    }

    /// How many keys exist.
    pub fn keys(&self) -> usize {
        self.keys
    }
}

impl Content for Transcript<'_> {
    fn applied_state(&self) -> &AppliedState {
        &self.applied_state
    }

    fn write(&self, disk: &Arc<dyn Disk>, path: &Path) -> Result<Finished, Error> {
        let manner = Manner { is_alone: true, ..Manner::default() };
        let mut file = SnapshotWriter::create_measured_on(disk.clone(), path, &self.layout, manner)?;
        put(&mut file, &self.applied_state, &self.meta, |to| {
            self.records.copy(to, PASSES - 1, |place, _, _| self.are_kept.get(place).copied())
        })?;
        file.finish()
    }
}

impl Records<'_> {
    /// Adds them as they are; `pass` counts from 0 on. `choose` sees each before, with its place among them, and says whether it is to be
    /// there; `None` if it is none.
    fn copy(
        &self,
        to: &mut SnapshotWriter,
        pass: u64,
        mut choose: impl FnMut(usize, &[u8], &[u8]) -> Option<bool>,
    ) -> Result<(), Error> {
        let records = self.file.bucket(Bucket::Key)?;
        let (mut records, mut place) = (records.ok_or_else(|| self.file.corrupt("no bucket key"))?, 0);
        let (mut bytes, of) = (0, self.file.used_bytes());
        while let Some((key, value)) = records.advance()? {
            let bad = || self.file.corrupt(format!("key/{}", key.escape_ascii()));
            if choose(place, key, value).ok_or_else(bad)? {
                to.put(key, value)?;
            }
            place += 1;
            bytes += (key.len() + value.len()) as u64;
            (self.note)((pass * of + bytes) / PASSES, of);
        }
        match self.marked {
            Some(main) => to.record(RevisionKey { main, sub: 0, tombstone: false }, &[]),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::persist::flush_policy::keep_on;
    use crate::persist::raft_types::log_id;
    use crate::persist::snapshot::{self, StateView};
    use crate::proto::etcdserverpb as pb;
    use crate::state::{Command, Store};
    use crate::storage::fs::RealDisk;

    /// What the state in a file holds, and how many records the file has.
    fn see(path: &Path) -> (Store, usize) {
        let records = SnapshotReader::open(path).unwrap().records().unwrap().count();
        (snapshot::load(&RealDisk, path, keep_on(None)).unwrap().store, records)
    }

    #[test]
    fn a_transcript_is_the_file_that_a_state_of_the_records_would_give() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to, by_state) = (dir.path().join("from"), dir.path().join("to"), dir.path().join("by state"));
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
        // Revisions 2 to 9; at 5 the key b was removed, and at 7 c.
        for compact_revision in [0, 1, 4, 5, 6, 7, 8, 9] {
            let file = SnapshotReader::open(&from).unwrap();
            let meta = Meta { compact_revision, ..store.meta() };
            let reached = Cell::new(0);
            let note = |bytes: u64, of: u64| {
                assert!((reached.get()..=of).contains(&bytes), "{bytes} of {of}");
                reached.set(bytes);
            };
            let records = Records { file: &file, marked: None, note: &note };
            let transcript = Transcript::new(applied_state.clone(), meta.clone(), records).unwrap();
            assert_eq!(transcript.keys(), 2);
            transcript.write(&disk, &to).unwrap();
            assert!(reached.get() > file.used_bytes() / 2);
            let whole = snapshot::restore(&file, meta.clone(), keep_on(None)).unwrap();
            let state = StateView { applied_state: applied_state.clone(), meta, view: whole.view() };
            state.write(&disk, &by_state).unwrap();
            assert!(
                std::fs::read(&to).unwrap() == std::fs::read(&by_state).unwrap(),
                "compacted at {compact_revision}"
            );
        }

        let file = SnapshotReader::open(&from).unwrap();
        let meta = Meta { revision: 100, compact_revision: 100, ..store.meta() };
        let records = Records { file: &file, marked: Some(100), note: &|_, _| () };
        let transcript = Transcript::new(applied_state, meta, records).unwrap();
        transcript.write(&disk, &to).unwrap();
        let (marked, records) = see(&to);
        assert_eq!((marked.revision(), marked.view().count(&[0], &[0]), records), (100, 2, 3));
    }
}

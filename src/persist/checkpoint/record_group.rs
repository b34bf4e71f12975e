//! The layout of records in the backend. Used by checkpoint commits, rebuilds and loading.
//!
//! A backend entry has a high fixed cost, so the small records of 16 consecutive main revisions
//! share one entry, a *record group*, stored under a [`PageKey`]. Every other record has its own
//! entry.
//!
//! ```text
//! group := item*                                     in revision order
//! item  := tag:u8  length:u16le  record
//! tag   := tombstone:1  0:1  (main % 16):4  sub:2    widths in bits, most significant first
//! ```

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;
use std::io;

use crate::proto::Record;
use crate::state::{BlobBuilder, Revision, VersionedRecord};
use crate::storage::backend::{self, Backend, BlobRef, EncodedKey, PAGE_REVISIONS, PageKey, RevisionKey, WriteBatch};

/// Maximum size of a grouped record.
pub(super) const RECORD_BYTES_MAX: usize = 1 << 10;
/// Maximum number of grouped records per main revision. Bounds the size of a group.
const SUBS_MAX: i64 = 4;

const TOMBSTONE: u8 = 1 << 7;
const MAIN_BITS: u32 = PAGE_REVISIONS.trailing_zeros();
const ITEM_HEADER_BYTES: usize = 3;

fn is_grouped(revision: Revision, record: &[u8]) -> bool {
    revision.sub < SUBS_MAX && record.len() <= RECORD_BYTES_MAX
}

/// Encodes an item's tag. Without the tombstone bit, tags sort in revision order.
fn item_tag(revision: Revision, tombstone: bool) -> u8 {
    let main = (revision.main % PAGE_REVISIONS) as u8;
    (if tombstone { TOMBSTONE } else { 0 }) | main << 2 | revision.sub as u8
}

fn sort_key(tag: u8) -> u8 {
    tag & !TOMBSTONE
}

fn revision_key(revision: Revision, tombstone: bool) -> RevisionKey {
    RevisionKey { main: revision.main, sub: revision.sub, tombstone }
}

fn push(group: &mut Vec<u8>, tag: u8, record: &[u8]) {
    group.push(tag);
    group.extend_from_slice(&(record.len() as u16).to_le_bytes());
    group.extend_from_slice(record);
}

/// Iterates over the items of a group. A truncated item yields `None` and ends the iteration.
fn items(mut group: &[u8]) -> impl Iterator<Item = Option<(u8, &[u8])>> {
    std::iter::from_fn(move || {
        let (&tag, rest) = group.split_first()?;
        let item = rest
            .split_first_chunk::<2>()
            .and_then(|(len, rest)| rest.split_at_checked(usize::from(u16::from_le_bytes(*len))));
        group = item.map_or(&[], |(_, rest)| rest);
        Some(item.map(|(record, _)| (tag, record)))
    })
}

/// Decodes a backend entry, either a single record or a group, and appends to `records`.
pub(super) fn read(key: &[u8], value: &[u8], records: &mut Vec<(Revision, bool, Record)>) -> io::Result<()> {
    let invalid = |reason: &str| io::Error::new(io::ErrorKind::InvalidData, format!("checkpoint: {reason}"));
    let mut decode_record = |revision, tombstone, bytes: &[u8]| {
        let record = Record::from_bytes(bytes).map_err(io::Error::other)?;
        records.push((revision, tombstone, record));
        io::Result::Ok(())
    };
    if let Some(RevisionKey { main, sub, tombstone }) = RevisionKey::decode(key) {
        return decode_record(Revision { main, sub }, tombstone, value);
    }
    let group = PageKey::decode(key).ok_or_else(|| invalid("a key is neither a revision nor a record group"))?;
    for item in items(value) {
        let (tag, bytes) = item.ok_or_else(|| invalid("a record group is truncated"))?;
        let main = group.first_revision() + i64::from(sort_key(tag) >> 2);
        if main < 1 || sort_key(tag) >> 2 >> MAIN_BITS != 0 {
            return Err(invalid("a record group has an invalid item tag"));
        }
        decode_record(Revision { main, sub: i64::from(tag & 3) }, tag & TOMBSTONE != 0, bytes)?;
    }
    Ok(())
}

/// Modified record groups that have not been added to a write batch yet.
#[derive(Default)]
pub(super) struct DirtyGroups {
    modified: BTreeMap<PageKey, RecordGroup>,
    bytes: usize,
}

/// An encoded group and the sort key of its last item.
#[derive(Default)]
struct RecordGroup {
    bytes: Vec<u8>,
    last: Option<u8>,
}

impl RecordGroup {
    /// Parses a group. Returns `None` if it is truncated.
    fn read(bytes: Vec<u8>) -> Option<Self> {
        let last = items(&bytes).try_fold(None, |_, item| item.map(|(tag, _)| Some(sort_key(tag))))?;
        Some(Self { bytes, last })
    }

    fn contains(&self, tag: u8) -> bool {
        items(&self.bytes).flatten().any(|(existing, _)| existing == tag)
    }

    /// Inserts or replaces the item with this tag, or removes it if `record` is `None`.
    fn set(&mut self, tag: u8, record: Option<&[u8]>) {
        if let Some(record) = record.filter(|_| self.last.is_none_or(|last| last < sort_key(tag))) {
            if self.bytes.capacity() - self.bytes.len() < ITEM_HEADER_BYTES + record.len() && !self.bytes.is_empty() {
                // Neighboring records tend to have similar sizes. Reserve only from the second item
                // on, because a group may get just one when records arrive in key order.
                self.bytes.reserve(PAGE_REVISIONS as usize * (ITEM_HEADER_BYTES + record.len()));
            }
            push(&mut self.bytes, tag, record);
            self.last = Some(sort_key(tag));
            return;
        }
        let old = std::mem::take(self);
        let others = |is_before: bool| {
            let side = move |existing: u8| {
                if is_before { sort_key(existing) < sort_key(tag) } else { sort_key(existing) > sort_key(tag) }
            };
            items(&old.bytes).flatten().filter(move |(existing, _)| side(*existing))
        };
        for (tag, record) in others(true).chain(record.map(|record| (tag, record))).chain(others(false)) {
            push(&mut self.bytes, tag, record);
            self.last = Some(sort_key(tag));
        }
    }
}

impl DirtyGroups {
    /// Discards all modifications.
    pub(super) fn clear(&mut self) {
        self.modified.clear();
        self.bytes = 0;
    }

    /// Returns the approximate size that [`DirtyGroups::drain_into`] will add to a batch.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a record, replacing any at the same revision.
    pub(super) fn add(
        &mut self,
        backend: &dyn Backend,
        batch: &mut WriteBatch,
        record: (Revision, bool, &Record),
    ) -> Result<(), backend::Error> {
        let (revision, tombstone, record) = record;
        let bytes = record.as_bytes();
        if !is_grouped(revision, bytes) {
            batch.put(&revision_key(revision, tombstone).encode(), bytes);
            return Ok(());
        }
        self.set(backend, (revision, tombstone), bytes)
    }

    /// Adds the records after main revision `after` from `builder`, whose bytes were written to the
    /// backend's blob file `file`.
    pub(super) fn add_file(
        &mut self,
        backend: &dyn Backend,
        batch: &mut WriteBatch,
        builder: &BlobBuilder,
        file: u32,
        after: i64,
    ) -> Result<(), backend::Error> {
        for (revision, tombstone, range) in builder.headers().filter(|(revision, ..)| revision.main > after) {
            let (offset, record) = (range.start, &builder.as_bytes()[range]);
            self.add_blob_ref(backend, batch, (revision, tombstone), record, (file, offset))?;
        }
        Ok(())
    }

    /// Like [`DirtyGroups::add`], but stores a reference to `offset` in blob file `file`. A small
    /// record is still copied into its group.
    fn add_blob_ref(
        &mut self,
        backend: &dyn Backend,
        batch: &mut WriteBatch,
        (revision, tombstone): (Revision, bool),
        record: &[u8],
        (file, offset): (u32, usize),
    ) -> Result<(), backend::Error> {
        if is_grouped(revision, record) {
            return self.set(backend, (revision, tombstone), record);
        }
        let blob_ref =
            BlobRef { file, offset: offset as u32, bytes: record.len() as u32, crc: crc32fast::hash(record) };
        batch.put_blob(&revision_key(revision, tombstone).encode(), blob_ref);
        Ok(())
    }

    fn set(
        &mut self,
        backend: &dyn Backend,
        (revision, tombstone): (Revision, bool),
        record: &[u8],
    ) -> Result<(), backend::Error> {
        self.bytes += ITEM_HEADER_BYTES + record.len();
        self.load_group(backend, revision)?.set(item_tag(revision, tombstone), Some(record));
        Ok(())
    }

    /// Removes a record from its group, or deletes its own entry.
    pub(super) fn remove(
        &mut self,
        backend: &dyn Backend,
        batch: &mut WriteBatch,
        (revision, tombstone): (Revision, bool),
    ) -> Result<(), backend::Error> {
        if revision.sub < SUBS_MAX {
            let tag = item_tag(revision, tombstone);
            let group = self.load_group(backend, revision)?;
            if group.contains(tag) {
                group.set(tag, None);
                return Ok(());
            }
        }
        batch.delete(&revision_key(revision, tombstone).encode());
        Ok(())
    }

    /// Moves the modified groups into `batch`.
    pub(super) fn drain_into(&mut self, batch: &mut WriteBatch) {
        for (key, group) in &self.modified {
            match group.bytes.is_empty() {
                true => batch.delete(&key.encode()),
                false => batch.put(&key.encode(), &group.bytes),
            }
        }
        self.clear();
    }

    fn load_group(&mut self, backend: &dyn Backend, revision: Revision) -> Result<&mut RecordGroup, backend::Error> {
        let key = PageKey::containing(revision.main);
        match self.modified.entry(key) {
            MapEntry::Occupied(group) => Ok(group.into_mut()),
            MapEntry::Vacant(vacant) => {
                let bytes = backend.get(&key.encode())?.unwrap_or_default();
                self.bytes += bytes.len();
                let truncated =
                    || backend::Error::Corrupt { path: "checkpoint".into(), reason: format!("{key:?} is truncated") };
                Ok(vacant.insert(RecordGroup::read(bytes).ok_or_else(truncated)?))
            }
        }
    }
}

/// An entry that the backend should contain: its key, and the indexes of its records in the slice
/// passed to [`entries`].
pub(super) struct ExpectedEntry {
    key: EncodedKey,
    records: Vec<u32>,
}

impl ExpectedEntry {
    /// Returns the encoded key.
    pub(super) fn key(&self) -> &[u8] {
        &self.key
    }

    /// Appends the encoded value to `value`.
    pub(super) fn encode_value(&self, records: &[VersionedRecord<'_>], value: &mut Vec<u8>) {
        let is_group = PageKey::decode(&self.key).is_some();
        for (revision, tombstone, record) in self.records.iter().map(|&index| &records[index as usize]) {
            match is_group {
                true => push(value, item_tag(*revision, *tombstone), record.as_bytes()),
                false => value.extend_from_slice(record.as_bytes()),
            }
        }
    }
}

/// Returns the backend entries for `records`, in key order. `records` must be sorted by revision.
pub(super) fn entries(records: &[VersionedRecord<'_>]) -> Vec<ExpectedEntry> {
    let mut entries: Vec<ExpectedEntry> = Vec::new();
    let mut group: Option<ExpectedEntry> = None;
    for ((revision, tombstone, record), index) in records.iter().zip(0..) {
        if !is_grouped(*revision, record.unverified_bytes()) {
            entries.push(ExpectedEntry { key: revision_key(*revision, *tombstone).encode(), records: vec![index] });
            continue;
        }
        let key = PageKey::containing(revision.main).encode();
        match &mut group {
            Some(group) if group.key == key => group.records.push(index),
            _ => entries.extend(group.replace(ExpectedEntry { key, records: vec![index] })),
        }
    }
    entries.extend(group);
    entries.sort_by(|a, b| a.key().cmp(b.key()));
    entries
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use proptest::prelude::*;

    use super::*;
    use crate::proto::Put;
    use crate::storage::backend::memory::MemoryBackend;

    fn record(revision: Revision, value_bytes: usize) -> Record {
        let value = vec![b'v'; value_bytes];
        Record::put(Put { key: b"key", value: &value, mod_revision: revision.main, ..Put::default() })
    }

    fn read_all(backend: &MemoryBackend) -> Vec<(Revision, bool, Record)> {
        let mut records = Vec::new();
        backend
            .scan(backend::REVISIONS_START, backend::REVISIONS_END, &mut |key, value| {
                read(key, value, &mut records).unwrap();
                Ok(std::ops::ControlFlow::Continue(()))
            })
            .unwrap();
        records.sort_by_key(|(revision, ..)| (revision.main, revision.sub));
        records
    }

    /// Generates `(main, sub, tombstone, value size)`. A size of `None` removes the record.
    fn change() -> impl Strategy<Value = (i64, i64, bool, Option<usize>)> {
        let bytes = prop_oneof![Just(None), Just(Some(0)), Just(Some(100)), Just(Some(RECORD_BYTES_MAX))];
        (1..60i64, 0..6i64, any::<bool>(), bytes)
    }

    proptest! {
        #[test]
        fn incremental_updates_match_the_model(
            batches in proptest::collection::vec(proptest::collection::vec(change(), 0..12), 0..12),
        ) {
            let (mut backend, mut groups) = (MemoryBackend::default(), DirtyGroups::default());
            let mut expected = BTreeMap::new();
            for changes in batches {
                let mut batch = WriteBatch::default();
                for (main, sub, tombstone, bytes) in changes {
                    let revision = Revision { main, sub };
                    let existing = expected.get(&(main, sub)).map(|(tombstone, _)| *tombstone);
                    match bytes {
                        // Revisions are immutable, so a record is only ever replaced by itself.
                        Some(bytes) if existing.is_none() => {
                            let record = record(revision, bytes);
                            groups.add(&backend, &mut batch, (revision, tombstone, &record)).unwrap();
                            expected.insert((main, sub), (tombstone, record));
                        }
                        Some(_) => {
                            let (tombstone, record) = &expected[&(main, sub)];
                            groups.add(&backend, &mut batch, (revision, *tombstone, record)).unwrap();
                        }
                        None => {
                            groups.remove(&backend, &mut batch, (revision, existing.unwrap_or(tombstone))).unwrap();
                            expected.remove(&(main, sub));
                        }
                    }
                }
                groups.drain_into(&mut batch);
                backend.write(&batch).unwrap();
            }
            let actual = read_all(&backend);
            let expected: Vec<_> = expected
                .into_iter()
                .map(|((main, sub), (tombstone, record))| (Revision { main, sub }, tombstone, record))
                .collect();
            prop_assert_eq!(&actual, &expected);
            let mut laid_out = Vec::new();
            backend.scan(backend::REVISIONS_START, backend::REVISIONS_END, &mut |key, value| {
                laid_out.push((key.to_vec(), value.to_vec()));
                Ok(std::ops::ControlFlow::Continue(()))
            }).unwrap();
            let expected: Vec<VersionedRecord<'_>> = expected.iter().map(|(revision, tombstone, record)| (*revision, *tombstone, Cow::Borrowed(record))).collect();
            let entries: Vec<_> = entries(&expected)
                .iter()
                .map(|entry| {
                    let mut value = Vec::new();
                    entry.encode_value(&expected, &mut value);
                    (entry.key().to_vec(), value)
                })
                .collect();
            prop_assert_eq!(laid_out, entries, "incremental and bulk layouts must be identical");
        }
    }

    #[test]
    fn ungrouped_small_record_can_be_read_and_removed() {
        let (mut backend, mut groups, mut batch) =
            (MemoryBackend::default(), DirtyGroups::default(), WriteBatch::default());
        let revision = Revision { main: 17, sub: 0 };
        let record = record(revision, 5);
        batch.put(&revision_key(revision, false).encode(), record.as_bytes());
        backend.write(&batch).unwrap();
        assert_eq!(read_all(&backend), vec![(revision, false, record)]);
        batch.clear();
        groups.remove(&backend, &mut batch, (revision, false)).unwrap();
        groups.drain_into(&mut batch);
        backend.write(&batch).unwrap();
        assert_eq!(read_all(&backend), vec![]);
    }

    #[test]
    fn malformed_group_is_rejected() {
        let key = PageKey::containing(20).encode();
        let mut group = Vec::new();
        push(
            &mut group,
            item_tag(Revision { main: 20, sub: 1 }, false),
            record(Revision { main: 20, sub: 1 }, 9).as_bytes(),
        );
        let mut records = Vec::new();
        read(&key, &group, &mut records).unwrap();
        assert_eq!((records[0].0, records[0].1), (Revision { main: 20, sub: 1 }, false));
        for cut in 1..group.len() {
            assert!(read(&key, &group[..cut], &mut records).is_err(), "{cut} bytes of {}", group.len());
            assert!(RecordGroup::read(group[..cut].to_vec()).is_none());
        }
        group[0] |= 1 << 6;
        assert!(read(&key, &group, &mut records).is_err(), "the tag is out of range");
        assert!(read(&key[..8], &group, &mut records).is_err(), "the key is truncated");
    }
}

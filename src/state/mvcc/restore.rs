//! Rebuilding a store from its records and its [`Meta`].
//!
//! An index is made quickest of versions that are sorted by key, but these take more memory meanwhile than it does itself. So that is done
//! with the first ones only, and all further ones are written to it as they come.

use std::collections::BTreeMap;
use std::io;

use super::blob_file::{Item, Packing, Volume};
use super::event::Revision;
use super::history::History;
use super::key_index::{Builder, FETCH, HEAD_BYTES, KeyIndex, Version, Versions, fetch, head};
use super::store::{Data, Sizes, Store};
use crate::base::memory_budget;
use crate::proto::Record;
use crate::state::alarm::Alarms;
use crate::state::auth::Auth;
use crate::state::lease::{LeaseMove, Leases};
use crate::state::meta::{Meta, RestoreError};

/// Bytes of a volume in which restored records lie.
const VOLUME_BYTES: usize = if cfg!(test) { 64 } else { 4 << 20 };

/// What a version takes while they are sorted.
const SORTED_BYTES: usize = 52;

/// Stores a volume's bytes, or fails the restore.
pub type Keep = Box<dyn FnMut(Packing) -> io::Result<Volume> + Send>;

/// A store that is being rebuilt, record by record.
pub struct Restore {
    meta: Meta,
    keep: Keep,
    packing: Packing,
    volumes: Vec<Volume>,
    /// In revision order, as long as there is no index.
    versions: Vec<Version>,
    indexed: Option<Indexed>,
    last: Option<Revision>,
    /// Whether a record came that is newer than the state to be rebuilt.
    is_full: bool,
}

impl Restore {
    /// Nothing but [`Store::meta`]. The records will lie where `keep` puts them.
    pub fn new(meta: Meta, keep: Keep) -> Self {
        let (packing, volumes, versions) = Default::default();
        Self { meta, keep, packing, volumes, versions, indexed: None, last: None, is_full: false }
    }

    /// Adds the next record in revision order; those newer than `meta.revision` are ignored.
    ///
    /// # Errors
    /// When it is out of order or its revision is none, and those of `keep`.
    pub fn push<E>(&mut self, revision: Revision, tombstone: bool, record: Record) -> Result<(), RestoreError<E>> {
        if self.is_full {
            return Ok(());
        }
        if revision.main < 0 || u32::try_from(revision.sub).is_err() {
            return Err(RestoreError::Revision(revision));
        }
        if let Some(after) = self.last.filter(|after| revision <= *after) {
            return Err(RestoreError::Order { found: revision, after });
        }
        if revision.main > self.meta.revision {
            self.is_full = true;
            return Ok(());
        }
        // etcd's own record of a deletion is the bare key.
        let record = if tombstone { Record::tombstone(record.key(), revision.main) } else { record };
        // The changes of one revision are not parted: history is read volume by volume.
        if self.packing.as_bytes().len() >= VOLUME_BYTES && self.last.is_some_and(|last| last.main < revision.main) {
            self.put_away().map_err(RestoreError::Keep)?;
            // So many come that the next one will be full, too.
            self.packing.reserve(VOLUME_BYTES + VOLUME_BYTES / 64);
        }
        self.packing.push(revision, tombstone, &record);
        self.last = Some(revision);
        Ok(())
    }

    /// Adds records that lie in a volume already, and stay there; `false`, and nothing is done, if the state cannot be read from
    /// it: something there is newer than the state, or is not among these records though it belongs to the history.
    ///
    /// # Errors
    /// Those of `keep`.
    pub fn push_volume(&mut self, volume: &Volume, items: &[Item]) -> io::Result<bool> {
        let Meta { revision, compact_revision, .. } = self.meta;
        let is_next = self.last.is_none_or(|last| last.main < volume.first()) && volume.last() <= revision;
        let history = items.iter().filter(|item| item.revision.main > compact_revision);
        if self.is_full
            || !is_next
            || !volume.items(compact_revision).map(|item| item.revision).eq(history.map(|item| item.revision))
        {
            return Ok(false);
        }
        self.put_away()?;
        self.add(volume, items.iter().cloned());
        self.last = items.last().map(|item| item.revision).or(self.last);
        Ok(true)
    }

    /// The store.
    ///
    /// # Errors
    /// Those of `keep`.
    pub fn finish(mut self) -> io::Result<Store> {
        self.put_away()?;
        let Self { meta, volumes, versions, indexed, .. } = self;
        let Indexed { mut index, leases, sizes } = indexed.unwrap_or_else(|| Indexed::of(&meta, &versions));
        drop((index.forget_reshapings(meta.compact_revision), index.shorten_reshapings()));
        let data = Data {
            index,
            revision: meta.revision.max(1),
            compact_revision: meta.compact_revision.max(0),
            history: History::of(&volumes, meta.compact_revision),
            volumes,
            sizes,
            alarms: Alarms::new(&meta.alarms),
            members: meta.members.into_iter().map(|member| (member.id, member)).collect::<BTreeMap<_, _>>(),
            downgrade: meta.downgrade,
            replacements: 0,
        };
        Ok(Store::from_parts(leases, data, Auth::new(meta.auth)))
    }

    fn put_away(&mut self) -> io::Result<()> {
        if !self.packing.is_empty() {
            let volume = (self.keep)(std::mem::take(&mut self.packing))?;
            self.add(&volume, volume.items(i64::MIN));
        }
        Ok(())
    }

    fn add(&mut self, volume: &Volume, items: impl Iterator<Item = Item>) {
        // The state is the same, however many that are.
        let sorted_max =
            if cfg!(any(test, feature = "simulation")) { 16 } else { memory_budget::SORTED.bytes() / SORTED_BYTES };
        for Item { revision, is_tombstone, record } in items {
            if self.versions.len() >= sorted_max {
                self.indexed = Some(Indexed::of(&self.meta, &std::mem::take(&mut self.versions)));
            }
            let version = Version::new(record, revision, is_tombstone);
            match &mut self.indexed {
                Some(indexed) => indexed.write(version),
                None => self.versions.push(version),
            }
        }
        if let Some(indexed) = &mut self.indexed {
            drop(indexed.index.shorten_reshapings());
        }
        self.volumes.push(volume.clone());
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
        Self::restore_keeping(meta, Box::new(|packing| Ok(packing.in_memory())), records)
    }

    /// As [`Store::restore`], with the records where `keep` puts them.
    ///
    /// # Errors
    /// The same.
    pub fn restore_keeping<E>(
        meta: Meta,
        keep: Keep,
        records: impl Iterator<Item = Result<(Revision, bool, Record), E>>,
    ) -> Result<Self, RestoreError<E>> {
        let mut restore = Restore::new(meta, keep);
        for record in records {
            let (revision, tombstone, record) = record.map_err(RestoreError::Source)?;
            restore.push(revision, tombstone, record)?;
        }
        restore.finish().map_err(RestoreError::Keep)
    }
}

/// What follows from the versions so far.
struct Indexed {
    index: KeyIndex,
    leases: Leases,
    sizes: Sizes,
}

impl Indexed {
    /// Of versions in revision order.
    fn of(meta: &Meta, versions: &[Version]) -> Self {
        let mut keys = Keys {
            index: Builder::default(),
            leases: Leases::new(&meta.leases),
            sizes: Sizes::default(),
            open: None,
            reshaping: vec![false; versions.len()],
        };
        for places in by_key(versions).chunks(FETCH) {
            fetch(places.iter().map(|place| versions[*place as usize].record()));
            for &place in places {
                keys.push(place as usize, versions[place as usize].clone());
            }
        }
        keys.close();
        let mut index = keys.index.finish();
        let after_compacted = versions.partition_point(|version| version.revision().main <= meta.compact_revision);
        for (version, _) in
            versions.iter().zip(&keys.reshaping).skip(after_compacted).filter(|(_, reshaping)| **reshaping)
        {
            index.note_reshaping(version);
        }
        Self { index, leases: keys.leases, sizes: keys.sizes }
    }

    /// Adds a version that is newer than all others.
    fn write(&mut self, version: Version) {
        let Self { index, leases, sizes } = self;
        let record = version.record().clone();
        record.count_in();
        *if version.is_tombstone() { &mut sizes.history_bytes } else { &mut sizes.live_bytes } += bytes(&version);
        index.write(record.key(), |entry| {
            let before = entry.and_then(|entry| entry.live());
            let superseded_bytes = before.map_or(0, |before| before.size() as u64);
            sizes.live_bytes -= superseded_bytes;
            sizes.history_bytes += superseded_bytes;
            if !leases.is_empty() {
                let (from, to) = (before.map_or(0, Record::lease), record.lease());
                leases.follow(&[LeaseMove { record: record.clone(), from, to }]);
            }
            version
        });
    }
}

/// What is gathered while going through all versions by key.
struct Keys {
    index: Builder,
    leases: Leases,
    sizes: Sizes,
    /// The key at hand, with the main revision at which it was last created or removed, as far as is known: a creation
    /// that compaction dropped lies before the first version left.
    open: Option<(Versions, i64)>,
    /// Whether each version created or removed its key.
    reshaping: Vec<bool>,
}

impl Keys {
    fn push(&mut self, place: usize, version: Version) {
        let main = version.revision().main;
        version.record().count_in();
        match self.open.as_mut().filter(|(versions, _)| versions.newest.record().key() == version.record().key()) {
            Some((versions, reshaped)) => {
                if versions.newest.is_tombstone() != version.is_tombstone() {
                    *reshaped = main;
                    self.reshaping[place] = true;
                }
                self.sizes.history_bytes += bytes(&versions.newest);
                versions.push(version);
            }
            None => {
                self.close();
                self.reshaping[place] = true;
                self.open = Some((Versions::new(version), main));
            }
        }
    }

    fn close(&mut self) {
        let Some((versions, reshaped)) = self.open.take() else { return };
        let newest = &versions.newest;
        if newest.is_tombstone() {
            self.sizes.history_bytes += bytes(newest);
        } else {
            self.sizes.live_bytes += bytes(newest);
            if !self.leases.is_empty() {
                self.leases.attach(newest.record().lease(), newest.record().key());
            }
        }
        self.index.push(versions, reshaped);
    }
}

/// The places of versions by key, then by revision. Comparing whole keys that are alike for most of their length, each
/// somewhere else in memory, takes seconds for a million of them; so they are sorted by eight bytes at a time, and only
/// what these leave equal is sorted by the next eight.
fn by_key(versions: &[Version]) -> Vec<u32> {
    let key = |place: u32| versions[place as usize].record().key();
    let mut items: Vec<(u64, u32)> = (0..versions.len() as u32).map(|place| (0, place)).collect();
    let mut ranges = vec![(0..items.len(), 0)];
    while let Some((range, depth)) = ranges.pop() {
        let items = &mut items[range.clone()];
        let mut longest = 0;
        for (head_of, place) in items.iter_mut() {
            *head_of = head(key(*place), depth);
            longest = longest.max(key(*place).len());
        }
        if longest <= depth {
            // Equal but for zeros at the end, which the heads do not tell from nothing.
            items.sort_unstable_by_key(|(_, place)| (key(*place).len(), *place));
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
    items.into_iter().map(|(_, place)| place).collect()
}

fn bytes(version: &Version) -> u64 {
    version.record().size() as u64
}

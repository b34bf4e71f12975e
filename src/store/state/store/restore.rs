//! Rebuilds a store from its [`Meta`] and the index entries of its data files.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use kelson_base::member_scope::check_cancelled;
use kelson_base::memory_budget;
use kelson_base::proto::{Record, Revision, Version};

use super::Store;
use crate::state::Meta;
use crate::state::alarm::Alarms;
use crate::state::auth::Auth;
use crate::state::lease::Leases;
use crate::storage::data_file::{DataFile, DataFiles, EntryBlocks, Writer, invalid};

impl Store {
    /// Loads the store whose records are in `files`, each with its bitmap of dead records. Reads
    /// only the entry blocks that `copies` lacks, and also returns their number. Blocks.
    ///
    /// # Errors
    /// Fails if a file is unreadable, out of order or newer than `meta`.
    pub fn load<'a>(
        mut meta: Meta,
        files: impl Iterator<Item = (&'a Arc<DataFile>, &'a [u8])>,
        mut copies: EntryBlocks,
    ) -> io::Result<(Self, usize)> {
        let (mut data, mut leases) = (Self::new().data.into_inner(), Leases::new(&meta.leases));
        drop(std::mem::take(&mut meta.leases));
        let (mut loaded, mut blocks_read) = (Vec::<Arc<DataFile>>::new(), 0);
        let (mut batch, batch_bytes_max) = (Batch::default(), memory_budget::FLUSH.bytes());
        for (file, dead) in files {
            check_cancelled()?;
            check_order(loaded.last(), file, &meta)?;
            blocks_read += file.for_each_entry(dead, &mut copies, |key, version| {
                batch.push(&key, &version);
                if batch.memory_bytes() >= batch_bytes_max {
                    batch.drain_into(&mut data, &mut leases);
                }
            })?;
            loaded.push(file.clone());
        }
        batch.drain_into(&mut data, &mut leases);
        drop(data.index.prune_key_count_log(meta.revision));
        data.records.set_files(&loaded);
        (data.revision, data.compact_revision) = (meta.revision.max(1), meta.compact_revision.max(0));
        data.flushed.revision = data.revision;
        data.alarms = Alarms::new(&meta.alarms);
        data.members = meta.members.into_iter().map(|member| (member.id, member)).collect();
        data.downgrade = meta.downgrade;
        data.is_replica = meta.is_replica;
        data.prefix_quotas = meta.prefix_quotas.into_iter().collect();
        Ok((Self::from_parts(leases, data, Auth::new(meta.auth)), blocks_read))
    }

    /// Fails if [`Store::load`] would, but keeps nothing in memory. Blocks.
    ///
    /// # Errors
    /// See [`Store::load`].
    pub(crate) fn check_loadable<'a>(
        meta: &Meta,
        files: impl Iterator<Item = (&'a Arc<DataFile>, &'a [u8])>,
    ) -> io::Result<()> {
        let mut previous = None;
        for (file, dead) in files {
            check_order(previous.replace(file), file, meta)?;
            file.for_each_entry(dead, &mut EntryBlocks::new(), |_, _| ())?;
        }
        Ok(())
    }

    /// Writes `records`, which must be in revision order, to new files in `dir` and loads the store.
    /// Records newer than `meta.revision` are ignored. Blocks.
    ///
    /// # Errors
    /// Fails if `records` yields an error, a revision is invalid or out of order, or a write fails.
    pub fn restore(
        meta: Meta,
        dir: &Arc<DataFiles>,
        records: impl Iterator<Item = io::Result<(Revision, bool, Record)>>,
    ) -> io::Result<Self> {
        let mut writer = Writer::new(dir);
        for record in records {
            let (revision, is_tombstone, record) = record?;
            if revision.main > meta.revision {
                break;
            }
            writer.push(revision, is_tombstone, &record)?;
        }
        Self::from_new_files(meta, &writer.finish()?)
    }

    /// Like [`Store::load`], for files without dead records.
    ///
    /// # Errors
    /// See [`Store::load`].
    pub fn from_new_files(meta: Meta, files: &[Arc<DataFile>]) -> io::Result<Self> {
        Ok(Self::load(meta, files.iter().map(|file| (file, &[][..])), EntryBlocks::new())?.0)
    }
}

fn check_order(previous: Option<&Arc<DataFile>>, file: &DataFile, meta: &Meta) -> io::Result<()> {
    if previous.is_some_and(|previous| previous.last_revision() >= file.first_revision())
        || file.last_revision().main > meta.revision
    {
        return Err(invalid(format!("{}: the revisions are out of order", file.path().display())));
    }
    Ok(())
}

/// Versions that wait to be added in key order. In revision order, each would miss the CPU caches
/// at several levels of a large index.
#[derive(Default)]
struct Batch {
    /// Each key, followed by its encoded version.
    bytes: Vec<u8>,
    keys: Vec<Range<u32>>,
}

impl Batch {
    /// Includes the buffer that sorting needs.
    fn memory_bytes(&self) -> usize {
        self.bytes.len() + 2 * size_of_val(&*self.keys)
    }

    fn push(&mut self, key: &[u8], version: &Version) {
        self.keys.push(self.bytes.len() as u32..(self.bytes.len() + key.len()) as u32);
        self.bytes.extend_from_slice(key);
        version.encode(&mut self.bytes);
    }

    fn drain_into(&mut self, data: &mut super::StoreData, leases: &mut Leases) {
        let key = |range: &Range<u32>| &self.bytes[range.start as usize..range.end as usize];
        // The sort is stable, so the versions of a key stay in order.
        self.keys.sort_by_key(key);
        for range in self.keys.drain(..) {
            let version = Version::decode(&mut &self.bytes[range.end as usize..]).expect("`push` has encoded it");
            data.add_version(key(&range), version, leases);
        }
        self.bytes.clear();
    }
}

impl super::StoreData {
    /// Adds a version that is newer than all others of its key.
    fn add_version(&mut self, key: &[u8], version: Version, leases: &mut Leases) {
        let key_bytes = &mut self.key_bytes;
        self.index.load(key, |entry| {
            let previous = entry.and_then(|entry| entry.live());
            *key_bytes += if version.is_tombstone { 0 } else { key.len() as u64 };
            *key_bytes -= if previous.is_some() { key.len() as u64 } else { 0 };
            let previous = previous.unwrap_or_default();
            // Only live keys are attached, whatever lease a file gives for a tombstone.
            let lease = if version.is_tombstone { 0 } else { version.lease };
            if previous.lease != lease {
                leases.move_key(key, previous.lease, lease);
            }
            version
        });
    }
}

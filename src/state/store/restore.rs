//! Rebuilds a store from its [`Meta`] and the index entries of its data files.

use std::io;
use std::sync::Arc;

use super::Store;
use crate::proto::{Record, Revision, Version};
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
        meta: Meta,
        files: impl Iterator<Item = (&'a Arc<DataFile>, &'a [u8])>,
        mut copies: EntryBlocks,
    ) -> io::Result<(Self, usize)> {
        let (mut data, mut leases) = (Self::new().data.into_inner(), Leases::new(&meta.leases));
        let (mut loaded, mut blocks_read) = (Vec::<Arc<DataFile>>::new(), 0);
        for (file, dead) in files {
            if loaded.last().is_some_and(|last| last.last_revision() >= file.first_revision())
                || file.last_revision().main > meta.revision
            {
                return Err(invalid(format!("{}: the revisions are out of order", file.path().display())));
            }
            blocks_read +=
                file.for_each_entry(dead, &mut copies, |key, version| data.add_version(&key, version, &mut leases))?;
            drop((data.index.prune_key_count_log(meta.compact_revision), data.index.trim_key_count_log()));
            loaded.push(file.clone());
        }
        data.records.set_files(&loaded);
        (data.revision, data.compact_revision) = (meta.revision.max(1), meta.compact_revision.max(0));
        data.flushed.revision = data.revision;
        data.alarms = Alarms::new(&meta.alarms);
        data.members = meta.members.into_iter().map(|member| (member.id, member)).collect();
        data.downgrade = meta.downgrade;
        Ok((Self::from_parts(leases, data, Auth::new(meta.auth)), blocks_read))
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

impl super::StoreData {
    /// Adds a version that is newer than all others.
    fn add_version(&mut self, key: &[u8], version: Version, leases: &mut Leases) {
        let sizes = &mut self.sizes;
        *if version.is_tombstone { &mut sizes.history_bytes } else { &mut sizes.live_bytes } += u64::from(version.size);
        self.index.write(key, |entry| {
            let previous = entry.and_then(|entry| entry.live()).unwrap_or_default();
            sizes.live_bytes -= u64::from(previous.size);
            sizes.history_bytes += u64::from(previous.size);
            if previous.lease != version.lease {
                leases.move_key(key, previous.lease, version.lease);
            }
            version
        });
    }
}

//! The flusher's garbage collection job: decides how much garbage the disk can afford, and rewrites
//! one group of files per round.

use std::io;
use std::sync::{Arc, Weak};

use super::Context;
use crate::persist::gc::{self, Effort, Plan, Purpose};
use crate::storage::data_file::DataFile;
use crate::storage::data_file::peer_records::Unfetched;

/// Garbage, and the copies of files that readers still use, may each take 1/N of the headroom.
const HEADROOM_DIVISOR: u64 = 2;
/// Without headroom, such copies may take this many times the target size of a file. That is at most
/// half of the default reserve.
const PINNED_FILES_MAX: u64 = 2;
/// The most files that one round weighs.
const WEIGHED_FILES_MAX: usize = 8;

#[derive(Default)]
pub(super) struct Collection {
    /// The copied files that may still be on the disk, oldest first.
    pinned: Vec<PinnedFile>,
    /// The first file number after the start of the defragmentation. Newer files are exempt, or
    /// regular compactions would keep it from ever ending.
    defragment_before: Option<u64>,
}

struct PinnedFile {
    file: Weak<DataFile>,
    copy_bytes: u64,
    /// The readers of `file` use no file from this number on.
    next_number: u64,
}

/// Removes the files without live records from the store, which needs no free space. Returns their
/// size.
pub(super) fn drop_dead_files(context: &Context) -> io::Result<u64> {
    let mut bytes = 0;
    let files = context.live.store.files();
    for dead in files.split(|file| file.live_bytes() > 0).filter(|dead| !dead.is_empty()) {
        gc::rewrite(&context.live.store, dead, context.dir())?;
        bytes += dead.iter().map(|file| file.bytes()).sum::<u64>();
    }
    Ok(bytes)
}

impl Collection {
    /// Extends a running defragmentation to all current files.
    pub(crate) fn restart_defragmentation(&mut self) {
        self.defragment_before = None;
    }

    /// Weighs, collects or decompresses some files. Returns the size of those that it has replaced,
    /// or `None` if there was nothing to do.
    pub(crate) fn step(&mut self, context: &Context, defragments: bool) -> io::Result<Option<u64>> {
        let store = &context.live.store;
        let files = store.files();
        for (count, file) in files.iter().filter(|file| file.needs_weighing()).enumerate() {
            if count == WEIGHED_FILES_MAX {
                return Ok(Some(0));
            }
            file.weigh_records()?;
        }
        let spare_bytes = context.disk_space.state_headroom_bytes() / HEADROOM_DIVISOR;
        let replaced = if let Some(selected) = self.select(context, &files, defragments)? {
            let purpose = if defragments { Purpose::Defragmentation } else { Purpose::Collection };
            gc::rewrite_with(store, selected, context.dir(), Plan { purpose, spare_bytes })?;
            selected
        } else if let Some(file) = files.iter().find(|file| file.needs_decompression() && !file.is_damaged())
            && context.disk_space.can_spare(file.bytes() + file.live_record_bytes()?)
        {
            let selected = std::slice::from_ref(file);
            gc::rewrite_with(store, selected, context.dir(), Plan { purpose: Purpose::Decompression, spare_bytes })?;
            selected
        } else if defragments && files.iter().any(|file| file.is_damaged() && file.compacted_bytes() > 0) {
            return Err(Unfetched::Unavailable.into());
        } else {
            return Ok(None);
        };
        let next_number = store.files().iter().map(|file| file.meta().number + 1).max().unwrap_or(0);
        for file in replaced {
            self.pinned.push(PinnedFile { file: Arc::downgrade(file), copy_bytes: file.live_bytes(), next_number });
        }
        Ok(Some(replaced.iter().map(|file| file.bytes()).sum()))
    }

    /// Returns the files to rewrite. Fails if their space is needed, and readers would keep it in use.
    fn select<'a>(
        &mut self,
        context: &Context,
        files: &'a [Arc<DataFile>],
        defragments: bool,
    ) -> io::Result<Option<&'a [Arc<DataFile>]>> {
        let dir = context.dir();
        let allowed_bytes = context.disk_space.state_headroom_bytes() / HEADROOM_DIVISOR;
        let garbage_bytes: u64 = files.iter().map(|file| file.garbage_bytes()).sum();
        let effort = if garbage_bytes > allowed_bytes { Effort::Full } else { Effort::Normal };
        let mut selected = gc::select(files, dir, effort);
        if selected.is_none() && defragments {
            let before = *self.defragment_before.get_or_insert_with(|| dir.next_number());
            let mut older = files.split(|file| file.meta().number >= before);
            let is_stale = |file: &&Arc<DataFile>| file.meta().has_stale_dictionary && !file.is_damaged();
            selected = older
                .find_map(|files| gc::select(files, dir, Effort::Full))
                .or_else(|| files.iter().find(is_stale).map(std::slice::from_ref));
        }
        self.pinned.retain(|pinned| pinned.file.strong_count() > 0);
        let Some((wanted, newest)) = selected.zip(self.pinned.last()) else { return Ok(selected) };
        let pinned_bytes: u64 = self.pinned.iter().map(|pinned| pinned.copy_bytes).sum();
        let copy_bytes: u64 = wanted.iter().map(|file| file.live_bytes()).sum();
        if pinned_bytes + copy_bytes <= allowed_bytes.max(PINNED_FILES_MAX * dir.file_bytes() as u64) {
            return Ok(selected);
        }
        // A copy of another file that the same readers use would only take more space.
        let mut newer = files.split(|file| file.meta().number < newest.next_number);
        let selected = newer.find_map(|files| gc::select(files, dir, Effort::Normal));
        if selected.is_none() && (defragments || context.disk_space.is_low()) {
            let reason = "the disk is nearly full, and unread responses or a snapshot still use old data files";
            return Err(io::Error::new(io::ErrorKind::StorageFull, reason));
        }
        Ok(selected)
    }
}

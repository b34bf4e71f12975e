//! Substitutes the peers' records for the corrupt blocks of an open file, and serves its intact
//! records to them. Called by reads, by the flusher and by the peer service. Everything here blocks.
//!
//! The block index is in memory, so the lost revisions are known even if the whole file is gone.
//!
//! | Without a copy, because | A read | A rewrite |
//! |---|---|---|
//! | no peer has one | stops the member | stops the member |
//! | a peer is unavailable | fails; an apply or a watch repeats it | is postponed |
//! | the peers have compacted it | fails | is postponed until this member has too |
//! | the member is starting or stopping | stops the member | is postponed |

use std::io;
use std::time::Duration;

use kelson_base::proto::{Record, Revision, Version};

use super::cached_reads::CachedBlock;
use super::garbage::is_dead;
use super::peer_records::{Fetched, RecordRun, Unfetched, WANTED_MAX, range_of};
use super::salvage::unless_lost;
use super::{DataFile, Writer, is_data_loss};

/// The delay before a read asks unavailable peers again.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A read gives up soon, because other clients need its thread.
const READ_ATTEMPTS: u32 = 2;

impl DataFile {
    fn fetch(&self, wanted: &[Revision]) -> Fetched {
        let peers = self.frames.dir.peers.lock().clone();
        peers.ok_or(Unfetched::Lacking)?.fetch(wanted)
    }

    /// Stops the member because of `error`, and returns it.
    fn give_up(&self, error: io::Error) -> io::Error {
        self.frames.dir.report_corruption(&self.path(), &error);
        error
    }

    fn live_revisions(&self, block: usize, dead: &[u8]) -> Vec<Revision> {
        let live = self.index.ordinals(block).filter(|ordinal| !is_dead(dead, *ordinal));
        live.map(|ordinal| self.index.revision(ordinal)).collect()
    }

    /// Returns the record at `ordinal`, whose read has failed with `error`, and some that follow it.
    pub(super) fn read_from_peers(&self, ordinal: usize, error: io::Error) -> io::Result<Vec<(Version, Record)>> {
        if !is_data_loss(&error) {
            return Err(self.give_up(error));
        }
        self.report_damage(&error);
        let end = self.index.ordinals(self.index.block_of(ordinal)).end;
        let wanted: Vec<_> = (ordinal..end).map(|ordinal| self.index.revision(ordinal)).collect();
        for _ in 0..READ_ATTEMPTS {
            match self.fetch(&wanted) {
                Ok(records) => return Ok(records),
                Err(Unfetched::Unavailable) => std::thread::sleep(RETRY_DELAY),
                Err(Unfetched::Compacted) => {
                    // An apply cannot continue without the record, and must not fail at every start.
                    self.frames.dir.mark_suspect(&self.path());
                    return Err(error);
                }
                Err(Unfetched::Lacking | Unfetched::Offline) => return Err(self.give_up(error)),
            }
        }
        Err(Unfetched::Unavailable.into())
    }

    /// Like [`DataFile::read_from_peers`], for one version. Caches the records, because a view keeps
    /// using this file after its repair.
    pub(super) fn read_version_from_peers(&self, version: &Version, error: io::Error) -> io::Result<Record> {
        let ordinal = self.index.find(version.revision()).expect("a flushed version is in its file");
        // No block has such a number.
        let cache_key = |ordinal: usize| self.index.block_count() + ordinal;
        let (found, record) = match self.cached(cache_key(ordinal)) {
            Some(CachedBlock::Decoded(records)) => records[0].clone(),
            Some(CachedBlock::Stored(_)) | None => {
                let mut records = self.read_from_peers(ordinal, error)?;
                for (ordinal, record) in (ordinal..).zip(&records) {
                    self.cache(cache_key(ordinal), CachedBlock::Decoded([record.clone()].into()));
                }
                records.swap_remove(0)
            }
        };
        if found == *version { Ok(record) } else { Err(self.give_up(self.corrupt_block(self.index.block_of(ordinal)))) }
    }

    /// Appends the live records to `writer`, and takes the unreadable ones from the peers.
    ///
    /// # Errors
    /// Fails on an I/O error, or with [`Unfetched`] if the repair is postponed.
    pub(crate) fn copy_repaired(&self, writer: &mut Writer) -> io::Result<()> {
        let dead = self.dead();
        let blocks = || self.live_blocks(&dead).map(|number| (number, self.live_revisions(number, &dead)));
        // A repair that is postponed for hours must not write the intact part at every attempt.
        if let Some((_, live)) =
            blocks().find(|(number, _)| self.read_records(*number).is_err_and(|e| is_data_loss(&e)))
        {
            self.fetch_for_rewrite(&live[..1])?;
        }
        let mut lost = Vec::new();
        for (number, live) in blocks() {
            let records = unless_lost(self.retry(|| self.read_records(number)))?;
            if records.is_some() || lost.len() >= WANTED_MAX {
                self.copy_fetched(&std::mem::take(&mut lost), writer)?;
            }
            let Some(records) = records else {
                lost.extend(live);
                continue;
            };
            for (version, record) in
                records.iter().filter(|(version, _)| live.binary_search(&version.revision()).is_ok())
            {
                writer.push(version.revision(), version.is_tombstone, record)?;
            }
        }
        self.copy_fetched(&lost, writer)
    }

    fn copy_fetched(&self, mut lost: &[Revision], writer: &mut Writer) -> io::Result<()> {
        while !lost.is_empty() {
            let records = self.fetch_for_rewrite(lost)?;
            lost = &lost[records.len()..];
            for (version, record) in records {
                writer.push(version.revision(), version.is_tombstone, &record)?;
            }
        }
        Ok(())
    }

    fn fetch_for_rewrite(&self, wanted: &[Revision]) -> io::Result<Vec<(Version, Record)>> {
        self.fetch(wanted).map_err(|reason| match reason {
            Unfetched::Lacking => {
                let block = self.index.block_of(self.index.find(wanted[0]).expect("the revision is from this file"));
                self.give_up(self.read_records(block).err().unwrap_or_else(|| self.corrupt_block(block)))
            }
            reason => reason.into(),
        })
    }

    /// Adds this file's records to a peer's `run`. Never asks the peers in turn.
    ///
    /// # Errors
    /// Fails on an error that does not show data loss.
    pub fn serve(&self, run: &mut RecordRun) -> io::Result<()> {
        if self.last_revision() < run.range.start || self.first_revision() >= run.range.end {
            return Ok(());
        }
        let dead = self.dead();
        let first = self.index.block_of(self.index.find(run.range.start).unwrap_or_else(|next| next));
        for number in first..self.index.blocks_with_records().end {
            if self.index.revision(self.index.ordinals(number).start) >= run.range.end {
                break;
            }
            let mut live = self.live_revisions(number, &dead);
            live.retain(|revision| run.range.contains(revision));
            if live.is_empty() {
                continue;
            }
            let Some(records) = unless_lost(self.read_records(number))? else {
                self.mark_damaged();
                run.exclude(&range_of(&live));
                break;
            };
            for (version, record) in
                records.iter().filter(|(version, _)| live.binary_search(&version.revision()).is_ok())
            {
                run.push(version, record);
            }
        }
        Ok(())
    }
}

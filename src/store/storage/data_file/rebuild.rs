//! Rebuilds a data file that may not even open, from what is left of it and from the peers. Called by
//! a start, which has no key index yet. Every function blocks, and fails on an I/O error.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use kelson_base::proto::{Record, Revision, Version};

use super::peer_records::{Compaction, RecordRun, Unfetched, WANTED_MAX, first_success, main_range, range_of};
use super::{DataFile, DataFiles, FileMeta, Salvaged, Writer};

/// Asks one peer for a range of revisions.
pub type RunSource<'a> = Box<dyn Fn(Range<Revision>) -> Result<RecordRun, Unfetched> + 'a>;

/// The replacement of a damaged file.
pub struct Rebuilt {
    /// The new files, which are not committed.
    pub files: Vec<Arc<DataFile>>,
    /// True if the file has lost even the list of some records, and the peer's compaction may
    /// have dropped other ones than this member's.
    pub needs_check: bool,
}

/// A file as a manifest describes it.
#[derive(Clone, Copy)]
pub struct NamedFile<'a> {
    /// The directory.
    pub dir: &'a Arc<DataFiles>,
    /// The description.
    pub meta: FileMeta,
    /// The bitmap of dead records.
    pub dead: &'a [u8],
}

impl NamedFile<'_> {
    /// Returns the revisions that the file may hold.
    pub fn range(self) -> Range<Revision> {
        main_range(self.meta.first_revision, self.meta.last_revision)
    }

    /// Opens the file, and verifies the parts from which a start builds the key index.
    pub fn open_loadable(self) -> io::Result<Arc<DataFile>> {
        let file = DataFile::open(self.dir, self.meta)?;
        file.entry_blocks().try_for_each(|(number, ..)| file.entries(number, None, self.dead).map(drop))?;
        file.set_dead(self.dead);
        Ok(file)
    }

    /// Adds the file's intact records to a peer's `run`.
    pub fn serve(self, run: &mut RecordRun) -> io::Result<()> {
        let Range { start: mut next, end } = self.range();
        if end <= run.range.start || next >= run.range.end {
            return Ok(());
        }
        DataFile::salvage(self.dir, self.meta, self.dead, &mut |found| {
            match found {
                Salvaged::Record(version, record) => {
                    run.push(&version, &record);
                    next = version.revision().successor();
                }
                Salvaged::Entry(version, _) => run.exclude(&range_of(&[version.revision()])),
                Salvaged::Unknown(first, last) => {
                    let lost = main_range(first, last);
                    run.exclude(&(lost.start.max(next)..lost.end));
                }
            }
            Ok(())
        })
    }

    /// Writes the live records within `bounds` to new files. `compaction` is the manifest's.
    /// Fails with [`Unfetched`] if no peer supplies a lost record.
    pub fn rebuild(
        self,
        bounds: Range<Revision>,
        compaction: Compaction,
        peers: &[RunSource<'_>],
    ) -> io::Result<Rebuilt> {
        let mut builder = Builder {
            writer: Writer::new(self.dir),
            peers,
            compaction,
            remaining: bounds,
            lost: Vec::new(),
            unknown: None,
            needs_check: false,
        };
        DataFile::salvage(self.dir, self.meta, self.dead, &mut |found| builder.add(found))?;
        builder.fetch_lost()?;
        builder.fetch_unknown(builder.remaining.end)?;
        let files = builder.writer.finish()?;
        // This checksum covers every block, so the result is the original.
        if let [file] = &files[..]
            && file.meta().checksum == self.meta.checksum
        {
            file.set_dead(self.dead);
            builder.needs_check = false;
        }
        Ok(Rebuilt { files, needs_check: builder.needs_check })
    }
}

/// Writes records in order, and fetches adjacent losses together. Invariant: at most one of `lost`
/// and `unknown` is not empty.
struct Builder<'a> {
    writer: Writer,
    peers: &'a [RunSource<'a>],
    compaction: Compaction,
    /// The revisions that may still be written.
    remaining: Range<Revision>,
    /// The next records, whose entries are intact.
    lost: Vec<Version>,
    /// The next revisions, of which nothing is left.
    unknown: Option<Range<Revision>>,
    needs_check: bool,
}

impl Builder<'_> {
    fn add(&mut self, found: Salvaged) -> io::Result<()> {
        debug_assert!(self.lost.is_empty() || self.unknown.is_none(), "one kind of loss is pending at a time");
        match found {
            // The replacement of the previous file has taken over a main revision that both shared.
            Salvaged::Record(version, _) | Salvaged::Entry(version, _) if version.revision() < self.remaining.start => {
            }
            Salvaged::Record(version, record) => {
                self.fetch_lost()?;
                self.fetch_unknown(version.revision())?;
                self.write(&[(version, record)])?;
            }
            Salvaged::Entry(version, _) => {
                self.fetch_unknown(version.revision())?;
                self.lost.push(version);
                if self.lost.len() >= WANTED_MAX {
                    self.fetch_lost()?;
                }
            }
            Salvaged::Unknown(first, last) => {
                self.fetch_lost()?;
                let range = main_range(first, last);
                self.unknown.get_or_insert(range.clone()).end = range.end;
            }
        }
        Ok(())
    }

    fn write(&mut self, records: &[(Version, Record)]) -> io::Result<()> {
        for (version, record) in records {
            self.writer.push(version.revision(), version.is_tombstone, record)?;
            self.remaining.start = version.revision().successor();
        }
        Ok(())
    }

    fn fetch_lost(&mut self) -> io::Result<()> {
        while !self.lost.is_empty() {
            let wanted: Vec<_> = self.lost.iter().map(Version::revision).collect();
            let verify = |version: &Version, _: &Record| match wanted.binary_search(&version.revision()) {
                Ok(pos) if self.lost[pos] == *version => Ok(()),
                _ => Err(Unfetched::Lacking),
            };
            let records = first_success(self.peers.iter().map(|ask| ask(range_of(&wanted))?.select(&wanted, verify)))?;
            self.lost.drain(..records.len());
            self.write(&records)?;
        }
        Ok(())
    }

    fn fetch_unknown(&mut self, before: Revision) -> io::Result<()> {
        let Some(unknown) = self.unknown.take() else { return Ok(()) };
        let mut range = unknown.start.max(self.remaining.start)..unknown.end.min(before);
        while !range.is_empty() {
            let (records, run) = first_success(self.peers.iter().map(|ask| {
                let run = ask(range.clone())?;
                if run.range.is_empty() { Err(Unfetched::Lacking) } else { Ok((run.records()?, run)) }
            }))?;
            self.needs_check |= !self.compaction.agrees_from(run.compaction, range.start.main);
            self.write(&records)?;
            range.start = run.range.end;
        }
        Ok(())
    }
}

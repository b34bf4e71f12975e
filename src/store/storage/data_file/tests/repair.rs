//! Tests of repairs with the records of peers, for an open file and for one that may not open.

use std::ops::Range;

use super::*;
use crate::storage::data_file::peer_records::{Compaction, Fetched, RecordRun, Unfetched, range_of};
use crate::storage::data_file::rebuild::{NamedFile, Rebuilt, RunSource};

const FIRST_RECORD_OFFSET: u64 = 10;

struct Member {
    disk: SimDisk,
    file: Arc<DataFile>,
    compact_revision: i64,
    /// The failures of the next requests, last first.
    failures: Mutex<Vec<Unfetched>>,
}

impl Member {
    fn new(options: &Options, records: &Records) -> Self {
        let disk = SimDisk::new();
        let file = write(&open(&disk, options), records).remove(0);
        Self { disk, file, compact_revision: 0, failures: Mutex::default() }
    }

    fn plain() -> Self {
        Self::new(&Options::default(), &sample())
    }

    fn with_first_record_corrupt(self) -> Self {
        self.disk.flip_bit(&self.file.path(), self.file.frames.start + FIRST_RECORD_OFFSET, 0).unwrap();
        self
    }

    fn with_first_record_compacted(self) -> Self {
        self.file.mark_dead(self.file.first_revision());
        Self { compact_revision: 3, ..self }
    }

    fn truncate(&self, len: u64) {
        self.disk.open(&self.file.path(), OpenMode::Write).unwrap().set_len(len).unwrap();
    }

    fn dir(&self) -> &Arc<DataFiles> {
        &self.file.frames.dir
    }

    fn ask(&self, range: Range<Revision>) -> Result<RecordRun, Unfetched> {
        let mut run = RecordRun {
            compaction: Compaction { revision: self.compact_revision, is_done: false },
            ..RecordRun::new(range)
        };
        self.file.serve(&mut run).unwrap();
        self.failures.lock().pop().map_or(Ok(run), Err)
    }

    fn rebuild(&self, peers: &[&Self]) -> io::Result<Rebuilt> {
        let sources: Vec<_> = peers.iter().map(|peer| Box::new(|range| peer.ask(range)) as RunSource<'_>).collect();
        let named = NamedFile { dir: self.dir(), meta: *self.file.meta(), dead: &[] };
        named.rebuild(named.range(), Compaction::default(), &sources)
    }

    fn rewrite(&self) -> io::Result<Records> {
        let mut writer = Writer::new(self.dir());
        self.file.copy_repaired(&mut writer)?;
        Ok(read(&writer.finish()?))
    }
}

impl RecordPeers for Member {
    fn fetch(&self, wanted: &[Revision]) -> Fetched {
        self.ask(range_of(wanted))?.select(wanted, |_, _| Ok(()))
    }
}

fn sample() -> Records {
    records(7, &[b'v'; 50])
}

#[test]
fn flips_and_truncations_anywhere_are_repaired_in_every_mode() {
    let peer = Arc::new(Member::new(&encrypted("b"), &sample()));
    for options in modes() {
        for offset in (0..Member::new(&options, &sample()).file.bytes()).step_by(7) {
            let member = Member::new(&options, &sample());
            member.dir().set_peers(peer.clone());
            match offset % 2 {
                0 => member.truncate(offset),
                _ => member.disk.flip_bit(&member.file.path(), offset, 0).unwrap(),
            }
            for (version, record) in sample() {
                assert_eq!(member.file.read(&version).unwrap(), record);
                assert_eq!(member.file.read_from(version.revision()).unwrap()[0], (version, record));
            }
            let versions =
                member.file.entry_blocks().flat_map(|(number, ..)| member.file.read_versions(number, &[]).unwrap());
            assert!(versions.eq(sample().into_iter().map(|(version, _)| version)));
            assert_eq!(member.rewrite().unwrap(), sample());
            assert_eq!(read(&member.rebuild(&[&peer]).unwrap().files), sample());
            assert_eq!(member.dir().corruption(), None);
        }
    }
}

#[test]
fn rebuild_passes_over_diverged_and_corrupt_peers() {
    let member = Member::plain().with_first_record_corrupt();
    let diverged = Member::new(&Options::default(), &records(7, &[b'w'; 50]));
    let corrupt = Member::plain().with_first_record_corrupt();
    let error = member.rebuild(&[&diverged, &corrupt]).err().unwrap();
    assert_eq!(Unfetched::of(&error), Some(Unfetched::Lacking));
    assert!(corrupt.file.is_damaged() && corrupt.dir().corruption().is_none());
    assert_eq!(read(&member.rebuild(&[&diverged, &corrupt, &Member::plain()]).unwrap().files), sample());
}

#[test]
fn lost_file_needs_a_check_only_if_the_peer_has_dropped_records() {
    let member = Member::plain();
    member.truncate(0);
    assert!(!member.rebuild(&[&Member { compact_revision: 3, ..Member::plain() }]).unwrap().needs_check);
    assert!(member.rebuild(&[&Member::plain().with_first_record_compacted()]).unwrap().needs_check);
}

#[test]
fn rewrite_waits_for_the_compaction_that_the_peers_have_run() {
    let member = Member::plain().with_first_record_corrupt();
    member.dir().set_peers(Arc::new(Member::plain().with_first_record_compacted()));
    assert_eq!(Unfetched::of(&member.rewrite().unwrap_err()), Some(Unfetched::Compacted));
    assert!(member.file.read(&sample()[0].0).is_err() && member.dir().corruption().is_none());
    assert_eq!(member.with_first_record_compacted().rewrite().unwrap(), sample()[1..]);
}

#[test]
fn unavailable_peer_fails_a_read_delays_an_apply_and_postpones_a_rewrite() {
    let member = Member::plain().with_first_record_corrupt();
    member.dir().set_peers(Arc::new(Member { failures: vec![Unfetched::Unavailable; 5].into(), ..Member::plain() }));
    assert_eq!(Unfetched::of(&member.rewrite().unwrap_err()), Some(Unfetched::Unavailable));
    let read = || member.file.read(&sample()[0].0);
    assert_eq!(Unfetched::of(&read().unwrap_err()), Some(Unfetched::Unavailable));
    assert_eq!(kelson_base::proto::must_read(read), sample()[0].1);
    assert_eq!(member.dir().corruption(), None);
}

#[test]
fn record_that_no_peer_has_stops_the_member() {
    let member = Member::plain().with_first_record_corrupt();
    member.dir().set_peers(Arc::new(Member::plain().with_first_record_corrupt()));
    assert!(member.rewrite().is_err_and(|error| is_data_loss(&error)));
    assert!(member.dir().corruption().is_some() && member.file.is_suspect().unwrap());
}

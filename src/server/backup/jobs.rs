//! The uploader's blocking jobs: open a timeline, upload segments, and upload a base backup.
//!
//! A new leader continues the timeline if its own log contains the last entry of the last segment.
//! If that entry differs or has been purged, the cluster was restored or was down for a long time,
//! and a new timeline starts. Two members that both believe they are the leader do no harm, because
//! applied entries are identical on all members.

use std::io;
use std::sync::Arc;

use kelson_base::config::{Backup, Config};
use kelson_store::storage::fs::compressed;
use kelson_store::storage::wal::{self, LogEntry};

use super::catalog::{BaseBackup, Catalog, Segment, Timeline};
use super::encrypted::{EncryptedStore, is_key_error};
use super::expiry::remove_expired;
use super::read::is_transient;
use super::receipt;
use super::segment::{self, Record};
use super::source::{BackupSource, CapturedBase, TimeMark, has_commands};
use super::store::BackupStore;
use super::volume::VolumeGuard;
use crate::raft::Node;

/// Payload size at which a segment is closed. The WAL is read in chunks of `READ_CHUNK_BYTES`.
const SEGMENT_BYTES: usize = 8 << 20;
const READ_CHUNK_BYTES: usize = 1 << 20;
/// Maximum number of unreadable segments at the end of a timeline that are uploaded again.
const UNREADABLE_SEGMENTS_MAX: usize = 16;
/// Limit on [`Progress::uploaded`]. The chain check finds further segments in the listing.
const UPLOADED_NAMES_MAX: usize = 1024;

/// State shared with the jobs on the blocking pool.
pub(super) struct UploadContext {
    pub source: BackupSource,
    pub node: Arc<Node>,
    pub store: EncryptedStore,
    pub options: Backup,
    compresses_segments: bool,
    compresses_bases: bool,
    volume: Option<VolumeGuard>,
}

/// A base backup that was stored and read back.
pub(super) struct UploadedBase {
    pub base: BaseBackup,
    /// Name of its receipt, in an object store.
    pub(crate) receipt: Option<String>,
    /// The result of the expiry that followed.
    pub expiry: io::Result<()>,
}

/// Upload position in the current timeline.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    pub timeline: String,
    /// Index of the next entry to upload.
    pub next_index: u64,
    /// Last known revision of the uploaded entries.
    pub revision: i64,
    /// Index from which the segments have no gap. A usable base backup must reach this index.
    pub(crate) contiguous_from: u64,
    /// The latest usable base backup.
    pub base: Option<BaseBackup>,
    /// Segments uploaded since the last chain check started.
    pub(crate) uploaded: Vec<String>,
    /// False until the first segment of a new timeline is uploaded.
    pub(crate) has_segments: bool,
    /// Number of segments after `base` that an earlier leader uploaded, and their total size.
    pub(crate) inherited_segments: u64,
    pub(crate) inherited_bytes: u64,
    /// A timeline with another cluster ID, which keeps restores from choosing this one.
    pub(crate) foreign_timeline: Option<String>,
    /// Failed attempts to upload the next segment.
    failures: u64,
}

impl Progress {
    /// Uploads the segment from `first` to `last` with `put`, and advances on success.
    ///
    /// Each attempt uses a new name. A corrupt upload is deleted, and an object store may execute
    /// that deletion after the retry.
    fn upload_segment(
        &mut self,
        [first, last]: [&LogEntry; 2],
        newest: &TimeMark,
        put: impl FnOnce(&str) -> io::Result<()>,
    ) -> io::Result<()> {
        // The offset stays below one second, the resolution of time marks.
        let unix_millis = newest.unix_millis + self.failures % 1000;
        let name = Segment::name(&self.timeline, unix_millis, newest.revision, first.index, last.index);
        let name = Segment::with_term(&name, last.term);
        put(&name).inspect_err(|_| self.failures += 1)?;
        self.has_segments = true;
        if self.uploaded.len() < UPLOADED_NAMES_MAX {
            self.uploaded.push(name);
        }
        (self.next_index, self.revision, self.failures) = (last.index + 1, newest.revision, 0);
        Ok(())
    }
}

impl UploadContext {
    /// Creates a context that encrypts with the member's keys.
    pub(crate) fn new(node: Arc<Node>, store: Arc<dyn BackupStore>, config: &Config) -> Self {
        let has_key = config.encryption.key_file.is_some() || !config.encryption.kms.is_empty();
        let may_compress = !has_key || config.compresses_encrypted;
        Self {
            source: BackupSource::new(node.storage().clone()),
            store: EncryptedStore::new(store, node.storage().wal.cipher().cloned()),
            node,
            options: config.backup.clone(),
            compresses_segments: may_compress,
            compresses_bases: may_compress && config.backup.compresses_bases,
            volume: VolumeGuard::new(config),
        }
    }

    /// Fails if the backup volume is not mounted.
    pub(crate) fn check_volume(&self) -> io::Result<()> {
        self.volume.as_ref().map_or(Ok(()), |volume| volume.check(self.node.storage().snapshots.dir()))
    }

    /// Resumes the cluster's newest timeline or starts a new one. Returns `None` while there is
    /// nothing to back up, or while this member still applies the previous leader's entries.
    pub(crate) fn open_timeline(&self) -> io::Result<Option<Progress>> {
        let (now, status) = (self.source.time_mark(), self.node.status());
        if now.index == 0 || self.source.applied_term() < status.term {
            return Ok(None);
        }
        self.check_volume()?;
        let catalog = Catalog::read(&self.store)?;
        let foreign_timeline = catalog.foreign_timeline(status.cluster_id);
        if let Some(timeline) = catalog.newest(status.cluster_id)
            && let Some(progress) = self.resume(timeline)?
        {
            self.store.sweep(&progress.timeline)?;
            return Ok(Some(Progress { foreign_timeline, ..progress }));
        }
        let timeline = catalog.next_timeline_name(status.cluster_id, now.unix_millis);
        tracing::info!(timeline, revision = now.revision, "backup: starting a new timeline");
        // Start at the last entry with commands, by which the next leader recognizes the timeline.
        let (next_index, revision) = (now.index.max(self.node.storage().wal.first_index()), now.revision);
        Ok(Some(Progress {
            timeline,
            next_index,
            revision,
            contiguous_from: next_index,
            foreign_timeline,
            ..Progress::default()
        }))
    }

    /// Returns the position at which to continue `timeline`, if it holds this member's history.
    pub(crate) fn resume(&self, timeline: &Timeline) -> io::Result<Option<Progress>> {
        let corrupt = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
        let is_loss = |error: &io::Error| {
            !is_key_error(error) && matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::NotFound)
        };
        // In a directory, the same errors may come from a bad block, which no retry fixes.
        let is_outage = |error: &io::Error| self.store.is_metered() && is_transient(error) && !is_key_error(error);
        for last in timeline.segments.iter().rev().take(UNREADABLE_SEGMENTS_MAX) {
            let read = self.store.get(&last.name).and_then(|bytes| segment::decode(bytes).map_err(corrupt));
            let next_index = match read {
                Ok(records) if self.log_matches_records(&records) => last.last + 1,
                Err(error) if is_outage(&error) => return Err(error),
                // A retired key or an archived segment must not stop the backups for good. Nothing
                // shows that the segment is intact, so its entries are uploaded again.
                Err(error) if !is_loss(&error) && self.log_matches_name(last) => {
                    last.first.max(self.node.storage().wal.first_index())
                }
                Err(error) if last.term().is_none() || self.log_matches_name(last) => {
                    tracing::warn!(name = last.name, %error, "backup: unreadable segment; uploading its entries again");
                    continue;
                }
                Ok(_) | Err(_) => return Ok(None),
            };
            let contiguous_from = timeline.contiguous_from();
            let base = timeline.bases.last().filter(|base| base.index + 1 >= contiguous_from);
            let inherited =
                timeline.segments.iter().filter(|segment| base.is_some_and(|base| segment.last > base.index));
            return Ok(Some(Progress {
                timeline: timeline.name.clone(),
                next_index,
                revision: last.revision,
                contiguous_from,
                base: base.cloned(),
                has_segments: true,
                inherited_segments: inherited.clone().count() as u64,
                inherited_bytes: inherited.map(|segment| segment.bytes).sum(),
                ..Progress::default()
            }));
        }
        Ok(None)
    }

    /// Returns true if this member's log contains the segment's last entry with commands.
    fn log_matches_records(&self, records: &[Record]) -> bool {
        let last = records.iter().rev().find_map(|record| match record {
            Record::Entry(entry) if has_commands(entry) => Some(entry),
            Record::Entry(_) | Record::TimeMark(_) => None,
        });
        // A purged or unreadable entry counts as a mismatch.
        let read_local = |last: &LogEntry| self.source.applied_entries(last.index, last.index, 1).unwrap_or_default();
        last.is_some_and(|last| read_local(last).first() == Some(last))
    }

    /// Like [`Self::log_matches_records`], for a segment that cannot be decrypted. Index and term
    /// identify an entry, and a restored cluster uses different terms.
    fn log_matches_name(&self, segment: &Segment) -> bool {
        let own = self.source.applied_entries(segment.last, segment.last, 1).unwrap_or_default();
        own.first().is_some_and(|own| Some(own.term) == segment.term())
    }

    /// Uploads all entries up to the last time mark. Stops early if this member loses leadership,
    /// unless the upload `is_final`, because there may be no successor.
    pub(crate) fn upload_segments(
        &self,
        progress: &mut Progress,
        marks: &[TimeMark],
        is_final: bool,
    ) -> io::Result<()> {
        self.check_volume()?;
        let last = marks.last().map_or(0, |mark| mark.index);
        while progress.next_index <= last && (is_final || self.node.is_leader()) {
            let entries = match self.read_segment_entries(progress.next_index, last) {
                Ok(entries) => entries,
                Err(wal::Error::Purged { first }) => {
                    tracing::warn!(
                        from = progress.next_index,
                        to = first - 1,
                        "backup: log entries were purged before they were uploaded; writing a new base backup"
                    );
                    self.node.meter().metrics.backup.gaps.inc();
                    (progress.next_index, progress.contiguous_from, progress.base) = (first, first, None);
                    continue;
                }
                Err(error) => return Err(io::Error::other(error)),
            };
            let (Some(first), Some(last)) = (entries.first().cloned(), entries.last().cloned()) else {
                return Ok(());
            };
            let (records, newest) = interleave_marks(entries, marks, progress.revision);
            let content = if self.compresses_segments {
                segment::encode_compressed(&records)?
            } else {
                segment::encode(&records)
            };
            progress.upload_segment([&first, &last], &newest, |name| self.store.put(name, &content))?;
        }
        Ok(())
    }

    /// Reads the entries for one segment.
    fn read_segment_entries(&self, first: u64, last: u64) -> Result<Vec<LogEntry>, wal::Error> {
        let mut entries: Vec<LogEntry> = Vec::new();
        let (mut next, mut bytes) = (first, 0);
        while next <= last && bytes < SEGMENT_BYTES {
            let more = match self.source.applied_entries(next, last, READ_CHUNK_BYTES) {
                // The entries read so far are still valid.
                Err(wal::Error::Purged { .. }) if !entries.is_empty() => break,
                more => more?,
            };
            let Some(end) = more.last() else { break };
            next = end.index + 1;
            bytes += more.iter().map(|entry| entry.payload.len()).sum::<usize>();
            entries.extend(more);
        }
        // End on an entry with commands, so that the next leader can recognize the timeline.
        if let Some(end) = entries.iter().rposition(has_commands) {
            entries.truncate(end + 1);
        }
        Ok(entries)
    }

    /// Writes, verifies and commits a base backup, then removes expired objects.
    pub(crate) fn upload_base(&self, timeline: &str) -> io::Result<UploadedBase> {
        self.check_volume()?;
        let CapturedBase { index, mark, bytes, mut content } = self.source.capture_base()?;
        let TimeMark { revision, unix_millis, .. } = mark;
        let name = BaseBackup::name(timeline, unix_millis, revision, index);
        let key = receipt::current_key(&self.store);
        let bytes = match self.compresses_bases {
            true => self.store.put_stream(&name, bytes, &mut compressed::encode_stream(&mut content))?,
            false => self.store.put_stream(&name, bytes, &mut content)?,
        };
        drop(content);
        // After a failure here, the chain check writes the receipt or reports the error.
        let receipt = receipt::name(&self.store, &name).unwrap_or_default();
        if let Some(receipt) = &receipt {
            receipt::write(&self.store, receipt, &key);
        }
        let base = BaseBackup { name, bytes, index, revision, unix_millis };
        Ok(UploadedBase { base, receipt, expiry: self.expire(timeline) })
    }

    /// Removes the objects that are past their retention period.
    pub(crate) fn expire(&self, timeline: &str) -> io::Result<()> {
        remove_expired(&self.store, timeline, &self.options, self.node.meter().clock.unix_millis())
    }
}

/// Interleaves time marks with `entries`, and returns the records and a mark for the last entry. If
/// that entry has no mark of its own, it gets the time of the next mark and the revision of the
/// previous mark.
fn interleave_marks(entries: Vec<LogEntry>, marks: &[TimeMark], revision: i64) -> (Vec<Record>, TimeMark) {
    let mut newest = TimeMark { revision, ..TimeMark::default() };
    let mut records = Vec::with_capacity(entries.len() + 1);
    let mut marks = marks.iter().peekable();
    for entry in entries {
        let index = entry.index;
        records.push(Record::Entry(entry));
        while marks.next_if(|mark| mark.index < index).is_some() {}
        if let Some(mark) = marks.next_if(|mark| mark.index == index) {
            records.push(Record::TimeMark(*mark));
            newest = *mark;
        } else {
            newest.index = index;
        }
    }
    if !matches!(records.last(), Some(Record::TimeMark(_)))
        && let Some(next) = marks.peek()
    {
        newest.unix_millis = next.unix_millis;
        records.push(Record::TimeMark(TimeMark { revision: 0, ..newest }));
    }
    (records, newest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_ending_between_marks_gets_time_of_next_mark() {
        let entry = |index| LogEntry { index, term: 1, kind: 1, payload: "x".into() };
        let mark = |index, revision, unix_millis| TimeMark { index, revision, unix_millis };
        let marks = [mark(2, 20, 200), mark(4, 40, 400), mark(9, 90, 900)];
        let (records, newest) = interleave_marks(vec![entry(3), entry(4), entry(5)], &marks, 20);
        assert_eq!(newest, mark(5, 40, 900));
        let expected = [
            Record::Entry(entry(3)),
            Record::Entry(entry(4)),
            Record::TimeMark(mark(4, 40, 400)),
            Record::Entry(entry(5)),
            Record::TimeMark(mark(5, 0, 900)),
        ];
        assert_eq!(records, expected);
        let (_, newest) = interleave_marks(vec![entry(3)], &marks, 20);
        assert_eq!(newest, mark(3, 20, 400), "no mark within the segment");
    }

    /// The delayed deletion of a failed upload must not remove the retry.
    #[test]
    fn retry_uses_new_object_name() {
        let (timeline, mut names) = ("timeline".to_owned(), std::collections::BTreeSet::new());
        let mut progress = Progress { timeline, next_index: 3, revision: 20, ..Progress::default() };
        let entry = |index| LogEntry { index, term: 1, kind: 1, payload: "x".into() };
        let newest = TimeMark { index: 5, revision: 40, unix_millis: 400 };
        for is_last in [false, false, true] {
            let result = progress.upload_segment([&entry(3), &entry(5)], &newest, |name| {
                names.insert(name.to_owned());
                if is_last { Ok(()) } else { Err(io::ErrorKind::TimedOut.into()) }
            });
            assert_eq!(result.is_ok(), is_last);
        }
        assert_eq!((names.len(), progress.next_index, progress.revision), (3, 6, 40));
    }
}

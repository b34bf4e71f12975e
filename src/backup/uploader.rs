//! Backup uploader: a background task that, while this member is the leader, uploads a periodic
//! base backup and, every few seconds, the newly applied log entries.
//!
//! A new leader continues the timeline if its own log contains the last entry of the last segment.
//! If that entry differs or has been purged, the cluster was restored or was down for a long time,
//! and a new timeline starts. Two members that both believe they are the leader do no harm, because
//! applied entries are identical on all members.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::BackupStatus;
use super::catalog::{BaseBackup, Catalog, Segment};
use super::encrypted::is_missing_key;
use super::segment::{self, Record};
use super::source::BackupSource;
use super::store::BackupStore;
use crate::backup::source::{TimeMark, has_commands};
use crate::base::blocking;
use crate::base::task::Task;
use crate::config::Backup;
use crate::raft::Node;
use crate::storage::etcd_snapshot::SnapshotReader;
use crate::storage::wal::{self, LogEntry};

/// Interval between time marks, which is the resolution of a restore by time.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Payload size at which a segment is closed. The WAL is read in chunks of `READ_CHUNK_BYTES`.
const SEGMENT_BYTES: usize = 8 << 20;
const READ_CHUNK_BYTES: usize = 1 << 20;
/// Maximum number of time marks waiting for upload. At the limit, every second mark is dropped.
const TIME_MARKS_MAX: usize = 4096;
/// Initial retry delay. Doubles with each failure, up to `RETRY_INTERVAL_MAX`.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// Maximum number of corrupt segments at the end of a timeline that are uploaded again.
const CORRUPT_SEGMENTS_MAX: usize = 16;

/// State shared with the jobs on the blocking pool.
struct UploadContext {
    source: BackupSource,
    node: Arc<Node>,
    store: Arc<dyn BackupStore>,
    options: Backup,
}

/// Upload position in the current timeline.
#[derive(Clone, Debug)]
struct Progress {
    timeline: String,
    /// Index of the next entry to upload.
    next_index: u64,
    /// Last known revision of the uploaded entries.
    revision: i64,
    /// Index from which the segments have no gap. A usable base backup must reach this index.
    contiguous_from: u64,
    /// The latest usable base backup.
    base: Option<BaseBackup>,
    /// Failed attempts to upload the next segment.
    failures: u64,
}

impl Progress {
    /// Uploads the segment from `first` to `last` with `put`, and advances on success.
    ///
    /// Each attempt uses a new name. The leftovers of a failed attempt are deleted, and an object
    /// store may execute that deletion after the retry.
    fn upload_segment(
        &mut self,
        [first, last]: [&LogEntry; 2],
        newest: &TimeMark,
        put: impl FnOnce(&str) -> io::Result<()>,
    ) -> io::Result<()> {
        // The offset stays below one second, the resolution of time marks.
        let unix_millis = newest.unix_millis + self.failures % 1000;
        let name = Segment::name(&self.timeline, unix_millis, newest.revision, first.index, last.index);
        put(&Segment::with_term(&name, last.term)).inspect_err(|_| self.failures += 1)?;
        (self.next_index, self.revision, self.failures) = (last.index + 1, newest.revision, 0);
        Ok(())
    }
}

/// Exponential backoff for a failing upload.
#[derive(Default)]
struct Backoff {
    failures: u32,
    not_before: Duration,
}

/// Runs the uploader until the future is dropped.
pub async fn run(
    node: Arc<Node>,
    store: Arc<dyn BackupStore>,
    options: Backup,
    status: Arc<BackupStatus>,
) -> Infallible {
    let context = Arc::new(UploadContext { source: BackupSource::new(node.storage().clone()), node, store, options });
    let interval = context.tick_interval();
    let mut uploader = Uploader::new(context.clone(), status.clone());
    loop {
        tokio::time::sleep(context.node.meter().clock.until_next(interval)).await;
        if context.node.is_leader() {
            uploader.tick().await;
        } else if uploader.progress.is_some() || uploader.segment_backoff.failures + uploader.base_backoff.failures > 0
        {
            uploader = Uploader::new(context.clone(), status.clone());
        }
    }
}

struct Uploader {
    context: Arc<UploadContext>,
    status: Arc<BackupStatus>,
    progress: Option<Progress>,
    /// Time marks since the last segment, oldest first.
    marks: Vec<TimeMark>,
    /// Time of the next segment upload.
    next_upload_at: Duration,
    segment_backoff: Backoff,
    base_backoff: Backoff,
    /// The base backup in progress.
    base_task: Option<Task<io::Result<BaseBackup>>>,
}

impl Uploader {
    /// Creates an uploader that has not read the catalog yet, and resets the backup status and
    /// metrics.
    fn new(context: Arc<UploadContext>, status: Arc<BackupStatus>) -> Self {
        status.reset();
        context.node.meter().metrics.backup.reset();
        Self {
            context,
            status,
            progress: None,
            marks: Vec::new(),
            next_upload_at: Duration::ZERO,
            segment_backoff: Backoff::default(),
            base_backoff: Backoff::default(),
            base_task: None,
        }
    }

    fn now(&self) -> Duration {
        self.context.node.meter().clock.now()
    }

    async fn tick(&mut self) {
        let now = self.now();
        if self.progress.is_none() && now >= self.segment_backoff.not_before {
            let context = self.context.clone();
            let opened = blocking::spawn(move || context.open_timeline())
                .await
                .unwrap_or_else(|error| Err(io::Error::other(error)));
            match opened {
                Ok(progress) => {
                    self.progress = progress;
                    self.on_segment_success();
                }
                Err(error) => self.on_segment_failure(&error),
            }
        }
        self.record_time_mark().await;
        if now >= self.next_upload_at.max(self.segment_backoff.not_before) {
            self.upload_segments().await;
        }
        self.drive_base_backup().await;
        self.publish_status();
    }

    async fn record_time_mark(&mut self) {
        let Some(progress) = &self.progress else { return };
        let marked_index = self.marks.last().map_or(progress.next_index.saturating_sub(1), |mark| mark.index);
        if self.context.source.applied_index() <= marked_index {
            return;
        }
        let source = self.context.source.clone();
        let Ok(mark) = blocking::spawn(move || source.time_mark()).await else { return };
        if mark.index <= marked_index {
            return;
        }
        if self.marks.len() >= TIME_MARKS_MAX {
            let mut is_kept = true;
            self.marks.retain(|_| {
                is_kept = !is_kept;
                is_kept
            });
        }
        self.marks.push(mark);
    }

    async fn upload_segments(&mut self) {
        let Some(mut progress) = self.progress.clone() else { return };
        self.next_upload_at = self.now() + self.context.options.log_interval;
        if self.marks.is_empty() {
            return;
        }
        let (context, marks) = (self.context.clone(), self.marks.clone());
        let mut upload = blocking::spawn(move || {
            let result = context.upload_segments(&mut progress, &marks);
            (progress, result)
        });
        // An upload can take minutes. Keep recording time marks for the writes in that period.
        let result = loop {
            let next = self.context.node.meter().clock.until_next(self.context.tick_interval());
            tokio::select! {
                result = &mut upload => break result,
                () = tokio::time::sleep(next) => self.record_time_mark().await,
            }
        };
        let Ok((progress, result)) = result else { return };
        self.marks.retain(|mark| mark.index >= progress.next_index);
        self.progress = Some(progress);
        match result {
            Ok(()) => self.on_segment_success(),
            Err(error) => self.on_segment_failure(&error),
        }
    }

    fn on_segment_success(&mut self) {
        if self.segment_backoff.record_success() {
            tracing::info!("backup: log uploads have recovered");
        }
    }

    fn on_segment_failure(&mut self, error: &io::Error) {
        let now = self.now();
        if self.segment_backoff.record_failure(now) {
            tracing::warn!(%error, "backup: failed to upload log entries; retrying");
        }
        self.context.node.meter().metrics.backup.failures.inc();
        self.status.set_error(Some(error.to_string()));
    }

    async fn drive_base_backup(&mut self) {
        if self.base_task.as_ref().is_some_and(Task::is_finished)
            && let Some(base) = self.base_task.take()
        {
            match base.await.unwrap_or_else(|error| Err(io::Error::other(error))) {
                Ok(base) => {
                    if self.base_backoff.record_success() {
                        tracing::info!("backup: base backups have recovered");
                    }
                    tracing::info!(name = base.name, bytes = base.bytes, revision = base.revision, "backup written");
                    if let Some(progress) = &mut self.progress
                        && base.index + 1 >= progress.contiguous_from
                    {
                        progress.base = Some(base);
                    }
                }
                Err(error) => {
                    let now = self.now();
                    if self.base_backoff.record_failure(now) {
                        tracing::warn!(%error, "backup: failed to write a base backup; retrying");
                    }
                    self.context.node.meter().metrics.backup.failures.inc();
                    self.status.set_error(Some(error.to_string()));
                }
            }
        }
        let Some(progress) = self.progress.as_ref().filter(|_| self.base_task.is_none()) else { return };
        let clock = &self.context.node.meter().clock;
        let interval_millis = u64::try_from(self.context.options.interval.as_millis()).unwrap_or(u64::MAX);
        // `last` may be in the future if the clock was set back.
        let is_due = |last: &BaseBackup| clock.unix_millis().abs_diff(last.unix_millis) >= interval_millis;
        if progress.base.as_ref().is_none_or(is_due) && clock.now() >= self.base_backoff.not_before {
            let (context, timeline) = (self.context.clone(), progress.timeline.clone());
            self.base_task = Some(blocking::spawn(move || context.upload_base(&timeline)));
        }
    }

    /// Updates the backup metrics and the status shown by the HTTP endpoints.
    fn publish_status(&self) {
        let Some(progress) = &self.progress else { return };
        let (metrics, now) = (&self.context.node.meter().metrics.backup, self.context.node.meter().clock.unix_millis());
        let seconds = |millis: u64| i64::try_from(millis / 1000).unwrap_or(i64::MAX);
        let base_unix_millis = progress.base.as_ref().map(|base| base.unix_millis);
        metrics.snapshot_time.set(base_unix_millis.map_or(0, seconds));
        metrics.backed_up_revision.set(progress.revision);
        if self.marks.is_empty() {
            metrics.backed_up_time.set(seconds(now));
        }
        self.status.set_base(base_unix_millis);
        if self.segment_backoff.failures + self.base_backoff.failures == 0 {
            self.status.set_error(None);
        }
    }
}

impl Backoff {
    /// Records a failure. Returns true if it is the first in a row.
    fn record_failure(&mut self, now: Duration) -> bool {
        self.not_before = now + RETRY_INTERVAL_MAX.min(RETRY_INTERVAL * 2_u32.saturating_pow(self.failures));
        self.failures = self.failures.saturating_add(1);
        self.failures == 1
    }

    /// Resets the backoff. Returns true if the previous attempt failed.
    fn record_success(&mut self) -> bool {
        std::mem::take(self).failures > 0
    }
}

impl UploadContext {
    fn tick_interval(&self) -> Duration {
        TICK_INTERVAL.min(self.options.log_interval)
    }

    /// Resumes the cluster's newest timeline or starts a new one. Returns `None` while there is
    /// nothing to back up.
    fn open_timeline(&self) -> io::Result<Option<Progress>> {
        let now = self.source.time_mark();
        if now.index == 0 {
            return Ok(None);
        }
        let cluster_id = self.node.status().cluster_id;
        let catalog = Catalog::read(&*self.store)?;
        if let Some(timeline) = catalog.newest(cluster_id) {
            for last in timeline.segments.iter().rev().take(CORRUPT_SEGMENTS_MAX) {
                let fetched = self.store.get(&last.name);
                let lacks_key = fetched.as_ref().is_err_and(is_missing_key);
                let matches = match fetched {
                    // The previous leader uses a different encryption key.
                    Err(_) if lacks_key => Ok(self.log_matches_name(last)),
                    // The segment is encrypted and corrupt.
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(error.to_string()),
                    segment => segment::decode(segment?).map(|records| self.log_matches_records(&records)),
                };
                match matches {
                    Ok(true) => {
                        self.store.sweep(&timeline.name)?;
                        let contiguous_from = timeline.contiguous_from();
                        let base = timeline.bases.iter().rfind(|base| base.index + 1 >= contiguous_from);
                        // Force a new base backup, so that this member's key alone suffices for a
                        // restore.
                        let base = base.filter(|_| !lacks_key);
                        return Ok(Some(Progress {
                            timeline: timeline.name.clone(),
                            next_index: last.last + 1,
                            revision: last.revision,
                            contiguous_from,
                            base: base.cloned(),
                            failures: 0,
                        }));
                    }
                    Ok(false) => break,
                    Err(reason) => {
                        tracing::warn!(
                            name = last.name,
                            reason,
                            "backup: unreadable segment; uploading its entries again"
                        )
                    }
                }
            }
        }
        let timeline = catalog.next_timeline_name(cluster_id, now.unix_millis);
        tracing::info!(timeline, revision = now.revision, "backup: starting a new timeline");
        // Start at the last entry with commands, by which the next leader recognizes the timeline.
        let next_index = now.index.max(self.node.storage().wal.first_index());
        Ok(Some(Progress {
            timeline,
            next_index,
            revision: now.revision,
            contiguous_from: next_index,
            base: None,
            failures: 0,
        }))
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

    /// Uploads all entries up to the last time mark. Stops early if this member loses leadership.
    fn upload_segments(&self, progress: &mut Progress, marks: &[TimeMark]) -> io::Result<()> {
        if let Some(base) = &progress.base
            && !self.store.exists(&base.name)?
        {
            // The store was emptied, or a disk was mounted over the directory.
            tracing::warn!(name = base.name, "backup: the latest base backup is missing; writing a new one");
            progress.base = None;
        }
        let last = marks.last().map_or(0, |mark| mark.index);
        while progress.next_index <= last && self.node.is_leader() {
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
            progress
                .upload_segment([&first, &last], &newest, |name| self.store.put(name, &segment::encode(&records)))?;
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
    fn upload_base(&self, timeline: &str) -> io::Result<BaseBackup> {
        let sizes = self.node.store().sizes();
        // Use a unique staging name: a base backup from this member's previous term may still be
        // running.
        let start_millis = self.node.meter().clock.unix_millis();
        let staging_name = format!("{timeline}/base-{:x}-{start_millis}", self.node.status().member_id);
        let file = self.store.stage(&staging_name, sizes.live_bytes + sizes.history_bytes)?;
        let disk = self.store.disk();
        let (index, mark) = self.source.write_base_backup(&disk, &file.path)?;
        SnapshotReader::open_on(&*disk, &file.path)?.verify_hash()?;
        let bytes = std::fs::metadata(&file.path)?.len();
        let TimeMark { revision, unix_millis, .. } = mark;
        let name = BaseBackup::name(timeline, unix_millis, revision, index);
        self.store.commit(&name, file)?;
        if let Err(error) = self.remove_expired(timeline) {
            tracing::warn!(%error, "backup: failed to remove expired objects; retrying after the next base backup");
        }
        Ok(BaseBackup { name, bytes, index, revision, unix_millis })
    }

    fn remove_expired(&self, timeline: &str) -> io::Result<()> {
        let cluster_id = self.node.status().cluster_id;
        let catalog = Catalog::read(&*self.store)?;
        let [retention, interval] = [self.options.retention, self.options.interval].map(|time| time.as_millis());
        let min_bases = usize::try_from(retention / interval.max(1)).unwrap_or(usize::MAX);
        let now = catalog.retention_now(timeline, self.node.meter().clock.unix_millis());
        let since = now.saturating_sub(u64::try_from(retention).unwrap_or(u64::MAX));
        let since = since.min(catalog.nth_newest_base_time(cluster_id, min_bases));
        catalog.expired_objects(timeline, since).into_iter().try_for_each(|name| self.store.remove(name))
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
        let mut progress =
            Progress { timeline, next_index: 3, revision: 20, contiguous_from: 3, base: None, failures: 0 };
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

    #[test]
    fn backoff_doubles_and_reports_only_first_failure() {
        let mut backoff = Backoff::default();
        let mut delays = Vec::new();
        for number in 0..9 {
            assert_eq!(backoff.record_failure(Duration::ZERO), number == 0);
            delays.push(backoff.not_before.as_secs());
        }
        assert_eq!(delays, [5, 10, 20, 40, 80, 160, 300, 300, 300]);
        assert!(backoff.record_success() && !backoff.record_success());
    }
}

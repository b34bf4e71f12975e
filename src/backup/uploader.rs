//! Backup uploader: a background task that, while this member is the leader, uploads a periodic
//! base backup and, every few seconds, the newly applied log entries.
//!
//! It also checks the [chain](super::chain) that a restore of the newest state would read, and
//! reports the result as the health of the backups. The one repair for a broken chain or a changed
//! key is a new base backup.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::catalog::BaseBackup;
use super::chain::{Chain, ChainChecker};
use super::jobs::{Progress, UploadContext};
use super::marks::TimeMarks;
use super::source::{BackupSource, TimeMark};
use super::store::BackupStore;
use super::{BackupStatus, EncryptedStore, timestamp};
use crate::base::blocking;
use crate::base::task::Task;
use crate::config::Backup;
use crate::persist::wal_readers::WalReader;
use crate::raft::Node;

/// Interval between time marks, which is the resolution of a restore by time.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Initial retry delay. Doubles with each failure, up to `RETRY_INTERVAL_MAX`.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// Pause between chain checks: two log intervals within these bounds, plus a time for each listed
/// object, because object stores bill for listings.
const CHECK_PAUSE_MIN: Duration = Duration::from_secs(1);
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(60);
const CHECK_PAUSE_PER_OBJECT: Duration = Duration::from_millis(5);
/// Delay of an upload or a check after which the backups count as failing.
const DELAY_MAX: Duration = Duration::from_secs(30);
/// A check may have to read the base backup, and is allowed the time for that at this rate.
const READ_BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Entries are uploaded ahead of the log interval once they take 1/N of the WAL that the disk affords.
const EARLY_UPLOAD_DIVISOR: u64 = 4;

/// Exponential backoff for a failing upload.
#[derive(Default)]
struct Backoff {
    failures: u32,
    not_before: Duration,
}

/// Runs the uploader until the future is dropped. It encrypts with the member's keys.
pub async fn run(
    node: Arc<Node>,
    store: Arc<dyn BackupStore>,
    options: Backup,
    status: Arc<BackupStatus>,
) -> Infallible {
    let store = EncryptedStore::new(store, node.storage().wal.cipher().cloned());
    let context = Arc::new(UploadContext { source: BackupSource::new(node.storage().clone()), node, store, options });
    let (mut uploader, mut was_leader) = (Uploader::new(context.clone(), status.clone()), false);
    loop {
        context.sleep_until_tick().await;
        uploader.marks.record(&context.source).await;
        let is_leader = context.node.is_leader();
        if std::mem::replace(&mut was_leader, is_leader) != is_leader {
            uploader.reset();
            status.reset();
            context.node.meter().metrics.backup.reset();
        }
        if is_leader {
            uploader.tick().await;
        }
        uploader.report_position();
    }
}

struct Uploader {
    context: Arc<UploadContext>,
    status: Arc<BackupStatus>,
    progress: Option<Progress>,
    marks: TimeMarks,
    /// Time of the next segment upload.
    next_upload_at: Duration,
    segment_backoff: Backoff,
    base_backoff: Backoff,
    /// Slows the repairs in a store that keeps losing objects.
    repair_backoff: Backoff,
    /// The error of the last failed upload.
    upload_error: String,
    /// The base backup in progress, with the ID of its data key.
    base_task: Option<(u64, Task<io::Result<BaseBackup>>)>,
    /// ID of the data key at the last tick.
    key_id: u64,
    checks: Checks,
}

/// The state of the chain checks.
#[derive(Default)]
struct Checks {
    /// Moves into `task` while that runs.
    checker: ChainChecker,
    /// The check in progress, with the name of its base backup.
    task: Option<(String, Task<CheckResult>)>,
    /// Time at which the last check started or, if it is over, ended.
    last_at: Duration,
    pause: Duration,
    /// False while the chain is a previous leader's, and has not been read yet.
    is_verified: bool,
    /// True if the last check was the first to find the chain broken.
    is_suspect: bool,
    /// The reason for which a new base backup is needed.
    breakage: Option<String>,
    /// A problem that is no reason for a new base backup.
    obstacle: Option<String>,
}

struct CheckResult {
    checker: ChainChecker,
    verdict: io::Result<Verdict>,
    key_error: Option<String>,
}

enum Verdict {
    /// The chain is intact, in a store with this many objects.
    Intact(usize),
    Broken(String),
    /// A former leader has started a newer timeline, which restores prefer.
    Superseded,
}

impl Uploader {
    /// Creates an uploader that has not read the catalog yet.
    fn new(context: Arc<UploadContext>, status: Arc<BackupStatus>) -> Self {
        Self {
            key_id: context.store.key_id(),
            context,
            status,
            progress: None,
            marks: TimeMarks::default(),
            next_upload_at: Duration::ZERO,
            segment_backoff: Backoff::default(),
            base_backoff: Backoff::default(),
            repair_backoff: Backoff::default(),
            upload_error: String::new(),
            base_task: None,
            checks: Checks::default(),
        }
    }

    fn now(&self) -> Duration {
        self.context.node.meter().clock.now()
    }

    async fn tick(&mut self) {
        let now = self.now();
        self.publish_status();
        if self.progress.is_none() && now >= self.segment_backoff.not_before {
            let context = self.context.clone();
            let opened = self.wait_for(blocking::spawn(move || context.open_timeline())).await.flatten();
            match opened {
                Ok(progress) => {
                    self.progress = progress;
                    self.marks.record(&self.context.source).await;
                    self.on_segment_success();
                }
                Err(error) => self.on_segment_failure(&error),
            }
        }
        if now >= self.segment_backoff.not_before && (now >= self.next_upload_at || self.is_wal_short_of_space()) {
            self.upload_segments().await;
        }
        self.follow_key_rotation();
        self.drive_check().await;
        self.drive_base_backup().await;
        self.publish_status();
    }

    fn is_wal_short_of_space(&self) -> bool {
        let storage = self.context.node.storage();
        self.progress.as_ref().is_some_and(|progress| {
            let pending_bytes = storage.wal.bytes_after(progress.next_index.saturating_sub(1));
            pending_bytes > storage.affordable_wal_bytes() / EARLY_UPLOAD_DIVISOR
        })
    }

    /// Protects the entries that await their upload from a purge, unless uploads are failing.
    fn report_position(&self) {
        let readers = &self.context.node.storage().wal_readers;
        match self.progress.as_ref().filter(|_| self.segment_backoff.failures == 0) {
            Some(progress) => readers.report(WalReader::Backup, progress.next_index.saturating_sub(1), self.now()),
            None => readers.remove(WalReader::Backup),
        }
    }

    /// Returns the time marks of the entries that await their upload, oldest first.
    fn pending_marks(&self) -> &[TimeMark] {
        self.marks.since(self.progress.as_ref().map_or(u64::MAX, |progress| progress.next_index))
    }

    /// Waits for a job, which can take minutes, and meanwhile keeps the marks and the status current.
    async fn wait_for<T: Send + 'static>(&mut self, mut job: Task<T>) -> io::Result<T> {
        loop {
            tokio::select! {
                result = &mut job => return result.map_err(io::Error::other),
                () = self.context.sleep_until_tick() => {
                    self.marks.record(&self.context.source).await;
                    self.publish_status();
                }
            }
        }
    }

    /// Drops everything that was learned about the store.
    fn reset(&mut self) {
        *self = Self { marks: std::mem::take(&mut self.marks), ..Self::new(self.context.clone(), self.status.clone()) };
    }

    async fn upload_segments(&mut self) {
        let Some(mut progress) = self.progress.clone() else { return };
        self.next_upload_at = self.now() + self.context.options.log_interval;
        if self.pending_marks().is_empty() {
            return;
        }
        let (context, marks) = (self.context.clone(), self.pending_marks().to_vec());
        let upload = blocking::spawn(move || {
            let result = context.upload_segments(&mut progress, &marks);
            (progress, result)
        });
        let Ok((progress, result)) = self.wait_for(upload).await else { return };
        if self.base().is_some() && progress.base.is_none() {
            self.checks.breakage = Some("waiting for a new base backup, because log entries were purged".to_owned());
        }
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
        self.upload_error = error.to_string();
        self.publish_status();
        self.context.node.meter().metrics.backup.failures.inc();
    }

    /// Gives up the current chain, so that a new base backup starts.
    fn require_base(&mut self, reason: &str) {
        let Some(progress) = &mut self.progress else { return };
        (progress.base, progress.contiguous_from) = (None, progress.next_index);
        self.checks.breakage = Some(format!("waiting for a new base backup, because {reason}"));
    }

    fn follow_key_rotation(&mut self) {
        let key_id = self.context.store.key_id();
        if std::mem::replace(&mut self.key_id, key_id) != key_id {
            tracing::info!("backup: the encryption key has changed; writing a new base backup");
            self.require_base("the encryption key has changed");
        }
    }

    async fn drive_check(&mut self) {
        if let Some((base, task)) = self.checks.task.take_if(|(_, task)| task.is_finished()) {
            self.checks.last_at = self.now();
            match task.await {
                Ok(result) => self.on_checked(&base, result),
                Err(error) => self.checks.obstacle = Some(error.to_string()),
            }
        }
        let (now, context) = (self.now(), self.context.clone());
        let Some(Progress { timeline, base: Some(base), next_index, uploaded, .. }) = &mut self.progress else {
            return;
        };
        if self.checks.task.is_some() || now < self.checks.last_at + self.checks.pause {
            return;
        }
        let (uploaded, mut checker) = (std::mem::take(uploaded), std::mem::take(&mut self.checks.checker));
        let chain = Chain { timeline: timeline.clone(), base: base.clone(), last_index: *next_index - 1, uploaded };
        let elapsed = self.checks.pause;
        let task = blocking::spawn(move || {
            let verdict = context.check_chain(&mut checker, &chain, elapsed);
            let key_error = context.store.check_key().err();
            let key_error = key_error.map(|error| format!("the configured keys cannot decrypt the backups: {error}"));
            CheckResult { checker, verdict, key_error }
        });
        (self.checks.task, self.checks.last_at) = (Some((base.name.clone(), task)), now);
    }

    fn on_checked(&mut self, base_name: &str, result: CheckResult) {
        let CheckResult { checker, verdict, key_error } = result;
        let obstacle = verdict.as_ref().err().map(ToString::to_string).or(key_error);
        if let Some(error) = obstacle.as_ref().filter(|_| self.checks.obstacle.is_none()) {
            tracing::warn!(error, "backup: the newest state may not be restorable");
        }
        self.checks.obstacle = obstacle;
        self.checks.pause = self.context.options.log_interval.saturating_mul(2).clamp(CHECK_PAUSE_MIN, CHECK_PAUSE_MAX);
        let is_current = self.base().is_some_and(|base| base.name == base_name);
        if is_current {
            self.checks.checker = checker;
        }
        let was_suspect = std::mem::take(&mut self.checks.is_suspect);
        match verdict {
            Ok(Verdict::Superseded) => self.reset(),
            Ok(Verdict::Intact(objects)) => {
                self.checks.pause += CHECK_PAUSE_PER_OBJECT * u32::try_from(objects).unwrap_or(u32::MAX);
                self.checks.is_verified = true;
                self.repair_backoff.record_success();
            }
            // A brief outage of the store is not worth a base backup.
            Ok(Verdict::Broken(reason)) if is_current && self.checks.is_verified && !was_suspect => {
                (self.checks.is_suspect, self.checks.obstacle) = (true, Some(reason));
            }
            Ok(Verdict::Broken(reason)) if is_current => {
                tracing::warn!(reason, "backup: the newest state cannot be restored; writing a new base backup");
                self.require_base(&reason);
                self.base_backoff.not_before = self.base_backoff.not_before.max(self.repair_backoff.not_before);
                self.repair_backoff.record_failure(self.checks.last_at);
            }
            Ok(Verdict::Broken(_)) | Err(_) => {}
        }
    }

    fn base(&self) -> Option<&BaseBackup> {
        self.progress.as_ref()?.base.as_ref()
    }

    async fn drive_base_backup(&mut self) {
        if let Some((key_id, base)) = self.base_task.take_if(|(_, task)| task.is_finished()) {
            match base.await.unwrap_or_else(|error| Err(io::Error::other(error))) {
                Ok(base) => {
                    if self.base_backoff.record_success() {
                        tracing::info!("backup: base backups have recovered");
                    }
                    tracing::info!(name = base.name, bytes = base.bytes, revision = base.revision, "backup written");
                    if let Some(progress) = &mut self.progress
                        && base.index + 1 >= progress.contiguous_from
                        && key_id == self.key_id
                    {
                        self.checks.checker = ChainChecker::after_upload(&base);
                        (self.checks.is_verified, self.checks.breakage) = (true, None);
                        progress.uploaded.clear();
                        progress.base = Some(base);
                    }
                }
                Err(error) => {
                    let now = self.now();
                    if self.base_backoff.record_failure(now) {
                        tracing::warn!(%error, "backup: failed to write a base backup; retrying");
                    }
                    self.context.node.meter().metrics.backup.failures.inc();
                    self.upload_error = error.to_string();
                }
            }
        }
        let Some(progress) = self.progress.as_ref().filter(|_| self.base_task.is_none()) else { return };
        let clock = &self.context.node.meter().clock;
        let interval_millis = u64::try_from(self.context.options.interval.as_millis()).unwrap_or(u64::MAX);
        // `last` may be in the future if the clock was set back.
        let is_due = |last: &BaseBackup| clock.unix_millis().abs_diff(last.unix_millis) >= interval_millis;
        // The next leader could not recognize a timeline that has a base backup but no segment.
        let is_ready = self.context.node.is_leader() && (progress.has_segments || self.pending_marks().is_empty());
        if is_ready && progress.base.as_ref().is_none_or(is_due) && clock.now() >= self.base_backoff.not_before {
            let (context, timeline) = (self.context.clone(), progress.timeline.clone());
            self.base_task = Some((self.key_id, blocking::spawn(move || context.upload_base(&timeline))));
        }
    }

    /// Returns the reason why the newest state may not be restorable, if one is known.
    fn problem(&self, unix_millis: u64) -> Option<String> {
        let Checks { breakage, obstacle, task, last_at, pause, .. } = &self.checks;
        if self.segment_backoff.failures > 0 || self.base_backoff.failures > 0 {
            return Some(self.upload_error.clone());
        }
        if let Some(problem) = breakage.as_ref().or(obstacle.as_ref()) {
            return Some(problem.clone());
        }
        let pending_since = self.pending_marks().first().map_or(unix_millis, |mark| mark.unix_millis);
        let delay = Duration::from_millis(unix_millis.saturating_sub(pending_since));
        if delay.saturating_sub(self.context.options.log_interval) > DELAY_MAX {
            return Some(format!("the writes since {} have not been uploaded", timestamp::format(pending_since)));
        }
        let limit = DELAY_MAX + *pause + Duration::from_secs(self.base()?.bytes / READ_BYTES_PER_SECOND_MIN);
        let is_overdue = task.as_ref().is_some_and(|(_, task)| !task.is_finished()) && self.now() > *last_at + limit;
        is_overdue.then(|| format!("a check of the backups has not finished within {} s", limit.as_secs()))
    }

    /// Updates the backup metrics and the status shown by the HTTP endpoints.
    fn publish_status(&self) {
        let (metrics, now) = (&self.context.node.meter().metrics.backup, self.context.node.meter().clock.unix_millis());
        let seconds = |millis: u64| i64::try_from(millis / 1000).unwrap_or(i64::MAX);
        let base = self.base().filter(|_| self.checks.is_verified && self.key_id == self.context.store.key_id());
        self.status.set(base.map(|base| base.unix_millis), self.problem(now));
        metrics.set_healthy(self.status.report(true, now).is_ok());
        if let Some((base, progress)) = base.zip(self.progress.as_ref()) {
            metrics.snapshot_time.set(seconds(base.unix_millis));
            // Segments that end before the base backup cannot be restored without an earlier one.
            metrics.backed_up_revision.set(progress.revision.max(base.revision));
            metrics.backed_up_time.set(seconds(self.pending_marks().first().map_or(now, |mark| mark.unix_millis)));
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
    async fn sleep_until_tick(&self) {
        tokio::time::sleep(self.node.meter().clock.until_next(TICK_INTERVAL.min(self.options.log_interval))).await;
    }

    /// Checks that a restore of the newest state would select `chain` and could read it. Blocks.
    fn check_chain(&self, checker: &mut ChainChecker, chain: &Chain, elapsed: Duration) -> io::Result<Verdict> {
        let catalog = checker.list(&self.store, chain)?;
        if let Err(reason) = checker.check(&self.store.with_current_key_only(), &catalog, chain, elapsed) {
            return Ok(Verdict::Broken(reason));
        }
        let cluster_id = self.node.status().cluster_id;
        let mut own = catalog.timelines.iter().filter(|timeline| timeline.cluster_id == cluster_id);
        match own.rfind(|timeline| !timeline.bases.is_empty()).filter(|newest| newest.name != chain.timeline) {
            Some(newest) if self.resume(newest).is_some() => Ok(Verdict::Superseded),
            Some(newest) => Err(io::Error::other(format!(
                "restores select the newer timeline {}, which another cluster with this ID wrote: give that cluster \
                 its own location, and move the timeline there",
                newest.name
            ))),
            None => Ok(Verdict::Intact(catalog.timelines.iter().map(|timeline| timeline.segments.len()).sum())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

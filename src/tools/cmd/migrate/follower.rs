//! The replication loop that all modes share. It is an ordinary client of the source: it watches
//! all keys, and polls for what watches do not report. Comparisons run beside it.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use kelson_base::clock::Clock;
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::task::{self, Task};
use tokio::time::{Interval, MissedTickBehavior};
use tonic::Status;

use super::cluster::Cluster;
use super::connection::{Connection, Watch};
use super::error::{Error, Result};
use super::progress::SharedProgress;
use super::target::{LeaseCheck, Target, bytes_of, require_not_ahead, revision_of};
use super::verify::{self, Verified};
use crate::args::print_stderr;

/// Delay before reconnecting after a failed request.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Interval between progress lines, and between repetitions of a warning.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum lag, in revisions, at which a cutover begins.
pub(crate) const LAG_REVISIONS_MAX: i64 = 10_000;
/// Interval between polls of the source's revision and compacted revision.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Limits after which watch events are applied, even if more are ready. Polls wait for a batch.
const BATCH_EVENTS_MAX: usize = 2000;
const BATCH_BYTES_MAX: usize = 4 << 20;

/// Limits how often something is done.
pub(crate) struct Schedule {
    clock: Clock,
    interval: Duration,
    due: Duration,
}

impl Schedule {
    /// Creates a schedule that is due at once.
    pub(crate) fn every(interval: Duration) -> Self {
        Self { clock: Clock::system(), interval, due: Duration::ZERO }
    }

    /// Returns true, and starts the next interval, if the current one has passed.
    pub(crate) fn take_due(&mut self) -> bool {
        let is_due = self.clock.now() >= self.due;
        if is_due {
            self.due = self.clock.now().saturating_add(self.interval);
        }
        is_due
    }

    fn make_due(&mut self) {
        self.due = Duration::ZERO;
    }
}

/// One connection's worth of replication. After an error, or after a call that takes the feed was
/// cancelled, events may be missing from it, so the caller drops it and connects again.
pub(crate) struct Feed {
    /// The member of the source that is watched.
    pub source: Connection,
    watch: Watch,
    poll_timer: Interval,
    comparison: Option<Task<Result<Option<Verified>>>>,
    /// The source's compacted revision at the last poll.
    source_compacted: i64,
    /// The target is compacted at least up to this revision.
    target_compacted: i64,
}

/// Something for [`Follower::handle`] to do.
pub(crate) enum Work {
    /// The watch has responded.
    Response(Result<pb::WatchResponse, Status>),
    /// The poll timer has fired.
    Poll,
    /// A comparison has ended.
    Compared(Result<Option<Verified>>),
}

impl Feed {
    /// Waits for work. Cancelling this call loses nothing.
    pub(crate) async fn next(&mut self) -> Work {
        tokio::select! {
            // The watch is always ready while the target lags, so it comes last.
            biased;
            Some(result) = OptionFuture::from(self.comparison.as_mut()) => {
                self.comparison = None;
                Work::Compared(result.unwrap_or_else(|error| Err(Error::Fatal(format!("cannot compare: {error}")))))
            }
            _ = self.poll_timer.tick() => Work::Poll,
            response = self.watch.next() => Work::Response(response),
        }
    }
}

/// Keeps a target equal to a source.
pub(crate) struct Follower<T> {
    /// The cluster that is copied.
    pub source: Cluster,
    /// The copy.
    pub target: T,
    /// False while an unavailable cluster is more likely a mistake in the flags than an outage.
    pub keeps_retrying: bool,
    /// True to keep retrying from the start if an earlier run has used the target.
    pub resumes: bool,
    progress: SharedProgress,
    clock: Clock,
    reports: Schedule,
    warnings: Schedule,
    comparisons: Schedule,
    /// True from the start of a comparison until one is conclusive.
    owes_comparison: bool,
    verified: Option<Verified>,
    has_caught_up: bool,
}

impl<T: Target> Follower<T> {
    /// Creates a follower that compares both sides every `verify_interval`.
    pub(crate) fn new(source: Cluster, target: T, verify_interval: Duration, progress: SharedProgress) -> Self {
        Self {
            source,
            target,
            keeps_retrying: false,
            resumes: false,
            progress,
            clock: Clock::system(),
            reports: Schedule::every(REPORT_INTERVAL),
            warnings: Schedule::every(REPORT_INTERVAL),
            comparisons: Schedule::every(verify_interval),
            owes_comparison: false,
            verified: None,
            has_caught_up: false,
        }
    }

    /// Connects and runs `job`, again after each error that a retry can fix.
    pub(crate) async fn run<R>(&mut self, mut job: impl AsyncFnMut(&mut Self, &mut Feed) -> Result<R>) -> Result<R> {
        loop {
            let result = match self.connect().await {
                Ok(mut feed) => job(self, &mut feed).await,
                Err(error) => Err(error),
            };
            match result {
                Ok(result) => return Ok(result),
                Err(error) => self.prepare_retry(error)?,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Reports an error that a retry can fix. Returns any other, with the operator's next step.
    pub(crate) fn prepare_retry(&mut self, error: Error) -> Result<()> {
        match error {
            Error::Unavailable(reason) if self.keeps_retrying => {
                if self.warnings.take_due() {
                    print_stderr(&format!("{reason}; retrying"));
                }
            }
            Error::NeedsSnapshot(reason) if self.target.request_snapshot() => {
                print_stderr(&format!("{reason}; restarting from a new snapshot"));
            }
            Error::NeedsSnapshot(reason) | Error::Diverged(reason) => {
                self.progress.lock().has_diverged = true;
                self.owes_comparison = true;
                return Err(Error::Fatal(format!("{reason}. {}", T::START_OVER)));
            }
            Error::Unavailable(_) | Error::Fatal(_) => return Err(error),
        }
        Ok(())
    }

    /// Connects to both sides and starts the watch.
    pub(crate) async fn connect(&mut self) -> Result<Feed> {
        self.verified = None;
        self.keeps_retrying |= self.target.open().await? && self.resumes;
        let source = self.source.connect().await?;
        self.target.attach(&source).await?;
        // Start at a revision that the target already has. The overlap exposes a source that has
        // been rolled back, and a target that has taken another write.
        let watch = source.watch(self.target.revision()).await?;
        self.keeps_retrying = true;
        let mut poll_timer = tokio::time::interval(POLL_INTERVAL);
        poll_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Feed { source, watch, poll_timer, comparison: None, source_compacted: 0, target_compacted: 0 })
    }

    /// Waits for the next piece of work and does it.
    pub(crate) async fn step(&mut self, feed: &mut Feed) -> Result<()> {
        let work = feed.next().await;
        self.handle(feed, work).await
    }

    /// Does one piece of work.
    pub(crate) async fn handle(&mut self, feed: &mut Feed, work: Work) -> Result<()> {
        match work {
            Work::Response(response) => self.apply(feed, response).await,
            Work::Poll => {
                self.poll(feed).await?;
                // Slow polls must leave time for the watch.
                feed.poll_timer.reset();
                Ok(())
            }
            Work::Compared(result) => {
                let Some(verified) = result? else { return Ok(()) };
                self.owes_comparison = false;
                let mut progress = self.progress.lock();
                if progress.verified_revision == 0 {
                    self.reports.make_due();
                }
                progress.verified_revision = verified.revision;
                progress.verified_unix_seconds = self.clock.unix_millis() / 1000;
                progress.has_diverged = false;
                self.verified = Some(verified);
                Ok(())
            }
        }
    }

    /// Applies every revision and compaction that the source has now. It starts no comparison, so it
    /// is quick enough to run while clients wait.
    pub(crate) async fn catch_up(&mut self, feed: &mut Feed) -> Result<()> {
        let goal = self.source_revision(feed).await?;
        while self.target.revision() < goal {
            self.apply_next(feed).await?;
        }
        if feed.comparison.is_none() {
            self.follow_compaction(feed).await?;
        }
        Ok(())
    }

    /// Applies batches for as long as each one reduces the lag, so that little is left to copy once
    /// clients wait. Under continuous writes the lag never reaches zero. Returns what remains.
    pub(crate) async fn minimize_lag(&mut self, feed: &mut Feed) -> Result<i64> {
        let mut previous = i64::MAX;
        loop {
            let lag = self.lag(feed).await?;
            if lag == 0 || lag >= previous {
                return Ok(lag);
            }
            previous = lag;
            let before = self.target.revision();
            while self.target.revision() == before {
                self.apply_next(feed).await?;
            }
        }
    }

    /// Returns the number of revisions that the target lacks.
    pub(crate) async fn lag(&self, feed: &Feed) -> Result<i64> {
        Ok(self.source_revision(feed).await? - self.target.revision())
    }

    async fn apply_next(&mut self, feed: &mut Feed) -> Result<()> {
        match tokio::time::timeout(POLL_INTERVAL, feed.watch.next()).await {
            Ok(response) => self.apply(feed, response).await,
            // A member that has lost its quorum keeps its watches open.
            Err(_) => self.source_revision(feed).await.map(drop),
        }
    }

    /// Follows the source until both sides are found equal at the target's current revision or a
    /// later one. No comparison is running afterwards.
    pub(crate) async fn verify(&mut self, feed: &mut Feed) -> Result<Verified> {
        let goal = self.target.revision();
        self.verified = None;
        loop {
            if let Some(verified) = self.verified.clone().filter(|verified| verified.revision >= goal) {
                return Ok(verified);
            }
            if !self.owes_comparison {
                self.owes_comparison = true;
                feed.poll_timer.reset_immediately();
            }
            self.step(feed).await?;
        }
    }

    /// Applies the watch response `first` and any others that are ready, as one batch. A synced
    /// watcher gets one response per revision.
    async fn apply(&mut self, feed: &mut Feed, first: Result<pb::WatchResponse, Status>) -> Result<()> {
        let applied = self.target.revision();
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        let mut ending = Ok(());
        while let Some(response) = next.take() {
            match response {
                Err(status) => ending = Err(feed.source.failure(&status)),
                Ok(response) if response.canceled => ending = Err(cancellation(&feed.source, &response)),
                Ok(response) => {
                    bytes += bytes_of(&response.events);
                    events.extend(response.events);
                    let is_full = bytes >= BATCH_BYTES_MAX || events.len() >= BATCH_EVENTS_MAX;
                    next = if !is_full { feed.watch.next().now_or_never() } else { None };
                }
            }
        }
        let new = events.split_off(events.partition_point(|event| revision_of(event) <= applied));
        if !events.is_empty() {
            verify::check_overlap(feed.source.endpoint(), &self.target.reader(), &events).await?;
        }
        let mut revisions = new.chunk_by(|a, b| revision_of(a) == revision_of(b)).zip(applied + 1..);
        if let Some((_, missing)) = revisions.find(|(events, expected)| revision_of(&events[0]) != *expected) {
            return Err(Error::NeedsSnapshot(format!("{} did not send revision {missing}", feed.source.endpoint())));
        }
        // The events before a failure are kept, because the source may never return.
        self.target.apply(&feed.source, new).await?;
        self.progress.lock().revision = self.target.revision();
        ending
    }

    async fn source_revision(&self, feed: &Feed) -> Result<i64> {
        let revision = self.target.revision();
        let source_revision = require_not_ahead(&feed.source, revision).await?;
        let mut progress = self.progress.lock();
        progress.revision = revision;
        progress.source_revision = source_revision;
        progress.heard_unix_seconds = self.clock.unix_millis() / 1000;
        Ok(source_revision)
    }

    async fn poll(&mut self, feed: &mut Feed) -> Result<()> {
        self.source_revision(feed).await?;
        let mut progress = self.progress.lock().clone();
        progress.source_bytes = feed.source.status().await?.response.db_size.unsigned_abs();
        progress.bytes = self.target.poll(&feed.source, &progress).await?;
        *self.progress.lock() = progress.clone();
        let is_first_catch_up = progress.lag() == 0 && !self.has_caught_up;
        if self.reports.take_due() || is_first_catch_up {
            self.target.sync_leases(&feed.source, LeaseCheck::New).await?;
            self.has_caught_up |= is_first_catch_up;
            print_stderr(&progress.line(feed.source.endpoint()));
        }
        // Hashes cover the history, so the target is not compacted during a comparison.
        if feed.comparison.is_some() {
            return Ok(());
        }
        if self.comparisons.take_due() && !self.owes_comparison {
            self.owes_comparison = true;
            if T::FINISHES_WITHOUT_SOURCE {
                self.target.sync_leases(&feed.source, LeaseCheck::All).await?;
            }
        }
        self.follow_compaction(feed).await?;
        if self.owes_comparison && feed.source_compacted <= self.target.revision() {
            feed.comparison = Some(self.start_comparison(feed.source_compacted));
        }
        Ok(())
    }

    async fn follow_compaction(&mut self, feed: &mut Feed) -> Result<()> {
        feed.source_compacted = feed.source.compact_revision(feed.source_compacted).await?;
        let revision = feed.source_compacted.min(self.target.revision());
        if revision > feed.target_compacted {
            self.target.compact(revision).await?;
            feed.target_compacted = revision;
        }
        Ok(())
    }

    fn start_comparison(&self, compacted: i64) -> Task<Result<Option<Verified>>> {
        let source = self.source.clone();
        let revision = self.target.revision();
        let copies = self.target.copies();
        task::spawn(async move { verify::compare(&source, copies.await?, revision, compacted).await }).abort_on_drop()
    }
}

/// Returns the error for a source that no longer has the revisions that the target lacks.
pub(crate) fn compacted_past_target(source: &Connection, compacted: i64) -> Error {
    Error::NeedsSnapshot(format!("{} is compacted at revision {compacted}, past the copy", source.endpoint()))
}

fn cancellation(source: &Connection, response: &pb::WatchResponse) -> Error {
    match response.compact_revision {
        0 => Error::Unavailable(format!("{}: {}", source.endpoint(), response.cancel_reason)),
        compacted => compacted_past_target(source, compacted),
    }
}

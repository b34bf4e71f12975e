//! Keeps backups while this member leads: a base now and then, and every few seconds the entries that were applied since.
//!
//! Whoever leads next goes on behind the last segment, if its own log has the entry at the end of that. If it has another one
//! there, or none any more, a new timeline begins: the cluster was restored, or was down for long. Two who both think that they
//! lead do no harm, for what is applied is the same everywhere.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;

use super::Status;
use super::catalog::{Base, Catalogue, Segment};
use super::encrypted::is_locked;
use super::segment::{self, Record};
use super::store::Depot;
use crate::backup::source::{Instant, has_commands};
use crate::base::blocking;
use crate::config::Backup;
use crate::raft::Node;
use crate::storage::etcd_snapshot::SnapshotReader;
use crate::storage::wal::{self, LogEntry};

/// How often the member's progress is noted, by which times are told apart later.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Bytes of entries after which a segment ends, and of those read at a time.
const SEGMENT_BYTES: usize = 8 << 20;
const SLICE_BYTES: usize = 1 << 20;
/// Instants that wait to be kept. When there are more, every other one is forgotten.
const INSTANTS_MAX: usize = 4096;
/// Pause after a failure; twice as long after each further one, up to the longest.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// Damaged segments at the end of a timeline that are kept anew.
const DAMAGED_MAX: usize = 16;

/// What is needed on other threads.
struct Work {
    node: Arc<Node>,
    depot: Arc<dyn Depot>,
    options: Backup,
}

/// How far the timeline at hand has come.
#[derive(Clone, Debug)]
struct Progress {
    timeline: String,
    /// The next entry to keep.
    next: u64,
    /// Behind the entries that are kept, as far as is known.
    revision: i64,
    /// From here on there is every entry, so that a base must lead here at least.
    whole_from: u64,
    /// The last such base.
    base: Option<Base>,
    /// How often the next segment could not be kept.
    failures: u64,
}

impl Progress {
    /// Keeps the next entries, from the first to the last, under a name that no attempt before had: whatever that has left is removed, and a
    /// store may be late in doing so.
    fn keep(
        &mut self,
        [first, last]: [&LogEntry; 2],
        newest: &Instant,
        put: impl FnOnce(&str) -> io::Result<()>,
    ) -> io::Result<()> {
        // Less than a second, as exact as times are.
        let unix_millis = newest.unix_millis + self.failures % 1000;
        let name = Segment::name(&self.timeline, unix_millis, newest.revision, first.index, last.index);
        put(&Segment::with_term(&name, last.term)).inspect_err(|_| self.failures += 1)?;
        (self.next, self.revision, self.failures) = (last.index + 1, newest.revision, 0);
        Ok(())
    }
}

/// Whether something may be tried, after it has failed.
#[derive(Default)]
struct Attempts {
    failures: u32,
    not_before: Duration,
}

/// Keeps backups for ever; dropping the future ends it.
pub async fn run(node: Arc<Node>, depot: Arc<dyn Depot>, options: Backup, status: Arc<Status>) -> Infallible {
    node.keep_log_for_backups();
    let work = Arc::new(Work { node, depot, options });
    let interval = work.look_interval();
    let mut keeper = Keeper::new(work.clone(), status.clone());
    loop {
        tokio::time::sleep(work.node.meter().clock.until_next(interval)).await;
        if work.node.is_leader() {
            keeper.look().await;
        } else if keeper.progress.is_some() || keeper.segments.failures + keeper.bases.failures > 0 {
            keeper = Keeper::new(work.clone(), status.clone());
        }
    }
}

struct Keeper {
    work: Arc<Work>,
    status: Arc<Status>,
    progress: Option<Progress>,
    /// Since the last segment, oldest first.
    instants: Vec<Instant>,
    /// When entries are kept next.
    due: Duration,
    segments: Attempts,
    bases: Attempts,
    /// The base being written.
    base: Option<JoinHandle<io::Result<Base>>>,
}

impl Keeper {
    /// Of a member that does not lead, or does not know yet what there is.
    fn new(work: Arc<Work>, status: Arc<Status>) -> Self {
        status.reset();
        work.node.meter().metrics.backup.reset();
        Self {
            work,
            status,
            progress: None,
            instants: Vec::new(),
            due: Duration::ZERO,
            segments: Attempts::default(),
            bases: Attempts::default(),
            base: None,
        }
    }

    fn now(&self) -> Duration {
        self.work.node.meter().clock.now()
    }

    async fn look(&mut self) {
        let now = self.now();
        if self.progress.is_none() && now >= self.segments.not_before {
            let work = self.work.clone();
            let begun =
                blocking::spawn(move || work.begin()).await.unwrap_or_else(|error| Err(io::Error::other(error)));
            match begun {
                Ok(progress) => {
                    self.progress = progress;
                    self.succeed_segments();
                }
                Err(error) => self.fail_segments(&error),
            }
        }
        self.note_instant().await;
        if now >= self.due.max(self.segments.not_before) {
            self.keep_segments().await;
        }
        self.look_after_base().await;
        self.tell();
    }

    async fn note_instant(&mut self) {
        let Some(progress) = &self.progress else { return };
        let noted = self.instants.last().map_or(progress.next.saturating_sub(1), |instant| instant.index);
        if self.work.node.applied_index() <= noted {
            return;
        }
        let node = self.work.node.clone();
        let Ok(instant) = blocking::spawn(move || node.instant()).await else { return };
        if instant.index <= noted {
            return;
        }
        if self.instants.len() >= INSTANTS_MAX {
            let mut is_kept = true;
            self.instants.retain(|_| {
                is_kept = !is_kept;
                is_kept
            });
        }
        self.instants.push(instant);
    }

    async fn keep_segments(&mut self) {
        let Some(mut progress) = self.progress.clone() else { return };
        self.due = self.now() + self.work.options.log_interval;
        if self.instants.is_empty() {
            return;
        }
        let (work, instants) = (self.work.clone(), self.instants.clone());
        let mut keeping = blocking::spawn(move || {
            let kept = work.keep_segments(&mut progress, &instants);
            (progress, kept)
        });
        // A place may take minutes, and what is written meanwhile has its times all the same.
        let kept = loop {
            let next = self.work.node.meter().clock.until_next(self.work.look_interval());
            tokio::select! {
                kept = &mut keeping => break kept,
                () = tokio::time::sleep(next) => self.note_instant().await,
            }
        };
        let Ok((progress, kept)) = kept else { return };
        self.instants.retain(|instant| instant.index >= progress.next);
        self.progress = Some(progress);
        match kept {
            Ok(()) => self.succeed_segments(),
            Err(error) => self.fail_segments(&error),
        }
    }

    fn succeed_segments(&mut self) {
        if self.segments.succeed() {
            tracing::info!("backup: entries are kept again");
        }
    }

    fn fail_segments(&mut self, error: &io::Error) {
        let now = self.now();
        if self.segments.fail(now) {
            tracing::warn!(%error, "backup: entries cannot be kept now; it is tried again");
        }
        self.work.node.meter().metrics.backup.failures.inc();
        self.status.set_trouble(Some(error.to_string()));
    }

    async fn look_after_base(&mut self) {
        if self.base.as_ref().is_some_and(JoinHandle::is_finished)
            && let Some(base) = self.base.take()
        {
            match base.await.unwrap_or_else(|error| Err(io::Error::other(error))) {
                Ok(base) => {
                    if self.bases.succeed() {
                        tracing::info!("backup: the state is kept again");
                    }
                    tracing::info!(name = base.name, bytes = base.bytes, revision = base.revision, "backup written");
                    if let Some(progress) = &mut self.progress
                        && base.index + 1 >= progress.whole_from
                    {
                        progress.base = Some(base);
                    }
                }
                Err(error) => {
                    let now = self.now();
                    if self.bases.fail(now) {
                        tracing::warn!(%error, "backup: the state cannot be kept now; it is tried again");
                    }
                    self.work.node.meter().metrics.backup.failures.inc();
                    self.status.set_trouble(Some(error.to_string()));
                }
            }
        }
        let Some(progress) = self.progress.as_ref().filter(|_| self.base.is_none()) else { return };
        let clock = &self.work.node.meter().clock;
        let interval_millis = u64::try_from(self.work.options.interval.as_millis()).unwrap_or(u64::MAX);
        // Also when `last` lies ahead: the clock has been set back since.
        let is_due = |last: &Base| clock.unix_millis().abs_diff(last.unix_millis) >= interval_millis;
        if progress.base.as_ref().is_none_or(is_due) && clock.now() >= self.bases.not_before {
            let (work, timeline) = (self.work.clone(), progress.timeline.clone());
            self.base = Some(blocking::spawn(move || work.keep_base(&timeline)));
        }
    }

    /// Lets metrics and pages know.
    fn tell(&self) {
        let Some(progress) = &self.progress else { return };
        let (metrics, now) = (&self.work.node.meter().metrics.backup, self.work.node.meter().clock.unix_millis());
        let seconds = |millis: u64| i64::try_from(millis / 1000).unwrap_or(i64::MAX);
        let base_unix_millis = progress.base.as_ref().map(|base| base.unix_millis);
        metrics.base_time.set(base_unix_millis.map_or(0, seconds));
        metrics.kept_revision.set(progress.revision);
        if self.instants.is_empty() {
            metrics.kept_time.set(seconds(now));
        }
        self.status.set_base(base_unix_millis);
        if self.segments.failures + self.bases.failures == 0 {
            self.status.set_trouble(None);
        }
    }
}

impl Attempts {
    /// Whether it was the first failure.
    fn fail(&mut self, now: Duration) -> bool {
        self.not_before = now + RETRY_INTERVAL_MAX.min(RETRY_INTERVAL * 2_u32.saturating_pow(self.failures));
        self.failures = self.failures.saturating_add(1);
        self.failures == 1
    }

    /// Whether it had failed before.
    fn succeed(&mut self) -> bool {
        std::mem::take(self).failures > 0
    }
}

impl Work {
    fn look_interval(&self) -> Duration {
        LOOK_INTERVAL.min(self.options.log_interval)
    }

    /// Finds out where to go on. `None` as long as there is nothing to keep.
    fn begin(&self) -> io::Result<Option<Progress>> {
        let now = self.node.instant();
        if now.index == 0 {
            return Ok(None);
        }
        let cluster = self.node.status().cluster_id;
        let catalogue = Catalogue::read(&*self.depot)?;
        if let Some(timeline) = catalogue.newest(cluster) {
            for last in timeline.segments.iter().rev().take(DAMAGED_MAX) {
                let found = self.depot.get(&last.name);
                let is_locked = found.as_ref().is_err_and(is_locked);
                let is_own = match found {
                    // The member that led before has another key.
                    Err(_) if is_locked => Ok(self.has_last_of(last)),
                    // Encrypted, and damaged.
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(error.to_string()),
                    segment => segment::decode(segment?).map(|records| self.is_own(&records)),
                };
                match is_own {
                    Ok(true) => {
                        self.depot.sweep(&timeline.name)?;
                        let whole_from = timeline.whole_from();
                        let base = timeline.bases.iter().rfind(|base| base.index + 1 >= whole_from);
                        // From a state of its own on, its own key is enough.
                        let base = base.filter(|_| !is_locked);
                        return Ok(Some(Progress {
                            timeline: timeline.name.clone(),
                            next: last.last + 1,
                            revision: last.revision,
                            whole_from,
                            base: base.cloned(),
                            failures: 0,
                        }));
                    }
                    Ok(false) => break,
                    Err(reason) => {
                        tracing::warn!(name = last.name, reason, "backup: a segment cannot be read, and is kept anew")
                    }
                }
            }
        }
        let timeline = catalogue.name_next(cluster, now.unix_millis);
        tracing::info!(timeline, revision = now.revision, "backup: a new timeline begins");
        // With the last entry that has commands, by which the timeline is known again.
        let next = now.index.max(self.node.log().first_index());
        Ok(Some(Progress { timeline, next, revision: now.revision, whole_from: next, base: None, failures: 0 }))
    }

    /// Whether this member's log has the last entry of a segment.
    fn is_own(&self, records: &[Record]) -> bool {
        let last = records.iter().rev().find_map(|record| match record {
            Record::Entry(entry) if has_commands(entry) => Some(entry),
            Record::Entry(_) | Record::Instant(_) => None,
        });
        // What was purged, or cannot be read, is not known to be the same.
        let own = |last: &LogEntry| self.node.applied_entries(last.index, last.index, 1).unwrap_or_default();
        last.is_some_and(|last| own(last).first() == Some(last))
    }

    /// The same for a segment that cannot be read: what has one index and one term is one entry. A cluster that was restored has others.
    fn has_last_of(&self, segment: &Segment) -> bool {
        let own = self.node.applied_entries(segment.last, segment.last, 1).unwrap_or_default();
        own.first().is_some_and(|own| Some(own.term) == segment.term())
    }

    /// Keeps all entries up to the last instant, for as long as this member leads.
    fn keep_segments(&self, progress: &mut Progress, instants: &[Instant]) -> io::Result<()> {
        if let Some(base) = &progress.base
            && !self.depot.has(&base.name)?
        {
            // Somebody has emptied the place, or it is a disk that was mounted only now.
            tracing::warn!(name = base.name, "backup: the last state is not there any more, and is kept anew");
            progress.base = None;
        }
        let last = instants.last().map_or(0, |instant| instant.index);
        while progress.next <= last && self.node.is_leader() {
            let entries = match self.read(progress.next, last) {
                Ok(entries) => entries,
                Err(wal::Error::Purged { first }) => {
                    tracing::warn!(
                        from = progress.next,
                        to = first - 1,
                        "backup: entries are gone that were not kept; the state is kept anew"
                    );
                    self.node.meter().metrics.backup.gaps.inc();
                    (progress.next, progress.whole_from, progress.base) = (first, first, None);
                    continue;
                }
                Err(error) => return Err(io::Error::other(error)),
            };
            let (Some(first), Some(last)) = (entries.first().cloned(), entries.last().cloned()) else {
                return Ok(());
            };
            let (records, newest) = with_instants(entries, instants, progress.revision);
            progress.keep([&first, &last], &newest, |name| self.depot.put(name, &segment::encode(&records)))?;
        }
        Ok(())
    }

    /// The entries of one segment.
    fn read(&self, first: u64, last: u64) -> Result<Vec<LogEntry>, wal::Error> {
        let mut entries: Vec<LogEntry> = Vec::new();
        let (mut next, mut bytes) = (first, 0);
        while next <= last && bytes < SEGMENT_BYTES {
            let more = match self.node.applied_entries(next, last, SLICE_BYTES) {
                // What was read before is good.
                Err(wal::Error::Purged { .. }) if !entries.is_empty() => break,
                more => more?,
            };
            let Some(end) = more.last() else { break };
            next = end.index + 1;
            bytes += more.iter().map(|entry| entry.payload.len()).sum::<usize>();
            entries.extend(more);
        }
        // So that a timeline is known again by its last segment.
        if let Some(end) = entries.iter().rposition(has_commands) {
            entries.truncate(end + 1);
        }
        Ok(entries)
    }

    /// Writes the state, reads it again, and removes what is not needed any more.
    fn keep_base(&self, timeline: &str) -> io::Result<Base> {
        let sizes = self.node.store().sizes();
        // One that this member began when it led before may still be on its way.
        let begun = self.node.meter().clock.unix_millis();
        let part = format!("{timeline}/base-{:x}-{begun}", self.node.status().member_id);
        let file = self.depot.begin(&part, sizes.live_bytes + sizes.history_bytes)?;
        let disk = self.depot.disk();
        let (index, instant) = self.node.copy_to(&disk, &file.path)?;
        SnapshotReader::open_on(&*disk, &file.path)?.verify_hash()?;
        let bytes = std::fs::metadata(&file.path)?.len();
        let Instant { revision, unix_millis, .. } = instant;
        let name = Base::name(timeline, unix_millis, revision, index);
        self.depot.keep(&name, file)?;
        if let Err(error) = self.remove_surplus(timeline) {
            tracing::warn!(%error, "backup: what is not needed any more stays; it is tried again after the next one");
        }
        Ok(Base { name, bytes, index, revision, unix_millis })
    }

    fn remove_surplus(&self, timeline: &str) -> io::Result<()> {
        let cluster = self.node.status().cluster_id;
        let catalogue = Catalogue::read(&*self.depot)?;
        let [retention, interval] = [self.options.retention, self.options.interval].map(|time| time.as_millis());
        let usual = usize::try_from(retention / interval.max(1)).unwrap_or(usize::MAX);
        let now = catalogue.now(timeline, self.node.meter().clock.unix_millis());
        let since = now.saturating_sub(u64::try_from(retention).unwrap_or(u64::MAX));
        let since = since.min(catalogue.time_of_newest(cluster, usual));
        catalogue.surplus(timeline, since).into_iter().try_for_each(|name| self.depot.remove(name))
    }
}

/// Puts the instants between the entries, and gives what is known of the last one. Where nobody has looked just then, its time
/// is that of the next look, and its revision that of the last.
fn with_instants(entries: Vec<LogEntry>, instants: &[Instant], revision: i64) -> (Vec<Record>, Instant) {
    let mut newest = Instant { revision, ..Instant::default() };
    let mut records = Vec::with_capacity(entries.len() + 1);
    let mut instants = instants.iter().peekable();
    for entry in entries {
        let index = entry.index;
        records.push(Record::Entry(entry));
        while instants.next_if(|instant| instant.index < index).is_some() {}
        if let Some(instant) = instants.next_if(|instant| instant.index == index) {
            records.push(Record::Instant(*instant));
            newest = *instant;
        } else {
            newest.index = index;
        }
    }
    if !matches!(records.last(), Some(Record::Instant(_)))
        && let Some(next) = instants.peek()
    {
        newest.unix_millis = next.unix_millis;
        records.push(Record::Instant(Instant { revision: 0, ..newest }));
    }
    (records, newest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_that_ends_between_two_looks_has_the_time_of_the_next() {
        let entry = |index| LogEntry { index, term: 1, kind: 1, payload: "x".into() };
        let instant = |index, revision, unix_millis| Instant { index, revision, unix_millis };
        let instants = [instant(2, 20, 200), instant(4, 40, 400), instant(9, 90, 900)];
        let (records, newest) = with_instants(vec![entry(3), entry(4), entry(5)], &instants, 20);
        assert_eq!(newest, instant(5, 40, 900));
        let expected = [
            Record::Entry(entry(3)),
            Record::Entry(entry(4)),
            Record::Instant(instant(4, 40, 400)),
            Record::Entry(entry(5)),
            Record::Instant(instant(5, 0, 900)),
        ];
        assert_eq!(records, expected);
        let (_, newest) = with_instants(vec![entry(3)], &instants, 20);
        assert_eq!(newest, instant(3, 20, 400), "nobody has looked since");
    }

    /// What had failed was removed, late, after it had been written anew under the same name.
    #[test]
    fn what_failed_is_kept_under_another_name() {
        let (timeline, mut names) = ("timeline".to_owned(), std::collections::BTreeSet::new());
        let mut progress = Progress { timeline, next: 3, revision: 20, whole_from: 3, base: None, failures: 0 };
        let entry = |index| LogEntry { index, term: 1, kind: 1, payload: "x".into() };
        let newest = Instant { index: 5, revision: 40, unix_millis: 400 };
        for is_last in [false, false, true] {
            let kept = progress.keep([&entry(3), &entry(5)], &newest, |name| {
                names.insert(name.to_owned());
                if is_last { Ok(()) } else { Err(io::ErrorKind::TimedOut.into()) }
            });
            assert_eq!(kept.is_ok(), is_last);
        }
        assert_eq!((names.len(), progress.next, progress.revision), (3, 6, 40));
    }

    #[test]
    fn pauses_grow_and_only_the_first_failure_is_told() {
        let mut attempts = Attempts::default();
        let mut pauses = Vec::new();
        for number in 0..9 {
            assert_eq!(attempts.fail(Duration::ZERO), number == 0);
            pauses.push(attempts.not_before.as_secs());
        }
        assert_eq!(pauses, [5, 10, 20, 40, 80, 160, 300, 300, 300]);
        assert!(attempts.succeed() && !attempts.succeed());
    }
}

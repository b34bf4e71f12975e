//! Backup catalog: the contents of a backup store, derived from object names alone. Restore uses
//! the catalog to plan which objects to read, and the uploader uses it to find expired objects.
//!
//! ```text
//! timeline := cluster ID (16 hex digits) "-" start time
//! base     := timeline "/base-" time "-r" revision "-i" index ".db"
//! segment  := timeline "/log-"  time "-r" revision "-i" first "-" last ["-t" term]
//! ```
//!
//! A *timeline* is the history of one cluster between two restores. Within a timeline, an index
//! identifies one entry, regardless of which member was the leader. A *base backup* is an etcd
//! snapshot file, named after the time and revision of its state. A *segment* holds Raft log
//! entries (see `backup::segment`) and is named after the time, revision and term of its last
//! entry. Segments written by older builds have no term.
//!
//! Timestamps come from the leader's wall clock. The catalog corrects them if that clock was
//! temporarily wrong.

use std::{io, iter};

use super::store::{BackupStore, ObjectInfo};
use super::timestamp;

/// A restore skips more terms than this (see `raft::guards::divergence`), and elections never do.
const RESTORE_TERM_GAP_MIN: u64 = 1_000_000;

/// A full snapshot of the state, from which a restore starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BaseBackup {
    /// Object name.
    pub name: String,
    /// Object size.
    pub bytes: u64,
    /// Index of the last applied entry.
    pub index: u64,
    /// Latest revision in the snapshot.
    pub revision: i64,
    /// Time at which the snapshot was taken.
    pub unix_millis: u64,
}

/// An object that holds consecutive Raft log entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// Object name.
    pub name: String,
    /// Object size.
    pub bytes: u64,
    /// Index of the first entry.
    pub first: u64,
    /// Index of the last entry.
    pub last: u64,
    /// Revision after the last entry. May be slightly lower if that entry has no time mark.
    pub revision: i64,
    /// Time by which the last entry had been applied.
    pub unix_millis: u64,
}

/// The backups that one cluster wrote between two restores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timeline {
    /// Common prefix of the timeline's object names.
    pub name: String,
    /// ID of the cluster that wrote the timeline.
    pub cluster_id: u64,
    /// Base backups, oldest first.
    pub bases: Vec<BaseBackup>,
    /// Segments, sorted by first index.
    pub segments: Vec<Segment>,
}

/// The target of a point-in-time restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    /// The latest state that was backed up.
    Newest,
    /// The state right after this revision was created.
    Revision(i64),
    /// The state at this time, in milliseconds since the Unix epoch.
    Time(u64),
    /// The state after the log entry with this index.
    Entry(u64),
}

/// The objects from which a [`RestorePoint`] can be reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestorePlan {
    /// Name of the timeline that holds the objects.
    pub timeline: String,
    /// Candidate base backups, best first. The rest are fallbacks in case a base is corrupt or does
    /// not lead to the target.
    pub bases: Vec<BaseBackup>,
    /// Segments, sorted by first index. Some may precede the base backup.
    pub segments: Vec<Segment>,
}

/// All backups in a backup store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalog {
    /// Timelines, oldest first.
    pub timelines: Vec<Timeline>,
    /// The highest revision of any timeline, including those that [`Catalog::restrict_to`] has dropped.
    pub highest_revision: i64,
}

/// Returns the name of a timeline that starts at `unix_millis`.
fn timeline_name(cluster_id: u64, unix_millis: u64) -> String {
    format!("{cluster_id:016x}-{}", timestamp::format_compact(unix_millis))
}

/// Parses a timeline name into its cluster ID and start time. Returns `None` for any other name.
pub(crate) fn parse_timeline(name: &str) -> Option<(u64, u64)> {
    let (cluster_id, start_millis) = name.split_once('-').filter(|(cluster_id, _)| cluster_id.len() == 16)?;
    Some((u64::from_str_radix(cluster_id, 16).ok()?, timestamp::parse_compact(start_millis)?))
}

impl BaseBackup {
    /// Returns the object name for a base backup.
    pub fn name(timeline: &str, unix_millis: u64, revision: i64, index: u64) -> String {
        format!("{timeline}/base-{}-r{revision}-i{index}.db", timestamp::format_compact(unix_millis))
    }

    fn parse(item: &ObjectInfo) -> Option<Self> {
        let mut parts = item.name.split_once("/base-")?.1.strip_suffix(".db")?.split('-');
        let (time, revision, index) = (parts.next()?, parts.next()?, parts.next()?);
        let unix_millis = timestamp::parse_compact(time)?;
        let (revision, index) = (revision.strip_prefix('r')?.parse().ok()?, index.strip_prefix('i')?.parse().ok()?);
        parts.next().is_none().then(|| Self {
            name: item.name.clone(),
            bytes: item.bytes,
            index,
            revision,
            unix_millis,
        })
    }
}

impl Segment {
    /// Returns the object name for a segment, without the term.
    pub fn name(timeline: &str, unix_millis: u64, revision: i64, first: u64, last: u64) -> String {
        format!("{timeline}/log-{}-r{revision}-i{first}-{last}", timestamp::format_compact(unix_millis))
    }

    /// Appends the last entry's term to a segment name, so that a member can identify that entry
    /// even if it cannot decrypt the segment.
    pub(crate) fn with_term(name: &str, term: u64) -> String {
        format!("{name}-t{term}")
    }

    /// Returns the last entry's term, if the name includes it.
    pub(crate) fn term(&self) -> Option<u64> {
        self.name.rsplit_once("-t")?.1.parse().ok()
    }

    fn parse(item: &ObjectInfo) -> Option<Self> {
        let mut parts = item.name.split_once("/log-")?.1.split('-');
        let (time, revision, first, last) = (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
        let unix_millis = timestamp::parse_compact(time)?;
        let revision = revision.strip_prefix('r')?.parse().ok()?;
        let (first, last) = (first.strip_prefix('i')?.parse().ok()?, last.parse().ok()?);
        let ObjectInfo { name, bytes } = item.clone();
        let is_term = |part: &str| part.strip_prefix('t').is_some_and(|term| term.parse::<u64>().is_ok());
        let is_well_formed = parts.next().is_none_or(is_term) && parts.next().is_none();
        (is_well_formed && first <= last).then_some(Self { name, bytes, first, last, revision, unix_millis })
    }
}

impl Timeline {
    /// Returns the latest revision in the timeline.
    pub fn revision(&self) -> i64 {
        let bases = self.bases.iter().map(|base| base.revision);
        bases.chain(self.segments.iter().map(|segment| segment.revision)).max().unwrap_or(0)
    }

    /// Returns the latest timestamp in the timeline.
    pub fn end_unix_millis(&self) -> u64 {
        let bases = self.bases.iter().map(|base| base.unix_millis);
        bases.chain(self.segments.iter().map(|segment| segment.unix_millis)).max().unwrap_or(0)
    }

    /// Returns the index from which the segments have no gap, or 0 if there are no segments.
    pub(crate) fn contiguous_from(&self) -> u64 {
        let mut from = self.segments.first().map_or(0, |first| first.first);
        let mut reached = from;
        // The segments of two leaders may overlap, and one may contain another.
        for segment in &self.segments {
            if segment.first > reached + 1 {
                from = segment.first;
            }
            reached = reached.max(segment.last);
        }
        from
    }

    /// Makes timestamps monotonic by replacing each unreliable timestamp with the next reliable
    /// one.
    ///
    /// Otherwise a base backup dated 1970, as after a boot without a clock battery, would appear to
    /// precede every restore point and would supersede all earlier backups.
    fn correct_times(&mut self) {
        let bases = self.bases.iter_mut().map(|base| (base.index, &mut base.unix_millis));
        let segments = self.segments.iter_mut().map(|segment| (segment.last, &mut segment.unix_millis));
        let mut times: Vec<(u64, &mut u64)> = bases.chain(segments).collect();
        times.sort();
        let reliable = find_reliable_times(&times.iter().map(|(_, time)| **time).collect::<Vec<_>>());
        let mut next = 0;
        for ((_, time), is_reliable) in times.into_iter().zip(reliable).rev() {
            if is_reliable {
                next = *time;
            } else {
                *time = next;
            }
        }
    }

    /// Returns true if `target` is after the timeline's end, but some object name has a still later
    /// time. One of two clocks was wrong, and there is no way to tell which.
    fn is_ambiguous(&self, target: RestorePoint) -> bool {
        let RestorePoint::Time(millis) = target else { return false };
        let bases = self.bases.iter().map(|base| &*base.name);
        let mut claimed = bases.chain(self.segments.iter().map(|segment| &*segment.name)).filter_map(claimed_time);
        self.end_unix_millis() < millis && claimed.any(|claimed| claimed > millis)
    }

    /// Returns true if another cluster wrote `earlier` while this timeline was being written.
    fn competes_with(&self, earlier: &Self) -> bool {
        let ends_after_start = |one: &Self, other: &Self| {
            parse_timeline(&other.name).is_some_and(|(_, start_millis)| one.end_unix_millis() > start_millis)
        };
        ends_after_start(earlier, self) && ends_after_start(self, earlier) && !self.continues(earlier)
    }

    /// Returns true if this timeline's log extends that of `earlier` without a restore in between.
    /// Two leaders of one cluster can write different timelines for a short time.
    fn continues(&self, earlier: &Self) -> bool {
        let last_entry = |timeline: &Self| {
            let last = timeline.segments.iter().max_by_key(|segment| segment.last)?;
            Some((last.last, last.term()?))
        };
        last_entry(self).zip(last_entry(earlier)).is_some_and(|((index, term), (earlier_index, earlier_term))| {
            index >= earlier_index && term.checked_sub(earlier_term).is_some_and(|gap| gap < RESTORE_TERM_GAP_MIN)
        })
    }

    fn covers(&self, target: RestorePoint) -> bool {
        let Some(first) = self.bases.first() else { return false };
        match target {
            RestorePoint::Newest => true,
            RestorePoint::Revision(revision) => (first.revision..=self.revision()).contains(&revision),
            RestorePoint::Time(millis) => first.unix_millis <= millis,
            RestorePoint::Entry(index) => first.index <= index,
        }
    }
}

/// Returns the uncorrected timestamp in an object name.
fn claimed_time(name: &str) -> Option<u64> {
    timestamp::parse_compact(name.split_once('/')?.1.split('-').nth(1)?)
}

/// Marks the reliable timestamps in `times`, which is in log order. These form the longest
/// non-decreasing subsequence that ends in the last timestamp, which is trusted because it is the
/// most recent reading.
fn find_reliable_times(times: &[u64]) -> Vec<bool> {
    let newest = times.last().copied().unwrap_or(0);
    // `ends[n]` is the position of the smallest time that ends a subsequence of length `n + 1`.
    // `predecessors` links each position to the previous position in its subsequence.
    let (mut ends, mut predecessors): (Vec<usize>, _) = (Vec::new(), vec![None; times.len()]);
    for (position, time) in times.iter().enumerate().filter(|(_, time)| **time <= newest) {
        let length = ends.partition_point(|end| times[*end] <= *time);
        predecessors[position] = length.checked_sub(1).map(|last| ends[last]);
        match ends.get_mut(length) {
            Some(end) => *end = position,
            None => ends.push(position),
        }
    }
    let mut reliable = vec![false; times.len()];
    iter::successors(ends.last().copied(), |position| predecessors[*position])
        .for_each(|position| reliable[position] = true);
    reliable
}

impl Catalog {
    /// Lists `store` and builds its catalog.
    ///
    /// # Errors
    /// Fails if the store cannot be listed.
    pub fn read(store: &dyn BackupStore) -> io::Result<Self> {
        Ok(Self::from_objects(&store.list()?))
    }

    /// Builds a catalog from a listing sorted by name. Ignores objects that are not backups.
    pub(crate) fn from_objects(items: &[ObjectInfo]) -> Self {
        let mut timelines: Vec<(u64, Timeline)> = Vec::new();
        for item in items {
            let name = item.name.split('/').next().unwrap_or_default();
            let Some((cluster_id, start_millis)) = parse_timeline(name) else { continue };
            let (base, segment) = (BaseBackup::parse(item), Segment::parse(item));
            if base.is_none() && segment.is_none() {
                continue;
            }
            if timelines.last().is_none_or(|(_, last)| last.name != name) {
                timelines.push((start_millis, Timeline { name: name.to_owned(), cluster_id, ..Timeline::default() }));
            }
            let (_, timeline) = timelines.last_mut().expect("a timeline was just pushed");
            timeline.bases.extend(base);
            timeline.segments.extend(segment);
        }
        timelines.sort_by_key(|(start_millis, _)| *start_millis);
        let sorted = timelines.into_iter().map(|(_, mut timeline)| {
            timeline.bases.sort_by_key(|base| base.index);
            timeline.segments.sort_by_key(|segment| (segment.first, segment.last));
            timeline.correct_times();
            timeline
        });
        let timelines: Vec<Timeline> = sorted.collect();
        Self { highest_revision: timelines.iter().map(Timeline::revision).max().unwrap_or(0), timelines }
    }

    /// Restricts the catalog to one timeline.
    #[must_use]
    pub(crate) fn restrict_to(mut self, timeline: &str) -> Self {
        self.timelines.retain(|candidate| candidate.name == timeline);
        self
    }

    /// Returns the newest timeline of a cluster.
    pub(crate) fn newest(&self, cluster_id: u64) -> Option<&Timeline> {
        self.timelines.iter().rfind(|timeline| timeline.cluster_id == cluster_id)
    }

    /// Returns the name of a timeline that a cluster with another ID wrote.
    pub(crate) fn foreign_timeline(&self, cluster_id: u64) -> Option<String> {
        self.timelines.iter().find(|timeline| timeline.cluster_id != cluster_id).map(|timeline| timeline.name.clone())
    }

    /// Returns the name for a timeline that starts now. The name sorts after the cluster's other
    /// timelines, even if a clock was ahead when they started.
    pub(crate) fn next_timeline_name(&self, cluster_id: u64, unix_millis: u64) -> String {
        let last = self.newest(cluster_id).and_then(|newest| parse_timeline(&newest.name));
        timeline_name(cluster_id, last.map_or(unix_millis, |(_, start_millis)| unix_millis.max(start_millis + 1)))
    }

    /// Plans a restore to `target`, using the newest timeline that covers it. Refuses to choose
    /// between timelines that were written at the same time, such as those of a cluster and its copy.
    ///
    /// # Errors
    /// Returns a message that explains why `target` cannot be restored and what is available.
    pub fn plan(&self, target: RestorePoint) -> Result<RestorePlan, String> {
        let Some(newest) = self.timelines.last() else { return Err("no backup found".to_owned()) };
        if let Some(other) = self.timelines.iter().find(|timeline| timeline.cluster_id != newest.cluster_id) {
            return Err(format!(
                "found backups of several clusters: append a timeline name to --from, such as /{} or /{}",
                newest.name, other.name
            ));
        }
        let mut candidates = self.timelines.iter().rev().filter(|timeline| timeline.covers(target));
        let Some(timeline) = candidates.next() else {
            return Err(format!("the restore point is not in the backup, which has {}", self.describe_coverage()));
        };
        if let Some(earlier) = candidates.find(|earlier| timeline.competes_with(earlier)) {
            return Err(format!(
                "two clusters wrote backups here at the same time: append a timeline name to --from, such as /{} \
                 (started first) or /{}",
                earlier.name, timeline.name
            ));
        }
        if timeline.is_ambiguous(target) {
            return Err(
                "the time is ambiguous because the leaders' clocks disagreed: pass a revision instead".to_owned()
            );
        }
        let is_before = |base: &&BaseBackup| match target {
            RestorePoint::Newest => true,
            RestorePoint::Revision(revision) => base.revision < revision,
            RestorePoint::Time(millis) => base.unix_millis <= millis,
            RestorePoint::Entry(index) => base.index <= index,
        };
        let mut bases: Vec<BaseBackup> = timeline.bases.iter().filter(is_before).rev().cloned().collect();
        // A base backup at exactly the target revision may include a later compaction, so prefer
        // replaying from an earlier base.
        let is_exact =
            |base: &&BaseBackup| matches!(target, RestorePoint::Revision(revision) if base.revision == revision);
        bases.extend(timeline.bases.iter().filter(is_exact).cloned());
        Ok(RestorePlan { timeline: timeline.name.clone(), bases, segments: timeline.segments.clone() })
    }

    /// Describes the restorable revisions and times, for error messages.
    pub(crate) fn describe_coverage(&self) -> String {
        let spans = self.timelines.iter().filter_map(|timeline| {
            let first = timeline.bases.first()?;
            let (from, to) = (timestamp::format(first.unix_millis), timestamp::format(timeline.end_unix_millis()));
            Some(format!("revisions {} to {}, from {from} to {to}", first.revision, timeline.revision()))
        });
        let spans: Vec<String> = spans.collect();
        if spans.is_empty() { "no base backup yet".to_owned() } else { spans.join("; ") }
    }

    /// Returns the time of a cluster's `count`-th newest base backup, or 0 if there are fewer.
    ///
    /// The uploader always retains as many base backups as fit in the retention period, regardless
    /// of age. Otherwise a clock that is ahead, or a long outage, would expire nearly all of them
    /// at once.
    pub(crate) fn nth_newest_base_time(&self, cluster_id: u64, count: usize) -> u64 {
        let own = self.timelines.iter().filter(|timeline| timeline.cluster_id == cluster_id);
        let mut times: Vec<u64> = own.flat_map(|timeline| &timeline.bases).map(|base| base.unix_millis).collect();
        times.sort_unstable();
        match count {
            0 => u64::MAX,
            _ => times.len().checked_sub(count).map_or(0, |position| times[position]),
        }
    }

    /// Caps the current time, `unix_millis`, at the timeline's last timestamp, for computing object
    /// ages.
    ///
    /// All other timestamps are corrected against the last one. If that came from a clock that is
    /// behind, every object would look expired by a correct clock.
    pub(crate) fn retention_now(&self, timeline: &str, unix_millis: u64) -> u64 {
        let own = self.timelines.iter().find(|own| own.name == timeline);
        own.map_or(unix_millis, |own| own.end_unix_millis().min(unix_millis))
    }

    /// Returns `timeline` and the timelines that it superseded, oldest first.
    ///
    /// A timeline that continued after this one started belongs to another cluster with the same ID,
    /// such as the source of a restored copy, which has its own retention period.
    fn lineage(&self, timeline: &str) -> Vec<&Timeline> {
        let Some((cluster_id, start_millis)) = parse_timeline(timeline) else { return Vec::new() };
        let is_superseded = |other: &Timeline| *other.name < *timeline && other.end_unix_millis() <= start_millis;
        let own = self.timelines.iter().filter(|other| other.cluster_id == cluster_id);
        own.filter(|other| other.name == timeline || is_superseded(other)).collect()
    }

    /// Returns the base backup from which a restore to `since_unix_millis` starts.
    pub(crate) fn anchor(&self, timeline: &str, since_unix_millis: u64) -> Option<&BaseBackup> {
        let mut bases = self.lineage(timeline).into_iter().flat_map(|timeline| &timeline.bases);
        bases.rfind(|base| base.unix_millis <= since_unix_millis)
    }

    /// Returns the cluster's objects that no restore point from `since_unix_millis` onward needs,
    /// provided that the [anchor](Catalog::anchor) is intact. Never includes the newest backup.
    /// `timeline` is the timeline that the cluster currently writes.
    pub(crate) fn expired_objects(&self, timeline: &str, since_unix_millis: u64) -> Vec<&str> {
        let Some(anchor) = self.anchor(timeline, since_unix_millis) else { return Vec::new() };
        let mut expired = Vec::new();
        for timeline @ Timeline { bases, segments, .. } in self.lineage(timeline) {
            if let Some(position) = bases.iter().position(|base| base == anchor) {
                expired.extend(bases[..position].iter().map(|older| &*older.name));
                // Keep the last segment, because a new leader identifies the timeline by it.
                let last = segments.last().map(|segment| segment.last);
                let is_covered = |segment: &&Segment| segment.last <= anchor.index && Some(segment.last) != last;
                expired.extend(segments.iter().filter(is_covered).map(|segment| &*segment.name));
                break;
            }
            if timeline.end_unix_millis() <= since_unix_millis {
                expired.extend(bases.iter().map(|base| &*base.name));
                expired.extend(segments.iter().map(|segment| &*segment.name));
            }
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Builds a listing with one entry and one revision per second. Each timeline is given as
    /// `(length, base interval, segment length)`.
    fn items(timelines: &[(u64, u64, u64)]) -> Vec<ObjectInfo> {
        let (mut items, mut now) = (Vec::new(), 1000);
        let mut put = |name| items.push(ObjectInfo { name, bytes: 1 });
        for &(length, base_every, segment_length) in timelines {
            let (start_second, name) = (now, timeline_name(7, now * 1000));
            for second in start_second..start_second + length {
                let index = second - start_second + 1;
                if (index - 1).is_multiple_of(base_every) {
                    put(BaseBackup::name(&name, second * 1000, index as i64, index));
                }
                if index.is_multiple_of(segment_length) {
                    put(Segment::name(&name, second * 1000, index as i64, index + 1 - segment_length, index));
                }
            }
            now += length + 5;
        }
        items.sort_by(|a, b| a.name.cmp(&b.name));
        items
    }

    /// Simulates a plan. Returns the last index reached and the objects used.
    fn simulate_restore(plan: &RestorePlan, target: RestorePoint) -> (u64, Vec<String>) {
        let base = &plan.bases[0];
        let (mut index, mut used) = (base.index, vec![base.name.clone()]);
        for segment in &plan.segments {
            let is_wanted = match target {
                RestorePoint::Newest => true,
                RestorePoint::Revision(revision) => (index as i64) < revision,
                RestorePoint::Time(millis) => segment.unix_millis <= millis,
                RestorePoint::Entry(last) => index < last,
            };
            if is_wanted && segment.first <= index + 1 && segment.last > index {
                index = segment.last;
                used.push(segment.name.clone());
            }
        }
        (index, used)
    }

    proptest! {
        #[test]
        fn expiry_preserves_every_retained_restore_point(
            timelines in prop::collection::vec((1_u64..40, 1_u64..15, 1_u64..9), 1..4),
            since in 990_u64..1150,
        ) {
            let items = items(&timelines);
            let full = Catalog::from_objects(&items);
            let expired = full.expired_objects(&full.newest(7).unwrap().name, since * 1000);
            let kept: Vec<ObjectInfo> = items.iter().filter(|item| !expired.contains(&&*item.name)).cloned().collect();
            let kept = Catalog::from_objects(&kept);
            for second in since..1150 {
                let target = RestorePoint::Time(second * 1000);
                match (full.plan(target), kept.plan(target)) {
                    (Ok(full), Ok(kept)) => prop_assert_eq!(
                        simulate_restore(&full, target),
                        simulate_restore(&kept, target)
                    ),
                    (full, kept) => prop_assert!(full.is_err() && kept.is_err(), "{:?} {:?}", full, kept),
                }
            }
            prop_assert_eq!(
                kept.newest(7).map(|last| last.segments.last()),
                full.newest(7).map(|last| last.segments.last())
            );
        }
    }

    #[test]
    fn term_in_segment_name_is_optional() {
        let without = Segment::name(&timeline_name(7, 1000), 2000, 5, 3, 9);
        for (name, term) in [(Segment::with_term(&without, 12), Some(12)), (without, None)] {
            let parsed = Segment::parse(&ObjectInfo { name, bytes: 1 }).unwrap();
            assert_eq!((parsed.first, parsed.last, parsed.term()), (3, 9, term));
            let unfinished = ObjectInfo { name: format!("{}.part", parsed.name), bytes: 1 };
            assert_eq!(Segment::parse(&unfinished), None);
        }
    }

    #[test]
    fn newest_covering_timeline_is_chosen() {
        let catalog = Catalog::from_objects(&items(&[(30, 10, 5), (12, 10, 5)]));
        let timeline = |target| catalog.plan(target).map(|plan| plan.timeline);
        let [old, new] = [0, 1].map(|position| Ok(catalog.timelines[position].name.clone()));
        assert_eq!(timeline(RestorePoint::Revision(11)), new);
        assert_eq!(timeline(RestorePoint::Revision(25)), old);
        assert_eq!(timeline(RestorePoint::Time(1_020_000)), old);
        assert_eq!(timeline(RestorePoint::Newest), new);
        assert!(timeline(RestorePoint::Revision(31)).unwrap_err().contains("revisions 1 to 30"));
        assert!(timeline(RestorePoint::Time(999_000)).is_err());
        assert_eq!(catalog.plan(RestorePoint::Revision(25)).unwrap().bases[0].revision, 21);
    }

    #[test]
    fn timelines_that_overlap_in_time_need_a_name() {
        /// The first and last second, the first index and the term. There is one entry per second.
        type Span = (u64, u64, u64, u64);
        const RESTORED: u64 = 30_000_000;
        let catalog = |spans: &[Span]| {
            let mut names = Vec::new();
            for &(start, end, first, term) in spans {
                let (timeline, last) = (timeline_name(7, start * 1000), first + end - start);
                names.push(BaseBackup::name(&timeline, start * 1000, first as i64, first));
                names.push(Segment::with_term(&Segment::name(&timeline, end * 1000, last as i64, first, last), term));
            }
            Catalog::from_objects(&names.into_iter().map(|name| ObjectInfo { name, bytes: 1 }).collect::<Vec<_>>())
        };
        let (source, copy) = ((10, 50, 10, 2), (20, 30, 20, RESTORED));
        let cases: [(&str, &[Span], RestorePoint, Option<usize>); 9] = [
            ("a copy ran for a while", &[source, copy], RestorePoint::Newest, None),
            ("a copy outlived its source", &[source, (20, 90, 20, RESTORED)], RestorePoint::Newest, None),
            ("a copied disk ran for a while", &[source, (20, 30, 20, 3)], RestorePoint::Newest, None),
            ("a time after the copy started", &[source, copy], RestorePoint::Time(40_000), None),
            ("a time before the copy started", &[source, copy], RestorePoint::Time(15_000), Some(0)),
            ("a revision that only the source has", &[source, copy], RestorePoint::Revision(45), Some(0)),
            ("a restore after the source stopped", &[source, (60, 70, 3, RESTORED)], RestorePoint::Newest, Some(1)),
            ("a restore after both stopped", &[source, copy, (60, 70, 3, RESTORED)], RestorePoint::Newest, Some(2)),
            ("a new leader started a timeline", &[source, (48, 70, 48, 3)], RestorePoint::Newest, Some(1)),
        ];
        for (case, spans, target, expected) in cases {
            let catalog = catalog(spans);
            match (catalog.plan(target), expected) {
                (Ok(plan), Some(position)) => assert_eq!(plan.timeline, catalog.timelines[position].name, "{case}"),
                (Err(error), None) => assert!(error.contains("at the same time"), "{case}: {error}"),
                (plan, _) => panic!("{case}: {plan:?}"),
            }
            let name = catalog.timelines[0].name.clone();
            assert!(catalog.restrict_to(&name).plan(target).is_ok(), "{case}");
        }
    }

    #[test]
    fn temporary_clock_error_loses_no_restore_point() {
        let name = timeline_name(7, 1000);
        for wrong_millis in [0, 1_000_000] {
            let mut items = Vec::new();
            for second in 1..100_u64 {
                let millis = if (50..53).contains(&second) { wrong_millis } else { second * 1000 };
                if second.is_multiple_of(10) {
                    items.push(ObjectInfo { name: BaseBackup::name(&name, millis, second as i64, second), bytes: 1 });
                }
                items.push(ObjectInfo { name: Segment::name(&name, millis, second as i64, second, second), bytes: 1 });
            }
            let catalog = Catalog::from_objects(&items);
            let base_at = |second: u64| catalog.plan(RestorePoint::Time(second * 1000)).unwrap().bases[0].index;
            assert_eq!([45, 52, 53, 99].map(base_at), [40, 40, 50, 90], "{wrong_millis}");
            // Expect all bases before the last old base to expire, and the segments up to that
            // base.
            let expired = |since| catalog.expired_objects(&name, since).len();
            assert_eq!([45_000, 75_000].map(expired), [3 + 40, 6 + 70], "{wrong_millis}");
        }
    }

    /// A base backup takes minutes, so another member may be the leader when expiry runs. Its slow
    /// clock must not make the existing backups look expired.
    #[test]
    fn slow_clock_of_new_leader_expires_nothing() {
        let name = timeline_name(7, 1000);
        for (last_millis, removed) in [(5000, 0), (1_100_000, 50)] {
            let base = |second: u64| ObjectInfo {
                name: BaseBackup::name(&name, second * 1000, second as i64, second),
                bytes: 1,
            };
            let mut items: Vec<ObjectInfo> = (1000..1100).map(base).collect();
            items.push(ObjectInfo { name: Segment::name(&name, last_millis, 1100, 1100, 1100), bytes: 1 });
            let catalog = Catalog::from_objects(&items);
            let since = catalog.retention_now(&name, 1_100_000).saturating_sub(50_000);
            assert_eq!(catalog.expired_objects(&name, since).len(), removed, "{last_millis}");
        }
    }

    /// If the last leader's clock is hours behind, a restore to a time before an accident could
    /// otherwise return the state after it.
    #[test]
    fn ambiguous_time_is_rejected() {
        let name = timeline_name(7, 1000);
        let segment = |second: u64, index: u64| ObjectInfo {
            name: Segment::name(&name, second * 1000, index as i64, index, index),
            bytes: 1,
        };
        let mut items = vec![ObjectInfo { name: BaseBackup::name(&name, 1000, 1, 1), bytes: 1 }];
        items.extend((2..100).map(|second| segment(second, second)));
        items.push(segment(50, 100));
        let catalog = Catalog::from_objects(&items);
        let plan = |second: u64| catalog.plan(RestorePoint::Time(second * 1000));
        assert!(plan(40).is_ok() && plan(100).is_ok());
        assert!(plan(70).unwrap_err().contains("revision"));
    }

    #[test]
    fn old_bases_expire_on_idle_cluster() {
        let name = timeline_name(7, 1000);
        let items =
            [1000, 2000, 3000, 4000].map(|millis| ObjectInfo { name: BaseBackup::name(&name, millis, 5, 9), bytes: 1 });
        let catalog = Catalog::from_objects(&items);
        assert_eq!(catalog.expired_objects(&name, 3500), [&*items[0].name, &*items[1].name]);
    }

    #[test]
    fn restored_copy_in_same_store_does_not_expire_source_backups() {
        let [first, copy] = [1000, 5000].map(|millis| timeline_name(7, millis));
        let catalog = |last_write_second| {
            let mut items = Vec::new();
            for (name, seconds) in [(&first, 1..last_write_second), (&copy, 5..20_u64)] {
                for second in seconds {
                    let (millis, revision) = (second * 1000, second as i64);
                    items.push(ObjectInfo { name: BaseBackup::name(name, millis, revision, second), bytes: 1 });
                    items.push(ObjectInfo { name: Segment::name(name, millis, revision, second, second), bytes: 1 });
                }
            }
            Catalog::from_objects(&items)
        };
        let oldest = |last_write_second, own: &str| {
            let catalog = catalog(last_write_second);
            let expired = catalog.expired_objects(own, 10_000);
            let is_retained = |base: &&BaseBackup| !expired.contains(&&*base.name);
            let oldest = |timeline: &Timeline| timeline.bases.iter().find(is_retained).map(|base| base.unix_millis);
            catalog.timelines.iter().map(oldest).collect::<Vec<_>>()
        };
        assert_eq!(oldest(20, &first), [Some(10_000), Some(5000)]);
        assert_eq!(oldest(20, &copy), [Some(1000), Some(10_000)]);
        assert_eq!(oldest(8, &copy), [Some(1000), Some(10_000)], "the source may be idle");
        assert_eq!(oldest(4, &copy), [None, Some(10_000)], "the first timeline is superseded");
    }

    #[test]
    fn contiguous_range_starts_after_last_gap() {
        let segment = |first, last| Segment { name: String::new(), bytes: 1, first, last, revision: 1, unix_millis: 1 };
        let contiguous_from = |segments| Timeline { segments, ..Timeline::default() }.contiguous_from();
        assert_eq!(contiguous_from(vec![]), 0);
        assert_eq!(contiguous_from(vec![segment(3, 5), segment(5, 9), segment(10, 12)]), 3);
        assert_eq!(contiguous_from(vec![segment(3, 5), segment(7, 9), segment(10, 12)]), 7);
        assert_eq!(contiguous_from(vec![segment(3, 9), segment(4, 5), segment(10, 12)]), 3);
    }

    #[test]
    fn other_clusters_backups_are_neither_used_nor_expired() {
        let mut items = items(&[(30, 10, 5)]);
        items.push(ObjectInfo { name: BaseBackup::name(&timeline_name(9, 5_000_000), 5_000_000, 3, 3), bytes: 1 });
        items.push(ObjectInfo { name: "notes/readme.txt".to_owned(), bytes: 1 });
        let catalog = Catalog::from_objects(&items);
        assert!(catalog.plan(RestorePoint::Newest).unwrap_err().contains("several clusters"));
        assert_eq!(catalog.expired_objects(&timeline_name(9, 5_000_000), u64::MAX), Vec::<&str>::new());
        let name = catalog.timelines[0].name.clone();
        assert!(catalog.expired_objects(&name, u64::MAX).iter().all(|name| name.starts_with("0000000000000007-")));
        assert_eq!(catalog.restrict_to(&name).plan(RestorePoint::Newest).map(|plan| plan.timeline), Ok(name));
    }
}

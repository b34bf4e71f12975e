//! Backup verification for `kelson backup verify`: reads every object in a store and reports
//! corruption and gaps. All functions block.

use std::collections::BTreeSet;

use kelson_store::storage::etcd_snapshot::verify_stream;

use super::catalog::{BaseBackup, Catalog, Segment, Timeline, parse_timeline};
use super::read::{self, ReadError};
use super::segment::Record;
use super::store::BackupStore;

/// The verification stops after the store has failed for this many objects in a row.
const UNAVAILABLE_MAX: usize = 5;

/// The result of [`verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Number of objects read.
    pub objects: usize,
    /// Total size of the objects read.
    pub bytes: u64,
    /// Problems found. Each message names the object or location.
    pub findings: Vec<String>,
}

/// Reads every object in full and checks for gaps between them.
pub fn verify(store: &dyn BackupStore, catalog: &Catalog) -> Report {
    let mut report = Report::default();
    let mut missing = Vec::new();
    let mut unavailable_count = 0;
    for timeline in &catalog.timelines {
        let Timeline { bases, segments, .. } = timeline;
        read::prefetch(store, segments);
        let bases = bases.iter().map(|base| (&base.name, base.bytes, check_base(store, base)));
        let segments = segments.iter().map(|segment| (&segment.name, segment.bytes, check_segment(store, segment)));
        for (name, bytes, result) in bases.chain(segments) {
            let is_unavailable = matches!(result, Err(ReadError::Unavailable(_)));
            unavailable_count =
                if is_unavailable && !store.exists(name).unwrap_or(false) { unavailable_count + 1 } else { 0 };
            match result {
                Ok(()) => {}
                Err(ReadError::Missing(reason)) => {
                    missing.push((name, bytes, reason));
                    continue;
                }
                Err(ReadError::Corrupt(reason)) => report.findings.push(format!("{name}: {reason}")),
                Err(error) => report.findings.push(format!("{name}: not checked, because it is unavailable: {error}")),
            }
            report.objects += 1;
            report.bytes += bytes;
            if unavailable_count == UNAVAILABLE_MAX {
                report.findings.push("the store is unavailable, so the other objects were not checked".to_owned());
                return report;
            }
        }
    }
    // A running cluster may expire objects during the verification, which is not an error. Expiry
    // never removes everything, so an empty listing means that the store is unavailable.
    let listing = if missing.is_empty() { Vec::new() } else { store.list().unwrap_or_default() };
    let existing: BTreeSet<_> = listing.into_iter().map(|item| item.name).collect();
    for (name, bytes, reason) in missing {
        if existing.is_empty() || existing.contains(name) {
            report.objects += 1;
            report.bytes += bytes;
            report.findings.push(format!("{name}: {reason}"));
        }
    }
    report.findings.extend(catalog.timelines.iter().flat_map(find_gaps));
    if catalog.timelines.is_empty() {
        report.findings.push("no backup found".to_owned());
    }
    let is_own = |name: &str| parse_timeline(name).is_some_and(|(cluster, _)| catalog.newest(cluster).is_some());
    let groups = store.unreadable_groups();
    report.findings.extend(groups.iter().filter(|(name, _)| is_own(name)).map(|(_, error)| error.to_string()));
    report
}

/// Reads a base backup in full and checks its hash.
pub(super) fn check_base(store: &dyn BackupStore, base: &BaseBackup) -> Result<(), ReadError> {
    Ok(store.reader(&base.name).and_then(verify_stream)?)
}

/// Reads a segment and checks that it holds the entries in its name.
pub(super) fn check_segment(store: &dyn BackupStore, expected: &Segment) -> Result<(), ReadError> {
    let records = read::segment(store, expected)?;
    let mut next = expected.first;
    for record in records {
        if let Record::Entry(entry) = record {
            if entry.index != next {
                return Err(ReadError::Corrupt(format!("found entry {}, expected entry {next}", entry.index)));
            }
            next += 1;
        }
    }
    if next == expected.last + 1 {
        Ok(())
    } else {
        Err(ReadError::Corrupt(format!("segment ends before entry {next}")))
    }
}

/// Describes the entries missing between the first base backup and the last segment.
pub fn find_gaps(timeline: &Timeline) -> Vec<String> {
    let mut gaps = Vec::new();
    let Some(mut reached) = timeline.bases.first().map(|base| base.index) else {
        return vec![format!("{}: no base backup to restore from", timeline.name)];
    };
    for segment in &timeline.segments {
        if segment.first > reached + 1 {
            let (from, to) = (reached + 1, segment.first - 1);
            gaps.push(format!("{}: entries {from} to {to} are missing", timeline.name));
        }
        reached = reached.max(segment.last);
    }
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::store::DirectoryStore;
    use kelson_base::config::DiskReserve;

    #[test]
    fn concurrently_expired_objects_are_not_reported() {
        let dir = tempfile::tempdir().unwrap();
        let store = DirectoryStore::new(dir.path(), DiskReserve::Off);
        let name = |index| Segment::name("0000000000000007-20261219T010733.123Z", 1000, 1, index, index);
        (1..4).for_each(|index| store.put(&name(index), b"").unwrap());
        let catalog = Catalog::read(&store).unwrap();
        (1..3).for_each(|index| store.remove(&name(index)).unwrap());
        let report = verify(&store, &catalog);
        assert_eq!((report.objects, report.findings.len()), (1, 2), "{report:?}");
        assert!(report.findings[0].starts_with(&name(3)), "{report:?}");
        assert!(report.findings[1].contains("no base backup"), "{report:?}");
        store.remove(&name(3)).unwrap();
        assert_eq!(verify(&store, &catalog).objects, 3, "an unavailable store must not pass");
    }

    #[test]
    fn gaps_and_missing_base_are_reported() {
        let segment = |first, last| Segment { name: String::new(), bytes: 1, first, last, revision: 1, unix_millis: 1 };
        let base = BaseBackup { name: String::new(), bytes: 1, index: 4, revision: 1, unix_millis: 1 };
        let segments = vec![segment(2, 5), segment(6, 8), segment(10, 11)];
        let mut timeline = Timeline { name: "t".to_owned(), cluster_id: 1, bases: vec![base], segments };
        assert_eq!(find_gaps(&timeline), ["t: entries 9 to 9 are missing"]);
        timeline.bases.clear();
        assert!(find_gaps(&timeline)[0].contains("no base backup"));
    }
}

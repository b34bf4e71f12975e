//! Backup verification for `kelson backup verify`: reads every object in a store and reports
//! corruption and gaps. All functions block.

use std::collections::BTreeSet;

use super::catalog::{BaseBackup, Catalog, Segment, Timeline, parse_timeline};
use super::segment::{self, Record};
use super::store::BackupStore;
use crate::storage::etcd_snapshot::verify_stream;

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
    let (mut checked, mut missing) = (Vec::new(), Vec::new());
    for timeline in &catalog.timelines {
        let Timeline { bases, segments, .. } = timeline;
        checked.extend(bases.iter().map(|base| (&*base.name, base.bytes, check_base(store, base).err())));
        checked.extend(
            segments.iter().map(|segment| (&*segment.name, segment.bytes, check_segment(store, segment).err())),
        );
        missing.extend(find_gaps(timeline));
    }
    // A running cluster may expire objects during the verification, which is not an error.
    let has_failed = checked.iter().any(|(.., reason)| reason.is_some());
    // Expiry never removes everything, so an empty listing means that the store is unavailable.
    let existing = has_failed.then(|| store.list().ok()).flatten().filter(|items| !items.is_empty());
    let existing = existing.map(|items| items.into_iter().map(|item| item.name).collect::<BTreeSet<_>>());
    let is_gone = |name: &str| existing.as_ref().is_some_and(|existing| !existing.contains(name));
    let mut report = Report::default();
    for (name, bytes, reason) in checked {
        if reason.is_some() && is_gone(name) && store.exists(name).is_ok_and(|exists| !exists) {
            continue;
        }
        report.objects += 1;
        report.bytes += bytes;
        report.findings.extend(reason.map(|reason| format!("{name}: {reason}")));
    }
    report.findings.extend(missing);
    if catalog.timelines.is_empty() {
        report.findings.push("no backup found".to_owned());
    }
    let is_own = |name: &str| parse_timeline(name).is_some_and(|(cluster, _)| catalog.newest(cluster).is_some());
    match store.unreadable_groups() {
        Ok(groups) => {
            report.findings.extend(groups.iter().filter(|(name, _)| is_own(name)).map(|(_, error)| error.to_string()))
        }
        Err(error) => report.findings.push(error.to_string()),
    }
    report
}

/// Reads a base backup in full and checks its hash.
pub(super) fn check_base(store: &dyn BackupStore, base: &BaseBackup) -> Result<(), String> {
    store.reader(&base.name).and_then(verify_stream).map_err(|error| error.to_string())
}

/// Reads a segment and checks that it holds the entries in its name.
pub(super) fn check_segment(store: &dyn BackupStore, expected: &Segment) -> Result<(), String> {
    let records = segment::decode(store.get(&expected.name).map_err(|error| error.to_string())?)?;
    let mut next = expected.first;
    for record in records {
        if let Record::Entry(entry) = record {
            if entry.index != next {
                return Err(format!("found entry {}, expected entry {next}", entry.index));
            }
            next += 1;
        }
    }
    if next == expected.last + 1 { Ok(()) } else { Err(format!("segment ends before entry {next}")) }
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
    use crate::config::DiskReserve;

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

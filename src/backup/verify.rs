//! Reads everything in a depot and says what is wrong with it; blocks.

use std::collections::BTreeSet;

use super::catalog::{Base, Catalogue, Segment, Timeline, parse_timeline};
use super::segment::{self, Record};
use super::store::Depot;
use crate::storage::etcd_snapshot::SnapshotReader;

/// What was read, and what is wrong.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Objects read.
    pub objects: usize,
    /// Their bytes.
    pub bytes: u64,
    /// What is wrong, each with the object or the place.
    pub findings: Vec<String>,
}

/// Reads every object whole, and looks for what is missing between them.
pub fn verify(depot: &dyn Depot, catalogue: &Catalogue) -> Report {
    let (mut checked, mut missing) = (Vec::new(), Vec::new());
    for timeline in &catalogue.timelines {
        let Timeline { bases, segments, .. } = timeline;
        checked.extend(bases.iter().map(|base| (&*base.name, base.bytes, check_base(depot, base).err())));
        checked.extend(segments.iter().map(|one| (&*one.name, one.bytes, check_segment(depot, one).err())));
        missing.extend(holes(timeline));
    }
    // A cluster that runs removes what is too old, and reading everything takes a while.
    let has_failed = checked.iter().any(|(.., reason)| reason.is_some());
    // It never removes everything: then the place itself is away.
    let there = has_failed.then(|| depot.list().ok()).flatten().filter(|items| !items.is_empty());
    let there = there.map(|items| items.into_iter().map(|item| item.name).collect::<BTreeSet<_>>());
    let is_gone = |name: &str| there.as_ref().is_some_and(|there| !there.contains(name));
    let mut report = Report::default();
    for (name, bytes, reason) in checked {
        if reason.is_some() && is_gone(name) {
            continue;
        }
        report.objects += 1;
        report.bytes += bytes;
        report.findings.extend(reason.map(|reason| format!("{name}: {reason}")));
    }
    report.findings.extend(missing);
    let is_own = |name: &str| parse_timeline(name).is_some_and(|(cluster, _)| catalogue.newest(cluster).is_some());
    match depot.unreadable() {
        Ok(groups) => {
            report.findings.extend(groups.iter().filter(|(name, _)| is_own(name)).map(|(_, error)| error.to_string()))
        }
        Err(error) => report.findings.push(error.to_string()),
    }
    report
}

fn check_base(depot: &dyn Depot, base: &Base) -> Result<(), String> {
    let file = depot.fetch(&base.name).map_err(|error| error.to_string())?;
    let file = SnapshotReader::open_on(&*depot.disk(), &file.path);
    file.and_then(|file| file.verify_hash()).map(drop).map_err(|error| error.to_string())
}

fn check_segment(depot: &dyn Depot, found: &Segment) -> Result<(), String> {
    let records = segment::decode(depot.get(&found.name).map_err(|error| error.to_string())?)?;
    let mut next = found.first;
    for record in records {
        if let Record::Entry(entry) = record {
            if entry.index != next {
                return Err(format!("entry {} stands where {next} should", entry.index));
            }
            next += 1;
        }
    }
    if next == found.last + 1 { Ok(()) } else { Err(format!("it ends before entry {next}")) }
}

/// What lies between the first state and the last entry, and is not there.
fn holes(timeline: &Timeline) -> Vec<String> {
    let mut holes = Vec::new();
    let Some(mut reached) = timeline.bases.first().map(|base| base.index) else {
        return vec![format!("{}: there is no state from which to begin", timeline.name)];
    };
    for segment in &timeline.segments {
        if segment.first > reached + 1 {
            let (from, to) = (reached + 1, segment.first - 1);
            holes.push(format!("{}: entries {from} to {to} are missing", timeline.name));
        }
        reached = reached.max(segment.last);
    }
    holes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::store::Directory;
    use crate::config::DiskReserve;

    #[test]
    fn what_is_removed_meanwhile_for_its_age_is_no_damage() {
        let place = tempfile::tempdir().unwrap();
        let depot = Directory::new(place.path(), DiskReserve::Off);
        let name = |index| Segment::name("0000000000000007-20261219T010733.123Z", 1000, 1, index, index);
        (1..4).for_each(|index| depot.put(&name(index), b"").unwrap());
        let catalogue = Catalogue::read(&depot).unwrap();
        (1..3).for_each(|index| depot.remove(&name(index)).unwrap());
        let report = verify(&depot, &catalogue);
        assert_eq!((report.objects, report.findings.len()), (1, 2), "{report:?}");
        assert!(report.findings[0].starts_with(&name(3)), "{report:?}");
        assert!(report.findings[1].contains("no state"), "{report:?}");
        depot.remove(&name(3)).unwrap();
        assert_eq!(verify(&depot, &catalogue).objects, 3, "a place that is away is no place without damage");
    }

    #[test]
    fn what_is_missing_is_named() {
        let segment = |first, last| Segment { name: String::new(), bytes: 1, first, last, revision: 1, unix_millis: 1 };
        let base = Base { name: String::new(), bytes: 1, index: 4, revision: 1, unix_millis: 1 };
        let segments = vec![segment(2, 5), segment(6, 8), segment(10, 11)];
        let mut timeline = Timeline { name: "t".to_owned(), cluster: 1, bases: vec![base], segments };
        assert_eq!(holes(&timeline), ["t: entries 9 to 9 are missing"]);
        timeline.bases.clear();
        assert!(holes(&timeline)[0].contains("no state"));
    }
}

//! Tests the recovery checker on scripted histories.

use self::Event::{Abort, Canceled, List, Put, Restore, Resume, StaleList, Unfinished, Wipe};
use super::*;
use crate::check::finding::Judgement;
use crate::history::op::{Outcome, Range, Reply};
use crate::history::stream::{self, Listing, Message};

/// Keys with their revisions, such as `a2 b3`.
type Writes = &'static str;

/// One step of a history. Each ends before the next begins.
#[derive(Clone, Copy)]
enum Event {
    Put(Writes),
    /// A linearizable list, with its revision.
    List(i64, Writes),
    /// A serializable list.
    StaleList(i64, Writes),
    /// A resumed watch, with the client's cache and the delivered events.
    Resume(Writes, Writes),
    /// A resumed watch whose revision is compacted.
    Canceled,
    Wipe,
    /// A restore, with its restore point.
    Restore(u64),
    /// A wipe without evidence.
    Unfinished,
    /// The harness gives up.
    Abort,
}

fn kvs(writes: Writes) -> Vec<Kv> {
    let kv = |word: &str| Kv { key: word[..1].into(), mod_revision: word[1..].parse().unwrap(), ..Kv::default() };
    writes.split_whitespace().map(kv).collect()
}

/// Returns a history with the writes `a2` and `b3`, followed by `events`.
fn history(events: &[Event]) -> History {
    let mut history = History::default();
    for (id, event) in (1..).zip([Put("a2"), Put("b3")].iter().chain(events)) {
        let (start, end) = (id * 10, id * 10 + 5);
        let op = |request, rev, kvs| {
            let outcome = Outcome::Ok { out: Reply { rev, kvs, ..Reply::default() } };
            Op { id, process: 0, node: 0, start, end, request, outcome }
        };
        let list = |serializable| Request::Range(Range { serializable, ..Range::default() });
        let watch = |cache, message| Stream {
            id,
            opened: start,
            resumes: Some(0),
            listing: Some(Listing { rev: 0, kvs: kvs(cache) }),
            messages: vec![message],
            ..Stream::default()
        };
        let fault = |name: &str, evidence: &str, effect| Fault {
            name: name.into(),
            evidence: evidence.into(),
            start,
            end,
            effect,
            ..Fault::default()
        };
        match *event {
            Put(write) => {
                let kv = kvs(write).remove(0);
                history.ops.push(op(Request::put(kv.key, ""), kv.mod_revision, Vec::new()));
            }
            List(revision, writes) => history.ops.push(op(list(false), revision, kvs(writes))),
            StaleList(revision, writes) => history.ops.push(op(list(true), revision, kvs(writes))),
            Resume(cache, writes) => {
                let events = kvs(writes).into_iter().map(|kv| stream::Event { kv, ..Default::default() }).collect();
                history.streams.push(watch(cache, Message { events, ..Message::default() }));
            }
            Canceled => {
                history
                    .streams
                    .push(watch("", Message { canceled: true, compact_revision: 100, ..Message::default() }));
            }
            Wipe => history.faults.push(fault(WIPE, "refused", 1)),
            Restore(point) => history.faults.push(fault(RESTORE, "restored", point)),
            Unfinished => history.faults.push(fault(WIPE, "", 0)),
            Abort => history.faults.push(fault(HARNESS, "timed out", 1)),
        }
    }
    history
}

/// A correct restore to revision 2, which discards `b3`.
const RESTORED: &[Event] = &[Restore(2), Put("c101"), Canceled, List(101, "a2 c101")];

fn after_restore(events: &[Event]) -> Vec<Event> {
    [RESTORED, events].concat()
}

#[test]
fn accepts_correct_recoveries() {
    for (case, events) in [
        ("a refused start", vec![Wipe, Put("c4"), List(4, "a2 b3 c4")]),
        ("a stale read", vec![Wipe, Put("c4"), StaleList(2, "a2"), List(4, "a2 b3 c4")]),
        ("an unacknowledged write", vec![Wipe, Put("d5"), List(5, "a2 b3 c4 d5")]),
        ("a bumped restore", RESTORED.to_vec()),
        ("a wipe that needs a restore", [&[Wipe], RESTORED].concat()),
        ("a restore that loses nothing", vec![Restore(2), Put("c101"), Canceled, List(101, "a2 b3 c101")]),
        ("a second restore", after_restore(&[Restore(2), Put("d201"), Canceled, List(201, "a2 d201")])),
        ("a later watch", after_restore(&[Put("d102"), Resume("a2 c101", "d102"), List(102, "a2 c101 d102")])),
    ] {
        let finding = check(&history(&events));
        assert_eq!(finding.judgement, Judgement::Valid, "{case}: {finding}");
    }
}

#[test]
fn rejects_each_violation() {
    let cases: Vec<(&str, Vec<Event>, &[&str])> = vec![
        ("an empty start", vec![Wipe, List(1, "")], &["empty-history", "revision-went-back"]),
        ("an empty serializable read", vec![Wipe, StaleList(1, "")], &["empty-history"]),
        ("an empty restore", vec![Restore(2), List(100, "")], &["empty-history"]),
        ("a write that misses the cluster", vec![Wipe, Put("c9"), List(9, "a2 b3")], &["second-history"]),
        ("a loss below the restore point", vec![Restore(3), List(100, "a2")], &["second-history"]),
        ("a loss before the restore", vec![List(100, "a2"), Restore(2)], &["second-history"]),
        ("a loss after the restore", after_restore(&[List(200, "a2")]), &["second-history"]),
        ("two restored states", vec![Restore(2), List(100, "a2 b3"), List(200, "a2")], &["second-history"]),
        ("a restore without a bump", vec![Restore(2), List(2, "a2")], &["revision-went-back"]),
        ("a revision with two puts", vec![Restore(2), Put("c3")], &["reused-revision"]),
        ("a reuse that a list shows", vec![Restore(2), List(4, "a2 c3 d4")], &["reused-revision"]),
        ("a reuse that a watch shows", vec![Restore(2), Resume("a2", "c3")], &["reused-revision"]),
        ("the same bump twice", after_restore(&[Restore(2), Put("d101")]), &["reused-revision"]),
        (
            "a revision with two states",
            vec![Restore(3), List(100, "a2 b3"), Restore(2), List(100, "a2")],
            &["two-states"],
        ),
        (
            "a watch that resumes in another history",
            vec![Restore(2), Resume("a2 b3", "d4"), List(4, "a2 c3 d4")],
            &["reused-revision", "skipped-write", "stale-cache"],
        ),
        ("a watch with a gap", vec![Wipe, Resume("a2", "c4"), List(4, "a2 b3 c4")], &["skipped-write"]),
        (
            "a bump without a compaction",
            vec![Restore(2), Resume("a2 b3", "c101"), List(101, "a2 c101")],
            &["stale-cache"],
        ),
    ];
    for (case, events, expected) in cases {
        let finding = check(&history(&events));
        let names: BTreeSet<_> = finding.anomalies.iter().map(|anomaly| anomaly.name.as_str()).collect();
        assert_eq!(Vec::from_iter(names), expected, "{case}");
    }
}

#[test]
fn run_that_tests_nothing_is_unknown() {
    for (events, reason) in [
        (vec![List(3, "a2 b3")], "no wipe and no restore"),
        (vec![Unfinished, Put("c4"), List(4, "a2 b3 c4")], "not completed"),
        (vec![Wipe, Put("c4")], "successful write and read"),
        (vec![Wipe, List(3, "a2 b3")], "successful write and read"),
        (vec![Wipe, Put("c4"), StaleList(4, "a2 b3 c4")], "successful write and read"),
        ([&[Restore(2)], RESTORED].concat(), "successful write and read"),
        (vec![Restore(2), Put("c101"), List(101, "a2 c101")], "resumed watch"),
        (vec![Restore(2), Put("c101"), List(101, "a2 c101"), Resume("a2", "")], "resumed watch"),
        (vec![Restore(2), Put("c4"), Resume("a2 b3", "c4"), List(4, "a2 b3 c4")], "no visible effect"),
        (after_restore(&[Abort]), "timed out"),
    ] {
        let finding = check(&history(&events));
        assert_eq!(finding.judgement, Judgement::Unknown, "{reason}: {finding}");
        assert!(finding.undecided[0].contains(reason), "{reason}: {finding}");
    }
}

#[test]
fn wipe_of_an_empty_store_is_unknown() {
    let mut history = history(&[Wipe, Put("c2"), List(2, "c2")]);
    history.ops.drain(..2);
    assert_eq!(check(&history).undecided, ["fault 1, a wipe, followed no acknowledged write"]);
}

#[test]
fn concurrent_list_may_lack_a_write() {
    let mut history = history(&[Wipe, Put("c4"), List(3, "a2 b3")]);
    history.ops[3].start = history.ops[2].start;
    assert_eq!(check(&history).judgement, Judgement::Valid);
}

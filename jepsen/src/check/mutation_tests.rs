//! Mutation tests of the checkers. Across several seeds, histories from the correct model must be
//! valid, and the expected checkers must detect each injected bug.

use super::finding::{Finding, Judgement};
use super::judge::{judge, worst};
use super::revisions::resolve_rejections;
use crate::history::files::{Fault, History};
use crate::history::op::{Failure, Member, Op, Outcome, Range, Reply, Request};
use crate::history::stream::{Ended, Entry, Event, Message, Stream};
use crate::rng::Rng;
use crate::simulate::{Bug, Options, simulate};
use crate::workload::Kind;

/// Seeds per test case.
const SEEDS: u64 = 8;
/// Operations per history.
const OPS: usize = 1200;

fn shown(findings: &[Finding]) -> String {
    findings.iter().map(|finding| format!("{finding}\n")).collect()
}

#[test]
fn histories_without_a_bug_are_valid() {
    // The `api` workload has no scripts, and its checker has tests of its own.
    for kind in Kind::ALL.into_iter().filter(|kind| *kind != Kind::Api) {
        for seed in 0..SEEDS {
            let (history, trigger_count) = simulate(Options::new(kind, seed, OPS));
            let findings = judge(&history);
            assert_eq!(
                (worst(&findings), trigger_count),
                (Judgement::Valid, 0),
                "{kind:?} seed {seed}\n{}",
                shown(&findings)
            );
            assert!(findings.iter().any(|finding| finding.checked > 100), "{kind:?} seed {seed}: nothing was checked");
        }
    }
}

#[test]
fn watch_workload_without_streams_is_unknown() {
    let (mut history, _) = simulate(Options::new(Kind::Watch, 1, OPS));
    history.streams.clear();
    assert_eq!(worst(&judge(&history)), Judgement::Unknown);
}

#[test]
fn simulated_history_is_deterministic() {
    let options = Options::new(Kind::Kubernetes, 3, 300);
    assert_eq!(simulate(options).0, simulate(options).0);
}

/// Injects `bug` and asserts that all `checkers` detect it whenever it triggered at least `needed`
/// times.
fn planted(kind: Kind, bug: Bug, needed: u64, checkers: &[&str]) {
    let mut triggered_seeds = 0;
    for seed in 100..100 + SEEDS {
        let (history, trigger_count) = simulate(Options { bug: Some(bug), ..Options::new(kind, seed, OPS) });
        if trigger_count < needed {
            continue;
        }
        triggered_seeds += 1;
        let findings = judge(&history);
        for checker in checkers {
            let finding = findings
                .iter()
                .find(|finding| finding.checker == *checker)
                .expect("the checker applies to this workload");
            let found = finding.judgement == Judgement::Invalid;
            assert!(
                found,
                "{checker} missed {bug:?} in {kind:?}, seed {seed}, trigger count {trigger_count}\n{}",
                shown(&findings)
            );
        }
    }
    assert!(triggered_seeds >= SEEDS / 2, "{bug:?} triggered too rarely in {kind:?}");
}

#[test]
fn detects_register_bugs() {
    for bug in [Bug::LostWrite, Bug::StaleRead, Bug::IgnoredGuard] {
        planted(Kind::Register, bug, 3, &["revisions", "search"]);
    }
    planted(Kind::Register, Bug::WrongRead, 3, &["revisions", "search"]);
    planted(Kind::Register, Bug::Phantom, 3, &["revisions", "search"]);
    planted(Kind::Register, Bug::RefusedButApplied, 1, &["revisions"]);
    planted(Kind::Register, Bug::RevisionReused, 1, &["revisions"]);
    planted(Kind::Register, Bug::AppliedTwice, 1, &["revisions"]);
}

#[test]
fn detects_list_append_bugs() {
    for bug in [Bug::LostWrite, Bug::StaleRead, Bug::WrongRead, Bug::HalfTransaction, Bug::IgnoredGuard] {
        planted(Kind::Append, bug, 3, &["revisions", "append"]);
    }
    for bug in [Bug::RevisionReused, Bug::Phantom, Bug::AppliedTwice] {
        planted(Kind::Append, bug, 1, &["revisions"]);
    }
}

#[test]
fn detects_rw_register_bugs() {
    for bug in [Bug::LostWrite, Bug::StaleRead, Bug::WrongRead, Bug::Phantom, Bug::HalfTransaction] {
        planted(Kind::Wr, bug, 3, &["revisions", "wr"]);
    }
    for bug in [Bug::RevisionReused, Bug::AppliedTwice] {
        planted(Kind::Wr, bug, 1, &["revisions"]);
    }
}

#[test]
fn detects_set_bugs() {
    planted(Kind::Set, Bug::LostWrite, 3, &["revisions", "set-full"]);
    planted(Kind::Set, Bug::IgnoredGuard, 3, &["revisions", "set-full"]);
    planted(Kind::Set, Bug::RefusedButApplied, 1, &["revisions", "set-full"]);
    planted(Kind::Set, Bug::StaleRead, 3, &["revisions"]);
}

#[test]
fn detects_bank_and_counter_bugs() {
    planted(Kind::Bank, Bug::HalfTransaction, 1, &["revisions", "bank"]);
    planted(Kind::Bank, Bug::IgnoredGuard, 3, &["revisions", "bank"]);
    planted(Kind::Counter, Bug::LostWrite, 3, &["revisions", "counter"]);
    planted(Kind::Counter, Bug::IgnoredGuard, 3, &["revisions", "counter"]);
}

#[test]
fn detects_lease_bugs() {
    for bug in [Bug::EarlyLease, Bug::LateLease, Bug::NonAtomicRevoke, Bug::FrozenTtl, Bug::ResurrectedLease] {
        planted(Kind::Lease, bug, 1, &["lease"]);
    }
}

#[test]
fn detects_missing_permission_check() {
    planted(Kind::Permissions, Bug::SkippedPermissionCheck, 10, &["permissions"]);
}

#[test]
fn detects_lock_and_fencing_bugs() {
    planted(Kind::Lock, Bug::LostWrite, 3, &["revisions", "fenced-set"]);
    // Both the overlapping holds and the write by a non-holder must be detected.
    for seed in 0..SEEDS {
        let (mut history, _) = simulate(Options::new(Kind::Election, seed, OPS));
        let mut holds: Vec<&mut Op> =
            history.ops.iter_mut().filter(|op| matches!(op.request, Request::Hold(..))).collect();
        let (first, second) = holds.split_at_mut(1);
        second[0].start = first[0].start + 1;
        let findings = judge(&history);
        assert!(findings.iter().any(|finding| finding.has("two-holders")), "{}", shown(&findings));
        let put = history.entries.iter().find_map(|entry| {
            let event = entry.events.iter().find(|event| event.kv.key.starts_with(crate::workload::lock::ELEMENTS))?;
            Some((entry.rev, event.kv.key.clone()))
        });
        let (rev, key) = put.expect("the history has a fenced write");
        let entry = history.entries.iter_mut().find(|entry| entry.rev == rev).unwrap();
        entry.events[0].kv.value = "election/ffff".into();
        assert!(judge(&history).iter().any(|finding| finding.has("fence-broken")), "{key}");
    }
}

type Mutation = fn(&mut Stream, &mut Rng) -> bool;

fn with_events(stream: &mut Stream, at_least: usize, rng: &mut Rng) -> Option<usize> {
    let long: Vec<usize> = (0..stream.messages.len())
        .filter(|at| stream.messages[*at].events.len() >= at_least && !stream.messages[*at].fragment)
        .collect();
    (!long.is_empty()).then(|| *rng.pick(&long))
}

/// Watch stream mutations: a description, the expected anomaly (empty for any) and the mutation.
const MUTATIONS: [(&str, &str, Mutation); 15] = [
    ("duplicated event", "duplicate-event", |stream, rng| {
        let Some(at) = with_events(stream, 1, rng) else { return false };
        let again =
            Message { events: vec![stream.messages[at].events.last().unwrap().clone()], ..stream.messages[at].clone() };
        stream.messages.insert(at + 1, again);
        true
    }),
    ("skipped revision", "", |stream, rng| {
        let Some(at) = with_events(stream, 1, rng) else { return false };
        let revision = stream.messages[at].events[0].kv.mod_revision;
        stream.messages.iter_mut().for_each(|message| message.events.retain(|event| event.kv.mod_revision != revision));
        true
    }),
    ("torn revision", "torn-revision", |stream, rng| {
        let twin = |message: &Message| {
            message.events.windows(2).position(|two| two[0].kv.mod_revision == two[1].kv.mod_revision)
        };
        let Some(at) = stream.messages.iter().position(|message| twin(message).is_some()) else { return false };
        let place = twin(&stream.messages[at]).unwrap() + rng.below(2) as usize;
        stream.messages[at].events.remove(place);
        true
    }),
    ("reordered events", "", |stream, rng| {
        let Some(at) = with_events(stream, 2, rng) else { return false };
        stream.messages[at].events.reverse();
        true
    }),
    ("changed value", "wrong-event", |stream, rng| {
        let Some(at) = with_events(stream, 1, rng) else { return false };
        stream.messages[at].events[0].kv.value.push('!');
        true
    }),
    ("event of another key", "", |stream, rng| {
        let Some(at) = with_events(stream, 1, rng) else { return false };
        stream.messages[at].events[0].kv.key = "elsewhere".into();
        true
    }),
    ("wrong previous value", "wrong-prev", |stream, rng| {
        let Some(at) = with_events(stream, 1, rng) else { return false };
        let event = stream.messages[at].events.iter_mut().find(|event| event.prev.is_some());
        event.map(|event| event.prev.as_mut().unwrap().version += 1).is_some()
    }),
    ("missing previous value", "wrong-prev", |stream, rng| {
        let Some(at) = with_events(stream, 1, rng) else { return false };
        let event = stream.messages[at].events.iter_mut().find(|event| event.prev.is_some());
        event.map(|event| event.prev = None).is_some()
    }),
    ("premature progress notification", "false-progress", |stream, rng| {
        let Some(at) = with_events(stream, 1, rng) else { return false };
        let rev = stream.messages[at].events.last().unwrap().kv.mod_revision;
        stream.messages.insert(at, Message { rev, ..Message::default() });
        true
    }),
    ("regressing progress notification", "progress-went-back", |stream, rng| {
        let Some(at) = with_events(stream, 1, rng) else { return false };
        let rev = stream.messages[at].events[0].kv.mod_revision - 1;
        stream.messages.insert(at + 1, Message { rev, ..Message::default() });
        true
    }),
    ("progress notification before the start", "early-progress", |stream, _| {
        let rev = stream.watch.start_revision - 2;
        stream.messages.insert(1, Message { rev, ..Message::default() });
        rev > 0
    }),
    ("events before the start", "early-event", |stream, _| {
        let late = stream.messages.iter().flat_map(|message| &message.events).map(|event| event.kv.mod_revision).max();
        late.map(|late| stream.watch.start_revision = late)
            .is_some_and(|()| stream.messages.iter().map(|message| message.events.len()).sum::<usize>() > 6)
    }),
    ("truncated stream", "missing-event", |stream, _| {
        let events = stream.messages.iter().any(|message| !message.events.is_empty());
        stream.messages.truncate(1);
        events && stream.settled.is_some()
    }),
    ("cancelled for a false compaction", "false-cancel", |stream, _| {
        let rev = stream.shown();
        stream.messages.push(Message { canceled: true, compact_revision: rev, ..Message::default() });
        rev > 0
    }),
    ("cancelled without a compaction", "false-cancel", |stream, _| {
        stream.messages.push(Message { canceled: true, reason: "not now".into(), ..Message::default() });
        true
    }),
];

#[test]
fn detects_watch_stream_bugs() {
    for (what, name, mutate) in MUTATIONS {
        let mut trigger_count = 0;
        for seed in 0..SEEDS * 2 {
            let mut rng = Rng::new(seed);
            let kind = if seed % 2 == 0 { Kind::Watch } else { Kind::Kubernetes };
            let (mut history, _) = simulate(Options::new(kind, seed / 2, OPS));
            let at = rng.below(history.streams.len() as u64) as usize;
            if !mutate(&mut history.streams[at], &mut rng) {
                continue;
            }
            trigger_count += 1;
            let findings = judge(&history);
            let watch = findings.iter().find(|finding| finding.checker == "watch").expect("there are streams");
            let found = watch.judgement == Judgement::Invalid && (name.is_empty() || watch.has(name));
            assert!(found, "{what}, {kind:?} seed {seed}\n{}", shown(&findings));
        }
        assert!(trigger_count >= 3, "mutation applied too rarely: {what}");
    }
}

#[test]
fn detects_stalled_stream_unless_machine_was_overloaded() {
    let judged = |still_ms: u64, busy: &[u64]| {
        let (mut history, _) = simulate(Options::new(Kind::Watch, 1, OPS));
        (history.plan.stopped, history.plan.busy) = (100_000_000_000, busy.to_vec());
        let stream = history.streams.last_mut().expect("the workload has readers");
        (stream.settled, stream.ended) = (None, Ended::Behind(still_ms));
        worst(&judge(&history))
    };
    assert_eq!(judged(12_000, &[50, 99]), Judgement::Invalid);
    assert_eq!(judged(12_000, &[50, 103]), Judgement::Unknown);
    assert_eq!(judged(300, &[]), Judgement::Unknown, "the stream was still catching up");
}

#[test]
fn watch_from_compacted_revision_must_be_cancelled() {
    let compacted = |canceled: bool, kind: Kind| {
        let (mut history, _) = simulate(Options { unknown_per_mille: 0, ..Options::new(kind, 1, OPS) });
        // Drop the historical reads. They succeeded, which would contradict the fabricated
        // compaction.
        history.ops.retain(|op| !matches!(&op.request, Request::Range(range) if range.revision > 0));
        let id = 1_000_000;
        let out = Reply { rev: 300, ..Reply::default() };
        let (start, end) = (0, 1);
        let request = Request::Compact(100);
        history.ops.push(Op { id, process: 0, node: 0, start, end, request, outcome: Outcome::Ok { out } });
        let watch = crate::history::stream::Watch {
            key: "w/".into(),
            end: Some("w0".into()),
            start_revision: 50,
            ..Default::default()
        };
        let mut stream = Stream { id: 1, opened: 5, watch, ..Stream::default() };
        stream.messages.push(Message { t: 6, rev: 300, created: true, ..Message::default() });
        if canceled {
            stream.messages.push(Message { t: 7, canceled: true, compact_revision: 100, ..Message::default() });
            stream.ended = Ended::Canceled;
        } else {
            let later = history.entries.iter().find(|entry| entry.rev > 100).unwrap();
            stream.messages.push(Message { t: 7, rev: later.rev, events: later.events.clone(), ..Message::default() });
        }
        history.streams = vec![stream];
        judge(&history)
    };
    assert_eq!(worst(&compacted(true, Kind::Watch)), Judgement::Valid);
    let findings = compacted(false, Kind::Watch);
    assert!(findings.iter().any(|finding| finding.has("not-canceled")), "{}", shown(&findings));
}

#[test]
fn detects_wrong_list_and_missed_events_in_reflector() {
    let mut found = (0, 0);
    for seed in 0..SEEDS {
        let (history, _) = simulate(Options::new(Kind::Kubernetes, seed, OPS));
        let listed =
            history.streams.iter().position(|stream| stream.listing.as_ref().is_some_and(|list| list.kvs.len() > 1));
        if let Some(at) = listed {
            let mut wrong = history.clone();
            wrong.streams[at].listing.as_mut().unwrap().kvs.pop();
            found.0 += usize::from(judge(&wrong).iter().any(|finding| finding.has("cache-differs")));
        }
        let deleting =
            |stream: &Stream| stream.messages.iter().any(|message| message.events.iter().any(|event| event.deleted));
        if let Some(at) = history.streams.iter().position(deleting) {
            let mut wrong = history.clone();
            wrong.streams[at].messages.iter_mut().for_each(|message| message.events.retain(|event| !event.deleted));
            found.1 += usize::from(
                judge(&wrong)
                    .iter()
                    .any(|finding| finding.checker == "watch" && finding.judgement == Judgement::Invalid),
            );
        }
    }
    assert_eq!(found, (SEEDS as usize, SEEDS as usize));
}

fn history_of(ops: Vec<Op>, faults: Vec<Fault>) -> History {
    History { ops, faults, ..History::default() }
}

fn status(id: u64, node: u32, term: u64, leader: &str, rev: i64, applied: u64) -> Op {
    let member = Member { term, member: leader.into(), leader: leader.into(), applied, ..Member::default() };
    let out = Reply { rev, member: Some(Box::new(member)), ..Reply::default() };
    let outcome = Outcome::Ok { out };
    Op { id, process: node, node, start: id * 10, end: id * 10 + 5, request: Request::Status, outcome }
}

#[test]
fn detects_inconsistent_member_status() {
    let names = |ops: Vec<Op>, faults: Vec<Fault>| -> Vec<String> {
        let finding = super::members::check(&history_of(ops, faults.clone()).ops, &faults);
        finding.anomalies.into_iter().map(|anomaly| anomaly.name).collect()
    };
    let good = vec![status(1, 0, 2, "7", 5, 9), status(2, 1, 2, "7", 4, 8), status(3, 0, 3, "8", 6, 11)];
    assert_eq!(names(good, vec![]), Vec::<String>::new());
    let sevens = [status(1, 0, 2, "7", 5, 9), status(2, 0, 2, "7", 5, 10), status(3, 1, 2, "8", 5, 9)];
    assert_eq!(
        names(sevens.to_vec(), vec![]),
        Vec::<String>::new(),
        "a single sample may pair a new leader with an old term"
    );
    assert_eq!(names([&sevens[..], &[status(4, 1, 2, "8", 5, 10)]].concat(), vec![]), ["two-leaders"]);
    assert_eq!(names(vec![status(1, 0, 3, "7", 5, 9), status(2, 0, 2, "8", 5, 9)], vec![]), ["went-back"]);
    let back = vec![status(1, 0, 2, "7", 5, 9), status(2, 0, 2, "7", 4, 8)];
    assert_eq!(names(back.clone(), vec![]), ["went-back"]);
    let kill = Fault {
        name: "kill".into(),
        nodes: vec![0],
        start: 12,
        end: 18,
        evidence: "pid".into(),
        effect: 1,
        ..Fault::default()
    };
    assert_eq!(names(back, vec![kill]), Vec::<String>::new());
    let hash = |id, node, hash, compact_revision| {
        let member = Member { hash, hash_revision: 9, compact_revision, ..Member::default() };
        let out = Reply { rev: 9, member: Some(Box::new(member)), ..Reply::default() };
        Op { request: Request::HashKv(9), outcome: Outcome::Ok { out }, ..status(id, node, 0, "0", 9, 0) }
    };
    assert_eq!(names(vec![hash(1, 0, 5, 1), hash(2, 1, 5, 1), hash(3, 1, 6, 2)], vec![]), Vec::<String>::new());
    assert_eq!(names(vec![hash(1, 0, 5, 1), hash(2, 1, 6, 1)], vec![]), ["hash-differs"]);
}

#[test]
fn detects_diverged_revision_logs() {
    let (mut history, _) = simulate(Options::new(Kind::Register, 1, 300));
    let mut other: Vec<Entry> = history.entries.iter().map(|entry| Entry { node: 1, ..entry.clone() }).collect();
    history.entries.append(&mut other.clone());
    assert_eq!(worst(&judge(&history)), Judgement::Valid);
    other[7].events[0].kv.value.push('!');
    history.entries.push(other[7].clone());
    assert!(judge(&history).iter().any(|finding| finding.has("members-disagree")));
    history.entries.retain(|entry| entry.rev != 20);
    assert!(judge(&history).iter().any(|finding| finding.checker == "order" && finding.anomaly_count > 1));
}

#[test]
fn historical_read_may_fail_only_if_revision_is_unavailable() {
    let refused = |revision: i64, compacted: i64| {
        let (mut history, _) = simulate(Options::new(Kind::Register, 1, OPS));
        let end = history.ops.iter().map(|op| op.end).max().unwrap_or(0);
        let op = |id: u64, request: Request, outcome: Outcome| {
            let (start, end) = (end + id, end + id + 1);
            Op { id: 1_000_000 + id, process: 0, node: 0, start, end, request, outcome }
        };
        let msg = "etcdserver: mvcc: required revision has been compacted".into();
        let err = Failure { code: "OutOfRange".into(), msg, definite: true };
        let read = Request::Range(Range { key: "reg/1".into(), revision, ..Range::default() });
        history.ops.push(op(10, Request::Compact(compacted), Outcome::Info { err: Failure::default() }));
        history.ops.push(op(20, read, Outcome::Fail { err }));
        judge(&history).iter().any(|finding| finding.has("wrong-refusal"))
    };
    assert!(refused(50, 50) && refused(60, 50), "the compact revision itself stays readable");
    assert!(!refused(49, 50), "the compaction may have taken effect");
    assert!(!refused(1_000_000, 50), "future revision");
}

#[test]
fn detects_read_of_compacted_revision() {
    let found = |revision: i64, start: u64| {
        let (mut history, _) = simulate(Options::new(Kind::Register, 1, OPS));
        let last = history.ops.iter().map(|op| op.end).max().unwrap_or(0);
        let rev = history.entries.last().map_or(0, |entry| entry.rev);
        let op = |id: u64, start: u64, end: u64, request: Request| {
            let outcome = Outcome::Ok { out: Reply { rev, ..Reply::default() } };
            Op { id: 1_000_000 + id, process: 0, node: 0, start: last + start, end: last + end, request, outcome }
        };
        let range = Range { key: "elsewhere".into(), revision, ..Range::default() };
        history.ops.push(op(1, 10, 20, Request::Compact(50)));
        history.ops.push(op(2, start, 40, Request::Range(range)));
        judge(&history).iter().any(|finding| finding.has("read-compacted"))
    };
    assert!(found(49, 30));
    assert!(!found(50, 30), "the compact revision itself stays readable");
    assert!(!found(49, 15), "the read is concurrent with the compaction");
}

#[test]
fn detects_crash_in_run_without_faults() {
    let (mut history, _) = simulate(Options::new(Kind::Register, 1, 300));
    history.faults.push(Fault { name: "broken: ended by itself".into(), ..Fault::default() });
    assert!(judge(&history).iter().any(|finding| finding.has("broken: ended by itself")));
}

#[test]
fn applied_write_may_be_indeterminate_but_not_failed() {
    for seed in 0..SEEDS {
        let (mut history, _) = simulate(Options { unknown_per_mille: 0, ..Options::new(Kind::Register, seed, 400) });
        let writes: Vec<usize> =
            (0..history.ops.len()).filter(|at| matches!(history.ops[*at].request, Request::Put(_))).collect();
        let err = Failure { code: "deadline".into(), msg: "gone".into(), definite: false };
        for at in writes.iter().step_by(3) {
            history.ops[*at].outcome = Outcome::Info { err: err.clone() };
        }
        let findings = judge(&history);
        assert_eq!(worst(&findings), Judgement::Valid, "seed {seed}\n{}", shown(&findings));
        history.ops[writes[0]].outcome = Outcome::Fail { err: Failure { definite: true, ..err } };
        assert!(judge(&history).iter().any(|finding| finding.has("refused-but-applied")), "seed {seed}");
    }
}

#[test]
fn write_that_exhausts_quota_may_apply_despite_error() {
    let (mut history, _) = simulate(Options { unknown_per_mille: 0, ..Options::new(Kind::Register, 1, 400) });
    let msg = "etcdserver: mvcc: database space exceeded".into();
    let told = Outcome::Info { err: Failure { code: "ResourceExhausted".into(), msg, definite: false } };
    let put = history.ops.iter().position(|op| matches!(op.request, Request::Put(_))).expect("the history has a put");
    history.ops[put].outcome = told.clone();
    let later = Op { id: 1_000_000, request: Request::put("reg/1", "none"), outcome: told, ..history.ops[put].clone() };
    history.ops.push(later);
    resolve_rejections(&mut history.ops, &history.entries);
    assert!(history.ops[put].is_unknown() && history.ops.last().is_some_and(Op::is_rejected));
    let findings = judge(&history);
    assert_eq!(worst(&findings), Judgement::Valid, "{}", shown(&findings));
}

#[test]
fn detects_wrong_key_version() {
    let (mut history, _) = simulate(Options::new(Kind::Register, 2, 300));
    let event: &mut Event = &mut history.entries[20].events[0];
    event.kv.version += 1;
    event.deleted = false;
    assert!(judge(&history).iter().any(|finding| finding.has("wrong-fields")));
}

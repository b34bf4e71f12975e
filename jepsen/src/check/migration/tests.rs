//! Tests the migration checks on scripted histories of one key and one watcher.

use super::*;
use crate::check::finding::Judgement;
use crate::history::op::{Kv, Reply};
use crate::history::stream::{Entry, Event, Watch};

/// The source's last revision.
const HEAD: i64 = 21;
/// The last revision of a copy that has lost writes.
const COPIED: i64 = 15;
/// The first revision of a standby after its bump.
const BUMPED: i64 = 1000;

#[derive(Default)]
struct Script {
    history: History,
    now: u64,
    kv: Kv,
}

impl Script {
    /// Starts with a watcher that has seen the source's revisions up to [`HEAD`].
    fn new() -> Self {
        let mut script = Self { kv: Kv { key: "k".into(), create_revision: 2, ..Kv::default() }, ..Self::default() };
        script.history.plan.base = 1;
        script.watch(2, 0);
        script.write(2);
        script
    }

    fn record(&mut self, request: Request, out: Reply) {
        let start = self.now + 1;
        self.now += 2;
        let outcome = Outcome::Ok { out };
        self.history.ops.push(Op { id: start, process: 1, node: 0, start, end: self.now, request, outcome });
    }

    /// Opens the next stream, which is cancelled if `compact_revision` is positive.
    fn watch(&mut self, start_revision: i64, compact_revision: i64) {
        self.now += 1;
        let canceled = compact_revision > 0;
        self.history.streams.push(Stream {
            id: self.now,
            opened: self.now,
            watch: Watch { key: "k".into(), start_revision, ..Watch::default() },
            resumes: self.history.streams.last().map(|stream| stream.id),
            messages: vec![Message { t: self.now, created: true, canceled, compact_revision, ..Message::default() }],
            ..Stream::default()
        });
    }

    /// Writes 20 revisions, starting with `first`.
    fn write(&mut self, first: i64) {
        for rev in first..first + 20 {
            self.kv.value = self.now.to_string();
            self.kv.mod_revision = rev;
            self.kv.version += 1;
            self.record(Request::put("k", self.kv.value.clone()), Reply { rev, ..Reply::default() });
            let events = vec![Event { kv: self.kv.clone(), ..Event::default() }];
            self.history.entries.push(Entry { node: 0, rev, t: self.now, events: events.clone() });
            let stream = self.history.streams.last_mut().unwrap();
            if rev >= stream.watch.start_revision {
                stream.messages.push(Message { t: self.now, rev, events, ..Message::default() });
            }
        }
    }

    /// Changes to a side that has the state of revision `copied` at revision `first`.
    fn change_sides(&mut self, name: &str, copied: i64, first: i64) {
        let start = self.now;
        self.kv = self.history.log().0.entries[&copied].events[0].kv.clone();
        let reply = Reply { rev: first, kvs: vec![self.kv.clone()], count: 1, ..Reply::default() };
        self.record(Request::Range(all_keys(first)), reply);
        let window = Fault { name: name.into(), start, end: self.now, effect: COPIED as u64, ..Fault::default() };
        self.history.faults.push(window);
    }

    fn finding(&self, checker: &str) -> Finding {
        judge(&self.history).into_iter().find(|finding| finding.checker == checker).unwrap()
    }

    fn assert_valid(&self) {
        for finding in ["order", "revisions", "watch", "migration"].map(|checker| self.finding(checker)) {
            assert_eq!(finding.judgement, Judgement::Valid, "{finding}");
        }
    }
}

fn resumed(name: &str, copied: i64) -> Script {
    let mut script = Script::new();
    script.change_sides(name, copied, copied);
    script.watch(HEAD + 1, 0);
    script.write(copied + 1);
    script
}

fn bumped(copied: i64) -> Script {
    let mut script = Script::new();
    script.change_sides(FAILOVER, copied, BUMPED);
    script.watch(HEAD + 1, BUMPED);
    script.watch(BUMPED, 0);
    script.write(BUMPED + 1);
    script
}

#[test]
fn cutover_must_not_reuse_a_revision() {
    resumed(CUTOVER, HEAD).assert_valid();
    assert!(resumed(CUTOVER, HEAD - 1).finding("migration").has("skipped-write"));
}

#[test]
fn run_is_unknown_without_a_cutover_under_load() {
    let omissions: [fn(&mut History); 3] =
        [|history| history.faults.clear(), |history| history.ops.truncate(25), |history| history.streams.truncate(1)];
    for omit in omissions {
        let mut script = resumed(CUTOVER, HEAD);
        omit(&mut script.history);
        assert_eq!(script.finding("migration").judgement, Judgement::Unknown);
    }
}

#[test]
fn failover_may_lose_writes_only_if_watches_fail() {
    bumped(COPIED).assert_valid();
    assert!(resumed(FAILOVER, COPIED).finding("migration").has("resumed-after-loss"));
}

#[test]
fn failover_must_keep_the_reported_revision() {
    assert!(bumped(COPIED - 1).finding("migration").has("not-a-prefix"));
}

#[test]
fn failover_without_a_loss_is_unknown() {
    assert_eq!(bumped(HEAD).finding("migration").judgement, Judgement::Unknown);
}

#[test]
fn both_timelines_of_a_failover_are_checked() {
    for stream in [0, 2] {
        let mut script = bumped(COPIED);
        script.history.streams[stream].messages.remove(3);
        assert!(script.finding("watch").has("skipped-event"));
    }
}

#[test]
fn only_a_fenced_source_may_refuse_a_watch() {
    let mut script = resumed(CUTOVER, HEAD);
    let refusal = Message { t: script.now, canceled: true, reason: FENCE_REASONS[0].into(), ..Message::default() };
    script.history.streams[0].messages.push(refusal);
    assert!(script.finding("watch").has("false-cancel"));
    script.history.faults.push(Fault { name: FENCED.into(), ..script.history.faults[0].clone() });
    script.assert_valid();
}

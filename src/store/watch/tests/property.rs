//! Property tests for watch delivery. Random writes, watches, read rates and compactions are
//! checked against a model of the events each watcher must receive. Injected faults verify that the
//! checker detects violations.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kelson_base::proto::mvccpb::Event;
use kelson_base::proto::mvccpb::event::EventType;
use kelson_base::tunable::test_size;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use prost::Message;

use super::*;
use crate::watch::range_index::KeyRange;

const KEYS: [&str; 6] = ["a", "aa", "ab", "b", "c", "d"];
const RANGES: [(&str, &str); 8] =
    [("a", ""), ("b", ""), ("a", "b"), ("a", "\0"), ("", "\0"), ("b", "d"), ("c", ""), ("d", "a")];
const STREAMS: usize = 3;
const FRAGMENT_BYTES: usize = 120;

#[derive(Clone, Debug)]
enum Action {
    /// Applies one revision without publishing it. Each operation is `(is_put, key index)`.
    Write(Vec<(bool, usize)>),
    /// Publishes the applied revisions as one log entry.
    Publish,
    /// Simulates a snapshot install: the store advances, but the intervening batches are never
    /// published. The hub is either notified immediately or detects the gap at the next batch.
    Jump {
        notified: bool,
    },
    /// Like `Jump`, but the snapshot has its own compacted revision, which may fall inside the gap.
    Install {
        notified: bool,
        back: i64,
    },
    Compact {
        back: i64,
    },
    Create {
        stream: usize,
        range: usize,
        start: i64,
        id: i64,
        flags: u8,
        times: usize,
    },
    Cancel {
        stream: usize,
        nth: usize,
    },
    RequestProgress {
        stream: usize,
    },
    Tick {
        stream: usize,
    },
    /// Chooses whether unsynced or synced watchers are served next.
    Schedule {
        unsynced_next: bool,
    },
    /// Reads at most `responses` responses.
    Read {
        stream: usize,
        responses: usize,
    },
    Reconnect {
        stream: usize,
    },
}

fn action() -> impl Strategy<Value = Action> {
    let stream = 0..STREAMS;
    prop_oneof![
        10 => prop::collection::vec((prop::bool::weighted(0.7), 0..KEYS.len()), 1..4).prop_map(Action::Write),
        8 => Just(Action::Publish),
        1 => any::<bool>().prop_map(|notified| Action::Jump { notified }),
        1 => (any::<bool>(), 0_i64..8).prop_map(|(notified, back)| Action::Install { notified, back }),
        1 => (0_i64..8).prop_map(|back| Action::Compact { back }),
        // `start` is 0 for the current revision, positive for a distance into the past, and
        // negative for a distance into the future or, rarely, an invalid revision.
        6 => (stream.clone(), 0..RANGES.len(), -3_i64..20, -2_i64..4, any::<u8>(), 1_usize..5)
            .prop_map(|(stream, range, start, id, flags, times)| {
                Action::Create { times, stream, range, start, id: id.max(0), flags }
            }),
        1 => (stream.clone(), 0_usize..8).prop_map(|(stream, nth)| Action::Cancel { stream, nth }),
        2 => stream.clone().prop_map(|stream| Action::RequestProgress { stream }),
        2 => stream.clone().prop_map(|stream| Action::Tick { stream }),
        8 => (stream.clone(), 1_usize..6).prop_map(|(stream, responses)| Action::Read { stream, responses }),
        4 => any::<bool>().prop_map(|unsynced_next| Action::Schedule { unsynced_next }),
        1 => stream.prop_map(|stream| Action::Reconnect { stream }),
    ]
}

/// Generates bursts of synced and unsynced watchers on two keys, on a stream that is read one
/// response at a time. A second stream watches the same keys but is not read, so the groups retain
/// entries that the first stream may still need.
fn watcher_bursts() -> impl Strategy<Value = Vec<Action>> {
    let create = |(range, start)| Action::Create { stream: 0, range, start, id: 0, flags: 0, times: 1 };
    let write = |key| vec![Action::Write(vec![(true, key)]), Action::Publish];
    let read = |unsynced_next| vec![Action::Schedule { unsynced_next }, Action::Read { stream: 0, responses: 1 }];
    let open = prop::collection::vec((0_usize..2, 0_i64..4), 4..16);
    let step =
        prop_oneof![1 => prop::sample::select(vec![0, 0, 0, 3]).prop_map(write), 3 => any::<bool>().prop_map(read)];
    let phase = (open, prop::collection::vec(step, 10..50)).prop_map(move |(watches, then)| {
        watches.into_iter().map(create).chain(then.into_iter().flatten()).collect::<Vec<_>>()
    });
    let stalled_watch = |range| Action::Create { stream: 1, range, start: 0, id: 0, flags: 0, times: 1 };
    let setup = vec![stalled_watch(0), stalled_watch(1), Action::Read { stream: 1, responses: 4 }];
    prop::collection::vec(phase, 1..4).prop_map(move |phases| [setup.clone(), phases.concat()].concat())
}

/// An injected bug that the checker must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Disabled,
    /// The history omits some batches.
    LostInHistory,
    /// Published batches lack their last change.
    LostOnPublish,
    /// The last change of each published batch is moved to the front.
    ReorderedOnPublish,
    /// Published batches lack their previous values.
    NoPrevious,
    /// Progress is reported one revision too high.
    ProgressAhead,
    /// Compaction discards history without reporting a compacted revision.
    SilentCompaction,
}

/// The client's view of a watch.
#[derive(Debug)]
struct Watch {
    range: KeyRange,
    request: pb::WatchCreateRequest,
    /// The first revision that the watch must receive.
    start: i64,
    received: Vec<Event>,
    /// True if the previous response was a non-final fragment.
    in_fragments: bool,
}

/// A client that validates every response against the model.
struct Checker {
    client: Client,
    pending_creates: VecDeque<pb::WatchCreateRequest>,
    watches: BTreeMap<i64, Watch>,
    /// IDs of compacted watches that the client has not cancelled.
    ended: BTreeSet<i64>,
    header_revision_max: i64,
}

/// The reference model: every applied batch and the compacted revision.
#[derive(Debug, Default)]
struct Model {
    batches: Vec<Arc<EventBatch>>,
    compacted: i64,
}

type CheckResult<T = ()> = Result<T, String>;

macro_rules! check {
    ($holds:expr, $($text:tt)+) => {
        if !$holds {
            return Err(format!($($text)+));
        }
    };
}

impl Watch {
    /// Checks that the received events match the model from `start` through `up_to`. Unless
    /// `complete` is set, a prefix is accepted.
    fn check(&self, model: &Model, up_to: i64, complete: bool) -> CheckResult {
        let mut received = self.received.iter();
        let batches = model.batches.iter().filter(|batch| (self.start..=up_to).contains(&batch.revision));
        let filtered = |kind| self.request.filters.contains(&i32::from(kind == ChangeKind::Delete));
        for (batch, change) in batches.flat_map(|batch| batch.changes.iter().map(move |change| (batch, change))) {
            if !self.range.contains(change.record.key()) || filtered(change.kind) {
                continue;
            }
            let Some(event) = received.next() else {
                check!(!complete, "missing {:?} up to {up_to} in {self:?}", change.record);
                return Ok(());
            };
            let kind = if change.kind == ChangeKind::Put { EventType::Put } else { EventType::Delete };
            check!(
                event.r#type() == kind && event.kv.as_ref() == Some(&change.record),
                "expected {change:?}, got {event:?}"
            );
            let at_compacted = change.record.mod_revision() <= model.compacted && event.prev_kv.is_none();
            // A revision can write a key more than once. The first change holds the value from
            // before the revision.
            let first = batch.changes.iter().find(|first| first.record.key() == change.record.key()).unwrap();
            let expects_prev_kv = self.request.prev_kv && change.previous.is_some();
            let previous = super::previous_record(first).filter(|_| expects_prev_kv);
            check!(event.prev_kv.as_ref() == previous || at_compacted, "wrong prev_kv for {change:?} in {event:?}");
        }
        match received.next() {
            Some(event) => Err(format!("{event:?} is not expected up to {up_to} in {self:?}")),
            None => Ok(()),
        }
    }

    fn receive(&mut self, response: pb::WatchResponse) -> CheckResult {
        let revision = |event: &Event| event.kv.as_ref().unwrap().mod_revision();
        let last_revision = self.received.last().map_or(0, revision);
        let first = revision(&response.events[0]);
        check!(first > last_revision || (first == last_revision && self.in_fragments), "revision {first} was split");
        check!(!response.fragment || self.request.fragment, "fragments were not requested");
        let is_oversized = response.encoded_len() >= FRAGMENT_BYTES && response.events.len() > 1;
        check!(!is_oversized || !self.request.fragment, "a fragment of {} bytes", response.encoded_len());
        check!(
            response.events.iter().map(revision).max() <= Some(response.header.unwrap().revision),
            "header revision is older than an event"
        );
        self.in_fragments = response.fragment;
        self.received.extend(response.events);
        Ok(())
    }
}

impl Checker {
    fn new(hub: &Arc<Hub>) -> Self {
        Self {
            client: Client::new(hub),
            pending_creates: VecDeque::new(),
            watches: BTreeMap::new(),
            ended: BTreeSet::new(),
            header_revision_max: 0,
        }
    }

    fn receive(&mut self, response: pb::WatchResponse, model: &Model, revision: i64, fault: Fault) -> CheckResult {
        let mut header_revision = response.header.unwrap().revision;
        check!(header_revision <= revision, "header {header_revision} is ahead of the state's {revision}");
        if response.compact_revision == 0 {
            check!(
                header_revision >= self.header_revision_max,
                "header {header_revision} after {}",
                self.header_revision_max
            );
            self.header_revision_max = header_revision;
        }
        let id = response.watch_id;
        if response.created {
            let request = self.pending_creates.pop_front().ok_or("created response without a request")?;
            return self.on_created(request, response);
        }
        if response.events.is_empty() && !response.canceled {
            if fault == Fault::ProgressAhead {
                header_revision += 1;
            }
            check!(id != -1 || !self.watches.is_empty(), "progress response without any watch");
            for (_, watch) in self.watches.iter().filter(|&(&watch, _)| id == -1 || id == watch) {
                check!(!watch.in_fragments, "progress within fragments");
                check!(id == -1 || watch.request.progress_notify, "progress that the watch did not ask for");
                check!(
                    header_revision >= watch.start.min(self.header_revision_max) && header_revision + 1 >= watch.start,
                    "progress {header_revision} before its start"
                );
                watch.check(model, header_revision, true)?;
                let last = watch.received.last().map_or(0, |event| event.kv.as_ref().unwrap().mod_revision());
                check!(last <= header_revision, "progress {header_revision} after event {last}");
            }
            return Ok(());
        }
        if response.canceled && self.ended.remove(&id) {
            return Ok(());
        }
        let watch = self.watches.get_mut(&id).ok_or(format!("{response:?} for an unknown watch"))?;
        if !response.events.is_empty() {
            check!(!response.canceled && response.cancel_reason.is_empty(), "canceled with events");
            return watch.receive(response);
        }
        check!(!watch.in_fragments, "canceled within fragments");
        let watch = self.watches.remove(&id).expect("the watch was looked up above");
        if response.compact_revision != 0 {
            check!(
                header_revision == 0 && response.compact_revision <= model.compacted,
                "compacted at {}",
                response.compact_revision
            );
            let last = watch.received.last().map_or(watch.start, |event| event.kv.as_ref().unwrap().mod_revision());
            self.ended.insert(id);
            check!(last < response.compact_revision, "compacted though {last} was sent");
        }
        watch.check(model, revision, false)
    }

    fn on_created(&mut self, request: pb::WatchCreateRequest, response: pb::WatchResponse) -> CheckResult {
        let range = KeyRange::new(&request.key, &request.range_end);
        let id = request.watch_id;
        let duplicate = id != 0 && (self.watches.contains_key(&id) || self.ended.contains(&id));
        let (true, Ok(range)) = (!duplicate && request.start_revision >= 0, range) else {
            check!(response.canceled && response.watch_id == -1, "{request:?} was not rejected");
            return Ok(());
        };
        check!(!response.canceled && response.events.is_empty(), "rejected {request:?} with {response:?}");
        check!(request.watch_id == 0 || response.watch_id == request.watch_id, "wrong watch ID for {request:?}");
        let start = match request.start_revision {
            0 => response.header.unwrap().revision + 1,
            start => start,
        };
        let watch = Watch { range, request, start, received: Vec::new(), in_fragments: false };
        check!(self.watches.insert(response.watch_id, watch).is_none(), "id {} is in use", response.watch_id);
        Ok(())
    }

    /// Reads and validates up to `responses` responses.
    fn read(&mut self, responses: usize, model: &Model, revision: i64, fault: Fault) -> CheckResult {
        for _ in 0..responses {
            match self.client.poll() {
                Poll::Ready(Some(Ok(response))) => self.receive(response, model, revision, fault)?,
                Poll::Ready(other) => return Err(format!("the stream ended: {other:?}")),
                Poll::Pending => break,
            }
        }
        Ok(())
    }
}

/// Returns limits so small that groups and history yield only a few batches at a time.
fn small_limits() -> Options {
    Options { window_bytes_max: 900, slice_bytes_max: 400, response_bytes_max: 200, ..large_limits() }
}

/// Returns limits so large that only the order of events and reads matters.
fn large_limits() -> Options {
    Options { fragment_bytes: FRAGMENT_BYTES, ..super::progress::always_volunteering() }
}

/// Runs `actions` and returns the first violation, if any.
fn run(actions: &[Action], options: Options, fault: Fault) -> CheckResult {
    // Ticks are triggered manually, but the stream still needs a runtime to create its timer.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let _guard = runtime.enter();
    let batches_max = if options.window_bytes_max < 1000 { 3 } else { usize::MAX };
    let (history, hub) = hub(options);
    history.0.lock().batches_max = batches_max;
    if fault == Fault::LostInHistory {
        history.0.lock().drop_every = 5;
    }
    let mut model = Model::default();
    let mut unpublished: Vec<Arc<EventBatch>> = Vec::new();
    let mut checkers: Vec<Checker> = (0..STREAMS).map(|_| Checker::new(&hub)).collect();

    for action in actions {
        match action {
            Action::Write(ops) => {
                let ops: Vec<Op<'_>> = ops.iter().map(|&(put, key)| (KEYS[key], put.then_some("value"))).collect();
                if let Some(batch) = history.apply(&ops) {
                    model.batches.push(batch.clone());
                    unpublished.push(batch);
                }
            }
            Action::Publish => publish(&hub, &mut unpublished, fault),
            Action::Jump { notified } => {
                unpublished.clear();
                if *notified {
                    hub.publish(&[], history.revision());
                }
            }
            Action::Install { notified, back } => {
                unpublished.clear();
                compact(&history, &mut model, history.revision() - back, fault);
                if *notified {
                    hub.publish(&[], history.revision());
                }
            }
            Action::Compact { back } => compact(&history, &mut model, hub.published() - back, fault),
            Action::Create { stream, range, start, id, flags, times } => {
                let (key, range_end) = RANGES[*range];
                let start_revision = match start {
                    0 => 0,
                    -3 => -1,
                    ahead @ ..0 => history.revision() - ahead,
                    back => (history.revision() - back + 1).max(1),
                };
                let request = pb::WatchCreateRequest {
                    key: key.into(),
                    range_end: range_end.into(),
                    start_revision,
                    watch_id: *id,
                    progress_notify: flags & 1 > 0,
                    prev_kv: flags & 2 > 0,
                    fragment: flags & 4 > 0,
                    filters: if flags & 24 == 8 { vec![i32::from(flags & 32 > 0)] } else { Vec::new() },
                };
                for _ in 0..*times {
                    checkers[*stream].pending_creates.push_back(request.clone());
                    checkers[*stream].client.watch(request.clone());
                }
            }
            Action::Cancel { stream, nth } => {
                let checker = &checkers[*stream];
                checker.client.cancel(checker.watches.keys().chain(&checker.ended).nth(*nth).copied().unwrap_or(99));
            }
            Action::RequestProgress { stream } => checkers[*stream].client.request_progress(),
            Action::Tick { stream } => checkers[*stream].client.stream.tick(),
            Action::Read { stream, responses } => {
                checkers[*stream].read(*responses, &model, history.revision(), fault)?;
            }
            Action::Schedule { unsynced_next } => {
                checkers.iter_mut().for_each(|checker| checker.client.stream.set_unsynced_next(*unsynced_next))
            }
            Action::Reconnect { stream } => checkers[*stream] = Checker::new(&hub),
        }
    }
    publish(&hub, &mut unpublished, fault);
    hub.publish(&[], history.revision());
    for checker in &mut checkers {
        drain_and_check(checker, &model, history.revision(), fault)?;
    }
    check!(
        hub.watchers() == checkers.iter().map(|checker| checker.watches.len()).sum::<usize>(),
        "wrong watcher count"
    );
    check!(hub.unsynced_watchers() == 0 && hub.pending_batches() == 0, "undelivered events remain");
    drop(checkers);
    check!(hub.watchers() == 0 && hub.streams() == 0, "watchers or streams leaked");
    Ok(())
}

fn compact(history: &FakeHistory, model: &mut Model, compacted: i64, fault: Fault) {
    if compacted > model.compacted && compacted > 1 {
        model.compacted = compacted;
        history.compact(compacted);
        if fault == Fault::SilentCompaction {
            history.0.lock().compacted = 0;
        }
    }
}

/// Drains the stream, then checks that every event was delivered and that a progress request gets a
/// response.
fn drain_and_check(checker: &mut Checker, model: &Model, revision: i64, fault: Fault) -> CheckResult {
    checker.read(usize::MAX, model, revision, fault)?;
    check!(checker.pending_creates.is_empty(), "no response to {:?}", checker.pending_creates);
    for watch in checker.watches.values() {
        watch.check(model, revision, true)?;
    }
    checker.header_revision_max = 0;
    checker.client.request_progress();
    checker.read(usize::MAX, model, revision, fault)?;
    let future = checker.watches.values().any(|watch| watch.request.start_revision > revision);
    let notified = checker.header_revision_max == revision;
    check!(notified == (!future && !checker.watches.is_empty()), "progress sent: {notified}, {:?}", checker.watches);
    Ok(())
}

fn publish(hub: &Hub, unpublished: &mut Vec<Arc<EventBatch>>, fault: Fault) {
    let mut batches: Vec<Arc<EventBatch>> = std::mem::take(unpublished);
    let Some(revision) = batches.last().map(|batch| batch.revision) else { return };
    for batch in &mut batches {
        let mut broken = EventBatch::clone(batch);
        match fault {
            Fault::LostOnPublish => drop(broken.changes.pop()),
            Fault::ReorderedOnPublish if broken.changes.len() > 1 => {
                let last = broken.changes.pop();
                broken.changes.splice(0..0, last);
            }
            Fault::NoPrevious => broken.changes.iter_mut().for_each(|change| change.previous = None),
            _ => continue,
        }
        *batch = Arc::new(broken);
    }
    hub.publish(&batches, revision);
}

proptest! {
    #![proptest_config(Config { cases: test_size(128, 512), failure_persistence: None, ..Config::default() })]

    #[test]
    fn events_are_delivered_once_in_order_and_atomically(actions in prop::collection::vec(action(), 1..160)) {
        if let Err(violation) = run(&actions, small_limits(), Fault::Disabled) {
            return Err(TestCaseError::fail(violation));
        }
    }
}

proptest! {
    #![proptest_config(Config { cases: test_size(512, 2048), failure_persistence: None, ..Config::default() })]

    #[test]
    fn mixed_synced_and_unsynced_watchers_miss_nothing(actions in watcher_bursts()) {
        if let Err(violation) = run(&actions, large_limits(), Fault::Disabled) {
            return Err(TestCaseError::fail(violation));
        }
    }
}

#[test]
fn checker_detects_every_injected_fault() {
    use Fault::*;
    for fault in [LostInHistory, LostOnPublish, ReorderedOnPublish, NoPrevious, ProgressAhead, SilentCompaction] {
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[7; 32]);
        let mut runner = TestRunner::new_with_rng(
            Config { cases: 200, max_shrink_iters: 0, failure_persistence: None, ..Config::default() },
            rng,
        );
        let result = runner.run(&prop::collection::vec(action(), 100..160), |actions| {
            run(&actions, small_limits(), fault).map_err(TestCaseError::fail)
        });
        assert!(result.is_err(), "{fault:?} went unnoticed");
    }
}

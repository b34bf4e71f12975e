//! Fixtures for the watch tests: an in-memory history and a client that polls its stream manually.

mod contract;
mod install;
mod large;
mod progress;
mod property;
mod resume;
mod threads;

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::Stream;
use kelson_base::proto::etcdserverpb::watch_request::RequestUnion;
use kelson_base::proto::{Put, Record, RecordRef, RecordSource, Revision, Version, etcdserverpb as pb};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::range_index::KeyRange;
use super::{CompactedAt, HeldRevision, History, Hub, Options, StreamOptions, WatchStream};
use crate::state::{Change, ChangeKind, ChangeList, EventBatch, ListLimits, Previous, ReadLimits};

/// An in-memory [`History`] that supports compaction and fault injection.
#[derive(Debug, Default)]
struct FakeHistory(Mutex<HistoryState>);

#[derive(Debug)]
struct HistoryState {
    batches: BTreeMap<i64, Arc<EventBatch>>,
    records: BTreeMap<Vec<u8>, Record>,
    revision: i64,
    compacted: i64,
    /// Caps the number of batches per read, regardless of the caller's limit.
    batches_max: usize,
    /// Omits revisions that are a multiple of this value (0 disables), to verify that the tests
    /// detect lost events.
    drop_every: i64,
    reads: usize,
}

impl Default for HistoryState {
    fn default() -> Self {
        Self {
            batches: BTreeMap::new(),
            records: BTreeMap::new(),
            revision: 1,
            compacted: 0,
            batches_max: usize::MAX,
            drop_every: 0,
            reads: 0,
        }
    }
}

impl HistoryState {
    fn retains(&self, revision: i64) -> bool {
        self.drop_every == 0 || revision % self.drop_every != 0
    }

    /// Returns the first of `batches` that one read yields.
    fn limit(
        &self,
        batches: impl Iterator<Item = Arc<EventBatch>>,
        revisions_max: usize,
        bytes_max: usize,
    ) -> Vec<Arc<EventBatch>> {
        let mut bytes = 0;
        let limited = batches.take(revisions_max.min(self.batches_max)).take_while(|batch| {
            let fits = bytes == 0 || bytes < bytes_max;
            bytes += batch.changes.iter().map(|change| change.record.as_bytes().len()).sum::<usize>();
            fits
        });
        limited.collect()
    }
}

/// A key with the value to put, or with `None` to delete the key.
type Op<'a> = (&'a str, Option<&'a str>);

impl FakeHistory {
    /// Applies `ops` as one revision. Returns `None` if nothing changed.
    fn apply(&self, ops: &[Op<'_>]) -> Option<Arc<EventBatch>> {
        let mut state = self.0.lock();
        let revision = state.revision + 1;
        let mut changes = Vec::new();
        for &(key, value) in ops {
            let key = key.as_bytes();
            let previous = state.records.get(key).cloned();
            let (kind, record) = match value {
                Some(value) => {
                    let (create_revision, version) =
                        previous.as_ref().map_or((revision, 1), |p| (p.create_revision(), p.version() + 1));
                    let value = value.as_bytes();
                    let record =
                        Record::put(Put { key, value, create_revision, mod_revision: revision, version, lease: 0 });
                    state.records.insert(key.to_vec(), record.clone());
                    (ChangeKind::Put, record)
                }
                None if previous.is_none() => continue,
                None => {
                    state.records.remove(key);
                    (ChangeKind::Delete, Record::tombstone(key, revision))
                }
            };
            changes.push(Change { kind, record, previous: previous.map(Previous::Loaded) });
        }
        if changes.is_empty() {
            return None;
        }
        let batch = Arc::new(EventBatch::new(revision, changes));
        state.batches.insert(revision, batch.clone());
        state.revision = revision;
        Some(batch)
    }

    fn compact(&self, compacted: i64) {
        let mut state = self.0.lock();
        state.compacted = compacted;
        state.batches = state.batches.split_off(&compacted);
    }

    fn reads(&self) -> usize {
        self.0.lock().reads
    }
}

impl History for FakeHistory {
    fn revision(&self) -> i64 {
        self.0.lock().revision
    }

    fn compact_revision(&self) -> i64 {
        self.0.lock().compacted
    }

    fn history(
        &self,
        after: i64,
        up_to: i64,
        revisions_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Arc<EventBatch>>, CompactedAt> {
        let mut state = self.0.lock();
        state.reads += 1;
        if after + 1 < state.compacted {
            return Err(CompactedAt(state.compacted));
        }
        let retained = state.batches.range(after + 1..=up_to).filter(|(main, _)| state.retains(**main));
        Ok(state.limit(retained.map(|(_, batch)| batch.clone()), revisions_max, bytes_max))
    }

    fn history_without_previous(
        &self,
        after: i64,
        up_to: i64,
        revisions_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Arc<EventBatch>>, CompactedAt> {
        let mut batches = self.history(after, up_to, revisions_max, bytes_max)?;
        batches
            .iter_mut()
            .flat_map(|batch| &mut Arc::make_mut(batch).changes)
            .for_each(|change| change.previous = None);
        Ok(batches)
    }

    fn list_changes(
        &self,
        range: &KeyRange,
        revisions: RangeInclusive<i64>,
        limits: ListLimits,
    ) -> Result<Option<ChangeList>, CompactedAt> {
        let state = self.0.lock();
        let mut list = ChangeList { from: *revisions.start(), to: *revisions.end(), ..ChangeList::default() };
        if list.from < state.compacted {
            return Err(CompactedAt(state.compacted));
        }
        for (&main, batch) in state.batches.range(revisions).filter(|(main, _)| state.retains(**main)) {
            let changes = (0..).zip(&batch.changes).filter(|(_, change)| range.contains(change.record.key()));
            let version = |(sub, change): (i64, &Change)| {
                Version::of(Revision { main, sub }, change.kind == ChangeKind::Delete, &change.record)
            };
            let versions: Vec<_> = changes.map(version).collect();
            if list.versions.len() + versions.len() > limits.changes_max {
                list.is_too_large = list.versions.is_empty();
                list.to = main - i64::from(!list.is_too_large);
                break;
            }
            list.versions.extend(versions);
        }
        // Both ways of reading must give the same events, so any value will do.
        list.repeated_steps = list.from as usize % 3 * 20;
        Ok(Some(list))
    }

    fn read_changes(&self, versions: &[Version], limits: ReadLimits, _: bool) -> Option<Vec<Arc<EventBatch>>> {
        let mut state = self.0.lock();
        state.reads += 1;
        if versions[0].main <= state.compacted {
            return None;
        }
        let batches = versions.chunk_by(|a, b| a.main == b.main).map(|versions| {
            let batch = state.batches.get(&versions[0].main)?;
            let changes = versions.iter().map(|version| batch.changes[version.sub as usize].clone());
            Some(Arc::new(EventBatch::new(batch.revision, changes.collect())))
        });
        Some(state.limit(batches.flatten(), limits.revisions_max, limits.bytes_max))
    }

    fn locate(&self, _: &[u8], version: Version) -> Option<RecordRef> {
        let record = self
            .0
            .lock()
            .batches
            .get(&version.main)?
            .changes
            .get(version.sub as usize)
            .map(|change| change.record.clone());
        Some(RecordRef::Stored(Arc::new(Uncached(record)), version))
    }

    fn hold(self: Arc<Self>, revision: i64) -> Option<Arc<dyn HeldRevision>> {
        let state = self.0.lock();
        Some(Arc::new(HeldBatch {
            batch: state.batches.get(&revision)?.clone(),
            has_previous: revision > state.compacted,
        }))
    }
}

/// A file that needs a blocking read, which fails if there is no record.
struct Uncached(Option<Record>);

impl RecordSource for Uncached {
    fn try_read(&self, _: &Version) -> Option<Record> {
        None
    }

    fn read(&self, _: &Version) -> std::io::Result<Record> {
        self.0.clone().ok_or_else(|| std::io::ErrorKind::InvalidData.into())
    }
}

/// A revision of a [`FakeHistory`], which is read one change at a time.
#[derive(Debug)]
struct HeldBatch {
    batch: Arc<EventBatch>,
    has_previous: bool,
}

impl HeldRevision for HeldBatch {
    fn has_previous(&self) -> bool {
        self.has_previous
    }

    fn sub_revisions_in(&self, _: &KeyRange) -> Option<Range<u32>> {
        Some(0..self.batch.change_count())
    }

    fn read_part(&self, subs: Range<u32>, needs_previous: bool) -> Option<Vec<(u32, Change)>> {
        let change = self.batch.changes[subs.start as usize].clone();
        let first = self.batch.changes.iter().find(|first| first.record.key() == change.record.key())?;
        let previous = first.previous.clone().filter(|_| needs_previous && change.previous.is_some());
        Some(vec![(subs.start, Change { previous, ..change })])
    }

    fn read_previous(&self, _: &[u8], _: Version) -> Option<Record> {
        unreachable!("the batch has its previous records")
    }
}

/// Returns the previous record of a change in a [`FakeHistory`].
fn previous_record(change: &Change) -> Option<&Record> {
    change.previous.as_ref().map(|previous| match previous {
        Previous::Loaded(record) => record,
        Previous::Unloaded(_) => unreachable!("the history keeps every record in memory"),
    })
}

fn header(revision: i64) -> pb::ResponseHeader {
    pb::ResponseHeader { cluster_id: 7, member_id: 8, revision, raft_term: 2 }
}

fn hub(options: Options) -> (Arc<FakeHistory>, Arc<Hub>) {
    let history = Arc::new(FakeHistory::default());
    let hub = Arc::new(Hub::new(history.clone(), header, options));
    (history, hub)
}

/// Applies `ops` as one revision and publishes the batch, as the Raft thread does.
fn write(history: &FakeHistory, hub: &Hub, ops: &[Op<'_>]) -> i64 {
    let batch = history.apply(ops).expect("the operations change something");
    hub.publish(std::slice::from_ref(&batch), batch.revision);
    batch.revision
}

#[derive(Debug, Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// The client side of one watch stream.
struct Client {
    stream: WatchStream<ReceiverStream<Result<pb::WatchRequest, Status>>>,
    requests: Option<mpsc::Sender<Result<pb::WatchRequest, Status>>>,
    wake_flag: Arc<WakeFlag>,
}

impl Client {
    fn new(hub: &Arc<Hub>) -> Self {
        Self::with_options(hub, StreamOptions::default())
    }

    fn with_options(hub: &Arc<Hub>, options: StreamOptions) -> Self {
        let (requests, inbound) = mpsc::channel(4096);
        let stream = hub.stream(ReceiverStream::new(inbound), options);
        Self { stream, requests: Some(requests), wake_flag: Arc::default() }
    }

    fn send(&self, request: RequestUnion) {
        let request = pb::WatchRequest { request_union: Some(request) };
        self.requests.as_ref().unwrap().try_send(Ok(request)).unwrap();
    }

    fn watch(&self, request: pb::WatchCreateRequest) {
        self.send(RequestUnion::CreateRequest(request));
    }

    fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
    }

    fn request_progress(&self) {
        self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    fn poll(&mut self) -> Poll<Option<Result<pb::WatchResponse, Status>>> {
        // Provides the blocking pool to synchronous tests.
        static RUNTIME: LazyLock<Runtime> =
            LazyLock::new(|| Builder::new_current_thread().enable_time().build().unwrap());
        let _runtime = Handle::try_current().is_err().then(|| RUNTIME.enter());
        let waker = Waker::from(self.wake_flag.clone());
        loop {
            self.wake_flag.0.store(false, Ordering::SeqCst);
            let poll = Pin::new(&mut self.stream).poll_next(&mut Context::from_waker(&waker));
            if poll.is_pending() && self.stream.is_reading() {
                self.wait_until_woken();
            }
            // A stream that yields wakes itself and must be polled again.
            if poll.is_ready() || !self.woken() {
                return poll;
            }
        }
    }

    fn wait_until_woken(&self) {
        for _ in 0..600_000 {
            if self.woken() {
                return;
            }
            std::thread::sleep(std::time::Duration::from_micros(100));
        }
        panic!("the stream was not woken");
    }

    fn woken(&self) -> bool {
        self.wake_flag.0.load(Ordering::SeqCst)
    }

    /// Returns the next response. Panics if none is ready.
    fn next(&mut self) -> pb::WatchResponse {
        match self.poll() {
            Poll::Ready(Some(Ok(response))) => response,
            other => panic!("expected a response, got {other:?}"),
        }
    }

    /// Returns all responses that are ready.
    fn drain(&mut self) -> Vec<pb::WatchResponse> {
        let mut responses = Vec::new();
        while let Poll::Ready(Some(Ok(response))) = self.poll() {
            responses.push(response);
        }
        responses
    }

    fn expect_error(&mut self) -> Status {
        match self.poll() {
            Poll::Ready(Some(Err(status))) => {
                assert!(matches!(self.poll(), Poll::Ready(None)), "nothing follows an error");
                status
            }
            other => panic!("expected an error, got {other:?}"),
        }
    }
}

fn key(key: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.to_owned().into(), ..Default::default() }
}

fn range(key: &str, range_end: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { range_end: range_end.to_owned().into(), ..self::key(key) }
}

/// Sets the start revision of `request`.
fn starting_at(start_revision: i64, request: pb::WatchCreateRequest) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { start_revision, ..request }
}

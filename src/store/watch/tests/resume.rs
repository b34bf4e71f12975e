//! Tests of streams that resume from old revisions of a real store: their events, and the history
//! that they read.

use std::sync::atomic::AtomicUsize;

use pb::request_op::Request;

use super::*;
use crate::persist::flush::flush;
use crate::state::{Command, Store};
use crate::storage::data_file::DataFiles;

const STREAMS: usize = 20;
const REVISIONS: usize = 600;

/// A store that counts what watchers read.
struct Counted {
    store: Arc<Store>,
    changes: AtomicUsize,
    searches: AtomicUsize,
    cursors: AtomicUsize,
}

impl Counted {
    fn count(&self, batches: &[Arc<EventBatch>]) {
        self.changes.fetch_add(batches.iter().map(|batch| batch.changes.len()).sum(), Ordering::Relaxed);
    }
}

impl History for Counted {
    fn revision(&self) -> i64 {
        self.store.revision()
    }

    fn compact_revision(&self) -> i64 {
        self.store.compact_revision()
    }

    fn is_in_memory(&self, after: i64) -> bool {
        self.store.is_in_memory(after)
    }

    fn history(&self, after: i64, to: i64, count: usize, bytes: usize) -> Result<Vec<Arc<EventBatch>>, CompactedAt> {
        History::history(&*self.store, after, to, count, bytes).inspect(|batches| self.count(batches))
    }

    fn list_changes(
        &self,
        range: &KeyRange,
        revisions: RangeInclusive<i64>,
        limits: ListLimits,
    ) -> Result<Option<ChangeList>, CompactedAt> {
        let list = self.store.list_changes(range, revisions, limits)?;
        self.searches.fetch_add(list.is_some().into(), Ordering::Relaxed);
        Ok(list)
    }

    fn read_changes(&self, versions: &[Version], limits: ReadLimits, previous: bool) -> Option<Vec<Arc<EventBatch>>> {
        self.store.read_changes(versions, limits, previous).inspect(|batches| self.count(batches))
    }

    fn locate(&self, key: &[u8], version: Version) -> Option<RecordRef> {
        self.store.locate(key, version)
    }

    fn hold(self: Arc<Self>, revision: i64) -> Option<Arc<dyn HeldRevision>> {
        self.cursors.fetch_add(1, Ordering::Relaxed);
        History::hold(self.store.clone(), revision)
    }
}

/// A store with a busy key, rare changes under each stream's prefix, and large revisions of other
/// keys. The first half of the history is in a data file.
struct Fixture {
    history: Arc<Counted>,
    hub: Arc<Hub>,
    /// The revision and key of each change.
    changes: Vec<(i64, Vec<u8>)>,
}

impl Fixture {
    fn new() -> Self {
        let store = Arc::new(Store::new());
        let mut changes = Vec::new();
        let mut write = |requests: Vec<Request>| {
            let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
            let (_, effects) = store.apply(&Command::Txn(pb::TxnRequest { success, ..Default::default() }));
            changes.extend(effects.events.unwrap().records().map(|(at, _, record)| (at.main, record.key().to_vec())));
        };
        let put = |key: String| Request::RequestPut(pb::PutRequest { key: key.into(), ..Default::default() });
        let delete = |key: String, end: &'static str| {
            Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: key.into(),
                range_end: end.into(),
                prev_kv: false,
            })
        };
        for n in 0..REVISIONS {
            let rare = format!("p{}/{}", n % STREAMS, n % 7);
            write(vec![put("busy".into()), if n % 3 == 0 { delete(rare, "") } else { put(rare) }]);
            if n % 200 == 100 {
                write((0..300).map(|n| put(format!("wide/{n}"))).collect());
                write(vec![delete("wide/".into(), "wide0")]);
            }
            if n == REVISIONS / 2 {
                flush(&store, &store.unflushed(), &DataFiles::in_memory(), 0).unwrap();
            }
        }
        let [read, searches, cursors] = <[AtomicUsize; 3]>::default();
        let history = Arc::new(Counted { store, changes: read, searches, cursors });
        let options = Options { slice_bytes_max: 4 << 10, response_bytes_max: 8 << 10, ..Options::default() };
        Self { hub: Arc::new(Hub::new(history.clone(), header, options)), history, changes }
    }

    /// Resumes all watchers on one stream, and checks their events. Returns the event count.
    fn resume(&self, requests: &[pb::WatchCreateRequest]) -> usize {
        let mut client = Client::new(&self.hub);
        requests.iter().for_each(|request| client.watch(request.clone()));
        let mut received = vec![Vec::new(); requests.len()];
        for response in client.drain() {
            let records = response.events.into_iter().map(|event| event.kv.unwrap());
            received[response.watch_id as usize].extend(records.map(|kv| (kv.mod_revision(), kv.key().to_vec())));
        }
        for (request, received) in requests.iter().zip(&received) {
            let range = KeyRange::new(&request.key, &request.range_end).unwrap();
            let expected = self.changes.iter().filter(|(at, key)| *at >= request.start_revision && range.contains(key));
            assert!(received.iter().eq(expected), "{request:?}");
        }
        assert_eq!(self.hub.unsynced_watchers(), 0);
        received.iter().map(Vec::len).sum()
    }
}

fn prefix(stream: usize) -> pb::WatchCreateRequest {
    range(&format!("p{stream}/"), &format!("p{stream}0"))
}

fn take(counter: &AtomicUsize) -> usize {
    counter.swap(0, Ordering::Relaxed)
}

#[test]
fn quiet_watchers_read_only_their_events() {
    let variants: [fn(usize) -> pb::WatchCreateRequest; 5] = [
        |n| starting_at(2, key(&format!("quiet{n}"))),
        |n| starting_at(2, key(&format!("p{n}/3"))),
        |n| starting_at(2, prefix(n)),
        |n| starting_at((REVISIONS - 29 * n) as i64, prefix(n)),
        |n| pb::WatchCreateRequest { prev_kv: n % 2 == 1, ..starting_at(2 + n as i64, prefix(n)) },
    ];
    let fixture = Fixture::new();
    let Counted { changes, searches, cursors, .. } = &*fixture.history;
    for request in variants {
        let events = fixture.resume(&(0..STREAMS).map(request).collect::<Vec<_>>());
        assert_eq!((take(changes), take(searches), take(cursors)), (events, STREAMS, 0));
    }
}

#[test]
fn busy_watchers_scan_the_history() {
    let fixture = Fixture::new();
    let events = fixture.resume(&[starting_at(2, range("a", "z"))]);
    assert_eq!(take(&fixture.history.changes), events);
    assert!(take(&fixture.history.searches) <= 2);
    let requests = (0..4).flat_map(|n| [prefix(n), key("busy"), range("wide/1", "wide/3")].map(|all| (n, all)));
    fixture.resume(&requests.map(|(n, all)| starting_at(2 + 150 * n as i64, all)).collect::<Vec<_>>());
}

#[test]
fn searches_do_not_multiply_with_the_keys_of_a_range() {
    let searches = [500, 5000].map(|keys| {
        let mut fixture = Fixture::new();
        let from = fixture.history.revision() + 1;
        let store = &fixture.history.store;
        for n in 0..keys {
            let puts = [format!("k{}", n * 7 % keys)].into_iter().chain((0..4).map(|other| format!("other{other}")));
            let success = puts.map(|key| pb::RequestOp {
                request: Some(Request::RequestPut(pb::PutRequest { key: key.into(), ..Default::default() })),
            });
            store.apply(&Command::Txn(pb::TxnRequest { success: success.collect(), ..Default::default() }));
            fixture.changes.push((store.revision(), format!("k{}", n * 7 % keys).into()));
        }
        fixture.hub.publish(&[], store.revision());
        assert_eq!(fixture.resume(&[starting_at(from, range("k", "l"))]), keys);
        take(&fixture.history.searches)
    });
    // One search for each list would make that ten times as many, each ten times as long.
    assert!(searches[1] < 8 * searches[0], "{searches:?}");
}

#[test]
fn watchers_resume_from_the_compacted_revision() {
    let fixture = Fixture::new();
    let store = &fixture.history.store;
    for revision in [100, 104, 500] {
        store.apply(&Command::Compact(pb::CompactionRequest { revision, physical: false })).0.response.unwrap();
        while !store.compact_slice(revision, 1000).done {}
        let requests = (0..STREAMS).map(prefix).chain([key("busy"), key("wide/7"), range("a", "z")]);
        fixture.resume(&requests.map(|request| starting_at(revision, request)).collect::<Vec<_>>());
    }
}

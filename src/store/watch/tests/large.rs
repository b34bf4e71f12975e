//! Tests the delivery of large revisions from a real store.

use pb::request_op::Request;

use super::contract::format_events;
use super::*;
use crate::persist::flush::flush;
use crate::state::store::hold::Eviction;
use crate::state::{Command, Store};
use crate::storage::data_file::DataFiles;
use crate::watch::Part;

const KEYS: usize = 60;
/// The revision of [`Fixture::delete`].
const DELETED: i64 = KEYS as i64 + 2;

/// A store with the keys `k00` to `k59`. Each value repeats its key.
struct Fixture {
    store: Arc<Store>,
    dir: Arc<DataFiles>,
    hub: Arc<Hub>,
}

fn put(key: &str, value: &str) -> Request {
    Request::RequestPut(pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    })
}

fn delete(key: &'static str, range_end: &'static str) -> Request {
    Request::RequestDeleteRange(pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false })
}

fn all_with_prev_kv() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { prev_kv: true, ..range("k", "l") }
}

impl Fixture {
    fn new(response_bytes_max: usize) -> Self {
        let store = Arc::new(Store::new());
        let options = Options { response_bytes_max, fragment_bytes: 200, ..Options::default() };
        let hub = Arc::new(Hub::new(store.clone(), header, options));
        let fixture = Self { store, dir: DataFiles::in_memory(), hub };
        for key in (0..KEYS).map(|n| format!("k{n:02}")) {
            fixture.write([put(&key, &key)]);
        }
        fixture.flush();
        fixture
    }

    fn write<const N: usize>(&self, requests: [Request; N]) {
        let success = requests.map(|request| pb::RequestOp { request: Some(request) }).into();
        let (applied, effects) = self.store.apply(&Command::Txn(pb::TxnRequest { success, ..Default::default() }));
        self.hub.publish(&[effects.events.unwrap()], applied.revision);
    }

    /// Deletes all keys out of order, with a put in between that is deleted too.
    fn delete(&self) {
        self.write([delete("k30", "l"), put("k10", "new"), delete("k", "k30")]);
    }

    fn flush(&self) {
        flush(&self.store, &self.store.unflushed(), &self.dir, 0).unwrap();
    }

    fn compact_past_the_delete(&self) {
        self.write([put("other", "")]);
        let compact = Command::Compact(pb::CompactionRequest { revision: DELETED + 1, physical: false });
        self.store.apply(&compact).0.response.unwrap();
        while !self.store.compact_slice(i64::MAX, KEYS).done {}
        self.flush();
    }

    fn watch(&self, request: pb::WatchCreateRequest) -> Client {
        let mut client = Client::new(&self.hub);
        client.watch(request);
        assert!(client.next().created);
        client
    }
}

fn events(client: &mut Client) -> Vec<String> {
    client.drain().iter().flat_map(format_events).collect()
}

#[test]
fn cursor_sends_the_same_events_as_a_whole_response() {
    let requests = [
        (all_with_prev_kv(), KEYS + 1),
        (pb::WatchCreateRequest { fragment: true, ..all_with_prev_kv() }, KEYS + 1),
        (pb::WatchCreateRequest { filters: vec![0], ..all_with_prev_kv() }, KEYS),
        (pb::WatchCreateRequest { filters: vec![1], ..all_with_prev_kv() }, 1),
        (range("k29", "k31"), 2),
        (range("k20", "k40"), 20),
        (key("k10"), 2),
        (key("k100"), 0),
    ];
    for (request, count) in requests {
        let reference = Fixture::new(usize::MAX);
        reference.delete();
        let expected = events(&mut reference.watch(starting_at(DELETED, request.clone())));
        assert_eq!(expected.len(), count);

        let fixture = Fixture::new(1);
        let mut synced = fixture.watch(request.clone());
        fixture.delete();
        assert_eq!(events(&mut synced), expected);
        assert_eq!(events(&mut fixture.watch(starting_at(DELETED, request.clone()))), expected);
        fixture.flush();
        assert_eq!(events(&mut fixture.watch(starting_at(DELETED, request))), expected);
    }
}

#[test]
fn synced_watcher_receives_a_revision_that_is_compacted_meanwhile() {
    let fixture = Fixture::new(1);
    let [mut early, mut late] = [(); 2].map(|()| fixture.watch(all_with_prev_kv()));
    fixture.delete();
    let expected = events(&mut early);
    fixture.compact_past_the_delete();
    assert_eq!(events(&mut late), expected);
}

#[test]
fn stalled_watcher_is_cancelled_after_an_eviction() {
    let fixture = Fixture::new(1);
    let [mut waiting, mut halfway] =
        [false, true].map(|fragment| fixture.watch(pb::WatchCreateRequest { fragment, ..all_with_prev_kv() }));
    fixture.delete();
    assert!(halfway.next().fragment);
    fixture.compact_past_the_delete();
    assert_eq!(fixture.store.evict_held_views(Eviction::All).len(), 1);
    for client in [&mut waiting, &mut halfway] {
        assert_eq!(client.next().compact_revision, DELETED + 1);
        assert_eq!(client.drain(), []);
    }
}

#[tokio::test]
async fn large_value_from_a_file_is_sent_in_small_parts() {
    let fixture = Fixture::new(1 << 20);
    fixture.write([put("k", &"v".repeat(5 << 20))]);
    fixture.write([delete("k00", "")]);
    fixture.flush();
    let mut client = fixture.watch(starting_at(DELETED, range("k", "l")));
    let mut next = async || std::future::poll_fn(|cx| client.stream.poll_part(cx)).await.unwrap().unwrap();
    let Part::Start { mut event_bytes, .. } = next().await else { panic!("expected the start of a response") };
    while event_bytes > 0 {
        let Part::Events(chunk) = next().await else { panic!("expected the rest of the response") };
        assert!(chunk.len() < 100_000);
        event_bytes -= chunk.len();
    }
    assert_eq!(events(&mut client).len(), 1);
}

#[test]
fn congested_hub_sends_small_responses() {
    let fixture = Fixture::new(1 << 20);
    let synced = fixture.watch(key("k"));
    for _ in 0..30 {
        fixture.write([put("k", &"v".repeat(1000))]);
    }
    fixture.hub.set_congested(true);
    for mut client in [synced, fixture.watch(starting_at(DELETED, key("k")))] {
        let counts: Vec<_> = client.drain().iter().map(|response| response.events.len()).collect();
        assert!(counts.iter().all(|count| *count <= 8) && counts.iter().sum::<usize>() == 30, "{counts:?}");
    }
}

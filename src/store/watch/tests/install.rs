//! Tests snapshot installation on a follower with open watches, using a real store.

use super::contract::format_events;
use super::*;
use crate::state::{Command, Store};
use crate::storage::data_file::DataFiles;

/// A leader's store, and a follower's store with its hub.
struct Fixture {
    leader: Store,
    follower: Arc<Store>,
    hub: Arc<Hub>,
}

impl Fixture {
    fn new() -> Self {
        let follower = Arc::new(Store::new());
        let hub = Arc::new(Hub::new(follower.clone(), header, Options::default()));
        Self { leader: Store::new(), follower, hub }
    }

    /// Applies a put on both members.
    fn put(&self, key: &str, value: &str) {
        self.put_on_leader(key, value);
        let (_, effects) = self.follower.apply(&put(key, value));
        self.hub.publish(&[effects.events.unwrap()], self.follower.revision());
    }

    /// Applies a put that reaches the follower only through a snapshot.
    fn put_on_leader(&self, key: &str, value: &str) {
        assert!(self.leader.apply(&put(key, value)).0.response.is_ok());
    }

    fn compact_on_leader(&self, revision: i64) {
        let compact = Command::Compact(pb::CompactionRequest { revision, physical: false });
        assert!(self.leader.apply(&compact).0.response.is_ok());
    }

    /// Replaces the store and then notifies the hub, in the same order as a real snapshot install.
    fn install(&self) {
        self.replace_store();
        self.hub.publish(&[], self.follower.revision());
    }

    fn replace_store(&self) {
        let records = self.leader.view().records().into_iter().map(Ok);
        drop(self.follower.replace(Store::restore(self.leader.meta(), &DataFiles::in_memory(), records).unwrap()));
    }
}

fn put(key: &str, value: &str) -> Command {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    Command::Put(pb::PutRequest { key, value, ..pb::PutRequest::default() })
}

fn with_prev_kv(request: pb::WatchCreateRequest) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { prev_kv: true, ..request }
}

/// Opens a stream with one watch and consumes the created response.
fn open_watch(fixture: &Fixture, request: pb::WatchCreateRequest) -> Client {
    let mut client = Client::new(&fixture.hub);
    client.watch(request);
    assert!(client.next().created);
    client
}

/// Waits for the next item of a stream whose records are loaded on the blocking pool.
fn wait_for_next(client: &mut Client) -> Result<pb::WatchResponse, Status> {
    loop {
        match client.poll() {
            Poll::Ready(item) => return item.expect("the stream is open"),
            Poll::Pending => client.wait_until_woken(),
        }
    }
}

/// Returns the events of all responses that are ready.
fn events(client: &mut Client) -> Vec<String> {
    client.drain().iter().flat_map(format_events).collect()
}

fn compacted_at(client: &mut Client) -> i64 {
    let response = client.next();
    assert!(response.canceled && response.events.is_empty(), "{response:?}");
    assert_eq!(response.header, Some(header(0)), "etcd sends revision 0");
    assert!(client.poll().is_pending(), "nothing follows the cancellation");
    response.compact_revision
}

#[test]
fn synced_watcher_receives_snapshot_events_exactly_once() {
    let fixture = Fixture::new();
    fixture.put("a", "1");
    let mut client = open_watch(&fixture, with_prev_kv(key("a")));
    fixture.put("a", "2");
    assert_eq!(events(&mut client), ["PUT a=2 @3 was 1"]);
    fixture.put_on_leader("a", "3");
    fixture.put_on_leader("b", "1");
    fixture.put_on_leader("a", "4");
    fixture.install();
    assert!(client.woken());
    assert_eq!(events(&mut client), ["PUT a=3 @4 was 2", "PUT a=4 @6 was 3"]);
    fixture.put("a", "5");
    assert_eq!(events(&mut client), ["PUT a=5 @7 was 4"]);
}

#[test]
fn undelivered_events_are_sent_once_after_install() {
    let fixture = Fixture::new();
    let mut client = open_watch(&fixture, key("a"));
    fixture.put("a", "1");
    fixture.put("a", "2");
    fixture.put_on_leader("a", "3");
    fixture.install();
    fixture.put("a", "4");
    assert_eq!(events(&mut client), ["PUT a=1 @2", "PUT a=2 @3", "PUT a=3 @4", "PUT a=4 @5"]);
}

#[test]
fn unsynced_watcher_resumes_after_install() {
    let fixture = Fixture::new();
    (0..1500).for_each(|n| fixture.put("a", &n.to_string()));
    let mut client = open_watch(&fixture, starting_at(2, key("a")));
    let first = client.next();
    assert_eq!(first.events.len(), 1000, "a slice");
    fixture.put_on_leader("a", "last");
    fixture.compact_on_leader(1002);
    fixture.install();
    let rest = events(&mut client);
    assert_eq!((rest.len(), &rest[0][..]), (501, "PUT a=1000 @1002"));
    assert_eq!(rest[500], "PUT a=last @1502");
}

#[test]
fn watcher_is_cancelled_if_snapshot_compacts_its_next_revision() {
    let fixture = Fixture::new();
    fixture.put("a", "1");
    let mut synced = open_watch(&fixture, key("a"));
    let mut slow = open_watch(&fixture, key("a"));
    fixture.put("a", "2");
    assert_eq!(events(&mut synced), ["PUT a=2 @3"]);
    let mut near_future = open_watch(&fixture, starting_at(5, key("a")));
    let mut far_future = open_watch(&fixture, starting_at(9, key("a")));
    (3..7).for_each(|n| fixture.put_on_leader("a", &n.to_string()));
    fixture.compact_on_leader(6);
    fixture.install();
    assert_eq!(compacted_at(&mut synced), 6);
    assert_eq!(compacted_at(&mut slow), 6, "undelivered events are compacted too");
    assert_eq!(compacted_at(&mut near_future), 6, "the future start revision is now compacted");
    assert!(far_future.poll().is_pending());
    fixture.put("a", "8");
    fixture.put("a", "9");
    assert_eq!(events(&mut far_future), ["PUT a=9 @9"]);
    assert_eq!((fixture.hub.watchers(), fixture.hub.unsynced_watchers()), (1, 0));
}

#[test]
fn watcher_at_compact_revision_continues_without_prev_kv() {
    let fixture = Fixture::new();
    fixture.put("a", "1");
    let mut client = open_watch(&fixture, with_prev_kv(key("a")));
    fixture.put_on_leader("a", "2");
    fixture.put_on_leader("a", "3");
    fixture.compact_on_leader(3);
    fixture.install();
    assert_eq!(
        events(&mut client),
        ["PUT a=2 @3", "PUT a=3 @4 was 2"],
        "as in etcd, there is no prev_kv at the compacted revision"
    );
}

#[test]
fn future_start_revision_inside_snapshot_is_served() {
    let fixture = Fixture::new();
    let mut client = open_watch(&fixture, with_prev_kv(starting_at(4, key("a"))));
    (1..5).for_each(|n| fixture.put_on_leader("a", &n.to_string()));
    fixture.install();
    assert_eq!(events(&mut client), ["PUT a=3 @4 was 2", "PUT a=4 @5 was 3"]);
}

#[test]
fn progress_never_precedes_snapshot_events() {
    let fixture = Fixture::new();
    let mut client = open_watch(&fixture, key("a"));
    fixture.put_on_leader("a", "1");
    client.request_progress();
    assert_eq!(client.next().header, Some(header(1)));
    fixture.replace_store();
    client.request_progress();
    assert!(client.poll().is_pending(), "revision 2 is in the store but not yet published");
    fixture.hub.publish(&[], fixture.follower.revision());
    let responses = client.drain();
    assert_eq!(format_events(&responses[0]), ["PUT a=1 @2"]);
    assert_eq!((responses.len(), responses[1].header), (2, Some(header(2))));
}

#[test]
fn watch_created_during_install_misses_nothing() {
    let fixture = Fixture::new();
    fixture.put_on_leader("a", "1");
    fixture.replace_store();
    let mut now = open_watch(&fixture, key("a"));
    let mut earlier = open_watch(&fixture, starting_at(2, key("a")));
    fixture.hub.publish(&[], fixture.follower.revision());
    assert!(now.poll().is_pending(), "it was created at revision 2");
    assert_eq!(events(&mut earlier), ["PUT a=1 @2"]);
    fixture.put("a", "2");
    assert_eq!(events(&mut now), ["PUT a=2 @3"]);
    assert_eq!(events(&mut earlier), ["PUT a=2 @3"]);
}

#[test]
fn snapshot_without_changes_does_not_affect_watchers() {
    let fixture = Fixture::new();
    fixture.put("a", "1");
    let mut client = open_watch(&fixture, key("a"));
    fixture.put("a", "2");
    fixture.install();
    fixture.put("a", "3");
    assert_eq!(events(&mut client), ["PUT a=2 @3", "PUT a=3 @4"]);
}

#[test]
fn history_in_files_and_on_the_heap_is_delivered_in_order() {
    let fixture = Fixture::new();
    (2..1500).for_each(|revision| fixture.put_on_leader("a", &revision.to_string()));
    fixture.install();
    (1500..1510).for_each(|revision| fixture.put("a", &revision.to_string()));
    assert!(!fixture.follower.is_history_on_heap(2));
    let (mut client, mut received) = (open_watch(&fixture, with_prev_kv(starting_at(3, key("a")))), Vec::new());
    let expected: Vec<_> = (3..1510).map(|n| format!("PUT a={n} @{n} was {}", n - 1)).collect();
    while received.len() < expected.len() {
        let response = wait_for_next(&mut client).unwrap();
        received.extend(format_events(&response));
    }
    assert_eq!(received, expected);
}

#[test]
fn uncached_previous_record_is_loaded_or_ends_the_stream() {
    let (history, hub) = hub(Options::default());
    write(&history, &hub, &[("a", Some("1"))]);
    let mut client = Client::new(&hub);
    client.watch(with_prev_kv(key("a")));
    assert!(client.next().created);
    let delete = |is_readable: bool| {
        let mut batch = history.apply(&[("a", None)]).unwrap();
        let version = Version { main: batch.revision - 1, sub: u32::from(!is_readable), ..Version::default() };
        Arc::make_mut(&mut batch).changes[0].previous = Some(Previous::Unloaded(version));
        hub.publish(&[batch], history.revision());
    };
    delete(true);
    client.request_progress();
    let previous = wait_for_next(&mut client).unwrap().events.remove(0).prev_kv.unwrap();
    assert_eq!(previous.value(), b"1");
    assert_eq!(client.next().header, Some(header(3)), "progress follows the event");
    write(&history, &hub, &[("a", Some("2"))]);
    client.next();
    delete(false);
    assert_eq!(wait_for_next(&mut client).unwrap_err().code(), tonic::Code::Unavailable);
    assert!(matches!(client.poll(), Poll::Ready(None)), "nothing follows an error");
}

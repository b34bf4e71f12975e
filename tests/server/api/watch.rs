//! Tests of the Watch service over gRPC: event content, ordering and progress notifications.

use kelson_base::proto::etcdserverpb as pb;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;

use crate::helpers::grpc::{Duplex, bytes, delete, event, put, put_op, text, unconditional_txn};
use crate::helpers::test_server::TestServer;

struct Stream(Duplex<pb::WatchRequest, pb::WatchResponse>);

impl Stream {
    fn open(member: &TestServer) -> Self {
        let mut client = member.watch();
        Self(Duplex::open(|requests| async move { client.watch(requests).await }))
    }

    async fn send(&self, request: RequestUnion) {
        self.0.send(pb::WatchRequest { request_union: Some(request) }).await;
    }

    async fn next(&mut self) -> pb::WatchResponse {
        self.0.next().await.expect("the stream goes on").unwrap()
    }

    /// Creates a watcher, waits for the confirmation and returns its ID.
    async fn create(&mut self, request: pb::WatchCreateRequest) -> i64 {
        self.send(RequestUnion::CreateRequest(request)).await;
        let created = self.next().await;
        assert!(created.created && !created.canceled && created.events.is_empty(), "{created:?}");
        created.watch_id
    }

    /// Reads responses until at least `count` events have arrived.
    async fn events(&mut self, count: usize) -> Vec<(String, i64)> {
        let mut events = Vec::new();
        while events.len() < count {
            let response = self.next().await;
            assert!(!response.canceled, "{response:?}");
            events.extend(response.events.iter().map(event));
        }
        events
    }
}

fn watch(key: &str, range_end: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: bytes(key), range_end: bytes(range_end), ..Default::default() }
}

fn line(text: &str, revision: i64) -> (String, i64) {
    (text.to_owned(), revision)
}

#[tokio::test]
async fn delivers_events_in_range_in_order() {
    let member = TestServer::start().await;
    let mut stream = Stream::open(&member);
    stream.create(watch("k", "l")).await;
    member.put("k1", "a").await;
    member.put("other", "x").await;
    member.kv().txn(unconditional_txn(vec![put_op("k2", "b"), put_op("k1", "c"), put_op("z", "")])).await.unwrap();
    member.kv().delete_range(delete("k", "l")).await.unwrap();
    let expected =
        [line("PUT k1=a", 2), line("PUT k2=b", 4), line("PUT k1=c", 4), line("DELETE k1", 5), line("DELETE k2", 5)];
    assert_eq!(stream.events(5).await, expected);
}

#[tokio::test]
async fn history_and_live_events_join_without_gaps_or_duplicates() {
    let member = TestServer::start().await;
    for i in 2..=200 {
        member.put("k", &i.to_string()).await;
    }
    let mut stream = Stream::open(&member);
    stream.create(pb::WatchCreateRequest { start_revision: 50, ..watch("k", "") }).await;
    let writing = async {
        for i in 201..=300 {
            member.put("k", &i.to_string()).await;
        }
    };
    let ((), events) = tokio::join!(writing, stream.events(251));
    let expected: Vec<_> = (50..=300).map(|i| line(&format!("PUT k={i}"), i)).collect();
    assert_eq!(events, expected);
}

#[tokio::test]
async fn prev_kv_is_set_for_updates_and_deletes() {
    let member = TestServer::start().await;
    let mut stream = Stream::open(&member);
    stream.create(pb::WatchCreateRequest { prev_kv: true, ..watch("k", "") }).await;
    member.put("k", "1").await;
    member.put("k", "2").await;
    member.kv().delete_range(delete("k", "")).await.unwrap();
    let mut previous = Vec::new();
    while previous.len() < 3 {
        let response = stream.next().await;
        previous.extend(response.events.iter().map(|event| event.prev_kv.as_ref().map(|kv| text(kv.value()))));
    }
    assert_eq!(previous, [None, Some("1".into()), Some("2".into())]);
}

#[tokio::test]
async fn noput_filter_delivers_only_deletes() {
    let member = TestServer::start().await;
    let mut stream = Stream::open(&member);
    let only_deletions = pb::WatchCreateRequest { filters: vec![FilterType::Noput.into()], ..watch("k", "") };
    stream.create(only_deletions).await;
    member.put("k", "1").await;
    member.kv().delete_range(delete("k", "")).await.unwrap();
    assert_eq!(stream.events(1).await, [line("DELETE k", 3)]);
}

#[tokio::test]
async fn watch_from_compacted_revision_is_canceled() {
    let member = TestServer::start().await;
    for _ in 0..5 {
        member.put("k", "").await;
    }
    member.kv().compact(pb::CompactionRequest { revision: 5, physical: true }).await.unwrap();
    let mut stream = Stream::open(&member);
    let id = stream.create(pb::WatchCreateRequest { start_revision: 3, ..watch("k", "") }).await;
    let canceled = stream.next().await;
    assert_eq!((canceled.watch_id, canceled.canceled, canceled.compact_revision), (id, true, 5));
    let id = stream.create(pb::WatchCreateRequest { start_revision: 5, ..watch("k", "") }).await;
    let told = stream.next().await;
    assert_eq!((told.watch_id, told.events.len()), (id, 2), "the compacted revision itself is told");
}

#[tokio::test]
async fn watchers_on_one_stream_are_canceled_independently() {
    let member = TestServer::start().await;
    let mut stream = Stream::open(&member);
    let first = stream.create(watch("a", "")).await;
    let second = stream.create(watch("a", "")).await;
    assert_ne!(first, second);
    stream.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: first })).await;
    let canceled = stream.next().await;
    assert_eq!((canceled.watch_id, canceled.canceled), (first, true));
    member.put("a", "1").await;
    let told = stream.next().await;
    assert_eq!((told.watch_id, told.events.len()), (second, 1));
}

#[tokio::test]
async fn progress_response_follows_all_earlier_events() {
    let member = TestServer::start().await;
    let mut stream = Stream::open(&member);
    stream.create(watch("k", "l")).await;
    for i in 0..20 {
        member.put(&format!("k{i}"), "").await;
    }
    stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    let mut last_event = 0;
    let progress = loop {
        let response = stream.next().await;
        match response.events.last() {
            Some(told) => last_event = event(told).1,
            None => break response,
        }
    };
    assert_eq!(progress.watch_id, -1);
    let revision = progress.header.unwrap().revision;
    assert!(revision >= last_event && last_event <= 21, "{revision} {last_event}");
    if !member.is_etcd() {
        assert_eq!((revision, last_event), (21, 21));
    }
}

#[tokio::test]
async fn lease_revoke_emits_deletes_in_one_revision() {
    let member = TestServer::start().await;
    let mut stream = Stream::open(&member);
    stream.create(watch("k", "l")).await;
    member.lease().lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 7 }).await.unwrap();
    for key in ["k2", "k1"] {
        member.kv().put(pb::PutRequest { lease: 7, ..put(key, "v") }).await.unwrap();
    }
    member.lease().lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await.unwrap();
    let expected = [line("PUT k2=v", 2), line("PUT k1=v", 3), line("DELETE k1", 4), line("DELETE k2", 4)];
    assert_eq!(stream.events(4).await, expected);
}

//! Tests that `RangeStream` returns the same data as `Range` at the same revision.

use kelson_base::proto::Codec;
use kelson_store::state::Command;
use pb::range_request::{SortOrder, SortTarget};
use tokio_stream::StreamExt;
use tonic::codec::Codec as _;

use super::*;
use crate::api::grpc::limits::response_budget::ResponseBudget;
use crate::api::middleware::response_body::IntoBody;

/// Creates a store with `count` keys, starting at `key-0000`, with values of `value_bytes`.
fn store(count: usize, value_bytes: usize) -> Arc<Store> {
    let store = Store::new();
    for i in 0..count {
        put(&store, &format!("key-{i:04}"), &"v".repeat(value_bytes));
    }
    Arc::new(store)
}

fn put(store: &Store, key: &str, value: &str) {
    let put = pb::PutRequest {
        key: key.as_bytes().to_vec().into(),
        value: value.as_bytes().to_vec().into(),
        ..Default::default()
    };
    store.apply(&Command::Put(put)).0.response.unwrap();
}

fn compact(store: &Store, revision: i64) {
    store.apply(&Command::Compact(pb::CompactionRequest { revision, physical: false })).0.response.unwrap();
}

fn full_range() -> pb::RangeRequest {
    pb::RangeRequest { key: "key".into(), range_end: "kez".into(), ..Default::default() }
}

type Messages = tonic::Streaming<pb::RangeStreamResponse>;

async fn stream(store: &Arc<Store>, request: pb::RangeRequest) -> Result<Messages, Error> {
    stream_with_budget(store, request, 500_000).await
}

async fn stream_with_budget(store: &Arc<Store>, request: pb::RangeRequest, bytes: usize) -> Result<Messages, Error> {
    let header = |revision| pb::ResponseHeader { revision, ..Default::default() };
    let context = ReadContext::new(store.clone(), ResponseBudget::new(bytes));
    let body = RangeStream::start(&context, |_, _| Ok(()), header, request).await?.into_body().unwrap();
    let decoder = Codec::<(), pb::RangeStreamResponse>::default().decoder();
    Ok(Messages::new_response(decoder, body, http::StatusCode::OK, None, None))
}

async fn collect(stream: Messages) -> Vec<pb::RangeResponse> {
    stream.map(|message| message.unwrap().range_response.unwrap()).collect().await
}

/// Checks the shape of the messages and merges them as a client would.
fn join(messages: Vec<pb::RangeResponse>) -> pb::RangeResponse {
    let (last, before) = messages.split_last().expect("at least one message");
    for message in before {
        assert_eq!(
            (message.header, message.more, message.count),
            (None, false, 0),
            "only the last message sets these fields"
        );
        assert!(!message.kvs.is_empty());
    }
    let kvs = messages.iter().flat_map(|message| message.kvs.clone()).collect();
    pb::RangeResponse { kvs, ..last.clone() }
}

#[tokio::test]
async fn merged_messages_equal_the_range_response() {
    let store = store(3000, 500);
    let header = Some(pb::ResponseHeader { revision: 3001, ..Default::default() });
    let requests = [
        full_range(),
        pb::RangeRequest { limit: 2500, ..full_range() },
        pb::RangeRequest { limit: 3000, ..full_range() },
        pb::RangeRequest { limit: -1, ..full_range() },
        pb::RangeRequest { revision: 2000, ..full_range() },
        pb::RangeRequest { revision: 2000, limit: 1500, ..full_range() },
        pb::RangeRequest { keys_only: true, ..full_range() },
        pb::RangeRequest { count_only: true, limit: 3, ..full_range() },
        pb::RangeRequest { range_end: "\0".into(), ..full_range() },
        pb::RangeRequest { range_end: Bytes::new(), ..full_range() },
        pb::RangeRequest { key: "key-0007".into(), range_end: Bytes::new(), ..full_range() },
        pb::RangeRequest { key: "x".into(), range_end: "y".into(), ..full_range() },
        pb::RangeRequest { sort_order: SortOrder::Ascend.into(), ..full_range() },
        pb::RangeRequest { sort_order: SortOrder::Descend.into(), ..full_range() },
        pb::RangeRequest { sort_order: SortOrder::Descend.into(), limit: 1501, revision: 2000, ..full_range() },
        pb::RangeRequest { sort_order: SortOrder::Descend.into(), range_end: "\0".into(), ..full_range() },
        pb::RangeRequest { sort_target: SortTarget::Mod.into(), limit: 20, ..full_range() },
    ];
    for request in requests {
        let expected = pb::RangeResponse { header, ..store.view().range(&request).unwrap() };
        // Only the larger budget has room for batches.
        for budget in [500_000, 4 << 20] {
            let messages = collect(stream_with_budget(&store, request.clone(), budget).await.unwrap()).await;
            assert!(join(messages) == expected, "{request:?}");
        }
    }
}

#[tokio::test]
async fn messages_are_split_by_size() {
    let few_large = collect(stream(&store(10, 400_000), full_range()).await.unwrap()).await;
    assert!(few_large.len() >= 5, "{}", few_large.len());
    let many_small = collect(stream(&store(3000, 500), full_range()).await.unwrap()).await;
    assert!((20..30).contains(&many_small.len()), "{}", many_small.len());
    let descending = pb::RangeRequest { sort_order: SortOrder::Descend.into(), ..full_range() };
    let many_small_descending = collect(stream(&store(3000, 500), descending).await.unwrap()).await;
    assert_eq!(many_small_descending.len(), many_small.len());
}

#[tokio::test]
async fn stream_ignores_concurrent_writes() {
    let store = store(3000, 500);
    let mut stream = stream(&store, full_range()).await.unwrap();
    let first = stream.next().await.unwrap().unwrap().range_response.unwrap();
    put(&store, "key-2999", "changed");
    put(&store, "key-2999-new", "added");
    let mut messages = collect(stream).await;
    messages.insert(0, first);
    let joined = join(messages);
    assert_eq!((joined.kvs.len(), joined.count), (3000, 3000));
    assert_eq!(joined.kvs.last().unwrap().value().len(), 500);
    assert_eq!(joined.header.unwrap().revision, 3001, "the revision at which the stream started");
}

#[tokio::test]
async fn compaction_past_the_revision_fails_the_stream() {
    let store = store(3000, 500);
    let mut stream = stream(&store, full_range()).await.unwrap();
    stream.next().await.unwrap().unwrap();
    put(&store, "a", "b");
    compact(&store, 3002);
    let status = stream.next().await.unwrap().unwrap_err();
    assert_eq!(status.message(), "etcdserver: mvcc: required revision has been compacted");
    assert!(stream.next().await.is_none());
}

#[tokio::test]
async fn unreadable_revision_is_rejected_before_streaming() {
    let store = store(10, 1);
    compact(&store, 5);
    let at = async |revision| stream(&store, pb::RangeRequest { revision, ..full_range() }).await.err();
    assert_eq!(at(4).await, Some(state::Error::Compacted.into()));
    assert_eq!(at(5).await, None);
    assert_eq!(at(12).await, Some(state::Error::FutureRevision.into()));
}

#[tokio::test]
async fn stream_skips_many_tombstones() {
    let store = store(30_000, 1);
    let delete = pb::DeleteRangeRequest { key: "key-1".into(), range_end: "key-29999".into(), ..Default::default() };
    // Deleted keys stay in the index and are still visible at earlier revisions.
    let before = store.revision();
    store.apply(&Command::DeleteRange(delete)).0.response.unwrap();
    for request in [full_range(), pb::RangeRequest { revision: before, ..full_range() }] {
        let expected = store.view().range(&request).unwrap();
        let joined = join(collect(stream(&store, request).await.unwrap()).await);
        assert!(joined.kvs == expected.kvs && joined.count == expected.count);
    }
}

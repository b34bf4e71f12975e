//! Tests that a response which is sent from cursors is correct, and cheap while its client stalls.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt;
use kelson_store::persist::flush::flush;
use kelson_store::state::{Command, Eviction, ReadBudget, Response as StateResponse, ResponseMode, Store};
use kelson_store::storage::data_file::DataFiles;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use prost::Message;
use tonic::Code;
use tonic::body::Body;

use super::{ReadContext, Reply, pb};
use crate::api::grpc::kv::reads::SORT_THREADS;
use crate::api::grpc::limits::response_budget::ResponseBudget;
use crate::api::middleware::response_body::{IntoBody, PREFIX_BYTES};

fn put(key: usize, value: Vec<u8>) -> pb::PutRequest {
    pb::PutRequest { key: format!("k{key:04}").into(), value: value.into(), prev_kv: true, ..Default::default() }
}

/// Builds a flushed store with one key for each size.
fn store(sizes: &[usize]) -> Arc<Store> {
    store_in(sizes, &DataFiles::in_memory())
}

fn store_in(sizes: &[usize], files: &Arc<DataFiles>) -> Arc<Store> {
    let store = Store::new();
    for (key, size) in sizes.iter().enumerate() {
        store.apply(&Command::Put(put(key, vec![(key % 3) as u8; *size]))).0.response.unwrap();
    }
    flush(&store, &store.unflushed(), files, 0).unwrap();
    Arc::new(store)
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn list(context: &Arc<ReadContext>, request: &pb::RangeRequest) -> Body {
    let view = context.store.view();
    let partial = view.range_with_budget(request, &ReadBudget::new(u64::MAX).allow_blocking(), 0).unwrap();
    Reply::from_view(partial, context, &view).into_body().unwrap()
}

async fn next_frame(body: &mut Body) -> Bytes {
    body.frame().await.unwrap().unwrap().into_data().unwrap()
}

/// Reads the rest of a message that began with `start`.
async fn message(start: &[u8], body: Body) -> Vec<u8> {
    let rest = body.collect().await.unwrap();
    assert_eq!(rest.trailers().unwrap()["grpc-status"], "0");
    let mut prefix = [start, &rest.to_bytes()].concat();
    let message = prefix.split_off(PREFIX_BYTES);
    assert_eq!(prefix[1..], (message.len() as u32).to_be_bytes());
    message
}

fn delete_and_compact(store: &Store) {
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    store.apply(&Command::DeleteRange(delete)).0.response.unwrap();
    let revision = store.revision();
    store.apply(&Command::Compact(pb::CompactionRequest { revision, physical: false })).0.response.unwrap();
    while !store.compact_slice(revision, 1000).done {}
}

#[tokio::test]
async fn nested_txn_is_encoded_as_prost_does_with_any_budget() {
    let op = |request| pb::RequestOp { request: Some(request) };
    let by_value =
        pb::RangeRequest { sort_target: SortTarget::Value.into(), sort_order: SortOrder::Descend.into(), ..all() };
    let delete = pb::DeleteRangeRequest { key: "k0002".into(), range_end: "k0007".into(), prev_kv: true };
    let nested = vec![op(Request::RequestRange(by_value)), op(Request::RequestDeleteRange(delete))];
    let success = vec![
        op(Request::RequestRange(all())),
        op(Request::RequestPut(put(0, vec![9; 70_000]))),
        pb::RequestOp { request: None },
        op(Request::RequestTxn(pb::TxnRequest { success: nested, ..Default::default() })),
        op(Request::RequestRange(pb::RangeRequest { keys_only: true, limit: 2, ..all() })),
        op(Request::RequestRange(all())),
    ];
    let txn = Command::Txn(pb::TxnRequest { success, ..Default::default() });
    let sizes = [100_000, 10, 30_000, 30_000, 0, 200_000, 30_001, 9000];
    let extract = |response| if let StateResponse::Txn(txn) = response { txn } else { unreachable!() };
    let expected = extract(store(&sizes).apply(&txn).0.response.unwrap());
    for budget in [0, 100_000, usize::MAX] {
        let context = ReadContext::new(store(&sizes), ResponseBudget::new(budget));
        let response = context.store.apply_with_mode(&txn, ResponseMode::Deferred).0.response.unwrap();
        let reply = async || Reply::from_applied(response.clone(), &context, extract).await.unwrap();
        assert!(message(&[], reply().await.into_body().unwrap()).await == expected.encode_to_vec());
        assert!(reply().await.load().await.unwrap() == expected);
        assert_eq!(context.response_budget.bytes() + context.response_budget.cached_bytes(), 0);
    }
}

#[tokio::test]
async fn stalled_lists_read_ahead_only_within_half_of_the_budget() {
    const BUDGET: usize = 2 << 20;
    let sizes: Vec<_> = (0..300).map(|key| if key % 100 == 60 { 400_000 } else { 10_000 }).collect();
    let context = ReadContext::new(store(&sizes), ResponseBudget::new(BUDGET));
    let mut stalled = Vec::new();
    for _ in 0..10 {
        let (mut start, mut body) = (Vec::new(), list(&context, &all()));
        while start.len() < 300_000 {
            start.extend(next_frame(&mut body).await);
        }
        stalled.push((start, body));
    }
    // A batch that is being read is charged twice for a moment.
    assert!((BUDGET / 8..BUDGET).contains(&context.response_budget.bytes()));
    let expected = context.store.view().range(&all()).unwrap().encode_to_vec();
    for (start, body) in stalled {
        assert!(message(&start, body).await == expected);
    }
}

#[tokio::test]
async fn stalled_list_pins_no_file_and_survives_a_compaction() {
    let context = ReadContext::new(store(&[500; 1000]), ResponseBudget::new(usize::MAX));
    let expected = context.store.view().range(&all()).unwrap().encode_to_vec();
    let file = context.store.files().remove(0);
    let references = Arc::strong_count(&file);
    let mut body = list(&context, &all());
    let first = next_frame(&mut body).await;
    assert_eq!((Arc::strong_count(&file), context.response_budget.bytes()), (references, 0));
    assert!(context.store.evict_held_views(Eviction::All).is_empty());
    delete_and_compact(&context.store);
    assert!(message(&first, body).await == expected);
}

#[tokio::test]
async fn eviction_fails_only_the_stalled_readers_of_a_compacted_revision() {
    let context = ReadContext::new(store(&[500; 1000]), ResponseBudget::new(usize::MAX));
    let expected = context.store.view().range(&all()).unwrap().encode_to_vec();
    let stalled = list(&context, &all());
    let mut active = list(&context, &all());
    delete_and_compact(&context.store);
    assert!(context.store.evict_held_views(Eviction::Stalled).is_empty());
    let first = next_frame(&mut active).await;
    assert_eq!(context.store.evict_held_views(Eviction::Stalled).len(), 1);
    assert!(message(&first, active).await == expected);
    assert_eq!(stalled.collect().await.unwrap_err().code(), Code::Aborted);
}

#[tokio::test]
async fn stalled_readers_of_large_values_share_a_bounded_cache() {
    kelson_base::member_scope::standalone(async {
        kelson_base::memory_budget::set_limit(128 << 20);
        let context = ReadContext::new(store(&[1 << 20]), ResponseBudget::new(0));
        let mut stalled = Vec::new();
        for _ in 0..10 {
            let mut body = list(&context, &all());
            let start = [next_frame(&mut body).await, next_frame(&mut body).await].concat();
            assert!(start.len() < 10_000);
            stalled.push((start, body));
        }
        assert!(context.response_budget.cached_bytes() <= 8 << 20);
        let expected = context.store.view().range(&all()).unwrap().encode_to_vec();
        for (start, body) in stalled {
            assert!(message(&start, body).await == expected);
        }
    })
    .await;
}

#[tokio::test]
async fn only_an_evicted_reader_of_a_large_value_has_to_wait_for_a_turn() {
    let context = ReadContext::new(store(&[1 << 20]), ResponseBudget::new(0));
    let budget = &context.response_budget;
    let expected = context.store.view().range(&all()).unwrap().encode_to_vec();
    let turn = budget.turns().wait_for_turn(usize::MAX / 2).await;
    assert!(message(&[], list(&context, &all())).await == expected);

    let mut body = list(&context, &all());
    let start = [next_frame(&mut body).await, next_frame(&mut body).await].concat();
    drop(budget.cache().park(vec![0; kelson_base::memory_budget::RESPONSE_CACHE.bytes()].into()));
    assert!(futures_util::poll!(body.frame()).is_pending());
    assert_eq!(budget.cache().bytes(), 0);
    drop(turn);
    assert!(message(&start, body).await == expected);
}

#[tokio::test]
async fn values_that_begin_alike_are_sorted_stably() {
    let store = Store::new();
    let value = |key: usize| [&[b'x'; 52][..], &[(key * 7 % 3) as u8, 0, (key % 2) as u8][..key % 4]].concat();
    (0..40).for_each(|key| drop(store.apply(&Command::Put(put(key, value(key))))));
    let mut expected = store.view().range(&all()).unwrap();
    expected.kvs.sort_by(|a, b| b.value().cmp(a.value()));
    let request =
        pb::RangeRequest { sort_target: SortTarget::Value.into(), sort_order: SortOrder::Descend.into(), ..all() };
    let body = list(&ReadContext::new(Arc::new(store), ResponseBudget::new(0)), &request);
    assert!(message(&[], body).await == expected.encode_to_vec());
}

#[tokio::test]
async fn memory_shortage_ends_a_running_sort() {
    kelson_base::member_scope::standalone(async {
        let context = ReadContext::new(store(&[]), ResponseBudget::new(0));
        let endless = context.offload(true, |budget| {
            while budget.charge(1) {}
            Ok(())
        });
        let announce = async { kelson_base::memory_budget::announce_shortage() };
        let (result, ()) = futures_util::future::join(endless, announce).await;
        assert_eq!(result, Err(crate::raft::Error::TooManyRequests.into()));
    })
    .await;
}

/// Occupies the pool of long sorts until the result is dropped.
async fn occupy_sort_pool(context: &ReadContext) -> impl Sized + '_ {
    let (started, mut starts) = tokio::sync::mpsc::channel(SORT_THREADS);
    let sorts = (0..SORT_THREADS).map(|_| {
        let started = started.clone();
        context.offload(true, move |budget| {
            started.try_send(()).unwrap();
            while budget.charge(1) {
                std::thread::yield_now();
            }
            Ok(())
        })
    });
    let mut sorts = futures_util::future::join_all(sorts);
    for _ in 0..SORT_THREADS {
        tokio::select! {
            _ = &mut sorts => unreachable!("the sorts are endless"),
            _ = starts.recv() => {}
        }
    }
    sorts
}

/// Returns a request that is too expensive to run inline on a store of large values.
fn first_by_value() -> pb::RangeRequest {
    pb::RangeRequest { sort_target: SortTarget::Value.into(), sort_order: SortOrder::Ascend.into(), limit: 5, ..all() }
}

#[tokio::test]
async fn short_sort_does_not_wait_for_long_ones() {
    let context = ReadContext::new(store(&[200_000; 100]), ResponseBudget::new(usize::MAX));
    let expected = context.store.view().range(&first_by_value()).unwrap().encode_to_vec();
    let _sorts = occupy_sort_pool(&context).await;
    assert!(message(&[], list(&context, &first_by_value())).await == expected);
}

#[tokio::test]
async fn applied_txn_is_never_reported_as_rejected() {
    kelson_base::member_scope::standalone(async {
        let context = ReadContext::new(store(&[200_000; 100]), ResponseBudget::new(0));
        let ops = [Request::RequestPut(put(0, vec![1])), Request::RequestRange(first_by_value())];
        let success = ops.map(|request| pb::RequestOp { request: Some(request) }).into();
        let txn = Command::Txn(pb::TxnRequest { success, ..Default::default() });
        let response = context.store.apply_with_mode(&txn, ResponseMode::Deferred).0.response.unwrap();
        let _sorts = occupy_sort_pool(&context).await;
        let reply = Reply::<pb::TxnResponse>::from_applied(response, &context, |_| unreachable!());
        let announce = async { kelson_base::memory_budget::announce_shortage() };
        let (result, ()) = futures_util::future::join(reply, announce).await;
        assert_eq!(result.err(), Some(crate::raft::Error::Timeout.into()));
    })
    .await;
}

#[tokio::test]
async fn unreadable_record_fails_the_body_before_its_trailers() {
    for size in [500, 200_000] {
        kelson_base::member_scope::standalone(async {
            let store = store_in(&[size; 10], &DataFiles::temporary(0));
            let context = ReadContext::new(store, ResponseBudget::new(0));
            let body = list(&context, &all());
            std::fs::write(context.store.files()[0].path(), "").unwrap();
            assert_eq!(body.collect().await.unwrap_err().code(), Code::Unavailable);
        })
        .await;
    }
}

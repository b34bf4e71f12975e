//! Checks watch responses against etcd's behaviour, case by case.

use futures_util::StreamExt;
use kelson_base::proto::mvccpb::event::EventType;

use super::*;

fn bytes(text: &str) -> bytes::Bytes {
    text.to_owned().into()
}

/// Formats the type, key, value, revision and previous value of each event.
pub(super) fn format_events(response: &pb::WatchResponse) -> Vec<String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let event = |event: &kelson_base::proto::mvccpb::Event| {
        let record = event.kv.as_ref().unwrap();
        let kind = event.r#type().as_str_name();
        let previous = event.prev_kv.as_ref().map_or(String::new(), |record| format!(" was {}", text(record.value())));
        format!("{kind} {}={} @{}{previous}", text(record.key()), text(record.value()), record.mod_revision())
    };
    response.events.iter().map(event).collect()
}

fn rejection_reason(response: &pb::WatchResponse) -> &str {
    assert!(response.created && response.canceled, "{response:?}");
    assert_eq!((response.watch_id, response.compact_revision), (-1, 0));
    &response.cancel_reason
}

#[test]
fn created_response_comes_first_with_current_revision() {
    let (history, hub) = hub(Options::default());
    write(&history, &hub, &[("a", Some("1"))]);
    let mut client = Client::new(&hub);
    client.watch(key("a"));
    client.watch(starting_at(2, key("a")));
    let expected = pb::WatchResponse { header: Some(header(2)), created: true, ..Default::default() };
    assert_eq!(client.next(), expected);
    assert_eq!(client.next(), pb::WatchResponse { watch_id: 1, ..expected });
    let response = client.next();
    assert_eq!((response.watch_id, format_events(&response)), (1, vec!["PUT a=1 @2".to_owned()]));
    assert!(client.poll().is_pending());
    write(&history, &hub, &[("a", Some("2"))]);
    assert!(client.woken(), "new events wake a parked stream");
    let responses = client.drain();
    assert_eq!(responses.len(), 2);
    for response in responses {
        assert_eq!(format_events(&response), ["PUT a=2 @3"]);
        assert_eq!(response.header, Some(header(3)));
    }
}

#[test]
fn write_visible_before_create_is_not_delivered() {
    let (history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    let batch = history.apply(&[("a", Some("1"))]).unwrap();
    client.watch(key("a"));
    assert_eq!(client.next().header, Some(header(2)), "the write is readable before it is published");
    hub.publish(&[batch], 2);
    assert!(client.poll().is_pending());
    write(&history, &hub, &[("a", Some("2"))]);
    assert_eq!(format_events(&client.next()), ["PUT a=2 @3"]);
}

#[test]
fn auto_assigned_ids_increase_and_are_not_reused() {
    let (_, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    let id = |client: &mut Client, watch_id| {
        client.watch(pb::WatchCreateRequest { watch_id, ..key("a") });
        let response = client.next();
        if response.canceled { Err(rejection_reason(&response).to_owned()) } else { Ok(response.watch_id) }
    };
    let duplicate = Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
    assert_eq!(id(&mut client, 0), Ok(0));
    assert_eq!(id(&mut client, 2), Ok(2));
    assert_eq!(id(&mut client, 2), duplicate);
    assert_eq!(id(&mut client, -5), Ok(-5));
    assert_eq!(id(&mut client, 0), Ok(1));
    assert_eq!(id(&mut client, 0), Ok(3), "2 is in use");
    client.cancel(1);
    assert!(client.next().canceled);
    assert_eq!(id(&mut client, 0), Ok(4));
    assert_eq!(id(&mut client, 1), Ok(1), "the client may reuse a cancelled ID");
}

#[test]
fn empty_range_and_negative_start_are_rejected() {
    let (_, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.watch(range("b", "a"));
    assert_eq!(rejection_reason(&client.next()), "mvcc: watcher range is empty");
    client.watch(range("b", "b"));
    assert_eq!(rejection_reason(&client.next()), "mvcc: watcher range is empty");
    client.watch(starting_at(-1, key("b")));
    assert_eq!(rejection_reason(&client.next()), "etcdserver: mvcc: required revision has been compacted");
    client.watch(range("b", "\0"));
    assert_eq!(client.next().watch_id, 0, "a rejected request consumes no ID");
}

#[test]
fn watcher_limit_per_stream_is_enforced() {
    let (_, hub) = hub(Options { watchers_per_stream_max: 1, ..Options::default() });
    let mut client = Client::new(&hub);
    client.watch(key("a"));
    client.watch(key("b"));
    assert!(client.next().cancel_reason.is_empty());
    assert_eq!(rejection_reason(&client.next()), "etcdserver: too many watchers on the stream");
}

#[test]
fn empty_key_means_smallest_key() {
    let (history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.watch(range("", "\0"));
    client.watch(key(""));
    client.drain();
    write(&history, &hub, &[("\0", Some("1")), ("z", Some("2"))]);
    let mut responses: Vec<_> =
        client.drain().iter().map(|response| (response.watch_id, format_events(response))).collect();
    responses.sort();
    let (first, second) = ("PUT \0=1 @2".to_owned(), "PUT z=2 @2".to_owned());
    assert_eq!(responses, [(0, vec![first.clone(), second]), (1, vec![first])]);
}

#[test]
fn cancel_is_acknowledged_once_and_only_for_known_id() {
    let (history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.watch(key("a"));
    client.drain();
    write(&history, &hub, &[("b", Some("1"))]);
    client.cancel(7);
    client.cancel(0);
    client.cancel(0);
    let expected = pb::WatchResponse { header: Some(header(2)), canceled: true, ..Default::default() };
    assert_eq!(client.drain(), [expected]);
    write(&history, &hub, &[("a", Some("1"))]);
    assert_eq!(client.drain(), []);
    assert_eq!((hub.watchers(), hub.streams()), (0, 1));
}

#[test]
fn prev_kv_is_included_only_on_request() {
    let (history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.watch(key("a"));
    client.watch(pb::WatchCreateRequest { prev_kv: true, ..key("a") });
    client.drain();
    let mut events_after = |ops: &[Op<'_>]| {
        write(&history, &hub, ops);
        let mut responses = client.drain();
        responses.sort_by_key(|response| response.watch_id);
        responses.iter().map(|response| format_events(response).join(", ")).collect::<Vec<_>>()
    };
    assert_eq!(events_after(&[("a", Some("1"))]), ["PUT a=1 @2", "PUT a=1 @2"], "a new key has no previous value");
    assert_eq!(events_after(&[("a", Some("2"))]), ["PUT a=2 @3", "PUT a=2 @3 was 1"]);
    assert_eq!(events_after(&[("a", None)]), ["DELETE a= @4", "DELETE a= @4 was 2"]);
}

#[test]
fn prev_kv_ignores_writes_in_the_same_revision() {
    let (history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.watch(pb::WatchCreateRequest { prev_kv: true, ..key("a") });
    client.drain();
    write(&history, &hub, &[("a", Some("1")), ("a", None)]);
    assert_eq!(format_events(&client.next()), ["PUT a=1 @2", "DELETE a= @2"], "the key did not exist before");
    write(&history, &hub, &[("a", Some("2"))]);
    write(&history, &hub, &[("a", Some("3")), ("a", None)]);
    assert_eq!(format_events(&client.next()), ["PUT a=2 @3", "PUT a=3 @4 was 2", "DELETE a= @4 was 2"]);
}

#[test]
fn previous_values_are_absent_at_the_compacted_revision() {
    let (history, hub) = hub(Options::default());
    for value in ["1", "2", "3"] {
        write(&history, &hub, &[("a", Some(value))]);
    }
    history.compact(3);
    let mut client = Client::new(&hub);
    client.watch(pb::WatchCreateRequest { prev_kv: true, ..starting_at(3, key("a")) });
    assert!(client.next().created);
    assert_eq!(format_events(&client.next()), ["PUT a=2 @3", "PUT a=3 @4 was 2"]);
}

#[test]
fn filters_drop_events_and_empty_responses() {
    let (history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.watch(pb::WatchCreateRequest { filters: vec![0], ..range("a", "c") });
    client.watch(pb::WatchCreateRequest { filters: vec![1, 17], ..range("a", "c") });
    client.watch(pb::WatchCreateRequest { filters: vec![0, 1], ..range("a", "c") });
    client.drain();
    write(&history, &hub, &[("a", Some("1"))]);
    let response = client.next();
    assert_eq!((response.watch_id, format_events(&response)), (1, vec!["PUT a=1 @2".to_owned()]));
    assert!(client.poll().is_pending());
    write(&history, &hub, &[("a", None), ("b", Some("2"))]);
    let mut responses: Vec<_> =
        client.drain().iter().map(|response| (response.watch_id, format_events(response))).collect();
    responses.sort();
    assert_eq!(responses, [(0, vec!["DELETE a= @3".to_owned()]), (1, vec!["PUT b=2 @3".to_owned()])]);
}

#[test]
fn future_start_revision_skips_earlier_events() {
    let (history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.watch(starting_at(4, key("a")));
    assert_eq!(client.next().header, Some(header(1)));
    client.request_progress();
    for revision in 2..4 {
        assert_eq!(write(&history, &hub, &[("a", Some("1"))]), revision);
        assert!(client.poll().is_pending());
    }
    write(&history, &hub, &[("b", Some("1"))]);
    assert!(client.woken(), "the progress request can now be served");
    let progress = pb::WatchResponse { header: Some(header(4)), watch_id: -1, ..Default::default() };
    assert_eq!(client.drain(), [progress]);
    write(&history, &hub, &[("a", Some("2"))]);
    assert_eq!(format_events(&client.next()), ["PUT a=2 @5"]);
}

#[test]
fn compacted_watch_is_created_then_canceled_without_reason() {
    let (history, hub) = hub(Options::default());
    for _ in 0..5 {
        write(&history, &hub, &[("a", Some("1"))]);
    }
    history.compact(4);
    let mut client = Client::new(&hub);
    client.watch(starting_at(3, key("a")));
    client.watch(starting_at(4, key("a")));
    let created = pb::WatchResponse { header: Some(header(6)), created: true, ..Default::default() };
    let canceled =
        pb::WatchResponse { header: Some(header(0)), canceled: true, compact_revision: 4, ..Default::default() };
    assert_eq!([client.next(), client.next()], [created.clone(), canceled]);
    assert_eq!(client.next(), pb::WatchResponse { watch_id: 1, ..created });
    assert_eq!(format_events(&client.next()), ["PUT a=1 @4", "PUT a=1 @5", "PUT a=1 @6"]);
    assert_eq!(hub.watchers(), 1);
}

#[test]
fn compacted_watch_id_is_reserved_until_cancelled() {
    let (history, hub) = hub(Options::default());
    for _ in 0..5 {
        write(&history, &hub, &[("a", Some("1"))]);
    }
    history.compact(4);
    let mut client = Client::new(&hub);
    let request = pb::WatchCreateRequest { watch_id: 9, ..key("a") };
    client.watch(starting_at(3, request.clone()));
    client.drain();
    client.request_progress();
    client.watch(request.clone());
    assert_eq!(rejection_reason(&client.next()), "mvcc: duplicate watch ID provided on the WatchStream");
    client.cancel(9);
    client.cancel(9);
    let canceled = pb::WatchResponse { header: Some(header(6)), watch_id: 9, canceled: true, ..Default::default() };
    assert_eq!(client.drain(), [canceled]);
    client.watch(request);
    assert_eq!(client.next().cancel_reason, "");
}

#[test]
fn create_request_is_validated_in_etcd_order() {
    let (_, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.watch(pb::WatchCreateRequest { watch_id: 5, ..key("b") });
    client.watch(pb::WatchCreateRequest { watch_id: 5, ..starting_at(-1, range("b", "a")) });
    client.watch(pb::WatchCreateRequest { watch_id: 5, ..range("b", "a") });
    assert_eq!(client.next().cancel_reason, "");
    assert_eq!(rejection_reason(&client.next()), "etcdserver: mvcc: required revision has been compacted");
    assert_eq!(rejection_reason(&client.next()), "mvcc: watcher range is empty");
}

#[test]
fn compaction_cancels_lagging_watcher() {
    let (history, hub) = hub(Options::default());
    history.0.lock().batches_max = 2;
    for _ in 0..6 {
        write(&history, &hub, &[("a", Some("1"))]);
    }
    let mut client = Client::new(&hub);
    client.watch(starting_at(2, key("a")));
    assert!(client.next().created);
    assert_eq!(format_events(&client.next()), ["PUT a=1 @2", "PUT a=1 @3"]);
    assert_eq!(hub.unsynced_watchers(), 1);
    history.compact(6);
    let canceled =
        pb::WatchResponse { header: Some(header(0)), canceled: true, compact_revision: 6, ..Default::default() };
    assert_eq!(client.drain(), [canceled]);
    assert_eq!((hub.watchers(), hub.unsynced_watchers()), (0, 0));
}

#[test]
fn history_responses_do_not_split_revisions() {
    let (history, hub) = hub(Options::default());
    for _ in 0..2500 {
        write(&history, &hub, &[("a", Some("1")), ("b", Some("1"))]);
    }
    let mut client = Client::new(&hub);
    client.watch(starting_at(1, range("a", "\0")));
    assert!(client.next().created);
    let sizes: Vec<usize> = client.drain().iter().map(|response| response.events.len()).collect();
    assert_eq!(sizes, [2000, 2000, 1000], "a thousand revisions at a time");
}

#[test]
fn fragments_respect_size_limit_and_last_is_unmarked() {
    let (history, hub) = hub(Options { fragment_bytes: 100, ..Options::default() });
    let mut client = Client::new(&hub);
    client.watch(key("a"));
    client.watch(range("a", "z"));
    client.watch(pb::WatchCreateRequest { fragment: true, ..range("a", "z") });
    client.drain();
    let long = "x".repeat(150);
    write(&history, &hub, &[("a", Some("1")), ("b", Some("2")), ("c", Some(&long)), ("d", Some("3"))]);
    let responses = client.drain();
    let responses_for = |id| responses.iter().filter(move |response| response.watch_id == id);
    let shape = |id| responses_for(id).map(|response| (response.events.len(), response.fragment)).collect::<Vec<_>>();
    assert_eq!(shape(0), [(1, false)]);
    assert_eq!(shape(1), [(4, false)]);
    assert_eq!(shape(2), [(2, true), (1, true), (1, false)]);
    assert!(responses_for(2).all(|response| response.header == Some(header(2))));
}

#[test]
fn progress_requests_wait_for_delivery_and_coalesce() {
    let (history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.request_progress();
    assert_eq!(client.drain(), [], "nothing is watched");
    for _ in 0..3 {
        write(&history, &hub, &[("a", Some("1"))]);
    }
    client.watch(starting_at(2, key("a")));
    client.watch(key("b"));
    client.request_progress();
    client.request_progress();
    let responses = client.drain();
    let progress = pb::WatchResponse { header: Some(header(4)), watch_id: -1, ..Default::default() };
    assert_eq!(responses[..2].iter().filter(|response| response.created).count(), 2);
    assert_eq!(format_events(&responses[2]), ["PUT a=1 @2", "PUT a=1 @3", "PUT a=1 @4"]);
    assert_eq!(responses[3..], std::slice::from_ref(&progress)[..], "waiting requests share one response");
    client.request_progress();
    client.request_progress();
    assert_eq!(client.drain(), [progress.clone(), progress], "requests that need not wait each get a response");
}

#[test]
fn progress_request_is_dropped_with_last_watch() {
    let (_, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.watch(starting_at(9, key("a")));
    client.request_progress();
    client.drain();
    client.cancel(0);
    client.drain();
    client.watch(key("a"));
    assert_eq!(client.drain().len(), 1);
}

#[test]
fn cancel_during_delivery_skips_no_watcher() {
    let (history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    for _ in 0..60 {
        client.watch(key("a"));
    }
    client.drain();
    write(&history, &hub, &[("a", Some("1"))]);
    client.next();
    for id in (0..60).filter(|id| id % 3 > 0) {
        client.cancel(id);
    }
    let mut notified_ids = std::collections::BTreeSet::new();
    for response in client.drain().iter().filter(|response| !response.canceled) {
        assert!(notified_ids.insert(response.watch_id), "{} twice", response.watch_id);
    }
    assert!((0..59).filter(|id| id % 3 == 0).all(|id| notified_ids.contains(&id)), "{notified_ids:?}");
}

#[test]
fn requested_progress_is_at_least_store_revision() {
    let (history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.watch(key("a"));
    client.drain();
    let batch = history.apply(&[("b", Some("1"))]).unwrap();
    client.request_progress();
    assert!(client.poll().is_pending());
    hub.publish(&[batch], 2);
    assert!(client.woken());
    assert_eq!(client.next().header, Some(header(2)));
}

#[tokio::test]
async fn periodic_progress_is_sent_on_timer() {
    let (history, hub) = hub(Options { progress_interval: std::time::Duration::from_millis(1), ..Options::default() });
    let mut client = Client::new(&hub);
    client.watch(pb::WatchCreateRequest { progress_notify: true, watch_id: 5, ..key("a") });
    assert!(client.stream.next().await.unwrap().unwrap().created);
    let progress = pb::WatchResponse { header: Some(header(1)), watch_id: 5, ..Default::default() };
    assert_eq!(client.stream.next().await.unwrap().unwrap(), progress);
    assert_eq!(client.stream.next().await.unwrap().unwrap(), progress);
    write(&history, &hub, &[("b", Some("1"))]);
    assert_eq!(client.stream.next().await.unwrap().unwrap().header, Some(header(2)));
}

#[tokio::test]
async fn periodic_progress_skips_one_tick_after_events() {
    let (history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    for key_ in ["a", "b"] {
        client.watch(pb::WatchCreateRequest { progress_notify: true, ..key(key_) });
    }
    client.watch(key("c"));
    client.drain();
    write(&history, &hub, &[("a", Some("1"))]);
    assert_eq!(client.drain().len(), 1);
    let mut tick = || {
        client.stream.tick();
        client.drain().iter().map(|response| (response.watch_id, response.header.unwrap().revision)).collect::<Vec<_>>()
    };
    assert_eq!(tick(), [(1, 2)]);
    assert_eq!(tick(), [(0, 2), (1, 2)]);
}

#[test]
fn half_close_keeps_stream_open() {
    let (history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.watch(key("a"));
    client.requests = None;
    assert!(client.next().created);
    assert!(client.poll().is_pending());
    write(&history, &hub, &[("a", Some("1"))]);
    assert_eq!(format_events(&client.next()), ["PUT a=1 @2"]);
}

#[test]
fn unknown_request_is_ignored_and_error_closes_stream() {
    let (_, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.requests.as_ref().unwrap().try_send(Ok(pb::WatchRequest::default())).unwrap();
    client.watch(key("a"));
    assert!(client.next().created);
    client.requests.as_ref().unwrap().try_send(Err(Status::internal("broken"))).unwrap();
    assert_eq!(client.expect_error().message(), "broken");
}

#[test]
fn hub_close_terminates_current_and_future_streams() {
    let (_, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    assert!(client.poll().is_pending());
    hub.close(Status::unavailable("etcdserver: server stopped"));
    assert!(client.woken());
    assert_eq!(client.expect_error().message(), "etcdserver: server stopped");
    assert_eq!(Client::new(&hub).expect_error().code(), tonic::Code::Unavailable);
}

#[test]
fn leader_loss_terminates_require_leader_streams() {
    let (_, hub) = hub(Options::default());
    let mut with = Client::with_options(&hub, StreamOptions { require_leader: true });
    let mut without = Client::new(&hub);
    assert!(with.poll().is_pending() && without.poll().is_pending());
    hub.leader_lost();
    let status = with.expect_error();
    assert_eq!((status.code(), status.message()), (tonic::Code::Unavailable, "etcdserver: no leader"));
    assert!(without.poll().is_pending());
    assert_eq!(
        Client::with_options(&hub, StreamOptions { require_leader: true }).expect_error().message(),
        "etcdserver: no leader"
    );
    hub.leader_found();
    assert!(Client::with_options(&hub, StreamOptions { require_leader: true }).poll().is_pending());
}

#[test]
fn stalled_client_uses_bounded_memory_and_misses_nothing() {
    let (history, hub) = hub(Options { window_bytes_max: 100_000, slice_bytes_max: 10_000, ..Options::default() });
    let (mut stuck, mut reader) = (Client::new(&hub), Client::new(&hub));
    for client in [&mut stuck, &mut reader] {
        client.watch(range("k", "l"));
        client.watch(key("k7"));
        client.drain();
    }
    let value = "x".repeat(1000);
    for n in 0..1000 {
        write(&history, &hub, &[(&format!("k{}", n % 10), Some(&value))]);
        assert!(reader.drain().iter().map(|response| response.events.len()).sum::<usize>() <= 2);
        assert!(hub.pending_batches() <= 110, "{} batches", hub.pending_batches());
    }
    assert_eq!(history.reads(), 0, "a client that keeps up never reads history");
    let mut events = [0; 2];
    for response in stuck.drain() {
        events[response.watch_id as usize] += response.events.len();
        assert!(response.events.len() <= 20);
    }
    assert_eq!(events, [1000, 100]);
    assert!(history.reads() > 0);
    assert_eq!((hub.pending_batches(), hub.unsynced_watchers()), (0, 0));
}

#[test]
fn watchers_created_together_share_history_reads() {
    let (history, hub) = hub(Options::default());
    for _ in 0..1500 {
        write(&history, &hub, &[("a", Some("1"))]);
    }
    let mut client = Client::new(&hub);
    for _ in 0..100 {
        client.watch(starting_at(1, key("a")));
    }
    let events: usize = client.drain().iter().map(|response| response.events.len()).sum();
    assert_eq!(events, 150_000);
    assert!(history.reads() < 12, "{} reads", history.reads());
}

#[test]
fn unsynced_watcher_gets_events_already_sent_to_its_group() {
    let (history, hub) = hub(Options::default());
    let mut slow_client = Client::new(&hub);
    slow_client.watch(key("a"));
    slow_client.drain();
    write(&history, &hub, &[("a", Some("1"))]);
    let mut client = Client::new(&hub);
    client.watch(key("a"));
    client.watch(starting_at(2, key("a")));
    client.watch(starting_at(2, key("a")));
    while client.next().events.is_empty() {}
    // One unsynced watcher has read the history through revision 2. The synced watcher receives
    // revision 3 before the other unsynced watcher is served.
    write(&history, &hub, &[("a", Some("2"))]);
    let mut event_counts = [0; 3];
    for response in client.drain() {
        event_counts[response.watch_id as usize] += response.events.len();
        let kinds: Vec<_> = response.events.iter().map(|event| event.r#type()).collect();
        assert!(kinds.iter().all(|&kind| kind == EventType::Put));
    }
    assert_eq!(event_counts.iter().sum::<usize>(), 4, "{event_counts:?}");
    assert_eq!(event_counts[0], 1);
}

/// A watcher can become synced while its group is delivering entries newer than the ones the
/// watcher needs next.
#[test]
fn watcher_synced_during_delivery_misses_nothing() {
    for (others, pause) in (0..8).flat_map(|others| (1..5).map(move |pause| (others, pause))) {
        let (history, hub) = hub(Options::default());
        let mut slow_client = Client::new(&hub);
        slow_client.watch(key("a"));
        slow_client.drain();
        for _ in 0..3 {
            write(&history, &hub, &[("a", Some("1"))]);
        }
        let mut client = Client::new(&hub);
        client.watch(starting_at(2, key("a")));
        (0..others).for_each(|_| client.watch(starting_at(2, key("b"))));
        client.watch(starting_at(2, key("a")));
        client.watch(key("a"));
        client.watch(key("a"));
        let mut revisions = vec![Vec::new(); others + 4];
        let mut record = |response: pb::WatchResponse| {
            let event_revisions = response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision());
            revisions[response.watch_id as usize].extend(event_revisions);
        };
        for n in 0..40 {
            match client.poll() {
                Poll::Ready(response) => record(response.unwrap().unwrap()),
                Poll::Pending => break,
            }
            if n > others + 3 && n % pause == 0 {
                write(&history, &hub, &[("a", Some("1"))]);
            }
        }
        client.drain().into_iter().for_each(&mut record);
        let all: Vec<i64> = (2..=history.revision()).collect();
        assert_eq!((&revisions[0], &revisions[others + 1]), (&all, &all), "{others} others, a write every {pause}");
    }
}

#[test]
fn revision_gap_is_filled_from_history() {
    let (history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.watch(key("a"));
    client.watch(starting_at(9, key("a")));
    client.drain();
    for _ in 0..3 {
        history.apply(&[("a", Some("1"))]);
    }
    hub.publish(&[], 4);
    assert!(client.woken());
    assert_eq!(format_events(&client.next()), ["PUT a=1 @2", "PUT a=1 @3", "PUT a=1 @4"]);
    assert!(client.poll().is_pending(), "the watcher starting at revision 9 gets no events");
    write(&history, &hub, &[("a", Some("1"))]);
    assert_eq!(format_events(&client.next()), ["PUT a=1 @5"]);
}

#[test]
fn republished_batches_are_skipped() {
    let (history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    client.watch(pb::WatchCreateRequest { key: bytes("a"), ..Default::default() });
    client.drain();
    let batch = history.apply(&[("a", Some("1"))]).unwrap();
    hub.publish(std::slice::from_ref(&batch), 2);
    hub.publish(&[batch], 2);
    assert_eq!(client.drain().len(), 1);
    assert_eq!(hub.events_sent(), 1);
}

#[test]
fn create_cancel_churn_keeps_unsynced_queue_bounded() {
    let (history, hub) = hub(Options::default());
    for _ in 0..5 {
        write(&history, &hub, &[("a", Some("1"))]);
    }
    let mut client = Client::new(&hub);
    for id in (1..20).cycle().take(2000) {
        client.watch(pb::WatchCreateRequest { watch_id: id, ..starting_at(1, key("a")) });
        client.cancel(id);
    }
    let mut queued_max = 0;
    while client.poll().is_ready() {
        queued_max = client.stream.unsynced_queue_len().max(queued_max);
    }
    assert!((1..150).contains(&queued_max), "{queued_max}");
    assert_eq!((hub.watchers(), hub.unsynced_watchers(), client.stream.unsynced_queue_len()), (0, 0, 0));
}

#[test]
fn prev_kv_lookup_scales_to_many_keys_written_twice() {
    let (history, hub) = hub(Options { response_bytes_max: usize::MAX, ..Options::default() });
    let mut client = Client::new(&hub);
    client.watch(pb::WatchCreateRequest { prev_kv: true, ..range("k", "l") });
    client.drain();
    let keys: Vec<String> = (0..50_000).map(|n| format!("k{n:05}")).collect();
    let puts = keys.iter().map(|key| (&key[..], Some("1")));
    let ops: Vec<Op<'_>> = puts.chain(keys.iter().map(|key| (&key[..], None))).collect();
    write(&history, &hub, &ops);
    let response = client.next();
    assert_eq!(response.events.len(), 100_000);
    assert!(response.events.iter().all(|event| event.prev_kv.is_none()));
}

#[test]
fn idle_watcher_survives_compaction_of_unrelated_revisions() {
    let (history, hub) = hub(Options { window_bytes_max: 100, ..Options::default() });
    let mut client = Client::new(&hub);
    client.watch(key("a"));
    client.drain();
    for _ in 0..5 {
        write(&history, &hub, &[("b", Some("1"))]);
    }
    history.compact(6);
    // The value exceeds the hub's window, so the event is read from the history.
    write(&history, &hub, &[("a", Some(&"x".repeat(200)))]);
    let response = client.next();
    assert_eq!((response.canceled, response.events.len()), (false, 1), "{response:?}");
}

#[test]
fn each_range_receives_its_part_of_a_large_delete() {
    let (history, hub) = hub(Options::default());
    let keys: Vec<String> = (0..10).map(|n| format!("k{n}")).collect();
    for key in &keys {
        write(&history, &hub, &[(key, Some("1"))]);
    }
    let mut client = Client::new(&hub);
    [range("k1", "k3"), range("k", "l"), key("k7"), range("x", "\0")].into_iter().for_each(|watch| client.watch(watch));
    client.drain();
    write(&history, &hub, &keys.iter().map(|key| (&key[..], None)).collect::<Vec<_>>());
    let mut received: Vec<_> =
        client.drain().iter().map(|event_counts| (event_counts.watch_id, event_counts.events.len())).collect();
    received.sort_unstable();
    assert_eq!(received, [(0, 2), (1, 10), (2, 1)]);
}

#[test]
fn watchers_join_and_leave_a_group_in_any_order() {
    let (history, hub) = hub(Options::default());
    let mut clients = [(); 3].map(|()| Client::new(&hub));
    let event_counts = |clients: &mut [Client]| {
        write(&history, &hub, &[("a", Some("1"))]);
        let events = |client: &mut Client| client.drain().iter().map(|response| response.events.len()).sum::<usize>();
        clients.iter_mut().map(events).collect::<Vec<_>>()
    };
    for (watchers, expected) in [(1, [1, 1, 1]), (2, [3, 3, 3])] {
        for client in &mut clients {
            (0..watchers).for_each(|_| client.watch(key("a")));
            client.drain();
        }
        assert_eq!(event_counts(&mut clients), expected);
    }
    for (client, id, expected) in [
        (0, 0, [2, 3, 3]),
        (0, 2, [1, 3, 3]),
        (0, 1, [0, 3, 3]),
        (2, 2, [0, 3, 2]),
        (2, 0, [0, 3, 1]),
        (2, 1, [0, 3, 0]),
    ] {
        clients[client].cancel(id);
        clients[client].drain();
        assert_eq!(event_counts(&mut clients), expected);
    }
    clients[0].watch(key("a"));
    clients[0].drain();
    assert_eq!(event_counts(&mut clients), [1, 3, 0]);
    drop(clients);
    assert_eq!((hub.watchers(), hub.pending_batches()), (0, 0));
}

#[test]
fn response_queue_shrinks_when_idle() {
    let (_history, hub) = hub(Options::default());
    let mut client = Client::new(&hub);
    (0..100).for_each(|n| client.watch(key(&format!("k{n}"))));
    assert_eq!(client.drain().len(), 100);
    assert!(client.stream.response_capacity() < 10, "capacity for {} responses", client.stream.response_capacity());
}

#[test]
fn self_waking_request_stream_yields() {
    let (_history, hub) = hub(Options::default());
    let requests = futures_util::stream::poll_fn(|cx| {
        cx.waker().wake_by_ref();
        Poll::<Option<Result<pb::WatchRequest, Status>>>::Pending
    });
    let mut stream = hub.stream(requests, StreamOptions::default());
    let wake_flag = Arc::<WakeFlag>::default();
    let waker = Waker::from(wake_flag.clone());
    assert!(Pin::new(&mut stream).poll_next(&mut Context::from_waker(&waker)).is_pending());
    assert!(wake_flag.0.load(Ordering::SeqCst), "the stream schedules another poll");
}

//! Tests of many streams that resume from old revisions: their events, and the history they read.

use super::*;
use crate::watch::range_index::KeyRange;

const STREAMS: usize = 40;
const REVISIONS: usize = 1200;
const CHANGES: usize = 3 * REVISIONS;

/// Returns a hub whose history has a busy key, and rare changes under each stream's prefix.
fn hub_with_history(options: Options) -> (Arc<FakeHistory>, Arc<Hub>) {
    let (history, hub) = hub(Options { slice_bytes_max: 8 << 10, ..options });
    for n in 0..REVISIONS {
        let (rare, value) = (format!("p{}/{}", n % STREAMS, n % 7), n.to_string());
        let second = (n % 3 > 0).then_some("again");
        write(&history, &hub, &[(&rare, Some(&value)), ("busy", Some(&value)), (&rare, second)]);
    }
    (history, hub)
}

fn prefix(stream: usize) -> pb::WatchCreateRequest {
    range(&format!("p{stream}/"), &format!("p{stream}0"))
}

/// Opens a stream per request, polls them in turn and checks their events. Returns the event count.
fn resume(history: &FakeHistory, hub: &Arc<Hub>, requests: &[pb::WatchCreateRequest]) -> usize {
    let mut clients: Vec<_> = requests.iter().map(|request| (Client::new(hub), request, Vec::new())).collect();
    for (client, request, _) in &mut clients {
        client.watch(pb::WatchCreateRequest::clone(request));
        assert!(client.next().created);
    }
    while hub.unsynced_watchers() > 0 {
        for (client, _, events) in &mut clients {
            if let Poll::Ready(response) = client.poll() {
                events.extend(response.unwrap().unwrap().events.into_iter().map(|event| (event.kv, event.prev_kv)));
            }
        }
    }
    let state = history.0.lock();
    for (_, request, events) in &clients {
        let (range, mut expected) = (KeyRange::new(&request.key, &request.range_end).unwrap(), Vec::new());
        for (_, batch) in state.batches.range(request.start_revision..) {
            for change in batch.changes.iter().filter(|change| range.contains(change.record.key())) {
                let first = batch.changes.iter().find(|first| first.record.key() == change.record.key()).unwrap();
                expected.push((
                    Some(change.record.clone()),
                    super::previous_record(first).cloned().filter(|_| request.prev_kv),
                ));
            }
        }
        assert!(*events == expected, "{request:?}");
    }
    clients.iter().map(|(_, _, events)| events.len()).sum()
}

#[test]
fn streams_read_the_history_once_and_then_only_their_events() {
    let variants: [fn(usize) -> pb::WatchCreateRequest; 5] = [
        |n| starting_at(2, key(&format!("quiet{n}"))),
        |n| starting_at(2, key(&format!("p{n}/3"))),
        |n| starting_at(2, prefix(n)),
        |n| starting_at((REVISIONS - 29 * n) as i64, prefix(n)),
        |n| pb::WatchCreateRequest { prev_kv: n % 2 == 1, ..starting_at(2 + n as i64, prefix(n)) },
    ];
    for (variant, request) in variants.into_iter().enumerate() {
        for at_once in [1, STREAMS] {
            let (history, hub) = hub_with_history(Options::default());
            let requests: Vec<_> = (0..STREAMS).map(request).collect();
            let events: usize = requests.chunks(at_once).map(|requests| resume(&history, &hub, requests)).sum();
            let read = history.0.lock().changes_read;
            assert!(read <= CHANGES + 2 * events, "variant {variant}: read {read} changes for {events} events");
        }
    }
}

#[test]
fn full_change_index_loses_no_events() {
    for change_index_bytes_max in [0, 10_000, 50_000] {
        let (history, hub) = hub_with_history(Options { change_index_bytes_max, ..Options::default() });
        let requests = (0..4).flat_map(|n| [prefix(n), key("busy")].map(|all| starting_at(2 + 300 * n as i64, all)));
        resume(&history, &hub, &requests.collect::<Vec<_>>());
        assert!(hub.change_index_bytes() <= change_index_bytes_max);
    }
}

#[test]
fn indexed_history_is_served_from_the_compacted_revision_and_then_freed() {
    let (history, hub) = hub_with_history(Options::default());
    resume(&history, &hub, &[starting_at(2, key("quiet"))]);
    history.compact(500);
    let events = resume(&history, &hub, &(0..STREAMS).map(|n| starting_at(500, prefix(n))).collect::<Vec<_>>());
    assert!(history.0.lock().changes_read <= CHANGES + 2 * events);
    history.compact(write(&history, &hub, &[("a", Some("1"))]));
    for _ in 0..REVISIONS {
        write(&history, &hub, &[("a", Some("1"))]);
    }
    assert_eq!(hub.change_index_bytes(), 0);
}

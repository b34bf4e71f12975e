//! Tests of volunteered progress notifications.

use std::time::Duration;

use futures_util::StreamExt;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

/// Returns options with which every revision after a request is volunteered.
pub(super) fn always_volunteering() -> Options {
    Options { volunteer_time: HOUR, volunteer_interval: Duration::ZERO, ..Options::default() }
}

/// Returns a client whose watcher 0 has `progress_notify` for key `a`. Watcher 1 of key `b` does not.
fn client(hub: &Arc<Hub>) -> Client {
    let mut client = Client::new(hub);
    client.watch(pb::WatchCreateRequest { progress_notify: true, ..key("a") });
    client.watch(key("b"));
    assert_eq!(client.drain().len(), 2);
    client
}

/// Returns the watch ID and the revision of each notification that is ready.
fn notifications(client: &mut Client) -> Vec<(i64, i64)> {
    let responses = client.drain().into_iter().filter(|response| response.events.is_empty());
    responses.map(|response| (response.watch_id, response.header.unwrap().revision)).collect()
}

#[test]
fn progress_is_volunteered_only_after_a_request_and_a_new_revision() {
    let (history, hub) = hub(always_volunteering());
    let mut client = client(&hub);
    write(&history, &hub, &[("other", Some("1"))]);
    assert_eq!(notifications(&mut client), []);
    client.request_progress();
    assert_eq!(notifications(&mut client), [(-1, 2)]);

    write(&history, &hub, &[("other", Some("2"))]);
    assert!(client.woken());
    assert_eq!(notifications(&mut client), [(0, 3)]);
    write(&history, &hub, &[("a", Some("1"))]);
    assert_eq!(notifications(&mut client), [], "the event has the revision");
    write(&history, &hub, &[("b", Some("1"))]);
    assert_eq!(notifications(&mut client), [(0, 5)]);
}

#[test]
fn nothing_is_volunteered_late_or_to_many_watchers() {
    for (volunteer_time, more_watchers) in [(Duration::ZERO, 0), (HOUR, 100)] {
        let (history, hub) = hub(Options { volunteer_time, ..always_volunteering() });
        let mut client = client(&hub);
        (0..more_watchers).for_each(|_| client.watch(key("c")));
        client.request_progress();
        assert_eq!(notifications(&mut client).last(), Some(&(-1, 1)));
        write(&history, &hub, &[("other", Some("1"))]);
        assert_eq!(notifications(&mut client), []);
    }
}

#[tokio::test]
async fn revisions_within_the_interval_share_a_later_notification() {
    for volunteer_interval in [HOUR, Duration::from_millis(20)] {
        let (history, hub) = hub(Options { volunteer_interval, ..always_volunteering() });
        let mut client = client(&hub);
        client.request_progress();
        client.drain();
        write(&history, &hub, &[("other", Some("1"))]);
        assert_eq!(notifications(&mut client), [(0, 2)]);
        write(&history, &hub, &[("other", Some("2"))]);
        write(&history, &hub, &[("other", Some("3"))]);
        if volunteer_interval == HOUR {
            assert_eq!(notifications(&mut client), []);
        } else {
            assert_eq!(client.stream.next().await.unwrap().unwrap().header, Some(header(4)));
        }
    }
}

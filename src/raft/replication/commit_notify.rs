//! Whether anybody waits at a follower for entries, or for the news that they are committed.
//!
//! That news can ride with the next entries, at no cost; alone they cost both members a message and its answer. Whoever writes at the
//! follower has them from the answer to its call (`Node::hear_of_commit`). So a follower is told at once while clients read or watch
//! there, and else a moment later.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

/// For so long after a question of its clients a follower is taken to have more of them.
const ACTIVITY_WINDOW: Duration = Duration::from_secs(1);

/// How much one follower hurries, as its leader knows.
#[derive(Default)]
pub struct ClientActivity {
    /// All that it asks for clients.
    requests: RequestTracker,
    reads: RequestTracker,
    has_watchers: AtomicBool,
}

/// Calls of one kind.
#[derive(Default)]
struct RequestTracker {
    /// When the last one came, milliseconds of the clock, plus one; 0 = never.
    last_ms: AtomicU64,
    /// Told of each.
    arrived: Notify,
}

impl RequestTracker {
    fn record(&self, now: Duration) {
        self.last_ms.store(now.as_millis() as u64 + 1, Ordering::Relaxed);
        self.arrived.notify_waiters();
    }

    /// Whether there are probably more.
    fn is_active(&self, now: Duration) -> bool {
        let last = self.last_ms.load(Ordering::Relaxed);
        last > 0 && now.saturating_sub(Duration::from_millis(last)) < ACTIVITY_WINDOW
    }
}

impl ClientActivity {
    /// It sends what a client writes, at `now` by the clock.
    pub fn record_write(&self, now: Duration) {
        self.requests.record(now);
    }

    /// It asks for a client that reads.
    pub fn record_read(&self, now: Duration) {
        self.requests.record(now);
        self.reads.record(now);
    }

    /// Whether clients watch keys there.
    pub fn set_has_watchers(&self, has_watchers: bool) {
        self.has_watchers.store(has_watchers, Ordering::Relaxed);
    }

    /// Whether somebody waits there at `now`.
    pub fn needs_entries(&self, now: Duration) -> bool {
        self.requests.is_active(now) || self.has_watchers.load(Ordering::Relaxed)
    }

    /// Whether somebody waits there for the news of a commit.
    pub fn needs_commit_index(&self, now: Duration) -> bool {
        self.reads.is_active(now) || self.has_watchers.load(Ordering::Relaxed)
    }

    /// Returns when it asks something next.
    pub async fn next_request(&self) {
        self.requests.arrived.notified().await;
    }

    /// Returns when a client reads there next.
    pub async fn next_read(&self) {
        self.reads.arrived.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;

    use super::*;

    #[tokio::test]
    async fn recent_requests_and_watchers_make_follower_active() {
        let activity = ClientActivity::default();
        let second = Duration::from_secs(1);
        assert!(!activity.needs_entries(second * 9) && !activity.needs_commit_index(second * 9));
        let (mut next_request, mut next_read) = (Box::pin(activity.next_request()), Box::pin(activity.next_read()));
        assert!(poll!(&mut next_request).is_pending() && poll!(&mut next_read).is_pending());
        activity.record_write(second * 9);
        next_request.await;
        assert!(poll!(&mut next_read).is_pending());
        assert!(activity.needs_entries(second * 9) && !activity.needs_entries(second * 11));
        assert!(!activity.needs_commit_index(second * 9), "a write's response carries the commit index");
        activity.record_read(second * 9);
        next_read.await;
        assert!(activity.needs_commit_index(second * 9) && !activity.needs_commit_index(second * 11));
        activity.set_has_watchers(true);
        assert!(activity.needs_entries(second * 11) && activity.needs_commit_index(second * 11));
        activity.set_has_watchers(false);
        assert!(!activity.needs_entries(second * 11) && !activity.needs_commit_index(second * 11));
    }
}

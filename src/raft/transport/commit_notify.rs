//! Tracks client activity on a follower, which `network` uses to decide when the leader sends
//! entries and a new commit index.
//!
//! Piggybacking the commit index on the next entries is free, while sending it alone costs a round
//! trip. A follower that forwards a write learns the index from the response
//! (`Node::advance_commit`). The leader therefore sends the index eagerly only while the follower
//! serves reads or watches, and otherwise after a short delay.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

/// Time after a forwarded request during which more requests are expected.
const ACTIVITY_WINDOW: Duration = Duration::from_secs(1);

/// The leader's view of client activity on one follower.
#[derive(Default)]
pub struct ClientActivity {
    /// All forwarded requests, both reads and writes.
    requests: RequestTracker,
    reads: RequestTracker,
    has_watchers: AtomicBool,
}

/// Tracks the most recent request of one kind.
#[derive(Default)]
struct RequestTracker {
    /// Clock time of the last request, in milliseconds plus one. 0 means never.
    last_ms: AtomicU64,
    /// Notified on each request.
    arrived: Notify,
}

impl RequestTracker {
    fn record(&self, now: Duration) {
        self.last_ms.store(now.as_millis() as u64 + 1, Ordering::Relaxed);
        self.arrived.notify_waiters();
    }

    /// Returns true if the last request is within the activity window.
    fn is_active(&self, now: Duration) -> bool {
        let last = self.last_ms.load(Ordering::Relaxed);
        last > 0 && now.saturating_sub(Duration::from_millis(last)) < ACTIVITY_WINDOW
    }
}

impl ClientActivity {
    /// Records that the follower forwarded a write at `now`.
    pub fn record_write(&self, now: Duration) {
        self.requests.record(now);
    }

    /// Records that the follower requested a read index at `now`.
    pub fn record_read(&self, now: Duration) {
        self.requests.record(now);
        self.reads.record(now);
    }

    /// Records whether the follower has watchers.
    pub fn set_has_watchers(&self, has_watchers: bool) {
        self.has_watchers.store(has_watchers, Ordering::Relaxed);
    }

    /// Returns true if clients of the follower are likely waiting for entries.
    pub fn needs_entries(&self, now: Duration) -> bool {
        self.requests.is_active(now) || self.has_watchers.load(Ordering::Relaxed)
    }

    /// Returns true if clients of the follower are likely waiting for the commit index.
    pub fn needs_commit_index(&self, now: Duration) -> bool {
        self.reads.is_active(now) || self.has_watchers.load(Ordering::Relaxed)
    }

    /// Waits for the follower's next forwarded request.
    pub async fn next_request(&self) {
        self.requests.arrived.notified().await;
    }

    /// Waits for the follower's next ReadIndex request.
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

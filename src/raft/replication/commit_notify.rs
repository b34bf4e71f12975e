//! Whether anybody waits at a follower for entries, or for the news that they are committed.
//!
//! That news can ride with the next entries, at no cost; alone they cost both members a message and its answer. Whoever writes at the
//! follower has them from the answer to its call (`Node::hear_of_commit`). So a follower is told at once while clients read or watch
//! there, and else a moment later.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

/// For so long after a question of its clients a follower is taken to have more of them.
const ASKS_AGAIN: Duration = Duration::from_secs(1);

/// How much one follower hurries, as its leader knows.
#[derive(Default)]
pub struct Haste {
    /// All that it asks for clients.
    calls: Calls,
    reads: Calls,
    is_watched: AtomicBool,
}

/// Calls of one kind.
#[derive(Default)]
struct Calls {
    /// When the last one came, milliseconds of the clock, plus one; 0 = never.
    last_ms: AtomicU64,
    /// Told of each.
    next: Notify,
}

impl Calls {
    fn note(&self, now: Duration) {
        self.last_ms.store(now.as_millis() as u64 + 1, Ordering::Relaxed);
        self.next.notify_waiters();
    }

    /// Whether there are probably more.
    fn go_on(&self, now: Duration) -> bool {
        let last = self.last_ms.load(Ordering::Relaxed);
        last > 0 && now.saturating_sub(Duration::from_millis(last)) < ASKS_AGAIN
    }
}

impl Haste {
    /// It sends what a client writes, at `now` by the clock.
    pub fn note_write(&self, now: Duration) {
        self.calls.note(now);
    }

    /// It asks for a client that reads.
    pub fn note_read(&self, now: Duration) {
        self.calls.note(now);
        self.reads.note(now);
    }

    /// Whether clients watch keys there.
    pub fn note_watched(&self, is_watched: bool) {
        self.is_watched.store(is_watched, Ordering::Relaxed);
    }

    /// Whether somebody waits there at `now`.
    pub fn is_great(&self, now: Duration) -> bool {
        self.calls.go_on(now) || self.is_watched.load(Ordering::Relaxed)
    }

    /// Whether somebody waits there for the news of a commit.
    pub fn wants_news(&self, now: Duration) -> bool {
        self.reads.go_on(now) || self.is_watched.load(Ordering::Relaxed)
    }

    /// Returns when it asks something next.
    pub async fn comes(&self) {
        self.calls.next.notified().await;
    }

    /// Returns when a client reads there next.
    pub async fn reads(&self) {
        self.reads.next.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;

    use super::*;

    #[tokio::test]
    async fn whoever_asks_or_is_watched_hurries_for_a_while() {
        let haste = Haste::default();
        let second = Duration::from_secs(1);
        assert!(!haste.is_great(second * 9) && !haste.wants_news(second * 9));
        let (mut comes, mut reads) = (Box::pin(haste.comes()), Box::pin(haste.reads()));
        assert!(poll!(&mut comes).is_pending() && poll!(&mut reads).is_pending());
        haste.note_write(second * 9);
        comes.await;
        assert!(poll!(&mut reads).is_pending());
        assert!(haste.is_great(second * 9) && !haste.is_great(second * 11));
        assert!(!haste.wants_news(second * 9), "it has them from the answer");
        haste.note_read(second * 9);
        reads.await;
        assert!(haste.wants_news(second * 9) && !haste.wants_news(second * 11));
        haste.note_watched(true);
        assert!(haste.is_great(second * 11) && haste.wants_news(second * 11));
        haste.note_watched(false);
        assert!(!haste.is_great(second * 11) && !haste.wants_news(second * 11));
    }
}

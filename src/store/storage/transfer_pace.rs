//! Slows writes down so that the disk space lasts until the end of a snapshot transfer or a backup.
//!
//! Such a transfer keeps replaced data files, and often the WAL, so every write takes space while it
//! runs. A member without space ends the transfer, and the next attempt would fare no better. Writes
//! may therefore use the space only as fast as the transfer advances. The delay of a write is bounded,
//! so that a slow receiver causes no timeout. `maintenance::disk_monitor` polls.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::disk_space::POLL_INTERVAL;

/// The most polls for which a write waits.
const DELAY_POLLS_MAX: u32 = 2;
/// The time without progress after which a peer counts as stalled.
pub(crate) const PEER_IDLE_MAX: Duration = Duration::from_secs(5);
/// The same for a backup store, which may take a whole part of an upload at once.
pub const BACKUP_IDLE_MAX: Duration = Duration::from_secs(60);

/// The outgoing transfers of a member.
#[derive(Default)]
pub struct TransferPace {
    transfers: Mutex<Vec<Transfer>>,
    is_behind: AtomicBool,
}

/// The bytes that one transfer has sent. Dropping it ends the transfer.
#[derive(Default)]
pub struct TransferProgress(Arc<AtomicU64>);

#[derive(Default)]
struct Transfer {
    progress: Weak<AtomicU64>,
    bytes: u64,
    sent_bytes: u64,
    idle_for: Duration,
    idle_max: Duration,
    /// The most writable space that a poll has seen, up to `bytes`.
    space_bytes: u64,
}

impl TransferProgress {
    /// Records that `bytes` more have been sent.
    pub fn advance(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

impl TransferPace {
    /// Registers a transfer of `bytes`. After `idle_max` without progress, it delays no write.
    pub fn begin(&self, bytes: u64, idle_max: Duration) -> TransferProgress {
        let progress = TransferProgress::default();
        let mut transfers = self.transfers.lock();
        transfers.retain(|transfer| transfer.progress.strong_count() > 0);
        transfers.push(Transfer { progress: Arc::downgrade(&progress.0), bytes, idle_max, ..Transfer::default() });
        progress
    }

    /// Compares each transfer with the space that writes may still take.
    pub fn poll(&self, writable_bytes: u64) {
        let needed_bytes = self.transfers.lock().iter_mut().map(|transfer| transfer.poll(writable_bytes)).max();
        self.is_behind.store(writable_bytes < needed_bytes.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns true if writes have outrun a transfer.
    pub fn is_behind(&self) -> bool {
        self.is_behind.load(Ordering::Relaxed)
    }

    /// Delays a write while a transfer is behind.
    pub async fn delay_write(&self) {
        for _ in 0..DELAY_POLLS_MAX {
            if self.is_behind() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}

impl Transfer {
    /// Returns the space that should be left. Writes get a quarter at once, and half as the transfer
    /// advances. The last quarter is for the time in which the receiver installs and catches up.
    fn poll(&mut self, writable_bytes: u64) -> u64 {
        let Some(sent_bytes) = self.progress.upgrade().map(|sent| sent.load(Ordering::Relaxed)) else { return 0 };
        self.idle_for = if sent_bytes > self.sent_bytes { Duration::ZERO } else { self.idle_for + POLL_INTERVAL };
        self.sent_bytes = sent_bytes;
        self.space_bytes = self.space_bytes.max(writable_bytes).min(self.bytes);
        if self.idle_for >= self.idle_max {
            return 0;
        }
        let remaining = self.bytes.saturating_sub(sent_bytes) as f64 / self.bytes.max(1) as f64;
        self.space_bytes / 4 + (self.space_bytes as f64 / 2.0 * remaining) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_behind_at(pace: &TransferPace, writable_bytes: u64) -> bool {
        pace.poll(writable_bytes);
        pace.is_behind()
    }

    #[test]
    fn writes_get_the_space_as_the_transfer_advances() {
        let pace = TransferPace::default();
        let progress = pace.begin(1000, PEER_IDLE_MAX);
        assert_eq!([100, 75, 74].map(|bytes| is_behind_at(&pace, bytes)), [false, false, true]);
        progress.advance(500);
        assert_eq!([50, 49].map(|bytes| is_behind_at(&pace, bytes)), [false, true]);
        drop(progress);
        assert!(!is_behind_at(&pace, 0));
    }

    #[test]
    fn backup_paces_writes_during_a_slow_part() {
        let pace = TransferPace::default();
        let _progress = pace.begin(1000, BACKUP_IDLE_MAX);
        assert!(!is_behind_at(&pace, 1000));
        assert!((0..100).all(|_| is_behind_at(&pace, 10)));
    }

    #[test]
    fn large_disk_or_stalled_receiver_delays_no_write() {
        let pace = TransferPace::default();
        let _progress = pace.begin(1000, PEER_IDLE_MAX);
        assert_eq!([1 << 40, 1000, 10].map(|bytes| is_behind_at(&pace, bytes)), [false, false, true]);
        assert!((0..100).any(|_| !is_behind_at(&pace, 10)));
    }
}

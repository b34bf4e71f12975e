//! The pipelining window: decides when `Batcher::run` may start another batch (Raft thesis,
//! §10.2.2).
//!
//! Each batch costs every member a message and a WAL write, so overlap pays only if a commit mostly
//! waits for links and disks. The measure of that wait is the *base latency*, the fastest recent
//! commit. An average would also rise when the CPU is saturated, where smaller batches do harm.
//!
//! - Below [`OVERLAP_LATENCY_MIN`], one batch is in flight.
//! - Otherwise, one batch per [`BATCH_INTERVAL`] of base latency may be in flight without pacing,
//!   up to half of the window. A few clients thus never wait for a timer.
//! - Further batches are paced, so that the other half lasts for a whole commit. A burst would
//!   otherwise fill the window with tiny batches, and leave the rest waiting for a round trip.

use std::time::Duration;

use tokio::time::Instant;

use super::{BATCH_BYTES_MAX, BATCH_WORK_MAX};

/// Maximum batches in flight.
const BATCHES_MAX: u32 = 64;
/// No batch starts while this many bytes are in flight. A small batch is likely to overtake a
/// larger one than this on its way to the leader.
const BYTES_MAX: usize = BATCH_BYTES_MAX;
/// No batch starts while this much work is in flight. Batches that commit together are applied
/// without a pause.
const WORK_MAX: u64 = 4 * BATCH_WORK_MAX;
/// Minimum base latency at which batches overlap.
const OVERLAP_LATENCY_MIN: Duration = Duration::from_micros(1500);
/// Minimum interval between paced batches, which is also the resolution of tokio's timers.
const BATCH_INTERVAL: Duration = Duration::from_millis(1);
/// The base latency covers the last two periods of this length in which a batch committed.
const LATENCY_PERIOD: Duration = Duration::from_millis(100);

/// A batch that is being delivered to the leader.
pub(super) struct Slot {
    pub sequence: u64,
    pub bytes: usize,
    pub work: u64,
    pub(crate) was_overtaken: bool,
    pub started: Instant,
}

/// The batches in flight, and the latency of their predecessors.
#[derive(Default)]
pub(super) struct Window {
    /// Oldest first.
    slots: Vec<Slot>,
    /// The start of the current period, and its lowest latency.
    period: Option<(Instant, Duration)>,
    base_latency: Duration,
}

impl Window {
    /// Returns how long the next batch must wait from `now`, or `None` if it must wait for a
    /// delivery to finish.
    pub(crate) fn delay(&self, now: Instant, may_overlap: impl FnOnce() -> bool) -> Option<Duration> {
        let Some(newest) = self.slots.last() else { return Some(Duration::ZERO) };
        if self.base_latency < OVERLAP_LATENCY_MIN || self.is_full() || !may_overlap() {
            return None;
        }
        let interval = BATCH_INTERVAL.max(self.base_latency / (BATCHES_MAX / 2));
        let is_paced = interval * self.slots.len() as u32 >= self.base_latency;
        Some(if is_paced { (newest.started + interval).saturating_duration_since(now) } else { Duration::ZERO })
    }

    fn is_full(&self) -> bool {
        self.slots.len() >= BATCHES_MAX as usize
            || self.slots.iter().map(|slot| slot.bytes).sum::<usize>() >= BYTES_MAX
            || self.slots.iter().map(|slot| slot.work).sum::<u64>() >= WORK_MAX
    }

    /// Returns true if a batch in flight replaces an overtaken one.
    pub(crate) fn has_overtaken(&self) -> bool {
        self.slots.iter().any(|slot| slot.was_overtaken)
    }

    /// Records the start of a delivery.
    pub(crate) fn start(&mut self, slot: Slot) {
        debug_assert!(!self.is_full(), "no batch starts in a full window");
        self.slots.push(slot);
    }

    /// Records the end of a delivery. `committed_at` is `None` if it failed.
    pub(crate) fn finish(&mut self, sequence: u64, committed_at: Option<Instant>) {
        let position = self.slots.iter().position(|slot| slot.sequence == sequence);
        let slot = self.slots.remove(position.expect("each delivery has a slot"));
        let Some(now) = committed_at else { return };
        let latency = now.duration_since(slot.started);
        match &mut self.period {
            Some((start, lowest)) if now.duration_since(*start) < LATENCY_PERIOD => {
                *lowest = latency.min(*lowest);
                self.base_latency = latency.min(self.base_latency);
            }
            period => {
                let previous = period.replace((now, latency));
                self.base_latency = previous.map_or(latency, |(_, lowest)| latency.min(lowest));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn slot(sequence: u64, started: Instant) -> Slot {
        Slot { sequence, bytes: 1, work: 1, was_overtaken: false, started }
    }

    #[test]
    fn batches_overlap_only_while_every_recent_commit_is_slow() {
        let (mut window, mut now) = (Window::default(), Instant::now());
        window.start(slot(1, now));
        let overlaps = [MS, MS * 5, LATENCY_PERIOD, LATENCY_PERIOD, MS * 5, MS].map(|latency| {
            window.start(slot(2, now));
            now += latency;
            window.finish(2, Some(now));
            assert_eq!(window.delay(now, || false), None);
            window.delay(now, || true).is_some()
        });
        assert_eq!(overlaps, [false, false, false, true, true, false]);
    }

    #[test]
    fn burst_does_not_fill_window_before_first_commit() {
        let (mut window, start) = (Window { base_latency: MS * 64, ..Window::default() }, Instant::now());
        let mut now = start;
        for sequence in 0..BATCHES_MAX {
            let delay = window.delay(now, || true).unwrap();
            assert_eq!(delay.is_zero(), sequence < BATCHES_MAX / 2);
            now += delay;
            window.start(slot(sequence.into(), now));
        }
        assert_eq!((now - start, window.delay(now, || true)), (MS * 64, None));
    }

    #[test]
    fn bytes_and_work_in_flight_are_limited() {
        let (mut window, now) = (Window { base_latency: MS * 64, ..Window::default() }, Instant::now());
        window.start(slot(1, now));
        for large in [Slot { bytes: BYTES_MAX, ..slot(2, now) }, Slot { work: WORK_MAX, ..slot(2, now) }] {
            window.start(large);
            assert_eq!(window.delay(now, || true), None);
            window.finish(2, None);
            assert_eq!(window.delay(now, || true), Some(Duration::ZERO));
        }
    }
}

//! Decides when the checkpoint thread writes an [index image](index_image), and when it deletes
//! one.
//!
//! The thread polls about once a second, also while it opens, rebuilds or fills the backend,
//! collects blob garbage or removes compacted records. No other thread moves or drops records, so
//! an image is consistent.
//!
//! An image retains its blob files and the WAL after it. A new one is written
//!
//! - at a graceful stop;
//! - at once, if the current one is older than the snapshot or retains too much garbage. If that
//!   fails the current one is deleted, which bounds the disk space that an image retains;
//! - otherwise when it would shorten a start, within a [`Budget`].

use std::io;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{COMMIT_INTERVAL, Inner, Writer};
use crate::base::blocking::trim_allocator;
use crate::base::tunable::Tunable;
use crate::base::{member_scope, mmap};
use crate::persist::applied_state::DurablePosition;
use crate::persist::flush_policy::{BLOB_FILE_BYTES_MAX, blob_file_bytes};
use crate::persist::index_image::{self, BackendState, ImageOrigin, ImagePosition, REPLAY_BYTES_MIN};
use crate::state::{BlobBuilder, MemoryUsage};
use crate::storage::blob_store::BlobStore;
use crate::storage::wal::Wal;

/// A smaller state gets no image at shutdown, because its checkpoint loads almost instantly.
const STOP_STATE_BYTES_MIN: Tunable<u64> = Tunable::small_in_simulation(8 << 20, 1);
/// A smaller state gets no periodic image. Its checkpoint is read in a few tenths of a second.
const STATE_BYTES_MIN: u64 = 32 << 20;
/// A larger state takes seconds to read from the checkpoint. Under load it gets a new image for
/// every [`LAG_BYTES_MAX`] of WAL, as far as the budget allows.
const LARGE_STATE_BYTES: u64 = 256 << 20;
const LAG_BYTES_MAX: u64 = 64 << 20;
/// Writes stall while the leased keys are copied, for about 10 ms at this count. With more keys, a
/// busy member writes images no more often than [`BUSY_INTERVAL`].
const ATTACHED_KEYS_MAX: Tunable<usize> = Tunable::new(200_000, 200);
/// Replaying this much WAL per key takes half as long as loading the index.
const REPLAY_BYTES_PER_KEY: u64 = 4;
/// An image may retain garbage up to 1/N of the state size, or [`STATE_BYTES_MIN`] if that is more.
const GARBAGE_DIVISOR: u64 = 4;
/// An image may retain no garbage if the free space is below twice the sum of this and the garbage.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// WAL bytes that must be written to earn one byte of image budget.
const WAL_BYTES_PER_IMAGE_BYTE: u64 = 4;
/// A member is idle once its WAL has grown by at most this much in [`IDLE_POLLS_MIN`] consecutive
/// polls.
const IDLE_BYTES_MAX: u64 = 64 << 10;
const IDLE_POLLS_MIN: u32 = 2;
/// The usual time between two images of a busy member.
const BUSY_INTERVAL: Duration = Duration::from_secs(60);
/// A busy member spends at most 1/N of the thread's time on images.
const BUSY_TIME_DIVISOR: u32 = 10;
/// The time limit for the image at a stop. Tests get more, because their disk may be busy.
const STOP_TIME_MAX: Tunable<Duration> = Tunable::new(Duration::from_secs(1), Duration::from_secs(60));
/// Each million keys beyond this many extends the limit, because rebuilding their index would take
/// ten times as long. The stop still ends within Kubernetes' grace period of 30 s.
const STOP_KEYS: u64 = 2_000_000;
const STOP_TIME_PER_MILLION: Duration = Duration::from_millis(500);
const STOP_EXTRA_TIME_MAX: Duration = Duration::from_secs(20);

/// The state of the image policy. The default writes no periodic images.
#[derive(Default)]
pub(super) struct ImagePolicy {
    pub(super) wal: Weak<Wal>,
    /// The time of the last poll and the last WAL index at that time.
    last_poll: Option<(Duration, u64)>,
    budget: Budget,
    current: Option<CurrentImage>,
}

/// The image on disk.
struct CurrentImage {
    position: ImagePosition,
    /// See [`ImageOrigin::is_outdated`].
    is_outdated: bool,
    /// Size of the blob files written only for this image. They do not count as garbage.
    copied_bytes: u64,
    /// The store's generation, which each installed snapshot increments.
    replacements: u64,
}

/// Rate limit for images. Over time their uncompressed size is at most a quarter of the WAL's.
#[derive(Default)]
struct Budget {
    /// WAL bytes still to be written to pay for past images. `cost_bytes` is the cost of the last
    /// one.
    debt_bytes: u64,
    cost_bytes: u64,
    idle_polls: u32,
    /// The end of the last attempt, or the first poll, and the duration of that attempt.
    last: Option<(Duration, Duration)>,
}

impl Budget {
    fn poll(&mut self, wal_bytes: u64, now: Duration) {
        self.debt_bytes = self.debt_bytes.saturating_sub(wal_bytes);
        self.idle_polls = if wal_bytes <= IDLE_BYTES_MAX { self.idle_polls.saturating_add(1) } else { 0 };
        self.last.get_or_insert((now, Duration::ZERO));
    }

    /// Returns true if the budget allows an image now. An idle member may overdraw it by one image,
    /// because the end of a burst is often the last change for a while.
    fn allows(&self, now: Duration, is_lagging: bool) -> bool {
        if self.idle_polls >= IDLE_POLLS_MIN {
            return self.debt_bytes <= self.cost_bytes;
        }
        let interval = if is_lagging { Duration::ZERO } else { BUSY_INTERVAL };
        self.debt_bytes == 0 && self.last.is_some_and(|(end, took)| now >= end + interval.max(BUSY_TIME_DIVISOR * took))
    }

    /// Charges an image to the budget. Forced images add at most one image of extra debt, because
    /// snapshots and compactions already limit their rate.
    fn spend(&mut self, bytes: u64, took: Duration, now: Duration) {
        self.cost_bytes = WAL_BYTES_PER_IMAGE_BYTE * bytes;
        self.debt_bytes = self.debt_bytes.min(self.cost_bytes) + self.cost_bytes;
        self.last = Some((now, took));
    }
}

impl ImagePolicy {
    /// Creates the policy for a member that started from the image `origin`, if any.
    pub(super) fn new(wal: Weak<Wal>, origin: Option<&ImageOrigin>) -> Self {
        let current = |&ImageOrigin { position, is_outdated, .. }: &ImageOrigin| CurrentImage {
            position,
            is_outdated,
            copied_bytes: 0,
            replacements: 0,
        };
        Self { wal, current: origin.map(current), ..Self::default() }
    }
}

/// Returns the index of the last WAL entry, even if it has been purged.
pub(super) fn last_index(wal: &Wal) -> u64 {
    let state = wal.state();
    state.last.map_or(state.first_index.saturating_sub(1), |(index, _)| index)
}

/// Returns the extra shutdown time that a member with `keys` keys gets for writing its image.
pub fn extra_shutdown_time(keys: u64) -> Duration {
    let millions = keys.saturating_sub(STOP_KEYS) as f64 / 1e6;
    STOP_TIME_PER_MILLION.mul_f64(millions).min(STOP_EXTRA_TIME_MAX)
}

impl Writer {
    /// Polls the policy, at most about once per [`COMMIT_INTERVAL`].
    pub(super) fn maintain_image(&mut self, inner: &Inner) {
        let is_recent = |(at, _): (Duration, u64)| inner.clock.now().abs_diff(at) < COMMIT_INTERVAL * 9 / 10;
        if !self.images.last_poll.is_some_and(is_recent) && !inner.requests.lock().close {
            self.poll_image(inner);
        }
    }

    /// Writes an image if one is due, and deletes the current one if it can no longer be retained.
    pub(super) fn poll_image(&mut self, inner: &Inner) {
        let (Some(blob_store), Some(wal)) = (self.blob_store.clone(), self.images.wal.upgrade()) else { return };
        let (store, start, last) = (self.live.store.clone(), inner.clock.now(), last_index(&wal));
        let previous_index = self.images.last_poll.replace((start, last)).map_or(last, |(_, index)| index);
        self.images.budget.poll(wal.bytes_after(previous_index), start);
        let is_invalid =
            |image: &mut CurrentImage| image.replacements != store.generation() || !image.position.is_valid(&wal);
        if self.images.current.take_if(is_invalid).is_some() {
            blob_store.remove_image();
        }

        let (sizes, hot_bytes) = (store.sizes(), mmap::hot_bytes() as u64);
        let state_bytes = sizes.live_bytes + sizes.history_bytes;
        let (mut saved_bytes, mut is_stale, mut is_forced) = (u64::MAX, false, false);
        if let Some(current) = &self.images.current {
            let unapplied_bytes = wal.bytes_after(self.live.applied_index());
            saved_bytes = wal.bytes_after(current.position.index).saturating_sub(unapplied_bytes);
            let garbage_bytes = blob_store.retained_bytes().saturating_sub(current.copied_bytes);
            let is_space_low =
                || !store.alarms().is_empty() || !blob_store.has_free_space(garbage_bytes + FREE_BYTES_MIN);
            is_stale = current.is_outdated || garbage_bytes >= blob_file_bytes() as u64;
            is_forced = current.position.index < inner.snapshot_index.load(Ordering::Acquire)
                || garbage_bytes > (state_bytes / GARBAGE_DIVISOR).max(STATE_BYTES_MIN.min(hot_bytes))
                || garbage_bytes > 0 && is_space_low();
        }
        drop(wal);
        is_stale |= saved_bytes > REPLAY_BYTES_MIN.min(hot_bytes).max(REPLAY_BYTES_PER_KEY * sizes.keys);
        let is_lagging = state_bytes > LARGE_STATE_BYTES
            && saved_bytes > LAG_BYTES_MAX
            && store.attached_key_count() <= ATTACHED_KEYS_MAX.get();
        let is_periodic = state_bytes > STATE_BYTES_MIN.min(hot_bytes);

        if is_periodic && (is_forced || is_stale && self.images.budget.allows(start, is_lagging)) {
            let written = self.write_image(inner, &blob_store, &|| !inner.requests.lock().close);
            trim_allocator();
            let now = inner.clock.now();
            // A failed attempt has a cost, too.
            self.images.budget.spend(written.unwrap_or(REPLAY_BYTES_MIN), now.saturating_sub(start), now);
            // If shutdown interrupted the attempt, it writes an image itself.
            is_forced &= written.is_none() && !inner.requests.lock().close;
        }
        if is_forced {
            self.images.current = None;
            blob_store.remove_image();
        }
        let retained = self.images.current.as_ref().filter(|_| is_periodic);
        inner.image_index.store(retained.map_or(u64::MAX, |current| current.position.index), Ordering::Release);
    }

    /// Writes an image at graceful shutdown if the state is large enough. Returns true on success.
    pub(super) fn write_shutdown_image(&mut self, inner: &Inner) -> bool {
        let Some(blob_store) = self.blob_store.clone() else { return false };
        blob_store.reset_start_count();
        let sizes = self.live.store.sizes();
        let deadline = inner.clock.now() + STOP_TIME_MAX.get() + extra_shutdown_time(sizes.keys);
        sizes.live_bytes + sizes.history_bytes >= STOP_STATE_BYTES_MIN.get().min(mmap::hot_bytes() as u64)
            && self.write_image(inner, &blob_store, &|| inner.clock.now() < deadline).is_some()
    }

    /// Writes an image and logs the outcome. Returns the uncompressed bytes written, blob files
    /// included.
    pub(super) fn write_image(
        &mut self,
        inner: &Inner,
        blob_store: &BlobStore,
        proceed: &dyn Fn() -> bool,
    ) -> Option<u64> {
        let start = inner.clock.now();
        match self.try_write_image(inner, blob_store, proceed) {
            Ok((current, bytes)) => {
                let took = inner.clock.now().saturating_sub(start);
                tracing::info!(?took, bytes, applied_index = current.position.index, "index image written");
                self.images.current = Some(current);
                Some(bytes)
            }
            Err(error) => {
                tracing::info!(%error, "no new index image was written; the next start may be slower");
                None
            }
        }
    }

    fn try_write_image(
        &self,
        inner: &Inner,
        blob_store: &BlobStore,
        proceed: &dyn Fn() -> bool,
    ) -> io::Result<(CurrentImage, u64)> {
        let store = &self.live.store;
        if inner.is_corrupt.load(Ordering::Acquire) {
            return Err(io::Error::other("a blob file is corrupt"));
        }
        let MemoryUsage { index_bytes, record_bytes, lease_bytes, .. } = store.memory_usage();
        if !blob_store.has_free_space(index_bytes + record_bytes + lease_bytes + blob_store.unlinked_bytes()) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let (applied_state, mut image, replacements) = {
            let applied_state = self.live.applied_state.lock();
            member_scope::fence();
            (applied_state.clone(), store.image(), store.generation())
        };
        let position = ImagePosition::of(&applied_state, store.sizes());
        // After a snapshot install, the backend and the staged blob files still belong to the old
        // state.
        let is_same_state = replacements == self.replacements;
        let mut flush = |builder: BlobBuilder| match proceed() {
            true => blob_store.put(builder.as_bytes()).map(|bytes| builder.finish_mapped(bytes)),
            false => Err(io::ErrorKind::Interrupted.into()),
        };
        let put_bytes = blob_store.written_bytes();
        image.flush_heap_records(
            store,
            self.staged_files.iter().filter(|_| is_same_state),
            BLOB_FILE_BYTES_MAX.get(),
            &mut flush,
        )?;
        if store.generation() != replacements {
            return Err(io::Error::other("a snapshot was installed during the write"));
        }
        let bytes =
            index_image::write(blob_store, &image, &applied_state, &self.backend_state(inner, is_same_state), proceed)?;
        let copied_bytes = blob_store.written_bytes() - put_bytes;
        Ok((CurrentImage { position, is_outdated: false, copied_bytes, replacements }, bytes + copied_bytes))
    }

    /// Returns the backend's progress, to be recorded in an image. A backend that needs a rebuild
    /// counts as empty.
    pub(super) fn backend_state(&self, inner: &Inner, is_same_state: bool) -> BackendState {
        let (index, revision) = (inner.index.load(Ordering::Acquire), inner.revision.load(Ordering::Acquire));
        let durable = DurablePosition { index, revision, compacted: *inner.compacted.borrow() };
        let durable = if is_same_state && !self.needs_rebuild { durable } else { DurablePosition::default() };
        BackendState { durable, dropped: self.dropped.clone(), removals: self.removals, ahead_max: self.ahead_max }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    /// Polls once per second and returns the times at which the budget allows a 10 MB image.
    fn written_at(wal_bytes: impl Iterator<Item = u64>, is_lagging: bool) -> Vec<u64> {
        let mut budget = Budget::default();
        let is_written = |&(second, wal_bytes): &(u64, u64)| {
            let now = Duration::from_secs(second);
            budget.poll(wal_bytes, now);
            let is_allowed = budget.allows(now, is_lagging);
            if is_allowed {
                budget.spend(10 * MB, Duration::from_millis(500), now);
            }
            is_allowed
        };
        (0..).zip(wal_bytes).filter(is_written).map(|(second, _)| second).collect()
    }

    #[test]
    fn images_are_limited_by_wal_bytes_and_by_time() {
        let constant_load = |bytes, seconds| std::iter::repeat_n(bytes, seconds);
        assert_eq!(written_at(constant_load(0, 10_000), false), [1, 2], "an idle member stops writing");
        assert_eq!(written_at(constant_load(IDLE_BYTES_MAX, 1400), false), [1, 2, 641, 1281]);
        assert_eq!(written_at(constant_load(MB / 4, 400), false), [60, 220, 380]);
        assert_eq!(written_at(constant_load(20 * MB, 200), false), [60, 120, 180]);
        assert_eq!(written_at(constant_load(20 * MB, 10).chain(constant_load(0, 2)), false), [11]);
        assert_eq!(written_at(constant_load(20 * MB, 12), true), [0, 5, 10], "a tenth of the time");
        assert_eq!(written_at(constant_load(4 * MB, 22), true), [0, 10, 20], "a quarter of the WAL");
    }
}

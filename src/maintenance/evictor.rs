//! A background task that evicts the mapped pages of blob files, every ten seconds and whenever
//! they exceed a budget.
//!
//! One page fault maps up to 64 KiB, so listing 500 scattered Pods can map 32 MiB that is never
//! read again. The real working set shows itself by being faulted back in right after each
//! eviction, and the budget grows to match it.
//!
//! This does not run on the checkpoint thread, which can be busy for many seconds after a
//! compaction. Readers could map every file in that time.

use std::sync::Arc;
use std::time::Duration;

use crate::base::clock::Clock;
use crate::base::{blocking, mmap};
use crate::storage::blob_store::BlobStore;

/// Poll interval while the resident size is growing.
const INTERVAL: Duration = Duration::from_millis(500);
/// Poll interval while the resident size is stable.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time between evictions.
const EVICT_INTERVAL: Duration = Duration::from_secs(10);
/// Time until the first eviction. It is short because startup may read every file.
const FIRST_EVICT_DELAY: Duration = Duration::from_secs(2);
/// The minimum budget. Faulting this much back in after every [`INTERVAL`] takes 500 faults per
/// second.
const BUDGET_BYTES_MIN: u64 = 16 << 20;
/// The budget grows by this multiple of the bytes above the minimum that refault within one
/// [`INTERVAL`]. Fast readers thus keep their pages for two seconds, and a working set that is
/// complete by then stays until the next periodic eviction.
const REFAULT_MULTIPLIER: u64 = 4;

/// The mapped files that the evictor manages. A trait so that tests can simulate them.
trait MappedFiles {
    /// Returns the resident size of all file mappings, including the binary. Returns `None` if no
    /// budget applies.
    fn resident_bytes(&self) -> Option<u64>;
    /// Evicts the mapped pages, if there may be enough to matter. Blocks.
    fn evict_mapped(&self);
}

impl MappedFiles for BlobStore {
    fn resident_bytes(&self) -> Option<u64> {
        self.should_evict_early().then(mmap::ResidentSet::current).flatten().map(|resident| resident.file_bytes)
    }

    fn evict_mapped(&self) {
        if self.should_evict() {
            self.evict();
        }
    }
}

/// The eviction policy and its measurements.
#[derive(Clone, Copy)]
struct Evictor {
    /// Time of the next periodic eviction, on the member's clock.
    evict_at: Duration,
    /// Resident size right after the last eviction, which is that of the binary.
    baseline_bytes: u64,
    /// Resident size above the baseline at the last poll. `None` until the first poll after an
    /// eviction.
    faulted_bytes: Option<u64>,
    /// Bytes refaulted within one [`INTERVAL`] of each of the last two evictions. The smaller value
    /// is used, because a single range request can inflate either.
    refaulted_bytes: [u64; 2],
}

impl Evictor {
    fn new(now: Duration) -> Self {
        Self { evict_at: now + FIRST_EVICT_DELAY, baseline_bytes: 0, faulted_bytes: Some(0), refaulted_bytes: [0; 2] }
    }

    fn budget_bytes(&self) -> u64 {
        let [older, newer] = self.refaulted_bytes;
        BUDGET_BYTES_MIN + REFAULT_MULTIPLIER * older.min(newer).saturating_sub(BUDGET_BYTES_MIN)
    }

    /// Evicts pages if that is due. Returns the time until the next poll.
    fn poll(&mut self, files: &impl MappedFiles, now: Duration) -> Duration {
        let faulted = files.resident_bytes().map_or(0, |bytes| bytes.saturating_sub(self.baseline_bytes));
        let previous = self.faulted_bytes.replace(faulted);
        if previous.is_none() {
            self.refaulted_bytes = [self.refaulted_bytes[1], faulted];
        }
        if now < self.evict_at && faulted <= self.budget_bytes() {
            return if faulted > previous.unwrap_or(0) { INTERVAL } else { IDLE_INTERVAL };
        }
        files.evict_mapped();
        // Subtract half an interval, so that timer jitter does not make the intended poll miss the
        // deadline.
        self.evict_at = now + EVICT_INTERVAL - INTERVAL / 2;
        let baseline = files.resident_bytes();
        (self.baseline_bytes, self.faulted_bytes) = (baseline.unwrap_or(0), None);
        if baseline.is_some() && faulted > 0 { INTERVAL } else { IDLE_INTERVAL }
    }
}

/// Runs the evictor until the task is aborted. Returns immediately without a blob store.
pub(crate) async fn run(blob_store: Option<Arc<BlobStore>>, clock: Clock) {
    // Simulated files are on the heap.
    let Some(blob_store) = blob_store.filter(|_| !cfg!(feature = "simulation")) else { return };
    let (mut evictor, mut interval) = (Evictor::new(clock.now()), IDLE_INTERVAL);
    loop {
        tokio::time::sleep(clock.until_next(interval)).await;
        if !blob_store.should_evict() {
            interval = IDLE_INTERVAL;
            continue;
        }
        let (blob_store, now) = (blob_store.clone(), clock.now());
        let poll = move || {
            // Enforce the memory limit for pages that were mapped without a tracked record access.
            mmap::trim(usize::MAX);
            let interval = evictor.poll(&*blob_store, now);
            (evictor, interval)
        };
        match blocking::spawn(poll).await {
            Ok(result) => (evictor, interval) = result,
            Err(error) => tracing::debug!(%error, "cannot evict blob file pages"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const PROGRAM_MB: u64 = 15;
    /// Number of half-second ticks in a minute.
    const TICKS: u32 = 120;

    /// A simulated member. Sizes are in MiB.
    #[derive(Default)]
    struct Member {
        /// Resident size of the working set. `scattered` counts the pages that are read only once.
        hot: Cell<u64>,
        scattered: Cell<u64>,
        is_overcommitted: bool,
        evictions: Cell<u32>,
        polls: u32,
        evictor: Option<Evictor>,
        now: Duration,
        next_poll: Duration,
    }

    impl MappedFiles for Member {
        fn resident_bytes(&self) -> Option<u64> {
            (!self.is_overcommitted).then(|| (PROGRAM_MB + self.hot.get() + self.scattered.get()) << 20)
        }

        fn evict_mapped(&self) {
            self.hot.set(0);
            self.scattered.set(0);
            self.evictions.set(self.evictions.get() + 1);
        }
    }

    impl Member {
        /// Simulates a minute in which `hot` is read continuously and each tick maps `scattered`
        /// more. Returns the peak resident size.
        fn run_minute(&mut self, hot: u64, scattered: impl Fn(u32) -> u64) -> u64 {
            (self.evictions, self.polls) = Default::default();
            let mut evictor = self.evictor.unwrap_or(Evictor::new(self.now));
            let mut peak = 0;
            for tick in 0..TICKS {
                self.now += INTERVAL;
                self.hot.set(self.hot.get().max(hot));
                self.scattered.set(self.scattered.get() + scattered(tick));
                peak = peak.max(self.hot.get() + self.scattered.get());
                if self.now >= self.next_poll {
                    self.next_poll = self.now + evictor.poll(self, self.now);
                    self.polls += 1;
                }
            }
            self.evictor = Some(evictor);
            peak
        }
    }

    /// A range request that arrives just after an eviction must not be mistaken for the working
    /// set.
    #[test]
    fn scattered_reads_do_not_grow_the_budget() {
        for (every, first) in (3..24).flat_map(|every| (0..every).map(move |first| (every, first))) {
            let peak = Member::default().run_minute(0, |tick| if tick % every == first { 34 } else { 2 });
            assert!(peak <= 16 + 34, "{peak} MB with a list every {every} ticks from {first} on");
        }
    }

    #[test]
    fn working_set_is_evicted_only_periodically() {
        let mut member = Member::default();
        member.run_minute(300, |_| 0);
        assert!(member.evictions.get() <= 6 + 2, "detecting the working set takes two extra evictions");
        member.run_minute(300, |_| 0);
        assert_eq!(member.evictions.get(), 6);
    }

    #[test]
    fn budget_tracks_the_working_set() {
        let mut member = Member::default();
        let lists = |tick| if tick % 4 == 0 { 32 } else { 0 };
        member.run_minute(300, lists);
        for hot in [20, 0] {
            member.run_minute(hot, lists);
            let peak = member.run_minute(hot, lists);
            assert!(peak <= REFAULT_MULTIPLIER * hot + 32, "{peak} MB for {hot}");
        }
    }

    #[test]
    fn idle_or_overcommitted_member_evicts_only_periodically() {
        for (is_overcommitted, hot) in [(false, 0), (true, 900)] {
            let mut member = Member { is_overcommitted, ..Member::default() };
            member.run_minute(hot, |_| 0);
            member.run_minute(hot, |_| 0);
            assert_eq!((member.polls, member.evictions.get()), (60, 6));
        }
    }
}

//! Gives back the memory that looks at records in files have taken: every ten seconds, and whenever it is beyond its budget. Not on the
//! checkpoint's thread: behind a compaction that is busy for many seconds, in which readers come to have every file in memory.
//!
//! A look brings 64 KiB, so that a list of 500 scattered Pods brings up to 32 MiB which nobody looks at again. What is in use shows by coming
//! back at once, time after time, and the budget grows with that.

use std::sync::Arc;
use std::time::Duration;

use crate::base::clock::Clock;
use crate::base::{blocking, mmap};
use crate::storage::blob_store::BlobStore;

/// How often it is looked what has come, while something does, …
const INTERVAL: Duration = Duration::from_millis(500);
/// … and otherwise.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// After so long everything is given back, …
const EVICT_INTERVAL: Duration = Duration::from_secs(10);
/// … and after this for the first time, for a start may read everything.
const FIRST_EVICT_DELAY: Duration = Duration::from_secs(2);
/// So much may always stay; to bring it again after each [`INTERVAL`] takes 500 faults a second.
const BUDGET_BYTES_MIN: u64 = 16 << 20;
/// What comes back beyond that within an [`INTERVAL`] counts so many times: fast readers keep their pages for two seconds, and those that
/// have all they read by then lose none in between.
const REFAULT_MULTIPLIER: u64 = 4;

/// Mapped files, as far as their memory goes.
trait MappedFiles {
    /// What they take together with the program; `None` where no budget applies.
    fn resident_bytes(&self) -> Option<u64>;
    /// Gives their pages back, if these may be many. Blocks.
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

/// What the looks so far have shown.
#[derive(Clone, Copy)]
struct Evictor {
    /// By the member's clock, when everything is given back next.
    evict_at: Duration,
    /// What was left when pages were last given back: the program.
    baseline_bytes: u64,
    /// What had come beyond that at the last look; `None` if there was none since.
    faulted_bytes: Option<u64>,
    /// What came back within an [`INTERVAL`], the last two times. The less counts, for one list may fall into either.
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

    /// Gives back what is due; returns the interval to the next look.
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
        // A look comes a moment after its time, and the one that is meant may do so less.
        self.evict_at = now + EVICT_INTERVAL - INTERVAL / 2;
        let baseline = files.resident_bytes();
        (self.baseline_bytes, self.faulted_bytes) = (baseline.unwrap_or(0), None);
        if baseline.is_some() && faulted > 0 { INTERVAL } else { IDLE_INTERVAL }
    }
}

/// Goes on until it is aborted, where there are files.
pub(crate) async fn run(blob_store: Option<Arc<BlobStore>>, clock: Clock) {
    // The files of a simulation are on the heap.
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
            // For what has come without a look at a record, or with one that nobody has heard of.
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
    /// Half seconds in a minute.
    const TICKS: u32 = 120;

    /// A member and its files, in megabytes.
    #[derive(Default)]
    struct Member {
        /// Of what is read all the time, and of what is read once.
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
        /// A minute in which `hot` is read again and again, and each tick brings something `scattered`. The most that files took.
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

    /// A list that came in the second after pages were given back was taken for what is in use, and ten seconds brought 100 MB.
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

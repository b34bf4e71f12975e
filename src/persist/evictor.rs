//! Gives back the memory that looks at records in files have taken: every ten seconds, and whenever it is beyond its budget. Not on the
//! checkpoint's thread: behind a compaction that is busy for many seconds, in which readers come to have every file in memory.
//!
//! A look brings 64 KiB, so that a list of 500 scattered Pods brings up to 32 MiB which nobody looks at again. What is in use shows by coming
//! back at once, time after time, and the budget grows with that.

use std::sync::Arc;
use std::time::Duration;

use crate::base::clock::Clock;
use crate::base::{blocking, mmap};
use crate::storage::blob_store::Shelf;

/// How often it is looked what has come, while something does, …
const INTERVAL: Duration = Duration::from_millis(500);
/// … and otherwise.
const QUIET_INTERVAL: Duration = Duration::from_secs(1);
/// After so long everything is given back, …
const FORGET_AFTER: Duration = Duration::from_secs(10);
/// … and after this for the first time, for a start may read everything.
const FIRST_FORGET_AFTER: Duration = Duration::from_secs(2);
/// So much may always stay; to bring it again after each [`INTERVAL`] takes 500 faults a second.
const BUDGET_BYTES_MIN: u64 = 16 << 20;
/// What comes back beyond that within an [`INTERVAL`] counts so many times: fast readers keep their pages for two seconds, and those that
/// have all they read by then lose none in between.
const BUDGET_TIMES: u64 = 4;

/// Mapped files, as far as their memory goes.
trait Files {
    /// What they take together with the program; `None` where no budget applies.
    fn resident_bytes(&self) -> Option<u64>;
    /// Gives their pages back, if these may be many. Blocks.
    fn give_back(&self);
}

impl Files for Shelf {
    fn resident_bytes(&self) -> Option<u64> {
        self.is_to_be_trimmed().then(mmap::Resident::now).flatten().map(|resident| resident.file_bytes)
    }

    fn give_back(&self) {
        if self.is_to_be_forgotten() {
            self.forget();
        }
    }
}

/// What the looks so far have shown.
#[derive(Clone, Copy)]
struct Residence {
    /// By the member's clock, when everything is given back next.
    forget_at: Duration,
    /// What was left when pages were last given back: the program.
    left_bytes: u64,
    /// What had come beyond that at the last look; `None` if there was none since.
    brought_bytes: Option<u64>,
    /// What came back within an [`INTERVAL`], the last two times. The less counts, for one list may fall into either.
    returned_bytes: [u64; 2],
}

impl Residence {
    fn new(now: Duration) -> Self {
        Self { forget_at: now + FIRST_FORGET_AFTER, left_bytes: 0, brought_bytes: Some(0), returned_bytes: [0; 2] }
    }

    fn budget_bytes(&self) -> u64 {
        let [older, newer] = self.returned_bytes;
        BUDGET_BYTES_MIN + BUDGET_TIMES * older.min(newer).saturating_sub(BUDGET_BYTES_MIN)
    }

    /// Gives back what is due; returns the interval to the next look.
    fn look(&mut self, files: &impl Files, now: Duration) -> Duration {
        let brought = files.resident_bytes().map_or(0, |bytes| bytes.saturating_sub(self.left_bytes));
        let before = self.brought_bytes.replace(brought);
        if before.is_none() {
            self.returned_bytes = [self.returned_bytes[1], brought];
        }
        if now < self.forget_at && brought <= self.budget_bytes() {
            return if brought > before.unwrap_or(0) { INTERVAL } else { QUIET_INTERVAL };
        }
        files.give_back();
        // A look comes a moment after its time, and the one that is meant may do so less.
        self.forget_at = now + FORGET_AFTER - INTERVAL / 2;
        let left = files.resident_bytes();
        (self.left_bytes, self.brought_bytes) = (left.unwrap_or(0), None);
        if left.is_some() && brought > 0 { INTERVAL } else { QUIET_INTERVAL }
    }
}

/// Goes on until it is aborted, where there are files.
pub(crate) async fn run(shelf: Option<Arc<Shelf>>, clock: Clock) {
    // The files of a simulation are on the heap.
    let Some(shelf) = shelf.filter(|_| !cfg!(feature = "simulation")) else { return };
    let (mut residence, mut interval) = (Residence::new(clock.now()), QUIET_INTERVAL);
    loop {
        tokio::time::sleep(clock.until_next(interval)).await;
        if !shelf.is_to_be_forgotten() {
            interval = QUIET_INTERVAL;
            continue;
        }
        let (shelf, now) = (shelf.clone(), clock.now());
        let look = move || {
            // For what has come without a look at a record, or with one that nobody has heard of.
            mmap::trim(usize::MAX);
            let interval = residence.look(&*shelf, now);
            (residence, interval)
        };
        match blocking::spawn(look).await {
            Ok(looked) => (residence, interval) = looked,
            Err(error) => tracing::debug!(%error, "pages of records stay in memory"),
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
        is_crowded: bool,
        given_back: Cell<u32>,
        looks: u32,
        residence: Option<Residence>,
        now: Duration,
        next_look: Duration,
    }

    impl Files for Member {
        fn resident_bytes(&self) -> Option<u64> {
            (!self.is_crowded).then(|| (PROGRAM_MB + self.hot.get() + self.scattered.get()) << 20)
        }

        fn give_back(&self) {
            self.hot.set(0);
            self.scattered.set(0);
            self.given_back.set(self.given_back.get() + 1);
        }
    }

    impl Member {
        /// A minute in which `hot` is read again and again, and each tick brings something `scattered`. The most that files took.
        fn minute(&mut self, hot: u64, scattered: impl Fn(u32) -> u64) -> u64 {
            (self.given_back, self.looks) = Default::default();
            let mut residence = self.residence.unwrap_or(Residence::new(self.now));
            let mut most = 0;
            for tick in 0..TICKS {
                self.now += INTERVAL;
                self.hot.set(self.hot.get().max(hot));
                self.scattered.set(self.scattered.get() + scattered(tick));
                most = most.max(self.hot.get() + self.scattered.get());
                if self.now >= self.next_look {
                    self.next_look = self.now + residence.look(self, self.now);
                    self.looks += 1;
                }
            }
            self.residence = Some(residence);
            most
        }
    }

    /// A list that came in the second after pages were given back was taken for what is in use, and ten seconds brought 100 MB.
    #[test]
    fn scattered_lists_do_not_add_up_whenever_they_come() {
        for (every, first) in (3..24).flat_map(|every| (0..every).map(move |first| (every, first))) {
            let most = Member::default().minute(0, |tick| if tick % every == first { 34 } else { 2 });
            assert!(most <= 16 + 34, "{most} MB with a list every {every} ticks from {first} on");
        }
    }

    #[test]
    fn what_is_read_all_the_time_is_given_back_every_ten_seconds_only() {
        let mut member = Member::default();
        member.minute(300, |_| 0);
        assert!(member.given_back.get() <= 6 + 2, "it takes two more times to find that out");
        member.minute(300, |_| 0);
        assert_eq!(member.given_back.get(), 6);
    }

    #[test]
    fn the_budget_goes_with_what_is_read_all_the_time() {
        let mut member = Member::default();
        let lists = |tick| if tick % 4 == 0 { 32 } else { 0 };
        member.minute(300, lists);
        for hot in [20, 0] {
            member.minute(hot, lists);
            let most = member.minute(hot, lists);
            assert!(most <= BUDGET_TIMES * hot + 32, "{most} MB for {hot}");
        }
    }

    #[test]
    fn a_member_that_is_idle_or_crowded_looks_once_a_second_and_gives_back_by_the_clock() {
        for (is_crowded, hot) in [(false, 0), (true, 900)] {
            let mut member = Member { is_crowded, ..Member::default() };
            member.minute(hot, |_| 0);
            member.minute(hot, |_| 0);
            assert_eq!((member.looks, member.given_back.get()), (60, 6));
        }
    }
}

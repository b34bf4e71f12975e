//! Notices when a member has become quiet after many writes. That is a good time to give their log's room back, which else stays taken
//! until as much has been written again; `retention` does that, and looks here about once a second.
//!
//! A member that is always quiet has no lull, and nor has one that never is: neither writes anything more for this.

/// A member is quiet while its log grows by no more than this from one look to the next, …
const QUIET_BYTES_MAX: u64 = 64 << 10;
/// … and it answers no more ranges than these.
const QUIET_RANGES_MAX: u64 = 200;
/// So many quiet looks in a row are a lull, …
const QUIET_LOOKS_MIN: u64 = 2;
/// … if so much was written, while it was not quiet, since the last one.
const BURST_BYTES_MIN: u64 = 64 << 20;

/// What a member has done since the last look.
#[derive(Clone, Copy, Default)]
pub(super) struct Work {
    pub log_bytes: u64,
    pub ranges: u64,
}

/// What was seen since the last lull.
#[derive(Default)]
pub(super) struct Lull {
    burst_bytes: u64,
    quiet_looks: u64,
}

impl Lull {
    /// Takes note of one look; whether a lull begins with it. This member waits `more_looks` longer than the first one of its cluster.
    pub fn begins(&mut self, work: Work, more_looks: u64) -> bool {
        let is_written = work.log_bytes > QUIET_BYTES_MAX;
        if is_written {
            self.burst_bytes += work.log_bytes;
        }
        self.quiet_looks = if is_written || work.ranges > QUIET_RANGES_MAX { 0 } else { self.quiet_looks + 1 };
        let begins = self.burst_bytes >= BURST_BYTES_MIN && self.quiet_looks >= QUIET_LOOKS_MIN + more_looks;
        if begins {
            self.burst_bytes = 0;
        }
        begins
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A letter for each look: `w` half of a burst, `r` many reads, `.` little of both. At which of them a lull begins.
    fn lulls(looks: &str, more_looks: u64) -> Vec<usize> {
        let mut lull = Lull::default();
        let work = |look| match look {
            'w' => Work { log_bytes: BURST_BYTES_MIN / 2, ranges: 0 },
            'r' => Work { log_bytes: 0, ranges: QUIET_RANGES_MAX + 1 },
            _ => Work { log_bytes: QUIET_BYTES_MAX, ranges: QUIET_RANGES_MAX },
        };
        looks.char_indices().filter(|(_, look)| lull.begins(work(*look), more_looks)).map(|(at, _)| at).collect()
    }

    #[test]
    fn there_is_one_lull_after_much_was_written() {
        assert_eq!(lulls("ww......", 0), [3]);
        assert_eq!(lulls("w...w...w...w..", 0), [6, 14]);
        assert_eq!(lulls("ww......", 3), [6]);
    }

    #[test]
    fn a_member_that_is_written_to_or_read_has_none() {
        assert_eq!(lulls("ww.w.r.r.w.r..", 0), [13]);
    }

    #[test]
    fn a_member_that_is_always_quiet_has_none() {
        assert_eq!(lulls(&".".repeat(2 * (BURST_BYTES_MIN / QUIET_BYTES_MAX) as usize), 0), [0; 0]);
    }
}

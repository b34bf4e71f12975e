//! Decides when the first client of a workload compacts, and reads around each compaction.

use crate::history::op::{Range, Request, prefix_end};

/// Requests before the first compaction. The interval then doubles, so that even a short run on a
/// busy host has several compactions.
const FIRST_INTERVAL: u64 = 6;

/// The compaction schedule of one client.
pub struct Compactor {
    prefix: &'static str,
    interval_max: u64,
    retained_max: i64,
    interval: u64,
    /// Requests since the last compaction.
    sent: u64,
    compacted: i64,
}

impl Compactor {
    /// Compacts at least once per `interval_max` requests, and retains up to `retained_max` revisions.
    pub fn new(prefix: &'static str, interval_max: u64, retained_max: i64) -> Self {
        Self { prefix, interval_max, retained_max, interval: FIRST_INTERVAL, sent: 0, compacted: 0 }
    }

    /// Returns the request that replaces the client's next one, if any. `head` is the newest revision.
    pub fn next(&mut self, head: i64) -> Option<Request> {
        self.sent += 1;
        let left = self.interval.saturating_sub(self.sent);
        if self.compacted > 0 && (1..=2).contains(&left) {
            // The last compaction has had time to finish. Read just below its revision, which must
            // fail, and then at its revision, which must succeed.
            let end = Some(prefix_end(self.prefix));
            let revision = self.compacted - i64::from(left == 2);
            return Some(Request::Range(Range { key: self.prefix.into(), end, revision, ..Range::default() }));
        }
        let target = head - self.retained_max.min(head / 2);
        if left > 0 || target <= self.compacted.max(1) {
            return None;
        }
        self.compacted = target;
        self.sent = 0;
        self.interval = self.interval_max.min(2 * self.interval);
        Some(Request::Compact(target))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn twenty_requests_include_a_compaction_and_a_read_at_its_revision() {
        let mut compactor = Compactor::new("w/", 50, 60);
        let requests: Vec<_> = (1..=20).filter_map(|head| compactor.next(head)).collect();
        let [Request::Compact(revision), Request::Range(below), Request::Range(at), ..] = &requests[..] else {
            panic!("{requests:?}");
        };
        assert_eq!([below.revision + 1, at.revision], [*revision; 2]);
    }
}

//! Checks revision order against real-time order. This decides linearizability exactly, without a
//! search, because etcd exposes its total order.
//!
//! A write at revision r has position 2r, and a read at revision r has position 2r + 1. A history
//! is linearizable if and only if two conditions hold. First, an operation's position is at least
//! that of every operation that completed before its invocation (strictly greater for a write).
//! Second, each read matches the state at its revision, which the callers check.

use super::{Kind, Violation};

/// An operation's real-time interval and its position in the total order.
#[derive(Clone, Copy, Debug)]
pub struct Placed {
    /// The operation ID, for reports.
    pub id: u64,
    /// Invocation time in nanoseconds.
    pub start: u64,
    /// Completion time in nanoseconds, or `None` if the operation is indeterminate.
    pub end: Option<u64>,
    /// The revision that a write created or a read observed.
    pub revision: i64,
    /// True for a write, false for a read.
    pub changes: bool,
    /// True for a serializable read. It may be stale, but it still constrains later operations.
    pub may_be_stale: bool,
}

impl Placed {
    fn position(&self) -> i64 {
        self.revision * 2 + i64::from(!self.changes)
    }
}

/// Reports every operation whose position violates real-time order.
pub fn check(operations: &[Placed]) -> Vec<Violation> {
    let text = |(operation, latest): (&Placed, &Placed)| {
        format!(
            "operation {} ({} at revision {}) was invoked after operation {} (revision {}) completed",
            operation.id,
            if operation.changes { "write" } else { "read" },
            operation.revision,
            latest.id,
            latest.revision
        )
    };
    violations(operations).into_iter().map(|pair| Violation::new(Kind::WrongOrder, text(pair))).collect()
}

/// Returns the pairs `(a, b)` in which `b` completed before `a` was invoked but is not ordered
/// before it.
pub fn violations(operations: &[Placed]) -> Vec<(&Placed, &Placed)> {
    let mut by_start: Vec<&Placed> = operations.iter().collect();
    by_start.sort_by_key(|operation| operation.start);
    let mut by_end: Vec<(u64, &Placed)> =
        operations.iter().filter_map(|operation| operation.end.map(|end| (end, operation))).collect();
    by_end.sort_by_key(|(end, _)| *end);
    let mut ended = by_end.into_iter().peekable();
    let mut latest: Option<&Placed> = None;
    let mut violations = Vec::new();
    for operation in by_start {
        while let Some((_, earlier)) = ended.next_if(|(end, _)| *end < operation.start) {
            if latest.is_none_or(|latest| latest.position() < earlier.position()) {
                latest = Some(earlier);
            }
        }
        let Some(latest) = latest.filter(|_| !operation.may_be_stale) else { continue };
        let (here, before) = (operation.position(), latest.position());
        if here < before || (operation.changes && here == before) {
            violations.push((operation, latest));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn placed(id: u64, start: u64, end: u64, revision: i64, changes: bool) -> Placed {
        Placed { id, start, end: Some(end), revision, changes, may_be_stale: false }
    }

    #[test]
    fn concurrent_operations_may_come_in_any_order() {
        assert_eq!(check(&[placed(1, 0, 10, 5, true), placed(2, 1, 9, 4, true), placed(3, 2, 8, 3, false)]), []);
    }

    #[test]
    fn detects_read_that_misses_completed_write() {
        assert_eq!(check(&[placed(1, 0, 10, 5, true), placed(2, 11, 12, 5, false)]), []);
        assert_eq!(check(&[placed(1, 0, 10, 5, true), placed(2, 11, 12, 4, false)]).len(), 1);
    }

    #[test]
    fn detects_write_ordered_before_completed_read() {
        assert_eq!(check(&[placed(1, 0, 10, 5, false), placed(2, 11, 12, 6, true)]), []);
        assert_eq!(check(&[placed(1, 0, 10, 5, false), placed(2, 11, 12, 5, true)]).len(), 1);
    }

    #[test]
    fn indeterminate_operation_never_completes() {
        let unknown = Placed { end: None, ..placed(1, 0, 0, 9, true) };
        assert_eq!(check(&[unknown, placed(2, 11, 12, 4, true)]), []);
    }
}

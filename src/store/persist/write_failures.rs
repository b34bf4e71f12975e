//! Records which of a member's background writes are failing, and for how long. The writers report
//! each attempt, and the hang monitor (`raft::guards::hang_monitor`) acts on a fault that lasts.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;

/// The failure of an operation that this member does not retry by itself counts for this long.
const EXPIRY: Duration = Duration::from_secs(10);
/// A member stops after its writes have failed for this long.
const FAULT_DURATION_MAX: Duration = Duration::from_secs(20);
/// The interval at which a repeated failure is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// An operation whose failure is not fatal at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// A flush, or the commit of a manifest.
    Flush,
    /// A step of garbage collection.
    Collection,
    /// The rewrite of a damaged data file.
    Repair,
    /// The periodic check that the directories exist and are writable.
    DirectoryCheck,
    /// The writes of a snapshot from the leader.
    Receive,
    /// An update of the WAL watermark.
    Watermark,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Flush => "write a data file or the manifest",
            Self::Collection => "collect garbage",
            Self::Repair => "repair a data file",
            Self::DirectoryCheck => "write to a directory",
            Self::Receive => "store the leader's snapshot",
            Self::Watermark => "update the WAL watermark",
        })
    }
}

/// A write that fails for another reason than a full disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The operation and its last error.
    pub message: String,
    /// The time from the first to the last of its consecutive failures.
    pub duration: Duration,
}

impl Fault {
    /// Returns true if the member must stop.
    pub fn is_lasting(&self) -> bool {
        self.duration >= FAULT_DURATION_MAX
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    NoSpace,
    /// The data to be copied is corrupt or unavailable, which says nothing about writes.
    Input,
    Fault,
}

struct Failure {
    cause: Cause,
    message: String,
    first_at: Duration,
    last_at: Duration,
    log_at: Duration,
}

/// The operations whose last attempt failed.
#[derive(Default)]
pub struct WriteFailures {
    failures: Mutex<BTreeMap<Operation, Failure>>,
    is_flush_stuck: AtomicBool,
}

impl WriteFailures {
    /// Records and logs the outcome of an attempt.
    pub fn record(&self, operation: Operation, error: Option<&io::Error>, now: Duration) {
        let mut failures = self.failures.lock();
        let Some(error) = error else {
            if failures.remove(&operation).is_some() {
                tracing::info!("this member can {operation} again");
            }
            return;
        };
        let cause = match error.kind() {
            // The member is stopping.
            io::ErrorKind::Interrupted => return,
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Cause::NoSpace,
            io::ErrorKind::InvalidData | io::ErrorKind::WouldBlock if operation != Operation::Flush => Cause::Input,
            _ => Cause::Fault,
        };
        let previous = failures.get(&operation).filter(|previous| previous.cause == cause);
        let first_at = previous.map_or(now, |previous| previous.first_at);
        let mut log_at = previous.map_or(now, |previous| previous.log_at);
        if now >= log_at {
            tracing::warn!(%error, "cannot {operation}; retrying");
            log_at = now + LOG_INTERVAL;
        }
        let message = format!("cannot {operation}: {error}");
        failures.insert(operation, Failure { cause, message, first_at, last_at: now, log_at });
    }

    /// Forgets the failures that no attempt has confirmed for a while, and that none may ever clear.
    pub fn expire(&self, now: Duration) {
        self.failures.lock().retain(|operation, failure| {
            !matches!(operation, Operation::Receive | Operation::Watermark) || now < failure.last_at + EXPIRY
        });
    }

    /// Describes the most important failure.
    pub(crate) fn message(&self) -> Option<String> {
        self.failures.lock().values().next().map(|failure| failure.message.clone())
    }

    /// Returns true if the last flush failed on a full disk.
    pub fn flush_lacks_space(&self) -> bool {
        self.failures.lock().get(&Operation::Flush).is_some_and(|failure| failure.cause == Cause::NoSpace)
    }

    /// Records whether a disk operation of the flusher has been pending for unusually long.
    pub fn set_flush_stuck(&self, is_stuck: bool) {
        self.is_flush_stuck.store(is_stuck, Ordering::Relaxed);
    }

    /// Returns true if writes fail or hang right now, for another reason than a full disk.
    pub fn is_blocked(&self) -> bool {
        self.is_flush_stuck.load(Ordering::Relaxed) || self.fault().is_some()
    }

    /// Returns the fault that has lasted longest.
    pub fn fault(&self) -> Option<Fault> {
        let failures = self.failures.lock();
        let faults = failures.values().filter(|failure| failure.cause == Cause::Fault).map(|failure| Fault {
            message: failure.message.clone(),
            duration: failure.last_at.saturating_sub(failure.first_at),
        });
        faults.max_by_key(|fault| fault.duration)
    }
}

/// Returns true if a system call has caused `error`.
pub fn is_os_error(error: &io::Error) -> bool {
    let mut causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
    causes.any(|cause| cause.downcast_ref::<io::Error>().is_some_and(|cause| cause.raw_os_error().is_some()))
}

#[cfg(test)]
mod tests {
    use io::ErrorKind::{ReadOnlyFilesystem, StorageFull};

    use super::*;

    #[test]
    fn fault_lasts_only_while_the_same_operation_keeps_failing() {
        let failures = WriteFailures::default();
        let attempt = |seconds, operation, error: Option<io::ErrorKind>| {
            let now = Duration::from_secs(seconds);
            failures.expire(now);
            failures.record(operation, error.map(io::Error::from).as_ref(), now);
            failures.fault().map(|fault| fault.duration.as_secs())
        };
        assert_eq!(attempt(0, Operation::Flush, Some(StorageFull)), None);
        assert_eq!(attempt(50, Operation::Flush, Some(ReadOnlyFilesystem)), Some(0));
        assert_eq!(attempt(60, Operation::Collection, None), Some(0));
        assert_eq!(attempt(90, Operation::Flush, Some(ReadOnlyFilesystem)), Some(40));
        assert_eq!(attempt(91, Operation::Flush, None), None);
        assert_eq!(attempt(100, Operation::Receive, Some(ReadOnlyFilesystem)), Some(0));
        assert_eq!(attempt(101, Operation::Receive, Some(ReadOnlyFilesystem)), Some(1));
        assert_eq!(attempt(200, Operation::Receive, Some(ReadOnlyFilesystem)), Some(0));
    }
}

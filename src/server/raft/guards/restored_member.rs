//! Restored-member guard: keeps a member that was restored from a snapshot out of a cluster that
//! was not restored with it. The transport checks the guard before every call.
//!
//! With unchanged flags, a restored member has its old IDs but has lost its votes and all entries
//! after the snapshot. That is safe if all members were restored. If the others kept running, it
//! could vote twice in one term, and entries that it acknowledged would be missing.
//!
//! The member therefore requests each peer's member list before it exchanges any other message with
//! that peer. A member publishes its name when it first takes part, and a restore clears all names.
//! A peer that knows this member's name thus predates the restore, and this member exits. The check
//! also covers peers that are down or unreachable at startup.
//!
//! The guard is disarmed once there is a leader, the log is applied and all reachable peers were
//! checked. Only then does this member publish its name. If just a majority was restored, an
//! unrestored member that returns later exits by itself (see `divergence`).

use std::sync::atomic::{AtomicU64, Ordering};

/// The member was not restored, or has passed the check.
const DISARMED: u64 = 0;
/// The member was restored, and no peer checked so far knows it from before.
const ARMED: u64 = u64::MAX;

/// The guard's state: disarmed, armed, or the ID of the peer that tripped it.
#[derive(Debug, Default)]
pub struct RestoreGuard(AtomicU64);

impl RestoreGuard {
    /// Returns the guard for a member that was restored and has not taken part in its cluster
    /// since.
    pub(crate) fn armed() -> Self {
        Self(AtomicU64::new(ARMED))
    }

    /// Returns true if peers no longer need to be checked.
    pub fn is_disarmed(&self) -> bool {
        self.0.load(Ordering::Acquire) == DISARMED
    }

    /// Records that a peer knows this member's name. Has no effect on a disarmed guard, because the
    /// name has been published again by then.
    pub(crate) fn trip(&self, peer_id: u64) {
        self.0.compare_exchange(ARMED, peer_id, Ordering::AcqRel, Ordering::Acquire).ok();
    }

    /// Returns the peer that knows this member from before the restore. If there is one, this
    /// member must exit.
    pub(crate) fn tripped_by(&self) -> Option<u64> {
        Some(self.0.load(Ordering::Acquire)).filter(|peer_id| ![DISARMED, ARMED].contains(peer_id))
    }

    /// Disarms the guard. Returns false if it has tripped, in which case this member must not take
    /// part.
    pub fn disarm(&self) -> bool {
        let previous = self.0.compare_exchange(ARMED, DISARMED, Ordering::AcqRel, Ordering::Acquire);
        previous.is_ok() || previous == Err(DISARMED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tripping_and_disarming_are_mutually_exclusive() {
        let guard = RestoreGuard::armed();
        assert!(!guard.is_disarmed() && guard.disarm() && guard.is_disarmed());
        guard.trip(7);
        assert!(guard.tripped_by().is_none() && guard.disarm(), "a disarmed guard does not trip");
        let guard = RestoreGuard::armed();
        guard.trip(7);
        guard.trip(8);
        assert!(!guard.disarm() && !guard.is_disarmed());
        assert_eq!(guard.tripped_by(), Some(7));
        assert!(RestoreGuard::default().is_disarmed() && RestoreGuard::default().disarm());
    }
}

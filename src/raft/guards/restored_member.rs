//! A member that was restored from a snapshot, until it has taken part in its cluster once.
//!
//! With the same flags it has the ids that it had before, and has forgotten how it voted and which entries it took since the
//! snapshot. Where all members were restored, nobody remembers either. But where only this one was, and the others have gone on,
//! it would vote again in terms in which it had voted, and those who count on an entry that it held would count in vain.
//!
//! So it says nothing to a member, and listens to none, before it has asked that one who is in the cluster. A member tells its
//! name when it has first taken part, and nobody's name comes out of a snapshot that is restored: whoever knows this one by name
//! has a past with it. Then it ends. That the others may be down, or out of reach, when it starts makes no difference.
//!
//! It is over when there is a leader, all is applied, and whoever can be reached was asked, which is before this member tells its
//! name. By then most members may have been restored without the rest. One of those that comes back later ends itself:
//! [`super::past`].

use std::sync::atomic::{AtomicU64, Ordering};

/// Nothing is forgotten.
const DISARMED: u64 = 0;
/// Something may be, and nobody who was asked remembers it.
const ARMED: u64 = u64::MAX;

/// Whether this member may have forgotten what it had promised: nothing, perhaps, or else the id of the member that remembers.
#[derive(Debug, Default)]
pub struct RestoreGuard(AtomicU64);

impl RestoreGuard {
    /// Of a member that was restored from a snapshot and has not taken part since.
    pub fn armed() -> Self {
        Self(AtomicU64::new(ARMED))
    }

    /// Whether nobody need be asked.
    pub fn is_disarmed(&self) -> bool {
        self.0.load(Ordering::Acquire) == DISARMED
    }

    /// Notes that a member knows this one by name; unless it is over, for then everybody does.
    pub fn trip(&self, peer_id: u64) {
        self.0.compare_exchange(ARMED, peer_id, Ordering::AcqRel, Ordering::Acquire).ok();
    }

    /// Who remembers this member, which must end then.
    pub fn tripped_by(&self) -> Option<u64> {
        Some(self.0.load(Ordering::Acquire)).filter(|peer_id| ![DISARMED, ARMED].contains(peer_id))
    }

    /// Says that this member takes part from now on; `false` when somebody remembers it, and it must not.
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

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
const NOTHING: u64 = 0;
/// Something may be, and nobody who was asked remembers it.
const PERHAPS: u64 = u64::MAX;

/// Whether this member may have forgotten what it had promised: nothing, perhaps, or else the id of the member that remembers.
#[derive(Debug, Default)]
pub struct Amnesia(AtomicU64);

impl Amnesia {
    /// Of a member that was restored from a snapshot and has not taken part since.
    pub fn of_restored() -> Self {
        Self(AtomicU64::new(PERHAPS))
    }

    /// Whether nobody need be asked.
    pub fn is_over(&self) -> bool {
        self.0.load(Ordering::Acquire) == NOTHING
    }

    /// Notes that a member knows this one by name; unless it is over, for then everybody does.
    pub fn note(&self, other: u64) {
        self.0.compare_exchange(PERHAPS, other, Ordering::AcqRel, Ordering::Acquire).ok();
    }

    /// Who remembers this member, which must end then.
    pub fn noted(&self) -> Option<u64> {
        Some(self.0.load(Ordering::Acquire)).filter(|other| ![NOTHING, PERHAPS].contains(other))
    }

    /// Says that this member takes part from now on; `false` when somebody remembers it, and it must not.
    pub fn end(&self) -> bool {
        let ended = self.0.compare_exchange(PERHAPS, NOTHING, Ordering::AcqRel, Ordering::Acquire);
        ended.is_ok() || ended == Err(NOTHING)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_takes_part_is_remembered_by_nobody_and_who_is_remembered_takes_no_part() {
        let amnesia = Amnesia::of_restored();
        assert!(!amnesia.is_over() && amnesia.end() && amnesia.is_over());
        amnesia.note(7);
        assert!(amnesia.noted().is_none() && amnesia.end(), "by then everybody knows its name");
        let amnesia = Amnesia::of_restored();
        amnesia.note(7);
        amnesia.note(8);
        assert!(!amnesia.end() && !amnesia.is_over());
        assert_eq!(amnesia.noted(), Some(7));
        assert!(Amnesia::default().is_over() && Amnesia::default().end());
    }
}

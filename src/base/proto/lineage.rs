//! A member's [`Lineage`]: the history that its data belongs to. Members compare lineages in every
//! handshake; `raft::guards::history` explains how a history gets its ID.
//!
//! ```text
//! member/history := "1 " id " " parent " " term " " index " " crc "\n"
//! ```
//!
//! `1` is the format. The next four fields have 16 hexadecimal digits each, and `crc` is the
//! CRC-32C of the text before its space, in 8 hexadecimal digits.

use super::peer::Lineage;

impl Lineage {
    /// Returns true if the two members provably hold different histories.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        match (self.id, other.id) {
            (0, 0) => false,
            (0, _) => self.lacks_record_of(other),
            (_, 0) => other.lacks_record_of(self),
            (own, theirs) => own != theirs,
        }
    }

    /// Returns true if this data has no ID, although it reaches past the commit of `known`'s ID.
    /// Any log that is at least as up to date as that position has the entry (Raft thesis, §3.6.1).
    fn lacks_record_of(&self, known: &Self) -> bool {
        let reaches_past = self.committed_index >= known.index || (self.term, self.index) >= (known.term, known.index);
        reaches_past && !self.unapplied_ids.contains(&known.id)
    }

    /// Returns the contents of the history file.
    pub fn to_file(&self) -> String {
        let Self { id, parent, term, index, .. } = self;
        let fields = format!("1 {id:016x} {parent:016x} {term:016x} {index:016x}");
        format!("{fields} {:08x}\n", crc32c::crc32c(fields.as_bytes()))
    }

    /// Parses the history file. Returns `None` if it is corrupt or has an unknown format.
    pub fn from_file(bytes: &[u8]) -> Option<Self> {
        let mut fields = std::str::from_utf8(bytes).ok()?.split(' ').skip(1);
        let mut next = || u64::from_str_radix(fields.next()?, 16).ok();
        let lineage = Self { id: next()?, parent: next()?, term: next()?, index: next()?, ..Self::default() };
        (lineage.to_file().as_bytes() == bytes).then_some(lineage)
    }
}

impl std::fmt::Display for Lineage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.id {
            0 => write!(f, "a history without an ID, up to entry {} of term {}", self.index, self.term),
            id => write!(f, "history {id:016x}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIXTURE: &str = "1 0000000000000007 0000000000000005 0000000000000003 0000000000000009 ba016abd\n";

    fn known() -> Lineage {
        Lineage { id: 7, parent: 5, term: 3, index: 9, ..Lineage::default() }
    }

    #[test]
    fn file_format_is_stable_and_detects_corruption() {
        assert_eq!(known().to_file(), FIXTURE);
        assert_eq!(Lineage::from_file(FIXTURE.as_bytes()), Some(known()));
        for at in 0..FIXTURE.len() {
            let mut flipped = FIXTURE.as_bytes().to_vec();
            flipped[at] ^= 1;
            assert_eq!(Lineage::from_file(&flipped), None, "byte {at}");
            assert_eq!(Lineage::from_file(&FIXTURE.as_bytes()[..at]), None, "{at} bytes");
        }
    }

    #[test]
    fn only_proof_is_a_conflict() {
        let unknown = |term, index, committed_index| Lineage { term, index, committed_index, ..Lineage::default() };
        for (other, conflicts) in [
            (Lineage { index: 20, ..known() }, false),
            (Lineage { id: 8, ..known() }, true),
            (unknown(0, 0, 0), false),
            (unknown(3, 8, 8), false),
            (unknown(2, 50, 8), false),
            (unknown(2, 50, 9), true),
            (unknown(3, 9, 0), true),
            (unknown(4, 2, 0), true),
            (Lineage { unapplied_ids: vec![7], ..unknown(4, 50, 50) }, false),
            (Lineage { unapplied_ids: vec![8], ..unknown(4, 50, 50) }, true),
        ] {
            assert_eq!([known().conflicts_with(&other), other.conflicts_with(&known())], [conflicts; 2], "{other:?}");
        }
    }
}

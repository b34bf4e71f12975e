//! The origin of a restored cluster: a digest of the state that its members were restored to.
//!
//! Restored members begin at the same Raft position whatever their data is, so Raft cannot see that
//! they were restored from different snapshots. They exchange their origins in the handshake
//! (`guards::handshake`) and reject every message from a member with a different origin.
//!
//! A member computes the origin from its state at its first start, so the tool that restored it
//! does not matter. A member that joins later adopts its leader's origin.
//!
//! ```text
//! member/origin := "1 " digest " " crc "\n"
//! ```
//!
//! `1` is the format, `digest` 32 hexadecimal digits, and `crc` the CRC-32C of the digest's 16
//! big-endian bytes in 8 hexadecimal digits.

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use kelson_store::persist::raft_types::LogId;
use kelson_store::state::{self, Store};
use prost::Message as _;

/// Version of the file format.
const FORMAT: &str = "1";

/// The first 128 bits of a SHA-256 digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin(u128);

impl Origin {
    /// Digests a restored state at Raft position `first`: records, revisions, leases, alarms, users
    /// and roles. Reads every record, so it blocks. Members of different releases compare the
    /// result, so its inputs must not change.
    ///
    /// # Errors
    /// Those of [`Store::hash_kv`].
    pub(crate) fn compute(store: &Store, first: LogId) -> Result<Self, state::Error> {
        let mut digest = Context::new(&SHA256);
        digest.update(&first.leader_id.term.to_be_bytes());
        digest.update(&first.index.to_be_bytes());
        digest.update(&store.hash_kv(0)?.hash.to_be_bytes());
        digest.update(&store.meta().encode_to_vec());
        Ok(Self(digest.finish().as_ref()[..16].iter().fold(0, |number, byte| (number << 8) | u128::from(*byte))))
    }

    /// Encodes the origin for peer messages.
    pub(crate) fn to_wire(self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_be_bytes())
    }

    /// Decodes the origin in a peer message. Returns `None` if the sender has no origin.
    pub(crate) fn from_wire(bytes: &[u8]) -> Option<Self> {
        Some(Self(u128::from_be_bytes(bytes.try_into().ok()?)))
    }

    /// Returns the contents of the origin file.
    pub(crate) fn to_file(self) -> String {
        format!("{FORMAT} {self} {:08x}\n", crc32c::crc32c(&self.0.to_be_bytes()))
    }

    /// Parses the origin file. Returns `None` if it is corrupt or has an unknown format.
    pub(crate) fn from_file(bytes: &[u8]) -> Option<Self> {
        let digest = std::str::from_utf8(bytes).ok()?.split(' ').nth(1)?;
        let origin = Self(u128::from_str_radix(digest, 16).ok()?);
        (origin.to_file().as_bytes() == bytes).then_some(origin)
    }
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_base::proto::etcdserverpb as pb;
    use kelson_store::persist::raft_types::log_id;
    use kelson_store::state::{Command, ResponseMode};

    /// The origin file of a three-member cluster that was restored to one key, `k = v`.
    const FIXTURE: &str = "1 1e66f1c694ef168fb922baef1da905c2 0cacce36\n";

    fn origin(value: &'static str, first: LogId) -> Origin {
        let (store, put) =
            (Store::new(), pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() });
        store.apply_with_mode(&Command::Put(put), ResponseMode::StatusOnly);
        Origin::compute(&store, first).unwrap()
    }

    #[test]
    fn digest_and_file_format_are_stable() {
        let origin = origin("v", log_id(1, 3));
        assert_eq!(origin.to_file(), FIXTURE);
        assert_eq!(Origin::from_file(FIXTURE.as_bytes()), Some(origin));
        assert_eq!(Origin::from_wire(&origin.to_wire()), Some(origin));
        assert_eq!(Origin::from_wire(&[]), None);
    }

    #[test]
    fn origin_depends_on_values_and_raft_position() {
        assert_ne!(origin("v", log_id(1, 3)), origin("w", log_id(1, 3)));
        assert_ne!(origin("v", log_id(1, 3)), origin("v", log_id(1, 4)));
    }

    #[test]
    fn corrupt_file_is_rejected() {
        for at in 0..FIXTURE.len() {
            let mut flipped = FIXTURE.as_bytes().to_vec();
            flipped[at] ^= 1;
            assert_eq!(Origin::from_file(&flipped), None, "byte {at}");
            assert_eq!(Origin::from_file(&FIXTURE.as_bytes()[..at]), None, "{at} bytes");
        }
    }
}

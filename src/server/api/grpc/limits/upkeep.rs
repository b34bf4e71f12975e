//! Decides which puts still pass when the store or a prefix is full: those that keep a control plane
//! alive or let it shrink. `quota` asks for each put that does not fit.
//!
//! Such puts add history, so each kind has a ceiling above the quota, and the more vital kind has
//! the higher one. Below a ceiling, a key with much history stops earlier than one with little, so a
//! flood that looks like upkeep cannot use up the room of the others.

use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::Space;

use crate::readable::CBOR_MAGIC;
use crate::readable::metadata::Metadata;

/// A renewal has a smaller value. etcd's tests fill a store by rewriting a value of this size.
const RENEWAL_BYTES_LIMIT: usize = 4096;
/// By this much a renewal may grow, for a counter or a timestamp.
const RENEWAL_GROWTH_BYTES_MAX: u64 = 128;
/// The room for renewals under a small quota.
const RENEWAL_ROOM_BYTES_MIN: u64 = 64 << 10;
/// The room for heartbeats under a small quota: ten minutes of a hundred nodes.
const HEARTBEAT_ROOM_BYTES_MIN: u64 = 4 << 20;
/// Starts a value that the API server has encrypted.
const ENCRYPTED_MAGIC: &[u8] = b"k8s:enc:";

/// A put that may pass although the quota is used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Upkeep {
    /// A small value replaces one of its size, as when a lock or a leader's key is renewed.
    Renewal,
    /// A Kubernetes object is updated because it is being deleted.
    Deletion,
    /// Kubernetes renews a Lease, a Node or an API server's address, or starts a compaction.
    Heartbeat,
}

impl Upkeep {
    fn of(put: &pb::PutRequest, key: Space) -> Option<Self> {
        let segment = |from_end: usize| put.key.rsplit(|byte| *byte == b'/').nth(from_end).unwrap_or_default();
        // These two keys may be absent, because they are created late or expire.
        if put.key == "compact_rev_key" || segment(1) == b"masterleases" {
            return (put.value.len() < RENEWAL_BYTES_LIMIT).then_some(Self::Heartbeat);
        }
        if key.keys == 0 {
            return None;
        }
        if segment(2) == b"leases" || segment(1) == b"minions" {
            return Some(Self::Heartbeat);
        }
        if Metadata::of(&put.value).is_some_and(|metadata| metadata.is_terminating()) {
            return Some(Self::Deletion);
        }
        // An object that cannot be read may be marked for deletion.
        let is_opaque = put.value.starts_with(ENCRYPTED_MAGIC) || put.value.starts_with(CBOR_MAGIC);
        let grows = (put.key.len() + put.value.len()) as u64 > key.live_bytes + RENEWAL_GROWTH_BYTES_MAX;
        (!grows && (is_opaque || put.value.len() < RENEWAL_BYTES_LIMIT)).then_some(Self::Renewal)
    }

    /// Returns the size up to which this kind passes.
    fn ceiling(self, quota_bytes: u64) -> u64 {
        quota_bytes.saturating_add(match self {
            Self::Renewal => (quota_bytes / 10).max(RENEWAL_ROOM_BYTES_MIN),
            // Marking an object stores it once more, and the objects may fill the whole quota.
            Self::Deletion => quota_bytes.max(2 * RENEWAL_ROOM_BYTES_MIN),
            Self::Heartbeat => quota_bytes.saturating_add((quota_bytes / 4).max(HEARTBEAT_ROOM_BYTES_MIN)),
        })
    }
}

/// Returns true if `put` may pass a full quota. `key` is the space that its key takes, and
/// `used_bytes` includes the request.
pub(super) fn passes(put: &pb::PutRequest, key: Space, used_bytes: u64, quota_bytes: u64) -> bool {
    Upkeep::of(put, key).is_some_and(|upkeep| used_bytes + key.history_bytes / 2 <= upkeep.ceiling(quota_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUOTA: u64 = 100 << 20;
    const TERMINATING: &str = r#"{"metadata":{"deletionTimestamp":"2027-01-01T00:00:00Z"}}"#;

    fn put(key: &'static str, value: &str) -> pb::PutRequest {
        pb::PutRequest { key: key.into(), value: value.to_owned().into(), ..Default::default() }
    }

    #[test]
    fn only_overwrites_that_renew_or_delete_are_upkeep() {
        let (small, large) = ("v".repeat(500), "v".repeat(5000));
        let encrypted = format!("k8s:enc:{large}");
        for (key, value, live_bytes, expected) in [
            ("/lock", small.as_str(), 500, Some(Upkeep::Renewal)),
            ("/lock", &small, 0, None),
            ("/lock", &small, 100, None),
            ("/registry/configmaps/leases/a", &large, 5000, None),
            ("/registry/pods/a/b", &encrypted, 5000, Some(Upkeep::Renewal)),
            ("/registry/pods/a/b", TERMINATING, 1, Some(Upkeep::Deletion)),
            ("/registry/pods/a/b", TERMINATING, 0, None),
            ("/tenant/leases/kube-system/a", &small, 100, Some(Upkeep::Heartbeat)),
            ("/registry/leases/leak/new", &small, 0, None),
            ("/registry/minions/a", &large, 5000, Some(Upkeep::Heartbeat)),
            ("/registry/masterleases/10.0.0.1", &small, 0, Some(Upkeep::Heartbeat)),
            ("compact_rev_key", "7", 0, Some(Upkeep::Heartbeat)),
        ] {
            let space = Space { keys: u64::from(live_bytes > 0), live_bytes, history_bytes: 0 };
            assert_eq!(Upkeep::of(&put(key, value), space), expected, "{key} over {live_bytes} bytes");
        }
    }

    #[test]
    fn less_vital_kinds_and_keys_with_much_history_stop_first() {
        let puts = [put("/lock", ""), put("/r/pods/a/b", TERMINATING), put("/r/leases/a/b", "")];
        let passing = |history_bytes, used_bytes| {
            puts.each_ref().map(|put| passes(put, Space { keys: 1, live_bytes: 1, history_bytes }, used_bytes, QUOTA))
        };
        assert_eq!(passing(0, QUOTA), [true; 3]);
        assert_eq!(passing(QUOTA / 2, QUOTA), [false, true, true]);
        assert_eq!(passing(0, QUOTA * 3 / 2), [false, true, true]);
        assert_eq!(passing(0, QUOTA * 2 + 1), [false, false, true]);
        assert_eq!(passing(QUOTA, QUOTA * 2), [false; 3]);
        assert_eq!(passing(0, QUOTA * 3), [false; 3]);
    }
}

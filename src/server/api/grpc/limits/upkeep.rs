//! Decides which puts still pass when the store or a prefix is full: those that keep a control plane
//! alive or let it shrink. `quota` asks for each put that does not fit.
//!
//! Such puts add history, so each kind has a ceiling above the quota, and the more vital kind has
//! the higher one. Below a ceiling, a key with much history stops earlier than one with little, so a
//! key that is rewritten in a loop cannot use up the room of the others.

use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::Space;

use crate::readable;
use crate::readable::metadata::Metadata;

/// A renewal has a smaller value. etcd's tests fill a store by rewriting a value of this size.
const RENEWAL_BYTES_LIMIT: u64 = 4096;
/// By this much a renewal may grow, for a counter or a timestamp.
const RENEWAL_GROWTH_BYTES_MAX: u64 = 128;
/// The room for renewals under a small quota.
const RENEWAL_ROOM_BYTES_MIN: u64 = 64 << 10;
/// The room for heartbeats under a small quota: ten minutes of a hundred nodes.
const HEARTBEAT_ROOM_BYTES_MIN: u64 = 4 << 20;
/// The API server writes this key before each compaction.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";
/// Up to this size, with its history, that key passes however full the store is.
const COMPACTION_KEY_BYTES_MAX: u64 = 64 << 10;
/// Starts a value that the API server has encrypted.
const ENCRYPTED_MAGIC: &[u8] = b"k8s:enc:";

/// A put that may pass although the quota is used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Upkeep {
    /// A small value replaces one of its size, as when a lock or a leader's key is renewed.
    Renewal,
    /// A Kubernetes object is updated because it is being deleted.
    Deletion,
    /// Kubernetes renews a Node, or a Lease of any program.
    Heartbeat,
    /// Kubernetes renews the Lease of a node or of its own components, or an API server's address.
    ControlPlane,
    /// The API server starts a compaction, which is the way out.
    Compaction,
}

impl Upkeep {
    fn of(put: &pb::PutRequest, key: Space) -> Option<Self> {
        let segment = |from_end: usize| put.key.rsplit(|byte| *byte == b'/').nth(from_end).unwrap_or_default();
        // A namespace can have the name of a resource.
        let may_be = |wanted: &str| readable::kind(&put.value).is_none_or(|kind| kind == wanted);
        let is_small = if put.ignore_value { key.live_bytes } else { put.value.len() as u64 } < RENEWAL_BYTES_LIMIT;
        // A proxy may have put a prefix before this key. It is created late, and an address expires.
        if is_small && put.key.ends_with(COMPACTION_KEY) {
            let is_bounded = key.bytes() < COMPACTION_KEY_BYTES_MAX && (key.keys > 0 || put.key == COMPACTION_KEY);
            return Some(if is_bounded { Self::Compaction } else { Self::ControlPlane });
        }
        if is_small && segment(1) == b"masterleases" && may_be("Endpoints") {
            return Some(Self::ControlPlane);
        }
        if key.keys == 0 {
            return None;
        }
        if segment(2) == b"leases" {
            let is_own = matches!(segment(1), b"kube-system" | b"kube-node-lease");
            return Some(if is_own { Self::ControlPlane } else { Self::Heartbeat });
        }
        if segment(1) == b"minions" && may_be("Node") {
            return Some(Self::Heartbeat);
        }
        let grows = (put.key.len() + put.value.len()) as u64 > key.live_bytes + RENEWAL_GROWTH_BYTES_MAX;
        // An object that cannot be read may be marked for deletion.
        let is_opaque = put.value.starts_with(ENCRYPTED_MAGIC) || put.value.starts_with(readable::CBOR_MAGIC);
        if is_opaque && !grows || Metadata::of(&put.value).is_some_and(|metadata| metadata.is_terminating()) {
            return Some(Self::Deletion);
        }
        (is_small && !grows).then_some(Self::Renewal)
    }

    /// Returns the size up to which this kind passes.
    fn ceiling(self, quota_bytes: u64) -> u64 {
        // Marking an object stores it once more, and the objects may fill the whole quota.
        let deletion_room = quota_bytes.max(2 * RENEWAL_ROOM_BYTES_MIN);
        let heartbeat_room = (quota_bytes / 8).max(HEARTBEAT_ROOM_BYTES_MIN);
        quota_bytes.saturating_add(match self {
            Self::Renewal => (quota_bytes / 10).max(RENEWAL_ROOM_BYTES_MIN),
            Self::Deletion => deletion_room,
            Self::Heartbeat => deletion_room.saturating_add(heartbeat_room),
            Self::ControlPlane => deletion_room.saturating_add(2 * heartbeat_room),
            Self::Compaction => u64::MAX,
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
    const CONFIG_MAP: &str = "k8s\0\x0a\x0f\x0a\x02v1\x12\x09ConfigMap";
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
            ("/registry/pods/a/b", &encrypted, 5000, Some(Upkeep::Deletion)),
            ("/registry/pods/a/b", TERMINATING, 1, Some(Upkeep::Deletion)),
            ("/registry/pods/a/b", TERMINATING, 0, None),
            ("/tenant/leases/kube-system/a", &small, 100, Some(Upkeep::ControlPlane)),
            ("/registry/leases/shop/a", &small, 100, Some(Upkeep::Heartbeat)),
            ("/registry/configmaps/minions/a", CONFIG_MAP, 5000, Some(Upkeep::Renewal)),
            ("/registry/configmaps/masterleases/a", CONFIG_MAP, 0, None),
            ("/registry/leases/leak/new", &small, 0, None),
            ("/registry/minions/a", &large, 5000, Some(Upkeep::Heartbeat)),
            ("/registry/masterleases/10.0.0.1", &small, 0, Some(Upkeep::ControlPlane)),
            ("compact_rev_key", "7", 0, Some(Upkeep::Compaction)),
            ("/tenant/compact_rev_key", "7", 0, Some(Upkeep::ControlPlane)),
            ("/tenant/compact_rev_key", "7", 40, Some(Upkeep::Compaction)),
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
        let existing = Space { keys: 1, live_bytes: 1, history_bytes: 0 };
        assert!(passes(&put("/r/leases/kube-system/b", ""), existing, QUOTA * 22 / 10, QUOTA));
        assert!(passes(&put("compact_rev_key", "7"), existing, QUOTA * 10, QUOTA));
    }
}

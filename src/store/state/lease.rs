//! The replicated lease table: TTLs and attached keys. Deadlines depend on a clock, so the lessor
//! in `kelson_server::lease` tracks them instead.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use kelson_base::proto::Record;

use super::meta::LeaseMeta;

/// The maximum TTL in seconds, as in etcd. TTLs from peers, the log, manifests and snapshots are
/// all clamped to it, so that deadline arithmetic cannot overflow.
pub const TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// The replicated state of a lease. The lessor knows its actual remaining time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// The lease ID.
    pub id: i64,
    /// The granted TTL in seconds.
    pub ttl: i64,
    /// The remaining seconds at the last lease checkpoint, or 0 if there was none.
    pub remaining_ttl: i64,
    /// Attached keys, sorted.
    pub keys: Vec<Bytes>,
}

/// Estimated memory per lease, including its timer, and per attached key of typical Kubernetes
/// length.
const LEASE_BYTES: usize = 128;
const KEY_BYTES: usize = 96;

/// All leases. Invariant: a key is attached to a lease if and only if its newest record is live and
/// names a lease that exists.
#[derive(Debug, Default)]
pub struct Leases {
    leases: BTreeMap<i64, Lease>,
    /// The non-zero values of [`LeaseInfo::remaining_ttl`], which only occur in data imported from
    /// etcd.
    remaining_ttls: BTreeMap<i64, i64>,
    /// The total over all leases. It is maintained incrementally, because counting on demand would
    /// block the writer.
    attached_key_count: usize,
    are_keys_detached: bool,
}

#[derive(Debug)]
struct Lease {
    ttl: i64,
    keys: KeySet,
}

/// The keys of a lease. Most leases have at most one key, whereas a `BTreeSet` allocates space for
/// eleven.
#[derive(Debug)]
enum KeySet {
    One(Box<[u8]>),
    /// Any number of keys. `None` is the empty set.
    #[expect(clippy::box_collection, reason = "keeps the enum as small as a single key")]
    Set(Option<Box<BTreeSet<Box<[u8]>>>>),
}

impl KeySet {
    const EMPTY: Self = Self::Set(None);

    fn len(&self) -> usize {
        match self {
            Self::One(_) => 1,
            Self::Set(keys) => keys.as_ref().map_or(0, |keys| keys.len()),
        }
    }

    /// Iterates over the keys at or after `from`, in order.
    fn iter_from<'a>(&'a self, from: &[u8]) -> impl DoubleEndedIterator<Item = &'a [u8]> + use<'a> {
        let (one, set) = match self {
            Self::One(key) => (Some(key).filter(|key| ***key >= *from), None),
            Self::Set(keys) => (None, keys.as_deref()),
        };
        let set = set.map(|keys| keys.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)));
        one.into_iter().chain(set.into_iter().flatten()).map(|key| &**key)
    }

    fn insert(&mut self, key: &[u8]) {
        match self {
            Self::One(one) if **one == *key => {}
            Self::One(one) => *self = Self::Set(Some(Box::new([std::mem::take(one), key.into()].into()))),
            Self::Set(None) => *self = Self::One(key.into()),
            Self::Set(Some(keys)) => {
                keys.insert(key.into());
            }
        }
    }

    fn remove(&mut self, key: &[u8]) {
        let is_last = match self {
            Self::One(one) => **one == *key,
            Self::Set(keys) => keys.as_mut().is_some_and(|keys| keys.remove(key) && keys.is_empty()),
        };
        if is_last {
            *self = Self::EMPTY;
        }
    }
}

/// A key's move from one lease to another.
#[derive(Debug)]
pub(crate) struct LeaseMove {
    /// A record of the key.
    pub record: Record,
    /// The previous lease, or 0 for none.
    pub from: i64,
    /// The new lease, or 0 for none.
    pub to: i64,
}

impl Leases {
    /// Restores the leases stored in [`super::Meta`], with no keys attached.
    pub fn new(leases: &[LeaseMeta]) -> Self {
        let remaining_ttls = leases.iter().filter(|lease| lease.remaining_ttl != 0);
        let remaining_ttls = remaining_ttls.map(|lease| (lease.id, lease.remaining_ttl.min(TTL_SECONDS_MAX))).collect();
        let leases =
            leases.iter().map(|lease| (lease.id, Lease { ttl: lease.ttl.min(TTL_SECONDS_MAX), keys: KeySet::EMPTY }));
        Self { leases: leases.collect(), remaining_ttls, attached_key_count: 0, are_keys_detached: false }
    }

    /// Returns the number of leases.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Returns true if there are no leases.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Estimates the memory used by all leases and their keys.
    pub(crate) fn estimated_bytes(&self) -> u64 {
        (self.leases.len() * LEASE_BYTES + self.attached_key_count() * KEY_BYTES) as u64
    }

    /// Returns the number of keys attached to any lease.
    pub(crate) fn attached_key_count(&self) -> usize {
        self.attached_key_count
    }

    /// Returns true if the lease exists.
    pub(crate) fn contains(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    /// Returns a lease's granted TTL in seconds.
    pub(crate) fn ttl(&self, id: i64) -> Option<i64> {
        self.leases.get(&id).map(|lease| lease.ttl)
    }

    /// Adds a lease without keys.
    pub(crate) fn grant(&mut self, id: i64, ttl: i64) {
        self.revoke(id);
        self.leases.insert(id, Lease { ttl, keys: KeySet::EMPTY });
    }

    /// Removes a lease. The caller must delete its keys, and drop the result outside any lock.
    pub(crate) fn revoke(&mut self, id: i64) -> impl Sized + use<> {
        self.attached_key_count -= self.key_count(id);
        self.remaining_ttls.remove(&id);
        self.leases.remove(&id)
    }

    /// Detaches and attaches keys according to `moves`, in order.
    pub(crate) fn apply_moves(&mut self, moves: &[LeaseMove]) {
        for LeaseMove { record, from, to } in moves {
            self.move_key(record.key(), *from, *to);
        }
    }

    /// Detaches a key from lease `from` and attaches it to lease `to`, as far as they exist.
    pub(crate) fn move_key(&mut self, key: &[u8], from: i64, to: i64) {
        if let Some(lease) = self.leases.get_mut(&from) {
            let old_len = lease.keys.len();
            lease.keys.remove(key);
            self.attached_key_count -= old_len - lease.keys.len();
        }
        self.attach(to, key);
    }

    /// Returns true after [`Leases::detach_all`], which ends the invariant.
    pub(crate) fn are_keys_detached(&self) -> bool {
        self.are_keys_detached
    }

    /// Detaches every key. Drop the result outside any lock.
    #[must_use]
    pub(crate) fn detach_all(&mut self) -> impl Sized + use<> {
        self.attached_key_count = 0;
        self.are_keys_detached = true;
        self.leases.values_mut().map(|lease| std::mem::replace(&mut lease.keys, KeySet::EMPTY)).collect::<Vec<_>>()
    }

    /// Attaches a key, if the lease exists.
    pub(crate) fn attach(&mut self, id: i64, key: &[u8]) {
        if let Some(lease) = self.leases.get_mut(&id) {
            let old_len = lease.keys.len();
            lease.keys.insert(key);
            self.attached_key_count += lease.keys.len() - old_len;
        }
    }

    /// Iterates over a lease's keys in order. Yields nothing if the lease does not exist.
    pub fn keys(&self, id: i64) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.leases.get(&id).into_iter().flat_map(|lease| lease.keys.iter_from(&[]))
    }

    /// Returns a lease's first key at or after `from`.
    pub(crate) fn seek_key(&self, id: i64, from: &[u8]) -> Option<&[u8]> {
        self.leases.get(&id)?.keys.iter_from(from).next()
    }

    /// Returns the number of keys attached to a lease.
    pub(crate) fn key_count(&self, id: i64) -> usize {
        self.leases.get(&id).map_or(0, |lease| lease.keys.len())
    }

    /// Returns a lease with a copy of its keys.
    pub(crate) fn info(&self, id: i64) -> Option<LeaseInfo> {
        let lease = self.leases.get(&id)?;
        let keys = lease.keys.iter_from(&[]).map(Bytes::copy_from_slice).collect();
        Some(LeaseInfo { id, ttl: lease.ttl, remaining_ttl: self.remaining_ttl(id), keys })
    }

    fn remaining_ttl(&self, id: i64) -> i64 {
        self.remaining_ttls.get(&id).copied().unwrap_or(0)
    }

    /// Returns up to `max` `(id, ttl)` pairs in ID order, starting at ID `from`.
    pub(crate) fn page(&self, from: i64, max: usize) -> Vec<(i64, i64)> {
        self.leases.range(from..).take(max).map(|(&id, lease)| (id, lease.ttl)).collect()
    }

    /// Returns all leases in ID order, without their keys.
    pub(crate) fn meta(&self) -> Vec<LeaseMeta> {
        debug_assert_eq!(
            self.attached_key_count,
            self.leases.values().map(|lease| lease.keys.len()).sum::<usize>(),
            "every attached key is counted"
        );
        let metas = self.leases.iter().map(|(&id, lease)| LeaseMeta {
            id,
            ttl: lease.ttl,
            remaining_ttl: self.remaining_ttl(id),
        });
        metas.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_set_matches_btree_set() {
        const KEYS: [&[u8]; 3] = [b"a", b"b", b"c"];
        const STEPS: u32 = 5;
        // Try every sequence of `STEPS` inserts and removals.
        for sequence in 0..6_usize.pow(STEPS) {
            let (mut keys, mut set) = (KeySet::EMPTY, BTreeSet::new());
            for step in (0..STEPS).map(|step| sequence / 6_usize.pow(step) % 6) {
                let key = KEYS[step % 3];
                if step < 3 {
                    keys.insert(key);
                    set.insert(key);
                } else {
                    keys.remove(key);
                    set.remove(key);
                }
                assert_eq!(keys.len(), set.len());
                for from in KEYS {
                    assert!(keys.iter_from(from).eq(set.iter().copied().filter(|key| *key >= from)), "{keys:?}");
                }
            }
        }
        assert_eq!(size_of::<KeySet>(), size_of::<Box<[u8]>>());
    }

    #[test]
    fn revoke_removes_the_remaining_ttl() {
        let metas = [LeaseMeta { id: 1, ttl: 60, remaining_ttl: 7 }, LeaseMeta { id: 2, ttl: 60, remaining_ttl: 0 }];
        let mut leases = Leases::new(&metas);
        assert_eq!(leases.meta(), metas);
        assert_eq!(leases.info(1).unwrap().remaining_ttl, 7);
        leases.revoke(1);
        assert!(leases.remaining_ttls.is_empty());
    }
}

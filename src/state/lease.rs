//! Leases and what is attached to them. No clocks: `lessor` knows how long a lease still lives.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use super::meta::LeaseMeta;
use super::mvcc::image_codec::{ImageReader, ImageWriter};
use crate::proto::Record;

/// The longest lease, in seconds, as etcd's. The state holds none that is longer, whoever granted it: what a peer, the log,
/// a checkpoint or a snapshot says is cut to it, for the clocks' arithmetic must not run over.
pub const TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// A lease as the state knows it; how long it still lives is the lessor's to say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// The lease.
    pub id: i64,
    /// Granted, in seconds.
    pub ttl: i64,
    /// Seconds at the last checkpoint of the lease; 0 = never checkpointed.
    pub remaining_ttl: i64,
    /// Attached keys, sorted.
    pub keys: Vec<Bytes>,
}

/// What a lease, and a key attached to one, take in memory, with its clock and with keys as long as Kubernetes' are.
const LEASE_BYTES: usize = 128;
const KEY_BYTES: usize = 96;

/// All leases. Invariant: a key is attached to a lease if and only if its newest record is live and names a lease that
/// exists.
#[derive(Debug, Default)]
pub struct Leases {
    leases: BTreeMap<i64, Lease>,
    /// [`LeaseInfo::remaining_ttl`] where that is not 0, as it is only in what etcd has left.
    remaining_ttls: BTreeMap<i64, i64>,
    /// The keys of all leases; to count them when somebody asks would hold up whoever changes one.
    attached_key_count: usize,
}

#[derive(Debug)]
struct Lease {
    ttl: i64,
    keys: KeySet,
}

/// The keys of a lease. Most have one or none, and a set has room for eleven.
#[derive(Debug)]
enum KeySet {
    One(Box<[u8]>),
    /// Any number; `None` is none.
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

    /// Those from a key on, sorted.
    fn iter_from<'a>(&'a self, from: &[u8]) -> impl Iterator<Item = &'a [u8]> + use<'a> {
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

/// A key that changed its lease.
#[derive(Debug)]
pub struct LeaseMove {
    /// Holds the key.
    pub record: Record,
    /// The lease it had; 0 = none.
    pub from: i64,
    /// The lease it has; 0 = none.
    pub to: i64,
}

impl Leases {
    /// Leases without keys, as [`super::Meta`] has them.
    pub fn new(leases: &[LeaseMeta]) -> Self {
        let remaining_ttls = leases.iter().filter(|lease| lease.remaining_ttl != 0);
        let remaining_ttls = remaining_ttls.map(|lease| (lease.id, lease.remaining_ttl.min(TTL_SECONDS_MAX))).collect();
        let leases =
            leases.iter().map(|lease| (lease.id, Lease { ttl: lease.ttl.min(TTL_SECONDS_MAX), keys: KeySet::EMPTY }));
        Self { leases: leases.collect(), remaining_ttls, attached_key_count: 0 }
    }

    /// Writes the keys that are attached.
    pub fn write_to(&self, output: &mut ImageWriter<'_>) {
        for lease in self.leases.values() {
            output.write_varint(lease.keys.len() as u64);
            lease.keys.iter_from(&[]).for_each(|key| output.write_bytes(key));
        }
    }

    /// The leases whose keys were written.
    pub fn read_from(metas: &[LeaseMeta], input: &mut ImageReader<'_>) -> Option<Self> {
        let mut leases = Self::new(metas);
        for lease in leases.leases.values_mut() {
            for _ in 0..input.read_count()? {
                lease.keys.insert(input.read_bytes()?);
            }
            leases.attached_key_count += lease.keys.len();
        }
        Some(leases)
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Whether there is no lease.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// About what they take in memory.
    pub fn estimated_bytes(&self) -> u64 {
        (self.leases.len() * LEASE_BYTES + self.attached_key_count() * KEY_BYTES) as u64
    }

    /// How many keys all of them have.
    pub fn attached_key_count(&self) -> usize {
        self.attached_key_count
    }

    /// Whether the lease exists.
    pub fn contains(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    /// What a lease was granted, in seconds.
    pub fn ttl(&self, id: i64) -> Option<i64> {
        self.leases.get(&id).map(|lease| lease.ttl)
    }

    /// Adds a lease without keys.
    pub fn grant(&mut self, id: i64, ttl: i64) {
        self.revoke(id);
        self.leases.insert(id, Lease { ttl, keys: KeySet::EMPTY });
    }

    /// Forgets a lease; its keys are the caller's to remove.
    pub fn revoke(&mut self, id: i64) {
        self.attached_key_count -= self.leases.remove(&id).map_or(0, |lease| lease.keys.len());
        self.remaining_ttls.remove(&id);
    }

    /// Follows what a command did to keys, in order.
    pub fn apply_moves(&mut self, moves: &[LeaseMove]) {
        for LeaseMove { record, from, to } in moves {
            if let Some(lease) = self.leases.get_mut(from) {
                let old_len = lease.keys.len();
                lease.keys.remove(record.key());
                self.attached_key_count -= old_len - lease.keys.len();
            }
            self.attach(*to, record.key());
        }
    }

    /// Attaches a key, if the lease exists.
    pub fn attach(&mut self, id: i64, key: &[u8]) {
        if let Some(lease) = self.leases.get_mut(&id) {
            let old_len = lease.keys.len();
            lease.keys.insert(key);
            self.attached_key_count += lease.keys.len() - old_len;
        }
    }

    /// The keys attached, sorted; empty when there is no such lease.
    pub fn keys(&self, id: i64) -> impl Iterator<Item = &[u8]> {
        self.leases.get(&id).into_iter().flat_map(|lease| lease.keys.iter_from(&[]))
    }

    /// The first key attached from `from` on, if there is any.
    pub fn seek_key(&self, id: i64, from: &[u8]) -> Option<&[u8]> {
        self.leases.get(&id)?.keys.iter_from(from).next()
    }

    /// How many keys are attached.
    pub fn key_count(&self, id: i64) -> usize {
        self.leases.get(&id).map_or(0, |lease| lease.keys.len())
    }

    /// A lease with its keys.
    pub fn info(&self, id: i64) -> Option<LeaseInfo> {
        let lease = self.leases.get(&id)?;
        let keys = lease.keys.iter_from(&[]).map(Bytes::copy_from_slice).collect();
        Some(LeaseInfo { id, ttl: lease.ttl, remaining_ttl: self.remaining_ttl(id), keys })
    }

    fn remaining_ttl(&self, id: i64) -> i64 {
        self.remaining_ttls.get(&id).copied().unwrap_or(0)
    }

    /// Those from an id on as (id, TTL), by id, so many at most.
    pub fn page(&self, from: i64, max: usize) -> Vec<(i64, i64)> {
        self.leases.range(from..).take(max).map(|(&id, lease)| (id, lease.ttl)).collect()
    }

    /// All of them without their keys, by id.
    pub fn meta(&self) -> Vec<LeaseMeta> {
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
        // Each way to insert and remove so often.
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

//! A revision as the key of a B-tree, in etcd's snapshots and in sled. The keys sort by revision.
//!
//! ```text
//! key := main:u64be  '_'  sub:u64be  ['t' = tombstone]   main >= 1, as in etcd's mvcc
//! ```

const TOMBSTONE: u8 = b't';

/// The revision of one change, with a tombstone flag. Encoded like etcd's revision bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RevisionKey {
    /// Main revision, at least 1.
    pub main: i64,
    /// Position within the main revision, starting at 0.
    pub sub: i64,
    /// True if the change deleted its key.
    pub tombstone: bool,
}

impl RevisionKey {
    const SEPARATOR: u8 = b'_';
    /// Encoded length without the tombstone marker.
    const PUT_BYTES: usize = 17;
    const TOMBSTONE_BYTES: usize = Self::PUT_BYTES + 1;

    /// Encodes the key. Byte order matches revision order.
    pub fn encode(&self) -> EncodedKey {
        debug_assert!(self.main >= 1 && self.sub >= 0, "revision {self:?}");
        let mut bytes = [0; Self::TOMBSTONE_BYTES];
        bytes[..8].copy_from_slice(&self.main.to_be_bytes());
        bytes[8] = Self::SEPARATOR;
        bytes[9..17].copy_from_slice(&self.sub.to_be_bytes());
        bytes[17] = TOMBSTONE;
        EncodedKey { bytes, len: if self.tombstone { Self::TOMBSTONE_BYTES } else { Self::PUT_BYTES } }
    }

    /// Decodes a key. Returns `None` if `bytes` is not a revision key.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let tombstone = match bytes.len() {
            Self::PUT_BYTES => false,
            Self::TOMBSTONE_BYTES if bytes[17] == TOMBSTONE => true,
            _ => return None,
        };
        let main = i64::from_be_bytes(bytes[..8].try_into().ok()?);
        let sub = i64::from_be_bytes(bytes[9..17].try_into().ok()?);
        (bytes[8] == Self::SEPARATOR && main >= 1 && sub >= 0).then_some(Self { main, sub, tombstone })
    }
}

/// An encoded [`RevisionKey`], stored inline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EncodedKey {
    bytes: [u8; RevisionKey::TOMBSTONE_BYTES],
    len: usize,
}

impl std::ops::Deref for EncodedKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn revision_keys_sort_in_revision_order(a in (1i64.., 0i64.., any::<bool>()), b in (1i64.., 0i64.., any::<bool>())) {
            let key = |(main, sub, tombstone)| RevisionKey { main, sub, tombstone };
            prop_assert_eq!(key(a).cmp(&key(b)), key(a).encode().cmp(&key(b).encode()));
            prop_assert_eq!(RevisionKey::decode(&key(a).encode()), Some(key(a)));
        }

        #[test]
        fn only_canonical_keys_decode(bytes in proptest::collection::vec(any::<u8>(), 0..20)) {
            if let Some(key) = RevisionKey::decode(&bytes) {
                prop_assert_eq!(&*key.encode(), &bytes[..]);
            }
        }
    }
}

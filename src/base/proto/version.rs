//! Revisions, and the metadata of one version of a key. The key index and the data files share the
//! encoding, so the data files' format version covers it.
//!
//! ```text
//! version := main  (sub << 1 | tombstone)  size  (main - create_revision)  number  lease   varints
//!            checksum:u32le
//! ```

use prost::encoding::{decode_varint, encode_varint};

use super::{Put, Record, int_len};

/// An MVCC revision, as in etcd: `main` identifies a write command, and `sub` a change within it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    /// Increases with each command that changes keys. The first such command gets 2.
    pub main: i64,
    /// The position of the change within its command, starting at 0.
    pub sub: i64,
}

impl Revision {
    /// Returns the lowest possible revision after this one.
    #[must_use]
    pub fn successor(self) -> Self {
        Self { main: self.main, sub: self.sub.saturating_add(1) }
    }
}

/// Everything about one version of a key except the key and the value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Version {
    /// The main revision that wrote it.
    pub main: i64,
    /// The sub-revision that wrote it.
    pub sub: u32,
    /// True if it marks a deletion.
    pub is_tombstone: bool,
    /// The encoded size of its record.
    pub size: u32,
    /// The revision that created the key.
    pub create_revision: i64,
    /// etcd's `version`: the number of puts since the key was created.
    pub number: i64,
    /// The ID of the key's lease, or 0 for none.
    pub lease: i64,
    /// The CRC-32C of the key and the value that etcd's `key` bucket has for it. `HashKV` combines
    /// these, and every record that is read from a file is compared with it.
    pub checksum: u32,
}

/// The length of a key in etcd's `key` bucket, without the tombstone marker.
const BUCKET_KEY_BYTES: usize = 17;

fn bucket_key_checksum(revision: Revision) -> u32 {
    let mut bucket_key = [b'_'; BUCKET_KEY_BYTES];
    bucket_key[..8].copy_from_slice(&revision.main.to_be_bytes());
    bucket_key[9..].copy_from_slice(&revision.sub.to_be_bytes());
    crc32c::crc32c(&bucket_key)
}

impl Version {
    /// Describes `record`, which was written at `revision`. The sub-revision must fit in 32 bits.
    pub fn of(revision: Revision, is_tombstone: bool, record: &Record) -> Self {
        let fields = record.fields();
        let checksum = bucket_key_checksum(revision);
        let checksum = match is_tombstone {
            // etcd stores only the key, which is the first field.
            true => crc32c::crc32c_append(crc32c::crc32c_append(checksum, b"t"), &record.as_bytes()[..fields.key.end]),
            false => crc32c::crc32c_append(checksum, record.as_bytes()),
        };
        Self {
            main: revision.main,
            sub: u32::try_from(revision.sub).expect("one command changes fewer than 2^32 keys"),
            is_tombstone,
            size: u32::try_from(record.size()).expect("a record is smaller than a WAL entry"),
            create_revision: fields.create_revision,
            number: fields.version,
            lease: fields.lease,
            checksum,
        }
    }

    /// Returns true if this version is a put, and `record` has its size and checksum.
    pub fn describes(&self, record: &[u8]) -> bool {
        !self.is_tombstone
            && record.len() == self.size as usize
            && crc32c::crc32c_append(bucket_key_checksum(self.revision()), record) == self.checksum
    }

    /// Returns the revision that wrote this version.
    #[inline]
    pub fn revision(&self) -> Revision {
        Revision { main: self.main, sub: self.sub.into() }
    }

    /// Returns the version unless it is a tombstone.
    #[inline]
    pub fn live(self) -> Option<Self> {
        (!self.is_tombstone).then_some(self)
    }

    /// Returns true for a tombstone strictly before `at_rev`. A tombstone at `at_rev` must survive
    /// compaction, because a watcher may start there.
    pub fn is_tombstone_before(&self, at_rev: i64) -> bool {
        self.is_tombstone && self.main < at_rev
    }

    /// Returns the length of the record's prefix that etcd stores: of a tombstone, only the key.
    pub fn etcd_size(&self) -> usize {
        (self.size as usize).saturating_sub(if self.is_tombstone { int_len(self.main) } else { 0 })
    }

    /// Returns the number of bytes that `checksum` covers.
    pub fn checksummed_bytes(&self) -> usize {
        BUCKET_KEY_BYTES + usize::from(self.is_tombstone) + self.etcd_size()
    }

    /// Builds the record for `key` without its value. For a tombstone, that is the whole record.
    pub fn without_value(&self, key: &[u8]) -> Record {
        let Self { main: mod_revision, create_revision, number: version, lease, .. } = *self;
        Record::put(Put { key, value: &[], create_revision, mod_revision, version, lease })
    }

    /// Returns the size of [`Version::without_value`] for a key of `key_len` bytes, which is not 0.
    pub fn size_without_value(&self, key_len: usize) -> usize {
        let numbers = [self.create_revision, self.main, self.number, self.lease];
        super::txn::len_with_header(key_len) + numbers.into_iter().map(int_len).sum::<usize>()
    }

    /// Appends the encoding to `out`.
    pub fn encode(&self, out: &mut impl bytes::BufMut) {
        encode_varint(self.main as u64, out);
        encode_varint(u64::from(self.sub) << 1 | u64::from(self.is_tombstone), out);
        encode_varint(self.size.into(), out);
        encode_varint(self.main.wrapping_sub(self.create_revision) as u64, out);
        encode_varint(self.number as u64, out);
        encode_varint(self.lease as u64, out);
        out.put_u32_le(self.checksum);
    }

    /// Takes a version from the front of `input`. Returns `None` if it is malformed.
    #[inline]
    pub fn decode(input: &mut &[u8]) -> Option<Self> {
        let (main, tagged_sub, size) = (take_varint(input)? as i64, take_varint(input)?, take_varint(input)?);
        let (age, number, lease) = (take_varint(input)? as i64, take_varint(input)? as i64, take_varint(input)? as i64);
        let checksum;
        (checksum, *input) = input.split_first_chunk()?;
        Some(Self {
            main,
            sub: u32::try_from(tagged_sub >> 1).ok()?,
            is_tombstone: tagged_sub & 1 == 1,
            size: u32::try_from(size).ok()?,
            create_revision: main.wrapping_sub(age),
            number,
            lease,
            checksum: u32::from_le_bytes(*checksum),
        })
    }
}

/// Takes a varint from the front of `input`. Returns `None` if it is malformed.
#[inline]
pub fn take_varint(input: &mut &[u8]) -> Option<u64> {
    if let [byte @ ..0x80, rest @ ..] = *input {
        *input = rest;
        return Some(*byte as u64);
    }
    decode_varint(input).ok()
}

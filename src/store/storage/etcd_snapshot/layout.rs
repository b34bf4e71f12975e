//! The subset of bbolt's file format (version 2) that etcd snapshots use. Shared by the reader and
//! the writer. All integers are little-endian.
//!
//! ```text
//! page   := id:u64 flags:u16 count:u16 overflow:u32 body     (1 + overflow) * page_bytes long
//! meta   := page(flags=4) magic:u32 version:u32 page_bytes:u32 flags:u32 root:u64 sequence:u64
//!           freelist:u64 pages:u64 transaction:u64 checksum:u64
//! leaf   := page(flags=2) { flags:u32 offset:u32 key_bytes:u32 value_bytes:u32 }*count
//!           { key value }*
//! branch := page(flags=1) { offset:u32 key_bytes:u32 page:u64 }*count  key*
//! bucket := root:u64 sequence:u64 [leaf]
//! ```
//!
//! Pages 0 and 1 are meta pages, and the one with the higher transaction ID is current. The
//! checksum is the FNV-1a hash of the preceding 56 bytes. `freelist` is all ones because etcd never
//! writes a freelist; readers rebuild it.
//!
//! Offsets are relative to the start of their element. A bucket is the value of a leaf element with
//! `flags=1`. If its `root` is 0, its only leaf follows inline.

/// Size of a page header.
pub(crate) const PAGE_HEADER_BYTES: usize = 16;
/// Size of a leaf or branch element.
pub(crate) const ELEMENT_BYTES: usize = 16;
/// Page flag: elements point to pages.
pub(crate) const BRANCH: u16 = 1;
/// Page flag: elements hold values.
pub(crate) const LEAF: u16 = 2;
/// Page flag: a meta page.
pub(crate) const META: u16 = 4;
/// Element flag: the value is a bucket.
pub(crate) const BUCKET: u32 = 1;
/// Size of a bucket's value, excluding any inline leaf.
pub(crate) const BUCKET_HEADER_BYTES: usize = 16;
/// Size of a meta page's body.
pub(crate) const META_BYTES: usize = 64;
/// Size of the SHA-256 that etcd appends to the image.
pub(crate) const HASH_BYTES: usize = 32;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;
const NO_FREELIST: u64 = u64::MAX;

/// A decoded meta page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    /// The page size.
    pub page_bytes: u32,
    /// Root page of the root bucket, which holds the other buckets.
    pub root: u64,
    /// High-water mark: the number of allocated pages.
    pub pages: u64,
    /// The transaction ID. Its meta page is page `transaction % 2`.
    pub transaction: u64,
}

impl Meta {
    /// Encodes the body of a meta page.
    pub(crate) fn encode(&self) -> [u8; META_BYTES] {
        let mut bytes = [0; META_BYTES];
        bytes[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[4..8].copy_from_slice(&VERSION.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.page_bytes.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.root.to_le_bytes());
        bytes[32..40].copy_from_slice(&NO_FREELIST.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.pages.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.transaction.to_le_bytes());
        let checksum = fnv1a(&bytes[..56]);
        bytes[56..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Decodes the body of a meta page. Returns `None` if the magic, version or checksum is wrong.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let is_valid =
            u32_at(bytes, 0)? == MAGIC && u32_at(bytes, 4)? == VERSION && u64_at(bytes, 56)? == fnv1a(bytes.get(..56)?);
        let meta = Self {
            page_bytes: u32_at(bytes, 8)?,
            root: u64_at(bytes, 16)?,
            pages: u64_at(bytes, 40)?,
            transaction: u64_at(bytes, 48)?,
        };
        is_valid.then_some(meta)
    }
}

/// Reads a little-endian `u16` at `offset`, or returns `None` if out of bounds.
pub(crate) fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

/// Reads a little-endian `u32` at `offset`, or returns `None` if out of bounds.
pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

/// Reads a little-endian `u64` at `offset`, or returns `None` if out of bounds.
pub(crate) fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

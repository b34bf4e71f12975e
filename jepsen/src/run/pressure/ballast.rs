//! The ballast: the numbered keys that fill the store. A key's number determines its value, so
//! writes can be repeated, and reads can be checked without a history.

use std::cell::Cell;
use std::ops::Range;

use bytes::Bytes;

use crate::proto::etcdserverpb as pb;
use crate::rng::Rng;
use crate::run::load::BALLAST_PREFIX;

/// The lease of a leased shape's keys.
pub const LEASE: i64 = 0x0ba1_1a57;
const VALUE_BYTES_MIN: u64 = 16;
/// Size of the random bytes from which values are cut.
const POOL_BYTES: u64 = 8 << 20;
/// Approximate size of a version's metadata in the data files.
const METADATA_BYTES: u64 = 48;

/// The sizes and properties of the keys.
#[derive(Clone, Copy)]
pub struct Shape {
    pub key_bytes: usize,
    /// A power of two. Value sizes are spread evenly over the powers of two below it.
    pub value_bytes_max: u64,
    /// The number of times that a fill writes each key.
    pub versions: u32,
    pub is_leased: bool,
}

/// The keys that the store must hold.
pub struct Ballast {
    shape: Shape,
    seed: u64,
    pool: Bytes,
    /// Keys `0..count` exist.
    pub count: Cell<u64>,
    /// The sum of their [`stored_bytes`].
    pub bytes: Cell<u64>,
}

impl Ballast {
    pub fn new(shape: Shape, seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let mut pool = Vec::new();
        while (pool.len() as u64) < POOL_BYTES {
            pool.extend_from_slice(&rng.bits().to_le_bytes());
        }
        Self { shape, seed, pool: pool.into(), count: Cell::new(0), bytes: Cell::new(0) }
    }

    pub fn key(&self, number: u64) -> Bytes {
        let mut key = vec![b'x'; self.shape.key_bytes];
        let name = format!("{BALLAST_PREFIX}keys/{number:010}");
        key[..name.len()].copy_from_slice(name.as_bytes());
        key.into()
    }

    /// Returns incompressible bytes.
    pub fn random_value(&self, rng: &mut Rng, bytes: u64) -> Bytes {
        let start = rng.below(POOL_BYTES - bytes);
        self.pool.slice(start as usize..(start + bytes) as usize)
    }

    pub fn put(&self, number: u64) -> pb::PutRequest {
        let mut rng = Rng::new(self.seed.rotate_left(32) ^ number);
        let bytes_min = VALUE_BYTES_MIN << rng.below((self.shape.value_bytes_max / VALUE_BYTES_MIN).ilog2().into());
        let bytes = rng.between(bytes_min, 2 * bytes_min);
        let lease = if self.shape.is_leased { LEASE } else { 0 };
        pb::PutRequest { key: self.key(number), value: self.random_value(&mut rng, bytes), lease, ..Default::default() }
    }

    pub fn range(&self, numbers: Range<u64>) -> pb::RangeRequest {
        pb::RangeRequest { key: self.key(numbers.start), range_end: self.key(numbers.end), ..Default::default() }
    }

    /// Returns a request for every numbered key, including any that should not exist.
    pub fn all(&self) -> pb::RangeRequest {
        self.range(0..u32::MAX.into())
    }
}

/// Returns a put of a key that is neither numbered nor visible to the general workloads.
pub fn side_put(name: &str, value: Bytes) -> pb::PutRequest {
    pb::PutRequest { key: format!("{BALLAST_PREFIX}side/{name}").into(), value, ..Default::default() }
}

/// Estimates the size of a put in the data files, which hold each key twice.
pub fn stored_bytes(put: &pb::PutRequest) -> u64 {
    (2 * put.key.len() + put.value.len()) as u64 + METADATA_BYTES
}

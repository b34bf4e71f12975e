//! Deterministic random numbers for keys, values and schedules.

/// A small, fast PRNG (splitmix64), good enough for choosing keys.
pub struct Random(u64);

impl Random {
    /// Creates a deterministic generator from `seed`.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next random number.
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `0..end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    /// Returns an exponentially distributed number with a mean of 1.
    pub fn exponential(&mut self) -> f64 {
        -(self.next().max(1) as f64 / u64::MAX as f64).ln()
    }

    /// Overwrites `value` with random bytes.
    pub fn fill(&mut self, value: &mut [u8]) {
        for bytes in value.chunks_mut(size_of::<u64>()) {
            let len = bytes.len();
            bytes.copy_from_slice(&self.next().to_le_bytes()[..len]);
        }
    }
}

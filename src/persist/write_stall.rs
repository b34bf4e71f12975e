//! Write stalls: the backpressure that keeps unflushed history within its share of the memory.

/// Writes stall when unflushed history exceeds 1/N of the otherwise unused memory. The fraction is
/// small because history can reach twice the limit, and a running snapshot pins all that existed
/// when it started. Fragmentation pins it too, because index leaves are allocated between the
/// records.
const HISTORY_DIVISOR: u64 = 32;
/// Lower bound of the write stall threshold: more than one flush writes.
pub const HISTORY_BYTES_MIN: usize = 24 << 20;

/// Returns the size of unflushed history above which writes stall. This is `max_bytes`, or less if
/// the index, connections and responses leave little memory.
///
/// `heap_bytes` is the current size of that history, and `spare_bytes` is the memory still
/// available to the process.
pub fn write_stall_bytes(max_bytes: usize, heap_bytes: usize, spare_bytes: u64) -> usize {
    let budget = spare_bytes.saturating_add(heap_bytes as u64) / HISTORY_DIVISOR;
    usize::try_from(budget).unwrap_or(usize::MAX).max(HISTORY_BYTES_MIN).min(max_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With a fixed limit, unflushed history could exhaust memory long before the index does.
    #[test]
    fn write_stall_threshold_shrinks_with_available_memory() {
        let megabytes = |spare: u64, heap: usize| write_stall_bytes(200 << 20, heap << 20, spare << 20) >> 20;
        assert_eq!([9000, 1600, 800, 100, 0].map(|spare| megabytes(spare, 0)), [200, 50, 25, 24, 24]);
        assert_eq!(megabytes(1500, 100), 50, "history does not count against its own limit");
    }
}

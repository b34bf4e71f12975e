//! Write stalls: the backpressure that keeps unflushed history within its share of the memory.

use kelson_base::memory_budget;

/// Writes stall when unflushed history exceeds 1/N of the otherwise unused memory. The fraction is
/// small because history can reach twice the limit, and a running snapshot pins all that existed
/// when it started. Fragmentation pins it too, because index leaves are allocated between the
/// records.
const HISTORY_DIVISOR: u64 = 32;
/// Lower bound of the write stall threshold, unless memory is short: more than one flush writes.
pub(crate) const HISTORY_BYTES_MIN: usize = 24 << 20;

/// Returns the size of unflushed history above which writes stall. This is `max_bytes`, or less if
/// the index, connections and responses leave little memory.
///
/// `heap_bytes` is the current size of that history, and `spare_bytes` is the memory still
/// available to the process.
pub fn write_stall_bytes(max_bytes: usize, heap_bytes: usize, spare_bytes: u64) -> usize {
    let budget = spare_bytes.saturating_add(heap_bytes as u64) / HISTORY_DIVISOR;
    let bytes = usize::try_from(budget).unwrap_or(usize::MAX).max(HISTORY_BYTES_MIN).min(max_bytes);
    bytes.min(history_bytes_max(heap_bytes, spare_bytes) / 4 * 3)
}

/// Returns the size of unflushed history that fits in memory: half of what everything else leaves,
/// because flushing it needs memory too. It is always more than the size at which a flush is due.
pub fn history_bytes_max(heap_bytes: usize, spare_bytes: u64) -> usize {
    let bytes = usize::try_from(spare_bytes.saturating_add(heap_bytes as u64) / 2).unwrap_or(usize::MAX);
    bytes.max(memory_budget::FLUSH.bytes() / 2 * 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With a fixed limit, unflushed history could exhaust memory long before the index does.
    #[test]
    fn write_stall_threshold_shrinks_with_available_memory() {
        let megabytes = |spare: u64, heap: usize| write_stall_bytes(200 << 20, heap << 20, spare << 20) >> 20;
        assert_eq!([9000, 1600, 800, 100, 0].map(|spare| megabytes(spare, 0)), [200, 50, 25, 24, 18]);
        assert_eq!(megabytes(1500, 100), 50, "history does not count against its own limit");
    }
}

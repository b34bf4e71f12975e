//! Where the records of the state lie that are not on the heap: on the member's [`Shelf`], if it has a disk.

use std::sync::Arc;

use crate::paging;
use crate::state::{Keep, Packing, Volume};
use crate::storage::shelf::Shelf;

/// The newest history stays on the heap, where it is read most: so much of it, …
const HEAP_BYTES_MAX: usize = if cfg!(any(test, feature = "simulation")) { 1 << 10 } else { 8 << 20 };
/// … or this part of the memory for records.
const HEAP_ONE_IN: usize = 16;
/// What is older is put away in pieces of this size, …
const VOLUME_BYTES_MAX: usize = if cfg!(any(test, feature = "simulation")) { 1 << 10 } else { 4 << 20 };
/// … or of this part of that memory, …
const VOLUME_ONE_IN: usize = 8;
/// … but of no less than this.
const VOLUME_BYTES_MIN: usize = if cfg!(any(test, feature = "simulation")) { 1 << 10 } else { 4 << 10 };
/// Less than this stays in memory: a file is worth its while only for much.
const SHELF_BYTES_MIN: usize = if cfg!(any(test, feature = "simulation")) { 1 << 9 } else { 1 << 20 };

/// What a member at rest takes for a key, as measured with five million small ones, …
const KEY_BYTES: u64 = 50;
/// … the part of the memory that keys leave which history may take before writes wait, …
const HISTORY_ONE_IN: u64 = 8;
/// … and what it may take however little that is: twice what stays on the heap and is put away at a time.
const HISTORY_BYTES_MIN: usize = 24 << 20;

/// How much history the heap may have before writes wait: `most`, unless `keys` leave less room. They are counted only where `heap_bytes`,
/// which it has, are many.
pub fn history_bytes(most: usize, heap_bytes: usize, keys: impl FnOnce() -> u64) -> usize {
    if heap_bytes < HISTORY_BYTES_MIN { most } else { most.min(history_room(paging::memory_bytes(), keys())) }
}

fn history_room(memory_bytes: u64, keys: u64) -> usize {
    let room = memory_bytes.saturating_sub(keys * KEY_BYTES) / HISTORY_ONE_IN;
    usize::try_from(room).unwrap_or(usize::MAX).max(HISTORY_BYTES_MIN)
}

/// How much of the newest history stays on the heap.
pub fn heap_bytes() -> usize {
    (paging::hot_bytes() / HEAP_ONE_IN).min(HEAP_BYTES_MAX)
}

/// How much is put away at a time.
pub fn volume_bytes() -> usize {
    (paging::hot_bytes() / VOLUME_ONE_IN).clamp(VOLUME_BYTES_MIN, VOLUME_BYTES_MAX)
}

/// For a state that is rebuilt: what is much goes to the shelf. Where that fails it stays in memory.
pub fn keep_on(shelf: Option<Arc<Shelf>>) -> Keep {
    Box::new(move |packing| match &shelf {
        Some(shelf) if packing.as_bytes().len() >= SHELF_BYTES_MIN.min(volume_bytes()) => {
            put(shelf, packing).unwrap_or_else(Packing::in_memory)
        }
        _ => packing.in_memory(),
    })
}

/// Puts a volume on the shelf, or gives it back when there is no room for it.
///
/// # Errors
/// The volume, when the disk refused it.
pub fn put(shelf: &Shelf, packing: Packing) -> Result<Volume, Packing> {
    match shelf.put(packing.as_bytes()) {
        Ok(bytes) => Ok(packing.at(bytes)),
        Err(error) => {
            tracing::warn!(%error, "records stay in memory, for their file cannot be written");
            Err(packing)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fast writers had 600 MB waiting whatever the index took, and were refused for want of memory long before that was full.
    #[test]
    fn history_has_less_room_as_keys_take_more() {
        let megabytes = [0, 10, 30, 50].map(|millions| history_room(2_000_000_000, millions * 1_000_000) / 1_000_000);
        assert_eq!(megabytes, [250, 187, 62, 25]);
    }
}

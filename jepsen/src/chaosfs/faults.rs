//! Fault settings for a [`Disk`](super::disk::Disk), which consults them before each operation.
//! Power cuts are triggered separately.

use std::time::Duration;

/// The active disk faults. The default has none.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// Allocations beyond this total fail with `ENOSPC`.
    pub capacity_bytes: Option<u64>,
    /// The nth sync from now fails once with `EIO` (1 = the next); its pages are marked clean and are lost.
    pub fail_sync_in: Option<u64>,
    /// Every sync fails with `EIO`.
    pub fail_all_syncs: bool,
    /// The nth write from now fails once with `EIO` (1 = the next).
    pub fail_write_in: Option<u64>,
    /// The nth read from now fails once with `EIO` (1 = the next). Page cache hits do not count.
    pub fail_read_in: Option<u64>,
    /// Syncs report success without persisting anything.
    pub lying_sync: bool,
    /// All modifications fail with `EROFS`.
    pub read_only: bool,
    /// If true, a power cut tears pages only at sector boundaries. Otherwise it can also fill a
    /// dirty page with garbage, which etcd does not tolerate.
    pub small_sectors: bool,
    /// Delay before a sync or synchronous write takes effect.
    pub slow_sync: Option<Duration>,
    /// Delay added to reads that miss the page cache.
    pub slow_read: Option<Duration>,
}

impl Faults {
    /// Clears all faults. Keeps `small_sectors`, which is a property of the device.
    pub fn end(&mut self) {
        *self = Self { small_sectors: self.small_sectors, ..Self::default() };
    }

    pub(super) fn sync_fails(&mut self) -> bool {
        count_down(&mut self.fail_sync_in) || self.fail_all_syncs
    }

    pub(super) fn write_fails(&mut self) -> bool {
        count_down(&mut self.fail_write_in)
    }

    pub(super) fn read_fails(&mut self) -> bool {
        count_down(&mut self.fail_read_in)
    }
}

/// Counts down one event. Returns true, once, when the countdown expires.
fn count_down(left: &mut Option<u64>) -> bool {
    match left {
        Some(0 | 1) => {
            *left = None;
            true
        }
        Some(more) => {
            *more -= 1;
            false
        }
        None => false,
    }
}

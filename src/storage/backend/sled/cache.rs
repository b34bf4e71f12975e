//! Limits sled's memory use by reopening it, because sled releases its cache only on close.

use std::mem;

use super::open::open_db;
use super::{SledBackend, catch_panic};
use crate::base::tunable::Tunable;
use crate::base::{memory_budget, os};
use crate::storage::backend::{Backend, Error, MAIN_ZERO};

/// Limit on sled's cache during a scan.
pub(super) const SCAN_CACHE_BYTES_MAX: Tunable<u64> = Tunable::new(16 << 20, 64 << 10);
const SCAN_CACHE_BYTES_MIN: u64 = 2 << 20;
/// The key index takes at least this much memory for a typical entry block.
const LOADED_ENTRY_BYTES: u64 = 512;
/// Reopening sled takes time proportional to its leaf count. Above this many entries, the cache
/// limit scales with the entry count, which keeps the amortized cost per byte constant.
pub(super) const SMALL_ENTRIES_MAX: Tunable<u64> = Tunable::new(1 << 19, 1 << 10);
/// The scaled cache limit is capped at free memory divided by this value, because small entries
/// occupy several times their size.
const FREE_MEMORY_DIVISOR: u64 = 8;

impl SledBackend {
    /// Reopens sled if it has cached more than `bytes`, because sled releases memory only on close.
    /// The limit is scaled up for large databases. Returns true if sled was reopened.
    ///
    /// Takes hundreds of milliseconds, so it must not run on the request path.
    ///
    /// # Errors
    /// After an error, open the backend again with [`SledBackend::open_or_quarantine`].
    pub fn reopen_if_over(&mut self, bytes: u64) -> Result<bool, Error> {
        // Opening needs disk space. While the disk is full, let the cache grow.
        let cached = self.cached_bytes.get();
        if cached <= bytes
            || cached <= scaled_cache_limit(bytes, self.checksum.entries)
            || self.check_free_space(0).is_err()
        {
            return Ok(false);
        }
        // Flush explicitly, because the flush on drop cannot report errors.
        self.flush()?;
        self.reopen(Some(&self.checksum.encode()))?;
        Ok(true)
    }

    /// Closes and reopens sled, which must have been flushed, and checks that it still holds
    /// `checksum`.
    pub(super) fn reopen(&self, checksum: Option<&[u8]>) -> Result<(), Error> {
        let db = self.db.take();
        let reopened = catch_panic("reopen", || {
            drop(db);
            open_db(&self.sled_dir(), self.config.cache_bytes)
        });
        let db = reopened.inspect_err(|_| self.poisoned.set(true))?;
        let actual = catch_panic("read", || self.get_raw(&db, &MAIN_ZERO)).inspect_err(|_| self.poisoned.set(true))?;
        if actual.as_deref() != checksum {
            self.poisoned.set(true);
            mem::forget(db);
            return Err(self.corrupt("the content checksum changed while the backend was reopened".to_owned()));
        }
        self.db.replace(Some(db));
        self.reopen_count.update(|count| count + 1);
        tracing::debug!(
            reopen_count = self.reopen_count.get(),
            cached_bytes = self.cached_bytes.get(),
            "reopened the backend to release memory"
        );
        self.cached_bytes.set(0);
        Ok(())
    }

    pub(super) fn charge_cache(&self, bytes: u64) {
        self.cached_bytes.set(self.cached_bytes.get() + bytes);
    }
}

/// Returns the bytes that a scan may read before it reopens sled, after `visited` of `entries`. The
/// limit shrinks toward the end, so that a start lends sled only memory that its keys have yet to take.
pub(super) fn scan_cache_bytes_max(entries: u64, visited: u64) -> u64 {
    let budget = memory_budget::INDEX_BACKEND.bytes().min(memory_budget::cache_bytes_max());
    let bytes_max = scaled_cache_limit(SCAN_CACHE_BYTES_MAX.get().min(budget as u64), entries);
    entries.saturating_sub(visited).saturating_mul(LOADED_ENTRY_BYTES).max(SCAN_CACHE_BYTES_MIN).min(bytes_max)
}

/// Scales the cache limit `bytes` of a small database to a database with `entries` entries.
pub(super) fn scaled_cache_limit(bytes: u64, entries: u64) -> u64 {
    if entries <= SMALL_ENTRIES_MAX.get() {
        return bytes;
    }
    let (limit, used) =
        (memory_budget::limit_bytes(), os::memory::ResidentSet::current().map_or(0, |resident| resident.anon_bytes));
    let spare = (limit - memory_budget::RESERVE.for_limit(limit)).saturating_sub(used);
    let cap = memory_budget::LARGE_INDEX_BACKEND.for_limit(limit).min(spare / FREE_MEMORY_DIVISOR);
    (bytes.saturating_mul(entries) / SMALL_ENTRIES_MAX.get()).min(cap).max(bytes)
}

//! Frees the key index before a snapshot replaces it, because two may not fit in memory. Called by
//! the applier.
//!
//! Until the replacement, every reader of keys waits. Revisions, members, alarms and users stay
//! readable. Callers on a runtime thread check [`Store::is_unloaded`] first, so as not to block it.

use std::mem::take;

use kelson_base::{member_scope, memory_budget};
use parking_lot::{MutexGuard, RwLockReadGuard};

use super::{Store, StoreData};
use crate::state::Eviction;
use crate::state::lease::Leases;

/// Makes readers wait. If it is dropped before [`Store::replace`], the keys are lost and reading
/// them is [fatal](member_scope::fatal).
#[must_use]
pub struct Unloaded<'a> {
    _reload: MutexGuard<'a, ()>,
}

impl Store {
    /// Returns true if the state is so small that it can stay in the memory reserve while its
    /// replacement is loaded.
    pub(crate) fn fits_beside_replacement(&self) -> bool {
        let usage = self.memory_usage();
        usage.index_bytes + usage.lease_bytes <= memory_budget::RESERVE.bytes() as u64 / 4
    }

    /// Frees the keys. The caller must apply no command before it has replaced the state. Blocks.
    pub fn unload(&self) -> Unloaded<'_> {
        let reload = self.reload.lock();
        let writer = self.writer.lock();
        let mut data = self.data.write();
        data.is_unloaded = true;
        let index = take(&mut data.index);
        data.unloaded_space = index.total_space();
        drop(data);
        let lease_keys = self.leases.write().detach_all();
        drop(writer);
        drop((index, lease_keys, self.evict_held_views(Eviction::All)));
        Unloaded { _reload: reload }
    }

    /// Returns true if a read of keys would wait.
    pub fn is_unloaded(&self) -> bool {
        self.data.read().is_unloaded
    }

    /// Locks the leases once they have their keys.
    pub(in crate::state) fn loaded_leases(&self) -> RwLockReadGuard<'_, Leases> {
        loop {
            drop(self.loaded_data());
            let leases = self.leases.read();
            if !leases.are_keys_detached() {
                return leases;
            }
        }
    }

    /// Locks the data once it has its keys.
    pub(in crate::state) fn loaded_data(&self) -> RwLockReadGuard<'_, StoreData> {
        let data = self.data.read();
        if !data.is_unloaded {
            return data;
        }
        drop(data);
        let _reload = self.reload.lock();
        let data = self.data.read();
        if data.is_unloaded {
            member_scope::fatal("cannot load an installed snapshot");
        }
        data
    }
}

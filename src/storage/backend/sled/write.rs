//! Translates a batch into changes to sled entries, and applies them with the new checksum.

use std::collections::BTreeMap;

use super::sync::io_error;
use super::{Db, SledBackend};
use crate::storage::backend::{Error, MAIN_ZERO};

/// sled's memory overhead per entry: a leaf slot and two reference counts, with padding.
pub(super) const ENTRY_OVERHEAD_BYTES: u64 = 48;

/// A batch translated into changes to sled entries, by key.
pub(super) type Plan = BTreeMap<Vec<u8>, Change>;

/// The value of one sled entry before and after a batch.
pub(super) struct Change {
    pub(super) old: Option<sled::InlineArray>,
    pub(super) new: Option<Vec<u8>>,
}

impl SledBackend {
    /// Encodes `changes` and looks up the entries that they replace.
    pub(super) fn plan(&self, db: &Db, changes: &[(&[u8], Option<&[u8]>)]) -> Result<Plan, Error> {
        let mut plan = Plan::new();
        for &(key, value) in changes {
            let old = if *key > *self.max_key { None } else { self.get_raw(db, key)? };
            plan.insert(key.to_vec(), Change { old, new: value.map(|value| self.encode_entry(key, value)) });
        }
        Ok(plan)
    }

    /// Atomically writes `plan` and the updated checksum.
    pub(super) fn apply(&mut self, plan: Plan) -> Result<(), Error> {
        let mut checksum = self.checksum;
        let mut bytes = 0;
        let mut batch = sled::Batch::default();
        for (key, change) in &plan {
            if let Some(old) = &change.old {
                checksum.remove(key, old);
            }
            match &change.new {
                Some(new) => {
                    checksum.add(key, new);
                    bytes += (key.len() + new.len()) as u64;
                    batch.insert(&key[..], &new[..]);
                }
                None if change.old.is_some() => batch.remove(&key[..]),
                None => {}
            }
        }
        checksum.batches += 1;
        batch.insert(&MAIN_ZERO[..], &checksum.encode()[..]);
        self.dirty.set(true);
        self.with_db("write", |db| db.apply_batch(batch).map_err(io_error("write", &self.config.dir)))?;
        self.checksum = checksum;
        self.charge_cache(bytes + ENTRY_OVERHEAD_BYTES * plan.len() as u64);
        self.unflushed_bytes.set(self.unflushed_bytes.get() + bytes);
        let last_put = plan.into_iter().rev().find(|(_, change)| change.new.is_some());
        if let Some((key, _)) = last_put.filter(|(key, _)| *key > self.max_key) {
            self.max_key = key;
        }
        Ok(())
    }

    /// Flushes pending batches without updating the manifest.
    pub(super) fn flush_sled(&self) -> Result<(), Error> {
        if self.dirty.get() {
            self.check_free_space(0)?;
        }
        self.with_db("flush", |db| match self.dirty.get() {
            true => db.flush().map(drop).map_err(io_error("flush", &self.config.dir)),
            false => Ok(()),
        })?;
        self.dirty.set(false);
        self.unflushed_bytes.set(0);
        Ok(())
    }
}

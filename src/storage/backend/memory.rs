//! In-memory [`Backend`] for tests and for builds without the `full` feature. It tracks unflushed
//! writes so that [`MemoryBackend::crash`] can simulate a power failure.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use super::{Backend, Error, Visitor, WriteBatch, assert_key};

/// A [`Backend`] stored in a `BTreeMap`.
#[derive(Clone, Debug, Default)]
pub struct MemoryBackend {
    entries: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Undo log: the last flushed value of each key that has changed since.
    unsynced: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl MemoryBackend {
    /// Discards every batch written since the last flush.
    pub fn crash(&mut self) {
        for (key, old) in std::mem::take(&mut self.unsynced) {
            set(&mut self.entries, &key, old);
        }
    }
}

impl Backend for MemoryBackend {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.entries.get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> Result<(), Error> {
        if from >= to {
            return Ok(());
        }
        for (key, value) in self.entries.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to))) {
            if let ControlFlow::Break(()) = visit(key, value)? {
                break;
            }
        }
        Ok(())
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), Error> {
        for (key, value) in batch.changes() {
            assert_key(key);
            let old = set(&mut self.entries, key, value.map(<[u8]>::to_vec));
            self.unsynced.entry(key.to_vec()).or_insert(old);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Error> {
        self.unsynced.clear();
        Ok(())
    }

    fn size_on_disk(&self) -> Result<u64, Error> {
        Ok(0)
    }
}

fn set(entries: &mut BTreeMap<Vec<u8>, Vec<u8>>, key: &[u8], value: Option<Vec<u8>>) -> Option<Vec<u8>> {
    match value {
        Some(value) => entries.insert(key.to_vec(), value),
        None => entries.remove(key),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_discards_only_unflushed_batches() {
        let mut backend = MemoryBackend::default();
        let mut batch = WriteBatch::default();
        batch.put(b"kept", b"1");
        batch.put(b"changed", b"1");
        backend.write(&batch).unwrap();
        backend.flush().unwrap();
        batch.clear();
        batch.delete(b"kept");
        batch.put(b"changed", b"2");
        batch.put(b"new", b"2");
        backend.write(&batch).unwrap();
        batch.clear();
        batch.put(b"changed", b"3");
        backend.write(&batch).unwrap();
        backend.crash();
        assert_eq!(backend.get(b"kept").unwrap().as_deref(), Some(&b"1"[..]));
        assert_eq!(backend.get(b"changed").unwrap().as_deref(), Some(&b"1"[..]));
        assert_eq!(backend.get(b"new").unwrap(), None);
    }
}

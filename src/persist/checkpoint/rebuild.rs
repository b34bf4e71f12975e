//! Rebuilds the backend by reconciling its contents, whatever they are, with a view of the store.
//! Runs as part of a checkpoint commit, one key range at a time to bound memory.

use std::ops::ControlFlow;

use super::{APPLIED_STATE_KEY, CHUNK_BYTES, META_KEY, memory_budget_bytes, record_group};
use crate::base::memory_budget;
use crate::base::tunable::Tunable;
use crate::state::{RecordAccess, VersionedRecord, View};
use crate::storage::backend::{self, Backend, PageKey, WriteBatch};

/// Maximum number of records compared at a time. The checkpoint's memory budget limits their size.
const CHUNK_RECORDS_MAX: Tunable<usize> = Tunable::new(1 << 16, 8);
/// Maximum number of stale keys deleted per batch.
const STALE_KEYS_MAX: usize = 1 << 16;

/// Makes the backend hold exactly the records of `view`, and leaves it without an applied index.
///
/// Matching entries are not rewritten; after a snapshot install, most entries match. The caller
/// must write whatever remains in `batch`. `on_progress` receives the size of each finished chunk.
pub(super) fn rebuild(
    backend: &mut dyn Backend,
    batch: &mut WriteBatch,
    view: &View,
    on_progress: &mut dyn FnMut(usize),
) -> Result<(), backend::Error> {
    batch.delete(&backend::meta_key(APPLIED_STATE_KEY));
    batch.delete(&backend::meta_key(META_KEY));
    backend.write(batch)?;
    batch.clear();
    let mut records = view.iter_by_revision(RecordAccess::Bytes).peekable();
    let mut from = backend::REVISIONS_START.to_vec();
    loop {
        let (mut chunk, mut bytes) = (Vec::<VersionedRecord<'_>>::new(), 0);
        // Never split a record group across chunks.
        while let Some(record) = records.next_if(|(revision, ..)| {
            chunk.len() < CHUNK_RECORDS_MAX.get() && bytes < memory_budget::CHECKPOINT.bytes()
                || chunk
                    .last()
                    .is_some_and(|(last, ..)| PageKey::containing(last.main) == PageKey::containing(revision.main))
        }) {
            bytes += record.2.size();
            chunk.push(record);
        }
        let Some((next, ..)) = records.peek() else {
            return rebuild_range(backend, batch, &chunk, from, backend::REVISIONS_END);
        };
        let to = PageKey::containing(next.main).lower_bound();
        rebuild_range(backend, batch, &chunk, std::mem::replace(&mut from, to.to_vec()), &to)?;
        backend.trim_cache(memory_budget_bytes())?;
        on_progress(bytes);
    }
}

/// Makes the key range `from..to` of the backend hold exactly `records`.
fn rebuild_range(
    backend: &mut dyn Backend,
    batch: &mut WriteBatch,
    records: &[VersionedRecord<'_>],
    mut from: Vec<u8>,
    to: &[u8],
) -> Result<(), backend::Error> {
    let entries = record_group::entries(records);
    let mut is_current = vec![false; entries.len()];
    let mut expected = Vec::new();
    loop {
        let mut last = None;
        backend.scan(&from, to, &mut |key, value| {
            match entries.binary_search_by(|entry| entry.key().cmp(key)) {
                // An entry with a different value is overwritten below.
                Ok(index) => {
                    expected.clear();
                    entries[index].encode_value(records, &mut expected);
                    is_current[index] = expected == value;
                }
                Err(_) => batch.delete(key),
            }
            if batch.len() < STALE_KEYS_MAX {
                return Ok(ControlFlow::Continue(()));
            }
            last = Some(key.to_vec());
            Ok(ControlFlow::Break(()))
        })?;
        if !batch.is_empty() {
            backend.write(batch)?;
            batch.clear();
        }
        let Some(last) = last else { break };
        from = last;
    }
    for (entry, _) in entries.iter().zip(is_current).filter(|(_, is_current)| !is_current) {
        expected.clear();
        entry.encode_value(records, &mut expected);
        batch.put(entry.key(), &expected);
        if batch.bytes() >= CHUNK_BYTES {
            backend.write(batch)?;
            batch.clear();
            backend.trim_cache(memory_budget_bytes())?;
        }
    }
    Ok(())
}

//! Brings an engine that may hold anything to what a view holds, a part at a time. Called by a round.

use std::ops::ControlFlow;

use super::record_group;
use super::{APPLIED_STATE_KEY, CHUNK_BYTES, META_KEY, held_bytes_max};
use crate::base::memory_budget;
use crate::state::{Placed, Use, View};
use crate::storage::backend::{self, Engine, PageKey, WriteBatch};

/// Records that a rebuild compares with the engine at a time; their bytes are about its [share](shares::CHECKPOINT).
const REBUILT_RECORDS: usize = if cfg!(test) { 8 } else { 1 << 16 };
/// Keys that a rebuild takes out of the engine at a time.
const STALE_KEYS: usize = 1 << 16;

/// Brings an engine that may hold anything to the records of a view, and leaves it without an applied index. What is there
/// already is not written again: after an install most of it is. The batch is left with what is still to be written. `note` hears of
/// the bytes of each part.
pub(super) fn rebuild(
    engine: &mut dyn Engine,
    batch: &mut WriteBatch,
    view: &View,
    note: &mut dyn FnMut(usize),
) -> Result<(), backend::Error> {
    batch.delete(&backend::meta_key(APPLIED_STATE_KEY));
    batch.delete(&backend::meta_key(META_KEY));
    engine.write(batch)?;
    batch.clear();
    let mut records = view.in_order(Use::Bytes).peekable();
    let mut from = backend::REVISIONS_START.to_vec();
    loop {
        let (mut part, mut bytes) = (Vec::<Placed<'_>>::new(), 0);
        // Pages are not parted.
        while let Some(record) = records.next_if(|(revision, ..)| {
            part.len() < REBUILT_RECORDS && bytes < memory_budget::CHECKPOINT.bytes()
                || part.last().is_some_and(|(last, ..)| PageKey::of(last.main) == PageKey::of(revision.main))
        }) {
            bytes += record.2.size();
            part.push(record);
        }
        let Some((next, ..)) = records.peek() else {
            return rebuild_part(engine, batch, &part, from, backend::REVISIONS_END);
        };
        let to = PageKey::of(next.main).least_key();
        rebuild_part(engine, batch, &part, std::mem::replace(&mut from, to.to_vec()), &to)?;
        engine.relieve(held_bytes_max())?;
        note(bytes);
    }
}

/// Lets the engine have these records, and no others, at `from <= key < to`.
fn rebuild_part(
    engine: &mut dyn Engine,
    batch: &mut WriteBatch,
    records: &[Placed<'_>],
    mut from: Vec<u8>,
    to: &[u8],
) -> Result<(), backend::Error> {
    let entries = record_group::entries(records);
    let mut is_there = vec![false; entries.len()];
    let mut expected = Vec::new();
    loop {
        let mut last = None;
        engine.scan(&from, to, &mut |key, value| {
            match entries.binary_search_by(|entry| entry.key().cmp(key)) {
                // What is there but different is overwritten below.
                Ok(place) => {
                    expected.clear();
                    entries[place].value(records, &mut expected);
                    is_there[place] = expected == value;
                }
                Err(_) => batch.delete(key),
            }
            if batch.len() < STALE_KEYS {
                return Ok(ControlFlow::Continue(()));
            }
            last = Some(key.to_vec());
            Ok(ControlFlow::Break(()))
        })?;
        if !batch.is_empty() {
            engine.write(batch)?;
            batch.clear();
        }
        let Some(last) = last else { break };
        from = last;
    }
    for (entry, _) in entries.iter().zip(is_there).filter(|(_, is_there)| !is_there) {
        expected.clear();
        entry.value(records, &mut expected);
        batch.put(entry.key(), &expected);
        if batch.bytes() >= CHUNK_BYTES {
            engine.write(batch)?;
            batch.clear();
            engine.relieve(held_bytes_max())?;
        }
    }
    Ok(())
}

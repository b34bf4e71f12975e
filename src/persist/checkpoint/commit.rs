//! One round of the checkpoint's thread: brings the engine to the state of one instant, in the order that the module above gives.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::rebuild::rebuild;
use super::record_group::{self, DirtyPages};
use super::{
    APPLIED_STATE_KEY, CHUNK_BYTES, Inner, KEY_UNKNOWN, META_KEY, REMOVALS_KEY, Writer, held_bytes_max, write_out,
};
use crate::base::mutants::{Mutant, planted};
use crate::persist::applied_state::AppliedState;
use crate::persist::flush_policy::{self, Meanwhile, volume_bytes};
use crate::state::meta::Meta;
use crate::state::{Packing, SharedBatch, View, Volume};
use crate::storage::backend::{self, Engine, PageKey, WriteBatch};
use crate::storage::blob_store::Shelf;

/// Revisions read from the state at a time, with no more than [`CHUNK_BYTES`].
const CHUNK_REVISIONS: usize = 4096;
/// New revisions go to the engine when so much of them ends with a page. It is copied thrice on its way: so little stays in the processor's
/// cache meanwhile, and takes no new memory.
const HANDED_BYTES: usize = if cfg!(test) { 1 << 10 } else { 128 << 10 };
/// What is new, in long records, is worth a file of its own in the engine if it is this part of a volume.
const FILE_ONE_IN: usize = 4;

/// A state of one instant that the engine is brought to.
pub(super) struct Goal {
    applied_state: AppliedState,
    pub(super) meta: Meta,
    /// All of its records, when the engine is rebuilt.
    pub(super) base: Option<View>,
}

impl Writer {
    pub(super) fn round(&mut self, inner: &Inner) -> Result<(), backend::Error> {
        if self.opening.is_some() || inner.is_distrusted.load(Ordering::Acquire) {
            return Err(backend::Error::Ending);
        }
        let done = self.open(inner).and_then(|()| self.follow(inner));
        if done.is_err() && self.opening.is_none() {
            self.compact_alone(inner);
        }
        done
    }

    fn follow(&mut self, inner: &Inner) -> Result<(), backend::Error> {
        let (goal, size) = loop {
            let goal = self.goal();
            if self.reopen.is_none() {
                break (goal, 0);
            }
            if goal.base.is_some() && inner.is_all.load(Ordering::Acquire) && inner.index.load(Ordering::Acquire) > 0 {
                // It would be emptied first. Its turn comes when there is a snapshot, which may want room.
                self.compact_alone(inner);
                return Ok(());
            }
            if let Some(size) = self.write(inner, &goal)? {
                break (goal, size);
            }
            // Another state was installed meanwhile: what was written belongs to none.
        };
        if self.reopen.is_some() {
            inner.size_on_disk.store(size, Ordering::Relaxed);
            inner.key.store(self.engine.as_ref().map_or(KEY_UNKNOWN, |engine| engine.key_id()), Ordering::Release);
        }
        inner.revision.store(goal.meta.revision, Ordering::Release);
        inner.index.store(goal.applied_state.log_id.map_or(0, |id| id.index), Ordering::Release);
        self.replica.writes.follow(&self.replica.store);
        if *inner.compacted.borrow() < goal.meta.compact_revision && !self.awaits_hash(inner) {
            self.compact(inner, goal.meta.compact_revision);
        }
        self.put_away(inner, goal.meta.revision);
        self.put_left_away(goal.meta.revision);
        self.remove_dropped(inner)
    }

    /// What the state is now, and whether the engine has to be rebuilt for it.
    pub(super) fn goal(&mut self) -> Goal {
        let applied_state = self.replica.applied_state.lock();
        let store = &self.replica.store;
        let replacements = store.replacements();
        if replacements != self.replacements {
            self.rebuild = true;
            self.waiting.clear();
        }
        self.replacements = replacements;
        // An engine that is rebuilt is given what compaction left of the past as well.
        let base = (self.rebuild && self.reopen.is_some()).then(|| store.view());
        Goal { applied_state: applied_state.clone(), meta: store.meta(), base }
    }

    /// Brings the engine to a goal, durably; returns the bytes that its files take, or `None` when the state was
    /// replaced before all of the goal was read from it. Then the engine has no new applied index.
    pub(super) fn write(&mut self, inner: &Inner, goal: &Goal) -> Result<Option<u64>, backend::Error> {
        self.batch.clear();
        self.pages.clear();
        match goal.base {
            Some(_) => self.check_records(inner)?,
            None => self.write_files(goal)?,
        }
        if let Some(view) = &goal.base {
            let mut engine = self.engine.take().ok_or(backend::Error::Failed)?;
            let (store, shelf) = (self.replica.store.clone(), self.shelf.clone());
            let mut meanwhile = Meanwhile::new(&store, shelf.as_deref(), self.replacements);
            let mut batch = std::mem::take(&mut self.batch);
            let rebuilt = rebuild(&mut *engine, &mut batch, view, &mut |bytes| {
                meanwhile.note(bytes, &mut self.waiting);
                self.maintain_image(inner);
            });
            (self.engine, self.batch) = (Some(engine), batch);
            rebuilt?;
            self.written = goal.meta.revision;
            // These are not in the view.
            self.dropped.clear();
            self.dropped_bytes = 0;
        }
        if !self.write_backlog(inner, goal.meta.revision)? {
            return Ok(None);
        }
        let Some(engine) = self.engine.as_deref_mut() else { return Err(backend::Error::Failed) };
        self.pages.put_into(&mut self.batch);
        if !planted(Mutant::AppliedStateApart) {
            self.batch.put(&backend::meta_key(APPLIED_STATE_KEY), &goal.applied_state.encode());
        }
        self.batch.put(&backend::meta_key(META_KEY), &goal.meta.encode());
        let removals = self.removals + u64::from(goal.base.is_some());
        self.batch.put(&backend::meta_key(REMOVALS_KEY), &removals.to_le_bytes());
        engine.write(&self.batch)?;
        engine.note_applied(goal.applied_state.log_id.map_or(0, |id| id.index));
        let started = inner.clock.now();
        engine.flush()?;
        self.removals = removals;
        (inner.observe_flush)(inner.clock.now() - started);
        if planted(Mutant::AppliedStateApart) {
            self.batch.clear();
            self.batch.put(&backend::meta_key(APPLIED_STATE_KEY), &goal.applied_state.encode());
            engine.write(&self.batch)?;
        }
        engine.relieve(held_bytes_max())?;
        self.rebuild = false;
        engine.size_on_disk().map(Some)
    }

    /// Writes the revisions that the engine lacks up to one; `false` when the state was replaced meanwhile.
    fn write_backlog(&mut self, inner: &Inner, up_to: i64) -> Result<bool, backend::Error> {
        let (store, shelf) = (self.replica.store.clone(), self.shelf.clone());
        let shelf = shelf.as_deref();
        let mut meanwhile = Meanwhile::new(&store, shelf, self.replacements);
        while self.written < up_to {
            self.maintain_image(inner);
            let engine = self.engine.as_deref_mut().ok_or(backend::Error::Failed)?;
            // While the engine was opened, for instance: there may be gigabytes of these.
            let is_put_away = store.has_put_away(self.written);
            let mut batches = store.backlog(self.written, CHUNK_REVISIONS, CHUNK_BYTES);
            if store.replacements() != self.replacements {
                return Ok(false);
            }
            batches.retain(|batch| batch.revision <= up_to);
            let Some(last) = batches.last() else { break };
            let packing = if is_put_away { Packing::of(&batches) } else { Packing::default() };
            let file = match shelf.filter(|_| is_worth_a_file(&packing)) {
                Some(shelf) => write_file(engine, shelf, &packing)?,
                None => None,
            };
            match file {
                Some((file, _)) => self.pages.add_file(engine, &mut self.batch, &packing, file, self.written)?,
                None => write_batches(engine, &mut self.pages, &mut self.batch, &batches)?,
            }
            self.written = last.revision;
            if self.pages.bytes() + self.batch.bytes() >= CHUNK_BYTES {
                write_out(engine, &mut self.pages, &mut self.batch)?;
            }
            meanwhile.note(packing.as_bytes().len(), &mut self.waiting);
        }
        Ok(true)
    }

    /// Looks whether the state may be what an engine is made of: much of it is read from files, and where these were the engine's, too,
    /// the damage for which it is made anew is in both.
    fn check_records(&self, inner: &Inner) -> Result<(), backend::Error> {
        let checked = self.shelf.iter().flat_map(|shelf| shelf.held()).try_for_each(|file| file.check().map(drop));
        checked.map_err(|error| {
            inner.is_distrusted.store(true, Ordering::Release);
            backend::Error::Corrupt { path: "records".into(), reason: error.to_string() }
        })
    }

    /// Writes what is new into files that the engine keeps, if that is many long records. What is left goes into the engine
    /// itself.
    fn write_files(&mut self, goal: &Goal) -> Result<(), backend::Error> {
        let (Some(engine), Some(shelf)) = (self.engine.as_deref_mut(), &self.shelf) else { return Ok(()) };
        let (store, up_to) = (&self.replica.store, goal.meta.revision);
        if store.has_put_away(self.written) {
            // These revisions are not on the heap any more, and would be passed over.
            return Ok(());
        }
        while is_worth_a_file(&store.pack_after(self.written, up_to, volume_bytes() / FILE_ONE_IN)) {
            // History is put away without gaps, so that what the engine has already may come first.
            let after = self.waiting.back().map_or(0, Volume::last);
            let packing = store.pack_after(after, up_to, volume_bytes());
            if after > self.written || packing.is_empty() {
                return Ok(());
            }
            if packing.last() <= self.written {
                let Ok(volume) = flush_policy::put(shelf, packing) else { return Ok(()) };
                self.waiting.push_back(volume);
                continue;
            }
            let Some((file, bytes)) = write_file(engine, shelf, &packing)? else { return Ok(()) };
            self.pages.add_file(engine, &mut self.batch, &packing, file, self.written)?;
            self.written = packing.last();
            self.waiting.push_back(packing.at(bytes));
            if self.pages.bytes() + self.batch.bytes() >= CHUNK_BYTES {
                write_out(engine, &mut self.pages, &mut self.batch)?;
            }
        }
        Ok(())
    }
}

/// Adds all records of some revisions to what the engine is to get.
fn write_batches(
    engine: &mut dyn Engine,
    pages: &mut DirtyPages,
    batch: &mut WriteBatch,
    revisions: &[SharedBatch],
) -> Result<(), backend::Error> {
    for changes in revisions {
        changes.records().try_for_each(|record| pages.add(engine, batch, record))?;
        let ends_page = PageKey::of(changes.revision + 1).first() > changes.revision;
        if ends_page && pages.bytes() + batch.bytes() >= HANDED_BYTES {
            write_out(engine, pages, batch)?;
        }
    }
    Ok(())
}

/// Whether these are many long records.
fn is_worth_a_file(packing: &Packing) -> bool {
    packing.as_bytes().len() >= volume_bytes() / FILE_ONE_IN
        && packing.mean_record_bytes() > record_group::RECORD_BYTES_MAX
}

/// Writes records to a file that the engine keeps; returns its number and its bytes, unless there can be none.
fn write_file(
    engine: &mut dyn Engine,
    shelf: &Shelf,
    packing: &Packing,
) -> Result<Option<(u32, Bytes)>, backend::Error> {
    let Some((file, path)) = engine.begin_file(packing.as_bytes().len())? else { return Ok(None) };
    let written = shelf.put_at(&path, packing.as_bytes()).inspect_err(|error| {
        tracing::warn!(%error, path = %path.display(), "records are written to the checkpoint one by one");
    });
    Ok(written.ok().map(|bytes| (file, bytes)))
}

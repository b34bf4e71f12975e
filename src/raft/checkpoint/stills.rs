//! When a member that runs leaves a [still](hibernation) of its state, with which a start after a kill reads the index and the log behind
//! it, and no checkpoint. Called by the checkpoint's thread about once a second, for nobody else moves records or drops them.
//!
//! A still holds nothing back. When a file goes that it names, or the log is purged past it, it is void, and a start reads the
//! checkpoint until there is a new one. Stills are paid for with log: in the long run they have, before they are compressed, a quarter
//! of its bytes at most.
//!
//! A process may have died of a record that the disk cannot read. So one that has awoken from a still leaves none before it has read all
//! files: no more than one further process dies of it.

use std::io;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Inner, META_KEY, Writer};
use crate::blocking::tidy;
use crate::raft::applied_state::Durable;
use crate::raft::hibernation::{self, ENCLOSED_BYTES_MAX, Followed, VOLUME_BYTES};
use crate::state::{Meta, Sizes};
use crate::storage::engine::{self, Engine};
use crate::storage::log::Log;
use crate::storage::shelf::{Held, Shelf};
use crate::{paging, shares};

/// With fewer bytes of records the checkpoint is read in a few tenths of a second.
const STATE_BYTES_MIN: u64 = 32 << 20;
/// Whoever writes waits while the keys of leases are copied; with more than these that would take ten milliseconds.
const ATTACHED_KEYS_MAX: usize = 200_000;
/// Less log than this is replayed in no time, …
const REPLAYED_BYTES_MIN: u64 = 4 << 20;
/// … and so much for each key in half of the time that the index is read in.
const REPLAYED_BYTES_PER_KEY: u64 = 4;
/// To replay more than this part of the state takes about as long as to read the checkpoint.
const REPLAYED_ONE_IN: u64 = 2;
/// Bytes of log that pay for one of a still.
const PRICE: u64 = 4;
/// A member is quiet when its log has grown by no more than this at each of so many looks.
const QUIET_BYTES_MAX: u64 = 64 << 10;
const QUIET_LOOKS_MIN: u32 = 2;
/// One that is not waits so long after its start and after a still, and so many times what that took.
const BUSY_PAUSE_MIN: Duration = Duration::from_secs(60);
const BUSY_PAUSE_TIMES: u32 = 100;
/// Bytes of files that are compared with what was put there at one look.
const CHECKED_BYTES: u64 = if cfg!(test) { 1 } else { 64 << 20 };
/// A still takes no more for each key.
const BYTES_PER_KEY: u64 = 32;

/// What the thread knows of stills. By default it leaves none.
#[derive(Default)]
pub struct Stills {
    log: Weak<Log>,
    /// See [`Followed::ahead_max`].
    ahead_max: Option<u64>,
    /// Files that a process had whose end is not explained, and that were not read since.
    unchecked: Vec<Held>,
    /// The log's last entry at the last look.
    seen: Option<u64>,
    budget: Budget,
    newest: Option<Newest>,
}

/// The still that is on the shelf.
struct Newest {
    /// The last entry that was applied to it.
    index: u64,
    files: Vec<Held>,
    replacements: u64,
}

/// Whether the member can afford a still.
#[derive(Default)]
struct Budget {
    /// Bytes of log that the stills so far have yet to be paid for with, and what the last one has cost.
    debt_bytes: u64,
    cost_bytes: u64,
    quiet_looks: u32,
    /// Before this a member that is not quiet leaves none.
    pause_end: Option<Duration>,
}

/// Whether a state with so much log behind it is had sooner than that of the checkpoint.
pub fn is_worth_replaying(log_bytes: u64, sizes: Sizes) -> bool {
    log_bytes <= REPLAYED_BYTES_MIN.max((sizes.live_bytes + sizes.history_bytes) / REPLAYED_ONE_IN)
}

impl Budget {
    fn look(&mut self, log_bytes: u64, now: Duration) {
        self.debt_bytes = self.debt_bytes.saturating_sub(log_bytes);
        self.quiet_looks = if log_bytes <= QUIET_BYTES_MAX { self.quiet_looks.saturating_add(1) } else { 0 };
        self.pause_end.get_or_insert(now + BUSY_PAUSE_MIN);
    }

    /// A quiet member may owe one: what has made the last one void, such as a compaction, is often the last that happens for a while.
    fn allows(&self, now: Duration) -> bool {
        match self.quiet_looks >= QUIET_LOOKS_MIN {
            true => self.debt_bytes <= self.cost_bytes,
            false => self.debt_bytes == 0 && self.pause_end.is_some_and(|end| now >= end),
        }
    }

    fn spend(&mut self, bytes: u64, took: Duration, now: Duration) {
        self.cost_bytes = PRICE * bytes;
        self.debt_bytes += self.cost_bytes;
        self.pause_end = Some(now + BUSY_PAUSE_MIN.max(BUSY_PAUSE_TIMES * took));
    }
}

impl Stills {
    /// Those of a member with this log. `unchecked` are the files of the still from which it has awoken, if it has.
    pub fn new(log: Weak<Log>, ahead_max: Option<u64>, unchecked: Vec<Held>) -> Self {
        Self { log, ahead_max, unchecked, ..Self::default() }
    }

    /// Reads some of the files that were not read yet; whether there were none.
    fn check(&mut self) -> io::Result<bool> {
        let (is_checked, mut bytes) = (self.unchecked.is_empty(), 0);
        while let Some(file) = self.unchecked.pop_if(|_| bytes < CHECKED_BYTES) {
            bytes += file.check()?;
        }
        Ok(is_checked)
    }
}

impl Writer {
    /// How far the engine has followed the state.
    pub(super) fn followed(&self, inner: &Inner) -> Followed {
        let durable = match self.rebuild || self.replica.store.replacements() != self.replacements {
            true => Durable::default(),
            false => {
                let (index, revision) = (inner.index.load(Ordering::Acquire), inner.revision.load(Ordering::Acquire));
                Durable { index, revision, compacted: *inner.compacted.borrow() }
            }
        };
        Followed { durable, dropped: self.dropped.clone(), ahead_max: self.stills.ahead_max }
    }

    /// Goes on behind what an engine holds, up to entry `index`, that is opened for the first time since the state awoke. That may be more
    /// than the still knew of, and none of it may be written again: the engine may have dropped what a compaction has passed since, so that it
    /// would have a put without its deletion, or an older applied index without its records. If the state has not come as far, it is rebuilt.
    pub(super) fn catch_up(&mut self, inner: &Inner, engine: &dyn Engine, index: u64) -> Result<(), engine::Error> {
        let is_ahead = !self.rebuild && index > inner.index.load(Ordering::Acquire);
        if let Some(ahead_max) = self.stills.ahead_max.filter(|_| is_ahead) {
            let applied = self.replica.applied_state.lock().log_id.map_or(0, |id| id.index);
            let meta = engine.get(&engine::meta_key(META_KEY))?.and_then(|bytes| Meta::decode(&bytes).ok());
            match meta.filter(|_| index <= ahead_max.min(applied)) {
                Some(meta) => {
                    self.written = meta.revision;
                    inner.revision.store(meta.revision, Ordering::Release);
                    inner.index.store(index, Ordering::Release);
                }
                None => self.rebuild = true,
            }
        }
        self.stills.ahead_max = None;
        Ok(())
    }

    /// One look: removes a still that is void, and leaves one if that is worth it.
    pub(super) fn keep_still(&mut self, inner: &Inner) {
        let (Some(shelf), Some(log)) = (self.shelf.clone(), self.stills.log.upgrade()) else { return };
        let (store, began) = (&self.replica.store, inner.clock.now());
        let (span, sizes) = (log.state(), store.sizes());
        let last = span.last.map_or(span.first_index.saturating_sub(1), |(index, _)| index);
        let before = self.stills.seen.replace(last).unwrap_or(last);
        self.stills.budget.look(log.bytes_behind(before), began);
        let is_void = |newest: &mut Newest| {
            newest.replacements != store.replacements()
                || newest.index + 1 < span.first_index
                || newest.files.iter().any(Held::is_gone)
                || !is_worth_replaying(log.bytes_behind(newest.index), sizes)
        };
        if self.stills.newest.take_if(is_void).is_some() {
            shelf.remove_still();
        }
        let hot_bytes = paging::hot_bytes() as u64;
        let replayed_min = REPLAYED_BYTES_MIN.min(hot_bytes).max(REPLAYED_BYTES_PER_KEY * sizes.keys);
        let is_old = self.stills.newest.as_ref().is_none_or(|newest| log.bytes_behind(newest.index) > replayed_min);
        drop(log);
        let is_checked = self.stills.check().unwrap_or_else(|error| {
            self.replica.meter.metrics.disk.scrub_damage.inc();
            tracing::error!(%error, "the disk has damaged records of this member's state; it ends, and starts without them");
            inner.is_distrusted.store(true, Ordering::Release);
            false
        });
        let is_much = sizes.live_bytes + sizes.history_bytes > STATE_BYTES_MIN.min(hot_bytes);
        if !(is_much && is_old && is_checked && self.stills.budget.allows(began) && self.is_at_rest(inner)) {
            return;
        }
        let left = self.leave_still(inner, &shelf).unwrap_or_else(|error| {
            tracing::info!(%error, "no still is left; a start after a kill reads the checkpoint");
            None
        });
        tidy();
        let now = inner.clock.now();
        if let Some(bytes) = left {
            tracing::info!(took = ?(now - began), bytes, "a still is left for a start after a kill");
        }
        // An attempt has its price, too.
        self.stills.budget.spend(left.unwrap_or(REPLAYED_BYTES_MIN), now - began, now);
    }

    /// Whether nothing is under way behind which a still would be void, or with which it would be long.
    fn is_at_rest(&self, inner: &Inner) -> bool {
        let store = &self.replica.store;
        !self.rebuild
            && !inner.is_distrusted.load(Ordering::Acquire)
            && store.replacements() == self.replacements
            && self.dropped.is_empty()
            && *inner.compacted.borrow() >= store.compact_revision()
            && store.history_heap_bytes() <= shares::STILL.bytes().min(ENCLOSED_BYTES_MAX)
    }

    /// Leaves a still if that can be done, and says how many bytes it has before they are compressed.
    pub(super) fn leave_still(&mut self, inner: &Inner, shelf: &Shelf) -> io::Result<Option<u64>> {
        let store = &self.replica.store;
        let has_room = shelf.has_room(BYTES_PER_KEY * store.sizes().keys + ENCLOSED_BYTES_MAX as u64);
        if !has_room || store.attached_keys() > ATTACHED_KEYS_MAX {
            return Ok(None);
        }
        let (applied_state, mut still) = {
            let applied_state = self.replica.applied_state.lock();
            (applied_state.clone(), store.still())
        };
        // What waits is of the state that the engine follows.
        if store.replacements() != self.replacements || !still.gather(store, self.waiting.iter(), VOLUME_BYTES) {
            return Ok(None);
        }
        let goes_on = || !inner.requests.lock().close;
        let written = hibernation::leave_still(shelf, &still, &applied_state, &self.followed(inner), &goes_on)?;
        let Some(hibernation::Written { files, bytes }) = written else { return Ok(None) };
        let index = applied_state.log_id.map_or(0, |id| id.index);
        self.stills.newest = Some(Newest { index, files, replacements: self.replacements });
        Ok(Some(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    /// At which looks, a second apart, stills of 10 MB are left where one is always wanted.
    fn left_at(log_bytes: impl Iterator<Item = u64>) -> Vec<u64> {
        let mut budget = Budget::default();
        let is_left = |&(second, log_bytes): &(u64, u64)| {
            let now = Duration::from_secs(second);
            budget.look(log_bytes, now);
            let is_allowed = budget.allows(now);
            if is_allowed {
                budget.spend(10 * MB, Duration::from_millis(200), now);
            }
            is_allowed
        };
        (0..).zip(log_bytes).filter(is_left).map(|(second, _)| second).collect()
    }

    #[test]
    fn stills_are_paid_for_with_log_and_wait_while_there_is_much_to_do() {
        let steadily = |bytes, seconds| std::iter::repeat_n(bytes, seconds);
        assert_eq!(left_at(steadily(0, 10_000)), [1, 2], "an idle member comes to an end");
        assert_eq!(left_at(steadily(QUIET_BYTES_MAX, 1400)), [1, 2, 641, 1281]);
        assert_eq!(left_at(steadily(MB / 4, 400)), [60, 220, 380]);
        assert_eq!(left_at(steadily(20 * MB, 200)), [60, 120, 180]);
        assert_eq!(left_at(steadily(20 * MB, 10).chain(steadily(0, 2))), [11]);
    }
}

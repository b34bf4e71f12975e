//! Keeps a revision readable for a response that is being sent. Used by lists and watches.
//!
//! A [`View`] pins every index node that the writer replaces, so a response must not keep one while
//! it waits for its client. It needs none, because the store retains old revisions anyway: it keeps
//! a [`Hold`] and takes a new view for each frame. Only when a compaction or a snapshot is about to
//! remove the revision does the hold receive the last view that has it. A member that needs the
//! memory or the files of such a view [evicts](Store::evict_held_views) it, and the response fails.

use std::sync::{Arc, Weak};

use kelson_base::member_scope;
use parking_lot::Mutex;

use super::{Store, StoreData};
use crate::state::View;

/// Keeps a revision and all later ones readable, up to the newest at the time of its creation.
#[derive(Clone, Debug)]
pub struct Hold(Arc<Held>);

#[derive(Debug)]
struct Held {
    revision: i64,
    state: Mutex<State>,
}

#[derive(Debug)]
enum State {
    /// The store itself has the revision.
    Retained,
    /// Only this view has it. `was_read` is true if it was used since the last eviction.
    Pinned {
        view: View,
        was_read: bool,
    },
    Evicted,
}

/// Selects the views that [`Store::evict_held_views`] drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    /// Those that were not read since the previous call.
    Stalled,
    /// All of them.
    All,
}

/// The holds on a store. Lock it after [`Store::data`].
#[derive(Debug, Default)]
pub(in crate::state) struct Holds(Mutex<Vec<Weak<Held>>>);

impl Holds {
    fn add(&self, revision: i64, state: State) -> Hold {
        let held = Arc::new(Held { revision, state: Mutex::new(state) });
        let mut holds = self.0.lock();
        if holds.len() == holds.capacity() {
            holds.retain(|held| held.strong_count() > 0);
            // Leave as many free slots as live ones, which keeps the cost per hold constant.
            let live = holds.len();
            holds.reserve(live);
        }
        holds.push(Arc::downgrade(&held));
        Hold(held)
    }

    /// Gives a view of `data` to the holds below `revision`. The caller has the write lock on `data`,
    /// and is about to make those revisions unreadable.
    pub(crate) fn pin_below(&self, revision: i64, data: &StoreData) {
        for held in self.0.lock().iter().filter_map(Weak::upgrade).filter(|held| held.revision < revision) {
            let mut state = held.state.lock();
            if matches!(*state, State::Retained) {
                *state =
                    if data.is_unloaded { State::Evicted } else { State::Pinned { view: data.view(), was_read: true } };
            }
        }
    }
}

impl Hold {
    /// Returns true if the hold has a view of its own, which may be slow to drop.
    pub fn is_pinned(&self) -> bool {
        matches!(*self.0.state.lock(), State::Pinned { .. })
    }
}

impl Store {
    /// Keeps `revision` readable. `view` is a view of this store in which it is.
    pub fn hold(&self, view: &View, revision: i64) -> Hold {
        let data = self.data.read();
        let state = match data.compact_revision <= revision {
            true => State::Retained,
            false => State::Pinned { view: view.clone(), was_read: true },
        };
        self.holds.add(revision, state)
    }

    /// Like [`Store::hold`], without a view. Returns `None` if `revision` is compacted.
    pub(crate) fn try_hold(&self, revision: i64) -> Option<Hold> {
        let data = self.data.read();
        (data.compact_revision <= revision).then(|| self.holds.add(revision, State::Retained))
    }

    /// Returns a view in which the revision of `hold` is readable, or `None` if it was evicted. The
    /// view may be newer than the hold.
    pub fn held_view(&self, hold: &Hold) -> Option<View> {
        member_scope::fence();
        let data = self.data.read();
        match &mut *hold.0.state.lock() {
            State::Retained => (!data.is_unloaded).then(|| data.view()),
            State::Pinned { view, was_read } => {
                *was_read = true;
                Some(view.clone())
            }
            State::Evicted => None,
        }
    }

    /// Takes the views of compacted revisions from their holds, and returns them.
    #[must_use = "freeing the views is slow; drop them in the background"]
    pub fn evict_held_views(&self, eviction: Eviction) -> Vec<View> {
        let mut evicted = Vec::new();
        for held in self.holds.0.lock().iter().filter_map(Weak::upgrade) {
            let mut state = held.state.lock();
            match &mut *state {
                State::Pinned { was_read, .. } if *was_read && eviction == Eviction::Stalled => *was_read = false,
                State::Pinned { view, .. } => {
                    evicted.push(view.clone());
                    *state = State::Evicted;
                }
                State::Retained | State::Evicted => {}
            }
        }
        evicted
    }
}

//! Whether a member that ends leaves its state to the next process, and how long that may take. The last that the checkpoint's thread does.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Inner, Writer};
use crate::paging;
use crate::raft::hibernation;
use crate::state::Footprint;
use crate::storage::shelf::Shelf;

/// A start with fewer bytes of records takes no time worth speaking of, …
const HIBERNATION_BYTES_MIN: u64 = if cfg!(any(test, feature = "simulation")) { 1 } else { 8 << 20 };
/// … and nobody waits longer than this for the end of a member that has many; but tests, on whatever disk.
const HIBERNATION_MAX: Duration = Duration::from_secs(if cfg!(test) { 60 } else { 1 });
/// Beyond so many keys it has more time for each further million, for to build their index anew takes ten times that, …
const HIBERNATION_KEYS: u64 = 2_000_000;
const HIBERNATION_PER_MILLION: Duration = Duration::from_millis(500);
/// … but ends before Kubernetes, after 30 s, does not wait any more.
const HIBERNATION_MORE_MAX: Duration = Duration::from_secs(20);

impl Inner {
    /// Leaves the state to the next process, if building it anew would take long.
    pub(super) fn hibernate(&self, writer: &mut Writer) -> bool {
        let began = self.clock.now();
        let time = HIBERNATION_MAX + more_time_to_end(writer.replica.store.sizes().keys);
        let is_time_left = || self.clock.now() - began < time;
        let is_left = writer.hibernate(self, &is_time_left).unwrap_or_else(|error| {
            tracing::info!(%error, "the state is not left for the next start, which reads the checkpoint");
            false
        });
        if is_left {
            tracing::info!(took = ?(self.clock.now() - began), "the state is left for the next start");
        }
        is_left
    }
}

impl Writer {
    pub(super) fn hibernate(&mut self, inner: &Inner, is_time_left: &dyn Fn() -> bool) -> io::Result<bool> {
        let replica = self.replica.clone();
        // Raft ends before its state machine does. Nothing more is applied until the state is left, or it would be once more.
        let applied_state = replica.applied_state.lock();
        let store = &replica.store;
        let sizes = store.sizes();
        let is_trusted = !inner.is_distrusted.load(Ordering::Acquire);
        let bytes = sizes.live_bytes + sizes.history_bytes;
        let is_much = bytes >= HIBERNATION_BYTES_MIN.min(paging::hot_bytes() as u64);
        // What lies in files is left where it is.
        let Footprint { index_bytes, record_bytes, lease_bytes, .. } = store.footprint();
        let copied_bytes = self.shelf.as_ref().map_or(0, |shelf| shelf.nameless_bytes());
        let written = index_bytes + record_bytes + lease_bytes + copied_bytes;
        let is_possible = |shelf: &&Arc<Shelf>| is_trusted && is_much && shelf.has_room(written);
        let Some(shelf) = self.shelf.as_ref().filter(is_possible) else { return Ok(false) };
        self.waiting.drain(..).for_each(|volume| store.settle(volume, self.replacements));
        hibernation::hibernate(shelf, store, &applied_state, &self.followed(inner), is_time_left)
    }
}

/// How much longer than usual the end of a member with so many keys may take, so that its next start is quick.
pub fn more_time_to_end(keys: u64) -> Duration {
    let millions = keys.saturating_sub(HIBERNATION_KEYS) as f64 / 1e6;
    HIBERNATION_PER_MILLION.mul_f64(millions).min(HIBERNATION_MORE_MAX)
}

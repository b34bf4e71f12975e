//! The flusher's repair job: replaces the data files that are marked as damaged. A repair that must
//! wait for a peer is postponed, so that the other jobs continue.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use super::Context;
use crate::persist::gc;
use crate::storage::data_file::peer_records::Unfetched;

/// The pause after a postponed repair, which may have waited for a timeout.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Repair {
    /// The time of the last attempt for each postponed file, by number.
    postponed: BTreeMap<u64, Duration>,
}

impl Repair {
    /// Rewrites one damaged file, from its open descriptor and from the peers. Returns its size, or
    /// `None` if no file can be repaired now.
    pub(crate) fn step(&mut self, context: &Context) -> io::Result<Option<u64>> {
        let live = &context.live;
        let mut files = live.store.files();
        files.retain(|file| file.is_damaged());
        self.postponed.retain(|number, _| files.iter().any(|file| file.meta().number == *number));
        files.sort_by_key(|file| self.postponed.get(&file.meta().number));
        for file in files {
            let number = file.meta().number;
            if self.postponed.contains_key(&number)
                && self.postponed.values().any(|at| live.since(*at) < RETRY_INTERVAL)
            {
                break;
            }
            let path = file.path();
            let Err(error) = gc::rewrite(&live.store, std::slice::from_ref(&file), context.dir()) else {
                tracing::warn!(path = %path.display(), "rewrote a damaged data file; no record was lost");
                return Ok(Some(file.bytes()));
            };
            let reason = Unfetched::of(&error).ok_or(error)?;
            if self.postponed.insert(number, live.clock.now()).is_none() {
                tracing::warn!(path = %path.display(), %reason, "cannot repair a data file yet; retrying");
            }
            // A stopping member has no later round for the files that need no peer.
            if reason != Unfetched::Offline {
                break;
            }
        }
        Ok(None)
    }
}

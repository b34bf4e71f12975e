//! Limits the WAL to the size that the disk affords.
//!
//! The entries for a follower that is down, or for a failing backup, go first. Those that a reader is
//! about to read go only when writes have stalled, because it then needs a copy of the whole state.

use kelson_store::persist::wal_readers::WalReader;

use super::Retention;

impl Retention {
    /// Returns the index up to which the WAL must be purged for space, at most `index_max`. It is 0 or
    /// the end of a segment, because a purge within a segment frees nothing.
    pub(super) fn space_purge_index(&self, index_max: u64) -> u64 {
        let wal = &self.storage.wal;
        let mut index = wal.purge_index_retaining(self.storage.affordable_wal_bytes()).min(index_max);
        if index < wal.first_index() {
            return 0;
        }
        if !self.storage.disk_space.must_evict_readers() {
            index = index.min(self.active_reader_index());
        }
        wal.round_down_to_segment(index)
    }

    /// Returns the lowest position of a reader that is running and can continue from this WAL.
    fn active_reader_index(&self) -> u64 {
        if self.node.peers().is_sending_snapshot() {
            return 0;
        }
        let now = self.storage.state.clock.now();
        let reported = |reader| self.storage.wal_readers.position(reader, now);
        let peers = self.node.peers().all();
        // Members read only the leader's WAL.
        let followers = peers.iter().filter(|_| self.node.is_leader()).map(|peer| {
            let matched = self.node.replication_progress(peer.id).1;
            follower_position(matched, self.node.is_active(peer.id), reported(WalReader::Transfer(peer.id)))
        });
        let positions = followers.chain([reported(WalReader::Backup)]).flatten();
        positions.filter(|index| index + 1 >= self.storage.wal.first_index()).min().unwrap_or(u64::MAX)
    }

    /// Returns true if the WAL could outgrow its space between two regular polls.
    pub(super) fn needs_fast_polls(&self, is_growing: bool) -> bool {
        let wal = &self.storage.wal;
        let bytes_max = self.storage.affordable_wal_bytes() / if is_growing { 2 } else { 1 };
        wal.round_down_to_segment(wal.purge_index_retaining(bytes_max)) > 0
    }
}

/// Returns the index after which a follower is about to read. `fetched` is the last index of a
/// snapshot that it has fetched recently, for which it has to leave Raft.
fn follower_position(matched: Option<u64>, is_active: bool, fetched: Option<u64>) -> Option<u64> {
    if fetched > matched { fetched } else { matched.filter(|_| is_active) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetched_snapshot_holds_the_wal_only_until_its_member_has_passed_it() {
        let cases = [
            (None, false, Some(50), Some(50)),
            (Some(10), true, Some(50), Some(50)),
            (Some(90), true, Some(50), Some(90)),
            (Some(90), false, Some(50), None),
            (Some(10), true, None, Some(10)),
            (Some(10), false, None, None),
        ];
        for (matched, is_active, fetched, expected) in cases {
            assert_eq!(follower_position(matched, is_active, fetched), expected, "{matched:?} {is_active} {fetched:?}");
        }
    }
}

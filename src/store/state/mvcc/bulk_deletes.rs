//! The deletions of a large revision. They refer to the keys in the index, so they take a few bytes
//! per leaf instead of a [`Change`](crate::state::Change) per key. Built by `mvcc::write_txn`.

use super::key_index::{Entry, SharedKeys};

/// Deleted keys with their sub-revisions. The batch's listed changes have the other sub-revisions.
#[derive(Clone, Debug, Default)]
pub struct BulkDeletes {
    /// In sub-revision order.
    runs: Vec<Run>,
    /// The index of each run that starts an ascending sequence of keys, as one operation deletes it.
    sequence_starts: Vec<usize>,
    count: u32,
    key_bytes: u64,
}

/// Keys with consecutive sub-revisions.
#[derive(Clone, Debug)]
struct Run {
    keys: SharedKeys,
    first_sub: u32,
    /// The number of keys in the earlier runs.
    earlier_keys: u32,
}

impl Run {
    fn end_sub(&self) -> u32 {
        self.first_sub + self.keys.count()
    }
}

impl BulkDeletes {
    /// Adds the deletion of `entry` at sub-revision `sub`, which must follow all others.
    pub(super) fn push(&mut self, entry: Entry<'_>, sub: u32) {
        debug_assert!(self.runs.last().is_none_or(|last| last.end_sub() <= sub), "sub-revisions ascend");
        if !self.runs.last_mut().is_some_and(|last| last.end_sub() == sub && last.keys.try_push(entry)) {
            if self.runs.last().is_none_or(|last| last.keys.seek(&entry.key()).is_some()) {
                self.sequence_starts.push(self.runs.len());
            }
            self.runs.push(Run { keys: SharedKeys::new(entry), first_sub: sub, earlier_keys: self.count });
        }
        self.count += 1;
        self.key_bytes += entry.key_len() as u64;
    }

    /// Returns the number of deletions.
    pub(crate) fn count(&self) -> u32 {
        self.count
    }

    /// Returns the total length of the keys.
    pub(crate) fn key_bytes(&self) -> u64 {
        self.key_bytes
    }

    /// Returns the memory used, without the keys.
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.runs.capacity() * size_of::<Run>() + size_of_val(&*self.sequence_starts)
    }

    /// Returns the number of deletions before sub-revision `sub`.
    pub(crate) fn count_before(&self, sub: u32) -> u32 {
        self.runs_from(sub).first().map_or(self.count, |run| run.earlier_keys + sub.saturating_sub(run.first_sub))
    }

    /// Yields the sub-revision and the key of each deletion from `sub` on.
    pub(crate) fn iter_from(&self, sub: u32) -> impl Iterator<Item = (u32, Vec<u8>)> {
        self.runs_from(sub)
            .iter()
            .flat_map(move |run| (sub.max(run.first_sub)..).zip(run.keys.iter_from(sub.saturating_sub(run.first_sub))))
    }

    fn runs_from(&self, sub: u32) -> &[Run] {
        &self.runs[self.runs.partition_point(|run| run.end_sub() <= sub)..]
    }

    /// Returns the smallest deleted key at or after `from`.
    pub(crate) fn seek(&self, from: &[u8]) -> Option<Vec<u8>> {
        let ends = self.sequence_starts.iter().copied().skip(1).chain([self.runs.len()]);
        let sequences = self.sequence_starts.iter().zip(ends).map(|(start, end)| &self.runs[*start..end]);
        sequences
            .filter_map(|runs| runs.get(runs.partition_point(|run| run.keys.seek(from).is_none()))?.keys.seek(from))
            .min()
    }

    /// Returns the most keys that [`BulkDeletes::seek`] visits.
    pub(crate) fn seek_cost(&self) -> usize {
        self.sequence_starts.len() * (self.runs.len().max(1).ilog2() as usize + 2)
    }
}

impl PartialEq for BulkDeletes {
    /// Ignores how the keys are divided among leaves, which differs between members.
    fn eq(&self, other: &Self) -> bool {
        self.iter_from(0).eq(other.iter_from(0))
    }
}

impl Eq for BulkDeletes {}

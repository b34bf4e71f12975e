//! Reads the next slice of history for an unsynced watcher. Called by `unsynced`.
//!
//! | The watcher's next revisions | Read |
//! |---|---|
//! | Are not in the change index | A scan of the history, which is then indexed |
//! | Have many changes in its range | A scan of the history |
//! | Have few changes in its range | Only the keys that changed |
//! | Have none | Nothing |
//! | Start with a large revision | Only its placeholder; a `cursor` reads the rest |

use std::sync::Arc;

use super::change_index::{Lookup, Segment};
use super::hub::Hub;
use super::query::{Query, Slice};
use super::{CompactedAt, SLICE_REVISIONS_MAX};
use crate::state::{Change, EventBatch, SharedBatch};

/// The most segments of the change index that one slice covers.
const SEGMENTS_MAX: usize = 64;
/// A scan is cheaper than lookups by key if more than one in this many changes match.
const SCAN_RATIO: usize = 4;
/// Cost of reading a change or of searching a segment, in the units of a stream's work budget.
const READ_COST: usize = 20;
/// A large revision's keys are indexed if they take at most this memory, and its records this size.
const INDEXED_KEY_BYTES_MAX: usize = 128 << 10;
const INDEXED_RECORD_BYTES_MAX: usize = 16 << 20;

/// Reads a slice, and adds the work to `cost`. Returns `None` if it has only extended the change
/// index, in which case the caller tries again.
///
/// # Errors
/// Returns [`CompactedAt`] if the query's first revision has been compacted.
pub(super) fn read(hub: &Hub, query: Query, cost: &mut usize) -> Result<Option<Slice>, CompactedAt> {
    let published_revision = hub.published();
    let span = Reader { hub, query: &query, published_revision, cost }.read()?;
    Ok(span.map(|(to, batches)| Slice { query, to, published_revision, batches }))
}

/// The last revision that a read covers, and its batches.
type Span = (i64, Vec<SharedBatch>);

struct Reader<'a> {
    hub: &'a Hub,
    query: &'a Query,
    published_revision: i64,
    cost: &'a mut usize,
}

impl Reader<'_> {
    fn read(&mut self) -> Result<Option<Span>, CompactedAt> {
        let (index, &Query { ref range, from, prev_kv, compacted }) = (&self.hub.change_index, self.query);
        if from > self.published_revision {
            return Ok(Some((from - 1, Vec::new())));
        }
        if from < compacted {
            return self.scan(from, i64::MAX, prev_kv).map(Some);
        }
        let (mut segments, mut next, mut matches) = (Vec::new(), from, 0);
        while next <= self.published_revision && segments.len() < SEGMENTS_MAX && matches < SLICE_REVISIONS_MAX {
            let segment = match index.get(next) {
                Lookup::Indexed(segment) if !segment.needs_cursor(range) => segment,
                Lookup::Indexed(segment) if next == from => {
                    return Ok(Some((segment.to, vec![Arc::new(EventBatch::placeholder(segment.to))])));
                }
                Lookup::Gap { to } if next == from => {
                    let (to, batches) = self.scan(from, to, prev_kv)?;
                    self.insert(from, to, &batches);
                    return Ok(Some((to, batches)));
                }
                // Without this, every stream would send a small response for each new segment.
                Lookup::Gap { to } if self.index_ahead(next, to) => return Ok(None),
                Lookup::Indexed(_) | Lookup::Gap { .. } => break,
            };
            *self.cost += READ_COST;
            let count = segment.matches(range).len();
            if next == from && count * SCAN_RATIO > segment.change_count() {
                return self.scan(from, segment.to, prev_kv).map(Some);
            }
            (next, matches) = (segment.to + 1, matches + count);
            segments.push(segment);
        }
        self.read_matches(&segments, self.published_revision.min(next - 1)).map(Some)
    }

    /// Indexes the start of the gap `from..=to`. Returns true if the index has grown.
    fn index_ahead(&mut self, from: i64, to: i64) -> bool {
        let index = &self.hub.change_index;
        // After a concurrent compaction, the watcher's next read reports the error.
        index.has_free_space() && self.scan(from, to, false).is_ok_and(|(to, batches)| self.insert(from, to, &batches))
    }

    /// Indexes the result of a scan. Returns true if the index has grown.
    fn insert(&self, from: i64, to: i64, batches: &[SharedBatch]) -> bool {
        let index = &self.hub.change_index;
        if batches.iter().any(|batch| batch.is_placeholder()) {
            index.insert_placeholder(from, to, &self.few_keys(to).unwrap_or_default())
        } else {
            index.insert(from, to, batches)
        }
    }

    /// Returns the keys of a revision that is large only because of its values.
    fn few_keys(&self, revision: i64) -> Option<Vec<Vec<u8>>> {
        let held = self.hub.history.clone().hold(revision)?;
        let mut keys = Vec::new();
        let mut next_sub = 0;
        let mut key_bytes = 0;
        let mut record_bytes = 0;
        while key_bytes <= INDEXED_KEY_BYTES_MAX && record_bytes <= INDEXED_RECORD_BYTES_MAX {
            let part = held.read_part(next_sub..u32::MAX, false)?;
            if part.is_empty() {
                return Some(keys);
            }
            for (sub, change) in part {
                next_sub = sub + 1;
                key_bytes += Change::OVERHEAD_BYTES + change.record.key().len();
                record_bytes += change.record.size();
                keys.push(change.record.key().to_vec());
            }
        }
        None
    }

    /// Reads the query's first changes in `segments`, which are contiguous through `to`.
    fn read_matches(&mut self, segments: &[Arc<Segment>], mut to: i64) -> Result<Span, CompactedAt> {
        let &Query { ref range, from, prev_kv, compacted } = self.query;
        let matches = segments.iter().flat_map(|segment| segment.matches(range));
        let mut matches: Vec<_> = matches.filter(|change| (from..=to).contains(&change.revision)).collect();
        matches.sort_unstable_by_key(|change| change.revision);
        let Some(first) = matches.first().map(|change| change.revision) else { return Ok((to, Vec::new())) };
        if first == compacted {
            return self.scan(first, first, prev_kv);
        }
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for changes in matches.chunk_by(|a, b| a.revision == b.revision) {
            keys.extend(changes.iter().map(|change| change.key));
            bytes += changes.iter().map(|change| change.record_bytes).sum::<usize>();
            if keys.len() >= SLICE_REVISIONS_MAX || bytes >= self.hub.limit_bytes(self.hub.options.slice_bytes_max) {
                to = changes[0].revision;
                break;
            }
        }
        self.charge(keys.len());
        keys.sort_unstable();
        keys.dedup();
        match self.hub.history.history_of_keys(&keys, first - 1, to) {
            Some(batches) => Ok((to, batches)),
            None => self.scan(first, to, prev_kv),
        }
    }

    /// Reads all changes of the first revisions in `from..=to`.
    fn scan(&mut self, from: i64, to: i64, prev_kv: bool) -> Result<Span, CompactedAt> {
        let (history, bytes_max) = (&self.hub.history, self.hub.limit_bytes(self.hub.options.slice_bytes_max));
        let to = to.min(self.published_revision);
        let batches = match prev_kv {
            true => history.history(from - 1, to, SLICE_REVISIONS_MAX, bytes_max),
            false => history.history_without_previous(from - 1, to, SLICE_REVISIONS_MAX, bytes_max),
        }?;
        self.charge(batches.iter().map(|batch| batch.changes.len()).sum());
        Ok((batches.last().map_or(to, |last| last.revision), batches))
    }

    fn charge(&mut self, changes: usize) {
        *self.cost += changes * READ_COST;
    }
}

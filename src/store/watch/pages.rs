//! Divides the events of a large revision into *pages*, and encodes one page at a time. Used by
//! `cursor`, on the blocking pool.
//!
//! A gRPC message starts with its length, so a first pass measures the events. It reads no previous
//! records, because the index has their sizes. Cursors with the same [`Selection`] share that pass.

use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;
use kelson_base::proto::txn::len_with_header;
use kelson_base::tunable::Tunable;
use parking_lot::Mutex;
use prost::Message;

use super::events::{EVENTS_TAG, event};
use super::held_revision::HeldRevision;
use super::range_index::KeyRange;
use super::watcher::Flags;
use crate::state::{Change, Previous};

/// The record bytes that one job reads, whether or not they match. That takes a few milliseconds.
const READ_BYTES_MAX: Tunable<usize> = Tunable::small_in_simulation(512 << 10, 300);

/// The events that a watcher receives for one revision.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Selection {
    pub revision: i64,
    pub range: KeyRange,
    pub flags: Flags,
}

impl Selection {
    fn contains(&self, change: &Change) -> bool {
        self.flags.accepts(change.kind) && self.range.contains(change.record.key())
    }
}

/// Consecutive events. Only a page with a single event exceeds the size limit.
#[derive(Clone, Debug)]
pub(super) struct Page {
    subs: Range<u32>,
    /// The size of the events as fields of a `WatchResponse`.
    pub bytes: usize,
    pub events: usize,
}

/// The pages of a selection. Its methods return `None` if the revision is no longer readable.
pub(super) struct Pages {
    pub selection: Selection,
    page_bytes_max: usize,
    /// Locked only on the blocking pool.
    measurement: Mutex<Measurement>,
    complete: OnceLock<Box<[Page]>>,
}

#[derive(Default)]
struct Measurement {
    /// The sub-revisions that are left, or `None` before the first step.
    remaining: Option<Range<u32>>,
    pages: Vec<Page>,
    /// The bytes read since the start of the last page.
    last_page_read_bytes: usize,
}

impl Pages {
    pub(crate) fn new(selection: Selection, page_bytes_max: usize) -> Self {
        Self { selection, page_bytes_max, measurement: Mutex::default(), complete: OnceLock::new() }
    }

    /// Returns the pages once they are all measured. Does not block.
    pub(crate) fn get(&self) -> Option<&[Page]> {
        self.complete.get().map(|pages| &**pages)
    }

    /// Measures some more events, if any are left. Blocks.
    pub(crate) fn measure_step(&self, revision: &dyn HeldRevision) -> Option<()> {
        let mut measurement = self.measurement.lock();
        let mut read_bytes = 0;
        while self.get().is_none() && read_bytes < READ_BYTES_MAX.get() {
            let subs = measurement.remaining.clone().or_else(|| revision.sub_revisions_in(&self.selection.range))?;
            let part = self.read_part(revision, subs.clone())?;
            if part.is_empty() {
                self.complete.get_or_init(|| std::mem::take(&mut measurement.pages).into());
            }
            for (sub, change) in part {
                let bytes = Change::OVERHEAD_BYTES + change.record.size();
                read_bytes += bytes;
                measurement.last_page_read_bytes += bytes;
                measurement.remaining = Some(sub + 1..subs.end);
                if self.selection.contains(&change) {
                    measurement.push(sub, encoded_len(&change), self.page_bytes_max);
                }
            }
        }
        Some(())
    }

    /// Encodes the events of `page`. Blocks.
    pub(crate) fn encode(&self, page: &Page, revision: &dyn HeldRevision) -> Option<Bytes> {
        let mut encoded = Vec::with_capacity(page.bytes);
        let mut subs = page.subs.clone();
        while !subs.is_empty() {
            let part = self.read_part(revision, subs.clone())?;
            subs.start = part.last()?.0 + 1;
            for (_, change) in part.iter().filter(|(_, change)| self.selection.contains(change)) {
                let prev_kv = match &change.previous {
                    None => None,
                    Some(Previous::Loaded(record)) => Some(record.clone()),
                    Some(Previous::Unloaded(version)) => Some(revision.read_previous(change.record.key(), *version)?),
                };
                prost::encoding::message::encode(EVENTS_TAG, &event(change, prev_kv), &mut encoded);
            }
        }
        // A compaction at this very revision drops the first of two changes to one key.
        (encoded.len() == page.bytes).then(|| encoded.into())
    }

    fn read_part(&self, revision: &dyn HeldRevision, subs: Range<u32>) -> Option<Vec<(u32, Change)>> {
        if subs.is_empty() { Some(Vec::new()) } else { revision.read_part(subs, self.selection.flags.wants_prev_kv()) }
    }
}

impl Measurement {
    fn push(&mut self, sub: u32, bytes: usize, page_bytes_max: usize) {
        match self.pages.last_mut() {
            Some(page) if page.bytes + bytes <= page_bytes_max && self.last_page_read_bytes < READ_BYTES_MAX.get() => {
                page.subs.end = sub + 1;
                page.bytes += bytes;
                page.events += 1;
            }
            _ => {
                self.pages.push(Page { subs: sub..sub + 1, bytes, events: 1 });
                self.last_page_read_bytes = 0;
            }
        }
    }
}

/// Returns the size of a change's event as a field of a `WatchResponse`.
fn encoded_len(change: &Change) -> usize {
    let previous_bytes = change.previous.as_ref().map_or(0, |previous| len_with_header(previous.size()));
    len_with_header(event(change, None).encoded_len() + previous_bytes)
}

//! The events of one response, and the loading of their previous records. Built by `watcher`, and
//! completed by `stream`.

use std::io;

use kelson_base::proto::mvccpb::Event;
use kelson_base::proto::mvccpb::event::EventType;
use kelson_base::proto::{Record, RecordRef, Version};

use super::History;
use crate::state::{Change, ChangeKind, Previous};

/// The field number of `WatchResponse.events`.
pub(super) const EVENTS_TAG: u32 = 11;
/// The record bytes that a stream loads from the caches at once, which takes up to a millisecond.
const INLINE_BYTES_MAX: usize = 256 << 10;
/// The fixed cost of loading a record, in bytes.
const RECORD_COST_BYTES: usize = 384;

/// Builds the event for a change.
pub(super) fn event(change: &Change, prev_kv: Option<Record>) -> Event {
    let kind = match change.kind {
        ChangeKind::Put => EventType::Put,
        ChangeKind::Delete => EventType::Delete,
    };
    Event { r#type: kind.into(), kv: Some(change.record.clone()), prev_kv }
}

/// Events whose previous records may have yet to be loaded. As in etcd, an event gets no `prev_kv`
/// if a compaction drops that record first.
#[derive(Debug, Default)]
pub(super) struct Events {
    pub list: Vec<Event>,
    /// The index of each event that lacks its `prev_kv`, and the version of that record.
    unloaded: Vec<(usize, Version)>,
    /// The total size of all records that were pushed, loaded or not.
    pub(crate) pushed_bytes: usize,
}

impl Events {
    /// Appends the event for `change`.
    pub(crate) fn push(&mut self, change: &Change, previous: Option<&Previous>) {
        self.pushed_bytes += change.record.size() + previous.map_or(0, Previous::size);
        let prev_kv = previous.and_then(|previous| match previous {
            Previous::Loaded(record) => Some(record.clone()),
            Previous::Unloaded(version) => {
                self.unloaded.push((self.list.len(), *version));
                None
            }
        });
        self.list.push(event(change, prev_kv));
    }

    /// Keeps only the first `len` events.
    pub(crate) fn truncate(&mut self, len: usize) {
        self.list.truncate(len);
        self.unloaded.retain(|(index, _)| *index < len);
    }

    /// Loads previous records without waiting for the disk. Returns true if none is left.
    pub(crate) fn try_load(&mut self, history: &dyn History) -> bool {
        let mut bytes = 0;
        self.unloaded.retain(|&(index, version)| {
            if bytes >= INLINE_BYTES_MAX || history.is_unloaded() {
                return true;
            }
            bytes += RECORD_COST_BYTES + version.size as usize;
            let event = &mut self.list[index];
            let Some(record) = locate(history, event, version) else { return false };
            event.prev_kv = record.try_load();
            event.prev_kv.is_none()
        });
        self.unloaded.is_empty()
    }

    /// Returns the complete events. Blocks.
    ///
    /// # Errors
    /// Fails if a record is unreadable, which stops the member.
    pub(crate) fn load(mut self, history: &dyn History) -> io::Result<Vec<Event>> {
        for (index, version) in self.unloaded {
            let event = &mut self.list[index];
            event.prev_kv = locate(history, event, version).map(|record| record.load()).transpose()?;
        }
        Ok(self.list)
    }
}

fn locate(history: &dyn History, event: &Event, version: Version) -> Option<RecordRef> {
    history.locate(event.kv.as_ref()?.key(), version)
}

//! The model's MVCC store, which keeps every version of every key until it is compacted.
//!
//! The `api` checker clones and compares it for each candidate order. The other checkers fill it
//! with millions of recorded revisions, through `history::store`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::{Predicted, contains, ensure, errors, pb, watch_key};
use crate::proto::mvccpb::event::EventType;
use crate::proto::mvccpb::{Event, KeyValue};

/// A revision that changed a key, and the result. `None` is a tombstone.
type Version = (i64, Option<KeyValue>);

/// Clones share their data until they are written.
#[derive(Clone, PartialEq, Eq)]
pub struct Store {
    revision: i64,
    /// The compact revision, or -1 before the first compaction.
    pub compacted: i64,
    /// The versions of each key, oldest first.
    versions: Arc<BTreeMap<Bytes, Arc<Vec<Version>>>>,
    /// The events that watches can still receive, by revision.
    events: Arc<BTreeMap<i64, Arc<[Event]>>>,
}

impl Default for Store {
    fn default() -> Self {
        Self::new(1)
    }
}

impl Store {
    /// Creates an empty store at `revision`.
    pub fn new(revision: i64) -> Self {
        Self { revision, compacted: -1, versions: Arc::default(), events: Arc::default() }
    }

    pub fn oldest(&self) -> i64 {
        self.compacted.max(1)
    }

    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the events of a revision, or none if it is not readable.
    pub fn changes(&self, revision: i64) -> &[Event] {
        self.events.get(&revision).map_or(&[], |events| events)
    }

    /// Starts over with the keys that a new server created by itself, each at its revision.
    pub fn adopt(&mut self, kvs: &[KeyValue], revision: i64) {
        *self = Self::default();
        for revision in 1..=revision {
            let new = kvs.iter().filter(|kv| kv.mod_revision == revision);
            let events = new.map(|kv| Event { kv: Some(KeyValue { version: 1, ..kv.clone() }), ..Default::default() });
            self.commit(revision, events.collect());
        }
    }

    /// Returns the key-value pairs of a request's range as of revision `at`, in key order.
    pub fn range<'a>(&'a self, start: &[u8], end: &[u8], at: i64) -> impl Iterator<Item = &'a KeyValue> {
        self.versions
            .range::<[u8], _>((Bound::Included(start), Bound::Unbounded))
            .take_while(move |(key, _)| contains(start, end, key))
            .filter_map(move |(_, versions)| visible(versions, at))
    }

    /// Returns the current key-value pairs in key order.
    pub fn kvs(&self) -> Vec<&KeyValue> {
        self.range(b"", b"\0", self.revision).collect()
    }

    pub fn get(&self, key: &[u8]) -> Option<&KeyValue> {
        visible(self.versions.get(key)?, self.revision)
    }

    /// Returns true if the current revision has two events for one key.
    pub fn changed_a_key_twice(&self) -> bool {
        let events = self.changes(self.revision);
        let keys = events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| &kv.key);
        keys.collect::<BTreeSet<_>>().len() < events.len()
    }

    /// Returns the keys of a lease in ascending order.
    pub fn attached(&self, lease: i64) -> Vec<Bytes> {
        self.kvs().iter().filter(|kv| lease != 0 && kv.lease == lease).map(|kv| kv.key.clone()).collect()
    }

    /// Checks that a revision is readable. 0 means the current one.
    pub fn resolve(&self, revision: i64) -> Predicted<i64> {
        let revision = if revision == 0 { self.revision() } else { revision };
        ensure(revision <= self.revision(), errors::FUTURE_REVISION)?;
        ensure(revision >= self.compacted, errors::COMPACTED)?;
        Ok(revision)
    }

    /// Discards all that is no longer readable, so that stores which differed only there become equal.
    pub fn compact(&mut self, revision: i64) -> Predicted<()> {
        ensure(revision > self.compacted.max(0), errors::COMPACTED)?;
        self.resolve(revision)?;
        Arc::make_mut(&mut self.versions).retain(|_, versions| {
            let discarded = count_until(versions, revision) - usize::from(visible(versions, revision).is_some());
            if discarded > 0 {
                *versions = Arc::new(versions[discarded..].to_vec());
            }
            !versions.is_empty()
        });
        Arc::make_mut(&mut self.events).retain(|at, _| *at >= revision);
        self.compacted = revision;
        Ok(())
    }

    /// Advances to `revision`, whose changes are `events`.
    pub(super) fn commit(&mut self, revision: i64, events: Vec<Event>) {
        let change = |event: &Event| {
            let kv = event.kv.as_ref().expect("the model's events have a key");
            (kv.key.clone(), (event.r#type() == EventType::Put).then(|| kv.clone()))
        };
        self.add_versions(revision, events.iter().map(change));
        Arc::make_mut(&mut self.events).insert(revision, events.into());
    }

    /// Advances to `revision`, which gives each key of `changes` a new version or a tombstone.
    /// Watches do not see these changes.
    pub fn add_versions(&mut self, revision: i64, changes: impl Iterator<Item = (Bytes, Option<KeyValue>)>) {
        self.revision = revision;
        let versions = Arc::make_mut(&mut self.versions);
        for (key, kv) in changes {
            Arc::make_mut(versions.entry(key).or_default()).push((revision, kv));
        }
    }

    /// Returns what a watch with a positive start revision receives up to revision `last`.
    pub fn events(&self, watch: &pb::WatchCreateRequest, last: i64) -> pb::WatchResponse {
        let mut response = pb::WatchResponse { watch_id: watch.watch_id, ..Default::default() };
        if watch.start_revision < self.compacted {
            return pb::WatchResponse { canceled: true, compact_revision: self.compacted, ..response };
        }
        let start = watch_key(watch);
        for revision in watch.start_revision.max(1)..=last.min(self.revision()) {
            for event in self.changes(revision) {
                let is_watched = event.kv.as_ref().is_some_and(|kv| contains(&start, &watch.range_end, &kv.key));
                // A filter has the number of the event type that it removes.
                if is_watched && !watch.filters.contains(&event.r#type) {
                    let prev_kv = event.prev_kv.clone().filter(|_| watch.prev_kv && revision > self.compacted);
                    response.events.push(Event { prev_kv, ..event.clone() });
                }
            }
        }
        response
    }
}

/// Returns the number of versions up to revision `at`.
fn count_until(versions: &[Version], at: i64) -> usize {
    versions.partition_point(|(revision, _)| *revision <= at)
}

/// Returns a key as of revision `at`.
fn visible(versions: &[Version], at: i64) -> Option<&KeyValue> {
    versions[..count_until(versions, at)].last()?.1.as_ref()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(store: &mut Store, key: &'static str, value: &'static str) {
        let request = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        store.write(&BTreeMap::new(), |txn| txn.put(&request)).unwrap();
    }

    /// Otherwise the checker's candidates would never merge.
    #[test]
    fn stores_that_differ_only_in_compacted_revisions_are_equal() {
        let [mut first, mut second] = ["one", "other"].map(|name| {
            let mut store = Store::default();
            put(&mut store, name, "deleted");
            let delete = pb::DeleteRangeRequest { key: name.into(), ..Default::default() };
            store.write(&BTreeMap::new(), |txn| Ok(txn.delete(&delete))).unwrap();
            put(&mut store, "overwritten", name);
            put(&mut store, "overwritten", "kept");
            put(&mut store, "newest", "kept");
            store
        });
        assert!(first != second);

        first.compact(first.revision()).unwrap();
        second.compact(second.revision()).unwrap();
        assert!(first == second);
        assert_eq!(first.kvs().len(), 2);
    }
}

//! The model's store in the history's types. The semantics are those of `api::model`.
//!
//! Checkers use it to compute the expected response, given the order of changes that the server
//! reported. The simulator uses it to produce responses. It has no time, leases or compaction.

use super::op::{Kv, Reply, Request};
use super::protobuf::{
    bytes_of, delete_of, event_of, key_value_of, kv_of, of_delete, of_put, of_range, of_txn, put_of, range_of, text,
    txn_of,
};
use super::stream::{Event, Log};
use crate::api;

/// Every revision of every key.
pub struct Store(api::Store);

/// The result of evaluating a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effect {
    /// The expected response.
    pub reply: Reply,
    /// The changes, in order. If there are none, the revision does not advance.
    pub events: Vec<Event>,
}

impl Store {
    /// Creates an empty store at `revision`.
    pub fn new(revision: i64) -> Self {
        Self(api::Store::new(revision))
    }

    /// Builds a store by replaying `log`, keeping all intermediate revisions.
    pub fn of(log: &Log) -> Self {
        let mut store = Self::new(log.base);
        log.entries.values().for_each(|entry| store.commit(entry.rev, &entry.events));
        store
    }

    /// Returns the current revision.
    pub fn revision(&self) -> i64 {
        self.0.revision()
    }

    /// Returns `key` as of revision `at`.
    pub fn get(&self, key: &str, at: i64) -> Option<Kv> {
        self.range(key, None, at).pop()
    }

    /// Returns the keys in `key..end` as of revision `at`, in key order. Without `end`, only `key`
    /// matches.
    pub fn range(&self, key: &str, end: Option<&str>, at: i64) -> Vec<Kv> {
        self.0.range(key.as_bytes(), end.unwrap_or_default().as_bytes(), at).cloned().map(kv_of).collect()
    }

    /// Commits `events` as the next revision, exactly as the server reported them.
    pub fn commit(&mut self, revision: i64, events: &[Event]) {
        let change = |event: &Event| (bytes_of(&event.kv.key), (!event.deleted).then(|| key_value_of(&event.kv)));
        self.0.add_versions(revision, events.iter().map(change));
    }

    /// Evaluates a KV request against the state at `base` without committing it. Any changes get
    /// the next revision.
    pub fn evaluate(&self, request: &Request, base: i64) -> Effect {
        let mut txn = self.0.begin_unchecked(base);
        let reply = match request {
            Request::Range(range) => txn.range(&range_of(range), None).map(of_range),
            Request::Put(put) => txn.put(&put_of(put)).map(of_put),
            Request::Delete(delete) => Ok(of_delete(txn.delete(&delete_of(delete)))),
            Request::Txn(request) => txn.txn(&txn_of(request), None).map(of_txn),
            _ => Ok(Reply::default()),
        };
        let reply = reply.expect("only `ignore_value` and `ignore_lease` can fail, and a history has neither");
        let events: Vec<Event> =
            txn.into_events().into_iter().map(|event| Event { prev: None, ..event_of(event) }).collect();
        Effect { reply: Reply { rev: base + i64::from(!events.is_empty()), ..reply }, events }
    }

    /// Returns the delete events, at `revision`, for all keys attached to `lease` at `base`.
    pub fn lease_deletions(&self, lease: i64, base: i64, revision: i64) -> Vec<Event> {
        let attached = self.0.range(b"", b"\0", base).filter(|kv| kv.lease == lease);
        let tombstones = attached.map(|kv| Kv { key: text(&kv.key), mod_revision: revision, ..Kv::default() });
        tombstones.map(|kv| Event { kv, deleted: true, prev: None }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::op::{Compare, Delete, Expected, Range, SortBy, Txn};

    fn apply(store: &mut Store, request: &Request) -> Reply {
        let base = store.revision();
        let effect = store.evaluate(request, base);
        if !effect.events.is_empty() {
            store.commit(base + 1, &effect.events);
        }
        effect.reply
    }

    #[test]
    fn versions_and_revisions_follow_etcds_rules() {
        let mut store = Store::new(1);
        apply(&mut store, &Request::put("a", "1"));
        apply(&mut store, &Request::put("a", "2"));
        let kv = store.get("a", 3).unwrap();
        assert_eq!((kv.create_revision, kv.mod_revision, kv.version), (2, 3, 2));
        let delete = Request::Delete(Delete { key: "a".into(), ..Delete::default() });
        assert_eq!((apply(&mut store, &delete).rev, apply(&mut store, &delete).rev), (4, 4));
        apply(&mut store, &Request::put("a", "3"));
        assert_eq!(
            (store.get("a", 4), store.get("a", 5).unwrap().version, store.get("a", 2).unwrap().version),
            (None, 1, 1)
        );
    }

    #[test]
    fn txn_reads_own_writes_in_one_revision() {
        let mut store = Store::new(1);
        apply(&mut store, &Request::put("a", "1"));
        let compare = vec![Compare::equal("a", Expected::Value("1".into()))];
        let success = vec![Request::put("b", "2"), Request::list("")];
        let txn = Request::Txn(Txn { compare, success, failure: vec![] });
        let reply = apply(&mut store, &txn);
        assert_eq!((reply.rev, reply.succeeded, reply.replies[1].count), (3, true, 2));
        let missing = vec![Compare::equal("c", Expected::Value(String::new()))];
        assert!(!apply(&mut store, &Request::Txn(Txn { compare: missing, ..Txn::default() })).succeeded);
    }

    #[test]
    fn limit_applies_after_sort_and_filters_and_keeps_count() {
        let mut store = Store::new(1);
        ["c", "a", "b"].iter().for_each(|key| drop(apply(&mut store, &Request::put(*key, *key))));
        let Request::Range(all) = Request::list("") else { unreachable!() };
        let range = Range { sort: Some((SortBy::Mod, true)), limit: 2, ..all };
        let reply = apply(&mut store, &Request::Range(range.clone()));
        assert_eq!(reply.kvs.iter().map(|kv| kv.key.as_str()).collect::<String>(), "ba");
        assert_eq!((reply.count, reply.more), (3, true));
        let reply = apply(&mut store, &Request::Range(Range { bounds: [3, 0, 0, 0], limit: 0, revision: 3, ..range }));
        assert_eq!((reply.kvs.len(), reply.count, reply.more), (1, 2, false));
    }
}

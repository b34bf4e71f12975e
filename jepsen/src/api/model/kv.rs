//! The model's key-value store, which keeps a full copy of the key space for every revision.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use pb::response_op::Response;

use super::{Op, Predicted, contains, ensure, errors, pb, watch_key};
use crate::api::message::header;
use crate::proto::mvccpb::event::EventType;
use crate::proto::mvccpb::{Event, KeyValue};

type Leases = BTreeMap<i64, i64>;

#[derive(Default, PartialEq, Eq)]
struct Revision {
    events: Vec<Event>,
    /// Sorted by key.
    kvs: Vec<Arc<KeyValue>>,
}

impl Revision {
    fn range(&self, start: &[u8], end: &[u8]) -> impl Iterator<Item = &KeyValue> {
        let from = self.kvs.partition_point(|kv| kv.key < start);
        self.kvs[from..].iter().map(|kv| &**kv).take_while(move |kv| contains(start, end, &kv.key))
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct Store {
    /// The compact revision, or -1 before the first compaction.
    pub compacted: i64,
    /// Every revision that is not compacted. Never empty.
    history: Arc<Vec<Arc<Revision>>>,
}

impl Default for Store {
    fn default() -> Self {
        Self { compacted: -1, history: Arc::new(vec![Arc::default()]) }
    }
}

impl Store {
    pub fn oldest(&self) -> i64 {
        self.compacted.max(1)
    }

    pub fn revision(&self) -> i64 {
        self.oldest() + self.history.len() as i64 - 1
    }

    fn at(&self, revision: i64) -> &Revision {
        &self.history[(revision - self.oldest()) as usize]
    }

    fn current(&self) -> &Revision {
        self.at(self.revision())
    }

    /// Returns the events of a revision, or none if it is not readable.
    pub fn changes(&self, revision: i64) -> &[Event] {
        if (self.oldest()..=self.revision()).contains(&revision) { &self.at(revision).events } else { &[] }
    }

    /// Adds the keys that a new server created by itself, each at its revision.
    pub fn adopt(&mut self, kvs: &[KeyValue], revision: i64) {
        let at = |revision: i64| {
            let kvs =
                kvs.iter().filter(|kv| kv.mod_revision <= revision).map(|kv| KeyValue { version: 1, ..kv.clone() });
            let new = kvs.clone().filter(|kv| kv.mod_revision == revision);
            let events = new.map(|kv| Event { kv: Some(kv), ..Default::default() }).collect();
            Arc::new(Revision { events, kvs: kvs.map(Arc::new).collect() })
        };
        self.history = Arc::new((1..=revision).map(at).collect());
    }

    /// Returns the current key-value pairs.
    pub fn kvs(&self) -> &[Arc<KeyValue>] {
        &self.current().kvs
    }

    pub fn get(&self, key: &[u8]) -> Option<&KeyValue> {
        self.kvs().binary_search_by(|kv| kv.key[..].cmp(key)).ok().map(|at| &*self.kvs()[at])
    }

    /// Returns true if the current revision has two events for one key.
    pub fn changed_a_key_twice(&self) -> bool {
        let keys = self.current().events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| &kv.key);
        keys.collect::<std::collections::BTreeSet<_>>().len() < self.current().events.len()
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

    pub fn compact(&mut self, revision: i64) -> Predicted<()> {
        ensure(revision > self.compacted.max(0), errors::COMPACTED)?;
        self.resolve(revision)?;
        self.history = Arc::new(self.history[(revision - self.oldest()) as usize..].to_vec());
        self.compacted = revision;
        Ok(())
    }

    pub fn begin(&self) -> Txn<'_> {
        Txn { store: self, next: Revision { events: Vec::new(), kvs: self.kvs().to_vec() } }
    }

    /// Runs `body`, and commits its changes as one revision unless it fails.
    pub fn write<T>(&mut self, body: impl FnOnce(&mut Txn<'_>) -> Predicted<T>) -> Predicted<T> {
        let mut txn = self.begin();
        let response = body(&mut txn)?;
        let next = txn.next;
        if !next.events.is_empty() {
            Arc::make_mut(&mut self.history).push(Arc::new(next));
        }
        Ok(response)
    }

    /// Returns what a watch with a positive start revision receives up to revision `last`.
    pub fn events(&self, watch: &pb::WatchCreateRequest, last: i64) -> pb::WatchResponse {
        let mut response = pb::WatchResponse { watch_id: watch.watch_id, ..Default::default() };
        if watch.start_revision < self.compacted {
            return pb::WatchResponse { canceled: true, compact_revision: self.compacted, ..response };
        }
        let start = watch_key(watch);
        for revision in watch.start_revision.max(1)..=last.min(self.revision()) {
            for event in &self.at(revision).events {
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

/// An uncommitted revision. Ranges see its writes, but comparisons and preconditions do not.
pub struct Txn<'a> {
    store: &'a Store,
    next: Revision,
}

impl Txn<'_> {
    fn header(&self) -> Option<pb::ResponseHeader> {
        header(self.store.revision() + i64::from(!self.next.events.is_empty()))
    }

    pub fn range(&self, request: &pb::RangeRequest, seen: Option<&pb::RangeResponse>) -> Predicted<pb::RangeResponse> {
        use pb::range_request::{SortOrder, SortTarget};
        let state =
            if request.revision > 0 { self.store.at(self.store.resolve(request.revision)?) } else { &self.next };
        let mut kvs: Vec<&KeyValue> = state.range(&request.key, &request.range_end).collect();
        let count = kvs.len() as i64;
        let limit = if request.limit > 0 { request.limit as usize } else { usize::MAX };
        let modified = (request.min_mod_revision, request.max_mod_revision);
        let created = (request.min_create_revision, request.max_create_revision);
        if request.sort_order() == SortOrder::None && [modified, created] == [(0, 0); 2] {
            // Without an explicit order, etcd sorts only the keys that it fetches for the limit.
            kvs.truncate(limit.saturating_add(1));
        }
        let is_within = |revision, (min, max): (i64, i64)| revision >= min && (max == 0 || revision <= max);
        kvs.retain(|kv| {
            !request.count_only && is_within(kv.mod_revision, modified) && is_within(kv.create_revision, created)
        });
        let seen = seen.map_or(&[][..], |seen| &seen.kvs);
        if request.sort_target() != SortTarget::Key {
            // Ties may come in any order, so the stable sort below starts from the server's.
            let positions: BTreeMap<_, _> = seen.iter().map(|kv| &kv.key).zip(0..).collect();
            kvs.sort_by_cached_key(|kv| positions.get(&kv.key).copied().unwrap_or(usize::MAX));
        }
        kvs.sort_by(|a, b| {
            let order = match request.sort_target() {
                SortTarget::Key => a.key.cmp(&b.key),
                SortTarget::Version => a.version.cmp(&b.version),
                SortTarget::Create => a.create_revision.cmp(&b.create_revision),
                SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
                SortTarget::Value => a.value.cmp(&b.value),
            };
            if request.sort_order() == SortOrder::Descend { order.reverse() } else { order }
        });
        let more = kvs.len() > limit;
        let mut kvs: Vec<KeyValue> = kvs.into_iter().take(limit).cloned().collect();
        if request.keys_only {
            // etcd 3.7 also omits the leases.
            let has_leases = seen.iter().any(|kv| kv.lease != 0);
            kvs.iter_mut().for_each(|kv| (kv.value, kv.lease) = (Bytes::new(), if has_leases { kv.lease } else { 0 }));
        }
        Ok(pb::RangeResponse { header: self.header(), kvs, more, count })
    }

    pub fn put(&mut self, request: &pb::PutRequest, leases: &Leases) -> Predicted<pb::PutResponse> {
        ensure(request.lease == 0 || leases.contains_key(&request.lease), errors::LEASE_NOT_FOUND)?;
        let previous = self.next.range(&request.key, &[]).next().cloned();
        ensure(previous.is_some() || !(request.ignore_value || request.ignore_lease), errors::KEY_NOT_FOUND)?;
        let revision = self.store.revision() + 1;
        let old = previous.clone().unwrap_or(KeyValue { create_revision: revision, ..Default::default() });
        let kv = KeyValue {
            key: request.key.clone(),
            value: if request.ignore_value { old.value } else { request.value.clone() },
            lease: if request.ignore_lease { old.lease } else { request.lease },
            create_revision: old.create_revision,
            mod_revision: revision,
            version: old.version + 1,
        };
        match self.next.kvs.binary_search_by(|other| other.key.cmp(&kv.key)) {
            Ok(at) => self.next.kvs[at] = Arc::new(kv.clone()),
            Err(at) => self.next.kvs.insert(at, Arc::new(kv.clone())),
        }
        self.next.events.push(Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv: previous.clone() });
        Ok(pb::PutResponse { header: self.header(), prev_kv: previous.filter(|_| request.prev_kv) })
    }

    pub fn delete(&mut self, request: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let from = self.next.kvs.partition_point(|kv| kv.key < request.key);
        let count = self.next.range(&request.key, &request.range_end).count();
        let removed: Vec<KeyValue> = self.next.kvs.drain(from..from + count).map(Arc::unwrap_or_clone).collect();
        for old in &removed {
            let kv = KeyValue { key: old.key.clone(), mod_revision: self.store.revision() + 1, ..Default::default() };
            self.next.events.push(Event { r#type: EventType::Delete.into(), kv: Some(kv), prev_kv: Some(old.clone()) });
        }
        let deleted = removed.len() as i64;
        pb::DeleteRangeResponse {
            header: self.header(),
            deleted,
            prev_kvs: if request.prev_kv { removed } else { Vec::new() },
        }
    }

    pub fn txn(
        &mut self,
        request: &pb::TxnRequest,
        leases: &Leases,
        seen: Option<&pb::TxnResponse>,
    ) -> Predicted<pb::TxnResponse> {
        let succeeded = request.compare.iter().all(|compare| holds(compare, self.store.current()));
        let branch = if succeeded { &request.success } else { &request.failure };
        let mut responses = Vec::new();
        for op in branch.iter().filter_map(|op| op.request.as_ref()) {
            let seen = seen.and_then(|seen| seen.responses.get(responses.len())).and_then(|op| op.response.as_ref());
            let response = match op {
                Op::RequestRange(range) => {
                    // Unlike in a plain range, a negative revision counts as compacted.
                    self.store.resolve(range.revision)?;
                    let seen = if let Some(Response::ResponseRange(seen)) = seen { Some(seen) } else { None };
                    Response::ResponseRange(self.range(range, seen)?)
                }
                Op::RequestPut(put) => Response::ResponsePut(self.put(put, leases)?),
                Op::RequestDeleteRange(delete) => Response::ResponseDeleteRange(self.delete(delete)),
                Op::RequestTxn(nested) => {
                    let seen = if let Some(Response::ResponseTxn(seen)) = seen { Some(seen) } else { None };
                    Response::ResponseTxn(self.txn(nested, leases, seen)?)
                }
            };
            responses.push(pb::ResponseOp { response: Some(response) });
        }
        Ok(pb::TxnResponse { header: header(0), succeeded, responses })
    }
}

fn holds(compare: &pb::Compare, state: &Revision) -> bool {
    let mut kvs = state.range(&compare.key, &compare.range_end).peekable();
    if kvs.peek().is_none() {
        return compare.target() != pb::compare::CompareTarget::Value && holds_for(compare, &KeyValue::default());
    }
    kvs.all(|kv| holds_for(compare, kv))
}

fn holds_for(compare: &pb::Compare, kv: &KeyValue) -> bool {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    // An operand for another target counts as zero.
    let mut operand = KeyValue::default();
    match compare.target_union.clone() {
        Some(TargetUnion::Version(version)) => operand.version = version,
        Some(TargetUnion::CreateRevision(revision)) => operand.create_revision = revision,
        Some(TargetUnion::ModRevision(revision)) => operand.mod_revision = revision,
        Some(TargetUnion::Value(value)) => operand.value = value,
        Some(TargetUnion::Lease(lease)) => operand.lease = lease,
        None => {}
    }
    let order = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => kv.version.cmp(&operand.version),
        Ok(CompareTarget::Create) => kv.create_revision.cmp(&operand.create_revision),
        Ok(CompareTarget::Mod) => kv.mod_revision.cmp(&operand.mod_revision),
        Ok(CompareTarget::Value) => kv.value.cmp(&operand.value),
        Ok(CompareTarget::Lease) => kv.lease.cmp(&operand.lease),
        Err(_) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}

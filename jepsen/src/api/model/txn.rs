//! Evaluates ranges, puts, deletes and transactions on one revision of the model's store. Every
//! checker that predicts a response gets it from here.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use pb::response_op::Response;

use super::kv::Store;
use super::{Op, Predicted, contains, ensure, errors, pb};
use crate::api::message::header;
use crate::proto::mvccpb::event::EventType;
use crate::proto::mvccpb::{Event, KeyValue};

type Leases = BTreeMap<i64, i64>;

/// An uncommitted revision. Ranges see its writes, but comparisons and preconditions do not.
pub struct Txn<'a> {
    store: &'a Store,
    /// The revision that the transaction reads. Its writes get the next one.
    base: i64,
    /// The existing leases, or `None` to accept every lease and every revision.
    leases: Option<&'a Leases>,
    /// The keys that the transaction has changed. `None` is a deletion.
    written: BTreeMap<Bytes, Option<KeyValue>>,
    events: Vec<Event>,
}

impl Store {
    /// Begins a transaction on the current revision. Puts may use only `leases`.
    pub fn begin<'a>(&'a self, leases: &'a Leases) -> Txn<'a> {
        Txn { leases: Some(leases), ..self.begin_unchecked(self.revision()) }
    }

    /// Begins a transaction on revision `base`, for a request that a server may have accepted. It
    /// rejects no lease and no revision.
    pub fn begin_unchecked(&self, base: i64) -> Txn<'_> {
        Txn { store: self, base, leases: None, written: BTreeMap::new(), events: Vec::new() }
    }

    /// Runs `body`, and commits its changes as one revision unless it fails.
    pub fn write<T>(&mut self, leases: &Leases, body: impl FnOnce(&mut Txn<'_>) -> Predicted<T>) -> Predicted<T> {
        let mut txn = self.begin(leases);
        let response = body(&mut txn)?;
        let events = txn.into_events();
        if !events.is_empty() {
            self.commit(self.revision() + 1, events);
        }
        Ok(response)
    }
}

impl Txn<'_> {
    /// Returns the changes, in order. If there are none, the revision does not advance.
    pub fn into_events(self) -> Vec<Event> {
        self.events
    }

    fn header(&self) -> Option<pb::ResponseHeader> {
        header(self.base + i64::from(!self.events.is_empty()))
    }

    fn check_revision(&self, revision: i64) -> Predicted<()> {
        if self.leases.is_some() { self.store.resolve(revision).map(drop) } else { Ok(()) }
    }

    /// Returns a range with the transaction's own writes, in key order.
    fn current(&self, start: &[u8], end: &[u8]) -> Vec<&KeyValue> {
        let unchanged = self.store.range(start, end, self.base).filter(|kv| !self.written.contains_key(&kv.key));
        let written = self.written.values().flatten().filter(|kv| contains(start, end, &kv.key));
        let mut kvs: Vec<&KeyValue> = unchanged.chain(written).collect();
        kvs.sort_by_key(|kv| &kv.key);
        kvs
    }

    pub fn range(&self, request: &pb::RangeRequest, seen: Option<&pb::RangeResponse>) -> Predicted<pb::RangeResponse> {
        use pb::range_request::{SortOrder, SortTarget};
        let mut kvs = if request.revision > 0 {
            self.check_revision(request.revision)?;
            self.store.range(&request.key, &request.range_end, request.revision).collect()
        } else {
            self.current(&request.key, &request.range_end)
        };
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

    pub fn put(&mut self, request: &pb::PutRequest) -> Predicted<pb::PutResponse> {
        let is_granted = self.leases.is_none_or(|leases| leases.contains_key(&request.lease));
        ensure(request.lease == 0 || is_granted, errors::LEASE_NOT_FOUND)?;
        let previous = self.current(&request.key, &[]).pop().cloned();
        ensure(previous.is_some() || !(request.ignore_value || request.ignore_lease), errors::KEY_NOT_FOUND)?;
        let revision = self.base + 1;
        let old = previous.clone().unwrap_or(KeyValue { create_revision: revision, ..Default::default() });
        let kv = KeyValue {
            key: request.key.clone(),
            value: if request.ignore_value { old.value } else { request.value.clone() },
            lease: if request.ignore_lease { old.lease } else { request.lease },
            create_revision: old.create_revision,
            mod_revision: revision,
            version: old.version + 1,
        };
        self.written.insert(kv.key.clone(), Some(kv.clone()));
        self.events.push(Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv: previous.clone() });
        Ok(pb::PutResponse { header: self.header(), prev_kv: previous.filter(|_| request.prev_kv) })
    }

    pub fn delete(&mut self, request: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let removed: Vec<KeyValue> = self.current(&request.key, &request.range_end).into_iter().cloned().collect();
        for old in &removed {
            self.written.insert(old.key.clone(), None);
            let kv = KeyValue { key: old.key.clone(), mod_revision: self.base + 1, ..Default::default() };
            self.events.push(Event { r#type: EventType::Delete.into(), kv: Some(kv), prev_kv: Some(old.clone()) });
        }
        let deleted = removed.len() as i64;
        pb::DeleteRangeResponse {
            header: self.header(),
            deleted,
            prev_kvs: if request.prev_kv { removed } else { Vec::new() },
        }
    }

    pub fn txn(&mut self, request: &pb::TxnRequest, seen: Option<&pb::TxnResponse>) -> Predicted<pb::TxnResponse> {
        let is_true =
            |compare: &pb::Compare| holds(compare, self.store.range(&compare.key, &compare.range_end, self.base));
        let succeeded = request.compare.iter().all(is_true);
        let branch = if succeeded { &request.success } else { &request.failure };
        let mut responses = Vec::new();
        for op in branch.iter().filter_map(|op| op.request.as_ref()) {
            let seen = seen.and_then(|seen| seen.responses.get(responses.len())).and_then(|op| op.response.as_ref());
            let response = match op {
                Op::RequestRange(range) => {
                    // Unlike in a plain range, a negative revision counts as compacted.
                    self.check_revision(range.revision)?;
                    let seen = if let Some(Response::ResponseRange(seen)) = seen { Some(seen) } else { None };
                    Response::ResponseRange(self.range(range, seen)?)
                }
                Op::RequestPut(put) => Response::ResponsePut(self.put(put)?),
                Op::RequestDeleteRange(delete) => Response::ResponseDeleteRange(self.delete(delete)),
                Op::RequestTxn(nested) => {
                    let seen = if let Some(Response::ResponseTxn(seen)) = seen { Some(seen) } else { None };
                    Response::ResponseTxn(self.txn(nested, seen)?)
                }
            };
            responses.push(pb::ResponseOp { response: Some(response) });
        }
        Ok(pb::TxnResponse { header: header(0), succeeded, responses })
    }
}

fn holds<'a>(compare: &pb::Compare, kvs: impl Iterator<Item = &'a KeyValue>) -> bool {
    let mut kvs = kvs.peekable();
    // A value comparison on a missing key is false for every operator.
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

//! A naive reference model of the state machine, with a full map for every revision. The property
//! tests compare the store against it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use pb::compare::TargetUnion;
use pb::request_op::Request;
use pb::response_op::Response as OpResponse;

use super::access_model::AccessModel;
use super::*;

type Map = BTreeMap<Vec<u8>, Kv>;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Kv {
    pub value: Vec<u8>,
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
    pub lease: i64,
}

/// `(is_put, key, new state, previous state)`.
pub(crate) type ModelEvent = (bool, Vec<u8>, Option<Kv>, Option<Kv>);

#[derive(Clone, Debug)]
pub(crate) struct Model {
    /// `states[r]` is the state at revision `r`. Revision 0 is never read.
    pub states: Vec<Rc<Map>>,
    pub events: BTreeMap<i64, Vec<ModelEvent>>,
    pub compact_revision: i64,
    pub leases: BTreeMap<i64, i64>,
    pub access: AccessModel,
    pub members: BTreeMap<u64, pb::Member>,
    pub downgrade: Option<String>,
}

/// The working state of a command in progress.
struct PendingWrite {
    map: Map,
    base_revision: i64,
    events: Vec<ModelEvent>,
}

impl Model {
    pub(crate) fn new() -> Self {
        let empty = Rc::new(Map::new());
        Self {
            states: vec![empty.clone(), empty],
            events: BTreeMap::new(),
            compact_revision: 0,
            leases: BTreeMap::new(),
            access: AccessModel::default(),
            members: BTreeMap::new(),
            downgrade: None,
        }
    }

    pub(crate) fn revision(&self) -> i64 {
        self.states.len() as i64 - 1
    }

    pub(crate) fn newest(&self) -> &Map {
        self.states.last().unwrap()
    }

    pub(crate) fn lease_keys(&self, id: i64) -> Vec<Vec<u8>> {
        self.newest().iter().filter(|(_, kv)| kv.lease == id).map(|(key, _)| key.clone()).collect()
    }

    pub(crate) fn apply(&mut self, command: &Command) -> Result<Response, Error> {
        let (caller, command) = command.split_caller();
        self.admit(caller, command)?;
        self.execute(command)
    }

    pub(crate) fn cluster_version(&self) -> String {
        self.downgrade.clone().unwrap_or_else(|| "3.7.0".into())
    }

    fn execute(&mut self, command: &Command) -> Result<Response, Error> {
        let mut pending =
            PendingWrite { map: self.newest().clone(), base_revision: self.revision(), events: Vec::new() };
        let response = match command {
            Command::Put(request) => {
                self.check_put(&pending, request)?;
                Response::Put(pending.put(request))
            }
            Command::DeleteRange(request) => Response::DeleteRange(pending.delete(request)),
            Command::Txn(request) => {
                let mut path = Vec::new();
                choose_path(&pending.map, request, &mut path);
                self.check(&pending, request, &mut path.clone().into_iter())?;
                Response::Txn(self.run(&mut pending, request, &mut path.into_iter()))
            }
            Command::Compact(request) => {
                if request.revision <= self.compact_revision {
                    return Err(Error::Compacted);
                }
                if request.revision > self.revision() {
                    return Err(Error::FutureRevision);
                }
                self.compact_revision = request.revision;
                Response::Compact
            }
            Command::LeaseGrant(request) => {
                if self.leases.contains_key(&request.id) {
                    return Err(Error::LeaseExists);
                }
                self.leases.insert(request.id, request.ttl);
                let (id, ttl) = (request.id, request.ttl);
                Response::LeaseGrant(pb::LeaseGrantResponse { id, ttl, ..Default::default() })
            }
            Command::LeaseRevoke(request) => {
                self.leases.remove(&request.id).ok_or(Error::LeaseNotFound)?;
                for key in self.lease_keys(request.id) {
                    pending.delete(&pb::DeleteRangeRequest { key: key.into(), ..Default::default() });
                }
                Response::LeaseRevoke
            }
            Command::Alarm(request) => Response::Alarm(self.access.alarm(request)),
            Command::Auth(change) => self.access.change(change).map(|()| Response::Auth)?,
            Command::Login(login) => self.access.log_in(login).map(|()| Response::LoggedIn)?,
            Command::Publish(member) => {
                self.members.insert(member.id, member.clone());
                Response::Published
            }
            Command::Downgrade(info) => {
                let from = self.cluster_version();
                self.downgrade = info.enabled.then(|| info.target_version.clone());
                Response::Downgraded { from, to: self.cluster_version() }
            }
            Command::SetReplica(_) | Command::PromoteReplica(_) | Command::SetQuota(_) => {
                unreachable!("it is not generated")
            }
            Command::WithCaller(_) => unreachable!("caller wrappers are never nested"),
        };
        if !pending.events.is_empty() {
            self.states.push(Rc::new(pending.map));
            self.events.insert(self.revision(), pending.events);
        }
        Ok(response)
    }

    fn check_put(&self, pending: &PendingWrite, request: &pb::PutRequest) -> Result<(), Error> {
        if request.lease != 0 && !self.leases.contains_key(&request.lease) {
            return Err(Error::LeaseNotFound);
        }
        if (request.ignore_lease || request.ignore_value) && !pending.map.contains_key(&request.key[..]) {
            return Err(Error::KeyNotFound);
        }
        Ok(())
    }

    pub(crate) fn check_revision(&self, revision: i64) -> Result<(), Error> {
        if revision > self.revision() {
            return Err(Error::FutureRevision);
        }
        if revision > 0 && revision < self.compact_revision {
            return Err(Error::Compacted);
        }
        Ok(())
    }

    fn check(
        &self,
        pending: &PendingWrite,
        txn: &pb::TxnRequest,
        path: &mut dyn Iterator<Item = bool>,
    ) -> Result<(), Error> {
        for op in branch_ops(txn, path.next().unwrap()) {
            match op.request.as_ref().unwrap() {
                Request::RequestRange(range) => self.check_revision(range.revision)?,
                Request::RequestPut(put) => self.check_put(pending, put)?,
                Request::RequestDeleteRange(_) => {}
                Request::RequestTxn(nested) => self.check(pending, nested, path)?,
            }
        }
        Ok(())
    }

    fn run(
        &self,
        pending: &mut PendingWrite,
        txn: &pb::TxnRequest,
        path: &mut dyn Iterator<Item = bool>,
    ) -> pb::TxnResponse {
        let succeeded = path.next().unwrap();
        let mut responses = Vec::new();
        for op in branch_ops(txn, succeeded) {
            let mut response = match op.request.as_ref().unwrap() {
                Request::RequestRange(range) => {
                    let map = if range.revision > 0 { &self.states[range.revision as usize] } else { &pending.map };
                    OpResponse::ResponseRange(execute_range(map, range))
                }
                Request::RequestPut(put) => OpResponse::ResponsePut(pending.put(put)),
                Request::RequestDeleteRange(delete) => OpResponse::ResponseDeleteRange(pending.delete(delete)),
                Request::RequestTxn(nested) => OpResponse::ResponseTxn(self.run(pending, nested, path)),
            };
            let revision = pending.base_revision + i64::from(!pending.events.is_empty());
            let header = Some(pb::ResponseHeader { revision, ..Default::default() });
            match &mut response {
                OpResponse::ResponseRange(response) => response.header = header,
                OpResponse::ResponsePut(response) => response.header = header,
                OpResponse::ResponseDeleteRange(response) => response.header = header,
                OpResponse::ResponseTxn(response) => response.header = Some(Default::default()),
            }
            responses.push(pb::ResponseOp { response: Some(response) });
        }
        pb::TxnResponse { header: None, succeeded, responses }
    }

    pub(crate) fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.check_revision(request.revision)?;
        let at_rev = if request.revision > 0 { request.revision } else { self.revision() };
        Ok(execute_range(&self.states[at_rev as usize], request))
    }

    pub(crate) fn txn(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        match self.clone().execute(&Command::Txn(request.clone()))? {
            Response::Txn(response) => Ok(response),
            other => panic!("{other:?}"),
        }
    }

    /// Computes etcd's `HashKV` up to a readable revision.
    pub(crate) fn hash(&self, at: i64) -> u32 {
        let visible = &self.states[at as usize];
        let visible = if visible.is_empty() { &self.states[self.compact_revision as usize] } else { visible };
        let mut hashed = b"key".to_vec();
        for (main, events) in self.events.range(..=at) {
            for (sub, (_, key, kv, _)) in events.iter().enumerate() {
                let is_visible = kv.is_some()
                    && visible.get(key) == kv.as_ref()
                    && events[sub + 1..].iter().all(|later| later.1 != *key);
                if *main > self.compact_revision || is_visible {
                    let (mark, value) =
                        kv.as_ref().map_or(("t", Record::tombstone(key, 0)), |kv| ("", record(key, kv)));
                    hashed.extend(
                        [&main.to_be_bytes()[..], b"_", &(sub as u64).to_be_bytes(), mark.as_bytes(), value.as_bytes()]
                            .concat(),
                    );
                }
            }
        }
        crc32c::crc32c(&hashed)
    }

    /// Returns the main revision and key of every version that compaction must retain, including
    /// tombstones.
    pub(crate) fn retained(&self) -> BTreeSet<(i64, Vec<u8>)> {
        let mut retained = BTreeSet::new();
        let compacted = self.compact_revision.max(1);
        for (key, kv) in self.states[compacted as usize].iter() {
            retained.insert((kv.mod_revision, key.clone()));
        }
        for (revision, events) in self.events.range(self.compact_revision..) {
            retained.extend(events.iter().map(|event| (*revision, event.1.clone())));
        }
        retained
    }
}

impl PendingWrite {
    fn put(&mut self, request: &pb::PutRequest) -> pb::PutResponse {
        let revision = self.base_revision + 1;
        let old = self.map.get(&request.key[..]).cloned();
        let mut kv = Kv {
            value: request.value.to_vec(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: request.lease,
        };
        if let Some(old) = &old {
            kv.create_revision = old.create_revision;
            kv.version = old.version + 1;
            kv.value = if request.ignore_value { old.value.clone() } else { kv.value };
            kv.lease = if request.ignore_lease { old.lease } else { kv.lease };
        }
        self.map.insert(request.key.to_vec(), kv.clone());
        let prev_kv = old.as_ref().filter(|_| request.prev_kv).map(|old| record(&request.key, old));
        self.events.push((true, request.key.to_vec(), Some(kv), old));
        pb::PutResponse { header: None, prev_kv }
    }

    fn delete(&mut self, request: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let keys: Vec<_> =
            self.map.keys().filter(|key| in_range(key, &request.key, &request.range_end)).cloned().collect();
        let mut response = pb::DeleteRangeResponse { deleted: keys.len() as i64, ..Default::default() };
        for key in keys {
            let old = self.map.remove(&key).unwrap();
            if request.prev_kv {
                response.prev_kvs.push(record(&key, &old));
            }
            self.events.push((false, key, None, Some(old)));
        }
        response
    }
}

pub(crate) fn record(key: &[u8], kv: &Kv) -> Record {
    Record::put(kelson_base::proto::Put {
        key,
        value: &kv.value,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    })
}

fn branch_ops(txn: &pb::TxnRequest, succeeded: bool) -> &[pb::RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

fn choose_path(map: &Map, txn: &pb::TxnRequest, path: &mut Vec<bool>) {
    let succeeded = txn.compare.iter().all(|compare| evaluate_compare(map, compare));
    path.push(succeeded);
    for op in branch_ops(txn, succeeded) {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            choose_path(map, nested, path);
        }
    }
}

fn evaluate_compare(map: &Map, compare: &pb::Compare) -> bool {
    let matching: Vec<&Kv> =
        map.iter().filter(|(key, _)| in_range(key, &compare.key, &compare.range_end)).map(|(_, kv)| kv).collect();
    if matching.is_empty() {
        return compare.target != 3 && compare_one(compare, &Kv::default());
    }
    matching.into_iter().all(|kv| compare_one(compare, kv))
}

fn compare_one(compare: &pb::Compare, kv: &Kv) -> bool {
    let order = match compare.target_union.as_ref().unwrap() {
        TargetUnion::Version(operand) => kv.version.cmp(operand),
        TargetUnion::CreateRevision(operand) => kv.create_revision.cmp(operand),
        TargetUnion::ModRevision(operand) => kv.mod_revision.cmp(operand),
        TargetUnion::Value(operand) => kv.value[..].cmp(&operand[..]),
        TargetUnion::Lease(operand) => kv.lease.cmp(operand),
    };
    match compare.result {
        0 => order.is_eq(),
        1 => order.is_gt(),
        2 => order.is_lt(),
        _ => order.is_ne(),
    }
}

pub(crate) fn in_range(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => key >= start,
        end => key >= start && key < end,
    }
}

fn execute_range(map: &Map, request: &pb::RangeRequest) -> pb::RangeResponse {
    let mut matching: Vec<(&Vec<u8>, &Kv)> =
        map.iter().filter(|(key, _)| in_range(key, &request.key, &request.range_end)).collect();
    let count = matching.len() as i64;
    if request.count_only {
        return pb::RangeResponse { count, ..Default::default() };
    }
    let filtered =
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    let filtered = filtered.iter().any(|bound| *bound != 0);
    let limit = if request.limit > 0 { request.limit as usize } else { usize::MAX };
    if request.sort_order == 0 && !filtered && limit < usize::MAX {
        matching.truncate(limit + 1);
    }
    matching.retain(|(_, kv)| {
        (request.min_mod_revision == 0 || kv.mod_revision >= request.min_mod_revision)
            && (request.max_mod_revision == 0 || kv.mod_revision <= request.max_mod_revision)
            && (request.min_create_revision == 0 || kv.create_revision >= request.min_create_revision)
            && (request.max_create_revision == 0 || kv.create_revision <= request.max_create_revision)
    });
    let descend = request.sort_order == 2;
    if request.sort_order != 0 || request.sort_target != 0 {
        matching.sort_by(|(a_key, a), (b_key, b)| {
            let order = match request.sort_target {
                0 => a_key.cmp(b_key),
                1 => a.version.cmp(&b.version),
                2 => a.create_revision.cmp(&b.create_revision),
                3 => a.mod_revision.cmp(&b.mod_revision),
                _ => a.value.cmp(&b.value),
            };
            if descend { order.reverse() } else { order }
        });
    }
    let more = matching.len() > limit;
    matching.truncate(limit);
    let kvs = matching.into_iter().map(|(key, kv)| {
        let record = record(key, kv);
        if request.keys_only { record.without_value() } else { record }
    });
    pb::RangeResponse { header: None, kvs: kvs.collect(), more, count }
}

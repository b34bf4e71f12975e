//! Chooses the driver's requests. The fields come from the differential test's generator; this file
//! adds the mix and adapts requests to the model's state.

use bytes::Bytes;
use pb::AlarmType;
use pb::alarm_request::AlarmAction;
use pb::request_op::Request as Op;

use super::auth_requests::{ROOT, USERS, auth_request};
use super::message::Request;
use super::model::{Model, PREHASHED, TTL_MAX_SECONDS, is_inverted};
use super::random::Random;
use super::requests::{COLD, LEASES, Now, Requests, cold};
use super::{boundaries, bulk, values};
use crate::proto::{authpb, etcdserverpb as pb};

/// The password of root. It never changes, because nemeses also log in.
pub const ROOT_PASSWORD: &str = "jepsen";
/// The member IDs in the workload's alarms. No member has them, so no server clears these alarms.
pub const ALARM_MEMBERS: [u64; 2] = [12_345, 12_346];
/// Long enough that no lease expires during a run.
const TTL_SECONDS: i64 = 1_000_000;
/// A lease that is never revoked, so that a restart has to load it instead of replaying its grant.
pub const STABLE_LEASE: i64 = 1000;
/// A lease that is never granted.
const MISSING_LEASE: i64 = 997;
/// A user and a role that are never deleted, for the same reason.
pub const STABLE_NAME: &str = "stable";
/// That role's ranges, which cover each permission type and each form of a range.
const STABLE_RANGES: [(&str, &str); 5] = [("k/", "k/100"), ("k/050", "k0"), ("a", "d"), ("x", ""), ("zz", "\0")];
/// That user's second role, which random requests change.
const CHANGING_ROLE: &str = "r1";
/// A user without a password that is never deleted.
const NO_PASSWORD_NAME: &str = "stable-no-password";
/// Maximum number of revisions between compactions, which bounds the size of a read-back.
const HISTORY_MAX: i64 = 600;
/// Maximum number of keys that a random request deletes from the large state.
const DELETED_KEYS_MAX: usize = 150;
/// Maximum number of leases with server-chosen IDs.
const CHOSEN_LEASES_MAX: usize = 2;
/// The keys in a range of [`Generator::narrow_reads`].
const NARROW_KEYS: usize = 8;
/// The number of choices for [`Generator::access_change`].
pub const ACCESS_CHANGES: usize = 10;

/// Settings that last for seconds, so that faults meet state that is no longer in the Raft log.
#[derive(Clone, Copy, Default)]
pub struct Phase {
    pub has_auth: bool,
    /// Raises NOSPACE.
    pub has_alarm: bool,
    /// Raises CORRUPT.
    pub is_corrupt: bool,
    pub changes_leases: bool,
    pub changes_users: bool,
    pub compacts: bool,
}

pub struct Generator {
    requests: Requests,
    pub phase: Phase,
    /// True while the store holds the large state of [`bulk`].
    pub is_large: bool,
}

impl Generator {
    pub fn new(seed: u64) -> Self {
        Self {
            requests: Requests { random: Random::new(seed), now: Now::default() },
            phase: Phase::default(),
            is_large: false,
        }
    }

    pub fn random(&mut self) -> &mut Random {
        &mut self.requests.random
    }

    pub fn next_phase(&mut self) {
        let random = &mut self.requests.random;
        self.phase = Phase {
            has_auth: random.percent(if self.phase.has_auth { 25 } else { 65 }),
            has_alarm: !self.phase.has_alarm && random.percent(12),
            is_corrupt: !self.phase.is_corrupt && random.percent(5),
            changes_leases: random.percent(70),
            changes_users: random.percent(70),
            compacts: random.percent(60) && !self.is_large,
        };
    }

    /// Returns root's next request towards the state that the phase needs, if one is missing.
    pub fn setup(&mut self, model: &Model) -> Option<Request> {
        let (store, auth) = (&model.store, &model.auth);
        let is_wanted = |kind| if kind == AlarmType::Corrupt { self.phase.is_corrupt } else { self.phase.has_alarm };
        if let Some(&(kind, member)) = model.alarms.iter().find(|(kind, _)| !is_wanted(*kind)) {
            return Some(alarm(AlarmAction::Deactivate, kind, member));
        }
        let missing_alarm = [AlarmType::Nospace, AlarmType::Corrupt]
            .into_iter()
            .flat_map(|kind| ALARM_MEMBERS.map(|member| (kind, member)))
            .find(|alarm| is_wanted(alarm.0) && !model.alarms.contains(alarm));
        let may_compact = !self.is_large && !model.has_alarm(AlarmType::Corrupt);
        let has_space = model.alarms.is_empty();
        let granted = auth.roles.get(STABLE_NAME).map_or(0, |role| role.len());
        let mut needed = [STABLE_NAME].into_iter().chain(self.phase.has_auth.then_some(ROOT));
        Some(if has_space && !model.leases.contains_key(&STABLE_LEASE) {
            Request::LeaseGrant(pb::LeaseGrantRequest { id: STABLE_LEASE, ttl: TTL_SECONDS })
        } else if has_space && store.attached(STABLE_LEASE).is_empty() {
            self.fill()
        } else if may_compact && (store.compacted < 0 || store.revision() - store.compacted > HISTORY_MAX) {
            Request::Compact(pb::CompactionRequest {
                revision: (store.revision() - HISTORY_MAX / 4).max(2),
                physical: false,
            })
        } else if !auth.roles.contains_key(STABLE_NAME) {
            Request::RoleAdd(pb::AuthRoleAddRequest { name: STABLE_NAME.into() })
        } else if auth.users.contains_key(STABLE_NAME) && !auth.roles.contains_key(CHANGING_ROLE) {
            Request::RoleAdd(pb::AuthRoleAddRequest { name: CHANGING_ROLE.into() })
        } else if auth.users.contains_key(STABLE_NAME) && !auth.has_role(STABLE_NAME, CHANGING_ROLE) {
            Request::UserGrantRole(pb::AuthUserGrantRoleRequest {
                user: STABLE_NAME.into(),
                role: CHANGING_ROLE.into(),
            })
        } else if let Some(&(key, end)) = STABLE_RANGES.get(granted) {
            let perm =
                Some(authpb::Permission { perm_type: granted as i32 % 3, key: key.into(), range_end: end.into() });
            Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: STABLE_NAME.into(), perm })
        } else if let Some(name) = needed.find(|name| !auth.has_role(name, name)) {
            if auth.users.contains_key(name) {
                Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() })
            } else {
                Request::UserAdd(pb::AuthUserAddRequest {
                    name: name.into(),
                    password: self.password(name),
                    ..Default::default()
                })
            }
        } else if !auth.users.contains_key(NO_PASSWORD_NAME) {
            let options = Some(authpb::UserAddOptions { no_password: true });
            Request::UserAdd(pb::AuthUserAddRequest { name: NO_PASSWORD_NAME.into(), options, ..Default::default() })
        } else if self.phase.has_auth != auth.is_enabled {
            set_auth(self.phase.has_auth)
        } else {
            let (kind, member) = missing_alarm?;
            alarm(AlarmAction::Activate, kind, member)
        })
    }

    /// Returns a transaction that puts many keys, some with the stable lease.
    fn fill(&mut self) -> Request {
        let puts = (0..COLD).step_by(2 + self.random().below(12)).enumerate().map(|(count, index)| {
            let lease = if count % 3 == 0 { STABLE_LEASE } else { 0 };
            let put = pb::PutRequest { key: cold(index), value: cold(count), lease, ..Default::default() };
            pb::RequestOp { request: Some(Op::RequestPut(put)) }
        });
        Request::Txn(pb::TxnRequest { success: puts.collect(), ..Default::default() })
    }

    fn password(&mut self, user: &str) -> String {
        if user == ROOT { ROOT_PASSWORD.into() } else { format!("{user}-{}", self.random().below(3)) }
    }

    /// Returns a random request of any kind.
    pub fn next(&mut self, model: &Model) -> Request {
        self.requests.now = Now { revision: model.store.revision(), compacted: model.store.oldest() };
        match self.random().below(100) {
            0..10 => self.lease(model),
            10..24 if self.phase.changes_users => self.auth(),
            24 if self.phase.compacts => Request::Compact(pb::CompactionRequest {
                revision: self.requests.revision(),
                physical: self.random().percent(50),
            }),
            25..29 => Request::WatchCreate(self.requests.watch()),
            // etcd's RangeStream cannot sort.
            29..32 => {
                Request::RangeStream(pb::RangeRequest { sort_order: 0, sort_target: 0, ..self.requests.range_stream() })
            }
            32 => Request::HashKv(pb::HashKvRequest { revision: self.requests.revision().max(0) }),
            33 => {
                let action = self.random().pick(&[AlarmAction::Get, AlarmAction::Activate, AlarmAction::Deactivate]);
                let kind = self.random().pick(&[AlarmType::None, AlarmType::Nospace, AlarmType::Corrupt]);
                alarm(action, kind, self.random().pick(&ALARM_MEMBERS))
            }
            34 => {
                let name = self.random().pick(&USERS);
                Request::Authenticate(pb::AuthenticateRequest { name: name.into(), password: self.password(name) })
            }
            _ => self.kv(model),
        }
    }

    /// Returns a further watch for a stream, often for the same keys as its `first`.
    pub fn added_watch(&mut self, first: &pb::WatchCreateRequest) -> pb::WatchCreateRequest {
        let mut create = self.requests.watch();
        if is_inverted(&create.key, &create.range_end) || self.random().percent(35) {
            (create.key, create.range_end) = (first.key.clone(), first.range_end.clone());
        }
        create
    }

    /// Returns a request to send while watches are open.
    pub fn watched(&mut self, model: &Model) -> Request {
        match self.random().below(20) {
            0 | 1 => self.lease(model),
            // This removes no permission, so all watches must continue.
            2 if self.phase.changes_users => {
                let perm = Some(authpb::Permission { key: "z".into(), ..Default::default() });
                Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: CHANGING_ROLE.into(), perm })
            }
            _ => self.kv(model),
        }
    }

    /// Returns a random range, put, delete or transaction.
    pub fn kv(&mut self, model: &Model) -> Request {
        self.requests.now = Now { revision: model.store.revision(), compacted: model.store.oldest() };
        let mut request =
            if self.is_large && self.random().percent(60) { bulk::request(&mut self.requests) } else { self.any_kv() };
        boundaries::aim(self.random(), &mut request, model);
        self.replace_if_harmful(request, model)
    }

    /// Returns a random range, or a transaction that only compares.
    pub fn read(&mut self, model: &Model) -> Request {
        self.requests.now = Now { revision: model.store.revision(), compacted: model.store.oldest() };
        let mut request = match self.random().percent(60) {
            true => Request::Range(self.requests.range()),
            false => Request::Txn(pb::TxnRequest { compare: vec![self.requests.compare()], ..Default::default() }),
        };
        boundaries::aim(self.random(), &mut request, model);
        request
    }

    /// Replaces a request that would delete much of the large state or could crash etcd.
    pub fn replace_if_harmful(&mut self, request: Request, model: &Model) -> Request {
        let mut after = model.clone();
        // An alarm may be gone by the time that the request is applied.
        after.alarms.clear();
        if request.may_write() && after.apply(ROOT, &request, None).is_ok() {
            let is_purge = self.is_large && after.store.kvs().len() + DELETED_KEYS_MAX < model.store.kvs().len();
            // etcd accepts a put and a delete of one key in sibling transactions, and can then
            // crash in a read of that revision.
            if is_purge || after.store.changed_a_key_twice() {
                return self.fill();
            }
        }
        request
    }

    fn any_kv(&mut self) -> Request {
        match self.random().below(100) {
            0..25 => Request::Range(self.requests.range()),
            25..45 => Request::Put(self.requests.put()),
            45..52 => {
                // A unique value, often next to a size at which a length needs another byte.
                let bytes = self.random().pick(&[32, 32, 32, 128, 128, 256, 256, 1024, 4096, 4096, 16_384, 65_536]);
                let bytes = bytes - 2 + self.random().below(4);
                let value = values::placeholder(self.random(), bytes);
                Request::Put(pb::PutRequest { value, ignore_value: false, ..self.requests.put() })
            }
            52..60 => Request::DeleteRange(self.requests.delete()),
            60..66 => Request::Txn(self.txn_failing_late()),
            _ => Request::Txn(self.requests.txn()),
        }
    }

    /// Returns a transaction whose only invalid operation follows a write, which must not apply.
    fn txn_failing_late(&mut self) -> pb::TxnRequest {
        let Now { revision, compacted } = self.requests.now;
        let key = cold(self.random().below(COLD));
        let read = |revision| Op::RequestRange(pb::RangeRequest { key: key.clone(), revision, ..Default::default() });
        let absent = pb::PutRequest { key: "absent".into(), ..Default::default() };
        let mut invalid = match self.random().below(6) {
            0 => Op::RequestPut(pb::PutRequest { ignore_value: true, ..absent }),
            1 => Op::RequestPut(pb::PutRequest { ignore_lease: true, ..absent }),
            2 => Op::RequestPut(pb::PutRequest { lease: MISSING_LEASE, ..absent }),
            3 => read(revision + 2),
            _ => read(compacted - 1),
        };
        let wrap = |op| pb::RequestOp { request: Some(op) };
        if self.random().percent(30) {
            invalid = Op::RequestTxn(pb::TxnRequest { success: vec![wrap(invalid)], ..Default::default() });
        }
        let write = match self.random().percent(75) {
            true => Op::RequestPut(pb::PutRequest { key, ..Default::default() }),
            false => Op::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
        };
        pb::TxnRequest { success: vec![wrap(write), wrap(invalid)], ..Default::default() }
    }

    fn lease(&mut self, model: &Model) -> Request {
        let random = &mut self.requests.random;
        let is_chosen = |id: &i64| !LEASES.contains(id) && ![STABLE_LEASE, bulk::LEASE].contains(id);
        let chosen: Vec<i64> = model.leases.keys().copied().filter(is_chosen).collect();
        let id = random.pick(&[&LEASES[..], &chosen].concat());
        match random.below(if self.phase.changes_leases { 12 } else { 5 }) {
            0 => Request::LeaseLeases(pb::LeaseLeasesRequest {}),
            1 => Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id }),
            2..5 => Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys: random.percent(80) }),
            5 | 6 => Request::LeaseRevoke(pb::LeaseRevokeRequest { id }),
            7 => Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: TTL_MAX_SECONDS + random.pick(&[0, 1]) }),
            8 if chosen.len() < CHOSEN_LEASES_MAX => {
                Request::LeaseGrant(pb::LeaseGrantRequest { id: 0, ttl: TTL_SECONDS })
            }
            _ => Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: TTL_SECONDS + random.below(100_000) as i64 }),
        }
    }

    fn auth(&mut self) -> Request {
        if self.random().percent(2) {
            return set_auth(self.random().percent(70));
        }
        let (method, bytes) = auth_request(self.random());
        let mut request = Request::decode(method, &bytes).expect("the model has every auth method");
        if let Request::UserAdd(pb::AuthUserAddRequest { name, password, hashed_password, .. })
        | Request::UserChangePassword(pb::AuthUserChangePasswordRequest { name, password, hashed_password }) =
            &mut request
        {
            *password = self.password(name);
            if name != ROOT && self.random().percent(30) {
                *hashed_password = PREHASHED.1.into();
                // A plain password takes precedence over the hash.
                if method == "Auth/UserChangePassword" {
                    password.clear();
                }
            }
        }
        request
    }

    /// Returns a change to a user's access to one key, and that user's requests for the key. Random
    /// requests would rarely hit both the user and the key.
    pub fn access_change(&mut self, choice: usize) -> [(&'static str, Request); 4] {
        let (role, key, range_end) = (CHANGING_ROLE.to_owned(), Bytes::from("d"), Bytes::from("e"));
        let prev_kv = self.random().percent(50);
        let get = Request::Range(pb::RangeRequest { key: key.clone(), ..Default::default() });
        let put = Request::Put(pb::PutRequest { key: key.clone(), prev_kv, ..Default::default() });
        let delete = Request::DeleteRange(pb::DeleteRangeRequest { key: key.clone(), prev_kv, ..Default::default() });
        let change = match choice {
            0 => Request::RoleDelete(pb::AuthRoleDeleteRequest { role }),
            1 => Request::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name: STABLE_NAME.into(), role }),
            2 => Request::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest { role, key, range_end }),
            3 => Request::UserChangePassword(pb::AuthUserChangePasswordRequest {
                name: STABLE_NAME.into(),
                password: self.password(STABLE_NAME),
                ..Default::default()
            }),
            number => {
                let perm = Some(authpb::Permission { perm_type: number as i32 % 3, key, range_end });
                Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: role, perm })
            }
        };
        [(ROOT, change), (STABLE_NAME, get), (STABLE_NAME, put), (STABLE_NAME, delete)]
    }

    /// Returns root's requests for rules that a short run can miss. They need auth to be enabled.
    pub fn rare_requests(model: &Model) -> Vec<Request> {
        let (root, store) = (|| ROOT.to_owned(), &model.store);
        let grant = Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: root(), role: root() });
        let revoke = Request::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name: root(), role: root() });
        let compact = |revision| Request::Compact(pb::CompactionRequest { revision, physical: false });
        vec![
            compact(store.revision() + 1),
            compact(store.oldest()),
            Request::LeaseGrant(pb::LeaseGrantRequest { id: 0, ttl: TTL_SECONDS }),
            Request::UserDelete(pb::AuthUserDeleteRequest { name: root() }),
            Request::RoleDelete(pb::AuthRoleDeleteRequest { role: root() }),
            Request::RoleAdd(Default::default()),
            Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: STABLE_NAME.into(), perm: None }),
            grant.clone(),
            revoke.clone(),
            set_auth(false),
            revoke,
            set_auth(true),
            grant,
            set_auth(true),
        ]
    }

    /// Chooses who sends a request while auth is enabled. An empty name means no token.
    pub fn user(&mut self, model: &Model, request: &Request) -> String {
        // etcd's permission check of an inverted range depends on the shape of its interval tree.
        let needs_root = match request {
            Request::Range(range) | Request::RangeStream(range) => is_inverted(&range.key, &range.range_end),
            Request::DeleteRange(delete) => is_inverted(&delete.key, &delete.range_end),
            Request::WatchCreate(create) => is_inverted(&create.key, &create.range_end),
            Request::Txn(txn) => has_inverted_range(txn),
            _ => false,
        };
        if needs_root || self.random().percent(if request.changes_auth() { 80 } else { 35 }) {
            return ROOT.into();
        }
        let users = model.auth.users.iter().filter(|(_, user)| user.password.is_some()).map(|(name, _)| name.as_str());
        self.random().pick(&users.chain([""]).collect::<Vec<_>>()).into()
    }

    /// Returns a page and the history of a few keys. A server may take them from indexes that a
    /// read of all keys does not use.
    pub fn narrow_reads(&mut self, model: &Model) -> Vec<Request> {
        let kvs = model.store.kvs();
        let at = self.random().below(kvs.len().max(1));
        let Some(key) = kvs.get(at).map(|kv| kv.key.clone()) else { return Vec::new() };
        let end = kvs.get(at + NARROW_KEYS).filter(|_| self.random().percent(60));
        let revision = model.store.oldest();
        let page = pb::RangeRequest { key: key.clone(), range_end: "\0".into(), limit: 2, ..Default::default() };
        let history = pb::WatchCreateRequest {
            key,
            range_end: end.map(|kv| kv.key.clone()).unwrap_or_default(),
            start_revision: revision + 1,
            prev_kv: true,
            ..Default::default()
        };
        vec![
            Request::Range(page.clone()),
            Request::Range(pb::RangeRequest { revision, ..page }),
            Request::WatchCreate(history),
        ]
    }

    /// Returns reads of all observable state, each with its user.
    pub fn read_back(&mut self, model: &Model) -> Vec<(String, Request)> {
        let (oldest, newest, all) = (model.store.oldest(), model.store.revision(), || Bytes::from_static(b"\0"));
        let range = |key, range_end, revision| {
            Request::Range(pb::RangeRequest { key, range_end, revision, ..Default::default() })
        };
        let between = oldest + self.random().below((newest - oldest + 1) as usize) as i64;
        let mut reads = [0, oldest - 1, oldest, between].map(|revision| range(all(), all(), revision)).to_vec();
        let history = pb::WatchCreateRequest {
            key: all(),
            range_end: all(),
            start_revision: oldest,
            // The previous values would double the cost for the large state.
            prev_kv: !self.is_large,
            ..Default::default()
        };
        reads.extend([
            Request::WatchCreate(history),
            Request::MemberList(pb::MemberListRequest { linearizable: true }),
            Request::HashKv(Default::default()),
            Request::Alarm(Default::default()),
            Request::LeaseLeases(Default::default()),
            Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: STABLE_LEASE }),
        ]);
        reads.extend(
            model.leases.keys().map(|&id| Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys: true })),
        );
        reads.extend([Request::UserList(Default::default()), Request::RoleList(Default::default())]);
        reads.extend(model.auth.users.keys().cloned().map(|name| Request::UserGet(pb::AuthUserGetRequest { name })));
        reads.extend(model.auth.roles.keys().cloned().map(|role| Request::RoleGet(pb::AuthRoleGetRequest { role })));
        if !model.alarms.is_empty() {
            // The alarm must be enforced, not only listed.
            reads.push(Request::Put(pb::PutRequest { key: cold(1), ..Default::default() }));
            // The branch that is not taken makes this transaction expensive.
            let put = Op::RequestPut(pb::PutRequest { key: cold(1), ..Default::default() });
            let purge =
                Op::RequestDeleteRange(pb::DeleteRangeRequest { key: cold(0), range_end: cold(COLD), prev_kv: false });
            let [success, failure] = [put, purge].map(|op| vec![pb::RequestOp { request: Some(op) }]);
            let flat = pb::TxnRequest { compare: Vec::new(), success: success.clone(), failure };
            let nested = vec![pb::RequestOp { request: Some(Op::RequestTxn(flat.clone())) }];
            reads.extend([
                Request::Txn(flat),
                Request::Txn(pb::TxnRequest { success: nested, ..Default::default() }),
                Request::Txn(pb::TxnRequest { failure: success, ..Default::default() }),
                Request::LeaseGrant(pb::LeaseGrantRequest { id: STABLE_LEASE, ttl: TTL_SECONDS }),
            ]);
            reads.push(Request::DeleteRange(pb::DeleteRangeRequest { key: "absent".into(), ..Default::default() }));
        }
        let mut reads: Vec<_> = reads.into_iter().map(|request| (ROOT.to_owned(), request)).collect();
        for (name, user) in model.auth.users.iter().filter(|_| model.auth.is_enabled) {
            for password in ["wrong".to_owned()].into_iter().chain(user.password.clone()) {
                reads.push((
                    String::new(),
                    Request::Authenticate(pb::AuthenticateRequest { name: name.clone(), password }),
                ));
            }
            // The same holds for permissions.
            let granted = user.roles.iter().filter_map(|role| model.auth.roles.get(role)).flat_map(|role| role.keys());
            for (key, end) in granted.filter(|_| user.password.is_some() && !user.roles.contains(ROOT)) {
                reads.push((name.clone(), range(key.clone(), end.clone(), 0)));
            }
        }
        reads.push((String::new(), range(cold(0), Bytes::new(), 0)));
        reads
    }
}

pub fn alarm(action: AlarmAction, kind: AlarmType, member_id: u64) -> Request {
    Request::Alarm(pb::AlarmRequest { action: action.into(), member_id, alarm: kind.into() })
}

pub fn set_auth(is_enabled: bool) -> Request {
    if is_enabled { Request::AuthEnable(Default::default()) } else { Request::AuthDisable(Default::default()) }
}

fn has_inverted_range(txn: &pb::TxnRequest) -> bool {
    txn.compare.iter().any(|compare| is_inverted(&compare.key, &compare.range_end))
        || txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
            Some(Op::RequestRange(range)) => is_inverted(&range.key, &range.range_end),
            Some(Op::RequestDeleteRange(delete)) => is_inverted(&delete.key, &delete.range_end),
            Some(Op::RequestTxn(nested)) => has_inverted_range(nested),
            _ => false,
        })
}

//! The scripted changes of the `api` workload, for a new cluster. The runner follows each [`Round`]
//! with every way of rebuilding a member's state.
//!
//! No step hides another step of its round, and a removal takes something that members have already
//! saved. A round writes only a few kilobytes, so that a member can keep all of it in its WAL.

use bytes::Bytes;
use pb::AlarmType::{Corrupt, Nospace};
use pb::alarm_request::AlarmAction::{Activate, Deactivate};
use pb::request_op::Request as Op;

use super::auth_requests::ROOT;
use super::generator::{ALARM_MEMBERS, ROOT_PASSWORD, alarm, set_auth};
use super::message::Request;
use super::model::{PREHASHED, TTL_MAX_SECONDS};
use crate::proto::authpb::{self, permission::Type};
use crate::proto::etcdserverpb as pb;

/// The leases: one that keeps keys, one that gains them, one that is revoked with its keys, one
/// without keys, and one whose ID is used twice.
const KEPT: i64 = 2001;
const GAINING: i64 = -2002;
const REVOKED: i64 = i64::MAX - 2003;
const EMPTY: i64 = 2004;
const REUSED: i64 = 2005;
/// A lease that is never granted.
const MISSING: i64 = 2006;
/// Long enough that no lease expires during a run.
const TTL_SECONDS: i64 = 1_000_000;
/// Permissions with their roles. They cover each type and each form of a range, and two of them
/// differ only in their ends. Those are in ascending order, because etcd sorts only by the start.
const PERMISSIONS: [(&str, Type, &str, &str); 8] = [
    ("kept", Type::Read, "p/a", "p/b"),
    ("kept", Type::Write, "p/b", ""),
    ("kept", Type::Readwrite, "p/c", "p/d"),
    ("kept", Type::Read, "p/d", ""),
    ("kept", Type::Readwrite, "p/d", "p/e"),
    ("withdrawn", Type::Readwrite, "y", "\0"),
    ("deleted", Type::Readwrite, "p/e", "p/f"),
    ("reused", Type::Readwrite, "p/f", "p/g"),
];
const ROLES: [&str; 4] = ["kept", "withdrawn", "deleted", "reused"];
/// The user that holds all of [`ROLES`].
const HOLDER: &str = "holder";
/// The users with a password, other than root.
const USERS: [&str; 4] = [HOLDER, "hashed", "deleted", "reused"];

/// One scripted change.
#[derive(Clone, Debug)]
pub enum Action {
    /// A write that the server accepts.
    Write(Request),
    /// A write that the server rejects, and must reject again when it replays its log.
    Fail(&'static str, Request),
    /// A compaction at the current revision.
    Compact,
    /// The expiry of a lease with a key.
    Expire,
    /// Adds a learner that never starts.
    AddMember,
    /// Changes that learner's URL.
    UpdateMember,
    /// Removes that learner.
    RemoveMember,
}

/// A batch of changes.
#[derive(Default)]
pub struct Round {
    /// The name in progress lines and reports.
    pub name: &'static str,
    /// The changes, each with the name of its kind.
    pub steps: Vec<(&'static str, Action)>,
    /// Requests, with their users, that look for traces of what was removed. They change nothing.
    pub probes: Vec<(String, Request)>,
    /// If set, a watch spans the round and the snapshot install, and must then also deliver this
    /// write. Such a round neither compacts its own revisions nor switches auth.
    pub watched_write: Option<Request>,
}

impl Round {
    /// Returns the writes that precede the rounds.
    pub fn preparation() -> Vec<Request> {
        // The second versions give the first compaction something to remove.
        vec![fixtures(1), fixtures(1)]
    }

    /// Returns the rounds in their order.
    pub fn all() -> [Self; 3] {
        [additions(), removals(), last_removals()]
    }

    fn write(&mut self, kind: &'static str, requests: impl IntoIterator<Item = Request>) {
        self.steps.extend(requests.into_iter().map(|request| (kind, Action::Write(request))));
    }

    fn fail(&mut self, kind: &'static str, user: &'static str, request: Request) {
        self.steps.push((kind, Action::Fail(user, request)));
    }

    /// Changes the keys that [`fixtures`] created for round `number`.
    fn change_keys(&mut self, number: u32) {
        let key = |name| format!("r{number}/{name}");
        let put_op = |name| Op::RequestPut(put(&key(name), 0));
        let delete_op = |name| Op::RequestDeleteRange(delete(&key(name), ""));
        let emptied = pb::PutRequest { value: Bytes::new(), ..put(&key("emptied"), 0) };
        let long = pb::PutRequest { value: "compressible ".repeat(50).into(), ..put(&key("updated"), 0) };
        self.write("key update", [emptied, long].map(Request::Put));
        self.write("key deletion", [Request::DeleteRange(delete(&key("deleted"), ""))]);
        self.write("range deletion", [Request::DeleteRange(delete(&key("range/1"), &key("range/3")))]);
        self.write("key re-creation", [txn([delete_op("reused")]), txn([put_op("reused")])]);
        self.write("short-lived key", [txn([put_op("brief")]), txn([delete_op("brief")])]);
        self.write("deletion of nothing", [Request::DeleteRange(delete(&key("absent"), ""))]);
        let is_absent = pb::Compare { key: key("txn").into(), ..Default::default() };
        let nested = Op::RequestTxn(pb::TxnRequest { success: ops([delete_op("txn")]), ..Default::default() });
        let failure = ops([put_op("taken"), nested]);
        let branching = pb::TxnRequest { compare: vec![is_absent], success: ops([put_op("untaken")]), failure };
        self.write("transaction", [Request::Txn(branching)]);
        let read = |revision| Op::RequestRange(pb::RangeRequest { key: "r".into(), revision, ..Default::default() });
        let no_lease = Op::RequestPut(put(&key("absent"), MISSING));
        let no_key = pb::PutRequest { ignore_lease: true, ..put(&key("absent"), 0) };
        for invalid in [no_lease, Op::RequestPut(no_key), read(1), read(i64::MAX)] {
            self.fail("failed transaction", ROOT, txn([put_op("unwritten"), delete_op("kept"), invalid]));
        }
        self.fail("failed put", ROOT, Request::Put(put(&key("kept"), MISSING)));
        self.write("key creation", [fixtures(number + 1)]);
    }

    /// Tries every password and permission that has ever been valid.
    fn probe_access(&mut self) {
        for name in USERS {
            let login = pb::AuthenticateRequest { name: name.into(), password: "first".into() };
            self.probes.push((String::new(), Request::Authenticate(login)));
        }
        for (_, _, key, end) in PERMISSIONS {
            let range = pb::RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() };
            self.probes.push((HOLDER.into(), Request::Range(range)));
        }
        // These ranges hold no keys.
        self.probes.extend(PERMISSIONS.map(|(_, _, key, end)| (HOLDER.into(), Request::DeleteRange(delete(key, end)))));
    }

    fn probe_leases(&mut self, ids: &[i64]) {
        let read = |&id| (ROOT.into(), Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys: true }));
        self.probes.extend(ids.iter().map(read));
    }
}

fn additions() -> Round {
    let mut round = Round { name: "additions", ..Round::default() };
    round.steps.push(("compaction", Action::Compact));
    round.change_keys(1);
    round.write("lease grant", [KEPT, GAINING, REVOKED, EMPTY].map(|id| grant(id, TTL_SECONDS + id % 100)));
    round.write("lease grant", [grant(REUSED, TTL_MAX_SECONDS)]);
    let kept = ["l/kept", "l/detached", "l/moved", "l/deleted", "l/rewritten", "l/reused"].map(|key| put(key, KEPT));
    let revoked = ["l/revoked/1", "l/revoked/2", "l/rescued"].map(|key| put(key, REVOKED));
    round.write("lease attachment", [txn(kept.into_iter().chain(revoked).map(Op::RequestPut))]);
    round.write("lease attachment", [Request::Put(put("r1/leased", REUSED))]);
    round.fail("failed lease grant", ROOT, grant(KEPT, 2 * TTL_SECONDS));
    round.write("role creation", ROLES.map(add_role));
    round.write("permission grant", PERMISSIONS.map(permit));
    round.write("user creation", [add_user(ROOT, ROOT_PASSWORD)]);
    round.write("user creation", USERS.map(|name| add_user(name, "first")));
    let options = Some(authpb::UserAddOptions { no_password: true });
    let certified = pb::AuthUserAddRequest { name: "certified".into(), options, ..Default::default() };
    round.write("user creation", [Request::UserAdd(certified)]);
    round.write("role grant", ROLES.map(|role| grant_role(HOLDER, role)));
    round.write("role grant", [grant_role(ROOT, ROOT), grant_role("reused", ROOT), grant_role("hashed", "deleted")]);
    round.fail("failed auth change", ROOT, add_user(HOLDER, "rejected"));
    round.steps.push(("member addition", Action::AddMember));
    round.write("enabling auth", [set_auth(true)]);
    round.write("alarm activation", [Nospace, Corrupt].map(|kind| alarm(Activate, kind, ALARM_MEMBERS[0])));
    round.fail("write under an alarm", ROOT, Request::DeleteRange(delete("r1/kept", "")));
    round.probe_access();
    round
}

fn removals() -> Round {
    let watched_write = Some(Request::DeleteRange(delete("r1/kept", "")));
    let mut round = Round { name: "removals", watched_write, ..Round::default() };
    round.write("alarm deactivation", [Nospace, Corrupt].map(|kind| alarm(Deactivate, kind, ALARM_MEMBERS[0])));
    round.steps.push(("compaction", Action::Compact));
    round.change_keys(2);
    round.write("lease detachment", ["l/detached", "l/rescued"].map(|key| Request::Put(put(key, 0))));
    let moved = pb::PutRequest { value: Bytes::new(), ignore_value: true, ..put("l/moved", GAINING) };
    round.write("move to another lease", [Request::Put(moved)]);
    let rewritten = pb::PutRequest { ignore_lease: true, ..put("l/rewritten", 0) };
    round.write("update of a leased key", [Request::Put(rewritten)]);
    round.write("deletion of a leased key", ["l/deleted", "l/reused"].map(|key| Request::DeleteRange(delete(key, ""))));
    round.write("key re-creation", [Request::Put(put("l/reused", 0))]);
    round.write("lease revocation", [REVOKED, EMPTY].map(revoke));
    round.write("lease re-creation", [revoke(REUSED), grant(REUSED, TTL_SECONDS)]);
    round.steps.push(("lease expiry", Action::Expire));
    round.write("permission change", [permit(("kept", Type::Read, "p/c", "p/d"))]);
    let range = pb::AuthRoleRevokePermissionRequest { role: "kept".into(), key: "p/d".into(), range_end: "p/e".into() };
    round.write("permission revocation", [Request::RoleRevokePermission(range)]);
    let role = pb::AuthUserRevokeRoleRequest { name: HOLDER.into(), role: "withdrawn".into() };
    round.write("role revocation", [Request::UserRevokeRole(role)]);
    round.write("role deletion", [delete_role("deleted")]);
    round.write("role re-creation", [delete_role("reused"), add_role("reused")]);
    round.write("user deletion", [delete_user("deleted")]);
    round.write("user re-creation", [delete_user("reused"), add_user("reused", "second")]);
    round.write("password change", [set_password(HOLDER, "second", ""), set_password("hashed", "", PREHASHED.1)]);
    round.fail("denied write", HOLDER, Request::Put(put("p/c", 0)));
    round.fail("denied write", HOLDER, revoke(KEPT));
    round.fail("failed auth change", HOLDER, delete_role("kept"));
    round.fail("failed auth change", ROOT, delete_user(ROOT));
    round.steps.push(("member update", Action::UpdateMember));
    round.write("alarm activation", [alarm(Activate, Nospace, ALARM_MEMBERS[1])]);
    round.fail("write under an alarm", ROOT, Request::Put(put("r2/kept", 0)));
    round.probe_access();
    round.probe_leases(&[REVOKED, EMPTY]);
    round
}

/// Empties each collection, because a server may mistake an empty one for an unchanged one.
fn last_removals() -> Round {
    let mut round = Round { name: "last removals", ..Round::default() };
    round.write("deactivation of the last alarm", [alarm(Deactivate, Nospace, ALARM_MEMBERS[1])]);
    round.write("disabling auth", [set_auth(false)]);
    round.write("deletion of all users", [ROOT, HOLDER, "hashed", "reused", "certified"].map(delete_user));
    round.write("deletion of all roles", ["kept", "withdrawn", "reused"].map(delete_role));
    round.steps.push(("member removal", Action::RemoveMember));
    round.change_keys(3);
    round.write("revocation of all leases", [GAINING, REUSED, KEPT].map(revoke));
    round.steps.push(("compaction at a deletion", Action::Compact));
    let future = pb::CompactionRequest { revision: i64::MAX, physical: false };
    round.fail("failed compaction", ROOT, Request::Compact(future));
    round.probe_leases(&[GAINING, REUSED, KEPT]);
    round
}

/// Creates the keys that round `number` changes.
fn fixtures(number: u32) -> Request {
    let names = ["kept", "emptied", "updated", "deleted", "range/1", "range/2", "range/3", "reused", "txn", "leased"];
    txn(names.map(|name| Op::RequestPut(put(&format!("r{number}/{name}"), 0))))
}

pub(super) fn put(key: &str, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: format!("{key} {lease}").into(), lease, ..Default::default() }
}

pub(super) fn delete(key: &str, end: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.to_owned().into(), range_end: end.to_owned().into(), prev_kv: false }
}

pub(super) fn ops(ops: impl IntoIterator<Item = Op>) -> Vec<pb::RequestOp> {
    ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect()
}

pub(super) fn txn(success: impl IntoIterator<Item = Op>) -> Request {
    Request::Txn(pb::TxnRequest { success: ops(success), ..Default::default() })
}

pub(super) fn grant(id: i64, ttl: i64) -> Request {
    Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl })
}

pub(super) fn revoke(id: i64) -> Request {
    Request::LeaseRevoke(pb::LeaseRevokeRequest { id })
}

fn add_role(name: &str) -> Request {
    Request::RoleAdd(pb::AuthRoleAddRequest { name: name.into() })
}

fn delete_role(role: &str) -> Request {
    Request::RoleDelete(pb::AuthRoleDeleteRequest { role: role.into() })
}

fn permit((role, kind, key, end): (&str, Type, &'static str, &'static str)) -> Request {
    let perm = Some(authpb::Permission { perm_type: kind.into(), key: key.into(), range_end: end.into() });
    Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: role.into(), perm })
}

fn add_user(name: &str, password: &str) -> Request {
    Request::UserAdd(pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() })
}

fn delete_user(name: &str) -> Request {
    Request::UserDelete(pb::AuthUserDeleteRequest { name: name.into() })
}

fn grant_role(user: &str, role: &str) -> Request {
    Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

fn set_password(name: &str, password: &str, hash: &str) -> Request {
    Request::UserChangePassword(pb::AuthUserChangePasswordRequest {
        name: name.into(),
        password: password.into(),
        hashed_password: hash.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::model::Model;

    #[test]
    fn steps_have_their_intended_outcomes_and_probes_change_nothing() {
        let mut model = Model::default();
        for request in Round::preparation() {
            model.apply(ROOT, &request, None).unwrap();
        }
        for round in Round::all() {
            for (kind, action) in &round.steps {
                match action {
                    Action::Write(request) => assert!(model.apply(ROOT, request, None).is_ok(), "{kind}"),
                    Action::Fail(user, request) => assert!(model.apply(user, request, None).is_err(), "{kind}"),
                    Action::Compact => model.store.compact(model.store.revision()).unwrap(),
                    _ => {}
                }
            }
            for (user, request) in &round.probes {
                let mut probed = model.clone();
                assert!(probed.apply(user, request, None).is_err() || probed == model, "{request:?}");
            }
        }
        assert!(model.leases.is_empty() && model.alarms.is_empty());
        assert!(model.auth.users.is_empty() && model.auth.roles.is_empty());
    }

    #[test]
    fn rounds_use_every_method_that_writes() {
        let mut used = vec!["KV/Compact"];
        for (_, action) in Round::all().into_iter().flat_map(|round| round.steps) {
            if let Action::Write(request) = action {
                used.push(request.method());
            }
        }
        // Locks and elections are recipes over keys and leases.
        for method in Request::METHODS.iter().filter(|name| !name.starts_with("Lock") && !name.starts_with("Election"))
        {
            assert!(!Request::decode(method, &[]).unwrap().may_write() || used.contains(method), "{method}");
        }
    }
}

//! The reference model of users, roles and alarms, which decide whether a command may run, and the
//! commands that change them.

use std::collections::{BTreeMap, BTreeSet};

use kelson_base::proto::authpb::permission::Type;
use pb::request_op::Request;
use proptest::prelude::*;
use proptest::sample::select;

use super::auth as changes;
use super::model::{Model, in_range};
use super::*;
use crate::state::auth::{Access, Caller, Change, Error as AuthError, Login, ROOT};

/// The names of both users and roles.
pub(crate) const NAMES: [&str; 4] = [ROOT, "u", "v", ""];
/// Nested, adjacent, unbounded and invalid ranges.
const RANGES: [(&str, &str); 10] = [
    ("\0", "\0"),
    ("\0", "c"),
    ("a", ""),
    ("a", "c"),
    ("a\0", "b"),
    ("c", "f"),
    ("e", "\0"),
    ("/", "0"),
    ("c", "c"),
    ("", "a"),
];

#[derive(Clone, Debug, Default)]
struct User {
    password: &'static str,
    roles: BTreeSet<String>,
    /// The first revision at which a login is valid.
    since: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct AccessModel {
    is_enabled: bool,
    change_count: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, BTreeMap<(Bytes, Bytes), i32>>,
    alarms: BTreeSet<(i32, u64)>,
}

/// Returns the commands that enable auth, with one user who has access to some of the keys.
pub(crate) fn setup() -> [Command; 8] {
    [
        changes::add_user(ROOT),
        changes::grant_role(ROOT, ROOT),
        changes::add_user("u"),
        changes::add_role("u"),
        changes::grant_role("u", "u"),
        changes::grant_permission("u", Type::Read, "\0", "c"),
        changes::grant_permission("u", Type::Write, "a", "\0"),
        changes::enable(),
    ]
    .map(Command::Auth)
}

pub(crate) fn any_command() -> impl Strategy<Value = Command> {
    let fields = (select(&NAMES[..]), select(&NAMES[..]), select(&RANGES[..]), 0..3_i32, 0..16_u64);
    (0..20, fields).prop_map(|(choice, (user, role, (key, end), kind, revision))| {
        Command::Auth(match choice {
            0 => changes::enable(),
            1 => changes::disable(),
            2 | 3 => changes::add_user(user),
            4 => changes::delete_user(user),
            5 => changes::change_password(user),
            6..=8 => changes::grant_role(user, role),
            9 => changes::revoke_role(user, role),
            10 | 11 => changes::add_role(role),
            12 => changes::delete_role(role),
            13 | 14 => changes::revoke_permission(role, key, end),
            15 => return Command::Login(Login { user: user.into(), token: "token".into(), revision }),
            _ => changes::grant_permission(role, Type::try_from(kind).unwrap(), key, end),
        })
    })
}

fn ensure(condition: bool, error: AuthError) -> Result<(), AuthError> {
    if condition { Ok(()) } else { Err(error) }
}

impl AccessModel {
    pub(crate) fn revision(&self) -> u64 {
        self.change_count + 1
    }

    fn is_root(&self, name: &str) -> bool {
        self.users.get(name).is_some_and(|user| user.roles.contains(ROOT))
    }

    fn user(&mut self, name: &str) -> Result<&mut User, AuthError> {
        self.users.get_mut(name).ok_or(AuthError::UserNotFound)
    }

    pub(crate) fn change(&mut self, change: &Change) -> Result<(), AuthError> {
        use AuthError::*;
        let since = self.revision() + 1;
        match change {
            Change::Enable(_) => {
                ensure(self.users.contains_key(ROOT), RootUserMissing)?;
                ensure(self.is_root(ROOT), RootRoleMissing)?;
                self.is_enabled = true;
                return Ok(());
            }
            Change::Disable(_) if !self.is_enabled => return Ok(()),
            Change::Disable(_) => {
                self.is_enabled = false;
                self.users.values_mut().for_each(|user| user.since = since);
            }
            Change::UserAdd(add) => {
                ensure(!add.name.is_empty(), UserEmpty)?;
                ensure(!self.users.contains_key(&add.name), UserExists)?;
                self.users.insert(add.name.clone(), User { password: "$2a$", since, ..User::default() });
            }
            Change::UserDelete(delete) => {
                ensure(!self.is_enabled || delete.name != ROOT, InvalidManagement)?;
                self.users.remove(&delete.name).ok_or(UserNotFound)?;
            }
            Change::UserChangePassword(change) => {
                let user = self.user(&change.name)?;
                (user.password, user.since) = ("$2b$", since);
            }
            Change::UserGrantRole(grant) => {
                self.user(&grant.user)?;
                ensure(grant.role == ROOT || self.roles.contains_key(&grant.role), RoleNotFound)?;
                if !self.user(&grant.user)?.roles.insert(grant.role.clone()) {
                    return Ok(());
                }
            }
            Change::UserRevokeRole(revoke) => {
                ensure(!self.is_enabled || revoke.name != ROOT || revoke.role != ROOT, InvalidManagement)?;
                ensure(self.user(&revoke.name)?.roles.remove(&revoke.role), RoleNotGranted)?;
            }
            Change::RoleAdd(add) => {
                ensure(!add.name.is_empty(), RoleEmpty)?;
                ensure(!self.roles.contains_key(&add.name), RoleExists)?;
                self.roles.insert(add.name.clone(), BTreeMap::new());
            }
            Change::RoleDelete(delete) => {
                ensure(!self.is_enabled || delete.role != ROOT, InvalidManagement)?;
                self.roles.remove(&delete.role).ok_or(RoleNotFound)?;
                self.users.values_mut().for_each(|user| user.roles.retain(|role| *role != delete.role));
            }
            Change::RoleGrantPermission(grant) => {
                let perm = grant.perm.clone().unwrap();
                ensure(!perm.key.is_empty() && in_range(&perm.key, &perm.key, &perm.range_end), InvalidManagement)?;
                self.roles.get_mut(&grant.name).ok_or(RoleNotFound)?.insert((perm.key, perm.range_end), perm.perm_type);
            }
            Change::RoleRevokePermission(revoke) => {
                let role = self.roles.get_mut(&revoke.role).ok_or(RoleNotFound)?;
                role.remove(&(revoke.key.clone(), revoke.range_end.clone())).ok_or(PermissionNotGranted)?;
            }
        }
        self.change_count += 1;
        Ok(())
    }

    pub(crate) fn log_in(&self, login: &Login) -> Result<(), AuthError> {
        ensure(self.is_enabled, AuthError::NotEnabled)?;
        ensure(self.users.get(&login.user).is_some_and(|user| login.revision >= user.since), AuthError::OldRevision)
    }

    pub(crate) fn alarm(&mut self, request: &pb::AlarmRequest) -> Vec<pb::AlarmMember> {
        let alarm = (request.alarm, request.member_id);
        let listed = match request.action {
            0 => self.alarms.iter().copied().filter(|(kind, _)| [0, *kind].contains(&request.alarm)).collect(),
            1 if request.alarm != 0 => {
                self.alarms.insert(alarm);
                vec![alarm]
            }
            _ => Vec::from_iter(self.alarms.take(&alarm)),
        };
        listed.into_iter().map(|(alarm, member_id)| pb::AlarmMember { member_id, alarm }).collect()
    }

    fn permits(&self, name: &str, access: Access, start: &[u8], end: &[u8]) -> bool {
        let excluded = if access == Access::Read { Type::Write } else { Type::Read } as i32;
        let roles = self.users[name].roles.iter().filter_map(|role| self.roles.get(role));
        let granted: Vec<_> = roles.flatten().filter(|(_, kind)| **kind != excluded).map(|(range, _)| range).collect();
        // The first key without permission is `start`, or the first key after a granted range.
        let ends =
            granted.iter().map(|(key, end)| if end.is_empty() { [&key[..], &[0]].concat() } else { end.to_vec() });
        let mut edges = ends.filter(|key| in_range(key, start, end)).chain([start.to_vec()]);
        self.is_root(name) || edges.all(|key| granted.iter().any(|(start, end)| in_range(&key, start, end)))
    }

    /// Asserts that the store reports the model's alarms, users, roles and permissions.
    pub(crate) fn check(&self, store: &Store) {
        assert!(store.alarms().iter().map(|alarm| (alarm.alarm, alarm.member_id)).eq(self.alarms.iter().copied()));
        let auth = store.auth().load();
        assert_eq!((store.auth().is_enabled(), auth.revision()), (self.is_enabled, self.revision()));
        assert!(auth.users().eq(self.users.keys().map(String::as_str)));
        assert!(auth.roles().eq(self.roles.keys().map(String::as_str)));
        for (name, expected) in self.roles.iter().filter(|(name, _)| *name != ROOT) {
            let granted = auth.role(name).unwrap().into_iter().map(|perm| ((perm.key, perm.range_end), perm.perm_type));
            assert_eq!(&granted.collect::<BTreeMap<_, _>>(), expected);
        }
        for (name, expected) in &self.users {
            let user = auth.user(name).unwrap();
            assert_eq!((&user.password()[..], user.is_root()), (expected.password.as_bytes(), self.is_root(name)));
            assert!(user.roles().iter().eq(&expected.roles));
            assert!(auth.is_login_valid(name, expected.since) && !auth.is_login_valid(name, expected.since - 1));
            assert!(auth.is_same_account(name, expected.since) && !auth.is_same_account(name, 1));
            let caller = Caller::user(name.as_str().into(), self.revision());
            for (start, end) in RANGES.map(|(start, end)| (start.as_bytes(), end.as_bytes())).into_iter().take(8) {
                for access in [Access::Read, Access::Write] {
                    let is_permitted = !self.is_enabled || self.permits(name, access, start, end);
                    assert_eq!(auth.check(caller.as_ref(), access, start, end).is_ok(), is_permitted);
                }
            }
        }
    }
}

/// What a command needs in order to run.
#[derive(Default)]
struct Needs {
    ranges: Vec<(Access, Bytes, Bytes)>,
    leases: Vec<i64>,
    space: bool,
}

impl Needs {
    fn write(&mut self, key: &Bytes, end: &Bytes, prev_kv: bool) {
        let accesses = [Access::Write].into_iter().chain(prev_kv.then_some(Access::Read));
        self.ranges.extend(accesses.map(|access| (access, key.clone(), end.clone())));
    }

    fn add(&mut self, request: &Request) {
        match request {
            Request::RequestRange(range) => {
                self.ranges.push((Access::Read, range.key.clone(), range.range_end.clone()))
            }
            Request::RequestDeleteRange(delete) => self.write(&delete.key, &delete.range_end, delete.prev_kv),
            Request::RequestPut(put) => {
                self.write(&put.key, &Bytes::new(), put.prev_kv);
                self.leases.extend((put.lease != 0).then_some(put.lease));
                self.space = true;
            }
            Request::RequestTxn(txn) => {
                self.ranges.extend(
                    txn.compare.iter().map(|compare| (Access::Read, compare.key.clone(), compare.range_end.clone())),
                );
                txn.success.iter().chain(&txn.failure).for_each(|op| self.add(op.request.as_ref().unwrap()));
            }
        }
    }
}

impl Model {
    /// Checks the alarms and the caller's permissions, in etcd's order.
    pub(crate) fn admit(&self, caller: Option<&Caller>, command: &Command) -> Result<(), Error> {
        let (access, mut needs) = (&self.access, Needs::default());
        let is_checked = access.is_enabled && caller != Some(&Caller::Cluster);
        match command {
            Command::Put(put) => needs.add(&Request::RequestPut(put.clone())),
            Command::DeleteRange(delete) => needs.add(&Request::RequestDeleteRange(delete.clone())),
            Command::Txn(txn) => needs.add(&Request::RequestTxn(txn.clone())),
            Command::LeaseRevoke(revoke) => {
                ensure(!is_checked || caller.is_some(), AuthError::UserEmpty)?;
                needs.leases.push(revoke.id);
            }
            Command::LeaseGrant(_) => needs.space = true,
            Command::Compact(_) => {}
            Command::Auth(_) if is_checked => {
                let name = caller.ok_or(AuthError::UserEmpty)?.name();
                ensure(access.users.contains_key(name), AuthError::UserNotFound)?;
                return Ok(ensure(access.is_root(name), AuthError::Denied)?);
            }
            _ => return Ok(()),
        }
        match access.alarms.last().map(|(kind, _)| pb::AlarmType::try_from(*kind).unwrap()) {
            Some(pb::AlarmType::Corrupt) => return Err(Error::Corrupt),
            Some(_) if needs.space => return Err(Error::NoSpace),
            _ if !is_checked || matches!(command, Command::LeaseGrant(_) | Command::Compact(_)) => return Ok(()),
            _ => {}
        }
        let Some(Caller::User { name, revision }) = caller else {
            return Ok(ensure(needs.ranges.is_empty(), AuthError::UserEmpty)?);
        };
        ensure(*revision >= access.revision(), AuthError::OldRevision)?;
        let leased = needs.leases.iter().flat_map(|id| self.lease_keys(*id));
        needs.ranges.extend(leased.map(|key| (Access::Write, Bytes::from(key), Bytes::new())));
        let is_permitted = access.users.contains_key(&**name)
            && needs.ranges.iter().all(|(kind, start, end)| access.permits(name, *kind, start, end));
        Ok(ensure(is_permitted, AuthError::Denied)?)
    }
}

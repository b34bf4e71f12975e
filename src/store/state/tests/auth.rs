//! Tests of users, roles and permission checks.

use authpb::permission::Type;
use kelson_base::proto::authpb;

use super::*;
use crate::state::auth::{Access, Auth, Caller, Change, Error, Login, ROOT};

pub(crate) fn add_user(name: &str) -> Change {
    Change::UserAdd(pb::AuthUserAddRequest {
        name: name.into(),
        hashed_password: "JDJhJA==".into(),
        ..Default::default()
    })
}

pub(crate) fn add_role(name: &str) -> Change {
    Change::RoleAdd(pb::AuthRoleAddRequest { name: name.into() })
}

pub(crate) fn grant_role(user: &str, role: &str) -> Change {
    Change::UserGrantRole(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

pub(crate) fn revoke_role(user: &str, role: &str) -> Change {
    Change::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name: user.into(), role: role.into() })
}

pub(crate) fn grant_permission(role: &str, kind: Type, key: &str, range_end: &str) -> Change {
    let perm = authpb::Permission { perm_type: kind.into(), key: bytes(key), range_end: bytes(range_end) };
    Change::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) })
}

pub(crate) fn revoke_permission(role: &str, key: &str, range_end: &str) -> Change {
    let (key, range_end) = (bytes(key), bytes(range_end));
    Change::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest { role: role.into(), key, range_end })
}

pub(crate) fn enable() -> Change {
    Change::Enable(pb::AuthEnableRequest {})
}

pub(crate) fn disable() -> Change {
    Change::Disable(pb::AuthDisableRequest {})
}

pub(crate) fn delete_user(name: &str) -> Change {
    Change::UserDelete(pb::AuthUserDeleteRequest { name: name.into() })
}

pub(crate) fn delete_role(role: &str) -> Change {
    Change::RoleDelete(pb::AuthRoleDeleteRequest { role: role.into() })
}

pub(crate) fn change_password(name: &str) -> Change {
    let hashed_password = "JDJiJA==".into();
    Change::UserChangePassword(pb::AuthUserChangePasswordRequest {
        name: name.into(),
        hashed_password,
        ..Default::default()
    })
}

/// Applies each change and asserts its result: the new auth revision, or the error.
fn apply_changes(auth: Auth, changes: &[(Change, Result<u64, Error>)]) -> Auth {
    changes.iter().fold(auth, |auth, (change, expected)| {
        let after = auth.apply(change).map(|next| next.unwrap_or_else(|| auth.clone()));
        assert_eq!(after.as_ref().map(Auth::revision).map_err(|error| *error), *expected, "{change:?}");
        after.unwrap_or(auth)
    })
}

#[test]
fn auth_changes_follow_etcd_rules() {
    use Type::{Read, Readwrite, Write};
    let auth = apply_changes(
        Auth::default(),
        &[
            (enable(), Err(Error::RootUserMissing)),
            (disable(), Ok(1)),
            (add_user(ROOT), Ok(2)),
            (add_user(ROOT), Err(Error::UserExists)),
            (add_user(""), Err(Error::UserEmpty)),
            (enable(), Err(Error::RootRoleMissing)),
            (grant_role(ROOT, ROOT), Ok(3)),
            (grant_role(ROOT, ROOT), Ok(3)),
            (grant_role(ROOT, "r"), Err(Error::RoleNotFound)),
            (grant_role("u", "r"), Err(Error::UserNotFound)),
            (revoke_role(ROOT, "r"), Err(Error::RoleNotGranted)),
            (enable(), Ok(3)),
            (enable(), Ok(3)),
            (delete_user(ROOT), Err(Error::InvalidManagement)),
            (revoke_role(ROOT, ROOT), Err(Error::InvalidManagement)),
            (delete_role(ROOT), Err(Error::InvalidManagement)),
            (add_role(""), Err(Error::RoleEmpty)),
            (add_role("r"), Ok(4)),
            (add_role("r"), Err(Error::RoleExists)),
            (grant_permission("r", Read, "", ""), Err(Error::InvalidManagement)),
            (grant_permission("r", Read, "b", "a"), Err(Error::InvalidManagement)),
            (grant_permission("s", Read, "a", ""), Err(Error::RoleNotFound)),
            (grant_permission("r", Read, "a", "c"), Ok(5)),
            (grant_permission("r", Readwrite, "c", "\0"), Ok(6)),
            (grant_permission("r", Write, "0", ""), Ok(7)),
            (grant_permission("r", Write, "a", "c"), Ok(8)),
            (grant_permission("r", Read, "a", "c"), Ok(9)),
            (revoke_permission("r", "a", ""), Err(Error::PermissionNotGranted)),
            (add_user("u"), Ok(10)),
            (grant_role("u", "r"), Ok(11)),
        ],
    );
    let is_permitted = |auth: &Auth, access, key: &str, end: &str| {
        auth.user("u").unwrap().is_permitted(access, key.as_bytes(), end.as_bytes())
    };
    assert!(
        is_permitted(&auth, Access::Read, "a", "\0")
            && !is_permitted(&auth, Access::Write, "a", "\0")
            && is_permitted(&auth, Access::Write, "0", "")
    );
    assert!(!is_permitted(&auth, Access::Read, "0", "") && !is_permitted(&auth, Access::Write, "0", "1"));
    assert_eq!(auth.role("r").unwrap().len(), 3);
    let auth = apply_changes(auth, &[(revoke_permission("r", "c", "\0"), Ok(12))]);
    assert!(is_permitted(&auth, Access::Read, "a", "c") && !is_permitted(&auth, Access::Read, "a", "d"));
    let auth = apply_changes(auth, &[(delete_role("r"), Ok(13)), (delete_role("r"), Err(Error::RoleNotFound))]);
    assert!(!is_permitted(&auth, Access::Read, "a", "") && auth.user("u").unwrap().roles().is_empty());
}

#[test]
fn login_is_invalidated_by_password_change_deletion_or_disabling() {
    let auth = apply_changes(
        Auth::default(),
        &[(add_user(ROOT), Ok(2)), (grant_role(ROOT, ROOT), Ok(3)), (add_user("u"), Ok(4)), (enable(), Ok(4))],
    );
    assert!(auth.is_login_valid("u", 4) && !auth.is_login_valid("u", 3) && !auth.is_login_valid("v", 4));
    let changed = apply_changes(auth.clone(), &[(add_role("r"), Ok(5)), (change_password("u"), Ok(6))]);
    assert!(!changed.is_login_valid("u", 5) && changed.is_login_valid("u", 6) && changed.is_login_valid(ROOT, 5));
    let recreated = apply_changes(auth.clone(), &[(delete_user("u"), Ok(5)), (add_user("u"), Ok(6))]);
    assert!(!recreated.is_login_valid("u", 5));
    let reenabled = apply_changes(auth, &[(disable(), Ok(5)), (enable(), Ok(5))]);
    assert!(!reenabled.is_login_valid(ROOT, 4) && reenabled.is_login_valid(ROOT, 5));
}

/// Builds a store with keys `a`, `b` and `c`, a lease on `c`, and a user who may read `a..c` and
/// write `a`.
fn store_with_auth() -> Store {
    let store = Store::new();
    let changes = [
        add_user(ROOT),
        grant_role(ROOT, ROOT),
        add_user("u"),
        add_role("r"),
        grant_role("u", "r"),
        grant_permission("r", Type::Read, "a", "c"),
        grant_permission("r", Type::Write, "a", ""),
        enable(),
    ];
    for command in [grant(5, 60), put("a", "1"), put("b", "1"), put_leased("c", "1", 5)] {
        apply_ok(&store, &command);
    }
    for change in changes {
        apply_ok(&store, &Command::Auth(change));
    }
    store
}

#[test]
fn alarms_are_reported_before_key_permissions() {
    use crate::state::Error::{Auth, Corrupt, NoSpace};
    let store = store_with_auth();
    let caller = Caller::user("u".into(), store.auth().load().revision()).unwrap();
    let denied = || Auth(Error::Denied);
    for (alarm, errors) in [
        (pb::AlarmType::Nospace, [NoSpace, denied(), denied(), denied()]),
        (pb::AlarmType::Corrupt, [Corrupt, Corrupt, Corrupt, denied()]),
    ] {
        apply_ok(&store, &Command::Alarm(pb::AlarmRequest { action: 1, member_id: 1, alarm: alarm.into() }));
        let before = store.meta();
        for (command, error) in
            [put("c", ""), delete("c", ""), revoke(5), Command::Auth(disable())].into_iter().zip(errors)
        {
            assert_eq!(store.authorize(Some(&caller), &command).as_ref(), Err(&error));
            assert_eq!(store.apply(&Command::WithCaller(Box::new((caller.clone(), command)))).0.response, Err(error));
        }
        assert_eq!(store.authorize(None, &revoke(5)), Err(Auth(Error::UserEmpty)));
        assert_eq!(store.meta(), before);
    }
}

#[test]
fn unauthorized_commands_are_rejected_on_apply() {
    let store = store_with_auth();
    let revision = store.auth().load().revision();
    let apply_as = |name: &str, revision, command: Command| {
        let caller = Caller::user(name.into(), revision).unwrap_or(Caller::Cluster);
        let command = Command::WithCaller(Box::new((caller, command)));
        let mut batch = bytes::BytesMut::new();
        Command::begin_batch(&mut batch);
        command.encode(&mut batch);
        let decoded = Command::decode_batch(batch.freeze()).unwrap();
        assert_eq!(decoded[0], command);
        store.apply(&decoded[0]).0.response.map(|_| ())
    };
    let denied = |error: Error| Err::<(), _>(super::Error::Auth(error));
    let txn = |op| {
        let inner = pb::TxnRequest { failure: vec![pb::RequestOp { request: Some(op) }], ..Default::default() };
        let inner = pb::RequestOp { request: Some(pb::request_op::Request::RequestTxn(inner)) };
        Command::Txn(pb::TxnRequest { success: vec![inner], ..Default::default() })
    };
    let with_previous = |key| {
        let request = pb::PutRequest { key: bytes(key), prev_kv: true, ..Default::default() };
        Command::Put(request)
    };
    assert_eq!(store.apply(&put("a", "2")).0.response.map(|_| ()), denied(Error::UserEmpty));
    assert_eq!(apply_as("u", revision, put("a", "2")), Ok(()));
    assert_eq!(apply_as("u", revision, with_previous("a")), Ok(()));
    assert_eq!(apply_as("u", revision - 1, put("a", "2")), denied(Error::OldRevision));
    assert_eq!(apply_as("v", revision, put("a", "2")), denied(Error::Denied));
    assert_eq!(apply_as(ROOT, revision, put("z", "2")), Ok(()));
    for command in [
        put("b", "2"),
        put_leased("a", "2", 5),
        delete("a", "b"),
        revoke(5),
        txn(pb::request_op::Request::RequestPut(pb::PutRequest { key: bytes("b"), ..Default::default() })),
        txn(pb::request_op::Request::RequestRange(range("a", "d"))),
        Command::Auth(disable()),
    ] {
        assert_eq!(apply_as("u", revision, command.clone()), denied(Error::Denied), "{command:?}");
    }
    assert_eq!(apply_as("u", revision, txn(pb::request_op::Request::RequestRange(range("a", "c")))), Ok(()));
    assert_eq!(apply_as("", 0, revoke(5)), Ok(()), "the cluster has all permissions");
    assert_eq!(apply_as(ROOT, revision, Command::Auth(disable())), Ok(()));
    apply_ok(&store, &put("b", "2"));
}

#[test]
fn using_a_lease_requires_write_access_to_all_its_keys() {
    let store = store_with_auth();
    let apply = |name: &str, command| {
        let caller = Caller::user(name.into(), store.auth().load().revision()).unwrap();
        store.apply(&Command::WithCaller(Box::new((caller, command)))).0.response.map(|_| ())
    };
    let denied = Err(super::Error::Auth(Error::Denied));
    for key in ["a", "e1", "e2"] {
        assert_eq!(apply(ROOT, put_leased(key, "1", 5)), Ok(()));
    }
    for (key, range_end) in [("c", ""), ("e", "f")] {
        assert_eq!(apply("u", put_leased("a", "2", 5)), denied);
        assert_eq!(apply(ROOT, Command::Auth(grant_permission("r", Type::Write, key, range_end))), Ok(()));
    }
    assert_eq!(apply("u", put_leased("a", "2", 5)), Ok(()));
    assert_eq!(apply(ROOT, put_leased("b", "2", 5)), Ok(()));
    assert_eq!(apply("u", revoke(5)), denied, "b is in a gap between permitted ranges");
    assert_eq!(apply(ROOT, delete("b", "")), Ok(()));
    assert_eq!(apply("u", revoke(5)), Ok(()));
}

#[test]
fn applied_logins_are_queued() {
    let store = store_with_auth();
    let revision = store.auth().load().revision();
    let login = |user: &str, revision| Login { user: user.into(), token: "t".into(), revision };
    apply_ok(&store, &Command::Login(login("u", revision)));
    let stale = store.apply(&Command::Login(login("u", 1))).0.response;
    assert_eq!(stale, Err(super::Error::Auth(Error::OldRevision)), "the password was changed since");
    assert_eq!(store.auth().take_logins(), [login("u", revision)]);
    assert!(store.auth().take_logins().is_empty());
}

#[test]
fn users_and_roles_survive_a_restart() {
    let store = store_with_auth();
    let (meta, restarted) = (store.meta(), restore_from_snapshot(&store));
    assert_eq!((meta.format, &restarted.meta()), (crate::state::meta::FORMAT_WITH_AUTH, &meta));
    assert!(restarted.auth().is_enabled() && restarted.auth().load().is_login_valid("u", 4));
    assert_eq!(restarted.apply(&put("a", "2")).0.response, Err(super::Error::Auth(Error::UserEmpty)));
    assert_eq!(Store::new().meta().format, crate::state::meta::FORMAT, "older versions can read a store without auth");
    let empty = Store::new();
    drop(empty.replace(restarted));
    assert!(empty.auth().is_enabled(), "installing a snapshot replaces the auth state");
}

/// All later versions must be able to read this encoding.
#[test]
fn auth_encoding_is_stable() {
    let auth = apply_changes(
        Auth::default(),
        &[
            (add_user("u"), Ok(2)),
            (add_role("r"), Ok(3)),
            (grant_role("u", "r"), Ok(4)),
            (grant_permission("r", Type::Write, "a", "b"), Ok(5)),
        ],
    );
    let meta = Meta { format: 2, revision: 1, auth: auth.meta(), ..Meta::default() };
    let expected = b"\x08\x02\x10\x01:%\x10\x05\"\x12\n\x0e\n\x01u\x12\x04$2a$\x1a\x01r\"\x00\x10\x02\
        *\r\n\x01r\x12\x08\x08\x01\x12\x01a\x1a\x01b";
    let encoded = meta.encode();
    assert_eq!(encoded.escape_ascii().to_string(), expected.escape_ascii().to_string());
    assert_eq!(Auth::new(Meta::decode(&encoded).unwrap().auth).meta(), auth.meta());
}

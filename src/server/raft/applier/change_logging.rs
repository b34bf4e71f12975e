//! Logs changes to users, roles and members, with etcd's messages and field names. The applier
//! calls this on every member after it has applied a change.

use std::collections::BTreeMap;

use kelson_base::logging::field_list;
use kelson_store::persist::raft_types::MemberInfo;
use kelson_store::state::auth::{Auth, Caller, Change};
use serde_json::{Value, json};

/// Logs a change to users or roles, with the caller's name if it is known.
pub(super) fn log_auth_change(change: &Change, caller: Option<&Caller>, before: &Auth, after: &Auth) {
    let roles = |auth: &Auth, user: &str| json!(auth.user(user).map(|user| user.roles().to_vec()).unwrap_or_default());
    let text = |bytes: &[u8]| json!(String::from_utf8_lossy(bytes));
    let (message, mut fields): (_, Vec<(&str, Value)>) = match change {
        Change::Enable(_) | Change::Disable(_) if before.is_enabled() == after.is_enabled() => return,
        Change::Enable(_) => ("enabled authentication", Vec::new()),
        Change::Disable(_) => ("disabled authentication", Vec::new()),
        Change::UserAdd(request) => ("added a user", vec![("user-name", json!(request.name))]),
        Change::UserDelete(request) => {
            let old_roles = roles(before, &request.name);
            ("deleted a user", vec![("user-name", json!(request.name)), ("user-roles", old_roles)])
        }
        Change::UserChangePassword(request) => {
            let current_roles = roles(after, &request.name);
            ("changed a password of a user", vec![("user-name", json!(request.name)), ("user-roles", current_roles)])
        }
        Change::UserGrantRole(request) => (
            "granted a role to a user",
            vec![
                ("user-name", json!(request.user)),
                ("user-roles", roles(after, &request.user)),
                ("added-role-name", json!(request.role)),
            ],
        ),
        Change::UserRevokeRole(request) => (
            "revoked a role from a user",
            vec![
                ("user-name", json!(request.name)),
                ("old-user-roles", roles(before, &request.name)),
                ("new-user-roles", roles(after, &request.name)),
                ("revoked-role-name", json!(request.role)),
            ],
        ),
        Change::RoleAdd(request) => ("created a role", vec![("role-name", json!(request.name))]),
        Change::RoleDelete(request) => ("deleted a role", vec![("role-name", json!(request.role))]),
        Change::RoleGrantPermission(request) => {
            let permission = request.perm.clone().unwrap_or_default();
            let fields = vec![
                // This is the role's name, but etcd logs it under `user-name`.
                ("user-name", json!(request.name)),
                ("permission-name", json!(permission.perm_type().as_str_name())),
                ("key", text(&permission.key)),
                ("range-end", text(&permission.range_end)),
            ];
            ("granted/updated a permission to a user", fields)
        }
        Change::RoleRevokePermission(request) => (
            "revoked a permission on range",
            vec![
                ("role-name", json!(request.role)),
                ("key", text(&request.key)),
                ("range-end", text(&request.range_end)),
            ],
        ),
    };
    fields.extend(caller.map(Caller::name).filter(|name| !name.is_empty()).map(|name| ("by", json!(name))));
    tracing::info!(fields = field_list(&fields), "{message}");
}

/// Each member's peer URLs and learner flag, by member ID.
pub(super) type Members = BTreeMap<u64, (MemberInfo, bool)>;

/// etcd's field names for the member ID, peer URLs and learner flag in each message.
const ADDED: [&str; 3] = ["added-peer-id", "added-peer-peer-urls", "added-peer-is-learner"];
const UPDATED: [&str; 3] = ["updated-remote-peer-id", "updated-remote-peer-urls", "updated-remote-peer-is-learner"];
const PROMOTED: [&str; 3] = ["promoted-member-id", "promoted-member-urls", "promoted-member-is-learner"];
const REMOVED: [&str; 3] = ["removed-remote-peer-id", "removed-remote-peer-urls", "removed-remote-peer-is-learner"];

/// Logs each member that was added, removed, updated or promoted.
pub(super) fn log_member_changes(local_id: u64, before: &Members, after: &Members) {
    let log_change = |message: &str, keys: [&str; 3], id: u64, (info, is_learner): &(MemberInfo, bool)| {
        let values = [json!(format!("{id:x}")), json!(info.peer_urls), json!(is_learner)];
        let mut fields = vec![("local-member-id", json!(format!("{local_id:x}")))];
        fields.extend(keys.into_iter().zip(values));
        tracing::info!(fields = field_list(&fields), "{message}");
    };
    for (&id, member) in after {
        match before.get(&id) {
            None => log_change("added member", ADDED, id, member),
            Some((info, _)) if info.peer_urls != member.0.peer_urls => {
                log_change("updated member", UPDATED, id, member)
            }
            Some((_, true)) if !member.1 => log_change("promote member", PROMOTED, id, member),
            Some(_) => {}
        }
    }
    for (&id, member) in before.iter().filter(|(id, _)| !after.contains_key(id)) {
        log_change("removed member", REMOVED, id, member);
    }
}

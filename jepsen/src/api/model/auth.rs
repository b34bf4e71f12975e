//! The model's users and roles, after etcd's `auth/store.go`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{PREHASHED, Predicted, Request, Response, ensure, errors, is_inverted, pb};
use crate::api::auth_requests::ROOT;
use crate::proto::authpb::{Permission, permission};

/// Permission types by start key and range end.
type Role = BTreeMap<(Bytes, Bytes), i32>;

#[derive(Clone, PartialEq, Eq)]
pub struct User {
    /// `None` for a user that was created with `no_password`.
    pub password: Option<String>,
    pub roles: BTreeSet<String>,
}

#[derive(Clone, Default, PartialEq, Eq)]
pub struct Auth {
    pub is_enabled: bool,
    /// One less than the auth revision.
    changes: u64,
    pub users: BTreeMap<String, User>,
    pub roles: BTreeMap<String, Role>,
}

impl Auth {
    pub fn has_role(&self, user: &str, role: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.contains(role))
    }

    fn user(&mut self, name: &str) -> Predicted<&mut User> {
        self.users.get_mut(name).ok_or(errors::USER_NOT_FOUND)
    }

    fn role(&mut self, name: &str) -> Predicted<&mut Role> {
        self.roles.get_mut(name).ok_or(errors::ROLE_NOT_FOUND)
    }

    pub fn change(&mut self, request: &Request) -> Predicted<()> {
        let mut is_counted = true;
        match request {
            Request::AuthEnable(_) => {
                ensure(self.users.contains_key(ROOT), errors::NO_ROOT_USER)?;
                ensure(self.has_role(ROOT, ROOT), errors::NO_ROOT_ROLE)?;
                (self.is_enabled, is_counted) = (true, false);
            }
            Request::AuthDisable(_) => is_counted = std::mem::take(&mut self.is_enabled),
            Request::UserAdd(add) => {
                ensure(!add.name.is_empty(), errors::USER_EMPTY)?;
                ensure(!self.users.contains_key(&add.name), errors::USER_EXISTS)?;
                let password = add.options.is_none_or(|options| !options.no_password).then(|| add.password.clone());
                self.users.insert(add.name.clone(), User { password, roles: BTreeSet::new() });
            }
            Request::UserDelete(delete) => {
                ensure(!self.is_enabled || delete.name != ROOT, errors::INVALID_AUTH_CHANGE)?;
                self.users.remove(&delete.name).ok_or(errors::USER_NOT_FOUND)?;
            }
            Request::UserChangePassword(change) => {
                if let Some(password) = &mut self.user(&change.name)?.password {
                    *password = if change.password.is_empty() { PREHASHED.0 } else { &change.password }.into();
                }
            }
            Request::UserGrantRole(grant) => {
                self.user(&grant.user)?;
                ensure(grant.role == ROOT || self.roles.contains_key(&grant.role), errors::ROLE_NOT_FOUND)?;
                is_counted = self.user(&grant.user)?.roles.insert(grant.role.clone());
            }
            Request::UserRevokeRole(revoke) => {
                ensure(!self.is_enabled || revoke.name != ROOT || revoke.role != ROOT, errors::INVALID_AUTH_CHANGE)?;
                ensure(self.user(&revoke.name)?.roles.remove(&revoke.role), errors::ROLE_NOT_GRANTED)?;
            }
            Request::RoleAdd(add) => {
                ensure(!add.name.is_empty(), errors::ROLE_EMPTY)?;
                ensure(!self.roles.contains_key(&add.name), errors::ROLE_EXISTS)?;
                self.roles.insert(add.name.clone(), Role::new());
            }
            Request::RoleDelete(delete) => {
                ensure(!self.is_enabled || delete.role != ROOT, errors::INVALID_AUTH_CHANGE)?;
                self.roles.remove(&delete.role).ok_or(errors::ROLE_NOT_FOUND)?;
                self.users.values_mut().for_each(|user| user.roles.retain(|role| *role != delete.role));
            }
            Request::RoleGrantPermission(grant) => {
                let Permission { perm_type, key, range_end } = grant.perm.clone().ok_or(errors::NO_PERMISSION_GIVEN)?;
                ensure(!key.is_empty() && !is_inverted(&key, &range_end), errors::INVALID_AUTH_CHANGE)?;
                self.role(&grant.name)?.insert((key, range_end), perm_type);
            }
            Request::RoleRevokePermission(revoke) => {
                let range = (revoke.key.clone(), revoke.range_end.clone());
                self.role(&revoke.role)?.remove(&range).ok_or(errors::PERMISSION_NOT_GRANTED)?;
            }
            _ => unreachable!("{} does not change users or roles", request.method()),
        }
        self.changes += u64::from(is_counted);
        Ok(())
    }

    pub fn read(&self, request: &Request, seen: Option<&Response>) -> Predicted<Response> {
        let header = None;
        Ok(match request {
            Request::AuthStatus(_) => Response::AuthStatus(pb::AuthStatusResponse {
                header,
                enabled: self.is_enabled,
                auth_revision: self.changes + 1,
            }),
            Request::Authenticate(login) => {
                ensure(self.is_enabled, errors::AUTH_DISABLED)?;
                let user = self.users.get(&login.name).ok_or(errors::AUTH_FAILED)?;
                ensure(*user.password.as_ref().ok_or(errors::NO_PASSWORD)? == login.password, errors::AUTH_FAILED)?;
                seen.cloned().unwrap_or(Response::Authenticate(Default::default()))
            }
            Request::UserGet(get) => {
                let roles = self.users.get(&get.name).ok_or(errors::USER_NOT_FOUND)?.roles.iter().cloned().collect();
                Response::UserGet(pb::AuthUserGetResponse { header, roles })
            }
            Request::RoleGet(get) => {
                let mut role = self.roles.get(&get.role).ok_or(errors::ROLE_NOT_FOUND)?.clone();
                if get.role == ROOT {
                    role =
                        Role::from([((Bytes::new(), Bytes::from_static(b"\0")), permission::Type::Readwrite.into())]);
                }
                let perm =
                    role.into_iter().map(|((key, range_end), perm_type)| Permission { perm_type, key, range_end });
                Response::RoleGet(pb::AuthRoleGetResponse { header, perm: perm.collect() })
            }
            Request::UserList(_) => {
                Response::UserList(pb::AuthUserListResponse { header, users: self.users.keys().cloned().collect() })
            }
            Request::RoleList(_) => {
                Response::RoleList(pb::AuthRoleListResponse { header, roles: self.roles.keys().cloned().collect() })
            }
            _ => unreachable!("{} does not read users or roles", request.method()),
        })
    }
}

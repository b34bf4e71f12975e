//! Changes to users and roles. Each change validates its request in the same order as etcd, so that
//! it returns the same error.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::{Bytes, BytesMut};
use kelson_base::proto::{authpb, etcdserverpb as pb};
use prost::Message;

use super::{Auth, Error, ROOT, User};

/// Generates [`Change`] from a table of variant, request type and tag. Tags are persisted and must
/// never be reused.
macro_rules! changes {
    ($($(#[$doc:meta])* $name:ident($request:ident) = $number:literal,)*) => {
        /// A change to users, roles or the enabled flag. Passwords are carried as hashes.
        #[derive(Clone, Debug, PartialEq)]
        #[repr(u8)]
        pub enum Change {
            $($(#[$doc])* $name(pb::$request) = $number,)*
        }

        impl Change {
            /// Returns the encoded size of the tag and the request.
            pub(crate) fn encoded_len(&self) -> usize {
                1 + match self { $(Self::$name(request) => request.encoded_len(),)* }
            }

            /// Appends the tag and the request to `out`.
            pub(crate) fn encode(&self, out: &mut BytesMut) {
                match self {
                    $(Self::$name(request) => {
                        out.extend_from_slice(&[$number]);
                        request.encode_raw(out);
                    })*
                }
            }

            /// Decodes a change. Returns `None` if this version does not know its tag.
            ///
            /// # Errors
            /// Fails if the request after the tag is malformed.
            pub fn decode(mut bytes: Bytes) -> Result<Option<Self>, prost::DecodeError> {
                if bytes.is_empty() {
                    return Ok(None);
                }
                let request = bytes.split_off(1);
                Ok(Some(match bytes[0] {
                    $($number => Self::$name(pb::$request::decode(request)?),)*
                    _ => return Ok(None),
                }))
            }
        }
    };
}

changes! {
    /// Enables authentication.
    Enable(AuthEnableRequest) = 1,
    /// Disables authentication.
    Disable(AuthDisableRequest) = 2,
    /// Adds a user.
    UserAdd(AuthUserAddRequest) = 3,
    /// Deletes a user.
    UserDelete(AuthUserDeleteRequest) = 4,
    /// Changes a user's password.
    UserChangePassword(AuthUserChangePasswordRequest) = 5,
    /// Grants a role to a user.
    UserGrantRole(AuthUserGrantRoleRequest) = 6,
    /// Revokes a role from a user.
    UserRevokeRole(AuthUserRevokeRoleRequest) = 7,
    /// Adds a role without permissions.
    RoleAdd(AuthRoleAddRequest) = 8,
    /// Deletes a role and revokes it from all users.
    RoleDelete(AuthRoleDeleteRequest) = 9,
    /// Grants a permission to a role.
    RoleGrantPermission(AuthRoleGrantPermissionRequest) = 10,
    /// Revokes a permission from a role.
    RoleRevokePermission(AuthRoleRevokePermissionRequest) = 11,
}

impl Auth {
    /// Returns the auth state after `change`, or `None` if the change has no effect.
    ///
    /// # Errors
    /// Returns the error with which etcd rejects the change.
    pub fn apply(&self, change: &Change) -> Result<Option<Self>, Error> {
        let mut next = self.clone();
        // etcd increments the revision for every change except `Enable`.
        if !matches!(change, Change::Enable(_)) {
            next.revision = next.revision.saturating_add(1);
        }
        let changed = match change {
            Change::Enable(_) => next.enable()?,
            Change::Disable(_) => next.disable(),
            Change::UserAdd(request) => next.add_user(request)?,
            Change::UserDelete(request) => next.delete_user(&request.name)?,
            Change::UserChangePassword(request) => next.change_password(request)?,
            Change::UserGrantRole(request) => next.grant_role(&request.user, &request.role)?,
            Change::UserRevokeRole(request) => next.revoke_role(&request.name, &request.role)?,
            Change::RoleAdd(request) => next.add_role(&request.name)?,
            Change::RoleDelete(request) => next.delete_role(&request.role)?,
            Change::RoleGrantPermission(request) => next.grant_permission(request)?,
            Change::RoleRevokePermission(request) => next.revoke_permission(request)?,
        };
        Ok(changed.then_some(next))
    }

    fn enable(&mut self) -> Result<bool, Error> {
        if self.is_enabled {
            return Ok(false);
        }
        if !self.user(ROOT).ok_or(Error::RootUserMissing)?.is_root {
            return Err(Error::RootRoleMissing);
        }
        self.is_enabled = true;
        Ok(true)
    }

    fn disable(&mut self) -> bool {
        self.logins_since = self.revision;
        std::mem::take(&mut self.is_enabled)
    }

    fn add_user(&mut self, request: &pb::AuthUserAddRequest) -> Result<bool, Error> {
        if request.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        if self.user(&request.name).is_some() {
            return Err(Error::UserExists);
        }
        let options = request.options.unwrap_or_default();
        let password = if options.no_password { Bytes::new() } else { decode_hash(&request.hashed_password)? };
        let since = self.revision;
        let user = User { password, options: Some(options), since, known_since: since, ..User::default() };
        self.insert_user((*request.name).into(), user);
        Ok(true)
    }

    fn delete_user(&mut self, name: &str) -> Result<bool, Error> {
        if self.is_enabled && name == ROOT {
            return Err(Error::InvalidManagement);
        }
        self.users.remove(name).map(|_| true).ok_or(Error::UserNotFound)
    }

    fn change_password(&mut self, request: &pb::AuthUserChangePasswordRequest) -> Result<bool, Error> {
        let user = self.user(&request.name).ok_or(Error::UserNotFound)?;
        let password = if user.has_no_password() { Bytes::new() } else { decode_hash(&request.hashed_password)? };
        let user = User { password, since: self.revision, ..user.clone_account() };
        self.insert_user((*request.name).into(), user);
        Ok(true)
    }

    fn grant_role(&mut self, name: &str, role: &str) -> Result<bool, Error> {
        let user = self.user(name).ok_or(Error::UserNotFound)?;
        // The root role can be granted before it exists.
        if role != ROOT && !self.roles.contains_key(role) {
            return Err(Error::RoleNotFound);
        }
        if user.has_role(role) {
            return Ok(false);
        }
        let mut user = user.clone_account();
        user.roles.push(role.to_owned());
        user.roles.sort();
        self.insert_user(name.into(), user);
        Ok(true)
    }

    fn revoke_role(&mut self, name: &str, role: &str) -> Result<bool, Error> {
        if self.is_enabled && name == ROOT && role == ROOT {
            return Err(Error::InvalidManagement);
        }
        let user = self.user(name).ok_or(Error::UserNotFound)?;
        if !user.has_role(role) {
            return Err(Error::RoleNotGranted);
        }
        let mut user = user.clone_account();
        user.roles.retain(|granted| granted != role);
        self.insert_user(name.into(), user);
        Ok(true)
    }

    fn add_role(&mut self, name: &str) -> Result<bool, Error> {
        if name.is_empty() {
            return Err(Error::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(Error::RoleExists);
        }
        self.roles.insert(name.into(), Arc::default());
        // Users may already have this role, if it is root or was missing from a snapshot.
        self.refresh_permissions(name);
        Ok(true)
    }

    fn delete_role(&mut self, role: &str) -> Result<bool, Error> {
        if self.is_enabled && role == ROOT {
            return Err(Error::InvalidManagement);
        }
        self.roles.remove(role).ok_or(Error::RoleNotFound)?;
        let affected: Vec<Arc<str>> =
            self.users.iter().filter(|(_, user)| user.has_role(role)).map(|(name, _)| name.clone()).collect();
        for name in affected {
            let mut user = self.users[&name].clone_account();
            user.roles.retain(|granted| granted != role);
            self.insert_user(name, user);
        }
        Ok(true)
    }

    fn grant_permission(&mut self, request: &pb::AuthRoleGrantPermissionRequest) -> Result<bool, Error> {
        let authpb::Permission { perm_type, key, range_end } =
            request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
        let is_valid_range = range_end.is_empty() || range_end[..] == [0] || key < range_end;
        if key.is_empty() || !is_valid_range {
            return Err(Error::InvalidManagement);
        }
        let permissions = Arc::make_mut(self.roles.get_mut(&*request.name).ok_or(Error::RoleNotFound)?);
        let existing = permissions.iter_mut().find(|granted| granted.key == *key && granted.range_end == *range_end);
        match existing {
            Some(granted) => granted.perm_type = *perm_type,
            None => {
                // Copy the keys, so that they do not keep the whole request buffer alive.
                let (key, range_end) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(range_end));
                permissions.push(authpb::Permission { perm_type: *perm_type, key, range_end });
                permissions.sort_by(|a, b| a.key.cmp(&b.key));
            }
        }
        self.refresh_permissions(&request.name);
        Ok(true)
    }

    fn revoke_permission(&mut self, request: &pb::AuthRoleRevokePermissionRequest) -> Result<bool, Error> {
        let permissions = Arc::make_mut(self.roles.get_mut(&*request.role).ok_or(Error::RoleNotFound)?);
        let old_len = permissions.len();
        permissions.retain(|granted| granted.key != request.key || granted.range_end != request.range_end);
        if permissions.len() == old_len {
            return Err(Error::PermissionNotGranted);
        }
        self.refresh_permissions(&request.role);
        Ok(true)
    }
}

/// Decodes a password hash, which etcd's requests carry in base64.
fn decode_hash(hashed_password: &str) -> Result<Bytes, Error> {
    BASE64.decode(hashed_password).map(Bytes::from).map_err(|_| Error::NoPasswordUser)
}

//! Users, their roles, and what these permit: etcd's `auth` store. Passwords are hashed before they come here, and
//! tokens are `rpc`'s; this is who exists and who may touch which keys.
//!
//! [`Auth`] never changes: a command makes another one, which takes its place. Whoever checks a permission reads the one
//! of the moment, without a lock ([`Current`]). Which permission a command needs is `guard`'s to say.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;

use super::meta::{AuthMeta, UserMeta};
use crate::proto::authpb;
use authpb::permission::Type;

mod change;
pub mod permission;
mod ranges;

pub use change::Change;
use ranges::RangeSet;

/// The user, and the role, that may do everything.
pub const ROOT: &str = "root";
/// Where the revision begins.
const FIRST_REVISION: u64 = 1;
/// Logins that wait to be taken; beyond that the oldest is forgotten, and whoever had it logs in again.
const PENDING_LOGINS_MAX: usize = 1 << 16;

/// Why a change of users or roles was refused, or a caller. In etcd's words, which `rpc` completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum Error {
    #[error("root user does not exist")]
    RootUserMissing,
    #[error("root user does not have root role")]
    RootRoleMissing,
    #[error("user name already exists")]
    UserExists,
    /// Also: authentication is on, and the caller has not said who he is.
    #[error("user name is empty")]
    UserEmpty,
    #[error("user name not found")]
    UserNotFound,
    #[error("role name already exists")]
    RoleExists,
    #[error("role name not found")]
    RoleNotFound,
    #[error("role name is empty")]
    RoleEmpty,
    #[error("authentication failed, invalid user ID or password")]
    Failed,
    #[error("authentication failed, password was given for no password user")]
    NoPasswordUser,
    #[error("permission not given")]
    PermissionNotGiven,
    #[error("permission denied")]
    Denied,
    #[error("role is not granted to the user")]
    RoleNotGranted,
    #[error("permission is not granted to the role")]
    PermissionNotGranted,
    #[error("authentication is not enabled")]
    NotEnabled,
    /// The caller's permissions may have changed since he was let in.
    #[error("revision of auth store is old")]
    OldRevision,
    #[error("invalid auth management")]
    InvalidManagement,
}

/// On whose behalf something is done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// The cluster's own, such as the end of a lease: it may do everything.
    Cluster,
    /// A client that has shown who he is.
    User {
        /// His name.
        name: Arc<str>,
        /// The revision of [`Auth`] by which he was let in.
        revision: u64,
    },
}

impl Caller {
    /// A user; nobody has an empty name.
    pub fn user(name: Arc<str>, revision: u64) -> Option<Self> {
        (!name.is_empty()).then_some(Self::User { name, revision })
    }

    /// Empty for the cluster; no user is called so.
    pub fn name(&self) -> &str {
        match self {
            Self::Cluster => "",
            Self::User { name, .. } => name,
        }
    }

    /// The revision of [`Auth`] by which he was let in.
    pub fn revision(&self) -> u64 {
        match self {
            Self::Cluster => 0,
            Self::User { revision, .. } => *revision,
        }
    }
}

/// What is done with keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// They are read, watched or compared.
    Read,
    /// They are written or removed.
    Write,
}

/// A user's new token, which every member is to know. Its bytes are in the log.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Login {
    /// Whose it is.
    #[prost(string, tag = "1")]
    pub user: String,
    /// The token.
    #[prost(string, tag = "2")]
    pub token: String,
    /// The revision of [`Auth`] by which the password was checked.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
}

/// Who exists, and who may do what.
#[derive(Clone, Debug)]
pub struct Auth {
    is_enabled: bool,
    /// Grows with every change, but for enabling; 1 at first.
    revision: u64,
    /// Logins of earlier revisions are void.
    logins_since: u64,
    users: BTreeMap<Arc<str>, Arc<User>>,
    /// Permissions by key.
    roles: BTreeMap<Arc<str>, Vec<authpb::Permission>>,
}

/// One user.
#[derive(Debug, Default)]
pub struct User {
    /// The bcrypt hash; empty: no password fits.
    password: Bytes,
    /// As they were given; absent in what old versions of etcd wrote.
    options: Option<authpb::UserAddOptions>,
    /// Sorted.
    roles: Vec<String>,
    /// The revision that made him or changed his password: logins before it are void.
    since: u64,
    /// The earliest revision at which this account is known to have existed. Not persisted, so it
    /// differs between members, and applying a command must never depend on it.
    known_since: u64,
    is_root: bool,
    /// What all his roles permit together.
    readable: RangeSet,
    writable: RangeSet,
}

impl User {
    /// The bcrypt hash of his password; empty when none fits.
    pub fn password(&self) -> &Bytes {
        &self.password
    }

    /// Whether he has no password, and shows a certificate instead.
    pub fn has_no_password(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.no_password)
    }

    /// His roles, sorted.
    pub fn roles(&self) -> &[String] {
        &self.roles
    }

    /// Whether he may do everything.
    pub fn is_root(&self) -> bool {
        self.is_root
    }

    fn has_role(&self, role: &str) -> bool {
        self.roles.iter().any(|granted| granted == role)
    }

    /// Whether he may do this with every key of a range, which is written as in a request.
    pub fn is_permitted(&self, access: Access, key: &[u8], range_end: &[u8]) -> bool {
        self.is_root || self.ranges(access).covers(key, range_end)
    }

    /// Whether he may do this with each of some keys; `first_from` gives the first of them from a key on.
    pub fn is_permitted_for_all<'a>(&self, access: Access, seek: impl Fn(&[u8]) -> Option<&'a [u8]>) -> bool {
        self.is_root || self.ranges(access).covers_all(seek)
    }

    fn ranges(&self, access: Access) -> &RangeSet {
        match access {
            Access::Read => &self.readable,
            Access::Write => &self.writable,
        }
    }
}

impl Default for Auth {
    fn default() -> Self {
        let (users, roles) = Default::default();
        Self { is_enabled: false, revision: FIRST_REVISION, logins_since: 0, users, roles }
    }
}

impl Auth {
    /// From the bytes of a checkpoint or snapshot.
    pub fn new(meta: Option<AuthMeta>) -> Self {
        let Some(meta) = meta else { return Self::default() };
        let mut auth = Self {
            is_enabled: meta.enabled,
            revision: meta.revision.max(FIRST_REVISION),
            logins_since: meta.logins_since,
            ..Self::default()
        };
        for role in meta.roles {
            auth.roles.insert(decode_name(&role.name), role.key_permission);
        }
        for UserMeta { user, since } in meta.users {
            let Some(authpb::User { name, password, roles, options }) = user else { continue };
            auth.insert_user(
                decode_name(&name),
                User { password, options, roles, since, known_since: since, ..User::default() },
            );
        }
        auth
    }

    /// What a checkpoint or snapshot holds; `None` as long as nothing was ever changed.
    pub fn meta(&self) -> Option<AuthMeta> {
        if self.revision == FIRST_REVISION && self.users.is_empty() && self.roles.is_empty() {
            return None;
        }
        let users = self.users.iter().map(|(name, user)| UserMeta {
            user: Some(authpb::User {
                name: Bytes::copy_from_slice(name.as_bytes()),
                password: user.password.clone(),
                roles: user.roles.clone(),
                options: user.options,
            }),
            since: user.since,
        });
        let roles = self.roles.iter().map(|(name, permissions)| authpb::Role {
            name: Bytes::copy_from_slice(name.as_bytes()),
            key_permission: permissions.clone(),
        });
        Some(AuthMeta {
            enabled: self.is_enabled,
            revision: self.revision,
            logins_since: self.logins_since,
            users: users.collect(),
            roles: roles.collect(),
        })
    }

    /// Whether permissions count at all.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// etcd's `authRevision`.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// A user.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(|user| &**user)
    }

    /// The names of all users, sorted.
    pub fn users(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(|name| &**name)
    }

    /// What a role permits, by key; `None` when there is no such role. The role of root permits everything, whatever it was
    /// given.
    pub fn role(&self, name: &str) -> Option<Vec<authpb::Permission>> {
        let permissions = self.roles.get(name)?;
        if name == ROOT {
            let (perm_type, range_end) = (Type::Readwrite.into(), Bytes::from_static(&[0]));
            return Some(vec![authpb::Permission { perm_type, key: Bytes::new(), range_end }]);
        }
        Some(permissions.clone())
    }

    /// The names of all roles, sorted.
    pub fn roles(&self) -> impl Iterator<Item = &str> {
        self.roles.keys().map(|name| &**name)
    }

    /// Whether a login still holds: the user is there, with the password that he had then.
    pub fn is_login_valid(&self, user: &str, revision: u64) -> bool {
        revision >= self.logins_since && self.user(user).is_some_and(|user| revision >= user.since)
    }

    /// Like [`Auth::holds`], but ignores password changes. A user that was deleted and added again
    /// is a different account.
    pub fn is_same_account(&self, user: &str, revision: u64) -> bool {
        revision >= self.logins_since && self.user(user).is_some_and(|user| revision >= user.known_since)
    }

    /// Returns a snapshot's users with the account ages of the state that the snapshot replaces.
    pub(super) fn with_account_ages(&self, replaced: &Self) -> Self {
        let mut merged = self.clone();
        for (name, user) in &self.users {
            if let Some(old) = replaced.user(name).filter(|old| old.since == user.since) {
                merged.insert_user(name.clone(), User { known_since: old.known_since, ..user.clone_account() });
            }
        }
        merged
    }

    /// Whether a caller may do this with every key of a range.
    ///
    /// # Errors
    /// [`Error::UserEmpty`], [`Error::OldRevision`], [`Error::Denied`].
    pub fn check(&self, caller: Option<&Caller>, access: Access, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        let Some(user) = self.resolve_caller(caller)? else { return Ok(()) };
        if user.is_permitted(access, key, range_end) { Ok(()) } else { Err(Error::Denied) }
    }

    /// Who a caller is, with the permissions that he has now; `None` when everything is permitted.
    ///
    /// # Errors
    /// [`Error::UserEmpty`], [`Error::OldRevision`], [`Error::Denied`] when he is gone.
    pub fn resolve_caller(&self, caller: Option<&Caller>) -> Result<Option<&User>, Error> {
        if !self.is_enabled {
            return Ok(None);
        }
        match caller {
            None => Err(Error::UserEmpty),
            Some(Caller::Cluster) => Ok(None),
            Some(Caller::User { revision, .. }) if *revision < self.revision => Err(Error::OldRevision),
            Some(Caller::User { name, .. }) => self.user(name).map(Some).ok_or(Error::Denied),
        }
    }

    /// Whether a caller may do what only root may.
    ///
    /// # Errors
    /// [`Error::UserEmpty`], [`Error::UserNotFound`], [`Error::Denied`].
    pub fn check_root(&self, caller: Option<&Caller>) -> Result<(), Error> {
        match caller {
            _ if !self.is_enabled => Ok(()),
            None => Err(Error::UserEmpty),
            Some(Caller::Cluster) => Ok(()),
            Some(Caller::User { name, .. }) => match self.user(name) {
                None => Err(Error::UserNotFound),
                Some(user) if user.is_root => Ok(()),
                Some(_) => Err(Error::Denied),
            },
        }
    }

    /// Enters a user and works out what his roles permit.
    fn insert_user(&mut self, name: Arc<str>, user: User) {
        let permitted = |access: Access| {
            let permissions = user.roles.iter().filter_map(|role| self.roles.get(&**role)).flatten();
            let matching = permissions.filter(|permission| {
                let kind = Type::try_from(permission.perm_type);
                kind == Ok(Type::Readwrite) || kind == Ok(if access == Access::Read { Type::Read } else { Type::Write })
            });
            RangeSet::union(matching.map(|permission| (&permission.key, &permission.range_end)))
        };
        let (readable, writable, is_root) = (permitted(Access::Read), permitted(Access::Write), user.has_role(ROOT));
        self.users.insert(name, Arc::new(User { readable, writable, is_root, ..user }));
    }

    /// Works out anew what everybody with a role may do.
    fn refresh_permissions(&mut self, role: &str) {
        let affected: Vec<_> = self
            .users
            .iter()
            .filter(|(_, user)| user.has_role(role))
            .map(|(name, user)| (name.clone(), user.clone_account()))
            .collect();
        for (name, user) in affected {
            self.insert_user(name, user);
        }
    }
}

impl User {
    /// The same user, whose permissions are still to be worked out.
    fn clone_account(&self) -> Self {
        let Self { password, options, roles, since, known_since, .. } = self;
        Self {
            password: password.clone(),
            options: *options,
            roles: roles.clone(),
            since: *since,
            known_since: *known_since,
            ..Self::default()
        }
    }
}

/// A name as protobuf texts are: etcd takes no other.
fn decode_name(name: &[u8]) -> Arc<str> {
    String::from_utf8_lossy(name).into()
}

/// The [`Auth`] of the moment. Only the state's writer changes it.
#[derive(Debug)]
pub struct AuthStore {
    /// Whether it is enabled, for those who need not look further when it is not.
    is_enabled: AtomicBool,
    /// How often it was changed or replaced.
    change_count: Arc<AtomicU64>,
    auth: ArcSwap<Auth>,
    // Guards new logins until they are taken; held for a moment.
    logins: Mutex<VecDeque<Login>>,
}

impl AuthStore {
    /// Begins with this one.
    pub fn new(auth: Auth) -> Self {
        Self {
            is_enabled: AtomicBool::new(auth.is_enabled),
            change_count: Arc::default(),
            auth: ArcSwap::from_pointee(auth),
            logins: Mutex::default(),
        }
    }

    /// Whether permissions count at all.
    #[inline]
    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Changes with every change, and with nothing else.
    pub fn change_count(&self) -> u64 {
        self.change_count.load(Ordering::Acquire)
    }

    /// The number that [`Current::changes`] reads, for whoever reads it very often.
    pub fn change_counter(&self) -> Arc<AtomicU64> {
        self.change_count.clone()
    }

    /// The one of the moment.
    pub fn load(&self) -> arc_swap::Guard<Arc<Auth>> {
        self.auth.load()
    }

    /// The same, to be kept.
    pub(super) fn load_full(&self) -> Arc<Auth> {
        self.auth.load_full()
    }

    /// Takes the place of the one before.
    pub(super) fn store(&self, auth: Arc<Auth>) {
        let is_enabled = auth.is_enabled;
        self.auth.store(auth);
        self.is_enabled.store(is_enabled, Ordering::Release);
        self.change_count.fetch_add(1, Ordering::AcqRel);
    }

    /// Leaves a login for [`Current::take_logins`].
    pub(super) fn push_login(&self, login: Login) {
        let mut logins = self.logins.lock();
        if logins.len() == PENDING_LOGINS_MAX {
            logins.pop_front();
        }
        logins.push_back(login);
    }

    /// The logins since the last call, oldest first.
    pub fn take_logins(&self) -> VecDeque<Login> {
        std::mem::take(&mut *self.logins.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb as pb;

    #[test]
    fn an_account_survives_a_password_change_and_a_snapshot_but_not_deletion() {
        let add = Change::UserAdd(pb::AuthUserAddRequest { name: "u".into(), ..Default::default() });
        let delete = Change::UserDelete(pb::AuthUserDeleteRequest { name: "u".into() });
        let password = pb::AuthUserChangePasswordRequest { name: "u".into(), ..Default::default() };
        let apply = |auth: &Auth, change: &Change| auth.apply(change).unwrap().unwrap();
        let added = apply(&Auth::default(), &add);
        let login = added.revision();
        let changed = apply(&added, &Change::UserChangePassword(password));
        assert!(changed.is_same_account("u", login) && !changed.is_login_valid("u", login));
        assert!(Auth::new(changed.meta()).with_account_ages(&changed).is_same_account("u", login));
        let recreated = apply(&apply(&changed, &delete), &add);
        assert!(!recreated.is_same_account("u", login));
        assert!(!Auth::new(recreated.meta()).with_account_ages(&changed).is_same_account("u", login));
    }
}

//! Users, roles and permissions: the counterpart of etcd's `auth` store. Passwords arrive already
//! hashed, and `api::grpc` manages tokens.
//!
//! [`Auth`] is immutable. A command builds a new value and swaps it into the [`AuthStore`], so
//! permission checks take no lock. The `permission` module defines which permissions each command
//! needs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use authpb::permission::Type;
use bytes::Bytes;
use kelson_base::proto::authpb;
use parking_lot::Mutex;
use prost::Message;

use super::meta::{AuthMeta, UserMeta};
pub use ranges::RangeSet;

mod change;
mod ranges;

pub use change::Change;

/// The name of the superuser and of the superuser role.
pub const ROOT: &str = "root";
/// The initial auth revision.
const FIRST_REVISION: u64 = 1;
/// The capacity of the login queue. On overflow the oldest login is dropped, and its client must
/// authenticate again.
const PENDING_LOGINS_MAX: usize = 1 << 16;

/// The reason a caller or an auth change was rejected. The messages are etcd's; `api::grpc` adds
/// their prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum Error {
    #[error("root user does not exist")]
    RootUserMissing,
    #[error("root user does not have root role")]
    RootRoleMissing,
    #[error("user name already exists")]
    UserExists,
    /// Also returned for an anonymous caller while authentication is enabled.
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
    /// The caller's permissions may have changed since the request was authenticated.
    #[error("revision of auth store is old")]
    OldRevision,
    #[error("invalid auth management")]
    InvalidManagement,
}

/// The identity on whose behalf an operation runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// The cluster itself, for example when a lease expires. It has all permissions.
    Cluster,
    /// `kelson migrate`, which the proposer has authorized as root. Only it may change a replica,
    /// and it may change nothing else.
    Replicator {
        /// The store's revision at which alone the command takes effect; 0 for any.
        at_revision: u64,
    },
    /// An authenticated client.
    User {
        /// The user name.
        name: Arc<str>,
        /// The auth revision at which the client was authenticated.
        revision: u64,
    },
}

impl Caller {
    /// Creates a user identity. Returns `None` if `name` is empty.
    pub fn user(name: Arc<str>, revision: u64) -> Option<Self> {
        (!name.is_empty()).then_some(Self::User { name, revision })
    }

    /// Returns the user name. The cluster's name is empty, which no user's can be.
    pub fn name(&self) -> &str {
        match self {
            Self::Cluster | Self::Replicator { .. } => "",
            Self::User { name, .. } => name,
        }
    }

    /// Returns the auth revision at which the caller was authenticated, or 0 for the cluster.
    pub fn revision(&self) -> u64 {
        match self {
            Self::Cluster | Self::Replicator { .. } => 0,
            Self::User { revision, .. } => *revision,
        }
    }
}

/// A kind of access to keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Range, watch or compare.
    Read,
    /// Put or delete.
    Write,
}

/// A newly issued token, replicated to every member. This encoding is persisted in the Raft log.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Login {
    /// The user that the token belongs to.
    #[prost(string, tag = "1")]
    pub user: String,
    /// The token.
    #[prost(string, tag = "2")]
    pub token: String,
    /// The auth revision at which the password was checked.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
}

/// An immutable snapshot of all users, roles and permissions.
#[derive(Clone, Debug)]
pub struct Auth {
    is_enabled: bool,
    /// Starts at 1 and increases with every change except enabling authentication.
    revision: u64,
    /// Logins from before this revision are invalid.
    logins_since: u64,
    users: BTreeMap<Arc<str>, Arc<User>>,
    /// Each role's permissions, sorted by key.
    roles: BTreeMap<Arc<str>, Arc<Vec<authpb::Permission>>>,
}

/// A user account.
#[derive(Debug, Default)]
pub struct User {
    /// The bcrypt hash. If it is empty, no password matches.
    password: Bytes,
    /// The options that the user was added with. Absent in data from old etcd versions.
    options: Option<authpb::UserAddOptions>,
    /// Role names, sorted.
    roles: Vec<String>,
    /// The revision that created the user or last changed the password. Earlier logins are invalid.
    since: u64,
    /// The earliest revision at which this account is known to have existed. Not persisted, so it
    /// differs between members, and applying a command must never depend on it.
    known_since: u64,
    is_root: bool,
    /// The union of the ranges that the user's roles may read. `writable` is the union for writes.
    readable: RangeSet,
    writable: RangeSet,
}

impl User {
    /// Returns the bcrypt hash of the password. If it is empty, no password matches.
    pub fn password(&self) -> &Bytes {
        &self.password
    }

    /// Returns true if the user has no password and authenticates by certificate.
    pub fn has_no_password(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.no_password)
    }

    /// Returns the user's roles, sorted.
    pub fn roles(&self) -> &[String] {
        &self.roles
    }

    /// Returns true if the user has the root role.
    pub(crate) fn is_root(&self) -> bool {
        self.is_root
    }

    fn has_role(&self, role: &str) -> bool {
        self.roles.iter().any(|granted| granted == role)
    }

    /// Returns true if the user has `access` to every key in a range. `range_end` follows the etcd
    /// API's convention.
    pub(crate) fn is_permitted(&self, access: Access, key: &[u8], range_end: &[u8]) -> bool {
        self.is_root || self.ranges(access).covers(key, range_end)
    }

    /// Returns true if the user has `access` to every key in a set. `seek` returns the set's first
    /// key at or after its argument.
    pub(crate) fn is_permitted_for_all<'a>(&self, access: Access, seek: impl Fn(&[u8]) -> Option<&'a [u8]>) -> bool {
        self.is_root || self.ranges(access).covers_all(seek)
    }

    pub(super) fn ranges(&self, access: Access) -> &RangeSet {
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
    /// Restores the auth state from a manifest or snapshot.
    pub fn new(meta: Option<AuthMeta>) -> Self {
        let Some(meta) = meta else { return Self::default() };
        let mut auth = Self {
            is_enabled: meta.enabled,
            revision: meta.revision.max(FIRST_REVISION),
            logins_since: meta.logins_since,
            ..Self::default()
        };
        for role in meta.roles {
            auth.roles.insert(decode_name(&role.name), role.key_permission.into());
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

    /// Returns the form stored in manifests and snapshots, or `None` if the auth state has never
    /// changed.
    pub(crate) fn meta(&self) -> Option<AuthMeta> {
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
            key_permission: permissions.to_vec(),
        });
        Some(AuthMeta {
            enabled: self.is_enabled,
            revision: self.revision,
            logins_since: self.logins_since,
            users: users.collect(),
            roles: roles.collect(),
        })
    }

    /// Returns true if authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns etcd's `authRevision`.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Looks up a user by name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(|user| &**user)
    }

    /// Returns all user names, sorted.
    pub fn users(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(|name| &**name)
    }

    /// Returns a role's permissions sorted by key, or `None` if the role does not exist. The root
    /// role always reports full access, whatever it was granted.
    pub fn role(&self, name: &str) -> Option<Vec<authpb::Permission>> {
        let permissions = self.roles.get(name)?;
        if name == ROOT {
            let (perm_type, range_end) = (Type::Readwrite.into(), Bytes::from_static(&[0]));
            return Some(vec![authpb::Permission { perm_type, key: Bytes::new(), range_end }]);
        }
        Some(permissions.to_vec())
    }

    /// Returns all role names, sorted.
    pub fn roles(&self) -> impl Iterator<Item = &str> {
        self.roles.keys().map(|name| &**name)
    }

    /// Returns true if a login made at `revision` is still valid: the user exists and has the same
    /// password.
    pub fn is_login_valid(&self, user: &str, revision: u64) -> bool {
        revision >= self.logins_since && self.user(user).is_some_and(|user| revision >= user.since)
    }

    /// Like [`Auth::is_login_valid`], but ignores password changes. A user that was deleted and
    /// added again is a different account.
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

    /// Checks that `caller` has `access` to every key in a range.
    ///
    /// # Errors
    /// [`Error::UserEmpty`], [`Error::OldRevision`] or [`Error::Denied`].
    pub fn check(&self, caller: Option<&Caller>, access: Access, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        let Some(user) = self.resolve_caller(caller)? else { return Ok(()) };
        if user.is_permitted(access, key, range_end) { Ok(()) } else { Err(Error::Denied) }
    }

    /// Returns the caller's account with its current permissions, or `None` if the caller is
    /// unrestricted.
    ///
    /// # Errors
    /// [`Error::UserEmpty`], [`Error::OldRevision`], or [`Error::Denied`] if the user no longer
    /// exists.
    pub(crate) fn resolve_caller(&self, caller: Option<&Caller>) -> Result<Option<&User>, Error> {
        if !self.is_enabled {
            return Ok(None);
        }
        match caller {
            None => Err(Error::UserEmpty),
            Some(Caller::Cluster | Caller::Replicator { .. }) => Ok(None),
            Some(Caller::User { revision, .. }) if *revision < self.revision => Err(Error::OldRevision),
            Some(Caller::User { name, .. }) => self.user(name).map(Some).ok_or(Error::Denied),
        }
    }

    /// Checks that `caller` has root privileges.
    ///
    /// # Errors
    /// [`Error::UserEmpty`], [`Error::UserNotFound`] or [`Error::Denied`].
    pub fn check_root(&self, caller: Option<&Caller>) -> Result<(), Error> {
        match caller {
            _ if !self.is_enabled => Ok(()),
            None => Err(Error::UserEmpty),
            Some(Caller::Cluster | Caller::Replicator { .. }) => Ok(()),
            Some(Caller::User { name, .. }) => match self.user(name) {
                None => Err(Error::UserNotFound),
                Some(user) if user.is_root => Ok(()),
                Some(_) => Err(Error::Denied),
            },
        }
    }

    /// Inserts or replaces a user, and computes the user's effective permissions.
    fn insert_user(&mut self, name: Arc<str>, user: User) {
        let permitted = |access: Access| {
            let permissions = user.roles.iter().filter_map(|role| self.roles.get(&**role)).flat_map(|role| role.iter());
            let matching = permissions.filter(|permission| {
                let kind = Type::try_from(permission.perm_type);
                kind == Ok(Type::Readwrite) || kind == Ok(if access == Access::Read { Type::Read } else { Type::Write })
            });
            RangeSet::union(matching.map(|permission| (&permission.key, &permission.range_end)))
        };
        let (readable, writable, is_root) = (permitted(Access::Read), permitted(Access::Write), user.has_role(ROOT));
        self.users.insert(name, Arc::new(User { readable, writable, is_root, ..user }));
    }

    /// Recomputes the effective permissions of all users that have `role`.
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
    /// Clones the account without its computed permissions.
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

/// Decodes a user or role name. etcd only accepts names that are protobuf strings, and hence UTF-8.
fn decode_name(name: &[u8]) -> Arc<str> {
    String::from_utf8_lossy(name).into()
}

/// Holds the current [`Auth`]. Only the store's writer replaces it.
#[derive(Debug)]
pub struct AuthStore {
    /// Mirrors [`Auth::is_enabled`], so that requests skip loading `auth` while authentication is
    /// disabled.
    is_enabled: AtomicBool,
    /// The number of times `auth` has been replaced.
    change_count: Arc<AtomicU64>,
    auth: ArcSwap<Auth>,
    // Applied logins that have not been taken yet. Locked only briefly.
    logins: Mutex<VecDeque<Login>>,
}

impl AuthStore {
    /// Creates a store that holds `auth`.
    pub fn new(auth: Auth) -> Self {
        Self {
            is_enabled: AtomicBool::new(auth.is_enabled),
            change_count: Arc::default(),
            auth: ArcSwap::from_pointee(auth),
            logins: Mutex::default(),
        }
    }

    /// Returns true if authentication is enabled.
    #[inline]
    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Returns a counter that advances exactly when the auth state is replaced.
    pub fn change_count(&self) -> u64 {
        self.change_count.load(Ordering::Acquire)
    }

    /// Returns the counter that [`AuthStore::change_count`] reads, for callers that poll it on a
    /// hot path.
    pub fn change_counter(&self) -> Arc<AtomicU64> {
        self.change_count.clone()
    }

    /// Returns a short-lived reference to the current auth state.
    pub fn load(&self) -> arc_swap::Guard<Arc<Auth>> {
        self.auth.load()
    }

    /// Returns an owned reference to the current auth state.
    pub(super) fn load_full(&self) -> Arc<Auth> {
        self.auth.load_full()
    }

    /// Replaces the current auth state.
    pub(super) fn store(&self, auth: Arc<Auth>) {
        let is_enabled = auth.is_enabled;
        self.auth.store(auth);
        self.is_enabled.store(is_enabled, Ordering::Release);
        self.change_count.fetch_add(1, Ordering::AcqRel);
    }

    /// Queues a login for [`AuthStore::take_logins`].
    pub(super) fn push_login(&self, login: Login) {
        let mut logins = self.logins.lock();
        if logins.len() == PENDING_LOGINS_MAX {
            logins.pop_front();
        }
        logins.push_back(login);
    }

    /// Takes the logins applied since the last call, oldest first.
    pub fn take_logins(&self) -> VecDeque<Login> {
        std::mem::take(&mut *self.logins.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_base::proto::etcdserverpb as pb;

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

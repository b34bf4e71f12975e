//! The permissions that each command and read requires, following etcd's `apply/auth.go`. `apply`
//! checks every command. `api::grpc` checks reads, and also checks commands before proposing them.

use kelson_base::proto::etcdserverpb as pb;
use parking_lot::RwLock;
use pb::request_op::Request;

use super::auth::{Access, Auth, Caller, Error, RangeSet, User};
use crate::state::command::Command;
use crate::state::lease::Leases;

/// Checks requests against a snapshot of one caller's permissions.
#[derive(Clone, Copy)]
pub struct Authorizer<'a> {
    /// `None` if the caller is unrestricted.
    user: Option<&'a User>,
    leases: &'a RwLock<Leases>,
}

/// Checks that `caller` may run `command`.
///
/// # Errors
/// Fails if the caller is not authenticated or lacks a permission.
pub fn check(auth: &Auth, caller: Option<&Caller>, command: &Command, leases: &RwLock<Leases>) -> Result<(), Error> {
    let authorizer = || Ok::<_, Error>(Authorizer { user: auth.resolve_caller(caller)?, leases });
    match command {
        Command::Put(request) => authorizer()?.check_put(request),
        Command::DeleteRange(request) => authorizer()?.check_delete_range(request),
        Command::Txn(request) => check_txn(auth, caller, request, leases),
        Command::LeaseRevoke(request) => authorizer()?.check_lease(Access::Write, request.id),
        Command::Auth(_) => auth.check_root(caller),
        // These commands depend on no key. As in etcd, the proposer has already authorized them.
        Command::Compact(_)
        | Command::LeaseGrant(_)
        | Command::Alarm(_)
        | Command::Publish(_)
        | Command::Login(_)
        | Command::Downgrade(_)
        | Command::SetReplica(_)
        | Command::PromoteReplica(_)
        | Command::SetQuota(_)
        | Command::WithCaller(_) => Ok(()),
    }
}

/// Checks that `caller` may run a transaction. As in etcd, even an anonymous caller may run one
/// that touches no keys.
///
/// # Errors
/// Fails if the caller is not authenticated or lacks a permission.
pub(crate) fn check_txn(
    auth: &Auth,
    caller: Option<&Caller>,
    request: &pb::TxnRequest,
    leases: &RwLock<Leases>,
) -> Result<(), Error> {
    match auth.resolve_caller(caller) {
        Err(Error::UserEmpty) if touches_no_keys(request) => Ok(()),
        user => Authorizer { user: user?, leases }.check_txn(request),
    }
}

fn touches_no_keys(request: &pb::TxnRequest) -> bool {
    let mut ops = request.success.iter().chain(&request.failure).filter_map(|op| op.request.as_ref());
    request.compare.is_empty() && ops.all(|op| matches!(op, Request::RequestTxn(txn) if touches_no_keys(txn)))
}

impl<'a> Authorizer<'a> {
    /// Creates an authorizer for `caller`.
    ///
    /// # Errors
    /// Fails if the caller is anonymous, unknown, or was authenticated at an old auth revision.
    pub fn new(auth: &'a Auth, caller: Option<&Caller>, leases: &'a RwLock<Leases>) -> Result<Self, Error> {
        Ok(Self { user: auth.resolve_caller(caller)?, leases })
    }

    /// Returns the keys that the caller may read, or `None` for all.
    pub fn readable(self) -> Option<RangeSet> {
        self.user.filter(|user| !user.is_root()).map(|user| user.ranges(Access::Read).clone())
    }

    fn check_keys(self, access: Access, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        deny_unless(self.user.is_none_or(|user| user.is_permitted(access, key, range_end)))
    }

    /// Requires read access to the requested range.
    ///
    /// # Errors
    /// [`Error::Denied`].
    pub fn check_range(self, request: &pb::RangeRequest) -> Result<(), Error> {
        self.check_keys(Access::Read, &request.key, &request.range_end)
    }

    /// Requires what a put needs.
    ///
    /// # Errors
    /// [`Error::Denied`].
    pub fn check_put(self, request: &pb::PutRequest) -> Result<(), Error> {
        self.check_keys(Access::Write, &request.key, &[])?;
        // Attaching a key to a lease requires permission to revoke that lease.
        self.check_lease(Access::Write, request.lease)?;
        if request.prev_kv { self.check_keys(Access::Read, &request.key, &[]) } else { Ok(()) }
    }

    fn check_delete_range(self, request: &pb::DeleteRangeRequest) -> Result<(), Error> {
        self.check_keys(Access::Write, &request.key, &request.range_end)?;
        if request.prev_kv { self.check_keys(Access::Read, &request.key, &request.range_end) } else { Ok(()) }
    }

    /// Checks every comparison, and every operation in both branches.
    ///
    /// # Errors
    /// [`Error::Denied`].
    pub fn check_txn(self, request: &pb::TxnRequest) -> Result<(), Error> {
        request
            .compare
            .iter()
            .try_for_each(|compare| self.check_keys(Access::Read, &compare.key, &compare.range_end))?;
        let mut ops = request.success.iter().chain(&request.failure).filter_map(|op| op.request.as_ref());
        ops.try_for_each(|op| match op {
            Request::RequestRange(range) => self.check_range(range),
            Request::RequestPut(put) => self.check_put(put),
            Request::RequestDeleteRange(delete) => self.check_delete_range(delete),
            Request::RequestTxn(txn) => self.check_txn(txn),
        })
    }

    /// Requires read access to every key that is attached to any lease.
    ///
    /// # Errors
    /// [`Error::Denied`].
    pub fn check_all_leases(self) -> Result<(), Error> {
        if self.user.is_none_or(User::is_root) {
            return Ok(());
        }
        let ids: Vec<i64> = self.leases.read().meta().iter().map(|lease| lease.id).collect();
        ids.into_iter().try_for_each(|id| self.check_lease(Access::Read, id))
    }

    /// Requires `access` to every key that is attached to lease `id`.
    ///
    /// # Errors
    /// [`Error::Denied`].
    pub fn check_lease(self, access: Access, id: i64) -> Result<(), Error> {
        let Some(user) = self.user.filter(|user| id != 0 && !user.is_root()) else { return Ok(()) };
        let leases = self.leases.read();
        deny_unless(user.is_permitted_for_all(access, |from| leases.seek_key(id, from)))
    }
}

fn deny_unless(is_permitted: bool) -> Result<(), Error> {
    if is_permitted { Ok(()) } else { Err(Error::Denied) }
}

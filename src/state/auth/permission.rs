//! What a caller needs to be permitted for each command and read, as etcd's `apply/auth.go` has it. Called by `apply` for
//! everything that changes the state, and by `rpc` for what is read, and before it proposes anything.

use parking_lot::RwLock;

use super::{Access, Auth, Caller, Error, User};
use crate::proto::etcdserverpb as pb;
use crate::state::command::Command;
use crate::state::lease::Leases;
use pb::request_op::Request;

/// Somebody's permissions at one instant.
#[derive(Clone, Copy)]
pub struct Authorizer<'a> {
    /// `None`: everything is permitted.
    user: Option<&'a User>,
    leases: &'a RwLock<Leases>,
}

/// Whether a caller may have a command done.
///
/// # Errors
/// Why not.
pub fn check(auth: &Auth, caller: Option<&Caller>, command: &Command, leases: &RwLock<Leases>) -> Result<(), Error> {
    let authorizer = || Ok::<_, Error>(Authorizer { user: auth.resolve_caller(caller)?, leases });
    match command {
        Command::Put(request) => authorizer()?.check_put(request),
        Command::DeleteRange(request) => authorizer()?.check_delete_range(request),
        Command::Txn(request) => check_txn(auth, caller, request, leases),
        Command::LeaseRevoke(request) => authorizer()?.check_lease(Access::Write, request.id),
        Command::Auth(_) => auth.check_root(caller),
        // Whoever proposes these has looked, as etcd does: they depend on no key.
        Command::Compact(_)
        | Command::LeaseGrant(_)
        | Command::Alarm(_)
        | Command::Publish(_)
        | Command::Login(_)
        | Command::Downgrade(_)
        | Command::WithCaller(_) => Ok(()),
    }
}

/// Whether a caller may have a transaction done. One that names no key is done for nobody, too, as by etcd.
///
/// # Errors
/// Why not.
pub fn check_txn(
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
    /// Of a caller who may be anybody.
    ///
    /// # Errors
    /// When he is nobody, or was let in too long ago.
    pub fn new(auth: &'a Auth, caller: Option<&Caller>, leases: &'a RwLock<Leases>) -> Result<Self, Error> {
        Ok(Self { user: auth.resolve_caller(caller)?, leases })
    }

    fn check_keys(self, access: Access, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        deny_unless(self.user.is_none_or(|user| user.is_permitted(access, key, range_end)))
    }

    /// A range that is read.
    ///
    /// # Errors
    /// [`Error::Denied`], as for all below.
    pub fn check_range(self, request: &pb::RangeRequest) -> Result<(), Error> {
        self.check_keys(Access::Read, &request.key, &request.range_end)
    }

    fn check_put(self, request: &pb::PutRequest) -> Result<(), Error> {
        self.check_keys(Access::Write, &request.key, &[])?;
        // Who may not end the lease must not hang keys on it.
        self.check_lease(Access::Write, request.lease)?;
        if request.prev_kv { self.check_keys(Access::Read, &request.key, &[]) } else { Ok(()) }
    }

    fn check_delete_range(self, request: &pb::DeleteRangeRequest) -> Result<(), Error> {
        self.check_keys(Access::Write, &request.key, &request.range_end)?;
        if request.prev_kv { self.check_keys(Access::Read, &request.key, &request.range_end) } else { Ok(()) }
    }

    /// A transaction: every comparison, and every operation of both branches.
    fn check_txn(self, request: &pb::TxnRequest) -> Result<(), Error> {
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

    /// Every key that hangs on any lease, to be read.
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

    /// Every key that hangs on a lease.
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

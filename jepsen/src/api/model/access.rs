//! The model's permission checks, after etcd's `apply/auth.go`.

use super::{Model, Op, Predicted, REVOKED, Request, contains, ensure, errors, pb, watch_key};
use crate::api::auth_requests::ROOT;
use crate::proto::authpb::permission::Type::{self, Read, Readwrite, Write};

impl Model {
    /// Checks that `user` may send `request`. An empty name means a client without a token.
    pub(super) fn authorize(&self, user: &str, request: &Request) -> Predicted<()> {
        if !self.auth.is_enabled || self.auth.has_role(user, ROOT) {
            return Ok(());
        }
        ensure(user != REVOKED, errors::INVALID_TOKEN)?;
        let caller = Caller { model: self, user };
        match request {
            Request::AuthStatus(_) | Request::Authenticate(_) | Request::WatchEvents(_) | Request::WatchCancel(_) => {
                Ok(())
            }
            Request::Txn(txn) => caller.txn(txn),
            Request::UserGet(get) if get.name == user => Ok(()),
            _ if user.is_empty() => Err(errors::USER_EMPTY),
            Request::Range(range) | Request::RangeStream(range) => caller.may(Read, &range.key, &range.range_end),
            Request::Put(put) => caller.put(put),
            Request::DeleteRange(delete) => caller.delete(delete),
            Request::WatchCreate(create) | Request::WatchAdd(create) => {
                caller.may(Read, &watch_key(create), &create.range_end)
            }
            Request::LeaseRevoke(pb::LeaseRevokeRequest { id })
            | Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id }) => caller.lease(Write, *id),
            Request::LeaseTimeToLive(request) if request.keys => caller.lease(Read, request.id),
            Request::LeaseLeases(_) => self.leases.keys().try_for_each(|id| caller.lease(Read, *id)),
            Request::LeaseGrant(_) | Request::LeaseTimeToLive(_) | Request::MemberList(_) => Ok(()),
            Request::Alarm(_) if !request.may_write() => Ok(()),
            Request::RoleGet(get) if self.auth.has_role(user, &get.role) => Ok(()),
            _ if self.auth.users.contains_key(user) => Err(errors::DENIED),
            _ => Err(errors::USER_NOT_FOUND),
        }
    }
}

/// A client without the root role.
struct Caller<'a> {
    model: &'a Model,
    user: &'a str,
}

impl Caller<'_> {
    fn may(&self, access: Type, start: &[u8], end: &[u8]) -> Predicted<()> {
        ensure(!self.user.is_empty(), errors::USER_EMPTY)?;
        let auth = &self.model.auth;
        let roles = auth.roles.iter().filter(|(name, _)| auth.has_role(self.user, name)).flat_map(|(_, role)| role);
        let granted: Vec<_> = roles
            .filter(|(_, kind)| [access as i32, Readwrite as i32].contains(kind))
            .map(|(range, _)| range)
            .collect();
        // The first key without permission is either `start` or the first key after a granted range.
        let ends =
            granted.iter().map(|(key, end)| if end.is_empty() { [key, &[0][..]].concat() } else { end.to_vec() });
        let mut edges = ends.filter(|key| contains(start, end, key)).chain([start.to_vec()]);
        ensure(edges.all(|key| granted.iter().any(|(start, end)| contains(start, end, &key))), errors::DENIED)
    }

    fn lease(&self, access: Type, id: i64) -> Predicted<()> {
        self.model.store.attached(id).iter().try_for_each(|key| self.may(access, key, &[]))
    }

    fn put(&self, put: &pb::PutRequest) -> Predicted<()> {
        self.may(Write, &put.key, &[])?;
        self.lease(Write, put.lease)?;
        if put.prev_kv { self.may(Read, &put.key, &[]) } else { Ok(()) }
    }

    fn delete(&self, delete: &pb::DeleteRangeRequest) -> Predicted<()> {
        self.may(Write, &delete.key, &delete.range_end)?;
        if delete.prev_kv { self.may(Read, &delete.key, &delete.range_end) } else { Ok(()) }
    }

    fn txn(&self, txn: &pb::TxnRequest) -> Predicted<()> {
        txn.compare.iter().try_for_each(|compare| self.may(Read, &compare.key, &compare.range_end))?;
        txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()).try_for_each(|op| match op {
            Op::RequestRange(range) => self.may(Read, &range.key, &range.range_end),
            Op::RequestPut(put) => self.put(put),
            Op::RequestDeleteRange(delete) => self.delete(delete),
            Op::RequestTxn(nested) => self.txn(nested),
        })
    }
}

//! Grants and revokes the leases of a running target so that they match the source's. It never
//! revokes a lease that has keys, because that would take a revision.

use std::cell::Cell;

use bytes::Bytes;
use futures_util::future::try_join;
use futures_util::{StreamExt, TryStreamExt, stream};
use kelson_base::proto::etcdserverpb as pb;

use crate::cmd::migrate::connection::{Connection, LEASE_CALLS_MAX};
use crate::cmd::migrate::error::{Error, Result};
use crate::cmd::migrate::target::{ENDED_LEASE_TTL_SECONDS, LeaseCheck};

/// Copies leases between two connections.
pub(crate) struct Leases<'a> {
    /// A member of the source.
    pub source: &'a Connection,
    /// A member of the target. No replayed write is in flight on it.
    pub target: &'a Connection,
    /// The target's revision.
    pub revision: i64,
    /// The shortest TTL that the target grants, once it is known.
    pub ttl_seconds_min: &'a Cell<Option<i64>>,
    /// Set when a lease is replaced by one with another TTL.
    pub has_replaced: &'a Cell<bool>,
}

impl Leases<'_> {
    /// Makes the leases `ids` exist on the target with the source's TTLs. Returns one whose TTL
    /// still differs, if any: its ID was granted again, and the old lease still has keys here.
    pub(crate) async fn copy(&self, ids: impl IntoIterator<Item = i64>) -> Result<Option<i64>> {
        first_false(ids, async |id| self.copy_one(id).await).await
    }

    /// Makes all leases match, as far as the replayed revisions allow. With `keeps_surplus`, leases
    /// that only the target has are left to expire, because clients may have granted them.
    pub(crate) async fn sync(&self, check: LeaseCheck, keeps_surplus: bool) -> Result<()> {
        let (wanted, present) = try_join(self.source.leases(), self.target.leases()).await?;
        let unchecked = wanted.iter().copied().filter(|id| check.covers_all() || !present.contains(id));
        let surplus = present.difference(&wanted).copied().filter(|_| !keeps_surplus);
        let revocations = first_false(surplus, async |id| self.revoke_if_empty(id).await);
        let (with_other_ttl, with_keys) = try_join(self.copy(unchecked), revocations).await?;
        with_other_ttl.or(with_keys).filter(|_| check.is_final()).map_or(Ok(()), |id| Err(self.difference(id)))
    }

    /// Returns the error for a lease that cannot be made to match.
    pub(crate) fn difference(&self, id: i64) -> Error {
        let source = self.source.endpoint();
        Error::Diverged(format!("{} does not match {source}: lease {id:x} differs", self.target.endpoint()))
    }

    async fn copy_one(&self, id: i64) -> Result<bool> {
        let (wanted, present) = try_join(self.source.granted_ttl(id), self.target.granted_ttl(id)).await?;
        if let Some(present) = present {
            let Some(wanted) = wanted.filter(|wanted| *wanted != present) else { return Ok(true) };
            if wanted < present && present == self.ttl_seconds_min().await? {
                return Ok(true);
            }
            if !self.revoke_if_empty(id).await? {
                return Ok(false);
            }
            self.has_replaced.set(true);
        }
        let grant = self.target.request(pb::LeaseGrantRequest { id, ttl: wanted.unwrap_or(ENDED_LEASE_TTL_SECONDS) });
        self.target.call(self.target.session.lease().lease_grant(grant)).await?;
        Ok(true)
    }

    /// The minimum depends on the election timeout, which may be longer than the source's.
    async fn ttl_seconds_min(&self) -> Result<i64> {
        if let Some(known) = self.ttl_seconds_min.get() {
            return Ok(known);
        }
        let request = self.target.request(pb::LeaseGrantRequest { id: 0, ttl: 1 });
        let probe = self.target.call(self.target.session.lease().lease_grant(request)).await?;
        self.revoke_if_empty(probe.id).await?;
        self.ttl_seconds_min.set(Some(probe.ttl));
        Ok(probe.ttl)
    }

    async fn revoke_if_empty(&self, id: i64) -> Result<bool> {
        if !keys_of(self.target, id).await?.is_empty() {
            return Ok(false);
        }
        let request = self.target.request_at(self.revision, pb::LeaseRevokeRequest { id });
        self.target.call_expecting("lease not found", self.target.session.lease().lease_revoke(request)).await?;
        Ok(true)
    }
}

/// Returns the keys that are attached to a lease, in no particular order.
pub(crate) async fn keys_of(member: &Connection, id: i64) -> Result<Vec<Bytes>> {
    let request = member.request(pb::LeaseTimeToLiveRequest { id, keys: true });
    Ok(member.call(member.session.lease().lease_time_to_live(request)).await?.keys)
}

/// Runs `action` for all `ids`, several at a time. Returns an ID for which it returned false.
async fn first_false(
    ids: impl IntoIterator<Item = i64>,
    action: impl AsyncFn(i64) -> Result<bool>,
) -> Result<Option<i64>> {
    let action = &action;
    let results = stream::iter(ids).map(|id| async move { Ok((!action(id).await?).then_some(id)) });
    results.buffer_unordered(LEASE_CALLS_MAX).try_fold(None, async |first, next| Ok(first.or(next))).await
}

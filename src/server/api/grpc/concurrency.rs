//! The wait queue behind the `lock` and `election` services, following etcd's `concurrency`
//! package.
//!
//! A session is a lease. A waiter creates the key `<name>/<lease ID>`, attached to its lease, and
//! owns the lock once no key with a lower create revision is left under that prefix. The queue is
//! built on [`Kv`] and [`Lease`], as it would be in a client library.

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kelson_base::proto::mvccpb::event::EventType;
use kelson_base::proto::{Record, etcdserverpb as pb, mvccpb};
use kelson_base::task;
use kelson_store::state::{Command, Store, auth};
use kelson_store::watch::{Hub, StreamOptions, WatchStream};
use pb::compare::{CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use pb::watch_request::RequestUnion;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::authn::{Credentials, ValidUntil};
use super::kv::Kv;
use super::lease::Lease;
use super::{Error, SessionError};
use crate::raft;

/// TTL of an implicit lease, which is granted when a request has no lease ID.
const IMPLICIT_TTL_SECONDS: i64 = 60;
/// Renewal interval for the implicit lease of a waiting call; well below its TTL.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);

/// The lock and election sessions of this member's clients.
#[derive(Clone)]
pub struct Sessions {
    kv: Arc<Kv>,
    lease: Lease,
    hub: Arc<Hub>,
    /// Credentials used for the underlying KV, lease and watch calls.
    credentials: Credentials,
}

/// A session's entry in the wait queue.
pub(crate) struct Waiter {
    /// `<name>/<lease ID>`.
    pub key: Bytes,
    /// The key's create revision. The waiter with the lowest is the owner.
    pub create_revision: i64,
    /// The session's lease ID.
    pub lease: i64,
    /// The key's value, if the session was already in the queue.
    pub(crate) existing_value: Option<Bytes>,
    /// Response header of the transaction that enqueued the waiter.
    pub header: Option<pb::ResponseHeader>,
    /// Create revision of the owner's key, as read by that transaction.
    owner_create_revision: Option<i64>,
    /// True if the lease was granted for this waiter.
    has_implicit_lease: bool,
    /// While set, dropping the waiter deletes its key, so that a cancelled call leaves the queue.
    cleanup: Option<Sessions>,
}

impl Sessions {
    /// Creates a handle without credentials.
    pub fn new(kv: Arc<Kv>, lease: Lease, hub: Arc<Hub>) -> Self {
        Self { kv, lease, hub, credentials: Credentials::default() }
    }

    /// Returns a handle that acts with the credentials of `request`.
    #[must_use]
    pub(crate) fn for_request<T>(&self, request: &tonic::Request<T>) -> Self {
        Self { credentials: Credentials::from(request), ..self.clone() }
    }

    /// Lets a call that waits or streams outlast the client's token.
    pub(crate) async fn with_verified_login(self, until: ValidUntil) -> Self {
        Self { credentials: self.kv.access().verify_once(self.credentials, until).await, ..self }
    }

    /// Returns `requested_lease`, or grants an implicit lease if it is 0.
    async fn ensure_lease(&self, requested_lease: i64) -> Result<i64, Error> {
        if requested_lease != 0 {
            return Ok(requested_lease);
        }
        Ok(self.lease.grant(&self.credentials, pb::LeaseGrantRequest { ttl: IMPLICIT_TTL_SECONDS, id: 0 }).await?.id)
    }

    /// Adds the session to the queue for `name`, or returns its existing entry.
    ///
    /// Cancel safe: a newly created key is deleted if this future or the waiter is dropped.
    pub(crate) async fn enqueue(&self, name: &[u8], lease: i64, value: Bytes) -> Result<Waiter, SessionError> {
        let (sessions, name) = (self.clone(), Bytes::copy_from_slice(name));
        let (sender, receiver) = oneshot::channel();
        // Spawned because the proposal may commit after the call is cancelled. The undelivered
        // waiter is then dropped, which deletes its key.
        task::spawn(async move { drop(sender.send(sessions.create_waiter(name, lease, value).await)) });
        receiver.await.map_err(|_| Error::from(raft::Error::Stopped))?.map_err(SessionError::from)
    }

    async fn create_waiter(self, name: Bytes, requested_lease: i64, value: Bytes) -> Result<Waiter, Error> {
        let lease = self.ensure_lease(requested_lease).await?;
        let key = waiter_key(&name, lease);
        let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let own = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let oldest = Op::RequestRange(pb::RangeRequest { keys_only: true, ..owner_query(&name) });
        let response = self
            .kv
            .txn(
                &self.credentials,
                pb::TxnRequest {
                    compare: vec![compare_create_revision(key.clone(), 0)],
                    success: vec![op(Op::RequestPut(put)), op(oldest.clone())],
                    failure: vec![op(Op::RequestRange(own)), op(oldest)],
                },
            )
            .await?
            .load()
            .await?;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let mut ranges = response.responses.into_iter().map(|response| match response.response {
            Some(OpResponse::ResponseRange(range)) => range.kvs.into_iter().next(),
            _ => None,
        });
        let (own, first) = (ranges.next().flatten(), ranges.next().flatten());
        Ok(Waiter {
            key,
            create_revision: own.as_ref().map_or(revision, Record::create_revision),
            lease,
            header: response.header,
            owner_create_revision: first.as_ref().map(Record::create_revision),
            has_implicit_lease: requested_lease == 0,
            cleanup: own.is_none().then_some(self),
            existing_value: own.map(|own| Bytes::copy_from_slice(own.value())),
        })
    }

    /// Waits until all earlier waiters for `name` have left the queue.
    ///
    /// An implicit lease is renewed only during this call. Afterwards nothing shows that the client
    /// is alive, because its connection may be a proxy's.
    pub(crate) async fn wait_for_turn(&self, name: &[u8], waiter: &Waiter) -> Result<(), SessionError> {
        tokio::select! {
            result = self.wait_for_predecessors(name, waiter) => result?,
            never = self.keep_alive(waiter.lease), if waiter.has_implicit_lease => match never {},
        }
        // The new owner gets the whole TTL, however long it has waited.
        if waiter.has_implicit_lease {
            self.lease.renew(waiter.lease).await?;
        }
        Ok(())
    }

    async fn keep_alive(&self, lease: i64) -> ! {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            // The TTL spans four intervals, so the next round can retry.
            if let Err(error) = self.lease.renew(lease).await {
                tracing::debug!(lease, %error, "failed to renew an implicit lease");
            }
        }
    }

    async fn wait_for_predecessors(&self, name: &[u8], waiter: &Waiter) -> Result<(), SessionError> {
        let (key, range_end) = queue_range(name);
        let predecessor_query = pb::RangeRequest {
            key,
            range_end,
            limit: 1,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Create.into(),
            max_create_revision: waiter.create_revision - 1,
            keys_only: true,
            ..Default::default()
        };
        loop {
            let response = self.kv.range(&self.credentials, &predecessor_query).await?.load().await?;
            let Some(predecessor) = response.kvs.first() else { return Ok(()) };
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            // Watch only the predecessor, to avoid a thundering herd.
            let key = Bytes::copy_from_slice(predecessor.key());
            let mut events =
                self.watch(pb::WatchCreateRequest { key, start_revision: revision + 1, ..Default::default() });
            while let Some((_, event)) = events.next().await? {
                if event.r#type() == EventType::Delete {
                    break;
                }
            }
        }
    }

    /// Reads a waiter's key once it is first in the queue. Fails if the waiter may no longer write
    /// the key.
    pub(crate) async fn read_key(&self, waiter: &Waiter) -> Result<pb::RangeResponse, SessionError> {
        // Another call in the same session may have deleted the key and recreated it at the back of
        // the queue.
        let (min_create_revision, max_create_revision) = (waiter.create_revision, waiter.create_revision);
        let key = waiter.key.clone();
        let own = pb::RangeRequest { key, min_create_revision, max_create_revision, ..Default::default() };
        let response = self.kv.range(&self.credentials, &own).await?.load().await?;
        let may_write = |store: &Store, caller: Option<&auth::Caller>| {
            Ok(store.auth().load().check(caller, auth::Access::Write, &waiter.key, &[])?)
        };
        self.kv.access().authorize(&self.credentials, may_write).await?;
        Ok(response)
    }

    /// Reads the owner's key, which is the oldest under `name`.
    pub(crate) async fn owner(&self, name: &[u8]) -> Result<pb::RangeResponse, SessionError> {
        Ok(self.kv.range(&self.credentials, &owner_query(name)).await?.load().await?)
    }

    /// Runs `operation` if `key` still has the given create revision.
    pub(crate) async fn run_if_held(
        &self,
        key: Bytes,
        create_revision: i64,
        operation: Op,
    ) -> Result<pb::TxnResponse, SessionError> {
        let txn = pb::TxnRequest {
            compare: vec![compare_create_revision(key, create_revision)],
            success: vec![op(operation)],
            failure: vec![],
        };
        Ok(self.kv.txn(&self.credentials, txn).await?.load().await?)
    }

    /// Updates the value of a waiter's key. Returns `None` if the key was deleted or recreated.
    pub(crate) async fn put_if_held(
        &self,
        key: Bytes,
        create_revision: i64,
        lease: i64,
        value: Bytes,
    ) -> Result<Option<pb::ResponseHeader>, SessionError> {
        let lease = self.ensure_lease(lease).await?;
        let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let response = self.run_if_held(key, create_revision, Op::RequestPut(put)).await?;
        Ok(response.header.filter(|_| response.succeeded))
    }

    /// Deletes `key` unconditionally.
    pub async fn remove(&self, key: Bytes) -> Result<Option<pb::ResponseHeader>, SessionError> {
        let deleted = self
            .kv
            .delete_range(&self.credentials, pb::DeleteRangeRequest { key, ..Default::default() })
            .await?
            .load()
            .await?;
        Ok(deleted.header)
    }

    /// Starts a watch with the client's permissions.
    pub(crate) fn watch(&self, request: pb::WatchCreateRequest) -> EventStream {
        // A large revision would otherwise be decoded at once.
        let request = pb::WatchCreateRequest { fragment: true, ..request };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) };
        let guard = Box::new(self.kv.access().watch_authorizer(self.credentials.clone()));
        let responses =
            self.hub.stream(stream::iter([Ok(request)]), StreamOptions::default()).with_access_policy(guard);
        EventStream { responses, buffered: Vec::new().into_iter(), header: None }
    }
}

type Requests = stream::Iter<std::array::IntoIter<Result<pb::WatchRequest, tonic::Status>, 1>>;

/// A watch flattened into single events, each with the header of its response.
pub(crate) struct EventStream {
    responses: WatchStream<Requests>,
    buffered: std::vec::IntoIter<mvccpb::Event>,
    header: Option<pb::ResponseHeader>,
}

impl EventStream {
    /// Returns the next event, or `None` if the watch was cancelled, as by a compaction. The caller
    /// must then read the current state again.
    pub(crate) async fn next(&mut self) -> Result<Option<(Option<pb::ResponseHeader>, mvccpb::Event)>, SessionError> {
        loop {
            if let Some(event) = self.buffered.next() {
                return Ok(Some((self.header, event)));
            }
            // The stream ends only when the member shuts down.
            let response = self.responses.next().await.and_then(Result::ok);
            let response = response.ok_or(Error::from(raft::Error::Stopped))?;
            if response.canceled {
                return Ok(None);
            }
            (self.buffered, self.header) = (response.events.into_iter(), response.header);
        }
    }
}

impl Waiter {
    /// Returns true if the waiter was at the front of the queue when it was enqueued.
    pub(crate) fn is_first(&self) -> bool {
        self.owner_create_revision.is_none_or(|first| first == self.create_revision)
    }

    /// Hands the key over to the client: dropping the waiter no longer deletes it.
    pub(crate) fn disarm(&mut self) {
        self.cleanup = None;
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let (Some(sessions), Ok(runtime)) = (self.cleanup.take(), tokio::runtime::Handle::try_current()) else {
            return;
        };
        let (key, create_revision) = (self.key.clone(), self.create_revision);
        task::spawn_on(&runtime, async move {
            let delete = op(Op::RequestDeleteRange(pb::DeleteRangeRequest { key: key.clone(), ..Default::default() }));
            let txn = pb::TxnRequest {
                compare: vec![compare_create_revision(key, create_revision)],
                success: vec![delete],
                failure: vec![],
            };
            if let Err(error) = sessions.kv.access().propose_for_cluster(Command::Txn(txn)).await {
                tracing::debug!(%error, "failed to delete a cancelled waiter's key; it expires with its lease");
            }
        });
    }
}

fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

fn compare_create_revision(key: Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        key,
        target: CompareTarget::Create.into(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}

/// Returns the key range of the queue for `name`: all keys with the prefix `<name>/`.
pub(crate) fn queue_range(name: &[u8]) -> (Bytes, Bytes) {
    let (slash, next) = (b"/", b"0");
    ([name, slash].concat().into(), [name, next].concat().into())
}

fn owner_query(name: &[u8]) -> pb::RangeRequest {
    let (key, range_end) = queue_range(name);
    pb::RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    }
}

/// Builds `<name>/<lease ID>`. The ID is in signed hexadecimal, like Go's `%x`.
fn waiter_key(name: &[u8], lease: i64) -> Bytes {
    let mut id = String::new();
    let sign = if lease < 0 { "-" } else { "" };
    write!(id, "/{sign}{:x}", lease.unsigned_abs()).expect("writing to a String cannot fail");
    [name, id.as_bytes()].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiter_key_matches_the_go_client() {
        assert_eq!(waiter_key(b"n", 0x1234), "n/1234");
        assert_eq!(waiter_key(b"n", -16), "n/-10");
        assert_eq!(queue_range(b"n"), ("n/".into(), "n0".into()));
    }
}

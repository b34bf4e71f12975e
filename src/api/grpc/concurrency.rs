//! What locks and elections have in common, as etcd's `concurrency` package builds both: a session is a lease; who wants a
//! turn writes a key under the name, bound to that lease, and has it when no older key is left there.
//!
//! `lock` and `election` serve the calls. All they do they do through [`Kv`] and [`Lease`], as any client would.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::authn::{Credentials, ValidUntil};
use super::kv::Kv;
use super::lease::Lease;
use super::{Error, SessionError};
use crate::proto::mvccpb::event::EventType;
use crate::proto::{Record, etcdserverpb as pb, mvccpb};
use crate::raft;
use crate::state::{Command, Store, auth};
use crate::watch::{Hub, StreamOptions, WatchStream};
use pb::compare::{CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use pb::watch_request::RequestUnion;

/// The TTL of a lease that is made for a client who names none.
const IMPLICIT_TTL_SECONDS: i64 = 60;
/// How often such leases are renewed, well before they end.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);
/// So many at once: those that wait together share what they wait for.
const CONCURRENT_RENEWALS_MAX: usize = 1024;

/// A connection of a client, kept by whoever serves it for as long as it stands.
#[derive(Debug)]
pub struct ConnectionGuard {
    remote_addr: Option<SocketAddr>,
    alive: Arc<()>,
}

/// In the extensions of every request: the connection that it came by.
#[derive(Clone, Debug)]
pub struct ConnectionHandle {
    /// Where he is; `None` is at a Unix socket.
    pub remote_addr: Option<SocketAddr>,
    alive: Weak<()>,
}

impl ConnectionGuard {
    /// A new one, from this address.
    pub fn new(remote_addr: Option<SocketAddr>) -> Self {
        Self { remote_addr, alive: Arc::default() }
    }

    /// For the requests that come by it.
    pub fn handle(&self) -> ConnectionHandle {
        ConnectionHandle { remote_addr: self.remote_addr, alive: Arc::downgrade(&self.alive) }
    }
}

impl ConnectionHandle {
    fn is_connected(&self) -> bool {
        self.alive.strong_count() > 0
    }
}

/// The sessions of a member's clients. Clones are the same.
#[derive(Clone)]
pub struct Sessions {
    kv: Arc<Kv>,
    lease: Lease,
    hub: Arc<Hub>,
    /// Leases made here, and who is connected for them. Locked for a look-up or a change.
    implicit_leases: Arc<Mutex<BTreeMap<i64, ConnectionHandle>>>,
    /// For whom all is done.
    credentials: Credentials,
}

/// A key under a name, and since when it waits for its turn.
pub struct Waiter {
    /// The name, a slash and the lease's id.
    pub key: Bytes,
    /// The revision that made the key: the smallest has its turn.
    pub create_revision: i64,
    /// The session.
    pub lease: i64,
    /// The value that was there before, if the session had this place already.
    pub existing_value: Option<Bytes>,
    /// Of the answer that the place was taken by.
    pub header: Option<pb::ResponseHeader>,
    /// Whose turn it was then.
    owner_create_revision: Option<i64>,
    /// Whether the lease was made for it.
    has_implicit_lease: bool,
    /// Gives the place back if the caller goes before his turn comes.
    cleanup: Option<Sessions>,
}

impl Sessions {
    /// Sessions over these services.
    pub fn new(kv: Arc<Kv>, lease: Lease, hub: Arc<Hub>) -> Self {
        Self { kv, lease, hub, implicit_leases: Arc::default(), credentials: Credentials::default() }
    }

    /// The same, for a client.
    #[must_use]
    pub fn for_request<T>(&self, request: &tonic::Request<T>) -> Self {
        Self { credentials: Credentials::from(request), ..self.clone() }
    }

    /// Lets a call that waits or streams outlast the client's token.
    pub async fn with_verified_login(self, until: ValidUntil) -> Self {
        Self { credentials: self.kv.access().verify_once(self.credentials, until).await, ..self }
    }

    /// Renews the leases made here while their clients are connected and hold something by them.
    pub async fn run(self) -> std::convert::Infallible {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            self.renew().await;
        }
    }

    async fn renew(&self) {
        let leases: Vec<i64> = {
            let mut implicit_leases = self.implicit_leases.lock();
            implicit_leases.retain(|&lease, connection| connection.is_connected() && self.lease.has_keys(lease));
            implicit_leases.keys().copied().collect()
        };
        let service = self.lease.clone();
        renew_concurrently(leases, move |lease| {
            let service = service.clone();
            async move { service.renew(lease).await }
        })
        .await;
    }

    /// The lease that a call names, or one made for it.
    async fn ensure_lease(&self, requested_lease: i64) -> Result<i64, Error> {
        if requested_lease != 0 {
            return Ok(requested_lease);
        }
        Ok(self.lease.grant(&self.credentials, pb::LeaseGrantRequest { ttl: IMPLICIT_TTL_SECONDS, id: 0 }).await?.id)
    }

    /// Takes a place under a name, or finds the one that the session has there. Whoever stops waiting for this, or for his
    /// turn, leaves nothing behind.
    pub async fn enqueue(
        &self,
        name: &[u8],
        lease: i64,
        value: Bytes,
        connection: Option<ConnectionHandle>,
    ) -> Result<Waiter, SessionError> {
        let (sessions, name) = (self.clone(), Bytes::copy_from_slice(name));
        let (sender, receiver) = oneshot::channel();
        // Apart, for what is proposed may be done after the caller has gone; a place that nobody takes gives itself back.
        tokio::spawn(async move { drop(sender.send(sessions.create_waiter(name, lease, value, connection).await)) });
        receiver.await.map_err(|_| Error::from(raft::Error::Stopped))?.map_err(SessionError::from)
    }

    async fn create_waiter(
        self,
        name: Bytes,
        requested_lease: i64,
        value: Bytes,
        connection: Option<ConnectionHandle>,
    ) -> Result<Waiter, Error> {
        let lease = self.ensure_lease(requested_lease).await?;
        let key = waiter_key(&name, lease);
        let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let own = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let oldest = Op::RequestRange(owner_query(&name));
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
            .await?;
        if let Some(connection) = connection.filter(|_| requested_lease == 0) {
            self.implicit_leases.lock().insert(lease, connection);
        }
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

    /// Waits until no older place is left under the name.
    pub async fn wait_for_predecessors(&self, name: &[u8], waiter: &Waiter) -> Result<(), SessionError> {
        let (key, range_end) = queue_range(name);
        let predecessor_query = pb::RangeRequest {
            key,
            range_end,
            limit: 1,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Create.into(),
            max_create_revision: waiter.create_revision - 1,
            ..Default::default()
        };
        loop {
            let response = self.kv.range(&self.credentials, &predecessor_query).await?;
            let Some(predecessor) = response.kvs.first() else { return Ok(()) };
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            // Only the place before this one, so that one who leaves wakes one who waits.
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

    /// Reads a waiter's key when its turn has come. Fails if the waiter may no longer write the key.
    pub async fn read_key(&self, waiter: &Waiter) -> Result<pb::RangeResponse, SessionError> {
        // Another call of the session may have left and come back meanwhile, behind others.
        let (min_create_revision, max_create_revision) = (waiter.create_revision, waiter.create_revision);
        let key = waiter.key.clone();
        let own = pb::RangeRequest { key, min_create_revision, max_create_revision, ..Default::default() };
        let response = self.kv.range(&self.credentials, &own).await?;
        let may_write = |store: &Store, caller: Option<&auth::Caller>| {
            Ok(store.auth().load().check(caller, auth::Access::Write, &waiter.key, &[])?)
        };
        self.kv.access().authorize(&self.credentials, may_write).await?;
        Ok(response)
    }

    /// The oldest place under a name.
    pub async fn owner(&self, name: &[u8]) -> Result<pb::RangeResponse, SessionError> {
        Ok(self.kv.range(&self.credentials, &owner_query(name)).await?)
    }

    /// Does something with a key if it is still the one that was made at a revision.
    pub async fn run_if_held(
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
        Ok(self.kv.txn(&self.credentials, txn).await?)
    }

    /// Writes a value into a place; `None` if it is not there any more.
    pub async fn put_if_held(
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

    /// Removes a key.
    pub async fn remove(&self, key: Bytes) -> Result<Option<pb::ResponseHeader>, SessionError> {
        let deleted =
            self.kv.delete_range(&self.credentials, pb::DeleteRangeRequest { key, ..Default::default() }).await?;
        Ok(deleted.header)
    }

    /// What changes in a range from a revision on.
    pub fn watch(&self, request: pb::WatchCreateRequest) -> EventStream {
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) };
        let guard = Box::new(self.kv.access().watch_authorizer(self.credentials.clone()));
        let responses = self.hub.stream(stream::iter([Ok(request)]), StreamOptions::default()).with_guard(guard);
        EventStream { responses, buffered: Vec::new().into_iter(), header: None }
    }
}

type Requests = stream::Iter<std::array::IntoIter<Result<pb::WatchRequest, tonic::Status>, 1>>;

/// Events one by one, each with the header that it came with.
pub struct EventStream {
    responses: WatchStream<Requests>,
    buffered: std::vec::IntoIter<mvccpb::Event>,
    header: Option<pb::ResponseHeader>,
}

impl EventStream {
    /// The next one; `None` when the history was compacted before it was read, so that one has to look again.
    pub async fn next(&mut self) -> Result<Option<(Option<pb::ResponseHeader>, mvccpb::Event)>, SessionError> {
        loop {
            if let Some(event) = self.buffered.next() {
                return Ok(Some((self.header, event)));
            }
            // Nothing but the member's end ends these streams.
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
    /// Whether it was this one's turn when it was taken.
    pub fn is_first(&self) -> bool {
        self.owner_create_revision.is_none_or(|first| first == self.create_revision)
    }

    /// It is the caller's from now on.
    pub fn disarm(&mut self) {
        self.cleanup = None;
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let (Some(sessions), Ok(runtime)) = (self.cleanup.take(), tokio::runtime::Handle::try_current()) else {
            return;
        };
        let (key, create_revision) = (self.key.clone(), self.create_revision);
        if self.has_implicit_lease {
            // If it cannot be given back now, it is at least not renewed any more.
            sessions.implicit_leases.lock().remove(&self.lease);
        }
        runtime.spawn(async move {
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

/// Renews leases. Each waits until a quorum has answered, wherever that is: one after the other a few thousand would take longer
/// than they last.
async fn renew_concurrently<F: Future<Output = Result<i64, Error>>>(leases: Vec<i64>, renew: impl Fn(i64) -> F) {
    let renewals = stream::iter(leases).for_each_concurrent(CONCURRENT_RENEWALS_MAX, move |lease| {
        let renewal = renew(lease);
        async move {
            // One that cannot be renewed now ends, or is renewed the next time: it lasts four intervals.
            if let Err(error) = renewal.await {
                tracing::debug!(lease, %error, "failed to renew an implicit lease");
            }
        }
    });
    renewals.await;
}

/// The range of all places under a name: the keys that begin with it and a slash.
pub fn queue_range(name: &[u8]) -> (Bytes, Bytes) {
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

/// A session's key: the lease's id in hexadecimal, with a sign as Go writes it.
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

    #[tokio::test]
    async fn leases_are_renewed_concurrently() {
        let barrier = tokio::sync::Barrier::new(100);
        let renewing = renew_concurrently((0..100).collect(), |_| async {
            barrier.wait().await;
            Ok(60)
        });
        tokio::time::timeout(Duration::from_secs(60), renewing).await.expect("renewals run concurrently");
    }
}

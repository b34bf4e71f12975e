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

use super::authn::{Credentials, Until};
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
use pb::response_op::Response as Answer;
use pb::watch_request::RequestUnion;

/// The TTL of a lease that is made for a client who names none.
const TTL_SECONDS: i64 = 60;
/// How often such leases are renewed, well before they end.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);
/// So many at once: those that wait together share what they wait for.
const RENEWALS_AT_ONCE: usize = 1024;

/// A connection of a client, kept by whoever serves it for as long as it stands.
#[derive(Debug)]
pub struct Connection {
    from: Option<SocketAddr>,
    stands: Arc<()>,
}

/// In the extensions of every request: the connection that it came by.
#[derive(Clone, Debug)]
pub struct Caller {
    /// Where he is; `None` is at a Unix socket.
    pub from: Option<SocketAddr>,
    stands: Weak<()>,
}

impl Connection {
    /// A new one, from this address.
    pub fn new(from: Option<SocketAddr>) -> Self {
        Self { from, stands: Arc::default() }
    }

    /// For the requests that come by it.
    pub fn caller(&self) -> Caller {
        Caller { from: self.from, stands: Arc::downgrade(&self.stands) }
    }
}

impl Caller {
    fn is_connected(&self) -> bool {
        self.stands.strong_count() > 0
    }
}

/// The sessions of a member's clients. Clones are the same.
#[derive(Clone)]
pub struct Sessions {
    kv: Arc<Kv>,
    lease: Lease,
    hub: Arc<Hub>,
    /// Leases made here, and who is connected for them. Locked for a look-up or a change.
    made: Arc<Mutex<BTreeMap<i64, Caller>>>,
    /// For whom all is done.
    who: Credentials,
}

/// A key under a name, and since when it waits for its turn.
pub struct Place {
    /// The name, a slash and the lease's id.
    pub key: Bytes,
    /// The revision that made the key: the smallest has its turn.
    pub created: i64,
    /// The session.
    pub lease: i64,
    /// The value that was there before, if the session had this place already.
    pub found: Option<Bytes>,
    /// Of the answer that the place was taken by.
    pub header: Option<pb::ResponseHeader>,
    /// Whose turn it was then.
    first: Option<i64>,
    /// Whether the lease was made for it.
    has_own_lease: bool,
    /// Gives the place back if the caller goes before his turn comes.
    leaving: Option<Sessions>,
}

impl Sessions {
    /// Sessions over these services.
    pub fn new(kv: Arc<Kv>, lease: Lease, hub: Arc<Hub>) -> Self {
        Self { kv, lease, hub, made: Arc::default(), who: Credentials::default() }
    }

    /// The same, for a client.
    #[must_use]
    pub fn by<T>(&self, request: &tonic::Request<T>) -> Self {
        Self { who: Credentials::from(request), ..self.clone() }
    }

    /// Lets a call that waits or streams outlast the client's token.
    pub async fn lasting(self, until: Until) -> Self {
        Self { who: self.kv.access().verify_once(self.who, until).await, ..self }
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
            let mut made = self.made.lock();
            made.retain(|&lease, caller| caller.is_connected() && self.lease.has_keys(lease));
            made.keys().copied().collect()
        };
        let service = self.lease.clone();
        renew_together(leases, move |lease| {
            let service = service.clone();
            async move { service.renew(lease).await }
        })
        .await;
    }

    /// The lease that a call names, or one made for it.
    async fn session(&self, named: i64) -> Result<i64, Error> {
        if named != 0 {
            return Ok(named);
        }
        Ok(self.lease.grant(&self.who, pb::LeaseGrantRequest { ttl: TTL_SECONDS, id: 0 }).await?.id)
    }

    /// Takes a place under a name, or finds the one that the session has there. Whoever stops waiting for this, or for his
    /// turn, leaves nothing behind.
    pub async fn enter(
        &self,
        name: &[u8],
        lease: i64,
        value: Bytes,
        caller: Option<Caller>,
    ) -> Result<Place, SessionError> {
        let (sessions, name) = (self.clone(), Bytes::copy_from_slice(name));
        let (tell, told) = oneshot::channel();
        // Apart, for what is proposed may be done after the caller has gone; a place that nobody takes gives itself back.
        tokio::spawn(async move { drop(tell.send(sessions.take_place(name, lease, value, caller).await)) });
        told.await.map_err(|_| Error::from(raft::Error::Stopped))?.map_err(SessionError::from)
    }

    async fn take_place(self, name: Bytes, named: i64, value: Bytes, caller: Option<Caller>) -> Result<Place, Error> {
        let lease = self.session(named).await?;
        let key = key(&name, lease);
        let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let own = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let oldest = Op::RequestRange(first(&name));
        let answer = self
            .kv
            .txn(
                &self.who,
                pb::TxnRequest {
                    compare: vec![created_at(key.clone(), 0)],
                    success: vec![op(Op::RequestPut(put)), op(oldest.clone())],
                    failure: vec![op(Op::RequestRange(own)), op(oldest)],
                },
            )
            .await?;
        if let Some(caller) = caller.filter(|_| named == 0) {
            self.made.lock().insert(lease, caller);
        }
        let revision = answer.header.as_ref().map_or(0, |header| header.revision);
        let mut ranges = answer.responses.into_iter().map(|answer| match answer.response {
            Some(Answer::ResponseRange(range)) => range.kvs.into_iter().next(),
            _ => None,
        });
        let (own, first) = (ranges.next().flatten(), ranges.next().flatten());
        Ok(Place {
            key,
            created: own.as_ref().map_or(revision, Record::create_revision),
            lease,
            header: answer.header,
            first: first.as_ref().map(Record::create_revision),
            has_own_lease: named == 0,
            leaving: own.is_none().then_some(self),
            found: own.map(|own| Bytes::copy_from_slice(own.value())),
        })
    }

    /// Waits until no older place is left under the name.
    pub async fn await_turn(&self, name: &[u8], place: &Place) -> Result<(), SessionError> {
        let (key, range_end) = below(name);
        let before = pb::RangeRequest {
            key,
            range_end,
            limit: 1,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Create.into(),
            max_create_revision: place.created - 1,
            ..Default::default()
        };
        loop {
            let answer = self.kv.range(&self.who, &before).await?;
            let Some(next) = answer.kvs.first() else { return Ok(()) };
            let revision = answer.header.as_ref().map_or(0, |header| header.revision);
            // Only the place before this one, so that one who leaves wakes one who waits.
            let key = Bytes::copy_from_slice(next.key());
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
    pub async fn look(&self, place: &Place) -> Result<pb::RangeResponse, SessionError> {
        // Another call of the session may have left and come back meanwhile, behind others.
        let (min_create_revision, max_create_revision) = (place.created, place.created);
        let key = place.key.clone();
        let own = pb::RangeRequest { key, min_create_revision, max_create_revision, ..Default::default() };
        let response = self.kv.range(&self.who, &own).await?;
        let may_write = |store: &Store, caller: Option<&auth::Caller>| {
            Ok(store.auth().load().check(caller, auth::Access::Write, &place.key, &[])?)
        };
        self.kv.access().admit(&self.who, may_write).await?;
        Ok(response)
    }

    /// The oldest place under a name.
    pub async fn first(&self, name: &[u8]) -> Result<pb::RangeResponse, SessionError> {
        Ok(self.kv.range(&self.who, &first(name)).await?)
    }

    /// Does something with a key if it is still the one that was made at a revision.
    pub async fn if_held(&self, key: Bytes, created: i64, then: Op) -> Result<pb::TxnResponse, SessionError> {
        let txn = pb::TxnRequest { compare: vec![created_at(key, created)], success: vec![op(then)], failure: vec![] };
        Ok(self.kv.txn(&self.who, txn).await?)
    }

    /// Writes a value into a place; `None` if it is not there any more.
    pub async fn write(
        &self,
        key: Bytes,
        created: i64,
        lease: i64,
        value: Bytes,
    ) -> Result<Option<pb::ResponseHeader>, SessionError> {
        let lease = self.session(lease).await?;
        let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let answer = self.if_held(key, created, Op::RequestPut(put)).await?;
        Ok(answer.header.filter(|_| answer.succeeded))
    }

    /// Removes a key.
    pub async fn remove(&self, key: Bytes) -> Result<Option<pb::ResponseHeader>, SessionError> {
        let deleted = self.kv.delete_range(&self.who, pb::DeleteRangeRequest { key, ..Default::default() }).await?;
        Ok(deleted.header)
    }

    /// What changes in a range from a revision on.
    pub fn watch(&self, request: pb::WatchCreateRequest) -> Events {
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) };
        let guard = Box::new(self.kv.access().watching(self.who.clone()));
        let responses = self.hub.stream(stream::iter([Ok(request)]), StreamOptions::default()).guarded(guard);
        Events { responses, ready: Vec::new().into_iter(), header: None }
    }
}

type Requests = stream::Iter<std::array::IntoIter<Result<pb::WatchRequest, tonic::Status>, 1>>;

/// Events one by one, each with the header that it came with.
pub struct Events {
    responses: WatchStream<Requests>,
    ready: std::vec::IntoIter<mvccpb::Event>,
    header: Option<pb::ResponseHeader>,
}

impl Events {
    /// The next one; `None` when the history was compacted before it was read, so that one has to look again.
    pub async fn next(&mut self) -> Result<Option<(Option<pb::ResponseHeader>, mvccpb::Event)>, SessionError> {
        loop {
            if let Some(event) = self.ready.next() {
                return Ok(Some((self.header, event)));
            }
            // Nothing but the member's end ends these streams.
            let response = self.responses.next().await.and_then(Result::ok);
            let response = response.ok_or(Error::from(raft::Error::Stopped))?;
            if response.canceled {
                return Ok(None);
            }
            (self.ready, self.header) = (response.events.into_iter(), response.header);
        }
    }
}

impl Place {
    /// Whether it was this one's turn when it was taken.
    pub fn is_first(&self) -> bool {
        self.first.is_none_or(|first| first == self.created)
    }

    /// It is the caller's from now on.
    pub fn keep(&mut self) {
        self.leaving = None;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let (Some(sessions), Ok(runtime)) = (self.leaving.take(), tokio::runtime::Handle::try_current()) else {
            return;
        };
        let (key, created) = (self.key.clone(), self.created);
        if self.has_own_lease {
            // If it cannot be given back now, it is at least not renewed any more.
            sessions.made.lock().remove(&self.lease);
        }
        runtime.spawn(async move {
            let delete = op(Op::RequestDeleteRange(pb::DeleteRangeRequest { key: key.clone(), ..Default::default() }));
            let txn =
                pb::TxnRequest { compare: vec![created_at(key, created)], success: vec![delete], failure: vec![] };
            if let Err(error) = sessions.kv.access().propose_for_cluster(Command::Txn(txn)).await {
                tracing::debug!(%error, "a place that nobody waits for is left to its lease");
            }
        });
    }
}

fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

fn created_at(key: Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        key,
        target: CompareTarget::Create.into(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}

/// Renews leases. Each waits until a quorum has answered, wherever that is: one after the other a few thousand would take longer
/// than they last.
async fn renew_together<F: Future<Output = Result<i64, Error>>>(leases: Vec<i64>, renew: impl Fn(i64) -> F) {
    let renewals = stream::iter(leases).for_each_concurrent(RENEWALS_AT_ONCE, move |lease| {
        let renewal = renew(lease);
        async move {
            // One that cannot be renewed now ends, or is renewed the next time: it lasts four intervals.
            if let Err(error) = renewal.await {
                tracing::debug!(lease, %error, "a client's lease was not renewed");
            }
        }
    });
    renewals.await;
}

/// The range of all places under a name: the keys that begin with it and a slash.
pub fn below(name: &[u8]) -> (Bytes, Bytes) {
    let (slash, next) = (b"/", b"0");
    ([name, slash].concat().into(), [name, next].concat().into())
}

fn first(name: &[u8]) -> pb::RangeRequest {
    let (key, range_end) = below(name);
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
fn key(name: &[u8], lease: i64) -> Bytes {
    let mut id = String::new();
    let sign = if lease < 0 { "-" } else { "" };
    write!(id, "/{sign}{:x}", lease.unsigned_abs()).expect("a string takes all that is written");
    [name, id.as_bytes()].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sessions_key_is_as_gos_clients_write_it() {
        assert_eq!(key(b"n", 0x1234), "n/1234");
        assert_eq!(key(b"n", -16), "n/-10");
        assert_eq!(below(b"n"), ("n/".into(), "n0".into()));
    }

    #[tokio::test]
    async fn no_lease_waits_for_the_renewal_of_another() {
        let all = tokio::sync::Barrier::new(100);
        let renewing = renew_together((0..100).collect(), |_| async {
            all.wait().await;
            Ok(60)
        });
        tokio::time::timeout(Duration::from_secs(60), renewing).await.expect("they are renewed together");
    }
}

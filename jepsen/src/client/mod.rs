//! A minimal etcd client with one endpoint, one connection and a timeout on every call.
//!
//! It never retries, because a retry could report a definite outcome for an indeterminate
//! operation. Crash runs use [`Client::perform`], other workloads use [`Client::call`] and
//! [`Client::watch`], and observers use the read methods.

mod admin;
pub mod call;
mod credentials;
mod http;
mod login;
mod watch;

use std::time::Duration;

use bytes::Bytes;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

pub use self::admin::{MemberInfo, MemberStatus};
pub use self::credentials::Credentials;
use self::login::AuthChannel;
pub use self::login::{GUEST, Login, ROOT, permission_change};
pub use self::watch::{Watcher, create_of, message_of};
use crate::history::protobuf::{bytes_of, op, revision, text};
use crate::history::{Action, ActionResponse, InvalidKind, Key, Kv, Outcome, Value};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::lease_client::LeaseClient;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcdserverpb::watch_client::WatchClient;
use crate::proto::mvccpb;

/// Maximum response size. One response may hold the entire key space.
const RESPONSE_BYTES_MAX: usize = 1 << 30;
/// HTTP/2 keepalive interval. etcd rejects pings that are less than five seconds apart.
const PING_INTERVAL: Duration = Duration::from_secs(6);
/// The connection is closed if a ping is not acknowledged within this time.
const PING_DEADLINE: Duration = Duration::from_secs(3);
/// The end of a scan to the last key. kine returns nothing for a range with an open end.
const LAST_KEY: [u8; 32] = [0xff; 32];
/// Page size of a full scan.
const PAGE_KEYS: i64 = 2000;
/// The error text for an exhausted quota. The write that exhausts the quota also gets this error,
/// but is applied.
pub const NO_SPACE: &str = "database space exceeded";
/// A lease ID that no workload grants.
const UNKNOWN_LEASE: i64 = 0x7fff_0000_dead_beef;

/// An error from a client call.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The call failed with a gRPC status.
    #[error("{}", describe(.0))]
    Status(Status),
    /// The connection could not be established.
    #[error("cannot connect: {0}")]
    Connect(#[from] tonic::transport::Error),
    /// The call timed out.
    #[error("timed out after {0:?}")]
    Deadline(Duration),
    /// The response violates etcd's API contract.
    #[error("unexpected response: {0}")]
    Contract(String),
}

// The status is no source, because an error chain would then print it twice.
impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Status(status)
    }
}

impl Error {
    /// Returns true if the server lacks the RPC or one of its options.
    pub fn is_unsupported(&self) -> bool {
        matches!(self, Self::Status(status) if is_unsupported(status))
    }
}

/// One connection to one server.
#[derive(Clone, Debug)]
pub struct Client {
    channel: AuthChannel,
    /// The user that sends requests when authentication is enabled.
    login: Login,
    deadline: Duration,
}

/// A watch event.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Event {
    /// The key-value pair after the event. A delete has only the key and mod revision.
    pub kv: Kv,
    /// True for a delete.
    pub deleted: bool,
}

/// The result of a watch from a past revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Watched {
    /// Every event of `start..=up_to`, in order of arrival.
    Events(Vec<Event>),
    /// The start revision is compacted. Holds the oldest available revision.
    Compacted(i64),
}

/// A `HashKV` response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Hash {
    /// The revision up to which the store was hashed.
    pub revision: i64,
    /// The compact revision at the time. Hashes are comparable only if it is equal.
    pub compact_revision: i64,
    /// The hash.
    pub hash: u32,
}

impl Client {
    /// Connects to `http://host:port`, or to `https://host:port` using `credentials`. `deadline` is
    /// the timeout for connecting and for each call.
    pub async fn connect(url: &str, credentials: Option<&Credentials>, deadline: Duration) -> Result<Self, Error> {
        let channel = Self::endpoint(url, credentials, deadline)?.connect().await?;
        Ok(Self::on(channel, credentials, deadline))
    }

    /// Like [`Client::connect`], but an unread stream blocks the server after 64 KiB.
    pub async fn connect_with_small_window(
        url: &str,
        credentials: Option<&Credentials>,
        deadline: Duration,
    ) -> Result<Self, Error> {
        let endpoint = Self::endpoint(url, credentials, deadline)?.initial_stream_window_size(64 << 10);
        Ok(Self::on(endpoint.connect().await?, credentials, deadline))
    }

    /// Like [`Client::connect`], but connects on first use, so the server may be down.
    pub fn connect_lazy(url: &str, credentials: Option<&Credentials>, deadline: Duration) -> Result<Self, Error> {
        Ok(Self::on(Self::channel(url, credentials, deadline)?, credentials, deadline))
    }

    /// Returns a channel without a login, which connects on first use.
    pub fn channel(url: &str, credentials: Option<&Credentials>, deadline: Duration) -> Result<Channel, Error> {
        Ok(Self::endpoint(url, credentials, deadline)?.connect_lazy())
    }

    fn on(channel: Channel, credentials: Option<&Credentials>, deadline: Duration) -> Self {
        let login = credentials.map(|credentials| credentials.login().clone()).unwrap_or_default();
        Self { channel: AuthChannel::new(channel, login.clone()), login, deadline }
    }

    fn endpoint(url: &str, credentials: Option<&Credentials>, deadline: Duration) -> Result<Endpoint, Error> {
        let mut endpoint = Endpoint::from_shared(url.to_owned())?.connect_timeout(deadline).tcp_nodelay(true);
        if let Some(config) = credentials.and_then(|credentials| credentials.config(deadline)) {
            endpoint = endpoint.tls_config(config)?;
        }
        // Without keepalives, a connection would sit in TCP's retransmission backoff after a
        // partition heals.
        Ok(endpoint.http2_keep_alive_interval(PING_INTERVAL).keep_alive_timeout(PING_DEADLINE))
    }

    /// Sets the timeout for each call, keeping the connection.
    pub fn with_deadline(self, deadline: Duration) -> Self {
        Self { deadline, ..self }
    }

    fn kv(&self) -> KvClient<AuthChannel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Runs `call` with the timeout, authenticating first if the user has no token.
    async fn within<T>(&self, call: impl Future<Output = Result<T, Status>>) -> Result<T, Error> {
        let call = async {
            self.login.renew(&self.channel).await?;
            call.await
        };
        match tokio::time::timeout(self.deadline, call).await {
            Ok(answer) => Ok(answer.inspect_err(|status| self.login.discard_if_rejected(status.message()))?),
            Err(_) => Err(Error::Deadline(self.deadline)),
        }
    }

    /// Sends one request without retries.
    pub async fn perform(&self, action: &Action) -> Outcome {
        match self.within(self.send(action)).await {
            Ok(answer) => Outcome::Acknowledged(answer),
            Err(Error::Status(status)) if is_definite(&status) => Outcome::Refused(describe(&status)),
            Err(Error::Status(status)) => Outcome::Unknown(describe(&status)),
            Err(error) => Outcome::Unknown(error.to_string()),
        }
    }

    async fn send(&self, action: &Action) -> Result<ActionResponse, Status> {
        match action {
            Action::Put { key, value, lease } => {
                let answer = self.kv().put(put(key, *value, *lease)).await?.into_inner();
                Ok(ActionResponse { revision: revision(answer.header), ..ActionResponse::default() })
            }
            Action::Delete { key, end } => {
                let answer = self.kv().delete_range(delete(key, end.as_deref())).await?.into_inner();
                Ok(ActionResponse {
                    revision: revision(answer.header),
                    deleted: answer.deleted,
                    ..ActionResponse::default()
                })
            }
            Action::Get { key, serializable } => {
                let request = pb::RangeRequest { serializable: *serializable, ..get(key) };
                let answer = self.kv().range(request).await?.into_inner();
                let read = answer.kvs.into_iter().next().map(kv_from);
                Ok(ActionResponse { revision: revision(answer.header), read, ..ActionResponse::default() })
            }
            Action::Cas { .. } | Action::Many { .. } => {
                let answer = self.kv().txn(transaction(action)).await?.into_inner();
                Ok(response_of_txn(answer))
            }
            Action::Doomed { how, key, value } => {
                let header = self.send_invalid(*how, key, *value).await?;
                Ok(ActionResponse { revision: revision(header), ..ActionResponse::default() })
            }
            Action::Grant { id, ttl } => {
                let request = pb::LeaseGrantRequest { id: *id, ttl: *ttl };
                let answer = LeaseClient::new(self.channel.clone()).lease_grant(request).await?.into_inner();
                Ok(ActionResponse { revision: revision(answer.header), ttl: answer.ttl, ..ActionResponse::default() })
            }
            Action::Revoke { id } => {
                let request = pb::LeaseRevokeRequest { id: *id };
                let answer = LeaseClient::new(self.channel.clone()).lease_revoke(request).await?.into_inner();
                Ok(ActionResponse { revision: revision(answer.header), ..ActionResponse::default() })
            }
            Action::Compact { revision: at } => {
                let request = pb::CompactionRequest { revision: *at, physical: false };
                let answer = self.kv().compact(request).await?.into_inner();
                Ok(ActionResponse { revision: revision(answer.header), ..ActionResponse::default() })
            }
        }
    }

    async fn send_invalid(
        &self,
        how: InvalidKind,
        key: &str,
        value: Value,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        let other = Value { part: value.part + 1, ..value };
        let second = match how {
            InvalidKind::UnknownLease => {
                return Ok(self.kv().put(put(key, value, UNKNOWN_LEASE)).await?.into_inner().header);
            }
            InvalidKind::DuplicateKey => put(key, other, 0),
            InvalidKind::HalfGood => put(&format!("{key}/second"), other, UNKNOWN_LEASE),
        };
        let success = vec![
            op(pb::request_op::Request::RequestPut(put(key, value, 0))),
            op(pb::request_op::Request::RequestPut(second)),
        ];
        Ok(self.kv().txn(pb::TxnRequest { success, ..Default::default() }).await?.into_inner().header)
    }

    /// Returns the current revision, using a linearizable read of a nonexistent key.
    pub async fn head(&self) -> Result<i64, Error> {
        let answer = self.within(async { self.kv().range(get("\u{1}")).await }).await?.into_inner();
        Ok(revision(answer.header))
    }

    /// Reads all keys at revision `at`, with pagination.
    pub async fn all_keys_at(&self, at: i64) -> Result<Vec<Kv>, Error> {
        self.keys_between("\0", "\0", at).await
    }

    /// Reads the keys in `start..end` at revision `at`, with pagination.
    pub async fn keys_between(&self, start: &str, end: &str, at: i64) -> Result<Vec<Kv>, Error> {
        let mut all = Vec::new();
        let mut from = bytes_of(start);
        loop {
            let request = pb::RangeRequest {
                key: from.clone(),
                range_end: if end == "\0" { Bytes::from_static(&LAST_KEY) } else { bytes_of(end) },
                limit: PAGE_KEYS,
                revision: at,
                ..Default::default()
            };
            let answer = self.within(async { self.kv().range(request).await }).await?.into_inner();
            let Some(last) = answer.kvs.last() else {
                return if answer.more {
                    Err(Error::Contract("an empty page with `more` set".into()))
                } else {
                    Ok(all)
                };
            };
            let mut next = last.key.to_vec();
            next.push(0);
            from = next.into();
            let more = answer.more;
            all.extend(answer.kvs.into_iter().map(kv_from));
            if !more {
                return Ok(all);
            }
        }
    }

    /// Returns true if a read at the past revision `at` is rejected as compacted.
    pub async fn is_compacted(&self, at: i64) -> Result<bool, Error> {
        let request = pb::RangeRequest { revision: at, ..get("\u{1}") };
        match self.within(async { self.kv().range(request).await }).await {
            Ok(_) => Ok(false),
            Err(Error::Status(status)) if status.code() == Code::OutOfRange => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Reads all events in `start..=up_to` with one watch on all keys. The timeout applies to each
    /// response.
    pub async fn events(&self, start: i64, up_to: i64) -> Result<Watched, Error> {
        if start > up_to {
            return Ok(Watched::Events(Vec::new()));
        }
        let every = Bytes::from_static(b"\0");
        let create = pb::WatchCreateRequest {
            key: every.clone(),
            range_end: every,
            start_revision: start,
            fragment: true,
            ..Default::default()
        };
        let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
        let (sender, receiver) = tokio::sync::mpsc::channel(1);
        // Keep the sender alive, because closing the request stream could cancel the watch.
        if sender.try_send(request).is_err() {
            return Err(Error::Contract("the new watch request queue is full".into()));
        }
        let mut watch = WatchClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let requests = tokio_stream::wrappers::ReceiverStream::new(receiver);
        let mut responses = self.within(watch.watch(requests)).await?.into_inner();
        let mut events = Vec::new();
        loop {
            let Some(answer) = self.within(responses.message()).await? else {
                return Err(Error::Contract("the watch stream ended".into()));
            };
            if answer.canceled {
                return match answer.compact_revision {
                    0 => Err(Error::Contract(format!("watch cancelled: {}", answer.cancel_reason))),
                    oldest => Ok(Watched::Compacted(oldest)),
                };
            }
            events.extend(answer.events.into_iter().map(event_from));
            let reached = events.last().is_some_and(|event| event.kv.mod_revision >= up_to);
            if reached && !answer.fragment {
                events.retain(|event| event.kv.mod_revision <= up_to);
                return Ok(Watched::Events(events));
            }
        }
    }

    /// Returns the IDs of all leases.
    pub async fn leases(&self) -> Result<Vec<i64>, Error> {
        let mut client = LeaseClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let answer = self.within(client.lease_leases(pb::LeaseLeasesRequest {})).await?.into_inner();
        Ok(answer.leases.into_iter().map(|lease| lease.id).collect())
    }

    /// Returns a lease's granted TTL in seconds and its keys, or `None` if it does not exist.
    pub async fn lease(&self, id: i64) -> Result<Option<(i64, Vec<Key>)>, Error> {
        let mut client = LeaseClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        Ok(lease_of(self.within(client.lease_time_to_live(request)).await?.get_ref()))
    }

    /// Returns the server's error if it cannot list, inspect or revoke leases.
    pub async fn lack_of_leases(&self) -> Option<Error> {
        let revoked = self.within(self.send(&Action::Revoke { id: UNKNOWN_LEASE })).await;
        let errors = [revoked.err(), self.leases().await.err(), self.lease(UNKNOWN_LEASE).await.err()];
        errors.into_iter().flatten().find(Error::is_unsupported)
    }

    /// Calls `HashKV`. Returns `None` if the revision is compacted or the RPC is unimplemented.
    pub async fn hash_at(&self, revision: i64) -> Result<Option<Hash>, Error> {
        let mut client = MaintenanceClient::new(self.channel.clone());
        match self.within(client.hash_kv(pb::HashKvRequest { revision })).await {
            Ok(answer) => {
                let answer = answer.into_inner();
                Ok(Some(Hash { revision, compact_revision: answer.compact_revision, hash: answer.hash }))
            }
            Err(Error::Status(status)) if status.code() == Code::OutOfRange || is_unsupported(&status) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns true if `status` proves that the request had no effect. `Unavailable`,
/// `DeadlineExceeded`, `Cancelled`, `Unknown`, `Internal` and `Aborted` are indeterminate. So is a
/// status with a source error, which comes from the transport and not from the server.
fn is_definite(status: &Status) -> bool {
    let is_sent = std::error::Error::source(status).is_none();
    let says_no = matches!(
        status.code(),
        Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::ResourceExhausted
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::Unauthenticated
    );
    is_sent && (says_no || is_unsupported(status)) && !status.message().contains(NO_SPACE)
}

fn is_unsupported(status: &Status) -> bool {
    crate::api::is_unsupported(&describe(status))
}

/// Extracts the granted TTL and keys. An overdue lease exists until it is revoked.
fn lease_of(answer: &pb::LeaseTimeToLiveResponse) -> Option<(i64, Vec<Key>)> {
    let mut keys: Vec<Key> = answer.keys.iter().map(|key| text(key)).collect();
    keys.sort();
    (answer.granted_ttl > 0).then_some((answer.granted_ttl, keys))
}

fn describe(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes_of(key), ..Default::default() }
}

fn put(key: &str, value: Value, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: bytes_of(key), value: value.encode().into(), lease, ..Default::default() }
}

fn delete(key: &str, end: Option<&str>) -> pb::DeleteRangeRequest {
    let range_end = end.map(bytes_of).unwrap_or_default();
    pb::DeleteRangeRequest { key: bytes_of(key), range_end, ..Default::default() }
}

fn transaction(action: &Action) -> pb::TxnRequest {
    use pb::request_op::Request;
    match action {
        Action::Cas { key, expected, value } => pb::TxnRequest {
            compare: vec![pb::Compare {
                result: pb::compare::CompareResult::Equal.into(),
                target: pb::compare::CompareTarget::Mod.into(),
                key: bytes_of(key),
                target_union: Some(pb::compare::TargetUnion::ModRevision(*expected)),
                ..Default::default()
            }],
            success: vec![op(Request::RequestPut(put(key, *value, 0)))],
            failure: vec![op(Request::RequestRange(get(key)))],
        },
        Action::Many { puts, deletes } => {
            let puts = puts.iter().map(|(key, value)| op(Request::RequestPut(put(key, *value, 0))));
            let deletes = deletes.iter().map(|key| op(Request::RequestDeleteRange(delete(key, None))));
            pb::TxnRequest { success: puts.chain(deletes).collect(), ..Default::default() }
        }
        _ => pb::TxnRequest::default(),
    }
}

fn response_of_txn(answer: pb::TxnResponse) -> ActionResponse {
    use pb::response_op::Response;
    let mut result =
        ActionResponse { revision: revision(answer.header), succeeded: answer.succeeded, ..ActionResponse::default() };
    for response in answer.responses {
        match response.response {
            Some(Response::ResponseRange(range)) => result.read = range.kvs.into_iter().next().map(kv_from),
            Some(Response::ResponseDeleteRange(deleted)) => result.deleted += deleted.deleted,
            _ => {}
        }
    }
    result
}

fn kv_from(kv: mvccpb::KeyValue) -> Kv {
    Kv {
        key: text(&kv.key),
        value: Value::decode(&kv.value),
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}

fn event_from(event: mvccpb::Event) -> Event {
    Event { deleted: event.r#type() == mvccpb::event::EventType::Delete, kv: kv_from(event.kv.unwrap_or_default()) }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn overdue_lease_exists_until_revoked() {
        let answer = |ttl, granted_ttl| pb::LeaseTimeToLiveResponse { ttl, granted_ttl, ..Default::default() };
        assert_eq!(lease_of(&answer(3, 5)), Some((5, vec![])));
        assert_eq!(lease_of(&answer(-1, 5)), Some((5, vec![])));
        assert_eq!(lease_of(&answer(-1, 0)), None);
    }

    #[test]
    fn only_server_rejections_are_definite() {
        assert!(is_definite(&Status::resource_exhausted("etcdserver: too many requests")));
        assert!(!is_definite(&Status::resource_exhausted("etcdserver: mvcc: database space exceeded")));
        assert!(!is_definite(&Status::unavailable("etcdserver: leader changed")));
        // The status that results when the server closes a connection for too many pings.
        let mut closed = Status::resource_exhausted("h2 protocol error: http2 error");
        closed.set_source(Arc::new(std::io::Error::other("too_many_pings")));
        assert!(!is_definite(&closed));
    }
}

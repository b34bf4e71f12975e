//! A small typed client for tests and for programs that embed a member. It covers keys, watches,
//! leases and transactions.
//!
//! It has no TLS, authentication, locks, elections or retries. Applications should use the
//! `etcd-client` crate on [`Server::channel`](crate::Server::channel).
//!
//! ```
//! # mod kelson { pub use {kelson_base::config::Config, kelson_server::*}; }
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
//! use kelson::client::{Compare, Op, Txn};
//!
//! let server = kelson::Server::start(kelson::Config::for_test()).await?;
//! let client = server.client();
//!
//! let mut watch = client.watch_prefix("jobs/").await?;
//! client.put("jobs/1", "waiting").await?;
//! assert_eq!(client.get("jobs/1").await?.unwrap().value, "waiting");
//! assert_eq!(watch.next().await?.value.unwrap(), "waiting");
//!
//! // Only the first transaction claims the job.
//! let take = Txn::when([Compare::value("jobs/1", "waiting")]).then([Op::put("jobs/1", "taken")]);
//! assert!(client.txn(take.clone()).await?.succeeded);
//! assert!(!client.txn(take).await?.succeeded);
//! # Ok(())
//! # })
//! # }
//! ```

pub(crate) mod direct;
mod route;
mod txn;
mod watch;

use std::time::Duration;

use bytes::Bytes;
use kelson_base::proto::{Record, etcdserverpb as pb};
use tonic::Status;
use tonic::transport::Endpoint;

use crate::api::services::direct::Unary;

pub(crate) use route::{ChannelPool, Route};
pub use txn::{Compare, Op, Txn, TxnResponse};
pub use watch::{Event, Watch};

/// Default timeout per call, so that a test fails instead of hanging.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// A failed client call.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No member is running. The request was not sent.
    #[error("no member is running")]
    NobodyRuns,
    /// The call timed out. A write may or may not have been applied.
    #[error("no response within {0:?}")]
    Late(Duration),
    /// A server or transport error. With `Unavailable`, `Unknown`, `Cancelled` or
    /// `DeadlineExceeded`, a write may still have been applied, for example during a leader change.
    #[error("{}", .0.message())]
    Status(#[from] Status),
    /// The server cancelled the watch for the given reason.
    #[error("watch cancelled: {0}")]
    WatchEnded(String),
}

/// A key with its value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value. It can be compared with a string: `assert_eq!(kv.value, "hello")`.
    pub value: Bytes,
    /// The revision that created the key.
    pub create_revision: i64,
    /// The revision that last modified the key.
    pub mod_revision: i64,
    /// Starts at 1 and increases with each put.
    pub version: i64,
    /// The ID of the attached lease, or 0.
    pub lease: i64,
}

/// Returns the value of a record. A large one is shared instead of copied.
fn value_of(record: &Record) -> Bytes {
    const SHARED_BYTES_MIN: usize = 1 << 10;
    struct Value(Record);
    impl AsRef<[u8]> for Value {
        fn as_ref(&self) -> &[u8] {
            self.0.value()
        }
    }
    if record.size() < SHARED_BYTES_MIN {
        Bytes::copy_from_slice(record.value())
    } else {
        Bytes::from_owner(Value(record.clone()))
    }
}

impl From<&Record> for KeyValue {
    fn from(record: &Record) -> Self {
        let fields = record.fields();
        Self {
            key: Bytes::copy_from_slice(record.key()),
            value: value_of(record),
            create_revision: fields.create_revision,
            mod_revision: fields.mod_revision,
            version: fields.version,
            lease: fields.lease,
        }
    }
}

/// A client for one member or for a test cluster. Clones are cheap and can be used concurrently.
///
/// Keys and values can be anything that converts to [`Bytes`], such as `"a"`, `String` or
/// `Vec<u8>`.
#[derive(Clone)]
pub struct Client {
    route: Route,
    timeout: Duration,
}

impl Client {
    /// Creates a client for an endpoint of the form `http://HOST:PORT`. It connects on first use.
    ///
    /// # Errors
    /// Fails if `endpoint` is not a valid URL.
    pub fn connect(endpoint: &str) -> Result<Self, Error> {
        let parsed = Endpoint::from_shared(endpoint.to_owned())
            .map_err(|error| Status::invalid_argument(format!("{endpoint}: {error}")))?;
        if parsed.uri().scheme().is_none() {
            return Err(Status::invalid_argument(format!("{endpoint}: an endpoint must start with http://")).into());
        }
        Ok(Self::with_route(Route::fixed(ChannelPool::new(parsed))))
    }

    pub(crate) fn with_route(route: Route) -> Self {
        Self { route, timeout: DEFAULT_TIMEOUT }
    }

    /// Sets the timeout for each call and each watch event. The default is 30 seconds.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets a key and returns the new revision.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<i64, Error> {
        self.put_leased(key, value, 0).await
    }

    /// Like [`Client::put`], but attaches the key to a [lease](Client::grant).
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put_leased(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> Result<i64, Error> {
        let request = pb::PutRequest { key: key.into(), value: value.into(), lease, ..pb::PutRequest::default() };
        let response = self.call(request).await?;
        Ok(revision(response.header))
    }

    /// Reads a key linearizably. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, Error> {
        let kvs = self.range(key.into(), Bytes::new()).await?;
        Ok(kvs.into_iter().next())
    }

    /// Reads all keys with the given prefix, in key order. An empty prefix matches every key.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get_prefix(&self, prefix: impl Into<Bytes>) -> Result<Vec<KeyValue>, Error> {
        let (key, range_end) = prefix_range(prefix.into());
        self.range(key, range_end).await
    }

    async fn range(&self, key: Bytes, range_end: Bytes) -> Result<Vec<KeyValue>, Error> {
        let request = pb::RangeRequest { key, range_end, ..pb::RangeRequest::default() };
        let response = self.call(request).await?;
        Ok(response.kvs.into_iter().map(|record| KeyValue::from(&record)).collect())
    }

    /// Deletes a key. Returns true if it existed.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool, Error> {
        Ok(self.delete_range(key.into(), Bytes::new()).await? > 0)
    }

    /// Deletes all keys with the given prefix and returns their number. An empty prefix matches
    /// every key.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete_prefix(&self, prefix: impl Into<Bytes>) -> Result<i64, Error> {
        let (key, range_end) = prefix_range(prefix.into());
        self.delete_range(key, range_end).await
    }

    async fn delete_range(&self, key: Bytes, range_end: Bytes) -> Result<i64, Error> {
        let request = pb::DeleteRangeRequest { key, range_end, ..pb::DeleteRangeRequest::default() };
        Ok(self.call(request).await?.deleted)
    }

    /// Executes a transaction atomically.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn txn(&self, txn: Txn) -> Result<TxnResponse, Error> {
        Ok(self.call(txn.into_request()).await?.into())
    }

    /// Compacts the history up to `revision`. A watch that starts at an earlier revision is then
    /// cancelled immediately.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn compact(&self, revision: i64) -> Result<(), Error> {
        self.call(pb::CompactionRequest { revision, physical: false }).await.map(drop)
    }

    /// Watches a key for future changes.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn watch(&self, key: impl Into<Bytes>) -> Result<Watch, Error> {
        self.watch_range(key.into(), Bytes::new(), 0).await
    }

    /// Watches all keys with the given prefix for future changes. An empty prefix matches every
    /// key.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn watch_prefix(&self, prefix: impl Into<Bytes>) -> Result<Watch, Error> {
        self.watch_prefix_from(prefix, 0).await
    }

    /// Like [`Client::watch_prefix`], but starts at `revision`, inclusive. A store's first write
    /// has revision 2.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn watch_prefix_from(&self, prefix: impl Into<Bytes>, revision: i64) -> Result<Watch, Error> {
        let (key, range_end) = prefix_range(prefix.into());
        self.watch_range(key, range_end, revision).await
    }

    async fn watch_range(&self, key: Bytes, range_end: Bytes, start_revision: i64) -> Result<Watch, Error> {
        let request = pb::WatchCreateRequest { key, range_end, start_revision, ..pb::WatchCreateRequest::default() };
        Watch::start(self.route.clone(), request, self.timeout).await
    }

    /// Grants a lease and returns its ID. `ttl` is rounded up to whole seconds.
    ///
    /// Unless it is [renewed](Client::keep_alive) within the TTL, the lease expires and its keys
    /// are deleted. Tests can skip the wait with [`Cluster::skew`](crate::testing::Cluster::skew).
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn grant(&self, ttl: Duration) -> Result<i64, Error> {
        let seconds = ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0);
        let request = pb::LeaseGrantRequest { ttl: i64::try_from(seconds).unwrap_or(i64::MAX), id: 0 };
        Ok(self.call(request).await?.id)
    }

    /// Renews a lease. Returns false if it no longer exists.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn keep_alive(&self, lease: i64) -> Result<bool, Error> {
        Ok(self.call(pb::LeaseKeepAliveRequest { id: lease }).await?.ttl > 0)
    }

    /// Revokes a lease and deletes its keys.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn revoke(&self, lease: i64) -> Result<(), Error> {
        self.call(pb::LeaseRevokeRequest { id: lease }).await.map(drop)
    }

    async fn call<Q: Unary>(&self, request: Q) -> Result<Q::Response, Error> {
        let member = self.route.current().ok_or(Error::NobodyRuns)?;
        Ok(tokio::time::timeout(self.timeout, member.call(request)).await.map_err(|_| Error::Late(self.timeout))??)
    }
}

fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.map(|header| header.revision).unwrap_or_default()
}

/// In etcd's API, `\0` is the smallest key, and as a range end it means "no upper bound".
const NUL_KEY: Bytes = Bytes::from_static(b"\0");

/// Returns the exclusive `range_end` that selects all keys with the given prefix.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    kelson_base::proto::prefix_end(prefix).map_or(NUL_KEY, Bytes::from)
}

/// Returns the `key` and `range_end` for a prefix.
fn prefix_range(prefix: Bytes) -> (Bytes, Bytes) {
    let end = prefix_end(&prefix);
    (if prefix.is_empty() { NUL_KEY } else { prefix }, end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_range_handles_overflow_and_empty_prefix() {
        let range = |prefix: &'static [u8]| prefix_range(Bytes::from_static(prefix));
        assert_eq!(range(b"a/"), ("a/".into(), "a0".into()));
        assert_eq!(range(b"a\xff"), (Bytes::from_static(b"a\xff"), "b".into()));
        assert_eq!(range(b"\xff"), (Bytes::from_static(b"\xff"), "\0".into()));
        assert_eq!(range(b""), ("\0".into(), "\0".into()));
    }

    #[test]
    fn endpoint_without_scheme_is_rejected() {
        assert!(Client::connect("http://127.0.0.1:2379").is_ok());
        let error = Client::connect("127.0.0.1:2379").err().unwrap().to_string();
        assert!(error.contains("http://"), "{error}");
    }
}

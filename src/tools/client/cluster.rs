//! The client of a cluster: endpoint failover, login and retries.
//!
//! The retry policy follows etcd's Go client. Idempotent requests are retried on other endpoints. A
//! write is retried only if it is known not to have been applied, because a write whose response
//! was lost may have taken effect.

use std::cell::Cell;
use std::error::Error as _;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::dial::Remote;
use super::error::{Error, is_unavailable};
use super::pool_dialer::PoolDialer;
use super::retry::{Backoff, Retry};
use super::session::{ConnectOptions, Identity, Session, root_cause};

/// Delay between retries of a request without a deadline.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The Go client's retry limit, and its backoff after each quorum of failed attempts.
const ATTEMPTS_MAX: usize = 100;
const ROUND_BACKOFF: Duration = Duration::from_millis(25);
/// Assumed lease lifetime before the first renewal, if there is no dial timeout.
const FIRST_RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The error that a learner returns for most RPCs. Another member can serve the request.
const LEARNER_UNSUPPORTED: &str = "etcdserver: rpc not supported for learner";

/// A client for a cluster or a single member.
pub(crate) struct Client {
    dialer: Arc<PoolDialer>,
    access: Arc<ConnectOptions>,
    /// Time limit for one request, including retries.
    pub timeout: Duration,
    /// True if a request that exceeds `timeout` only calls `on_timeout` and keeps waiting. Set for
    /// commands that have no deadline in etcdctl.
    pub ignores_timeout: bool,
    /// Size limits of a KV request and of its response, in that order.
    pub bytes_max: [usize; 2],
    /// Receives the latest connection failure when a request times out, because that explains the
    /// timeout.
    pub on_timeout: Option<fn(&str)>,
    /// True once a member has responded on the current connection.
    is_ready: AtomicBool,
    // Updated on failover and on login.
    session: Mutex<Session>,
}

/// An RPC with its response type erased; see [`erase_response`].
type Rpc<'b, 'a> = &'b dyn Fn(Session) -> RpcFuture<'a>;
type RpcFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Status>> + 'a>>;

impl Client {
    /// Creates a client for `endpoints`, which must not be empty. It connects on first use.
    ///
    /// # Errors
    /// Fails if an endpoint or a TLS file is invalid.
    pub(crate) fn new(endpoints: &[String], access: Arc<ConnectOptions>, timeout: Duration) -> Result<Self, String> {
        let remotes = endpoints.iter().map(|endpoint| Remote::new(&access.tls, endpoint)).collect::<Result<_, _>>()?;
        let dialer = Arc::new(PoolDialer::new(remotes, access.dial_timeout));
        let session = Mutex::new(Session { channel: dialer.channel(&access.transport), token: None });
        Ok(Self {
            dialer,
            access,
            timeout,
            ignores_timeout: false,
            bytes_max: [usize::MAX; 2],
            on_timeout: None,
            is_ready: AtomicBool::new(false),
            session,
        })
    }

    /// Authenticates and stores the token for later requests.
    pub(crate) async fn log_in(&self, time_limit: Duration) -> Result<(), Error> {
        let future = async {
            if matches!(self.access.identity, Identity::User { .. }) {
                self.wait_ready().await;
            }
            self.access.identity.token(&self.session().channel).await
        };
        let token = self.with_timeout(time_limit, future).await?;
        let token = token.map(|token| {
            token.parse().map_err(|_| Status::unauthenticated("the auth token is not a valid header value"))
        });
        self.session.lock().token = token.transpose().map_err(Error::Refused)?;
        Ok(())
    }

    /// Switches to the next member and logs in again. Used to resume long-lived streams.
    pub(crate) async fn reconnect(&self) -> Result<(), Error> {
        self.rotate_endpoint();
        self.log_in(self.timeout).await
    }

    /// Sends an HTTP GET request for `path` to a member.
    pub(crate) async fn http_get(&self, path: &str) -> Result<Response<Bytes>, String> {
        let future = async {
            let stream = self.dialer.dial().await;
            let mut request = Request::builder();
            if let Some(token) = self.session().token {
                request = request.header("token", token.as_encoded_bytes());
            }
            self.remote().http_get_over(stream, path, request).await.map_err(|error| root_cause(&*error))
        };
        timeout(self.timeout, future).await.unwrap_or_else(|_| Err("request timed out".to_owned()))
    }

    /// Returns the assumed lease lifetime before the first renewal: the dial timeout plus one
    /// second, as in the Go client.
    pub(crate) fn first_renewal_timeout(&self) -> Duration {
        let unlimited = self.access.dial_timeout == Duration::MAX;
        if unlimited { FIRST_RENEWAL_TIMEOUT } else { self.access.dial_timeout + Duration::from_secs(1) }
    }

    /// The member that receives the next request.
    pub(crate) fn remote(&self) -> Arc<Remote> {
        self.dialer.pool.current().0
    }

    /// Returns the latest connection failure, if any.
    pub(crate) fn last_error(&self) -> Option<String> {
        self.dialer.last_error.lock().clone()
    }

    /// Resolves the next time a dial finds nothing listening on an endpoint. Requests keep
    /// retrying, as in etcdctl.
    pub(crate) fn connection_refused(&self) -> impl Future<Output = ()> {
        self.dialer.connection_refused.notified()
    }

    /// Returns the current channel and token.
    pub(crate) fn session(&self) -> Session {
        self.session.lock().clone()
    }

    /// Sends an idempotent request, retrying on successive members until one responds or the
    /// timeout expires. Matches `withRepeatablePolicy` in the Go client's `retry.go`.
    pub(crate) async fn call_idempotent<T>(
        &self,
        rpc: impl AsyncFn(Session) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Error> {
        let slot = Cell::new(None);
        self.await_response(self.send_with_retries(&erase_response(&rpc, &slot), true, self.go_retry())).await?;
        Ok(take_response(&slot))
    }

    /// Sends a request that must be applied at most once. Retries only if the request was rejected
    /// before it could be applied.
    pub(crate) async fn call_once<T>(
        &self,
        rpc: impl AsyncFn(Session) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Error> {
        let slot = Cell::new(None);
        self.await_response(self.send_once(&erase_response(&rpc, &slot))).await?;
        Ok(take_response(&slot))
    }

    /// Like [`Self::call_idempotent`], without a timeout or retry limit.
    pub(crate) async fn call_unbounded<T>(
        &self,
        rpc: impl AsyncFn(Session) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Error> {
        let slot = Cell::new(None);
        let retry = Retry::new(usize::MAX, Backoff::Constant(RETRY_INTERVAL));
        self.send_with_retries(&erase_response(&rpc, &slot), true, retry).await?;
        Ok(take_response(&slot))
    }

    /// Returns the retries of the Go client, which backs off after each quorum of failed attempts.
    fn go_retry(&self) -> Retry {
        let quorum = self.dialer.pool.endpoints().len() / 2 + 1;
        Retry::new(ATTEMPTS_MAX, Backoff::PerRound { attempts: quorum, delay: ROUND_BACKOFF })
    }

    async fn send_once(&self, rpc: Rpc<'_, '_>) -> Result<(), Status> {
        self.wait_ready().await;
        self.send_with_retries(rpc, false, self.go_retry()).await
    }

    async fn send_with_retries(&self, rpc: Rpc<'_, '_>, is_idempotent: bool, mut retry: Retry) -> Result<(), Status> {
        let member_count = self.dialer.pool.endpoints().len();
        let mut logins = 0;
        loop {
            let Err(status) = rpc(self.session()).await else {
                self.is_ready.store(true, Ordering::Relaxed);
                return Ok(());
            };
            let needs_login = self.is_auth_stale(&status) && logins < ATTEMPTS_MAX;
            let is_retryable =
                is_idempotent && is_unavailable(&status) || member_count > 1 && status.message() == LEARNER_UNSUPPORTED;
            if !(needs_login || is_retryable) || !retry.wait().await {
                return Err(status);
            }
            if needs_login {
                logins += 1;
                if let Err(Error::Refused(rejection)) = self.log_in(self.timeout).await {
                    return Err(rejection);
                }
                continue;
            }
            self.record_error(&status);
            if member_count > 1 || status.source().is_some() {
                self.rotate_endpoint();
            }
        }
    }

    /// Returns true if the request was rejected because its token is missing or invalid, or the
    /// auth revision has changed.
    fn is_auth_stale(&self, status: &Status) -> bool {
        let contains = |text: &str| status.message().contains(text);
        let is_stale = contains("invalid auth token") || contains("revision of auth store is old");
        match self.access.identity {
            Identity::User { .. } => is_stale || contains("user name is empty"),
            // The client certificate's common name may identify a user.
            Identity::Anonymous => is_stale,
            Identity::Token(_) => false,
        }
    }

    /// Waits until a member returns any response. Precedes requests that cannot be retried.
    ///
    /// An established connection is not enough: a proxy accepts it even without a backend, and TLS
    /// 1.3 rejects a client certificate only after the client has finished the handshake.
    async fn wait_ready(&self) {
        while !self.is_ready.load(Ordering::Relaxed) {
            let result = HealthClient::new(self.session().channel).check(HealthCheckRequest::default()).await;
            match result {
                Err(status) if is_unavailable(&status) => self.fail_over(&status).await,
                _ => self.is_ready.store(true, Ordering::Relaxed),
            }
        }
    }

    /// Records a member's failure, to be reported if the request times out.
    fn record_error(&self, status: &Status) {
        *self.dialer.last_error.lock() = Some(match status.source() {
            Some(cause) => format!("connection lost: {}", root_cause(cause)),
            None => status.message().to_owned(),
        });
    }

    /// Records the failure, backs off and switches to the next member.
    async fn fail_over(&self, status: &Status) {
        self.record_error(status);
        sleep(RETRY_INTERVAL).await;
        self.rotate_endpoint();
    }

    /// Directs later requests to the next member.
    fn rotate_endpoint(&self) {
        self.dialer.pool.rotate();
        self.is_ready.store(false, Ordering::Relaxed);
        self.session.lock().channel = self.dialer.channel(&self.access.transport);
    }

    /// Awaits a request under the command timeout, or beyond it if `ignores_timeout` is set.
    async fn await_response<T>(&self, future: impl Future<Output = Result<T, Status>>) -> Result<T, Error> {
        let mut future = pin!(future);
        match self.with_timeout(self.timeout, future.as_mut()).await {
            Err(Error::Deadline) if self.ignores_timeout => future.await.map_err(Error::from),
            response => response,
        }
    }

    async fn with_timeout<T>(
        &self,
        time_limit: Duration,
        future: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Error> {
        match timeout(time_limit, future).await {
            Ok(response) => response.map_err(Error::from),
            Err(_) => {
                if let Some(report) = self.on_timeout
                    && let Some(last_error) = self.dialer.last_error.lock().take()
                {
                    report(&last_error);
                }
                Err(Error::Deadline)
            }
        }
    }
}

/// Wraps `rpc` so that it stores its response in `slot`. The retry loop is then not generic, and is
/// compiled only once.
fn erase_response<'a, T>(
    rpc: &'a impl AsyncFn(Session) -> Result<tonic::Response<T>, Status>,
    slot: &'a Cell<Option<T>>,
) -> impl Fn(Session) -> RpcFuture<'a> {
    move |session| {
        Box::pin(async move {
            slot.set(Some(rpc(session).await?.into_inner()));
            Ok(())
        })
    }
}

fn take_response<T>(slot: &Cell<Option<T>>) -> T {
    slot.take().expect("a successful RPC stores its response")
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tonic::transport::Endpoint;

    use super::*;

    fn anonymous_client(endpoints: &[String]) -> Client {
        let access = ConnectOptions {
            tls: Default::default(),
            transport: Endpoint::from_static("http://member"),
            dial_timeout: Duration::from_secs(60),
            identity: Identity::Anonymous,
        };
        Client::new(endpoints, Arc::new(access), Duration::from_secs(3600)).unwrap()
    }

    /// Counts the attempts made for a request that always fails with `rejection`.
    async fn count_attempts(client: &Client, is_idempotent: bool, rejection: Status) -> usize {
        let calls = Cell::new(0);
        client.is_ready.store(true, Ordering::Relaxed);
        let rpc = async |_: Session| {
            calls.set(calls.get() + 1);
            Err::<tonic::Response<()>, _>(rejection.clone())
        };
        let response = if is_idempotent { client.call_idempotent(rpc).await } else { client.call_once(rpc).await };
        assert!(response.is_err());
        calls.get()
    }

    #[tokio::test]
    async fn retry_policy_matches_go_client() {
        // With 99 endpoints the client backs off only every 50 attempts, which keeps the test fast.
        let endpoints: Vec<_> = (1..100).map(|port| format!("127.0.0.1:{port}")).collect();
        let client = anonymous_client(&endpoints);
        let no_leader = || Status::unavailable("etcdserver: no leader");
        assert_eq!(count_attempts(&client, true, no_leader()).await, ATTEMPTS_MAX);
        assert_eq!(count_attempts(&client, false, no_leader()).await, 1, "the write may have been applied");
        assert_eq!(count_attempts(&client, true, Status::not_found("etcdserver: requested lease not found")).await, 1);
        for rejection in [LEARNER_UNSUPPORTED, "etcdserver: revision of auth store is old"] {
            let rejection = Status::failed_precondition(rejection);
            assert_eq!(count_attempts(&client, false, rejection).await, ATTEMPTS_MAX, "the write was not applied");
        }
    }
}

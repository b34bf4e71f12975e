//! A cluster as etcd's own client sees it: several endpoints, of which one that answers is found. What Go's client repeats is asked for
//! again elsewhere, and nothing else: a write whose answer is lost may have been done.

use std::cell::Cell;
use std::error::Error as _;
use std::fmt;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::{Request, Response};
use hyper_util::rt::TokioIo;
use kelson::config::endpoint::{self, Target};
use kelson::internal::base::dns;
use kelson::internal::raft::transport::Io;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::print::Printer;
use crate::args::{ExitError, Matches, env_var_suffix, exit, print_stderr};
use crate::client::dial::{self, Remote};
use crate::client::session::{self, ConnectOptions, Identity, Session, root_cause};
use crate::flags;

/// What the names of variables begin with that stand for flags.
const ENV_PREFIX: &str = "ETCDCTL_";
/// Variables that are no flags, and that nobody needs to hear about.
const NON_FLAG_VARIABLES: [&str; 3] = ["ETCDCTL_API", "ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];
/// Bytes of a request, unless `--max-request-bytes` says otherwise: more than a member takes.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// After all endpoints were dialed in vain, and between requests that may take for ever.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How often something is asked for, and the pause whenever a quorum's number of members has refused it: as Go's client has them.
const ATTEMPTS_MAX: usize = 100;
const ROUND_BACKOFF: Duration = Duration::from_millis(25);
/// How long a lease is thought to last that was never renewed, where a connection may take for ever.
const FIRST_RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);
/// What a learner says to nearly everything. Others may do it.
const LEARNER_UNSUPPORTED: &str = "etcdserver: rpc not supported for learner";
/// How long one endpoint is dialed before the next is, too.
const DIAL_STAGGER: Duration = Duration::from_millis(100);

/// Everything that the flags say of the cluster and of what is shown.
pub struct Settings {
    /// With what the environment says.
    pub matches: Matches,
    /// For the answers.
    pub printer: Printer,
    /// Where members are.
    pub endpoints: Vec<String>,
    /// How they are met.
    pub access: Arc<ConnectOptions>,
    /// Whether its clients are: see [`Client::is_quiet`].
    pub is_quiet: bool,
}

/// A cluster, or one member of it.
pub struct Client {
    dialer: Arc<Dialer>,
    access: Arc<ConnectOptions>,
    /// For one request.
    pub timeout: Duration,
    /// Whether requests go on after that time, when it is only told what they wait for: as those of etcdctl's commands that give
    /// them no deadline.
    pub ignores_timeout: bool,
    /// Of a request about keys, and of its answer.
    pub bytes_max: [usize; 2],
    /// Whether nobody is told on standard error why there is no answer.
    pub is_quiet: bool,
    /// Whether somebody has answered on the connection that there is.
    is_ready: AtomicBool,
    // Guards what is exchanged when a member refuses what others may do.
    session: Mutex<Session>,
}

struct Dialer {
    endpoints: Vec<(String, Remote)>,
    /// Whose turn it is.
    next: AtomicUsize,
    // Guards the reason why there is no connection, for whoever waited in vain.
    last_error: Mutex<Option<String>>,
    /// Wakes whoever does not want to wait for a member that is not there.
    connection_refused: Notify,
}

/// How something is asked for, whatever the answer is: see [`keep`].
type Rpc<'b, 'a> = &'b dyn Fn(Session) -> RpcFuture<'a>;
type RpcFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Status>> + 'a>>;

/// Why there is no answer.
#[derive(Clone, Debug)]
pub enum Error {
    /// It took too long.
    Deadline,
    /// Somebody said no.
    Refused(Status),
}

impl fmt::Display for Error {
    /// As Go's client prints them: etcd's own errors without ceremony.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Deadline => f.write_str("context deadline exceeded"),
            Self::Refused(status) if status.message().starts_with("etcdserver: ") => f.write_str(status.message()),
            Self::Refused(status) => match status.source() {
                Some(cause) => write!(f, "rpc error: code = Unavailable desc = {}", root_cause(cause)),
                None => {
                    // The only name that is spelt otherwise.
                    let code = format!("{:?}", status.code()).replace("Cancelled", "Canceled");
                    write!(f, "rpc error: code = {code} desc = {}", status.message())
                }
            },
        }
    }
}

impl From<Error> for ExitError {
    fn from(error: Error) -> Self {
        Self::error(error)
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let text = status.message();
        if status.code() != Code::OutOfRange || !text.starts_with("Error, decoded message length too large") {
            return Self::Refused(status);
        }
        // Go's words for what was too large for this side.
        let numbers = text.split(|c: char| !c.is_ascii_digit()).filter(|digits| !digits.is_empty());
        let sizes = numbers.collect::<Vec<_>>().join(" vs. ");
        Self::Refused(Status::resource_exhausted(format!("grpc: received message larger than max ({sizes})")))
    }
}

impl Error {
    /// Whether a member said exactly this.
    pub fn has_message(&self, message: &str) -> bool {
        matches!(self, Self::Refused(status) if status.message() == message)
    }

    /// Whether it may be otherwise in a moment, or elsewhere.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Refused(status) if is_unavailable(status))
    }
}

/// Whether it is the member that cannot, or the connection to it, and not the request that is wrong.
fn is_unavailable(status: &Status) -> bool {
    status.code() == Code::Unavailable || status.source().is_some()
}

/// The cluster that the flags name, and the form of answers.
pub async fn open(matches: &Matches) -> Result<(Client, Printer), ExitError> {
    let settings = Settings::new(matches).await?;
    Ok((settings.client(&settings.endpoints).await?, settings.printer))
}

/// As [`open`], for commands whose requests have no time limit in etcdctl.
pub async fn open_without_deadline(matches: &Matches) -> Result<(Client, Printer), ExitError> {
    let (mut client, printer) = open(matches).await?;
    client.ignores_timeout = true;
    Ok((client, printer))
}

impl Settings {
    /// Reads flags and environment.
    pub async fn new(matches: &Matches) -> Result<Self, ExitError> {
        let mut matches = matches.clone();
        let unknown = matches.read_environment(ENV_PREFIX, std::env::vars_os()).map_err(|variable| {
            ExitError::error(format!("conflicting environment variable {variable}: unset it or omit the flag"))
        })?;
        for variable in unknown.iter().filter(|variable| !NON_FLAG_VARIABLES.contains(&variable.as_str())) {
            print_stderr(&format!("Warning: unrecognized environment variable {variable}"));
        }
        if matches.is_on("debug") {
            matches
                .global_flags()
                .for_each(|(flag, value)| print_stderr(&format!("{ENV_PREFIX}{}={value}", env_var_suffix(flag.name))));
        }
        let endpoints = resolve_endpoints(&matches).await?;
        let access = Arc::new(options_from_flags(&matches)?);
        Ok(Self { printer: Printer::new(&matches)?, endpoints, access, matches, is_quiet: false })
    }

    /// A client of these endpoints.
    pub async fn client(&self, endpoints: &[String]) -> Result<Client, ExitError> {
        let client = Client::unconnected(endpoints, self.access.clone(), &self.matches)?;
        Client { is_quiet: self.is_quiet, ..client }.into_logged_in().await
    }

    /// The endpoints to ask each by itself: those of all members, if `--cluster` is given.
    pub async fn target_endpoints(&self) -> Result<Vec<String>, ExitError> {
        if !self.matches.is_on("cluster") {
            return Ok(self.endpoints.clone());
        }
        let client =
            self.client(&self.endpoints).await.map_err(|failure| ExitError { code: exit::ERROR, ..failure })?;
        let members = client.members(true).await.map_err(|error| {
            ExitError::error(format!("failed to fetch endpoints from etcd cluster member list: {error}"))
        })?;
        Ok(members.members.into_iter().flat_map(|member| member.client_ur_ls).collect())
    }
}

/// How the members are met that the flags name.
fn options_from_flags(matches: &Matches) -> Result<ConnectOptions, ExitError> {
    let is_set = |name: &&'static str| matches.is_given(name) || !matches.text(name).is_empty();
    let names = session::FLAGS.iter().map(|flag| flag.name).filter(is_set);
    let mut access = connect_options(names.map(|name| (name, matches.text(name).to_owned())), "Password: ")?;
    if !matches.is_on("insecure-discovery") {
        matches.text("discovery-srv").clone_into(&mut access.config.discovery.srv);
    }
    Ok(access)
}

/// How members are met, by flags of the names that [`source::FLAGS`] has; `question` is for a password that is missing.
pub fn connect_options(
    values: impl IntoIterator<Item = (&'static str, String)>,
    prompt: &str,
) -> Result<ConnectOptions, ExitError> {
    let read_password = || session::prompt_for_password(io::stdout(), prompt);
    ConnectOptions::new(&flags::Given::of(values), read_password).map_err(ExitError::args)
}

async fn resolve_endpoints(matches: &Matches) -> Result<Vec<String>, ExitError> {
    let domain = matches.text("discovery-srv");
    let mut urls = Vec::new();
    if !domain.is_empty() {
        let name = matches.text("discovery-srv-name");
        let suffix = if name.is_empty() { String::new() } else { format!("-{name}") };
        let mut errors = Vec::new();
        for (service, scheme) in [("etcd-client-ssl", "https"), ("etcd-client", "http")] {
            match dns::srv(&format!("_{service}{suffix}._tcp.{domain}")).await {
                Ok(records) => {
                    urls.extend(records.iter().map(|record| format!("{scheme}://{}:{}", record.target, record.port)));
                }
                Err(error) => errors.push(error.to_string()),
            }
        }
        if errors.len() == 2 {
            return Err(ExitError::error(format!("dns lookup errors: {}", errors.join(" and "))));
        }
        if !matches.is_on("insecure-discovery") {
            let (secure, insecure): (Vec<_>, _) = urls.into_iter().partition(|url| url.starts_with("https://"));
            insecure
                .iter()
                .for_each(|url: &String| print_stderr(&format!("ignoring discovered insecure endpoint \"{url}\"")));
            urls = secure;
        }
    }
    if urls.is_empty() {
        urls = endpoint::split(&matches.list("endpoints").join(","));
    }
    Ok(urls)
}

impl Dialer {
    /// Whose turn it is, or who was reached last.
    fn current(&self) -> &Remote {
        &self.endpoints[self.next.load(Ordering::Relaxed) % self.endpoints.len()].1
    }

    /// A connection to the first one that takes it; whoever waits for it has a deadline.
    async fn dial(&self, time_limit: Duration) -> Box<dyn Io> {
        loop {
            let first = self.next.load(Ordering::Relaxed);
            let dial = |index: usize| async move {
                let dialed = timeout(time_limit, self.endpoints[index % self.endpoints.len()].1.dial()).await;
                (
                    index,
                    dialed.unwrap_or_else(|_| {
                        Err(io::Error::other(format!("connection timed out after {time_limit:?}")))
                    }),
                )
            };
            // One that does not answer at once need not hold up the others.
            let (mut dials, mut started) = (FuturesUnordered::new(), 0);
            while started < self.endpoints.len() || !dials.is_empty() {
                if started < self.endpoints.len() {
                    dials.push(dial(first + started));
                    started += 1;
                }
                tokio::select! {
                    Some((index, dialed)) = dials.next() => match dialed {
                        Ok(stream) => {
                            self.next.store(index, Ordering::Relaxed);
                            self.last_error.lock().take();
                            return stream;
                        }
                        Err(error) => {
                            let endpoint = &self.endpoints[index % self.endpoints.len()].0;
                            *self.last_error.lock() = Some(format!("{endpoint} is unreachable: {error}"));
                            // The second is said of a socket's path.
                            if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) {
                                self.connection_refused.notify_waiters();
                            }
                        }
                    },
                    () = sleep(DIAL_STAGGER), if started < self.endpoints.len() => {}
                }
            }
            self.next.fetch_add(1, Ordering::Relaxed);
            sleep(RETRY_INTERVAL).await;
        }
    }
}

impl Client {
    /// Of these endpoints; `given` has the times and sizes.
    pub async fn new(endpoints: &[String], access: Arc<ConnectOptions>, matches: &Matches) -> Result<Self, ExitError> {
        Self::unconnected(endpoints, access, matches)?.into_logged_in().await
    }

    async fn into_logged_in(self) -> Result<Self, ExitError> {
        self.log_in(self.access.dial_timeout).await.map_err(|error| ExitError::new(exit::CONNECTION, error))?;
        Ok(self)
    }

    /// As [`Self::new`], before anybody has logged in.
    pub fn unconnected(
        endpoints: &[String],
        access: Arc<ConnectOptions>,
        matches: &Matches,
    ) -> Result<Self, ExitError> {
        if endpoints.is_empty() {
            return Err(ExitError::new(exit::CONNECTION, "etcdclient: no available endpoints"));
        }
        // etcd's client works as long as one endpoint does.
        let errors: Vec<_> = endpoints.iter().filter_map(|endpoint| Target::parse(endpoint).err()).collect();
        if errors.len() == endpoints.len() {
            return Err(ExitError::args(format!("--endpoints: {}", errors[0])));
        }
        errors.iter().for_each(|error| print_stderr(&format!("Warning: --endpoints: ignoring {error}")));
        let valid = endpoints.iter().filter(|endpoint| Target::parse(endpoint).is_ok());
        let remote = |endpoint: &String| Ok((endpoint.clone(), Remote::new(&access.config, endpoint)?));
        let remotes: Result<Vec<_>, String> = valid.map(remote).collect();
        let remotes = remotes.map_err(ExitError::args)?;
        let (last_error, connection_refused) = (Mutex::new(None), Notify::new());
        let dialer = Arc::new(Dialer { endpoints: remotes, next: AtomicUsize::new(0), last_error, connection_refused });
        let session = Mutex::new(Session { channel: connect(&dialer, &access), token: None });
        let limit = |name, default| match usize::try_from(matches.int(name)) {
            Ok(0) | Err(_) => default,
            Ok(bytes) => bytes,
        };
        let bytes_max = [limit("max-request-bytes", REQUEST_BYTES_MAX), limit("max-recv-bytes", usize::MAX)];
        Ok(Self {
            dialer,
            access,
            timeout: matches.duration("command-timeout"),
            ignores_timeout: false,
            bytes_max,
            is_quiet: false,
            is_ready: AtomicBool::new(false),
            session,
        })
    }

    /// Shows who asks, from now on.
    pub async fn log_in(&self, time_limit: Duration) -> Result<(), Error> {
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

    /// A new connection, to the next member, for what takes long.
    pub async fn reconnect(&self) -> Result<(), Error> {
        self.rotate_endpoint();
        self.log_in(self.timeout).await
    }

    /// One of the pages that a member has by HTTP.
    pub async fn http_get(&self, path: &str) -> Result<Response<Bytes>, String> {
        let future = async {
            let stream = self.dialer.dial(self.access.dial_timeout).await;
            let mut request = Request::builder();
            if let Some(token) = self.session().token {
                request = request.header("token", token.as_encoded_bytes());
            }
            let response = dial::http_get(stream, self.dialer.current(), path, request).await;
            response.map_err(|error| root_cause(&*error))
        };
        timeout(self.timeout, future).await.unwrap_or_else(|_| Err("request timed out".to_owned()))
    }

    /// How long a lease is thought to last that was never renewed: Go's client gives it the time for a connection, and a second.
    pub fn first_renewal_timeout(&self) -> Duration {
        let unlimited = self.access.dial_timeout == Duration::MAX;
        if unlimited { FIRST_RENEWAL_TIMEOUT } else { self.access.dial_timeout + Duration::from_secs(1) }
    }

    /// The member that receives the next request.
    pub fn remote(&self) -> &Remote {
        self.dialer.current()
    }

    /// Why nobody was reached the last time.
    pub fn last_error(&self) -> Option<String> {
        self.dialer.last_error.lock().clone()
    }

    /// Ends when it next turns out that nothing listens at one of the endpoints. Requests go on trying, as etcdctl's do.
    pub fn connection_refused(&self) -> impl Future<Output = ()> {
        self.dialer.connection_refused.notified()
    }

    /// What there is now.
    pub fn session(&self) -> Session {
        self.session.lock().clone()
    }

    /// Asks for something that does no harm twice (`withRepeatablePolicy` in Go's `retry.go`): of one member after the other until
    /// one can say, or until there is no time left.
    pub async fn call_idempotent<T>(
        &self,
        rpc: impl AsyncFn(Session) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Error> {
        let slot = Cell::new(None);
        self.await_response(self.send_with_retries(&erase_response(&rpc, &slot), true, ATTEMPTS_MAX)).await?;
        Ok(take_response(&slot))
    }

    /// Asks for something that may be done once. Who was refused at the door asks again.
    pub async fn call_once<T>(
        &self,
        rpc: impl AsyncFn(Session) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Error> {
        let slot = Cell::new(None);
        self.await_response(self.send_once(&erase_response(&rpc, &slot))).await?;
        Ok(take_response(&slot))
    }

    /// As [`Self::repeat`], for something that may take for ever.
    pub async fn call_unbounded<T>(
        &self,
        rpc: impl AsyncFn(Session) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Error> {
        let slot = Cell::new(None);
        self.send_with_retries(&erase_response(&rpc, &slot), true, usize::MAX).await?;
        Ok(take_response(&slot))
    }

    async fn send_once(&self, rpc: Rpc<'_, '_>) -> Result<(), Status> {
        self.wait_ready().await;
        self.send_with_retries(rpc, false, ATTEMPTS_MAX).await
    }

    async fn send_with_retries(
        &self,
        rpc: Rpc<'_, '_>,
        is_idempotent: bool,
        attempts_max: usize,
    ) -> Result<(), Status> {
        let (mut attempts, mut logins, member_count) = (0, 0, self.dialer.endpoints.len());
        loop {
            let Err(status) = rpc(self.session()).await else {
                self.is_ready.store(true, Ordering::Relaxed);
                return Ok(());
            };
            attempts += 1;
            let needs_login = self.is_auth_stale(&status) && logins < ATTEMPTS_MAX;
            let is_retryable =
                is_idempotent && is_unavailable(&status) || member_count > 1 && status.message() == LEARNER_UNSUPPORTED;
            if attempts == attempts_max || !needs_login && !is_retryable {
                return Err(status);
            }
            sleep(match attempts % (member_count / 2 + 1) {
                // Who waits for ever is in no hurry.
                _ if attempts_max == usize::MAX => RETRY_INTERVAL,
                0 => ROUND_BACKOFF,
                _ => Duration::ZERO,
            })
            .await;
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

    /// Whether nothing was done for want of a token that is known, or because users have changed meanwhile.
    fn is_auth_stale(&self, status: &Status) -> bool {
        let contains = |text: &str| status.message().contains(text);
        let is_stale = contains("invalid auth token") || contains("revision of auth store is old");
        match self.access.identity {
            Identity::User { .. } => is_stale || contains("user name is empty"),
            // A certificate may have a name.
            Identity::Anonymous => is_stale,
            Identity::Token(_) => false,
        }
    }

    /// Waits until a member answers anything at all, for what cannot be asked for twice. That there is a connection says
    /// little: a proxy takes it also when nobody is behind it, and with TLS 1.3 a certificate is refused only after it is made.
    async fn wait_ready(&self) {
        while !self.is_ready.load(Ordering::Relaxed) {
            let result = HealthClient::new(self.session().channel).check(HealthCheckRequest::default()).await;
            match result {
                Err(status) if is_unavailable(&status) => self.fail_over(&status).await,
                _ => self.is_ready.store(true, Ordering::Relaxed),
            }
        }
    }

    /// Keeps why a member could not answer, to be told if nobody can.
    fn record_error(&self, status: &Status) {
        *self.dialer.last_error.lock() = Some(match status.source() {
            Some(cause) => format!("connection lost: {}", root_cause(cause)),
            None => status.message().to_owned(),
        });
    }

    /// Lets the next member have a try after one could not answer.
    async fn fail_over(&self, status: &Status) {
        self.record_error(status);
        sleep(RETRY_INTERVAL).await;
        self.rotate_endpoint();
    }

    /// Lets the next member have the next request.
    fn rotate_endpoint(&self) {
        self.dialer.next.fetch_add(1, Ordering::Relaxed);
        self.is_ready.store(false, Ordering::Relaxed);
        self.session.lock().channel = connect(&self.dialer, &self.access);
    }

    /// Waits for the answer to a request for as long as that may take.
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
                if !self.is_quiet
                    && let Some(last_error) = self.dialer.last_error.lock().take()
                {
                    print_stderr(&format!("Warning: {last_error}"));
                }
                Err(Error::Deadline)
            }
        }
    }
}

/// Asks, and puts the answer aside. What goes on around it is then the same for all requests, and in the program once.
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

fn connect(dialer: &Arc<Dialer>, access: &ConnectOptions) -> Channel {
    // Should another one be reached, it is called by this name; only proxies mind, and there mostly is one.
    let builder = access.transport.clone().origin(dialer.current().origin());
    let (dialer, time_limit) = (dialer.clone(), access.dial_timeout);
    builder.connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
        let dialer = dialer.clone();
        async move { io::Result::Ok(TokioIo::new(dialer.dial(time_limit).await)) }
    }))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::ffi::OsString;

    use super::*;

    /// How often something is asked for that is always refused so.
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

    /// Whoever could forge answers of DNS was believed with a certificate of his own.
    #[tokio::test]
    async fn discovered_endpoints_are_verified_against_srv_domain() {
        let name = |flag: &str| {
            let args = ["--discovery-srv=example.com", flag].map(OsString::from).to_vec();
            let matches = Matches::parse(&[&crate::etcdctl::ROOT], args).unwrap();
            let access = Arc::new(options_from_flags(&matches).unwrap());
            let client = Client::unconnected(&["http://a.example.com:2379".to_owned()], access, &matches).unwrap();
            client.dialer.current().server_name().to_owned()
        };
        assert_eq!(name("--insecure-discovery=false"), "example.com");
        assert_eq!(name("--insecure-discovery"), "a.example.com");
    }

    #[tokio::test]
    async fn retry_policy_matches_go_client() {
        // Of so many, fifty are asked before there is a pause.
        let endpoints: Vec<_> = (1..100).map(|port| format!("127.0.0.1:{port}")).collect();
        let matches = Matches::parse(&[&crate::etcdctl::ROOT], Vec::new()).unwrap();
        let mut client = Client::unconnected(&endpoints, Arc::new(connect_options([], "").unwrap()), &matches).unwrap();
        client.timeout = Duration::from_secs(3600);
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

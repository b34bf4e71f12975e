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
use crate::args::{ExitError, Given, exit, note, variable};
use crate::client::dial::{self, Remote};
use crate::client::session::{self, Access, Identity, Session, innermost};
use crate::flags;

/// What the names of variables begin with that stand for flags.
const ENVIRONMENT: &str = "ETCDCTL_";
/// Variables that are no flags, and that nobody needs to hear about.
const OTHER_VARIABLES: [&str; 3] = ["ETCDCTL_API", "ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];
/// Bytes of a request, unless `--max-request-bytes` says otherwise: more than a member takes.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// After all endpoints were dialed in vain, and between requests that may take for ever.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How often something is asked for, and the pause whenever a quorum's number of members has refused it: as Go's client has them.
const ATTEMPTS_MAX: usize = 100;
const ROUND_PAUSE: Duration = Duration::from_millis(25);
/// How long a lease is thought to last that was never renewed, where a connection may take for ever.
const FIRST_RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);
/// What a learner says to nearly everything. Others may do it.
const NO_LEARNERS: &str = "etcdserver: rpc not supported for learner";
/// How long one endpoint is dialed before the next is, too.
const HEAD_START: Duration = Duration::from_millis(100);

/// Everything that the flags say of the cluster and of what is shown.
pub struct Settings {
    /// With what the environment says.
    pub given: Given,
    /// For the answers.
    pub printer: Printer,
    /// Where members are.
    pub endpoints: Vec<String>,
    /// How they are met.
    pub access: Arc<Access>,
    /// Whether its clients are: see [`Client::is_quiet`].
    pub is_quiet: bool,
}

/// A cluster, or one member of it.
pub struct Client {
    members: Arc<Members>,
    access: Arc<Access>,
    /// For one request.
    pub timeout: Duration,
    /// Whether requests go on after that time, when it is only told what they wait for: as those of etcdctl's commands that give
    /// them no deadline.
    pub is_patient: bool,
    /// Of a request about keys, and of its answer.
    pub bytes_max: [usize; 2],
    /// Whether nobody is told on standard error why there is no answer.
    pub is_quiet: bool,
    /// Whether somebody has answered on the connection that there is.
    is_met: AtomicBool,
    // Guards what is exchanged when a member refuses what others may do.
    session: Mutex<Session>,
}

struct Members {
    all: Vec<(String, Remote)>,
    /// Whose turn it is.
    next: AtomicUsize,
    // Guards the reason why there is no connection, for whoever waited in vain.
    trouble: Mutex<Option<String>>,
    /// Wakes whoever does not want to wait for a member that is not there.
    refusal: Notify,
}

/// How something is asked for, whatever the answer is: see [`keep`].
type Ask<'b, 'a> = &'b dyn Fn(Session) -> Asked<'a>;
type Asked<'a> = Pin<Box<dyn Future<Output = Result<(), Status>> + 'a>>;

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
                Some(cause) => write!(f, "rpc error: code = Unavailable desc = {}", innermost(cause)),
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
        let numbers = text.split(|letter: char| !letter.is_ascii_digit()).filter(|digits| !digits.is_empty());
        let sizes = numbers.collect::<Vec<_>>().join(" vs. ");
        Self::Refused(Status::resource_exhausted(format!("grpc: received message larger than max ({sizes})")))
    }
}

impl Error {
    /// Whether a member said exactly this.
    pub fn says(&self, message: &str) -> bool {
        matches!(self, Self::Refused(status) if status.message() == message)
    }

    /// Whether it may be otherwise in a moment, or elsewhere.
    pub fn is_passing(&self) -> bool {
        matches!(self, Self::Refused(status) if has_failed(status))
    }
}

/// Whether it is the member that cannot, or the connection to it, and not the request that is wrong.
fn has_failed(status: &Status) -> bool {
    status.code() == Code::Unavailable || status.source().is_some()
}

/// The cluster that the flags name, and the form of answers.
pub async fn open(given: &Given) -> Result<(Client, Printer), ExitError> {
    let settings = Settings::new(given).await?;
    Ok((settings.client(&settings.endpoints).await?, settings.printer))
}

/// As [`open`], for commands whose requests have no time limit in etcdctl.
pub async fn open_patiently(given: &Given) -> Result<(Client, Printer), ExitError> {
    let (mut client, printer) = open(given).await?;
    client.is_patient = true;
    Ok((client, printer))
}

impl Settings {
    /// Reads flags and environment.
    pub async fn new(given: &Given) -> Result<Self, ExitError> {
        let mut given = given.clone();
        let unknown = given.read_environment(ENVIRONMENT, std::env::vars_os()).map_err(|variable| {
            ExitError::error(format!("conflicting environment variable {variable}: unset it, or leave out the flag"))
        })?;
        for variable in unknown.iter().filter(|variable| !OTHER_VARIABLES.contains(&variable.as_str())) {
            note(&format!("Warning: unrecognized environment variable {variable}"));
        }
        if given.is_on("debug") {
            given.shared().for_each(|(flag, value)| note(&format!("{ENVIRONMENT}{}={value}", variable(flag.name))));
        }
        let endpoints = endpoints(&given).await?;
        let access = Arc::new(access_of(&given)?);
        Ok(Self { printer: Printer::new(&given)?, endpoints, access, given, is_quiet: false })
    }

    /// A client of these endpoints.
    pub async fn client(&self, endpoints: &[String]) -> Result<Client, ExitError> {
        let client = Client::unconnected(endpoints, self.access.clone(), &self.given)?;
        Client { is_quiet: self.is_quiet, ..client }.begin().await
    }

    /// The endpoints to ask each by itself: those of all members, if `--cluster` is given.
    pub async fn each(&self) -> Result<Vec<String>, ExitError> {
        if !self.given.is_on("cluster") {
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
fn access_of(given: &Given) -> Result<Access, ExitError> {
    let is_said = |name: &&'static str| given.is_given(name) || !given.text(name).is_empty();
    let said = session::FLAGS.iter().map(|flag| flag.name).filter(is_said);
    let mut access = access(said.map(|name| (name, given.text(name).to_owned())), "Password: ")?;
    if !given.is_on("insecure-discovery") {
        given.text("discovery-srv").clone_into(&mut access.config.discovery.srv);
    }
    Ok(access)
}

/// How members are met, by flags of the names that [`source::FLAGS`] has; `question` is for a password that is missing.
pub fn access(values: impl IntoIterator<Item = (&'static str, String)>, question: &str) -> Result<Access, ExitError> {
    let ask = || session::ask_for_password(io::stdout(), question);
    Access::new(&flags::Given::of(values), ask).map_err(ExitError::args)
}

async fn endpoints(given: &Given) -> Result<Vec<String>, ExitError> {
    let domain = given.text("discovery-srv");
    let mut found = Vec::new();
    if !domain.is_empty() {
        let name = given.text("discovery-srv-name");
        let suffix = if name.is_empty() { String::new() } else { format!("-{name}") };
        let mut errors = Vec::new();
        for (service, scheme) in [("etcd-client-ssl", "https"), ("etcd-client", "http")] {
            match dns::srv(&format!("_{service}{suffix}._tcp.{domain}")).await {
                Ok(places) => {
                    found.extend(places.iter().map(|place| format!("{scheme}://{}:{}", place.target, place.port)));
                }
                Err(error) => errors.push(error.to_string()),
            }
        }
        if errors.len() == 2 {
            return Err(ExitError::error(format!("dns lookup errors: {}", errors.join(" and "))));
        }
        if !given.is_on("insecure-discovery") {
            let (secure, insecure): (Vec<_>, _) = found.into_iter().partition(|url| url.starts_with("https://"));
            insecure.iter().for_each(|url: &String| note(&format!("ignoring discovered insecure endpoint \"{url}\"")));
            found = secure;
        }
    }
    if found.is_empty() {
        found = endpoint::split(&given.list("endpoints").join(","));
    }
    Ok(found)
}

impl Members {
    /// Whose turn it is, or who was reached last.
    fn current(&self) -> &Remote {
        &self.all[self.next.load(Ordering::Relaxed) % self.all.len()].1
    }

    /// A connection to the first one that takes it; whoever waits for it has a deadline.
    async fn dial(&self, patience: Duration) -> Box<dyn Io> {
        loop {
            let first = self.next.load(Ordering::Relaxed);
            let dial = |place: usize| async move {
                let dialed = timeout(patience, self.all[place % self.all.len()].1.dial()).await;
                (place, dialed.unwrap_or_else(|_| Err(io::Error::other(format!("nobody answers within {patience:?}")))))
            };
            // One that does not answer at once need not hold up the others.
            let (mut dials, mut begun) = (FuturesUnordered::new(), 0);
            while begun < self.all.len() || !dials.is_empty() {
                if begun < self.all.len() {
                    dials.push(dial(first + begun));
                    begun += 1;
                }
                tokio::select! {
                    Some((place, dialed)) = dials.next() => match dialed {
                        Ok(stream) => {
                            self.next.store(place, Ordering::Relaxed);
                            self.trouble.lock().take();
                            return stream;
                        }
                        Err(error) => {
                            let endpoint = &self.all[place % self.all.len()].0;
                            *self.trouble.lock() = Some(format!("{endpoint} is not reached: {error}"));
                            // The second is said of a socket's path.
                            if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) {
                                self.refusal.notify_waiters();
                            }
                        }
                    },
                    () = sleep(HEAD_START), if begun < self.all.len() => {}
                }
            }
            self.next.fetch_add(1, Ordering::Relaxed);
            sleep(RETRY_INTERVAL).await;
        }
    }
}

impl Client {
    /// Of these endpoints; `given` has the times and sizes.
    pub async fn new(endpoints: &[String], access: Arc<Access>, given: &Given) -> Result<Self, ExitError> {
        Self::unconnected(endpoints, access, given)?.begin().await
    }

    async fn begin(self) -> Result<Self, ExitError> {
        self.log_in(self.access.dial_timeout).await.map_err(|error| ExitError::new(exit::CONNECTION, error))?;
        Ok(self)
    }

    /// As [`Self::new`], before anybody has logged in.
    pub fn unconnected(endpoints: &[String], access: Arc<Access>, given: &Given) -> Result<Self, ExitError> {
        if endpoints.is_empty() {
            return Err(ExitError::new(exit::CONNECTION, "etcdclient: no available endpoints"));
        }
        // etcd's client works as long as one endpoint does.
        let errors: Vec<_> = endpoints.iter().filter_map(|endpoint| Target::parse(endpoint).err()).collect();
        if errors.len() == endpoints.len() {
            return Err(ExitError::args(format!("--endpoints: {}", errors[0])));
        }
        errors.iter().for_each(|error| note(&format!("Warning: --endpoints: ignoring {error}")));
        let valid = endpoints.iter().filter(|endpoint| Target::parse(endpoint).is_ok());
        let remote = |endpoint: &String| Ok((endpoint.clone(), Remote::new(&access.config, endpoint)?));
        let all: Result<Vec<_>, String> = valid.map(remote).collect();
        let all = all.map_err(ExitError::args)?;
        let (trouble, refusal) = (Mutex::new(None), Notify::new());
        let members = Arc::new(Members { all, next: AtomicUsize::new(0), trouble, refusal });
        let session = Mutex::new(Session { channel: connect(&members, &access), token: None });
        let limit = |name, default| match usize::try_from(given.int(name)) {
            Ok(0) | Err(_) => default,
            Ok(bytes) => bytes,
        };
        let bytes_max = [limit("max-request-bytes", REQUEST_BYTES_MAX), limit("max-recv-bytes", usize::MAX)];
        Ok(Self {
            members,
            access,
            timeout: given.duration("command-timeout"),
            is_patient: false,
            bytes_max,
            is_quiet: false,
            is_met: AtomicBool::new(false),
            session,
        })
    }

    /// Shows who asks, from now on.
    pub async fn log_in(&self, patience: Duration) -> Result<(), Error> {
        let asked = async {
            if matches!(self.access.identity, Identity::User { .. }) {
                self.meet().await;
            }
            self.access.identity.token(&self.session().channel).await
        };
        let token = self.within(patience, asked).await?;
        let token = token.map(|token| token.parse().map_err(|_| Status::unauthenticated("the token is no text")));
        self.session.lock().token = token.transpose().map_err(Error::Refused)?;
        Ok(())
    }

    /// A new connection, to the next member, for what takes long.
    pub async fn renew(&self) -> Result<(), Error> {
        self.turn();
        self.log_in(self.timeout).await
    }

    /// One of the pages that a member has by HTTP.
    pub async fn page(&self, path: &str) -> Result<Response<Bytes>, String> {
        let asked = async {
            let stream = self.members.dial(self.access.dial_timeout).await;
            let mut head = Request::builder();
            if let Some(token) = self.session().token {
                head = head.header("token", token.as_encoded_bytes());
            }
            let answer = dial::page(stream, self.members.current(), path, head).await;
            answer.map_err(|error| innermost(&*error))
        };
        timeout(self.timeout, asked).await.unwrap_or_else(|_| Err("it took too long".to_owned()))
    }

    /// How long a lease is thought to last that was never renewed: Go's client gives it the time for a connection, and a second.
    pub fn first_renewal_timeout(&self) -> Duration {
        let unlimited = self.access.dial_timeout == Duration::MAX;
        if unlimited { FIRST_RENEWAL_TIMEOUT } else { self.access.dial_timeout + Duration::from_secs(1) }
    }

    /// The member that receives the next request.
    pub fn remote(&self) -> &Remote {
        self.members.current()
    }

    /// Why nobody was reached the last time.
    pub fn trouble(&self) -> Option<String> {
        self.members.trouble.lock().clone()
    }

    /// Ends when it next turns out that nothing listens at one of the endpoints. Requests go on trying, as etcdctl's do.
    pub fn refused(&self) -> impl Future<Output = ()> {
        self.members.refusal.notified()
    }

    /// What there is now.
    pub fn session(&self) -> Session {
        self.session.lock().clone()
    }

    /// Asks for something that does no harm twice (`withRepeatablePolicy` in Go's `retry.go`): of one member after the other until
    /// one can say, or until there is no time left.
    pub async fn repeat<T>(
        &self,
        ask: impl AsyncFn(Session) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Error> {
        let told = Cell::new(None);
        self.answer(self.ask(&keep(&ask, &told), true, ATTEMPTS_MAX)).await?;
        Ok(kept(&told))
    }

    /// Asks for something that may be done once. Who was refused at the door asks again.
    pub async fn once<T>(&self, ask: impl AsyncFn(Session) -> Result<tonic::Response<T>, Status>) -> Result<T, Error> {
        let told = Cell::new(None);
        self.answer(self.ask_once(&keep(&ask, &told))).await?;
        Ok(kept(&told))
    }

    /// As [`Self::repeat`], for something that may take for ever.
    pub async fn persist<T>(
        &self,
        ask: impl AsyncFn(Session) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Error> {
        let told = Cell::new(None);
        self.ask(&keep(&ask, &told), true, usize::MAX).await?;
        Ok(kept(&told))
    }

    async fn ask_once(&self, ask: Ask<'_, '_>) -> Result<(), Status> {
        self.meet().await;
        self.ask(ask, false, ATTEMPTS_MAX).await
    }

    async fn ask(&self, ask: Ask<'_, '_>, is_repeatable: bool, attempts_max: usize) -> Result<(), Status> {
        let (mut attempts, mut logins, members) = (0, 0, self.members.all.len());
        loop {
            let Err(status) = ask(self.session()).await else {
                self.is_met.store(true, Ordering::Relaxed);
                return Ok(());
            };
            attempts += 1;
            let is_outdated = self.is_outdated(&status) && logins < ATTEMPTS_MAX;
            let is_passing = is_repeatable && has_failed(&status) || members > 1 && status.message() == NO_LEARNERS;
            if attempts == attempts_max || !is_outdated && !is_passing {
                return Err(status);
            }
            sleep(match attempts % (members / 2 + 1) {
                // Who waits for ever is in no hurry.
                _ if attempts_max == usize::MAX => RETRY_INTERVAL,
                0 => ROUND_PAUSE,
                _ => Duration::ZERO,
            })
            .await;
            if is_outdated {
                logins += 1;
                if let Err(Error::Refused(refusal)) = self.log_in(self.timeout).await {
                    return Err(refusal);
                }
                continue;
            }
            self.note_trouble(&status);
            if members > 1 || status.source().is_some() {
                self.turn();
            }
        }
    }

    /// Whether nothing was done for want of a token that is known, or because users have changed meanwhile.
    fn is_outdated(&self, status: &Status) -> bool {
        let says = |text: &str| status.message().contains(text);
        let is_old = says("invalid auth token") || says("revision of auth store is old");
        match self.access.identity {
            Identity::User { .. } => is_old || says("user name is empty"),
            // A certificate may have a name.
            Identity::Nobody => is_old,
            Identity::Token(_) => false,
        }
    }

    /// Waits until a member answers anything at all, for what cannot be asked for twice. That there is a connection says
    /// little: a proxy takes it also when nobody is behind it, and with TLS 1.3 a certificate is refused only after it is made.
    async fn meet(&self) {
        while !self.is_met.load(Ordering::Relaxed) {
            let asked = HealthClient::new(self.session().channel).check(HealthCheckRequest::default()).await;
            match asked {
                Err(status) if has_failed(&status) => self.leave(&status).await,
                _ => self.is_met.store(true, Ordering::Relaxed),
            }
        }
    }

    /// Keeps why a member could not answer, to be told if nobody can.
    fn note_trouble(&self, status: &Status) {
        *self.members.trouble.lock() = Some(match status.source() {
            Some(cause) => format!("the connection broke: {}", innermost(cause)),
            None => status.message().to_owned(),
        });
    }

    /// Lets the next member have a try after one could not answer.
    async fn leave(&self, status: &Status) {
        self.note_trouble(status);
        sleep(RETRY_INTERVAL).await;
        self.turn();
    }

    /// Lets the next member have the next request.
    fn turn(&self) {
        self.members.next.fetch_add(1, Ordering::Relaxed);
        self.is_met.store(false, Ordering::Relaxed);
        self.session.lock().channel = connect(&self.members, &self.access);
    }

    /// Waits for the answer to a request for as long as that may take.
    async fn answer<T>(&self, asked: impl Future<Output = Result<T, Status>>) -> Result<T, Error> {
        let mut asked = pin!(asked);
        match self.within(self.timeout, asked.as_mut()).await {
            Err(Error::Deadline) if self.is_patient => asked.await.map_err(Error::from),
            answer => answer,
        }
    }

    async fn within<T>(&self, patience: Duration, asked: impl Future<Output = Result<T, Status>>) -> Result<T, Error> {
        match timeout(patience, asked).await {
            Ok(answer) => answer.map_err(Error::from),
            Err(_) => {
                if !self.is_quiet
                    && let Some(trouble) = self.members.trouble.lock().take()
                {
                    note(&format!("Warning: {trouble}"));
                }
                Err(Error::Deadline)
            }
        }
    }
}

/// Asks, and puts the answer aside. What goes on around it is then the same for all requests, and in the program once.
fn keep<'a, T>(
    ask: &'a impl AsyncFn(Session) -> Result<tonic::Response<T>, Status>,
    told: &'a Cell<Option<T>>,
) -> impl Fn(Session) -> Asked<'a> {
    move |session| {
        Box::pin(async move {
            told.set(Some(ask(session).await?.into_inner()));
            Ok(())
        })
    }
}

fn kept<T>(told: &Cell<Option<T>>) -> T {
    told.take().expect("whoever was not refused has an answer")
}

fn connect(members: &Arc<Members>, access: &Access) -> Channel {
    // Should another one be reached, it is called by this name; only proxies mind, and there mostly is one.
    let how = access.how.clone().origin(members.current().origin());
    let (members, patience) = (members.clone(), access.dial_timeout);
    how.connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
        let members = members.clone();
        async move { io::Result::Ok(TokioIo::new(members.dial(patience).await)) }
    }))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::ffi::OsString;

    use super::*;

    /// How often something is asked for that is always refused so.
    async fn attempts(client: &Client, is_repeatable: bool, refusal: Status) -> usize {
        let asked = Cell::new(0);
        client.is_met.store(true, Ordering::Relaxed);
        let ask = async |_: Session| {
            asked.set(asked.get() + 1);
            Err::<tonic::Response<()>, _>(refusal.clone())
        };
        let answer = if is_repeatable { client.repeat(ask).await } else { client.once(ask).await };
        assert!(answer.is_err());
        asked.get()
    }

    /// Whoever could forge answers of DNS was believed with a certificate of his own.
    #[tokio::test]
    async fn members_that_dns_has_named_show_the_domains_certificate() {
        let name = |flag: &str| {
            let words = ["--discovery-srv=example.com", flag].map(OsString::from).to_vec();
            let given = Given::read(&[&crate::etcdctl::ROOT], words).unwrap();
            let access = Arc::new(access_of(&given).unwrap());
            let client = Client::unconnected(&["http://a.example.com:2379".to_owned()], access, &given).unwrap();
            client.members.current().certified_name().to_owned()
        };
        assert_eq!(name("--insecure-discovery=false"), "example.com");
        assert_eq!(name("--insecure-discovery"), "a.example.com");
    }

    #[tokio::test]
    async fn what_gos_client_repeats_is_repeated_as_often_and_nothing_else() {
        // Of so many, fifty are asked before there is a pause.
        let endpoints: Vec<_> = (1..100).map(|port| format!("127.0.0.1:{port}")).collect();
        let given = Given::read(&[&crate::etcdctl::ROOT], Vec::new()).unwrap();
        let mut client = Client::unconnected(&endpoints, Arc::new(access([], "").unwrap()), &given).unwrap();
        client.timeout = Duration::from_secs(3600);
        let no_leader = || Status::unavailable("etcdserver: no leader");
        assert_eq!(attempts(&client, true, no_leader()).await, ATTEMPTS_MAX);
        assert_eq!(attempts(&client, false, no_leader()).await, 1, "it may have been done");
        assert_eq!(attempts(&client, true, Status::not_found("etcdserver: requested lease not found")).await, 1);
        for refusal in [NO_LEARNERS, "etcdserver: revision of auth store is old"] {
            let refusal = Status::failed_precondition(refusal);
            assert_eq!(attempts(&client, false, refusal).await, ATTEMPTS_MAX, "nothing was done");
        }
    }
}

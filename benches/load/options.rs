//! Command-line options of the load generator.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use rustls::ClientConfig;

use super::{control_plane, objects, tls};

/// The request pattern to run against the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Puts of random keys.
    Put,
    /// Gets of random keys.
    Get,
    /// Compare-and-swap on the mod revision, with a get on failure. Kubernetes updates objects this
    /// way.
    TxnCas,
    /// The first page of a prefix.
    Page,
    /// A page starting at a random key of a prefix, as requested by a client following continue
    /// tokens.
    PageNext,
    /// A paginated list of a prefix at the first page's revision. Each page counts as an operation.
    List,
    /// A count-only range over a prefix.
    Count,
    /// An unpaginated range over a prefix, including values.
    RangeFull,
    /// The same range through `RangeStream`.
    RangeStream,
    /// The first page of a prefix, sorted by value.
    FirstByValue,
    /// A watch of a prefix from the first revision.
    Replay,
    /// Guarded updates of Pods and Leases, with a watcher of each resource on each endpoint.
    ControlPlane,
    /// Many watchers on one prefix. A single writer waits until all of them have received each
    /// event.
    WatchFanOut,
    /// Puts of random keys under one watched prefix. Writers do not wait for the events.
    Churn,
    /// One prefix per watcher. Each put matches exactly one watcher.
    WatchPrefixes,
    /// One key per watcher. Each put matches exactly one watcher.
    PutWatched,
    /// Grant a lease and revoke it.
    LeaseCycle,
    /// Grant a lease, put a key with it, keep it alive and revoke it.
    LeaseLife,
    /// Keep-alives, with one stream per client.
    KeepAlive,
    /// Repeated authentication as `--user`.
    LogIn,
    /// A mix of 75% compare-and-swap, 15% gets, 5% first pages and 5% counts.
    Kubernetes,
    /// Puts every key once, in large transactions.
    Fill,
}

const WORKLOADS: [(&str, Workload, &str); 23] = [
    ("put", Workload::Put, "puts of random keys"),
    ("put-one-client", Workload::Put, "the same, --clients 1 --conns 1"),
    ("get", Workload::Get, "gets of random keys; needs fill"),
    ("txn-cas", Workload::TxnCas, "if mod_revision then put else get"),
    ("page", Workload::Page, "first page of the prefix; needs fill"),
    ("page-next", Workload::PageNext, "a page from a random key on; needs fill"),
    ("list", Workload::List, "the prefix in pages, at one revision; needs fill"),
    ("count", Workload::Count, "count_only of the prefix; needs fill"),
    ("range-full", Workload::RangeFull, "the whole prefix in one answer; needs fill"),
    ("range-stream", Workload::RangeStream, "the whole prefix through RangeStream; needs fill"),
    ("first-by-value", Workload::FirstByValue, "the first page in the order of values; needs fill"),
    ("replay", Workload::Replay, "a watch of the prefix from revision 1; needs fill"),
    ("control-plane", Workload::ControlPlane, "watched updates; needs fill of pods/ and leases/ in the prefix"),
    ("watch-fan-out", Workload::WatchFanOut, "every watcher gets every event of one writer"),
    ("churn", Workload::Churn, "puts of random keys, with a watcher of the prefix"),
    ("watch-prefixes", Workload::WatchPrefixes, "a prefix for each watcher, puts below all of them"),
    ("put-watched", Workload::PutWatched, "a key for each watcher, puts of all of them"),
    ("lease-cycle", Workload::LeaseCycle, "grant and revoke"),
    ("lease-life", Workload::LeaseLife, "grant, put, keep-alive and revoke"),
    ("keep-alive", Workload::KeepAlive, "keep-alives, one stream a client"),
    ("log-in", Workload::LogIn, "logins with the same password; needs --user"),
    ("kubernetes", Workload::Kubernetes, "updates, gets, pages and counts, as API servers ask; needs fill"),
    ("fill", Workload::Fill, "puts every key once, --batch to a txn"),
];

/// Parsed command-line options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The workload's name as given on the command line.
    pub name: String,
    /// The workload to run.
    pub workload: Workload,
    /// The servers' client addresses. Connections are assigned round-robin.
    pub endpoints: Vec<SocketAddr>,
    /// Server processes whose CPU time and memory are measured.
    pub pids: Vec<u32>,
    /// Maximum number of operations in flight.
    pub clients: usize,
    /// Connections that the clients share.
    pub conns: usize,
    /// Number of keys.
    pub keys: u64,
    /// Prefix shared by all keys.
    pub prefix: String,
    /// Value size in bytes.
    pub value_bytes: usize,
    /// Generate a new random value for every put. Otherwise each client reuses one value, which
    /// favours servers that compress.
    pub incompressible: bool,
    /// Generate values that compress like Pods. Overrides `incompressible`.
    pub pod_like: bool,
    /// The resource whose captured objects are the values. Overrides their size and `pod_like`.
    pub objects: Option<String>,
    /// Objects have the form in which an API server encrypts them.
    pub encrypted: bool,
    /// `fill` gives all values the same first bytes.
    pub common_bytes: usize,
    /// `fill` follows each put with a value of this size outside the prefix.
    pub filler_bytes: usize,
    /// `fill` permutes the keys, so that revision order differs from key order.
    pub scattered: bool,
    /// Pages, lists and ranges omit the values.
    pub keys_only: bool,
    /// Duration of the measured stage.
    pub time: Duration,
    /// Duration of the warm-up stage.
    pub warm_up: Duration,
    /// Number of operations after which the measured stage ends.
    pub requests: Option<u64>,
    /// Open loop: operations started per second.
    pub rate: Option<f64>,
    /// The open loop starts operations at random times.
    pub poisson: bool,
    /// The configuration for mutual TLS, if any.
    pub tls: Option<Arc<ClientConfig>>,
    /// Gets, pages and counts are serializable.
    pub serializable: bool,
    /// Keys per page.
    pub limit: i64,
    /// Puts per transaction in the `fill` workload.
    pub batch: u64,
    /// Number of watchers.
    pub watchers: u64,
    /// Watch streams that the watchers share.
    pub streams: usize,
    /// Connections shared by the watch streams. Puts use separate connections.
    pub watch_conns: usize,
    /// Create watchers with `prev_kv`.
    pub prev_kv: bool,
    /// PRNG seed.
    pub seed: u64,
    /// User name and password to authenticate with, if any.
    pub user: Option<(String, String)>,
    /// Report as one line of JSON.
    pub json: bool,
}

impl Options {
    /// Parses the process's arguments. Prints help and returns `None` if no workload is given, as
    /// under a plain `cargo bench`.
    pub fn from_args() -> Option<Self> {
        let mut command = command();
        let matches = command.get_matches_mut();
        let Some(name) = matches.get_one::<String>("workload") else {
            println!("{}", command.render_help());
            return None;
        };
        let named = WORKLOADS.iter().find(|(known, _, _)| known == name);
        let workload = named.map(|(_, workload, _)| *workload).expect("clap admits the listed names only");
        Some(Self::new(name, workload, &matches))
    }

    fn new(name: &str, workload: Workload, matches: &ArgMatches) -> Self {
        let number = |id: &str| matches.get_one::<u64>(id).copied();
        let seconds = |id: &str| Duration::from_secs_f64(*matches.get_one::<f64>(id).expect("has a default"));
        let (clients, conns, keys) = match (name, workload) {
            ("put-one-client", _) => (1, 1, 10_000),
            (_, Workload::WatchFanOut) => (1, 1, 100),
            (_, Workload::Page | Workload::PageNext | Workload::List | Workload::Count | Workload::RangeFull) => {
                (4, 4, 10_000)
            }
            (_, Workload::RangeStream | Workload::FirstByValue | Workload::Replay) => (1, 1, 10_000),
            (_, Workload::TxnCas) => (100, 10, 1_000),
            (_, Workload::Fill) => (8, 2, 10_000),
            _ => (100, 10, 10_000),
        };
        let clients = number("clients").unwrap_or(clients).max(1) as usize;
        let conns = (number("conns").unwrap_or(conns).max(1) as usize).min(clients);
        let default_watchers = match workload {
            Workload::Churn => 1,
            Workload::WatchFanOut => 1_000,
            _ => 10_000,
        };
        let mut watchers = number("watchers").unwrap_or(default_watchers).max(1);
        let mut streams = number("streams").unwrap_or(10).clamp(1, watchers) as usize;
        let mut watch_conns = (number("watch-conns").unwrap_or(10) as usize).clamp(1, streams);
        let endpoints: Vec<_> = matches.get_many("endpoint").expect("has a default").copied().collect();
        if workload == Workload::ControlPlane {
            streams = endpoints.len() * control_plane::RESOURCES.len();
            watch_conns = streams;
            watchers = streams as u64;
        }
        Self {
            name: name.to_owned(),
            workload,
            endpoints,
            pids: matches.get_many::<u32>("pid").unwrap_or_default().copied().collect(),
            clients,
            conns,
            keys: number("keys").unwrap_or(keys).max(1),
            prefix: matches.get_one::<String>("prefix").expect("has a default").clone(),
            value_bytes: number("value-bytes").expect("has a default") as usize,
            incompressible: matches.get_flag("incompressible"),
            pod_like: matches.get_flag("pod-like"),
            objects: matches.get_one("objects").cloned(),
            encrypted: matches.get_flag("encrypted"),
            common_bytes: number("common-bytes").unwrap_or(0) as usize,
            filler_bytes: number("filler-bytes").unwrap_or(0) as usize,
            scattered: matches.get_flag("scattered"),
            keys_only: matches.get_flag("keys-only"),
            time: seconds("seconds"),
            warm_up: seconds("warm-up"),
            requests: number("requests"),
            rate: matches.get_one("rate").copied(),
            poisson: matches.get_flag("poisson"),
            tls: matches.get_one("tls").cloned(),
            serializable: matches.get_flag("serializable"),
            limit: number("limit").expect("has a default") as i64,
            batch: number("batch").expect("has a default").max(1),
            watchers,
            streams,
            watch_conns,
            prev_kv: matches.get_flag("prev-kv"),
            seed: number("seed").expect("has a default"),
            user: matches.get_one::<String>("user").map(|user| {
                let (name, password) = user.split_once(':').unwrap_or((user, ""));
                (name.to_owned(), password.to_owned())
            }),
            json: matches.get_flag("json"),
        }
    }
}

fn command() -> Command {
    let workloads: Vec<String> = WORKLOADS.iter().map(|(name, _, what)| format!("  {name:<16}{what}")).collect();
    let number = |id: &'static str, help: &'static str| {
        Arg::new(id).long(id).value_name("N").value_parser(value_parser!(u64)).help(help)
    };
    let fraction = |id: &'static str, help: &'static str| {
        Arg::new(id).long(id).value_name("X").value_parser(value_parser!(f64)).help(help)
    };
    let flag = |id: &'static str, help: &'static str| Arg::new(id).long(id).action(ArgAction::SetTrue).help(help);
    Command::new("load")
        .about("Puts load on a server of etcd's v3 API, and measures it")
        .after_help(format!("Workloads:\n{}", workloads.join("\n")))
        .arg(
            Arg::new("workload")
                .value_name("WORKLOAD")
                .value_parser(WORKLOADS.map(|(name, _, _)| name))
                .hide_possible_values(true),
        )
        .arg(
            Arg::new("endpoint")
                .long("endpoint")
                .value_name("ADDRESS:PORT")
                .default_value("127.0.0.1:2379")
                .value_parser(value_parser!(SocketAddr))
                .action(ArgAction::Append)
                .help("Server under load; repeat it to spread the connections"),
        )
        .arg(
            Arg::new("pid")
                .long("pid")
                .value_name("PID")
                .value_parser(value_parser!(u32))
                .action(ArgAction::Append)
                .help("Process to measure; may be given several times"),
        )
        .arg(number("clients", "Operations in flight at most"))
        .arg(number("conns", "Connections that they share"))
        .arg(number("keys", "Number of keys"))
        .arg(Arg::new("prefix").long("prefix").value_name("TEXT").default_value("/bench/").help("Start of every key"))
        .arg(number("value-bytes", "Bytes of a value").default_value("256"))
        .arg(flag("incompressible", "Every value is new; else a client repeats his own"))
        .arg(flag("pod-like", "Values have shared and changing parts; overrides --incompressible"))
        .arg(
            Arg::new("objects")
                .long("objects")
                .value_name("RESOURCE")
                .value_parser(objects::RESOURCES)
                .help("Values are variations of objects that an API server wrote"),
        )
        .arg(flag("encrypted", "Objects have the form in which an API server encrypts them"))
        .arg(number("common-bytes", "fill gives all values the same first N bytes"))
        .arg(number("filler-bytes", "fill follows each put with a value of N bytes outside the prefix"))
        .arg(flag("scattered", "fill writes the keys out of order"))
        .arg(flag("keys-only", "Pages, lists and ranges omit the values"))
        .arg(fraction("seconds", "Length of the measured stage").default_value("5"))
        .arg(fraction("warm-up", "Seconds of load before it").default_value("0.5"))
        .arg(number("requests", "End the measured stage after so many operations"))
        .arg(fraction("rate", "Start so many operations a second; latency counts from when each should start"))
        .arg(flag("poisson", "Operations start at random times").requires("rate"))
        .arg(
            Arg::new("tls")
                .long("tls")
                .value_name("DIR")
                .value_parser(tls::config)
                .help("Use mutual TLS with ca.crt, client.crt and client.key from this directory"),
        )
        .arg(flag("serializable", "Reads need not be linearizable"))
        .arg(number("limit", "Keys in a page").default_value("500"))
        .arg(number("batch", "Puts in a transaction of fill").default_value("100"))
        .arg(number("watchers", "Number of watchers"))
        .arg(number("streams", "Watch streams that they share, 10 unless told"))
        .arg(number("watch-conns", "Connections that the streams share, 10 unless told"))
        .arg(flag("prev-kv", "Watchers ask for the previous value"))
        .arg(number("seed", "Start of the random numbers").default_value("1"))
        .arg(Arg::new("user").long("user").value_name("NAME:PASSWORD").help("Log in first, and show the token"))
        .arg(flag("json", "Report as one line of JSON"))
        .arg(flag("bench", "Passed by cargo; means nothing here").hide(true))
}

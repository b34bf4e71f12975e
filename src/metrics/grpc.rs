//! Calls by method and code, as go-grpc-prometheus counts them for etcd.
//!
//! Every method of `proto/` and of gRPC's health service stands at zero for every code from the start: a rate cannot
//! see an error that makes its own series. A method's counters are looked up once, when its service is built.
//!
//! These are more than half of all series, and most never move, so that they are written here and not by way of the registry,
//! which copies, sorts and escapes all labels for every page.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use prometheus::{Histogram, IntCounter};
use prost::Message;
use tonic::Code;

use super::Registrar;

/// gRPC's codes by number, as Go names them.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// A code as Go names it.
pub fn code_name(code: Code) -> &'static str {
    CODES[code as usize]
}

/// gRPC's health service, which is not in `proto/`: (method, answers with a stream).
const HEALTH: [(&str, bool); 3] = [("Check", false), ("List", false), ("Watch", true)];
const HEALTH_SERVICE: &str = "grpc.health.v1.Health";

/// How the label `grpc_type` calls methods to which a client sends one message, by what they answer.
const UNARY: &str = "unary";
const SERVER_STREAM: &str = "server_stream";

/// Counters of all methods.
pub struct Grpc {
    /// By path, `/etcdserverpb.KV/Put`.
    methods: BTreeMap<String, Arc<GrpcMethod>>,
}

/// Counters of one method. Counting is one atomic addition each.
pub struct GrpcMethod {
    /// `/etcdserverpb.KV/Put`.
    pub path: String,
    /// Calls that began.
    pub started: IntCounter,
    /// Messages that came in. Whoever serves a stream counts its own; a unary call's is counted at the end.
    pub received: IntCounter,
    /// Messages that went out, likewise.
    pub sent: IntCounter,
    is_unary: bool,
    /// Whether a client sends as many messages as it likes.
    client_streams: bool,
    handled: [IntCounter; CODES.len()],
    /// As they stand in the text of all of its series.
    labels: String,
    /// How long calls take, with `--metrics=extensive`.
    seconds: Option<Histogram>,
}

impl GrpcMethod {
    /// Counts a call that ended with `code` after `duration`. Where clients send a stream, etcd waits for one more message than comes, and
    /// counts that, too.
    pub fn record_handled(&self, code: Code, duration: Duration) {
        if self.client_streams {
            self.received.inc();
        }
        self.record_end(code, duration);
    }

    /// Counts a call that was refused before anybody served it.
    pub fn record_rejected(&self, code: Code) {
        self.record_end(code, Duration::ZERO);
    }

    fn record_end(&self, code: Code, duration: Duration) {
        // An error is a message as well.
        if self.is_unary {
            self.received.inc();
            self.sent.inc();
        }
        self.handled[code as usize].inc();
        if let Some(seconds) = &self.seconds {
            seconds.observe(duration.as_secs_f64());
        }
    }
}

impl Grpc {
    /// Makes the counters of every method; `timed` also measures how long calls take.
    pub(super) fn new(registrar: &Registrar, timed: bool) -> Self {
        const LABELS: [&str; 3] = ["grpc_method", "grpc_service", "grpc_type"];
        let seconds = timed.then(|| {
            let buckets = prometheus::DEFAULT_BUCKETS.to_vec();
            let help = "Latency of gRPC calls, in seconds.";
            let options = prometheus::HistogramOpts::new("grpc_server_handling_seconds", help).buckets(buckets);
            registrar.register(prometheus::HistogramVec::new(options, &LABELS))
        });
        let counter = || IntCounter::new("calls", "calls").expect("the metric name is valid");
        let counters = |kind: &str, service: &str, method: &str| GrpcMethod {
            path: format!("/{service}/{method}"),
            started: counter(),
            received: counter(),
            sent: counter(),
            is_unary: kind == UNARY,
            client_streams: ![UNARY, SERVER_STREAM].contains(&kind),
            handled: CODES.map(|_| counter()),
            labels: format!(r#"grpc_method="{method}",grpc_service="{service}",grpc_type="{kind}""#),
            seconds: seconds.as_ref().map(|seconds| seconds.with_label_values(&[method, service, kind])),
        };
        let methods = methods()
            .into_iter()
            .map(|(service, method, kind)| {
                (format!("/{service}/{method}"), Arc::new(counters(kind, &service, &method)))
            })
            .collect();
        Self { methods }
    }

    /// Writes all of them in Prometheus' text format.
    pub(super) fn write(&self, out: &mut String) -> std::fmt::Result {
        let family = |out: &mut String, name, help| writeln!(out, "# HELP {name} {help}\n# TYPE {name} counter");
        family(out, "grpc_server_handled_total", "gRPC calls completed, by status code.")?;
        for method in self.methods.values() {
            for (code, handled) in CODES.iter().zip(&method.handled) {
                let (labels, handled) = (&method.labels, handled.get());
                writeln!(out, "grpc_server_handled_total{{grpc_code=\"{code}\",{labels}}} {handled}")?;
            }
        }
        let mut write_family = |name, help, counter: fn(&GrpcMethod) -> &IntCounter| {
            family(out, name, help)?;
            let mut methods = self.methods.values();
            methods.try_for_each(|method| writeln!(out, "{name}{{{}}} {}", method.labels, counter(method).get()))
        };
        write_family("grpc_server_msg_received_total", "gRPC messages received.", |method| &method.received)?;
        write_family("grpc_server_msg_sent_total", "gRPC messages sent.", |method| &method.sent)?;
        write_family("grpc_server_started_total", "gRPC calls started.", |method| &method.started)
    }

    /// The counters of the method at `path`, such as `/etcdserverpb.KV/Put`; `None` for a method that is not served.
    pub fn method(&self, path: &str) -> Option<&Arc<GrpcMethod>> {
        self.methods.get(path)
    }
}

/// All methods as (service, method, type).
fn methods() -> Vec<(String, String, &'static str)> {
    let files =
        prost_types::FileDescriptorSet::decode(crate::proto::DESCRIPTORS).expect("the embedded descriptors are valid");
    let mut methods = Vec::new();
    for file in &files.file {
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name());
            methods.extend(service.method.iter().map(|method| {
                (
                    name.clone(),
                    method.name().to_owned(),
                    grpc_type(method.client_streaming(), method.server_streaming()),
                )
            }));
        }
    }
    let health =
        HEALTH.map(|(method, stream)| (HEALTH_SERVICE.to_owned(), method.to_owned(), grpc_type(false, stream)));
    methods.extend(health);
    methods
}

fn grpc_type(client_streams: bool, server_streams: bool) -> &'static str {
    match (client_streams, server_streams) {
        (false, false) => UNARY,
        (true, false) => "client_stream",
        (false, true) => SERVER_STREAM,
        (true, true) => "bidi_stream",
    }
}

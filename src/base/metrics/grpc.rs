//! Per-method gRPC metrics, compatible with those that etcd gets from go-grpc-prometheus.
//!
//! Every method in `proto/` and in the health service is exported at zero for every code from the
//! start, because `rate()` misses an increment that creates its series. Each method's counters are
//! created once, so counting needs no label lookup.
//!
//! These are more than half of all series, and most never change. They are formatted here because
//! the registry would copy, sort and escape all their labels on every scrape.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use prometheus::{Histogram, IntCounter};
use prost::Message;
use tonic::Code;

use super::Registrar;

/// grpc-go's names for the status codes, indexed by number.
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

/// Returns grpc-go's name for `code`.
pub fn code_name(code: Code) -> &'static str {
    CODES[code as usize]
}

/// Methods of the health service, which is not in `proto/`, as (name, is server streaming).
const HEALTH: [(&str, bool); 3] = [("Check", false), ("List", false), ("Watch", true)];
const HEALTH_SERVICE: &str = "grpc.health.v1.Health";

/// Values of the `grpc_type` label for methods that take a single request.
const UNARY: &str = "unary";
const SERVER_STREAM: &str = "server_stream";

/// Counters of all methods.
pub struct Grpc {
    /// Keyed by method path.
    methods: BTreeMap<String, Arc<GrpcMethod>>,
}

/// Counters of one method. Each update is one atomic addition.
pub struct GrpcMethod {
    /// The method path, such as `/etcdserverpb.KV/Put`.
    pub path: String,
    /// Calls started.
    pub started: IntCounter,
    /// Messages received. Streams count them as they arrive; a unary call's is counted when it
    /// ends.
    pub received: IntCounter,
    /// Messages sent, counted like `received`.
    pub sent: IntCounter,
    is_unary: bool,
    /// True for client-streaming and bidirectional methods.
    client_streams: bool,
    handled: [IntCounter; CODES.len()],
    /// The preformatted labels shared by all of the method's series.
    labels: String,
    /// Call latency, if `--metrics=extensive` is set.
    seconds: Option<Histogram>,
}

impl GrpcMethod {
    /// Records a finished call. For a client stream, etcd also counts the final receive that yields
    /// no message.
    pub fn record_handled(&self, code: Code, duration: Duration) {
        if self.client_streams {
            self.received.inc();
        }
        self.record_end(code, duration);
    }

    /// Records a call that was rejected before it reached its service.
    pub fn record_rejected(&self, code: Code) {
        self.record_end(code, Duration::ZERO);
    }

    fn record_end(&self, code: Code, duration: Duration) {
        // An error counts as a message too.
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
    /// Creates the counters for every method. `timed` adds latency histograms.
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

    /// Writes all counters in the Prometheus text format.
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

    /// Returns the counters for a method path, or `None` if the method is not served.
    pub fn method(&self, path: &str) -> Option<&Arc<GrpcMethod>> {
        self.methods.get(path)
    }
}

/// Lists all methods as (service, method, `grpc_type`).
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

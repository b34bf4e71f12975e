//! Distributed tracing (`--enable-distributed-tracing`): exports spans to an OpenTelemetry
//! collector over OTLP.
//!
//! As in etcd, each call is a span. The client's `traceparent` header decides whether it is
//! sampled; without one, the configured sampling rate does. `services` begins and ends spans, and
//! [`Exporter`] sends them in batches.

use std::time::Duration;

use http::HeaderMap;
use kelson_base::clock::Clock;
use kelson_base::config::{DistributedTracing, ETCD_VERSION};
use kelson_base::host_lookup;
use kelson_base::proto::traces as pb;
use pb::any_value::Value;
use pb::trace_service_client::TraceServiceClient;
use tokio::sync::mpsc;
use tonic::Code;
use tonic::transport::Endpoint;

/// W3C Trace Context header, with the trace ID, the parent span and the sampling decision.
const TRACEPARENT: &str = "traceparent";
/// Capacity of the export queue. Further spans are dropped.
const QUEUED_SPANS_MAX: usize = 2048;
/// Maximum batch size, as in the OpenTelemetry SDK.
const BATCH_SPANS_MAX: usize = 512;
/// Maximum time from a batch's first span to its export.
const BATCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for one export RPC.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const SAMPLING_SCALE: u64 = 1_000_000;
/// OTLP's span kind for an incoming call.
const SPAN_KIND_SERVER: i32 = 2;
const STATUS_CODE_ERROR: i32 = 2;

/// Begins and ends spans.
pub(crate) struct Tracer {
    clock: Clock,
    samples_per_million: u64,
    queue: mpsc::Sender<pb::Span>,
}

/// Identifies the span of a sampled call in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SpanContext {
    trace_id: [u8; 16],
    span_id: [u8; 8],
    parent: Option<[u8; 8]>,
}

/// Sends spans to the collector.
pub(crate) struct Exporter {
    queue: mpsc::Receiver<pb::Span>,
    config: DistributedTracing,
}

impl Tracer {
    /// Creates a tracer and its exporter, which the caller must run.
    pub(crate) fn new(config: &DistributedTracing, clock: Clock) -> (Self, Exporter) {
        let (sender, queue) = mpsc::channel(QUEUED_SPANS_MAX);
        let samples_per_million = u64::from(config.samples_per_million);
        (Self { clock, samples_per_million, queue: sender }, Exporter { queue, config: config.clone() })
    }

    /// Begins a span for a call, or returns `None` if the call is not sampled.
    pub(crate) fn begin(&self, headers: &HeaderMap) -> Option<SpanContext> {
        let parent = headers.get(TRACEPARENT).and_then(|value| parse_traceparent(value.to_str().ok()?));
        let (trace_id, parent) = match parent {
            Some((_, _, false)) => return None,
            Some((trace, parent, true)) => (trace, Some(parent)),
            None if self.samples_per_million == 0 => return None,
            None => (random(), None),
        };
        // As in OpenTelemetry's ratio sampler, the decision depends only on the trace ID, so all
        // members agree.
        let [.., a, b, c, d, e, f, g, h] = trace_id;
        let draw = u64::from_be_bytes([a, b, c, d, e, f, g, h]) >> 1;
        let is_sampled = parent.is_some()
            || u128::from(draw) * u128::from(SAMPLING_SCALE) < u128::from(self.samples_per_million) << 63;
        is_sampled.then(|| SpanContext { trace_id, span_id: random(), parent })
    }

    /// Ends a span and queues it for export. Drops it if the queue is full.
    pub(crate) fn end(&self, context: SpanContext, path: &str, code: Code, elapsed: Duration) {
        let end = u64::try_from(self.clock.unix_time().as_nanos()).unwrap_or(u64::MAX);
        let name = path.trim_start_matches('/');
        let (service, method) = name.rsplit_once('/').unwrap_or((name, ""));
        let is_server_error = matches!(
            code,
            Code::Unknown
                | Code::DeadlineExceeded
                | Code::Unimplemented
                | Code::Internal
                | Code::Unavailable
                | Code::DataLoss
        );
        let span = pb::Span {
            trace_id: context.trace_id.to_vec().into(),
            span_id: context.span_id.to_vec().into(),
            parent_span_id: context.parent.map(|parent| parent.to_vec().into()).unwrap_or_default(),
            name: name.to_owned(),
            kind: SPAN_KIND_SERVER,
            start_time_unix_nano: end.saturating_sub(u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX)),
            end_time_unix_nano: end,
            attributes: vec![
                string_attribute("rpc.system", "grpc"),
                string_attribute("rpc.service", service),
                string_attribute("rpc.method", method),
                attribute("rpc.grpc.status_code", Value::IntValue(i64::from(code as i32))),
            ],
            status: Some(pb::Status { code: if is_server_error { STATUS_CODE_ERROR } else { 0 } }),
        };
        if self.queue.try_send(span).is_err() {
            tracing::warn!("trace export queue is full; dropping spans");
        }
    }
}

impl Exporter {
    async fn next_batch(&mut self) -> Vec<pb::Span> {
        let Some(first) = self.queue.recv().await else { std::future::pending().await };
        let mut spans = vec![first];
        let mut timeout = std::pin::pin!(tokio::time::sleep(BATCH_TIMEOUT));
        while spans.len() < BATCH_SPANS_MAX {
            tokio::select! {
                biased;
                Some(span) = self.queue.recv() => spans.push(span),
                () = &mut timeout => break,
            }
        }
        spans
    }

    /// Exports finished spans until the task is dropped.
    pub(crate) async fn run(mut self) -> ! {
        let DistributedTracing { address, service_name, instance_id, .. } = &self.config.clone();
        tracing::debug!(
            address,
            "service-name" = service_name,
            "service-instance-id" = instance_id,
            "distributed tracing enabled"
        );
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .expect("the address was validated with the configuration");
        let connector = tower::service_fn(|uri: http::Uri| async move {
            let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
            let stream = host_lookup::connect(host, uri.port_u16().unwrap_or(80)).await?;
            stream.set_nodelay(true).map(|()| hyper_util::rt::TokioIo::new(stream))
        });
        let channel =
            endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(EXPORT_TIMEOUT).connect_with_connector_lazy(connector);
        let mut collector = TraceServiceClient::new(channel);
        let mut attributes = vec![string_attribute("service.name", service_name)];
        if !instance_id.is_empty() {
            attributes.push(string_attribute("service.instance.id", instance_id));
        }
        loop {
            let spans = self.next_batch().await;
            let scope = pb::Scope { name: "kelson".into(), version: ETCD_VERSION.into() };
            let resource_spans = vec![pb::ResourceSpans {
                resource: Some(pb::Resource { attributes: attributes.clone() }),
                scope_spans: vec![pb::ScopeSpans { scope: Some(scope), spans }],
            }];
            if let Err(error) = collector.export(pb::ExportTraceServiceRequest { resource_spans }).await {
                tracing::warn!(%error, address, "failed to export spans to the collector");
            }
        }
    }
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the OS random number generator is available");
    bytes
}

fn string_attribute(key: &str, value: &str) -> pb::Attribute {
    attribute(key, Value::StringValue(value.to_owned()))
}

fn attribute(key: &str, value: Value) -> pb::Attribute {
    pb::Attribute { key: key.to_owned(), value: Some(pb::AnyValue { value: Some(value) }) }
}

/// Parses `00-<trace ID>-<span ID>-<flags>` into the two IDs and the sampled flag. Returns `None`
/// if it is malformed.
fn parse_traceparent(text: &str) -> Option<([u8; 16], [u8; 8], bool)> {
    let mut parts = text.split('-');
    let (version, trace, span, flags) = (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
    let [version] = parse_hex(version)?;
    let (trace, span, [flags]) = (parse_hex(trace)?, parse_hex(span)?, parse_hex::<1>(flags)?);
    let is_valid_version = version != 0xff && (version != 0 || parts.next().is_none());
    (is_valid_version && trace != [0; 16] && span != [0; 8]).then_some((trace, span, flags & 1 == 1))
}

fn parse_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    if text.len() != 2 * N || !text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }
    for (byte, digits) in bytes.iter_mut().zip(text.as_bytes().chunks(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn tracer(samples_per_million: u32) -> (Tracer, Exporter) {
        Tracer::new(&DistributedTracing { samples_per_million, ..Default::default() }, Clock::system())
    }

    fn headers(parent: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(http::HeaderName::from_static(TRACEPARENT), http::HeaderValue::from_static(parent))])
    }

    #[test]
    fn traceparent_overrides_the_sampling_rate() {
        let ((never, _none), (always, _all)) = (tracer(0), tracer(1_000_000));
        let context = never.begin(&headers(SAMPLED)).unwrap();
        assert_eq!((context.trace_id[0], context.parent.unwrap()[0]), (0x0a, 0xb7));
        assert_eq!(always.begin(&headers("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00")), None);
        assert_eq!(never.begin(&HeaderMap::new()), None);
        assert!(always.begin(&HeaderMap::new()).is_some_and(|context| context.parent.is_none()));
        let (half, _half) = tracer(500_000);
        let sampled = (0..1000).filter(|_| half.begin(&HeaderMap::new()).is_some()).count();
        assert!((300..700).contains(&sampled), "{sampled} of 1000");
    }

    #[test]
    fn malformed_traceparent_is_ignored() {
        for text in [
            "",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
            "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-x",
        ] {
            assert_eq!(parse_traceparent(text), None, "{text}");
        }
        assert!(parse_traceparent(&SAMPLED.replacen("00", "01", 1)).is_some(), "future versions are accepted");
    }

    #[tokio::test]
    async fn full_batch_is_exported_immediately_with_precise_times() {
        let (tracer, mut exporter) = tracer(0);
        let context = tracer.begin(&headers(SAMPLED)).unwrap();
        for _ in 0..=BATCH_SPANS_MAX {
            tracer.end(context, "/etcdserverpb.KV/Put", Code::Ok, Duration::ZERO);
        }
        let batch = futures_util::FutureExt::now_or_never(tokio::task::unconstrained(exporter.next_batch())).unwrap();
        assert_eq!(batch.len(), BATCH_SPANS_MAX);
        assert!(batch.iter().any(|span| span.end_time_unix_nano % 1_000_000 != 0));
        assert_eq!(exporter.next_batch().await.len(), 1);
    }

    #[test]
    fn spans_are_dropped_when_the_queue_is_full() {
        let (tracer, exporter) = tracer(0);
        let context = tracer.begin(&headers(SAMPLED)).unwrap();
        for _ in 0..=QUEUED_SPANS_MAX {
            tracer.end(context, "/etcdserverpb.KV/Put", Code::Ok, Duration::ZERO);
        }
        assert_eq!(exporter.queue.len(), QUEUED_SPANS_MAX);
    }
}

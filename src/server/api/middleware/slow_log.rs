//! Slow request log. `services` reports finished unary calls here, except `Lock` and `Campaign`,
//! which wait by design.
//!
//! A slow call is logged with etcd's message and fields, at most once per second. At debug level,
//! fast calls are logged too. Calls also feed the status page's list of the slowest, which has no
//! threshold.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kelson_base::clock::Clock;
use kelson_base::logging::field_list;
use kelson_base::proto::redact::to_text;
use serde_json::json;
use time::OffsetDateTime;
use tonic::Code;
use tracing::Level;

use super::slowest::{SlowCall, SlowestCalls};
use super::traces::Tracer;
use crate::api::router::format_remote_addr;

/// Times calls and reports the slow ones.
pub(crate) struct SlowLog {
    /// The member's clock.
    pub clock: Clock,
    /// `--warning-unary-request-duration`.
    threshold: Duration,
    /// Second of the last warning. Slow calls come in bursts, and logging each would add to the
    /// load.
    last_logged_second: AtomicU64,
    /// Slow calls not logged since the last warning.
    suppressed: AtomicU64,
    /// Set if distributed tracing is enabled.
    pub traces: Option<Tracer>,
    /// Set if the status page is enabled.
    pub slowest: Option<SlowestCalls>,
}

/// Request and response details of a KV call.
#[derive(Clone, Debug)]
pub struct RequestStats {
    /// The encoded request.
    pub request: Bytes,
    /// Number of operations, as etcd counts them.
    pub(crate) request_count: i64,
    /// Number of keys matched or deleted.
    pub(crate) response_count: i64,
    /// Encoded size of the response.
    pub(crate) response_bytes: usize,
}

/// The outcome of a call.
pub(crate) struct FinishedCall<'a> {
    /// The gRPC method path.
    pub method: &'a str,
    /// The client's address.
    pub(crate) remote_addr: Option<SocketAddr>,
    /// The final status code.
    pub code: Code,
    /// Duration of the call.
    pub elapsed: Duration,
    /// Set only for reads and writes, as in etcd.
    pub stats: Option<&'a RequestStats>,
}

impl FinishedCall<'_> {
    /// Formats the request with its values redacted.
    fn request_summary(&self) -> String {
        let name = self.method.trim_start_matches('/').replace("KV/", "");
        self.stats.map(|stats| to_text(&format!("{name}Request"), &stats.request)).unwrap_or_default()
    }
}

impl SlowLog {
    /// Creates a log for calls slower than `threshold`.
    pub(crate) fn new(clock: Clock, threshold: Duration) -> Self {
        Self {
            clock,
            threshold,
            last_logged_second: AtomicU64::new(u64::MAX),
            suppressed: AtomicU64::new(0),
            traces: None,
            slowest: None,
        }
    }

    /// Returns true if a call of this duration qualifies for a log line.
    pub(crate) fn should_log(&self, elapsed: Duration) -> bool {
        elapsed > self.threshold || tracing::enabled!(Level::DEBUG)
    }

    /// Returns true if [`Self::record`] would use the [`RequestStats`] of a call of this duration.
    pub(crate) fn needs_stats(&self, elapsed: Duration, now: Duration) -> bool {
        self.should_log(elapsed) || self.slowest.as_ref().is_some_and(|slowest| slowest.qualifies(elapsed, now))
    }

    /// Records a call that has just finished in the list of slowest calls and in the log, if it
    /// qualifies.
    pub(crate) fn record(&self, call: &FinishedCall<'_>, now: Duration) {
        if let Some(slowest) = self.slowest.as_ref().filter(|slowest| slowest.qualifies(call.elapsed, now)) {
            let slow = SlowCall {
                elapsed: call.elapsed,
                ended_unix_millis: self.clock.unix_millis(),
                method: call.method.to_owned(),
                remote_addr: call.remote_addr,
                code: call.code,
                request_summary: call.request_summary(),
                response_bytes: call.stats.map_or(0, |stats| stats.response_bytes),
            };
            slowest.add(slow, now);
        }
        if !self.should_log(call.elapsed) {
            return;
        }
        if call.elapsed <= self.threshold {
            tracing::debug!(fields = self.fields(call, 0), "request stats");
        } else if let Some(suppressed) = self.throttle(now) {
            tracing::warn!(fields = self.fields(call, suppressed), "request stats");
        }
    }

    fn fields(&self, call: &FinishedCall<'_>, suppressed: u64) -> String {
        let started = i128::from(self.clock.unix_millis()) * 1_000_000 - call.elapsed.as_nanos().cast_signed();
        let numbers = call.stats.map_or([-1; 4], |stats| {
            [stats.request_count, stats.request.len() as i64, stats.response_count, stats.response_bytes as i64]
        });
        field_list(&[
            ("start time", json!(format_timestamp(started))),
            ("time spent", json!(format!("{:?}", call.elapsed))),
            ("remote", json!(format_remote_addr(call.remote_addr))),
            ("response type", json!(call.method)),
            ("request count", json!(numbers[0])),
            ("request size", json!(numbers[1])),
            ("response count", json!(numbers[2])),
            ("response size", json!(numbers[3])),
            ("request content", json!(call.request_summary())),
            ("code", json!(format!("{:?}", call.code))),
            ("others", json!(suppressed)),
        ])
    }

    /// Allows one warning per second. Returns the number of calls suppressed since the last
    /// warning, or `None` to suppress this one.
    fn throttle(&self, now: Duration) -> Option<u64> {
        if self.last_logged_second.swap(now.as_secs(), Ordering::Relaxed) == now.as_secs() {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(self.suppressed.swap(0, Ordering::Relaxed))
    }
}

/// Formats Unix nanoseconds as in the log: RFC 3339 in UTC, with microseconds.
pub(crate) fn format_timestamp(unix_nanos: i128) -> String {
    let Ok(time) = OffsetDateTime::from_unix_timestamp_nanos(unix_nanos) else { return String::new() };
    let (date, clock) = (time.date(), time.time());
    format!(
        "{:04}-{:02}-{:02}T{:02}:{:02}:{:02}.{:06}Z",
        date.year(),
        u8::from(date.month()),
        date.day(),
        clock.hour(),
        clock.minute(),
        clock.second(),
        clock.microsecond()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_base::proto::etcdserverpb as pb;
    use prost::Message;

    #[test]
    fn warnings_are_throttled_and_count_suppressed_calls() {
        let slow_log = SlowLog::new(Clock::system(), Duration::ZERO);
        let at = |millis| slow_log.throttle(Duration::from_millis(millis));
        assert_eq!([0, 1, 999, 1000, 1001, 5000].map(at), [Some(0), None, None, Some(2), None, Some(1)]);
    }

    #[test]
    fn log_line_has_etcd_fields_and_omits_the_value() {
        let put = pb::PutRequest { key: "k".into(), value: "secret".into(), ..Default::default() };
        let stats = RequestStats {
            request: put.encode_to_vec().into(),
            request_count: 1,
            response_count: 0,
            response_bytes: 27,
        };
        let call = FinishedCall {
            method: "/etcdserverpb.KV/Put",
            remote_addr: Some("127.0.0.1:9".parse().unwrap()),
            code: Code::Ok,
            elapsed: Duration::from_millis(400),
            stats: Some(&stats),
        };
        let text = SlowLog::new(Clock::system(), Duration::ZERO).fields(&call, 2);
        let (start, rest) = text.split_once("],").unwrap();
        assert!(start.starts_with("[[\"start time\",\"20"), "{start}");
        assert_eq!(
            rest,
            r#"["time spent","400ms"],["remote","127.0.0.1:9"],["response type","/etcdserverpb.KV/Put"],["request count",1],["request size",11],["response count",0],["response size",27],["request content","key:\"k\" value_size:6"],["code","Ok"],["others",2]]"#
        );
        assert_eq!(format_timestamp(1_700_000_000_123_456_789), "2023-11-14T22:13:20.123456Z");
    }
}

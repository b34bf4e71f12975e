//! Which unary calls took long: a line in the log for each, with etcd's text and keys, but not for all of a burst; at the
//! level debug one for every call. The status page has the slowest, however quick. Called by `services` at the end of every call.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use time::OffsetDateTime;
use tonic::Code;
use tracing::Level;

use super::slowest::{SlowCall, SlowestCalls};
use super::traces::Tracer;
use crate::base::clock::Clock;
use crate::logging::field_list;
use crate::net::listener::format_remote_addr;
use crate::proto::redact::to_text;

/// The clock that calls are measured by, and what is said of slow ones.
pub struct SlowLog {
    /// Of the member.
    pub clock: Clock,
    /// `--warning-unary-request-duration`.
    threshold: Duration,
    /// The second of the last line: whatever makes one call slow makes many so, and lines for all of them would make
    /// it worse.
    last_logged_second: AtomicU64,
    /// Slow calls without a line since then.
    suppressed: AtomicU64,
    /// Where calls are traced.
    pub traces: Option<Tracer>,
    /// Kept where the status page is on.
    pub slowest: Option<SlowestCalls>,
}

/// What a call was about.
#[derive(Clone, Debug)]
pub struct RequestStats {
    /// The encoded request.
    pub request: Bytes,
    /// Its operations, as etcd counts them.
    pub request_count: i64,
    /// The keys that the answer is about.
    pub response_count: i64,
    /// Bytes of the answer.
    pub response_bytes: usize,
}

/// A call that has ended.
pub struct FinishedCall<'a> {
    /// Its method's path.
    pub method: &'a str,
    /// Who called.
    pub remote_addr: Option<SocketAddr>,
    /// How it ended.
    pub code: Code,
    /// How long it took.
    pub elapsed: Duration,
    /// What it was about; etcd says that of reads and writes only.
    pub stats: Option<&'a RequestStats>,
}

impl FinishedCall<'_> {
    /// Its request, without values.
    fn request_summary(&self) -> String {
        let name = self.method.trim_start_matches('/').replace("KV/", "");
        self.stats.map(|stats| to_text(&format!("{name}Request"), &stats.request)).unwrap_or_default()
    }
}

impl SlowLog {
    /// Tells of calls that take longer than `expected`.
    pub fn new(clock: Clock, threshold: Duration) -> Self {
        Self {
            clock,
            threshold,
            last_logged_second: AtomicU64::new(u64::MAX),
            suppressed: AtomicU64::new(0),
            traces: None,
            slowest: None,
        }
    }

    /// Whether a call that has taken so long is told.
    pub fn should_log(&self, elapsed: Duration) -> bool {
        elapsed > self.threshold || tracing::enabled!(Level::DEBUG)
    }

    /// Whether anybody will ask what a call was about that has taken so long.
    pub fn needs_stats(&self, elapsed: Duration, now: Duration) -> bool {
        self.should_log(elapsed) || self.slowest.as_ref().is_some_and(|slowest| slowest.qualifies(elapsed, now))
    }

    /// Keeps a call that ended now if it is one of the slowest, and logs it if it took long, but then once a second at most.
    pub fn record(&self, call: &FinishedCall<'_>, now: Duration) {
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

    /// How many calls a line speaks for besides its own; `None` when none is due.
    fn throttle(&self, now: Duration) -> Option<u64> {
        if self.last_logged_second.swap(now.as_secs(), Ordering::Relaxed) == now.as_secs() {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(self.suppressed.swap(0, Ordering::Relaxed))
    }
}

/// Nanoseconds since 1970 as the log's lines have their time.
pub fn format_timestamp(unix_nanos: i128) -> String {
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
    use crate::proto::etcdserverpb as pb;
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

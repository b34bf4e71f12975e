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

use super::slowest::{Slow, Slowest};
use super::traces::Traces;
use crate::base::clock::Clock;
use crate::logging::list;
use crate::net::listener::remote;
use crate::proto::redact::loggable;

/// The clock that calls are measured by, and what is said of slow ones.
pub struct Stopwatch {
    /// Of the member.
    pub clock: Clock,
    /// `--warning-unary-request-duration`.
    expected: Duration,
    /// The second of the last line: whatever makes one call slow makes many so, and lines for all of them would make
    /// it worse.
    told: AtomicU64,
    /// Slow calls without a line since then.
    untold: AtomicU64,
    /// Where calls are traced.
    pub traces: Option<Traces>,
    /// Kept where the status page is on.
    pub slowest: Option<Slowest>,
}

/// What a call was about.
#[derive(Clone, Debug)]
pub struct Stats {
    /// The encoded request.
    pub request: Bytes,
    /// Its operations, as etcd counts them.
    pub requests: i64,
    /// The keys that the answer is about.
    pub answers: i64,
    /// Bytes of the answer.
    pub answer_bytes: usize,
}

/// A call that has ended.
pub struct Ended<'a> {
    /// Its method's path.
    pub method: &'a str,
    /// Who called.
    pub from: Option<SocketAddr>,
    /// How it ended.
    pub code: Code,
    /// How long it took.
    pub took: Duration,
    /// What it was about; etcd says that of reads and writes only.
    pub stats: Option<&'a Stats>,
}

impl Ended<'_> {
    /// Its request, without values.
    fn about(&self) -> String {
        let name = self.method.trim_start_matches('/').replace("KV/", "");
        self.stats.map(|stats| loggable(&format!("{name}Request"), &stats.request)).unwrap_or_default()
    }
}

impl Stopwatch {
    /// Tells of calls that take longer than `expected`.
    pub fn new(clock: Clock, expected: Duration) -> Self {
        Self { clock, expected, told: AtomicU64::new(u64::MAX), untold: AtomicU64::new(0), traces: None, slowest: None }
    }

    /// Whether a call that has taken so long is told.
    pub fn is_told(&self, took: Duration) -> bool {
        took > self.expected || tracing::enabled!(Level::DEBUG)
    }

    /// Whether anybody will ask what a call was about that has taken so long.
    pub fn is_noted(&self, took: Duration, now: Duration) -> bool {
        self.is_told(took) || self.slowest.as_ref().is_some_and(|slowest| slowest.has_place(took, now))
    }

    /// Keeps a call that ended now if it is one of the slowest, and logs it if it took long, but then once a second at most.
    pub fn note(&self, call: &Ended<'_>, now: Duration) {
        if let Some(slowest) = self.slowest.as_ref().filter(|slowest| slowest.has_place(call.took, now)) {
            let slow = Slow {
                took: call.took,
                ended_unix_millis: self.clock.unix_millis(),
                method: call.method.to_owned(),
                from: call.from,
                code: call.code,
                about: call.about(),
                answer_bytes: call.stats.map_or(0, |stats| stats.answer_bytes),
            };
            slowest.add(slow, now);
        }
        if !self.is_told(call.took) {
            return;
        }
        if call.took <= self.expected {
            tracing::debug!(fields = self.fields(call, 0), "request stats");
        } else if let Some(others) = self.others(now) {
            tracing::warn!(fields = self.fields(call, others), "request stats");
        }
    }

    fn fields(&self, call: &Ended<'_>, others: u64) -> String {
        let started = i128::from(self.clock.unix_millis()) * 1_000_000 - call.took.as_nanos().cast_signed();
        let numbers = call.stats.map_or([-1; 4], |stats| {
            [stats.requests, stats.request.len() as i64, stats.answers, stats.answer_bytes as i64]
        });
        list(&[
            ("start time", json!(timestamp(started))),
            ("time spent", json!(format!("{:?}", call.took))),
            ("remote", json!(remote(call.from))),
            ("response type", json!(call.method)),
            ("request count", json!(numbers[0])),
            ("request size", json!(numbers[1])),
            ("response count", json!(numbers[2])),
            ("response size", json!(numbers[3])),
            ("request content", json!(call.about())),
            ("code", json!(format!("{:?}", call.code))),
            ("others", json!(others)),
        ])
    }

    /// How many calls a line speaks for besides its own; `None` when none is due.
    fn others(&self, now: Duration) -> Option<u64> {
        if self.told.swap(now.as_secs(), Ordering::Relaxed) == now.as_secs() {
            self.untold.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(self.untold.swap(0, Ordering::Relaxed))
    }
}

/// Nanoseconds since 1970 as the log's lines have their time.
pub fn timestamp(unix_nanos: i128) -> String {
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
    fn a_burst_of_slow_calls_gets_a_line_a_second_and_the_next_line_counts_it() {
        let stopwatch = Stopwatch::new(Clock::system(), Duration::ZERO);
        let at = |millis| stopwatch.others(Duration::from_millis(millis));
        assert_eq!([0, 1, 999, 1000, 1001, 5000].map(at), [Some(0), None, None, Some(2), None, Some(1)]);
    }

    #[test]
    fn a_call_is_told_with_etcds_keys_and_without_its_value() {
        let put = pb::PutRequest { key: "k".into(), value: "secret".into(), ..Default::default() };
        let stats = Stats { request: put.encode_to_vec().into(), requests: 1, answers: 0, answer_bytes: 27 };
        let call = Ended {
            method: "/etcdserverpb.KV/Put",
            from: Some("127.0.0.1:9".parse().unwrap()),
            code: Code::Ok,
            took: Duration::from_millis(400),
            stats: Some(&stats),
        };
        let text = Stopwatch::new(Clock::system(), Duration::ZERO).fields(&call, 2);
        let (start, rest) = text.split_once("],").unwrap();
        assert!(start.starts_with("[[\"start time\",\"20"), "{start}");
        assert_eq!(
            rest,
            r#"["time spent","400ms"],["remote","127.0.0.1:9"],["response type","/etcdserverpb.KV/Put"],["request count",1],["request size",11],["response count",0],["response size",27],["request content","key:\"k\" value_size:6"],["code","Ok"],["others",2]]"#
        );
        assert_eq!(timestamp(1_700_000_000_123_456_789), "2023-11-14T22:13:20.123456Z");
    }
}

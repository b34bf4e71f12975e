//! The audit log's writer thread: decodes captured requests, hashes their values, applies the
//! filter and writes JSON lines.

use std::borrow::Cow;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Receiver;
use std::time::Duration;

use kelson_base::charge::{Account, Charge};
use kelson_base::clock::Clock;
use kelson_base::config::AuditFilter;
use kelson_base::log_backlog::Unwritten;
use kelson_base::memory_budget;
use kelson_base::metrics::code_name;
use kelson_base::proto::redact::{RedactedRequest, key_to_json};
use serde_json::{Value, json};
use tonic::Code;

use crate::api::middleware::gzip;
use crate::api::middleware::response_body::PREFIX_BYTES;
use crate::api::middleware::slow_log::format_timestamp;
use crate::api::router::format_remote_addr;

/// Queued entries are combined into writes of about this size.
const WRITE_BATCH_BYTES: usize = 64 << 10;

/// Bytes captured per message even when over budget, so that its keys can be logged.
const CAPTURE_BYTES_MIN: usize = 2048;

/// Counters that bound the audit log's memory use.
#[derive(Default)]
pub(crate) struct Backlog {
    /// Bytes captured from calls in flight and from queued entries.
    captured: Account,
    /// Dropped entries that have not been reported in the log yet.
    pub dropped: AtomicU64,
}

/// A finished call, or one request on a stream.
pub(crate) struct AuditEntry {
    /// Arrival time of the request.
    pub(crate) started_unix_nanos: i128,
    /// Time from request to response.
    pub elapsed: Duration,
    /// The authenticated user, if any.
    pub user: Option<Arc<str>>,
    /// The client's address.
    pub(crate) remote_addr: Option<SocketAddr>,
    /// The gRPC method path.
    pub method: Arc<str>,
    /// The request, if it was received.
    pub request: Option<CapturedMessage>,
    /// Revision in the response header, or 0.
    pub revision: i64,
    /// Name of the gRPC status code.
    pub result: Cow<'static, str>,
    /// Error message sent to the client.
    pub error: String,
}

/// A possibly truncated copy of a gRPC message and its prefix. Counted in the [`Backlog`] until
/// dropped.
pub(crate) struct CapturedMessage {
    bytes: Vec<u8>,
    /// Once set, nothing more is appended, so that the copy has no gaps.
    is_truncated: bool,
    charge: Charge,
}

impl CapturedMessage {
    /// Creates an empty capture.
    pub(crate) fn new(backlog: &Backlog) -> Self {
        Self { bytes: Vec::new(), is_truncated: false, charge: backlog.captured.charge(0) }
    }

    /// Appends `part`, up to a total of `bytes_max`. While the audit log is over its memory budget,
    /// the limit is at most `CAPTURE_BYTES_MIN`.
    pub(crate) fn push(&mut self, part: &[u8], bytes_max: usize) {
        let is_over_budget = self.charge.account().bytes() > memory_budget::AUDIT.bytes();
        let bytes_max = if is_over_budget { bytes_max.min(CAPTURE_BYTES_MIN) } else { bytes_max };
        let capacity = if self.is_truncated { 0 } else { bytes_max.saturating_sub(self.bytes.len()) };
        let kept = &part[..part.len().min(capacity)];
        self.is_truncated |= kept.len() < part.len();
        self.bytes.extend_from_slice(kept);
        self.charge.resize(self.bytes.len());
    }

    /// Returns the captured bytes.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// State of the writer thread.
pub(crate) struct Writer {
    /// The log file, pipe or standard output.
    pub out: Box<dyn Write + Send>,
    /// Selects the entries to log.
    pub filter: Arc<AuditFilter>,
    /// Holds the count of dropped entries.
    pub(crate) backlog: Arc<Backlog>,
    /// Timestamps the notices of dropped entries.
    pub clock: Clock,
    /// One in this many successful calls is logged.
    pub(crate) sample_interval: u64,
    /// Successful calls that have matched the filter.
    pub(crate) successes: u64,
    /// True if the last write failed, as on a full disk, and may have left an unterminated line.
    pub(crate) has_partial_line: bool,
    /// Limit on the decompressed size of a request.
    pub message_bytes_max: usize,
}

impl Writer {
    /// Writes entries until all senders are dropped.
    pub(crate) fn run(&mut self, entries: &Receiver<(AuditEntry, Unwritten)>) {
        // The first entry's guard makes an exit wait for the whole batch.
        while let Ok((entry, _unwritten)) = entries.recv() {
            let (mut text, mut count) = (String::new(), 0);
            let mut next = Some(entry);
            while let Some(entry) = next {
                if let Some(json_line) = self.render(&entry) {
                    text += &json_line;
                    count += 1;
                }
                next =
                    if text.len() < WRITE_BATCH_BYTES { entries.try_recv().ok().map(|(entry, _)| entry) } else { None };
            }
            self.write(&text, count);
        }
        self.write("", 0);
    }

    /// Writes the `count` lines in `text`, preceded by a notice if entries were dropped.
    fn write(&mut self, text: &str, count: u64) {
        let dropped = self.backlog.dropped.swap(0, Ordering::Relaxed);
        let time = format_timestamp(i128::from(self.clock.unix_millis()) * 1_000_000);
        let gap =
            if dropped > 0 { format!("{}\n", json!({ "time": time, "dropped": dropped })) } else { String::new() };
        if gap.is_empty() && text.is_empty() {
            return;
        }
        let separator = if self.has_partial_line { "\n" } else { "" };
        let written = self.out.write_all(format!("{separator}{gap}{text}").as_bytes()).and_then(|()| self.out.flush());
        self.has_partial_line = written.is_err();
        if let Err(error) = written {
            self.backlog.dropped.fetch_add(dropped + count, Ordering::Relaxed);
            tracing::warn!(
                %error,
                "failed to write the audit log; the number of dropped entries is recorded once writes succeed"
            );
        }
    }

    /// Counts a successful call and returns true if it should be logged.
    fn is_sampled(&mut self) -> bool {
        let before = self.successes;
        self.successes += 1;
        before.is_multiple_of(self.sample_interval)
    }

    /// Renders an entry as a JSON line, or returns `None` if the filter or sampling excludes it.
    fn render(&mut self, entry: &AuditEntry) -> Option<String> {
        let request = entry.request.as_ref().map(|captured| payload(captured.bytes(), self.message_bytes_max));
        let summary = request.and_then(|request| RedactedRequest::decode(&entry.method, &request));
        let RedactedRequest { mut fields, keys, is_truncated } = summary.unwrap_or_default();
        let matches_filter = self.filter.admits_user(entry.user.as_deref())
            && (!self.filter.is_for_failures || entry.result != code_name(Code::Ok))
            // The missing part of a truncated request could name any key.
            && (self.filter.prefixes.is_empty()
                || is_truncated
                || keys.iter().any(|(key, end)| self.filter.admits_keys(key, end)));
        if !matches_filter || entry.result == code_name(Code::Ok) && !self.is_sampled() {
            return None;
        }
        let mut object = Vec::new();
        let mut add = |name: &str, value: Value| object.push(format!("\"{name}\":{value}"));
        add("time", json!(format_timestamp(entry.started_unix_nanos)));
        add("user", json!(entry.user));
        add("client", json!(format_remote_addr(entry.remote_addr)));
        add("method", key_to_json(entry.method.as_bytes()));
        if let Some((first, range_end)) = keys.first() {
            add("key", key_to_json(first));
            if !range_end.is_empty() {
                add("range_end", key_to_json(range_end));
            }
            // Already emitted as top-level fields.
            fields.remove("key");
            fields.remove("range_end");
        }
        if !fields.is_empty() {
            add("request", fields.into());
        }
        if is_truncated {
            add("request_is_cut", json!(true));
        }
        if entry.revision > 0 {
            add("revision", json!(entry.revision));
        }
        add("duration_seconds", json!(entry.elapsed.as_secs_f64()));
        add("result", json!(entry.result));
        if !entry.error.is_empty() {
            add("error", json!(entry.error));
        }
        Some(format!("{{{}}}\n", kelson_base::escape::json(&object.join(","))))
    }
}

/// Strips a message's gRPC prefix and decompresses it if needed. An oversized or corrupt payload is
/// truncated.
pub(crate) fn payload(message: &[u8], bytes_max: usize) -> Cow<'_, [u8]> {
    let (prefix, message) = message.split_at(PREFIX_BYTES);
    if prefix[0] == 0 {
        return message.into();
    }
    let mut inflated = Vec::new();
    // Keep whatever was decompressed before an error.
    drop(gzip::inflate_to(&mut inflated, message, bytes_max));
    inflated.into()
}

#[cfg(test)]
mod tests {
    use kelson_base::proto::etcdserverpb as pb;
    use parking_lot::Mutex;
    use prost::Message;

    use super::*;

    /// The bytes written and the free space left.
    #[derive(Clone, Default)]
    struct FakeDisk(Arc<Mutex<(Vec<u8>, usize)>>);

    impl Write for FakeDisk {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            let (written, capacity) = &mut *self.0.lock();
            let taken = bytes.len().min(*capacity);
            if taken == 0 {
                return Err(std::io::ErrorKind::StorageFull.into());
            }
            written.extend_from_slice(&bytes[..taken]);
            *capacity -= taken;
            Ok(taken)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    fn writer(disk: &FakeDisk, filter: &str, sample_interval: u64) -> Writer {
        Writer {
            out: Box::new(disk.clone()),
            filter: Arc::new(AuditFilter::parse(filter).unwrap()),
            backlog: Arc::default(),
            clock: Clock::system(),
            sample_interval,
            successes: 0,
            has_partial_line: false,
            message_bytes_max: 1 << 20,
        }
    }

    fn put(key: &str, backlog: &Arc<Backlog>) -> CapturedMessage {
        let message = pb::PutRequest { key: key.to_owned().into(), value: vec![7; 5000].into(), ..Default::default() };
        let mut captured = CapturedMessage::new(backlog);
        [&[0; PREFIX_BYTES][..], &message.encode_to_vec()].iter().for_each(|part| captured.push(part, 1 << 20));
        captured
    }

    fn entry(request: CapturedMessage) -> AuditEntry {
        AuditEntry {
            started_unix_nanos: 0,
            elapsed: Duration::ZERO,
            user: None,
            remote_addr: None,
            method: "/etcdserverpb.KV/Put".into(),
            request: Some(request),
            revision: 2,
            result: code_name(Code::Ok).into(),
            error: String::new(),
        }
    }

    #[test]
    fn key_is_logged_when_over_the_memory_budget() {
        let mut writer = writer(&FakeDisk::default(), "prefix=crown", 1);
        let backlog = writer.backlog.clone();
        let captured_bytes = || backlog.captured.bytes();
        let mut partial = CapturedMessage::new(&backlog);
        partial.push(&vec![0; memory_budget::AUDIT.bytes() + 1], usize::MAX);
        assert_eq!(captured_bytes(), memory_budget::AUDIT.bytes() + 1, "partial messages are counted");
        let request = put("crown-jewels", &backlog);
        assert_eq!(captured_bytes(), memory_budget::AUDIT.bytes() + 1 + CAPTURE_BYTES_MIN);
        let text = writer.render(&entry(request)).unwrap();
        assert!(text.contains(r#""key":"crown-jewels""#) && text.contains(r#""request_is_cut":true"#), "{text}");
        assert!(!text.contains("hmac"), "a truncated value must not be hashed: {text}");
        let hidden = put(&"k".repeat(5000), &backlog);
        assert!(writer.render(&entry(hidden)).is_some(), "a truncated key may match the filter");
        drop(partial);
        assert_eq!(captured_bytes(), 0);
    }

    #[test]
    fn sampling_applies_after_filtering() {
        let mut writer = writer(&FakeDisk::default(), "prefix=crown", 2);
        let keys = ["crown1", "other", "crown2", "other", "crown3", "other"];
        let backlog = writer.backlog.clone();
        let written = keys.map(|key| writer.render(&entry(put(key, &backlog))).is_some());
        assert_eq!(written, [true, false, false, false, true, false]);
    }

    #[test]
    fn partial_line_is_terminated_after_a_failed_write() {
        let disk = FakeDisk::default();
        disk.0.lock().1 = 4;
        let mut writer = writer(&disk, "", 1);
        writer.write("a line\n", 1);
        disk.0.lock().1 = 1000;
        writer.write("another\n", 1);
        let text = String::from_utf8(disk.0.lock().0.clone()).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[0] == "a li" && lines[1].contains(r#""dropped":1"#) && lines[2] == "another", "{text}");
    }
}

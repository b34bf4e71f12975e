//! The lines of the audit log: requests are read, hashed and written on a thread of their own.

use std::borrow::Cow;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::Receiver;
use std::time::Duration;

use serde_json::{Value, json};
use tonic::Code;

use crate::api::middleware::gzip;
use crate::api::middleware::response_body::HEAD_BYTES;
use crate::api::middleware::slow_log::timestamp;
use crate::base::clock::Clock;
use crate::base::memory_budget;
use crate::config::AuditFilter;
use crate::metrics::code_name;
use crate::net::listener::remote;
use crate::proto::redact::{Outline, key};

/// Written at once, as long as more is waiting.
const WRITTEN_BYTES: usize = 64 << 10;

/// Kept of every message, for its keys.
const BEGINNING_BYTES: usize = 2048;

/// What keeps the log from taking memory without end.
#[derive(Default)]
pub struct Pressure {
    /// Bytes of messages under way or waiting to be written.
    heard_bytes: AtomicUsize,
    /// Lines that are missing, and of which the log says nothing yet.
    pub dropped: AtomicU64,
}

/// A call that came to an end, or one request of a stream.
pub struct Line {
    /// When the request was there.
    pub started_unix_nanos: i128,
    /// How long the answer took.
    pub took: Duration,
    /// Who called, if it is known.
    pub user: Option<Arc<str>>,
    /// Where he was.
    pub from: Option<SocketAddr>,
    /// Its path.
    pub method: Arc<str>,
    /// Its message, if it came so far.
    pub request: Option<Heard>,
    /// 0 if the answer names none.
    pub revision: i64,
    /// The code's name.
    pub result: Cow<'static, str>,
    /// What the client was told.
    pub error: String,
}

/// A message with its head, from its beginning as far as there was room. It counts for as long as it is kept.
pub struct Heard {
    bytes: Vec<u8>,
    /// Whether some of it was left out, so that nothing may follow.
    is_cut: bool,
    pressure: Arc<Pressure>,
}

impl Heard {
    /// Nothing yet.
    pub fn new(pressure: &Arc<Pressure>) -> Self {
        Self { bytes: Vec::new(), is_cut: false, pressure: pressure.clone() }
    }

    /// Adds the next part. A message keeps `bytes_max` bytes, and next to none beyond its beginning when all together are too many.
    pub fn push(&mut self, part: &[u8], bytes_max: usize) {
        let is_tight = self.pressure.heard_bytes.load(Ordering::Relaxed) > memory_budget::AUDIT.bytes();
        let bytes_max = if is_tight { bytes_max.min(BEGINNING_BYTES) } else { bytes_max };
        let room = if self.is_cut { 0 } else { bytes_max.saturating_sub(self.bytes.len()) };
        let kept = &part[..part.len().min(room)];
        self.is_cut |= kept.len() < part.len();
        self.pressure.heard_bytes.fetch_add(kept.len(), Ordering::Relaxed);
        self.bytes.extend_from_slice(kept);
    }

    /// All that is there of it.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Heard {
    fn drop(&mut self) {
        self.pressure.heard_bytes.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

/// What the thread of the log has.
pub struct Writer {
    pub out: Box<dyn Write + Send>,
    pub filter: Arc<AuditFilter>,
    pub pressure: Arc<Pressure>,
    pub clock: Clock,
    /// One of so many calls that go well is written …
    pub sample: u64,
    /// … of those that are asked for.
    pub successes: u64,
    /// Whether the last line has no end, for the disk had no room.
    pub is_broken_off: bool,
    /// Of a request that is inflated.
    pub message_bytes_max: usize,
}

impl Writer {
    /// Writes what comes, until nobody is left who could send more.
    pub fn run(&mut self, lines: &Receiver<Line>) {
        while let Ok(line) = lines.recv() {
            let (mut text, mut count) = (String::new(), 0);
            let mut next = Some(line);
            while let Some(line) = next {
                if let Some(line) = self.describe(&line) {
                    text += &line;
                    count += 1;
                }
                next = if text.len() < WRITTEN_BYTES { lines.try_recv().ok() } else { None };
            }
            self.write(&text, count);
        }
        self.write("", 0);
    }

    /// Writes lines, and before them how many are missing.
    fn write(&mut self, text: &str, count: u64) {
        let dropped = self.pressure.dropped.swap(0, Ordering::Relaxed);
        let time = timestamp(i128::from(self.clock.unix_millis()) * 1_000_000);
        let gap =
            if dropped > 0 { format!("{}\n", json!({ "time": time, "dropped": dropped })) } else { String::new() };
        if gap.is_empty() && text.is_empty() {
            return;
        }
        let end_of_last = if self.is_broken_off { "\n" } else { "" };
        let written =
            self.out.write_all(format!("{end_of_last}{gap}{text}").as_bytes()).and_then(|()| self.out.flush());
        self.is_broken_off = written.is_err();
        if let Err(error) = written {
            self.pressure.dropped.fetch_add(dropped + count, Ordering::Relaxed);
            tracing::warn!(%error, "the audit log cannot be written; it will say how many lines are missing");
        }
    }

    /// Whether it is the turn of a call that went well.
    fn is_sampled(&mut self) -> bool {
        let before = self.successes;
        self.successes += 1;
        before.is_multiple_of(self.sample)
    }

    /// The line; `None` if it is not asked for.
    fn describe(&mut self, line: &Line) -> Option<String> {
        let request = line.request.as_ref().map(|heard| plain(heard.bytes(), self.message_bytes_max));
        let outline = request.and_then(|request| Outline::of(&line.method, &request));
        let Outline { mut fields, keys, is_cut } = outline.unwrap_or_default();
        let is_asked_for = self.filter.admits_user(line.user.as_deref())
            && (!self.filter.is_for_failures || line.result != code_name(Code::Ok))
            // What is missing of a request may be about any key.
            && (self.filter.prefixes.is_empty() || is_cut || keys.iter().any(|(key, end)| self.filter.admits_keys(key, end)));
        if !is_asked_for || line.result == code_name(Code::Ok) && !self.is_sampled() {
            return None;
        }
        let mut object = Vec::new();
        let mut add = |name: &str, value: Value| object.push(format!("\"{name}\":{value}"));
        add("time", json!(timestamp(line.started_unix_nanos)));
        add("user", json!(line.user));
        add("client", json!(remote(line.from)));
        add("method", key(line.method.as_bytes()));
        if let Some((first, range_end)) = keys.first() {
            add("key", key(first));
            if !range_end.is_empty() {
                add("range_end", key(range_end));
            }
            // They stand above.
            fields.remove("key");
            fields.remove("range_end");
        }
        if !fields.is_empty() {
            add("request", fields.into());
        }
        if is_cut {
            add("request_is_cut", json!(true));
        }
        if line.revision > 0 {
            add("revision", json!(line.revision));
        }
        add("duration_seconds", json!(line.took.as_secs_f64()));
        add("result", json!(line.result));
        if !line.error.is_empty() {
            add("error", json!(line.error));
        }
        Some(format!("{{{}}}\n", crate::base::escape::json(&object.join(","))))
    }
}

/// The message behind its head, as it was before it was compressed; of a longer or broken one the beginning.
pub fn plain(message: &[u8], bytes_max: usize) -> Cow<'_, [u8]> {
    let (head, message) = message.split_at(HEAD_BYTES);
    if head[0] == 0 {
        return message.into();
    }
    let mut plain = Vec::new();
    // What was read before an error is there.
    drop(gzip::inflate_to(&mut plain, message, bytes_max));
    plain.into()
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use prost::Message;

    use super::*;
    use crate::proto::etcdserverpb as pb;

    /// A disk with so much room.
    #[derive(Clone, Default)]
    struct Disk(Arc<Mutex<(Vec<u8>, usize)>>);

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            let (written, room) = &mut *self.0.lock();
            let taken = bytes.len().min(*room);
            if taken == 0 {
                return Err(std::io::ErrorKind::StorageFull.into());
            }
            written.extend_from_slice(&bytes[..taken]);
            *room -= taken;
            Ok(taken)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    fn writer(disk: &Disk, filter: &str, sample: u64) -> Writer {
        Writer {
            out: Box::new(disk.clone()),
            filter: Arc::new(AuditFilter::parse(filter).unwrap()),
            pressure: Arc::default(),
            clock: Clock::system(),
            sample,
            successes: 0,
            is_broken_off: false,
            message_bytes_max: 1 << 20,
        }
    }

    fn put(key: &str, pressure: &Arc<Pressure>) -> Heard {
        let message = pb::PutRequest { key: key.to_owned().into(), value: vec![7; 5000].into(), ..Default::default() };
        let mut heard = Heard::new(pressure);
        [&[0; HEAD_BYTES][..], &message.encode_to_vec()].iter().for_each(|part| heard.push(part, 1 << 20));
        heard
    }

    fn line(request: Heard) -> Line {
        Line {
            started_unix_nanos: 0,
            took: Duration::ZERO,
            user: None,
            from: None,
            method: "/etcdserverpb.KV/Put".into(),
            request: Some(request),
            revision: 2,
            result: code_name(Code::Ok).into(),
            error: String::new(),
        }
    }

    #[test]
    fn of_a_request_for_which_there_is_no_room_the_key_is_written() {
        let mut writer = writer(&Disk::default(), "prefix=crown", 1);
        let pressure = writer.pressure.clone();
        let heard_bytes = || pressure.heard_bytes.load(Ordering::Relaxed);
        let mut begun = Heard::new(&pressure);
        begun.push(&vec![0; memory_budget::AUDIT.bytes() + 1], usize::MAX);
        assert_eq!(heard_bytes(), memory_budget::AUDIT.bytes() + 1, "one that has no end yet counts, too");
        let request = put("crown-jewels", &pressure);
        assert_eq!(heard_bytes(), memory_budget::AUDIT.bytes() + 1 + BEGINNING_BYTES);
        let text = writer.describe(&line(request)).unwrap();
        assert!(text.contains(r#""key":"crown-jewels""#) && text.contains(r#""request_is_cut":true"#), "{text}");
        assert!(!text.contains("sha256"), "nobody knows the whole value: {text}");
        let hidden = put(&"k".repeat(5000), &pressure);
        assert!(writer.describe(&line(hidden)).is_some(), "it may be about the crown");
        drop(begun);
        assert_eq!(heard_bytes(), 0);
    }

    #[test]
    fn a_sample_is_of_the_calls_that_are_asked_for() {
        let mut writer = writer(&Disk::default(), "prefix=crown", 2);
        let keys = ["crown1", "other", "crown2", "other", "crown3", "other"];
        let pressure = writer.pressure.clone();
        let written = keys.map(|key| writer.describe(&line(put(key, &pressure))).is_some());
        assert_eq!(written, [true, false, false, false, true, false]);
    }

    #[test]
    fn behind_half_a_line_a_new_one_begins() {
        let disk = Disk::default();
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

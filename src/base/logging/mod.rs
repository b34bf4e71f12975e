//! Process-wide logging, configured by [`Log`]. The binary calls [`init`] once; all other code uses
//! the `tracing` macros.
//!
//! Output is human-readable text or JSON in etcd's zap layout, which log collectors expect:
//! `{"level":…,"ts":…,"caller":…,"msg":…}`, followed by the event's fields. `repeats` suppresses
//! duplicate messages, and `queue` keeps a blocked output from blocking the member.

pub mod host;
mod journal;
mod queue;
mod repeats;
mod rotation;

use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::io::{self, IsTerminal};
use std::time::Duration;

use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

use crate::config::{Log, LogFormat, LogLevel, LogOutput};
use crate::{escape, log_backlog, os};
use journal::Journal;
use queue::Queue;
use repeats::RepeatFilter;

pub use crate::config::{Recent, Rotation};
pub use rotation::RotatingFile;

/// Libraries that log every request at `info`. They are filtered one level more strictly.
const VERBOSE_TARGETS: [&str; 6] = ["sled", "h2", "hyper", "hyper_util", "tonic", "object_store"];
/// openraft warns about every failed message, so its warnings are hidden. `raft::transport` reports
/// unreachable peers instead.
const OPENRAFT_TARGET: &str = "openraft";
/// openraft modules that log an error on every graceful shutdown. Callers get the same error as a
/// result, so these are shown only at debug level.
const MUTED_TARGETS: [&str; 2] = ["openraft::raft", "openraft::core::heartbeat"];
/// Name of the field that holds a [`field_list`].
const LIST_FIELD: &str = "fields";
/// A console line with more fields than this is abbreviated on a terminal.
const TERMINAL_FIELDS_MAX: usize = 16;
/// The fields kept in an abbreviated line. JSON and non-terminal outputs keep all fields.
const TERMINAL_FIELDS: [&str; 4] = ["name", "data-dir", "listen-peer-urls", "listen-client-urls"];
/// Decimal numbers this long are taken to be IDs. Random 64-bit IDs are rarely shorter, and no
/// other logged number is as long.
const ID_DIGITS_MIN: usize = 17;
/// Longer messages and field values are truncated, because clients choose some of them.
const TEXT_BYTES_MAX: usize = 8 << 10;
/// Time for which a panic waits for the log. It is short, because the member may survive the panic.
const PANIC_FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

/// An error from [`init`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be opened.
    #[error("cannot open the log file {path}: {source}")]
    Open {
        /// The file.
        path: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The systemd journal's socket is unavailable.
    #[error("can't find journal ({0})")]
    NoJournal(io::Error),
    /// A global subscriber is already installed.
    #[error("logging is already initialized")]
    Again,
    /// A writer thread or the exit handler cannot be set up.
    #[error("cannot start the log writer: {0}")]
    Writer(io::Error),
}

/// Installs the global subscriber, and a hook that logs panics. `now` must be monotonic.
///
/// A return from `main` and `process::exit` wait up to a second for queued lines. Before an abort
/// or an `exec`, the caller must call `log_backlog::flush`.
pub fn init(log: &Log, now: impl Fn() -> Duration + Clone + Send + Sync + 'static) -> Result<(), Error> {
    let layers = log.outputs.iter().filter_map(|output| layer(log, output, Box::new(now.clone())).transpose());
    let mut layers = layers.collect::<Result<Vec<_>, _>>()?;
    let formatter =
        LineFormatter { format: LogFormat::Json, colored: false, repeats: RepeatFilter::new(Box::new(now)) };
    let recent = tracing_subscriber::fmt::layer().event_format(formatter).with_writer(log.recent.clone());
    layers.push(recent.with_filter(filter(LogLevel::Warn)).boxed());
    tracing_subscriber::registry().with(layers).try_init().map_err(|_| Error::Again)?;
    std::panic::set_hook(Box::new(log_panic));
    os::process::at_exit(flush_at_exit).map_err(Error::Writer)
}

/// Checks that the journal accepts a connection, without logging to it.
///
/// # Errors
/// [`Error::NoJournal`] if it does not.
pub fn check_journal() -> Result<(), Error> {
    Journal::open().map(drop).map_err(Error::NoJournal)
}

extern "C" fn flush_at_exit() {
    log_backlog::flush(log_backlog::EXIT_TIMEOUT);
}

/// Packs fields into the single event field `fields`, which the formatter expands. This works
/// around `tracing`'s limit of 32 fields and its lack of arrays: `tracing::info!(fields =
/// field_list(&[("cors", json!(["*"]))]), "starting")`.
pub fn field_list(fields: &[(&str, Value)]) -> String {
    serde_json::to_string(fields).expect("JSON values always serialize")
}

type BoxLayer<S> = Box<dyn Layer<S> + Send + Sync>;

fn layer<S>(log: &Log, output: &LogOutput, now: repeats::NowFn) -> Result<Option<BoxLayer<S>>, Error>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let (writer, is_terminal): (Box<dyn io::Write + Send>, _) = match output {
        LogOutput::Off => return Ok(None),
        LogOutput::Stderr => (Box::new(io::stderr()), io::stderr().is_terminal()),
        LogOutput::Stdout => (Box::new(io::stdout()), io::stdout().is_terminal()),
        LogOutput::Journal => {
            let journal = Journal::open().map_err(Error::NoJournal)?;
            (Box::new(journal), false)
        }
        LogOutput::File(path) => {
            let open_error = |source| Error::Open { path: path.display().to_string(), source };
            let writer: Box<dyn io::Write + Send> = match &log.rotation {
                None => Box::new(rotation::open_append(path).map_err(open_error)?),
                Some(rotation) => {
                    // etcd creates the directory only for a rotated log.
                    path.parent().map_or(Ok(()), std::fs::create_dir_all).map_err(open_error)?;
                    Box::new(RotatingFile::open(path, rotation).map_err(open_error)?)
                }
            };
            (writer, false)
        }
    };
    let writer = Queue::start(writer).map_err(Error::Writer)?;
    let default = if is_terminal { LogFormat::Console } else { LogFormat::Json };
    let formatter =
        LineFormatter { format: log.format.unwrap_or(default), colored: is_terminal, repeats: RepeatFilter::new(now) };
    let layer =
        tracing_subscriber::fmt::layer().event_format(formatter).with_writer(writer).with_filter(filter(log.level));
    Ok(Some(layer.boxed()))
}

fn filter(level: LogLevel) -> Targets {
    let (level, library_level) = match level {
        LogLevel::Debug => (LevelFilter::DEBUG, LevelFilter::INFO),
        LogLevel::Info => (LevelFilter::INFO, LevelFilter::WARN),
        LogLevel::Warn => (LevelFilter::WARN, LevelFilter::WARN),
        LogLevel::Error | LogLevel::Panic | LogLevel::Fatal => (LevelFilter::ERROR, LevelFilter::ERROR),
    };
    let openraft_level = if library_level == LevelFilter::WARN { LevelFilter::ERROR } else { library_level };
    let muted_level = if level == LevelFilter::DEBUG { LevelFilter::DEBUG } else { LevelFilter::OFF };
    Targets::new()
        .with_default(level)
        .with_targets(VERBOSE_TARGETS.map(|target| (target, library_level)))
        .with_target(OPENRAFT_TARGET, openraft_level)
        .with_targets(MUTED_TARGETS.map(|target| (target, muted_level)))
}

fn log_panic(panic: &std::panic::PanicHookInfo<'_>) {
    let location = panic.location().map(ToString::to_string).unwrap_or_default();
    let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
    let reason = panic.payload_as_str().unwrap_or("no reason given");
    tracing::error!(location, thread, reason, "panicked");
    // A panic that cannot unwind aborts the process.
    log_backlog::flush(PANIC_FLUSH_TIMEOUT);
}

/// Formats events for one output and suppresses duplicates.
struct LineFormatter {
    format: LogFormat,
    colored: bool,
    repeats: RepeatFilter,
}

/// An event, ready to be formatted.
#[derive(Clone)]
struct LogLine {
    time: String,
    level: Level,
    caller: String,
    fields: Fields,
}

impl<S, N> FormatEvent<S, N> for LineFormatter
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        let mut fields = Fields::default();
        event.record(&mut fields);
        let metadata = event.metadata();
        let caller = caller(metadata.file(), metadata.line(), metadata.target());
        let line = LogLine { time: time.clone(), level: *metadata.level(), caller, fields };
        for line in self.repeats.filter(metadata, line) {
            self.write(&mut writer, &LogLine { time: time.clone(), ..line })?;
        }
        Ok(())
    }
}

impl LineFormatter {
    fn write(&self, writer: &mut Writer<'_>, line: &LogLine) -> fmt::Result {
        let LogLine { time, level, caller, fields } = line;
        match self.format {
            LogFormat::Json => {
                writeln!(writer, "{}", escape::json(&json_line(level_name(level), time, caller, fields)))
            }
            LogFormat::Console => {
                let level = if self.colored { colored_level_name(level) } else { level_name(level).into() };
                write!(writer, "{time} {level:<5} {}", escape::text(&fields.message))?;
                let is_abbreviated = self.colored && fields.extra.len() > TERMINAL_FIELDS_MAX;
                for (field, value) in &fields.extra {
                    if !is_abbreviated || TERMINAL_FIELDS.contains(&field.as_str()) {
                        write!(writer, " {field}={}", escape::json(&value.to_string()))?;
                    }
                }
                writeln!(writer, "{}", if is_abbreviated { " …" } else { "" })
            }
        }
    }
}

/// Rewrites decimal IDs, as libraries print them, in the hexadecimal that is used everywhere else.
fn with_hex_ids(text: &str) -> Cow<'_, str> {
    let is_id = |digits: &str| digits.len() >= ID_DIGITS_MIN && digits.bytes().all(|digit| digit.is_ascii_digit());
    let parts = || text.split_inclusive(|ch: char| !ch.is_ascii_digit());
    let digits = |part: &str| part.trim_end_matches(|ch: char| !ch.is_ascii_digit()).len();
    if !parts().any(|part| is_id(&part[..digits(part)])) {
        return text.into();
    }
    let mut out = String::with_capacity(text.len());
    for part in parts() {
        let (number, rest) = part.split_at(digits(part));
        match number.parse::<u64>() {
            Ok(id) if is_id(number) => write!(out, "{id:x}{rest}").expect("writing to a String cannot fail"),
            Ok(_) | Err(_) => out.push_str(part),
        }
    }
    out.into()
}

/// Formats a line as zap does: the fixed keys, then the event's fields in order.
fn json_line(level: &str, time: &str, caller: &str, fields: &Fields) -> String {
    let mut line = String::from("{");
    let fixed = [("level", level), ("ts", time), ("caller", caller), ("msg", &fields.message)];
    let fixed = fixed.map(|(key, value)| (key.to_owned(), Value::from(value)));
    let extra = fields.extra.iter().map(|(key, value)| (key.clone(), value.clone()));
    for (index, (key, value)) in fixed.into_iter().chain(extra).enumerate() {
        if index > 0 {
            line.push(',');
        }
        write!(line, "{}:{value}", Value::from(key)).expect("writing to a String cannot fail");
    }
    line.push('}');
    line
}

/// Returns the source location, such as `server/raft/log_store.rs:12`, or the target if the file
/// is unknown.
fn caller(file: Option<&str>, line: Option<u32>, target: &str) -> String {
    let Some(file) = file else { return target.to_owned() };
    let short = file.rsplit_once("src/").map_or(file, |(_, short)| short);
    line.map_or_else(|| short.to_owned(), |line| format!("{short}:{line}"))
}

fn level_name(level: &Level) -> &'static str {
    match *level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG | Level::TRACE => "debug",
    }
}

fn colored_level_name(level: &Level) -> String {
    let color = match *level {
        Level::ERROR => 31,
        Level::WARN => 33,
        Level::INFO => 32,
        Level::DEBUG | Level::TRACE => 36,
    };
    format!("\x1b[{color}m{:<5}\x1b[0m", level_name(level))
}

/// The fields of one event, in the order in which they were written.
#[derive(Clone, Default)]
struct Fields {
    message: String,
    extra: Vec<(String, Value)>,
}

impl Fields {
    fn push(&mut self, field: &Field, value: impl Into<Value>) {
        let mut value = value.into();
        truncate_strings(&mut value);
        if let Value::String(text) = &mut value
            && let Cow::Owned(hex) = with_hex_ids(text)
        {
            *text = hex;
        }
        if field.name() == "message" {
            self.message = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        } else {
            self.extra.push((field.name().to_owned(), value));
        }
    }
}

fn truncate_strings(value: &mut Value) {
    match value {
        Value::String(text) => escape::truncate(text, TEXT_BYTES_MAX),
        Value::Array(items) => items.iter_mut().for_each(truncate_strings),
        Value::Object(fields) => fields.values_mut().for_each(truncate_strings),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.push(field, format!("{value:?}"));
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == LIST_FIELD
            && let Ok(mut fields) = serde_json::from_str::<Vec<(String, Value)>>(value)
        {
            fields.iter_mut().for_each(|(_, value)| truncate_strings(value));
            return self.extra.extend(fields);
        }
        self.push(field, value);
    }
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, value);
    }
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, value);
    }
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.push(field, value);
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, value);
    }
    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.push(field, value.to_string());
    }
}

/// Returns everything logged on this thread while `action` runs. For the unit tests of all crates.
pub fn capture_logs(action: impl FnOnce()) -> String {
    let recent = Recent::default();
    let subscriber = tracing_subscriber::fmt().with_writer(recent.clone()).finish();
    tracing::subscriber::with_default(subscriber, action);
    recent.lines().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::sync::{Arc, Mutex};

    /// A writer whose clones share one buffer.
    #[derive(Clone, Default)]
    struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

    impl Write for SharedBuffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn capture(format: LogFormat, level: LogLevel, log: impl FnOnce()) -> String {
        capture_with_clock(format, level, Box::new(|| Duration::ZERO), log)
    }

    fn capture_with_clock(format: LogFormat, level: LogLevel, now: repeats::NowFn, log: impl FnOnce()) -> String {
        let shared = SharedBuffer::default();
        let writer = shared.clone();
        let layer = tracing_subscriber::fmt::layer()
            .event_format(LineFormatter { format, colored: false, repeats: RepeatFilter::new(now) })
            .with_writer(move || writer.clone())
            .with_filter(filter(level));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), log);
        let bytes = shared.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn json_keys_match_zap() {
        let line = capture(LogFormat::Json, LogLevel::Info, || {
            tracing::warn!(name = "a\"b", count = 3, on = true, error = %"broken", "it failed");
        });
        let (level, rest) = line.split_once(",\"ts\":\"").unwrap();
        let (time, rest) = rest.split_once("\",\"caller\":\"base/logging/mod.rs:").unwrap();
        assert_eq!(level, "{\"level\":\"warn\"");
        assert!(time.len() == "2026-11-24T13:56:29.549240Z".len() && time.ends_with('Z'), "{time}");
        let (_, rest) = rest.split_once('"').unwrap();
        assert_eq!(rest, ",\"msg\":\"it failed\",\"name\":\"a\\\"b\",\"count\":3,\"on\":true,\"error\":\"broken\"}\n");
    }

    #[test]
    fn console_line_has_level_message_and_fields() {
        let line = capture(LogFormat::Console, LogLevel::Info, || tracing::info!(port = 2379, "ready"));
        assert_eq!(line.split_once(' ').unwrap().1, "info  ready port=2379\n");
    }

    #[test]
    fn user_text_is_escaped_and_truncated_in_both_formats() {
        let name = format!("\x1b[2J\n\x7f\u{9b}{}", "é".repeat(10 * TEXT_BYTES_MAX));
        for format in [LogFormat::Json, LogFormat::Console] {
            let fields = field_list(&[("roles", vec![name.clone()].into())]);
            let line = capture(format, LogLevel::Info, || tracing::info!(name, fields, "added {name}"));
            assert!(!line.trim_end().contains(char::is_control));
            assert!(line.len() < 4 * TEXT_BYTES_MAX && line.matches("[2J").count() == 3);
        }
    }

    #[test]
    fn long_field_lists_are_abbreviated_on_a_terminal() {
        let repeats = RepeatFilter::new(Box::new(|| Duration::ZERO));
        let formatter = LineFormatter { format: LogFormat::Console, colored: true, repeats };
        let mut extra = vec![("name".to_owned(), Value::from("a"))];
        extra.extend((0..TERMINAL_FIELDS_MAX).map(|index| (format!("field-{index}"), Value::from(index))));
        let fields = Fields { message: "starting".into(), extra };
        let line = LogLine { time: String::new(), level: Level::INFO, caller: String::new(), fields };
        let mut text = String::new();
        formatter.write(&mut Writer::new(&mut text), &line).unwrap();
        assert!(text.ends_with(" starting name=\"a\" …\n"), "{text}");
    }

    #[test]
    fn field_list_is_expanded() {
        let line = capture(LogFormat::Json, LogLevel::Info, || {
            let fields = field_list(&[("max-wals", 5.into()), ("cors", vec!["*"].into())]);
            tracing::info!(fields, "rpc-addr" = "::1", "starting");
        });
        assert!(
            line.ends_with(",\"msg\":\"starting\",\"max-wals\":5,\"cors\":[\"*\"],\"rpc-addr\":\"::1\"}\n"),
            "{line}"
        );
    }

    #[test]
    fn verbose_libraries_are_filtered_more_strictly() {
        let lines = |level| {
            let log = || {
                tracing::debug!("a");
                tracing::info!("b");
                tracing::error!("c");
                tracing::info!(target: "openraft::core", "d");
                tracing::warn!(target: "openraft::core", "e");
                tracing::warn!(target: "h2::proto", "f");
                tracing::error!(target: "openraft::core::raft_core", "g");
                tracing::error!(target: "openraft::raft::stream_append", "h");
            };
            let text = capture(LogFormat::Console, level, log);
            text.lines().filter_map(|line| line.rsplit(' ').next()).collect::<String>()
        };
        assert_eq!(lines(LogLevel::Debug), "abcdefgh");
        assert_eq!(lines(LogLevel::Info), "bcfg");
        assert_eq!(lines(LogLevel::Warn), "cfg");
        assert_eq!(lines(LogLevel::Fatal), "cg");
    }
    /// Calls `log` at each of the given clock times and returns the output lines.
    fn capture_at(seconds: &[u64], log: impl Fn(u64)) -> Vec<String> {
        let now = Arc::new(std::sync::atomic::AtomicU64::new(0));
        let clock = now.clone();
        let clock = Box::new(move || Duration::from_secs(clock.load(std::sync::atomic::Ordering::Relaxed)));
        let text = capture_with_clock(LogFormat::Console, LogLevel::Info, clock, || {
            for &second in seconds {
                now.store(second, std::sync::atomic::Ordering::Relaxed);
                log(second);
            }
        });
        text.lines().map(|line| line.split_once(' ').unwrap().1.to_owned()).collect()
    }

    #[test]
    fn repeats_are_summarized_once_per_minute() {
        let lines = capture_at(&[1, 2, 2, 30, 61, 62, 200, 201], |second| {
            tracing::warn!(second, member = "a", "cannot be reached");
        });
        let line = |second, repeated: &str| format!("warn  cannot be reached second={second} member=\"a\"{repeated}");
        assert_eq!(lines, [line(1, ""), line(30, " repeated=3"), line(62, " repeated=2")]);
    }

    #[test]
    fn pending_summary_is_flushed_by_the_next_message() {
        let lines = capture_at(&[1, 2, 3, 100], |second| match second {
            100 => tracing::info!("something else"),
            _ => tracing::warn!("gone"),
        });
        assert_eq!(lines, ["warn  gone", "warn  gone repeated=2", "info  something else"]);
    }

    #[test]
    fn distinct_messages_are_limited_per_callsite() {
        let seconds: Vec<_> = (0..100).map(|_| 1).collect();
        let number = std::cell::Cell::new(0);
        let next = || {
            number.set(number.get() + 1);
            format!("thing {}", number.get())
        };
        assert_eq!(capture_at(&seconds, |_| tracing::error!(name = next(), "is broken")).len(), 100);
        assert_eq!(capture_at(&seconds, |_| tracing::warn!(name = next(), "is odd")).len(), 13);
        assert_eq!(capture_at(&seconds, |_| tracing::warn!(target: "h2", "stream {}", next())).len(), 1);
        let debug = capture_with_clock(LogFormat::Console, LogLevel::Debug, Box::new(|| Duration::ZERO), || {
            (0..100).for_each(|_| tracing::debug!("same"));
        });
        assert_eq!(debug.lines().count(), 100);
    }

    #[test]
    fn decimal_ids_are_rewritten_as_hex() {
        for (text, expected) in [
            ("target: 12685160818124928445, index: 12", "target: b00abe8e230a35bd, index: 12"),
            ("<T1-N6697204339599414908:Q>", "<T1-N5cf13fdd1207167c:Q>"),
            ("99999999999999999999", "99999999999999999999"),
            ("1700000000 bytes of \u{e9}1", "1700000000 bytes of \u{e9}1"),
        ] {
            assert_eq!(with_hex_ids(text), expected);
        }
    }
}

//! Sets up logging once a process, from [`Log`]: lines in the shape of etcd's, or for people.
//!
//! A JSON line is `{"level":…,"ts":…,"caller":…,"msg":…}` and the event's fields after that, as log collectors for
//! etcd expect. `main` calls [`init`]; everybody logs with `tracing`'s macros. A message that repeats is counted instead
//! (`repeats`).

mod journal;
mod recent;
mod repeats;
mod rotation;

use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::fs::OpenOptions;
use std::io::{self, IsTerminal};
use std::sync::Mutex;
use std::time::Duration;

use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

use crate::base::escape;
use crate::config::{Log, LogFormat, LogLevel, LogOutput};
use journal::Journal;
pub use recent::Recent;
#[cfg(test)]
pub use recent::logged;
use repeats::Repeats;
pub use rotation::{Rotating, Rotation};

/// Libraries that tell too much at `info`: they log what happens on every request.
const QUIET: [&str; 6] = ["sled", "h2", "hyper", "hyper_util", "tonic", "object_store"];
/// Warns of every message that another member does not answer. Who cannot be reached is told by `raft::peers`.
const QUIETER: &str = "openraft";
/// Where openraft tells its callers that it has stopped: they get the same as an error, and at every orderly end as a line
/// at level error besides.
const QUIETEST: [&str; 2] = ["openraft::raft", "openraft::core::heartbeat"];
/// The field whose text is a [`list`] of fields.
const LIST: &str = "fields";
/// A line with more fields than this would fill a terminal …
const TERMINAL_FIELDS_MAX: usize = 16;
/// … and has only these there. Other outputs, and whoever asks for JSON, get all.
const TERMINAL_FIELDS: [&str; 4] = ["name", "data-dir", "listen-peer-urls", "listen-client-urls"];
/// Ids are random numbers of 64 bits: hardly any has fewer digits, and no other number has as many.
const ID_DIGITS_MIN: usize = 17;
/// Longer messages and field values are truncated, because clients choose some of them.
const TEXT_BYTES_MAX: usize = 8 << 10;

/// Why logging could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be opened.
    #[error("cannot open the log file {path}: {source}")]
    Open {
        /// The file.
        path: String,
        /// Why.
        source: io::Error,
    },
    /// There is no journal.
    #[error("can't find journal ({0})")]
    NoJournal(io::Error),
    /// It was set up before.
    #[error("logging was set up before")]
    Again,
}

/// Starts logging for the whole process. Panics are logged from then on. `now` is a clock that never goes back.
pub fn init(log: &Log, now: impl Fn() -> Duration + Clone + Send + Sync + 'static) -> Result<(), Error> {
    let layers = log.outputs.iter().filter_map(|output| layer(log, output, Box::new(now.clone())).transpose());
    let mut layers = layers.collect::<Result<Vec<_>, _>>()?;
    let lines = Lines { format: LogFormat::Json, colored: false, repeats: Repeats::new(Box::new(now)) };
    let recent = tracing_subscriber::fmt::layer().event_format(lines).with_writer(log.recent.clone());
    layers.push(recent.with_filter(filter(LogLevel::Warn)).boxed());
    tracing_subscriber::registry().with(layers).try_init().map_err(|_| Error::Again)?;
    std::panic::set_hook(Box::new(log_panic));
    Ok(())
}

/// Many fields as the one field `fields` of an event, for `tracing` takes 32, and no lists among them:
/// `tracing::info!(fields = list(&[("cors", json!(["*"]))]), "starting")`.
pub fn list(fields: &[(&str, Value)]) -> String {
    serde_json::to_string(fields).expect("texts and values are JSON")
}

type BoxLayer<S> = Box<dyn Layer<S> + Send + Sync>;

fn layer<S>(log: &Log, output: &LogOutput, now: repeats::Now) -> Result<Option<BoxLayer<S>>, Error>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let (writer, is_terminal) = match output {
        LogOutput::Off => return Ok(None),
        LogOutput::Stderr => (BoxMakeWriter::new(io::stderr), io::stderr().is_terminal()),
        LogOutput::Stdout => (BoxMakeWriter::new(io::stdout), io::stdout().is_terminal()),
        LogOutput::Journal => {
            let journal = Journal::open().map_err(Error::NoJournal)?;
            (BoxMakeWriter::new(Mutex::new(journal)), false)
        }
        LogOutput::File(path) => {
            let unopened = |source| Error::Open { path: path.display().to_string(), source };
            let writer = match &log.rotation {
                None => {
                    let file = OpenOptions::new().create(true).append(true).open(path).map_err(unopened)?;
                    BoxMakeWriter::new(Mutex::new(file))
                }
                Some(rotation) => {
                    // etcd creates the directory only for a rotated log.
                    path.parent().map_or(Ok(()), std::fs::create_dir_all).map_err(unopened)?;
                    BoxMakeWriter::new(Mutex::new(Rotating::open(path, rotation).map_err(unopened)?))
                }
            };
            (writer, false)
        }
    };
    let default = if is_terminal { LogFormat::Console } else { LogFormat::Json };
    let lines = Lines { format: log.format.unwrap_or(default), colored: is_terminal, repeats: Repeats::new(now) };
    let layer = tracing_subscriber::fmt::layer().event_format(lines).with_writer(writer).with_filter(filter(log.level));
    Ok(Some(layer.boxed()))
}

fn filter(level: LogLevel) -> Targets {
    let (level, quiet) = match level {
        LogLevel::Debug => (LevelFilter::DEBUG, LevelFilter::INFO),
        LogLevel::Info => (LevelFilter::INFO, LevelFilter::WARN),
        LogLevel::Warn => (LevelFilter::WARN, LevelFilter::WARN),
        LogLevel::Error | LogLevel::Panic | LogLevel::Fatal => (LevelFilter::ERROR, LevelFilter::ERROR),
    };
    let quieter = if quiet == LevelFilter::WARN { LevelFilter::ERROR } else { quiet };
    let quietest = if level == LevelFilter::DEBUG { LevelFilter::DEBUG } else { LevelFilter::OFF };
    Targets::new()
        .with_default(level)
        .with_targets(QUIET.map(|target| (target, quiet)))
        .with_target(QUIETER, quieter)
        .with_targets(QUIETEST.map(|target| (target, quietest)))
}

fn log_panic(panic: &std::panic::PanicHookInfo<'_>) {
    let place = panic.location().map(ToString::to_string).unwrap_or_default();
    let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
    let reason = panic.payload_as_str().unwrap_or("no reason given");
    tracing::error!(place, thread, reason, "panicked");
}

/// How lines look, and which are written.
struct Lines {
    format: LogFormat,
    colored: bool,
    repeats: Repeats,
}

/// What a line says.
#[derive(Clone)]
struct Line {
    time: String,
    level: Level,
    caller: String,
    fields: Fields,
}

impl<S, N> FormatEvent<S, N> for Lines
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
        let line = Line { time: time.clone(), level: *metadata.level(), caller, fields };
        for line in self.repeats.judge(metadata, line) {
            self.write(&mut writer, &Line { time: time.clone(), ..line })?;
        }
        Ok(())
    }
}

impl Lines {
    fn write(&self, writer: &mut Writer<'_>, line: &Line) -> fmt::Result {
        let Line { time, level, caller, fields } = line;
        match self.format {
            LogFormat::Json => writeln!(writer, "{}", escape::json(&json_line(name(level), time, caller, fields))),
            LogFormat::Console => {
                let level = if self.colored { colored_name(level) } else { name(level).into() };
                write!(writer, "{time} {level:<5} {}", escape::text(&fields.message))?;
                let is_cut = self.colored && fields.others.len() > TERMINAL_FIELDS_MAX;
                for (field, value) in &fields.others {
                    if !is_cut || TERMINAL_FIELDS.contains(&field.as_str()) {
                        write!(writer, " {field}={}", escape::json(&value.to_string()))?;
                    }
                }
                writeln!(writer, "{}", if is_cut { " …" } else { "" })
            }
        }
    }
}

/// Ids as they are written everywhere else, in hexadecimal; libraries write them in decimal.
fn with_hex_ids(text: &str) -> Cow<'_, str> {
    let is_id = |digits: &str| digits.len() >= ID_DIGITS_MIN && digits.bytes().all(|digit| digit.is_ascii_digit());
    let parts = || text.split_inclusive(|letter: char| !letter.is_ascii_digit());
    let digits = |part: &str| part.trim_end_matches(|letter: char| !letter.is_ascii_digit()).len();
    if !parts().any(|part| is_id(&part[..digits(part)])) {
        return text.into();
    }
    let mut out = String::with_capacity(text.len());
    for part in parts() {
        let (number, rest) = part.split_at(digits(part));
        match number.parse::<u64>() {
            Ok(id) if is_id(number) => write!(out, "{id:x}{rest}").expect("a string takes any text"),
            Ok(_) | Err(_) => out.push_str(part),
        }
    }
    out.into()
}

/// As zap writes it: fixed keys first, the event's own in their order after.
fn json_line(level: &str, time: &str, caller: &str, fields: &Fields) -> String {
    let mut line = String::from("{");
    let fixed = [("level", level), ("ts", time), ("caller", caller), ("msg", &fields.message)];
    let fixed = fixed.map(|(key, value)| (key.to_owned(), Value::from(value)));
    let others = fields.others.iter().map(|(key, value)| (key.clone(), value.clone()));
    for (at, (key, value)) in fixed.into_iter().chain(others).enumerate() {
        if at > 0 {
            line.push(',');
        }
        write!(line, "{}:{value}", Value::from(key)).expect("a string takes any text");
    }
    line.push('}');
    line
}

/// `raft/log_store.rs:12`, or the target where the file is not known.
fn caller(file: Option<&str>, line: Option<u32>, target: &str) -> String {
    let Some(file) = file else { return target.to_owned() };
    let short = file.rsplit_once("src/").map_or(file, |(_, short)| short);
    line.map_or_else(|| short.to_owned(), |line| format!("{short}:{line}"))
}

fn name(level: &Level) -> &'static str {
    match *level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG | Level::TRACE => "debug",
    }
}

fn colored_name(level: &Level) -> String {
    let color = match *level {
        Level::ERROR => 31,
        Level::WARN => 33,
        Level::INFO => 32,
        Level::DEBUG | Level::TRACE => 36,
    };
    format!("\x1b[{color}m{:<5}\x1b[0m", name(level))
}

/// The fields of one event, in the order in which they were written.
#[derive(Clone, Default)]
struct Fields {
    message: String,
    others: Vec<(String, Value)>,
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
            self.others.push((field.name().to_owned(), value));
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
        if field.name() == LIST
            && let Ok(mut fields) = serde_json::from_str::<Vec<(String, Value)>>(value)
        {
            fields.iter_mut().for_each(|(_, value)| truncate_strings(value));
            return self.others.extend(fields);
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::sync::Arc;

    /// Shares what is written.
    #[derive(Clone, Default)]
    struct Shared(Arc<Mutex<Vec<u8>>>);

    impl Write for Shared {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn written(format: LogFormat, level: LogLevel, log: impl FnOnce()) -> String {
        written_at(format, level, Box::new(|| Duration::ZERO), log)
    }

    fn written_at(format: LogFormat, level: LogLevel, now: repeats::Now, log: impl FnOnce()) -> String {
        let shared = Shared::default();
        let writer = shared.clone();
        let layer = tracing_subscriber::fmt::layer()
            .event_format(Lines { format, colored: false, repeats: Repeats::new(now) })
            .with_writer(move || writer.clone())
            .with_filter(filter(level));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), log);
        let bytes = shared.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn a_json_line_has_zaps_keys_in_zaps_order() {
        let line = written(LogFormat::Json, LogLevel::Info, || {
            tracing::warn!(name = "a\"b", count = 3, on = true, error = %"broken", "it failed");
        });
        let (level, rest) = line.split_once(",\"ts\":\"").unwrap();
        let (time, rest) = rest.split_once("\",\"caller\":\"config/logging.rs:").unwrap();
        assert_eq!(level, "{\"level\":\"warn\"");
        assert!(time.len() == "2026-11-24T13:56:29.549240Z".len() && time.ends_with('Z'), "{time}");
        let (_, rest) = rest.split_once('"').unwrap();
        assert_eq!(rest, ",\"msg\":\"it failed\",\"name\":\"a\\\"b\",\"count\":3,\"on\":true,\"error\":\"broken\"}\n");
    }

    #[test]
    fn a_line_for_people_is_short() {
        let line = written(LogFormat::Console, LogLevel::Info, || tracing::info!(port = 2379, "ready"));
        assert_eq!(line.split_once(' ').unwrap().1, "info  ready port=2379\n");
    }

    #[test]
    fn user_text_is_escaped_and_truncated_in_both_formats() {
        let name = format!("\x1b[2J\n\x7f\u{9b}{}", "é".repeat(10 * TEXT_BYTES_MAX));
        for format in [LogFormat::Json, LogFormat::Console] {
            let fields = list(&[("roles", vec![name.clone()].into())]);
            let line = written(format, LogLevel::Info, || tracing::info!(name, fields, "added {name}"));
            assert!(!line.trim_end().contains(char::is_control));
            assert!(line.len() < 4 * TEXT_BYTES_MAX && line.matches("[2J").count() == 3);
        }
    }

    #[test]
    fn a_terminal_gets_few_of_many_fields() {
        let repeats = Repeats::new(Box::new(|| Duration::ZERO));
        let lines = Lines { format: LogFormat::Console, colored: true, repeats };
        let mut others = vec![("name".to_owned(), Value::from("a"))];
        others.extend((0..TERMINAL_FIELDS_MAX).map(|at| (format!("field-{at}"), Value::from(at))));
        let fields = Fields { message: "starting".into(), others };
        let line = Line { time: String::new(), level: Level::INFO, caller: String::new(), fields };
        let mut text = String::new();
        lines.write(&mut Writer::new(&mut text), &line).unwrap();
        assert!(text.ends_with(" starting name=\"a\" …\n"), "{text}");
    }

    #[test]
    fn a_list_of_fields_is_written_as_fields() {
        let line = written(LogFormat::Json, LogLevel::Info, || {
            let fields = list(&[("max-wals", 5.into()), ("cors", vec!["*"].into())]);
            tracing::info!(fields, "rpc-addr" = "::1", "starting");
        });
        assert!(
            line.ends_with(",\"msg\":\"starting\",\"max-wals\":5,\"cors\":[\"*\"],\"rpc-addr\":\"::1\"}\n"),
            "{line}"
        );
    }

    #[test]
    fn levels_hold_and_chatty_libraries_are_kept_a_level_lower() {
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
            let text = written(LogFormat::Console, level, log);
            text.lines().filter_map(|line| line.rsplit(' ').next()).collect::<String>()
        };
        assert_eq!(lines(LogLevel::Debug), "abcdefgh");
        assert_eq!(lines(LogLevel::Info), "bcfg");
        assert_eq!(lines(LogLevel::Warn), "cfg");
        assert_eq!(lines(LogLevel::Fatal), "cg");
    }
    /// What is written when somebody logs at these seconds.
    fn written_in(seconds: &[u64], log: impl Fn(u64)) -> Vec<String> {
        let now = Arc::new(std::sync::atomic::AtomicU64::new(0));
        let clock = now.clone();
        let clock = Box::new(move || Duration::from_secs(clock.load(std::sync::atomic::Ordering::Relaxed)));
        let text = written_at(LogFormat::Console, LogLevel::Info, clock, || {
            for &second in seconds {
                now.store(second, std::sync::atomic::Ordering::Relaxed);
                log(second);
            }
        });
        text.lines().map(|line| line.split_once(' ').unwrap().1.to_owned()).collect()
    }

    #[test]
    fn a_message_that_repeats_is_one_line_and_then_a_count_a_minute() {
        let lines = written_in(&[1, 2, 2, 30, 61, 62, 200, 201], |second| {
            tracing::warn!(second, member = "a", "cannot be reached");
        });
        let line = |second, repeated: &str| format!("warn  cannot be reached second={second} member=\"a\"{repeated}");
        assert_eq!(lines, [line(1, ""), line(30, " repeated=3"), line(62, " repeated=2")]);
    }

    #[test]
    fn a_message_that_has_stopped_is_counted_with_the_next_one() {
        let lines = written_in(&[1, 2, 3, 100], |second| match second {
            100 => tracing::info!("something else"),
            _ => tracing::warn!("gone"),
        });
        assert_eq!(lines, ["warn  gone", "warn  gone repeated=2", "info  something else"]);
    }

    #[test]
    fn distinct_things_are_told_apart_and_a_flood_of_them_is_counted() {
        let things: Vec<_> = (0..100).map(|_| 1).collect();
        let number = std::cell::Cell::new(0);
        let next = || {
            number.set(number.get() + 1);
            format!("thing {}", number.get())
        };
        assert_eq!(written_in(&things, |_| tracing::error!(name = next(), "is broken")).len(), 100);
        assert_eq!(written_in(&things, |_| tracing::warn!(name = next(), "is odd")).len(), 13);
        assert_eq!(written_in(&things, |_| tracing::warn!(target: "h2", "stream {}", next())).len(), 1);
        let debug = written_at(LogFormat::Console, LogLevel::Debug, Box::new(|| Duration::ZERO), || {
            (0..100).for_each(|_| tracing::debug!("same"));
        });
        assert_eq!(debug.lines().count(), 100);
    }

    #[test]
    fn ids_are_hexadecimal_whoever_writes_them() {
        for (text, shown) in [
            ("target: 12685160818124928445, index: 12", "target: b00abe8e230a35bd, index: 12"),
            ("<T1-N6697204339599414908:Q>", "<T1-N5cf13fdd1207167c:Q>"),
            ("99999999999999999999", "99999999999999999999"),
            ("1700000000 bytes of \u{e9}1", "1700000000 bytes of \u{e9}1"),
        ] {
            assert_eq!(with_hex_ids(text), shown);
        }
    }
}

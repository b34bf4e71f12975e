//! Logging settings, and the buffer of recent warnings that they carry. `logging` applies them.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::de::{Deserialize, Deserializer, Error, MapAccess, Visitor};
use serde_json::Value;
use tracing_subscriber::fmt::MakeWriter;

use super::text::fold_case;

/// Capacity of [`Recent`].
const LINES_MAX: usize = 50;
/// [`Recent`] truncates longer lines.
const LINE_BYTES_MAX: usize = 2 << 10;

/// Logging settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Log {
    /// The least severe level that is written.
    pub level: LogLevel,
    /// The line format. `None` selects console format on a terminal and JSON elsewhere.
    pub format: Option<LogFormat>,
    /// The destinations. Each receives every line.
    pub outputs: Vec<LogOutput>,
    /// Rotation of file outputs; `None` disables it.
    pub rotation: Option<Rotation>,
    /// Buffer of recent warnings for diagnostics, filled once `logging::init` has run.
    pub recent: Recent,
}

/// etcd's log levels. `Panic` and `Fatal` write errors only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the variants are standard log levels")]
pub enum LogLevel {
    Debug,
    Info,
    Warn,
    Error,
    Panic,
    Fatal,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// One JSON object per line.
    Json,
    /// Human-readable text.
    Console,
}

/// A destination for log lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard error; etcd's `default` and `stderr`.
    Stderr,
    /// Standard output.
    Stdout,
    /// The systemd journal, with one entry per line.
    Journal,
    /// Appended to a file.
    File(PathBuf),
    /// Discards all lines.
    Off,
}

/// The options of `--log-rotation-config-json`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rotation {
    /// Size at which the file is rotated; 0 means 100.
    pub size_megabytes: u64,
    /// Age at which a rotated file is deleted; 0 means never.
    pub age_days: u32,
    /// Number of rotated files to keep; 0 keeps all.
    pub files: usize,
    /// Compress rotated files with gzip.
    pub compress: bool,
}

/// Follows Go's `encoding/json`: keys match in any case, the last duplicate wins, null is skipped.
impl<'de> Deserialize<'de> for Rotation {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(RotationVisitor)
    }
}

struct RotationVisitor;

impl<'de> Visitor<'de> for RotationVisitor {
    type Value = Rotation;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Rotation, A::Error> {
        let mut rotation = Rotation::default();
        while let Some((key, value)) = map.next_entry::<String, Value>()? {
            let invalid = |expected| A::Error::custom(format!("{key} must be {expected}"));
            // A negative limit counts as 0.
            let limit = || value.as_u64().or(value.is_i64().then_some(0)).ok_or_else(|| invalid("an integer"));
            let switch = || value.as_bool().ok_or_else(|| invalid("true or false"));
            match fold_case(&key).as_str() {
                _ if value.is_null() => {}
                "maxsize" => rotation.size_megabytes = limit()?,
                "maxage" => rotation.age_days = limit()?.try_into().unwrap_or(u32::MAX),
                "maxbackups" => rotation.files = limit()?.try_into().unwrap_or(usize::MAX),
                "compress" => rotation.compress = switch()?,
                // Names always use UTC, so that they sort by age across daylight saving changes.
                "localtime" => switch().map(drop)?,
                _ => {}
            }
        }
        Ok(rotation)
    }
}

/// A ring buffer of recent warnings and errors, so that diagnostics can show them without access to
/// the member's log. Clones share the buffer.
#[derive(Clone, Debug, Default)]
pub struct Recent(Arc<Mutex<VecDeque<String>>>);

impl Recent {
    /// Returns a copy of the lines, oldest first.
    pub fn lines(&self) -> Vec<String> {
        self.0.lock().iter().cloned().collect()
    }
}

/// Always equal, so that buffered lines do not affect the comparison of configurations.
impl PartialEq for Recent {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Recent {}

impl Write for Recent {
    /// Stores one line. `tracing` writes each event with a single call.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let truncated = &line[..line.len().min(LINE_BYTES_MAX)];
        let mut lines = self.0.lock();
        if lines.len() == LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(String::from_utf8_lossy(truncated).trim_end().to_owned());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for Recent {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        self.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_keeps_the_newest_lines_and_truncates_them() {
        let mut recent = Recent::default();
        for number in 0..LINES_MAX + 3 {
            recent.write_all(format!("{number}{}\n", "x".repeat(LINE_BYTES_MAX)).as_bytes()).unwrap();
        }
        let lines = recent.lines();
        assert!(lines.len() == LINES_MAX && lines[0].starts_with("3x") && lines[0].len() == LINE_BYTES_MAX);
    }
}

//! In-memory ring buffer of recent warnings and errors, so that diagnostics can show them without
//! access to the member's log.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use tracing_subscriber::fmt::MakeWriter;

/// Capacity of the buffer.
const LINES_MAX: usize = 50;
/// Longer lines are truncated.
const LINE_BYTES_MAX: usize = 2 << 10;

/// The most recent log lines. Clones share the buffer.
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

/// Returns everything logged on this thread while `action` runs.
#[cfg(test)]
pub fn capture_logs(action: impl FnOnce()) -> String {
    let recent = Recent::default();
    let subscriber = tracing_subscriber::fmt().with_writer(recent.clone()).finish();
    tracing::subscriber::with_default(subscriber, action);
    recent.lines().join("\n")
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

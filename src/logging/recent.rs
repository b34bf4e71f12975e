//! The newest warnings, kept in memory for whoever asks how a member is and has no look at its log.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use tracing_subscriber::fmt::MakeWriter;

/// So many lines.
const LINES_MAX: usize = 50;
/// Of a longer line the beginning.
const LINE_BYTES_MAX: usize = 2 << 10;

/// Lines of the log, the oldest first. Clones are the same.
#[derive(Clone, Debug, Default)]
pub struct Recent(Arc<Mutex<VecDeque<String>>>);

impl Recent {
    /// Copies of them.
    pub fn lines(&self) -> Vec<String> {
        self.0.lock().iter().cloned().collect()
    }
}

/// What was logged is no part of a configuration.
impl PartialEq for Recent {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Recent {}

impl Write for Recent {
    /// Takes one whole line, as `tracing` writes them.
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

/// What is logged on this thread while `act` runs.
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

//! The bounded queue and the writer thread of one log output. A thread that logs never waits for
//! I/O, and a blocked output does not delay the others.
//!
//! A full queue drops its oldest lines, because the newest ones explain an exit. `tracing-appender`
//! is not used because it drops the newest, limits lines instead of bytes, and flushes only once.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use crate::log_backlog::{self, Unwritten};

/// Limit on the queued text of one output: several thousand lines.
const QUEUED_BYTES_MAX: usize = 1 << 20;

/// A writer that never blocks. Each write must consist of complete lines.
#[derive(Default)]
pub struct Queue {
    // Never held during I/O.
    state: Mutex<State>,
    pushed: Condvar,
}

#[derive(Default)]
struct State {
    texts: VecDeque<(Vec<u8>, Unwritten)>,
    bytes: usize,
    /// True if lines were dropped since the last warning about that.
    has_gap: bool,
}

impl Queue {
    /// Starts a thread that writes to `output` for the rest of the process.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(mut output: Box<dyn Write + Send>) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let source = queue.clone();
        std::thread::Builder::new().name("log".into()).spawn(move || {
            loop {
                source.write_next(&mut output);
            }
        })?;
        Ok(queue)
    }

    fn write_next(&self, output: &mut dyn Write) {
        let (text, _unwritten) = {
            let mut state = self.state.lock();
            self.pushed.wait_while(&mut state, |state| state.texts.is_empty());
            state.pop()
        };
        if output.write_all(&text).and_then(|()| output.flush()).is_err() {
            self.state.lock().count_dropped(&text);
        } else if std::mem::take(&mut self.state.lock().has_gap) {
            let total = log_backlog::dropped_lines();
            tracing::warn!(total, "dropped log lines, because an output was blocked or failed");
        }
    }
}

impl State {
    fn pop(&mut self) -> (Vec<u8>, Unwritten) {
        let oldest = self.texts.pop_front().expect("the queue is not empty");
        self.bytes -= oldest.0.len();
        oldest
    }

    fn count_dropped(&mut self, text: &[u8]) {
        log_backlog::count_dropped(text.split_inclusive(|byte| *byte == b'\n').count() as u64);
        self.has_gap = true;
    }
}

impl Write for &Queue {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let mut state = self.state.lock();
        while state.bytes > QUEUED_BYTES_MAX.saturating_sub(text.len()) {
            let (oldest, _) = state.pop();
            state.count_dropped(&oldest);
        }
        state.bytes += text.len();
        state.texts.push_back((text.to_vec(), Unwritten::default()));
        self.pushed.notify_one();
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logging::capture_logs;

    #[test]
    fn overflow_and_write_errors_drop_the_oldest_lines_and_are_reported() {
        let (queue, mut output) = (Queue::default(), Vec::new());
        for letter in *b"abcdef" {
            (&queue).write_all(&vec![letter; QUEUED_BYTES_MAX / 4]).unwrap();
        }
        let mut full_disk: &mut [u8] = &mut [];
        queue.write_next(&mut full_disk);
        let log = capture_logs(|| (0..3).for_each(|_| queue.write_next(&mut output)));
        output.dedup();
        assert_eq!(output, b"def");
        assert!(log.lines().count() == 1 && log.contains("total=3"), "{log}");
    }
}

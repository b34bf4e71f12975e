//! Shows the progress of a long command on stderr.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::config::go_parse::{byte_size, go_duration};

use crate::args::are_hints_allowed;

/// Leaves room for the text on a terminal of 80 columns.
const BAR_COLUMNS: usize = 12;
/// The interval between redraws of the progress bar.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between progress lines in a pipe or file.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);

/// A progress indicator on stderr. Redraws one line on a terminal, and otherwise appends lines.
pub(crate) struct Progress {
    clock: Clock,
    is_enabled: bool,
    is_terminal: bool,
    interval: Duration,
    next_update: Duration,
    /// The label of the current step, and its start.
    step: (&'static str, Duration),
}

impl Progress {
    /// Starts tracking an operation.
    pub(crate) fn new() -> Self {
        let is_terminal = io::stderr().is_terminal();
        let interval = if is_terminal { PROGRESS_INTERVAL } else { PROGRESS_LINE_INTERVAL };
        Self {
            clock: Clock::system(),
            is_enabled: are_hints_allowed(),
            is_terminal,
            interval,
            next_update: interval,
            step: ("", Duration::ZERO),
        }
    }

    /// Reports that `bytes` of `total` are done. Redraws are rate-limited, so this is cheap enough
    /// to call for every record.
    pub(crate) fn update(&mut self, bytes: u64, total: u64) {
        if self.is_enabled && self.clock.now() >= self.next_update {
            self.next_update = self.clock.now() + self.interval;
            let (label, start) = self.step;
            let left = time_left(self.clock.now() - start, bytes, total);
            let left = left.map(|left| format!(", {} left", go_duration(left))).unwrap_or_default();
            self.draw(format!("{label} {}{left}", render_bar(bytes, total)).trim_start());
        }
    }

    /// Like [`Progress::update`], for an operation with several steps.
    pub(crate) fn update_step(&mut self, label: &'static str, bytes: u64, total: u64) {
        if self.step.0 == label {
            self.update(bytes, total);
        } else {
            self.step = (label, self.clock.now());
        }
    }

    /// Shows a message immediately, for a phase of unknown length.
    pub(crate) fn set_message(&mut self, text: &str) {
        if self.is_enabled && (self.is_terminal || self.clock.now() >= self.interval) {
            self.next_update += PROGRESS_INTERVAL;
            self.draw(text);
        }
    }

    /// Shows one line. A write error disables further output.
    fn draw(&mut self, text: &str) {
        let (start, end) = if self.is_terminal { ("\r", "\x1b[K") } else { ("", "\n") };
        self.is_enabled = write!(io::stderr(), "{start}{text}{end}").is_ok();
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_enabled && self.is_terminal && self.next_update > PROGRESS_INTERVAL {
            self.draw("");
        }
    }
}

/// Renders a progress bar followed by the byte counts.
fn render_bar(bytes: u64, total: u64) -> String {
    let filled = (u128::from(bytes.min(total)) * BAR_COLUMNS as u128 / u128::from(total.max(1))) as usize;
    format!("[{:BAR_COLUMNS$}] {} of {}", "=".repeat(filled), byte_size(bytes), byte_size(total))
}

/// Extrapolates from the `elapsed` time. Returns `None` before the first byte.
fn time_left(elapsed: Duration, bytes: u64, total: u64) -> Option<Duration> {
    let seconds = elapsed.as_secs_f64() * total.saturating_sub(bytes) as f64 / bytes as f64;
    Duration::try_from_secs_f64(seconds.ceil()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_bar_fills_proportionally() {
        assert_eq!(render_bar(1000, 3000), "[====        ] 1.0 kB of 3.0 kB");
        let filled = |bytes, total| render_bar(bytes, total).matches('=').count();
        assert_eq!([filled(0, 0), filled(9, 1), filled(u64::MAX, u64::MAX)], [0, BAR_COLUMNS, BAR_COLUMNS]);
    }

    #[test]
    fn time_left_follows_the_rate() {
        assert_eq!(time_left(Duration::from_secs(10), 100, 400), Some(Duration::from_secs(30)));
        assert_eq!(time_left(Duration::from_secs(10), 0, 400), None);
    }
}

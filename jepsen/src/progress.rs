//! Prints what a long command is doing. Runners set the activity, and `main` starts the printer.

use std::io::Write;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Interval between progress lines.
const INTERVAL: Duration = Duration::from_secs(10);

static ACTIVITY: Mutex<String> = Mutex::new(String::new());

/// Replaces the activity that the next progress line shows.
pub fn set(activity: impl Into<String>) {
    *ACTIVITY.lock() = activity.into();
}

/// Prints progress lines to stderr until the process exits. It uses a thread, because checkers
/// block the runtime.
pub fn start() {
    let started = Instant::now();
    set("running");
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(INTERVAL);
            let line = format!("[{:>4} s] {}\n", started.elapsed().as_secs(), ACTIVITY.lock());
            if std::io::stderr().write_all(line.as_bytes()).is_err() {
                return;
            }
        }
    });
}

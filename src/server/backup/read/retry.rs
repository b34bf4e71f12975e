//! Repeats the requests of a tool while the backup store is unavailable.

use std::io;
use std::time::Duration;

use backon::{BlockingRetryable, ExponentialBuilder};
use kelson_base::backoff;
use kelson_base::clock::Clock;
use kelson_base::config::go_parse::go_duration;
use parking_lot::Mutex;

use super::is_transient;

/// How long a request is repeated.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
const DELAYS: ExponentialBuilder = backoff::doubling(Duration::from_millis(100), Duration::from_secs(5));
/// The shortest time between two notices, however many requests are in flight.
const NOTICE_INTERVAL: Duration = Duration::from_secs(15);

/// Receives a notice for the operator.
pub(crate) type OnRetry = Box<dyn Fn(&str) + Send + Sync>;

/// The retry policy of all requests to one store.
pub(super) struct Retry {
    clock: Clock,
    timeout: Duration,
    on_retry: OnRetry,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    next_notice: Duration,
    /// True from a timeout to the next success. Requests then get one attempt, so that a long
    /// outage does not cost a timeout per object.
    has_timed_out: bool,
}

impl Retry {
    pub(crate) fn new(timeout: Duration, on_retry: OnRetry) -> Self {
        Self { clock: Clock::system(), timeout, on_retry, state: Mutex::default() }
    }

    /// Calls `request` until it succeeds, fails permanently or has failed for the timeout.
    pub(crate) fn run<T>(&self, request: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut deadline = None;
        let is_worth_repeating = |error: &io::Error| {
            is_transient(error) && self.has_time(*deadline.get_or_insert(self.clock.now() + self.timeout), error)
        };
        let response = request.retry(DELAYS).sleep(std::thread::sleep).when(is_worth_repeating).call()?;
        self.state.lock().has_timed_out = false;
        Ok(response)
    }

    /// Returns true if a request may be repeated after `error`, and then tells the operator now and again.
    fn has_time(&self, deadline: Duration, error: &io::Error) -> bool {
        let now = self.clock.now();
        let mut state = self.state.lock();
        state.has_timed_out |= now >= deadline;
        if !state.has_timed_out && now >= state.next_notice {
            state.next_notice = now + NOTICE_INTERVAL;
            let left = go_duration(Duration::from_secs(deadline.saturating_sub(now).as_secs()));
            (self.on_retry)(&format!("the backup store is unavailable; retrying for up to {left}: {error}"));
        }
        !state.has_timed_out
    }
}

//! Repeats the requests of a tool while the backup store is unavailable.

use std::io;
use std::time::Duration;

use parking_lot::Mutex;

use super::is_transient;
use crate::base::clock::Clock;
use crate::config::go_parse::go_duration;

/// How long a request is repeated.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(5);
/// The shortest time between two notices, however many requests are in flight.
const NOTICE_INTERVAL: Duration = Duration::from_secs(15);

/// Receives a notice for the operator.
pub type OnRetry = Box<dyn Fn(&str) + Send + Sync>;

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
    pub fn new(timeout: Duration, on_retry: OnRetry) -> Self {
        Self { clock: Clock::system(), timeout, on_retry, state: Mutex::default() }
    }

    /// Calls `request` until it succeeds, fails permanently or has failed for the timeout.
    pub fn run<T>(&self, mut request: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut deadline = None;
        let mut delay = DELAY_MIN;
        loop {
            let error = match request() {
                Ok(response) => {
                    self.state.lock().has_timed_out = false;
                    return Ok(response);
                }
                Err(error) if is_transient(&error) => error,
                Err(error) => return Err(error),
            };
            let now = self.clock.now();
            let left = deadline.get_or_insert(now + self.timeout).saturating_sub(now);
            let mut state = self.state.lock();
            if left.is_zero() || state.has_timed_out {
                state.has_timed_out = true;
                return Err(error);
            }
            if now >= state.next_notice {
                state.next_notice = now + NOTICE_INTERVAL;
                let left = go_duration(Duration::from_secs(left.as_secs()));
                (self.on_retry)(&format!("the backup store is unavailable; retrying for up to {left}: {error}"));
            }
            drop(state);
            std::thread::sleep(delay.min(left));
            delay = DELAY_MAX.min(delay * 2);
        }
    }
}

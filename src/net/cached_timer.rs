//! The time as HTTP/2 asks for it: as it was when the connection's turn began.
//!
//! The `hyper` crate notes with each frame when it came, to know when a client was last heard of. That is for the
//! connection's own pings, which are hours or at least seconds apart, and cost a get five readings of the clock.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;

/// The runtime's timer, for one connection. Clones are the same.
#[derive(Clone, Debug)]
pub struct TurnTimer {
    timer: TokioTimer,
    opened: Instant,
    /// When the turn began, since then.
    nanos: Arc<AtomicU64>,
}

impl TurnTimer {
    /// For a connection that is open now.
    pub fn new() -> Self {
        let timer = TokioTimer::new();
        Self { opened: timer.now(), timer, nanos: Arc::default() }
    }

    /// Looks at the clock: a turn begins.
    pub fn look(&self) {
        let since = self.timer.now().saturating_duration_since(self.opened);
        self.nanos.store(since.as_nanos() as u64, Ordering::Relaxed);
    }
}

impl Timer for TurnTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.timer.sleep(duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.timer.sleep_until(deadline)
    }

    fn now(&self) -> Instant {
        self.opened + Duration::from_nanos(self.nanos.load(Ordering::Relaxed))
    }

    fn reset(&self, sleep: &mut Pin<Box<dyn Sleep>>, deadline: Instant) {
        self.timer.reset(sleep, deadline);
    }
}

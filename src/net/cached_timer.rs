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
pub struct CachedTimer {
    timer: TokioTimer,
    created_at: Instant,
    /// When the turn began, since then.
    elapsed_nanos: Arc<AtomicU64>,
}

impl CachedTimer {
    /// For a connection that is open now.
    pub fn new() -> Self {
        let timer = TokioTimer::new();
        Self { created_at: timer.now(), timer, elapsed_nanos: Arc::default() }
    }

    /// Looks at the clock: a turn begins.
    pub fn refresh(&self) {
        let elapsed = self.timer.now().saturating_duration_since(self.created_at);
        self.elapsed_nanos.store(elapsed.as_nanos() as u64, Ordering::Relaxed);
    }
}

impl Timer for CachedTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.timer.sleep(duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.timer.sleep_until(deadline)
    }

    fn now(&self) -> Instant {
        self.created_at + Duration::from_nanos(self.elapsed_nanos.load(Ordering::Relaxed))
    }

    fn reset(&self, sleep: &mut Pin<Box<dyn Sleep>>, deadline: Instant) {
        self.timer.reset(sleep, deadline);
    }
}

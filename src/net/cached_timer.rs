//! A `hyper` timer that reads the clock once per poll of a connection.
//!
//! `hyper` timestamps every frame for its keepalive pings, which costs five clock reads per Range
//! call. The pings are seconds to hours apart, so a cached time is precise enough.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;

/// A tokio timer with a cached `now`, for one connection. Clones share the cache.
#[derive(Clone, Debug)]
pub struct CachedTimer {
    timer: TokioTimer,
    created_at: Instant,
    /// Time from `created_at` to the last refresh.
    elapsed_nanos: Arc<AtomicU64>,
}

impl CachedTimer {
    /// Creates a timer for a new connection.
    pub fn new() -> Self {
        let timer = TokioTimer::new();
        Self { created_at: timer.now(), timer, elapsed_nanos: Arc::default() }
    }

    /// Updates the cached time. Called before each poll of the connection.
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

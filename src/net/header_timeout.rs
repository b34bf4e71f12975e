//! How long a client may take for the head of a request by HTTP/1.
//!
//! The `hyper` crate has one limit for that and for the time between two requests, which is long: whoever keeps a connection for later is not to
//! find it closed. So this stands in for its timer. As long as nothing comes, the limit is the long one, and a short one from when a request has
//! begun.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};

use super::cached_timer::CachedTimer;

/// The timer of one connection, for nothing but heads.
#[derive(Debug)]
pub struct HeaderTimer {
    timer: CachedTimer,
    timeout: Duration,
    /// Turns true whenever something comes.
    has_input: Arc<AtomicBool>,
    /// The first request has begun when HTTP/1 is told from HTTP/2 by it.
    is_first: AtomicBool,
}

impl HeaderTimer {
    /// Whoever has begun a request has so long to come to the end of its head.
    pub fn new(timer: CachedTimer, timeout: Duration, has_input: Arc<AtomicBool>) -> Self {
        Self { timer, timeout, has_input, is_first: AtomicBool::new(true) }
    }
}

impl Timer for HeaderTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.has_input.store(self.is_first.swap(false, Ordering::Relaxed), Ordering::Relaxed);
        let (timer, sleep) = (self.timer.clone(), self.timer.sleep_until(deadline));
        Box::pin(HeaderSleep {
            timer,
            timeout: self.timeout,
            has_input: self.has_input.clone(),
            sleep,
            request_started: false,
        })
    }

    fn now(&self) -> Instant {
        self.timer.now()
    }
}

/// Until a head is too late.
struct HeaderSleep {
    timer: CachedTimer,
    timeout: Duration,
    has_input: Arc<AtomicBool>,
    sleep: Pin<Box<dyn Sleep>>,
    request_started: bool,
}

impl Sleep for HeaderSleep {}

impl Future for HeaderSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if !self.request_started && self.has_input.load(Ordering::Relaxed) {
            self.request_started = true;
            self.sleep = self.timer.sleep(self.timeout);
        }
        self.sleep.as_mut().poll(cx)
    }
}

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

use super::cached_timer::TurnTimer;

/// The timer of one connection, for nothing but heads.
#[derive(Debug)]
pub struct HeadTimer {
    timer: TurnTimer,
    patience: Duration,
    /// Turns true whenever something comes.
    heard: Arc<AtomicBool>,
    /// The first request has begun when HTTP/1 is told from HTTP/2 by it.
    is_first: AtomicBool,
}

impl HeadTimer {
    /// Whoever has begun a request has so long to come to the end of its head.
    pub fn new(timer: TurnTimer, patience: Duration, heard: Arc<AtomicBool>) -> Self {
        Self { timer, patience, heard, is_first: AtomicBool::new(true) }
    }
}

impl Timer for HeadTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.heard.store(self.is_first.swap(false, Ordering::Relaxed), Ordering::Relaxed);
        let (timer, limit) = (self.timer.clone(), self.timer.sleep_until(deadline));
        Box::pin(Wait { timer, patience: self.patience, heard: self.heard.clone(), limit, has_begun: false })
    }

    fn now(&self) -> Instant {
        self.timer.now()
    }
}

/// Until a head is too late.
struct Wait {
    timer: TurnTimer,
    patience: Duration,
    heard: Arc<AtomicBool>,
    limit: Pin<Box<dyn Sleep>>,
    has_begun: bool,
}

impl Sleep for Wait {}

impl Future for Wait {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if !self.has_begun && self.heard.load(Ordering::Relaxed) {
            self.has_begun = true;
            self.limit = self.timer.sleep(self.patience);
        }
        self.limit.as_mut().poll(cx)
    }
}

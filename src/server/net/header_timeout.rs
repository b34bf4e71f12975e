//! A timeout for reading HTTP/1 request headers, installed by `listener`.
//!
//! `hyper` uses one timeout for both the headers and the idle time between requests. The idle
//! timeout must be long, so that pooled connections stay open. This timer applies it until the
//! first byte of a request arrives, and then switches to a short timeout.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;

/// The header timer of one connection.
#[derive(Debug)]
pub(crate) struct HeaderTimer {
    timer: TokioTimer,
    timeout: Duration,
    /// Set whenever bytes arrive.
    has_input: Arc<AtomicBool>,
    /// True for the first request, whose timeout also covers the wait for its first byte.
    is_first: AtomicBool,
}

impl HeaderTimer {
    /// `timeout` runs from the first byte of a request to the end of its headers.
    pub(crate) fn new(timeout: Duration, has_input: Arc<AtomicBool>) -> Self {
        Self { timer: TokioTimer::new(), timeout, has_input, is_first: AtomicBool::new(true) }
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

/// Completes when the idle timeout or the header timeout expires.
struct HeaderSleep {
    timer: TokioTimer,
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

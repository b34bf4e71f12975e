//! A connection on which nothing comes rests: the memory of the buffer into which HTTP/2 reads goes back to the system.
//!
//! That buffer is `h2`'s and has 8 KiB, or more where long frames came. Only the part behind what was read is ever lent to a socket, and
//! `h2` begins at its start again when that is used up. So the part is filled with frames of a type that nobody knows, which HTTP/2 has
//! to pass over (RFC 9113, 5.5). The next read is lent the whole buffer, and gives its pages back. Nothing is touched but what a read may
//! write to anyway: with an `h2` that reads in another way nothing is saved, and nothing breaks.
//!
//! A rest costs a wake-up, a system call and two page faults. Whoever is found reading, or has rested for little, is looked at half
//! as often from then on: a busy connection once a minute. Called by `gather` at every read.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use hyper::rt::ReadBufCursor;
use tokio::time::Sleep;

use crate::base::mmap;

/// A connection rests when nothing has come for so long, …
const QUIET_MIN: Duration = Duration::from_millis(500);
/// … doubled at most so often.
const DOUBLINGS_MAX: u8 = 7;
/// A shorter rest was not worth its cost.
const WORTH_SECONDS: u32 = 10;

/// Before each frame: length, type, flags, stream.
const HEAD_BYTES: usize = 9;
/// No registered type, and one of those that draft-bishop-httpbis-grease keeps free for frames that mean nothing.
const UNKNOWN: u8 = 0x0b;
/// What such a frame holds at most; HTTP/2 allows 16 KiB.
static ZEROES: [u8; 4096] = [0; _];

/// When a connection over `S` rests.
pub struct Rest<S> {
    /// Whether it speaks HTTP/2, which has been given whole frames only.
    is_between_frames: fn(&S) -> bool,
    /// Until the next look; `None` while it rests, and before anything came.
    quiet: Option<Pin<Box<Sleep>>>,
    /// When its last rest began, by the member's clock.
    since_seconds: Option<u32>,
    doublings: u8,
    /// Whether something came since `quiet` began.
    has_read: bool,
    /// The last read has filled the buffer.
    is_filled: bool,
}

impl<S> Rest<S> {
    /// For a new connection.
    pub fn new(is_between_frames: fn(&S) -> bool) -> Self {
        Self { is_between_frames, quiet: None, since_seconds: None, doublings: 0, has_read: false, is_filled: false }
    }

    /// Whether [`Rest::look`] has something to do before the next read.
    #[inline]
    pub fn is_due(&self) -> bool {
        self.quiet.as_ref().map_or(self.is_filled, |quiet| quiet.is_elapsed())
    }

    /// Notes that something came.
    #[inline]
    pub fn note_read(&mut self, now: Duration, cx: &mut Context<'_>) {
        match self.quiet {
            Some(_) => self.has_read = true,
            None => self.wake(now, cx),
        }
    }

    /// Goes a step towards a rest; returns whether it has filled the buffer, in place of a read.
    #[cold]
    pub fn look(&mut self, socket: &S, now: Duration, cx: &mut Context<'_>, buffer: &mut ReadBufCursor<'_>) -> bool {
        if std::mem::take(&mut self.is_filled) {
            give_back(buffer);
        } else if std::mem::take(&mut self.has_read) {
            self.wait(self.doublings + 1, cx);
        } else {
            (self.quiet, self.since_seconds) = (None, Some(now.as_secs() as u32));
            self.is_filled = (self.is_between_frames)(socket) && fill(buffer);
        }
        self.is_filled
    }

    #[cold]
    fn wake(&mut self, now: Duration, cx: &mut Context<'_>) {
        let was_short = |since| (now.as_secs() as u32).saturating_sub(since) < WORTH_SECONDS;
        self.wait(if self.since_seconds.is_some_and(was_short) { self.doublings + 1 } else { 0 }, cx);
    }

    /// The timer is polled once, for the waker's sake: a look at it costs less.
    fn wait(&mut self, doublings: u8, cx: &mut Context<'_>) {
        self.doublings = doublings.min(DOUBLINGS_MAX);
        let quiet = self.quiet.insert(Box::pin(tokio::time::sleep(QUIET_MIN * (1 << self.doublings))));
        if quiet.as_mut().poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
    }
}

/// Fills a buffer to its last byte with frames that mean nothing, unless there is no room for one.
fn fill(buffer: &mut ReadBufCursor<'_>) -> bool {
    if buffer.remaining() < HEAD_BYTES {
        return false;
    }
    for frames_left in (1..=buffer.remaining().div_ceil(ZEROES.len())).rev() {
        let len = buffer.remaining() / frames_left - HEAD_BYTES;
        let [_, a, b, c] = (len as u32).to_be_bytes();
        buffer.put_slice(&[a, b, c, UNKNOWN, 0, 0, 0, 0, 0]);
        buffer.put_slice(&ZEROES[..len]);
    }
    true
}

#[expect(unsafe_code, reason = "hyper has no safe way to a buffer but one that writes all of it")]
fn give_back(buffer: &mut ReadBufCursor<'_>) {
    // SAFETY: no byte that was initialised becomes uninitialised.
    mmap::discard(unsafe { buffer.as_mut() });
}

#[cfg(test)]
mod tests;

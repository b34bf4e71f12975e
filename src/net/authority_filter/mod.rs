//! Lets clients call their server whatever they like: a request whose `:authority` is no host and port reaches HTTP/2
//! without one.
//!
//! gRPC clients put there what they were told to connect to: clientv3 3.5.0 says `#initially=[http://h:2379]`, older ones
//! `http://h:2379`, others a socket's path or nothing. Go's servers do not look at it, and neither do we, but the `h2`
//! crate resets such a stream while it makes an `http::Uri` of it, before anybody can say otherwise. A patched `h2` would
//! not reach programs that embed this library, for cargo heeds `[patch]` in the topmost workspace only. So this stands
//! between the socket and HTTP/2. It needs no care when `h2` is updated: what it gives on is plain HTTP/2, and should `h2`
//! accept any authority one day, this file and its line in `listen` can go.
//!
//! Bytes pass as they came, and frames are only counted off, until an odd authority comes. From then on the headers of
//! that connection are written anew, without it and without references to earlier headers: HPACK compresses against a table that
//! both ends keep, and with one header gone `h2` would count other positions in it than the client does. For the same
//! reason the table is kept here from the first request on, which costs a look at each byte of a request's headers.

mod hpack;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::ping_policy::Pings;
use super::recv_backlog::Streams;
use hpack::Headers;

/// What HTTP/2 begins with.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Before each frame: length, type, flags, stream.
const HEAD_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITY: u8 = 32;

/// The largest frame that HTTP/2 allows unless asked for more, which we never do.
const FRAME_BYTES_MAX: usize = 1 << 14;
/// Frames and bytes that one request's headers may take while they are held here; HTTP/2 itself allows less.
const HEADER_FRAMES_MAX: usize = 64;
const HEADER_BYTES_MAX: usize = 128 << 10;

/// A socket on which any `:authority` is good.
pub struct Lenient<S> {
    socket: S,
    frames: Frames,
    /// A frame of which not all has come.
    held: BytesMut,
    /// To be read before anything else.
    ready: BytesMut,
}

impl<S> Lenient<S> {
    /// Over a connected socket. `greeted` turns true when the client has shown that it speaks HTTP: by its first request,
    /// or by agreeing to our settings.
    pub fn new(socket: S, greeted: Arc<AtomicBool>) -> Self {
        let (stage, headers) = (Stage::Preface, Headers::default());
        let frames = Frames { stage, rest: 0, headers, greeted, pings: None, streams: None, heard: None };
        Self { socket, frames, held: BytesMut::new(), ready: BytesMut::new() }
    }

    /// The same, with those who count the client's pings, and what comes on streams that go on.
    pub(super) fn counted_by(mut self, pings: Option<Pings>, streams: Option<Streams>) -> Self {
        (self.frames.pings, self.frames.streams) = (pings, streams);
        self
    }

    /// The same; `heard` turns true whenever something comes by HTTP/1.
    pub(super) fn heard_by(mut self, heard: Arc<AtomicBool>) -> Self {
        self.frames.heard = Some(heard);
        self
    }

    /// Whether any frame may be read next: the client has greeted by HTTP/2, and neither a frame nor a request's headers are read in part.
    pub(super) fn is_between_frames(&self) -> bool {
        let Frames { stage, rest, greeted, .. } = &self.frames;
        let is_whole = *rest == 0 && self.held.is_empty() && self.ready.is_empty();
        *stage == Stage::Frames && is_whole && greeted.load(Ordering::Relaxed)
    }

    /// Sorts what has come: gives how many bytes from the start on may be read as they are; all others are kept.
    fn sort(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (mut at, mut as_they_are) = (0, 0);
        while at < bytes.len() {
            match self.frames.next(&bytes[at..])? {
                Next::Pass(count) => {
                    if as_they_are == at {
                        as_they_are += count;
                    } else {
                        self.ready.extend_from_slice(&bytes[at..at + count]);
                    }
                    at += count;
                }
                Next::Instead(count, frames) => {
                    self.ready.extend_from_slice(&frames);
                    at += count;
                }
                Next::Wait => {
                    self.held.extend_from_slice(&bytes[at..]);
                    break;
                }
            }
        }
        Ok(as_they_are)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Lenient<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let before = buffer.filled().len();
        while buffer.filled().len() == before && buffer.remaining() > 0 {
            if !this.ready.is_empty() {
                let count = this.ready.len().min(buffer.remaining());
                buffer.put_slice(&this.ready[..count]);
                this.ready.advance(count);
                break;
            }
            ready!(Pin::new(&mut this.socket).poll_read(cx, buffer))?;
            let new = &buffer.filled()[before..];
            if new.is_empty() {
                if this.held.is_empty() {
                    break;
                }
                // It ends within a frame, which is for HTTP/2 to judge.
                this.ready = std::mem::take(&mut this.held);
            } else if this.held.is_empty() {
                let as_they_are = this.sort(new)?;
                buffer.set_filled(before + as_they_are);
            } else {
                let mut all = std::mem::take(&mut this.held);
                all.extend_from_slice(new);
                buffer.set_filled(before);
                let as_they_are = this.sort(&all)?;
                // Before what `sort` has put there.
                let later = std::mem::take(&mut this.ready);
                all.truncate(as_they_are);
                all.unsplit(later);
                this.ready = all;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Lenient<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// What is to be done with the next bytes.
enum Next {
    /// So many may pass as they are.
    Pass(usize),
    /// In place of so many there are these.
    Instead(usize, Vec<u8>),
    /// More must come before anything can be said.
    Wait,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Nothing is known yet.
    Preface,
    /// It speaks HTTP/2.
    Frames,
    /// It speaks anything else, or what HTTP/2 will refuse: all passes.
    Open,
}

/// Where in its frames a connection is.
struct Frames {
    stage: Stage,
    /// Bytes of a frame that are still to pass.
    rest: usize,
    headers: Headers,
    greeted: Arc<AtomicBool>,
    pings: Option<Pings>,
    streams: Option<Streams>,
    heard: Option<Arc<AtomicBool>>,
}

impl Frames {
    fn next(&mut self, bytes: &[u8]) -> io::Result<Next> {
        if self.rest > 0 {
            let count = self.rest.min(bytes.len());
            self.rest -= count;
            return Ok(Next::Pass(count));
        }
        match self.stage {
            Stage::Preface => {
                let known = bytes.len().min(PREFACE.len());
                if bytes[..known] != PREFACE[..known] {
                    // HTTP/1, which has limits of its own for slow clients.
                    return Ok(self.open(bytes));
                }
                if known < PREFACE.len() {
                    return Ok(Next::Wait);
                }
                self.stage = Stage::Frames;
                Ok(Next::Pass(PREFACE.len()))
            }
            Stage::Frames => self.frame(bytes),
            Stage::Open => {
                if let Some(heard) = &self.heard {
                    heard.store(true, Ordering::Relaxed);
                }
                Ok(Next::Pass(bytes.len()))
            }
        }
    }

    fn open(&mut self, bytes: &[u8]) -> Next {
        self.greeted.store(true, Ordering::Relaxed);
        self.stage = Stage::Open;
        Next::Pass(bytes.len())
    }

    fn frame(&mut self, bytes: &[u8]) -> io::Result<Next> {
        let Some(head) = Head::of(bytes) else { return Ok(Next::Wait) };
        if head.kind != HEADERS {
            if head.kind == SETTINGS && head.flags & ACK != 0 {
                self.greeted.store(true, Ordering::Relaxed);
            }
            if head.kind == PING
                && head.flags & ACK == 0
                && let Some(pings) = &mut self.pings
            {
                pings.count();
            }
            // What is whole is asked for at once.
            if head.kind == DATA
                && head.flags & END_STREAM == 0
                && let Some(streams) = &self.streams
            {
                streams.came(head.len);
            }
            self.rest = HEAD_BYTES + head.len;
            return self.next(bytes);
        }
        let (count, block) = match Block::of(bytes) {
            Some(Block::Whole(count, block)) => (count, block),
            Some(Block::Part) => return Ok(Next::Wait),
            None => return self.give_up(bytes),
        };
        self.greeted.store(true, Ordering::Relaxed);
        match self.headers.take(&block) {
            Ok(None) => {
                self.rest = count;
                self.next(bytes)
            }
            Ok(Some(anew)) => Ok(Next::Instead(count, frames(&head, &anew))),
            Err(hpack::Malformed) => self.give_up(bytes),
        }
    }

    /// Headers that nobody can read. HTTP/2 will say so, unless it has not been told the same as we.
    fn give_up(&mut self, bytes: &[u8]) -> io::Result<Next> {
        if self.headers.are_written_anew() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "malformed HTTP/2 headers"));
        }
        Ok(self.open(bytes))
    }
}

/// The head of a frame.
struct Head {
    len: usize,
    kind: u8,
    flags: u8,
    stream: [u8; 4],
}

impl Head {
    fn of(bytes: &[u8]) -> Option<Self> {
        let [a, b, c, kind, flags, stream @ ..] = *bytes.first_chunk::<HEAD_BYTES>()?;
        Some(Self { len: u32::from_be_bytes([0, a, b, c]) as usize, kind, flags, stream })
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.len as u32).to_be_bytes()[1..]);
        out.extend_from_slice(&[self.kind, self.flags]);
        out.extend_from_slice(&self.stream);
    }
}

/// The headers of a request, still compressed.
enum Block<'a> {
    /// All of them, and how many bytes their frames take.
    Whole(usize, std::borrow::Cow<'a, [u8]>),
    /// Frames are missing.
    Part,
}

impl<'a> Block<'a> {
    /// Of a HEADERS frame and those that continue it; `None` for what is no HTTP/2.
    fn of(bytes: &'a [u8]) -> Option<Self> {
        let mut block = std::borrow::Cow::Borrowed(&[][..]);
        let mut at = 0;
        for place in 0..HEADER_FRAMES_MAX {
            let Some(head) = Head::of(&bytes[at..]) else { return Some(Self::Part) };
            let expected = if place == 0 { HEADERS } else { CONTINUATION };
            if head.kind != expected || head.len > FRAME_BYTES_MAX || at + head.len > HEADER_BYTES_MAX {
                return None;
            }
            let Some(payload) = bytes[at + HEAD_BYTES..].get(..head.len) else { return Some(Self::Part) };
            at += HEAD_BYTES + head.len;
            if place == 0 {
                block = std::borrow::Cow::Borrowed(without_padding(payload, head.flags)?);
            } else {
                block.to_mut().extend_from_slice(payload);
            }
            if head.flags & END_HEADERS != 0 {
                return Some(Self::Whole(at, block));
            }
        }
        None
    }
}

/// The headers in the payload of a HEADERS frame.
fn without_padding(mut payload: &[u8], flags: u8) -> Option<&[u8]> {
    let mut padding = 0;
    if flags & PADDED != 0 {
        padding = usize::from(*payload.split_off_first()?);
    }
    if flags & PRIORITY != 0 {
        payload = payload.get(5..)?;
    }
    payload.get(..payload.len().checked_sub(padding)?)
}

/// Frames with other headers in place of those that `first` begins.
fn frames(first: &Head, block: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEAD_BYTES + block.len());
    let count = block.len().div_ceil(FRAME_BYTES_MAX).max(1);
    for place in 0..count {
        let part = &block[place * FRAME_BYTES_MAX..block.len().min((place + 1) * FRAME_BYTES_MAX)];
        let kind = if place == 0 { HEADERS } else { CONTINUATION };
        let mut flags = if place == 0 { first.flags & !(PADDED | PRIORITY | END_HEADERS) } else { 0 };
        if place + 1 == count {
            flags |= END_HEADERS;
        }
        Head { len: part.len(), kind, flags, stream: first.stream }.put(&mut out);
        out.extend_from_slice(part);
    }
    out
}

#[cfg(test)]
mod tests;

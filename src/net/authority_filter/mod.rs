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

use super::ping_policy::PingPolicy;
use super::recv_backlog::StreamSet;
use hpack::HeaderRewriter;

/// What HTTP/2 begins with.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Before each frame: length, type, flags, stream.
const FRAME_HEADER_BYTES: usize = 9;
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
pub struct AuthorityFilter<S> {
    socket: S,
    parser: FrameParser,
    /// A frame of which not all has come.
    partial: BytesMut,
    /// To be read before anything else.
    ready: BytesMut,
}

impl<S> AuthorityFilter<S> {
    /// Over a connected socket. `greeted` turns true when the client has shown that it speaks HTTP: by its first request,
    /// or by agreeing to our settings.
    pub fn new(socket: S, is_established: Arc<AtomicBool>) -> Self {
        let (stage, headers) = (Stage::Preface, HeaderRewriter::default());
        let parser = FrameParser {
            stage,
            remaining_bytes: 0,
            headers,
            is_established,
            pings: None,
            streams: None,
            http1_activity: None,
        };
        Self { socket, parser, partial: BytesMut::new(), ready: BytesMut::new() }
    }

    /// The same, with those who count the client's pings, and what comes on streams that go on.
    pub(super) fn with_observers(mut self, pings: Option<PingPolicy>, streams: Option<StreamSet>) -> Self {
        (self.parser.pings, self.parser.streams) = (pings, streams);
        self
    }

    /// The same; `heard` turns true whenever something comes by HTTP/1.
    pub(super) fn with_http1_activity(mut self, http1_activity: Arc<AtomicBool>) -> Self {
        self.parser.http1_activity = Some(http1_activity);
        self
    }

    /// Whether any frame may be read next: the client has greeted by HTTP/2, and neither a frame nor a request's headers are read in part.
    pub(super) fn is_between_frames(&self) -> bool {
        let FrameParser { stage, remaining_bytes, is_established, .. } = &self.parser;
        let is_drained = *remaining_bytes == 0 && self.partial.is_empty() && self.ready.is_empty();
        *stage == Stage::Frames && is_drained && is_established.load(Ordering::Relaxed)
    }

    /// Sorts what has come: gives how many bytes from the start on may be read as they are; all others are kept.
    fn filter(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (mut offset, mut unchanged) = (0, 0);
        while offset < bytes.len() {
            match self.parser.next_action(&bytes[offset..])? {
                Action::Pass(count) => {
                    if unchanged == offset {
                        unchanged += count;
                    } else {
                        self.ready.extend_from_slice(&bytes[offset..offset + count]);
                    }
                    offset += count;
                }
                Action::Replace(count, frames) => {
                    self.ready.extend_from_slice(&frames);
                    offset += count;
                }
                Action::NeedMore => {
                    self.partial.extend_from_slice(&bytes[offset..]);
                    break;
                }
            }
        }
        Ok(unchanged)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityFilter<S> {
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
            let received = &buffer.filled()[before..];
            if received.is_empty() {
                if this.partial.is_empty() {
                    break;
                }
                // It ends within a frame, which is for HTTP/2 to judge.
                this.ready = std::mem::take(&mut this.partial);
            } else if this.partial.is_empty() {
                let unchanged = this.filter(received)?;
                buffer.set_filled(before + unchanged);
            } else {
                let mut combined = std::mem::take(&mut this.partial);
                combined.extend_from_slice(received);
                buffer.set_filled(before);
                let unchanged = this.filter(&combined)?;
                // Before what `sort` has put there.
                let queued = std::mem::take(&mut this.ready);
                combined.truncate(unchanged);
                combined.unsplit(queued);
                this.ready = combined;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityFilter<S> {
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
enum Action {
    /// So many may pass as they are.
    Pass(usize),
    /// In place of so many there are these.
    Replace(usize, Vec<u8>),
    /// More must come before anything can be said.
    NeedMore,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Nothing is known yet.
    Preface,
    /// It speaks HTTP/2.
    Frames,
    /// It speaks anything else, or what HTTP/2 will refuse: all passes.
    Passthrough,
}

/// Where in its frames a connection is.
struct FrameParser {
    stage: Stage,
    /// Bytes of a frame that are still to pass.
    remaining_bytes: usize,
    headers: HeaderRewriter,
    is_established: Arc<AtomicBool>,
    pings: Option<PingPolicy>,
    streams: Option<StreamSet>,
    http1_activity: Option<Arc<AtomicBool>>,
}

impl FrameParser {
    fn next_action(&mut self, bytes: &[u8]) -> io::Result<Action> {
        if self.remaining_bytes > 0 {
            let count = self.remaining_bytes.min(bytes.len());
            self.remaining_bytes -= count;
            return Ok(Action::Pass(count));
        }
        match self.stage {
            Stage::Preface => {
                let prefix_len = bytes.len().min(PREFACE.len());
                if bytes[..prefix_len] != PREFACE[..prefix_len] {
                    // HTTP/1, which has limits of its own for slow clients.
                    return Ok(self.start_passthrough(bytes));
                }
                if prefix_len < PREFACE.len() {
                    return Ok(Action::NeedMore);
                }
                self.stage = Stage::Frames;
                Ok(Action::Pass(PREFACE.len()))
            }
            Stage::Frames => self.parse_frame(bytes),
            Stage::Passthrough => {
                if let Some(http1_activity) = &self.http1_activity {
                    http1_activity.store(true, Ordering::Relaxed);
                }
                Ok(Action::Pass(bytes.len()))
            }
        }
    }

    fn start_passthrough(&mut self, bytes: &[u8]) -> Action {
        self.is_established.store(true, Ordering::Relaxed);
        self.stage = Stage::Passthrough;
        Action::Pass(bytes.len())
    }

    fn parse_frame(&mut self, bytes: &[u8]) -> io::Result<Action> {
        let Some(header) = FrameHeader::parse(bytes) else { return Ok(Action::NeedMore) };
        if header.kind != HEADERS {
            if header.kind == SETTINGS && header.flags & ACK != 0 {
                self.is_established.store(true, Ordering::Relaxed);
            }
            if header.kind == PING
                && header.flags & ACK == 0
                && let Some(pings) = &mut self.pings
            {
                pings.on_ping();
            }
            // What is whole is asked for at once.
            if header.kind == DATA
                && header.flags & END_STREAM == 0
                && let Some(streams) = &self.streams
            {
                streams.record_received(header.len);
            }
            self.remaining_bytes = FRAME_HEADER_BYTES + header.len;
            return self.next_action(bytes);
        }
        let (count, block) = match HeaderBlock::parse(bytes) {
            Some(HeaderBlock::Complete(count, block)) => (count, block),
            Some(HeaderBlock::Incomplete) => return Ok(Action::NeedMore),
            None => return self.on_malformed_headers(bytes),
        };
        self.is_established.store(true, Ordering::Relaxed);
        match self.headers.process(&block) {
            Ok(None) => {
                self.remaining_bytes = count;
                self.next_action(bytes)
            }
            Ok(Some(rewritten)) => Ok(Action::Replace(count, encode_header_frames(&header, &rewritten))),
            Err(hpack::DecodeError) => self.on_malformed_headers(bytes),
        }
    }

    /// Headers that nobody can read. HTTP/2 will say so, unless it has not been told the same as we.
    fn on_malformed_headers(&mut self, bytes: &[u8]) -> io::Result<Action> {
        if self.headers.is_rewriting() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "malformed HTTP/2 headers"));
        }
        Ok(self.start_passthrough(bytes))
    }
}

/// The head of a frame.
struct FrameHeader {
    len: usize,
    kind: u8,
    flags: u8,
    stream: [u8; 4],
}

impl FrameHeader {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let [a, b, c, kind, flags, stream @ ..] = *bytes.first_chunk::<FRAME_HEADER_BYTES>()?;
        Some(Self { len: u32::from_be_bytes([0, a, b, c]) as usize, kind, flags, stream })
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.len as u32).to_be_bytes()[1..]);
        out.extend_from_slice(&[self.kind, self.flags]);
        out.extend_from_slice(&self.stream);
    }
}

/// The headers of a request, still compressed.
enum HeaderBlock<'a> {
    /// All of them, and how many bytes their frames take.
    Complete(usize, std::borrow::Cow<'a, [u8]>),
    /// Frames are missing.
    Incomplete,
}

impl<'a> HeaderBlock<'a> {
    /// Of a HEADERS frame and those that continue it; `None` for what is no HTTP/2.
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut block = std::borrow::Cow::Borrowed(&[][..]);
        let mut offset = 0;
        for index in 0..HEADER_FRAMES_MAX {
            let Some(header) = FrameHeader::parse(&bytes[offset..]) else { return Some(Self::Incomplete) };
            let expected = if index == 0 { HEADERS } else { CONTINUATION };
            if header.kind != expected || header.len > FRAME_BYTES_MAX || offset + header.len > HEADER_BYTES_MAX {
                return None;
            }
            let Some(payload) = bytes[offset + FRAME_HEADER_BYTES..].get(..header.len) else {
                return Some(Self::Incomplete);
            };
            offset += FRAME_HEADER_BYTES + header.len;
            if index == 0 {
                block = std::borrow::Cow::Borrowed(without_padding(payload, header.flags)?);
            } else {
                block.to_mut().extend_from_slice(payload);
            }
            if header.flags & END_HEADERS != 0 {
                return Some(Self::Complete(offset, block));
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
fn encode_header_frames(first: &FrameHeader, block: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(FRAME_HEADER_BYTES + block.len());
    let count = block.len().div_ceil(FRAME_BYTES_MAX).max(1);
    for index in 0..count {
        let part = &block[index * FRAME_BYTES_MAX..block.len().min((index + 1) * FRAME_BYTES_MAX)];
        let kind = if index == 0 { HEADERS } else { CONTINUATION };
        let mut flags = if index == 0 { first.flags & !(PADDED | PRIORITY | END_HEADERS) } else { 0 };
        if index + 1 == count {
            flags |= END_HEADERS;
        }
        FrameHeader { len: part.len(), kind, flags, stream: first.stream }.encode(&mut out);
        out.extend_from_slice(part);
    }
    out
}

#[cfg(test)]
mod tests;

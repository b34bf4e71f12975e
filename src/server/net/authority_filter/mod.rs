//! A filter between the socket and `h2` that strips `:authority` headers that are not a valid host
//! and port. `listener` and the gRPC proxy wrap every connection in it.
//!
//! # Why this exists
//!
//! The `h2` crate rejects authorities that real etcd clients send. gRPC clients put their dial
//! target there: clientv3 3.5.0 sends `#initially=[http://h:2379]`, older versions send
//! `http://h:2379`, and others send a socket path or nothing. Go's server ignores the value. `h2`
//! parses it into an `http::Uri` and resets the stream before the application sees it.
//!
//! Patching `h2` would not help programs that embed kelson, because cargo honours `[patch]` only in
//! the top-level workspace. The filter emits standard HTTP/2, so it is independent of the `h2`
//! version. The rewriting can be removed if `h2` ever accepts any authority.
//!
//! # How it works
//!
//! Bytes pass through unchanged until an invalid authority arrives. From then on, every header
//! block of the connection is re-encoded without the authority and without references to HPACK's
//! dynamic table, because dropping a header makes `h2`'s table differ from the client's. The filter
//! must therefore track the client's table from the first request, at the cost of one pass over
//! each header block.
//!
//! Because it sees every frame, the filter also reports pings to `ping_policy`, DATA frames to
//! `recv_backlog` and stream resets to `listener`.

mod hpack;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::ping_policy::PingPolicy;
use crate::api::middleware::recv_backlog::StreamSet;
use hpack::HeaderRewriter;

/// The HTTP/2 client connection preface.
pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Size of a frame header: length, type, flags and stream ID.
const FRAME_HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITY: u8 = 32;

/// HTTP/2's default maximum frame size, which only the peer port raises.
const FRAME_BYTES_MAX: usize = 1 << 14;
/// Limits on the frames and bytes buffered for one header block. `h2` enforces lower limits.
const HEADER_FRAMES_MAX: usize = 64;
const HEADER_BYTES_MAX: usize = 128 << 10;

/// A socket wrapper that makes `h2` accept any `:authority`.
pub struct AuthorityFilter<S> {
    socket: S,
    parser: FrameParser,
    /// Buffered input that does not yet form a complete frame or header block.
    partial: BytesMut,
    /// Filtered output to return before reading the socket again.
    ready: BytesMut,
}

impl<S> AuthorityFilter<S> {
    /// Wraps a connected socket. `is_established` is set once the client sends its first request or
    /// acknowledges the server's SETTINGS.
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
            has_resets: None,
        };
        Self { socket, parser, partial: BytesMut::new(), ready: BytesMut::new() }
    }

    /// Reports PING frames to `pings`, and DATA frames that do not end their stream to `streams`.
    pub(super) fn with_observers(mut self, pings: Option<PingPolicy>, streams: Option<StreamSet>) -> Self {
        (self.parser.pings, self.parser.streams) = (pings, streams);
        self
    }

    /// Sets `http1_activity` whenever HTTP/1 bytes arrive.
    pub(super) fn with_http1_activity(mut self, http1_activity: Arc<AtomicBool>) -> Self {
        self.parser.http1_activity = Some(http1_activity);
        self
    }

    /// Sets `has_resets` whenever the client resets a stream.
    pub(super) fn with_reset_flag(mut self, has_resets: Arc<AtomicBool>) -> Self {
        self.parser.has_resets = Some(has_resets);
        self
    }

    /// Filters received bytes. Returns the length of the prefix that passes unchanged, and buffers
    /// the rest.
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
                // EOF in the middle of a frame. Pass the bytes on and let `h2` report it.
                this.ready = std::mem::take(&mut this.partial);
            } else if this.partial.is_empty() {
                let unchanged = this.filter(received)?;
                buffer.set_filled(before + unchanged);
            } else {
                let mut combined = std::mem::take(&mut this.partial);
                combined.extend_from_slice(received);
                buffer.set_filled(before);
                let unchanged = this.filter(&combined)?;
                // The unchanged prefix goes before the output that `filter` queued.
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

/// The parser's decision about the next input bytes.
enum Action {
    /// Pass this many bytes through unchanged.
    Pass(usize),
    /// Replace this many bytes with the given frames.
    Replace(usize, Vec<u8>),
    /// More input is needed.
    NeedMore,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The protocol is not known yet.
    Preface,
    /// The client uses HTTP/2.
    Frames,
    /// The input is another protocol or malformed HTTP/2. All bytes pass unchanged.
    Passthrough,
}

/// Tracks the frame boundaries of a connection.
struct FrameParser {
    stage: Stage,
    /// Bytes of the current frame that have yet to pass through.
    remaining_bytes: usize,
    headers: HeaderRewriter,
    is_established: Arc<AtomicBool>,
    pings: Option<PingPolicy>,
    streams: Option<StreamSet>,
    http1_activity: Option<Arc<AtomicBool>>,
    has_resets: Option<Arc<AtomicBool>>,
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
                    // HTTP/1, which has its own timeouts for slow clients.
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
            if header.kind == RST_STREAM
                && let Some(has_resets) = &self.has_resets
            {
                has_resets.store(true, Ordering::Relaxed);
            }
            // A finished request is read immediately, so it adds no backlog.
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

    /// Passes a malformed header block on for `h2` to reject. Once headers are being rewritten,
    /// `h2`'s table differs from the client's, so the connection fails here instead.
    fn on_malformed_headers(&mut self, bytes: &[u8]) -> io::Result<Action> {
        if self.headers.is_rewriting() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "malformed HTTP/2 headers"));
        }
        Ok(self.start_passthrough(bytes))
    }
}

/// An HTTP/2 frame header.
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

/// The HPACK-encoded headers of a request.
enum HeaderBlock<'a> {
    /// The total size of the frames, and the block that they carry.
    Complete(usize, std::borrow::Cow<'a, [u8]>),
    /// More frames are needed.
    Incomplete,
}

impl<'a> HeaderBlock<'a> {
    /// Parses a HEADERS frame and its CONTINUATION frames. Returns `None` if they are malformed or
    /// too large.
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

/// Strips the padding and priority fields from the payload of a HEADERS frame.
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

/// Encodes `block` as HEADERS and CONTINUATION frames, with the stream ID and flags of `first`.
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

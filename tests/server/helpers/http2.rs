//! Raw HTTP/2 and gRPC frames, for tests of requests that generated clients do not send.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use test_support::wait::WAIT_TIMEOUT;
use tokio::io::AsyncReadExt;

use super::grpc;

pub const RANGE: &str = "/etcdserverpb.KV/Range";

/// HTTP/2 frame types and flags.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RESET: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const WINDOW_UPDATE: u8 = 8;
pub const ACK: u8 = 1;
pub const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns the client's connection preface and SETTINGS frame.
pub fn client_preface(settings: &[u8]) -> Vec<u8> {
    [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, settings)].concat()
}

/// Returns the HEADERS frame of a gRPC call: POST, http, path, authority and content type, in HPACK
/// without Huffman coding.
pub fn headers_frame(stream: u32, path: &str, authority: &[u8]) -> Vec<u8> {
    let text = |text: &[u8]| [&[text.len() as u8], text].concat();
    let headers = [
        &[0x83, 0x86, 0x44][..],
        &text(path.as_bytes()),
        &[0x41],
        &text(authority),
        &[0x5f],
        &text(b"application/grpc"),
    ]
    .concat();
    frame(HEADERS, END_HEADERS, stream, &headers)
}

/// Returns the frames of a complete, valid Range call.
pub fn get(stream: u32, authority: &[u8]) -> Vec<u8> {
    let request = framed(0, &grpc::range("k", "").encode_to_vec());
    [headers_frame(stream, RANGE, authority), frame(DATA, END_STREAM, stream, &request)].concat()
}

/// Returns the frames of `count` Range calls on the first streams. Each call is cancelled at once.
pub fn cancelled_gets(count: u32) -> Vec<u8> {
    const CANCEL: [u8; 4] = [0, 0, 0, 8];
    let streams = (0..count).map(|call| 2 * call + 1);
    streams.flat_map(|stream| [headers_frame(stream, RANGE, b"h"), frame(RESET, 0, stream, &CANCEL)].concat()).collect()
}

/// Reads frames until `is_last(type, stream)` is true, and returns that frame's type.
pub async fn frames_until(socket: &mut (impl AsyncReadExt + Unpin), mut is_last: impl FnMut(u8, u32) -> bool) -> u8 {
    let reading = async {
        loop {
            let mut head = [0; 9];
            socket.read_exact(&mut head).await.expect("the connection lasts");
            let [a, b, c, kind, _, stream @ ..] = head;
            let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            socket.read_exact(&mut payload).await.expect("the connection lasts");
            if is_last(kind, u32::from_be_bytes(stream)) {
                return kind;
            }
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, reading).await.expect("a frame in time")
}

/// Prefixes `message` with a gRPC frame header.
pub fn framed(flag: u8, message: &[u8]) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(flag);
    out.put_u32(message.len() as u32);
    out.extend_from_slice(message);
    out.freeze()
}

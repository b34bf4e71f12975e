//! A fake server that takes over a member's address. It responds to every HTTP request with a
//! bare 403, as a proxy or an unrelated service might. `jepsen impostor` runs it in the member's
//! network namespace.
//!
//! [`FakePeer`] is a gRPC variant that returns one fixed message for every call.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::siege::framed;

/// The HTTP/2 client preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The response to HTTP/1.1, which etcd's peers use.
const HTTP1_FORBIDDEN: &[u8] = b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
const HEAD: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const ACKNOWLEDGED: u8 = 1;
/// The `END_HEADERS` flag.
const END_HEADERS: u8 = 4;
/// The `END_STREAM` and `END_HEADERS` flags.
const END_STREAM_AND_HEADERS: u8 = 5;
/// `:status: 403` in HPACK, with an indexed name and a literal value.
const FORBIDDEN: [u8; 5] = [8, 3, b'4', b'0', b'3'];
/// `:status: 200` and gRPC's `content-type` in HPACK. `GRPC_OK` is the trailer of a successful
/// call.
const GRPC: &[u8] = b"\x88\x0f\x10\x10application/grpc";
const GRPC_OK: &[u8] = b"\x00\x0bgrpc-status\x010";

/// Serves forever and prints one line per request.
pub fn serve(address: &str) -> io::Result<()> {
    let listener = TcpListener::bind(address)?;
    for stream in listener.incoming() {
        let stream = stream?;
        // Client disconnects are expected.
        std::thread::spawn(move || drop(reject(stream, || println!("refused"))));
    }
    Ok(())
}

/// Rejects the requests of one connection, and calls `count` for each. A TLS handshake fails on the
/// HTTP/1.1 response.
fn reject(mut stream: TcpStream, count: impl Fn()) -> io::Result<()> {
    if read_preface(&mut stream)? {
        return serve_http2(stream, |stream, id| {
            count();
            send(stream, HEADERS, END_STREAM_AND_HEADERS, id, &FORBIDDEN)
        });
    }
    count();
    stream.write_all(HTTP1_FORBIDDEN)?;
    // Closing with unread data would reset the connection before the response is read.
    io::copy(&mut stream, &mut io::sink()).map(drop)
}

/// Consumes the first bytes of a connection, and returns true if they are the HTTP/2 preface.
fn read_preface(stream: &mut TcpStream) -> io::Result<bool> {
    let mut preface = [0; PREFACE.len()];
    stream.read_exact(&mut preface)?;
    Ok(preface == PREFACE)
}

/// A gRPC server on a free port of 127.0.0.1 that returns the same message for every call, until it
/// is dropped.
pub struct FakePeer {
    /// The listening address.
    pub address: SocketAddr,
    answers: Arc<AtomicU64>,
    listening: tokio::task::JoinHandle<io::Result<()>>,
}

impl FakePeer {
    /// Starts a server that always returns `message`.
    pub async fn start(message: &impl prost::Message) -> io::Result<Self> {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await?;
        let (address, answers) = (listener.local_addr()?, Arc::<AtomicU64>::default());
        let (message, count) = (framed(&message.encode_to_vec(), false), answers.clone());
        let answer = move |stream: &mut TcpStream, id: &[u8; 4]| {
            count.fetch_add(1, Ordering::Relaxed);
            send(stream, HEADERS, END_HEADERS, id, GRPC)?;
            send(stream, DATA, 0, id, &message)?;
            send(stream, HEADERS, END_STREAM_AND_HEADERS, id, GRPC_OK)
        };
        let listening = tokio::spawn(async move {
            loop {
                let (mut stream, answer) = (listener.accept().await?.0.into_std()?, answer.clone());
                stream.set_nonblocking(false)?;
                // The thread exits when the client disconnects.
                std::thread::spawn(move || drop(read_preface(&mut stream).and_then(|_| serve_http2(stream, answer))));
            }
        });
        Ok(Self { address, answers, listening })
    }

    /// Returns the number of responses sent.
    pub fn answers(&self) -> u64 {
        self.answers.load(Ordering::Relaxed)
    }
}

impl Drop for FakePeer {
    fn drop(&mut self) {
        self.listening.abort();
    }
}

/// Implements just enough HTTP/2 to respond to each request once its headers arrive.
fn serve_http2(mut stream: TcpStream, answer: impl Fn(&mut TcpStream, &[u8; 4]) -> io::Result<()>) -> io::Result<()> {
    send(&mut stream, SETTINGS, 0, &[0; 4], &[])?;
    loop {
        let mut head = [0; HEAD];
        stream.read_exact(&mut head)?;
        let [a, b, c, kind, flags, id @ ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        stream.read_exact(&mut payload)?;
        match kind {
            HEADERS => answer(&mut stream, &id)?,
            SETTINGS if flags & ACKNOWLEDGED == 0 => send(&mut stream, SETTINGS, ACKNOWLEDGED, &id, &[])?,
            PING if flags & ACKNOWLEDGED == 0 => send(&mut stream, PING, ACKNOWLEDGED, &id, &payload)?,
            _ => {}
        }
    }
}

fn send(stream: &mut TcpStream, kind: u8, flags: u8, id: &[u8; 4], payload: &[u8]) -> io::Result<()> {
    let [_, a, b, c] = (payload.len() as u32).to_be_bytes();
    let mut frame = vec![a, b, c, kind, flags];
    frame.extend(id);
    frame.extend(payload);
    stream.write_all(&frame)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http1_request_is_rejected_and_counted() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.write_all(b"GET /raft/stream/message/1 HTTP/1.1\r\nhost: m0\r\n\r\n").unwrap();
        client.shutdown(std::net::Shutdown::Write).unwrap();
        let count = std::cell::Cell::new(0);
        reject(listener.accept().unwrap().0, || count.set(count.get() + 1)).unwrap();
        assert_eq!((io::read_to_string(client).unwrap().as_bytes(), count.get()), (HTTP1_FORBIDDEN, 1));
    }
}

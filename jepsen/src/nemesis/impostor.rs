//! A fake server that takes over a member's address. It responds to every HTTP/2 request with a
//! bare 403, as a proxy or an unrelated service might. `jepsen impostor` runs it in the member's
//! network namespace.
//!
//! [`FakePeer`] is a gRPC variant that returns one fixed message for every call.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::siege::framed;

/// Length of the HTTP/2 client preface.
const PREFACE: usize = 24;
const HEAD: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const ACKNOWLEDGED: u8 = 1;
/// The `END_HEADERS` flag.
const BEGUN: u8 = 4;
/// The `END_STREAM` and `END_HEADERS` flags.
const WHOLE: u8 = 5;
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
        std::thread::spawn(move || {
            // Client disconnects are expected.
            drop(serve_http2(stream, |stream, id| {
                println!("refused");
                send(stream, HEADERS, WHOLE, id, &FORBIDDEN)
            }));
        });
    }
    Ok(())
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
            send(stream, HEADERS, BEGUN, id, GRPC)?;
            send(stream, DATA, 0, id, &message)?;
            send(stream, HEADERS, WHOLE, id, GRPC_OK)
        };
        let listening = tokio::spawn(async move {
            loop {
                let (stream, answer) = (listener.accept().await?.0.into_std()?, answer.clone());
                stream.set_nonblocking(false)?;
                // The thread exits when the client disconnects.
                std::thread::spawn(move || drop(serve_http2(stream, answer)));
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
    let mut preface = [0; PREFACE];
    stream.read_exact(&mut preface)?;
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

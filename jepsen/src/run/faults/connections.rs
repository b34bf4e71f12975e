//! Connection scenarios. When connections exceed the file descriptor limit, the server must still
//! be able to open WAL segments. It must also close connections that never send a request.

use std::path::PathBuf;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::Finding;
use super::fixture::{Fixture, START_MAX};
use crate::history::{Action, Outcome, Value};
use crate::target::{Launch, Template};

/// The member's file descriptor limit, as an argument to `prlimit`.
const FILES_MAX: &str = "--nofile=256:256";
/// Number of connections to open, well above that limit.
const CONNECTIONS: usize = 600;
/// Connect timeout. Reaching it means that the server has stopped accepting.
const CONNECT_MAX: Duration = Duration::from_millis(200);
/// Number and size of the puts. They fill more than two segments, so even a WAL that preallocates
/// one must open a new file.
const PUTS: u64 = 48;
const PUT_BYTES: u32 = 1_000_000;
const PUT_DEADLINE: Duration = Duration::from_secs(10);
/// Maximum number of log lines about connections. One line per rejected connection could fill a
/// disk.
const LINES_MAX: usize = 20;
/// The HTTP/2 client preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Delay between the bytes that a slow client sends.
const BYTE_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit for the server to close a connection that sends no more than the preface.
const SILENCE_MAX: Duration = Duration::from_secs(45);

pub async fn descriptor_exhaustion(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let dir = tempfile::Builder::new().prefix("jepsen-").tempdir()?;
    let inside = ["prlimit", FILES_MAX, "--"].map(str::to_owned).to_vec();
    let mut server =
        template.start_as(&Launch { inside, ..template.single_member() }, &dir.path().join("data"), &log)?;
    let client = server.ready(START_MAX).await?.with_deadline(PUT_DEADLINE);
    let mut crowd = Vec::new();
    while crowd.len() < CONNECTIONS {
        let connecting = TcpStream::connect(("127.0.0.1", template.port));
        let Ok(connected) = tokio::time::timeout(CONNECT_MAX, connecting).await else { break };
        crowd.push(connected?);
    }
    let mut answered = 0;
    for operation in 0..PUTS {
        let value = Value { operation, part: 0, length: PUT_BYTES };
        let put = Action::Put { key: format!("crowd/{}", operation % 4), value, lease: 0 };
        answered += u64::from(matches!(client.perform(&put).await, Outcome::Acknowledged(_)));
        if let Some(status) = server.ended()? {
            return Ok(Finding::invalid(format!("the server exited ({status}): {}", server.log_tail())));
        }
    }
    let lines = server.log_text()?.lines().filter(|line| line.contains("connections")).count();
    let how = format!(
        "{answered} of {PUTS} puts acknowledged with {} other connections open; log lines about connections: {lines}",
        crowd.len()
    );
    Ok(if answered == PUTS && lines <= LINES_MAX { Finding::valid(how) } else { Finding::invalid(how) })
}

pub async fn idle_connections(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(template, log, false)?;
    fixture.start_healthy().await?;
    let port = template.port;
    let closed =
        tokio::try_join!(is_closed(port, b"", b""), is_closed(port, PREFACE, b""), is_closed(port, b"", PREFACE))?;
    let (nothing, preface, slow) = closed;
    let how = format!(
        "closed within {SILENCE_MAX:?}? no data: {nothing}, preface only: {preface}, preface byte by byte: {slow}"
    );
    Ok(if nothing && preface && slow { Finding::valid(how) } else { Finding::invalid(how) })
}

/// Sends `at_once`, then trickles `slowly`. Returns true if the server closes the connection in
/// time.
async fn is_closed(port: u16, at_once: &[u8], slowly: &[u8]) -> std::io::Result<bool> {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).await?;
    socket.write_all(at_once).await?;
    let (mut reading, mut writing) = socket.split();
    let trickle = async {
        for byte in slowly.chunks(1) {
            // The read half detects a closed connection.
            writing.write_all(byte).await.ok();
            tokio::time::sleep(BYTE_INTERVAL).await;
        }
        std::future::pending().await
    };
    let mut said = Vec::new();
    tokio::select! {
        ended = tokio::time::timeout(SILENCE_MAX, reading.read_to_end(&mut said)) => Ok(ended.is_ok()),
        never = trickle => never,
    }
}

//! `kelson migrate --listen-metrics-urls`: serves replication progress to Prometheus.
//!
//! The server speaks HTTP/1.0 and handles one client at a time, which is enough for a few small
//! scrapes per minute.

use std::io;
use std::time::Duration;

use kelson::config::Url;
use kelson::internal::net::socket::skip_aborted;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::progress::SharedProgress;

/// Time limit per client, because a slow client blocks all others.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_BYTES_MAX: usize = 16 << 10;

/// Binds the address in `url`.
pub async fn listen(url: &str) -> Result<TcpListener, String> {
    let flag_error = |reason: &dyn std::fmt::Display| format!("--listen-metrics-urls {url}: {reason}");
    let address = Url::parse(url).map_err(|error| flag_error(&error))?;
    if !url.starts_with("http://") {
        return Err(flag_error(&"expected a single http:// URL"));
    }
    let bound = TcpListener::bind((address.host(), address.port().unwrap_or(0))).await;
    bound.map_err(|error| flag_error(&error))
}

/// Responds to every request with the current figures.
pub async fn serve(listener: TcpListener, progress: SharedProgress) {
    loop {
        let Ok((client, _)) = skip_aborted(|| listener.accept()).await else {
            // Back off: the process may be out of file descriptors.
            tokio::time::sleep(CLIENT_TIMEOUT).await;
            continue;
        };
        // A client that disconnects or times out needs no handling.
        drop(tokio::time::timeout(CLIENT_TIMEOUT, respond(client, &progress)).await);
    }
}

async fn respond(mut client: TcpStream, progress: &SharedProgress) -> io::Result<()> {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") && request.len() < REQUEST_BYTES_MAX {
        if client.read_buf(&mut request).await? == 0 {
            return Ok(());
        }
    }
    let metrics = progress.lock().metrics();
    let (status, body) = match metrics {
        Some(body) => ("200 OK", body),
        None => ("503 Service Unavailable", "the source cluster has not responded yet\n".to_owned()),
    };
    let headers =
        format!("HTTP/1.0 {status}\r\ncontent-type: text/plain; version=0.0.4\r\ncontent-length: {}", body.len());
    client.write_all(format!("{headers}\r\n\r\n{body}").as_bytes()).await?;
    client.shutdown().await
}

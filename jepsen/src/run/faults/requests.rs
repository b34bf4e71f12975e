//! Sends puts with unusual headers as raw HTTP/2 frames. The store's revision shows whether each
//! was applied.

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;

use super::Finding;
use super::fixture::Fixture;
use crate::proto::etcdserverpb::PutRequest;
use crate::siege::{RawConnection, Victim};
use crate::target::Template;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const GZIP: (&str, &str) = ("grpc-encoding", "gzip");
/// Unusual `:authority` values that clients send.
const AUTHORITIES: [&str; 8] =
    ["#initially=[http://h:2379]", "http://h:2379", "", "unix:/x", "%2Frun%2Fetcd.sock", "a:1,b:2", "a b", "gr\u{fc}n"];

/// One test request.
#[derive(Clone, Copy, Debug)]
struct EdgeCase {
    authority: &'static str,
    is_post: bool,
    path: &'static str,
    header: Option<(&'static str, &'static str)>,
    /// True if etcd applies the put.
    is_done: bool,
}

const BASELINE: EdgeCase =
    EdgeCase { authority: "h:2379", is_post: true, path: "/etcdserverpb.KV/Put", header: None, is_done: true };
const HEADER_CASES: [EdgeCase; 8] = [
    BASELINE,
    EdgeCase { header: Some(GZIP), ..BASELINE },
    EdgeCase { header: Some(("grpc-timeout", "1H")), ..BASELINE },
    EdgeCase { header: Some(("grpc-timeout", "0n")), is_done: false, ..BASELINE },
    EdgeCase { header: Some(("grpc-timeout", "-1S")), is_done: false, ..BASELINE },
    EdgeCase { header: Some(("grpc-encoding", "snappy")), is_done: false, ..BASELINE },
    EdgeCase { is_post: false, is_done: false, ..BASELINE },
    EdgeCase { path: "/etcdserverpb.KV/Put?x=1", is_done: false, ..BASELINE },
];

pub async fn edge_cases(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(template, log, false)?;
    let client = fixture.start_healthy().await?;
    for put in HEADER_CASES.into_iter().chain(AUTHORITIES.map(|authority| EdgeCase { authority, ..BASELINE })) {
        let before = client.head().await?;
        if !matches!(tokio::time::timeout(RESPONSE_TIMEOUT, send(put, template.port)).await, Ok(Ok(()))) {
            return Ok(Finding::invalid(format!("no response to {put:?}")));
        }
        let is_done = client.head().await? > before;
        if is_done != put.is_done {
            return Ok(Finding::invalid(format!(
                "{}: {put:?}",
                if is_done { "unexpectedly applied" } else { "unexpectedly rejected" }
            )));
        }
    }
    Ok(Finding::valid(format!("all {} puts were handled as in etcd", HEADER_CASES.len() + AUTHORITIES.len())))
}

/// Sends `put` on a new connection and waits for the end of the response.
async fn send(put: EdgeCase, port: u16) -> std::io::Result<()> {
    let mut message = PutRequest { key: "odd".into(), ..PutRequest::default() }.encode_to_vec();
    let is_compressed = put.header == Some(GZIP);
    if is_compressed {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&message)?;
        message = encoder.finish()?;
    }
    let server = SocketAddr::from(([127, 0, 0, 1], port));
    let mut wire = RawConnection::connect(server, Victim::new(server, Instant::now() + RESPONSE_TIMEOUT)).await?;
    wire.set_authority(put.authority);
    wire.request(put.is_post, put.path, put.header.as_slice(), &message, is_compressed);
    wire.send().await?;
    wire.read(1).await
}

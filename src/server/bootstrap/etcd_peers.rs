//! Recognizes peers that run etcd, so that a starting member can say why it gets no response.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use kelson_base::config::Url;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use crate::raft::transport::{Dial, first_response_timeout};

/// The consequence of an etcd peer, and the next step.
pub(super) const ADVICE: &str = "kelson and etcd cannot replicate to each other. Migrate the cluster's members first, \
    with --migrate-from-etcd or `kelson migrate`";
/// Maximum bytes read from a response.
const RESPONSE_BYTES_MAX: u64 = 4096;
/// Time before each check of [`log_while_waiting`].
const INTERVAL: Duration = Duration::from_secs(10);

/// Returns the first URL of `peers` at which etcd responds.
pub(super) async fn find<'a>(peers: &[&'a [Url]], dial: &dyn Dial) -> Option<&'a Url> {
    let mut probes = Vec::new();
    for url in peers.iter().copied().flatten() {
        probes.push(async move { matches!(is_etcd(url, dial).await, Ok(true)).then_some(url) });
    }
    join_all(probes).await.into_iter().flatten().next()
}

/// Warns periodically if one of `peers` runs etcd. Runs until it is dropped.
pub(crate) async fn log_while_waiting(peers: Vec<&[Url]>, dial: &dyn Dial) -> ! {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Some(url) = find(&peers, dial).await {
            tracing::warn!(%url, "a peer runs etcd; {ADVICE}");
        }
    }
}

/// Requests the health endpoint of etcd's `rafthttp`, which kelson does not serve.
async fn is_etcd(url: &Url, dial: &dyn Dial) -> io::Result<bool> {
    let mut stream = dial.dial(url).await?;
    let exchange = async {
        stream.write_all(b"GET /raft/probing HTTP/1.0\r\n\r\n").await?;
        stream.flush().await?;
        // etcd may keep the connection open for seconds, so do not wait for its end.
        let mut lines = BufReader::new(stream.take(RESPONSE_BYTES_MAX)).lines();
        while let Some(line) = lines.next_line().await? {
            if line.starts_with(r#"{"OK":true,"Now":"#) {
                return Ok(true);
            }
        }
        Ok(false)
    };
    tokio::time::timeout(first_response_timeout(dial), exchange).await?
}

//! Progress reports: a receiver tells the sender that its bytes are still arriving.
//!
//! On a slow link, a ping or a large request can spend minutes in buffers that the sender cannot
//! see. Before it sends bulk data, the sender therefore calls `Progress` on the same connection.
//! The receiver responds with an empty message after each interval in which it has read more than
//! pings. Each message extends the sender's timeouts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use prometheus::IntCounter;

use super::ResponseStream;

/// The method's name.
pub(super) const METHOD: &str = "Progress";
/// The method's path.
pub const PATH: &str = "/kelson_peer.Peer/Progress";
const INTERVAL: Duration = Duration::from_secs(1);
/// Fewer bytes per interval are only pings and probes.
const BYTES_MIN: u64 = 1 << 10;

/// The bytes read from one inbound connection. The listener attaches it to `Progress` requests.
#[derive(Clone)]
pub struct ReceivedBytes(Arc<Mutex<Option<IntCounter>>>);

impl ReceivedBytes {
    /// Wraps the connection's counter.
    pub fn new(received: IntCounter) -> Self {
        Self(Arc::new(Mutex::new(Some(received))))
    }

    /// Returns the responses to a `Progress` request. The caller is anonymous, so a connection gets
    /// them only once.
    pub(crate) fn take_reports(&self) -> Option<impl Stream<Item = ()> + Send + use<>> {
        Some(stream::unfold(self.0.lock().take()?, |received| async move {
            loop {
                let before = received.get();
                tokio::time::sleep(INTERVAL).await;
                if received.get() - before >= BYTES_MIN {
                    return Some(((), received));
                }
            }
        }))
    }
}

/// Counts the receiver's reports until the connection closes.
pub(super) async fn count_reports(mut reports: ResponseStream<()>, count: Arc<AtomicU64>) {
    while let Some(Ok(())) = reports.next().await {
        count.fetch_add(1, Ordering::Relaxed);
    }
}

/// Awaits `work`, or returns `None` after a full `timeout` in which `progress` has not changed.
pub(crate) async fn unless_stalled<T>(
    timeout: Duration,
    progress: impl Fn() -> u64,
    mut work: impl Future<Output = T> + Unpin,
) -> Option<T> {
    loop {
        let before = progress();
        match tokio::time::timeout(timeout, &mut work).await {
            Ok(output) => return Some(output),
            Err(_) if progress() == before => return None,
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn timeout_restarts_for_as_long_as_there_is_progress() {
        let readings = Cell::new(0);
        let progress = || readings.replace(readings.get() + 1).min(10);
        assert_eq!(unless_stalled(Duration::from_millis(1), progress, pending::<()>()).await, None);
        assert_eq!(readings.get(), 12);
    }
}

//! Writes to a cluster without end, for `kelson dev --ui`, and looks whether everything is still there that was acknowledged.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use kelson::client::{Client, Error};

/// Between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// So many acknowledged writes wait to be read again: three seconds' worth at most, so that faults fall in between.
const UNVERIFIED_MAX: usize = 300;
/// An election takes less.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// What has come of the writes so far.
#[derive(Debug, Default)]
pub struct WriteStats {
    /// Writes that a member said were done.
    pub acknowledged: AtomicU64,
    /// Those of them that were not there any more. Of any store that keeps its word this is 0.
    pub lost: AtomicU64,
    /// Writes without an answer, which may have been done or not.
    pub unknown: AtomicU64,
}

impl WriteStats {
    /// As the control shows it.
    pub fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "acknowledged": self.acknowledged.load(Relaxed),
            "lost": self.lost.load(Relaxed),
            "unknown": self.unknown.load(Relaxed),
        })
    }
}

/// Writes under `demo/`, each time another key, and deletes what it has found again.
pub async fn run(client: Client, stats: Arc<WriteStats>) {
    let client = client.with_timeout(REQUEST_TIMEOUT);
    let mut unverified = VecDeque::new();
    for number in 1_u64.. {
        tokio::time::sleep(WRITE_INTERVAL).await;
        let key = format!("demo/{number}");
        match client.put(key.clone(), number.to_string()).await {
            Ok(_) => {
                stats.acknowledged.fetch_add(1, Relaxed);
                unverified.push_back(key);
            }
            Err(Error::NobodyRuns) => {}
            Err(_) => drop(stats.unknown.fetch_add(1, Relaxed)),
        }
        if unverified.len() > UNVERIFIED_MAX
            && let Some(key) = unverified.pop_front()
        {
            match client.get(key.clone()).await {
                // If it is not deleted now, it stays, and takes a few bytes.
                Ok(Some(_)) => drop(client.delete(key).await),
                Ok(None) => drop(stats.lost.fetch_add(1, Relaxed)),
                Err(_) => unverified.push_front(key),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kelson::testing::Cluster;

    use super::*;

    #[tokio::test]
    async fn missing_acknowledged_write_is_counted_as_lost() {
        let cluster = Cluster::start(1).await.unwrap();
        let (stats, client) = (Arc::<WriteStats>::default(), cluster.client());
        let writer = tokio::spawn(run(cluster.client(), stats.clone()));
        let mut watch = client.watch("demo/7").await.unwrap();
        watch.next().await.unwrap();
        client.delete("demo/7").await.unwrap();
        while stats.lost.load(Relaxed) == 0 {
            assert!(stats.acknowledged.load(Relaxed) < 1000, "{stats:?}");
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
        writer.abort();
        assert_eq!((stats.lost.load(Relaxed), stats.unknown.load(Relaxed)), (1, 0));
    }
}

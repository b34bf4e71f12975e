//! Writes to a cluster without end, for `kelson dev --ui`, and looks whether everything is still there that was acknowledged.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use kelson::client::{Client, Error};

/// Between two writes.
const INTERVAL: Duration = Duration::from_millis(10);
/// So many acknowledged writes wait to be read again: three seconds' worth at most, so that faults fall in between.
const UNREAD_MAX: usize = 300;
/// An election takes less.
const PATIENCE: Duration = Duration::from_secs(5);

/// What has come of the writes so far.
#[derive(Debug, Default)]
pub struct Tally {
    /// Writes that a member said were done.
    pub acknowledged: AtomicU64,
    /// Those of them that were not there any more. Of any store that keeps its word this is 0.
    pub lost: AtomicU64,
    /// Writes without an answer, which may have been done or not.
    pub unknown: AtomicU64,
}

impl Tally {
    /// As the control shows it.
    pub fn shown(&self) -> serde_json::Value {
        serde_json::json!({
            "acknowledged": self.acknowledged.load(Relaxed),
            "lost": self.lost.load(Relaxed),
            "unknown": self.unknown.load(Relaxed),
        })
    }
}

/// Writes under `demo/`, each time another key, and deletes what it has found again.
pub async fn write(client: Client, tally: Arc<Tally>) {
    let client = client.patience(PATIENCE);
    let mut unread = VecDeque::new();
    for number in 1_u64.. {
        tokio::time::sleep(INTERVAL).await;
        let key = format!("demo/{number}");
        match client.put(key.clone(), number.to_string()).await {
            Ok(_) => {
                tally.acknowledged.fetch_add(1, Relaxed);
                unread.push_back(key);
            }
            Err(Error::NobodyRuns) => {}
            Err(_) => drop(tally.unknown.fetch_add(1, Relaxed)),
        }
        if unread.len() > UNREAD_MAX
            && let Some(key) = unread.pop_front()
        {
            match client.get(key.clone()).await {
                // If it is not deleted now, it stays, and takes a few bytes.
                Ok(Some(_)) => drop(client.delete(key).await),
                Ok(None) => drop(tally.lost.fetch_add(1, Relaxed)),
                Err(_) => unread.push_front(key),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kelson::testing::Cluster;

    use super::*;

    #[tokio::test]
    async fn an_acknowledged_write_that_is_gone_is_counted() {
        let cluster = Cluster::start(1).await.unwrap();
        let (tally, client) = (Arc::<Tally>::default(), cluster.client());
        let writing = tokio::spawn(write(cluster.client(), tally.clone()));
        let mut watch = client.watch("demo/7").await.unwrap();
        watch.next().await.unwrap();
        client.delete("demo/7").await.unwrap();
        while tally.lost.load(Relaxed) == 0 {
            assert!(tally.acknowledged.load(Relaxed) < 1000, "{tally:?}");
            tokio::time::sleep(INTERVAL).await;
        }
        writing.abort();
        assert_eq!((tally.lost.load(Relaxed), tally.unknown.load(Relaxed)), (1, 0));
    }
}

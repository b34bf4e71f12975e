//! The clients of a recovery run: one prober per member, a writer, and a cache that a watch keeps
//! up to date.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;

use crate::client::Client;
use crate::history::op::{Outcome, Range, Reply, Request, prefix_end};
use crate::history::stream::{Ended, Listing, Stream, Watch};
use crate::nemesis::Windows;

/// The prefix of all keys.
const PREFIX: &str = "k/";
/// Interval between a prober's lists.
const PROBE_INTERVAL: Duration = Duration::from_millis(150);
/// Time limit for each response of a watch.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection to one member. It records every request.
#[derive(Clone)]
pub struct Connection {
    pub member: u32,
    pub client: Client,
    pub windows: Windows,
    /// The number of the next key, which all connections share.
    pub next_key: Arc<AtomicU64>,
}

impl Connection {
    async fn send(&self, request: Request) -> Option<Reply> {
        match self.windows.send(&self.client, self.member, request).await {
            Outcome::Ok { out } => Some(out),
            Outcome::Fail { .. } | Outcome::Info { .. } => None,
        }
    }

    /// Creates a new key. Returns its revision if the put was acknowledged.
    pub async fn put(&self) -> Option<i64> {
        let key = format!("{PREFIX}{:04}", self.next_key.fetch_add(1, Ordering::Relaxed));
        Some(self.send(Request::put(key, "")).await?.rev)
    }

    /// Lists all keys with a linearizable read.
    pub async fn list(&self) -> Option<Reply> {
        self.send(Request::Range(all_keys())).await
    }

    /// Lists the keys for ever, with linearizable and serializable reads in turn. Writes whenever the
    /// member begins to serve, so that a history that it serves only briefly has a write to lose.
    pub async fn probe(self) {
        let mut has_written = false;
        loop {
            has_written = self.list().await.is_some() && (has_written || self.put().await.is_some());
            tokio::time::sleep(PROBE_INTERVAL).await;
            self.send(Request::Range(Range { serializable: true, ..all_keys() })).await;
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }
}

fn all_keys() -> Range {
    Range { key: PREFIX.into(), end: Some(prefix_end(PREFIX)), ..Range::default() }
}

/// A client that lists once and then resumes its watch, as a Kubernetes informer does.
#[derive(Default)]
pub struct Cache {
    listing: Listing,
    pub streams: Vec<Stream>,
}

impl Cache {
    /// Returns the last revision that the cache has seen.
    pub fn revision(&self) -> i64 {
        self.listing.rev
    }

    /// Resumes the watch until it has delivered the write of revision `goal`, and lists that state for
    /// the checker. If the server cancels the watch, a new list replaces the cache.
    pub async fn catch_up(&mut self, connection: &Connection, goal: i64) -> anyhow::Result<()> {
        let Range { key, end, .. } = all_keys();
        let id = self.streams.len() as u64;
        let stream = self.streams.push_mut(Stream {
            id,
            node: connection.member,
            opened: connection.windows.now(),
            watch: Watch { key, end, start_revision: self.listing.rev + 1, ..Watch::default() },
            resumes: id.checked_sub(1),
            listing: Some(self.listing.clone()),
            ..Stream::default()
        });
        let mut watcher = connection.client.watch(&stream.watch, false).await?;
        while stream.shown() < goal {
            let response = tokio::time::timeout(WATCH_TIMEOUT, watcher.next()).await.context("the watch stalled")?;
            let message = stream.messages.push_mut(response?.context("the watch ended")?);
            message.t = connection.windows.now();
            if message.canceled {
                stream.ended = Ended::Canceled;
                let Reply { rev, kvs, .. } = connection.list().await.context("the list after a cancellation failed")?;
                self.listing = Listing { rev, kvs };
                return Ok(());
            }
        }
        let events = stream.messages.iter().flat_map(|message| &message.events);
        self.listing.kvs.extend(events.map(|event| event.kv.clone()));
        self.listing.rev = stream.shown();
        let same_state = Request::Range(Range { revision: self.listing.rev, ..all_keys() });
        connection.send(same_state).await.map(drop).context("the list at the watch's revision failed")
    }
}

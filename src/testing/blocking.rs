//! Clusters for tests that know no `async`: the same calls, each of which returns when it is done. They panic within a tokio
//! runtime, where nothing may block.
//!
//! ```
//! use kelson::testing::blocking::Cluster;
//!
//! let mut cluster = Cluster::start(3).unwrap();
//! let client = cluster.client();
//! client.put("greeting", "hello").unwrap();
//! cluster.kill(cluster.leader());
//! assert_eq!(client.get("greeting").unwrap().unwrap().value, "hello", "a write outlasts its member");
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Runtime;

use super::{Builder, Error, State};
use crate::client::{self, Event, KeyValue, Txn, TxnResponse};

/// As [`testing::Cluster`](super::Cluster), which says more about each call. Dropping it ends its members.
pub struct Cluster {
    cluster: super::Cluster,
    // Dropped last: connections live in it.
    runtime: Arc<Runtime>,
}

impl Cluster {
    /// A cluster of `size` members in memory that have a leader and answer.
    ///
    /// # Errors
    /// [`Error`]; nothing is left running.
    pub fn start(size: usize) -> Result<Self, Error> {
        Self::build(Builder::default().members(size))
    }

    /// A cluster with other settings.
    ///
    /// # Errors
    /// [`Error`]; nothing is left running.
    pub fn build(builder: Builder) -> Result<Self, Error> {
        let runtime = Arc::new(tokio::runtime::Builder::new_current_thread().enable_all().build()?);
        let cluster = runtime.block_on(builder.start())?;
        Ok(Self { cluster, runtime })
    }

    /// A client of whichever member can serve.
    pub fn client(&self) -> Client {
        Client { client: self.cluster.client(), runtime: self.runtime.clone() }
    }

    /// A client of one member.
    pub fn client_of(&self, index: usize) -> Client {
        Client { client: self.cluster.member(index).client(), runtime: self.runtime.clone() }
    }

    /// Client URLs of all members, for other clients.
    pub fn endpoints(&self) -> Vec<String> {
        self.cluster.endpoints()
    }

    /// Who leads among the members that run and are not paused.
    ///
    /// # Panics
    /// When nobody comes to lead within a minute.
    pub fn leader(&self) -> usize {
        self.runtime.block_on(self.cluster.leader())
    }

    /// Ends a member as a power cut does.
    pub fn kill(&mut self, index: usize) {
        self.runtime.block_on(self.cluster.kill(index));
    }

    /// Starts a member again, on what its disk has, and returns when it answers.
    ///
    /// # Errors
    /// [`Error::Member`].
    pub fn restart(&mut self, index: usize) -> Result<(), Error> {
        self.runtime.block_on(self.cluster.restart(index))
    }

    /// Holds a member still: its connections stay open and it answers nothing.
    pub fn pause(&mut self, index: usize) {
        self.runtime.block_on(self.cluster.pause(index));
    }

    /// Lets a paused member go on.
    pub fn resume(&mut self, index: usize) {
        self.cluster.resume(index);
    }

    /// Lets messages pass only between members of the same group.
    pub fn partition(&self, groups: &[&[usize]]) {
        self.cluster.partition(groups);
    }

    /// Lets every message pass again.
    pub fn heal(&self) {
        self.cluster.heal();
    }

    /// Turns a member's clock forward.
    pub fn skew(&self, index: usize, offset: Duration) {
        self.cluster.skew(index, offset);
    }

    /// Waits until all members that run hold the same revisions.
    ///
    /// # Panics
    /// When they do not come to agree within a minute.
    pub fn await_same_state(&self) -> State {
        self.runtime.block_on(self.cluster.await_same_state())
    }

    /// Does whatever else a cluster can: `cluster.with(async |cluster| cluster.add_member().await)`.
    pub fn with<T>(&mut self, work: impl AsyncFnOnce(&mut super::Cluster) -> T) -> T {
        self.runtime.block_on(work(&mut self.cluster))
    }
}

/// As [`client::Client`], which says more about each call.
#[derive(Clone)]
pub struct Client {
    client: client::Client,
    runtime: Arc<Runtime>,
}

impl Client {
    /// The same client, which waits so long for each answer and each event.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { client: self.client.with_timeout(timeout), ..self }
    }

    /// Gives a key a value, and returns the revision of that.
    ///
    /// # Errors
    /// [`client::Error`], here and in every other call.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<i64, client::Error> {
        self.runtime.block_on(self.client.put(key, value))
    }

    /// As [`Client::put`]; the key goes when the lease does.
    ///
    /// # Errors
    /// [`client::Error`]
    pub fn put_leased(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> Result<i64, client::Error> {
        self.runtime.block_on(self.client.put_leased(key, value, lease))
    }

    /// What a key has, if it is there.
    ///
    /// # Errors
    /// [`client::Error`]
    pub fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, client::Error> {
        self.runtime.block_on(self.client.get(key))
    }

    /// All keys that begin so, in order.
    ///
    /// # Errors
    /// [`client::Error`]
    pub fn get_prefix(&self, prefix: impl Into<Bytes>) -> Result<Vec<KeyValue>, client::Error> {
        self.runtime.block_on(self.client.get_prefix(prefix))
    }

    /// Deletes a key, and says whether it was there.
    ///
    /// # Errors
    /// [`client::Error`]
    pub fn delete(&self, key: impl Into<Bytes>) -> Result<bool, client::Error> {
        self.runtime.block_on(self.client.delete(key))
    }

    /// Deletes all keys that begin so, and says how many there were.
    ///
    /// # Errors
    /// [`client::Error`]
    pub fn delete_prefix(&self, prefix: impl Into<Bytes>) -> Result<i64, client::Error> {
        self.runtime.block_on(self.client.delete_prefix(prefix))
    }

    /// Does one list of operations or another, by what the store holds, and all of it at once.
    ///
    /// # Errors
    /// [`client::Error`]
    pub fn txn(&self, txn: Txn) -> Result<TxnResponse, client::Error> {
        self.runtime.block_on(self.client.txn(txn))
    }

    /// Forgets what was replaced or deleted up to a revision.
    ///
    /// # Errors
    /// [`client::Error`]
    pub fn compact(&self, revision: i64) -> Result<(), client::Error> {
        self.runtime.block_on(self.client.compact(revision))
    }

    /// Watches a key from its next change on.
    ///
    /// # Errors
    /// [`client::Error`]
    pub fn watch(&self, key: impl Into<Bytes>) -> Result<Watch, client::Error> {
        Ok(Watch {
            watch: self.runtime.block_on(self.client.watch(key))?,
            runtime: self.runtime.clone(),
            is_finished: false,
        })
    }

    /// Watches all keys that begin so, from their next change on.
    ///
    /// # Errors
    /// [`client::Error`]
    pub fn watch_prefix(&self, prefix: impl Into<Bytes>) -> Result<Watch, client::Error> {
        Ok(Watch {
            watch: self.runtime.block_on(self.client.watch_prefix(prefix))?,
            runtime: self.runtime.clone(),
            is_finished: false,
        })
    }

    /// Makes a lease, and returns its id.
    ///
    /// # Errors
    /// [`client::Error`]
    pub fn grant(&self, ttl: Duration) -> Result<i64, client::Error> {
        self.runtime.block_on(self.client.grant(ttl))
    }

    /// Lets a lease begin anew, and says whether it was still there.
    ///
    /// # Errors
    /// [`client::Error`]
    pub fn keep_alive(&self, lease: i64) -> Result<bool, client::Error> {
        self.runtime.block_on(self.client.keep_alive(lease))
    }

    /// Ends a lease, and deletes what was put with it.
    ///
    /// # Errors
    /// [`client::Error`]
    pub fn revoke(&self, lease: i64) -> Result<(), client::Error> {
        self.runtime.block_on(self.client.revoke(lease))
    }
}

/// Changes as they come. A change that does not come is an error after a while, and the next one is waited for again; behind any
/// other error there are none.
pub struct Watch {
    watch: client::Watch,
    is_finished: bool,
    runtime: Arc<Runtime>,
}

impl Iterator for Watch {
    type Item = Result<Event, client::Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_finished {
            return None;
        }
        let next = self.runtime.block_on(self.watch.next());
        self.is_finished = !matches!(next, Ok(_) | Err(client::Error::Late(_)));
        Some(next)
    }
}

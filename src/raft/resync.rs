//! A member whose checkpoint and snapshot are both damaged gets another member's snapshot before it takes part again.
//!
//! What it has promised, its votes and the entries behind the purged ones, is in its log, which is whole. Only the state up
//! to there is missing, which is committed and the same everywhere: so any member's snapshot will do that reaches as far.
//!
//! **A damaged log** has forgotten promises: votes, and entries that some leader counts as held there. Such a member X stays silent
//! until the others have committed an entry D which was proposed after the damage, and begins with a state that holds D, and with
//! a vote in its term T. From then on nothing that X has forgotten matters, so that it keeps its id and its vote:
//!
//! - D is in the logs of a majority without X. Whatever was committed with X's help lies before D in the same logs, and X has it
//!   again. Whatever a leader still counts as held by X lies before D, too.
//! - A candidate to whom X gave its vote in a term behind T can never win it. It asked X before D was there, so that its log lacks
//!   D; and it needs somebody of that majority, who refuses such a log, or else was in the later term already and would have
//!   refused D. So X may vote in that term again.
//! - Up to T, X votes for nobody any more.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Node;
use super::error::Error;
use super::peer_handler::confirm_secret;
use super::replication::network::stream_file;
use super::transport::{self, Dial, GROUP};
use crate::base::blocking::DeferredDrop;
use crate::persist::snapshot::Snapshots;
use crate::proto::peer::{self, Envelope};
use crate::state::Command;

/// How long a member may take to send the next part of the file.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// At most so often a snapshot is written because a peer asks for one.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(60);

/// And so often an entry.
const BARRIER_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps those who ask from costing more than a member in need does.
pub(super) struct ResyncLimits {
    /// Held by the one that is being sent a file.
    send_permit: Arc<Semaphore>,
    // Guards when a snapshot was last written for a peer.
    last_snapshot_at: Mutex<Option<Duration>>,
    // Guards when an entry was last committed for a peer.
    last_barrier_at: Mutex<Option<Duration>>,
}

impl Default for ResyncLimits {
    fn default() -> Self {
        Self {
            send_permit: Arc::new(Semaphore::new(1)),
            last_snapshot_at: Mutex::default(),
            last_barrier_at: Mutex::default(),
        }
    }
}

/// A snapshot on its way.
pub type ChunkStream = Pin<Box<dyn Stream<Item = peer::SnapshotRequest> + Send>>;

impl Node {
    /// The newest snapshot, for a member that needs one which holds the entry at `index`.
    ///
    /// # Errors
    /// There is none yet; one is written then, if the entry is there.
    pub async fn handle_fetch(&self, index: u64) -> Result<ChunkStream, Error> {
        let covers_index = |snapshot: &crate::persist::snapshot::Snapshot| {
            snapshot.meta.last_log_id.is_some_and(|last| last.index >= index)
        };
        if index > self.applier.applied_index() {
            return Err(Error::Fatal(format!("entry {index} is not applied on this member")));
        }
        let Some(snapshot) = self.snapshots.finished().filter(covers_index) else {
            if self.try_rate_limit(&self.resync_limits.last_snapshot_at, SNAPSHOT_INTERVAL) {
                self.snapshot_now().await?;
            }
            return Err(Error::Fatal(format!("no snapshot reaches entry {index} yet")));
        };
        let send_permit =
            self.resync_limits.send_permit.clone().try_acquire_owned().map_err(|_| Error::TooManyRequests)?;
        let to_fatal = |error: io::Error| Error::Fatal(format!("snapshot: {error}"));
        let file = snapshot.snapshot.open_verified().await.map_err(to_fatal)?;
        let (_, chunks) = stream_file(file);
        // The file stays as long as it is read.
        let state = (Box::pin(chunks), (DeferredDrop::new(snapshot), send_permit));
        Ok(Box::pin(stream::unfold(state, async |(mut chunks, snapshot)| {
            Some((chunks.next().await?, (chunks, snapshot)))
        })))
    }

    /// Commits an entry that changes nothing, and gives its index, or that of a later one which is applied.
    ///
    /// # Errors
    /// Too many ask; no quorum.
    pub async fn handle_barrier(&self) -> Result<u64, Error> {
        if !self.try_rate_limit(&self.resync_limits.last_barrier_at, BARRIER_INTERVAL) {
            return Err(Error::TooManyRequests);
        }
        let me = self.identity.member_id;
        let published = self.store().members().iter().find(|member| member.id == me).cloned();
        let local_member = published.ok_or_else(|| Error::Fatal("this member is still starting".to_owned()))?;
        self.propose(Command::Publish(local_member)).await?;
        Ok(self.applier.applied_index())
    }

    /// Whether something is done that is done once in an interval.
    fn try_rate_limit(&self, last: &Mutex<Option<Duration>>, interval: Duration) -> bool {
        let (now, mut last) = (self.meter().clock.now(), last.lock());
        let is_due = last.is_none_or(|last| now.saturating_sub(last) >= interval);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}

/// A member that has no data, and asks for it.
pub struct ResyncClient {
    member_id: u64,
    cluster_id: u64,
    dial: Arc<dyn Dial>,
    /// Shown to whoever is asked, who asks back at this member's address whether it is its own.
    secret: u64,
}

impl ResyncClient {
    /// The member of these ids. Its peers' port has to answer by [`Fetcher::confirm`] while it asks.
    pub fn new(member_id: u64, cluster_id: u64, dial: Arc<dyn Dial>) -> Self {
        Self { member_id, cluster_id, dial, secret: RandomState::new().hash_one(member_id) | 1 }
    }

    /// Whether a secret is its own; `None` to every other question, for it has no vote to tell of.
    pub fn confirm(&self, request: &peer::ConfirmRequest) -> Option<peer::ConfirmResponse> {
        let envelope = request.envelope?;
        let is_addressed = (envelope.cluster_id, envelope.to) == (self.cluster_id, self.member_id);
        (is_addressed && request.shown.is_some()).then(|| confirm_secret(self.secret, request))
    }

    /// Has an entry committed that is newer than this call, while this member is silent; its index, or a later one.
    ///
    /// # Errors
    /// Nobody of the cluster is there, or they are no quorum.
    pub async fn barrier(&self, urls: Vec<String>) -> io::Result<u64> {
        let envelope = Some(self.envelope_to(urls.clone()).await?);
        let (connection, request) =
            (transport::connection_to(self.dial.clone(), urls), peer::BarrierRequest { envelope });
        let result = tokio::time::timeout(CHUNK_TIMEOUT, connection.unary(&request)).await;
        let response = result.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?.map_err(to_io_error)?;
        Ok(response.index)
    }

    /// What a message to the member behind `urls` begins with, if it is of this cluster.
    async fn envelope_to(&self, urls: Vec<String>) -> io::Result<Envelope> {
        let timeout = transport::first_response_timeout(&*self.dial);
        let remote = transport::fetch_members(self.dial.clone(), urls, false, timeout).await.map_err(to_io_error)?;
        if remote.cluster_id != self.cluster_id {
            return Err(io::Error::other(format!("the peer belongs to another cluster, {:x}", remote.cluster_id)));
        }
        let Self { cluster_id, member_id: from, secret, .. } = *self;
        Ok(Envelope { cluster_id, from, to: remote.member_id, group: GROUP, secret })
    }

    /// Gets a snapshot that holds the entry at `index` from the member behind `urls`, and makes it this member's newest.
    ///
    /// # Errors
    /// Nobody of the cluster is there, or it has none yet; the disk's.
    pub async fn fetch(&self, urls: Vec<String>, index: u64, snapshots: &Snapshots) -> io::Result<()> {
        let envelope = Some(self.envelope_to(urls.clone()).await?);
        let request = peer::FetchRequest { envelope, index };
        let requests = futures_util::stream::once(std::future::ready(request));
        let mut chunks = transport::connection_to(self.dial.clone(), urls)
            .streaming("Fetch", requests)
            .await
            .map_err(to_io_error)?;
        let mut file = snapshots.receive()?;
        loop {
            let message = tokio::time::timeout(CHUNK_TIMEOUT, chunks.next()).await;
            let message: Option<Result<peer::SnapshotRequest, _>> =
                message.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
            let Some(message) = message else { break };
            let message = message.map_err(io::Error::other)?;
            let write = move || file.write_all(&message.chunk).map(|()| file);
            file = crate::base::blocking::spawn(write).await.map_err(io::Error::other)??;
        }
        let snapshots = snapshots.clone();
        let install = move || {
            let file = file.finish()?;
            let meta = file.meta()?;
            if meta.last_log_id.is_none_or(|last| last.index < index) {
                return Err(io::Error::other(format!("the snapshot ends at {meta}, before entry {index}")));
            }
            snapshots.install(&meta, &file).map(drop)
        };
        crate::base::blocking::spawn(install).await.map_err(io::Error::other)?
    }
}

fn to_io_error(failure: transport::CallError) -> io::Error {
    io::Error::other(failure.to_string())
}

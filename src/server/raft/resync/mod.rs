//! Resync from peers: a member with corrupt storage fetches another
//! member's snapshot before it rejoins. This module has the serving side, and the client that
//! `bootstrap::resync` uses.
//!
//! # Corrupt manifest or data file
//!
//! The intact WAL still holds the member's votes and unpurged entries. Only the state up to the
//! purge point is missing. That state is committed and identical on all members, so any snapshot
//! that reaches the purge point will do. This repair needs no flag. It is the fallback for the
//! cases in which the peers cannot supply the lost [`records`] alone.
//!
//! # Corrupt WAL (`--resync-from-peers`)
//!
//! The member, X, has lost votes and entries that it acknowledged. It stays out of Raft until the
//! others commit a barrier entry D, proposed after the corruption. X then starts from a state that
//! includes D, with a vote in D's term T. The lost data no longer matters, so X keeps its ID and
//! remains a voter:
//!
//! - A majority without X has D. Every entry committed with X's help precedes D in those logs, so
//!   X has it again. Every entry that a leader still counts as stored on X also precedes D.
//! - A candidate that X voted for in a term after T can never win that term. It asked X before D
//!   existed, so its log lacks D. It needs a vote from the majority that has D. Such a voter either
//!   rejects that log, or was already in the later term and would have rejected D. X may therefore
//!   vote in that term again.
//! - X casts no more votes in terms up to T.

pub(crate) mod records;

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use kelson_base::blocking::Pool;
use kelson_base::proto::peer::{self, Envelope, Lineage};
use kelson_store::persist::manifest::Manifest;
use kelson_store::persist::snapshot::Snapshots;
use kelson_store::persist::snapshot::transfer::{self, Outgoing};
use kelson_store::persist::wal_readers::WalReader;
use kelson_store::state::Command;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::error::Error;
use super::forward::Proposer;
use super::network::{CHUNK_TIMEOUT, stream_snapshot};
use super::peer_handler::confirm_secret;
use super::replica::Replica;
use super::transport::{self, Dial, GROUP};

/// Timeout for a barrier entry.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(30);

/// Minimum interval between snapshots written at a peer's request. A restarted peer needs a newer
/// one, and gives up after a minute.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum interval between barrier entries committed at a peer's request.
const BARRIER_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of queued requests for records.
const QUEUED_RECORD_READS_MAX: usize = 64;

/// The chunks of a snapshot being sent.
pub(crate) type ChunkStream = Pin<Box<dyn Stream<Item = peer::SnapshotRequest> + Send>>;

/// Serves resync requests. Its limits keep them from costing more than one recovering member needs.
pub(super) struct ResyncServer {
    replica: Arc<Replica>,
    proposer: Arc<Proposer>,
    /// Held while a snapshot is being sent.
    send_permit: Arc<Semaphore>,
    /// Reads records for peers. The clients' read threads may all be waiting for those peers.
    record_reads: Pool,
    /// Time of the last snapshot written for a peer.
    last_snapshot_at: Mutex<Option<Duration>>,
    /// Time of the last barrier entry committed for a peer.
    last_barrier_at: Mutex<Option<Duration>>,
}

impl ResyncServer {
    pub(crate) fn new(replica: &Arc<Replica>, proposer: &Arc<Proposer>) -> Self {
        Self {
            replica: replica.clone(),
            proposer: proposer.clone(),
            send_permit: Arc::new(Semaphore::new(1)),
            record_reads: Pool::new(1, QUEUED_RECORD_READS_MAX),
            last_snapshot_at: Mutex::default(),
            last_barrier_at: Mutex::default(),
        }
    }

    /// Streams the latest snapshot to a peer that needs the state up to at least `index`.
    ///
    /// # Errors
    /// Fails if there is no such snapshot. If `index` is applied, this also triggers a snapshot for
    /// the peer's retry.
    pub(crate) async fn handle_fetch(&self, request: peer::FetchRequest) -> Result<ChunkStream, Error> {
        let index = request.index;
        if index > self.replica.applier.applied_index() {
            return Err(Error::Fatal(format!("entry {index} is not applied on this member")));
        }
        let Some(manifest) =
            self.replica.storage.snapshots.manifest().filter(|manifest| manifest.applied_state.index() >= index)
        else {
            if self.try_rate_limit(&self.last_snapshot_at, SNAPSHOT_INTERVAL) {
                self.replica.snapshot_now().await?;
            }
            return Err(Error::Fatal(format!("no snapshot reaches entry {index} yet")));
        };
        let send_permit = self.send_permit.clone().try_acquire_owned().map_err(|_| Error::TooManyRequests)?;
        let last_index = manifest.applied_state.index();
        let outgoing = Outgoing::new(&manifest, &request.received_files);
        let (_, chunks) = stream_snapshot(outgoing, self.replica.log_store.catch_up_io.clone());
        let storage = self.replica.storage.clone();
        let reader = WalReader::Transfer(request.envelope.map_or(0, |envelope| envelope.from));
        let chunks = chunks.inspect(move |_| storage.wal_readers.report(reader, last_index, storage.state.clock.now()));
        Ok(Box::pin(stream::unfold((Box::pin(chunks), send_permit), async |(mut chunks, permit)| {
            Some((chunks.next().await?, (chunks, permit)))
        })))
    }

    /// Commits a no-op entry, and returns an applied index at or after it.
    ///
    /// # Errors
    /// Fails if the rate limit is exceeded or there is no quorum.
    pub(crate) async fn handle_barrier(&self) -> Result<u64, Error> {
        if !self.try_rate_limit(&self.last_barrier_at, BARRIER_INTERVAL) {
            return Err(Error::TooManyRequests);
        }
        let me = self.replica.identity.member_id;
        let published = self.replica.store().members().iter().find(|member| member.id == me).cloned();
        let local_member = published.ok_or_else(|| Error::Fatal("this member is still starting".to_owned()))?;
        self.proposer.propose(Command::Publish(local_member)).await?;
        Ok(self.replica.applier.applied_index())
    }

    /// Returns true, and updates `last`, if at least `interval` has passed since `last`.
    fn try_rate_limit(&self, last: &Mutex<Option<Duration>>, interval: Duration) -> bool {
        let (now, mut last) = (self.replica.meter().clock.now(), last.lock());
        let is_due = last.is_none_or(|last| now.saturating_sub(last) >= interval);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}

/// The client with which a member without usable data fetches a snapshot.
pub(crate) struct ResyncClient {
    member_id: u64,
    cluster_id: u64,
    /// The history of the corrupt data, which no peer of another history replaces.
    lineage: Option<Lineage>,
    dial: Arc<dyn Dial>,
    /// Sent with each request. The peer verifies it by calling back to this member's address.
    secret: u64,
}

impl ResyncClient {
    /// Creates a client for the given member. While it is in use, the member's peer port must serve
    /// `Confirm` requests with [`ResyncClient::confirm`].
    pub(crate) fn new(member_id: u64, cluster_id: u64, lineage: Option<Lineage>, dial: Arc<dyn Dial>) -> Self {
        Self { member_id, cluster_id, lineage, dial, secret: RandomState::new().hash_one(member_id) | 1 }
    }

    /// Responds to a peer's secret verification. Returns `None` for any other `Confirm` request,
    /// because this member has no vote to report.
    pub(crate) fn confirm(&self, request: &peer::ConfirmRequest) -> Option<peer::ConfirmResponse> {
        let envelope = request.envelope?;
        let is_addressed = (envelope.cluster_id, envelope.to) == (self.cluster_id, self.member_id);
        (is_addressed && request.shown.is_some()).then(|| confirm_secret(self.secret, request))
    }

    /// Asks the peer at `urls` to commit a barrier entry without this member. Returns an index at
    /// or after that entry.
    ///
    /// # Errors
    /// Fails if no member of this cluster responds at `urls`, or there is no quorum.
    pub(crate) async fn barrier(&self, urls: Vec<String>) -> io::Result<u64> {
        let envelope = Some(self.envelope_to(urls.clone()).await?);
        let (connection, request) =
            (transport::connection_to(self.dial.clone(), urls), peer::BarrierRequest { envelope });
        let result = tokio::time::timeout(BARRIER_TIMEOUT, connection.unary(&request)).await;
        let response = result.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?.map_err(to_io_error)?;
        Ok(response.index)
    }

    /// Builds the envelope for the member at `urls`, after checking its cluster and history.
    async fn envelope_to(&self, urls: Vec<String>) -> io::Result<Envelope> {
        let timeout = transport::first_response_timeout(&*self.dial);
        let remote = transport::fetch_members(self.dial.clone(), urls, false, timeout).await.map_err(to_io_error)?;
        if remote.cluster_id != self.cluster_id {
            return Err(io::Error::other(format!("the peer belongs to another cluster, {:x}", remote.cluster_id)));
        }
        if let Some((own, theirs)) = self.lineage.as_ref().zip(remote.lineage)
            && own.conflicts_with(&theirs)
        {
            return Err(io::Error::other(format!("the peer has {theirs}, but this member's data belongs to {own}")));
        }
        Ok(self.envelope(remote.member_id))
    }

    fn envelope(&self, to: u64) -> Envelope {
        let Self { cluster_id, member_id: from, secret, .. } = *self;
        Envelope { cluster_id, from, to, group: GROUP, secret, is_bootstrapping: false }
    }

    /// Downloads a snapshot that includes entry `index` from the peer at `urls`, and verifies it.
    /// The caller commits it.
    ///
    /// # Errors
    /// Fails if no member of this cluster responds at `urls`, if the peer has no such snapshot yet,
    /// or on I/O errors.
    pub(crate) async fn fetch(
        &self,
        urls: Vec<String>,
        index: u64,
        snapshots: &Snapshots,
    ) -> io::Result<Arc<Manifest>> {
        let envelope = Some(self.envelope_to(urls.clone()).await?);
        let request = peer::FetchRequest {
            envelope,
            index,
            transfer_format: transfer::FORMAT,
            received_files: snapshots.received_files(),
        };
        let requests = futures_util::stream::once(std::future::ready(request));
        let mut chunks = transport::connection_to(self.dial.clone(), urls)
            .streaming("Fetch", requests)
            .await
            .map_err(to_io_error)?;
        // The directory stays unchanged unless the peer sends something.
        let (mut file, mut unmarked) = (snapshots.receive(), Some(snapshots.clone()));
        loop {
            let message = tokio::time::timeout(CHUNK_TIMEOUT, chunks.next()).await;
            let message: Option<Result<peer::SnapshotRequest, _>> =
                message.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
            let Some(message) = message else { break };
            let message = message.map_err(io::Error::other)?;
            let unmarked = unmarked.take();
            let write = move || {
                unmarked.as_ref().map_or(Ok(()), Snapshots::begin_repair)?;
                file.write_all(&message.chunk).map(|()| file)
            };
            file = kelson_base::blocking::spawn(write).await.map_err(io::Error::other)??;
        }
        let verify = move || {
            let manifest = file.finish()?;
            let last = manifest.load()?.applied_state.index();
            if last < index {
                return Err(io::Error::other(format!("the snapshot ends at entry {last}, before entry {index}")));
            }
            Ok(manifest)
        };
        kelson_base::blocking::spawn(verify).await.map_err(io::Error::other)?
    }
}

fn to_io_error(failure: transport::CallError) -> io::Error {
    io::Error::other(failure.to_string())
}

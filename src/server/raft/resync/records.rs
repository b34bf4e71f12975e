//! Both sides of the `Records` call, with which a member fetches the records that are corrupt in its
//! data files. The call needs no leader, because a revision's record is committed and never changes.

use std::ops::Range;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Weak};
use std::thread::{self, ThreadId};
use std::time::Duration;

use kelson_base::proto::etcdserverpb::HashKvResponse;
use kelson_base::proto::peer::{ConfirmRequest, Envelope, HashKvRequest, Lineage, RecordsRequest, RecordsResponse};
use kelson_base::proto::{Record, Revision, Version};
use kelson_base::task;
use kelson_store::storage::data_file::DataFiles;
use kelson_store::storage::data_file::peer_records::{
    Compaction, Fetched, RecordPeers, RecordRun, Unfetched, first_success, range_of,
};
use tokio::runtime::Handle;
use tonic::Code;

use super::{ResyncClient, ResyncServer};
use crate::raft::error::Error;
use crate::raft::replica::Replica;
use crate::raft::transport::{self, CallError, Peer, call_once};

/// Allows for a large record on a slow link. An empty request with a short timeout comes first, so
/// that a hung peer does not cost this much.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Only a caller that has locked the store itself waits this long for it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

fn request_for(envelope: Option<Envelope>, Range { start, end }: Range<Revision>) -> RecordsRequest {
    RecordsRequest { envelope, start_main: start.main, start_sub: start.sub, end_main: end.main, end_sub: end.sub }
}

/// Returns the revisions that `request` asks for.
pub(crate) fn requested_range(request: &RecordsRequest) -> Range<Revision> {
    let RecordsRequest { start_main, start_sub, end_main, end_sub, .. } = *request;
    Revision { main: start_main, sub: start_sub }..Revision { main: end_main, sub: end_sub }
}

fn response_of(RecordRun { range, items, compaction }: RecordRun, lineage: Option<Lineage>) -> RecordsResponse {
    RecordsResponse {
        items: items.into(),
        end_main: range.end.main,
        end_sub: range.end.sub,
        compact_revision: compaction.revision,
        lineage,
        is_compaction_done: compaction.is_done,
    }
}

fn run_of(requested: &Range<Revision>, response: RecordsResponse) -> RecordRun {
    let end = requested.end.min(Revision { main: response.end_main, sub: response.end_sub });
    RecordRun {
        range: requested.start..end,
        items: response.items.into(),
        compaction: Compaction { revision: response.compact_revision, is_done: response.is_compaction_done },
    }
}

impl From<CallError> for Unfetched {
    fn from(failure: CallError) -> Self {
        tracing::debug!(%failure, "a request for records failed");
        let lasting = [Code::FailedPrecondition, Code::PermissionDenied];
        match failure {
            CallError::Unknown(status) if lasting.contains(&status.code()) => Self::Lacking,
            _ => Self::Unavailable,
        }
    }
}

/// Returns true if a state at the main revision `revision` has applied all of `range`.
pub(crate) fn is_applied(range: &Range<Revision>, revision: i64) -> bool {
    range.end <= Revision { main: revision.saturating_add(1), sub: 0 }
}

impl ResyncServer {
    /// Returns this member's live records in the requested range, up to a size limit.
    ///
    /// # Errors
    /// Fails if the member is behind or busy, or on an I/O error.
    pub(crate) async fn handle_records(&self, request: &RecordsRequest) -> Result<RecordsResponse, Error> {
        let mut run = RecordRun::new(requested_range(request));
        if run.range.is_empty() {
            return Ok(response_of(run, None));
        }
        let to_fatal = |error: std::io::Error| Error::Fatal(error.to_string());
        let store = self.replica.store().clone();
        let applied = store.revision();
        let mut files = store.files();
        match files.last().map(|file| file.last_revision()).filter(|last| *last >= run.range.start) {
            // A flush always ends with a complete main revision.
            Some(last) => run.range.end = run.range.end.min(Revision { main: last.main + 1, sub: 0 }),
            None if is_applied(&run.range, applied) => {
                self.replica.storage.flusher.commit().await.map_err(to_fatal)?;
                files = store.files();
            }
            None => return Err(Error::Fatal(format!("this member has applied only revision {applied}"))),
        }
        let read = self.record_reads.run(move || {
            files.iter().try_for_each(|file| file.serve(&mut run))?;
            // Read last, so that it accounts for every record that was found dead.
            run.compaction.revision = store.compact_revision();
            Ok(run)
        });
        let run = read.await.map_err(|_| Error::TooManyRequests)?.map_err(to_fatal)?;
        Ok(response_of(run, self.replica.identity.lineage.borrow().clone()))
    }
}

/// Lets the threads that read data files call the peers, through the Raft thread.
pub(in crate::raft) struct RecordFetcher {
    replica: Weak<Replica>,
    runtime: Handle,
    raft_thread: ThreadId,
}

impl RecordFetcher {
    /// Connects `dir` to the peers of `replica`, which dangles during the start. Must be called on the
    /// Raft thread. Does nothing in a simulation, which has no thread that could wait.
    pub(crate) fn attach(dir: &DataFiles, replica: Weak<Replica>) {
        if !cfg!(feature = "simulation") {
            dir.set_peers(Arc::new(Self { replica, runtime: Handle::current(), raft_thread: thread::current().id() }));
        }
    }

    fn ask(&self, peer: Arc<Peer>, range: Range<Revision>) -> Result<RecordRun, Unfetched> {
        let call = async move {
            let request = |range| request_for(peer.envelope(), range);
            peer.call_control(peer.response_timeout, &request(Range::default())).await?;
            Ok(run_of(&range, peer.call_entries(CALL_TIMEOUT, &request(range.clone())).await?))
        };
        let (sender, receiver) = sync_channel(1);
        let _call = task::spawn_on(&self.runtime, async move {
            let result = tokio::time::timeout(CALL_TIMEOUT, call).await;
            // The caller may have stopped waiting.
            drop(sender.send(result.unwrap_or(Err(Unfetched::Unavailable))));
        })
        .abort_on_drop();
        // The timeout breaks a deadlock, should the Raft thread wait for a lock of the caller.
        receiver.recv_timeout(2 * CALL_TIMEOUT).unwrap_or(Err(Unfetched::Offline))
    }
}

/// Waits a millisecond after a failed attempt.
fn sleep_if_none<T>(attempt: Option<T>) -> Option<T> {
    if attempt.is_none() {
        thread::sleep(Duration::from_millis(1));
    }
    attempt
}

impl RecordPeers for RecordFetcher {
    fn fetch(&self, wanted: &[Revision]) -> Fetched {
        let replica = self.replica.upgrade().ok_or(Unfetched::Offline)?;
        let mut peers: Vec<_> = replica.member_ids().into_iter().filter_map(|id| replica.peers.get(id)).collect();
        if peers.is_empty() {
            return Err(Unfetched::Lacking);
        }
        if replica.storage.snapshots.has_stopped() || thread::current().id() == self.raft_thread {
            return Err(Unfetched::Offline);
        }
        peers.sort_by_cached_key(|peer| peer.time_since_response().unwrap_or(Duration::MAX));
        let mut attempts = (0..LOCK_TIMEOUT.as_millis()).map(|_| replica.store().try_view());
        let (view, is_unloaded) = attempts.find_map(sleep_if_none).ok_or(Unfetched::Offline)?;
        drop(replica);
        if is_unloaded {
            return Err(Unfetched::Unavailable);
        }
        let verify = |version: &Version, record: &Record| match view.indexed_version(record.key(), version.revision()) {
            Some(indexed) if indexed == *version => Ok(()),
            // The caller has an older view.
            None if version.main <= view.compact_revision() => Err(Unfetched::Compacted),
            _ => Err(Unfetched::Lacking),
        };
        first_success(peers.into_iter().map(|peer| self.ask(peer, range_of(wanted))?.select(wanted, verify)))
    }
}

impl ResyncClient {
    /// Returns the envelope for the member at `urls`, if it serves records. `id` is its ID in the
    /// manifest, which is needed if that member is repairing its files too.
    ///
    /// # Errors
    /// Fails if the member does not respond, or belongs to another history.
    pub(crate) async fn reach(&self, id: Option<u64>, urls: &[String]) -> Result<Envelope, Unfetched> {
        let reported = self.envelope_to(urls.to_vec()).await.ok();
        let envelope = reported.or(id.map(|id| self.envelope(id))).ok_or(Unfetched::Unavailable)?;
        let request = request_for(Some(envelope), Range::default());
        call_once(self.dial.clone(), urls.to_vec(), &request, transport::first_response_timeout(&*self.dial)).await?;
        Ok(envelope)
    }

    /// Fetches a prefix of `range` from a member that has been [reached](ResyncClient::reach).
    ///
    /// # Errors
    /// See [`ResyncClient::reach`].
    pub(crate) async fn records(
        &self,
        to: Envelope,
        urls: &[String],
        range: Range<Revision>,
    ) -> Result<RecordRun, Unfetched> {
        let request = request_for(Some(to), range.clone());
        let response = call_once(self.dial.clone(), urls.to_vec(), &request, CALL_TIMEOUT).await?;
        match self.lineage.as_ref().zip(response.lineage.as_ref()) {
            Some((own, theirs)) if own.conflicts_with(theirs) => Err(Unfetched::Lacking),
            _ => Ok(run_of(&range, response)),
        }
    }

    /// Returns a running member's `HashKV` at `revision`.
    ///
    /// # Errors
    /// Fails if the member does not respond, or lacks that revision.
    pub(crate) async fn hash(&self, to: Envelope, urls: &[String], revision: i64) -> Result<HashKvResponse, Unfetched> {
        let request = HashKvRequest { envelope: Some(to), revision };
        match call_once(self.dial.clone(), urls.to_vec(), &request, CALL_TIMEOUT).await {
            Err(CallError::Unknown(status)) if status.code() == Code::OutOfRange => Err(Unfetched::Compacted),
            response => Ok(response?),
        }
    }

    /// Returns true if `envelope` is for this member, and its sender, whose address in the
    /// membership is `urls`, confirms the secret. See `guards::peer_auth`.
    pub(crate) async fn authenticate(&self, envelope: &Envelope, urls: &[String]) -> bool {
        if (envelope.cluster_id, envelope.to) != (self.cluster_id, self.member_id) {
            return false;
        }
        let own = Some(self.envelope(envelope.from));
        let request = ConfirmRequest { envelope: own, shown: Some(envelope.secret), ..ConfirmRequest::default() };
        let response = call_once(self.dial.clone(), urls.to_vec(), &request, transport::response_timeout(&*self.dial));
        response.await.is_ok_and(|response| response.is_own == Some(true))
    }

    /// Builds this member's response to a peer's request for records.
    pub(crate) fn respond(&self, run: RecordRun) -> RecordsResponse {
        response_of(run, self.lineage.clone())
    }
}

//! openraft's log storage, implemented on the WAL (`storage::wal`). Translates entries, votes and
//! log IDs.
//!
//! Appends return immediately, and the WAL thread reports when they are durable. Entries that are
//! no longer in memory are read in chunks on the blocking pool.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt, stream};
use kelson_base::pending_io::PendingIo;
use kelson_store::persist::raft_format::{self, Stored, encode};
use kelson_store::persist::raft_types::{Entry, LogId, Proposal, TypeConfig, Vote, log_id};
use kelson_store::persist::wal_entry::{from_wal_entry, to_wal_entry};
use kelson_store::storage::data_dir::Takeover;
use kelson_store::storage::wal::{Completion, Wal, WalState};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};

/// Maximum bytes per read, except that the first entry is always returned. This also bounds each
/// request to a lagging follower, so that catch-up does not delay heartbeats and other work.
const READ_BYTES_MAX: usize = 1 << 20;

/// Maximum entries in the tail cache, which is also limited to [`READ_BYTES_MAX`] bytes.
const TAIL_ENTRIES_MAX: usize = 16;

/// The Raft log as openraft sees it. Clones share their state.
#[derive(Clone)]
pub struct LogStore {
    wal: Arc<Wal>,
    // Read by several openraft tasks and written by one. Never held across an await.
    cache: Arc<Mutex<Cache>>,
    vote_interceptor: Arc<OnceLock<mpsc::Sender<PendingVote>>>,
    /// The disk operations with which a member catches up: log reads and snapshot transfers.
    pub(super) catch_up_io: PendingIo,
    /// Signalled when a membership entry is appended.
    pub(super) membership_appended: Arc<Notify>,
    /// This member's ID and its takeover, if it has started on a provisional import.
    import: Option<(u64, Arc<Takeover>)>,
    #[cfg(feature = "simulation")]
    observer: Option<Arc<dyn super::sim_observer::Observer>>,
}

/// A vote that is being saved.
pub(super) struct PendingVote {
    pub vote: Vote,
    /// Closes when the write has ended.
    pub saved: oneshot::Receiver<()>,
    /// Raft continues once the write has ended and this is dropped.
    pub hold: oneshot::Sender<()>,
}

struct Cache {
    vote: Option<Vote>,
    committed: Option<LogId>,
    last: Option<LogId>,
    purged: Option<LogId>,
    /// The newest entries. They are read two or three times right after the append, for replication
    /// and apply, when reading from the WAL would contend with its thread.
    tail: VecDeque<Entry>,
    /// True if the last membership appended since startup has more than one member.
    has_other_members: bool,
}

impl Cache {
    fn append(&mut self, entries: &[Entry]) {
        let next = self.tail.back().map(|last| last.log_id.index + 1);
        if next != entries.first().map(|first| first.log_id.index) {
            // A snapshot has replaced the entries in between.
            self.tail.clear();
        }
        self.tail.extend(entries.iter().cloned());
        for entry in entries {
            if let EntryPayload::Membership(membership) = &entry.payload {
                self.has_other_members = membership.nodes().nth(1).is_some();
            }
        }
        let mut bytes: usize = self.tail.iter().map(payload_bytes).sum();
        while self.tail.len() > TAIL_ENTRIES_MAX || bytes > READ_BYTES_MAX {
            bytes -= self.tail.pop_front().as_ref().map_or(0, payload_bytes);
        }
    }

    /// Returns the cached entries in `start..end`, or `None` if `start` is not cached.
    fn read(&self, start: u64, end: u64) -> Option<Vec<Entry>> {
        let first = self.tail.front()?.log_id.index;
        let skipped = usize::try_from(start.checked_sub(first)?).ok()?;
        let count = usize::try_from(end.saturating_sub(start)).unwrap_or(usize::MAX);
        let entries: Vec<Entry> = self.tail.iter().skip(skipped).take(count).cloned().collect();
        debug_assert!(
            entries.iter().zip(start..).all(|(entry, index)| entry.log_id.index == index),
            "the tail has no gap"
        );
        (!entries.is_empty()).then_some(entries)
    }
}

fn payload_bytes(entry: &Entry) -> usize {
    if let EntryPayload::Normal(proposal) = &entry.payload { proposal.bytes().len() } else { 0 }
}

impl LogStore {
    /// Wraps an open WAL.
    ///
    /// # Errors
    /// Fails if the recovered vote, committed log ID or purged log ID cannot be decoded.
    pub fn new(wal: Arc<Wal>, recovered: &WalState) -> io::Result<Self> {
        let purged: Option<LogId> = decode::<Option<LogId>>("purged log id", recovered.purged.as_ref())?.flatten();
        let cache = Cache {
            vote: decode("vote", recovered.vote.as_ref())?,
            committed: decode("committed log id", recovered.committed.as_ref())?,
            last: recovered.last.map(|(index, term)| log_id(term, index)).max(purged),
            purged,
            tail: VecDeque::new(),
            has_other_members: false,
        };
        Ok(Self {
            wal,
            cache: Arc::new(Mutex::new(cache)),
            vote_interceptor: Arc::default(),
            catch_up_io: PendingIo::default(),
            membership_appended: Arc::default(),
            import: None,
            #[cfg(feature = "simulation")]
            observer: None,
        })
    }

    /// Sets an observer that sees every append.
    #[cfg(feature = "simulation")]
    #[must_use]
    pub(crate) fn with_observer(self, observer: Option<Arc<dyn super::sim_observer::Observer>>) -> Self {
        Self { observer, ..self }
    }

    /// Makes member `member_id` run `takeover` before it takes part in Raft.
    pub(super) fn with_takeover(self, member_id: u64, takeover: Option<Arc<Takeover>>) -> Self {
        Self { import: takeover.map(|takeover| (member_id, takeover)), ..self }
    }

    /// Makes a provisional import final. This must precede every vote and entry, because etcd would
    /// start without them.
    pub(super) async fn take_over_from_etcd(&self) -> io::Result<()> {
        let Some((_, takeover)) = self.import.clone().filter(|(_, takeover)| !takeover.is_done()) else {
            return Ok(());
        };
        let result = kelson_base::blocking::run_on_thread("takeover", move || takeover.run()).await;
        let result = result.ok_or_else(|| io::Error::other("the takeover thread panicked"))?;
        result.map_err(|error| io::Error::other(format!("cannot make the import from etcd final: {error}")))
    }

    /// Returns the votes that are saved from now on. Only the first caller gets them.
    pub(super) fn intercept_votes(&self) -> mpsc::Receiver<PendingVote> {
        // Raft saves one vote at a time.
        let (sender, votes) = mpsc::channel(1);
        self.vote_interceptor.get_or_init(|| sender);
        votes
    }

    /// Returns the index of the last entry, or 0 if there is none.
    pub(crate) fn last_index(&self) -> u64 {
        self.cache.lock().last.map_or(0, |last| last.index)
    }

    /// Returns the ID of the last entry, even if it has been purged.
    pub fn last(&self) -> Option<LogId> {
        self.cache.lock().last
    }

    /// Truncates an uncommitted tail that conflicts with `applied`, the last entry of the state.
    ///
    /// A snapshot that was fetched from another member can end where this log has an entry of
    /// another term. That entry and all after it can never be committed (Raft thesis, §3.5). The
    /// entries before it are covered by the snapshot, and openraft purges them.
    ///
    /// # Errors
    /// Fails on I/O errors, or if the WAL records the conflicting entry as committed.
    pub(crate) async fn truncate_conflicting_tail(&self, applied: LogId) -> io::Result<()> {
        let index = applied.index;
        if index == 0 || index > self.last_index() || self.purged().is_some_and(|purged| purged.index >= index) {
            return Ok(());
        }
        let log_id_at =
            async |from| Ok::<_, io::Error>(self.read(from, from + 1).await?.first().map(|entry| entry.log_id));
        let Some(own) = log_id_at(index).await?.filter(|own| own.index == index && *own != applied) else {
            return Ok(());
        };
        if self.committed().is_some_and(|committed| committed.index >= index) {
            let (wal_term, applied_term) = (own.leader_id.term, applied.leader_id.term);
            return Err(invalid(format!(
                "the WAL has committed entry {index} in term {wal_term}, the state has applied it in term \
                 {applied_term}: they are not of the same cluster history. Restore this member from a backup, or \
                 replace it"
            )));
        }
        let before = match self.purged().filter(|purged| purged.index == index - 1) {
            Some(purged) => Some(purged),
            None => log_id_at(index - 1).await?,
        };
        tracing::warn!(
            from = index,
            to = self.last_index(),
            "dropping uncommitted log entries that a snapshot overrules"
        );
        self.clone().truncate_after(before).await
    }

    /// Returns the latest vote that this member has cast or seen. It is never older than a vote
    /// that was sent to a peer.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.cache.lock().vote
    }

    /// Returns the last log ID that Raft has reported as committed.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.cache.lock().committed
    }

    /// Returns true if the last membership appended since startup, applied or not, has more than
    /// one member.
    pub(crate) fn has_other_members(&self) -> bool {
        self.cache.lock().has_other_members
    }

    /// Returns the last purged log ID.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.cache.lock().purged
    }

    async fn await_durable(&self, start: impl FnOnce(Box<dyn FnOnce(io::Result<()>) + Send>)) -> io::Result<()> {
        let (done, outcome) = oneshot::channel();
        start(Box::new(move |result| {
            // The receiver is dropped only at shutdown.
            drop(done.send(result));
        }));
        outcome.await.map_err(|_| io::Error::other("the WAL thread has exited"))?
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = bounds(&range);
        self.entries(start, end).try_collect().await
    }

    /// Yields the entries to apply, without their proposals. openraft collects the whole stream
    /// before it applies any entry, and the committed backlog may exceed the member's memory. The
    /// state machine loads each proposal when it is due.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        self.entries(start, end).map_ok(|mut entry| {
            if let EntryPayload::Normal(proposal) = &mut entry.payload {
                *proposal = Proposal::UNLOADED;
            }
            entry
        })
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start, end).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.cache.lock().vote)
    }
}

impl LogStore {
    /// Reads the first entries of `start..end`, up to [`READ_BYTES_MAX`] bytes.
    pub(super) async fn read(&self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        // openraft may request entries before the start of the log. It checks the index of the
        // first entry returned.
        if let Some(entries) = self.cache.lock().read(start, end) {
            return Ok(entries);
        }
        let start = start.max(self.wal.first_index());
        let entries = if self.wal.is_cached(start) {
            self.wal.read(start, end, READ_BYTES_MAX)
        } else {
            let wal = self.wal.clone();
            self.catch_up_io.spawn(move || wal.read(start, end, READ_BYTES_MAX)).await.map_err(io::Error::other)?
        };
        entries.map_err(io::Error::other)?.into_iter().map(from_wal_entry).collect()
    }

    /// Streams all entries in `start..end`, reading them on demand.
    pub(super) fn entries(&self, start: u64, end: u64) -> impl Stream<Item = io::Result<Entry>> + use<> {
        let chunks = stream::try_unfold((self.clone(), start), move |(store, next)| async move {
            let entries = if next < end { store.read(next, end).await? } else { Vec::new() };
            let last = entries.last().map(|last| last.log_id.index);
            Ok::<_, io::Error>(last.map(|last| (stream::iter(entries.into_iter().map(Ok)), (store, last + 1))))
        });
        chunks.try_flatten()
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let cache = self.cache.lock();
        Ok(LogState { last_purged_log_id: cache.purged, last_log_id: cache.last })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        // A member campaigns with a vote for itself, and saves a leader's committed vote before its
        // entries. Any other vote was granted in `Node::handle_vote`, or only records a peer's term.
        if self.import.as_ref().is_some_and(|(own_id, _)| vote.committed || vote.leader_id.voted_for == *own_id) {
            self.take_over_from_etcd().await?;
        }
        let bytes = encode(vote);
        // openraft starts from the stored vote, and rejects every message with a lower one.
        let stored_term = self.vote().map_or(0, |stored| stored.leader_id.term);
        assert!(stored_term <= vote.leader_id.term, "votes never regress: {vote} follows term {stored_term}");
        // Update the cache before the vote is durable. openraft sends the vote as soon as this
        // returns, and a peer that queries it must not see an older vote.
        self.cache.lock().vote = Some(*vote);
        let ((saving, saved), (hold, released)) = (oneshot::channel(), oneshot::channel());
        let pending = PendingVote { vote: *vote, saved, hold };
        // Without an interceptor, this drops the hold.
        drop(self.vote_interceptor.get().map(move |interceptor| interceptor.try_send(pending)));
        self.await_durable(|done| self.wal.save_vote(bytes, done)).await?;
        drop(saving);
        released.await.ok();
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            self.wal.save_committed(encode(&committed));
            self.cache.lock().committed = Some(committed);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        // The commit record is written after its entries, but a torn tail may have lost them. Clamp
        // it to the last entry.
        let cache = self.cache.lock();
        Ok(cache.committed.min(cache.last))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        if entries.iter().any(|entry| matches!(entry.payload, EntryPayload::Membership(_))) {
            self.membership_appended.notify_one();
        }
        if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
            let mut cache = self.cache.lock();
            let before = cache.last.replace(last.log_id);
            cache.append(&entries);
            drop(cache);
            let first = first.log_id;
            if before.is_none() && first.index > 0 {
                // openraft starts a log at index 0, but its conformance suite starts at 1. Mark the
                // earlier indexes as never written.
                let no_log_id = encode(&None::<LogId>);
                self.wal.purge(first.index - 1, no_log_id, Box::new(|_| ()));
            }
        }
        let entries = entries.into_iter().map(to_wal_entry).collect::<Vec<_>>();
        #[cfg(feature = "simulation")]
        if let Some(observer) = &self.observer {
            observer.appended(&entries);
        }
        self.wal.append(entries, Box::new(move |result| callback.io_completed(result)));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let index = last_log_id.map(|last| last.index);
        self.cache.lock().tail.retain(|entry| Some(entry.log_id.index) <= index);
        self.await_durable(|done| self.wal.truncate_after(index, done)).await?;
        let mut cache = self.cache.lock();
        cache.last = cache.last.min(last_log_id).max(cache.purged);
        Ok(())
    }

    async fn purge(&mut self, purged: LogId) -> Result<(), io::Error> {
        let bytes = encode(&purged);
        // Do not wait for the disk, because openraft sends no heartbeats until this returns. A
        // purge undone by a power failure is repeated, and `Node::failure` detects WAL errors.
        self.wal.purge(purged.index, bytes, Box::new(|_| ()));
        let mut cache = self.cache.lock();
        cache.tail.retain(|entry| entry.log_id.index > purged.index);
        cache.purged = cache.purged.max(Some(purged));
        cache.last = cache.last.max(Some(purged));
        drop(cache);
        tracing::info!("compact-index" = purged.index, "compacted Raft logs");
        Ok(())
    }
}

/// Initializes an empty WAL to continue after `applied`, the last entry of a restored state. Blocks
/// until the change is durable.
///
/// All entries up to `applied` are marked as purged, so the log is never mistaken for a new one.
/// The vote is set to `term`, or to the term of `applied` if that is higher, so elections continue
/// from there.
///
/// # Errors
/// Fails on I/O errors.
pub(crate) fn start_log_after(wal: &Wal, member_id: u64, applied: LogId, term: u64) -> io::Result<()> {
    save_self_vote(wal, member_id, term.max(applied.leader_id.term))?;
    let purged = encode(&applied);
    wait_for(|done| wal.purge(applied.index, purged, done))
}

/// Saves a member's vote for itself in `term`. Blocks until the vote is durable.
///
/// # Errors
/// Fails on I/O errors.
pub(crate) fn save_self_vote(wal: &Wal, member_id: u64, term: u64) -> io::Result<()> {
    let vote = encode(&Vote::new(term, member_id));
    wait_for(|done| wal.save_vote(vote, done))
}

/// Appends entries to a WAL before Raft has started. Blocks until they are durable.
///
/// # Errors
/// Fails on I/O errors.
pub fn append(wal: &Wal, entries: Vec<Entry>) -> io::Result<()> {
    if entries.is_empty() {
        return Ok(());
    }
    let entries = entries.into_iter().map(to_wal_entry).collect::<Vec<_>>();
    wait_for(|done| wal.append(entries, done))
}

fn wait_for(start: impl FnOnce(Completion)) -> io::Result<()> {
    let (sender, outcome) = sync_channel(1);
    // The send cannot fail, because the receiver waits below.
    start(Box::new(move |result| drop(sender.send(result))));
    outcome.recv().map_err(|_| io::Error::other("the WAL thread has exited"))?
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(&start) => start,
        Bound::Excluded(&start) => start + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&end) => end.saturating_add(1),
        Bound::Excluded(&end) => end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

fn decode<T: Stored>(field: &str, bytes: Option<&Bytes>) -> io::Result<Option<T>> {
    bytes
        .map(|bytes| {
            raft_format::decode(bytes).map_err(|error| invalid(format!("invalid {field} in the WAL: {error}")))
        })
        .transpose()
}

fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

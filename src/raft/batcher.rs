//! The open batch: where commands wait while the log's disk is busy, and who is told when they are applied.
//!
//! One log entry is one batch. The first command on an idle log goes at once; what arrives while its entry is being
//! written fills the next batch. Admission is by bytes and by the work of applying them, so a flood is refused instead of
//! queued without end.
//!
//! Applying is in the log's order, but before the log no order is promised between commands that wait at the same time. So
//! those with much work queue apart from all others: a few at a time, and then others have the log for as long as these
//! took. However many there are, whoever writes a key waits for one turn of theirs.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

use super::error::Error;
use crate::base::memory_budget;
use crate::persist::raft_types::{PROPOSAL_HEADER_BYTES, Proposal};
use crate::state::{ApplyResult, Command};

/// A batch is closed when it has grown past this; one larger command makes a batch of its own.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Commands of one batch; bounds the time that one apply call takes.
const BATCH_COMMANDS_MAX: usize = 4096;
/// Work of one batch, some milliseconds; one command with more makes a batch of its own.
const BATCH_WORK_MAX: u64 = 5000;
/// A command with more work queues apart: more than the 128 comparisons and 128 operations that a transaction usually may have.
const LIGHT_WORK_MAX: u64 = 300;
/// The longest time that commands with much work leave to others between two turns.
const HEAVY_COOLDOWN_MAX: Duration = Duration::from_secs(1);
/// Commands that may wait, proposed or not, before [`Error::TooManyRequests`]; their bytes have a [share](shares::WAITING).
const WAITING_COMMANDS_MAX: usize = 1 << 20;
/// A longer command is large: more than requests may have by default, so that one or a few may fill that share.
const SMALL_BYTES_MAX: usize = 2 << 20;
/// However much the large ones have, the others may have this part of it.
const SMALL_BUDGET_DIVISOR: usize = 4;

/// Work that may wait (see [`crate::state::Store::work`]): half a minute or so, during which every member applies nothing else.
const WAITING_WORK_MAX: u64 = 30_000_000;

/// Batches on their way, above which those that nobody waits for any more are looked for and forgotten.
const SWEEP_THRESHOLD: usize = 64;

/// Where the result of one command goes.
pub type Reply = oneshot::Sender<Result<ApplyResult, Error>>;

/// What became of a batch.
#[derive(Debug)]
pub enum Delivery {
    /// It is in the log of a quorum; this member answers when it has applied it itself.
    Committed,
    /// It will not be answered by apply; the error says whether it may have been done all the same.
    Failed(Error),
}

/// Collects commands into proposals and keeps the replies until apply takes them.
pub struct Batcher {
    session: u64,
    // Guards the batch being filled; held for the copy of one command.
    queues: Mutex<Queues>,
    // Guards the replies of batches on their way; taken once a batch by the proposer and once by apply.
    pending: Mutex<HashMap<u64, PendingBatch>>,
    waiting_bytes: AtomicUsize,
    /// Those of them that are of large commands.
    large_bytes: AtomicUsize,
    waiting_commands: AtomicUsize,
    waiting_work: AtomicU64,
    wakeup: Notify,
}

struct Queues {
    light: VecDeque<Batch>,
    /// Of commands with much work.
    heavy: VecDeque<Batch>,
    turn: HeavyTurn,
    /// Whether others than these came since their turn began.
    light_arrived: bool,
    sequence: u64,
    closed: bool,
}

/// Whether commands with much work may go.
#[derive(Clone, Copy)]
enum HeavyTurn {
    /// Some went then, and are not applied yet.
    InFlight(Instant),
    /// From then on.
    ReadyAt(Instant),
}

struct Batch {
    payload: BytesMut,
    large_bytes: usize,
    work: u64,
    replies: Vec<Reply>,
}

/// A batch on its way.
struct PendingBatch {
    payload_bytes: usize,
    large_bytes: usize,
    work: u64,
    is_heavy: bool,
    replies: Vec<Reply>,
}

impl PendingBatch {
    fn has_waiters(&self) -> bool {
        self.replies.iter().any(|reply| !reply.is_closed())
    }
}

impl Batcher {
    /// An empty batcher; `origin` must differ from every earlier life of this member.
    pub fn new(session: u64) -> Self {
        Self {
            session,
            queues: Mutex::new(Queues {
                light: VecDeque::new(),
                heavy: VecDeque::new(),
                turn: HeavyTurn::ReadyAt(Instant::now()),
                light_arrived: false,
                sequence: 0,
                closed: false,
            }),
            pending: Mutex::new(HashMap::new()),
            waiting_bytes: AtomicUsize::new(0),
            large_bytes: AtomicUsize::new(0),
            waiting_commands: AtomicUsize::new(0),
            waiting_work: AtomicU64::new(0),
            wakeup: Notify::new(),
        }
    }

    /// Adds a command that is so much work to apply; its result arrives on the receiver once it is durable and applied.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] or [`Error::Stopped`]; then nothing was proposed.
    pub fn add(&self, command: &Command, work: u64) -> Result<oneshot::Receiver<Result<ApplyResult, Error>>, Error> {
        self.add_with_budget(command, work, memory_budget::PENDING_COMMANDS.bytes())
    }

    /// The same, where `share` bytes may wait.
    #[inline]
    fn add_with_budget(
        &self,
        command: &Command,
        work: u64,
        budget: usize,
    ) -> Result<oneshot::Receiver<Result<ApplyResult, Error>>, Error> {
        if (self.waiting_bytes.load(Ordering::Relaxed) > budget && !self.fits_small_reserve(command, budget))
            || self.waiting_commands.load(Ordering::Relaxed) > WAITING_COMMANDS_MAX
            || self.waiting_work.load(Ordering::Relaxed).saturating_add(work) > WAITING_WORK_MAX
        {
            return Err(Error::TooManyRequests);
        }
        let (reply, result) = oneshot::channel();
        let wake = {
            let mut queues = self.queues.lock();
            if queues.closed {
                return Err(Error::Stopped);
            }
            let is_heavy = work > LIGHT_WORK_MAX;
            queues.light_arrived |= !is_heavy;
            let queue = if is_heavy { &mut queues.heavy } else { &mut queues.light };
            let wake = queue.is_empty();
            let batch = open_batch(queue, work, self.session);
            let bytes = command.encode(&mut batch.payload);
            batch.replies.push(reply);
            batch.work += work;
            self.waiting_work.fetch_add(work, Ordering::Relaxed);
            self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
            if bytes > SMALL_BYTES_MAX {
                batch.large_bytes += bytes;
                self.large_bytes.fetch_add(bytes, Ordering::Relaxed);
            }
            self.waiting_commands.fetch_add(1, Ordering::Relaxed);
            wake
        };
        if wake {
            self.wakeup.notify_one();
        }
        Ok(result)
    }

    /// Whether a command may wait though the share is used up: one client's large request is not to have everybody's writes refused.
    #[cold]
    fn fits_small_reserve(&self, command: &Command, budget: usize) -> bool {
        let [all, large] = [&self.waiting_bytes, &self.large_bytes].map(|bytes| bytes.load(Ordering::Relaxed));
        all.saturating_sub(large) <= budget / SMALL_BUDGET_DIVISOR && command.size() <= SMALL_BYTES_MAX
    }

    /// Whether it was told to end.
    pub fn is_closed(&self) -> bool {
        self.queues.lock().closed
    }

    /// Commands waiting or on their way.
    pub fn waiting(&self) -> usize {
        self.waiting_commands.load(Ordering::Relaxed)
    }

    /// The replies of a batch that apply has reached, in the order of its commands; `None` for another process's
    /// batch or one that was given up.
    pub fn take(&self, session: u64, sequence: u64) -> Option<Vec<Reply>> {
        if session != self.session {
            return None;
        }
        self.remove(sequence)
    }

    /// Whether somebody here waits for a batch that apply has reached.
    pub fn is_awaited(&self, session: u64, sequence: u64) -> bool {
        session == self.session && self.has_waiters(sequence)
    }

    fn remove(&self, sequence: u64) -> Option<Vec<Reply>> {
        let pending = self.pending.lock().remove(&sequence)?;
        self.release_budget(&pending);
        Some(pending.replies)
    }

    /// Tells whoever waits for a batch on its way that its outcome is unknown: a snapshot from the leader has taken the
    /// place of entries, these batches may have been among them, and apply will never see those.
    ///
    /// Nothing is said that could turn out wrong. One that is in the snapshot was applied, one that never reached the
    /// log was not, and one whose entry is still to come is applied later, when [`Batcher::take`] no longer finds it;
    /// unknown is true of all three. Batches that are still open wait on: they were never proposed.
    pub fn fail_pending(&self) {
        let abandoned = std::mem::take(&mut *self.pending.lock());
        for pending in abandoned.into_values() {
            self.release_budget(&pending);
            for reply in pending.replies {
                drop(reply.send(Err(Error::LeaderChanged)));
            }
        }
    }

    /// Whether anybody still waits for a batch; what nobody waits for need not be proposed.
    pub fn has_waiters(&self, sequence: u64) -> bool {
        self.pending.lock().get(&sequence).is_some_and(PendingBatch::has_waiters)
    }

    /// Refuses everything from now on and tells whoever waits.
    pub fn close(&self) {
        let batches = {
            let mut queues = self.queues.lock();
            queues.closed = true;
            let heavy = std::mem::take(&mut queues.heavy);
            std::mem::take(&mut queues.light).into_iter().chain(heavy)
        };
        let pending = std::mem::take(&mut *self.pending.lock());
        let pending = pending.into_values().flat_map(|pending| pending.replies);
        for reply in batches.flat_map(|batch| batch.replies).chain(pending) {
            drop(reply.send(Err(Error::Stopped)));
        }
        self.wakeup.notify_one();
    }

    /// Hands batches to `deliver` until [`Batcher::close`]; one of these runs per batcher. Several batches are never under
    /// way at once: the next one fills while the log writes this one.
    ///
    /// What nobody waits for any more when its turn comes is left out. A leader's commands may have waited while it lost the
    /// leadership and won it again: whoever proposed them has let go of them, and what they were about has begun anew.
    pub async fn run<F: Future<Output = Delivery>>(&self, deliver: impl Fn(u64, Proposal) -> F) {
        while let Some((sequence, proposal)) = self.next().await {
            let has_waiters = self.has_waiters(sequence);
            let outcome =
                if has_waiters { deliver(sequence, proposal).await } else { Delivery::Failed(Error::Timeout) };
            match outcome {
                Delivery::Committed => self.sweep(),
                Delivery::Failed(error) => {
                    for reply in self.remove(sequence).into_iter().flatten() {
                        drop(reply.send(Err(error.clone())));
                    }
                }
            }
        }
    }

    /// Forgets batches that nobody waits for any more: they are committed, but this member, cut off, has not heard of it.
    fn sweep(&self) {
        let mut pending = self.pending.lock();
        if pending.len() > SWEEP_THRESHOLD {
            let abandoned: Vec<u64> =
                pending.iter().filter(|(_, batch)| !batch.has_waiters()).map(|(&sequence, _)| sequence).collect();
            for sequence in abandoned {
                if let Some(abandoned) = pending.remove(&sequence) {
                    self.release_budget(&abandoned);
                }
            }
        }
    }

    pub(super) async fn next(&self) -> Option<(u64, Proposal)> {
        loop {
            let turn = {
                let mut queues = self.queues.lock();
                if let Some((batch, is_heavy)) = queues.pop() {
                    queues.sequence += 1;
                    let sequence = queues.sequence;
                    drop(queues);
                    let Batch { payload, large_bytes, work, replies } = batch;
                    let pending = PendingBatch { payload_bytes: payload.len(), large_bytes, work, is_heavy, replies };
                    self.pending.lock().insert(sequence, pending);
                    return Some((sequence, Proposal::finish(payload, sequence)));
                }
                if queues.closed {
                    return None;
                }
                queues.next_turn()
            };
            match turn {
                // Woken or not, it is time to look again.
                Some(turn) => drop(timeout_at(turn, self.wakeup.notified()).await),
                None => self.wakeup.notified().await,
            }
        }
    }

    fn release_budget(&self, pending: &PendingBatch) {
        // The header and the format byte of a payload were never counted.
        let bytes = pending.payload_bytes.saturating_sub(PROPOSAL_HEADER_BYTES + 1);
        self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.large_bytes.fetch_sub(pending.large_bytes, Ordering::Relaxed);
        self.waiting_commands.fetch_sub(pending.replies.len(), Ordering::Relaxed);
        self.waiting_work.fetch_sub(pending.work, Ordering::Relaxed);
        if pending.is_heavy {
            self.queues.lock().end_turn();
            self.wakeup.notify_one();
        }
    }
}

impl Queues {
    /// The next batch, and whether it is one of those with much work.
    fn pop(&mut self) -> Option<(Batch, bool)> {
        if let HeavyTurn::ReadyAt(turn) = self.turn {
            let now = Instant::now();
            if !self.heavy.is_empty() && turn <= now {
                (self.turn, self.light_arrived) = (HeavyTurn::InFlight(now), !self.light.is_empty());
                return self.heavy.pop_front().map(|batch| (batch, true));
            }
        }
        self.light.pop_front().map(|batch| (batch, false))
    }

    /// Commands with much work were applied, or given up.
    fn end_turn(&mut self) {
        if let HeavyTurn::InFlight(since) = self.turn {
            let now = Instant::now();
            let cooldown =
                if self.light_arrived { now.duration_since(since).min(HEAVY_COOLDOWN_MAX) } else { Duration::ZERO };
            self.turn = HeavyTurn::ReadyAt(now + cooldown);
        }
    }

    /// When commands with much work may go, if any wait for that.
    fn next_turn(&self) -> Option<Instant> {
        match self.turn {
            HeavyTurn::ReadyAt(turn) if !self.heavy.is_empty() => Some(turn),
            HeavyTurn::ReadyAt(_) | HeavyTurn::InFlight(_) => None,
        }
    }
}

/// The batch of a queue to which a command with so much work is added.
fn open_batch(queue: &mut VecDeque<Batch>, work: u64, session: u64) -> &mut Batch {
    let full = queue.back().is_none_or(|batch| {
        batch.payload.len() > BATCH_BYTES_MAX
            || batch.replies.len() >= BATCH_COMMANDS_MAX
            || batch.work.saturating_add(work) > BATCH_WORK_MAX
    });
    if full {
        let mut payload = BytesMut::with_capacity(4096);
        Proposal::begin(session, &mut payload);
        Command::begin_batch(&mut payload);
        queue.push_back(Batch { payload, large_bytes: 0, work: 0, replies: Vec::new() });
    }
    queue.back_mut().expect("the queue is not empty")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb as pb;

    fn put() -> Command {
        Command::Put(pb::PutRequest { key: "a".into(), ..pb::PutRequest::default() })
    }

    #[tokio::test]
    async fn snapshot_install_fails_only_in_flight_batches() {
        let batcher = Batcher::new(1);
        let mut in_flight = batcher.add(&put(), 1).unwrap();
        let (sequence, proposal) = batcher.next().await.unwrap();
        let mut queued = batcher.add(&put(), 1).unwrap();
        batcher.fail_pending();
        assert_eq!(in_flight.try_recv().unwrap(), Err(Error::LeaderChanged));
        assert!(queued.try_recv().is_err(), "a queued command keeps waiting");
        assert_eq!(batcher.waiting(), 1);

        let (session, proposal_sequence, _) = proposal.parts();
        assert!(
            sequence == proposal_sequence && batcher.take(session, sequence).is_none(),
            "an abandoned batch has no replies"
        );
        let (sequence, _) = batcher.next().await.unwrap();
        assert_eq!(batcher.take(session, sequence).unwrap().len(), 1);
        assert_eq!((batcher.waiting(), batcher.waiting_bytes.load(Ordering::Relaxed)), (0, 0));
    }

    #[tokio::test]
    async fn excess_work_is_rejected_until_some_is_applied() {
        let batcher = Batcher::new(1);
        assert!(matches!(batcher.add(&put(), u64::MAX), Err(Error::TooManyRequests)), "even with an empty queue");
        let _heavy = batcher.add(&put(), WAITING_WORK_MAX).unwrap();
        assert!(matches!(batcher.add(&put(), 1), Err(Error::TooManyRequests)));
        let (sequence, _) = batcher.next().await.unwrap();
        assert!(matches!(batcher.add(&put(), 1), Err(Error::TooManyRequests)), "in-flight work still counts");
        assert!(batcher.take(1, sequence).is_some());
        batcher.add(&put(), 1).unwrap();
    }

    #[tokio::test]
    async fn oversized_request_leaves_budget_for_small_requests() {
        const BUDGET: usize = 4 * SMALL_BYTES_MAX;
        let put_of = |bytes| Command::Put(pb::PutRequest { value: vec![0; bytes].into(), ..pb::PutRequest::default() });
        let (batcher, large, small) =
            (Batcher::new(1), put_of(BUDGET + 1), put_of(BUDGET / SMALL_BUDGET_DIVISOR * 2 / 3));
        let _large = batcher.add_with_budget(&large, 1, BUDGET).unwrap();
        let is_rejected = |command| matches!(batcher.add_with_budget(command, 1, BUDGET), Err(Error::TooManyRequests));
        assert_eq!([&large, &small, &small, &small].map(is_rejected), [true, false, false, true]);
        let (sequence, _) = batcher.next().await.unwrap();
        assert!(batcher.take(1, sequence).is_some());
        assert_eq!(batcher.large_bytes.load(Ordering::Relaxed), 0);
        assert_eq!([&large, &small].map(is_rejected), [false, true], "the small reserve is used up");
    }

    /// A leader was cut off when leases with many keys ran out. It lost the leadership and won it again while all but the first
    /// revocation left their turn to others; a client renewed its lease meanwhile, and lost it all the same.
    #[tokio::test]
    async fn cancelled_batch_is_not_proposed() {
        let batcher = Batcher::new(1);
        drop(batcher.add(&put(), BATCH_WORK_MAX).unwrap());
        let awaited = batcher.add(&put(), 1).unwrap();
        let delivered = Mutex::new(Vec::new());
        let deliver = |_: u64, proposal: Proposal| {
            delivered.lock().push(proposal.parts().1);
            batcher.close();
            std::future::ready(Delivery::Committed)
        };
        batcher.run(deliver).await;
        assert_eq!(*delivered.lock(), [2], "the first batch was cancelled");
        assert_eq!(awaited.await.unwrap(), Err(Error::Stopped), "the batch was in flight at close");
    }

    #[tokio::test]
    async fn heavy_batches_yield_equal_time_to_light_commands() {
        let batcher = Batcher::new(1);
        let heavy: Vec<_> = (0..3).map(|_| batcher.add(&put(), BATCH_WORK_MAX).unwrap()).collect();
        let (first, _) = batcher.next().await.unwrap();
        // Nobody else is there yet.
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(batcher.take(1, first).unwrap().len(), 1);
        let (second, _) = batcher.next().await.unwrap();
        assert_eq!(batcher.pending.lock()[&second].work, BATCH_WORK_MAX);

        let light = batcher.add(&put(), 1).unwrap();
        let (light_sequence, _) = batcher.next().await.unwrap();
        assert_eq!(batcher.pending.lock()[&light_sequence].work, 1, "the light batch goes first");
        tokio::time::sleep(Duration::from_millis(100)).await;
        let ended = Instant::now();
        assert!(batcher.take(1, second).is_some() && batcher.take(1, light_sequence).is_some());
        let (third, _) = batcher.next().await.unwrap();
        assert_eq!(batcher.pending.lock()[&third].work, BATCH_WORK_MAX);
        assert!(ended.elapsed() >= Duration::from_millis(90), "{:?}", ended.elapsed());
        drop((heavy, light));
    }
}

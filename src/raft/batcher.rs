//! Proposal batching (group commit): queues commands while the WAL is busy, and routes each result
//! back to its proposer (Raft thesis, §10.2.2). `Node` adds commands, and the applier delivers
//! their results.
//!
//! One log entry holds one batch. On an idle log, the first command is proposed immediately.
//! Commands that arrive while its entry is being written form the next batch. Admission is limited
//! by bytes and by estimated apply work, so overload is rejected instead of queued without bound.
//!
//! Entries are applied in log order, but concurrent commands may enter the log in any order. Heavy
//! commands therefore have their own queue. After each heavy batch, light commands get the log for
//! as long as that batch took. A simple put thus waits for at most one heavy batch, however many
//! are queued.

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

/// Size above which a batch is closed. A single command may exceed this size.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum commands per batch. Bounds the duration of one apply call.
const BATCH_COMMANDS_MAX: usize = 4096;
/// Maximum work per batch, a few milliseconds. A command with more work gets its own batch.
const BATCH_WORK_MAX: u64 = 5000;
/// A command with more work than this is heavy. The limit is above the 128 comparisons plus 128
/// operations that a transaction may have by default.
const LIGHT_WORK_MAX: u64 = 300;
/// Maximum pause between two heavy batches.
const HEAVY_COOLDOWN_MAX: Duration = Duration::from_secs(1);
/// Maximum commands queued or in flight, above which proposals fail with
/// [`Error::TooManyRequests`]. A memory budget limits their bytes.
const WAITING_COMMANDS_MAX: usize = 1 << 20;
/// A command above this size is large. It exceeds the default request limit, and a few such
/// commands can exhaust the memory budget.
const SMALL_BYTES_MAX: usize = 2 << 20;
/// Small commands may always use the budget divided by this, however much large commands hold.
const SMALL_BUDGET_DIVISOR: usize = 4;

/// Maximum estimated work queued or in flight (see `Store::estimate_cost`). Applying this much
/// occupies every member for about half a minute.
const WAITING_WORK_MAX: u64 = 30_000_000;

/// Number of in-flight batches above which batches without waiters are dropped.
const SWEEP_THRESHOLD: usize = 64;

/// The channel for one command's result.
pub type Reply = oneshot::Sender<Result<ApplyResult, Error>>;

/// The outcome of delivering a batch to the leader.
#[derive(Debug)]
pub enum Delivery {
    /// The batch is committed. This member responds once it has applied the batch.
    Committed,
    /// The applier will not respond. The error tells whether the batch may still have been applied.
    Failed(Error),
}

/// Collects commands into proposals and holds their reply channels until the applier takes them.
pub struct Batcher {
    session: u64,
    // Batches not yet proposed. Locked while one command is encoded.
    queues: Mutex<Queues>,
    // In-flight batches by sequence number. The proposer and the applier lock this per batch, not
    // per command.
    pending: Mutex<HashMap<u64, PendingBatch>>,
    waiting_bytes: AtomicUsize,
    /// The part of `waiting_bytes` that belongs to large commands.
    large_bytes: AtomicUsize,
    waiting_commands: AtomicUsize,
    waiting_work: AtomicU64,
    wakeup: Notify,
}

struct Queues {
    light: VecDeque<Batch>,
    /// Batches of heavy commands.
    heavy: VecDeque<Batch>,
    turn: HeavyTurn,
    /// True if light commands have been queued since the last heavy batch started.
    light_arrived: bool,
    sequence: u64,
    closed: bool,
}

/// Scheduling state of the heavy queue.
#[derive(Clone, Copy)]
enum HeavyTurn {
    /// A heavy batch was proposed at this time and is not applied yet.
    InFlight(Instant),
    /// The next heavy batch may be proposed from this time on.
    ReadyAt(Instant),
}

struct Batch {
    payload: BytesMut,
    large_bytes: usize,
    work: u64,
    replies: Vec<Reply>,
}

/// A batch that has been proposed but not applied.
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
    /// Creates an empty batcher. `session` must differ from those of all earlier runs of this
    /// member.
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

    /// Queues a command with the estimated apply cost `work`. The receiver yields the result once
    /// the command is durable and applied.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] or [`Error::Stopped`]. Nothing was proposed in either case.
    pub fn add(&self, command: &Command, work: u64) -> Result<oneshot::Receiver<Result<ApplyResult, Error>>, Error> {
        self.add_with_budget(command, work, memory_budget::PENDING_COMMANDS.bytes())
    }

    /// Like [`Batcher::add`], with an explicit limit of `budget` waiting bytes.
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

    /// Returns true if `command` is admitted although the budget is exhausted. One client's large
    /// request must not cause all other writes to be rejected.
    #[cold]
    fn fits_small_reserve(&self, command: &Command, budget: usize) -> bool {
        let [all, large] = [&self.waiting_bytes, &self.large_bytes].map(|bytes| bytes.load(Ordering::Relaxed));
        all.saturating_sub(large) <= budget / SMALL_BUDGET_DIVISOR && command.size() <= SMALL_BYTES_MAX
    }

    /// Returns true after [`Batcher::close`].
    pub fn is_closed(&self) -> bool {
        self.queues.lock().closed
    }

    /// Returns the number of commands queued or in flight.
    pub fn waiting(&self) -> usize {
        self.waiting_commands.load(Ordering::Relaxed)
    }

    /// Takes the reply channels of an applied batch, in command order. Returns `None` if the batch
    /// belongs to another session or was abandoned.
    pub fn take(&self, session: u64, sequence: u64) -> Option<Vec<Reply>> {
        if session != self.session {
            return None;
        }
        self.remove(sequence)
    }

    /// Returns true if a local caller is waiting for the given batch.
    pub fn is_awaited(&self, session: u64, sequence: u64) -> bool {
        session == self.session && self.has_waiters(sequence)
    }

    fn remove(&self, sequence: u64) -> Option<Vec<Reply>> {
        let pending = self.pending.lock().remove(&sequence)?;
        self.release_budget(&pending);
        Some(pending.replies)
    }

    /// Fails all in-flight batches with an unknown outcome. Called after a snapshot is installed,
    /// because the snapshot may cover their entries, which the applier then never sees.
    ///
    /// "Unknown" is correct in all three cases: the batch is in the snapshot, never reached the
    /// log, or is applied later, when [`Batcher::take`] no longer finds it. Queued batches were
    /// never proposed and keep waiting.
    pub fn fail_pending(&self) {
        let abandoned = std::mem::take(&mut *self.pending.lock());
        for pending in abandoned.into_values() {
            self.release_budget(&pending);
            for reply in pending.replies {
                drop(reply.send(Err(Error::LeaderChanged)));
            }
        }
    }

    /// Returns true if any caller still waits for the batch. Otherwise it need not be proposed.
    pub fn has_waiters(&self, sequence: u64) -> bool {
        self.pending.lock().get(&sequence).is_some_and(PendingBatch::has_waiters)
    }

    /// Rejects new commands and fails all waiting commands with [`Error::Stopped`].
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

    /// Passes batches to `deliver` until [`Batcher::close`]. Runs once per batcher. Batches are
    /// delivered one at a time, and the next batch fills while the current one is written.
    ///
    /// A batch without waiters is skipped. This matters for leader-only commands, which may have
    /// been queued while the leader lost and regained leadership. Their proposer has cancelled
    /// them, because the state behind them, such as lease timers, has been reset.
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

    /// Drops batches without waiters. These accumulate when batches commit but this member is
    /// partitioned and cannot apply them.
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
                // Check the queues again after either a wakeup or the timeout.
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
    /// Returns the next batch to propose, and true if it is heavy.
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

    /// Starts the cooldown after a heavy batch was applied or abandoned.
    fn end_turn(&mut self) {
        if let HeavyTurn::InFlight(since) = self.turn {
            let now = Instant::now();
            let cooldown =
                if self.light_arrived { now.duration_since(since).min(HEAVY_COOLDOWN_MAX) } else { Duration::ZERO };
            self.turn = HeavyTurn::ReadyAt(now + cooldown);
        }
    }

    /// Returns the end of the cooldown, if a heavy batch is waiting for it.
    fn next_turn(&self) -> Option<Instant> {
        match self.turn {
            HeavyTurn::ReadyAt(turn) if !self.heavy.is_empty() => Some(turn),
            HeavyTurn::ReadyAt(_) | HeavyTurn::InFlight(_) => None,
        }
    }
}

/// Returns the last batch in `queue`, first adding a new batch if `work` does not fit.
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

    /// Revocations of leases with many keys are heavy, so they can stay queued while the leader
    /// loses and regains leadership. A client may renew its lease in that time, and must not lose
    /// it.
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
        // No light command has arrived, so there is no cooldown.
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

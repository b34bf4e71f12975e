//! Proposal batching (group commit): queues commands while the WAL is busy, and routes each result
//! back to its proposer (Raft thesis, §10.2.2). `Node` adds commands, and the applier delivers
//! their results.
//!
//! One log entry holds one batch. On an idle log, the first command is proposed immediately.
//! Commands that arrive until `window` admits another batch form the next one. Admission is limited
//! by bytes and by estimated apply work, so overload is rejected instead of queued without bound.
//!
//! Entries are applied in log order, but concurrent commands may enter the log in any order. Heavy
//! commands therefore have their own queue. After each heavy batch, light commands get the log for
//! as long as that batch took. A simple put thus waits for at most one heavy batch, however many
//! are queued.
//!
//! # Exactly-once apply
//!
//! Several batches are in flight, and `forward` resends each on its own, so the log may hold them
//! in any order and any number of times. Every member applies a batch only if its sequence number
//! exceeds the last one applied for its session. A batch is *overtaken* if it is still pending when
//! this member applies a higher number. It is then proposed again under a new number:
//!
//! 1. The old number was not applied earlier. A batch is pending before it is first sent. Every
//!    earlier entry has either passed through the local applier, which takes the batch that it
//!    applies, or arrived in a snapshot, which fails all pending batches with an unknown outcome.
//! 2. The old number is not applied later, because the session has passed it. So at most one of a
//!    command's numbers is ever applied.
//! 3. Only the local applier reports success. The leader's response proves only that the entry is
//!    committed, not that it was applied.
//!
//! Cancelled commands are removed whenever a batch gets a number. A cancelled command is therefore
//! never applied after one that was added to this batcher after the cancellation.

mod window;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use kelson_base::memory_budget;
use kelson_store::persist::raft_types::{PROPOSAL_HEADER_BYTES, Proposal};
use kelson_store::state::{ApplyResult, Command};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use super::error::Error;
use window::{Slot, Window};

/// Size above which a batch is closed. A single command may exceed this size.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum commands per batch. Bounds the duration of one apply call.
const BATCH_COMMANDS_MAX: usize = 4096;
/// Maximum work per batch, a few milliseconds. A command with more work gets its own batch.
const BATCH_WORK_MAX: u64 = 5000;
/// A command with more work than this is heavy. The limit is above the 128 comparisons plus 128
/// operations that a transaction may have by default.
pub(crate) const LIGHT_WORK_MAX: u64 = 300;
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
pub(crate) type Reply = oneshot::Sender<Result<ApplyResult, Error>>;

/// The outcome of delivering a batch to the leader.
#[derive(Debug)]
pub(crate) enum Delivery {
    /// The entry is committed. This member will apply the batch, or find it overtaken.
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
    pending: Mutex<BTreeMap<u64, PendingBatch>>,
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
    /// Batches to propose again, before all others. A heavy one keeps its turn.
    overtaken: VecDeque<Batch>,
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

/// A batch's part of the admission limits. Cancelled commands count until the batch is released.
#[derive(Default)]
struct Charge {
    bytes: usize,
    large_bytes: usize,
    commands: usize,
    work: u64,
    /// True if releasing the batch ends the heavy queue's turn.
    is_heavy: bool,
}

struct Batch {
    payload: BytesMut,
    /// The encoded size of each command, in the order of `replies`.
    sizes: Vec<usize>,
    replies: Vec<Reply>,
    charge: Charge,
}

impl Batch {
    /// Removes the commands whose callers have stopped waiting.
    fn remove_cancelled(&mut self) {
        // The commands follow the header and the format byte.
        let mut from = PROPOSAL_HEADER_BYTES + 1;
        let (mut to, mut kept) = (from, 0);
        for position in 0..self.replies.len() {
            let size = self.sizes[position];
            if !self.replies[position].is_closed() {
                if kept < position {
                    self.payload.copy_within(from..from + size, to);
                    self.sizes.swap(kept, position);
                    self.replies.swap(kept, position);
                }
                to += size;
                kept += 1;
            }
            from += size;
        }
        assert_eq!(from, self.payload.len(), "the sizes cover the payload");
        self.payload.truncate(to);
        self.sizes.truncate(kept);
        self.replies.truncate(kept);
    }
}

/// A batch that has been proposed but not applied.
struct PendingBatch {
    proposal: Proposal,
    sizes: Vec<usize>,
    replies: Vec<Reply>,
    charge: Charge,
}

impl PendingBatch {
    fn has_waiters(&self) -> bool {
        self.replies.iter().any(|reply| !reply.is_closed())
    }

    fn into_batch(self) -> Batch {
        let Self { proposal, sizes, replies, charge } = self;
        Batch { payload: BytesMut::from(&proposal.bytes()[..]), sizes, replies, charge }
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
                overtaken: VecDeque::new(),
                turn: HeavyTurn::ReadyAt(Instant::now()),
                light_arrived: false,
                sequence: 0,
                closed: false,
            }),
            pending: Mutex::new(BTreeMap::new()),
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
            batch.sizes.push(bytes);
            batch.charge.bytes += bytes;
            batch.charge.commands += 1;
            batch.charge.work += work;
            self.waiting_work.fetch_add(work, Ordering::Relaxed);
            self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
            if bytes > SMALL_BYTES_MAX {
                batch.charge.large_bytes += bytes;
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
    pub(crate) fn is_closed(&self) -> bool {
        self.queues.lock().closed
    }

    /// Returns the number of commands queued or in flight.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting_commands.load(Ordering::Relaxed)
    }

    /// Returns true if commands wait for the next batch.
    pub(crate) fn has_queued(&self) -> bool {
        !self.queues.lock().light.is_empty()
    }

    /// Takes the reply channels of an applied batch, in command order. Returns `None` if the batch
    /// belongs to another session or was abandoned.
    ///
    /// The applier must call this for every batch that it applies, in log order, because pending
    /// batches with lower numbers are proposed again.
    pub fn take(&self, session: u64, sequence: u64) -> Option<Vec<Reply>> {
        if session != self.session {
            return None;
        }
        self.requeue_overtaken(sequence);
        self.remove(sequence)
    }

    fn requeue_overtaken(&self, applied: u64) {
        let mut pending = self.pending.lock();
        if pending.first_key_value().is_none_or(|(&oldest, _)| oldest >= applied) {
            return;
        }
        let later = pending.split_off(&applied);
        let overtaken = std::mem::replace(&mut *pending, later);
        drop(pending);
        tracing::debug!(batches = overtaken.len(), "proposing overtaken batches again");
        let mut queues = self.queues.lock();
        // After a close, the dropped replies tell the callers that the member has stopped.
        if !queues.closed {
            queues.overtaken.extend(overtaken.into_values().map(PendingBatch::into_batch));
        }
        drop(queues);
        self.wakeup.notify_one();
    }

    /// Returns true if a local caller is waiting for the given batch.
    pub(crate) fn is_awaited(&self, session: u64, sequence: u64) -> bool {
        session == self.session && self.has_waiters(sequence)
    }

    fn remove(&self, sequence: u64) -> Option<Vec<Reply>> {
        let pending = self.pending.lock().remove(&sequence)?;
        self.release_budget(&pending.charge);
        Some(pending.replies)
    }

    /// Fails all in-flight batches with an unknown outcome. Called after a snapshot is installed,
    /// because the snapshot may cover their entries, which the applier then never sees.
    ///
    /// "Unknown" is correct in all three cases: the batch is in the snapshot, never reached the
    /// log, or is applied later, when [`Batcher::take`] no longer finds it. Queued batches, even
    /// overtaken ones, cannot be in the snapshot and keep waiting.
    pub(crate) fn fail_pending(&self) {
        let abandoned = std::mem::take(&mut *self.pending.lock());
        for pending in abandoned.into_values() {
            self.release_budget(&pending.charge);
            for reply in pending.replies {
                drop(reply.send(Err(Error::LeaderChanged)));
            }
        }
    }

    /// Returns true if any caller still waits for the batch. Otherwise it need not be proposed.
    pub(crate) fn has_waiters(&self, sequence: u64) -> bool {
        self.pending.lock().get(&sequence).is_some_and(PendingBatch::has_waiters)
    }

    /// Rejects new commands and fails all waiting commands with [`Error::Stopped`].
    pub(crate) fn close(&self) {
        let batches = {
            let mut queues = self.queues.lock();
            queues.closed = true;
            let (heavy, overtaken) = (std::mem::take(&mut queues.heavy), std::mem::take(&mut queues.overtaken));
            std::mem::take(&mut queues.light).into_iter().chain(heavy).chain(overtaken)
        };
        let pending = std::mem::take(&mut *self.pending.lock());
        let pending = pending.into_values().flat_map(|pending| pending.replies);
        for reply in batches.flat_map(|batch| batch.replies).chain(pending) {
            drop(reply.send(Err(Error::Stopped)));
        }
        self.wakeup.notify_one();
    }

    /// Passes batches to `deliver` until [`Batcher::close`]. Runs once per batcher. While
    /// `may_overlap` returns false, batches are delivered one at a time.
    ///
    /// Cancelled commands are skipped. This matters for leader-only commands, which may have been
    /// queued while the leader lost and regained leadership. Their proposer has cancelled them,
    /// because the state behind them, such as lease timers, has been reset.
    pub(crate) async fn run<F: Future<Output = Delivery>>(
        &self,
        may_overlap: impl Fn() -> bool,
        deliver: impl Fn(u64, Proposal) -> F,
    ) {
        let (mut window, mut deliveries) = (Window::default(), FuturesUnordered::new());
        loop {
            let delay = window.delay(Instant::now(), &may_overlap);
            // New batches wait for an overtaken one, which they could otherwise overtake forever.
            let only_overtaken = window.has_overtaken();
            tokio::select! {
                biased;
                Some((sequence, outcome)) = deliveries.next() => self.finish_delivery(&mut window, sequence, outcome),
                next = self.next_after(delay.unwrap_or_default(), only_overtaken), if delay.is_some() => {
                    let Some((slot, proposal)) = next else { return };
                    let sequence = slot.sequence;
                    window.start(slot);
                    deliveries.push(deliver(sequence, proposal).map(move |outcome| (sequence, outcome)));
                }
            }
        }
    }

    fn finish_delivery(&self, window: &mut Window, sequence: u64, outcome: Delivery) {
        window.finish(sequence, matches!(outcome, Delivery::Committed).then(Instant::now));
        match outcome {
            Delivery::Committed => self.sweep(),
            Delivery::Failed(error) => {
                for reply in self.remove(sequence).into_iter().flatten() {
                    drop(reply.send(Err(error.clone())));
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
                    self.release_budget(&abandoned.charge);
                }
            }
        }
    }

    /// Returns the next proposal and its sequence number, regardless of the window.
    #[cfg(test)]
    pub(super) async fn next(&self) -> Option<(u64, Proposal)> {
        self.next_after(Duration::ZERO, false).await.map(|(slot, proposal)| (slot.sequence, proposal))
    }

    /// Waits for `delay`, then for a batch, which it numbers and marks as pending. Returns `None`
    /// once the batcher is closed. Cancel safe.
    async fn next_after(&self, delay: Duration, only_overtaken: bool) -> Option<(Slot, Proposal)> {
        if !delay.is_zero() {
            sleep(delay).await;
        }
        loop {
            let (sequence, mut batch, was_overtaken) = self.dequeue(only_overtaken).await?;
            batch.remove_cancelled();
            let Batch { payload, sizes, replies, charge } = batch;
            if replies.is_empty() {
                self.release_budget(&charge);
                continue;
            }
            let (bytes, work) = (payload.len(), charge.work);
            let proposal = Proposal::finish(payload, sequence);
            debug_assert!(self.pending.lock().range(sequence..).next().is_none(), "sequence numbers ascend");
            self.pending.lock().insert(sequence, PendingBatch { proposal: proposal.clone(), sizes, replies, charge });
            return Some((Slot { sequence, bytes, work, was_overtaken, started: Instant::now() }, proposal));
        }
    }

    /// Waits for a batch. Returns its new sequence number, the batch, and true if it was overtaken.
    async fn dequeue(&self, only_overtaken: bool) -> Option<(u64, Batch, bool)> {
        loop {
            let turn = {
                let mut queues = self.queues.lock();
                let was_overtaken = !queues.overtaken.is_empty();
                let batch = if was_overtaken || only_overtaken { queues.overtaken.pop_front() } else { queues.pop() };
                if let Some(batch) = batch {
                    queues.sequence += 1;
                    return Some((queues.sequence, batch, was_overtaken));
                }
                if queues.closed {
                    return None;
                }
                queues.next_turn().filter(|_| !only_overtaken)
            };
            match turn {
                // Check the queues again after either a wakeup or the timeout.
                Some(turn) => drop(timeout_at(turn, self.wakeup.notified()).await),
                None => self.wakeup.notified().await,
            }
        }
    }

    fn release_budget(&self, charge: &Charge) {
        self.waiting_bytes.fetch_sub(charge.bytes, Ordering::Relaxed);
        self.large_bytes.fetch_sub(charge.large_bytes, Ordering::Relaxed);
        let waiting = self.waiting_commands.fetch_sub(charge.commands, Ordering::Relaxed);
        debug_assert!(waiting >= charge.commands, "a batch is released once");
        self.waiting_work.fetch_sub(charge.work, Ordering::Relaxed);
        if charge.is_heavy {
            self.queues.lock().end_turn();
            self.wakeup.notify_one();
        }
    }
}

impl Queues {
    /// Returns the next new batch to propose.
    fn pop(&mut self) -> Option<Batch> {
        if let HeavyTurn::ReadyAt(turn) = self.turn {
            let now = Instant::now();
            if !self.heavy.is_empty() && turn <= now {
                (self.turn, self.light_arrived) = (HeavyTurn::InFlight(now), !self.light.is_empty());
                return self.heavy.pop_front();
            }
        }
        self.light.pop_front()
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
            || batch.charge.work.saturating_add(work) > BATCH_WORK_MAX
    });
    if full {
        let mut payload = BytesMut::with_capacity(4096);
        Proposal::begin(session, &mut payload);
        Command::begin_batch(&mut payload);
        let charge = Charge { is_heavy: work > LIGHT_WORK_MAX, ..Charge::default() };
        queue.push_back(Batch { payload, sizes: Vec::new(), replies: Vec::new(), charge });
    }
    queue.back_mut().expect("the queue is not empty")
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_base::proto::etcdserverpb as pb;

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
        batcher.run(|| false, deliver).await;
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
        assert_eq!(batcher.pending.lock()[&second].charge.work, BATCH_WORK_MAX);

        let light = batcher.add(&put(), 1).unwrap();
        let (light_sequence, _) = batcher.next().await.unwrap();
        assert_eq!(batcher.pending.lock()[&light_sequence].charge.work, 1, "the light batch goes first");
        tokio::time::sleep(Duration::from_millis(100)).await;
        let ended = Instant::now();
        assert!(batcher.take(1, second).is_some() && batcher.take(1, light_sequence).is_some());
        let (third, _) = batcher.next().await.unwrap();
        assert_eq!(batcher.pending.lock()[&third].charge.work, BATCH_WORK_MAX);
        assert!(ended.elapsed() >= Duration::from_millis(90), "{:?}", ended.elapsed());
        drop((heavy, light));
    }
}

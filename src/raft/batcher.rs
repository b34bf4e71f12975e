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
use crate::state::{Applied, Command};

/// A batch is closed when it has grown past this; one larger command makes a batch of its own.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Commands of one batch; bounds the time that one apply call takes.
const BATCH_COMMANDS_MAX: usize = 4096;
/// Work of one batch, some milliseconds; one command with more makes a batch of its own.
const BATCH_WORK_MAX: u64 = 5000;
/// A command with more work queues apart: more than the 128 comparisons and 128 operations that a transaction usually may have.
const SHORT_WORK_MAX: u64 = 300;
/// The longest time that commands with much work leave to others between two turns.
const REST_MAX: Duration = Duration::from_secs(1);
/// Commands that may wait, proposed or not, before [`Error::TooManyRequests`]; their bytes have a [share](shares::WAITING).
const WAITING_COMMANDS_MAX: usize = 1 << 20;
/// A longer command is large: more than requests may have by default, so that one or a few may fill that share.
const SMALL_BYTES_MAX: usize = 2 << 20;
/// However much the large ones have, the others may have this part of it.
const SMALL_ONE_IN: usize = 4;

/// Work that may wait (see [`crate::state::Store::work`]): half a minute or so, during which every member applies nothing else.
const WAITING_WORK_MAX: u64 = 30_000_000;

/// Batches on their way, above which those that nobody waits for any more are looked for and forgotten.
const PENDING_SWEEP: usize = 64;

/// Where the result of one command goes.
pub type Reply = oneshot::Sender<Result<Applied, Error>>;

/// What became of a batch.
#[derive(Debug)]
pub enum Delivered {
    /// It is in the log of a quorum; this member answers when it has applied it itself.
    Committed,
    /// It will not be answered by apply; the error says whether it may have been done all the same.
    Failed(Error),
}

/// Collects commands into proposals and keeps the replies until apply takes them.
pub struct Batcher {
    origin: u64,
    // Guards the batch being filled; held for the copy of one command.
    open: Mutex<Open>,
    // Guards the replies of batches on their way; taken once a batch by the proposer and once by apply.
    pending: Mutex<HashMap<u64, Pending>>,
    waiting_bytes: AtomicUsize,
    /// Those of them that are of large commands.
    large_bytes: AtomicUsize,
    waiting_commands: AtomicUsize,
    waiting_work: AtomicU64,
    rung: Notify,
}

struct Open {
    batches: VecDeque<Batch>,
    /// Of commands with much work.
    long: VecDeque<Batch>,
    turn: Turn,
    /// Whether others than these came since their turn began.
    others_came: bool,
    sequence: u64,
    closed: bool,
}

/// Whether commands with much work may go.
#[derive(Clone, Copy)]
enum Turn {
    /// Some went then, and are not applied yet.
    Taken(Instant),
    /// From then on.
    From(Instant),
}

struct Batch {
    payload: BytesMut,
    large_bytes: usize,
    work: u64,
    replies: Vec<Reply>,
}

/// A batch on its way.
struct Pending {
    payload_bytes: usize,
    large_bytes: usize,
    work: u64,
    is_long: bool,
    replies: Vec<Reply>,
}

impl Pending {
    fn is_wanted(&self) -> bool {
        self.replies.iter().any(|reply| !reply.is_closed())
    }
}

impl Batcher {
    /// An empty batcher; `origin` must differ from every earlier life of this member.
    pub fn new(origin: u64) -> Self {
        Self {
            origin,
            open: Mutex::new(Open {
                batches: VecDeque::new(),
                long: VecDeque::new(),
                turn: Turn::From(Instant::now()),
                others_came: false,
                sequence: 0,
                closed: false,
            }),
            pending: Mutex::new(HashMap::new()),
            waiting_bytes: AtomicUsize::new(0),
            large_bytes: AtomicUsize::new(0),
            waiting_commands: AtomicUsize::new(0),
            waiting_work: AtomicU64::new(0),
            rung: Notify::new(),
        }
    }

    /// Adds a command that is so much work to apply; its result arrives on the receiver once it is durable and applied.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] or [`Error::Stopped`]; then nothing was proposed.
    pub fn add(&self, command: &Command, work: u64) -> Result<oneshot::Receiver<Result<Applied, Error>>, Error> {
        self.add_within(command, work, memory_budget::WAITING.bytes())
    }

    /// The same, where `share` bytes may wait.
    #[inline]
    fn add_within(
        &self,
        command: &Command,
        work: u64,
        share: usize,
    ) -> Result<oneshot::Receiver<Result<Applied, Error>>, Error> {
        if (self.waiting_bytes.load(Ordering::Relaxed) > share && !self.fits_beside_large(command, share))
            || self.waiting_commands.load(Ordering::Relaxed) > WAITING_COMMANDS_MAX
            || self.waiting_work.load(Ordering::Relaxed).saturating_add(work) > WAITING_WORK_MAX
        {
            return Err(Error::TooManyRequests);
        }
        let (reply, result) = oneshot::channel();
        let wake = {
            let mut open = self.open.lock();
            if open.closed {
                return Err(Error::Stopped);
            }
            let is_long = work > SHORT_WORK_MAX;
            open.others_came |= !is_long;
            let queue = if is_long { &mut open.long } else { &mut open.batches };
            let wake = queue.is_empty();
            let batch = open_batch(queue, work, self.origin);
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
            self.rung.notify_one();
        }
        Ok(result)
    }

    /// Whether a command may wait though the share is used up: one client's large request is not to have everybody's writes refused.
    #[cold]
    fn fits_beside_large(&self, command: &Command, share: usize) -> bool {
        let [all, large] = [&self.waiting_bytes, &self.large_bytes].map(|bytes| bytes.load(Ordering::Relaxed));
        all.saturating_sub(large) <= share / SMALL_ONE_IN && command.size() <= SMALL_BYTES_MAX
    }

    /// Whether it was told to end.
    pub fn is_closed(&self) -> bool {
        self.open.lock().closed
    }

    /// Commands waiting or on their way.
    pub fn waiting(&self) -> usize {
        self.waiting_commands.load(Ordering::Relaxed)
    }

    /// The replies of a batch that apply has reached, in the order of its commands; `None` for another process's
    /// batch or one that was given up.
    pub fn take(&self, origin: u64, sequence: u64) -> Option<Vec<Reply>> {
        if origin != self.origin {
            return None;
        }
        self.remove(sequence)
    }

    /// Whether somebody here waits for a batch that apply has reached.
    pub fn awaits(&self, origin: u64, sequence: u64) -> bool {
        origin == self.origin && self.is_wanted(sequence)
    }

    fn remove(&self, sequence: u64) -> Option<Vec<Reply>> {
        let pending = self.pending.lock().remove(&sequence)?;
        self.done(&pending);
        Some(pending.replies)
    }

    /// Tells whoever waits for a batch on its way that its outcome is unknown: a snapshot from the leader has taken the
    /// place of entries, these batches may have been among them, and apply will never see those.
    ///
    /// Nothing is said that could turn out wrong. One that is in the snapshot was applied, one that never reached the
    /// log was not, and one whose entry is still to come is applied later, when [`Batcher::take`] no longer finds it;
    /// unknown is true of all three. Batches that are still open wait on: they were never proposed.
    pub fn give_up_pending(&self) {
        let given_up = std::mem::take(&mut *self.pending.lock());
        for pending in given_up.into_values() {
            self.done(&pending);
            for reply in pending.replies {
                drop(reply.send(Err(Error::LeaderChanged)));
            }
        }
    }

    /// Whether anybody still waits for a batch; what nobody waits for need not be proposed.
    pub fn is_wanted(&self, sequence: u64) -> bool {
        self.pending.lock().get(&sequence).is_some_and(Pending::is_wanted)
    }

    /// Refuses everything from now on and tells whoever waits.
    pub fn close(&self) {
        let batches = {
            let mut open = self.open.lock();
            open.closed = true;
            let long = std::mem::take(&mut open.long);
            std::mem::take(&mut open.batches).into_iter().chain(long)
        };
        let pending = std::mem::take(&mut *self.pending.lock());
        let pending = pending.into_values().flat_map(|pending| pending.replies);
        for reply in batches.flat_map(|batch| batch.replies).chain(pending) {
            drop(reply.send(Err(Error::Stopped)));
        }
        self.rung.notify_one();
    }

    /// Hands batches to `deliver` until [`Batcher::close`]; one of these runs per batcher. Several batches are never under
    /// way at once: the next one fills while the log writes this one.
    ///
    /// What nobody waits for any more when its turn comes is left out. A leader's commands may have waited while it lost the
    /// leadership and won it again: whoever proposed them has let go of them, and what they were about has begun anew.
    pub async fn run<F: Future<Output = Delivered>>(&self, deliver: impl Fn(u64, Proposal) -> F) {
        while let Some((sequence, proposal)) = self.next().await {
            let is_wanted = self.is_wanted(sequence);
            let fate = if is_wanted { deliver(sequence, proposal).await } else { Delivered::Failed(Error::Timeout) };
            match fate {
                Delivered::Committed => self.sweep(),
                Delivered::Failed(error) => {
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
        if pending.len() > PENDING_SWEEP {
            let unwanted: Vec<u64> =
                pending.iter().filter(|(_, batch)| !batch.is_wanted()).map(|(&sequence, _)| sequence).collect();
            for sequence in unwanted {
                if let Some(unwanted) = pending.remove(&sequence) {
                    self.done(&unwanted);
                }
            }
        }
    }

    pub(super) async fn next(&self) -> Option<(u64, Proposal)> {
        loop {
            let turn = {
                let mut open = self.open.lock();
                if let Some((batch, is_long)) = open.pop() {
                    open.sequence += 1;
                    let sequence = open.sequence;
                    drop(open);
                    let Batch { payload, large_bytes, work, replies } = batch;
                    let pending = Pending { payload_bytes: payload.len(), large_bytes, work, is_long, replies };
                    self.pending.lock().insert(sequence, pending);
                    return Some((sequence, Proposal::finish(payload, sequence)));
                }
                if open.closed {
                    return None;
                }
                open.next_turn()
            };
            match turn {
                // Woken or not, it is time to look again.
                Some(turn) => drop(timeout_at(turn, self.rung.notified()).await),
                None => self.rung.notified().await,
            }
        }
    }

    fn done(&self, pending: &Pending) {
        // The header and the format byte of a payload were never counted.
        let bytes = pending.payload_bytes.saturating_sub(PROPOSAL_HEADER_BYTES + 1);
        self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.large_bytes.fetch_sub(pending.large_bytes, Ordering::Relaxed);
        self.waiting_commands.fetch_sub(pending.replies.len(), Ordering::Relaxed);
        self.waiting_work.fetch_sub(pending.work, Ordering::Relaxed);
        if pending.is_long {
            self.open.lock().end_turn();
            self.rung.notify_one();
        }
    }
}

impl Open {
    /// The next batch, and whether it is one of those with much work.
    fn pop(&mut self) -> Option<(Batch, bool)> {
        if let Turn::From(turn) = self.turn {
            let now = Instant::now();
            if !self.long.is_empty() && turn <= now {
                (self.turn, self.others_came) = (Turn::Taken(now), !self.batches.is_empty());
                return self.long.pop_front().map(|batch| (batch, true));
            }
        }
        self.batches.pop_front().map(|batch| (batch, false))
    }

    /// Commands with much work were applied, or given up.
    fn end_turn(&mut self) {
        if let Turn::Taken(since) = self.turn {
            let now = Instant::now();
            let rest = if self.others_came { now.duration_since(since).min(REST_MAX) } else { Duration::ZERO };
            self.turn = Turn::From(now + rest);
        }
    }

    /// When commands with much work may go, if any wait for that.
    fn next_turn(&self) -> Option<Instant> {
        match self.turn {
            Turn::From(turn) if !self.long.is_empty() => Some(turn),
            Turn::From(_) | Turn::Taken(_) => None,
        }
    }
}

/// The batch of a queue to which a command with so much work is added.
fn open_batch(queue: &mut VecDeque<Batch>, work: u64, origin: u64) -> &mut Batch {
    let full = queue.back().is_none_or(|batch| {
        batch.payload.len() > BATCH_BYTES_MAX
            || batch.replies.len() >= BATCH_COMMANDS_MAX
            || batch.work.saturating_add(work) > BATCH_WORK_MAX
    });
    if full {
        let mut payload = BytesMut::with_capacity(4096);
        Proposal::begin(origin, &mut payload);
        Command::begin_batch(&mut payload);
        queue.push_back(Batch { payload, large_bytes: 0, work: 0, replies: Vec::new() });
    }
    queue.back_mut().expect("a batch was just made sure of")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb as pb;

    fn put() -> Command {
        Command::Put(pb::PutRequest { key: "a".into(), ..pb::PutRequest::default() })
    }

    #[tokio::test]
    async fn what_a_snapshot_may_have_covered_is_answered_as_unknown_and_nothing_else_is() {
        let batcher = Batcher::new(1);
        let mut on_its_way = batcher.add(&put(), 1).unwrap();
        let (sequence, proposal) = batcher.next().await.unwrap();
        let mut open = batcher.add(&put(), 1).unwrap();
        batcher.give_up_pending();
        assert_eq!(on_its_way.try_recv().unwrap(), Err(Error::LeaderChanged));
        assert!(open.try_recv().is_err(), "never proposed, so it waits on");
        assert_eq!(batcher.waiting(), 1);

        let (origin, same, _) = proposal.parts();
        assert!(sequence == same && batcher.take(origin, sequence).is_none(), "applied later all the same");
        let (sequence, _) = batcher.next().await.unwrap();
        assert_eq!(batcher.take(origin, sequence).unwrap().len(), 1);
        assert_eq!((batcher.waiting(), batcher.waiting_bytes.load(Ordering::Relaxed)), (0, 0));
    }

    #[tokio::test]
    async fn more_work_than_members_do_in_reasonable_time_is_refused_until_some_is_done() {
        let batcher = Batcher::new(1);
        assert!(matches!(batcher.add(&put(), u64::MAX), Err(Error::TooManyRequests)), "whatever waits");
        let _much = batcher.add(&put(), WAITING_WORK_MAX).unwrap();
        assert!(matches!(batcher.add(&put(), 1), Err(Error::TooManyRequests)));
        let (sequence, _) = batcher.next().await.unwrap();
        assert!(matches!(batcher.add(&put(), 1), Err(Error::TooManyRequests)), "under way is not done");
        assert!(batcher.take(1, sequence).is_some());
        batcher.add(&put(), 1).unwrap();
    }

    #[tokio::test]
    async fn a_request_that_is_larger_than_the_share_leaves_room_for_small_ones() {
        const SHARE: usize = 4 * SMALL_BYTES_MAX;
        let of = |bytes| Command::Put(pb::PutRequest { value: vec![0; bytes].into(), ..pb::PutRequest::default() });
        let (batcher, large, small) = (Batcher::new(1), of(SHARE + 1), of(SHARE / SMALL_ONE_IN * 2 / 3));
        let _large = batcher.add_within(&large, 1, SHARE).unwrap();
        let is_refused = |command| matches!(batcher.add_within(command, 1, SHARE), Err(Error::TooManyRequests));
        assert_eq!([&large, &small, &small, &small].map(is_refused), [true, false, false, true]);
        let (sequence, _) = batcher.next().await.unwrap();
        assert!(batcher.take(1, sequence).is_some());
        assert_eq!(batcher.large_bytes.load(Ordering::Relaxed), 0);
        assert_eq!([&large, &small].map(is_refused), [false, true], "the small ones have their part");
    }

    /// A leader was cut off when leases with many keys ran out. It lost the leadership and won it again while all but the first
    /// revocation left their turn to others; a client renewed its lease meanwhile, and lost it all the same.
    #[tokio::test]
    async fn what_was_given_up_while_it_waited_for_its_turn_is_not_proposed() {
        let batcher = Batcher::new(1);
        drop(batcher.add(&put(), BATCH_WORK_MAX).unwrap());
        let wanted = batcher.add(&put(), 1).unwrap();
        let delivered = Mutex::new(Vec::new());
        let deliver = |_: u64, proposal: Proposal| {
            delivered.lock().push(proposal.parts().1);
            batcher.close();
            std::future::ready(Delivered::Committed)
        };
        batcher.run(deliver).await;
        assert_eq!(*delivered.lock(), [2], "the first was given up");
        assert_eq!(wanted.await.unwrap(), Err(Error::Stopped), "it was on its way at the end");
    }

    #[tokio::test]
    async fn commands_with_much_work_leave_others_as_much_time_as_they_take() {
        let batcher = Batcher::new(1);
        let long: Vec<_> = (0..3).map(|_| batcher.add(&put(), BATCH_WORK_MAX).unwrap()).collect();
        let (first, _) = batcher.next().await.unwrap();
        // Nobody else is there yet.
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(batcher.take(1, first).unwrap().len(), 1);
        let (second, _) = batcher.next().await.unwrap();
        assert_eq!(batcher.pending.lock()[&second].work, BATCH_WORK_MAX);

        let short = batcher.add(&put(), 1).unwrap();
        let (one, _) = batcher.next().await.unwrap();
        assert_eq!(batcher.pending.lock()[&one].work, 1, "it does not wait behind the third");
        tokio::time::sleep(Duration::from_millis(100)).await;
        let ended = Instant::now();
        assert!(batcher.take(1, second).is_some() && batcher.take(1, one).is_some());
        let (third, _) = batcher.next().await.unwrap();
        assert_eq!(batcher.pending.lock()[&third].work, BATCH_WORK_MAX);
        assert!(ended.elapsed() >= Duration::from_millis(90), "{:?}", ended.elapsed());
        drop((long, short));
    }
}

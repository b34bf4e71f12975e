//! A fair scheduler for the connections on one thread. It shares time equally between connections
//! and regularly yields the thread to other work. `io_threads` starts one per runtime.
//!
//! # Why not plain tokio tasks
//!
//! On small machines one thread serves clients and runs Raft. tokio has no task priorities or
//! groups, and runs tasks in wake order. A thousand busy streams of one client would therefore run
//! before every heartbeat and before every other client.
//!
//! # Rounds and turns
//!
//! All client tasks run inside a single tokio task. It polls them for a *round* of at most
//! `ROUND_MAX`, then yields until the other tasks, sockets and timers have been serviced. Within
//! a round each connection gets a *turn* of at most `TURN_MAX`, however many streams it has.
//!
//! The scheduler cannot preempt a poll. `write_coalesce` bounds the polls of a connection, and
//! `api::grpc` offloads long reads. A connection whose polls still *overrun* whole turns, such as a
//! watch that reads history, is penalized: it waits in a second queue, which gets one turn at the
//! end of each round. Other connections thus wait for at most one long poll at a time.
//!
//! # New connections
//!
//! Equal shares per connection would reward a client that keeps reconnecting. A connection
//! therefore takes its first `NEW_TURNS` turns from a separate queue, which has priority in every
//! other round. New and established connections are thus each guaranteed half of the rounds.
//! `listener` accepts only as fast as this queue advances.
//!
//! # Offloading
//!
//! An always-busy thread competes for the CPU with every other busy thread, which delays all its
//! tasks. While clients keep the thread busy, a connection with many long polls therefore moves to
//! the offload thread until its load drops. Connections with short calls stay, and so does a
//! client on a mostly idle thread, because a command that changes threads costs a third more.
//!
//! # Unauthenticated peer connections
//!
//! Any host can open connections to the peer port. Until they authenticate, they use a separate
//! scheduler on the Raft thread, and together get 1/`THROTTLE_FACTOR` of its time.

use std::collections::VecDeque;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use hyper::rt::Executor;
use kelson_base::clock::Clock;
use kelson_base::member_scope;
use parking_lot::Mutex;
use slab::Slab;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Time that clients run before the thread is yielded. A small fraction of the heartbeat interval.
const ROUND_MAX: Duration = Duration::from_millis(2);
/// Time that one connection runs before the next.
const TURN_MAX: Duration = Duration::from_micros(500);
/// Turns for which a connection counts as new. They cover the handshakes and the first requests.
const NEW_TURNS: u32 = 16;
/// A turn counts as long if its polls take more than this on average.
const SHORT_POLL_MAX: Duration = Duration::from_micros(50);
/// A connection is offloaded if its long turns add up to [`LONG_TIME_MAX`] within this window. It
/// moves back when most of its turns are short.
const WINDOW: Duration = Duration::from_millis(200);
const LONG_TIME_MAX: Duration = Duration::from_millis(5);
/// A thread is busy if clients have used this much of its time. Earlier use is halved every
/// [`WINDOW`].
const BUSY_TIME_MIN: Duration = Duration::from_millis(100);
/// Cap on the busy time charged for one overrun, because the thread may have been descheduled.
const OVERRUN_MAX: Duration = Duration::from_millis(20);
/// Penalty added per overrun. Every other turn subtracts one. At [`PENALTY_MAX`] the connection is
/// offloaded.
const OVERRUN_PENALTY: u32 = 2;
const PENALTY_MAX: u32 = 8;
/// Polls between clock reads. A turn can exceed [`TURN_MAX`] by this many polls.
const POLLS_PER_CLOCK_READ: u32 = 4;

/// Unauthenticated connections get one part in this many of the Raft thread's time.
const THROTTLE_FACTOR: u32 = 10;
/// After an idle period, unauthenticated connections may use their share of this interval in one
/// burst. A starting member is briefly unauthenticated too.
const THROTTLE_BURST: Duration = Duration::from_secs(1);
/// Cap on the time charged for one throttled round, because the thread may have been descheduled.
const THROTTLED_ROUND_MAX: Duration = Duration::from_millis(20);

/// Schedules the connections of one thread.
#[derive(Clone)]
pub(crate) struct Scheduler {
    primary: Arc<ThreadState>,
    /// The thread that runs heavy connections.
    offload: Arc<ThreadState>,
}

struct ThreadState {
    clock: Clock,
    busy_time: BusyTime,
    // Locked briefly for a push or pop. Wakers may lock it from any thread.
    run_queue: Mutex<RunQueue>,
    // All live tasks, so that they can be dropped with the runtime. Never locked during a poll.
    tasks: Mutex<TaskSet>,
}

/// The time that clients have recently used on a thread, in microseconds. Written only by that
/// thread.
#[derive(Default)]
struct BusyTime {
    window_start: AtomicU64,
    used: AtomicU64,
}

#[derive(Default)]
struct RunQueue {
    /// Runnable connections that have had fewer than [`NEW_TURNS`] turns.
    new: VecDeque<Arc<Connection>>,
    /// Other runnable connections without a penalty.
    established: VecDeque<Arc<Connection>>,
    /// Other runnable connections with a penalty.
    penalized: VecDeque<Arc<Connection>>,
    /// True if `new` has priority over `established` in this round.
    prefers_new: bool,
    /// Wakes the scheduler's tokio task. Set while that task is idle.
    idle_waker: Option<Waker>,
}

impl RunQueue {
    fn push(&mut self, connection: Arc<Connection>) {
        if connection.is_new() {
            self.new.push_back(connection);
        } else if connection.is_penalized() {
            self.penalized.push_back(connection);
        } else {
            self.established.push_back(connection);
        }
    }

    /// Takes the next new or established connection.
    fn pop(&mut self) -> Option<Arc<Connection>> {
        match self.prefers_new {
            true => self.new.pop_front().or_else(|| self.established.pop_front()),
            false => self.established.pop_front().or_else(|| self.new.pop_front()),
        }
    }
}

#[derive(Default)]
struct TaskSet {
    all: Slab<Arc<Task>>,
    is_shut_down: bool,
}

/// The handle for spawning a connection's tasks. Clones refer to the same connection.
#[derive(Clone)]
pub(crate) struct ConnQueue(Arc<Connection>);

struct Connection {
    scheduler: Scheduler,
    /// Changes only during the connection's turn.
    is_offloaded: AtomicBool,
    /// The penalty for recent overruns, up to [`PENALTY_MAX`]. Changes only during the connection's
    /// turn.
    penalty: AtomicU32,
    /// Turns started, up to [`NEW_TURNS`].
    turns: AtomicU32,
    /// Set by [`ConnQueue::close`].
    is_closed: AtomicBool,
    // Lock order: before `ThreadState::run_queue`.
    ready: Mutex<ReadyTasks>,
}

#[derive(Default)]
struct ReadyTasks {
    /// Runnable tasks in wake order.
    tasks: VecDeque<Arc<Task>>,
    /// True while the connection is in a run queue or running.
    is_scheduled: bool,
    stats: TurnStats,
}

/// Time spent in long and short turns in the current window. Each turn counts at most [`TURN_MAX`],
/// because the thread may have been descheduled.
#[derive(Default)]
struct TurnStats {
    window_start: Duration,
    long: Duration,
    /// Counted only while the connection is offloaded.
    short: Duration,
}

struct Task {
    connection: Arc<Connection>,
    /// The task's key in [`TaskSet::all`].
    key: usize,
    /// True while the task is in its connection's ready queue.
    is_ready: AtomicBool,
    // `None` once the task has finished. Only the connection's thread polls the future, so only
    // shutdown can contend for the lock.
    future: Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>,
}

impl Scheduler {
    /// Starts a scheduler on a single-threaded `runtime`. Heavy connections run on `offload`.
    pub(crate) fn start(runtime: &Handle, offload: &Handle, clock: &Clock) -> Self {
        let [primary, offload] = [runtime, offload].map(|runtime| ThreadState::start(runtime, clock.clone()));
        Self { primary, offload }
    }

    /// Starts a scheduler for unauthenticated peer connections, limited to a small share of the
    /// Raft runtime.
    pub(crate) fn start_throttled(runtime: &Handle, clock: &Clock) -> Self {
        let thread = Arc::new(ThreadState::new(clock.clone()));
        drop(runtime.spawn(tokio::task::coop::unconstrained(run_throttled(ShutdownGuard(thread.clone())))));
        Self { primary: thread.clone(), offload: thread }
    }

    /// Drops all tasks. Call this before the offload runtime stops, because tasks may hold its
    /// timers.
    pub(crate) fn shutdown(&self) {
        self.primary.shutdown();
    }

    /// Creates the task queue of a new connection.
    pub(crate) fn new_queue(&self) -> ConnQueue {
        let (is_offloaded, penalty, turns, is_closed, ready) = Default::default();
        ConnQueue(Arc::new(Connection { scheduler: self.clone(), is_offloaded, penalty, turns, is_closed, ready }))
    }

    /// Waits until each new connection that is runnable now has had a turn.
    pub(crate) async fn wait_for_new_connections(&self) {
        let (marker, reached) = oneshot::channel::<()>();
        self.new_queue().spawn(async move { drop(marker) });
        // A shutdown drops the marker too.
        drop(reached.await);
    }
}

/// Drops a thread's tasks when its runtime shuts down.
struct ShutdownGuard(Arc<ThreadState>);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        self.0.shutdown();
    }
}

impl ThreadState {
    fn shutdown(&self) {
        let tasks = {
            let mut tasks = self.tasks.lock();
            tasks.is_shut_down = true;
            std::mem::take(&mut tasks.all)
        };
        for (_, task) in tasks {
            let future = task.future.lock().take();
            drop(future);
            // Break the reference cycle between a connection and its ready tasks.
            let ready = std::mem::take(&mut task.connection.ready.lock().tasks);
            drop(ready);
        }
        // Queued connections form a cycle with this thread state too.
        let run_queue = std::mem::take(&mut *self.run_queue.lock());
        drop(run_queue);
    }

    fn new(clock: Clock) -> Self {
        Self { clock, busy_time: BusyTime::default(), run_queue: Mutex::default(), tasks: Mutex::default() }
    }

    fn start(runtime: &Handle, clock: Clock) -> Arc<Self> {
        let thread = Arc::new(Self::new(clock));
        let guard = ShutdownGuard(thread.clone());
        // Disable tokio's cooperative budget, which all clients would otherwise share.
        drop(runtime.spawn(tokio::task::coop::unconstrained(async move {
            loop {
                std::future::poll_fn(|cx| guard.0.poll_round(cx)).await;
                // tokio resumes this task only after it has run the other tasks and polled sockets
                // and timers.
                tokio::task::yield_now().await;
            }
        })));
        thread
    }

    /// Runs one round. Returns `Ready` if work may remain, or `Pending` if the queues are empty.
    fn poll_round(&self, cx: &Context<'_>) -> Poll<()> {
        let started = self.clock.now();
        let mut now = started;
        loop {
            let is_round_over = now.saturating_sub(started) >= ROUND_MAX;
            let mut run_queue = self.run_queue.lock();
            if !is_round_over && let Some(connection) = run_queue.pop() {
                drop(run_queue);
                now = connection.run_turn(now);
                continue;
            }
            run_queue.prefers_new = !run_queue.prefers_new;
            return if let Some(penalized) = run_queue.penalized.pop_front() {
                drop(run_queue);
                penalized.run_turn(now);
                Poll::Ready(())
            } else if is_round_over {
                Poll::Ready(())
            } else {
                run_queue.idle_waker = Some(cx.waker().clone());
                Poll::Pending
            };
        }
    }

    fn enqueue(&self, connection: Arc<Connection>) {
        let idle_waker = {
            let mut run_queue = self.run_queue.lock();
            run_queue.push(connection);
            run_queue.idle_waker.take()
        };
        if let Some(waker) = idle_waker {
            waker.wake();
        }
    }
}

/// Runs throttled rounds until the runtime shuts down.
async fn run_throttled(guard: ShutdownGuard) {
    let (thread, mut throttle) = (&guard.0, Throttle::default());
    loop {
        let delay = std::future::poll_fn(|cx| {
            let started = thread.clock.now();
            let round = thread.poll_round(cx);
            let delay = throttle.charge(started, thread.clock.now());
            if delay.is_zero() { round.map(|()| delay) } else { Poll::Ready(delay) }
        })
        .await;
        if delay.is_zero() {
            tokio::task::yield_now().await;
        } else {
            tokio::time::sleep(delay).await;
        }
    }
}

/// Limits the share of a thread's time that unauthenticated connections use.
#[derive(Default)]
struct Throttle {
    /// The time at which all use so far is within the allowed share.
    paid_off_at: Duration,
}

impl Throttle {
    /// Charges a round and returns the delay before the next one.
    fn charge(&mut self, started: Duration, now: Duration) -> Duration {
        let elapsed = now.saturating_sub(started).min(THROTTLED_ROUND_MAX);
        self.paid_off_at = self.paid_off_at.max(started) + elapsed * THROTTLE_FACTOR;
        // Cap the delay at the cost of one round, in case the clock went backwards.
        self.paid_off_at.saturating_sub(now + THROTTLE_BURST).min(THROTTLED_ROUND_MAX * THROTTLE_FACTOR)
    }
}

impl BusyTime {
    /// Records a finished turn. Returns true if clients are keeping the thread busy.
    fn record(&self, elapsed: Duration, now: Duration) -> bool {
        let (now, window) = (now.as_micros() as u64, WINDOW.as_micros() as u64);
        let mut used = self.used.load(Ordering::Relaxed);
        let windows = now.saturating_sub(self.window_start.load(Ordering::Relaxed)) / window;
        if windows > 0 {
            used = used.checked_shr(u32::try_from(windows).unwrap_or(u32::MAX)).unwrap_or(0);
            self.window_start.store(now, Ordering::Relaxed);
        }
        used += elapsed.as_micros() as u64;
        self.used.store(used, Ordering::Relaxed);
        used >= BUSY_TIME_MIN.as_micros() as u64
    }
}

impl Connection {
    /// Polls tasks until none is ready or the turn is used up. Returns the current time.
    fn run_turn(self: Arc<Self>, started: Duration) -> Duration {
        let clock = &self.scheduler.primary.clock;
        let (mut polls, is_penalized) = (0, self.is_penalized());
        if self.is_new() {
            self.turns.fetch_add(1, Ordering::Relaxed);
        }
        loop {
            let task = {
                let mut ready = self.ready.lock();
                let Some(task) = ready.tasks.pop_front() else {
                    let now = clock.now();
                    self.record_turn(&mut ready.stats, started, now, polls);
                    ready.is_scheduled = false;
                    return now;
                };
                task
            };
            task.run();
            polls += 1;
            if polls % POLLS_PER_CLOCK_READ != 0 && !is_penalized {
                continue;
            }
            let now = clock.now();
            if now.saturating_sub(started) >= TURN_MAX {
                self.record_turn(&mut self.ready.lock().stats, started, now, polls);
                self.enqueue();
                return now;
            }
        }
    }

    fn is_new(&self) -> bool {
        self.turns.load(Ordering::Relaxed) < NEW_TURNS
    }

    fn is_penalized(&self) -> bool {
        self.penalty.load(Ordering::Relaxed) > 0
    }

    fn enqueue(self: Arc<Self>) {
        let scheduler = self.scheduler.clone();
        let thread = if self.is_offloaded.load(Ordering::Relaxed) { scheduler.offload } else { scheduler.primary };
        thread.enqueue(self);
    }

    /// Records a turn of `polls` polls, and decides which thread runs the next one.
    fn record_turn(&self, stats: &mut TurnStats, started: Duration, now: Duration, polls: u32) {
        let elapsed = now.saturating_sub(started);
        let is_long = elapsed > SHORT_POLL_MAX * polls;
        let is_offloaded = self.is_offloaded.load(Ordering::Relaxed);
        let thread = if is_offloaded { &self.scheduler.offload } else { &self.scheduler.primary };
        let is_overrun = elapsed > TURN_MAX * polls.max(2);
        let before = self.penalty.load(Ordering::Relaxed);
        let penalty = if is_overrun { PENALTY_MAX.min(before + OVERRUN_PENALTY) } else { before.saturating_sub(1) };
        self.penalty.store(penalty, Ordering::Relaxed);
        // Charge less for an isolated overrun, because the thread may have been descheduled.
        let charge_max = if is_overrun && before > 0 { OVERRUN_MAX } else { TURN_MAX * 10 };
        let is_busy = thread.busy_time.record(elapsed.min(charge_max), now);
        if !is_long && !is_offloaded {
            return;
        }
        *(if is_long { &mut stats.long } else { &mut stats.short }) += elapsed.min(TURN_MAX);
        let is_window_over = now.saturating_sub(stats.window_start) >= WINDOW;
        let should_offload = match is_offloaded {
            true => !is_window_over || (is_busy && stats.long > stats.short),
            false => is_busy && (penalty == PENALTY_MAX || (!is_window_over && stats.long > LONG_TIME_MAX)),
        };
        if is_window_over || should_offload != is_offloaded {
            *stats = TurnStats { window_start: now, ..TurnStats::default() };
        }
        self.is_offloaded.store(should_offload, Ordering::Relaxed);
    }
}

impl ConnQueue {
    /// Spawns a task. It is dropped when the runtime shuts down.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let task = {
            let mut tasks = self.0.scheduler.primary.tasks.lock();
            if tasks.is_shut_down {
                return;
            }
            let entry = tasks.all.vacant_entry();
            let task = Arc::new(Task {
                connection: self.0.clone(),
                key: entry.key(),
                is_ready: AtomicBool::new(false),
                future: Mutex::new(Some(Box::pin(future))),
            });
            entry.insert(task.clone());
            task
        };
        task.wake();
    }

    /// Marks the connection as closed. From now on, a runnable task is dropped instead of polled.
    pub(crate) fn close(&self) {
        self.0.is_closed.store(true, Ordering::Relaxed);
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for ConnQueue {
    fn execute(&self, future: F) {
        self.spawn(future);
    }
}

impl Task {
    fn run(self: Arc<Self>) {
        // Clear the flag first, so that a wakeup during the poll schedules the task again.
        self.is_ready.store(false, Ordering::SeqCst);
        let waker = Waker::from(self.clone());
        let mut slot = self.future.lock();
        let Some(future) = slot.as_mut() else { return };
        let poll = || future.as_mut().poll(&mut Context::from_waker(&waker));
        let poll = AssertUnwindSafe(|| member_scope::supervise(poll));
        // In the binary, a panic ends only this task. The panic hook has already logged it.
        if self.connection.is_closed.load(Ordering::Relaxed) || !matches!(catch_unwind(poll), Ok(Poll::Pending)) {
            let finished = slot.take();
            drop(slot);
            // Dropping the future can panic too.
            if catch_unwind(AssertUnwindSafe(|| drop(finished))).is_err() {
                tracing::debug!("a task panicked while being dropped");
            }
            let removed = self.connection.scheduler.primary.tasks.lock().all.try_remove(self.key);
            drop(removed);
        }
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        if self.is_ready.swap(true, Ordering::SeqCst) {
            return;
        }
        let connection = self.connection.clone();
        let was_scheduled = {
            let mut ready = connection.ready.lock();
            ready.tasks.push_back(self);
            std::mem::replace(&mut ready.is_scheduled, true)
        };
        if !was_scheduled {
            connection.enqueue();
        }
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_ready.load(Ordering::SeqCst) {
            self.clone().wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::thread::ThreadId;

    use super::*;
    use crate::net::io_threads::RuntimeThread;

    fn on_this_thread(clock: &Clock) -> Scheduler {
        Scheduler::start(&Handle::current(), &Handle::current(), clock)
    }

    fn established_queue(scheduler: &Scheduler) -> ConnQueue {
        let queue = scheduler.new_queue();
        queue.0.turns.store(NEW_TURNS, Ordering::Relaxed);
        queue
    }

    /// Spins forever in short polls.
    async fn hog(clock: Clock, polls: Arc<AtomicUsize>) {
        std::future::poll_fn::<(), _>(|cx| {
            let started = clock.now();
            while clock.now() - started < TURN_MAX / 10 {}
            polls.fetch_add(1, Ordering::Relaxed);
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }

    #[tokio::test]
    async fn busy_tasks_do_not_starve_the_runtime() {
        let clock = Clock::system();
        let scheduler = on_this_thread(&clock);
        let polls = Arc::new(AtomicUsize::new(0));
        let queue = scheduler.new_queue();
        (0..1000).for_each(|_| queue.spawn(hog(clock.clone(), polls.clone())));
        tokio::task::yield_now().await;
        // A heartbeat takes about five task hops from socket to socket. Each waits for at most one
        // round.
        let before = polls.load(Ordering::Relaxed);
        for _ in 0..5 {
            tokio::spawn(async {}).await.unwrap();
        }
        let busy_polls = polls.load(Ordering::Relaxed) - before;
        assert!(busy_polls <= 1000, "waited for {busy_polls} polls of busy tasks ({before} ran earlier)");
    }

    #[tokio::test]
    async fn many_streams_do_not_starve_another_connection() {
        let clock = Clock::system();
        let scheduler = on_this_thread(&clock);
        let polls = Arc::new(AtomicUsize::new(0));
        let queue = scheduler.new_queue();
        (0..1000).for_each(|_| queue.spawn(hog(clock.clone(), polls.clone())));
        let (done, served) = oneshot::channel();
        scheduler.new_queue().spawn(async move { done.send(()).unwrap() });
        served.await.unwrap();
        let polls = polls.load(Ordering::Relaxed);
        assert!(polls < 1000, "waited for {polls} polls of the other connection");
    }

    #[tokio::test]
    async fn new_and_established_connections_do_not_starve_each_other() {
        let kinds = [Scheduler::new_queue, established_queue];
        for (many, one) in [(kinds[0], kinds[1]), (kinds[1], kinds[0])] {
            let clock = Clock::system();
            let (scheduler, turns) = (on_this_thread(&clock), Arc::new(AtomicU32::new(0)));
            for _ in 0..1000 {
                let (clock, turns) = (clock.clone(), turns.clone());
                many(&scheduler).spawn(async move {
                    clock.skew(TURN_MAX.as_nanos() as i64);
                    turns.fetch_add(1, Ordering::Relaxed);
                });
            }
            let (done, served) = oneshot::channel();
            one(&scheduler).spawn(async move { done.send(turns.load(Ordering::Relaxed)).unwrap() });
            let waited = served.await.unwrap();
            assert!(TURN_MAX * waited <= ROUND_MAX, "waited for {waited} turns");
        }
    }

    #[tokio::test]
    async fn tasks_of_a_closed_connection_are_dropped_unpolled() {
        let scheduler = on_this_thread(&Clock::system());
        let (queue, (done, served)) = (scheduler.new_queue(), oneshot::channel());
        queue.spawn(async move { done.send(()).unwrap() });
        queue.close();
        assert!(served.await.is_err());
        assert!(scheduler.primary.tasks.lock().all.is_empty());
    }

    /// Without the penalty queue, each step of a call would wait for four polls of every
    /// overrunning connection.
    #[tokio::test]
    async fn connection_waits_for_at_most_one_overrun() {
        const OVERRUNNING: usize = 10;
        let clock = Clock::system();
        let (scheduler, polls) = (on_this_thread(&clock), Arc::new(AtomicUsize::new(0)));
        for queue in std::iter::repeat_with(|| established_queue(&scheduler)).take(OVERRUNNING) {
            let (clock, polls) = (clock.clone(), polls.clone());
            queue.spawn(std::future::poll_fn(move |cx| {
                clock.skew((ROUND_MAX * 4).as_nanos() as i64);
                polls.fetch_add(1, Ordering::Relaxed);
                cx.waker().wake_by_ref();
                Poll::Pending
            }));
        }
        // A connection is penalized only after its first turn.
        while polls.load(Ordering::Relaxed) < 2 * OVERRUNNING * POLLS_PER_CLOCK_READ as usize {
            tokio::task::yield_now().await;
        }
        let (before, (done, served)) = (polls.load(Ordering::Relaxed), oneshot::channel());
        scheduler.new_queue().spawn(async move { done.send(polls.load(Ordering::Relaxed)).unwrap() });
        let waited = served.await.unwrap() - before;
        assert!(waited <= 1, "waited for {waited} polls");
    }

    /// If every turn counted as `TURN_MAX`, longer turns would make the thread look less busy.
    #[test]
    fn connection_with_few_very_long_turns_is_offloaded() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let queue = Scheduler::start(runtime.handle(), runtime.handle(), &Clock::system()).new_queue();
        let (mut stats, elapsed) = (TurnStats::default(), WINDOW / 8);
        let should_offload = (1..20).any(|turn| {
            queue.0.record_turn(&mut stats, elapsed * turn, elapsed * (turn + 1), 1);
            queue.0.is_offloaded.load(Ordering::Relaxed)
        });
        assert!(should_offload);
    }

    #[tokio::test]
    async fn self_wake_is_honoured_and_panic_is_isolated() {
        let scheduler = on_this_thread(&Clock::system());
        let queue = scheduler.new_queue();
        queue.spawn(async { panic!("expected in this test") });
        let (done, served) = oneshot::channel();
        queue.spawn(async move {
            tokio::task::yield_now().await;
            tokio::time::sleep(Duration::from_millis(1)).await;
            done.send(()).unwrap();
        });
        served.await.unwrap();
        assert!(scheduler.primary.tasks.lock().all.is_empty(), "finished tasks are removed");
    }

    /// Spins in polls of length `poll` until it runs on `thread`.
    async fn busy_until_on(thread: ThreadId, poll: Duration, clock: Clock) {
        std::future::poll_fn(|cx| {
            if std::thread::current().id() == thread {
                return Poll::Ready(());
            }
            let started = clock.now();
            while clock.now() - started < poll {}
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }

    #[tokio::test]
    async fn heavy_connection_is_offloaded_and_moves_back() {
        let clock = Clock::system();
        let offload = RuntimeThread::start("aside").unwrap();
        let [primary_id, offload_id] =
            [std::thread::current().id(), offload.run(async { std::thread::current().id() }).await.unwrap()];
        let scheduler = Scheduler::start(&Handle::current(), offload.handle(), &clock);
        let (done, served) = oneshot::channel();
        scheduler.new_queue().spawn(async move {
            busy_until_on(offload_id, SHORT_POLL_MAX * 4, clock.clone()).await;
            busy_until_on(primary_id, Duration::ZERO, clock).await;
            done.send(()).unwrap();
        });
        served.await.unwrap();
    }

    #[test]
    fn only_sustained_long_polls_cause_offloading() {
        let (started, elapsed) = (Duration::from_secs(1), TURN_MAX);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let scheduler = Scheduler::start(runtime.handle(), runtime.handle(), &Clock::system());
        let should_offload = |count: u32, gap: Duration, polls: u32| {
            let (queue, mut stats, mut now) = (scheduler.new_queue(), TurnStats::default(), started);
            scheduler.primary.busy_time.used.store(0, Ordering::Relaxed);
            (0..count).any(|_| {
                now += gap + elapsed;
                queue.0.record_turn(&mut stats, now - elapsed, now, polls);
                queue.0.is_offloaded.load(Ordering::Relaxed)
            })
        };
        assert!(should_offload(1000, Duration::ZERO, 1));
        assert!(!should_offload(5, Duration::ZERO, 1), "short burst");
        assert!(!should_offload(1000, TURN_MAX * 4, 1), "the thread is not busy");
        assert!(!should_offload(1000, WINDOW / 5, 1), "small share of the thread");
        assert!(!should_offload(1000, Duration::ZERO, 100), "many small calls");
    }

    /// A flood of calls on the peer port must not monopolize the thread that handles heartbeats.
    #[test]
    fn throttle_bounds_share_and_burst() {
        let (mut throttle, start) = (Throttle::default(), Duration::from_secs(100));
        let (mut now, mut used) = (start, Duration::ZERO);
        while now < start + 10 * THROTTLE_BURST {
            let delay = throttle.charge(now, now + ROUND_MAX);
            used += ROUND_MAX;
            now += ROUND_MAX + delay;
        }
        let fair_share = (now - start) / THROTTLE_FACTOR;
        assert!(used >= fair_share && used <= fair_share + THROTTLE_BURST / THROTTLE_FACTOR + ROUND_MAX, "{used:?}");
        let later = now + Duration::from_secs(3600);
        throttle.charge(now, later);
        assert!(throttle.charge(later, later + ROUND_MAX).is_zero(), "time spent suspended is not charged");
    }

    #[tokio::test]
    async fn throttled_scheduler_runs_tasks() {
        let scheduler = Scheduler::start_throttled(&Handle::current(), &Clock::system());
        let (queue, (done, served)) = (scheduler.new_queue(), oneshot::channel());
        queue.spawn(async move {
            tokio::task::yield_now().await;
            done.send(()).unwrap();
        });
        served.await.unwrap();
    }

    struct DropFlag(Arc<AtomicBool>);

    impl Drop for DropFlag {
        fn drop(&mut self) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    /// A task that moved back may still hold a timer of the offload runtime, and would panic if
    /// that runtime stopped first.
    #[tokio::test]
    async fn tasks_are_dropped_before_offload_thread_stops() {
        let (clock, offload) = (Clock::system(), RuntimeThread::start("aside").unwrap());
        let offload_id = offload.run(async { std::thread::current().id() }).await.unwrap();
        let primary_id = std::thread::current().id();
        let scheduler = Scheduler::start(&Handle::current(), offload.handle(), &clock);
        let is_dropped = Arc::new(AtomicBool::new(false));
        let (flag, (done, parked)) = (DropFlag(is_dropped.clone()), oneshot::channel());
        scheduler.new_queue().spawn(async move {
            let _flag = flag;
            busy_until_on(offload_id, SHORT_POLL_MAX * 4, clock.clone()).await;
            let mut timer = Box::pin(tokio::time::sleep(Duration::from_secs(3600)));
            std::future::poll_fn(|cx| Poll::Ready(timer.as_mut().poll(cx).is_pending())).await;
            busy_until_on(primary_id, Duration::ZERO, clock).await;
            done.send(()).unwrap();
            timer.await;
        });
        parked.await.unwrap();
        scheduler.shutdown();
        assert!(is_dropped.load(Ordering::SeqCst));
        tokio::task::spawn_blocking(move || drop(offload)).await.unwrap();
    }

    #[test]
    fn tasks_are_dropped_with_their_runtime() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let scheduler = Scheduler::start(runtime.handle(), runtime.handle(), &Clock::system());
        let dropped = [Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false))];
        let flag = DropFlag(dropped[0].clone());
        scheduler.new_queue().spawn(async move {
            let _flag = flag;
            std::future::pending().await
        });
        runtime.block_on(tokio::task::yield_now());
        drop(runtime);
        let late = DropFlag(dropped[1].clone());
        scheduler.new_queue().spawn(async move { drop(late) });
        assert!(dropped.iter().all(|dropped| dropped.load(Ordering::SeqCst)));
    }
}

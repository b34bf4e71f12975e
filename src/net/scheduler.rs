//! Who runs when on a thread that serves clients: their connections take turns, and all of them together leave the
//! thread to others again and again.
//!
//! On small machines one thread serves clients and runs Raft. The runtime runs tasks in the order in which they woke, so
//! that a thousand busy streams of one client would stand before every heartbeat. Here all tasks of clients are one task
//! of the runtime. It polls them for at most [`ROUND_MAX`], then waits until everything else on the thread that could run
//! has run, and sockets and timers have been looked at. Within a round each connection gets [`TURN_MAX`] before the next
//! one's turn, whatever it has to do: who opens many streams has no more of the thread than who opens one.
//!
//! How long one poll takes is not in the power of this file: `gather` ends a connection's, `rpc` sends long reads away. A
//! connection whose polls *overrun* whole turns all the same, as those of a watch do that reads history, waits behind all others, and a round ends
//! with one turn of such. So whoever else asks waits for one long poll at a time, however many there are.
//!
//! **Heavy connections go aside.** A thread that always has something to do waits for the processor like every other
//! busy one, and so does whatever is on it. So while clients keep it busy, a connection with many long polls is served by a second
//! thread, of a lower priority, until it has become light again. Calls that are short stay together, however many there are, and so does
//! a client that is nearly alone: a command that changes threads costs a third more.
//!
//! **Strangers at the peers' port** take turns, too, on the thread that runs Raft and apart from clients. Anybody can come there in any number,
//! and nobody has to be served: all together they have one [`STRANGERS_ONE_IN`]th of the thread, whatever they do.

use std::collections::VecDeque;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use hyper::rt::Executor;
use parking_lot::Mutex;
use slab::Slab;
use tokio::runtime::Handle;

use crate::base::clock::Clock;

/// How long clients have the thread before all else that waits for it: a small part of a heartbeat's interval.
const ROUND_MAX: Duration = Duration::from_millis(2);
/// How long a connection has it before the next one.
const TURN_MAX: Duration = Duration::from_micros(500);
/// A turn whose polls take longer than this on average is a long one.
const SHORT_POLL_MAX: Duration = Duration::from_micros(50);
/// A connection goes aside when it has long turns for [`LONG_TIME_MAX`] within this time, and comes back when most of them
/// are short.
const WINDOW: Duration = Duration::from_millis(200);
const LONG_TIME_MAX: Duration = Duration::from_millis(5);
/// Clients keep a thread busy that have had it for so long in the present [`WINDOW`], and half of what they had in those before.
const BUSY_TIME_MIN: Duration = Duration::from_millis(100);
/// An overrun counts no more than this for how busy the thread is, which may have had to wait for the processor meanwhile.
const OVERRUN_MAX: Duration = Duration::from_millis(20);
/// What an overrun adds to a connection's debt, of which every other turn takes one away; with the most it goes aside.
const OVERRUN_DEBT: u32 = 2;
const DEBT_MAX: u32 = 8;
/// Tasks that run between two looks at the clock: a turn may last so many polls longer than [`TURN_MAX`].
const TASKS_PER_LOOK: u32 = 4;

/// Of the time of Raft's thread strangers have this part …
const STRANGERS_ONE_IN: u32 = 10;
/// … and the one that is theirs in so long at once, when there were none before: members that start are strangers for a moment.
const STRANGERS_ADVANCE: Duration = Duration::from_secs(1);
/// A round of theirs counts no more than this, for the thread may have had to wait for the processor meanwhile.
const STRANGERS_ROUND_MAX: Duration = Duration::from_millis(20);

/// The clients of one thread, or the strangers there.
#[derive(Clone)]
pub struct Turns {
    usual: Arc<Thread>,
    /// Of the thread that serves those of them that are heavy.
    aside: Arc<Thread>,
}

struct Thread {
    clock: Clock,
    share: Share,
    // Guards who waits for a turn. Locked by whoever wakes a task, from any thread, for a push or a pop.
    waiting: Mutex<Waiting>,
    // Guards the tasks there are, so that they can be dropped with the runtime. Never locked while one is polled.
    tasks: Mutex<Tasks>,
}

/// How long clients have had a thread of late, in microseconds. Only that thread writes it.
#[derive(Default)]
struct Share {
    since: AtomicU64,
    had: AtomicU64,
}

#[derive(Default)]
struct Waiting {
    /// Connections with something to do, each once.
    connections: VecDeque<Arc<Connection>>,
    /// The same for those that are in debt.
    debtors: VecDeque<Arc<Connection>>,
    /// Wakes the thread's task; there while that has nothing to do.
    idle: Option<Waker>,
}

#[derive(Default)]
struct Tasks {
    all: Slab<Arc<Task>>,
    ended: bool,
}

/// Where the tasks of a connection are spawned. Clones are the same connection.
#[derive(Clone)]
pub struct Lane(Arc<Connection>);

struct Connection {
    turns: Turns,
    /// Changes only while the connection has its turn.
    is_aside: AtomicBool,
    /// For turns that it has overrun of late, up to [`DEBT_MAX`]; changes as seldom.
    debt: AtomicU32,
    // Guards what of the connection can run. Locked alone, or before `Thread::waiting`.
    ready: Mutex<Ready>,
}

#[derive(Default)]
struct Ready {
    /// In the order in which they woke.
    tasks: VecDeque<Arc<Task>>,
    /// The connection is among those that wait for a turn, or has one.
    has_place: bool,
    load: Load,
}

/// What a connection's turns were like since a while ago. One counts no more than [`TURN_MAX`], for the thread may have
/// had to wait for the processor meanwhile.
#[derive(Default)]
struct Load {
    since: Duration,
    long: Duration,
    /// Only counted aside.
    short: Duration,
}

struct Task {
    connection: Arc<Connection>,
    /// Its place in [`Tasks::all`].
    key: usize,
    /// It is among its connection's ready tasks.
    is_ready: AtomicBool,
    // Guards the future, `None` once it has ended. Only the connection's thread polls it; the end of a runtime may wait.
    future: Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>,
}

impl Turns {
    /// Gives turns on a single-threaded runtime until that ends, and to heavy connections on another one.
    pub fn start(runtime: &Handle, aside: &Handle, clock: &Clock) -> Self {
        let [usual, aside] = [runtime, aside].map(|runtime| Thread::start(runtime, clock.clone()));
        Self { usual, aside }
    }

    /// Gives turns on the runtime that runs Raft to those who may be strangers, and a small part of its time.
    pub fn for_strangers(runtime: &Handle, clock: &Clock) -> Self {
        let thread = Arc::new(Thread::new(clock.clone()));
        drop(runtime.spawn(tokio::task::coop::unconstrained(serve_strangers(Runs(thread.clone())))));
        Self { usual: thread.clone(), aside: thread }
    }

    /// Drops all tasks. What was aside has timers of that thread's runtime, which must not end before them.
    pub fn end(&self) {
        self.usual.end();
    }

    /// For a new connection.
    pub fn lane(&self) -> Lane {
        let (is_aside, debt, ready) = Default::default();
        Lane(Arc::new(Connection { turns: self.clone(), is_aside, debt, ready }))
    }
}

/// Drops the tasks of a thread when its runtime ends.
struct Runs(Arc<Thread>);

impl Drop for Runs {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl Thread {
    fn end(&self) {
        let tasks = {
            let mut tasks = self.tasks.lock();
            tasks.ended = true;
            std::mem::take(&mut tasks.all)
        };
        for (_, task) in tasks {
            let future = task.future.lock().take();
            drop(future);
            // What is ready holds its connection, and that holds what is ready.
            let ready = std::mem::take(&mut task.connection.ready.lock().tasks);
            drop(ready);
        }
        // As does who waits.
        let waiting = std::mem::take(&mut *self.waiting.lock());
        drop(waiting);
    }

    fn new(clock: Clock) -> Self {
        Self { clock, share: Share::default(), waiting: Mutex::default(), tasks: Mutex::default() }
    }

    fn start(runtime: &Handle, clock: Clock) -> Arc<Self> {
        let thread = Arc::new(Self::new(clock));
        let runs = Runs(thread.clone());
        // The runtime's own budget for a task would be one for all clients together.
        drop(runtime.spawn(tokio::task::coop::unconstrained(async move {
            loop {
                std::future::poll_fn(|cx| runs.0.poll_round(cx)).await;
                // The runtime comes back only when it has nothing else to do and has looked at sockets and timers.
                tokio::task::yield_now().await;
            }
        })));
        thread
    }

    /// Ready when the round is over and there is more to do; pending when there is nothing to do.
    fn poll_round(&self, cx: &Context<'_>) -> Poll<()> {
        let started = self.clock.now();
        let mut now = started;
        loop {
            let is_over = now.saturating_sub(started) >= ROUND_MAX;
            let mut waiting = self.waiting.lock();
            if !is_over && let Some(connection) = waiting.connections.pop_front() {
                drop(waiting);
                now = connection.take_turn(now);
            } else if let Some(debtor) = waiting.debtors.pop_front() {
                drop(waiting);
                debtor.take_turn(now);
                return Poll::Ready(());
            } else if is_over {
                return Poll::Ready(());
            } else {
                waiting.idle = Some(cx.waker().clone());
                return Poll::Pending;
            }
        }
    }

    fn wait_for_turn(&self, connection: Arc<Connection>) {
        let idle = {
            let mut waiting = self.waiting.lock();
            let line = if connection.is_in_debt() { &mut waiting.debtors } else { &mut waiting.connections };
            line.push_back(connection);
            waiting.idle.take()
        };
        if let Some(waker) = idle {
            waker.wake();
        }
    }
}

/// Gives strangers their turns until the runtime ends.
async fn serve_strangers(runs: Runs) {
    let (thread, mut allowance) = (&runs.0, Allowance::default());
    loop {
        let rest = std::future::poll_fn(|cx| {
            let started = thread.clock.now();
            let round = thread.poll_round(cx);
            let rest = allowance.spend(started, thread.clock.now());
            if rest.is_zero() { round.map(|()| rest) } else { Poll::Ready(rest) }
        })
        .await;
        if rest.is_zero() {
            tokio::task::yield_now().await;
        } else {
            tokio::time::sleep(rest).await;
        }
    }
}

/// What strangers may have of a thread's time.
#[derive(Default)]
struct Allowance {
    /// When all that they had will be theirs by right.
    earned_at: Duration,
}

impl Allowance {
    /// Notes a round, and says for how long they are to rest.
    fn spend(&mut self, started: Duration, now: Duration) -> Duration {
        let took = now.saturating_sub(started).min(STRANGERS_ROUND_MAX);
        self.earned_at = self.earned_at.max(started) + took * STRANGERS_ONE_IN;
        // No longer than that round was worth, should the clock have gone back.
        self.earned_at.saturating_sub(now + STRANGERS_ADVANCE).min(STRANGERS_ROUND_MAX * STRANGERS_ONE_IN)
    }
}

impl Share {
    /// Notes a turn that has ended, and says whether clients keep the thread busy.
    fn note(&self, took: Duration, now: Duration) -> bool {
        let (now, window) = (now.as_micros() as u64, WINDOW.as_micros() as u64);
        let mut had = self.had.load(Ordering::Relaxed);
        let windows = now.saturating_sub(self.since.load(Ordering::Relaxed)) / window;
        if windows > 0 {
            had = had.checked_shr(u32::try_from(windows).unwrap_or(u32::MAX)).unwrap_or(0);
            self.since.store(now, Ordering::Relaxed);
        }
        had += took.as_micros() as u64;
        self.had.store(had, Ordering::Relaxed);
        had >= BUSY_TIME_MIN.as_micros() as u64
    }
}

impl Connection {
    /// Polls tasks until none can run or the turn is over; returns the time.
    fn take_turn(self: Arc<Self>, started: Duration) -> Duration {
        let clock = &self.turns.usual.clock;
        let (mut ran, is_in_debt) = (0, self.is_in_debt());
        loop {
            let task = {
                let mut ready = self.ready.lock();
                let Some(task) = ready.tasks.pop_front() else {
                    let now = clock.now();
                    self.note_turn(&mut ready.load, started, now, ran);
                    ready.has_place = false;
                    return now;
                };
                task
            };
            task.run();
            ran += 1;
            if ran % TASKS_PER_LOOK != 0 && !is_in_debt {
                continue;
            }
            let now = clock.now();
            if now.saturating_sub(started) >= TURN_MAX {
                self.note_turn(&mut self.ready.lock().load, started, now, ran);
                self.wait_for_turn();
                return now;
            }
        }
    }

    fn is_in_debt(&self) -> bool {
        self.debt.load(Ordering::Relaxed) > 0
    }

    fn wait_for_turn(self: Arc<Self>) {
        let turns = self.turns.clone();
        let thread = if self.is_aside.load(Ordering::Relaxed) { turns.aside } else { turns.usual };
        thread.wait_for_turn(self);
    }

    /// At the end of a turn with so many polls: decides where the next one is.
    fn note_turn(&self, load: &mut Load, started: Duration, now: Duration, polls: u32) {
        let took = now.saturating_sub(started);
        let is_long = took > SHORT_POLL_MAX * polls;
        let is_aside = self.is_aside.load(Ordering::Relaxed);
        let thread = if is_aside { &self.turns.aside } else { &self.turns.usual };
        let is_overrun = took > TURN_MAX * polls.max(2);
        let before = self.debt.load(Ordering::Relaxed);
        let debt = if is_overrun { DEBT_MAX.min(before + OVERRUN_DEBT) } else { before.saturating_sub(1) };
        self.debt.store(debt, Ordering::Relaxed);
        // A single one may have been a wait for the processor.
        let counted_max = if is_overrun && before > 0 { OVERRUN_MAX } else { TURN_MAX * 10 };
        let is_busy = thread.share.note(took.min(counted_max), now);
        if !is_long && !is_aside {
            return;
        }
        *(if is_long { &mut load.long } else { &mut load.short }) += took.min(TURN_MAX);
        let is_over = now.saturating_sub(load.since) >= WINDOW;
        let goes_aside = match is_aside {
            true => !is_over || (is_busy && load.long > load.short),
            false => is_busy && (debt == DEBT_MAX || (!is_over && load.long > LONG_TIME_MAX)),
        };
        if is_over || goes_aside != is_aside {
            *load = Load { since: now, ..Load::default() };
        }
        self.is_aside.store(goes_aside, Ordering::Relaxed);
    }
}

impl Lane {
    /// Starts a task, which is dropped when the thread's runtime ends.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let task = {
            let mut tasks = self.0.turns.usual.tasks.lock();
            if tasks.ended {
                return;
            }
            let place = tasks.all.vacant_entry();
            let task = Arc::new(Task {
                connection: self.0.clone(),
                key: place.key(),
                is_ready: AtomicBool::new(false),
                future: Mutex::new(Some(Box::pin(future))),
            });
            place.insert(task.clone());
            task
        };
        task.wake();
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Lane {
    fn execute(&self, future: F) {
        self.spawn(future);
    }
}

impl Task {
    fn run(self: Arc<Self>) {
        // From here on whoever wakes it has it polled again.
        self.is_ready.store(false, Ordering::SeqCst);
        let waker = Waker::from(self.clone());
        let mut slot = self.future.lock();
        let Some(future) = slot.as_mut() else { return };
        // A task that panics ends alone, as the runtime's do; the panic hook has said why.
        let polled = catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(&mut Context::from_waker(&waker))));
        if !matches!(polled, Ok(Poll::Pending)) {
            let ended = slot.take();
            drop(slot);
            // What it held may panic, too.
            if catch_unwind(AssertUnwindSafe(|| drop(ended))).is_err() {
                tracing::debug!("a task has panicked at its end");
            }
            let removed = self.connection.turns.usual.tasks.lock().all.try_remove(self.key);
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
        let had_place = {
            let mut ready = connection.ready.lock();
            ready.tasks.push_back(self);
            std::mem::replace(&mut ready.has_place, true)
        };
        if !had_place {
            connection.wait_for_turn();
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

    use tokio::sync::oneshot;

    use super::*;
    use crate::net::io_threads::Worker;

    fn on_this_thread(clock: &Clock) -> Turns {
        Turns::start(&Handle::current(), &Handle::current(), clock)
    }

    /// Busy for ever, a little at a time.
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
    async fn others_on_the_thread_run_between_the_rounds_of_a_thousand_busy_tasks() {
        let clock = Clock::system();
        let turns = on_this_thread(&clock);
        let polls = Arc::new(AtomicUsize::new(0));
        let lane = turns.lane();
        (0..1000).for_each(|_| lane.spawn(hog(clock.clone(), polls.clone())));
        tokio::task::yield_now().await;
        // As many hops as a heartbeat takes from the socket and back, each behind at most one round.
        let before = polls.load(Ordering::Relaxed);
        for _ in 0..5 {
            tokio::spawn(async {}).await.unwrap();
        }
        let meanwhile = polls.load(Ordering::Relaxed) - before;
        assert!(meanwhile <= 1000, "{meanwhile} polls of busy tasks, while each had at least one before: {before}");
    }

    #[tokio::test]
    async fn a_connection_has_its_turn_whatever_streams_another_one_opened() {
        let clock = Clock::system();
        let turns = on_this_thread(&clock);
        let polls = Arc::new(AtomicUsize::new(0));
        let lane = turns.lane();
        (0..1000).for_each(|_| lane.spawn(hog(clock.clone(), polls.clone())));
        let (done, served) = oneshot::channel();
        turns.lane().spawn(async move { done.send(()).unwrap() });
        served.await.unwrap();
        let polls = polls.load(Ordering::Relaxed);
        assert!(polls < 1000, "it waited for {polls} polls of the other's tasks");
    }

    /// Whoever else asked waited for four polls of each such connection, at every step of his call.
    #[tokio::test]
    async fn a_connection_waits_for_one_long_poll_however_many_others_overrun_their_turns() {
        const OVERRUNNING: usize = 10;
        let clock = Clock::system();
        let (turns, polls) = (on_this_thread(&clock), Arc::new(AtomicUsize::new(0)));
        for lane in std::iter::repeat_with(|| turns.lane()).take(OVERRUNNING) {
            let (clock, polls) = (clock.clone(), polls.clone());
            lane.spawn(std::future::poll_fn(move |cx| {
                clock.skew((ROUND_MAX * 4).as_nanos() as i64);
                polls.fetch_add(1, Ordering::Relaxed);
                cx.waker().wake_by_ref();
                Poll::Pending
            }));
        }
        // Nobody knows them before their first turn.
        while polls.load(Ordering::Relaxed) < 2 * OVERRUNNING * TASKS_PER_LOOK as usize {
            tokio::task::yield_now().await;
        }
        let (before, (done, served)) = (polls.load(Ordering::Relaxed), oneshot::channel());
        turns.lane().spawn(async move { done.send(polls.load(Ordering::Relaxed)).unwrap() });
        let waited = served.await.unwrap() - before;
        assert!(waited <= 1, "it waited for {waited} polls");
    }

    /// Each counted as half a millisecond, so that the longer they were, the less busy the thread seemed to be.
    #[test]
    fn a_connection_goes_aside_whose_turns_are_few_and_very_long() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let lane = Turns::start(runtime.handle(), runtime.handle(), &Clock::system()).lane();
        let (mut load, took) = (Load::default(), WINDOW / 8);
        let goes_aside = (1..20).any(|turn| {
            lane.0.note_turn(&mut load, took * turn, took * (turn + 1), 1);
            lane.0.is_aside.load(Ordering::Relaxed)
        });
        assert!(goes_aside);
    }

    #[tokio::test]
    async fn a_task_is_polled_again_when_it_woke_itself_and_a_panic_ends_one_task() {
        let turns = on_this_thread(&Clock::system());
        let lane = turns.lane();
        lane.spawn(async { panic!("expected in this test") });
        let (done, served) = oneshot::channel();
        lane.spawn(async move {
            tokio::task::yield_now().await;
            tokio::time::sleep(Duration::from_millis(1)).await;
            done.send(()).unwrap();
        });
        served.await.unwrap();
        assert!(turns.usual.tasks.lock().all.is_empty(), "nothing is kept of what ended");
    }

    /// Polls that take this long, until this one finds itself on that thread.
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
    async fn a_connection_with_long_polls_goes_aside_and_comes_back() {
        let clock = Clock::system();
        let aside = Worker::start("aside").unwrap();
        let [here, there] =
            [std::thread::current().id(), aside.run(async { std::thread::current().id() }).await.unwrap()];
        let turns = Turns::start(&Handle::current(), aside.handle(), &clock);
        let (done, served) = oneshot::channel();
        turns.lane().spawn(async move {
            busy_until_on(there, SHORT_POLL_MAX * 4, clock.clone()).await;
            busy_until_on(here, Duration::ZERO, clock).await;
            done.send(()).unwrap();
        });
        served.await.unwrap();
    }

    #[test]
    fn only_long_polls_for_some_time_are_heavy() {
        let (started, took) = (Duration::from_secs(1), TURN_MAX);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let turns = Turns::start(runtime.handle(), runtime.handle(), &Clock::system());
        let goes_aside = |count: u32, gap: Duration, polls: u32| {
            let (lane, mut load, mut now) = (turns.lane(), Load::default(), started);
            turns.usual.share.had.store(0, Ordering::Relaxed);
            (0..count).any(|_| {
                now += gap + took;
                lane.0.note_turn(&mut load, now - took, now, polls);
                lane.0.is_aside.load(Ordering::Relaxed)
            })
        };
        assert!(goes_aside(1000, Duration::ZERO, 1));
        assert!(!goes_aside(5, Duration::ZERO, 1), "not for long");
        assert!(!goes_aside(1000, TURN_MAX * 4, 1), "the thread has time");
        assert!(!goes_aside(1000, WINDOW / 5, 1), "not much of the thread");
        assert!(!goes_aside(1000, Duration::ZERO, 100), "many small calls");
    }

    /// A flood of calls at the peers' port had all of the thread that answers heartbeats.
    #[test]
    fn strangers_have_a_small_part_of_the_thread_and_little_in_advance() {
        let (mut allowance, began) = (Allowance::default(), Duration::from_secs(100));
        let (mut now, mut had) = (began, Duration::ZERO);
        while now < began + 10 * STRANGERS_ADVANCE {
            let rest = allowance.spend(now, now + ROUND_MAX);
            had += ROUND_MAX;
            now += ROUND_MAX + rest;
        }
        let part = (now - began) / STRANGERS_ONE_IN;
        assert!(had >= part && had <= part + STRANGERS_ADVANCE / STRANGERS_ONE_IN + ROUND_MAX, "{had:?}");
        let later = now + Duration::from_secs(3600);
        allowance.spend(now, later);
        assert!(allowance.spend(later, later + ROUND_MAX).is_zero(), "the machine slept, and they did not work");
    }

    #[tokio::test]
    async fn strangers_are_served() {
        let turns = Turns::for_strangers(&Handle::current(), &Clock::system());
        let (lane, (done, served)) = (turns.lane(), oneshot::channel());
        lane.spawn(async move {
            tokio::task::yield_now().await;
            done.send(()).unwrap();
        });
        served.await.unwrap();
    }

    struct Told(Arc<AtomicBool>);

    impl Drop for Told {
        fn drop(&mut self) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    /// One that came back from aside, and waited for a timer of that thread, panicked when it had ended.
    #[tokio::test]
    async fn tasks_end_before_the_thread_aside_does() {
        let (clock, aside) = (Clock::system(), Worker::start("aside").unwrap());
        let there = aside.run(async { std::thread::current().id() }).await.unwrap();
        let here = std::thread::current().id();
        let turns = Turns::start(&Handle::current(), aside.handle(), &clock);
        let is_dropped = Arc::new(AtomicBool::new(false));
        let (told, (done, waits)) = (Told(is_dropped.clone()), oneshot::channel());
        turns.lane().spawn(async move {
            let _told = told;
            busy_until_on(there, SHORT_POLL_MAX * 4, clock.clone()).await;
            let mut timer = Box::pin(tokio::time::sleep(Duration::from_secs(3600)));
            std::future::poll_fn(|cx| Poll::Ready(timer.as_mut().poll(cx).is_pending())).await;
            busy_until_on(here, Duration::ZERO, clock).await;
            done.send(()).unwrap();
            timer.await;
        });
        waits.await.unwrap();
        turns.end();
        assert!(is_dropped.load(Ordering::SeqCst));
        tokio::task::spawn_blocking(move || drop(aside)).await.unwrap();
    }

    #[test]
    fn tasks_end_with_their_runtime() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let turns = Turns::start(runtime.handle(), runtime.handle(), &Clock::system());
        let dropped = [Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false))];
        let told = Told(dropped[0].clone());
        turns.lane().spawn(async move {
            let _told = told;
            std::future::pending().await
        });
        runtime.block_on(tokio::task::yield_now());
        drop(runtime);
        let late = Told(dropped[1].clone());
        turns.lane().spawn(async move { drop(late) });
        assert!(dropped.iter().all(|dropped| dropped.load(Ordering::SeqCst)));
    }
}

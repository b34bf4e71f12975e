//! Schedules operations (open or closed loop) and accumulates their results.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use kelson_base::clock::Clock;
use tokio::sync::mpsc;

use super::histogram::Histogram;
use super::random::Random;

/// Maximum number of due operations waiting for a client. Beyond this the pacer blocks, but latency
/// is still measured from each operation's scheduled start.
const BACKLOG_MAX: usize = 1 << 16;

/// Limits of a stage. The stage ends as soon as one is reached.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// No operation starts after this time.
    pub time: Duration,
    /// Maximum number of operations.
    pub operations: u64,
    /// Open loop: operations started per second, regardless of the server's speed. `None` selects a
    /// closed loop.
    pub rate: Option<f64>,
    /// An open loop starts its operations at random times instead of evenly.
    pub poisson: bool,
}

/// A scheduled operation.
#[derive(Clone, Copy, Debug)]
pub struct Turn {
    /// Zero-based index within the stage.
    pub index: u64,
    /// Scheduled start time, from which latency is measured.
    pub due: Duration,
}

/// A bounded period of load, shared by all clients.
pub struct Stage {
    clock: Clock,
    started: Duration,
    bounds: Bounds,
    next: AtomicU64,
    /// Queue of due operations. Present only in an open loop.
    schedule: Option<tokio::sync::Mutex<mpsc::Receiver<Turn>>>,
}

impl Stage {
    /// Starts the stage. An open loop is paced by a dedicated thread because tokio's timers have
    /// only millisecond resolution. The thread exits when the stage ends.
    pub fn start(clock: &Clock, bounds: Bounds) -> Arc<Self> {
        let started = clock.now();
        let schedule = bounds.rate.map(|rate| {
            let (send, receive) = mpsc::channel(BACKLOG_MAX);
            let clock = clock.clone();
            thread::spawn(move || pace(&clock, started, bounds, rate, &send));
            tokio::sync::Mutex::new(receive)
        });
        Arc::new(Self { clock: clock.clone(), started, bounds, next: AtomicU64::new(0), schedule })
    }

    /// Waits until the next operation is due. Returns `None` once the stage has ended.
    pub async fn turn(&self) -> Option<Turn> {
        if let Some(schedule) = &self.schedule {
            return schedule.lock().await.recv().await;
        }
        let due = self.clock.now();
        let index = self.next.fetch_add(1, Ordering::Relaxed);
        (due < self.started + self.bounds.time && index < self.bounds.operations).then_some(Turn { index, due })
    }
}

fn pace(clock: &Clock, started: Duration, bounds: Bounds, rate: f64, turns: &mpsc::Sender<Turn>) {
    // The seed is fixed, so that every server gets the same schedule.
    let mut random = Random::new(0);
    let mut intervals = 0.0;
    for index in 0..bounds.operations {
        let offset = Duration::from_secs_f64(intervals / rate);
        intervals += if bounds.poisson { random.exponential() } else { 1.0 };
        if offset >= bounds.time {
            return;
        }
        let due = started + offset;
        let now = clock.now();
        if due > now {
            thread::sleep(due - now);
        }
        if turns.blocking_send(Turn { index, due }).is_err() {
            return;
        }
    }
}

/// Results accumulated during one stage.
pub struct Totals {
    /// Operations that succeeded.
    pub operations: u64,
    /// Latency of each successful call. One call may count as several operations.
    pub latency: Histogram,
    /// Operations that failed.
    pub errors: u64,
    /// Message of the first error.
    pub first_error: Option<String>,
    /// Time from a put's start to each delivery of its event.
    pub deliveries: Histogram,
    /// Latency of the gets that follow updates. `latency` excludes them.
    pub gets: Histogram,
}

impl Totals {
    /// Creates zeroed totals.
    pub fn new() -> Self {
        Self {
            operations: 0,
            latency: Histogram::new(),
            errors: 0,
            first_error: None,
            deliveries: Histogram::new(),
            gets: Histogram::new(),
        }
    }
}

/// Totals shared by all tasks. The tasks run on one thread, so the lock is never contended.
#[derive(Clone)]
pub struct Counter(Arc<Mutex<Totals>>);

impl Counter {
    /// Creates a counter with zeroed totals.
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(Totals::new())))
    }

    /// Locks the totals. The guard must not be held across an await.
    pub fn lock(&self) -> MutexGuard<'_, Totals> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a failure.
    pub fn failed(&self, error: &dyn std::error::Error) {
        let mut totals = self.lock();
        totals.errors += 1;
        totals.first_error.get_or_insert_with(|| error.to_string());
    }

    /// Returns the totals and resets them to zero.
    pub fn take(&self) -> Totals {
        std::mem::replace(&mut *self.lock(), Totals::new())
    }
}

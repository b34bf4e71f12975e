//! The clock, counters and progress that the clients, watchers and collectors of a run share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::check::live::Live;
use crate::client::Client;
use crate::history::op::{Op, Range, Request};

/// First process number of the status samplers.
pub(super) const FIRST_SAMPLER_PROCESS: u32 = 10_000;

/// State shared by all tasks of a run.
#[derive(Clone)]
pub struct RunState {
    pub(super) started: Instant,
    pub(super) ids: Arc<AtomicU64>,
    /// The next watch stream ID.
    pub streams: Arc<AtomicU64>,
    pub(super) stop: Arc<AtomicBool>,
    pub(super) stopped_at: Arc<AtomicU64>,
    /// The final revision, which all watches must reach. 0 until it is known.
    pub(super) settled: Arc<AtomicI64>,
    /// The highest revision seen in any response.
    pub head: Arc<AtomicI64>,
    /// The highest revision up to which a collector has recorded every change.
    pub collected: Arc<AtomicI64>,
    /// The revision before the run.
    pub base: i64,
    pub(super) serializable: bool,
    /// The checker that runs during the load, until its first anomaly.
    pub(super) live: Arc<Mutex<Option<Live>>>,
}

impl RunState {
    /// Starts the clock of a run on a store at revision `base`.
    pub(super) fn new(base: i64) -> Self {
        Self {
            started: Instant::now(),
            ids: Arc::new(AtomicU64::new(1)),
            streams: Arc::new(AtomicU64::new(1)),
            stop: Arc::default(),
            stopped_at: Arc::default(),
            settled: Arc::default(),
            head: Arc::new(AtomicI64::new(base)),
            collected: Arc::new(AtomicI64::new(base)),
            base,
            serializable: false,
            live: Arc::default(),
        }
    }

    /// Returns the nanoseconds since the run began.
    pub fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }

    /// Returns true once the workload has stopped.
    pub fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Returns the final revision, once the workload has stopped and the revision is known.
    pub fn settled_at(&self) -> Option<i64> {
        Some(self.settled.load(Ordering::Relaxed)).filter(|head| *head > 0)
    }

    /// Returns true if the workload stopped more than `limit` ago.
    pub fn overdue(&self, limit: Duration) -> bool {
        let stopped = self.stopped_at.load(Ordering::Relaxed);
        stopped > 0 && self.now() > stopped + limit.as_nanos() as u64
    }

    pub(super) async fn send(&self, client: &Client, process: u32, node: u32, request: Request) -> Op {
        let id = self.ids.fetch_add(1, Ordering::Relaxed);
        self.send_as(id, client, process, node, request).await
    }

    pub(super) async fn send_as(&self, id: u64, client: &Client, process: u32, node: u32, request: Request) -> Op {
        let start = self.now();
        let outcome = match &request {
            Request::Range(range) if self.serializable && process < FIRST_SAMPLER_PROCESS => {
                client.call(&Request::Range(Range { serializable: true, ..range.clone() })).await
            }
            request => client.call(request).await,
        };
        let op = Op { id, process, node, start, end: self.now(), request, outcome };
        self.head.fetch_max(op.reply().map_or(0, |reply| reply.rev), Ordering::Relaxed);
        if let Some(live) = &mut *self.live.lock() {
            live.add_op(&op);
        }
        op
    }
}

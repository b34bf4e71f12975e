//! Fault injection: the [`Nemesis`] trait and the fault windows that nemeses record.
//!
//! [`schedule`] expands a seed into concurrent lanes of faults, [`lane`] executes one lane against
//! a cluster, and [`supervisor`] restarts members that exit unexpectedly.

mod degraded;
mod hostile;
pub mod impostor;
pub mod lane;
mod membership;
mod network;
mod operator;
mod process;
mod repair;
mod rogue_peer;
pub mod schedule;
pub mod supervisor;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::client::Client;
use crate::history::files::{DataLoss, Fault};
use crate::history::op::{Op, Outcome, Request};

/// First operation ID for requests sent by nemeses, far above the IDs of clients.
const REQUESTS_FROM: u64 = 1 << 40;
/// Process number of all requests sent by nemeses.
const PROCESS: u32 = 40_000;
/// The key reserved for the harness's probe reads and writes.
pub const PROBE_KEY: &str = "\u{1}";
/// Name prefix of windows that record a server failure rather than an injected fault. See
/// [`Windows::broken`].
pub const FAILURE_PREFIX: &str = "broken: ";
/// Name prefix of windows that record a suspected liveness failure. The `liveness` checker decides
/// whether another fault explains it. The last word of the name is the preceding fault kind.
pub const SUSPECT_PREFIX: &str = "suspect: ";
/// Name prefix of suspect windows in which no member responded.
pub const SILENT: &str = "suspect: silent after";
/// Name prefix of windows in which the harness failed to inject or heal a fault. Later behaviour
/// cannot be blamed on the server.
pub const HARNESS: &str = "unfinished: ";
/// Name prefix of windows for a fault kind whose RPC the server lacks.
pub const UNSUPPORTED_PREFIX: &str = "unsupported: ";

/// Injects faults until it is told to stop.
///
/// [`Nemesis::run`] must open a window before the first step of a fault. After healing the fault,
/// it closes the window with evidence that the fault took effect. When `stop` becomes true, it
/// heals everything immediately and returns. All randomness must come from the seed it was created
/// with.
pub trait Nemesis: Send {
    /// Returns the name used in reports.
    fn name(&self) -> String;

    /// Runs the nemesis to completion.
    fn run(self: Box<Self>, windows: Windows, stop: watch::Receiver<bool>) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}

/// The fault windows of a run: the intervals during which each fault was active.
#[derive(Clone, Debug)]
pub struct Windows {
    started: Instant,
    faults: Arc<Mutex<Vec<Fault>>>,
    requests: Arc<Mutex<Vec<Op>>>,
    collected: Arc<AtomicI64>,
    failure: Arc<Mutex<Option<String>>>,
    is_overtime_canceled: Arc<AtomicBool>,
}

impl Windows {
    /// Creates an empty set of windows, timed from `started`. `collected` is the revision up to
    /// which the run's collectors have recorded every change.
    pub fn new(started: Instant, collected: Arc<AtomicI64>) -> Self {
        Self {
            started,
            faults: Arc::default(),
            requests: Arc::default(),
            collected,
            failure: Arc::default(),
            is_overtime_canceled: Arc::default(),
        }
    }

    /// Returns the revision up to which all changes are recorded. Compacting up to it hides nothing
    /// from the checkers.
    pub fn collected(&self) -> i64 {
        self.collected.load(Ordering::Relaxed)
    }

    /// Sends a request that changes what clients can observe, and records it for the history.
    pub async fn send(&self, client: &Client, node: u32, request: Request) -> Outcome {
        let start = self.now();
        let outcome = client.call(&request).await;
        let mut requests = self.requests.lock();
        let id = REQUESTS_FROM + requests.len() as u64;
        requests.push(Op { id, process: PROCESS, node, start, end: self.now(), request, outcome: outcome.clone() });
        outcome
    }

    /// Returns the requests that nemeses have sent so far.
    pub fn requests(&self) -> Vec<Op> {
        self.requests.lock().clone()
    }

    /// Returns the nanoseconds since the start of the run.
    pub fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }

    /// Opens a window and returns its number for [`Windows::close`]. An open window has no end
    /// time.
    pub fn open(&self, name: impl Into<String>, nodes: &[u32]) -> usize {
        let fault =
            Fault { name: name.into(), nodes: nodes.to_vec(), start: self.now(), end: u64::MAX, ..Fault::default() };
        let mut faults = self.faults.lock();
        faults.push(fault);
        faults.len() - 1
    }

    fn start_of(&self, number: usize) -> u64 {
        self.faults.lock()[number].start
    }

    /// Closes a window after its fault is healed. `evidence` shows that the fault took effect.
    pub fn close(&self, number: usize, evidence: impl Into<String>) {
        self.close_with(number, evidence, 1);
    }

    /// Closes a window and records the size of the fault's effect.
    pub fn close_with(&self, number: usize, evidence: impl Into<String>, effect: u64) {
        let now = self.now();
        if let Some(fault) = self.faults.lock().get_mut(number) {
            (fault.end, fault.evidence, fault.effect) = (now, evidence.into(), effect);
        }
    }

    /// Closes the windows that are still open.
    pub fn close_all(&self, evidence: &str) {
        for fault in self.faults.lock().iter_mut().filter(|fault| fault.end == u64::MAX) {
            fault.end = self.now();
            fault.evidence = evidence.into();
        }
    }

    /// Keeps the lanes from extending a run whose verdict no further fault can change.
    pub fn cancel_overtime(&self) {
        self.is_overtime_canceled.store(true, Ordering::Relaxed);
    }

    fn allows_overtime(&self) -> bool {
        !self.is_overtime_canceled.load(Ordering::Relaxed)
    }

    /// Records the data that power cuts discarded during a window.
    pub fn record_loss(&self, number: usize, what: DataLoss) {
        if let Some(fault) = self.faults.lock().get_mut(number) {
            fault.forgotten.add(&what);
        }
    }

    /// Records the members that a fault targets, once they are known.
    pub fn set_targets(&self, number: usize, nodes: &[u32]) {
        if let Some(fault) = self.faults.lock().get_mut(number) {
            fault.nodes = nodes.to_vec();
        }
    }

    /// Records the members that a fault cut off from a majority.
    pub fn cut_off(&self, number: usize, nodes: Vec<u32>) {
        if let Some(fault) = self.faults.lock().get_mut(number) {
            fault.cut_off = nodes;
        }
    }

    /// Discards a window whose fault never happened, such as a rejected admin request.
    pub fn abandon(&self, number: usize) {
        if let Some(fault) = self.faults.lock().get_mut(number) {
            fault.name.clear();
        }
    }

    /// Records a server failure that no history shows, such as an unexpected exit or an ignored
    /// SIGTERM.
    pub fn broken(&self, what: &str, node: u32, text: impl Into<String>) {
        let number = self.open(format!("{FAILURE_PREFIX}{what}"), &[node]);
        self.close(number, text);
    }

    /// Records that the server lacks the RPC for `what`, with its error.
    pub fn unsupported(&self, what: &str, error: &impl ToString) {
        let number = self.open(format!("{UNSUPPORTED_PREFIX}{what}"), &[]);
        self.close_with(number, error.to_string(), 0);
    }

    /// Records a suspected liveness failure that began at `since`, a value of `now`. `name` starts
    /// with [`SUSPECT_PREFIX`].
    pub fn suspect(&self, name: String, nodes: &[u32], since: u64, text: impl Into<String>) {
        let number = self.open(name, nodes);
        self.close(number, text);
        if let Some(fault) = self.faults.lock().get_mut(number) {
            fault.start = since;
        }
    }

    /// Marks the run as inconclusive because the harness cannot heal a fault, for example by
    /// remounting a disk. Only the first reason is kept.
    pub fn fail(&self, why: impl Into<String>) {
        self.failure.lock().get_or_insert_with(|| why.into());
    }

    /// Returns the reason if the harness failed.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Returns all windows so far, except abandoned ones.
    pub fn faults(&self) -> Vec<Fault> {
        self.faults.lock().iter().filter(|fault| !fault.name.is_empty()).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_stays_open_until_closed() {
        let windows = Windows::new(Instant::now(), Arc::default());
        let number = windows.open("pause", &[1]);
        assert_eq!(windows.faults()[0].end, u64::MAX);
        windows.close(number, "stopped for 2 s");
        let fault = &windows.faults()[0];
        assert!(fault.end >= fault.start && fault.evidence == "stopped for 2 s");
    }

    #[test]
    fn first_harness_failure_is_kept() {
        let windows = Windows::new(Instant::now(), Arc::default());
        assert_eq!(windows.failure(), None);
        windows.clone().fail("a disk is still in use");
        windows.fail("and another one");
        assert_eq!(windows.failure().as_deref(), Some("a disk is still in use"));
    }
}

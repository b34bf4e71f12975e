//! Counts the elections that follow a refused redial, so that a summary shows if a run had any.

use kelson_server::raft::Node;
use parking_lot::Mutex;

type ReadCounter = Box<dyn Fn() -> u64 + Send>;

/// The counters of all processes of a run, including those that have exited.
#[derive(Default)]
pub struct FastElections(Mutex<Vec<ReadCounter>>);

impl FastElections {
    /// Adds the counter of a process that has just started.
    pub fn track(&self, node: &Node) {
        let counter = node.meter().metrics.server.fast_elections.clone();
        self.0.lock().push(Box::new(move || counter.get()));
    }

    /// Returns the sum of the counters.
    pub fn total(&self) -> u64 {
        self.0.lock().iter().map(|read| read()).sum()
    }
}

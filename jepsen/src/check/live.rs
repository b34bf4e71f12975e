//! Applies the `revisions` checker to responses while the load runs, so that the first anomaly is
//! printed at once. The verdict comes only from the check of the whole history.

use super::finding::Anomaly;
use super::{context, revisions};
use crate::history::op::Op;
use crate::history::store::Store;
use crate::history::stream::{Entry, Log};

/// Maximum number of operations that wait for their revision, and that are kept as context.
const OPS_MAX: usize = 5000;

/// The revisions and operations that have arrived so far.
pub struct Live {
    log: Log,
    store: Store,
    /// Operations whose revisions no collector has delivered yet.
    waiting: Vec<Op>,
    /// The checked operation with the highest revision, which later ones must not fall behind.
    newest: Option<Op>,
    /// The last checked writes.
    writes: Vec<Op>,
}

impl Live {
    /// Starts with an empty store at revision `base`.
    pub fn new(base: i64) -> Self {
        let log = Log { base, ..Log::default() };
        Self { log, store: Store::new(base), waiting: Vec::new(), newest: None, writes: Vec::new() }
    }

    /// Adds a complete revision from any member, if it is the next one.
    pub fn add_entry(&mut self, entry: &Entry) {
        if entry.rev == self.log.head() + 1 && !entry.events.is_empty() {
            self.store.commit(entry.rev, &entry.events);
            self.log.entries.insert(entry.rev, entry.clone());
        }
    }

    /// Adds a completed operation.
    pub fn add_op(&mut self, op: &Op) {
        if op.reply().is_some() && revisions::is_kv(&op.request) && self.waiting.len() < OPS_MAX {
            self.waiting.push(op.clone());
        }
    }

    /// Checks the operations whose revisions have arrived, and returns the first anomaly.
    pub fn check(&mut self) -> Option<Anomaly> {
        let revision = |op: &Op| op.reply().map_or(0, |reply| reply.rev);
        let head = self.log.head();
        let mut ready: Vec<Op> = self.waiting.extract_if(.., |op| revision(op) <= head).collect();
        self.writes.extend(ready.iter().filter(|op| op.request.may_write()).cloned());
        self.writes.drain(..self.writes.len().saturating_sub(OPS_MAX));
        ready.extend(self.newest.take());
        self.newest = ready.iter().max_by_key(|op| revision(op)).cloned();
        let mut anomaly =
            revisions::check_responses(&ready, &self.log, &mut self.store).anomalies.into_iter().next()?;
        ready.append(&mut self.writes);
        ready.sort_by_key(|op| (op.end, op.id));
        ready.dedup();
        anomaly.details = context::operations(&anomaly.text, &anomaly.operations, &ready);
        Some(anomaly)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulate::{Bug, Options, simulate};
    use crate::workload::Kind;

    /// Returns the number of operations before the first anomaly. The log lags behind them.
    fn found_after(bug: Option<Bug>) -> Option<usize> {
        let (history, _) = simulate(Options { bug, ..Options::new(Kind::Register, 1, 600) });
        let (log, _) = history.log();
        let mut live = Live::new(log.base);
        let chunk = history.ops.chunks(20).position(|ops| {
            ops.iter().for_each(|op| live.add_op(op));
            let oldest = ops.iter().find_map(Op::reply).map_or(0, |reply| reply.rev);
            log.entries.range(..=oldest).for_each(|(_, entry)| live.add_entry(entry));
            live.check().is_some()
        });
        chunk.map(|chunk| chunk * 20)
    }

    #[test]
    fn finds_a_stale_read_before_the_history_ends() {
        assert_eq!(found_after(None), None);
        assert!(found_after(Some(Bug::StaleRead)).is_some_and(|count| count < 550));
    }
}

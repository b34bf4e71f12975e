//! A workload that imitates kube-apiserver: guarded creates, updates and deletes, paginated lists
//! at one revision, and compactions.
//!
//! The lists and watches of its caches are in [`reader`](super::reader).

use std::collections::BTreeMap;

use super::compactor::Compactor;
use super::script::{Script, Step, unchanged};
use crate::history::op::{Delete, Op, Range, Request, Txn, prefix_end};
use crate::rng::Rng;

/// Key prefix of the objects.
pub const PREFIX: &str = "/registry/pods/";
/// Objects per namespace, shared by all clients.
const OBJECTS: u64 = 40;
/// Page size of a list.
const PAGE: i64 = 7;
/// Client 0 compacts at least once per this many requests.
const COMPACT_EVERY: u64 = 60;
/// Maximum number of revisions that a compaction retains.
const RETAINED_REVISIONS: i64 = 150;

/// A client that acts like kube-apiserver.
pub struct Kubernetes {
    compactor: Option<Compactor>,
    rng: Rng,
    known: BTreeMap<String, i64>,
    head: i64,
    /// The start key and revision of the next page.
    page: Option<(String, i64)>,
}

impl Kubernetes {
    /// Creates the script of one client.
    pub fn new(process: u32, rng: Rng) -> Self {
        let compactor = (process == 0).then(|| Compactor::new(PREFIX, COMPACT_EVERY, RETAINED_REVISIONS));
        Self { compactor, rng, known: BTreeMap::new(), head: 0, page: None }
    }
}

impl Script for Kubernetes {
    fn next(&mut self, id: u64, _: u64) -> Step {
        let list = |key: String, revision| Range {
            key,
            end: Some(prefix_end(PREFIX)),
            limit: PAGE,
            revision,
            ..Range::default()
        };
        if let Some((key, revision)) = self.page.take() {
            return Step::Send(Request::Range(list(key, revision)));
        }
        if let Some(request) = self.compactor.as_mut().and_then(|compactor| compactor.next(self.head)) {
            return Step::Send(request);
        }
        let key = format!("{PREFIX}ns-{}/pod-{:02}", self.rng.below(3), self.rng.below(OBJECTS));
        let guard = vec![unchanged(&key, self.known.get(&key).copied().unwrap_or(0))];
        let failure = vec![Request::get(key.clone())];
        Step::Send(match self.rng.below(100) {
            0..10 => Request::Range(list(PREFIX.into(), 0)),
            10..15 => Request::Range(Range { count_only: true, limit: 0, ..list(PREFIX.into(), 0) }),
            15..20 => Request::get(key),
            20..40 if self.known.get(&key).is_some_and(|known| *known > 0) => {
                let success = vec![Request::Delete(Delete { key, ..Delete::default() })];
                Request::Txn(Txn { compare: guard, success, failure })
            }
            _ => Request::Txn(Txn { compare: guard, success: vec![Request::put(key, id.to_string())], failure }),
        })
    }

    fn learn(&mut self, op: &Op) {
        let Some(reply) = op.reply() else { return };
        self.head = self.head.max(reply.rev);
        match &op.request {
            Request::Range(range) => {
                if let Some(last) = reply.kvs.last().filter(|_| reply.more) {
                    let at = if range.revision == 0 { reply.rev } else { range.revision };
                    self.page = Some((format!("{}\0", last.key), at));
                }
                self.known.extend(reply.kvs.iter().map(|kv| (kv.key.clone(), kv.mod_revision)));
            }
            Request::Txn(txn) => {
                let Some(compare) = txn.compare.first() else { return };
                let now = match (reply.succeeded, &txn.success[..]) {
                    (true, [Request::Put(_)]) => reply.rev,
                    (true, _) => 0,
                    (false, _) => {
                        reply.replies.iter().flat_map(|one| &one.kvs).map(|kv| kv.mod_revision).next().unwrap_or(0)
                    }
                };
                self.known.insert(compare.key.clone(), now);
            }
            _ => {}
        }
    }
}

//! The safety invariants of a run with several histories.
//!
//! Each write creates a new key, which names the history of the member that received it. A key thus
//! shows where it came from, whatever the members conclude from their lineages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kelson_base::proto::etcdserverpb as pb;
use kelson_server::raft::Node;

use super::volumes::Quarantined;
use crate::trace::Trace;

/// Maximum time between the last sight of a leader and a quarantine that it has allowed.
const ADMISSION_AGE_MAX: Duration = Duration::from_millis(500);
/// Campaigns that a member without a quorum may be told to start. The leader's view may be stale.
const FAILED_TRANSFERS_MAX: usize = 1;

/// The ID of the receiving member's history, and the number of the write.
pub(super) type Key = (u64, u64);

#[derive(Default)]
struct History {
    /// The keys from a snapshot or from the history that `--force-new-cluster` ended.
    inherited: BTreeSet<Key>,
    acknowledged: BTreeSet<Key>,
    led_at: Option<Duration>,
    is_other_cluster: bool,
}

/// Collects the observations of one run.
pub(super) struct Oracle {
    /// The first violation of each invariant.
    pub failures: BTreeMap<&'static str, String>,
    /// Counts of the faults that reached a member, and of their consequences.
    pub effects: BTreeMap<&'static str, u64>,
    pub log: Vec<(Duration, String)>,
    /// The number of the last write.
    pub writes: u64,
    /// The history that all members last agreed on.
    pub survivor: u64,
    /// True from the operator's `--force-new-cluster` until it has taken effect.
    pub expects_fork: bool,
    histories: BTreeMap<u64, History>,
    /// The history and revision at which each machine's keys were last checked.
    checked: BTreeMap<usize, (u64, i64)>,
    /// The terms in which a member without a quorum has campaigned.
    campaigns: BTreeSet<u64>,
    self_heals: bool,
    trace: Arc<Trace>,
}

/// Returns the ID of the node's history, once it has one.
pub(super) fn history_of(node: &Node) -> Option<u64> {
    node.lineage().map(|lineage| lineage.id).filter(|id| *id != 0)
}

/// Returns the request that writes `key`.
pub(super) fn put_request((history, number): Key) -> pb::PutRequest {
    pb::PutRequest { key: [history.to_be_bytes(), number.to_be_bytes()].concat().into(), ..Default::default() }
}

fn keys_of(node: &Node) -> BTreeSet<Key> {
    let all = pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    let records = node.store().view().range(&all).expect("the latest revision is readable").kvs;
    let number = |bytes: &[u8]| u64::from_be_bytes(bytes.try_into().expect("a key has two numbers"));
    records.iter().map(|record| (number(&record.key()[..8]), number(&record.key()[8..]))).collect()
}

impl Oracle {
    pub fn new(self_heals: bool, trace: Arc<Trace>) -> Self {
        Self {
            failures: BTreeMap::new(),
            effects: BTreeMap::new(),
            log: Vec::new(),
            writes: 0,
            survivor: 0,
            expects_fork: false,
            histories: BTreeMap::new(),
            checked: BTreeMap::new(),
            campaigns: BTreeSet::new(),
            self_heals,
            trace,
        }
    }

    pub fn note(&mut self, event: String) {
        self.trace.note(format_args!("{event}"));
        self.log.push((self.trace.now(), event));
    }

    pub fn fail(&mut self, invariant: &'static str, text: &str) {
        if !self.failures.contains_key(invariant) {
            self.note(format!("VIOLATION {invariant}"));
            self.failures.insert(invariant, text.to_owned());
        }
    }

    pub fn count(&mut self, effect: &'static str) {
        *self.effects.entry(effect).or_default() += 1;
    }

    /// Returns the key for the next write at `node`, once its history has been observed.
    pub fn next_key(&mut self, node: &Node) -> Option<Key> {
        let history = history_of(node).filter(|id| self.histories.contains_key(id))?;
        self.writes += 1;
        Some((history, self.writes))
    }

    pub fn acknowledge(&mut self, key: Key) {
        self.histories.entry(key.0).or_default().acknowledged.insert(key);
    }

    pub fn acknowledged_writes(&self) -> u64 {
        self.histories.values().map(|history| history.acknowledged.len() as u64).sum()
    }

    /// Returns the keys that a recovered member must have.
    pub fn surviving_keys(&self) -> BTreeSet<Key> {
        let history = &self.histories[&self.survivor];
        &history.inherited | &history.acknowledged
    }

    /// Checks a running node. `is_other_cluster` is true if it has the second cluster's flags.
    pub fn observe(&mut self, machine: usize, node: &Node, is_other_cluster: bool) {
        if is_other_cluster && node.member_ids().len() > 1 {
            self.fail("own-cluster", &format!("the other cluster on machine {machine} has admitted a member"));
        }
        let Some(id) = history_of(node) else { return };
        if !self.histories.contains_key(&id) {
            self.begin_history(machine, node, is_other_cluster);
        }
        let history = self.histories.entry(id).or_default();
        if node.is_leader() {
            history.led_at = Some(self.trace.now());
        }
        let position = (id, node.store().revision());
        if history.is_other_cluster != is_other_cluster {
            self.fail("own-cluster", &format!("machine {machine} has joined the wrong cluster"));
        } else if self.checked.insert(machine, position) != Some(position)
            && let Some((other, _)) = keys_of(node).iter().find(|key| key.0 != id && !history.inherited.contains(key))
        {
            self.fail("splice", &format!("machine {machine} of history {id:x} has a write of history {other:x}"));
        }
    }

    fn begin_history(&mut self, machine: usize, node: &Node, is_other_cluster: bool) {
        let (lineage, inherited) = (node.lineage().unwrap_or_default(), keys_of(node));
        self.note(format!("{machine} begins {lineage} with {} keys", inherited.len()));
        if lineage.parent != 0 {
            self.count("forced-history");
            if !std::mem::take(&mut self.expects_fork) {
                self.fail("one-fork", &format!("a leftover --force-new-cluster took effect on machine {machine}"));
            }
        } else if !is_other_cluster && self.survivor != 0 {
            self.count(if inherited.is_empty() { "twin-history" } else { "restored-history" });
        }
        self.histories.insert(lineage.id, History { inherited, is_other_cluster, ..History::default() });
    }

    /// Checks that only a leader of the same history has made a member give up its data.
    pub fn check_quarantine(&mut self, machine: usize, data: &Quarantined) {
        self.count("quarantine");
        self.note(format!("{machine} quarantines its data"));
        let Quarantined::History(id) = data else {
            return self.fail("quarantine", &format!("machine {machine} has quarantined a restored snapshot"));
        };
        let led_at = self.histories.get(id).and_then(|history| history.led_at);
        if led_at.is_none_or(|led_at| led_at + ADMISSION_AGE_MAX < self.trace.now()) {
            self.fail("quarantine", &format!("machine {machine} has quarantined history {id:x}, which has no leader"));
        }
    }

    /// Checks a node that runs on a bare mount point, where a returning volume will hide its data.
    pub fn observe_unmounted(&mut self, machine: usize, node: &Node) {
        if self.self_heals && history_of(node) == Some(self.survivor) {
            self.fail("mount-point", &format!("machine {machine} was repaired while its volume was not mounted"));
        }
    }

    /// Checks a node that cannot reach a quorum. It fails every pre-vote, so it campaigns only when a
    /// leader hands over to it.
    pub fn observe_without_quorum(&mut self, node: &Node) {
        let own_id = node.status().member_id;
        let Some(vote) = node.latest_vote().filter(|vote| vote.member_id == own_id && !vote.committed) else { return };
        if history_of(node) == Some(self.survivor)
            && self.campaigns.insert(vote.term)
            && self.campaigns.len() > FAILED_TRANSFERS_MAX
        {
            self.fail("transfer", "leadership was repeatedly handed to a member that cannot reach a quorum");
        }
    }

    /// Returns true if a node that has just acknowledged a write has the surviving history and all
    /// of `required`. Without `--self-heal`, an empty member can reuse its ID and lose writes, as in
    /// etcd. With the flag, a loss is a violation.
    pub fn check_complete(&mut self, machine: usize, node: &Node, required: &BTreeSet<Key>) -> bool {
        if history_of(node) != Some(self.survivor) {
            return false;
        }
        let missing = required.difference(&keys_of(node)).count();
        if missing > 0 && self.self_heals {
            self.fail("lost-write", &format!("machine {machine} lacks {missing} acknowledged writes"));
        }
        missing == 0
    }
}

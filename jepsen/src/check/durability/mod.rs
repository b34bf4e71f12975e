//! The durability checker for crash runs: verifies that acknowledged writes survive every restart.
//!
//! One [`Ledger`] spans a run. After each restart it receives the operations since the previous
//! restart and an [`Observation`] of the idle server. An acknowledged write must be present
//! permanently, at its revision and with its full effect. An indeterminate write must be applied
//! atomically or not at all, and the first observation fixes which.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::Serialize;

use super::order::{self, Placed};
use super::visible::Visible;
use super::{Kind, Violation};
use crate::client::{Event, Hash};
use crate::decoded::{Value as Decoded, first_difference};
use crate::history::{Action, Key, Kv, Operation, Outcome, Value};

/// Maximum number of violations reported. Further ones add no information.
const VIOLATIONS_MAX: usize = 200;
const SECOND: u64 = 1_000_000_000;

/// The state of an idle server after a restart.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// End time of the observation, in nanoseconds on the history's clock.
    pub time: u64,
    /// The current revision.
    pub head: i64,
    /// The time at which `head` was read, if earlier than `time`.
    pub head_time: Option<u64>,
    /// Events up to and including this revision are compacted, or 0 if none are.
    pub compacted: i64,
    /// True if the server rejected a read just below the last acknowledged compaction.
    pub compaction_holds: bool,
    /// All events in `compacted + 1..=head`.
    pub events: Vec<Event>,
    /// All key-value pairs at `head`.
    pub state: Vec<Kv>,
    /// The granted TTL and attached keys of each lease.
    pub leases: BTreeMap<i64, (i64, Vec<Key>)>,
    /// The hash at `head`.
    pub hash: Option<Hash>,
    /// The hash at the previous observation's head, recomputed after the restart.
    pub hash_before: Option<Hash>,
}

/// Statistics for a run's report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Totals {
    /// Requests sent.
    pub operations: u64,
    /// Acknowledged requests that created a revision.
    pub writes_acknowledged: u64,
    /// Acknowledged requests of all kinds.
    pub acknowledged: u64,
    /// Rejected requests.
    pub refused: u64,
    /// Indeterminate requests.
    pub unknown: u64,
    /// Indeterminate requests that were found to be applied.
    pub unknown_applied: u64,
    /// Acknowledged writes that were lost.
    pub lost: u64,
    /// Events read back and compared.
    pub events_checked: u64,
    /// Hashes compared with their value before the crash.
    pub hashes_compared: u64,
}

/// The checker's knowledge of one lease.
#[derive(Clone, Copy, Debug)]
struct LeaseFacts {
    ttl: i64,
    granted_after: u64,
    /// True if the grant was acknowledged or the lease was observed.
    certain: bool,
    /// True if an indeterminate revoke may have taken effect.
    revoking: bool,
    /// True if the lease is known to be revoked, expired or never granted.
    gone: bool,
}

/// The verified state that the server must retain across crashes.
#[derive(Debug, Default)]
pub struct Ledger {
    head: i64,
    compacted: i64,
    state: BTreeMap<Key, Kv>,
    log: BTreeMap<i64, Vec<Event>>,
    leases: BTreeMap<i64, LeaseFacts>,
    hash: Option<Hash>,
    totals: Totals,
    /// True if the server reports 0 as the version of every key.
    pub lacks_versions: bool,
}

/// Working state for replaying one epoch, the interval between two observations.
struct Replay<'a> {
    operations: &'a [Operation],
    by_id: HashMap<u64, usize>,
    by_revision: HashMap<i64, usize>,
    /// The revision at which each operation was found.
    found: HashMap<usize, i64>,
    /// Past versions of the modified keys, used to check reads.
    history: BTreeMap<Key, Vec<(i64, Option<Kv>)>>,
    base: i64,
    violations: Vec<Violation>,
}

impl Ledger {
    /// Creates the ledger for an empty server at revision 1.
    pub fn new() -> Self {
        Self { head: 1, ..Self::default() }
    }

    /// Creates the ledger of a new store in which the server created `kvs` by itself.
    pub fn starting_with(kvs: &[Kv], head: i64) -> Self {
        Self { head, state: kvs.iter().map(|kv| (kv.key.clone(), kv.clone())).collect(), ..Self::default() }
    }

    /// Returns the last verified revision. Compacting past it would discard unchecked events.
    pub fn head(&self) -> i64 {
        self.head
    }

    /// Returns the highest observed compact revision.
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Returns the verified key space, from which workloads choose existing keys.
    pub fn state(&self) -> &BTreeMap<Key, Kv> {
        &self.state
    }

    /// Returns the hash at [`Ledger::head`], for comparison after the next crash.
    pub fn hash(&self) -> Option<Hash> {
        self.hash
    }

    /// Returns the statistics so far.
    pub fn totals(&self) -> Totals {
        self.totals
    }

    /// Checks one epoch: the `operations` since the last observation against the state `seen` after
    /// the crash.
    pub fn judge(&mut self, operations: &[Operation], seen: &Observation) -> Vec<Violation> {
        let mut replay = Replay::new(operations, self.head);
        self.count(operations);
        self.check_head(operations, seen, &mut replay.violations);
        self.record_leases(operations);
        if let Some(pair) = seen.events.windows(2).find(|pair| pair[0].kv.mod_revision > pair[1].kv.mod_revision) {
            let text =
                format!("the watch sent revision {} before {}", pair[0].kv.mod_revision, pair[1].kv.mod_revision);
            replay.report(Kind::WrongOrder, text);
        }
        let revisions = by_revision(&seen.events);
        self.check_old_log(seen, &revisions, &mut replay.violations);
        let responses = operations.iter().filter_map(|operation| Some((operation.answer()?.revision, operation.end)));
        let (visible, head_time) = (Visible::new(responses), seen.head_time.unwrap_or(seen.time));
        for revision in self.head + 1..=seen.head {
            match revisions.get(&revision) {
                Some(events) => self.replay_revision(&mut replay, revision, events, visible.by(revision, head_time)),
                None if revision > seen.compacted => {
                    replay.report(Kind::Hole, format!("revision {revision} has no events"));
                }
                None => {}
            }
        }
        self.check_acknowledged(&mut replay, seen);
        replay.violations.extend(order::check(&replay.placed()));
        self.check_state(seen, &mut replay.violations);
        self.check_leases(seen, &mut replay.violations);
        self.check_compaction(operations, seen, &mut replay.violations);
        self.check_hash(seen, &mut replay.violations);
        self.totals.events_checked += seen.events.len() as u64;
        self.head = seen.head.max(self.head);
        self.log.extend(revisions);
        self.compacted = self.compacted.max(seen.compacted);
        self.log = self.log.split_off(&(self.compacted + 1));
        self.hash = seen.hash;
        replay.violations.truncate(VIOLATIONS_MAX);
        replay.violations
    }

    /// Adds `operations` to the totals. [`Ledger::judge`] does this itself, so call it only for
    /// operations that cannot be checked.
    pub fn count(&mut self, operations: &[Operation]) {
        self.totals.operations += operations.len() as u64;
        for operation in operations {
            match &operation.outcome {
                Outcome::Acknowledged(_) => {
                    self.totals.acknowledged += 1;
                    self.totals.writes_acknowledged += u64::from(changes_revision(operation));
                }
                Outcome::Refused(_) => self.totals.refused += 1,
                Outcome::Unknown(_) => self.totals.unknown += 1,
            }
        }
    }

    fn check_head(&self, operations: &[Operation], seen: &Observation, violations: &mut Vec<Violation>) {
        let newest = operations.iter().filter_map(|operation| operation.answer()).map(|answer| answer.revision).max();
        let newest = newest.unwrap_or(0).max(self.head);
        if seen.head < newest {
            let text = format!("the current revision is {}, but revision {newest} was acknowledged", seen.head);
            violations.push(Violation::new(Kind::RevisionWentBack, text));
        }
    }

    /// Checks that previously verified revisions are unchanged, unless compacted.
    fn check_old_log(
        &self,
        seen: &Observation,
        revisions: &BTreeMap<i64, Vec<Event>>,
        violations: &mut Vec<Violation>,
    ) {
        for (revision, known) in self.log.range(seen.compacted + 1..) {
            let now = revisions.get(revision);
            if now != Some(known) {
                let text = match now {
                    Some(now) => format!("revision {revision} changed: {}", first_difference("events", now, known)),
                    None => format!("revision {revision} was {} and is now missing", show(known)),
                };
                violations.push(Violation::new(Kind::HistoryChanged, text));
            }
        }
    }

    fn record_leases(&mut self, operations: &[Operation]) {
        for operation in operations {
            match operation.action {
                Action::Grant { id, ttl } if !matches!(operation.outcome, Outcome::Refused(_)) => {
                    let certain = operation.answer().is_some();
                    let ttl = operation.answer().map_or(ttl, |answer| answer.ttl);
                    let facts =
                        LeaseFacts { ttl, granted_after: operation.start, certain, revoking: false, gone: false };
                    self.leases.insert(id, facts);
                }
                Action::Revoke { id } => {
                    if let Some(facts) = self.leases.get_mut(&id) {
                        facts.gone |= operation.answer().is_some();
                        facts.revoking |= operation.is_unknown();
                    }
                }
                _ => {}
            }
        }
    }

    /// Attributes a new revision to an operation, compares the effects and applies the events.
    /// `now` is the earliest time by which the revision is known to have existed.
    fn replay_revision(&mut self, replay: &mut Replay<'_>, revision: i64, events: &[Event], now: u64) {
        let owner = match self.owner(replay, revision, events, now) {
            Ok(owner) => owner,
            Err(Violation { kind, text }) => {
                replay.report(kind, text);
                self.apply(replay, revision, events);
                return;
            }
        };
        if let Some(index) = owner {
            let operation = &replay.operations[index];
            if let Some(earlier) = replay.found.insert(index, revision) {
                let text =
                    format!("operation {} was applied twice, at revisions {earlier} and {revision}", operation.id);
                replay.report(Kind::WrongRevision, text);
            }
            match &operation.outcome {
                Outcome::Refused(why) => {
                    let text =
                        format!("operation {} was rejected ({why}) but applied at revision {revision}", operation.id);
                    replay.report(Kind::RefusedButApplied, text);
                }
                Outcome::Acknowledged(answer) if answer.revision != revision && !is_revoke(operation) => {
                    let text = format!(
                        "operation {} was acknowledged at revision {} but applied at revision {revision}",
                        operation.id, answer.revision
                    );
                    replay.report(Kind::WrongRevision, text);
                }
                Outcome::Acknowledged(_) => {}
                Outcome::Unknown(_) => self.totals.unknown_applied += 1,
            }
            let expected = self.effect(&operation.action);
            let actual = effect_of(events);
            if expected != actual {
                let text = format!(
                    "operation {} at revision {revision}: expected changes {}, found {}",
                    operation.id,
                    show_effect(&expected),
                    show_effect(&actual)
                );
                replay.report(Kind::HalfTransaction, text);
            }
            self.check_fields(replay, operation, revision, events);
        }
        self.apply(replay, revision, events);
    }

    /// Returns the index of the operation that produced `events`, or `None` for a lease expiry.
    fn owner(
        &self,
        replay: &Replay<'_>,
        revision: i64,
        events: &[Event],
        now: u64,
    ) -> Result<Option<usize>, Violation> {
        let unexplained = |text: String| Violation::new(Kind::Unexplained, text);
        if let Some(put) = events.iter().find(|event| !event.deleted) {
            let Some(value) = put.kv.value else {
                return Err(unexplained(format!(
                    "revision {revision}: {} has a value that no client wrote",
                    put.kv.key
                )));
            };
            let index = replay.by_id.get(&value.operation).copied();
            return index.map(Some).ok_or_else(|| {
                unexplained(format!(
                    "revision {revision}: {} was written by operation {}, which predates the last verified restart",
                    put.kv.key, value.operation
                ))
            });
        }
        if let Some(&index) = replay.by_revision.get(&revision) {
            return Ok(Some(index));
        }
        let actual = effect_of(events);
        let open = |index: &usize| {
            let operation = &replay.operations[*index];
            let deletes = matches!(operation.action, Action::Delete { .. } | Action::Revoke { .. });
            let open = operation.is_unknown() || is_revoke(operation) && operation.answer().is_some();
            deletes && open && !replay.found.contains_key(index)
        };
        let candidates: Vec<usize> = (0..replay.operations.len()).filter(open).collect();
        let lease = events.first().and_then(|event| self.state.get(&event.kv.key)).map_or(0, |kv| kv.lease);
        let ended = self.leases.get(&lease).filter(|_| self.lease_effect(lease) == actual);
        let may_have_run_out = ended.is_some_and(|facts| expired(facts, now));
        // An indeterminate request may have arrived after the lease expired.
        let came_too_late = |operation: &Operation| {
            let has_seen_it = |other: &Operation| other.answer().is_some_and(|answer| answer.revision >= revision);
            operation.is_unknown()
                && replay.operations.iter().any(|other| other.end < operation.start && has_seen_it(other))
        };
        let fits = |operation: &Operation| {
            self.effect(&operation.action) == actual && !(may_have_run_out && came_too_late(operation))
        };
        if let Some(&index) = candidates.iter().find(|&&index| fits(&replay.operations[index])) {
            return Ok(Some(index));
        }
        if may_have_run_out {
            return Ok(None);
        }
        let keys: Vec<&str> = events.iter().map(|event| event.kv.key.as_str()).collect();
        if let Some(facts) = ended {
            let age = now.saturating_sub(facts.granted_after) as f64 / SECOND as f64;
            let (keys, ttl) = (keys.join(", "), facts.ttl);
            let text = format!(
                "revision {revision} deleted {keys} when lease {lease} (TTL {ttl} s) was at most {age:.3} s old"
            );
            return Err(Violation::new(Kind::EarlyExpiry, text));
        }
        match candidates.iter().find(|&&index| {
            let effect = self.effect(&replay.operations[index].action);
            keys.iter().any(|key| effect.contains_key(*key))
        }) {
            Some(&index) => Err(Violation::new(
                Kind::HalfTransaction,
                format!(
                    "operation {} was partially applied: it deleted only {} at revision {revision}",
                    replay.operations[index].id,
                    keys.join(", ")
                ),
            )),
            None => Err(unexplained(format!(
                "revision {revision}: no operation explains the deletion of {}",
                keys.join(", ")
            ))),
        }
    }

    /// Returns the changes that `action` would make to the current state: each key's new value, or
    /// `None` for a delete.
    fn effect(&self, action: &Action) -> BTreeMap<Key, Option<Value>> {
        match action {
            Action::Put { key, value, .. } | Action::Cas { key, value, .. } => {
                BTreeMap::from([(key.clone(), Some(*value))])
            }
            Action::Delete { key, end: None } => {
                self.state.get(key).map(|kv| (kv.key.clone(), None)).into_iter().collect()
            }
            Action::Delete { key, end: Some(end) } => {
                self.state.range(key.clone()..end.clone()).map(|(key, _)| (key.clone(), None)).collect()
            }
            Action::Many { puts, deletes } => {
                let puts = puts.iter().map(|(key, value)| (key.clone(), Some(*value)));
                let deletes = deletes.iter().filter(|key| self.state.contains_key(*key)).map(|key| (key.clone(), None));
                puts.chain(deletes).collect()
            }
            Action::Revoke { id } => self.lease_effect(*id),
            Action::Get { .. } | Action::Doomed { .. } | Action::Grant { .. } | Action::Compact { .. } => {
                BTreeMap::new()
            }
        }
    }

    fn lease_effect(&self, id: i64) -> BTreeMap<Key, Option<Value>> {
        if id == 0 {
            return BTreeMap::new();
        }
        self.state.values().filter(|kv| kv.lease == id).map(|kv| (kv.key.clone(), None)).collect()
    }

    /// Checks that create revision, version and lease follow from the previous state, and that the
    /// comparison of a CAS held.
    fn check_fields(&self, replay: &mut Replay<'_>, operation: &Operation, revision: i64, events: &[Event]) {
        if let Action::Cas { key, expected, .. } = &operation.action {
            let before = self.state.get(key).map_or(0, |kv| kv.mod_revision);
            if before != *expected {
                let text = format!(
                    "operation {} succeeded at revision {revision}, but it required {key} to have mod revision \
                     {expected}, not {before}",
                    operation.id
                );
                replay.report(Kind::HalfTransaction, text);
            }
        }
        let lease = if let Action::Put { lease, .. } = operation.action { lease } else { 0 };
        for event in events.iter().filter(|event| !event.deleted) {
            let before = self.state.get(&event.kv.key);
            let expected = Kv {
                create_revision: before.map_or(revision, |kv| kv.create_revision),
                version: if self.lacks_versions { 0 } else { before.map_or(1, |kv| kv.version + 1) },
                mod_revision: revision,
                lease,
                ..event.kv.clone()
            };
            if event.kv != expected {
                replay.report(
                    Kind::WrongFields,
                    format!(
                        "the event for {} at revision {revision}: {}",
                        expected.key,
                        first_difference("kv", &event.kv, &expected)
                    ),
                );
            }
        }
    }

    fn apply(&mut self, replay: &mut Replay<'_>, revision: i64, events: &[Event]) {
        for event in events {
            let key = &event.kv.key;
            let versions =
                replay.history.entry(key.clone()).or_insert_with(|| vec![(replay.base, self.state.get(key).cloned())]);
            versions.push((revision, (!event.deleted).then(|| event.kv.clone())));
            if event.deleted {
                self.state.remove(key);
            } else {
                self.state.insert(key.clone(), event.kv.clone());
            }
        }
    }

    /// Checks that every acknowledged write was found and every read returned the correct value.
    fn check_acknowledged(&mut self, replay: &mut Replay<'_>, seen: &Observation) {
        for (index, operation) in replay.operations.iter().enumerate() {
            let Some(answer) = operation.answer() else { continue };
            if let Action::Doomed { how, .. } = &operation.action {
                replay.report(
                    Kind::AcceptedDoomed,
                    format!("invalid operation {} ({how:?}) was acknowledged", operation.id),
                );
            } else if changes_revision(operation) {
                if !replay.found.contains_key(&index) && answer.revision > seen.compacted {
                    self.totals.lost += 1;
                    let text = format!(
                        "operation {} was acknowledged at revision {} but is lost: {}",
                        operation.id,
                        answer.revision,
                        show_action(&operation.action)
                    );
                    replay.report(Kind::LostWrite, text);
                }
            } else {
                self.check_read(replay, operation);
            }
        }
    }

    fn check_read(&self, replay: &mut Replay<'_>, operation: &Operation) {
        let Some(answer) = operation.answer() else { return };
        let at = answer.revision;
        let read = |key: &Key| match replay.history.get(key) {
            Some(versions) => {
                versions.iter().rev().find(|(revision, _)| *revision <= at).and_then(|(_, kv)| kv.as_ref())
            }
            None => self.state.get(key),
        };
        let wrong = match &operation.action {
            Action::Get { key, .. } => (read(key) != answer.read.as_ref()).then(|| (read(key), answer.read.as_ref())),
            Action::Cas { key, expected, .. } => {
                let differs = read(key) != answer.read.as_ref();
                let held = read(key).map_or(0, |kv| kv.mod_revision) == *expected;
                (differs || held).then(|| (read(key), answer.read.as_ref()))
            }
            Action::Delete { key, end: None } => read(key).map(|kv| (Some(kv), None)),
            _ => None,
        };
        if let Some((expected, actual)) = wrong {
            let text = format!(
                "operation {} read {} at revision {at}, expected {}",
                operation.id,
                actual.map_or("nothing".into(), show_kv),
                expected.map_or("nothing".into(), show_kv)
            );
            replay.report(Kind::WrongRead, text);
        }
    }

    fn check_state(&self, seen: &Observation, violations: &mut Vec<Violation>) {
        let shown: BTreeMap<&Key, &Kv> = seen.state.iter().map(|kv| (&kv.key, kv)).collect();
        if shown.len() != seen.state.len() {
            violations.push(Violation::new(Kind::StateDiffers, "the full scan returned a key twice"));
        }
        for (key, kv) in &self.state {
            if shown.get(key) != Some(&kv) {
                violations.push(Violation::new(
                    Kind::StateDiffers,
                    format!("{key} in the full scan: {}", first_difference("kv", &shown.get(key), kv)),
                ));
            }
        }
        for kv in &seen.state {
            if !self.state.contains_key(&kv.key) {
                let text = format!("the full scan returned {}, which was deleted or never written", show_kv(kv));
                violations.push(Violation::new(Kind::StateDiffers, text));
            }
        }
    }

    fn check_leases(&mut self, seen: &Observation, violations: &mut Vec<Violation>) {
        let mut report = |text: String| violations.push(Violation::new(Kind::Lease, text));
        let mut attached: BTreeMap<i64, Vec<&Key>> = BTreeMap::new();
        for kv in self.state.values().filter(|kv| kv.lease != 0) {
            attached.entry(kv.lease).or_default().push(&kv.key);
        }
        for (id, facts) in &mut self.leases {
            let (there, was_gone) = (seen.leases.get(id), facts.gone);
            let may_be_gone = expired(facts, seen.time) || facts.revoking || !facts.certain;
            match there {
                Some(_) if facts.gone => report(format!("lease {id} reappeared after it was revoked or expired")),
                Some((ttl, keys)) => {
                    let expected = attached.get(id).cloned().unwrap_or_default();
                    if *ttl != facts.ttl {
                        report(format!("lease {id} was granted with a TTL of {} s but now reports {ttl} s", facts.ttl));
                    }
                    if !expired(facts, seen.time) && keys.iter().collect::<Vec<_>>() != expected {
                        report(format!("lease {id}: expected keys {expected:?}, found {keys:?}"));
                    }
                    facts.certain = true;
                    facts.revoking = false;
                }
                None if facts.gone || may_be_gone => facts.gone = true,
                None => report(format!("lease {id} (TTL {} s) disappeared before it could expire", facts.ttl)),
            }
            // A lease may expire during the observation, after its keys were read. That is
            // tolerated for one observation only.
            if facts.gone && (was_gone || !expired(facts, seen.time)) && attached.contains_key(id) {
                report(format!("lease {id} no longer exists, but its keys {:?} do", attached[id]));
            }
        }
        for id in seen.leases.keys().filter(|id| !self.leases.contains_key(id)) {
            report(format!("lease {id} exists but was never granted"));
        }
        for (id, keys) in attached.iter().filter(|(id, _)| !self.leases.contains_key(id)) {
            report(format!("keys {keys:?} are attached to lease {id}, which was never granted"));
        }
    }

    fn check_compaction(&self, operations: &[Operation], seen: &Observation, violations: &mut Vec<Violation>) {
        let asked = |operation: &Operation| match operation.action {
            Action::Compact { revision } if !matches!(operation.outcome, Outcome::Refused(_)) => Some(revision),
            _ => None,
        };
        let allowed: BTreeSet<i64> = operations.iter().filter_map(asked).chain([self.compacted]).collect();
        if !seen.compaction_holds {
            violations.push(Violation::new(Kind::Compaction, "an acknowledged compaction was lost"));
        }
        if !allowed.contains(&seen.compacted) {
            let text = format!("the compact revision is {}, expected one of {allowed:?}", seen.compacted);
            violations.push(Violation::new(Kind::Compaction, text));
        }
    }

    fn check_hash(&mut self, seen: &Observation, violations: &mut Vec<Violation>) {
        let (Some(before), Some(now)) = (self.hash, seen.hash_before) else { return };
        if before.revision == now.revision && before.compact_revision == now.compact_revision {
            self.totals.hashes_compared += 1;
            if before.hash != now.hash {
                let text = format!("HashKV at revision {} changed from {} to {}", now.revision, before.hash, now.hash);
                violations.push(Violation::new(Kind::HashChanged, text));
            }
        }
    }
}

impl<'a> Replay<'a> {
    fn new(operations: &'a [Operation], base: i64) -> Self {
        let by_id = operations.iter().enumerate().map(|(index, operation)| (operation.id, index)).collect();
        let acknowledged = operations.iter().enumerate().filter(|(_, operation)| changes_revision(operation));
        let by_revision =
            acknowledged.filter_map(|(index, operation)| Some((operation.answer()?.revision, index))).collect();
        let (found, history) = (HashMap::new(), BTreeMap::new());
        Self { operations, by_id, by_revision, found, history, base, violations: Vec::new() }
    }

    fn report(&mut self, kind: Kind, text: String) {
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(Violation::new(kind, text));
        }
    }

    /// Returns each operation's position in real time and in revision order.
    fn placed(&self) -> Vec<Placed> {
        let place = |(index, operation): (usize, &Operation)| {
            let answer = operation.answer();
            let changed = self.found.get(&index).copied();
            let read = match operation.action {
                Action::Get { .. } | Action::Cas { .. } | Action::Delete { .. } => answer.map(|answer| answer.revision),
                _ => None,
            };
            Some(Placed {
                id: operation.id,
                start: operation.start,
                end: answer.map(|_| operation.end),
                revision: changed.or(read)?,
                changes: changed.is_some(),
                may_be_stale: matches!(operation.action, Action::Get { serializable: true, .. }),
            })
        };
        self.operations.iter().enumerate().filter_map(place).collect()
    }
}

/// Returns true if the operation was acknowledged and created a revision. A revoke is matched to
/// its revision by its keys instead.
fn changes_revision(operation: &Operation) -> bool {
    let Some(answer) = operation.answer() else { return false };
    match &operation.action {
        Action::Put { .. } | Action::Many { .. } => true,
        Action::Cas { .. } => answer.succeeded,
        Action::Delete { .. } => answer.deleted > 0,
        Action::Get { .. }
        | Action::Doomed { .. }
        | Action::Grant { .. }
        | Action::Revoke { .. }
        | Action::Compact { .. } => false,
    }
}

fn is_revoke(operation: &Operation) -> bool {
    matches!(operation.action, Action::Revoke { .. })
}

fn expired(facts: &LeaseFacts, now: u64) -> bool {
    facts.ttl >= 0 && now.saturating_sub(facts.granted_after) >= facts.ttl.unsigned_abs() * SECOND
}

fn by_revision(events: &[Event]) -> BTreeMap<i64, Vec<Event>> {
    let mut revisions: BTreeMap<i64, Vec<Event>> = BTreeMap::new();
    for event in events {
        revisions.entry(event.kv.mod_revision).or_default().push(event.clone());
    }
    revisions
}

fn effect_of(events: &[Event]) -> BTreeMap<Key, Option<Value>> {
    events.iter().map(|event| (event.kv.key.clone(), if event.deleted { None } else { event.kv.value })).collect()
}

/// Maximum number of keys listed in a message.
const SHOWN_MAX: usize = 6;

fn show(events: &[Event]) -> String {
    show_effect(&effect_of(events))
}

fn show_effect(effect: &BTreeMap<Key, Option<Value>>) -> String {
    let show = |(key, value): (&Key, &Option<Value>)| match value {
        Some(value) => format!("{key}={}.{}", value.operation, value.part),
        None => format!("{key} deleted"),
    };
    let mut shown: Vec<String> = effect.iter().take(SHOWN_MAX).map(show).collect();
    if effect.len() > SHOWN_MAX {
        shown.push(format!("… {} in total", effect.len()));
    }
    format!("[{}]", shown.join(", "))
}

fn show_kv(kv: &Kv) -> String {
    let value = kv.value.map_or("unrecognized value".into(), |value| format!("{}.{}", value.operation, value.part));
    format!(
        "{} = {value} (create {}, mod {}, version {}, lease {})",
        kv.key, kv.create_revision, kv.mod_revision, kv.version, kv.lease
    )
}

fn show_action(action: &Action) -> String {
    match action {
        Action::Many { puts, deletes } => {
            format!("{} puts and {} deletes in one transaction", puts.len(), deletes.len())
        }
        Action::Put { key, .. } | Action::Cas { key, .. } => format!("a put of {key}"),
        other => Decoded::of(other).to_string(),
    }
}

#[cfg(test)]
mod tests;

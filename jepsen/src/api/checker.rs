//! Checks a history of the `api` workload for linearizability, step by step.
//!
//! The checker keeps every *candidate*: a model state that explains all responses so far, with the
//! indeterminate writes that it has not applied. Such a write may apply before any later request,
//! or never. A response that no candidate predicts is an anomaly. This is Lowe's just-in-time
//! linearization ("Testing for linearizability", 2017), pruned by the revisions in the responses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::auth_requests::ROOT;
use super::explain::Trail;
use super::members::Members;
use super::message::{Outcome, Record, Request, Response};
use super::model::Model;
use super::support::{BUILT_IN_KEYS, Support, is_new_store};

/// In a cluster, an indeterminate write counts as lost once its member has acknowledged a write
/// that was sent this much later. It exceeds the servers' timeouts and the duration of any fault.
pub const HORIZON: Duration = Duration::from_secs(30);
/// Maximum number of candidates explored for one step.
const CANDIDATES_MAX: usize = 5000;

/// The reason why the checker stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The model cannot explain the record with this ID. The text's first line is a summary.
    Anomaly(u64, String),
    /// The indeterminate writes allow too many states.
    Undecided(String),
}

/// The result of the search for one step.
enum Linearized {
    Candidates(Vec<Candidate>),
    /// The position of a record that no candidate explains, and the likeliest prediction for it.
    Mismatch(usize, Box<Outcome>),
}

#[derive(Clone, Default)]
struct Candidate {
    model: Model,
    /// IDs of the indeterminate writes that may still apply.
    unapplied: BTreeSet<u64>,
    /// Positions of the current step's records that are not linearized yet.
    remaining: Vec<usize>,
}

impl Candidate {
    /// Returns true if this candidate explains every future that `other` explains.
    fn subsumes(&self, other: &Self) -> bool {
        self.remaining == other.remaining && self.unapplied.is_superset(&other.unapplied) && self.model == other.model
    }
}

/// The incremental checker. It stops at the first failure.
pub struct Checker {
    horizon: Duration,
    /// Never empty.
    candidates: Vec<Candidate>,
    indeterminate: BTreeMap<u64, Record>,
    /// Steps that wait for a later response with a revision, which bounds the search.
    deferred: Vec<Vec<Record>>,
    /// Hashes by compact revision and revision.
    hashes: BTreeMap<(i64, i64), u32>,
    members: Members,
    /// Number of responses and errors that the model has explained.
    pub checked: u64,
    /// The first failure.
    pub failure: Option<Failure>,
    is_tolerant: bool,
    is_announcing: bool,
    trail: Trail,
    /// The server's lacks. Only a tolerant checker learns them.
    pub support: Support,
    /// The ID and description of each method's first anomaly that did not stop the checker.
    pub differences: BTreeMap<&'static str, (u64, String)>,
}

impl Checker {
    /// Creates a checker for a new cluster. See [`HORIZON`].
    pub fn new(horizon: Duration) -> Self {
        Self {
            horizon,
            candidates: vec![Candidate::default()],
            indeterminate: BTreeMap::new(),
            deferred: Vec::new(),
            hashes: BTreeMap::new(),
            members: Members::default(),
            checked: 0,
            failure: None,
            is_tolerant: false,
            is_announcing: false,
            trail: Trail::default(),
            support: Support::default(),
            differences: BTreeMap::new(),
        }
    }

    /// Makes the checker skip what the server lacks, and continue after a wrong read or rejection.
    /// The caller must report the lacks and [`Checker::differences`].
    #[must_use]
    pub fn tolerant(self) -> Self {
        Self { is_tolerant: true, ..self }
    }

    /// Makes the checker print each anomaly when it finds it.
    #[must_use]
    pub fn announcing(self) -> Self {
        Self { is_announcing: true, ..self }
    }

    /// Returns true if the server lacks some of a service or method, such as `Auth/` or `KV/Txn`.
    pub fn lacks(&self, prefix: &str) -> bool {
        self.support.lacks(prefix)
    }

    /// Returns the state that assumes the fewest indeterminate writes.
    pub(super) fn model(&self) -> &Model {
        &self.candidates[0].model
    }

    /// Returns the indeterminate writes that may still apply.
    pub(super) fn indeterminate(&self) -> impl Iterator<Item = &Request> {
        self.indeterminate.values().map(|record| &record.request)
    }

    /// Returns true if a current candidate predicts the outcome.
    pub(super) fn predicts(&self, record: &Record) -> bool {
        !self.is_judged(record)
            || self
                .candidates
                .iter()
                .any(|candidate| self.predict(&mut candidate.model.clone(), record) == record.outcome)
    }

    /// Checks concurrent records that began after all earlier ones had completed.
    pub fn push(&mut self, step: &[Record]) {
        if self.is_tolerant {
            for record in step {
                self.support.learn(record);
                self.adopt_built_in_keys(record);
            }
        }
        self.deferred.push(step.to_vec());
        // Only a lone record shows the revision at the end of its step.
        let bound = if let [record] = step { record.revision() } else { None };
        let is_certain =
            self.indeterminate.is_empty() && self.deferred.len() == 1 && step.iter().all(Record::is_served);
        if bound.is_none() && !is_certain {
            return;
        }
        for step in std::mem::take(&mut self.deferred) {
            if self.failure.is_none() {
                self.failure = self.check(&step, bound.unwrap_or(i64::MAX)).err();
                if let Some(Failure::Anomaly(_, text)) = &self.failure {
                    self.announce(text);
                }
            }
        }
    }

    /// Starts the model from the first response, if that lists the keys of a new server.
    fn adopt_built_in_keys(&mut self, record: &Record) {
        if let (0, Outcome::Ok(response @ Response::Range(range))) = (self.checked, &record.outcome)
            && !range.kvs.is_empty()
            && range.kvs.iter().all(|kv| BUILT_IN_KEYS.iter().any(|key| kv.key == key))
            && is_new_store(range.kvs.len(), response.revision())
        {
            self.candidates[0].model.store.adopt(&range.kvs, response.revision());
        }
    }

    /// Prints the first anomaly in full. Later ones often follow from it, so they get one line.
    fn announce(&self, text: &str) {
        if self.is_announcing {
            let shown = if self.differences.is_empty() { text } else { text.lines().next().unwrap_or(text) };
            println!("ANOMALY: {shown}");
        }
    }

    fn is_judged(&self, record: &Record) -> bool {
        record.is_served() && !(self.is_tolerant && record.is_unsupported())
    }

    /// Returns true if the model stays usable without this record. A wrong response to the read
    /// that opens every session means that the revisions have diverged.
    fn is_skippable(&self, record: &Record) -> bool {
        let has_effect = record.request.may_write() && matches!(record.outcome, Outcome::Ok(_));
        self.is_tolerant && !has_effect && record.request != self.support.barrier()
    }

    fn predict(&self, model: &mut Model, record: &Record) -> Outcome {
        let mut predicted = predict(model, record);
        self.support.reduce(&mut predicted);
        predicted
    }

    fn check(&mut self, step: &[Record], revision_max: i64) -> Result<(), Failure> {
        for record in step {
            if matches!(record.outcome, Outcome::Indeterminate(_)) && record.request.may_write() {
                self.indeterminate.insert(record.id, record.clone());
                self.candidates.iter_mut().for_each(|candidate| candidate.unapplied.extend([record.id]));
            }
        }
        let mut served: Vec<&Record> = step.iter().filter(|record| self.is_judged(record)).collect();
        self.candidates = loop {
            let (record, expected) = match self.linearize(&served, revision_max)? {
                Linearized::Candidates(candidates) => break candidates,
                Linearized::Mismatch(at, expected) => (served.remove(at), expected),
            };
            let explain = || self.trail.mismatch(record, &expected, step, self.model());
            if !self.is_skippable(record) {
                return Err(Failure::Anomaly(record.id, explain()));
            }
            if !self.differences.contains_key(record.request.method()) {
                let text = explain();
                self.announce(&text);
                self.differences.insert(record.request.method(), (record.id, text));
            }
        };
        for record in served {
            self.compare_with_earlier(record)
                .map_err(|text| Failure::Anomaly(record.id, self.trail.contradiction(record, &text)))?;
            self.forget_lost_writes(record);
            self.checked += 1;
        }
        self.trail.extend(step, &self.candidates[0].model);
        Ok(())
    }

    /// Searches breadth-first for all orders of `step` and of indeterminate writes.
    fn linearize(&self, step: &[&Record], revision_max: i64) -> Result<Linearized, Failure> {
        let mut found = Vec::new();
        for candidate in &self.candidates {
            insert(&mut found, Candidate { remaining: (0..step.len()).collect(), ..candidate.clone() });
        }
        let mut visited = 0;
        while let Some(candidate) = found.get(visited).cloned() {
            visited += 1;
            if found.len() > CANDIDATES_MAX {
                let writes = self.indeterminate.len();
                return Err(Failure::Undecided(format!(
                    "{writes} indeterminate writes allow over {CANDIDATES_MAX} states"
                )));
            }
            let bounds = candidate.remaining.iter().map(|&at| step[at].revision().unwrap_or(revision_max));
            let Some(bound) = bounds.min() else { continue };
            let lowest = candidate.remaining.iter().filter_map(|&at| step[at].revision()).min();
            for &at in candidate.remaining.iter().filter(|&&at| step[at].revision() <= lowest) {
                let mut next = candidate.clone();
                next.remaining.retain(|other| *other != at);
                if self.predict(&mut next.model, step[at]) == step[at].outcome {
                    insert(&mut found, next);
                }
            }
            for id in &candidate.unapplied {
                let mut next = candidate.clone();
                next.unapplied.remove(id);
                // The member may have authorized the write in an earlier state, so it runs as root.
                let is_applied = next.model.apply(ROOT, &self.indeterminate[id].request, None).is_ok();
                if is_applied && next.model.store.revision() <= bound {
                    insert(&mut found, next);
                }
            }
        }
        found.sort_by_key(|candidate| (candidate.remaining.len(), std::cmp::Reverse(candidate.unapplied.len())));
        if let Some(at) = found[0].remaining.iter().copied().min_by_key(|&at| step[at].revision()) {
            return Ok(Linearized::Mismatch(at, Box::new(self.predict(&mut found[0].model, step[at]))));
        }
        found.retain(|candidate| candidate.remaining.is_empty());
        Ok(Linearized::Candidates(found))
    }

    fn compare_with_earlier(&mut self, record: &Record) -> Result<(), String> {
        match &record.outcome {
            Outcome::Ok(Response::MemberList(list)) => self.members.observe(&list.members),
            Outcome::Ok(Response::HashKv(new)) if record.request == Request::HashKv(Default::default()) => {
                let old = *self.hashes.entry((new.compact_revision, new.hash_revision)).or_insert(new.hash);
                if old == new.hash {
                    Ok(())
                } else {
                    Err(format!(
                        "hash: got {}, expected {old} as in an earlier response for revision {}",
                        new.hash, new.hash_revision
                    ))
                }
            }
            _ => Ok(()),
        }
    }

    fn forget_lost_writes(&mut self, record: &Record) {
        let is_fence = record.request.may_write() && matches!(record.outcome, Outcome::Ok(_));
        self.indeterminate.retain(|id, old| {
            let is_lost =
                is_fence && old.node == record.node && old.end + (self.horizon.as_nanos() as u64) < record.start;
            !is_lost && self.candidates.iter().any(|candidate| candidate.unapplied.contains(id))
        });
        for candidate in &mut self.candidates {
            candidate.unapplied.retain(|id| self.indeterminate.contains_key(id));
        }
    }
}

fn insert(found: &mut Vec<Candidate>, candidate: Candidate) {
    if !found.iter().any(|known| known.subsumes(&candidate)) {
        found.push(candidate);
    }
}

fn predict(model: &mut Model, record: &Record) -> Outcome {
    if matches!(&record.outcome, Outcome::Rejected(error) if model.is_alarm_error(&record.request, error)) {
        return record.outcome.clone();
    }
    let seen = if let Outcome::Ok(response) = &record.outcome { Some(response) } else { None };
    model.apply(&record.user, &record.request, seen).map_or_else(|error| Outcome::Rejected(error.into()), Outcome::Ok)
}

//! Checks a history of the `api` workload for linearizability, step by step.
//!
//! The checker keeps every *candidate*: a model state that explains all responses so far, with the
//! indeterminate writes that it has not applied. Such a write may apply before any later request,
//! or never. A response that no candidate predicts is an anomaly. This is Lowe's just-in-time
//! linearization ("Testing for linearizability", 2017), pruned by the revisions in the responses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::auth_requests::ROOT;
use super::members::Members;
use super::message::{Outcome, Record, Request, Response};
use super::model::Model;

/// In a cluster, an indeterminate write counts as lost once its member has acknowledged a write
/// that was sent this much later. It exceeds the servers' timeouts and the duration of any fault.
pub const HORIZON: Duration = Duration::from_secs(30);
/// Maximum number of candidates explored for one step.
const CANDIDATES_MAX: usize = 5000;
/// Characters shown on each side of the first difference between two responses.
const CONTEXT_CHARS: usize = 150;
/// Maximum number of characters shown of a request.
const REQUEST_CHARS_MAX: usize = 2000;

/// The reason why the checker stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The model cannot explain the record with this ID.
    Anomaly(u64, String),
    /// The indeterminate writes allow too many states.
    Undecided(String),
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
            differences: BTreeMap::new(),
        }
    }

    /// Makes the checker continue after a wrong read or rejection, so that a missing RPC or field
    /// does not hide later anomalies. The caller must report [`Checker::differences`].
    #[must_use]
    pub fn tolerant(self) -> Self {
        Self { is_tolerant: true, ..self }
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
        self.candidates.iter().any(|candidate| predict(&mut candidate.model.clone(), record) == record.outcome)
    }

    /// Checks concurrent records that began after all earlier ones had completed.
    pub fn push(&mut self, step: &[Record]) {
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
            }
        }
    }

    fn check(&mut self, step: &[Record], revision_max: i64) -> Result<(), Failure> {
        for record in step {
            if matches!(record.outcome, Outcome::Indeterminate(_)) && record.request.may_write() {
                self.indeterminate.insert(record.id, record.clone());
                self.candidates.iter_mut().for_each(|candidate| candidate.unapplied.extend([record.id]));
            }
        }
        let mut served: Vec<&Record> = step.iter().filter(|record| record.is_served()).collect();
        self.candidates = loop {
            match self.linearize(&served, revision_max) {
                Err(Failure::Anomaly(id, text)) if self.is_tolerant => {
                    let Some(at) = served.iter().position(|record| record.id == id && is_skippable(record)) else {
                        return Err(Failure::Anomaly(id, text));
                    };
                    self.differences.entry(served.remove(at).request.method()).or_insert((id, text));
                }
                result => break result?,
            }
        };
        for record in served {
            self.compare_with_earlier(record).map_err(|text| anomaly(record, &text))?;
            self.forget_lost_writes(record);
            self.checked += 1;
        }
        Ok(())
    }

    /// Searches breadth-first for all orders of `step` and of indeterminate writes.
    fn linearize(&self, step: &[&Record], revision_max: i64) -> Result<Vec<Candidate>, Failure> {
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
                if predict(&mut next.model, step[at]) == step[at].outcome {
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
        if let Some(record) = found[0].remaining.iter().map(|&at| step[at]).min_by_key(|record| record.revision()) {
            return Err(anomaly(record, &difference(&record.outcome, &predict(&mut found[0].model, record))));
        }
        found.retain(|candidate| candidate.remaining.is_empty());
        Ok(found)
    }

    fn compare_with_earlier(&mut self, record: &Record) -> Result<(), String> {
        match &record.outcome {
            Outcome::Ok(Response::MemberList(list)) => self.members.observe(&list.members),
            Outcome::Ok(Response::HashKv(new)) if record.request == Request::HashKv(Default::default()) => {
                let old = *self.hashes.entry((new.compact_revision, new.hash_revision)).or_insert(new.hash);
                if old == new.hash { Ok(()) } else { Err(format!("got {new:?}, but the hash was {old} before")) }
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

/// Returns true if the model stays usable without this record. A wrong `AuthStatus`, which opens
/// every session, means that the revisions have diverged.
fn is_skippable(record: &Record) -> bool {
    let has_effect = record.request.may_write() && matches!(record.outcome, Outcome::Ok(_));
    !has_effect && !matches!(record.request, Request::AuthStatus(_))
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

fn anomaly(record: &Record, text: &str) -> Failure {
    let Record { id, node, user, request, .. } = record;
    let (method, request) = (request.method(), format!("{request:?}"));
    Failure::Anomaly(*id, format!("{method} on node {node}: {text}; user {user:?} sent {request:.REQUEST_CHARS_MAX$}"))
}

/// Shows both outcomes around their first difference.
fn difference(seen: &Outcome, expected: &Outcome) -> String {
    let [seen, expected] = [seen, expected].map(|outcome| {
        format!("{outcome:?}").replace("cluster_id: 0, member_id: 0, ", "").replace(", raft_term: 0", "")
    });
    let common = seen.chars().zip(expected.chars()).take_while(|(a, b)| a == b).count();
    let excerpt = |text: &str| {
        text.chars().take(common + CONTEXT_CHARS).skip(common.saturating_sub(CONTEXT_CHARS)).collect::<String>()
    };
    format!("got `{}`, expected `{}`", excerpt(&seen), excerpt(&expected))
}

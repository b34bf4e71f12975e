//! The `api` checker: replays the `api` workload's history against the model of etcd's API.

use super::finding::Finding;
use crate::api::{Checker, Failure, HORIZON, Record};

/// Checks the stored steps of a cluster run.
pub fn check(steps: &[Vec<Record>]) -> Finding {
    let mut checker = Checker::new(HORIZON);
    steps.iter().for_each(|step| checker.push(step));
    finding(&checker)
}

/// Returns the result of a checker that has seen a whole history.
pub fn finding(checker: &Checker) -> Finding {
    let mut finding = Finding { checked: checker.checked, ..Finding::new("api") };
    match &checker.failure {
        Some(Failure::Anomaly(id, text)) => finding.wrong("model-mismatch", text, [*id]),
        Some(Failure::Undecided(why)) => finding.undecided(why),
        None => {}
    }
    finding
}

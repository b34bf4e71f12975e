//! The `api` checker: replays the `api` workload's history against the model of etcd's API.

use super::finding::{Anomaly, Finding};
use crate::api::{Checker, Failure, HORIZON, Record};

/// Checks the stored steps of a cluster run.
pub fn check(steps: &[Vec<Record>]) -> Finding {
    let mut checker = Checker::new(HORIZON).tolerant();
    steps.iter().for_each(|step| checker.push(step));
    finding(&checker)
}

/// Returns the result of a checker that has seen a whole history.
pub fn finding(checker: &Checker) -> Finding {
    let mut finding = Finding { checked: checker.checked, ..Finding::new("api") };
    let mut differences: Vec<_> = checker.differences.values().collect();
    differences.sort();
    for (id, text) in differences {
        finding.add(anomaly("wrong-response", *id, text));
    }
    match &checker.failure {
        Some(Failure::Anomaly(id, text)) => finding.add(anomaly("model-mismatch", *id, text)),
        Some(Failure::Undecided(why)) => finding.undecided(why),
        None => {}
    }
    finding
}

fn anomaly(name: &str, id: u64, text: &str) -> Anomaly {
    let (summary, details) = text.split_at(text.find('\n').unwrap_or(text.len()));
    Anomaly {
        name: name.into(),
        text: summary.into(),
        details: details.into(),
        operations: vec![id],
        ..Anomaly::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Outcome, Request, Response};
    use crate::proto::etcdserverpb as pb;

    #[test]
    fn wrong_rejection_is_reported_once_and_hides_no_wrong_write() {
        let step = |id, request, outcome| {
            vec![Record { id, node: 0, start: id, end: id, user: String::new(), request, outcome }]
        };
        let wrong =
            |id| step(id, Request::LeaseLeases(Default::default()), Outcome::Rejected("NotFound: no leases".into()));
        let put = Request::Put(pb::PutRequest { key: "a".into(), ..Default::default() });
        let finding = check(&[wrong(1), wrong(2), step(3, put, Outcome::Ok(Response::Put(Default::default())))]);
        let found: Vec<_> = finding.anomalies.iter().map(|one| (one.name.as_str(), one.operations[0])).collect();
        assert_eq!(found, [("wrong-response", 1), ("model-mismatch", 3)]);
    }
}

//! Selects the checkers for a workload, runs them and combines their verdicts.

use super::finding::{Finding, Judgement};
use super::{
    api, append, calm, context, counterexample, lease, liveness, lock, members, migration, once, pairs, permissions,
    recovery, reflector, revisions, search, served, set, support, totals, watch, wr,
};
use crate::decoded::Value;
use crate::history::files::History;
use crate::history::op::{Op, Request};
use crate::history::store::Store;
use crate::history::stream::Log;
use crate::nemesis::FAILURE_PREFIX;
use crate::workload::Kind;

/// Runs all checkers that apply to the history's workload.
pub fn judge(history: &History) -> Vec<Finding> {
    if history.plan.workload == migration::WORKLOAD {
        return migration::judge(history);
    }
    if history.plan.workload == recovery::WORKLOAD {
        return recovery::judge(history);
    }
    let (log, disagreements) = history.log();
    let ops = &history.ops[..];
    let mut findings = Vec::new();
    let mut order = Finding::new("order");
    order.checked = history.entries.len() as u64;
    disagreements.into_iter().for_each(|text| order.add_anomaly("members-disagree", text, []));
    let kind = Kind::of(&history.plan.workload);
    // The `api` workload collects no revision log, because its model predicts every change.
    if kind != Some(Kind::Api) {
        findings.extend([order, revisions::check(ops, &log)]);
    }
    findings.push(members::check(ops, &history.faults));
    findings.push(calm::check(ops, &history.faults, &history.plan));
    if history.plan.healed > 0 {
        findings.push(liveness::check(ops, &history.faults, &history.plan));
        findings.push(served::check(ops, &history.faults, &history.plan));
    } else if history.faults.iter().any(|fault| fault.name.starts_with(FAILURE_PREFIX)) {
        // No faults were injected, but the server may still have crashed.
        findings.push(liveness::check_server_failures(&history.faults));
    }
    // A common checker may have no input, for example in a run without hostile clients. A
    // workload's own checkers must have some.
    let common = findings.len();
    if !history.streams.is_empty() || matches!(kind, Some(Kind::Watch | Kind::Kubernetes)) {
        let mut finding = watch::check(&history.streams, ops, &log);
        watch::check_lagging(&mut finding, &history.streams, &history.plan);
        findings.push(finding);
    }
    match kind {
        Some(Kind::Register | Kind::Reads) => findings.push(search::check(ops)),
        Some(Kind::Append) => findings.push(append::check(&append::lift(ops))),
        Some(Kind::Wr | Kind::Wide) => findings.push(wr::check(ops, crate::workload::wr::PREFIX)),
        Some(Kind::Set) => findings.push(set::check(ops)),
        Some(Kind::Bank) => findings.push(totals::bank(ops, &log)),
        Some(Kind::Counter) => findings.push(totals::counter(ops)),
        Some(Kind::Lease) => findings.push(lease::check(ops, &log, &history.faults)),
        Some(Kind::Lock | Kind::Election) => {
            findings.push(lock::check(ops, &log, &history.faults));
            findings.push(set::check_fenced(ops));
            findings.push(lease::check(ops, &log, &history.faults));
        }
        Some(Kind::Kubernetes) => findings.push(reflector::check(&history.streams, &log)),
        Some(Kind::Permissions) => findings.push(permissions::check(ops)),
        Some(Kind::Api) => findings.push(api::check(&history.api)),
        Some(Kind::Watch) | None => {}
    }
    for finding in findings[common..].iter_mut().filter(|finding| finding.checked == 0) {
        finding.undecided("the history contains nothing for this checker");
    }
    findings.extend(support::check(history));
    if let Some(pairs) = &history.plan.pairs {
        findings.push(once::check(ops));
        // A run that stopped at a failure lacks the later pairs for that reason alone.
        if worst(&findings) != Judgement::Invalid {
            findings.push(pairs::check(pairs));
        }
    }
    accept_unknown_search(&mut findings);
    findings
}

/// Adds the details of the anomalies, and minimizes the history for each checker's first one. This
/// can take seconds per checker.
pub fn explain(findings: &mut [Finding], history: &History) {
    findings.iter_mut().for_each(|finding| add_details(finding, history));
    // A migration is checked in parts, so the whole history would reproduce other anomalies.
    if history.plan.workload == migration::WORKLOAD {
        return;
    }
    let (log, _) = history.log();
    findings.iter_mut().filter(|one| one.judgement == Judgement::Invalid).for_each(|one| shrink(one, history, &log));
}

/// Describes what led to the first anomaly of each type.
fn add_details(finding: &mut Finding, history: &History) {
    let types = finding.type_count();
    for anomaly in &mut finding.anomalies[..types] {
        // The `api` checker has listed the writes itself.
        if anomaly.details.is_empty() {
            anomaly.details = context::operations(&anomaly.text, &anomaly.operations, &history.ops);
        }
        for stream in history.streams.iter().filter(|stream| anomaly.streams.contains(&stream.id)) {
            anomaly.details += &format!("\n  the watch, on member {}: {}", stream.node, Value::of(&stream.watch));
        }
        let named = history.ops.iter().filter(|op| anomaly.operations.contains(&op.id));
        if let Some(time) = named.map(|op| op.end).max() {
            anomaly.details += &context::faults(&history.faults, time);
        }
    }
}

/// Minimizes one finding. `search` does this itself, and the other omitted checkers either need no
/// counterexample or name no operations.
fn shrink(finding: &mut Finding, history: &History, log: &Log) {
    let (ops, faults) = (&history.ops[..], &history.faults[..]);
    match finding.checker {
        "revisions" => counterexample::find(ops, finding, |part| revisions::check(part, log)),
        "members" => counterexample::find(ops, finding, |part| members::check(part, faults)),
        "append" => counterexample::find(ops, finding, |part| append::check(&append::lift(part))),
        "wr" => counterexample::find(ops, finding, |part| wr::check(part, crate::workload::wr::PREFIX)),
        "set-full" => counterexample::find(ops, finding, set::check),
        "fenced-set" => counterexample::find(ops, finding, set::check_fenced),
        "bank" => counterexample::find(ops, finding, |part| totals::bank(part, log)),
        "counter" => counterexample::find(ops, finding, totals::counter),
        "lease" => counterexample::find(ops, finding, |part| lease::check(part, log, faults)),
        "lock" => counterexample::find(ops, finding, |part| lock::check(part, log, faults)),
        "watch" => {
            // Compactions are the only operations that the watch checker uses.
            let compactions: Vec<Op> =
                ops.iter().filter(|op| matches!(op.request, Request::Compact(_))).cloned().collect();
            let store = Store::of(log);
            counterexample::find_watched(&history.streams, finding, |part| {
                watch::check_on(&store, part, &compactions, log)
            });
        }
        "reflector" => {
            let store = Store::of(log);
            counterexample::find_watched(&history.streams, finding, |part| reflector::check_on(&store, part));
        }
        _ => {}
    }
}

/// Treats an unknown `search` result as valid if the exact `revisions` checker passed. `search` is
/// only a cross-check, and many indeterminate operations can exhaust its step limit. The report
/// still mentions the limit.
fn accept_unknown_search(findings: &mut [Finding]) {
    let exact = findings.iter().any(|one| one.checker == "revisions" && one.judgement == Judgement::Valid);
    for finding in findings.iter_mut().filter(|one| one.checker == "search" && exact) {
        if finding.judgement == Judgement::Unknown {
            finding.judgement = Judgement::Valid;
        }
    }
}

/// Returns the most severe verdict.
pub fn worst(findings: &[Finding]) -> Judgement {
    findings.iter().map(|finding| finding.judgement).max().unwrap_or(Judgement::Unknown)
}

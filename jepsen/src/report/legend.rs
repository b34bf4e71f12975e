//! Legend of the HTML report: the colour of each fault and the property that each checker verifies.

use crate::check::migration::{CUTOVER, FAILOVER, FENCED};
use crate::check::recovery::RESTORE;
use crate::nemesis::schedule::{FaultCategory, Kind};

/// Explains the fault bands in the charts.
pub const FAULTS: &str = "<p>Coloured bands show when each fault was active: <span style=\"background:#ffd8b5\">process and disk \
     faults</span>, <span style=\"background:#c8e1ff\">network faults</span>, <span \
     style=\"background:#d8dee4\">admin and hostile requests</span>, <span style=\"background:#ffb3b8\">unexpected \
     failures</span>. No latency is plotted for seconds without a successful operation.</p>";

/// Returns the band colour for a fault name.
pub fn color(fault: &str) -> &'static str {
    match Kind::of(fault).map(Kind::lane) {
        Some(FaultCategory::Processes) => "#ffd8b5",
        Some(FaultCategory::Network) => "#c8e1ff",
        Some(FaultCategory::Operators) => "#d8dee4",
        None if fault.starts_with("kill-") => "#ffd8b5",
        None if [CUTOVER, FAILOVER, FENCED, RESTORE].contains(&fault) => "#d8dee4",
        None => "#ffb3b8",
    }
}

/// Describes the property that a checker verifies.
pub fn meaning(checker: &str) -> &'static str {
    match checker {
        "order" => "All members report the same changes in the same order, with no revision missing.",
        "api" => "Every response, error and read-back matches a sequential model of keys, leases, users and alarms.",
        "revisions" => {
            "Every response matches the state at its revision. Acknowledged writes apply exactly once, failed \
             writes never apply, and revision order respects real-time order."
        }
        "members" => {
            "Each term has at most one leader, terms and revisions are monotonic, and equal revisions have equal \
             hashes."
        }
        "migration" => "The clients changed sides under load, and no resumed watch skipped a write.",
        "recovery" => "No client saw an empty or second history, and no revision had two contents.",
        "once" => "A put that is in flight during a leader change takes effect at most once, and once if acknowledged.",
        "pairs" => "Every kind of change was read back after every way of rebuilding a member's state.",
        "calm" => "Elections happen only near a fault that can depose the leader, or while the host is overloaded.",
        "served" => {
            "Under hostile clients, the latency of other clients stays within a fixed multiple of the baseline."
        }
        "liveness" => {
            "Every fault took effect and left no lasting outage. No member exited unexpectedly or panicked. After \
             healing, all members served reads and writes and converged in time."
        }
        "search" => "Each register is linearizable. This search ignores revisions, so it is an independent check.",
        "append" => "List-append transactions have a serial order that explains every read.",
        "wr" => "Read-write register transactions have a serial order that explains every read.",
        "watch" => {
            "Watches deliver exactly the matching events, once, in order and in complete revisions, and do not stall."
        }
        "reflector" => "A list-and-watch cache matches the store at every progress notification.",
        "lease" => "No lease expires early or long after its TTL, and its keys are deleted in one revision.",
        "lock" => "A lock has at most one holder at a time.",
        "fenced-set" => {
            "Every element added under the lock is present, and none comes from a holder that had lost the lock."
        }
        "set-full" => "Every added element appears exactly once in all later reads, and no unexpected element appears.",
        "bank" => "The total balance is the same at every revision.",
        "counter" => "Each increment applies exactly once.",
        "permissions" => {
            "Once a permission change is acknowledged, every member allows exactly the permitted requests."
        }
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::judge::judge;
    use crate::simulate::{Options, simulate};
    use crate::workload;

    #[test]
    fn every_checker_has_a_model_and_a_description() {
        for kind in workload::Kind::ALL {
            let scripted = if kind == workload::Kind::Api { workload::Kind::Register } else { kind };
            let (mut history, _) = simulate(Options::new(scripted, 1, 100));
            history.plan.workload = kind.name().into();
            history.plan.healed = 1;
            for finding in judge(&history) {
                assert!(finding.model().is_some(), "{}", finding.checker);
                assert!(!meaning(finding.checker).is_empty(), "{} of {}", finding.checker, kind.name());
            }
        }
    }
}

//! A short run of the operator nemesis. `jepsen operator` runs the full version.

use kelson_base::tunable::test_size;
use test_support::operator::report::Report;
use test_support::operator::{self, Action, Options};

use crate::helpers::KELSON;

/// Runs one sequence per action. Consecutive seeds start their sequences with consecutive actions.
fn run_each(members: usize, actions: &[Action], length: usize) {
    let actions: Vec<Action> = actions.iter().copied().filter(|action| action.is_possible(members, false)).collect();
    let defaults = Options::new(KELSON.into(), 0..actions.len() as u64);
    let totals =
        operator::run(&Options { members: Some(members), actions: actions.clone(), length, ..defaults }, |_| {});
    println!("{totals}");
    assert!(totals.failed.is_empty(), "{}", totals.failed.iter().map(Report::to_string).collect::<String>());
    assert!(actions.iter().all(|action| totals.outcomes.contains_key(action.name())));
}

/// Runs one incident, with and without `--self-heal`.
fn run_incident(action: Action, seed: u64) {
    let defaults = Options::new(KELSON.into(), seed..seed + 1);
    let totals = operator::run(&Options { actions: vec![action], length: 1, ..defaults }, |report| print!("{report}"));
    assert!(totals.failed.is_empty() && totals.outcomes.contains_key(action.name()), "{totals}");
}

#[test]
fn single_member_keeps_writes_or_refuses_start_after_operator_action() {
    run_each(1, Action::ALL, test_size(1, 2));
}

#[test]
fn cluster_keeps_writes_or_member_exits_after_operator_action() {
    run_each(
        3,
        &[Action::SwapMember, Action::Delete, Action::RestoreOne, Action::RestoreMixed, Action::SwapCluster],
        1,
    );
}

/// The incidents run one at a time, because each has at least six processes.
#[test]
fn cluster_recovers_from_incident_with_and_without_self_heal() {
    // Where an incident has exposed a fault, its seed chooses that variant.
    let incidents = [
        (Action::LateMount, 10),
        (Action::NoVolumes, 7),
        (Action::ReusedAddress, 4),
        (Action::LateMount, 0),
        (Action::ReturningVolume, 11),
        (Action::StaleVolume, 2),
        (Action::SwappedVolumes, 3),
        (Action::PartialRestore, 8),
        (Action::PartialRestore, 23),
        (Action::LeftoverFlag, 2),
        (Action::OneSidedLink, 8),
        (Action::CutOffLeader, 9),
    ];
    for action in Action::ALL.iter().filter(|action| action.is_incident()) {
        assert!(incidents.iter().any(|(listed, _)| listed == action), "{action:?} has no seed");
    }
    for (action, seed) in incidents.into_iter().take(test_size(2, incidents.len())) {
        if action.is_possible(3, false) {
            run_incident(action, seed);
        }
    }
}

//! A short run of the operator nemesis. `jepsen operator` runs the full version.

use kelson::internal::base::tunable::test_size;

use crate::operator::report::Report;
use crate::operator::{self, Action, Options};
use crate::stores::KELSON;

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

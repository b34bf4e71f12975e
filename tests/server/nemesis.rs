//! The short run of the operator nemesis. `jepsen operator` is the long one.

use crate::operator::report::Report;
use crate::operator::{self, Action, Options};
use crate::stores::KELSON;

/// Runs one sequence for each action. The first action of a sequence goes round with the seed.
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
fn after_an_operator_action_a_single_member_serves_every_write_or_refuses_and_changes_nothing() {
    run_each(1, Action::ALL, 2);
}

#[test]
fn after_an_operator_action_three_members_serve_every_write_or_one_of_them_exits() {
    run_each(
        3,
        &[Action::SwapMember, Action::Delete, Action::RestoreOne, Action::RestoreMixed, Action::SwapCluster],
        1,
    );
}

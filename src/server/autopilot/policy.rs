//! The leader's decision in each round: replace a dead voter, transfer leadership, or do nothing.

use std::cmp::Reverse;

use super::view::{Member, Role, View, is_much_slower};

/// Rounds for which the leader's disk must be much slower than its successor's.
const SLOW_ROUNDS: u32 = 10;

/// The reason for a leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    Priority,
    SlowDisk,
    LowSpace,
}

/// A step for the driver to take.
#[derive(Clone, Copy, Debug)]
pub(super) enum Action<'a> {
    ReplaceDead { dead: &'a Member, spare: &'a Member },
    Transfer { to: &'a Member, cause: Cause },
}

/// Returns the next step. Repairs come first. `may_transfer` is the driver's rate limit.
pub(super) fn decide(view: &View, may_transfer: bool) -> Option<Action<'_>> {
    if view.leader != Some(view.local_id) || view.failure_tolerance().is_none() {
        return None;
    }
    replace_dead(view).or_else(|| place_leader(view).filter(|_| may_transfer))
}

/// Returns true if a spare may take the place of `member` once that is dead.
///
/// A joining member qualifies if it replaces a voter, or if one or two more voters would tolerate
/// another failure. Otherwise the spare is worth more in reserve.
pub(super) fn is_replaceable(view: &View, member: &Member) -> bool {
    let adds_tolerance =
        view.with_role(Role::Voter).count().is_multiple_of(2) || view.with_role(Role::Joining).count() > 1;
    member.role == Role::Voter || member.role == Role::Joining && (member.profile.is_replacement || adds_tolerance)
}

/// Returns the best spare that can vote now. A learner without a name may still restart without
/// data under its ID (`raft::membership`), and one that is out of space would stop all writes.
pub(super) fn ready_spare(view: &View) -> Option<&Member> {
    view.with_role(Role::Spare)
        .filter(|spare| spare.health.is_ready && !spare.name.is_empty() && !spare.health.report.is_out_of_space)
        .max_by_key(|spare| (!spare.health.report.is_low_on_space, spare.priority()))
}

fn replace_dead(view: &View) -> Option<Action<'_>> {
    let grace_period = view.grace_period()?;
    let dead = view.members.iter().filter(|member| member.health.down_for >= grace_period);
    let dead = dead.filter(|member| is_replaceable(view, member)).max_by_key(|member| member.health.down_for)?;
    Some(Action::ReplaceDead { dead, spare: ready_spare(view)? })
}

fn place_leader(view: &View) -> Option<Action<'_>> {
    if !view.reports().any(|report| report.self_heal || report.leader_priority.is_some()) {
        return None;
    }
    let leader = view.member(view.local_id)?;
    let (to, cause) = view
        .with_role(Role::Voter)
        .filter(|voter| voter.id != leader.id && voter.health.is_ready && !voter.health.report.is_low_on_space)
        .filter(|voter| is_well_connected(view, voter))
        .filter_map(|voter| Some((voter, transfer_cause(view, leader, voter)?)))
        .max_by_key(|(voter, _)| (voter.priority(), Reverse(voter.health.report.fsync_micros.unwrap_or(u64::MAX))))?;
    Some(Action::Transfer { to, cause })
}

/// Returns true if `target` has links in both directions to every voter that the leader reaches. It
/// can then win the election, and no voter loses its leader.
fn is_well_connected(view: &View, target: &Member) -> bool {
    let mut voters = view.with_role(Role::Voter).filter(|voter| voter.health.is_reachable);
    voters.all(|voter| target.reaches(voter) && voter.reaches(target))
}

/// Returns the reason why the healthy voter `to` should lead instead of `leader`, if there is one.
fn transfer_cause(view: &View, leader: &Member, to: &Member) -> Option<Cause> {
    let (ours, theirs) = (&leader.health.report, &to.health.report);
    match (leader.priority(), to.priority()) {
        (0, 1..) => Some(Cause::Priority),
        (1.., 0) => None,
        _ if theirs.is_cooling_down => None,
        _ if ours.is_low_on_space => Some(Cause::LowSpace),
        (current, other) if other > current && !is_much_slower(theirs, ours) => Some(Cause::Priority),
        // The load may slow down the disk of any leader, so one cooldown holds for all members.
        _ if view.members.iter().any(|member| member.health.is_reachable && member.health.report.is_cooling_down) => {
            None
        }
        _ => (to.health.faster_for >= view.round * SLOW_ROUNDS).then_some(Cause::SlowDisk),
    }
}

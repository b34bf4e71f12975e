//! Describes a view for operators: the status page, `top`, `explain`, the log and the gauges.

use std::time::Duration;

use kelson_base::config::go_parse::go_duration;

use super::policy;
use super::view::{Member, Role, View};
use crate::raft::transport::release;

/// Precedes the only part of a sentence that changes with time.
const COUNTDOWN: &str = " replaces it in ";

/// Returns true if two sentences of [`Status::waiting_for`] differ at most in the time left.
pub(super) fn is_same_condition(one: &str, other: &str) -> bool {
    one.split(COUNTDOWN).next() == other.split(COUNTDOWN).next()
}

/// The cluster's condition, as one member sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// True if some member has an autopilot flag.
    pub is_enabled: bool,
    /// True if a majority of the voters is reachable and has working disks.
    pub has_quorum: bool,
    /// The number of further voters that can fail without a loss of quorum.
    pub failure_tolerance: usize,
    /// All members, by ascending ID.
    pub members: Vec<MemberStatus>,
    /// One sentence for each condition that a repair waits for.
    pub waiting_for: Vec<String>,
    /// One sentence for each member whose release holds back features.
    pub awaiting_upgrade: Vec<String>,
}

/// One member in a [`Status`]. The flags of an unreachable member are the last known ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's ID.
    pub id: u64,
    /// The member's name. Empty until it first serves.
    pub name: String,
    /// The member's role.
    pub role: Role,
    /// True if the member responds to the local member.
    pub is_reachable: bool,
    /// `--self-heal`.
    pub self_heal: bool,
    /// `--leader-priority`.
    pub leader_priority: Option<u32>,
    /// True if the member's release has no autopilot.
    pub(crate) needs_upgrade: bool,
}

pub(super) fn summarize(view: &View, is_enabled: bool) -> Status {
    let members = view.members.iter().map(|member| MemberStatus {
        id: member.id,
        name: member.name.clone(),
        role: member.role,
        is_reachable: member.health.is_reachable,
        self_heal: member.health.report.self_heal,
        leader_priority: member.health.report.leader_priority,
        needs_upgrade: member.health.needs_upgrade,
    });
    let outdated = view.members.iter().filter(|member| member.health.needs_upgrade);
    let repairs = if is_enabled { waiting_for(view) } else { Vec::new() };
    Status {
        is_enabled,
        has_quorum: view.failure_tolerance().is_some(),
        failure_tolerance: view.failure_tolerance().unwrap_or(0),
        members: members.collect(),
        waiting_for: view
            .members
            .iter()
            .filter_map(|member| history_notice(member).or_else(|| hang_notice(member)))
            .chain(repairs)
            .collect(),
        awaiting_upgrade: outdated.map(|member| release::describe_outdated(&member.to_string())).collect(),
    }
}

fn history_notice(member: &Member) -> Option<String> {
    let history = member.other_history?;
    Some(format!(
        "member {member} holds the data of another history ({history:016x}), which is never replaced automatically. If \
         that is the data to keep, stop this cluster. Otherwise run mv member member.old in its data directory, empty \
         its --wal-dir if it has one, and start it with --self-heal"
    ))
}

fn hang_notice(member: &Member) -> Option<String> {
    member
        .is_disk_hung()
        .then(|| format!("the disk of member {member} is hung or full; repair it, or stop that member"))
}

fn waiting_for(view: &View) -> Vec<String> {
    // A new member replays old memberships, whose voters may be long gone.
    if view.member(view.local_id).is_none() {
        return vec!["this member has not applied its own addition yet, so its member list is outdated".to_owned()];
    }
    let missing = view.with_role(Role::Voter).filter(|voter| !voter.health.is_reachable);
    let missing: Vec<String> = missing.map(ToString::to_string).collect();
    if view.failure_tolerance().is_none() && !missing.is_empty() {
        return vec![format!(
            "no quorum, so nothing is changed; a majority of the voters must run with their data. Missing: {}. Check \
             that their volumes are mounted. If their data is lost, start every member with \
             --restore-from=survivor, or restore a backup",
            missing.join(", ")
        )];
    }
    let repairs = view.members.iter().filter_map(|member| pending_repair(view, member));
    let leader = view.leader.and_then(|id| view.member(id));
    let refusal = leader.map(|leader| leader.health.report.join_refusal.clone()).filter(|reason| !reason.is_empty());
    repairs.chain(refusal).collect()
}

fn pending_repair(view: &View, member: &Member) -> Option<String> {
    /// Rounds that a member may take to start after its admission.
    const START_ROUNDS: u32 = 10;

    if member.role != Role::Voter && member.health.is_reachable && member.health.report.is_out_of_space {
        return Some(format!("member {member} cannot become a voter until it has more disk space, memory or quota"));
    }
    let is_starting = member.role == Role::Joining && member.health.down_for < view.round * START_ROUNDS;
    if member.health.is_reachable || is_starting || !policy::is_replaceable(view, member) {
        return (member.role == Role::Joining).then(|| format!("member {member} votes once it has caught up"));
    }
    let next_step = match (view.grace_period(), policy::ready_spare(view)) {
        (None, _) => "restart it, because --replace-dead-after is 0".to_owned(),
        (Some(_), None) => "restart it, because no spare is ready".to_owned(),
        (Some(grace_period), Some(spare)) => {
            let left = Duration::from_secs(grace_period.saturating_sub(member.health.down_for).as_secs());
            format!("spare {spare}{COUNTDOWN}{}", go_duration(left))
        }
    };
    Some(format!("member {member} is unreachable; {next_step}"))
}

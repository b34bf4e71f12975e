//! The rules on members that do not respond, and on the quorum.

use kelson_base::printable::shell_quote;
use kelson_base::proto::etcdserverpb::Member;

use super::{Findings, Vantage};
use crate::diagnosis::cluster::{Cluster, MemberStatus, NO_LEADER_ADVICE, WRONG_MEMBER};

/// Reports unreachable members and their effect on the quorum. Returns true if it is lost.
pub(super) fn check_availability(cluster: &Cluster, vantage: Vantage, findings: &mut Findings) -> bool {
    let first_finding = findings.0.len();
    let voters: Vec<_> =
        cluster.members.iter().filter(|entry| !entry.member.is_learner && entry.member.id != 0).collect();
    // A leader steps down without a quorum, so a leader implies one even if this client cannot
    // reach it.
    let has_leader = cluster.leader().is_some();
    let reachable = voters.iter().filter(|entry| entry.is_running()).count();
    // Membership changes need a quorum.
    let can_reconfigure = reachable > voters.len() / 2 || has_leader;
    if vantage == Vantage::Member && reachable <= voters.len() / 2 {
        findings.problem(
            format!("this member reaches only {reachable} of {} voters, so it cannot serve writes", voters.len()),
            "It may be cut off from the others, which may still have a quorum. Before you change anything, open the \
             page of another member, or run kelson explain with the addresses of all members",
        );
        return true;
    }
    for entry in &cluster.members {
        if let Err(reason) = &entry.sample {
            report_unreachable(cluster, entry, reason, can_reconfigure, findings);
        }
    }
    for entry in cluster.members.iter().filter(|entry| entry.member.id == 0 && entry.sample.is_ok()) {
        findings.hint(
            format!("{} did not return a member list, so no other members were checked", entry.name()),
            "Pass the endpoint of a voting member",
        );
    }
    if voters.is_empty() {
        return false;
    }
    if !can_reconfigure {
        // The outage is one problem. The findings on its members are the steps to end it.
        findings.0[first_finding..].iter_mut().for_each(|finding| finding.is_problem = false);
    }
    check_quorum(&voters, has_leader, findings);
    !can_reconfigure
}

/// Names the likely cause for which `entry` has not responded.
fn report_unreachable(
    cluster: &Cluster,
    entry: &MemberStatus,
    reason: &str,
    can_reconfigure: bool,
    findings: &mut Findings,
) {
    if let Some(advice) = entry.authentication_advice() {
        return findings.problem(format!("authentication required by {}: {reason}", entry.name()), advice);
    }
    let MemberStatus { member, endpoint, .. } = entry;
    let id = member.id;
    let self_heals =
        cluster.autopilot.as_ref().and_then(|report| report.member(id)).is_some_and(|member| member.self_heal);
    match member {
        _ if entry.cannot_check_login() => findings.problem(format!("{}: {reason}", entry.name()), NO_LEADER_ADVICE),
        _ if entry.is_waiting() => findings.problem(
            format!("{} is {reason}", entry.name()),
            "Leave it running. It retries until it is admitted or its files are back",
        ),
        _ if reason.contains("certificate has expired") || reason.contains("expired certificate") => findings.problem(
            format!("{endpoint}: {reason}"),
            "Check the clocks, and renew the expired certificate: the member's, this client's or their CA's. \
                 The member reloads its files",
        ),
        _ if id == 0 && reason.contains("Connection refused") => findings.problem(
            reason,
            "Nothing is listening at this address. Start a member, or pass its client address: kelson explain \
                 HOST:PORT. A member that has restarted serves only once it has a quorum",
        ),
        _ if id == 0 => findings.problem(
            format!("{endpoint}: {reason}"),
            "Check that a member is running at this address. For TLS, prefix the address with https:// and \
                 pass --cacert, --cert and --key. A member that has restarted closes connections until it has a quorum",
        ),
        _ if reason.starts_with(WRONG_MEMBER) => findings.problem(
            format!("clients cannot reach {} at its advertised URL: {reason}", entry.name()),
            "Set its --advertise-client-urls to an address that is unique to it and reachable by clients",
        ),
        _ if self_heals => findings.problem(
            format!("{} is not responding: {reason}", entry.name()),
            "Restart it with the same flags and check its log. If its data is lost, it rejoins by itself while the \
                 other members have a quorum",
        ),
        _ if member.name.is_empty() => {
            findings
                .problem(format!("member {id:x} was added and has never started"), start_advice(id, can_reconfigure));
        }
        _ => findings
            .problem(format!("{} is not responding: {reason}", entry.name()), restart_advice(member, can_reconfigure)),
    }
}

fn start_advice(id: u64, can_reconfigure: bool) -> String {
    let advice = "Start it with --initial-cluster-state=existing";
    if can_reconfigure { format!("{advice}, or remove it: kelson ctl member remove {id:x}") } else { advice.to_owned() }
}

fn restart_advice(member: &Member, can_reconfigure: bool) -> String {
    let advice = "Restart it and check its log";
    if !can_reconfigure {
        return advice.to_owned();
    }
    // Replace a learner with a learner, because another voter could raise the quorum.
    let learner = if member.is_learner { "--learner " } else { "" };
    format!(
        "{advice}. If its machine is permanently lost: kelson ctl member remove {:x}, then kelson ctl member add {} \
         {learner}--peer-urls {}",
        member.id,
        shell_quote(&member.name),
        shell_quote(&member.peer_ur_ls.join(","))
    )
}

fn check_quorum(voters: &[&MemberStatus], has_leader: bool, findings: &mut Findings) {
    let reachable = voters.iter().filter(|entry| entry.is_running()).count();
    let quorum = voters.len() / 2 + 1;
    if reachable < quorum && has_leader {
        findings.hint(
            format!(
                "only {reachable} of {} voters responded, but there is a leader, so more are running",
                voters.len()
            ),
            "Run this command from a host that can reach the advertised client URLs of all members",
        );
    } else if reachable < quorum {
        findings.problem(
            format!(
                "only {reachable} of {} voters responded, and the quorum is {quorum}: writes are unavailable",
                voters.len()
            ),
            quorum_advice(voters, quorum),
        );
    } else if reachable < voters.len() && reachable == quorum {
        findings.problem("one more member failure will stop all writes", "Bring the unreachable members back first");
    } else if voters.len() > 1 && voters.len().is_multiple_of(2) {
        findings.hint(
            format!("{} voters tolerate no more failures than {}", voters.len(), voters.len() - 1),
            "Use an odd number of voters: kelson ctl member add, or kelson ctl member remove",
        );
    }
}

/// Returns the way back to a quorum. Starting members does not help once too many are wiped.
fn quorum_advice(voters: &[&MemberStatus], quorum: usize) -> &'static str {
    if voters.iter().filter(|entry| !entry.is_waiting()).count() >= quorum {
        return "Start the other members. If they are lost, replace them and start every member with \
                --restore-from=survivor, which can lose recent writes";
    }
    "Too many voters have lost their data for an automatic repair. Reattach their disks if they still exist. \
     Otherwise start every member with --restore-from=survivor, or with a backup as the source; both can lose recent \
     writes"
}

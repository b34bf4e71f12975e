//! Tests of spares, leader placement and the status.

use kelson_base::config::DEFAULT_REPLACE_DEAD_AFTER;

use super::{ROUND, cluster};
use crate::autopilot::policy::{Action, Cause, decide};
use crate::autopilot::summary::summarize;
use crate::autopilot::view::{Health, Role, View};

fn with_dead(mut view: View, dead: &[usize]) -> View {
    for &index in dead {
        view.members[index].health = Health { down_for: DEFAULT_REPLACE_DEAD_AFTER, ..Health::default() };
    }
    view
}

fn placed(priorities: [u32; 3], fsync_ms: [u64; 3]) -> View {
    let mut view = cluster(3, &[]);
    for (index, member) in view.members.iter_mut().enumerate() {
        member.health.report.leader_priority = Some(priorities[index]);
        member.health.report.fsync_micros = Some(fsync_ms[index] * 1000);
    }
    view
}

fn replacement(view: &View) -> Option<(u64, u64)> {
    let Action::ReplaceDead { dead, spare } = decide(view, true)? else { panic!("expected a replacement") };
    Some((dead.id, spare.id))
}

fn transfer(view: &View) -> Option<(u64, Cause)> {
    let Action::Transfer { to, cause } = decide(view, true)? else { panic!("expected a transfer") };
    Some((to.id, cause))
}

#[test]
fn replacement_needs_a_leader_a_ready_spare_and_the_full_grace_period() {
    let view = with_dead(cluster(3, &[Role::Spare]), &[2]);
    assert_eq!(replacement(&view), Some((2, 3)));
    let obstacles: [fn(&mut View); 9] = [
        |view| view.members[3].health.report.is_out_of_space = true,
        |view| view.members[2].profile.replace_dead_after_ms = Some(0),
        |view| view.leader = Some(1),
        |view| view.members[2].health.down_for -= ROUND,
        |view| view.members[3].health.is_ready = false,
        |view| view.members[3].name.clear(),
        |view| view.members[3].role = Role::Learner,
        |view| view.members[1].health.report.replace_dead_after_ms = Some(0),
        |view| view.members[3].health.report.replace_dead_after_ms = Some(3_600_000),
    ];
    for (index, obstacle) in obstacles.iter().enumerate() {
        let mut view = view.clone();
        obstacle(&mut view);
        assert_eq!(replacement(&view), None, "obstacle {index}");
    }
}

#[test]
fn every_replacement_raises_the_tolerance_and_a_minority_makes_none() {
    for voters in 1..=7 {
        for down in 0..voters {
            let mut view = with_dead(cluster(voters, &[Role::Spare]), &(1..=down).collect::<Vec<_>>());
            let (before, decision) = (view.failure_tolerance(), replacement(&view));
            assert_eq!(decision.is_some(), down > 0 && down * 2 < voters, "{down} of {voters}");
            if let Some((dead, spare)) = decision {
                view.members[spare as usize].role = Role::Voter;
                view.members.remove(dead as usize);
                assert!(view.failure_tolerance() > before, "{down} of {voters}");
            }
        }
    }
}

#[test]
fn spare_finishes_a_repair_whose_member_died_while_joining() {
    let others = [Role::Joining, Role::Spare];
    assert_eq!(replacement(&with_dead(cluster(2, &others), &[2])), Some((2, 3)));
    assert_eq!(replacement(&with_dead(cluster(3, &others), &[3])), None);
    let mut view = with_dead(cluster(3, &others), &[3]);
    view.members[3].profile.is_replacement = true;
    assert_eq!(replacement(&view), Some((3, 4)));
    assert!(replacement(&with_dead(cluster(3, &[Role::Joining, Role::Joining, Role::Spare]), &[3, 4])).is_some());
}

#[test]
fn transfer_target_needs_links_in_both_directions() {
    for (member, reachable, is_target) in [(1, vec![0, 1, 2], true), (1, vec![0, 1], false), (2, vec![0, 2], false)] {
        let mut view = placed([1, 2, 1], [1; 3]);
        view.members[member].health.report.reachable = reachable;
        assert_eq!(transfer(&view).is_some(), is_target);
        assert!(transfer(&with_dead(view, &[2])).is_some(), "a dead voter needs no link");
    }
}

#[test]
fn ready_voter_with_the_highest_priority_leads() {
    let mut view = placed([1, 9, 5], [1; 3]);
    assert_eq!(transfer(&view), Some((1, Cause::Priority)));
    assert!(decide(&view, false).is_none(), "the rate limit applies");
    view.members[1].health.is_ready = false;
    assert_eq!(transfer(&view), Some((2, Cause::Priority)));
    view.members[2].role = Role::Spare;
    assert_eq!(transfer(&view), None);
    assert_eq!(transfer(&placed([5, 5, 1], [1; 3])), None);
}

#[test]
fn priority_zero_leads_only_if_no_other_member_can() {
    assert_eq!(transfer(&placed([0, 0, 1], [1, 1, 500])), Some((2, Cause::Priority)));
    let mut view = placed([1, 0, 0], [500, 1, 1]);
    view.members[1].health.faster_for = ROUND * 100;
    assert_eq!(transfer(&view), None);
}

#[test]
fn slow_leader_hands_over_once_per_cooldown() {
    let mut view = placed([9, 1, 1], [100, 1, 100]);
    view.members[1].health.faster_for = ROUND * 9;
    assert_eq!(transfer(&view), None);
    view.members[1].health.faster_for = ROUND * 10;
    assert_eq!(transfer(&view), Some((1, Cause::SlowDisk)));
    view.members[2].health.report.is_cooling_down = true;
    assert_eq!(transfer(&view), None);
}

#[test]
fn priority_does_not_undo_a_transfer_away_from_a_bad_disk() {
    assert_eq!(transfer(&placed([1, 9, 1], [1, 100, 1])), None);
    let mut view = placed([1, 9, 1], [1; 3]);
    view.members[1].health.report.is_cooling_down = true;
    assert_eq!(transfer(&view), None);
}

#[test]
fn full_leader_hands_over_only_to_a_member_with_space() {
    let mut view = placed([9, 5, 1], [1; 3]);
    for (index, expected) in [Some(1), Some(2), None].into_iter().enumerate() {
        view.members[index].health.report.is_low_on_space = true;
        assert_eq!(transfer(&view), expected.map(|to| (to, Cause::LowSpace)));
    }
}

#[test]
fn status_says_what_a_repair_needs() {
    let status = |others: &[Role], dead: &[usize]| summarize(&with_dead(cluster(3, others), dead), true);
    let healthy = status(&[Role::Spare], &[]);
    assert_eq!((healthy.failure_tolerance, healthy.waiting_for.len()), (1, 0));
    assert_eq!(status(&[], &[2]).waiting_for, ["member m2 (2) is unreachable; restart it, because no spare is ready"]);
    assert!(status(&[Role::Spare], &[2]).waiting_for[0].contains("spare m3 (3) replaces it in 0s"));
    let minority = status(&[Role::Spare], &[1, 2]);
    assert!(!minority.has_quorum && minority.waiting_for[0].contains("Missing: m1 (1), m2 (2)"));
}

#[test]
fn admitted_member_gets_time_to_start_before_a_restart_is_advised() {
    let mut view = with_dead(cluster(2, &[Role::Joining]), &[2]);
    assert!(summarize(&view, true).waiting_for[0].contains("is unreachable; restart it"));
    view.members[2].health.down_for = ROUND;
    assert_eq!(summarize(&view, true).waiting_for, ["member m2 (2) votes once it has caught up"]);
}

#[test]
fn member_that_replays_old_memberships_does_not_advise_a_forced_restart() {
    let view = View { local_id: 9, ..with_dead(cluster(3, &[]), &[1, 2]) };
    let waiting_for = summarize(&view, true).waiting_for.concat();
    assert!(waiting_for.contains("outdated") && !waiting_for.contains("--restore-from"), "{waiting_for}");
}

#[test]
fn status_names_an_outdated_member() {
    let mut view = cluster(3, &[]);
    view.members[1].health.needs_upgrade = true;
    assert!(summarize(&view, true).awaiting_upgrade[0].starts_with("member m1 (1) runs a release before"));
}

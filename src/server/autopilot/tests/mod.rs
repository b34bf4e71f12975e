//! Tests of the autopilot's pure parts. `tests/server/cluster/autopilot.rs` runs it in clusters.

mod admission;
mod policy;
mod tracker;

use std::time::Duration;

use super::view::{Health, Member, Role, View};

const ROUND: Duration = Duration::from_secs(1);

fn urls(id: u64) -> Vec<String> {
    vec![format!("http://m{id}:2380")]
}

/// Returns the view of leader 0 of healthy members with `--self-heal`. A member's ID is its index.
fn cluster(voters: usize, others: &[Role]) -> View {
    let roles = std::iter::repeat_n(Role::Voter, voters).chain(others.iter().copied());
    let members = (0..).zip(roles).map(|(id, role)| {
        let mut health = Health { is_reachable: true, is_ready: true, ..Health::default() };
        health.report.self_heal = role != Role::Learner;
        Member {
            id,
            name: format!("m{id}"),
            peer_urls: urls(id),
            role,
            has_acknowledged: true,
            health,
            ..Member::default()
        }
    });
    View { local_id: 0, leader: Some(0), round: ROUND, members: members.collect() }
}

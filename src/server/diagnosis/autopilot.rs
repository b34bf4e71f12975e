//! The body of `/debug/autopilot`: one member's view of automatic repair and leader placement.
//! `admin_endpoints` serves it. The status page, `kelson top` and `kelson explain` read it.

use serde::{Deserialize, Serialize};

use crate::autopilot::Status;

/// The path of the endpoint.
pub const PATH: &str = "/debug/autopilot";

/// The state of the cluster.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Report {
    /// True if a member runs with `--self-heal`, `--spare` or `--leader-priority`.
    pub enabled: bool,
    /// True if a majority of the voters is reachable.
    pub has_quorum: bool,
    /// The number of further voters that can fail without stopping writes.
    pub failure_tolerance: usize,
    /// All members.
    pub members: Vec<Member>,
    /// Sentences that say what a repair needs.
    pub waiting_for: Vec<String>,
    /// Sentences that name the members whose release is too old.
    pub awaiting_upgrade: Vec<String>,
}

/// The state of one member.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Member {
    /// The member ID in hexadecimal.
    pub id: String,
    /// The member's name.
    pub name: String,
    /// `voter`, `joining`, `spare` or `learner`.
    pub role: String,
    /// True if the member responds to its peers.
    pub reachable: bool,
    /// True if the member is known to run with `--self-heal`.
    pub self_heal: bool,
    /// The member's `--leader-priority`, if it has one.
    pub leader_priority: Option<u32>,
}

impl Report {
    /// Returns true if the cluster uses automatic repair or has a member to repair.
    pub fn is_relevant(&self) -> bool {
        self.enabled || !self.waiting_for.is_empty()
    }

    /// Returns the member with this ID.
    pub fn member(&self, id: u64) -> Option<&Member> {
        let id = format!("{id:x}");
        self.members.iter().find(|member| member.id == id)
    }
}

impl From<Status> for Report {
    fn from(status: Status) -> Self {
        let members = status.members.into_iter().map(|member| Member {
            id: format!("{:x}", member.id),
            name: member.name,
            role: member.role.as_str().to_owned(),
            reachable: member.is_reachable,
            self_heal: member.self_heal,
            leader_priority: member.leader_priority,
        });
        Self {
            enabled: status.is_enabled,
            has_quorum: status.has_quorum,
            failure_tolerance: status.failure_tolerance,
            members: members.collect(),
            waiting_for: status.waiting_for,
            awaiting_upgrade: status.awaiting_upgrade,
        }
    }
}

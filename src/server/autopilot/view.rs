//! One member's view of the cluster: the only input of the autopilot's decisions.

use std::fmt;
use std::time::Duration;

use kelson_base::config::DEFAULT_REPLACE_DEAD_AFTER;
use kelson_base::proto::peer::ReportResponse;

use super::profile::Profile;

/// Priority of a member without `--leader-priority`.
const DEFAULT_PRIORITY: u32 = 1;
/// A disk is much slower than another if its fsyncs take this many times as long.
const SLOW_FACTOR: u64 = 4;
/// A disk below this fsync latency is never slow.
const SLOW_MICROS_MIN: u64 = 20_000;
/// A voter that is stuck for more rounds than this could not help to commit a write in time.
const STUCK_ROUNDS_MAX: u32 = 7;

/// A member's part in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// A voter.
    #[default]
    Voter,
    /// A learner that becomes a voter once it has caught up.
    Joining,
    /// A learner with `--spare` or `--self-heal`, which may replace a dead voter.
    Spare,
    /// A learner that only an operator promotes.
    Learner,
}

impl Role {
    /// Returns the role's name in lower case.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Voter => "voter",
            Self::Joining => "joining",
            Self::Spare => "spare",
            Self::Learner => "learner",
        }
    }

    /// Returns true for a voter, and for a member that is meant to become one.
    pub(super) fn is_voting(self) -> bool {
        matches!(self, Self::Voter | Self::Joining)
    }
}

/// The results of polling one member.
#[derive(Clone, Debug, Default)]
pub(super) struct Health {
    /// The latest report, which is kept while the member is unreachable.
    pub report: ReportResponse,
    /// True if the member's release has no autopilot.
    pub(crate) needs_upgrade: bool,
    pub is_reachable: bool,
    /// True if the member has been reachable for long enough and has caught up.
    pub is_ready: bool,
    /// Time for which the member has been unreachable while a quorum was reachable.
    pub(crate) down_for: Duration,
    /// Time for which the member's disk has been much faster than the local one.
    pub(crate) faster_for: Duration,
    /// Time for which the member has been behind the local one without applying anything.
    pub(crate) stuck_for: Duration,
}

/// A member of the applied membership.
#[derive(Clone, Debug, Default)]
pub(super) struct Member {
    pub id: u64,
    /// Empty until the member first serves.
    pub name: String,
    pub peer_urls: Vec<String>,
    pub role: Role,
    /// True if the member has acknowledged entries to the local member's current leadership.
    pub(crate) has_acknowledged: bool,
    pub health: Health,
    pub profile: Profile,
    /// Set if the member's data belongs to another history. 0 if that has no ID.
    pub(crate) other_history: Option<u64>,
}

impl Member {
    pub(crate) fn priority(&self) -> u32 {
        self.health.report.leader_priority.unwrap_or(DEFAULT_PRIORITY)
    }

    /// Returns true unless this member reports that it cannot reach `other`. Before its first
    /// round, it reports no links.
    pub(crate) fn reaches(&self, other: &Self) -> bool {
        let reachable = &self.health.report.reachable;
        reachable.is_empty() || reachable.contains(&other.id)
    }

    pub(crate) fn is_disk_hung(&self) -> bool {
        self.health.is_reachable && self.health.report.is_disk_hung
    }

    pub(crate) fn has_any_url(&self, urls: &[String]) -> bool {
        self.peer_urls.iter().any(|url| urls.contains(url))
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.is_empty() { write!(f, "{:x}", self.id) } else { write!(f, "{} ({:x})", self.name, self.id) }
    }
}

/// The cluster as the local member sees it.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    pub(crate) local_id: u64,
    pub leader: Option<u64>,
    /// The polling interval, which is the election timeout.
    pub round: Duration,
    /// All members, by ascending ID.
    pub members: Vec<Member>,
}

impl View {
    pub(crate) fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    pub(crate) fn with_role(&self, role: Role) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(move |member| member.role == role)
    }

    pub(crate) fn reports(&self) -> impl Iterator<Item = &ReportResponse> {
        self.members.iter().map(|member| &member.health.report)
    }

    /// Returns the number of further voters that can fail, or `None` without a quorum.
    pub(crate) fn failure_tolerance(&self) -> Option<usize> {
        let reachable = self.with_role(Role::Voter).filter(|voter| voter.health.is_reachable);
        let working =
            reachable.filter(|voter| !voter.is_disk_hung() && voter.health.stuck_for <= self.round * STUCK_ROUNDS_MAX);
        working.count().checked_sub(self.with_role(Role::Voter).count() / 2 + 1)
    }

    /// Returns the most cautious `--replace-dead-after` that a member has set, so that the result
    /// does not depend on the leader. `None` means never.
    pub(crate) fn grace_period(&self) -> Option<Duration> {
        let setting =
            |member: &Member| member.health.report.replace_dead_after_ms.or(member.profile.replace_dead_after_ms);
        let values = || self.members.iter().filter_map(setting);
        values().all(|ms| ms > 0).then(|| values().max().map_or(DEFAULT_REPLACE_DEAD_AFTER, Duration::from_millis))
    }
}

/// Returns true if both latencies are known, and the disk of `report` is much slower.
pub(super) fn is_much_slower(report: &ReportResponse, other: &ReportResponse) -> bool {
    let latencies = report.fsync_micros.zip(other.fsync_micros);
    latencies.is_some_and(|(slow, fast)| slow >= SLOW_MICROS_MIN && slow / SLOW_FACTOR >= fast)
}

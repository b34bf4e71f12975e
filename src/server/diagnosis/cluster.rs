//! The result of polling a kelson or etcd cluster: the status and metrics of each member.

use std::collections::BTreeSet;
use std::time::Duration;

use kelson_base::metrics::BucketCounts;
use kelson_base::printable::{MESSAGE_CHARS_MAX, NAME_CHARS_MAX, printable};
use kelson_base::proto::etcdserverpb::{AlarmMember, AlarmType, Member, StatusResponse};
use kelson_store::state::freeze;

use super::autopilot;
use super::scrape::Scrape;

/// The entry of [`Cluster::alarms`] for a freeze, which uses the CORRUPT alarm but is no corruption.
pub(crate) const FROZEN: &str = "FROZEN by a migration";

/// The start of the error with which a waiting member rejects requests.
pub const WAITING: &str = "waiting to join the cluster";
/// The error prefix for a member whose advertised client URL leads to a different member.
pub const WRONG_MEMBER: &str = "another member responds at";

/// The name that rustls gives this TLS alert.
pub const CERTIFICATE_REQUIRED: &str = "CertificateRequired";
/// The reason for a member that runs, but cannot check a login before the request times out.
pub const NO_LEADER: &str = "the member has no leader";
/// The next step for such a member. The others may have a quorum, so it does not advise a recovery.
pub const NO_LEADER_ADVICE: &str = "A login needs a quorum. Check that a majority of the members are running and can \
    reach each other's --initial-advertise-peer-urls";
/// Parts of the errors with which a running member rejects a client, each with the next step.
const AUTHENTICATION_ERRORS: [(&str, &str); 5] = [
    ("etcdserver: user name is empty", "Pass --user NAME:PASSWORD"),
    ("etcdserver: authentication failed", "Check the name and password given with --user"),
    ("etcdserver: invalid auth token", "Pass --user NAME:PASSWORD, or a valid token"),
    ("etcdserver: permission denied", "Pass --user with a user that has the root role"),
    (CERTIFICATE_REQUIRED, "Pass a client certificate with --cert and --key"),
];

/// The result of polling one cluster.
#[derive(Debug, Default)]
pub struct Cluster {
    /// The cluster ID, or 0 for the group of seed endpoints whose cluster is unknown.
    pub id: u64,
    /// All members, including those that did not respond.
    pub members: Vec<MemberStatus>,
    /// The state of automatic repair, if the cluster uses it or has a member to repair.
    pub autopilot: Option<autopilot::Report>,
}

/// The result of polling one member.
#[derive(Debug)]
pub struct MemberStatus {
    /// The member's entry in the member list.
    pub member: Member,
    /// The endpoint that was polled.
    pub endpoint: String,
    /// The member's response, or the reason why there is none.
    pub sample: Result<Sample, String>,
}

/// A member's status and metrics at one point in time.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The response to the Status RPC.
    pub status: StatusResponse,
    /// The time of the sample on the local monotonic clock.
    pub taken_at: Duration,
    /// The scraped metrics, or the reason why scraping failed.
    pub metrics: Result<Scrape, String>,
    /// The member's clock minus the local clock, from the HTTP `Date` header. Accurate to one
    /// second.
    pub clock_offset_seconds: Option<i64>,
}

impl Cluster {
    /// Returns the samples of the members that responded.
    pub fn samples(&self) -> impl Iterator<Item = &Sample> {
        self.members.iter().filter_map(|entry| entry.sample.as_ref().ok())
    }

    /// Returns the leader ID reported with the highest term, or `None` if no member knows a leader.
    pub fn leader(&self) -> Option<u64> {
        let informed = self.samples().filter(|sample| sample.leader().is_some());
        informed.max_by_key(|sample| sample.status.raft_term)?.leader()
    }

    /// Returns `spare` or `joining` for a learner whose promotion is up to the leader.
    pub fn managed_role(&self, id: u64) -> Option<&str> {
        let role = self.autopilot.as_ref()?.member(id)?.role.as_str();
        matches!(role, "spare" | "joining").then_some(role)
    }

    /// Returns the highest Raft index that any member reports.
    pub fn max_raft_index(&self) -> u64 {
        self.samples().map(|sample| sample.status.raft_index).max().unwrap_or(0)
    }

    /// Returns the active alarms with their members, such as `NOSPACE on a`.
    pub fn alarms(&self) -> Vec<String> {
        let errors = self.samples().flat_map(|sample| &sample.status.errors);
        let alarms = errors.filter_map(|error| error.trim().strip_prefix("memberID:")?.split_once(" alarm:"));
        let named: BTreeSet<_> = alarms
            .map(|(id, alarm)| {
                // Some etcd builds separate the two fields with two spaces.
                let id = id.trim_end();
                let as_corrupt = AlarmMember { member_id: id.parse().unwrap_or(0), alarm: AlarmType::Corrupt.into() };
                if alarm.trim() == "CORRUPT" && freeze::owner(&as_corrupt).is_some() {
                    return FROZEN.to_owned();
                }
                let entry = self.members.iter().find(|entry| entry.member.id.to_string() == id);
                format!("{} on {}", alarm.trim(), entry.map_or_else(|| id.to_owned(), MemberStatus::name))
            })
            .collect();
        named.into_iter().collect()
    }
}

impl MemberStatus {
    /// Returns a printable name, falling back to the member ID or the endpoint.
    pub fn name(&self) -> String {
        match self.member.name.as_str() {
            "" if self.member.id != 0 => format!("{:x}", self.member.id),
            "" => printable(&self.endpoint, MESSAGE_CHARS_MAX),
            name => printable(name, NAME_CHARS_MAX),
        }
    }

    /// Returns true if the member runs with `--self-heal` and has not been admitted yet. Its error
    /// then says what it needs.
    pub fn is_waiting(&self) -> bool {
        self.sample.as_ref().is_err_and(|reason| reason.contains(WAITING))
    }

    /// Returns true if the member responded, with its status or with a failed login.
    pub fn is_running(&self) -> bool {
        self.sample.is_ok() || self.cannot_check_login() || self.authentication_advice().is_some()
    }

    /// Returns true if the login timed out because the member has no leader.
    pub fn cannot_check_login(&self) -> bool {
        self.sample.as_ref().is_err_and(|reason| reason == NO_LEADER)
    }

    /// The next step, if the member is running but rejected this client's credentials.
    pub fn authentication_advice(&self) -> Option<&'static str> {
        let reason = self.sample.as_ref().err()?;
        AUTHENTICATION_ERRORS.iter().find(|(error, _)| reason.contains(error)).map(|(_, advice)| *advice)
    }
}

impl Sample {
    /// Returns the sum of a metric's series, or 0 if the metric is missing.
    pub fn metric(&self, name: &str) -> f64 {
        self.try_metric(name).unwrap_or(0.0)
    }

    /// Returns the sum of a metric's series, or `None` if the metric is missing or the scrape
    /// failed.
    pub fn try_metric(&self, name: &str) -> Option<f64> {
        self.metrics.as_ref().ok()?.sum(name)
    }

    /// Returns the server version. kelson's comes from its metrics, because Status reports only the
    /// etcd version that it is compatible with.
    pub fn version(&self) -> String {
        let mut build_info =
            self.metrics.iter().flat_map(|metrics| metrics.by_labels("kelson_build_info", ["version", "commit"]));
        let version = match build_info.next() {
            Some(([version, commit], _)) if !commit.is_empty() => format!("kelson {version}+{commit}"),
            Some(([version, _], _)) if !version.is_empty() => format!("kelson {version}"),
            _ => self.status.version.clone(),
        };
        printable(&version, NAME_CHARS_MAX)
    }

    /// Returns true if the metrics identify the member as kelson.
    pub fn is_kelson(&self) -> bool {
        self.metric("kelson_build_info") > 0.0
    }

    /// Returns the ID of the member that responded.
    pub fn member_id(&self) -> u64 {
        self.status.header.unwrap_or_default().member_id
    }

    /// Returns the ID of the cluster that the member belongs to.
    pub fn cluster_id(&self) -> u64 {
        self.status.header.unwrap_or_default().cluster_id
    }

    /// Returns the ID of the leader that the member follows, which may be its own.
    pub fn leader(&self) -> Option<u64> {
        // An etcd learner keeps reporting a leader that is gone.
        (self.status.leader != 0 && (self.is_kelson() || !self.status.is_learner)).then_some(self.status.leader)
    }

    /// Returns true if the member reports itself as the leader.
    pub fn is_leader(&self) -> bool {
        self.status.leader != 0 && self.status.leader == self.member_id()
    }

    /// Returns the role that the member reports for itself.
    pub fn role(&self) -> &'static str {
        match (self.is_leader(), self.status.is_learner) {
            (true, _) => "leader",
            (false, true) => "learner",
            (false, false) => "follower",
        }
    }

    /// Returns a counter's rate per second since `previous`, or `None` if either sample lacks the
    /// counter.
    pub fn rate_since(&self, previous: &Self, name: &str) -> Option<f64> {
        let seconds = self.taken_at.saturating_sub(previous.taken_at).as_secs_f64().max(0.001);
        Some((self.try_metric(name)? - previous.try_metric(name)?).max(0.0) / seconds)
    }

    /// Returns a histogram's p99 in seconds since `previous`. With too few observations in that
    /// interval, uses all since the process started. Returns `None` if those are also too few.
    pub fn p99_since(&self, previous: Option<&Self>, name: &str) -> Option<f64> {
        /// With fewer observations, the p99 is noise.
        const COUNT_MIN: u64 = 100;
        let histogram = |sample: &Self| sample.metrics.as_ref().ok().map(|metrics| metrics.histogram(name));
        let (now, earlier) = (histogram(self)?, previous.and_then(histogram).unwrap_or_default());
        let baselines = [earlier, BucketCounts::default()];
        let baseline = baselines.iter().find(|baseline| now.count().saturating_sub(baseline.count()) >= COUNT_MIN)?;
        now.quantile_since(baseline, 0.99)
    }
}

/// Finds the same member's sample in the `previous` poll.
pub fn previous_sample<'a>(previous: &'a [Cluster], sample: &Sample) -> Option<&'a Sample> {
    let all = previous.iter().flat_map(|cluster| &cluster.members).filter_map(|observed| observed.sample.as_ref().ok());
    all.into_iter()
        .find(|earlier| earlier.member_id() == sample.member_id() && earlier.cluster_id() == sample.cluster_id())
}

/// Returns the bytes that count against the quota, and the quota (0 if unknown).
pub fn quota_usage(sample: &Sample) -> (f64, f64) {
    let status = &sample.status;
    let quota = match status.db_size_quota {
        0 => sample.metric("etcd_server_quota_backend_bytes"),
        quota => quota as f64,
    };
    // etcd counts the size of its file, which does not shrink. kelson counts only the bytes in use.
    let used = if is_etcd(sample) { status.db_size } else { status.db_size_in_use };
    (used as f64, quota)
}

/// Returns true if the member is known to run etcd. A member without metrics may run kelson, whose
/// files can exceed the quota while it still accepts writes.
pub(crate) fn is_etcd(sample: &Sample) -> bool {
    sample.metrics.is_ok() && !sample.is_kelson()
}

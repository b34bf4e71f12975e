//! Requests by what they are: how long each kind takes, and which API versions clients speak.
//!
//! A series appears with its first request, as etcd's do, and is looked up once: from then on counting is a few atomic
//! additions.

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::RwLock;
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec};

use super::{Buckets, Registrar};

/// Versions that get series of their own; more are counted as [`OTHER`], for clients choose the text.
const VERSIONS_MAX: usize = 16;
/// Bytes of such a version; a longer one is counted as [`OTHER`].
const VERSION_BYTES_MAX: usize = 32;
const OTHER: &str = "other";

/// What is asked for, under the names of etcd's labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are named after etcd's requests")]
pub enum Op {
    Range,
    Put,
    DeleteRange,
    Txn,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
    Alarm,
    Authenticate,
    AuthEnable,
    AuthDisable,
    AuthUserAdd,
    AuthUserDelete,
    AuthUserChangePassword,
    AuthUserGrantRole,
    AuthUserRevokeRole,
    AuthRoleAdd,
    AuthRoleDelete,
    AuthRoleGrantPermission,
    AuthRoleRevokePermission,
    /// A member publishes its name and URLs.
    ClusterMemberAttrSet,
    /// A downgrade is enabled or cancelled.
    DowngradeInfoSet,
}

impl Op {
    /// Number of kinds.
    const COUNT: usize = Self::DowngradeInfoSet as usize + 1;

    /// As etcd's labels have it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Range => "Range",
            Self::Put => "Put",
            Self::DeleteRange => "DeleteRange",
            Self::Txn => "Txn",
            Self::Compaction => "Compaction",
            Self::LeaseGrant => "LeaseGrant",
            Self::LeaseRevoke => "LeaseRevoke",
            Self::Alarm => "Alarm",
            Self::Authenticate => "Authenticate",
            Self::AuthEnable => "AuthEnable",
            Self::AuthDisable => "AuthDisable",
            Self::AuthUserAdd => "AuthUserAdd",
            Self::AuthUserDelete => "AuthUserDelete",
            Self::AuthUserChangePassword => "AuthUserChangePassword",
            Self::AuthUserGrantRole => "AuthUserGrantRole",
            Self::AuthUserRevokeRole => "AuthUserRevokeRole",
            Self::AuthRoleAdd => "AuthRoleAdd",
            Self::AuthRoleDelete => "AuthRoleDelete",
            Self::AuthRoleGrantPermission => "AuthRoleGrantPermission",
            Self::AuthRoleRevokePermission => "AuthRoleRevokePermission",
            Self::ClusterMemberAttrSet => "ClusterMemberAttrSet",
            Self::DowngradeInfoSet => "DowngradeInfoSet",
        }
    }
}

/// How long something takes, by operation and whether it went well.
pub struct OpLatencies {
    family: HistogramVec,
    /// The values of the family's labels.
    labels: fn(Op, &'static str) -> Vec<&'static str>,
    /// By operation; first failures, then successes.
    series: [[OnceLock<Histogram>; 2]; Op::COUNT],
}

impl OpLatencies {
    fn new(family: HistogramVec, labels: fn(Op, &'static str) -> Vec<&'static str>) -> Self {
        Self { family, labels, series: Default::default() }
    }

    /// Of applying commands.
    pub(super) fn applies(registrar: &Registrar) -> Self {
        let family = registrar.histogram_vec(
            "etcd_server_apply_duration_seconds",
            "Time to apply a command to the state machine.",
            &["version", "op", "success"],
            Buckets(0.0001, 2.0, 20),
        );
        Self::new(family, |op, success| vec!["v3", op.name(), success])
    }

    /// Of requests: from the proposal to its result, and of a range as a whole.
    pub(super) fn requests(registrar: &Registrar) -> Self {
        let family = registrar.histogram_vec(
            "etcd_server_request_duration_seconds",
            "Latency of requests, by type.",
            &["type", "success"],
            Buckets::LATENCY,
        );
        Self::new(family, |op, success| vec![op.name(), success])
    }

    /// Of reading ranges from the state, whatever the operation.
    pub(super) fn ranges(registrar: &Registrar) -> Self {
        let family = registrar.histogram_vec(
            "etcd_server_range_duration_seconds",
            "Time to read a range from the store.",
            &["success"],
            Buckets(0.0001, 2.0, 20),
        );
        Self::new(family, |_, success| vec![success])
    }

    /// All histograms that there are.
    pub(super) fn all(&self) -> impl Iterator<Item = &Histogram> {
        self.series.iter().flatten().filter_map(OnceLock::get)
    }

    /// Those of one operation.
    pub(super) fn for_op(&self, op: Op) -> impl Iterator<Item = &Histogram> {
        self.series[op as usize].iter().filter_map(OnceLock::get)
    }

    /// Counts one that took so long.
    pub fn observe(&self, op: Op, is_success: bool, elapsed: Duration) {
        let create = || {
            let success = if is_success { "true" } else { "false" };
            self.family.with_label_values(&(self.labels)(op, success))
        };
        self.series[op as usize][usize::from(is_success)].get_or_init(create).observe(elapsed.as_secs_f64());
    }
}

/// Calls by the API version that the client names.
pub struct ClientRequests {
    family: IntCounterVec,
    // Written only when a version is met for the first time.
    known: RwLock<Vec<VersionCounters>>,
}

struct VersionCounters {
    name: Box<str>,
    unary: IntCounter,
    stream: IntCounter,
}

impl VersionCounters {
    fn count(&self, is_streaming: bool) {
        if is_streaming { self.stream.inc() } else { self.unary.inc() }
    }
}

impl ClientRequests {
    pub(super) fn new(registrar: &Registrar) -> Self {
        let family = registrar.counter_vec(
            "etcd_server_client_requests_total",
            "Calls by the client's API version.",
            &["type", "client_api_version"],
        );
        Self { family, known: RwLock::default() }
    }

    /// Counts a call of a client that speaks `version`; `streams` says whether the method streams.
    pub fn count(&self, version: &str, is_streaming: bool) {
        if let Some(known) = self.known.read().iter().find(|known| *known.name == *version) {
            return known.count(is_streaming);
        }
        let mut known = self.known.write();
        let is_full = known.len() >= VERSIONS_MAX;
        let name = if is_full || version.len() > VERSION_BYTES_MAX { OTHER } else { version };
        // Another thread may have been first.
        if let Some(known) = known.iter().find(|known| *known.name == *name) {
            return known.count(is_streaming);
        }
        let [unary, stream] =
            ["unary", "stream"].map(|kind| self.family.with_label_values(&[kind, &crate::base::escape::name(name)]));
        let version = VersionCounters { name: name.into(), unary, stream };
        version.count(is_streaming);
        known.push(version);
    }
}

//! Request metrics: latency by operation, and call counts by client API version.
//!
//! As in etcd, a series appears with its first request. Its handle is then cached, so an update
//! costs only a few atomic additions.

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::RwLock;
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec};

use super::{Buckets, Registrar};

/// Limit on distinct version labels, whose values clients control. Further versions count as
/// [`OTHER`].
const VERSIONS_MAX: usize = 16;
/// Longer version strings count as [`OTHER`].
const VERSION_BYTES_MAX: usize = 32;
const OTHER: &str = "other";

/// A request type, named as in etcd's labels.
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
    /// Number of variants.
    const COUNT: usize = Self::DowngradeInfoSet as usize + 1;

    /// Returns the label value.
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

/// Latency histograms by operation and outcome.
pub struct OpLatencies {
    family: HistogramVec,
    /// Builds the label values from an operation and its `success` label.
    labels: fn(Op, &'static str) -> Vec<&'static str>,
    /// Indexed by operation, then by success.
    series: [[OnceLock<Histogram>; 2]; Op::COUNT],
}

impl OpLatencies {
    fn new(family: HistogramVec, labels: fn(Op, &'static str) -> Vec<&'static str>) -> Self {
        Self { family, labels, series: Default::default() }
    }

    /// Creates the histograms for applying commands.
    pub(super) fn applies(registrar: &Registrar) -> Self {
        let family = registrar.histogram_vec(
            "etcd_server_apply_duration_seconds",
            "Time to apply a command to the state machine.",
            &["version", "op", "success"],
            Buckets(0.0001, 2.0, 20),
        );
        Self::new(family, |op, success| vec!["v3", op.name(), success])
    }

    /// Creates the histograms for whole requests. Writes are timed from proposal to result.
    pub(super) fn requests(registrar: &Registrar) -> Self {
        let family = registrar.histogram_vec(
            "etcd_server_request_duration_seconds",
            "Latency of requests, by type.",
            &["type", "success"],
            Buckets::LATENCY,
        );
        Self::new(family, |op, success| vec![op.name(), success])
    }

    /// Creates the histograms for reading a range from the store. They have no operation label.
    pub(super) fn ranges(registrar: &Registrar) -> Self {
        let family = registrar.histogram_vec(
            "etcd_server_range_duration_seconds",
            "Time to read a range from the store.",
            &["success"],
            Buckets(0.0001, 2.0, 20),
        );
        Self::new(family, |_, success| vec![success])
    }

    /// Returns all histograms created so far.
    pub(super) fn all(&self) -> impl Iterator<Item = &Histogram> {
        self.series.iter().flatten().filter_map(OnceLock::get)
    }

    /// Returns the histograms of one operation.
    pub(super) fn for_op(&self, op: Op) -> impl Iterator<Item = &Histogram> {
        self.series[op as usize].iter().filter_map(OnceLock::get)
    }

    /// Records the duration of one operation.
    pub fn observe(&self, op: Op, is_success: bool, elapsed: Duration) {
        let create = || {
            let success = if is_success { "true" } else { "false" };
            self.family.with_label_values(&(self.labels)(op, success))
        };
        self.series[op as usize][usize::from(is_success)].get_or_init(create).observe(elapsed.as_secs_f64());
    }
}

/// Call counts by the client's `client-api-version`.
pub struct ClientRequests {
    family: IntCounterVec,
    // Cached counters. The write lock is taken only for a version that is not in the list.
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

    /// Counts a call from a client that reports `version`.
    pub fn count(&self, version: &str, is_streaming: bool) {
        if let Some(known) = self.known.read().iter().find(|known| *known.name == *version) {
            return known.count(is_streaming);
        }
        let mut known = self.known.write();
        let is_full = known.len() >= VERSIONS_MAX;
        let name = if is_full || version.len() > VERSION_BYTES_MAX { OTHER } else { version };
        // Another thread may have added the version in the meantime.
        if let Some(known) = known.iter().find(|known| *known.name == *name) {
            return known.count(is_streaming);
        }
        let [unary, stream] =
            ["unary", "stream"].map(|kind| self.family.with_label_values(&[kind, &crate::escape::name(name)]));
        let version = VersionCounters { name: name.into(), unary, stream };
        version.count(is_streaming);
        known.push(version);
    }
}

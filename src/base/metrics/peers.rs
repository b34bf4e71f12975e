//! Per-peer transport metrics, with the names and labels of etcd's `rafthttp`. Member IDs are in
//! hexadecimal.
//!
//! A peer's series are created at zero as soon as it becomes known, because `rate()` misses an
//! increment that creates its series.

use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

use super::{Buckets, Registrar};

/// The metric families that are labelled by peer.
pub struct Peers {
    known: IntGaugeVec,
    active: IntGaugeVec,
    disconnected: IntCounterVec,
    sent_bytes: IntCounterVec,
    received_bytes: IntCounterVec,
    sent_failures: IntCounterVec,
    received_failures: IntCounterVec,
    round_trip_seconds: HistogramVec,
    snapshots_sent: TransferFamilies,
    snapshots_received: TransferFamilies,
}

/// The series of one peer.
pub struct PeerMetrics {
    /// 1 while the peer is a member.
    pub known: IntGauge,
    /// 1 while the peer is connected and responds.
    pub active: IntGauge,
    /// Number of times that the peer disconnected or stopped responding.
    pub disconnected: IntCounter,
    /// Bytes sent to the peer.
    pub sent_bytes: IntCounter,
    /// Bytes received from the peer.
    pub received_bytes: IntCounter,
    /// Outgoing messages that were lost or got no response.
    pub sent_failures: IntCounter,
    /// Incoming messages that were truncated or rejected.
    pub received_failures: IntCounter,
    /// Round-trip time of requests that involve no disk I/O.
    pub round_trip_seconds: Histogram,
    /// Snapshots sent to the peer.
    pub snapshots_sent: TransferMetrics,
    /// Snapshots received from the peer.
    pub snapshots_received: TransferMetrics,
}

/// Snapshot transfers in one direction.
#[derive(Clone)]
pub struct TransferMetrics {
    /// Completed transfers.
    pub successes: IntCounter,
    /// Failed transfers.
    pub failures: IntCounter,
    /// Transfers in flight.
    pub inflight: IntGauge,
    /// Duration of completed transfers.
    pub seconds: Histogram,
}

struct TransferFamilies {
    successes: IntCounterVec,
    failures: IntCounterVec,
    inflight: IntGaugeVec,
    seconds: HistogramVec,
}

impl Peers {
    pub(super) fn new(registrar: &Registrar) -> Self {
        Self {
            known: registrar.gauge_vec(
                "etcd_network_known_peers",
                "1 for each known member of the cluster.",
                &["Local", "Remote"],
            ),
            active: registrar.gauge_vec(
                "etcd_network_active_peers",
                "1 for each peer that is connected and responds.",
                &["Local", "Remote"],
            ),
            disconnected: registrar.counter_vec(
                "etcd_network_disconnected_peers_total",
                "Times that a peer disconnected or stopped responding.",
                &["Local", "Remote"],
            ),
            sent_bytes: registrar.counter_vec("etcd_network_peer_sent_bytes_total", "Bytes sent to peers.", &["To"]),
            received_bytes: registrar.counter_vec(
                "etcd_network_peer_received_bytes_total",
                "Bytes received from peers.",
                &["From"],
            ),
            sent_failures: registrar.counter_vec(
                "etcd_network_peer_sent_failures_total",
                "Failures to send a message to a peer.",
                &["To"],
            ),
            received_failures: registrar.counter_vec(
                "etcd_network_peer_received_failures_total",
                "Failures to receive a message from a peer.",
                &["From"],
            ),
            round_trip_seconds: registrar.histogram_vec(
                "etcd_network_peer_round_trip_time_seconds",
                "Round-trip time to peers.",
                &["To"],
                Buckets(0.0001, 2.0, 16),
            ),
            snapshots_sent: TransferFamilies {
                successes: registrar.counter_vec(
                    "etcd_network_snapshot_send_success",
                    "Snapshots sent to peers.",
                    &["To"],
                ),
                failures: registrar.counter_vec(
                    "etcd_network_snapshot_send_failures",
                    "Failures to send a snapshot to a peer.",
                    &["To"],
                ),
                inflight: registrar.gauge_vec(
                    "etcd_network_snapshot_send_inflights_total",
                    "Snapshots being sent.",
                    &["To"],
                ),
                seconds: registrar.histogram_vec(
                    "etcd_network_snapshot_send_total_duration_seconds",
                    "Time to send a snapshot to a peer.",
                    &["To"],
                    Buckets(0.1, 2.0, 10),
                ),
            },
            snapshots_received: TransferFamilies {
                successes: registrar.counter_vec(
                    "etcd_network_snapshot_receive_success",
                    "Snapshots received from peers.",
                    &["From"],
                ),
                failures: registrar.counter_vec(
                    "etcd_network_snapshot_receive_failures",
                    "Failures to receive a snapshot from a peer.",
                    &["From"],
                ),
                inflight: registrar.gauge_vec(
                    "etcd_network_snapshot_receive_inflights_total",
                    "Snapshots being received.",
                    &["From"],
                ),
                seconds: registrar.histogram_vec(
                    "etcd_network_snapshot_receive_total_duration_seconds",
                    "Time to receive a snapshot from a peer.",
                    &["From"],
                    Buckets(0.1, 2.0, 10),
                ),
            },
        }
    }

    /// Lists the local member as a known peer, as etcd does.
    pub(super) fn register_local(&self, id: u64) {
        let id = format!("{id:x}");
        self.known.with_label_values(&[&*id, &*id]).set(1);
    }

    /// Deletes the series of a peer that is no longer a member.
    pub fn remove(&self, local: u64, remote: u64) {
        let (local, remote) = (format!("{local:x}"), format!("{remote:x}"));
        let (pair_labels, remote_label) = (&[&*local, &*remote], &[&*remote]);
        // Errors are harmless: another thread may have removed the series already.
        let removed = [
            self.known.remove_label_values(pair_labels),
            self.active.remove_label_values(pair_labels),
            self.disconnected.remove_label_values(pair_labels),
            self.sent_bytes.remove_label_values(remote_label),
            self.received_bytes.remove_label_values(remote_label),
            self.sent_failures.remove_label_values(remote_label),
            self.received_failures.remove_label_values(remote_label),
            self.round_trip_seconds.remove_label_values(remote_label),
        ];
        tracing::trace!(remote, ?removed, "removed the metrics of a former peer");
        [&self.snapshots_sent, &self.snapshots_received]
            .into_iter()
            .for_each(|transfers| transfers.remove(remote_label));
    }

    /// Returns the series for the peer `remote`, creating them if needed.
    pub fn peer(&self, local: u64, remote: u64) -> PeerMetrics {
        let (local, remote) = (format!("{local:x}"), format!("{remote:x}"));
        let (pair_labels, remote_label) = (&[&*local, &*remote], &[&*remote]);
        PeerMetrics {
            known: self.known.with_label_values(pair_labels),
            active: self.active.with_label_values(pair_labels),
            disconnected: self.disconnected.with_label_values(pair_labels),
            sent_bytes: self.sent_bytes.with_label_values(remote_label),
            received_bytes: self.received_bytes.with_label_values(remote_label),
            sent_failures: self.sent_failures.with_label_values(remote_label),
            received_failures: self.received_failures.with_label_values(remote_label),
            round_trip_seconds: self.round_trip_seconds.with_label_values(remote_label),
            snapshots_sent: self.snapshots_sent.peer(remote_label),
            snapshots_received: self.snapshots_received.peer(remote_label),
        }
    }
}

impl TransferFamilies {
    fn remove(&self, label: &[&str]) {
        let removed = [
            self.successes.remove_label_values(label),
            self.failures.remove_label_values(label),
            self.inflight.remove_label_values(label),
            self.seconds.remove_label_values(label),
        ];
        tracing::trace!(?removed, "removed the snapshot metrics of a former peer");
    }

    fn peer(&self, label: &[&str]) -> TransferMetrics {
        TransferMetrics {
            successes: self.successes.with_label_values(label),
            failures: self.failures.with_label_values(label),
            inflight: self.inflight.with_label_values(label),
            seconds: self.seconds.with_label_values(label),
        }
    }
}

impl TransferMetrics {
    /// Records the start of a transfer. It counts as failed unless [`TransferGuard::succeeded`] is
    /// called.
    pub fn begin(&self) -> TransferGuard {
        self.inflight.inc();
        TransferGuard { metrics: self.clone(), elapsed_seconds: None }
    }
}

/// A snapshot transfer in flight. Records its outcome on drop.
pub struct TransferGuard {
    metrics: TransferMetrics,
    elapsed_seconds: Option<f64>,
}

impl TransferGuard {
    /// Records that the transfer completed in `seconds`.
    pub fn succeeded(mut self, seconds: f64) {
        self.elapsed_seconds = Some(seconds);
    }
}

impl Drop for TransferGuard {
    fn drop(&mut self) {
        self.metrics.inflight.dec();
        match self.elapsed_seconds {
            Some(seconds) => {
                self.metrics.successes.inc();
                self.metrics.seconds.observe(seconds);
            }
            None => self.metrics.failures.inc(),
        }
    }
}

//! Records metrics and slow-request warnings for proposals, applied entries and reads.
//! Called by the rest of `raft` and by the gRPC layer.
//!
//! A put costs two clock reads for the proposal and one when it is applied. All other counters are
//! updated once per entry.

use std::sync::Arc;
use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::config::{ETCD_CLUSTER_VERSION, ETCD_VERSION, minor_of};
use kelson_base::metrics::{Metrics, Op};
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::redact::to_text;
use kelson_store::state::auth::Change;
use kelson_store::state::{ApplyResult, Command, Effects, LeaseChange, OpCounts, Response};
use pb::alarm_request::AlarmAction;
use prost::Message;

use super::error::Error;

/// Threshold for a slow ReadIndex request. etcd retries after the same time.
const SLOW_READ_INDEX: Duration = Duration::from_millis(500);

/// Records the Raft layer's metrics.
pub struct Meter {
    /// The member's metrics.
    pub metrics: Arc<Metrics>,
    /// The time source for all measurements.
    pub clock: Clock,
    /// `--warning-apply-duration`.
    slow_apply: Duration,
}

impl Meter {
    /// Creates a meter that logs entries that take longer than `slow_apply`.
    pub fn new(metrics: Arc<Metrics>, clock: Clock, slow_apply: Duration) -> Self {
        Self { metrics, clock, slow_apply }
    }

    /// Returns the time since `started`, by the meter's clock.
    pub(crate) fn since(&self, started: Duration) -> Duration {
        self.clock.now().saturating_sub(started)
    }

    /// Records a proposal's duration and outcome.
    pub(super) fn record_proposal(&self, op: Op, started: Duration, outcome: &Result<ApplyResult, Error>) {
        let server = &self.metrics.server;
        server.request_duration_seconds.observe(op, outcome.is_ok(), self.since(started));
        match outcome {
            // As in etcd, a rejection by admission control or at shutdown is not a failed proposal.
            Ok(_) | Err(Error::TooManyRequests | Error::Unreadable(_) | Error::Stopped) => {}
            Err(Error::NoLeader | Error::NotLeader | Error::LeaderChanged | Error::Timeout | Error::Fatal(_)) => {
                server.proposals_failed.inc();
            }
        }
    }

    /// Records the duration and outcome of a ReadIndex request.
    pub(super) fn record_read_index<T>(&self, started: Duration, outcome: &Result<T, Error>) {
        let server = &self.metrics.server;
        if outcome.is_err() {
            server.read_indexes_failed.inc();
        }
        let took = self.since(started);
        if took > SLOW_READ_INDEX {
            server.slow_read_indexes.inc();
            tracing::warn!(?took, "waiting for ReadIndex response took too long, retrying");
        }
        if matches!(outcome, Err(Error::Timeout)) {
            tracing::warn!(
                timeout = ?took,
                "timed out waiting for read index response (local node might have slow network)"
            );
        }
    }

    /// Counts and logs a range request that took longer than `--warning-apply-duration`.
    /// `size` returns the keys and the bytes of its response.
    pub(crate) fn record_range(
        &self,
        took: Duration,
        request: &pb::RangeRequest,
        size: impl FnOnce() -> (usize, usize),
    ) {
        if took <= self.slow_apply {
            return;
        }
        self.metrics.server.slow_apply.inc();
        let (keys, bytes) = size();
        tracing::warn!(
            ?took,
            "expected-duration" = ?self.slow_apply,
            prefix = "read-only range ",
            request = to_text("etcdserverpb.RangeRequest", &request.encode_to_vec()),
            response = format!("range_response_count:{keys} size:{bytes}"),
            "apply request took too long"
        );
    }

    /// Records and logs a change of the cluster version. Runs on every member.
    fn record_cluster_version(&self, from: &str, to: &str) {
        self.metrics.server.set_cluster_version(from);
        self.metrics.server.set_cluster_version(to);
        if from == to {
            return;
        }
        tracing::info!(from = minor_of(from), to = minor_of(to), "updated cluster version");
        if to != ETCD_CLUSTER_VERSION {
            tracing::info!("target-version" = to, "server-version" = ETCD_VERSION, "The server is ready to downgrade");
        }
    }

    /// Starts measuring an entry.
    pub(super) fn start_entry(&self) -> EntryMeter<'_> {
        let now = self.clock.now();
        EntryMeter {
            meter: self,
            started: now,
            last_command_at: now,
            operations: OpCounts::default(),
            txns: 0,
            slowest: None,
        }
    }
}

/// Accumulates the metrics of the entry being applied.
pub struct EntryMeter<'a> {
    meter: &'a Meter,
    started: Duration,
    /// Time at which the previous command finished.
    last_command_at: Duration,
    operations: OpCounts,
    /// Number of commands with more than one operation.
    txns: u64,
    /// The slowest command above the warning threshold, if any.
    slowest: Option<SlowCommand>,
}

/// The log fields of a slow command.
struct SlowCommand {
    took: Duration,
    request: String,
    response_bytes: usize,
}

impl EntryMeter<'_> {
    /// Records one applied command.
    pub(super) fn record_command(&mut self, command: &Command, applied: &ApplyResult, effects: &Effects) {
        let now = self.meter.clock.now();
        let took = now.saturating_sub(self.last_command_at);
        self.last_command_at = now;
        self.meter.metrics.server.apply_duration_seconds.observe(op(command), applied.response.is_ok(), took);
        if took > self.meter.slow_apply && self.slowest.as_ref().is_none_or(|slowest| slowest.took < took) {
            self.slowest =
                Some(SlowCommand { took, request: describe_command(command), response_bytes: response_bytes(applied) });
        }
        let OpCounts { puts, deletes, ranges } = effects.operations;
        self.operations.puts += puts;
        self.operations.deletes += deletes;
        self.operations.ranges += ranges;
        self.txns += u64::from(puts + deletes + ranges > 1);
        if let Some(change) = &effects.lease {
            self.record_lease(change);
        }
        if let (Command::Alarm(request), Ok(Response::Alarm(alarms))) = (command.split_caller().1, &applied.response)
            && request.action() != AlarmAction::Get
        {
            let is_raised = request.action() == AlarmAction::Activate;
            alarms.iter().for_each(|alarm| self.meter.metrics.server.set_alarm(alarm, is_raised));
        }
        if let Ok(Response::Downgraded { from, to }) = &applied.response {
            self.meter.record_cluster_version(from, to);
        }
    }

    fn record_lease(&self, change: &LeaseChange) {
        let lease = &self.meter.metrics.lease;
        match change {
            LeaseChange::Granted { ttl, .. } => {
                lease.granted.inc();
                lease.ttl_seconds.observe(*ttl as f64);
            }
            LeaseChange::Revoked { .. } => lease.revoked.inc(),
            // Grants and revocations covered by a snapshot are counted by the members that applied
            // them.
            LeaseChange::Replaced { .. } => {}
        }
    }

    /// Publishes the entry's metrics. Called once all its effects are visible.
    pub(super) fn finish(self, index: u64, commands: usize) {
        let mvcc = &self.meter.metrics.mvcc;
        mvcc.put.inc_by(self.operations.puts);
        mvcc.delete.inc_by(self.operations.deletes);
        mvcc.range.inc_by(self.operations.ranges);
        mvcc.txn.inc_by(self.txns);
        let took = self.meter.since(self.started);
        if took > self.meter.slow_apply {
            self.meter.metrics.server.slow_apply.inc();
            let whole_entry = || SlowCommand { took, request: format!("{commands} requests"), response_bytes: 0 };
            let SlowCommand { took, request, response_bytes } = self.slowest.unwrap_or_else(whole_entry);
            tracing::warn!(
                ?took,
                "expected-duration" = ?self.meter.slow_apply,
                prefix = "",
                request,
                response = format!("size:{response_bytes}"),
                index,
                "apply request took too long"
            );
        }
    }
}

/// Formats a command for logging, without values.
fn describe_command(command: &Command) -> String {
    let describe = |kind: &str, name: &str, encoded: Vec<u8>| format!("{kind}:<{}>", to_text(name, &encoded));
    match command.split_caller().1 {
        Command::Put(request) => describe("put", "etcdserverpb.PutRequest", request.encode_to_vec()),
        Command::DeleteRange(request) => {
            describe("delete_range", "etcdserverpb.DeleteRangeRequest", request.encode_to_vec())
        }
        Command::Txn(request) => describe("txn", "etcdserverpb.TxnRequest", request.encode_to_vec()),
        Command::Compact(request) => describe("compaction", "etcdserverpb.CompactionRequest", request.encode_to_vec()),
        Command::LeaseGrant(request) => {
            describe("lease_grant", "etcdserverpb.LeaseGrantRequest", request.encode_to_vec())
        }
        Command::LeaseRevoke(request) => {
            describe("lease_revoke", "etcdserverpb.LeaseRevokeRequest", request.encode_to_vec())
        }
        command => op(command).name().to_owned(),
    }
}

fn response_bytes(applied: &ApplyResult) -> usize {
    match &applied.response {
        Ok(Response::Put(response)) => response.encoded_len(),
        Ok(Response::DeleteRange(response)) => response.encoded_len(),
        Ok(Response::Txn(response)) => response.encoded_len(),
        Ok(_) | Err(_) => 0,
    }
}

/// Returns the metric label of a command.
pub(crate) fn op(command: &Command) -> Op {
    match command.split_caller().1 {
        Command::Put(_) => Op::Put,
        Command::DeleteRange(_) => Op::DeleteRange,
        Command::Txn(_) => Op::Txn,
        Command::Compact(_) => Op::Compaction,
        Command::LeaseGrant(_) => Op::LeaseGrant,
        Command::LeaseRevoke(_) => Op::LeaseRevoke,
        Command::Alarm(_) | Command::SetReplica(_) | Command::PromoteReplica(_) | Command::SetQuota(_) => Op::Alarm,
        Command::Publish(_) => Op::ClusterMemberAttrSet,
        Command::Login(_) => Op::Authenticate,
        Command::Downgrade(_) => Op::DowngradeInfoSet,
        Command::Auth(change) => match change {
            Change::Enable(_) => Op::AuthEnable,
            Change::Disable(_) => Op::AuthDisable,
            Change::UserAdd(_) => Op::AuthUserAdd,
            Change::UserDelete(_) => Op::AuthUserDelete,
            Change::UserChangePassword(_) => Op::AuthUserChangePassword,
            Change::UserGrantRole(_) => Op::AuthUserGrantRole,
            Change::UserRevokeRole(_) => Op::AuthUserRevokeRole,
            Change::RoleAdd(_) => Op::AuthRoleAdd,
            Change::RoleDelete(_) => Op::AuthRoleDelete,
            Change::RoleGrantPermission(_) => Op::AuthRoleGrantPermission,
            Change::RoleRevokePermission(_) => Op::AuthRoleRevokePermission,
        },
        Command::WithCaller(_) => unreachable!("`split_caller` unwraps the caller"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_base::config::Config;
    use kelson_base::logging::capture_logs;

    #[test]
    fn slow_apply_is_counted_only_above_threshold() {
        let (metrics, clock) = (Arc::new(Metrics::new(&Config::for_test())), Clock::system());
        let meter = Meter::new(metrics.clone(), clock.clone(), Duration::from_secs(1000));
        meter.start_entry().finish(1, 0);
        assert_eq!(metrics.server.slow_apply.get(), 0);
        let entry = meter.start_entry();
        clock.skew(Duration::from_secs(2000).as_nanos() as i64);
        entry.finish(2, 0);
        assert_eq!(metrics.server.slow_apply.get(), 1);
    }

    #[test]
    fn slow_read_index_logs_etcd_warnings() {
        let clock = Clock::system();
        let meter = Meter::new(Arc::new(Metrics::new(&Config::for_test())), clock.clone(), Duration::MAX);
        let started = clock.now();
        assert_eq!(capture_logs(|| meter.record_read_index(started + Duration::from_secs(1000), &Ok(()))), "");
        clock.skew(Duration::from_secs(2000).as_nanos() as i64);
        let output = capture_logs(|| meter.record_read_index::<()>(started, &Err(Error::Timeout)));
        assert!(output.contains("waiting for ReadIndex response took too long, retrying"), "{output}");
        assert!(output.contains("timed out waiting for read index response"), "{output}");
    }

    #[test]
    fn rejected_proposal_is_not_counted_as_failed() {
        let metrics = Arc::new(Metrics::new(&Config::for_test()));
        let meter = Meter::new(metrics.clone(), Clock::system(), Duration::MAX);
        for error in [Error::TooManyRequests, Error::Stopped, Error::Timeout, Error::NoLeader] {
            meter.record_proposal(Op::Put, Duration::ZERO, &Err(error));
        }
        assert_eq!(metrics.server.proposals_failed.get(), 2);
    }
}

//! etcd's Maintenance service: status, alarms, hashes, snapshots, defragmentation, leadership
//! transfer and downgrade.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use kelson_base::blocking::Pool;
use kelson_base::config::go_parse::byte_size;
use kelson_base::config::{ETCD_VERSION, minor_of};
use kelson_base::metrics::Mvcc;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::{ApplyResult, Command, HashKv, QUOTA_ALARM, Response as StateResponse};
use prometheus::Histogram;
use tokio_stream::Stream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::authn::{Authenticator, Credentials, REPLICA};
use super::service_impl::service_impl;
use super::{Error, Limits, header};
use crate::maintenance::disk_usage::{DiskUsage, db_file_bytes};
use crate::raft::membership::Change;
use crate::raft::{self, Node};

pub mod snapshot;

pub(crate) use snapshot::{ChunkStream, SnapshotExporter, SnapshotSource};

/// The action of an Alarm request with which `kelson migrate` promotes a replica. `member_id` holds
/// the new revision. etcd and builds without promotion reject the action as unknown.
pub const PROMOTE_REPLICA: i32 = 100;

/// Metadata key of a Status request in which `kelson migrate` tells a replica its source's revision.
pub const SOURCE_REVISION: &str = "kelson-source-revision";
/// Metadata key of a Status response to `kelson migrate`. It is present if the member encrypts its
/// data at rest.
pub const ENCRYPTED: &str = "kelson-encrypted";

/// Metadata key sent by a client that will store the snapshot unencrypted without the user having
/// asked for that. A member with encryption at rest rejects the request before it starts a
/// snapshot. etcd ignores the key.
pub const UNLESS_ENCRYPTED: &str = "kelson-unless-encrypted";
/// Error message for a request rejected because of [`UNLESS_ENCRYPTED`].
pub(crate) const ENCRYPTED_MESSAGE: &str = "the member's data is encrypted: pass --encryption-key-file or --encryption-kms to \
     encrypt the snapshot, or --in-clear to save it unencrypted";

/// Maximum number of queued hash requests. One hash is computed at a time.
const QUEUED_HASHES_MAX: usize = 64;

/// etcd's `Maintenance` service.
#[derive(Clone)]
pub struct Maintenance {
    node: Arc<Node>,
    access: Arc<Authenticator>,
    limits: Limits,
    exporter: Arc<SnapshotExporter>,
    hash_pool: Pool,
    /// `None` for an in-memory member.
    disk_usage: Option<Arc<DiskUsage>>,
}

impl Maintenance {
    /// Creates the service. `snapshot` produces the data for the `Snapshot` RPC.
    pub fn new(
        access: Arc<Authenticator>,
        limits: Limits,
        snapshot: SnapshotSource,
        disk_usage: Option<Arc<DiskUsage>>,
    ) -> Self {
        let exporter = Arc::new(SnapshotExporter::new(snapshot, snapshot::Timeouts::default()));
        Self {
            node: access.node().clone(),
            access,
            limits,
            exporter,
            disk_usage,
            hash_pool: Pool::new(1, QUEUED_HASHES_MAX),
        }
    }

    /// Activates, deactivates or lists alarms. As in etcd, listing also goes through Raft.
    ///
    /// # Errors
    /// Fails if the action is unknown or the proposal is not committed in time.
    pub(crate) async fn alarm(&self, request: pb::AlarmRequest) -> Result<pb::AlarmResponse, Error> {
        pb::alarm_request::AlarmAction::try_from(request.action).map_err(|_| Error::UnknownAlarmAction)?;
        let ApplyResult { revision, response } = self.node.propose(Command::Alarm(request)).await?;
        let StateResponse::Alarm(mut alarms) = response? else { unreachable!("Alarm yields a list of alarms") };
        let pb::AlarmRequest { member_id, alarm, .. } = request;
        if request.action() == pb::alarm_request::AlarmAction::Deactivate
            && request.alarm() == pb::AlarmType::Nospace
            && self.node.store().stored_alarms().contains(&pb::AlarmMember { member_id, alarm: QUOTA_ALARM })
        {
            self.node.propose(Command::Alarm(pb::AlarmRequest { alarm: QUOTA_ALARM, ..request })).await?;
            alarms = vec![pb::AlarmMember { member_id, alarm }];
        }
        Ok(pb::AlarmResponse { header: header::at(&self.node, revision), alarms })
    }

    /// Starts or ends replica mode.
    async fn set_replica(&self, is_replica: bool) -> Result<pb::AlarmResponse, Error> {
        // The end is not checked against the members' entry formats, so only a replica proposes it.
        self.node.read_barrier().await?;
        if self.node.store().is_replica() != is_replica {
            self.node.propose(Command::SetReplica(is_replica)).await?.response?;
            tracing::info!(is_replica, "a migration has changed the cluster's replica mode");
        }
        Ok(pb::AlarmResponse { header: header::current(&self.node), alarms: Vec::new() })
    }

    /// Ends replica mode, and bumps the revision to `revision`.
    async fn promote_replica(&self, revision: i64) -> Result<pb::AlarmResponse, Error> {
        let ApplyResult { revision, response } = self.node.propose(Command::PromoteReplica(revision)).await?;
        response?;
        tracing::info!(revision, "the replica is promoted; all earlier revisions are compacted");
        Ok(pb::AlarmResponse { header: header::at(&self.node, revision), alarms: Vec::new() })
    }

    /// Returns this member's status, without contacting its peers.
    pub fn status(&self) -> pb::StatusResponse {
        let (raft, store) = (self.node.status(), self.node.store());
        let db_size_in_use = saturating_i64(self.node.db_bytes());
        let mut errors: Vec<String> = Vec::new();
        if raft.leader.is_none() {
            errors.push(Error::from(raft::Error::NoLeader).message().into_owned());
        }
        errors.extend(store.alarms().iter().map(format_alarm));
        errors.extend(self.node.hang().map(|hang| hang.to_string()));
        errors.extend(self.node.storage().warnings());
        pb::StatusResponse {
            header: header::current(&self.node),
            version: ETCD_VERSION.into(),
            // A compaction may have run between the two size readings.
            db_size: saturating_i64(db_file_bytes(&self.node)).max(db_size_in_use),
            leader: raft.leader.unwrap_or(0),
            raft_index: raft.committed_index,
            raft_term: raft.term,
            raft_applied_index: raft.applied_index,
            errors,
            db_size_in_use,
            is_learner: raft.is_learner,
            storage_version: store.cluster_version(),
            // etcd reports a disabled quota as the negative flag value.
            db_size_quota: self.limits.quota_bytes.map_or(-1, saturating_i64),
            downgrade_info: Some(store.downgrade().map_or_else(pb::DowngradeInfo::default, |target_version| {
                pb::DowngradeInfo { enabled: true, target_version }
            })),
        }
    }

    /// Returns etcd's KV hash at a revision, where 0 means the latest. For the revision of a
    /// compaction, returns the hash from before that compaction.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future.
    pub(crate) async fn hash_kv(&self, request: pb::HashKvRequest) -> Result<pb::HashKvResponse, Error> {
        let HashKv { hash, compact_revision, revision } =
            match self.node.storage().state.compactions.hash(request.revision).await {
                Some(hash) => hash,
                None => self.hash_at(request.revision, |mvcc| &mvcc.hash_rev_seconds).await?,
            };
        let header = header::current(&self.node);
        Ok(pb::HashKvResponse { header, hash, compact_revision, hash_revision: revision })
    }

    /// Returns a hash of all retained revisions. As in etcd, it is comparable only with other
    /// results of this RPC.
    ///
    /// # Errors
    /// Fails if too many requests are queued or the member is shutting down.
    pub(crate) async fn hash(&self) -> Result<pb::HashResponse, Error> {
        let hash = self.hash_at(0, |mvcc| &mvcc.hash_seconds).await?.hash;
        Ok(pb::HashResponse { header: header::current(&self.node), hash })
    }

    /// Transfers leadership to another member and waits for the transfer to complete.
    ///
    /// # Errors
    /// Fails if this member is not the leader, the target is not a voter or the transfer times out.
    pub(crate) async fn move_leader(&self, request: pb::MoveLeaderRequest) -> Result<pb::MoveLeaderResponse, Error> {
        let status = self.node.status();
        if status.leader != Some(status.member_id) {
            return Err(raft::Error::NotLeader.into());
        }
        self.node.change_membership(Change::MoveLeader(request.target_id)).await?;
        Ok(pb::MoveLeaderResponse { header: None })
    }

    /// Validates, enables or cancels a downgrade. As in etcd, the target must be the previous minor
    /// version.
    ///
    /// etcd lowers the cluster version a few seconds later, once the leader has checked all
    /// members. kelson lowers it immediately, because its storage format does not change; see
    /// [`Meta::cluster_version`](kelson_store::state::meta::Meta::cluster_version). etcd also ends the
    /// downgrade once all members run the older release, which kelson members never do.
    ///
    /// # Errors
    /// Fails if the action or target is invalid, a downgrade is already in progress or no leader
    /// responds in time.
    pub(crate) async fn downgrade(&self, request: pb::DowngradeRequest) -> Result<pb::DowngradeResponse, Error> {
        use pb::downgrade_request::DowngradeAction;
        let action = DowngradeAction::try_from(request.action).map_err(|_| Error::UnknownDowngradeAction)?;
        self.node.read_barrier().await?;
        let store = self.node.store();
        // The response carries the cluster version from before the change.
        let version = store.cluster_version();
        match action {
            DowngradeAction::Validate => drop(self.downgrade_target(&request.version)?),
            DowngradeAction::Enable => {
                let target_version = self.downgrade_target(&request.version).inspect_err(|error| {
                    tracing::warn!(error = %error.message(), "reject downgrade request");
                })?;
                self.set_downgrade(pb::DowngradeInfo { enabled: true, target_version }).await?;
            }
            DowngradeAction::Cancel if store.downgrade().is_none() => {
                tracing::warn!(error = "etcdserver: no inflight downgrade job", "failed to cancel downgrade");
            }
            DowngradeAction::Cancel => self.set_downgrade(pb::DowngradeInfo::default()).await?,
        }
        Ok(pb::DowngradeResponse { header: header::current(&self.node), version: minor_of(&version).to_owned() })
    }

    /// Checks that the cluster can downgrade to `version` and returns it as `major.minor.0`.
    fn downgrade_target(&self, version: &str) -> Result<String, Error> {
        let store = self.node.store();
        let (major, minor) = parse_major_minor(version)?;
        if (major, minor.saturating_add(1)) != parse_major_minor(&store.cluster_version())? {
            return Err(Error::DowngradeTarget);
        }
        match store.downgrade() {
            Some(_) => Err(Error::DowngradeInProgress),
            None => Ok(format!("{major}.{minor}.0")),
        }
    }

    async fn set_downgrade(&self, info: pb::DowngradeInfo) -> Result<(), Error> {
        let ApplyResult { response, .. } = self.node.propose(Command::Downgrade(info)).await?;
        response?;
        Ok(())
    }

    /// Waits for background space reclamation, so that the next `Status` reports the final size.
    /// The member keeps serving requests.
    ///
    /// # Errors
    /// Fails if a data file or the manifest cannot be written.
    pub(crate) async fn defragment(&self) -> Result<pb::DefragmentResponse, Status> {
        tracing::info!("starting defragment");
        let meter = self.node.meter();
        let started = meter.clock.now();
        if let Some(disk_usage) = &self.disk_usage {
            disk_usage.reclaim().await.map_err(|error| Status::unknown(format!("failed to defragment: {error}")))?;
        }
        meter.metrics.disk.backend_defrag_seconds.observe(meter.since(started).as_secs_f64());
        tracing::info!("finished defragment");
        Ok(pb::DefragmentResponse { header: None })
    }

    async fn hash_at(&self, revision: i64, histogram: fn(&Mvcc) -> &Histogram) -> Result<HashKv, Error> {
        let (store, meter) = (Arc::clone(self.node.store()), self.node.meter());
        let started = meter.clock.now();
        let hash = self.hash_pool.run(move || store.hash_kv(revision)).await??;
        histogram(&meter.metrics.mvcc).observe(meter.since(started).as_secs_f64());
        Ok(hash)
    }
}

/// A snapshot stream that records its duration on drop. As in etcd, incomplete transfers count too.
struct MeteredSnapshot {
    chunks: ChunkStream,
    started: Duration,
    sent_bytes: u64,
    /// etcd storage version of the snapshot.
    version: String,
    node: Arc<Node>,
}

impl Stream for MeteredSnapshot {
    type Item = Result<pb::SnapshotResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let item = ready!(self.chunks.as_mut().poll_next(cx));
        match &item {
            Some(Ok(part)) => self.sent_bytes += part.blob.len() as u64,
            Some(Err(_)) => {}
            None => tracing::info!(
                "total-bytes" = self.sent_bytes,
                size = byte_size(self.sent_bytes),
                took = ?self.node.meter().since(self.started),
                "storage-version" = self.version,
                "successfully sent database snapshot to client"
            ),
        }
        Poll::Ready(item.map(|part| part.map(|part| pb::SnapshotResponse { version: self.version.clone(), ..part })))
    }
}

impl Drop for MeteredSnapshot {
    fn drop(&mut self) {
        let meter = self.node.meter();
        meter.metrics.disk.backend_snapshot_seconds.observe(meter.since(self.started).as_secs_f64());
    }
}

/// Converts a size to the API's integer type.
fn saturating_i64(size: u64) -> i64 {
    i64::try_from(size).unwrap_or(i64::MAX)
}

/// Formats an alarm as etcd does in `StatusResponse.errors`.
fn format_alarm(alarm: &pb::AlarmMember) -> String {
    // Go's protobuf text format omits zero fields.
    match alarm.member_id {
        0 => format!("alarm:{}", alarm.alarm().as_str_name()),
        id => format!("memberID:{id} alarm:{}", alarm.alarm().as_str_name()),
    }
}

/// Parses `major.minor` or `major.minor.patch[-prerelease][+metadata]`, as etcd does.
fn parse_major_minor(text: &str) -> Result<(u64, u64), Error> {
    let number = |part: &str| part.parse::<u64>().map_err(|_| Error::DowngradeFormat);
    let mut parts = text.splitn(3, '.');
    let (Some(major), Some(minor)) = (parts.next(), parts.next()) else { return Err(Error::DowngradeFormat) };
    if let Some(patch) = parts.next() {
        let (patch, metadata) = patch.split_once('+').map_or((patch, None), |(patch, rest)| (patch, Some(rest)));
        let (patch, release) = patch.split_once('-').map_or((patch, None), |(patch, rest)| (patch, Some(rest)));
        number(patch)?;
        let is_identifier =
            |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        if !release.into_iter().chain(metadata).flat_map(|rest| rest.split('.')).all(is_identifier) {
            return Err(Error::DowngradeFormat);
        }
    }
    Ok((number(major)?, number(minor)?))
}

service_impl!(
    /// The RPCs of `etcdserverpb.Maintenance`.
    impl pb::maintenance_server::Maintenance for Maintenance {
        type SnapshotStream = ChunkStream;

        async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Result<Response<pb::AlarmResponse>, Status> {
            let (credentials, request) = (Credentials::from(&request), request.into_inner());
            if credentials.is_replicator() && request.action == PROMOTE_REPLICA {
                self.access.require_root(&credentials).await?;
                return Ok(Response::new(self.promote_replica(request.member_id.cast_signed()).await?));
            }
            if request.action() == pb::alarm_request::AlarmAction::Get {
                self.access.require_user(&credentials).await?;
            } else {
                self.access.require_root(&credentials).await?;
                if credentials.is_replicator() && request.alarm == pb::AlarmType::None as i32 {
                    let is_replica = request.action() == pb::alarm_request::AlarmAction::Activate;
                    return Ok(Response::new(self.set_replica(is_replica).await?));
                }
            }
            Ok(Response::new(Self::alarm(self, request).await?))
        }

        async fn status(&self, request: Request<pb::StatusRequest>) -> Result<Response<pb::StatusResponse>, Status> {
            let credentials = Credentials::from(&request);
            self.access.require_user(&credentials).await?;
            let mut response = Response::new(Self::status(self));
            if credentials.is_replicator() {
                let mode = if self.node.store().is_replica() { "true" } else { "false" };
                response.metadata_mut().insert(REPLICA, MetadataValue::from_static(mode));
                if self.node.storage().is_encrypted() {
                    response.metadata_mut().insert(ENCRYPTED, MetadataValue::from_static("true"));
                }
            }
            let reported = request.metadata().get(SOURCE_REVISION).and_then(|text| text.to_str().ok()?.parse().ok());
            if let Some(revision) = reported {
                self.access.require_root(&credentials).await?;
                let meter = self.node.meter();
                meter.metrics.server.replica_source_revision.set(revision);
                meter.metrics.server.replica_heard_time.set(meter.clock.unix_time().as_secs().cast_signed());
            }
            Ok(response)
        }

        async fn defragment(
            &self,
            request: Request<pb::DefragmentRequest>,
        ) -> Result<Response<pb::DefragmentResponse>, Status> {
            self.access.require_root(&Credentials::from(&request)).await?;
            Self::defragment(self).await.map(Response::new)
        }

        async fn hash(&self, request: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
            self.access.require_root(&Credentials::from(&request)).await?;
            Ok(Response::new(Self::hash(self).await?))
        }

        async fn hash_kv(&self, request: Request<pb::HashKvRequest>) -> Result<Response<pb::HashKvResponse>, Status> {
            self.access.require_root(&Credentials::from(&request)).await?;
            Ok(Response::new(Self::hash_kv(self, request.into_inner()).await?))
        }

        async fn snapshot(&self, request: Request<pb::SnapshotRequest>) -> Result<Response<ChunkStream>, Status> {
            self.access.require_root(&Credentials::from(&request)).await?;
            if request.metadata().contains_key(UNLESS_ENCRYPTED) && self.node.storage().is_encrypted() {
                return Err(Status::failed_precondition(ENCRYPTED_MESSAGE));
            }
            let started = self.node.meter().clock.now();
            let (chunks, version, node) =
                (self.exporter.send()?, self.node.store().cluster_version(), self.node.clone());
            Ok(Response::new(Box::pin(MeteredSnapshot { chunks, started, sent_bytes: 0, version, node })))
        }

        async fn move_leader(
            &self,
            request: Request<pb::MoveLeaderRequest>,
        ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
            self.access.require_root(&Credentials::from(&request)).await?;
            Ok(Response::new(Self::move_leader(self, request.into_inner()).await?))
        }

        async fn downgrade(
            &self,
            request: Request<pb::DowngradeRequest>,
        ) -> Result<Response<pb::DowngradeResponse>, Status> {
            self.access.require_root(&Credentials::from(&request)).await?;
            Ok(Response::new(Self::downgrade(self, request.into_inner()).await?))
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_parsing_matches_etcd() {
        for good in ["3.6", "3.6.0", "3.6.12", "3.6.0-alpha.1", "3.6.0+x-1", "03.6"] {
            assert_eq!(parse_major_minor(good), Ok((3, 6)), "{good}");
        }
        for bad in ["", "3", "x", "3.x", "3.6.", "3.6.1.1", "3.-6", "v3.6", "3.6.0-", "3.6.0-a b", "3.6.0+a..b"] {
            assert_eq!(parse_major_minor(bad), Err(Error::DowngradeFormat), "{bad}");
        }
    }

    #[test]
    fn alarm_format_matches_etcd() {
        let alarm = pb::AlarmMember { member_id: 7, alarm: pb::AlarmType::Nospace.into() };
        assert_eq!(format_alarm(&alarm), "memberID:7 alarm:NOSPACE");
    }
}

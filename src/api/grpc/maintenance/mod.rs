//! The Maintenance service: status, alarms, hashes, a copy of the data, and the levers of an operator.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use prometheus::Histogram;
use tokio_stream::Stream;
use tonic::{Request, Response, Status};

use super::authn::{Authenticator, Credentials};
use super::{Error, Limits, header};
use crate::base::blocking::Pool;
use crate::config::go_parse::byte_size;
use crate::config::{ETCD_VERSION, minor_of};
use crate::metrics::Mvcc;
use crate::proto::etcdserverpb as pb;
use crate::raft::membership::Change;
use crate::raft::{self, Node};
use crate::state::{ApplyResult, Command, HashKv, Response as StateResponse};

pub mod snapshot;

pub use snapshot::{ChunkStream, SnapshotExport, SnapshotExporter, SnapshotSource};

/// In the head of a request for a snapshot that is going to lie in clear, though nobody has asked for that. A member that encrypts its
/// data then refuses, before it has begun one; etcd takes no notice.
pub const UNLESS_ENCRYPTED: &str = "kelson-unless-encrypted";
/// What it says then.
const ENCRYPTED_MESSAGE: &str = "the member's data is encrypted: pass --encryption-key-file or --encryption-kms to encrypt the snapshot, or \
     --in-clear to save it unencrypted";

/// Hashes of everything that wait for the one being computed.
const QUEUED_HASHES_MAX: usize = 64;

/// etcd's `Maintenance` service.
#[derive(Clone)]
pub struct Maintenance {
    node: Arc<Node>,
    access: Arc<Authenticator>,
    limits: Limits,
    exporter: Arc<SnapshotExporter>,
    hash_pool: Pool,
}

impl Maintenance {
    /// Serves the node, with copies from `snapshot`.
    pub fn new(access: Arc<Authenticator>, limits: Limits, snapshot: SnapshotSource) -> Self {
        let exporter = Arc::new(SnapshotExporter::new(snapshot, snapshot::Timeouts::default()));
        Self { node: access.node().clone(), access, limits, exporter, hash_pool: Pool::new(1, QUEUED_HASHES_MAX) }
    }

    /// Raises, lowers or lists alarms; listing goes through the log too, as in etcd.
    ///
    /// # Errors
    /// [`Error::AlarmAction`]; the proposal's fate.
    pub async fn alarm(&self, request: pb::AlarmRequest) -> Result<pb::AlarmResponse, Error> {
        pb::alarm_request::AlarmAction::try_from(request.action).map_err(|_| Error::UnknownAlarmAction)?;
        let ApplyResult { revision, response } = self.node.propose(Command::Alarm(request)).await?;
        let StateResponse::Alarm(alarms) = response? else { unreachable!("Alarm yields a list of alarms") };
        Ok(pb::AlarmResponse { header: header::at(&self.node, revision), alarms })
    }

    /// How this member is, without asking another.
    pub fn status(&self) -> pb::StatusResponse {
        let (raft, store) = (self.node.status(), self.node.store());
        let db_size_in_use = saturating_i64(self.node.db_bytes());
        let mut errors: Vec<String> = Vec::new();
        if raft.leader.is_none() {
            errors.push(Error::from(raft::Error::NoLeader).message().into_owned());
        }
        errors.extend(store.alarms().iter().map(format_alarm));
        errors.extend(self.node.warnings());
        pb::StatusResponse {
            header: header::current(&self.node),
            version: ETCD_VERSION.into(),
            // A compaction may have come between the two.
            db_size: saturating_i64(self.node.db_file_bytes()).max(db_size_in_use),
            leader: raft.leader.unwrap_or(0),
            raft_index: raft.committed_index,
            raft_term: raft.term,
            raft_applied_index: raft.applied_index,
            errors,
            db_size_in_use,
            is_learner: raft.is_learner,
            storage_version: store.cluster_version(),
            // etcd reports a quota that is off as the negative number that turned it off.
            db_size_quota: self.limits.quota_bytes.map_or(-1, saturating_i64),
            downgrade_info: Some(store.downgrade().map_or_else(pb::DowngradeInfo::default, |target_version| {
                pb::DowngradeInfo { enabled: true, target_version }
            })),
        }
    }

    /// A hash of the state at a revision, 0 = the newest, computed as etcd computes it; at that of a compaction it is the one
    /// of before.
    ///
    /// # Errors
    /// A compacted or future revision.
    pub async fn hash_kv(&self, request: pb::HashKvRequest) -> Result<pb::HashKvResponse, Error> {
        let HashKv { hash, compact_revision, revision } = match self.node.compaction_hash(request.revision).await {
            Some(hash) => hash,
            None => self.hash_at(request.revision, |mvcc| &mvcc.hash_rev_seconds).await?,
        };
        let header = header::current(&self.node);
        Ok(pb::HashKvResponse { header, hash, compact_revision, hash_revision: revision })
    }

    /// A hash of everything kept. As etcd's it compares with nothing but itself.
    ///
    /// # Errors
    /// The member stops.
    pub async fn hash(&self) -> Result<pb::HashResponse, Error> {
        let hash = self.hash_at(0, |mvcc| &mvcc.hash_seconds).await?.hash;
        Ok(pb::HashResponse { header: header::current(&self.node), hash })
    }

    /// Hands the leadership to another member and waits until it has it.
    ///
    /// # Errors
    /// Not the leader; no such voter; the other did not take it in time.
    pub async fn move_leader(&self, request: pb::MoveLeaderRequest) -> Result<pb::MoveLeaderResponse, Error> {
        let status = self.node.status();
        if status.leader != Some(status.member_id) {
            return Err(raft::Error::NotLeader.into());
        }
        self.node.change_membership(Change::MoveLeader(request.target_id)).await?;
        Ok(pb::MoveLeaderResponse { header: None })
    }

    /// Goes back to an older release, or looks whether that could be done, or goes on with this one. By etcd's rule it is
    /// one minor version back. etcd's cluster acts as the older release within a few seconds, once its leader has looked at
    /// all members; here it does at once, for members keep their data as before: see
    /// [`Meta::cluster_version`](crate::state::meta::Meta::cluster_version). etcd ends a downgrade by itself when all members
    /// run the older release, which ours never do.
    ///
    /// # Errors
    /// [`Error::DowngradeAction`], [`Error::DowngradeFormat`], [`Error::DowngradeTarget`], [`Error::DowngradeInProgress`]; no
    /// leader in time.
    pub async fn downgrade(&self, request: pb::DowngradeRequest) -> Result<pb::DowngradeResponse, Error> {
        use pb::downgrade_request::DowngradeAction;
        let action = DowngradeAction::try_from(request.action).map_err(|_| Error::UnknownDowngradeAction)?;
        self.node.read_barrier().await?;
        let store = self.node.store();
        // Answered is what the cluster acted as before.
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

    /// The release that a request names, if the cluster can go back to it.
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

    /// Waits for what compaction gives back in the background anyway, so that the next status has the size that is left. The member
    /// serves meanwhile.
    pub async fn defragment(&self) -> pb::DefragmentResponse {
        tracing::info!("starting defragment");
        let meter = self.node.meter();
        let started = meter.clock.now();
        self.node.reclaim().await;
        meter.metrics.disk.backend_defrag_seconds.observe(meter.since(started).as_secs_f64());
        tracing::info!("finished defragment");
        pb::DefragmentResponse { header: None }
    }

    async fn hash_at(&self, revision: i64, histogram: fn(&Mvcc) -> &Histogram) -> Result<HashKv, Error> {
        let (store, meter) = (Arc::clone(self.node.store()), self.node.meter());
        let started = meter.clock.now();
        let hash = self.hash_pool.run(move || store.hash_kv(revision)).await??;
        histogram(&meter.metrics.mvcc).observe(meter.since(started).as_secs_f64());
        Ok(hash)
    }
}

/// A copy being sent; its end is counted, whether all of it was taken or not, as etcd does.
struct MeteredSnapshot {
    chunks: ChunkStream,
    started: Duration,
    sent_bytes: u64,
    /// Which release's format it has.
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

/// A size as the API has it.
fn saturating_i64(size: u64) -> i64 {
    i64::try_from(size).unwrap_or(i64::MAX)
}

/// An alarm as etcd prints it in a status.
fn format_alarm(alarm: &pb::AlarmMember) -> String {
    // As Go prints a message: what is zero is not printed.
    match alarm.member_id {
        0 => format!("alarm:{}", alarm.alarm().as_str_name()),
        id => format!("memberID:{id} alarm:{}", alarm.alarm().as_str_name()),
    }
}

/// `major.minor` of a version, by etcd's rule: `major.minor` or `major.minor.patch`, which may have a suffix.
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

#[tonic::async_trait]
impl pb::maintenance_server::Maintenance for Maintenance {
    type SnapshotStream = ChunkStream;

    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Result<Response<pb::AlarmResponse>, Status> {
        let (credentials, request) = (Credentials::from(&request), request.into_inner());
        if request.action() == pb::alarm_request::AlarmAction::Get {
            self.access.require_user(&credentials).await?;
        } else {
            self.access.require_root(&credentials).await?;
        }
        Ok(Response::new(Self::alarm(self, request).await?))
    }

    async fn status(&self, request: Request<pb::StatusRequest>) -> Result<Response<pb::StatusResponse>, Status> {
        self.access.require_user(&Credentials::from(&request)).await?;
        Ok(Response::new(Self::status(self)))
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        self.access.require_root(&Credentials::from(&request)).await?;
        Ok(Response::new(Self::defragment(self).await))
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
        if request.metadata().contains_key(UNLESS_ENCRYPTED) && self.node.is_encrypted() {
            return Err(Status::failed_precondition(ENCRYPTED_MESSAGE));
        }
        let started = self.node.meter().clock.now();
        let (chunks, version, node) = (self.exporter.send()?, self.node.store().cluster_version(), self.node.clone());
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

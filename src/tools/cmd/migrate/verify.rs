//! Compares a target with its source at one revision: by hash where possible, else key by key.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{try_join, try_join_all};
use kelson_base::proto::{etcdserverpb as pb, mvccpb};
use kelson_base::{escape, task};
use kelson_store::state::{HashKv, View};
use tonic::{Code, Response, Status};

use super::cluster::Cluster;
use super::connection::{ALL_KEYS, Connection, within};
use super::error::{Error, Result};

/// Page size of a key-by-key comparison.
const PAGE_KEYS: i64 = 500;
/// Number of events that [`check_overlap`] looks up. A revision can have millions.
const OVERLAP_EVENTS_MAX: usize = 100;
/// Timeout of a call that may read the whole store.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for which a comparison waits for a cluster's slower members.
const MEMBER_GRACE: Duration = Duration::from_secs(2);
/// The revision that means "latest" in a request.
const LATEST_REVISION: i64 = 0;

/// Reads one copy of the data.
pub(crate) enum Reader {
    /// The state of a standby directory.
    Local(Arc<View>),
    /// A member of a running cluster.
    Member(Connection),
}

/// The copies of the data that a comparison reads.
pub(crate) struct Copies {
    /// There is at least one.
    pub readers: Vec<Reader>,
    /// The target's endpoints that have no reader.
    pub omitted: Vec<String>,
}

/// A comparison that found both sides equal.
#[derive(Clone)]
pub(crate) struct Verified {
    /// The revision that was compared.
    pub revision: i64,
    /// The common hash; `None` if the keys were compared instead.
    pub hash: Option<u32>,
    /// The target's endpoints that were not compared.
    pub omitted: Vec<String>,
}

impl fmt::Display for Verified {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.hash {
            Some(hash) => write!(out, "with the same hash, {hash}")?,
            None => out.write_str("compared key by key")?,
        }
        if !self.omitted.is_empty() {
            write!(out, " (not compared: {})", self.omitted.join(", "))?;
        }
        Ok(())
    }
}

impl Copies {
    /// Returns a reader for each member of `cluster` that responds, except for an etcd leader that
    /// has a follower. It would renew no lease while it hashes, and an expiry ruins the copy.
    pub(crate) async fn of(cluster: Cluster) -> Result<Self> {
        let mut members = cluster.survey_for_hash(MEMBER_GRACE).await?;
        if members.iter().any(|(_, status)| !status.is_leader()) {
            members.retain(|(_, status)| !status.is_etcd_leader());
        }
        let readers: Vec<_> = members.into_iter().map(|(member, _)| Reader::Member(member)).collect();
        let mut omitted = cluster.endpoints();
        omitted.retain(|endpoint| readers.iter().all(|reader| reader.name() != endpoint));
        Ok(Self { readers, omitted })
    }
}

impl Reader {
    fn name(&self) -> &str {
        match self {
            Self::Local(_) => "the local copy",
            Self::Member(member) => member.endpoint(),
        }
    }

    /// Returns `None` if the revision has been compacted.
    async fn hash(&self, revision: i64) -> Result<Option<HashKv>> {
        let member = match self {
            Self::Member(member) => member,
            Self::Local(view) => {
                let view = view.clone();
                let hash = task::spawn_blocking(move || view.hash_kv(revision)).await;
                return hash.map_err(local_error)?.map(Some).map_err(local_error);
            }
        };
        let response =
            scan(member, member.session.maintenance().hash_kv(member.request(pb::HashKvRequest { revision }))).await?;
        Ok(response.map(|response| {
            // Older etcd releases hash the latest revision without setting `hash_revision`.
            let latest = response.header.map_or(0, |header| header.revision);
            let named = [revision, response.hash_revision].into_iter().find(|&named| named != LATEST_REVISION);
            HashKv {
                hash: response.hash,
                compact_revision: response.compact_revision,
                revision: named.unwrap_or(latest),
            }
        }))
    }

    /// Returns `None` if the revision has been compacted.
    async fn range(&self, range: &pb::RangeRequest) -> Result<Option<pb::RangeResponse>> {
        match self {
            Self::Local(view) => view.range(range).map(Some).map_err(local_error),
            Self::Member(member) => scan(member, member.range(range.clone())).await,
        }
    }
}

fn local_error(error: impl fmt::Display) -> Error {
    Error::Fatal(format!("cannot read the local copy: {error}"))
}

async fn scan<T>(member: &Connection, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<Option<T>> {
    match within(SCAN_TIMEOUT, call).await {
        Ok(response) => Ok(Some(response.into_inner())),
        Err(status) if status.code() == Code::OutOfRange && status.message().contains("compacted") => Ok(None),
        Err(status) => Err(member.failure(&status)),
    }
}

/// Compares every one of `copies` with `source` at `revision`. The source was last seen compacted
/// at `compacted`. Returns `None` if a later compaction got in the way.
pub(crate) async fn compare(
    source: &Cluster,
    copies: Copies,
    revision: i64,
    compacted: i64,
) -> Result<Option<Verified>> {
    let Copies { readers: copies, omitted } = copies;
    // An etcd member applies no writes while it hashes. Spare the leader, and the first endpoint,
    // to which the listener forwards.
    let mut members = source.survey_for_hash(MEMBER_GRACE).await?;
    let follower = members.iter().rposition(|(_, status)| !status.is_leader());
    let source = Reader::Member(members.swap_remove(follower.unwrap_or(0)).0);

    // For the revision of a compaction, etcd returns an error or the hash from before it.
    let requested = if revision == compacted { LATEST_REVISION } else { revision };
    let hashes: Vec<_> = copies.iter().map(|copy| copy.hash(requested)).collect();
    let (expected, hashes) = try_join(source.hash(requested), try_join_all(hashes)).await?;
    // The probe for compactions cannot see one at revision 1.
    let Some(expected) = expected.filter(|hash| hash.compact_revision <= compacted.max(1)) else { return Ok(None) };
    let scope = |hash: &HashKv| (hash.revision, hash.compact_revision.max(0));

    let mut verified = Verified { revision, hash: Some(expected.hash), omitted };
    let mut equal_by_keys = None;
    for (copy, hash) in copies.iter().zip(hashes) {
        let comparable = hash.filter(|hash| hash.revision == revision && scope(hash) == scope(&expected));
        if comparable.is_some_and(|hash| hash.hash == expected.hash) || hash.is_some() && hash == equal_by_keys {
            continue;
        }
        let keys = compare_keys(&source, copy, revision).await?;
        // Without a live key, etcd also hashes the versions that a compaction has yet to remove.
        if let Some(hash) = comparable.filter(|_| keys != Some(0)) {
            return Err(Error::Diverged(format!(
                "hash mismatch at revision {revision}: {} has {}, and {} has {}",
                source.name(),
                expected.hash,
                copy.name(),
                hash.hash
            )));
        }
        if keys.is_none() {
            return Ok(None);
        }
        verified.hash = None;
        equal_by_keys = hash;
    }
    Ok(Some(verified))
}

/// Compares every key at `revision`. Returns their number, or `None` if the revision is compacted.
async fn compare_keys(source: &Reader, copy: &Reader, revision: i64) -> Result<Option<usize>> {
    let mut range =
        pb::RangeRequest { key: ALL_KEYS, range_end: ALL_KEYS, revision, limit: PAGE_KEYS, ..Default::default() };
    let mut keys = 0;
    loop {
        let (Some(expected), Some(found)) = try_join(source.range(&range), copy.range(&range)).await? else {
            return Ok(None);
        };
        let equal = expected.kvs.iter().zip(&found.kvs).take_while(|(expected, found)| expected == found).count();
        let unequal = [expected.kvs.get(equal), found.kvs.get(equal)];
        if let Some(key) = unequal.into_iter().flatten().map(|record| record.key()).min() {
            return Err(difference(source.name(), copy, key, revision));
        }
        keys += equal;
        let Some(last) = expected.kvs.last().filter(|_| expected.more || found.more) else { return Ok(Some(keys)) };
        range.key = [last.key(), &[0]].concat().into();
    }
}

/// Checks that the source's `events`, whose revision the copy already has, match the copy.
pub(crate) async fn check_overlap(source: &str, copy: &Reader, events: &[mvccpb::Event]) -> Result<()> {
    // Backwards, because only the last change to a key in a revision can be read.
    let mut checked = Vec::new();
    for event in events.iter().rev().take(OVERLAP_EVENTS_MAX) {
        let Some(record) = event.kv.as_ref().filter(|record| !checked.contains(&record.key())) else { continue };
        checked.push(record.key());
        let revision = record.mod_revision();
        let range = pb::RangeRequest { key: Bytes::copy_from_slice(record.key()), revision, ..Default::default() };
        let expected = (event.r#type() == mvccpb::event::EventType::Put).then_some(record);
        if copy.range(&range).await?.is_some_and(|found| found.kvs.first() != expected) {
            return Err(difference(source, copy, record.key(), revision));
        }
    }
    Ok(())
}

fn difference(source: &str, copy: &Reader, key: &[u8], revision: i64) -> Error {
    let key = escape::name(key);
    Error::Diverged(format!("{} does not match {source} at revision {revision}: key {key} differs", copy.name()))
}

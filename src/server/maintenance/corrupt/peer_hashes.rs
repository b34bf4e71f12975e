//! Collects the hashes of all members at one revision, for the corruption checks.
//!
//! Hashing a large store is slow, so it runs on the blocking pool, and all requests and retries are
//! bounded.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kelson_base::proto::peer::HashKvRequest;
use kelson_store::state::{self, HashKv, Store};
use tonic::Code;

use super::{Error, HashReport, PeerHash};
use crate::raft::transport::{CallError, Peer};
use crate::raft::{self, Node};

/// Timeout for one hash request.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of attempts for a peer that is behind. A follower learns of the latest commit only with
/// the leader's next message.
const BEHIND_ATTEMPTS: u32 = 5;
const BEHIND_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of rounds: the first, one after a concurrent compaction, and one at the slowest
/// member's revision.
const ROUNDS_MAX: u32 = 3;

/// Collects the hashes at the revision chosen by `pick_revision`, where 0 means the latest. Retries
/// to make all peers comparable, and returns the last round even if some are not.
///
/// # Errors
/// Returns [`Error::Hash`] if the local hash is unavailable at that revision.
pub(crate) async fn collect_hashes(node: &Node, pick_revision: impl Fn(&Store) -> i64) -> Result<HashReport, Error> {
    let mut last: Option<HashReport> = None;
    let mut lowest = None;
    for _ in 0..ROUNDS_MAX {
        let local = match local_hash(node, lowest.take().unwrap_or_else(|| pick_revision(node.store()))).await {
            Ok(local) => local,
            // A concurrent compaction removed the revision. Use the previous round if there is one,
            // and retry otherwise.
            Err(Error::Hash(state::Error::Compacted)) if last.is_some() => break,
            Err(Error::Hash(state::Error::Compacted)) => continue,
            Err(error) => return Err(error),
        };
        let round =
            HashReport { local_id: node.status().member_id, local, peers: fetch_all(node, local.revision).await };
        lowest = lowest_lagging_revision(node, &round).await;
        let is_overtaken = round.peers.iter().any(|(_, response)| match response {
            PeerHash::Hash(hash, _) => hash.compact_revision > local.compact_revision,
            PeerHash::Compacted => true,
            PeerHash::Behind | PeerHash::Unavailable(_) => false,
        });
        last = Some(round);
        if lowest.is_none() && !is_overtaken {
            break;
        }
    }
    last.ok_or(Error::Hash(state::Error::Compacted))
}

/// Returns the current revision of the slowest lagging peer, at which all members can be compared.
/// Returns `None` if no peer lags.
async fn lowest_lagging_revision(node: &Node, round: &HashReport) -> Option<i64> {
    let lagging = round.peers.iter().filter(|(_, response)| *response == PeerHash::Behind);
    let responses = join_all(lagging.map(|(id, _)| fetch_with_retry(node, *id, 0))).await;
    let newest = responses.into_iter().filter_map(|response| match response {
        PeerHash::Hash(hash, _) => Some(hash.revision),
        PeerHash::Behind | PeerHash::Compacted | PeerHash::Unavailable(_) => None,
    });
    newest.min().map(|newest| newest.min(round.local.revision))
}

async fn local_hash(node: &Node, revision: i64) -> Result<HashKv, Error> {
    let (store, meter) = (Arc::clone(node.store()), node.meter());
    let started = meter.clock.now();
    let hash = match kelson_base::blocking::spawn(move || store.hash_kv(revision)).await {
        Ok(hash) => hash?,
        Err(failed) if failed.is_panic() => std::panic::resume_unwind(failed.into_panic()),
        // The runtime is shutting down.
        Err(_) => return Err(raft::Error::Stopped.into()),
    };
    meter.metrics.mvcc.hash_rev_seconds.observe(meter.since(started).as_secs_f64());
    Ok(hash)
}

async fn fetch_all(node: &Node, revision: i64) -> Vec<(u64, PeerHash)> {
    let local_id = node.status().member_id;
    let peer_ids = node.members().into_iter().map(|member| member.id).filter(|id| *id != local_id);
    join_all(peer_ids.map(async |id| (id, fetch_with_retry(node, id, revision).await))).await
}

async fn fetch_with_retry(node: &Node, id: u64, revision: i64) -> PeerHash {
    let Some(peer) = node.peers().get(id) else { return PeerHash::Unavailable("is not known yet".to_owned()) };
    for _ in 1..BEHIND_ATTEMPTS {
        match fetch_hash(&peer, revision).await {
            PeerHash::Behind => tokio::time::sleep(BEHIND_RETRY_DELAY).await,
            response => return response,
        }
    }
    fetch_hash(&peer, revision).await
}

async fn fetch_hash(peer: &Peer, revision: i64) -> PeerHash {
    let request = HashKvRequest { envelope: peer.envelope(), revision };
    match peer.call_control(HASH_TIMEOUT, &request).await {
        Ok(response) => {
            let newest = response.header.map_or(0, |header| header.revision);
            let hash = HashKv {
                hash: response.hash,
                compact_revision: response.compact_revision,
                revision: response.hash_revision,
            };
            PeerHash::Hash(hash, newest)
        }
        // `api::grpc::errors` uses this code for both a future and a compacted revision.
        Err(CallError::Unknown(status)) if status.code() == Code::OutOfRange => {
            if status.message().ends_with("future revision") { PeerHash::Behind } else { PeerHash::Compacted }
        }
        Err(failure) => PeerHash::Unavailable(failure.to_string()),
    }
}

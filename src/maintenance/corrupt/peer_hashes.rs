//! Asking everybody for a hash at one revision. Hashes of large states take long, here and at the others: they are
//! computed on threads of their own, and there is a limit to everything.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tonic::Code;

use super::{Error, HashReport, PeerHash};
use crate::proto::peer::HashKvRequest;
use crate::raft::transport::{CallError, Peer};
use crate::raft::{self, Node};
use crate::state::{self, HashKv, Store};

/// How long a member may take for one hash.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a member that is behind is asked again, for it hears of the last commit only with the next message; and
/// the pause before.
const BEHIND_ATTEMPTS: u32 = 5;
const BEHIND_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often everybody is asked: once more when a compaction came in between, and once more where the last is.
const ROUNDS_MAX: u32 = 3;

/// Asks at the revision that `at` chooses, 0 = the newest, and again, where it can, until everybody is comparable. What
/// this gives is the last round, whoever was comparable in it.
///
/// # Errors
/// [`Error::Hash`]: there is no own hash at the revision.
pub async fn collect_hashes(node: &Node, pick_revision: impl Fn(&Store) -> i64) -> Result<HashReport, Error> {
    let mut last: Option<HashReport> = None;
    let mut lowest = None;
    for _ in 0..ROUNDS_MAX {
        let local = match local_hash(node, lowest.take().unwrap_or_else(|| pick_revision(node.store()))).await {
            Ok(local) => local,
            // Compacted meanwhile: what was heard before counts, or what there is now.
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

/// The newest revision of whoever lags most, when somebody does: there they can all be compared.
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
    let hash = match crate::base::blocking::spawn(move || store.hash_kv(revision)).await {
        Ok(hash) => hash?,
        Err(failed) if failed.is_panic() => std::panic::resume_unwind(failed.into_panic()),
        // The runtime is going down.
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
        // The two refusals of a hash, in the words of `rpc::status`.
        Err(CallError::Unknown(status)) if status.code() == Code::OutOfRange => {
            if status.message().ends_with("future revision") { PeerHash::Behind } else { PeerHash::Compacted }
        }
        Err(failure) => PeerHash::Unavailable(failure.to_string()),
    }
}

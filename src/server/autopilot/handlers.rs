//! Serves the `Probe`, `Report` and `Join` peer RPCs on a running member.

use std::sync::Arc;

use kelson_base::metrics::AutopilotAction;
use kelson_base::proto::peer::{
    ConfirmRequest, JoinRequest, JoinResponse, ProbeRequest, ProbeResponse, ReportRequest, ReportResponse,
};
use kelson_base::task;
use kelson_store::persist::raft_types::MemberInfo;

use super::admission::{self, Admission, Claim, Context};
use super::client::{self, Refusal};
use super::local::{self, Local};
use super::profile::Profile;
use super::reservation;
use crate::raft::Node;
use crate::raft::membership::Incoming;

const NO_QUORUM: &str = "the cluster has no leader with a quorum, so nothing is changed; a majority of the voters must \
    run with their data, so check that their volumes are mounted. If that data is lost, start every member with \
    --restore-from=survivor, or restore a backup";
const CHANGE_IN_PROGRESS: &str = "another membership change or a leader change is in progress";

/// Responds to `Probe`.
pub(crate) fn handle_probe(node: &Node, request: &ProbeRequest) -> ProbeResponse {
    let (settings, status) = (&Local::of(node).settings, node.status());
    if settings.self_heal && !request.contacts.is_empty() {
        node.suggest_contacts(request.contacts.iter().take(super::CONTACTS_MAX));
    }
    // The sender is anonymous, so this only adds a hint to the status.
    let member_ids = node.member_ids();
    if member_ids.contains(&request.exiting_member) {
        let other_histories = &mut Local::of(node).observations.lock().other_histories;
        other_histories.retain(|id, _| member_ids.contains(id));
        other_histories.insert(request.exiting_member, (request.other_history, node.meter().clock.now()));
    }
    ProbeResponse {
        has_data: true,
        history: history_id(node),
        cluster_tokens: cluster_tokens(node),
        name: settings.name.clone(),
        cluster_id: status.cluster_id,
        member_id: status.member_id,
        founders: settings.founders.clone(),
        spare: settings.spare,
        restores: settings.restores.clone(),
        ..ProbeResponse::default()
    }
}

fn history_id(node: &Node) -> u64 {
    node.lineage().map_or(0, |lineage| lineage.id)
}

/// Returns the digests of all members' cluster tokens. They may differ, because the flag is ignored
/// after a member's first start.
fn cluster_tokens(node: &Node) -> Vec<u64> {
    let published = node.member_ids().into_iter().filter_map(|id| Profile::read(node, id).cluster_token);
    published.chain([Local::of(node).settings.cluster_token]).collect()
}

/// Returns true if every caller of the peer ports has a certificate that cannot be a client's.
async fn peers_have_certificates(node: &Node) -> bool {
    let settings = &Local::of(node).settings;
    #[cfg(feature = "simulation")]
    if settings.assumes_certificates {
        return true;
    }
    let Some((peer, client)) = settings.tls.clone() else { return false };
    task::spawn_blocking(move || crate::tls::peer_trust_excludes_clients(&peer, &client)).await.unwrap_or(false)
}

/// Responds to the `Report` request of an authenticated member.
pub(crate) fn handle_report(node: &Node, request: &ReportRequest) -> ReportResponse {
    if request.has_flags {
        let state = Local::of(node);
        state.observations.lock().polled_at = Some(node.meter().clock.now());
        state.polled.notify_one();
    }
    local::report(node)
}

/// Responds to `Join`. A follower redirects instead of forwarding, so that the leader's own
/// listener checks the sender's certificate.
pub(crate) async fn handle_join(node: &Arc<Node>, request: JoinRequest) -> JoinResponse {
    let response = JoinResponse { cluster_id: node.status().cluster_id, ..JoinResponse::default() };
    if let Some(leader) = node.leader_peer() {
        return JoinResponse { leader_urls: leader.urls().to_vec(), reason: CHANGE_IN_PROGRESS.to_owned(), ..response };
    }
    let Ok(slot) = Local::of(node).join_slots.clone().try_acquire_owned() else {
        return JoinResponse { reason: "too many join requests".to_owned(), ..response };
    };
    let node = node.clone();
    // Spawn the change, so that it is logged and counted even if the sender disconnects.
    let task = task::spawn(async move {
        let (_slot, timeout) = (slot, client::join_timeout(&*node.peers().dial()));
        tokio::time::timeout(timeout, admit(&node, &request)).await
    });
    match task.await {
        Ok(Ok(Ok(member_id))) => JoinResponse { member_id, ..response },
        Ok(Ok(Err(Refusal { reason, is_final }))) => JoinResponse { reason, is_final, ..response },
        Ok(Err(_)) | Err(_) => {
            JoinResponse { reason: "the leader could not reach a quorum in time".to_owned(), ..response }
        }
    }
}

/// Verifies a request and returns the sender's member ID.
async fn admit(node: &Node, request: &JoinRequest) -> Result<u64, Refusal> {
    let (state, term) = (Local::of(node), node.leadership().term);
    // Even a refusal needs the current membership, because it may be final.
    confirm_quorum(node, term).await?;
    // A follower may have redirected the sender to an address that has changed hands.
    if ![0, node.status().cluster_id].contains(&request.cluster_id) || ![0, history_id(node)].contains(&request.history)
    {
        return Err(Refusal::temporary("the leader does not belong to the cluster and history that the request names"));
    }
    let peers_have_certificates = peers_have_certificates(node).await;
    // Read before the view and the callback, so that both are void after any other change.
    let base = node.membership_id().ok_or_else(|| Refusal::temporary(CHANGE_IN_PROGRESS))?;
    let view = local::view(node);
    let replaced = reservation::list(node).into_iter().filter(|member| node.is_removed(member.id));
    let removed = node.store().members().into_iter().filter(|member| node.is_removed(member.id));
    let context = Context {
        replaced: replaced.map(|member| (member.clone(), Profile::read(node, member.id))).collect(),
        cluster_tokens: cluster_tokens(node),
        removed_names: removed.map(|member| member.name).collect(),
        former_name: node.store().member(request.former_id).unwrap_or_default().name,
        contacts: node.options().contacts.clone(),
        peers_have_certificates,
        max_learners: node.options().max_learners,
        is_former_id_removed: node.is_removed(request.former_id),
    };
    let claim = admission::classify(&view, &context, request)?;
    let urls = claim.urls().join(",");
    let probe = client::probe(node.peers().dial(), claim.urls().to_vec()).await;
    let probe = probe.map_err(|error| Refusal::temporary(format!("the leader cannot call back {urls}: {error}")))?;
    let decision = admission::decide(&view, &context, claim, request, &probe);
    // An unverified sender must not write to the status.
    if probe.token == request.token {
        let mut observed = state.observations.lock();
        observed.join_refused_at = Some(node.meter().clock.now());
        observed.join_refusal = decision.as_ref().err().map(ToString::to_string).unwrap_or_default();
    }
    let (outgoing, becomes_voter) = match decision? {
        Admission::Unused(id) => return Ok(id),
        Admission::Add { outgoing, becomes_voter } => (outgoing, becomes_voter),
    };
    if let Some(id) = outgoing
        && is_running(node, id).await
    {
        return Err(Refusal::temporary(format!("member {id:x} at {urls} is still running")));
    }
    // The outgoing member is down now, so this quorum can also commit its removal.
    confirm_quorum(node, term).await?;
    let incoming = Incoming::New(MemberInfo { peer_urls: claim.urls().to_vec(), becomes_voter });
    let id = node.substitute(base, outgoing, incoming).await.map_err(|error| Refusal::temporary(error.to_string()))?;
    let id = id.ok_or_else(|| Refusal::temporary(CHANGE_IN_PROGRESS))?;
    let (action, reason) = match claim {
        Claim::Member(old) => (AutopilotAction::ReplaceWiped, format!("it replaces {old}, which lost its data")),
        Claim::Replaced(..) => (AutopilotAction::Admit, "it returned after a spare replaced it".to_owned()),
        Claim::Certified(_) => (AutopilotAction::Admit, "it has a peer certificate".to_owned()),
        Claim::Listed(_) => (AutopilotAction::Admit, "it is a spare in --initial-cluster".to_owned()),
    };
    node.meter().metrics.autopilot.count(action);
    tracing::info!(urls, becomes_voter, reason, "autopilot added member {id:x}");
    if let Some(profile) = claim.profile()
        && let Err(error) = (Profile { is_replacement: true, ..profile.clone() }).write(node, id).await
    {
        tracing::warn!(%error, "cannot pass on the settings of a replaced member; they apply again once it serves");
    }
    Ok(id)
}

/// Checks that this member still leads a quorum in `term`, and has applied all committed entries.
async fn confirm_quorum(node: &Node, term: u64) -> Result<(), Refusal> {
    if !node.is_leader() || node.read_barrier().await.is_err() {
        return Err(Refusal::temporary(NO_QUORUM));
    }
    if node.leadership().term == term { Ok(()) } else { Err(Refusal::temporary(CHANGE_IN_PROGRESS)) }
}

/// Returns true if member `id` responds on its existing connection. Its host name may already
/// resolve to a second process.
async fn is_running(node: &Node, id: u64) -> bool {
    let Some(peer) = node.peers().get(id) else { return false };
    let request = ConfirmRequest { envelope: peer.envelope(), ..ConfirmRequest::default() };
    peer.call_control(peer.response_timeout, &request).await.is_ok()
}

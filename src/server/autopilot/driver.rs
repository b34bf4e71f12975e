//! The autopilot's task. Once per election timeout it polls all members, publishes the status and,
//! on the leader, carries out one decision.

use std::sync::Arc;

use futures_util::future::join_all;
use kelson_base::metrics::AutopilotAction;
use kelson_base::proto::peer::{ProbeRequest, ReportRequest};
use kelson_store::persist::raft_types::LogId;

use super::local::{self, Local, Settings};
use super::policy::{self, Action, Cause};
use super::reservation;
use super::summary::{Status, is_same_condition, summarize};
use super::tracker::{FsyncLatency, Sample, Tracker};
use super::transfer_limit::TransferLimit;
use super::view::{Member, Role, View};
use crate::raft::membership::{Change, ChangeError, Incoming};
use crate::raft::transport::{call_once, first_response_timeout, response_timeout};
use crate::raft::{self, Node};

/// A file system is nearly full if it has less than both this fraction and `LOW_SPACE_BYTES` free.
const LOW_SPACE_DIVISOR: u64 = 20;
const LOW_SPACE_BYTES: u64 = 1 << 30;

/// Starts the autopilot of `node` on the current runtime. Call it once, before the node serves.
pub fn start(node: &Arc<Node>, settings: Settings) {
    Local::get_or_init(node, || settings);
    let owned = node.clone();
    node.spawn(async move {
        loop {
            run_while_enabled(&owned).await;
            Local::of(&owned).polled.notified().await;
        }
    });
}

/// Returns the cluster's condition as `node` sees it. Needs no quorum and makes no calls.
pub fn status(node: &Node) -> Status {
    summarize(&local::view(node), local::is_enabled(node))
}

/// Returns true if the autopilot may be the reason why `node` has no leader. A call that requires a
/// leader should then wait for the new one instead of failing.
pub(crate) fn is_transferring(node: &Node) -> bool {
    node.has_recent_transfer() && local::is_enabled(node)
}

async fn run_while_enabled(node: &Node) {
    let (state, clock, round) = (Local::of(node), &node.meter().clock, node.election_timeout());
    let (mut tracker, mut latency) = (Tracker::new(node.status().member_id, round), FsyncLatency::default());
    // A suspended process or a clock jump must not use up a grace period.
    let elapsed_max = round + first_response_timeout(&*node.peers().dial());
    let (mut sampled_at, mut published) = (clock.now(), Status::default());
    let mut limit = TransferLimit::new(round);
    while local::is_enabled(node) {
        tokio::time::sleep(round).await;
        measure_disk(node, &mut latency);
        let samples = join_all(node.member_ids().into_iter().map(|id| async move { (id, poll(node, id).await) })).await;
        let now = clock.now();
        let elapsed = now.saturating_sub(std::mem::replace(&mut sampled_at, now)).min(elapsed_max);
        let health = tracker.record(elapsed, &node.voters(), samples.into_iter().collect());
        state.observations.lock().health = health;

        // Read before the view, so that a decision is void after any other change.
        let (base, leadership) = (node.membership_id(), node.leadership());
        let view = local::view(node);
        publish_status(node, &mut published, summarize(&view, true));
        limit.advance(elapsed, leadership.term, leadership.leader);
        let Some(base) = base.filter(|_| leadership.is_leading) else { continue };
        let action = policy::decide(&view, limit.allows_transfer());
        if let Some(Action::Transfer { to, .. }) = action {
            limit.record_attempt(to.id);
        }
        let result = tokio::time::timeout(node.request_timeout() + round, act(node, &view, base, action)).await;
        if let Err(error) = result.unwrap_or(Err(raft::Error::Timeout.into())) {
            tracing::warn!(%error, "an autopilot action did not complete; it is retried if it is still needed");
        }
    }
    state.observations.lock().health.clear();
    publish_status(node, &mut published, Status::default());
}

fn measure_disk(node: &Node, latency: &mut FsyncLatency) {
    let (fsyncs, disk) = (&node.meter().metrics.disk.wal_fsync_seconds, &node.storage().disk_space);
    let is_nearly_full = disk
        .spaces()
        .iter()
        .any(|(_, space)| space.free_bytes < LOW_SPACE_BYTES.min(space.total_bytes / LOW_SPACE_DIVISOR));
    let mut observed = Local::of(node).observations.lock();
    observed.fsync_micros = latency.record(fsyncs.get_sample_count(), fsyncs.get_sample_sum());
    observed.is_low_on_space = is_nearly_full || disk.is_low();
}

async fn poll(node: &Node, id: u64) -> Sample {
    if id == node.status().member_id {
        return Sample::Report(local::report(node));
    }
    let Some(peer) = node.peers().get(id) else { return Sample::Unreachable };
    let request = ReportRequest { envelope: peer.envelope(), has_flags: Local::of(node).settings.has_flags() };
    match peer.call_control(peer.response_timeout * 2, &request).await {
        Ok(report) => {
            peer.set_disk_hung(report.is_disk_hung);
            Sample::Report(report)
        }
        Err(_) if peer.is_outdated() && peer.is_reachable() => Sample::Outdated,
        Err(_) if peer.is_reachable() && peer.has_responded_within(node.election_timeout()) => Sample::Busy,
        Err(_) => Sample::Unreachable,
    }
}

/// Sets the gauges, and logs the conditions that are not in `published` yet.
fn publish_status(node: &Node, published: &mut Status, status: Status) {
    let is_new = |reason: &&String| !published.waiting_for.iter().any(|old| is_same_condition(old, reason));
    for reason in status.waiting_for.iter().filter(is_new) {
        tracing::warn!(%reason, "autopilot is waiting");
    }
    let gauges = &node.meter().metrics.autopilot;
    let spares = status.members.iter().filter(|member| member.role == Role::Spare && member.is_reachable);
    gauges.enabled.set(status.is_enabled.into());
    gauges.failure_tolerance.set(status.failure_tolerance as i64);
    gauges.spares.set(spares.count() as i64);
    gauges.waiting.set(status.waiting_for.len() as i64);
    gauges.members_to_upgrade.set(status.awaiting_upgrade.len() as i64);
    *published = status;
}

async fn act(node: &Node, view: &View, base: LogId, action: Option<Action<'_>>) -> Result<(), ChangeError> {
    match action {
        Some(Action::ReplaceDead { dead, spare }) => replace_dead(node, base, dead, spare).await?,
        Some(Action::Transfer { to, cause }) => transfer(node, to, cause).await?,
        None => {
            reservation::release_returned(node, view, base).await?;
            send_contacts(node, view).await;
        }
    }
    Ok(())
}

async fn replace_dead(node: &Node, base: LogId, dead: &Member, spare: &Member) -> Result<(), raft::Error> {
    // Committing the reservation also proves a quorum without the dead member.
    reservation::create(node, dead).await?;
    if node.substitute(base, Some(dead.id), Incoming::Promoted(spare.id)).await?.is_some() {
        node.meter().metrics.autopilot.count(AutopilotAction::ReplaceDead);
        let reason = format!("{dead} was unreachable for {:.0?}", dead.health.down_for);
        tracing::info!(reason, "autopilot replaced member {:x} with spare {:x}", dead.id, spare.id);
    }
    Ok(())
}

async fn transfer(node: &Node, to: &Member, cause: Cause) -> Result<(), ChangeError> {
    let (action, reason) = match cause {
        Cause::Priority => (AutopilotAction::TransferPriority, "it has a higher --leader-priority"),
        Cause::SlowDisk => (AutopilotAction::TransferSlowDisk, "its disk is much faster than the leader's"),
        Cause::LowSpace => (AutopilotAction::TransferLowSpace, "the leader's disk is nearly full"),
    };
    if cause != Cause::Priority {
        // A transfer that fails may change the leader too.
        Local::of(node).observations.lock().disk_transfer_at = Some(node.meter().clock.now());
    }
    tracing::info!(reason, "autopilot transfers leadership to {:x} in term {}", to.id, node.leadership().term);
    if node.change_as_leader(Change::MoveLeader(to.id)).await?.is_some() {
        node.meter().metrics.autopilot.count(action);
    }
    Ok(())
}

/// Tells the unreachable members where the others are. A member that lost its data knows only its
/// `--initial-cluster`, which may name no current member.
async fn send_contacts(node: &Node, view: &View) {
    let (mut request, mut missing) = (ProbeRequest::default(), Vec::new());
    for member in &view.members {
        if member.health.is_reachable {
            request.contacts.extend_from_slice(&member.peer_urls);
        } else {
            missing.push(member.peer_urls.clone());
        }
    }
    let dial = node.peers().dial();
    let timeout = response_timeout(&*dial);
    let calls: Vec<_> = missing.into_iter().map(|urls| call_once(dial.clone(), urls, &request, timeout)).collect();
    // Failures are expected, and the next round repeats the calls.
    tokio::time::timeout(first_response_timeout(&*dial), join_all(calls)).await.ok();
}

//! The initial, periodic and compaction corruption checks, and the CORRUPT alarm. Started by the
//! server.

use std::time::Duration;

use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::Command;

use super::peer_hashes::collect_hashes;
use super::{Error, HashReport, format_ids};
use crate::raft::Node;

/// Compares a starting member with its peers. The member must have applied all committed entries.
///
/// As in etcd, a peer that is behind, unreachable or at another compact revision is skipped with a
/// warning, so that the cluster can start.
///
/// # Errors
/// Returns [`Error::Inconsistent`] if the member must not serve, or [`Error::Hash`] if the local
/// hash is unavailable.
pub(crate) async fn initial_check(node: &Node) -> Result<(), Error> {
    tracing::info!("starting initial corruption check");
    let report = collect_hashes(node, |_| 0).await?;
    log_skipped(&report);
    let differing = report.differing();
    if differing.is_empty() {
        let compared = report.peers.len() - report.skipped().count();
        tracing::info!(compared, revision = report.local.revision, "initial corruption checking passed; no corruption");
        return Ok(());
    }
    log_mismatch(&report);
    let (revision, compact_revision) = report.revisions();
    Err(Error::Inconsistent { me: report.local_id, differing, revision, compact_revision })
}

/// Implements `--corrupt-check-time`: compares all retained history while this member is the
/// leader. Runs until the future is dropped.
pub async fn run_periodic(node: &Node, interval: Duration) -> ! {
    loop {
        tokio::time::sleep(interval).await;
        if !should_check(node) {
            continue;
        }
        if let Err(error) = check_all(node).await {
            tracing::warn!(%error, "cannot run the periodic corruption check");
        }
    }
}

/// Returns true if this member is the leader and has peers.
fn should_check(node: &Node) -> bool {
    node.is_leader() && node.members().len() > 1
}

async fn check_all(node: &Node) -> Result<(), Error> {
    node.read_barrier().await?;
    let report = collect_hashes(node, |_| 0).await?;
    log_skipped(&report);
    // After this barrier, the local store has everything that was committed when the peers
    // responded.
    node.read_barrier().await?;
    let verdict = report.verdict(node.store().revision(), node.store().compact_revision());
    raise_alarm(node, &report, verdict.alarm_targets()).await;
    Ok(())
}

/// Implements `--compact-hash-check-time`: compares the state at each compact revision while this
/// member is the leader. Runs until the future is dropped.
///
/// No hashes need to be stored, because each member can compute this one until it compacts again.
/// If a newer compaction arrives before all peers have responded, its check covers the older one.
pub(crate) async fn run_compaction(node: &Node, interval: Duration) -> ! {
    let mut checked = 0;
    loop {
        tokio::time::sleep(interval).await;
        if !should_check(node) {
            continue;
        }
        tracing::info!("starting compact hash check");
        let is_new = node.store().compact_revision() != checked;
        if is_new {
            match check_compaction(node).await {
                // An inconclusive check is repeated.
                Ok(revision) => checked = revision.unwrap_or(checked),
                Err(error) => tracing::warn!(%error, "cannot run the compaction hash check"),
            }
        }
        tracing::info!("number-of-hashes-checked" = u64::from(is_new), "finished compaction hash check");
    }
}

/// Returns the checked revision if the check was conclusive: all peers were compared, or corruption
/// was found.
async fn check_compaction(node: &Node) -> Result<Option<i64>, Error> {
    let report = collect_hashes(node, |store| store.compact_revision()).await?;
    log_skipped(&report);
    let targets = report.hash_verdict().alarm_targets();
    let is_conclusive = report.is_complete() || !targets.is_empty();
    raise_alarm(node, &report, targets).await;
    Ok(is_conclusive.then_some(report.local.revision))
}

fn log_skipped(report: &HashReport) {
    for (id, reason) in report.skipped() {
        let revision = report.local.revision;
        tracing::warn!(member = format!("{id:x}"), reason, revision, "skipping a member in the hash check");
    }
}

fn log_mismatch(report: &HashReport) {
    let (revision, compact_revision) = report.revisions();
    for (hash, members) in report.by_hash() {
        tracing::error!(
            hash,
            members = format_ids(&members),
            revision,
            compact_revision,
            "hash mismatch between members"
        );
    }
}

/// Raises the CORRUPT alarm for each of `members` that does not have it yet.
async fn raise_alarm(node: &Node, report: &HashReport, members: Vec<u64>) {
    if members.is_empty() {
        return;
    }
    log_mismatch(report);
    for member_id in members {
        let alarm = pb::AlarmMember { member_id, alarm: pb::AlarmType::Corrupt.into() };
        if node.store().alarms().contains(&alarm) {
            continue;
        }
        tracing::error!(member = format!("{member_id:x}"), "data is corrupt, raising alarm CORRUPT");
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id,
            alarm: pb::AlarmType::Corrupt.into(),
        };
        if let Err(error) = node.propose(Command::Alarm(request)).await {
            // The next check finds the same mismatch and retries.
            tracing::warn!(member = format!("{member_id:x}"), %error, "cannot raise alarm CORRUPT");
        }
    }
}

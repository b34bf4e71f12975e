//! The three checks, and the alarm.

use std::convert::Infallible;
use std::time::Duration;

use super::peer_hashes::collect_hashes;
use super::{Error, HashReport, format_ids};
use crate::proto::etcdserverpb as pb;
use crate::raft::Node;
use crate::state::Command;

/// Compares a member that starts with its peers; it must have applied all that was committed. One that is behind,
/// compacted otherwise or cannot be reached is passed over, as in etcd, but for a log line: the cluster must be able to
/// start.
///
/// # Errors
/// [`Error::Inconsistent`]: the member must not serve; [`Error::Hash`].
pub async fn initial_check(node: &Node) -> Result<(), Error> {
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

/// `--corrupt-check-time`: while this member leads, compares everything that is kept, for ever; dropping the future ends
/// it.
pub async fn run_periodic(node: &Node, interval: Duration) -> Infallible {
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

/// Only the leader asks, and only when there is somebody to ask.
fn should_check(node: &Node) -> bool {
    node.is_leader() && node.members().len() > 1
}

async fn check_all(node: &Node) -> Result<(), Error> {
    node.read_barrier().await?;
    let report = collect_hashes(node, |_| 0).await?;
    log_skipped(&report);
    // By now whatever the others had committed is here.
    node.read_barrier().await?;
    let verdict = report.verdict(node.store().revision(), node.store().compact_revision());
    raise_alarm(node, &report, verdict.alarm_targets()).await;
    Ok(())
}

/// `--compact-hash-check-time`: while this member leads, compares what each compaction has left at its revision, for
/// ever; dropping the future ends it. Every member can compute that hash for as long as it has not compacted further, so
/// that none need be kept; a compaction that is overtaken by the next before everybody was heard is covered by that one.
pub async fn run_compaction(node: &Node, interval: Duration) -> Infallible {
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
                // Whoever was not heard is asked again.
                Ok(revision) => checked = revision.unwrap_or(checked),
                Err(error) => tracing::warn!(%error, "cannot run the compaction hash check"),
            }
        }
        tracing::info!("number-of-hashes-checked" = u64::from(is_new), "finished compaction hash check");
    }
}

/// The revision at which everybody was compared, or somebody found corrupt.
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

/// Raises the CORRUPT alarm for members, once for each.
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
            // The next check finds the same and tries again.
            tracing::warn!(member = format!("{member_id:x}"), %error, "cannot raise alarm CORRUPT");
        }
    }
}

//! Admin nemeses: maintenance requests against a cluster under load. A request that is rejected or
//! lost to another fault is not recorded, except for a leadership transfer, which may still happen
//! later.

use std::time::Duration;

use anyhow::Context;

use super::lane::{Fault, Outcome};
use super::schedule::Kind;
use crate::history::op::{Outcome as Answered, Request};

/// Timeout of an admin request.
const DEADLINE: Duration = Duration::from_secs(5);
/// Minimum number of revisions that a compaction retains, so that recently interrupted watches can
/// resume.
const KEEP_REVISIONS: u64 = 100;
/// Upper bound of the randomly chosen retention.
const KEEP_REVISIONS_MAX: u64 = 1500;
/// Polling interval for the new leader after a leadership transfer.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of polls after a leadership transfer.
const POLLS_MAX: u32 = 20;

impl Fault<'_> {
    pub(super) async fn inject_admin_request(&mut self) -> anyhow::Result<Outcome> {
        let member = self.resolve_targets().await.first().copied().context("no member to send the request to")?;
        let client = self.cluster.client(member, DEADLINE)?;
        match self.step.kind {
            Kind::MoveLeader => self.move_leader().await,
            Kind::Compact => {
                let keep = self.rng.between(KEEP_REVISIONS, KEEP_REVISIONS_MAX) as i64;
                let head = client.head().await?;
                // A slow workload has few revisions, so retain at most half. Never compact
                // revisions that no collector has recorded.
                let at = (head - keep.min(head / 2)).min(self.windows.collected());
                anyhow::ensure!(at > 1, "too few revisions to compact");
                let outcome = self.windows.send(&client, member, Request::Compact(at)).await;
                anyhow::ensure!(
                    matches!(outcome, Answered::Ok { .. }),
                    "the compaction was not acknowledged: {outcome:?}"
                );
                Ok(Outcome { evidence: format!("compacted to revision {at}"), effect: 1 })
            }
            Kind::Defrag => {
                client.defragment().await?;
                Ok(Outcome { evidence: format!("defragmented member {member}"), effect: 1 })
            }
            _ => {
                let bytes = client.snapshot().await?.len() as u64;
                Ok(Outcome { evidence: format!("{bytes} bytes read from member {member}"), effect: bytes })
            }
        }
    }

    async fn move_leader(&mut self) -> anyhow::Result<Outcome> {
        let (leader, before) = self.cluster.leader().await.context("no leader")?;
        let others: Vec<u32> = (0..self.cluster.size()).filter(|member| *member != leader).collect();
        anyhow::ensure!(!others.is_empty(), "no member to transfer leadership to");
        let target = *self.rng.pick(&others);
        let member_status = self.cluster.member_status(target).await.context("the transferee does not respond")?;
        self.windows.set_targets(self.number, &[leader, target]);
        if let Err(error) = self.cluster.client(leader, DEADLINE)?.move_leader(member_status.member).await {
            anyhow::ensure!(!error.is_unsupported(), error);
            // Keep the window: the transfer may still happen, and would otherwise look like an
            // unexplained election.
            return Ok(Outcome { evidence: format!("transfer requested: {error}"), effect: 0 });
        }
        for _ in 0..POLLS_MAX {
            if let Some((leader, now)) = self.cluster.leader().await.filter(|(_, now)| now.term > before.term) {
                let evidence =
                    format!("member {leader} is the leader in term {} (previous term: {})", now.term, before.term);
                return Ok(Outcome { evidence, effect: 1 });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(Outcome { evidence: "transfer requested, but the leader did not change".into(), effect: 0 })
    }
}

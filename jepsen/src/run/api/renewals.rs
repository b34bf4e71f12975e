//! Checks that a renewal moves a lease's deadline, also on a leader that returns with an older one.
//! The model has no clock, so this compares remaining TTLs. A slow host only weakens the bound.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::{Run, WAIT_MAX, fail};
use crate::api::{Outcome, Request, Response, Scenario};
use crate::nemesis::schedule::Kind;
use crate::proto::etcdserverpb as pb;

/// One lease is renewed through a follower, and one on the leader.
const LEASES: [i64; 2] = [4001, 4002];
const TTL_SECONDS: i64 = 1_000_000;
/// Allows for rounding the remaining and the elapsed time down.
const SLACK_SECONDS: i64 = 2;
/// The age at which a deadline that was not moved is outside the slack.
const AGE_MIN: Duration = Duration::from_secs(4);

impl Run {
    /// Grants leases, lets them age during the scenarios under another leader, and renews them.
    pub(super) async fn check_renewals_around(&mut self, scenarios: &[Scenario]) -> anyhow::Result<()> {
        self.lead_and_move_to(0).await?;
        self.write_all(LEASES.map(|id| Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: TTL_SECONDS }))).await?;
        self.lead_and_move_to(1 % self.nodes).await?;
        let granted = Instant::now();
        for scenario in scenarios {
            self.play(*scenario).await?;
        }
        self.announce("lease renewals, and the return of an earlier leader");
        sleep(AGE_MIN.saturating_sub(granted.elapsed())).await;
        let mut renewals = Vec::new();
        for (node, id) in (0..).zip(LEASES) {
            self.move_to(node % self.nodes, Kind::MoveLeader.name()).await?;
            let sent = Instant::now();
            if self.response(Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id })).await?.is_some() {
                self.check_remaining(id, sent, "").await?;
                renewals.push((id, sent));
            }
        }
        // The returning leader must also expire a lease that it has not granted.
        self.step("no lease grant", &[], async |driver| driver.start_expiry(WAIT_MAX).await).await?;
        self.lead_and_move_to(0).await?;
        for (id, sent) in renewals {
            self.check_remaining(id, sent, ", before the leadership returned to the member that granted it").await?;
        }
        self.step("no lease expiry after move-leader", &[], async |driver| driver.await_expiry(WAIT_MAX).await).await?;
        self.write_all(LEASES.map(|id| Request::LeaseRevoke(pb::LeaseRevokeRequest { id }))).await
    }

    async fn lead_and_move_to(&mut self, member: u32) -> anyhow::Result<()> {
        if let Some(cluster) = &self.cluster {
            self.lead(cluster, member).await?;
        }
        self.move_to(member, Kind::MoveLeader.name()).await
    }

    /// Returns the member and its response, unless it has rejected the request.
    async fn response(&mut self, request: Request) -> anyhow::Result<Option<(u32, Response)>> {
        self.write_all([request]).await?;
        Ok(self.driver.history.iter().flatten().next_back().and_then(|record| match &record.outcome {
            Outcome::Ok(response) => Some((record.node, response.clone())),
            _ => None,
        }))
    }

    async fn check_remaining(&mut self, id: i64, renewed: Instant, context: &str) -> anyhow::Result<()> {
        let read = Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys: false });
        let Some((node, Response::LeaseTimeToLive(lease))) = self.response(read).await? else { return Ok(()) };
        let age = renewed.elapsed();
        let least = lease.granted_ttl - age.as_secs() as i64 - SLACK_SECONDS;
        if lease.ttl >= least {
            return Ok(());
        }
        let text = format!(
            "TTL: got {}, expected at least {least}. Lease {id} was renewed for {} s only {age:.1?} earlier{context}",
            lease.ttl, lease.granted_ttl
        );
        Err(fail(&self.windows, "lease renewal lost", node, text))
    }
}

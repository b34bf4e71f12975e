//! The steps of a switch that come before the decision. Any of them can be abandoned.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::proxy::Proxy;
use super::side::Side;
use super::streams;
use crate::cmd::migrate::error::{Error, Result};
use crate::cmd::migrate::fence;
use crate::cmd::migrate::follower::{Feed, Follower, LAG_REVISIONS_MAX};
use crate::cmd::migrate::replay::Replayer;
use crate::cmd::migrate::replay::keeper::{self, Keeper};
use crate::cmd::migrate::target::{LeaseCheck, Target};
use crate::cmd::migrate::verify::Verified;

/// Time for which the preparation waits for the slower members.
const MEMBER_GRACE: Duration = Duration::from_secs(2);

/// A switch that is ready for its hold.
pub(crate) struct Attempt {
    /// The comparison before the hold.
    pub verified: Verified,
    /// Keeps the old side's leases from running out while it is frozen. They would otherwise be
    /// revoked, at revisions of its own, as soon as it starts to follow.
    pub keeper: Keeper,
    /// True once the freeze has been requested.
    pub may_be_frozen: bool,
    /// The step that is running, for the operator.
    step: &'static str,
}

impl Attempt {
    /// Compares both sides while clients are still served.
    pub(crate) async fn compare(follower: &mut Follower<Replayer>, feed: &mut Feed) -> Result<Verified> {
        follower.target.check_users(&feed.source).await?;
        close_gap(follower, feed).await?;
        follower.verify(feed).await
    }

    /// Does everything else that takes time. It renews all leases of the active side, so it comes
    /// after the checks: a switch that is refused again and again must not keep dead clients' leases.
    pub(crate) async fn prepare(
        proxy: &Proxy,
        to: Side,
        verified: Verified,
        follower: &mut Follower<Replayer>,
        feed: &mut Feed,
    ) -> Result<Self> {
        let members = follower.source.survey(MEMBER_GRACE).await?;
        let is_ordered = members.iter().all(|(_, status)| streams::has_ordered_progress(status.version()));
        proxy.backends[to.other()].has_ordered_progress.store(is_ordered, Ordering::Relaxed);
        proxy.backends[to].prepare(follower.target.member()).await?;

        let keeper = Keeper::start(follower.source.clone());
        keeper::renew_all(&feed.source).await?;
        *proxy.chosen_lease_ids.lock() = Some(BTreeSet::new());
        close_gap(follower, feed).await?;
        follower.target.sync_leases(&feed.source, LeaseCheck::All).await?;
        close_gap(follower, feed).await?;
        follower.minimize_lag(feed).await?;
        Ok(Self { verified, keeper, may_be_frozen: false, step: "" })
    }

    /// Holds the clients' calls, freezes the active side as `owner`, and proves that the other side
    /// has everything. The calls stay held, whatever the outcome.
    pub(crate) async fn hold(
        &mut self,
        proxy: &Proxy,
        owner: u32,
        timeout: Duration,
        follower: &mut Follower<Replayer>,
        feed: &mut Feed,
    ) -> Result<()> {
        let steps = async {
            self.step = "waiting for the writes in flight";
            proxy.gate.hold_and_drain().await;

            self.step = "freezing the active side";
            self.may_be_frozen = true;
            fence::freeze(&feed.source, owner).await?;

            self.step = "copying the last revisions";
            follower.catch_up(feed).await?;

            self.step = "comparing leases and users";
            let chosen = proxy.chosen_lease_ids.lock().take();
            let check = if chosen.is_some() { LeaseCheck::FinalNew } else { LeaseCheck::FinalAll };
            follower.target.recheck_leases(&feed.source, chosen.unwrap_or_default()).await?;
            follower.target.sync_leases(&feed.source, check).await?;
            follower.target.check_users(&feed.source).await?;

            self.step = "comparing revisions";
            follower.target.require_ready().await?;
            if feed.source.revision().await? != follower.target.revision() {
                return Err(Error::Unavailable(format!("{} took a write after the freeze", follower.source)));
            }
            Ok(())
        };
        let result = tokio::time::timeout(timeout, steps).await;
        result.unwrap_or_else(|_| {
            Err(Error::Unavailable(format!("--hold-timeout of {timeout:?} passed while {}", self.step)))
        })
    }
}

/// Catches up, or fails if the other side is too slow for that ever to end.
async fn close_gap(follower: &mut Follower<Replayer>, feed: &mut Feed) -> Result<()> {
    match follower.minimize_lag(feed).await? {
        ..=LAG_REVISIONS_MAX => follower.catch_up(feed).await,
        lag => Err(Error::Unavailable(format!(
            "the other side is {lag} revisions behind, and is not catching up: try again when there are fewer writes"
        ))),
    }
}

//! Membership nemeses: a member is removed, wiped and added again, either as a voter or as a
//! learner that is then promoted.

use std::time::{Duration, Instant};

use anyhow::Context;

use super::SUSPECT_PREFIX;
use super::lane::{Fault, Outcome};
use super::schedule::Kind;
use crate::client::{Client, Error};

/// Time limit for a membership change, including retries after indeterminate results.
const CHANGE_MAX: Duration = Duration::from_secs(30);
/// Time limit for re-adding or promoting a member. A cluster may rightly reject both while other
/// faults partition it. Giving up early would leave the rest of the run restarting a non-member.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout of one membership request.
const DEADLINE: Duration = Duration::from_secs(4);
/// Time limit for a member that was removed while down to learn of its removal and exit.
const REMOVED_EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between retries.
const PAUSE: Duration = Duration::from_millis(300);

impl Fault<'_> {
    pub(super) async fn inject_membership_fault(&mut self) -> anyhow::Result<Outcome> {
        let member = self.resolve_targets().await.first().copied().context("no member to remove")?;
        let learner = self.rng.chance(0.5);
        let url = self.cluster.peer_url(member);
        let asked = (member + 1 + self.rng.below(u64::from(self.cluster.size() - 1)) as u32) % self.cluster.size();
        let client = self.cluster.client(asked, DEADLINE)?;
        let started = Instant::now();
        let retry_timer = RetryTimer::new();
        let old = loop {
            match id_of(&client, &url).await {
                Ok(Some(old)) => break old,
                Ok(None) => anyhow::bail!("the member to remove is not in the member list"),
                // No fault has been injected yet, and a busy member may respond to a retry.
                Err(error) if !retry_timer.more().await => return Err(error),
                Err(_) => {}
            }
        };
        // A removed member is expected to exit.
        self.cluster.may_exit(member, true);
        let is_ghost = self.step.kind == Kind::Ghost;
        if is_ghost {
            self.cluster.kill(member)?;
        }
        let retry_timer = RetryTimer::new();
        // The removal may have succeeded even if its response was lost.
        while client.remove_member(old).await.is_err() && !id_of(&client, &url).await.is_ok_and(|id| id.is_none()) {
            if !retry_timer.more().await {
                // Restart the member in case the `ghost` nemesis killed it.
                self.cluster.start(member)?;
                self.cluster.may_exit(member, false);
                return Ok(Outcome { evidence: "the removal was rejected".into(), effect: 0 });
            }
        }
        // From here on the member must be brought back, even if the run stops.
        self.hold().await;
        if is_ghost {
            self.restart_removed(member).await?;
        }
        self.cluster.wipe(member)?;
        let (retry_timer, since, mut is_late) = (RetryTimer::new(), self.windows.now(), false);
        let new = loop {
            let refused = match id_of(&client, &url).await {
                Ok(Some(id)) => break id,
                // The next member list shows whether this succeeded.
                Ok(None) => client.add_member(&url, learner).await.err(),
                Err(_) => None,
            };
            if !retry_timer.more().await && !std::mem::replace(&mut is_late, true) {
                self.suspect("not added", member, since, refused);
            }
            anyhow::ensure!(
                retry_timer.0.elapsed() < REJOIN_TIMEOUT,
                "member {member} was removed and cannot be added again"
            );
        };
        self.cluster.may_exit(member, false);
        self.cluster.start(member)?;
        let (retry_timer, since, mut is_late) = (RetryTimer::new(), self.windows.now(), false);
        while learner
            && let Err(error) = client.promote_member(new).await
            && !is_voter(&client, new).await
        {
            if !retry_timer.more().await && !std::mem::replace(&mut is_late, true) {
                let is_listed = id_of(&client, &url).await.is_ok();
                self.suspect("not promoted", member, since, is_listed.then_some(error));
            }
            anyhow::ensure!(retry_timer.0.elapsed() < REJOIN_TIMEOUT, "learner {member} cannot be promoted");
        }
        let retry_timer = RetryTimer::new();
        let mut answered = true;
        while answered && !self.cluster.answers(member).await {
            answered = retry_timer.more().await;
        }
        let evidence = format!(
            "{:?} removed, wiped and re-added{} with ID {new:x} (was {old:x}) in {} ms{}",
            self.step.whom,
            if learner { " (as a learner, then promoted)" } else { "" },
            started.elapsed().as_millis(),
            if answered { "" } else { ", but does not respond" }
        );
        Ok(Outcome { evidence, effect: 1 })
    }
}

impl Fault<'_> {
    /// Records that a responsive cluster kept rejecting a membership change past the time limit.
    fn suspect(&self, what: &str, member: u32, since: u64, refused: Option<Error>) {
        if let Some(error) = refused {
            let name = format!("{SUSPECT_PREFIX}{what} after {}", self.step.kind.name());
            self.windows.suspect(name, &[member], since, format!("rejected for {CHANGE_MAX:?}; last error: {error}"));
        }
    }

    /// Restarts a removed member on its old data. The member must learn of its removal and exit.
    async fn restart_removed(&self, member: u32) -> anyhow::Result<()> {
        self.cluster.start(member)?;
        if self.cluster.wait_exit(member, REMOVED_EXIT_TIMEOUT).await?.is_none() {
            let text = format!(
                "the removed member is still running {REMOVED_EXIT_TIMEOUT:?} after its restart: {}",
                self.cluster.tail(member)
            );
            self.windows.broken("removed and back", member, text);
        }
        Ok(())
    }
}

async fn id_of(client: &Client, url: &str) -> anyhow::Result<Option<u64>> {
    let members = client.members().await?;
    Ok(members.into_iter().find(|one| one.peer_urls.iter().any(|listed| listed == url)).map(|one| one.id))
}

async fn is_voter(client: &Client, id: u64) -> bool {
    client.members().await.is_ok_and(|members| members.iter().any(|one| one.id == id && !one.learner))
}

/// A retry timer that expires after [`CHANGE_MAX`].
struct RetryTimer(Instant);

impl RetryTimer {
    fn new() -> Self {
        Self(Instant::now())
    }

    /// Sleeps until the next retry. Returns false if the timer has expired.
    async fn more(&self) -> bool {
        tokio::time::sleep(PAUSE).await;
        self.0.elapsed() < CHANGE_MAX
    }
}

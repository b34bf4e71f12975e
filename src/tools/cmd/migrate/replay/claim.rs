//! Decides if a cluster may be written to as a copy of the source, and shuts other writers out.
//! A mistake here would stop a production cluster, so nothing changes without proof.

use super::{Replayer, keeper};
use crate::args::print_stderr;
use crate::cmd::migrate::connection::Connection;
use crate::cmd::migrate::error::{Error, Result};
use crate::cmd::migrate::follower::{REPORT_INTERVAL, Schedule, compacted_past_target};
use crate::cmd::migrate::target::{Target, require_no_leak, require_not_ahead};
use crate::cmd::migrate::users::Fencing;
use crate::cmd::migrate::{cluster, fence, verify};

/// Number of comparisons that compactions may interrupt before the follower connects again.
const COMPARE_ATTEMPTS: usize = 3;

impl Replayer {
    /// Prepares the target for replayed writes.
    pub(super) async fn claim(&mut self, source: &Connection) -> Result<()> {
        cluster::require_distinct(source, self.member()).await?;
        let source_status = source.status().await?;
        if source_status.is_replica == Some(true) {
            return Err(Error::Fatal(format!(
                "{} is itself the replica of a migration: check that --from and --to are not exchanged",
                self.source
            )));
        }
        let status = self.member().status().await?;
        let is_foreign = |owner: &u32| !self.options.own_freezes.contains(owner);
        let freezes = status.freezes();
        if freezes.iter().any(is_foreign) {
            return Err(Error::NeedsSnapshot(format!("{} was frozen by an earlier migration", self.cluster)));
        }

        let admits_encrypted = status.is_encrypted || self.options.in_clear;
        require_no_leak(&self.source, &source_status, &self.cluster, admits_encrypted)?;
        if self.options.has_keys && !admits_encrypted {
            return Err(Error::Fatal(format!(
                "{} does not encrypt its data, and the keys of this command apply only to --data-dir: give them to its \
                 members, or add --in-clear",
                self.cluster
            )));
        }

        let is_replica = self.member().is_replicator;
        let is_shut = is_replica || !freezes.is_empty() || fence::is_locked_out(self.member()).await?;
        let is_source_shut = source_status.freezes().iter().any(is_foreign) || fence::is_locked_out(source).await?;
        // The clients may have moved to the target. Only a repeated --finish goes on.
        self.may_have_clients = !is_shut && (is_source_shut || self.was_replica);
        if self.may_have_clients && (!self.options.is_finishing || self.revision > source.revision().await?) {
            return Err(Error::Fatal(format!(
                "the migration from {} has ended, and {} takes clients' writes; nothing was changed",
                self.source, self.cluster
            )));
        }
        require_not_ahead(source, self.revision).await?;
        if !is_replica {
            self.keep_leases();
        }
        if !is_shut && !self.is_claimed {
            self.require_copy(source).await?;
        }
        self.is_claimed = true;
        self.sent_revision = self.sent_revision.max(self.revision);
        if self.may_have_clients {
            return Ok(());
        }

        let is_protected = match status.is_replica {
            Some(_) => self.try_replica_mode().await,
            None => self.try_lockout().await?,
        };
        if freezes.is_empty() {
            return Ok(());
        }
        self.thaw(&freezes, is_protected).await
    }

    /// Compares the target with the source before the first write to it.
    async fn require_copy(&self, source: &Connection) -> Result<()> {
        for _ in 0..COMPARE_ATTEMPTS {
            let compacted = source.compact_revision(0).await?;
            if compacted > self.revision {
                return Err(compacted_past_target(source, compacted));
            }
            if verify::compare(&self.source, self.copies().await?, self.revision, compacted).await?.is_some() {
                return Ok(());
            }
        }
        Err(Error::Unavailable(format!("compactions keep interrupting the comparison of {}", self.cluster)))
    }

    /// Puts the target in replica mode. If that fails, replication goes on with the keeper, and
    /// the next polls try again.
    pub(super) async fn try_replica_mode(&mut self) -> bool {
        let member = self.member.as_mut().expect("`open` has connected");
        if !member.is_replicator
            && let Err(error) = fence::set_replica(member, true).await
        {
            print_stderr(&format!("cannot start replica mode, which needs every member: {error}; retrying"));
            self.replica_attempts.get_or_insert_with(|| Schedule::every(REPORT_INTERVAL)).take_due();
            return false;
        }
        self.replica_attempts = None;
        self.was_replica = true;
        self.keeper = None;
        true
    }

    async fn try_lockout(&mut self) -> Result<bool> {
        let member = self.member.as_mut().expect("`open` has connected");
        Ok(self.options.fencing == Fencing::Target && fence::lock_out(member).await?)
    }

    /// Lifts the freezes of a former source, so that it can follow.
    async fn thaw(&self, freezes: &[u32], is_protected: bool) -> Result<()> {
        let cluster = &self.cluster;
        if self.replica_attempts.is_some() {
            return Err(Error::Unavailable(format!("{cluster} stays frozen until it is in replica mode")));
        }
        if !is_protected {
            return Err(Error::Fatal(format!(
                "{cluster} stays frozen and does not follow, because nothing else would keep clients from writing to \
                 it; that takes --fence and a cluster without users. Stop it, because it still serves reads and \
                 keep-alives. For a way back, restore it from a new snapshot"
            )));
        }
        if self.keeper.is_some() {
            keeper::renew_all(self.member()).await.map_err(|error| {
                Error::Unavailable(format!(
                    "{cluster} stays frozen, because a lease may have run out there ({error}); restarting its leader \
                     renews all leases"
                ))
            })?;
        }
        for owner in freezes {
            fence::lift_freeze(self.member(), *owner).await?;
        }
        Ok(())
    }
}

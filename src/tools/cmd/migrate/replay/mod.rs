//! `kelson migrate --to`: a target that is a running cluster, restored from the source's snapshot.
//!
//! The replayer is a client, so it cannot choose the target's revisions. It does not need to:
//! without other writers, the same changes in the same order get the same revisions. Each source
//! revision becomes one atomic transaction, whose response must carry that revision. No local
//! state is needed, because the target's revision is the resume point.

mod claim;
pub(crate) mod keeper;
mod large;
mod leases;
mod txn;
mod unanswered;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, try_join, try_join_all};
use kelson_base::proto::{Record, etcdserverpb as pb, mvccpb};
use kelson_store::state;

use super::cluster::Cluster;
use super::connection::{CALL_TIMEOUT, Connection, within};
use super::error::{Error, Result};
use super::follower::Schedule;
use super::progress::Progress;
use super::target::{LeaseCheck, Target, revision_of};
use super::users::{Accounts, Fencing, format_differences};
use super::verify::{Copies, Reader};
use super::{fence, passwords};
use keeper::Keeper;
use leases::Leases;
use unanswered::Unanswered;

/// Maximum number of revisions in flight.
const WINDOW_MAX: usize = 256;
/// Pause between two transactions for etcd, whose goroutines reorder requests that arrive together.
const SPACING: Duration = Duration::from_micros(250);
/// Parts of the errors with which a member rejects a write for good.
const LIMIT_ERRORS: [&str; 5] =
    ["too large", "larger than max", "too many operations", "duplicate key", "space exceeded"];

/// The settings of a [`Replayer`].
#[derive(Clone)]
pub(crate) struct Options {
    /// `--finish`.
    pub is_finishing: bool,
    /// `--fence`.
    pub fencing: Fencing,
    /// `--copy-passwords`.
    pub copies_passwords: bool,
    /// `--in-clear`.
    pub in_clear: bool,
    /// True if the command was given encryption keys, which only a directory can use.
    pub has_keys: bool,
    /// The freezes that this process may lift, because its switches have set them.
    pub own_freezes: Vec<u32>,
}

/// Replays the source's changes onto a running cluster.
pub(crate) struct Replayer {
    /// The settings.
    pub options: Options,
    source: Cluster,
    cluster: Cluster,
    member: Option<Connection>,
    /// Runs unless the target is in replica mode.
    keeper: Option<Keeper>,
    /// True once the target is known to be a copy of the source.
    is_claimed: bool,
    /// True once the target has been seen in replica mode.
    was_replica: bool,
    /// True if an earlier `--finish` may have completed.
    may_have_clients: bool,
    /// Set while the target has a replica mode but could not enter it.
    replica_attempts: Option<Schedule>,
    revision: i64,
    /// The highest revision that this process has found on the target or can have caused.
    sent_revision: i64,
    /// Number of revisions sent concurrently. It grows while they arrive in order.
    window: usize,
    unanswered: Unanswered,
    ttl_seconds_min: Cell<Option<i64>>,
    has_replaced_lease: Cell<bool>,
    /// The source's and the target's accounts when they were last found equal.
    equal_accounts: Option<(Accounts, Accounts)>,
}

impl Replayer {
    /// Creates a replayer onto `cluster`. It takes over a `keeper` that already renews its leases.
    pub(crate) fn new(source: Cluster, cluster: Cluster, options: Options, keeper: Option<Keeper>) -> Self {
        Self {
            options,
            source,
            cluster,
            member: None,
            keeper,
            is_claimed: false,
            was_replica: false,
            replica_attempts: None,
            revision: 0,
            sent_revision: 0,
            may_have_clients: false,
            window: 1,
            unanswered: Unanswered::default(),
            ttl_seconds_min: Cell::default(),
            has_replaced_lease: Cell::default(),
            equal_accounts: None,
        }
    }

    /// Returns the connection to the target.
    pub(crate) fn member(&self) -> &Connection {
        self.member.as_ref().expect("`open` has connected")
    }

    /// Checks that the target has a quorum, has taken no other write and has no alarm.
    pub(crate) async fn require_ready(&mut self) -> Result<()> {
        self.unanswered.require_none().await?;
        self.check_revision().await?;
        let errors = self.member().status().await?.response.errors;
        match errors.iter().find(|error| error.contains("alarm:")) {
            None => Ok(()),
            Some(alarm) => Err(Error::Fatal(format!(
                "{} would reject the clients' writes ({}): resolve the alarm first",
                self.cluster,
                alarm.trim().escape_debug()
            ))),
        }
    }

    /// Gives the leases `ids` their TTLs from the source, whose final revision the target has.
    pub(crate) async fn recheck_leases(&mut self, source: &Connection, ids: BTreeSet<i64>) -> Result<()> {
        let existing = source.granted_ttls(ids).await?.into_keys();
        let differing = self.leases(source).copy(existing).await;
        self.refresh_keeper();
        differing?.map_or(Ok(()), |id| Err(self.leases(source).difference(id)))
    }

    /// Ends the replication: the target takes clients' writes, and its leases start to count down.
    pub(crate) async fn hand_over(&mut self) -> Result<()> {
        self.unanswered.require_none().await?;
        let mut member = self.cluster.connect().await?;
        if !member.status().await?.freezes().is_empty() {
            return Err(Error::Fatal(format!(
                "{} is frozen too. {}",
                self.cluster,
                fence::removal_hint(&self.cluster)
            )));
        }
        fence::admit_clients(&mut member).await?;
        if self.keeper.is_some() {
            keeper::renew_all(&member).await?;
        }
        Ok(())
    }

    /// Returns true if the target's leases would expire without this process.
    pub(crate) fn keeps_leases(&self) -> bool {
        self.keeper.is_some()
    }

    /// Stops renewing the leases of a target that is no longer a copy.
    pub(crate) fn release_leases(&mut self) {
        self.keeper = None;
    }

    /// Forgets what is known about the target, because the operator may restore it again.
    pub(crate) fn reset(&mut self) {
        let fresh = Self::new(self.source.clone(), self.cluster.clone(), self.options.clone(), self.keeper.take());
        *self = Self { unanswered: std::mem::take(&mut self.unanswered), ..fresh };
    }

    /// Like [`Target::check_users`], but leaves out the passwords that a switch would copy.
    pub(crate) async fn preview_users(&mut self, source: &Connection) -> Result<()> {
        self.compare_users(source, !self.options.copies_passwords).await
    }

    async fn compare_users(&mut self, source: &Connection, with_passwords: bool) -> Result<()> {
        let target = self.member();
        // Comparing passwords takes as long as two snapshots.
        if let Some((at_source, at_target)) = &self.equal_accounts
            && try_join(at_source.are_current(source), at_target.are_current(target)).await? == (true, true)
        {
            return Ok(());
        }
        let mut accounts = try_join(Accounts::read(source), Accounts::read(target)).await?;
        let (mut at_source, mut at_target) = accounts.clone();
        Accounts::ignore_lockout(&mut at_source, &mut at_target, self.options.fencing);
        let differences = at_source.differences(&at_target);
        let problem = if !differences.is_empty() {
            Some(format!("{}. Make the same changes on the target, and try again", format_differences(&differences)))
        } else if with_passwords && at_source.has_users() {
            passwords::compare(source, target, self.options.copies_passwords).await?
        } else {
            None
        };
        if let Some(problem) = problem {
            return Err(Error::Fatal(format!(
                "{} has everything up to revision {}, but users or roles have changed since its snapshot: {problem}",
                self.cluster, self.revision
            )));
        }
        if self.options.copies_passwords {
            accounts.1.revision = fence::auth_state(target).await?.1;
        }
        self.equal_accounts = with_passwords.then_some(accounts);
        Ok(())
    }

    async fn check_revision(&self) -> Result<()> {
        match self.member().revision().await? {
            found if found == self.revision => Ok(()),
            found => Err(self.unexpected_revision(found)),
        }
    }

    /// A write from before a reconnection may have arrived late. The next connection finds out.
    fn unexpected_revision(&self, found: i64) -> Error {
        Error::Unavailable(format!(
            "{} is at revision {found} instead of {}: check that no other kelson migrate or client writes to it",
            self.member().endpoint(),
            self.revision
        ))
    }

    fn leases<'a>(&'a self, source: &'a Connection) -> Leases<'a> {
        let has_replaced = &self.has_replaced_lease;
        Leases {
            source,
            target: self.member(),
            revision: self.revision,
            ttl_seconds_min: &self.ttl_seconds_min,
            has_replaced,
        }
    }

    fn keep_leases(&mut self) {
        self.keeper.get_or_insert_with(|| Keeper::start(self.cluster.clone()));
    }

    /// Restarts the keeper if its schedule rests on the TTL of a lease that has been replaced.
    fn refresh_keeper(&mut self) {
        if self.has_replaced_lease.take() && self.keeper.is_some() {
            self.keeper = Some(Keeper::start(self.cluster.clone()));
        }
    }

    /// Replays some of the leading `revisions`, and returns their number, which is at least one.
    async fn replay_batch(&mut self, source: &Connection, revisions: &[&[mvccpb::Event]]) -> Result<usize> {
        let mut txns = txn::batch(&revisions[..revisions.len().min(self.window)], self.member().is_replicator);
        self.sent_revision = self.sent_revision.max(self.revision + txns.len().max(1) as i64);
        let target = &self.member().clone();
        if txns.is_empty() {
            if let Some(id) = large::ended_lease(target, revisions[0]).await? {
                let response = target
                    .call(
                        target
                            .session
                            .lease()
                            .lease_revoke(target.request_at(self.revision, pb::LeaseRevokeRequest { id })),
                    )
                    .await?;
                return self.check_applied(self.revision + 1, response.header).map(|()| 1);
            }
            txns.push(large::with_ranges(target, revisions[0]).await?);
        }
        let puts = revisions[..txns.len()].iter().flat_map(|events| txn::puts(events));
        let ids: BTreeSet<i64> = puts.map(Record::lease).filter(|id| *id != 0).collect();
        if self.leases(source).copy(ids).await?.is_some() {
            // The lease can be replaced only between the deletion of its old keys and the next put.
            txns.truncate(1);
        }
        let sent = txns.len();
        self.unanswered.begin(target, &revisions[..sent]);
        let calls = txns.into_iter().zip(self.revision + 1..).map(|(txn, revision)| self.send(txn, revision));
        let applied = try_join_all(calls).await?.into_iter().take_while(|is_applied| *is_applied).count();
        self.unanswered.complete();
        // Everything after an early arrival is wasted, and on etcd those are frequent.
        let grown = if target.is_replicator { 2 * applied } else { applied + 1 };
        let window = if applied < sent { applied.max(sent / 2) } else { self.window.max(grown) };
        self.window = window.min(WINDOW_MAX);
        Ok(applied)
    }

    /// Sends the transaction of `revision`. Returns false if it arrived before its predecessor.
    async fn send(&self, txn: pb::TxnRequest, revision: i64) -> Result<bool> {
        let target = self.member();
        if !target.is_replicator && revision > self.revision + 1 {
            // The runtime's timers are too coarse, and the connections run on another thread.
            std::thread::sleep(SPACING);
        }
        let response = match within(CALL_TIMEOUT, target.kv().txn(target.request_at(revision - 1, txn))).await {
            Ok(response) => response.into_inner(),
            Err(status) if status.message().ends_with(&state::Error::OutOfOrder.to_string()) => {
                return if revision > self.revision + 1 {
                    Ok(false)
                } else {
                    Err(self.unexpected_revision(target.revision().await?))
                };
            }
            Err(status) if LIMIT_ERRORS.iter().any(|error| status.message().contains(error)) => {
                return Err(Error::Fatal(format!(
                    "{} rejected revision {revision} ({}): check its alarms, and start it with a --max-txn-ops, \
                     --max-request-bytes and --quota-backend-bytes above those of {}",
                    target.endpoint(),
                    status.message(),
                    self.source
                )));
            }
            Err(status) => return Err(target.failure(&status)),
        };
        let found = response.header.as_ref().map_or(0, |header| header.revision);
        match response.succeeded {
            false if revision > self.revision + 1 => Ok(false),
            false if found != self.revision => Err(self.unexpected_revision(found)),
            _ => self.check_applied(revision, response.header).map(|()| true),
        }
    }

    fn check_applied(&self, revision: i64, header: Option<pb::ResponseHeader>) -> Result<()> {
        match header.map_or(0, |header| header.revision) {
            found if found == revision => Ok(()),
            found => Err(Error::Diverged(format!(
                "{} does not match {} at revision {revision}: replaying it led to revision {found}",
                self.cluster, self.source
            ))),
        }
    }
}

impl Target for Replayer {
    const START_OVER: &str = "Check that --from names the cluster that the clients use. Then restore the copy from a new \
                              snapshot, and allow no other writes to it. Restart kelson with --restore-from, \
                              --restore-replica and a new --restore-id. For etcd, export with --bump-revision 0, and \
                              run this command before the shortest lease expires";

    const FINISHES_WITHOUT_SOURCE: bool = false;

    async fn open(&mut self) -> Result<bool> {
        let mut member = self.cluster.connect().await?;
        let is_replica = member.status().await?.is_replica;
        member.is_replicator = is_replica == Some(true);
        // The keeper must not run on a cluster that clients have moved to, or their leases would
        // never expire. Without the source, only etcd gets the benefit of the doubt, and only
        // until it takes a write.
        let revision = member.revision().await?;
        if self.member.is_none() {
            self.sent_revision = revision;
        }
        if revision > self.sent_revision {
            self.keeper = None;
        } else if is_replica.is_none() {
            self.keep_leases();
        }
        Ok(self.member.insert(member).is_replicator)
    }

    async fn attach(&mut self, source: &Connection) -> Result<()> {
        self.unanswered.probe().await;
        self.revision = self.member().revision().await?;
        self.claim(source).await
    }

    fn request_snapshot(&mut self) -> bool {
        false
    }

    fn revision(&self) -> i64 {
        self.revision
    }

    async fn apply(&mut self, source: &Connection, events: Vec<mvccpb::Event>) -> Result<()> {
        self.unanswered.require_safe(&events)?;
        let revisions: Vec<_> = events.chunk_by(|a, b| revision_of(a) == revision_of(b)).collect();
        let mut rest = &revisions[..];
        while !rest.is_empty() {
            let applied = self.replay_batch(source, rest).await;
            self.refresh_keeper();
            let applied = applied?;
            self.revision += applied as i64;
            rest = &rest[applied..];
        }
        Ok(())
    }

    async fn compact(&mut self, revision: i64) -> Result<()> {
        let target = self.member();
        let request = target.request(pb::CompactionRequest { revision, physical: false });
        target.call_expecting("has been compacted", target.kv().compact(request)).await.map(drop)
    }

    async fn sync_leases(&mut self, source: &Connection, check: LeaseCheck) -> Result<()> {
        let synced = self.leases(source).sync(check, self.may_have_clients).await;
        self.refresh_keeper();
        synced
    }

    async fn poll(&mut self, _: &Connection, progress: &Progress) -> Result<u64> {
        self.check_revision().await?;
        let status = self.member().exchange_status(Some(progress.source_revision)).await?;
        if (status.is_replica == Some(true)) != self.member().is_replicator {
            return Err(Error::Unavailable(format!("the replica mode of {} has changed", self.cluster)));
        }
        if self.replica_attempts.as_mut().is_some_and(Schedule::take_due) {
            self.try_replica_mode().await;
        }
        Ok(status.response.db_size.unsigned_abs())
    }

    async fn check_users(&mut self, source: &Connection) -> Result<()> {
        self.compare_users(source, true).await
    }

    fn reader(&self) -> Reader {
        Reader::Member(self.member().clone())
    }

    fn copies(&self) -> BoxFuture<'static, Result<Copies>> {
        Copies::of(self.cluster.clone()).boxed()
    }
}

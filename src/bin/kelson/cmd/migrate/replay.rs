//! `kelson migrate --to`: replays the writes of a live source cluster onto a running target that
//! was restored from the source's snapshot. This is also how a migration is rolled back.
//!
//! The replayer is an ordinary client, so it cannot choose the target's revisions. It does not need
//! to: without other writers, the same changes in the same order get the same revisions. Each
//! source revision becomes one atomic transaction, whose response must carry that revision. No
//! local state is needed, because the target's revision is the resume point.
//!
//! Transactions are pipelined and may arrive out of order. Each is therefore conditional on the mod
//! revision of a key that its predecessor puts. A transaction that arrives early has no effect and
//! is sent again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{FutureExt, StreamExt, stream};
use kelson::internal::base::clock::Clock;
use kelson::proto::{Record, etcdserverpb as pb, mvccpb};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request as Op;
use tokio::time::{Interval, MissedTickBehavior};
use tonic::{Code, Status, Streaming};

use super::{
    EXPIRED_LEASE_TTL_SECONDS, LEASE_BATCH_MAX, POLL_INTERVAL, RANGE_PAGE_KEYS, REPORT_INTERVAL, RETRY_DELAY, fence,
    fetch_position, granted_ttl, report, users, watch_all,
};
use crate::client::session::{Session, Source};

/// Interval between lease renewals on the target. It is below etcd's minimum TTL of two seconds.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum operations per transaction level. etcd's default limit of 128 applies to the sum over
/// nested levels, so three levels fit.
const TXN_OPS_MAX: usize = 40;
/// Limits on a pipelined batch: the number of revisions, and their size, which one revision may
/// exceed.
const IN_FLIGHT_REVISIONS_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The reason why a replay session stopped early.
enum Interruption {
    /// The source or the target is unreachable or rejected a request.
    Unavailable(String),
    /// The source has just been fenced, so the session must log in again.
    Fenced,
    /// An error that a retry cannot fix.
    Fatal(String),
}

impl From<fence::AuthError> for Interruption {
    fn from(error: fence::AuthError) -> Self {
        match error {
            fence::AuthError::Source(reason) => Self::Unavailable(reason),
            fence::AuthError::Fatal(reason) => Self::Fatal(reason),
        }
    }
}

/// Replays `from` onto `to`, reconnecting after failures. With `should_finish`, returns a summary
/// once both clusters match; otherwise returns only on an error.
///
/// `fence` is the name and password of the only user that the source will accept.
/// `copies_passwords` is `--copy-passwords`.
pub async fn follow(
    from: &Source,
    to: &Source,
    should_finish: bool,
    fence: Option<(&str, &str)>,
    copies_passwords: bool,
) -> Result<String, String> {
    let mut replayer =
        Replayer { from, to, should_finish, fence, copies_passwords, has_started: false, has_fenced: false, window: 1 };
    loop {
        match replayer.run().await {
            Ok(summary) => {
                return Ok(
                    summary + &replayer.fence.map(|(name, _)| fence::removal_hint(from, name)).unwrap_or_default()
                );
            }
            Err(Interruption::Fatal(reason)) => {
                let fence = replayer.fence.filter(|_| replayer.has_fenced);
                return Err(fence
                    .into_iter()
                    .fold(reason, |reason, (name, _)| reason + "\n" + fence::removal_hint(from, name).trim_end()));
            }
            Err(Interruption::Fenced) => replayer.has_fenced = true,
            Err(Interruption::Unavailable(reason)) if !replayer.has_started => return Err(reason),
            Err(Interruption::Unavailable(reason)) => {
                report(&format!("{reason}; retrying"));
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

struct Replayer<'a> {
    from: &'a Source,
    to: &'a Source,
    should_finish: bool,
    fence: Option<(&'a str, &'a str)>,
    copies_passwords: bool,
    has_started: bool,
    has_fenced: bool,
    /// Number of revisions sent concurrently. Adapts to twice the number that last arrived in
    /// order.
    window: usize,
}

impl Replayer<'_> {
    async fn run(&mut self) -> Result<String, Interruption> {
        let source = self.from.log_in().await.map_err(Interruption::Unavailable)?;
        let target = self.to.log_in().await.map_err(Interruption::Unavailable)?;
        let replayed = self.target_revision(&target).await?;
        if replayed > self.source_revision(&source).await? {
            return Err(self.diverged(replayed, "the target is ahead"));
        }
        let mut renewal = LeaseRenewal::new(replayed);
        // Clients are waiting once the source is fenced, so rely on the final comparison.
        if !self.has_fenced {
            self.compare(&source, &target, &mut renewal).await?;
        }
        let (mut changes, _watch_guard) =
            watch_all(&source, replayed + 1).await.map_err(|status| self.unavailable(self.from, &status))?;
        self.has_started = true;
        let (clock, mut reported_at) = (Clock::system(), None::<Duration>);
        let mut poll_timer = tokio::time::interval(POLL_INTERVAL);
        poll_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                response = changes.next() => {
                    let events = self.collect_events(response, &mut changes, renewal.replayed)?;
                    let revisions: Vec<_> = events.chunk_by(|a, b| revision_of(a) == revision_of(b)).collect();
                    let mut rest = &revisions[..];
                    while !rest.is_empty() {
                        let sent = batch_len(rest, self.window);
                        let applied = self.replay_batch(&source, &target, &rest[..sent]).await?;
                        self.window = IN_FLIGHT_REVISIONS_MAX
                            .min(if applied < sent { 2 * applied } else { self.window.max(2 * applied) });
                        (renewal.replayed, rest) = (revision_of(&rest[applied - 1][0]), &rest[applied..]);
                        self.renew_if_due(&mut renewal, &source, &target).await?;
                    }
                }
                _ = renewal.timer.tick() => {
                    self.renew_leases(&mut renewal, &source, &target).await?;
                }
                _ = poll_timer.tick() => {
                    let replayed = renewal.replayed;
                    let lag = self.source_revision(&source).await? - replayed;
                    if reported_at.is_none_or(|reported_at| clock.now() >= reported_at + REPORT_INTERVAL) {
                        reported_at = Some(clock.now());
                        report(&format!("revision {replayed}, {lag} behind {}", self.from.endpoint));
                    }
                    if lag <= fence::LAG_REVISIONS_MAX {
                        self.ensure_fenced(&source, &target).await?;
                    }
                    if self.should_finish && lag == 0 && self.renew_leases(&mut renewal, &source, &target).await? {
                        self.copy_all_leases(&source, &target, &mut renewal).await?;
                        let method = self.compare(&source, &target, &mut renewal).await?;
                        if !self.is_quiet(&source, replayed).await? {
                            continue;
                        }
                        let summary =
                            format!("{} has everything up to revision {replayed}, {method}", self.to.endpoint);
                        if let Some(differences) = self.compare_users(&source, &target, &mut renewal).await? {
                            return Err(Interruption::Fatal(format!(
                                "{summary}, but users or roles have changed since its snapshot: {differences}"
                            )));
                        }
                        // Comparing passwords takes as long as two snapshots.
                        if self.is_quiet(&source, replayed).await? {
                            return Ok(format!("{summary}. Point the clients at the target.\n"));
                        }
                    }
                }
            }
        }
    }

    /// Collects the events of `first` and of any other responses that are ready. A synced watcher
    /// gets one response per revision, so batches have to be formed here.
    fn collect_events(
        &self,
        first: Option<Result<pb::WatchResponse, Status>>,
        changes: &mut Streaming<pb::WatchResponse>,
        replayed: i64,
    ) -> Result<Vec<mvccpb::Event>, Interruption> {
        let (mut next, mut events, mut bytes) = (Some(first), Vec::new(), 0);
        while let Some(response) = next {
            let response = response.unwrap_or_else(|| Err(Status::unavailable("the watch stream was closed")));
            let response = response.map_err(|status| self.unavailable(self.from, &status))?;
            if response.canceled {
                return Err(match response.compact_revision {
                    0 => Interruption::Unavailable(format!("{}: {}", self.from.endpoint, response.cancel_reason)),
                    compacted => self.diverged(replayed, &format!("the source is compacted at revision {compacted}")),
                });
            }
            bytes += bytes_of(&response.events);
            events.extend(response.events);
            next = if bytes < BATCH_BYTES_MAX { changes.next().now_or_never() } else { None };
        }
        Ok(events)
    }

    /// Fences the source if `--fence` was given and the fence is not yet in place.
    async fn ensure_fenced(&mut self, source: &Session, target: &Session) -> Result<(), Interruption> {
        let Some(user @ (name, _)) = self.fence.filter(|_| !self.has_fenced) else { return Ok(()) };
        // A login yields a token only if authentication is enabled.
        let had_auth = target.token.is_some();
        if source.token.is_some() && !had_auth {
            // An earlier run set up the fence, unless another client has added users since.
            fence::require_sole_user(self.from, source, name).await?;
            self.has_fenced = true;
        } else if fence::enable(self.from, source, user, had_auth).await? {
            return Err(Interruption::Fenced);
        } else {
            // Clients may be writing as this user, so wait for the writes to stop.
            self.fence = None;
            report(&format!(
                "{} already accepts only user {name}, and so does {}",
                self.from.endpoint, self.to.endpoint
            ));
        }
        Ok(())
    }

    /// Describes how users and roles differ, if they do. No watch reports their changes.
    async fn compare_users(
        &self,
        source: &Session,
        target: &Session,
        renewal: &mut LeaseRenewal,
    ) -> Result<Option<String>, Interruption> {
        let comparison = users::compare((self.from, source), (self.to, target), self.has_fenced, self.copies_passwords);
        let mut comparison = std::pin::pin!(comparison);
        // A password change may invalidate the token in `target`. The renewal then fails, and
        // `follow` logs in again.
        loop {
            tokio::select! {
                differences = &mut comparison => return Ok(differences?),
                _ = renewal.timer.tick() => self.renew_leases(renewal, source, target).await.map(drop)?,
            }
        }
    }

    /// Returns true if the source has had no write after `replayed`. A fenced source is frozen
    /// first, so that it stays that way.
    async fn is_quiet(&self, source: &Session, replayed: i64) -> Result<bool, Interruption> {
        if self.has_fenced {
            fence::freeze(self.from, source).await?;
        }
        Ok(self.source_revision(source).await? == replayed)
    }

    /// Replays `revisions`, each given as its events, concurrently. Returns the number of leading
    /// revisions that were applied, which is at least one.
    async fn replay_batch(
        &self,
        source: &Session,
        target: &Session,
        revisions: &[&[mvccpb::Event]],
    ) -> Result<usize, Interruption> {
        let leases: BTreeSet<i64> = revisions.iter().flat_map(|events| puts(events)).map(Record::lease).collect();
        let grant = |id| async move { self.ensure_lease(target, id, self.source_ttl(source, id).await?).await };
        for ids in leases.into_iter().filter(|id| *id != 0).collect::<Vec<_>>().chunks(LEASE_BATCH_MAX) {
            try_join_all(ids.iter().copied().map(grant)).await?;
        }
        let predecessors = std::iter::once(None).chain(revisions.iter().map(|events| puts(events).next()));
        let sent = revisions
            .iter()
            .zip(predecessors)
            .map(|(events, predecessor)| self.replay_revision(target, events, predecessor));
        let results = try_join_all(sent).await?;
        Ok(results.into_iter().take_while(|is_applied| *is_applied).count())
    }

    /// Replays one revision. `predecessor` is a record put by the previous revision. Returns false
    /// if the transaction arrived before that record was written.
    async fn replay_revision(
        &self,
        target: &Session,
        events: &[mvccpb::Event],
        predecessor: Option<&Record>,
    ) -> Result<bool, Interruption> {
        let revision = revision_of(&events[0]);
        let mut txn = build_txn(events.iter().filter_map(event_to_op).collect());
        txn.compare.extend(predecessor.map(|record| compare_revision(record, pb::compare::CompareResult::Equal)));
        let mut client = KvClient::new(target.channel.clone()).max_encoding_message_size(usize::MAX);
        let response = client.txn(target.request(txn)).await.map_err(|status| match status.code() {
            Code::InvalidArgument | Code::ResourceExhausted => Interruption::Fatal(format!(
                "{} rejected revision {revision} ({}): start it with the same --max-txn-ops, --max-request-bytes \
                 and --quota-backend-bytes as {}",
                self.to.endpoint,
                status.message(),
                self.from.endpoint
            )),
            _ => self.unavailable(self.to, &status),
        })?;
        let response = response.into_inner();
        match response.header.map_or(0, |header| header.revision) {
            _ if !response.succeeded && predecessor.is_some() => Ok(false),
            // Also covers a retry after a lost response, which is not applied a second time.
            replayed if replayed == revision => Ok(true),
            // Several revisions may already have been applied. The comparison after reconnecting
            // verifies that nothing else was written.
            replayed if replayed > revision && !response.succeeded => Err(Interruption::Unavailable(format!(
                "{} has already advanced to revision {replayed}",
                self.to.endpoint
            ))),
            replayed => Err(self.diverged(revision, &format!("the target is at revision {replayed}"))),
        }
    }

    /// Grants lease `id` on the target if it is missing. `granted` is its TTL on the source, or
    /// `None` if it has expired there.
    ///
    /// If the source revoked the ID and granted it again with a different TTL, the target still has
    /// the old lease. That lease is replaced unless it has keys, which revoking it would delete.
    async fn ensure_lease(&self, target: &Session, id: i64, granted: Option<i64>) -> Result<(), Interruption> {
        let target_error = |status: Status| self.unavailable(self.to, &status);
        let mut client = LeaseClient::new(target.channel.clone()).max_decoding_message_size(usize::MAX);
        if let Some(target_ttl) = granted_ttl(target, id).await.map_err(target_error)? {
            if granted.is_none_or(|granted| granted == target_ttl) {
                return Ok(());
            }
            let request = pb::LeaseTimeToLiveRequest { id, keys: true };
            if !client
                .lease_time_to_live(target.request(request))
                .await
                .map_err(target_error)?
                .into_inner()
                .keys
                .is_empty()
            {
                return Ok(());
            }
            if let Err(status) = client.lease_revoke(target.request(pb::LeaseRevokeRequest { id })).await
                && !status.message().contains("lease not found")
            {
                return Err(target_error(status));
            }
        }
        let grant = pb::LeaseGrantRequest { id, ttl: granted.unwrap_or(EXPIRED_LEASE_TTL_SECONDS) };
        match client.lease_grant(target.request(grant)).await {
            Err(status) if !status.message().contains("lease already exists") => Err(target_error(status)),
            _ => Ok(()),
        }
    }

    /// Grants the leases `ids` on the target with their TTLs from the source.
    async fn copy_leases(&self, ids: &[i64], source: &Session, target: &Session) -> Result<(), Interruption> {
        let copies = ids.iter().map(|&id| async move {
            let granted = self.source_ttl(source, id).await?;
            if granted.is_some() { self.ensure_lease(target, id, granted).await } else { Ok(()) }
        });
        try_join_all(copies).await.map(drop)
    }

    /// Copies all of the source's leases. No event reveals a lease that was granted again and has
    /// not been used in a write since.
    async fn copy_all_leases(
        &self,
        source: &Session,
        target: &Session,
        renewal: &mut LeaseRenewal,
    ) -> Result<(), Interruption> {
        let alive = list_leases(source).await.map_err(|status| self.unavailable(self.from, &status))?;
        for ids in alive.into_iter().collect::<Vec<_>>().chunks(LEASE_BATCH_MAX) {
            self.renew_if_due(renewal, source, target).await?;
            self.copy_leases(ids, source, target).await?;
        }
        Ok(())
    }

    /// Renews leases on the target, because clients send keep-alives only to the source. Then
    /// copies one batch of missing leases, which no event has revealed because they have no keys
    /// yet.
    ///
    /// Returns true if no missing leases remain.
    async fn renew_leases(
        &self,
        renewal: &mut LeaseRenewal,
        source: &Session,
        target: &Session,
    ) -> Result<bool, Interruption> {
        let alive = list_leases(source).await.map_err(|status| self.unavailable(self.from, &status))?;
        let known = list_leases(target).await.map_err(|status| self.unavailable(self.to, &status))?;
        let latest = self.source_revision(source).await?;
        for ids in renewal.leases_to_renew(&alive, &known, latest).chunks(LEASE_BATCH_MAX) {
            let requests: Vec<_> = ids.iter().map(|&id| pb::LeaseKeepAliveRequest { id }).collect();
            let responses =
                LeaseClient::new(target.channel.clone()).lease_keep_alive(target.request(stream::iter(requests))).await;
            let mut responses = responses.map_err(|status| self.unavailable(self.to, &status))?.into_inner();
            while let Some(response) = responses.next().await {
                response.map_err(|status| self.unavailable(self.to, &status))?;
            }
        }
        // Grant nothing until the target has been verified as a copy of the source.
        let missing: Vec<i64> = alive.difference(&known).copied().filter(|_| self.has_started).collect();
        self.copy_leases(&missing[..missing.len().min(LEASE_BATCH_MAX)], source, target).await?;
        Ok(missing.len() <= LEASE_BATCH_MAX)
    }

    /// Renews leases if the timer has fired. Called during work that can outlast a lease.
    async fn renew_if_due(
        &self,
        renewal: &mut LeaseRenewal,
        source: &Session,
        target: &Session,
    ) -> Result<(), Interruption> {
        match renewal.timer.tick().now_or_never() {
            Some(_) => self.renew_leases(renewal, source, target).await.map(drop),
            None => Ok(()),
        }
    }

    /// Verifies that both clusters match at the replayed revision, and returns a description of the
    /// method used.
    ///
    /// Hashes include history and so differ if only one cluster has been compacted. The fallback is
    /// a key-by-key comparison.
    async fn compare(
        &self,
        source: &Session,
        target: &Session,
        renewal: &mut LeaseRenewal,
    ) -> Result<String, Interruption> {
        let revision = renewal.replayed;
        let hash = async |session: &Session| {
            let request = session.request(pb::HashKvRequest { revision });
            let response = MaintenanceClient::new(session.channel.clone()).hash_kv(request).await.ok()?.into_inner();
            Some((response.hash, response.compact_revision))
        };
        let mut hashes = std::pin::pin!(futures_util::future::join(hash(source), hash(target)));
        let hashes = loop {
            tokio::select! {
                hashes = &mut hashes => break hashes,
                _ = renewal.timer.tick() => self.renew_leases(renewal, source, target).await.map(drop)?,
            }
        };
        match hashes {
            (Some(source_hash), Some(target_hash)) if source_hash == target_hash => {
                Ok(format!("with the same hash, {}", source_hash.0))
            }
            _ => self.compare_keys(source, target, renewal).await.map(|()| "compared key by key".to_owned()),
        }
    }

    async fn compare_keys(
        &self,
        source: &Session,
        target: &Session,
        renewal: &mut LeaseRenewal,
    ) -> Result<(), Interruption> {
        let revision = renewal.replayed;
        let all = || bytes::Bytes::from_static(&[0]);
        let mut range =
            pb::RangeRequest { key: all(), range_end: all(), revision, limit: RANGE_PAGE_KEYS, ..Default::default() };
        loop {
            self.renew_if_due(renewal, source, target).await?;
            let mut pages = Vec::new();
            for (cluster, session) in [(self.from, source), (self.to, target)] {
                let mut client = KvClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
                let page =
                    client.range(session.request(range.clone())).await.map_err(|status| match status.code() {
                        Code::OutOfRange => self.diverged(revision, status.message()),
                        _ => self.unavailable(cluster, &status),
                    })?;
                pages.push(page.into_inner());
            }
            if pages[0].kvs != pages[1].kvs {
                return Err(self.diverged(
                    revision,
                    &format!("keys starting at {} differ", kelson::internal::base::escape::name(&range.key)),
                ));
            }
            let Some(last) = pages[0].kvs.last().filter(|_| pages[0].more) else { return Ok(()) };
            range.key = [last.key(), &[0]].concat().into();
        }
    }

    /// Returns the TTL with which the source granted a lease, or `None` if the lease no longer
    /// exists.
    async fn source_ttl(&self, source: &Session, id: i64) -> Result<Option<i64>, Interruption> {
        granted_ttl(source, id).await.map_err(|status| self.unavailable(self.from, &status))
    }

    async fn source_revision(&self, source: &Session) -> Result<i64, Interruption> {
        fetch_position(source)
            .await
            .map(|position| position.revision)
            .map_err(|status| self.unavailable(self.from, &status))
    }

    async fn target_revision(&self, target: &Session) -> Result<i64, Interruption> {
        fetch_position(target)
            .await
            .map(|position| position.revision)
            .map_err(|status| self.unavailable(self.to, &status))
    }

    fn unavailable(&self, cluster: &Source, status: &Status) -> Interruption {
        Interruption::Unavailable(cluster.describe_error(status))
    }

    fn diverged(&self, revision: i64, detail: &str) -> Interruption {
        Interruption::Fatal(format!(
            "{} does not match {} at revision {revision} ({detail}): restore the target from a new snapshot, \
             allow no other writes to it, and run this command again before the shortest lease expires",
            self.to.endpoint, self.from.endpoint
        ))
    }
}

/// Decides which leases to renew on the target, and when.
struct LeaseRenewal {
    timer: Interval,
    /// The last revision applied on the target.
    replayed: i64,
    /// Maps each lease that is gone from the source to the source's revision when that was first
    /// seen. The lease's keys were deleted at or before that revision.
    expired: BTreeMap<i64, i64>,
}

impl LeaseRenewal {
    fn new(replayed: i64) -> Self {
        let mut timer = tokio::time::interval(RENEW_INTERVAL);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { timer, replayed, expired: BTreeMap::new() }
    }

    /// Selects the leases to renew. `alive` are the source's leases, `known` are the target's, and
    /// `latest` is the source's revision.
    ///
    /// An expired lease is still renewed until the deletion of its keys has been replayed.
    /// Otherwise the target would delete the keys on its own, and the revisions would diverge.
    fn leases_to_renew(&mut self, alive: &BTreeSet<i64>, known: &BTreeSet<i64>, latest: i64) -> Vec<i64> {
        let Self { replayed, expired, .. } = self;
        expired.retain(|id, _| known.contains(id) && !alive.contains(id));
        let mut has_keys = |id: i64| *expired.entry(id).or_insert(latest) > *replayed;
        known.iter().copied().filter(|&id| alive.contains(&id) || has_keys(id)).collect()
    }
}

async fn list_leases(session: &Session) -> Result<BTreeSet<i64>, Status> {
    let listed =
        LeaseClient::new(session.channel.clone()).lease_leases(session.request(pb::LeaseLeasesRequest {})).await?;
    Ok(listed.into_inner().leases.iter().map(|lease| lease.id).collect())
}

fn revision_of(event: &mvccpb::Event) -> i64 {
    event.kv.as_ref().map_or(0, Record::mod_revision)
}

fn puts(events: &[mvccpb::Event]) -> impl Iterator<Item = &Record> {
    events.iter().filter(|event| event.r#type() == mvccpb::event::EventType::Put).filter_map(|event| event.kv.as_ref())
}

fn bytes_of(events: &[mvccpb::Event]) -> usize {
    events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.as_bytes().len()).sum()
}

/// Returns how many of the leading revisions can be sent concurrently. A delete-only revision ends
/// the batch, because it leaves no key for its successor to compare.
fn batch_len(revisions: &[&[mvccpb::Event]], limit: usize) -> usize {
    let mut bytes = 0;
    let can_pipeline = |events: &&&[mvccpb::Event]| {
        bytes += bytes_of(events);
        bytes <= BATCH_BYTES_MAX && puts(events).next().is_some()
    };
    (revisions.iter().take_while(can_pipeline).count() + 1).min(limit).min(revisions.len())
}

/// Converts an event to the operation that reproduces it. A put comes with a guard that holds only
/// until the put is applied.
fn event_to_op(event: &mvccpb::Event) -> Option<(Option<pb::Compare>, Op)> {
    let record = event.kv.as_ref()?;
    let key = bytes::Bytes::copy_from_slice(record.key());
    if event.r#type() != mvccpb::event::EventType::Put {
        return Some((None, Op::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })));
    }
    let (value, lease) = (record.value().to_vec().into(), record.lease());
    let is_older = compare_revision(record, pb::compare::CompareResult::Less);
    Some((Some(is_older), Op::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() })))
}

/// Builds one transaction from any number of guarded operations.
///
/// A lease expiry or range delete can remove more keys in one revision than etcd allows operations,
/// so large revisions are split into nested transactions.
fn build_txn(mut changes: Vec<(Option<pb::Compare>, Op)>) -> pb::TxnRequest {
    let flat_txn = |changes: &[(Option<pb::Compare>, Op)]| pb::TxnRequest {
        compare: changes.iter().filter_map(|(compare, _)| compare.clone()).collect(),
        success: changes.iter().map(|(_, op)| pb::RequestOp { request: Some(op.clone()) }).collect(),
        ..Default::default()
    };
    while changes.len() > TXN_OPS_MAX {
        changes = changes.chunks(TXN_OPS_MAX).map(|chunk| (None, Op::RequestTxn(flat_txn(chunk)))).collect();
    }
    flat_txn(&changes)
}

/// Builds a comparison of the key's current mod revision with that of `record`.
fn compare_revision(record: &Record, result: pb::compare::CompareResult) -> pb::Compare {
    pb::Compare {
        key: bytes::Bytes::copy_from_slice(record.key()),
        target: pb::compare::CompareTarget::Mod.into(),
        result: result.into(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(record.mod_revision())),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise any lease expiry would make the target diverge while the lag exceeds the lease's
    /// TTL.
    #[tokio::test]
    async fn expired_lease_is_renewed_until_its_deletes_are_replayed() {
        let mut renewal = LeaseRenewal::new(10);
        let known = BTreeSet::from([1, 2]);
        assert_eq!(renewal.leases_to_renew(&BTreeSet::from([1, 2, 3]), &known, 50), [1, 2]);
        let alive = BTreeSet::from([1, 3]);
        assert_eq!(
            renewal.leases_to_renew(&alive, &known, 60),
            [1, 2],
            "the keys of lease 2 may be deleted as late as revision 60"
        );
        renewal.replayed = 59;
        assert_eq!(renewal.leases_to_renew(&alive, &known, 90), [1, 2]);
        renewal.replayed = 60;
        assert_eq!(renewal.leases_to_renew(&alive, &known, 90), [1], "later writes must not extend the renewal");
        assert_eq!(renewal.leases_to_renew(&alive, &BTreeSet::from([1]), 90), [1]);
        assert!(renewal.expired.is_empty());
    }

    #[test]
    fn delete_only_revision_ends_batch() {
        let event = |kind: mvccpb::event::EventType| {
            [mvccpb::Event { r#type: kind.into(), kv: Some(Record::tombstone(b"k", 1)), ..Default::default() }]
        };
        let (put, delete) = (event(mvccpb::event::EventType::Put), event(mvccpb::event::EventType::Delete));
        let revisions = [&put[..], &put, &delete, &put];
        assert_eq!([0, 2, 3].map(|from| batch_len(&revisions[from..], 9)), [3, 1, 1]);
        assert_eq!(batch_len(&revisions, 2), 2);
    }

    /// Returns the operation count that etcd checks against its limit, and appends all keys,
    /// including nested ones, to `keys`.
    fn count_ops(txn: &pb::TxnRequest, keys: &mut Vec<bytes::Bytes>) -> usize {
        let mut nested = 0;
        for op in txn.success.iter().filter_map(|op| op.request.as_ref()) {
            match op {
                Op::RequestTxn(txn) => nested = nested.max(count_ops(txn, keys)),
                Op::RequestPut(put) => keys.push(put.key.clone()),
                Op::RequestDeleteRange(deletion) => keys.push(deletion.key.clone()),
                Op::RequestRange(_) => unreachable!("replay sends no reads"),
            }
        }
        txn.success.len().max(txn.compare.len()) + nested
    }

    /// Large revisions are common: Kubernetes attaches a thousand Events to one lease.
    #[test]
    fn large_revision_fits_etcd_txn_op_limit() {
        for size in [1, 40, 41, 1000, 60_000] {
            let key = |number: usize| bytes::Bytes::from(format!("/{number}"));
            let change = |number| {
                let put = pb::PutRequest { key: key(number), ..Default::default() };
                (Some(pb::Compare::default()), Op::RequestPut(put))
            };
            let mut keys = Vec::new();
            let counted = count_ops(&build_txn((0..size).map(change).collect()), &mut keys);
            assert!(counted <= 128, "{counted} for {size}");
            assert_eq!(keys, (0..size).map(key).collect::<Vec<_>>());
        }
    }
}

//! `kelson migrate --to`: into a cluster that runs, and so also the way back, while everybody goes on writing here. A cluster that was
//! started on this one's snapshot is told what has changed since, as by any other client.
//!
//! Its revisions cannot be forced either, and need not be: where nobody else writes, the same changes in the same order get the
//! same ones. Each revision of the source is one transaction there, which comes whole or not at all, and the revision that
//! answers it must be the source's. So nothing has to be kept here: where to go on is how far the other one is.
//!
//! Many are under way at once, and nothing promises their order. So each does nothing unless a key that the one before it puts has its
//! revision; what came too early is sent again.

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

/// A lease lasts at least two seconds with etcd; so often all are renewed that live on in the source.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Operations of one transaction. etcd takes 128 by default, those of three transactions within each other together.
const TXN_OPS_MAX: usize = 40;
/// Revisions that are under way at most, and their bytes beyond the first one's.
const IN_FLIGHT_REVISIONS_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Why following ended.
enum Interruption {
    /// One of the two does not answer.
    Unavailable(String),
    /// The source lets in only who logs in now.
    Fenced,
    /// Trying again would not help.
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

/// Follows until both have the same, if that is asked for, else for ever; says how far they came. `fence` is whom the source is to let in
/// at the end. `copies_passwords` is `--copy-passwords`.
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
    /// How many revisions are sent together: twice as many as came in their order last time.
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
        // Behind a fence the clients wait, and everything is compared at the end.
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
                        self.window = IN_FLIGHT_REVISIONS_MAX.min(if applied < sent { 2 * applied } else { self.window.max(2 * applied) });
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
                        let summary = format!("{} has everything up to revision {replayed}, {method}", self.to.endpoint);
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

    /// What the watch has told, and what more has come meanwhile: who keeps up is told each revision by itself.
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

    /// Sees to it that the source is fenced, if that is asked for.
    async fn ensure_fenced(&mut self, source: &Session, target: &Session) -> Result<(), Interruption> {
        let Some(user @ (name, _)) = self.fence.filter(|_| !self.has_fenced) else { return Ok(()) };
        // Only where users count does anybody get a token.
        let had_auth = target.token.is_some();
        if source.token.is_some() && !had_auth {
            // An earlier call has raised it, unless somebody else has made users since.
            fence::require_sole_user(self.from, source, name).await?;
            self.has_fenced = true;
        } else if fence::enable(self.from, source, user, had_auth).await? {
            return Err(Interruption::Fenced);
        } else {
            // Whoever writes there may do so as this user, and is waited for.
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
        // A password change may invalidate the token in `there`. The renewal then fails, and
        // `follow` logs in again.
        loop {
            tokio::select! {
                differences = &mut comparison => return Ok(differences?),
                _ = renewal.timer.tick() => self.renew_leases(renewal, source, target).await.map(drop)?,
            }
        }
    }

    /// Whether the source has had no write after `reached`. Behind a fence only leases expire, as
    /// they will on the target.
    async fn is_quiet(&self, source: &Session, replayed: i64) -> Result<bool, Interruption> {
        Ok(self.has_fenced || self.source_revision(source).await? == replayed)
    }

    /// Does there what made some revisions here, each of which is its events; says how many were done, which is the first at least.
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

    /// One revision; `false` if it came earlier than a record that the one `before` it has put.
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
            // What was done already, and whose answer was lost, is not done again.
            replayed if replayed == revision => Ok(true),
            // Several of them may have been. Whether that is all is compared at the next attempt.
            replayed if replayed > revision && !response.succeeded => Err(Interruption::Unavailable(format!(
                "{} has already advanced to revision {replayed}",
                self.to.endpoint
            ))),
            replayed => Err(self.diverged(revision, &format!("the target is at revision {replayed}"))),
        }
    }

    /// Makes a lease there, if it is not there yet; `granted` is for how long it is here, if it is alive. One that was revoked here and
    /// granted anew, for another time, is there from before: it is replaced, unless it has keys, which would go with it.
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

    /// Makes leases there as they were granted here.
    async fn copy_leases(&self, ids: &[i64], source: &Session, target: &Session) -> Result<(), Interruption> {
        let copies = ids.iter().map(|&id| async move {
            let granted = self.source_ttl(source, id).await?;
            if granted.is_some() { self.ensure_lease(target, id, granted).await } else { Ok(()) }
        });
        try_join_all(copies).await.map(drop)
    }

    /// The same for all of them: no change tells of one that was granted anew, and with which nothing was written since.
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

    /// Keeps alive there what is alive here: the clients renew their leases only here. Then makes those that no change has told of,
    /// for nothing was written with them yet; whether there are no more of these.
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
        // Nothing is written to a cluster that may be another one.
        let missing: Vec<i64> = alive.difference(&known).copied().filter(|_| self.has_started).collect();
        self.copy_leases(&missing[..missing.len().min(LEASE_BATCH_MAX)], source, target).await?;
        Ok(missing.len() <= LEASE_BATCH_MAX)
    }

    /// The same in the midst of what may take longer than a lease lasts.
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

    /// Compares what there was at the revision that was reached, and says how. Hashes are of the history, too, and so differ where only
    /// one has been compacted.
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

    /// For how long a lease was granted, if it is alive.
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

/// Which leases are kept alive there, and when.
struct LeaseRenewal {
    timer: Interval,
    /// Up to this revision everything is there.
    replayed: i64,
    /// Leases that are over here, and the source's revision when that was seen: by then their keys were gone.
    expired: BTreeMap<i64, i64>,
}

impl LeaseRenewal {
    fn new(replayed: i64) -> Self {
        let mut timer = tokio::time::interval(RENEW_INTERVAL);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { timer, replayed, expired: BTreeMap::new() }
    }

    /// Those to renew of the leases that are `known` there, when `alive` are alive here and `newest` is the newest revision: also what is
    /// over, until the other one has been told that its keys are gone. If it ran out there before, it would take them away by itself.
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

/// How many of the next revisions go together. Behind one that only removes there is nothing to ask for.
fn batch_len(revisions: &[&[mvccpb::Event]], limit: usize) -> usize {
    let mut bytes = 0;
    let can_pipeline = |events: &&&[mvccpb::Event]| {
        bytes += bytes_of(events);
        bytes <= BATCH_BYTES_MAX && puts(events).next().is_some()
    };
    (revisions.iter().take_while(can_pipeline).count() + 1).min(limit).min(revisions.len())
}

/// What does the same there, and what holds until it is done.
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

/// One transaction for any number of changes, each with what must hold. A lease that runs out removes more keys at once than etcd
/// takes operations, and so does a range that is deleted: transactions within it have room for them.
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

/// Compares the revision at which a key was last written with its record's.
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

    /// Whoever was further behind than a session lasts had to begin anew when one ended.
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

    /// The operations in a transaction and those within it, and how many etcd counts.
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

    /// Whoever had used Kubernetes' Events could not go back: a thousand of them end with one lease.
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

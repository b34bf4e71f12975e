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
    KEYS_AT_ONCE, LEASES_AT_ONCE, LOOK_INTERVAL, RETRY_PAUSE, TELL_INTERVAL, TTL_OF_THE_DEAD, fence, place, tell, ttl,
    users, watch,
};
use crate::client::session::{Session, Source};

/// A lease lasts at least two seconds with etcd; so often all are renewed that live on in the source.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Operations of one transaction. etcd takes 128 by default, those of three transactions within each other together.
const OPS_AT_ONCE: usize = 40;
/// Revisions that are under way at most, and their bytes beyond the first one's.
const REVISIONS_AT_ONCE: usize = 256;
const BYTES_AT_ONCE: usize = 1 << 20;

/// Why following ended.
enum Break {
    /// One of the two does not answer.
    Silence(String),
    /// The source lets in only who logs in now.
    Fenced,
    /// Trying again would not help.
    Fatal(String),
}

impl From<fence::Refusal> for Break {
    fn from(refusal: fence::Refusal) -> Self {
        match refusal {
            fence::Refusal::Source(reason) => Self::Silence(reason),
            fence::Refusal::Fatal(reason) => Self::Fatal(reason),
        }
    }
}

/// Follows until both have the same, if that is asked for, else for ever; says how far they came. `fence` is whom the source is to let in
/// at the end. `copies_passwords` is `--copy-passwords`.
pub async fn follow(
    from: &Source,
    to: &Source,
    is_last: bool,
    fence: Option<(&str, &str)>,
    copies_passwords: bool,
) -> Result<String, String> {
    let mut follower =
        Follower { from, to, is_last, fence, copies_passwords, has_followed: false, has_fenced: false, at_once: 1 };
    loop {
        match follower.run().await {
            Ok(end) => {
                return Ok(end + &follower.fence.map(|(name, _)| fence::way_back(from, name)).unwrap_or_default());
            }
            Err(Break::Fatal(reason)) => {
                let fence = follower.fence.filter(|_| follower.has_fenced);
                return Err(fence
                    .into_iter()
                    .fold(reason, |reason, (name, _)| reason + "\n" + fence::way_back(from, name).trim_end()));
            }
            Err(Break::Fenced) => follower.has_fenced = true,
            Err(Break::Silence(reason)) if !follower.has_followed => return Err(reason),
            Err(Break::Silence(reason)) => {
                tell(&format!("{reason}; trying again"));
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

struct Follower<'a> {
    from: &'a Source,
    to: &'a Source,
    is_last: bool,
    fence: Option<(&'a str, &'a str)>,
    copies_passwords: bool,
    has_followed: bool,
    has_fenced: bool,
    /// How many revisions are sent together: twice as many as came in their order last time.
    at_once: usize,
}

impl Follower<'_> {
    async fn run(&mut self) -> Result<String, Break> {
        let here = self.from.log_in().await.map_err(Break::Silence)?;
        let there = self.to.log_in().await.map_err(Break::Silence)?;
        let reached = self.reached(&there).await?;
        if reached > self.newest(&here).await? {
            return Err(self.unlike(reached, "it is ahead"));
        }
        let mut renewal = Renewal::new(reached);
        // Behind a fence the clients wait, and everything is compared at the end.
        if !self.has_fenced {
            self.compare(&here, &there, &mut renewal).await?;
        }
        let (mut changes, _open) = watch(&here, reached + 1).await.map_err(|status| self.silent(self.from, &status))?;
        self.has_followed = true;
        let (clock, mut told) = (Clock::system(), None::<Duration>);
        let mut look = tokio::time::interval(LOOK_INTERVAL);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                answer = changes.next() => {
                    let events = self.gather(answer, &mut changes, renewal.reached)?;
                    let revisions: Vec<_> = events.chunk_by(|a, b| revision_of(a) == revision_of(b)).collect();
                    let mut rest = &revisions[..];
                    while !rest.is_empty() {
                        let sent = together(rest, self.at_once);
                        let done = self.write(&here, &there, &rest[..sent]).await?;
                        self.at_once = REVISIONS_AT_ONCE.min(if done < sent { 2 * done } else { self.at_once.max(2 * done) });
                        (renewal.reached, rest) = (revision_of(&rest[done - 1][0]), &rest[done..]);
                        self.renew_if_due(&mut renewal, &here, &there).await?;
                    }
                }
                _ = renewal.due.tick() => {
                    self.renew(&mut renewal, &here, &there).await?;
                }
                _ = look.tick() => {
                    let reached = renewal.reached;
                    let behind = self.newest(&here).await? - reached;
                    if told.is_none_or(|told| clock.now() >= told + TELL_INTERVAL) {
                        told = Some(clock.now());
                        tell(&format!("revision {reached}, {behind} behind {}", self.from.endpoint));
                    }
                    if behind <= fence::BEHIND_MAX {
                        self.raise_fence(&here, &there).await?;
                    }
                    if self.is_last && behind == 0 && self.renew(&mut renewal, &here, &there).await? {
                        self.copy_all(&here, &there, &mut renewal).await?;
                        let how = self.compare(&here, &there, &mut renewal).await?;
                        if !self.is_quiet(&here, reached).await? {
                            continue;
                        }
                        let end = format!("{} has everything up to revision {reached}, {how}", self.to.endpoint);
                        if let Some(differences) = self.compare_users(&here, &there, &mut renewal).await? {
                            return Err(Break::Fatal(format!(
                                "{end}, but not what has changed of users and roles since its snapshot: {differences}"
                            )));
                        }
                        // Comparing passwords takes as long as two snapshots.
                        if self.is_quiet(&here, reached).await? {
                            return Ok(format!("{end}: the clients go there\n"));
                        }
                    }
                }
            }
        }
    }

    /// What the watch has told, and what more has come meanwhile: who keeps up is told each revision by itself.
    fn gather(
        &self,
        first: Option<Result<pb::WatchResponse, Status>>,
        changes: &mut Streaming<pb::WatchResponse>,
        reached: i64,
    ) -> Result<Vec<mvccpb::Event>, Break> {
        let (mut next, mut events, mut bytes) = (Some(first), Vec::new(), 0);
        while let Some(answer) = next {
            let answer = answer.unwrap_or_else(|| Err(Status::unavailable("its watch has ended")));
            let answer = answer.map_err(|status| self.silent(self.from, &status))?;
            if answer.canceled {
                return Err(match answer.compact_revision {
                    0 => Break::Silence(format!("{}: {}", self.from.endpoint, answer.cancel_reason)),
                    compacted => self.unlike(reached, &format!("what follows is compacted, up to {compacted}")),
                });
            }
            bytes += bytes_of(&answer.events);
            events.extend(answer.events);
            next = if bytes < BYTES_AT_ONCE { changes.next().now_or_never() } else { None };
        }
        Ok(events)
    }

    /// Sees to it that the source is fenced, if that is asked for.
    async fn raise_fence(&mut self, here: &Session, there: &Session) -> Result<(), Break> {
        let Some(user @ (name, _)) = self.fence.filter(|_| !self.has_fenced) else { return Ok(()) };
        // Only where users count does anybody get a token.
        let had_users = there.token.is_some();
        if here.token.is_some() && !had_users {
            // An earlier call has raised it, unless somebody else has made users since.
            fence::expect_alone(self.from, here, name).await?;
            self.has_fenced = true;
        } else if fence::raise(self.from, here, user, had_users).await? {
            return Err(Break::Fenced);
        } else {
            // Whoever writes there may do so as this user, and is waited for.
            self.fence = None;
            tell(&format!(
                "{} lets in nobody but {name} already, and so does {}",
                self.from.endpoint, self.to.endpoint
            ));
        }
        Ok(())
    }

    /// Describes how users and roles differ, if they do. No watch reports their changes.
    async fn compare_users(
        &self,
        here: &Session,
        there: &Session,
        renewal: &mut Renewal,
    ) -> Result<Option<String>, Break> {
        let compared = users::compare((self.from, here), (self.to, there), self.has_fenced, self.copies_passwords);
        let mut compared = std::pin::pin!(compared);
        // A password change may invalidate the token in `there`. The renewal then fails, and
        // `follow` logs in again.
        loop {
            tokio::select! {
                differences = &mut compared => return Ok(differences?),
                _ = renewal.due.tick() => self.renew(renewal, here, there).await.map(drop)?,
            }
        }
    }

    /// Whether the source has had no write after `reached`. Behind a fence only leases expire, as
    /// they will on the target.
    async fn is_quiet(&self, here: &Session, reached: i64) -> Result<bool, Break> {
        Ok(self.has_fenced || self.newest(here).await? == reached)
    }

    /// Does there what made some revisions here, each of which is its events; says how many were done, which is the first at least.
    async fn write(&self, here: &Session, there: &Session, revisions: &[&[mvccpb::Event]]) -> Result<usize, Break> {
        let leases: BTreeSet<i64> = revisions.iter().flat_map(|events| puts(events)).map(Record::lease).collect();
        let grant = |id| async move { self.grant(there, id, self.ttl(here, id).await?).await };
        for ids in leases.into_iter().filter(|id| *id != 0).collect::<Vec<_>>().chunks(LEASES_AT_ONCE) {
            try_join_all(ids.iter().copied().map(grant)).await?;
        }
        let before = std::iter::once(None).chain(revisions.iter().map(|events| puts(events).next()));
        let sent = revisions.iter().zip(before).map(|(events, before)| self.send(there, events, before));
        let are_done = try_join_all(sent).await?;
        Ok(are_done.into_iter().take_while(|is_done| *is_done).count())
    }

    /// One revision; `false` if it came earlier than a record that the one `before` it has put.
    async fn send(&self, there: &Session, events: &[mvccpb::Event], before: Option<&Record>) -> Result<bool, Break> {
        let revision = revision_of(&events[0]);
        let mut txn = txn(events.iter().filter_map(change).collect());
        txn.compare.extend(before.map(|record| compare_revision(record, pb::compare::CompareResult::Equal)));
        let mut client = KvClient::new(there.channel.clone()).max_encoding_message_size(usize::MAX);
        let answer = client.txn(there.ask(txn)).await.map_err(|status| match status.code() {
            Code::InvalidArgument | Code::ResourceExhausted => Break::Fatal(format!(
                "{} refuses revision {revision} ({}): start it with as much --max-txn-ops, --max-request-bytes and \
                 --quota-backend-bytes as {} has",
                self.to.endpoint,
                status.message(),
                self.from.endpoint
            )),
            _ => self.silent(self.to, &status),
        })?;
        let answer = answer.into_inner();
        match answer.header.map_or(0, |header| header.revision) {
            _ if !answer.succeeded && before.is_some() => Ok(false),
            // What was done already, and whose answer was lost, is not done again.
            reached if reached == revision => Ok(true),
            // Several of them may have been. Whether that is all is compared at the next attempt.
            reached if reached > revision && !answer.succeeded => {
                Err(Break::Silence(format!("{} has come to revision {reached} meanwhile", self.to.endpoint)))
            }
            reached => Err(self.unlike(revision, &format!("it went on to {reached}"))),
        }
    }

    /// Makes a lease there, if it is not there yet; `granted` is for how long it is here, if it is alive. One that was revoked here and
    /// granted anew, for another time, is there from before: it is replaced, unless it has keys, which would go with it.
    async fn grant(&self, there: &Session, id: i64, granted: Option<i64>) -> Result<(), Break> {
        let silent = |status: Status| self.silent(self.to, &status);
        let mut client = LeaseClient::new(there.channel.clone()).max_decoding_message_size(usize::MAX);
        if let Some(known) = ttl(there, id).await.map_err(silent)? {
            if granted.is_none_or(|granted| granted == known) {
                return Ok(());
            }
            let ask = pb::LeaseTimeToLiveRequest { id, keys: true };
            if !client.lease_time_to_live(there.ask(ask)).await.map_err(silent)?.into_inner().keys.is_empty() {
                return Ok(());
            }
            if let Err(status) = client.lease_revoke(there.ask(pb::LeaseRevokeRequest { id })).await
                && !status.message().contains("lease not found")
            {
                return Err(silent(status));
            }
        }
        let grant = pb::LeaseGrantRequest { id, ttl: granted.unwrap_or(TTL_OF_THE_DEAD) };
        match client.lease_grant(there.ask(grant)).await {
            Err(status) if !status.message().contains("lease already exists") => Err(silent(status)),
            _ => Ok(()),
        }
    }

    /// Makes leases there as they were granted here.
    async fn copy(&self, ids: &[i64], here: &Session, there: &Session) -> Result<(), Break> {
        let copies = ids.iter().map(|&id| async move {
            let granted = self.ttl(here, id).await?;
            if granted.is_some() { self.grant(there, id, granted).await } else { Ok(()) }
        });
        try_join_all(copies).await.map(drop)
    }

    /// The same for all of them: no change tells of one that was granted anew, and with which nothing was written since.
    async fn copy_all(&self, here: &Session, there: &Session, renewal: &mut Renewal) -> Result<(), Break> {
        let alive = leases(here).await.map_err(|status| self.silent(self.from, &status))?;
        for ids in alive.into_iter().collect::<Vec<_>>().chunks(LEASES_AT_ONCE) {
            self.renew_if_due(renewal, here, there).await?;
            self.copy(ids, here, there).await?;
        }
        Ok(())
    }

    /// Keeps alive there what is alive here: the clients renew their leases only here. Then makes those that no change has told of,
    /// for nothing was written with them yet; whether there are no more of these.
    async fn renew(&self, renewal: &mut Renewal, here: &Session, there: &Session) -> Result<bool, Break> {
        let alive = leases(here).await.map_err(|status| self.silent(self.from, &status))?;
        let known = leases(there).await.map_err(|status| self.silent(self.to, &status))?;
        let newest = self.newest(here).await?;
        for ids in renewal.choose(&alive, &known, newest).chunks(LEASES_AT_ONCE) {
            let asks: Vec<_> = ids.iter().map(|&id| pb::LeaseKeepAliveRequest { id }).collect();
            let kept = LeaseClient::new(there.channel.clone()).lease_keep_alive(there.ask(stream::iter(asks))).await;
            let mut kept = kept.map_err(|status| self.silent(self.to, &status))?.into_inner();
            while let Some(answer) = kept.next().await {
                answer.map_err(|status| self.silent(self.to, &status))?;
            }
        }
        // Nothing is written to a cluster that may be another one.
        let missing: Vec<i64> = alive.difference(&known).copied().filter(|_| self.has_followed).collect();
        self.copy(&missing[..missing.len().min(LEASES_AT_ONCE)], here, there).await?;
        Ok(missing.len() <= LEASES_AT_ONCE)
    }

    /// The same in the midst of what may take longer than a lease lasts.
    async fn renew_if_due(&self, renewal: &mut Renewal, here: &Session, there: &Session) -> Result<(), Break> {
        match renewal.due.tick().now_or_never() {
            Some(_) => self.renew(renewal, here, there).await.map(drop),
            None => Ok(()),
        }
    }

    /// Compares what there was at the revision that was reached, and says how. Hashes are of the history, too, and so differ where only
    /// one has been compacted.
    async fn compare(&self, here: &Session, there: &Session, renewal: &mut Renewal) -> Result<String, Break> {
        let revision = renewal.reached;
        let hash = async |session: &Session| {
            let ask = session.ask(pb::HashKvRequest { revision });
            let answer = MaintenanceClient::new(session.channel.clone()).hash_kv(ask).await.ok()?.into_inner();
            Some((answer.hash, answer.compact_revision))
        };
        let mut hashes = std::pin::pin!(futures_util::future::join(hash(here), hash(there)));
        let hashes = loop {
            tokio::select! {
                hashes = &mut hashes => break hashes,
                _ = renewal.due.tick() => self.renew(renewal, here, there).await.map(drop)?,
            }
        };
        match hashes {
            (Some(ours), Some(theirs)) if ours == theirs => Ok(format!("with the same hash, {}", ours.0)),
            _ => self.compare_keys(here, there, renewal).await.map(|()| "key by key".to_owned()),
        }
    }

    async fn compare_keys(&self, here: &Session, there: &Session, renewal: &mut Renewal) -> Result<(), Break> {
        let revision = renewal.reached;
        let all = || bytes::Bytes::from_static(&[0]);
        let mut range =
            pb::RangeRequest { key: all(), range_end: all(), revision, limit: KEYS_AT_ONCE, ..Default::default() };
        loop {
            self.renew_if_due(renewal, here, there).await?;
            let mut pages = Vec::new();
            for (source, session) in [(self.from, here), (self.to, there)] {
                let mut client = KvClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
                let page = client.range(session.ask(range.clone())).await.map_err(|status| match status.code() {
                    Code::OutOfRange => self.unlike(revision, status.message()),
                    _ => self.silent(source, &status),
                })?;
                pages.push(page.into_inner());
            }
            if pages[0].kvs != pages[1].kvs {
                return Err(self.unlike(
                    revision,
                    &format!("keys from {} on differ", kelson::internal::base::escape::name(&range.key)),
                ));
            }
            let Some(last) = pages[0].kvs.last().filter(|_| pages[0].more) else { return Ok(()) };
            range.key = [last.key(), &[0]].concat().into();
        }
    }

    /// For how long a lease was granted, if it is alive.
    async fn ttl(&self, here: &Session, id: i64) -> Result<Option<i64>, Break> {
        ttl(here, id).await.map_err(|status| self.silent(self.from, &status))
    }

    async fn newest(&self, here: &Session) -> Result<i64, Break> {
        place(here).await.map(|place| place.revision).map_err(|status| self.silent(self.from, &status))
    }

    async fn reached(&self, there: &Session) -> Result<i64, Break> {
        place(there).await.map(|place| place.revision).map_err(|status| self.silent(self.to, &status))
    }

    fn silent(&self, who: &Source, status: &Status) -> Break {
        Break::Silence(who.refusal(status))
    }

    fn unlike(&self, revision: i64, why: &str) -> Break {
        Break::Fatal(format!(
            "{} is not what {} was at revision {revision} ({why}): start it anew on a new snapshot, let nobody else write there, and \
             follow again before the shortest lease runs out",
            self.to.endpoint, self.from.endpoint
        ))
    }
}

/// Which leases are kept alive there, and when.
struct Renewal {
    due: Interval,
    /// Up to this revision everything is there.
    reached: i64,
    /// Leases that are over here, and the source's revision when that was seen: by then their keys were gone.
    over: BTreeMap<i64, i64>,
}

impl Renewal {
    fn new(reached: i64) -> Self {
        let mut due = tokio::time::interval(RENEW_INTERVAL);
        due.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { due, reached, over: BTreeMap::new() }
    }

    /// Those to renew of the leases that are `known` there, when `alive` are alive here and `newest` is the newest revision: also what is
    /// over, until the other one has been told that its keys are gone. If it ran out there before, it would take them away by itself.
    fn choose(&mut self, alive: &BTreeSet<i64>, known: &BTreeSet<i64>, newest: i64) -> Vec<i64> {
        let Self { reached, over, .. } = self;
        over.retain(|id, _| known.contains(id) && !alive.contains(id));
        let mut has_keys = |id: i64| *over.entry(id).or_insert(newest) > *reached;
        known.iter().copied().filter(|&id| alive.contains(&id) || has_keys(id)).collect()
    }
}

async fn leases(session: &Session) -> Result<BTreeSet<i64>, Status> {
    let listed = LeaseClient::new(session.channel.clone()).lease_leases(session.ask(pb::LeaseLeasesRequest {})).await?;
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
fn together(revisions: &[&[mvccpb::Event]], most: usize) -> usize {
    let mut bytes = 0;
    let has_room = |events: &&&[mvccpb::Event]| {
        bytes += bytes_of(events);
        bytes <= BYTES_AT_ONCE && puts(events).next().is_some()
    };
    (revisions.iter().take_while(has_room).count() + 1).min(most).min(revisions.len())
}

/// What does the same there, and what holds until it is done.
fn change(event: &mvccpb::Event) -> Option<(Option<pb::Compare>, Op)> {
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
fn txn(mut changes: Vec<(Option<pb::Compare>, Op)>) -> pb::TxnRequest {
    let all = |changes: &[(Option<pb::Compare>, Op)]| pb::TxnRequest {
        compare: changes.iter().filter_map(|(compare, _)| compare.clone()).collect(),
        success: changes.iter().map(|(_, op)| pb::RequestOp { request: Some(op.clone()) }).collect(),
        ..Default::default()
    };
    while changes.len() > OPS_AT_ONCE {
        changes = changes.chunks(OPS_AT_ONCE).map(|some| (None, Op::RequestTxn(all(some)))).collect();
    }
    all(&changes)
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
    async fn a_lease_that_is_over_lives_there_until_its_keys_are_gone() {
        let mut renewal = Renewal::new(10);
        let known = BTreeSet::from([1, 2]);
        assert_eq!(renewal.choose(&BTreeSet::from([1, 2, 3]), &known, 50), [1, 2]);
        let alive = BTreeSet::from([1, 3]);
        assert_eq!(renewal.choose(&alive, &known, 60), [1, 2], "its end is told of by revision 60 at the latest");
        renewal.reached = 59;
        assert_eq!(renewal.choose(&alive, &known, 90), [1, 2]);
        renewal.reached = 60;
        assert_eq!(renewal.choose(&alive, &known, 90), [1], "whatever is written meanwhile");
        assert_eq!(renewal.choose(&alive, &BTreeSet::from([1]), 90), [1]);
        assert!(renewal.over.is_empty());
    }

    #[test]
    fn no_revision_is_sent_with_one_before_it_of_which_nothing_can_be_asked() {
        let event = |kind: mvccpb::event::EventType| {
            [mvccpb::Event { r#type: kind.into(), kv: Some(Record::tombstone(b"k", 1)), ..Default::default() }]
        };
        let (put, removal) = (event(mvccpb::event::EventType::Put), event(mvccpb::event::EventType::Delete));
        let revisions = [&put[..], &put, &removal, &put];
        assert_eq!([0, 2, 3].map(|from| together(&revisions[from..], 9)), [3, 1, 1]);
        assert_eq!(together(&revisions, 2), 2);
    }

    /// The operations in a transaction and those within it, and how many etcd counts.
    fn count(txn: &pb::TxnRequest, keys: &mut Vec<bytes::Bytes>) -> usize {
        let mut within = 0;
        for op in txn.success.iter().filter_map(|op| op.request.as_ref()) {
            match op {
                Op::RequestTxn(txn) => within = within.max(count(txn, keys)),
                Op::RequestPut(put) => keys.push(put.key.clone()),
                Op::RequestDeleteRange(deletion) => keys.push(deletion.key.clone()),
                Op::RequestRange(_) => unreachable!("nothing is read"),
            }
        }
        txn.success.len().max(txn.compare.len()) + within
    }

    /// Whoever had used Kubernetes' Events could not go back: a thousand of them end with one lease.
    #[test]
    fn a_revision_of_any_size_is_one_transaction_that_etcd_takes() {
        for size in [1, 40, 41, 1000, 60_000] {
            let key = |number: usize| bytes::Bytes::from(format!("/{number}"));
            let change = |number| {
                let put = pb::PutRequest { key: key(number), ..Default::default() };
                (Some(pb::Compare::default()), Op::RequestPut(put))
            };
            let mut keys = Vec::new();
            let counted = count(&txn((0..size).map(change).collect()), &mut keys);
            assert!(counted <= 128, "{counted} for {size}");
            assert_eq!(keys, (0..size).map(key).collect::<Vec<_>>());
        }
    }
}

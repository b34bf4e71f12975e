//! Request sequences for a cluster without faults, because they are too large, too slow or too
//! ambiguous to interrupt. The checker judges their outcomes like any others.

use std::time::Duration;

use bytes::Bytes;
use pb::watch_create_request::FilterType;
use tokio::time::Instant;

use super::{Driver, Generator, Outcome, Phase, ROOT, Request, Response, Stream, pb};
use crate::api::model::{TTL_MAX_SECONDS, waiter_key};
use crate::api::{bulk, rules};
use crate::proto::{v3electionpb as election, v3lockpb as lock};

/// The time for which a second session must stay blocked.
const BLOCKED_TIME: Duration = Duration::from_millis(100);
/// Sessions in [`Scenario::Random`].
const RANDOM_SESSIONS: usize = 4;
/// Further reads after each of them. They overlap, and so cost little time.
const RANDOM_READS: usize = 64;
/// Requests while each of its filtered watches is open.
const FILTERED_REQUESTS: usize = 6;
/// Random requests in [`Scenario::Churn`].
const CHURN_REQUESTS: usize = 80;
/// Sessions under each alarm in [`Scenario::Alarms`].
const ALARM_SESSIONS: usize = 2;

/// A fixed part of the workload.
#[derive(Clone, Copy, Debug)]
pub enum Scenario {
    /// Repeats the requests that were not served. Under faults, one that always fails or hangs is
    /// merely indeterminate.
    Retry,
    /// Builds the large state, and keeps random requests from deleting or compacting it.
    Grow,
    /// Reads, changes and watches the large state, and compacts half of its version chain.
    Churn,
    /// Deletes and compacts the large state in stages.
    Shrink,
    /// Two sessions compete for a lock and in an election.
    Contend,
    /// Each kind of access change takes effect, and root cannot be locked out.
    Access,
    /// Random requests meet each alarm, which a short run may otherwise never raise under load.
    Alarms,
    /// The enumerated comparisons, ranges, writes and invalid requests, under many watches.
    Rules,
    /// A fixed number of random requests in a new phase.
    Random,
}

impl Driver {
    /// Runs a scenario, again if a request is not served. Returns false if no attempt that started
    /// within `limit` completed.
    pub async fn play(&mut self, scenario: Scenario, limit: Duration) -> bool {
        match scenario {
            Scenario::Random => self.generator.next_phase(),
            _ => self.generator.phase = Phase { has_auth: matches!(scenario, Scenario::Access), ..Phase::default() },
        }
        self.phase_ends = Instant::now();
        let mut deadline = Instant::now() + limit;
        let is_growing = matches!(scenario, Scenario::Grow);
        let growth = if is_growing { bulk::grow(self.generator.random()) } else { Vec::new() };
        let mut unsent = growth.chunk_by(PartialEq::eq).collect::<Vec<_>>().into_iter();
        let mut first_revision = None;
        while Instant::now() < deadline && self.checker.failure.is_none() {
            self.next_node().await;
            if self.barrier().await.is_none() || self.set_up().await.is_none() {
                continue;
            }
            let done = match scenario {
                _ if self.cannot_play(scenario) => Some(()),
                Scenario::Grow => {
                    self.generator.is_large = true;
                    let before = unsent.len();
                    let from = *first_revision.get_or_insert(self.checker.model().store.revision());
                    let done = self.grow(from, &mut unsent).await;
                    if unsent.len() + 1 < before {
                        // Slow links need more time, which is no failure while writes succeed.
                        deadline = Instant::now() + limit;
                    }
                    done
                }
                Scenario::Retry => self.retry().await,
                Scenario::Rules => self.rules().await,
                Scenario::Churn => self.churn().await,
                Scenario::Shrink => self.shrink().await,
                Scenario::Access => self.access().await,
                Scenario::Alarms => self.alarms().await,
                Scenario::Contend => self.contend().await,
                Scenario::Random => self.random_phase().await,
            };
            if done.is_some() {
                return true;
            }
        }
        false
    }

    async fn retry(&mut self) -> Option<()> {
        // Newest first, because compaction overtakes old revisions.
        while let Some(request) = self.unserved.front().cloned() {
            let request = self.generator.replace_if_harmful(request, self.checker.model());
            self.perform(ROOT, request, 0).await?;
            self.unserved.pop_front();
            self.set_up().await?;
        }
        Some(())
    }

    pub(super) async fn send_all(&mut self, requests: impl IntoIterator<Item = Request>) -> Option<()> {
        for request in requests {
            self.send(ROOT, request).await?;
        }
        Some(())
    }

    async fn compact(&mut self, retained: usize) -> Option<()> {
        let revision = self.checker.model().store.revision() - retained as i64;
        self.send(ROOT, Request::Compact(pb::CompactionRequest { revision, physical: true })).await
    }

    /// Sends the steps while a watch is left unread, so that it falls behind.
    async fn grow(&mut self, start_revision: i64, steps: &mut std::vec::IntoIter<&[Request]>) -> Option<()> {
        let create = pb::WatchCreateRequest {
            range_end: "\0".into(),
            start_revision,
            progress_notify: true,
            ..Default::default()
        };
        let (record, mut stream) = self.call("", Request::WatchCreate(create.clone()), self.timeout()).await;
        let is_rejected = record.is_unsupported();
        self.commit(vec![record])?;
        for step in steps {
            self.send_concurrently("", step).await?;
        }
        self.barrier().await?;
        if is_rejected || self.skips_watches() {
            return Some(());
        }
        self.continue_stream("", &mut stream, Request::WatchEvents(create)).await.map(drop)
    }

    async fn alarms(&mut self) -> Option<()> {
        for is_corrupt in [false, true] {
            self.generator.phase =
                Phase { has_alarm: !is_corrupt, is_corrupt, changes_leases: true, compacts: true, ..Phase::default() };
            for _ in 0..ALARM_SESSIONS {
                self.random_requests().await?;
            }
        }
        Some(())
    }

    async fn rules(&mut self) -> Option<()> {
        self.send_all(rules::fixtures()).await?;
        let reads = [rules::ranges(self.checker.model()), rules::comparisons(self.checker.model())].concat();
        self.perform_all(&Vec::from_iter(reads.into_iter().map(|read| (ROOT.to_owned(), read)))).await?;
        let watches = rules::watches(self.checker.model().store.revision() + 1);
        self.watch_all(&watches, [rules::writes(), rules::invalid()].concat()).await?;
        // The same watches now begin in the history.
        self.watch_all(&watches, rules::clean_up()).await
    }

    async fn access(&mut self) -> Option<()> {
        if self.checker.model().auth.is_enabled {
            let mut requests = rules::access();
            // Root would be allowed to make these changes.
            requests.retain(|(user, _)| !user.is_empty() || !self.needs_tokens);
            self.perform_all(&requests).await?;
        }
        // Choice 5 grants full access, which each of the others then changes.
        for choice in [0, 1, 2, 3, 4, 6] {
            self.change_access(5).await?;
            self.change_access(choice).await?;
            self.set_up().await?;
        }
        self.send_all(Generator::rare_requests(self.checker.model())).await?;
        self.try_revoked_token().await
    }

    async fn churn(&mut self) -> Option<()> {
        for (key, range_end) in [("k/020", "k/022"), ("k/020/", "k/021"), ("m/", "m0")] {
            let create = pb::WatchCreateRequest {
                key: key.into(),
                range_end: range_end.into(),
                start_revision: self.checker.model().store.oldest() + 1,
                prev_kv: true,
                fragment: true,
                ..Default::default()
            };
            self.watch(ROOT, create, usize::from(key != "m/")).await?;
        }
        for count in 0..CHURN_REQUESTS {
            if count == CHURN_REQUESTS / 2 {
                self.compact(bulk::VERSIONS / 2).await?;
            }
            let request = self.generator.kv(self.checker.model());
            self.send(ROOT, request).await?;
        }
        let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        self.send(ROOT, Request::RangeStream(all)).await
    }

    async fn shrink(&mut self) -> Option<()> {
        for stage in bulk::shrink() {
            self.send_all(stage).await?;
            self.compact(0).await?;
            self.read_back().await?;
        }
        self.generator.is_large = false;
        Some(())
    }

    /// Grants a lease with an ID that no earlier attempt has used.
    async fn grant(&mut self, ttl: i64) -> Option<i64> {
        let id = self.next_id as i64;
        self.send(ROOT, Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl })).await.map(|()| id)
    }

    /// Tells the checker that the server may apply `request` by itself from now on.
    pub(super) fn allow(&mut self, request: Request) {
        let outcome = Outcome::Indeterminate("implicit: the server may do this by itself".into());
        self.check(vec![self.record("", request, outcome)]);
    }

    async fn random_phase(&mut self) -> Option<()> {
        for _ in 0..RANDOM_SESSIONS {
            self.random_requests().await?;
            let reads: [_; RANDOM_READS] =
                std::array::from_fn(|_| (ROOT.to_owned(), self.generator.read(self.checker.model())));
            self.perform_all(&reads).await?;
        }
        // Each filter meets both past and new events.
        for filter in [FilterType::Noput, FilterType::Nodelete] {
            let create = pb::WatchCreateRequest {
                range_end: "\0".into(),
                start_revision: self.checker.model().store.oldest(),
                filters: vec![filter.into()],
                prev_kv: self.generator.random().percent(50),
                ..Default::default()
            };
            self.watch(ROOT, create, FILTERED_REQUESTS).await?;
        }
        self.read_back().await
    }

    async fn contend(&mut self) -> Option<()> {
        // The later session has the smaller key, so that key order differs from queue order.
        let (second, first) = (self.grant(TTL_MAX_SECONDS).await?, self.grant(TTL_MAX_SECONDS).await?);
        let name = Bytes::from(format!("queue-{first}"));
        let lock = |lease| Request::Lock(lock::LockRequest { name: name.clone(), lease });
        let unlock = |lease| Request::Unlock(lock::UnlockRequest { key: waiter_key(&name, lease) });
        let attempt = async {
            self.send_all([lock(first), lock(first)]).await?;
            let mut waiting = self.start_blocked(lock(second)).await?;
            self.send(ROOT, unlock(first)).await?;
            self.continue_stream("", &mut waiting, lock(second)).await?;
            self.send_all([unlock(first), unlock(second)]).await?;
            self.elect(&name, first, second).await
        };
        let done = attempt.await;
        if done.is_none() {
            // A server removes the key of a call that is canceled.
            self.allow(unlock(first));
            self.allow(unlock(second));
        }
        done
    }

    async fn elect(&mut self, name: &Bytes, first: i64, second: i64) -> Option<()> {
        let campaign = |lease, value: &'static str| {
            Request::Campaign(election::CampaignRequest { name: name.clone(), lease, value: value.into() })
        };
        let query = election::LeaderRequest { name: name.clone() };
        let (get, observe) = (Request::Leader(query.clone()), Request::Observe(query));
        self.send_all([get.clone(), campaign(first, "1"), campaign(first, "2")]).await?;
        let Outcome::Ok(Response::Campaign(won)) = &self.history.last()?[0].outcome else { return None };
        let leader = won.leader.clone();
        let stale = leader.clone().map(|leader| election::LeaderKey { rev: leader.rev - 1, ..leader });
        let proclaim = |leader| Request::Proclaim(election::ProclaimRequest { leader, value: "3".into() });
        let resign = |leader| Request::Resign(election::ResignRequest { leader });
        let mut observer = Stream::open(&self.transport, self.node, None, &observe);
        self.continue_stream("", &mut observer, observe.clone()).await?;
        let mut waiting = self.start_blocked(campaign(second, "4")).await?;
        self.send_all([proclaim(stale.clone()), resign(stale), proclaim(leader.clone()), get.clone()]).await?;
        self.continue_stream("", &mut observer, observe.clone()).await?;
        self.send(ROOT, resign(leader.clone())).await?;
        self.continue_stream("", &mut waiting, campaign(second, "4")).await?;
        self.continue_stream("", &mut observer, observe).await?;
        let revoke = |id| Request::LeaseRevoke(pb::LeaseRevokeRequest { id });
        self.send_all([proclaim(leader), revoke(second), get, revoke(first)]).await
    }

    /// Starts a call that must wait. The model rejects any response at this point.
    async fn start_blocked(&mut self, request: Request) -> Option<Stream> {
        let (record, stream) = self.call("", request, BLOCKED_TIME).await;
        self.check(vec![record]);
        self.barrier().await.map(|()| stream)
    }
}

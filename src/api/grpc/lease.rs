//! The Lease service: grants and revocations are proposed; renewals and remaining times are the lessor's, in memory.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use tokio::sync::watch;
use tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};

use super::authn::{Access, Credentials};
use super::keepalive_batch::Renewals;
use super::limits::quota::{self, Quota};
use super::limits::request_size;
use super::{Error, header, validate};
use crate::base::blocking::Pool;
use crate::base::mutants::{Mutant, planted};
use crate::lease::Lessor;
use crate::proto::etcdserverpb as pb;
use crate::proto::peer;
use crate::raft::{self, Node};
use crate::state::auth;
use crate::state::{self, Applied, Command, Response as Answer};

/// Pause before a leader is looked for again.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// How many election timeouts a renewal waits for a leader.
const ELECTIONS_WAITED: u32 = 3;

/// Lists of all leases that wait for the one being made.
const LISTS_WAITING_MAX: usize = 256;

/// etcd's `Lease` service.
#[derive(Clone)]
pub struct Lease {
    node: Arc<Node>,
    access: Arc<Access>,
    lessor: Arc<Lessor>,
    quota: Arc<Quota>,
    renewals: Arc<Renewals>,
    /// Lists all leases, which may be a million.
    lists: Pool,
    /// Whether the member serves; false once it stops.
    serving: Arc<watch::Receiver<bool>>,
}

impl Lease {
    /// Serves the node's leases with the lessor's clocks.
    pub fn new(access: Arc<Access>, lessor: Arc<Lessor>, quota: Arc<Quota>) -> Self {
        Self {
            node: access.node().clone(),
            access,
            lessor,
            quota,
            renewals: Arc::default(),
            lists: Pool::new(1, LISTS_WAITING_MAX),
            serving: Arc::new(watch::channel(true).1),
        }
    }

    /// The same, for a member that says when it stops.
    #[must_use]
    pub fn while_serving(self, serving: watch::Receiver<bool>) -> Self {
        Self { serving: Arc::new(serving), ..self }
    }

    /// Makes a lease. The id, where the client leaves it open, and the effective TTL are chosen here and replicated.
    ///
    /// # Errors
    /// A TTL beyond the limit; an id in use; the quota; the proposal's fate.
    pub async fn grant(
        &self,
        who: &Credentials,
        mut request: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, Error> {
        self.quota.admit(quota::lease_cost()).await?;
        self.access.anybody(who).await?;
        validate::lease_ttl(request.ttl).map_err(|error| self.alarm().map_or(error.into(), Error::from))?;
        request.ttl = self.lessor.effective_ttl(request.ttl);
        if request.id == 0 {
            request.id = random_id();
        }
        let Applied { revision, response } = self.node.propose(Command::LeaseGrant(request)).await?;
        let Answer::LeaseGrant(mut response) = response? else { unreachable!("a grant is answered as a grant") };
        response.header = header::at(&self.node, revision);
        Ok(response)
    }

    /// What an alarm makes of every grant; etcd looks at alarms before it looks at the TTL.
    fn alarm(&self) -> Option<state::Error> {
        let alarms = self.node.store().alarms();
        let is_raised = |kind| alarms.iter().any(|alarm| alarm.alarm() == kind);
        if is_raised(pb::AlarmType::Corrupt) {
            Some(state::Error::Corrupt)
        } else if is_raised(pb::AlarmType::Nospace) {
            Some(state::Error::NoSpace)
        } else {
            None
        }
    }

    /// Ends a lease and removes its keys.
    ///
    /// # Errors
    /// No such lease; the proposal's fate.
    pub async fn revoke(
        &self,
        who: &Credentials,
        request: pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Error> {
        let Applied { revision, response } = self.access.propose(who, Command::LeaseRevoke(request)).await?;
        response?;
        Ok(pb::LeaseRevokeResponse { header: header::at(&self.node, revision) })
    }

    /// Renews a lease, on whichever member leads; TTL 0 says that there is no such lease. The header is of before the
    /// renewal.
    ///
    /// # Errors
    /// No leader to renew it.
    pub async fn keep_alive(
        &self,
        who: &Credentials,
        request: pb::LeaseKeepAliveRequest,
    ) -> Result<pb::LeaseKeepAliveResponse, Error> {
        let header = header::now(&self.node);
        self.access.reader(who, |guard| guard.lease(auth::Access::Write, request.id)).await?;
        Ok(pb::LeaseKeepAliveResponse { header, id: request.id, ttl: self.renew(request.id).await? })
    }

    /// The same for whoever has looked already: the lease's TTL, or 0.
    ///
    /// # Errors
    /// No leader to renew it.
    pub async fn renew(&self, lease: i64) -> Result<i64, Error> {
        let ttl = match self.renew_here(lease).await {
            Some(ttl) if ttl > 0 => ttl,
            // Boxed, as each renewal's future is moved several times, and this is most of it.
            _ => Box::pin(self.renew_or_miss(lease)).await?,
        };
        if ttl > 0 {
            self.node.meter().metrics.lease.renewed.inc();
        }
        Ok(ttl)
    }

    /// What a lease was granted, what is left of it and, if asked, its keys; TTL −1 says that there is no such lease.
    ///
    /// # Errors
    /// No leader to ask.
    pub async fn time_to_live(
        &self,
        who: &Credentials,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error> {
        self.node.read_barrier().await?;
        if request.keys {
            self.access.reader(who, |guard| guard.lease(auth::Access::Read, request.id)).await?;
        } else {
            self.access.anybody(who).await?;
        }
        let (header, store) = (header::now(&self.node), self.node.store());
        let found = if request.keys {
            store.lease(request.id).map(|lease| (lease.ttl, lease.keys))
        } else {
            store.lease_ttl(request.id).map(|ttl| (ttl, Vec::new()))
        };
        let Some((granted_ttl, keys)) = found else {
            return Ok(pb::LeaseTimeToLiveResponse { header, id: request.id, ttl: -1, ..Default::default() });
        };
        let remaining = self.until_led(|| self.remaining_once(request.id)).await?;
        if remaining.is_none() {
            // It has just been revoked; or granted, and has no clock yet.
            self.node.read_barrier().await?;
            if store.lease_ttl(request.id).is_none() {
                return Ok(pb::LeaseTimeToLiveResponse { header, id: request.id, ttl: -1, ..Default::default() });
            }
        }
        Ok(pb::LeaseTimeToLiveResponse {
            header,
            id: request.id,
            ttl: remaining.as_ref().map_or(granted_ttl, whole_seconds),
            granted_ttl,
            keys,
        })
    }

    /// Whether keys are attached to a lease, as this member knows.
    pub fn has_keys(&self, lease: i64) -> bool {
        self.node.store().lease_key_count(lease) > 0
    }

    /// A renewal may be repeated as often as need be, so it is, until somebody leads.
    async fn renew_or_miss(&self, lease: i64) -> Result<i64, Error> {
        self.until_led(|| self.renew_once(lease)).await
    }

    /// By this member's clocks, if it leads; 0 = no such lease there.
    async fn renew_here(&self, lease: i64) -> Option<i64> {
        let began = self.node.prove_leadership().await?;
        let ttl = self.lessor.renew(lease).ok()?.unwrap_or(0);
        self.is_in_time(began).then_some(ttl)
    }

    async fn renew_at_leader(&self, lease: i64) -> Option<i64> {
        let (ttl, began) = self.renewals.renew(&self.node, lease).await?;
        self.is_in_time(began).then_some(ttl)
    }

    /// Whether a renewal may still be answered that a leader made who had shown to be one after `began`; see
    /// [`Node::prove_leadership`].
    fn is_in_time(&self, began: Duration) -> bool {
        self.node.meter().since(began) < self.node.leader_deadline()
    }

    async fn renew_once(&self, lease: i64) -> Option<i64> {
        let ttl = match self.renew_here(lease).await {
            Some(ttl) => ttl,
            None => self.renew_at_leader(lease).await?,
        };
        if ttl > 0 || planted(Mutant::GoneByClock) {
            return Some(ttl);
        }
        // A clock that has run out, or that is not there, is one member's view; a next leader may see it otherwise. The
        // lease is gone when that is applied. Until then the client waits, as etcd's does for the revocation.
        self.node.read_barrier().await.ok()?;
        self.node.store().lease_ttl(lease).is_none().then_some(0)
    }

    async fn remaining_once(&self, lease: i64) -> Option<Option<Duration>> {
        if self.node.prove_leadership().await.is_some()
            && let Ok(remaining) = self.lessor.remaining(lease)
        {
            return Some(remaining);
        }
        let peer = self.node.leader_peer()?;
        let request = peer::RemainingRequest { envelope: peer.envelope(), lease };
        let answer = self.node.while_led_by(peer.id, peer.control(peer.answer_deadline, &request)).await?.ok();
        let answer = answer.filter(|answer| answer.leading)?;
        Some(answer.found.then_some(Duration::from_millis(answer.remaining_ms)))
    }

    /// Asks until a leader answers, or for as long as an election may take.
    async fn until_led<T, F: Future<Output = Option<T>>>(&self, ask: impl Fn() -> F) -> Result<T, Error> {
        let asking = async {
            loop {
                if let Some(answer) = ask().await {
                    return answer;
                }
                self.node.await_change(RETRY_INTERVAL).await;
            }
        };
        let deadline = self.node.leader_deadline() * ELECTIONS_WAITED;
        tokio::time::timeout(deadline, asking).await.map_err(|_| raft::Error::NoLeader.into())
    }

    /// The leases there are, the first to expire first, as this member knows them.
    ///
    /// # Errors
    /// Too many requests; the member stops.
    pub async fn leases(&self, who: &Credentials) -> Result<pb::LeaseLeasesResponse, Error> {
        self.access.anybody(who).await?;
        let caller = self.access.identify(who)?;
        let (node, lessor) = (self.node.clone(), self.lessor.clone());
        let list = move || {
            node.store().permit(caller.as_ref(), |guard| guard.all_leases())?;
            let mut ids: Vec<i64> = node.store().leases().into_iter().map(|(id, _)| id).collect();
            lessor.sort_by_expiry(&mut ids);
            Ok::<_, state::Error>(ids.into_iter().map(|id| pb::LeaseStatus { id }).collect())
        };
        let leases = self.lists.run(list).await??;
        Ok(pb::LeaseLeasesResponse { header: header::now(&self.node), leases })
    }
}

/// Renewals of one stream that are under way at once.
const RENEWALS_AT_ONCE: usize = 1024;

/// A client's renewals, answered in their order; an error is the last message.
pub type KeepAlives = Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

/// Renews for as long as the client asks. Clients seldom end such a stream, and a member that stops does not wait for that: it answers what
/// has come, and refuses the rest.
fn keep_alives(who: Credentials, requests: Streaming<pb::LeaseKeepAliveRequest>, lease: Lease) -> KeepAlives {
    let serving = lease.serving.clone();
    // The service has ten references to what all threads share: each renewal takes one, of the stream's own.
    let service = Arc::new((who, lease));
    let answers = requests.take_until(until_stopped((*serving).clone())).map(move |request| {
        let service = service.clone();
        async move {
            let (who, lease) = &*service;
            lease.keep_alive(who, request.map_err(request_size::reword)?).await.map_err(Status::from)
        }
    });
    // Those that wait together share a call to the leader; one after the other they would pile up, and their leases end.
    let answers = Box::pin(answers.buffered(RENEWALS_AT_ONCE));
    Box::pin(futures_util::stream::unfold(Some((answers, serving)), |state| async {
        let (mut answers, serving) = state?;
        let Some(answer) = answers.next().await else {
            let is_refused = !*serving.borrow();
            return is_refused.then(|| (Err(Status::from(Error::from(raft::Error::Stopped))), None));
        };
        let goes_on = answer.is_ok();
        Some((answer, goes_on.then_some((answers, serving))))
    }))
}

/// Returns when the member says that it stops.
async fn until_stopped(mut serving: watch::Receiver<bool>) {
    if serving.wait_for(|serving| !serving).await.is_err() {
        // There is nobody to say so.
        std::future::pending().await
    }
}

/// A positive id.
fn random_id() -> i64 {
    let random = getrandom::u64().expect("the kernel has random numbers");
    // One in 2^63 would be 0, which asks for an id.
    ((random >> 1) as i64).max(1)
}

fn whole_seconds(duration: &Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}

#[tonic::async_trait]
impl pb::lease_server::Lease for Lease {
    type LeaseKeepAliveStream = KeepAlives;

    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let who = Credentials::from(&request);
        Ok(Response::new(self.grant(&who, request.into_inner()).await?))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let who = Credentials::from(&request);
        Ok(Response::new(self.revoke(&who, request.into_inner()).await?))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<KeepAlives>, Status> {
        Ok(Response::new(keep_alives(Credentials::from(&request), request.into_inner(), self.clone())))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let who = Credentials::from(&request);
        Ok(Response::new(self.time_to_live(&who, request.into_inner()).await?))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        Ok(Response::new(self.leases(&Credentials::from(&request)).await?))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_chosen_id_is_positive() {
        for _ in 0..1000 {
            assert!(super::random_id() > 0);
        }
    }
}

//! etcd's Election service. Candidates queue as they do for a lock (see `concurrency`), and the
//! leader publishes a value in its key.

use std::pin::Pin;

use bytes::Bytes;
use etcdserverpb::request_op::Request as Op;
use kelson_base::proto::etcdserverpb::{self, DeleteRangeRequest, WatchCreateRequest};
use kelson_base::proto::mvccpb::event::EventType;
use kelson_base::proto::v3electionpb as pb;
use kelson_base::task;
use tokio_stream::Stream;
use tonic::{Request, Response, Status};

use super::authn::ValidUntil;
use super::concurrency::{self, EventStream, Sessions};
use super::service_impl::service_impl;
use super::{Error, SessionError};
use crate::raft;

/// etcd's `Election` service.
#[derive(Clone)]
pub struct Election {
    sessions: Sessions,
}

/// Response stream of `Observe`: one message for each new leader or proclaimed value.
pub type LeaderStream = Pin<Box<dyn Stream<Item = Result<pb::LeaderResponse, Status>> + Send>>;

impl Election {
    /// Creates the service.
    pub fn new(sessions: Sessions) -> Self {
        Self { sessions }
    }

    /// Waits until the client is elected. Unlike `Lock`, returns the header from when the candidate
    /// was enqueued.
    async fn campaign(&self, request: pb::CampaignRequest) -> Result<pb::CampaignResponse, SessionError> {
        let pb::CampaignRequest { name, lease, value } = request;
        let mut waiter = self.sessions.enqueue(&name, lease, value.clone()).await?;
        let (key, rev) = (waiter.key.clone(), waiter.create_revision);
        if waiter.existing_value.as_ref().is_some_and(|existing| *existing != value) {
            self.proclaim(key.clone(), rev, waiter.lease, value).await?;
        }
        if !waiter.is_first() {
            self.sessions.wait_for_turn(&name, &waiter).await?;
            // Unlike etcd, do not elect a candidate whose lease expired while it waited.
            if self.sessions.read_key(&waiter).await?.kvs.is_empty() {
                return Err(SessionError::NotLeader);
            }
        }
        waiter.disarm();
        let leader = pb::LeaderKey { name, key, rev, lease: waiter.lease };
        Ok(pb::CampaignResponse { header: waiter.header.take(), leader: Some(leader) })
    }

    async fn proclaim(
        &self,
        key: Bytes,
        create_revision: i64,
        lease: i64,
        value: Bytes,
    ) -> Result<etcdserverpb::ResponseHeader, SessionError> {
        self.sessions.put_if_held(key, create_revision, lease, value).await?.ok_or(SessionError::NotLeader)
    }

    async fn leader(&self, request: pb::LeaderRequest) -> Result<pb::LeaderResponse, SessionError> {
        let owner = self.sessions.owner(&request.name).await?;
        let kv = owner.kvs.into_iter().next().ok_or(SessionError::NoLeader)?;
        Ok(pb::LeaderResponse { header: owner.header, kv: Some(kv) })
    }

    /// Gives up leadership. Succeeds without effect if the client is not the leader.
    async fn resign(&self, leader: pb::LeaderKey) -> Result<pb::ResignResponse, SessionError> {
        let delete = DeleteRangeRequest { key: leader.key.clone(), ..Default::default() };
        let response = self.sessions.run_if_held(leader.key, leader.rev, Op::RequestDeleteRange(delete)).await?;
        Ok(pb::ResignResponse { header: response.header })
    }
}

enum ObserverState {
    /// The current leader has not been read yet.
    Initial,
    /// There is no leader; watching the prefix for the first candidate.
    AwaitingCandidate(EventStream),
    /// Watching the leader's key for new values and for its deletion.
    WatchingLeader(EventStream),
}

/// State of one `Observe` stream.
struct Observer {
    election: Election,
    name: Bytes,
    state: ObserverState,
}

impl Observer {
    /// Waits for the next leader or proclaimed value.
    async fn next(&mut self) -> Result<pb::LeaderResponse, SessionError> {
        loop {
            let next = match &mut self.state {
                ObserverState::Initial => self.refresh_leader().await?,
                ObserverState::AwaitingCandidate(events) => match events.next().await? {
                    Some((header, event)) if event.r#type() == EventType::Put => {
                        let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision());
                        let header = header.map(|header| etcdserverpb::ResponseHeader { revision, ..header });
                        let next = pb::LeaderResponse { header, kv: event.kv };
                        self.watch_leader(&next);
                        Some(next)
                    }
                    Some(_) => None,
                    None => self.refresh_leader().await?,
                },
                ObserverState::WatchingLeader(events) => match events.next().await? {
                    Some((header, event)) if event.r#type() == EventType::Put => {
                        Some(pb::LeaderResponse { header, kv: event.kv })
                    }
                    Some(_) | None => self.refresh_leader().await?,
                },
            };
            if let Some(next) = next {
                return Ok(next);
            }
        }
    }

    /// Reads the current leader and watches its key. Without a leader, watches for the first
    /// candidate.
    async fn refresh_leader(&mut self) -> Result<Option<pb::LeaderResponse>, SessionError> {
        // Spawned because this stream is not polled while the client does not read, and would keep
        // its slot in the read pool.
        let (sessions, name) = (self.election.sessions.clone(), self.name.clone());
        let owner = task::spawn(async move { sessions.owner(&name).await }).abort_on_drop();
        let owner = owner.await.map_err(|_| Error::from(raft::Error::Stopped))??;
        let Some(kv) = owner.kvs.into_iter().next() else {
            let start_revision = owner.header.map_or(0, |header| header.revision) + 1;
            let (key, range_end) = concurrency::queue_range(&self.name);
            let request = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
            self.state = ObserverState::AwaitingCandidate(self.election.sessions.watch(request));
            return Ok(None);
        };
        let next = pb::LeaderResponse { header: owner.header, kv: Some(kv) };
        self.watch_leader(&next);
        Ok(Some(next))
    }

    fn watch_leader(&mut self, leader: &pb::LeaderResponse) {
        let key = leader.kv.as_ref().map_or_else(Bytes::new, |kv| Bytes::copy_from_slice(kv.key()));
        let start_revision = leader.header.as_ref().map_or(0, |header| header.revision) + 1;
        let request = WatchCreateRequest { key, start_revision, ..Default::default() };
        self.state = ObserverState::WatchingLeader(self.election.sessions.watch(request));
    }
}

service_impl!(
    /// The RPCs of `v3electionpb.Election`.
    impl pb::election_server::Election for Election {
        type ObserveStream = LeaderStream;

        async fn campaign(
            &self,
            request: Request<pb::CampaignRequest>,
        ) -> Result<Response<pb::CampaignResponse>, Status> {
            let election =
                Self::new(self.sessions.for_request(&request).with_verified_login(ValidUntil::PasswordChange).await);
            Ok(Response::new(Self::campaign(&election, request.into_inner()).await?))
        }

        async fn proclaim(
            &self,
            request: Request<pb::ProclaimRequest>,
        ) -> Result<Response<pb::ProclaimResponse>, Status> {
            let election = Self::new(self.sessions.for_request(&request));
            let pb::ProclaimRequest { leader, value } = request.into_inner();
            let leader = leader.ok_or(SessionError::MissingLeaderField)?;
            let header = Self::proclaim(&election, leader.key, leader.rev, leader.lease, value).await?;
            Ok(Response::new(pb::ProclaimResponse { header: Some(header) }))
        }

        async fn leader(&self, request: Request<pb::LeaderRequest>) -> Result<Response<pb::LeaderResponse>, Status> {
            let election = Self::new(self.sessions.for_request(&request));
            Ok(Response::new(Self::leader(&election, request.into_inner()).await?))
        }

        async fn observe(&self, request: Request<pb::LeaderRequest>) -> Result<Response<LeaderStream>, Status> {
            let election =
                Self::new(self.sessions.for_request(&request).with_verified_login(ValidUntil::UserDeletion).await);
            let name = request.into_inner().name;
            let observer = Observer { election, name, state: ObserverState::Initial };
            let leaders = futures_util::stream::unfold(Some(observer), |observer| async {
                let mut observer = observer?;
                let next = observer.next().await.map_err(Status::from);
                let is_ok = next.is_ok();
                Some((next, is_ok.then_some(observer)))
            });
            Ok(Response::new(Box::pin(leaders)))
        }

        async fn resign(&self, request: Request<pb::ResignRequest>) -> Result<Response<pb::ResignResponse>, Status> {
            let election = Self::new(self.sessions.for_request(&request));
            let leader = request.into_inner().leader.ok_or(SessionError::MissingLeaderField)?;
            Ok(Response::new(Self::resign(&election, leader).await?))
        }
    }
);

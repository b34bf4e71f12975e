//! etcd's Election service: candidates wait for their turn as for a lock, and whoever leads has something to say.

use std::pin::Pin;

use bytes::Bytes;
use tokio_stream::Stream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

use super::authn::Until;
use super::concurrency::{self, Caller, Events, Sessions};
use super::{Error, SessionError};
use crate::proto::etcdserverpb::{self, DeleteRangeRequest, WatchCreateRequest};
use crate::proto::mvccpb::event::EventType;
use crate::proto::v3electionpb as pb;
use crate::raft;
use etcdserverpb::request_op::Request as Op;

/// Serves elections.
#[derive(Clone)]
pub struct Election {
    sessions: Sessions,
}

/// Whoever leads, and what he says, for as long as the client listens.
pub type Leaders = Pin<Box<dyn Stream<Item = Result<pb::LeaderResponse, Status>> + Send>>;

impl Election {
    /// Over these sessions.
    pub fn new(sessions: Sessions) -> Self {
        Self { sessions }
    }

    /// Waits until the caller leads. As with a lock, but that the header is of when he came.
    async fn campaign(
        &self,
        request: pb::CampaignRequest,
        caller: Option<Caller>,
    ) -> Result<pb::CampaignResponse, SessionError> {
        let pb::CampaignRequest { name, lease, value } = request;
        let mut place = self.sessions.enter(&name, lease, value.clone(), caller).await?;
        let (key, rev) = (place.key.clone(), place.created);
        if place.found.as_ref().is_some_and(|found| *found != value) {
            self.proclaim(key.clone(), rev, place.lease, value).await?;
        }
        if !place.is_first() {
            self.sessions.await_turn(&name, &place).await?;
            // etcd's campaign is won by a candidate whose lease has ended, too.
            if self.sessions.look(&place).await?.kvs.is_empty() {
                return Err(SessionError::NotLeader);
            }
        }
        place.keep();
        let leader = pb::LeaderKey { name, key, rev, lease: place.lease };
        Ok(pb::CampaignResponse { header: place.header.take(), leader: Some(leader) })
    }

    async fn proclaim(
        &self,
        key: Bytes,
        created: i64,
        lease: i64,
        value: Bytes,
    ) -> Result<etcdserverpb::ResponseHeader, SessionError> {
        self.sessions.write(key, created, lease, value).await?.ok_or(SessionError::NotLeader)
    }

    async fn leader(&self, request: pb::LeaderRequest) -> Result<pb::LeaderResponse, SessionError> {
        let first = self.sessions.first(&request.name).await?;
        let kv = first.kvs.into_iter().next().ok_or(SessionError::NoLeader)?;
        Ok(pb::LeaderResponse { header: first.header, kv: Some(kv) })
    }

    /// Gives up what the caller leads; no error if he does not.
    async fn resign(&self, leader: pb::LeaderKey) -> Result<pb::ResignResponse, SessionError> {
        let delete = DeleteRangeRequest { key: leader.key.clone(), ..Default::default() };
        let answer = self.sessions.if_held(leader.key, leader.rev, Op::RequestDeleteRange(delete)).await?;
        Ok(pb::ResignResponse { header: answer.header })
    }
}

/// What an observer waits for.
enum Observing {
    /// The answer to who leads.
    Leader,
    /// The first candidate.
    Candidates(Events),
    /// What this leader says, and his end.
    Followed(Events),
}

/// Who listens to an election.
struct Observer {
    election: Election,
    name: Bytes,
    observing: Observing,
}

impl Observer {
    /// The next leader, or the next thing that he says.
    async fn next(&mut self) -> Result<pb::LeaderResponse, SessionError> {
        loop {
            let next = match &mut self.observing {
                Observing::Leader => self.look().await?,
                Observing::Candidates(events) => match events.next().await? {
                    Some((header, event)) if event.r#type() == EventType::Put => {
                        let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision());
                        let header = header.map(|header| etcdserverpb::ResponseHeader { revision, ..header });
                        let next = pb::LeaderResponse { header, kv: event.kv };
                        self.follow(&next);
                        Some(next)
                    }
                    Some(_) => None,
                    None => self.look().await?,
                },
                Observing::Followed(events) => match events.next().await? {
                    Some((header, event)) if event.r#type() == EventType::Put => {
                        Some(pb::LeaderResponse { header, kv: event.kv })
                    }
                    Some(_) | None => self.look().await?,
                },
            };
            if let Some(next) = next {
                return Ok(next);
            }
        }
    }

    /// Asks who leads, and listens to him, or for the first who comes.
    async fn look(&mut self) -> Result<Option<pb::LeaderResponse>, SessionError> {
        // Apart: who does not read his answer is not polled, and would keep the thread that reads for him.
        let (sessions, name) = (self.election.sessions.clone(), self.name.clone());
        let first = AbortOnDropHandle::new(tokio::spawn(async move { sessions.first(&name).await }));
        let first = first.await.map_err(|_| Error::from(raft::Error::Stopped))??;
        let Some(kv) = first.kvs.into_iter().next() else {
            let start_revision = first.header.map_or(0, |header| header.revision) + 1;
            let (key, range_end) = concurrency::below(&self.name);
            let request = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
            self.observing = Observing::Candidates(self.election.sessions.watch(request));
            return Ok(None);
        };
        let next = pb::LeaderResponse { header: first.header, kv: Some(kv) };
        self.follow(&next);
        Ok(Some(next))
    }

    fn follow(&mut self, leader: &pb::LeaderResponse) {
        let key = leader.kv.as_ref().map_or_else(Bytes::new, |kv| Bytes::copy_from_slice(kv.key()));
        let start_revision = leader.header.as_ref().map_or(0, |header| header.revision) + 1;
        let request = WatchCreateRequest { key, start_revision, ..Default::default() };
        self.observing = Observing::Followed(self.election.sessions.watch(request));
    }
}

#[tonic::async_trait]
impl pb::election_server::Election for Election {
    type ObserveStream = Leaders;

    async fn campaign(&self, request: Request<pb::CampaignRequest>) -> Result<Response<pb::CampaignResponse>, Status> {
        let caller = request.extensions().get().cloned();
        let election = Self::new(self.sessions.by(&request).lasting(Until::PasswordChange).await);
        Ok(Response::new(Self::campaign(&election, request.into_inner(), caller).await?))
    }

    async fn proclaim(&self, request: Request<pb::ProclaimRequest>) -> Result<Response<pb::ProclaimResponse>, Status> {
        let election = Self::new(self.sessions.by(&request));
        let pb::ProclaimRequest { leader, value } = request.into_inner();
        let leader = leader.ok_or(SessionError::LeaderField)?;
        let header = Self::proclaim(&election, leader.key, leader.rev, leader.lease, value).await?;
        Ok(Response::new(pb::ProclaimResponse { header: Some(header) }))
    }

    async fn leader(&self, request: Request<pb::LeaderRequest>) -> Result<Response<pb::LeaderResponse>, Status> {
        let election = Self::new(self.sessions.by(&request));
        Ok(Response::new(Self::leader(&election, request.into_inner()).await?))
    }

    async fn observe(&self, request: Request<pb::LeaderRequest>) -> Result<Response<Leaders>, Status> {
        let election = Self::new(self.sessions.by(&request).lasting(Until::UserDeletion).await);
        let name = request.into_inner().name;
        let observer = Observer { election, name, observing: Observing::Leader };
        let leaders = futures_util::stream::unfold(Some(observer), |observer| async {
            let mut observer = observer?;
            let next = observer.next().await.map_err(Status::from);
            let goes_on = next.is_ok();
            Some((next, goes_on.then_some(observer)))
        });
        Ok(Response::new(Box::pin(leaders)))
    }

    async fn resign(&self, request: Request<pb::ResignRequest>) -> Result<Response<pb::ResignResponse>, Status> {
        let election = Self::new(self.sessions.by(&request));
        let leader = request.into_inner().leader.ok_or(SessionError::LeaderField)?;
        Ok(Response::new(Self::resign(&election, leader).await?))
    }
}

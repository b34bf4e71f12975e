//! etcd's Lock service: a mutex for those who have no client library that builds one.

use tonic::{Request, Response, Status};

use super::SessionError;
use super::authn::Until;
use super::concurrency::{Caller, Sessions};
use crate::proto::v3lockpb as pb;

/// Serves locks.
#[derive(Clone)]
pub struct Lock {
    sessions: Sessions,
}

impl Lock {
    /// Over these sessions.
    pub fn new(sessions: Sessions) -> Self {
        Self { sessions }
    }

    /// Waits until the caller has the lock. It is his until he gives it back or his lease ends; a lease made here lasts as
    /// long as he is connected.
    async fn lock(&self, request: pb::LockRequest, caller: Option<Caller>) -> Result<pb::LockResponse, SessionError> {
        let mut place = self.sessions.enter(&request.name, request.lease, "".into(), caller).await?;
        if !place.is_first() {
            self.sessions.await_turn(&request.name, &place).await?;
            let now = self.sessions.look(&place).await?;
            if now.kvs.is_empty() {
                return Err(SessionError::Expired);
            }
            place.header = now.header;
        }
        place.keep();
        Ok(pb::LockResponse { header: place.header.take(), key: place.key.clone() })
    }
}

#[tonic::async_trait]
impl pb::lock_server::Lock for Lock {
    async fn lock(&self, request: Request<pb::LockRequest>) -> Result<Response<pb::LockResponse>, Status> {
        let caller = request.extensions().get().cloned();
        let lock = Self::new(self.sessions.by(&request).lasting(Until::PasswordChange).await);
        Ok(Response::new(Self::lock(&lock, request.into_inner(), caller).await?))
    }

    async fn unlock(&self, request: Request<pb::UnlockRequest>) -> Result<Response<pb::UnlockResponse>, Status> {
        let header = self.sessions.by(&request).remove(request.into_inner().key).await?;
        Ok(Response::new(pb::UnlockResponse { header }))
    }
}

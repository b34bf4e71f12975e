//! etcd's Lock service: a mutex for those who have no client library that builds one.

use tonic::{Request, Response, Status};

use super::SessionError;
use super::authn::ValidUntil;
use super::concurrency::{ConnectionHandle, Sessions};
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
    async fn lock(
        &self,
        request: pb::LockRequest,
        connection: Option<ConnectionHandle>,
    ) -> Result<pb::LockResponse, SessionError> {
        let mut waiter = self.sessions.enqueue(&request.name, request.lease, "".into(), connection).await?;
        if !waiter.is_first() {
            self.sessions.wait_for_predecessors(&request.name, &waiter).await?;
            let current = self.sessions.read_key(&waiter).await?;
            if current.kvs.is_empty() {
                return Err(SessionError::Expired);
            }
            waiter.header = current.header;
        }
        waiter.disarm();
        Ok(pb::LockResponse { header: waiter.header.take(), key: waiter.key.clone() })
    }
}

#[tonic::async_trait]
impl pb::lock_server::Lock for Lock {
    async fn lock(&self, request: Request<pb::LockRequest>) -> Result<Response<pb::LockResponse>, Status> {
        let connection = request.extensions().get().cloned();
        let lock = Self::new(self.sessions.for_request(&request).with_verified_login(ValidUntil::PasswordChange).await);
        Ok(Response::new(Self::lock(&lock, request.into_inner(), connection).await?))
    }

    async fn unlock(&self, request: Request<pb::UnlockRequest>) -> Result<Response<pb::UnlockResponse>, Status> {
        let header = self.sessions.for_request(&request).remove(request.into_inner().key).await?;
        Ok(Response::new(pb::UnlockResponse { header }))
    }
}

//! etcd's Lock service: a distributed mutex for clients whose library does not provide one.
//! `concurrency` implements the wait queue.

use kelson_base::proto::v3lockpb as pb;
use tonic::{Request, Response, Status};

use super::SessionError;
use super::authn::ValidUntil;
use super::concurrency::Sessions;
use super::service_impl::service_impl;

/// etcd's `Lock` service.
#[derive(Clone)]
pub struct Lock {
    sessions: Sessions,
}

impl Lock {
    /// Creates the service.
    pub fn new(sessions: Sessions) -> Self {
        Self { sessions }
    }

    /// Waits until the client holds the lock. The lock is released by `Unlock` or when the lease
    /// expires. An implicit lease expires 60 s after the call returns.
    async fn lock(&self, request: pb::LockRequest) -> Result<pb::LockResponse, SessionError> {
        let mut waiter = self.sessions.enqueue(&request.name, request.lease, "".into()).await?;
        if !waiter.is_first() {
            self.sessions.wait_for_turn(&request.name, &waiter).await?;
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

service_impl!(
    /// The RPCs of `v3lockpb.Lock`.
    impl pb::lock_server::Lock for Lock {
        async fn lock(&self, request: Request<pb::LockRequest>) -> Result<Response<pb::LockResponse>, Status> {
            let lock =
                Self::new(self.sessions.for_request(&request).with_verified_login(ValidUntil::PasswordChange).await);
            Ok(Response::new(Self::lock(&lock, request.into_inner()).await?))
        }

        async fn unlock(&self, request: Request<pb::UnlockRequest>) -> Result<Response<pb::UnlockResponse>, Status> {
            let header = self.sessions.for_request(&request).remove(request.into_inner().key).await?;
            Ok(Response::new(pb::UnlockResponse { header }))
        }
    }
);

//! etcd's Cluster service. Validates and authorizes requests; `raft::membership` enforces the rules
//! for membership changes.

use std::sync::Arc;

use kelson_base::proto::etcdserverpb as pb;
use tonic::{Request, Response, Status};

use super::authn::{Authenticator, Credentials};
use super::service_impl::service_impl;
use super::{Error, header, validate};
use crate::raft::Node;
use crate::raft::membership::Change;

/// etcd's `Cluster` service.
#[derive(Clone)]
pub struct Cluster {
    node: Arc<Node>,
    access: Arc<Authenticator>,
}

impl Cluster {
    /// Creates the service.
    pub fn new(access: Arc<Authenticator>) -> Self {
        Self { node: access.node().clone(), access }
    }

    /// Adds a voter or a learner.
    ///
    /// # Errors
    /// Fails if a peer URL is invalid, or the change is rejected or not committed in time.
    pub async fn add(
        &self,
        credentials: &Credentials,
        request: pb::MemberAddRequest,
    ) -> Result<pb::MemberAddResponse, Error> {
        let peer_urls = validate::peer_urls(&request.peer_ur_ls)?;
        self.access.require_root(credentials).await?;
        let changed = self.node.change_membership(Change::Add { peer_urls, is_learner: request.is_learner }).await?;
        let header = header::without_revision(&self.node);
        Ok(pb::MemberAddResponse { header, member: changed.added, members: self.node.members() })
    }

    /// Removes a member.
    ///
    /// # Errors
    /// Fails if the change is rejected or not committed in time.
    pub async fn remove(
        &self,
        credentials: &Credentials,
        request: pb::MemberRemoveRequest,
    ) -> Result<pb::MemberRemoveResponse, Error> {
        self.access.require_root(credentials).await?;
        self.node.change_membership(Change::Remove(request.id)).await?;
        // A member that has removed itself still appears in its own list.
        let mut members = self.node.members();
        members.retain(|member| member.id != request.id);
        Ok(pb::MemberRemoveResponse { header: header::without_revision(&self.node), members })
    }

    /// Replaces a member's peer URLs. Rejects invalid URLs, on which etcd crashes.
    ///
    /// # Errors
    /// Fails if a peer URL is invalid, or the change is rejected or not committed in time.
    pub async fn update(
        &self,
        credentials: &Credentials,
        request: pb::MemberUpdateRequest,
    ) -> Result<pb::MemberUpdateResponse, Error> {
        let peer_urls = validate::peer_urls(&request.peer_ur_ls)?;
        self.access.require_root(credentials).await?;
        self.node.change_membership(Change::Update { id: request.id, peer_urls }).await?;
        Ok(pb::MemberUpdateResponse { header: header::without_revision(&self.node), members: self.node.members() })
    }

    /// Lists the members, after a read barrier if the request is `linearizable`.
    ///
    /// # Errors
    /// Fails if the read barrier times out or the client is not authenticated.
    pub async fn list(
        &self,
        credentials: &Credentials,
        request: pb::MemberListRequest,
    ) -> Result<pb::MemberListResponse, Error> {
        if request.linearizable {
            self.node.read_barrier().await?;
        }
        self.access.require_user(credentials).await?;
        let members = crate::autopilot::listed_members(&self.node);
        Ok(pb::MemberListResponse { header: header::without_revision(&self.node), members })
    }

    /// Promotes a learner to a voter.
    ///
    /// # Errors
    /// Fails if the change is rejected or not committed in time.
    pub(crate) async fn promote(
        &self,
        credentials: &Credentials,
        request: pb::MemberPromoteRequest,
    ) -> Result<pb::MemberPromoteResponse, Error> {
        self.access.require_root(credentials).await?;
        self.node.change_membership(Change::Promote(request.id)).await?;
        Ok(pb::MemberPromoteResponse { header: header::without_revision(&self.node), members: self.node.members() })
    }
}

service_impl!(
    /// The RPCs of `etcdserverpb.Cluster`.
    impl pb::cluster_server::Cluster for Cluster {
        async fn member_add(
            &self,
            request: Request<pb::MemberAddRequest>,
        ) -> Result<Response<pb::MemberAddResponse>, Status> {
            let credentials = Credentials::from(&request);
            Ok(Response::new(self.add(&credentials, request.into_inner()).await?))
        }

        async fn member_remove(
            &self,
            request: Request<pb::MemberRemoveRequest>,
        ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
            let credentials = Credentials::from(&request);
            Ok(Response::new(self.remove(&credentials, request.into_inner()).await?))
        }

        async fn member_update(
            &self,
            request: Request<pb::MemberUpdateRequest>,
        ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
            let credentials = Credentials::from(&request);
            Ok(Response::new(self.update(&credentials, request.into_inner()).await?))
        }

        async fn member_list(
            &self,
            request: Request<pb::MemberListRequest>,
        ) -> Result<Response<pb::MemberListResponse>, Status> {
            let credentials = Credentials::from(&request);
            Ok(Response::new(self.list(&credentials, request.into_inner()).await?))
        }

        async fn member_promote(
            &self,
            request: Request<pb::MemberPromoteRequest>,
        ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
            let credentials = Credentials::from(&request);
            Ok(Response::new(self.promote(&credentials, request.into_inner()).await?))
        }
    }
);

//! etcd's Auth service: users, roles and login.
//!
//! Changes are proposed through Raft, with passwords hashed beforehand. Reads wait for a read
//! barrier.

use std::sync::Arc;

use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::auth::{self, Caller, Change};
use kelson_store::state::{self, ApplyResult, Command};
use prost::Message;
use tonic::{Request, Response, Status};

use super::authn::password::PasswordHasher;
use super::authn::{Authenticator, Credentials};
use super::service_impl::service_impl;
use super::{Error, Limits, header, validate};
use crate::raft::Node;

/// Maximum attempts of a login that races with changes to users or roles.
const LOGIN_ATTEMPTS: usize = 5;
/// Maximum logged length of the user name of a failed login.
const LOGGED_CHARS_MAX: usize = 128;

/// etcd's `Auth` service.
#[derive(Clone)]
pub struct Auth {
    node: Arc<Node>,
    authn: Arc<Authenticator>,
    passwords: PasswordHasher,
    limits: Limits,
}

type Header = Option<pb::ResponseHeader>;

impl Auth {
    /// Creates the service. New passwords are hashed with `bcrypt_cost`.
    pub fn new(authn: Arc<Authenticator>, bcrypt_cost: u32, limits: Limits) -> Self {
        Self { node: authn.node().clone(), authn, passwords: PasswordHasher::new(bcrypt_cost), limits }
    }

    /// Proposes a change to users or roles on behalf of a client.
    async fn propose_change<Q: Message>(
        &self,
        credentials: &Credentials,
        request: Q,
        change: impl FnOnce(Q) -> Change,
    ) -> Result<Header, Error> {
        validate::size(&request, &self.limits)?;
        let ApplyResult { revision, response } =
            self.authn.propose(credentials, Command::Auth(change(request))).await?;
        response?;
        Ok(header::at(&self.node, revision))
    }

    async fn add_user(&self, credentials: &Credentials, mut request: pb::AuthUserAddRequest) -> Result<Header, Error> {
        validate::name(&request.name)?;
        let password = std::mem::take(&mut request.password);
        if !request.options.is_some_and(|options| options.no_password) {
            PasswordHasher::check_length(&password)?;
            // Authorize first, so that only root can trigger the expensive hash.
            self.authn.require_root(credentials).await?;
            request.hashed_password = self.passwords.hash(password).await?;
        }
        self.propose_change(credentials, request, Change::UserAdd).await
    }

    async fn change_password(
        &self,
        credentials: &Credentials,
        mut request: pb::AuthUserChangePasswordRequest,
    ) -> Result<Header, Error> {
        let password = std::mem::take(&mut request.password);
        if !password.is_empty() {
            PasswordHasher::check_length(&password)?;
            self.authn.require_root(credentials).await?;
            request.hashed_password = self.passwords.hash(password).await?;
        }
        self.propose_change(credentials, request, Change::UserChangePassword).await
    }

    /// Verifies a password and issues a token.
    async fn authenticate(&self, request: pb::AuthenticateRequest) -> Result<pb::AuthenticateResponse, Error> {
        let pb::AuthenticateRequest { name, password } = request;
        self.node.read_barrier().await?;
        let mut attempt = 1;
        loop {
            let checked = self.passwords.verify(self.node.store(), &name, password.clone()).await;
            let revision = checked.inspect_err(|error| {
                if !matches!(error, Error::State(state::Error::Auth(auth::Error::NotEnabled))) {
                    // The name is unauthenticated input of any length.
                    let user: String = name.chars().take(LOGGED_CHARS_MAX).collect();
                    tracing::warn!(user, error = %error.message(), "invalid authentication was requested");
                }
            })?;
            match self.authn.log_in(&name, revision).await {
                Err(Error::State(state::Error::Auth(auth::Error::OldRevision))) if attempt < LOGIN_ATTEMPTS => {
                    attempt += 1
                }
                result => {
                    let (revision, token) = result?;
                    return Ok(pb::AuthenticateResponse { header: header::at(&self.node, revision), token });
                }
            }
        }
    }

    /// Runs `read` with the caller's identity on a linearizable view of users and roles.
    async fn read<T>(
        &self,
        credentials: &Credentials,
        read: impl FnOnce(&auth::Auth, Option<&Caller>) -> Result<T, auth::Error>,
    ) -> Result<(Header, T), Error> {
        self.node.read_barrier().await?;
        let caller = self.authn.identify(credentials)?;
        let value = read(&self.node.store().auth().load(), caller.as_ref())?;
        Ok((header::current(&self.node), value))
    }
}

service_impl!(
    /// The RPCs of `etcdserverpb.Auth`.
    impl pb::auth_server::Auth for Auth {
        async fn auth_enable(
            &self,
            request: Request<pb::AuthEnableRequest>,
        ) -> Result<Response<pb::AuthEnableResponse>, Status> {
            let credentials = Credentials::from(&request);
            let header = self.propose_change(&credentials, request.into_inner(), Change::Enable).await?;
            Ok(Response::new(pb::AuthEnableResponse { header }))
        }

        async fn auth_disable(
            &self,
            request: Request<pb::AuthDisableRequest>,
        ) -> Result<Response<pb::AuthDisableResponse>, Status> {
            let credentials = Credentials::from(&request);
            let header = self.propose_change(&credentials, request.into_inner(), Change::Disable).await?;
            Ok(Response::new(pb::AuthDisableResponse { header }))
        }

        async fn user_delete(
            &self,
            request: Request<pb::AuthUserDeleteRequest>,
        ) -> Result<Response<pb::AuthUserDeleteResponse>, Status> {
            let credentials = Credentials::from(&request);
            let header = self.propose_change(&credentials, request.into_inner(), Change::UserDelete).await?;
            Ok(Response::new(pb::AuthUserDeleteResponse { header }))
        }

        async fn user_grant_role(
            &self,
            request: Request<pb::AuthUserGrantRoleRequest>,
        ) -> Result<Response<pb::AuthUserGrantRoleResponse>, Status> {
            let credentials = Credentials::from(&request);
            let header = self.propose_change(&credentials, request.into_inner(), Change::UserGrantRole).await?;
            Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
        }

        async fn user_revoke_role(
            &self,
            request: Request<pb::AuthUserRevokeRoleRequest>,
        ) -> Result<Response<pb::AuthUserRevokeRoleResponse>, Status> {
            let credentials = Credentials::from(&request);
            let header = self.propose_change(&credentials, request.into_inner(), Change::UserRevokeRole).await?;
            Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
        }

        async fn role_add(
            &self,
            request: Request<pb::AuthRoleAddRequest>,
        ) -> Result<Response<pb::AuthRoleAddResponse>, Status> {
            let credentials = Credentials::from(&request);
            let request = request.into_inner();
            validate::name(&request.name).map_err(Error::from)?;
            let header = self.propose_change(&credentials, request, Change::RoleAdd).await?;
            Ok(Response::new(pb::AuthRoleAddResponse { header }))
        }

        async fn role_delete(
            &self,
            request: Request<pb::AuthRoleDeleteRequest>,
        ) -> Result<Response<pb::AuthRoleDeleteResponse>, Status> {
            let credentials = Credentials::from(&request);
            let header = self.propose_change(&credentials, request.into_inner(), Change::RoleDelete).await?;
            Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
        }

        async fn role_grant_permission(
            &self,
            request: Request<pb::AuthRoleGrantPermissionRequest>,
        ) -> Result<Response<pb::AuthRoleGrantPermissionResponse>, Status> {
            let credentials = Credentials::from(&request);
            let header = self.propose_change(&credentials, request.into_inner(), Change::RoleGrantPermission).await?;
            Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header }))
        }

        async fn role_revoke_permission(
            &self,
            request: Request<pb::AuthRoleRevokePermissionRequest>,
        ) -> Result<Response<pb::AuthRoleRevokePermissionResponse>, Status> {
            let credentials = Credentials::from(&request);
            let header = self.propose_change(&credentials, request.into_inner(), Change::RoleRevokePermission).await?;
            Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header }))
        }

        async fn user_add(
            &self,
            request: Request<pb::AuthUserAddRequest>,
        ) -> Result<Response<pb::AuthUserAddResponse>, Status> {
            let credentials = Credentials::from(&request);
            let header = self.add_user(&credentials, request.into_inner()).await?;
            Ok(Response::new(pb::AuthUserAddResponse { header }))
        }

        async fn user_change_password(
            &self,
            request: Request<pb::AuthUserChangePasswordRequest>,
        ) -> Result<Response<pb::AuthUserChangePasswordResponse>, Status> {
            let credentials = Credentials::from(&request);
            let header = self.change_password(&credentials, request.into_inner()).await?;
            Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
        }

        async fn authenticate(
            &self,
            request: Request<pb::AuthenticateRequest>,
        ) -> Result<Response<pb::AuthenticateResponse>, Status> {
            Ok(Response::new(Self::authenticate(self, request.into_inner()).await?))
        }

        async fn auth_status(
            &self,
            request: Request<pb::AuthStatusRequest>,
        ) -> Result<Response<pb::AuthStatusResponse>, Status> {
            let read = |auth: &auth::Auth, _: Option<&Caller>| Ok((auth.is_enabled(), auth.revision()));
            let (header, (enabled, auth_revision)) = self.read(&Credentials::from(&request), read).await?;
            Ok(Response::new(pb::AuthStatusResponse { header, enabled, auth_revision }))
        }

        async fn user_list(
            &self,
            request: Request<pb::AuthUserListRequest>,
        ) -> Result<Response<pb::AuthUserListResponse>, Status> {
            let read = |auth: &auth::Auth, caller: Option<&Caller>| {
                auth.check_root(caller).map(|()| auth.users().map(str::to_owned).collect())
            };
            let (header, users) = self.read(&Credentials::from(&request), read).await?;
            Ok(Response::new(pb::AuthUserListResponse { header, users }))
        }

        async fn role_list(
            &self,
            request: Request<pb::AuthRoleListRequest>,
        ) -> Result<Response<pb::AuthRoleListResponse>, Status> {
            let read = |auth: &auth::Auth, caller: Option<&Caller>| {
                auth.check_root(caller).map(|()| auth.roles().map(str::to_owned).collect())
            };
            let (header, roles) = self.read(&Credentials::from(&request), read).await?;
            Ok(Response::new(pb::AuthRoleListResponse { header, roles }))
        }

        async fn user_get(
            &self,
            request: Request<pb::AuthUserGetRequest>,
        ) -> Result<Response<pb::AuthUserGetResponse>, Status> {
            let (credentials, name) = (Credentials::from(&request), request.into_inner().name);
            let read = |auth: &auth::Auth, caller: Option<&Caller>| {
                // Users may read their own record. No user has an empty name.
                if caller.map_or("", Caller::name) != name {
                    auth.check_root(caller)?;
                }
                auth.user(&name).map(|user| user.roles().to_vec()).ok_or(auth::Error::UserNotFound)
            };
            let (header, roles) = self.read(&credentials, read).await?;
            Ok(Response::new(pb::AuthUserGetResponse { header, roles }))
        }

        async fn role_get(
            &self,
            request: Request<pb::AuthRoleGetRequest>,
        ) -> Result<Response<pb::AuthRoleGetResponse>, Status> {
            let (credentials, role) = (Credentials::from(&request), request.into_inner().role);
            let read = |auth: &auth::Auth, caller: Option<&Caller>| {
                // Users may read the roles that they hold.
                let user = caller.and_then(|caller| auth.user(caller.name()));
                if !user.is_some_and(|user| user.roles().contains(&role)) {
                    auth.check_root(caller)?;
                }
                auth.role(&role).ok_or(auth::Error::RoleNotFound)
            };
            let (header, perm) = self.read(&credentials, read).await?;
            Ok(Response::new(pb::AuthRoleGetResponse { header, perm }))
        }
    }
);

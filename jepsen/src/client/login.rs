//! Client authentication. A client logs in as `root` or as `guest`, whose role of the same name
//! gets its permissions from [`Request::Permit`](crate::history::op::Request).

use std::sync::Arc;

use parking_lot::Mutex;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::{Client, Error, bytes_of};
use crate::api;
use crate::history::op::{Rights, prefix_end};
use crate::proto::authpb;
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::auth_client::AuthClient;

/// The user with all permissions.
pub const ROOT: &str = "root";
/// The user whose permissions the workload changes.
pub const GUEST: &str = "guest";
/// The password of both users. Not a secret.
const PASSWORD: &str = api::ROOT_PASSWORD;
/// The gRPC metadata key of the auth token.
const TOKEN: &str = "token";
/// The error text for an unknown token. A member loses its tokens when it restarts or installs a
/// snapshot.
const UNKNOWN_TOKEN: &str = "invalid auth token";

/// A channel that attaches the auth token to each request.
pub(super) type AuthChannel = InterceptedService<Channel, Login>;

/// A user and its auth token, which clones share. The default is anonymous.
#[derive(Clone, Debug, Default)]
pub struct Login(Option<Arc<User>>);

#[derive(Debug)]
struct User {
    name: &'static str,
    // Locked only briefly.
    token: Mutex<Option<AsciiMetadataValue>>,
}

impl Login {
    /// Creates a login for [`ROOT`] or [`GUEST`] that authenticates on first use.
    pub fn of(name: &'static str) -> Self {
        Self(Some(Arc::new(User { name, token: Mutex::new(None) })))
    }

    /// Authenticates if the user has no token. An error is a definite failure, because the caller's
    /// request has not been sent.
    pub(super) async fn renew(&self, wire: &AuthChannel) -> Result<(), Status> {
        let Some(user) = self.0.as_ref().filter(|user| user.token.lock().is_none()) else { return Ok(()) };
        let request = pb::AuthenticateRequest { name: user.name.into(), password: PASSWORD.into() };
        match AuthClient::new(wire.clone()).authenticate(request).await {
            Ok(answer) => *user.token.lock() = AsciiMetadataValue::try_from(answer.into_inner().token).ok(),
            // Authentication is not enabled yet, or the server has none.
            Err(status) if status.code() == Code::FailedPrecondition || super::is_unsupported(&status) => {}
            Err(status) => return Err(Status::unauthenticated(format!("authentication failed: {}", status.message()))),
        }
        Ok(())
    }

    /// Returns the current token, if there is one.
    pub(super) fn token(&self) -> Option<String> {
        let token = self.0.as_ref()?.token.lock().clone()?;
        token.to_str().ok().map(str::to_owned)
    }

    /// Discards the token if the error text `refusal` says that it is invalid.
    pub(super) fn discard_if_rejected(&self, refusal: &str) {
        if let Some(user) = self.0.as_ref().filter(|_| refusal.contains(UNKNOWN_TOKEN)) {
            *user.token.lock() = None;
        }
    }
}

impl Interceptor for Login {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = self.0.as_ref().and_then(|user| user.token.lock().clone()) {
            request.metadata_mut().insert(TOKEN, token);
        }
        Ok(request)
    }
}

impl Client {
    /// Creates `root` and a `guest` without permissions, then enables authentication.
    pub async fn enable_auth(&self) -> Result<(), Error> {
        let mut auth = AuthClient::new(self.channel.clone());
        for name in [ROOT, GUEST] {
            let user = pb::AuthUserAddRequest { name: name.into(), password: PASSWORD.into(), ..Default::default() };
            self.within(auth.user_add(user)).await?;
            self.within(auth.role_add(pb::AuthRoleAddRequest { name: name.into() })).await?;
            let given = pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
            self.within(auth.user_grant_role(given)).await?;
        }
        self.within(auth.auth_enable(pb::AuthEnableRequest {})).await.map(drop)
    }

    /// Sets the guest role's permissions on all keys under `prefix`.
    pub(super) async fn permit(&self, prefix: &str, rights: Rights) -> Result<Option<pb::ResponseHeader>, Status> {
        let mut auth = AuthClient::new(self.channel.clone());
        Ok(match permission_change(prefix, rights) {
            api::Request::RoleGrantPermission(grant) => auth.role_grant_permission(grant).await?.into_inner().header,
            api::Request::RoleRevokePermission(revoke) => {
                auth.role_revoke_permission(revoke).await?.into_inner().header
            }
            other => unreachable!("{} changes no permission", other.method()),
        })
    }
}

/// Returns the grant or revocation that gives the guest role `rights` under `prefix`.
pub fn permission_change(prefix: &str, rights: Rights) -> api::Request {
    use authpb::permission::Type;
    let (key, range_end) = (bytes_of(prefix), bytes_of(&prefix_end(prefix)));
    let kind = match (rights.reads, rights.writes) {
        (true, true) => Type::Readwrite,
        (true, false) => Type::Read,
        (false, true) => Type::Write,
        (false, false) => {
            let request = pb::AuthRoleRevokePermissionRequest { role: GUEST.into(), key, range_end };
            return api::Request::RoleRevokePermission(request);
        }
    };
    let perm = Some(authpb::Permission { perm_type: kind.into(), key, range_end });
    api::Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: GUEST.into(), perm })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_sent_until_rejected() {
        let (login, anonymous) = (Login::of(GUEST), Login::default());
        let user = login.0.as_ref().unwrap();
        *user.token.lock() = Some(AsciiMetadataValue::from_static("letters.7"));
        let shown = |login: &Login| {
            let request = login.clone().call(Request::new(())).unwrap();
            request.metadata().get(TOKEN).map(|token| token.to_str().unwrap().to_owned())
        };
        login.discard_if_rejected("etcdserver: permission denied");
        assert_eq!((shown(&login).as_deref(), shown(&anonymous)), (Some("letters.7"), None));
        // The form that the error takes in a watch's cancel reason.
        login.discard_if_rejected("rpc error: code = Unauthenticated desc = etcdserver: invalid auth token");
        assert_eq!(shown(&login), None);
    }
}

//! Who a client says that he is, where a server knows users: root, or a guest, whose role of the same name permits what
//! [`Request::Permit`](crate::history::op::Request) says.

use std::sync::Arc;

use parking_lot::Mutex;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::{Client, Error, bytes_of};
use crate::history::op::{Rights, prefix_end};
use crate::proto::authpb;
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::auth_client::AuthClient;

/// May do everything.
pub const ROOT: &str = "root";
/// May do what he was permitted.
pub const GUEST: &str = "guest";
/// Of both; it guards nothing.
const PASSWORD: &str = "jepsen";
/// The header that has a token.
const TOKEN: &str = "token";
/// How a member says that it does not know a token: it has started since, or was sent a snapshot.
const UNKNOWN_TOKEN: &str = "invalid auth token";

/// A connection whose requests say who sends them.
pub(super) type Wire = InterceptedService<Channel, Login>;

/// A user, and the token that he was given; clones share it. The default is nobody.
#[derive(Clone, Debug, Default)]
pub struct Login(Option<Arc<User>>);

#[derive(Debug)]
struct User {
    name: &'static str,
    // Guards the token; held for a moment.
    token: Mutex<Option<AsciiMetadataValue>>,
}

impl Login {
    /// The login of [`ROOT`] or [`GUEST`]; it gets its token when it is first needed.
    pub fn of(name: &'static str) -> Self {
        Self(Some(Arc::new(User { name, token: Mutex::new(None) })))
    }

    /// Gets a token, where one is needed and missing. The error is a refusal: what was to be asked was not sent.
    pub(super) async fn renew(&self, wire: &Wire) -> Result<(), Status> {
        let Some(user) = self.0.as_ref().filter(|user| user.token.lock().is_none()) else { return Ok(()) };
        let request = pb::AuthenticateRequest { name: user.name.into(), password: PASSWORD.into() };
        match AuthClient::new(wire.clone()).authenticate(request).await {
            Ok(answer) => *user.token.lock() = AsciiMetadataValue::try_from(answer.into_inner().token).ok(),
            // Users do not count yet.
            Err(status) if status.code() == Code::FailedPrecondition => {}
            Err(status) => return Err(Status::unauthenticated(format!("authentication failed: {}", status.message()))),
        }
        Ok(())
    }

    /// Forgets the token when a member's refusal says that it does not know it.
    pub(super) fn heed(&self, refusal: &str) {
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
    /// Makes root, and a guest who may do nothing yet. From then on users count.
    pub async fn begin_users(&self) -> Result<(), Error> {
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

    /// Says what guests may do with all keys that begin so, from now on.
    pub(super) async fn permit(&self, prefix: &str, rights: Rights) -> Result<Option<pb::ResponseHeader>, Status> {
        use authpb::permission::Type;
        let mut auth = AuthClient::new(self.channel.clone());
        let (key, range_end) = (bytes_of(prefix), bytes_of(&prefix_end(prefix)));
        let kind = match (rights.reads, rights.writes) {
            (true, true) => Type::Readwrite,
            (true, false) => Type::Read,
            (false, true) => Type::Write,
            (false, false) => {
                let request = pb::AuthRoleRevokePermissionRequest { role: GUEST.into(), key, range_end };
                return Ok(auth.role_revoke_permission(request).await?.into_inner().header);
            }
        };
        let perm = Some(authpb::Permission { perm_type: kind.into(), key, range_end });
        let request = pb::AuthRoleGrantPermissionRequest { name: GUEST.into(), perm };
        Ok(auth.role_grant_permission(request).await?.into_inner().header)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_shown_until_a_member_does_not_know_it() {
        let (login, nobody) = (Login::of(GUEST), Login::default());
        let user = login.0.as_ref().unwrap();
        *user.token.lock() = Some(AsciiMetadataValue::from_static("letters.7"));
        let shown = |login: &Login| {
            let request = login.clone().call(Request::new(())).unwrap();
            request.metadata().get(TOKEN).map(|token| token.to_str().unwrap().to_owned())
        };
        login.heed("etcdserver: permission denied");
        assert_eq!((shown(&login).as_deref(), shown(&nobody)), (Some("letters.7"), None));
        // As a watch says it.
        login.heed("rpc error: code = Unauthenticated desc = etcdserver: invalid auth token");
        assert_eq!(shown(&login), None);
    }
}

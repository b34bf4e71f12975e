//! `kelson migrate --fence`: the old cluster lets in nobody but one user, so that nothing is written there that would be left behind.

use kelson::internal::state::auth::ROOT;
use kelson::proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use tonic::Status;

use crate::client::session::{Session, Source};

/// Revisions that may be missing when the source is fenced: who is written to all the time is never quite reached.
pub const LAG_REVISIONS_MAX: i64 = 10_000;

/// Why there is no fence.
pub enum AuthError {
    /// The source does not answer, or not so.
    Source(String),
    /// Trying again would not help.
    Fatal(String),
}

/// Makes a user who may do everything, and then lets in nobody else: whatever was not written by then is refused. What an earlier
/// fence has left there serves again; `false` when that still stands, which is so if `had_users` at the time of the snapshot.
pub async fn enable(
    source: &Source,
    session: &Session,
    (name, password): (&str, &str),
    had_auth: bool,
) -> Result<bool, AuthError> {
    let user_exists = require_sole_user(source, session, name).await?;
    let source_error = |status: Status| AuthError::Source(source.describe_error(&status));
    let mut auth = AuthClient::new(session.channel.clone());
    if had_auth {
        return Ok(false);
    }
    if !user_exists {
        let user = pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
        auth.user_add(session.request(user)).await.map_err(source_error)?;
    } else {
        let (name, password) = (name.into(), password.into());
        let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
        auth.user_change_password(session.request(change)).await.map_err(source_error)?;
    }
    if let Err(status) = auth.role_add(session.request(pb::AuthRoleAddRequest { name: ROOT.into() })).await
        && !status.message().contains("already exists")
    {
        return Err(source_error(status));
    }
    let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: ROOT.into() };
    auth.user_grant_role(session.request(grant)).await.map_err(source_error)?;
    auth.auth_enable(session.request(pb::AuthEnableRequest {})).await.map_err(source_error)?;
    Ok(true)
}

/// Refuses a source where a fence would let in others than this user; says whether he is there.
pub async fn require_sole_user(source: &Source, session: &Session, name: &str) -> Result<bool, AuthError> {
    if name != ROOT {
        return Err(AuthError::Fatal(
            "--fence requires the user root: etcd cannot enable authentication without it".to_owned(),
        ));
    }
    let source_error = |status: Status| AuthError::Source(source.describe_error(&status));
    let mut auth = AuthClient::new(session.channel.clone());
    let users =
        auth.user_list(session.request(pb::AuthUserListRequest {})).await.map_err(source_error)?.into_inner().users;
    if let Some(other) = users.iter().find(|user| *user != name) {
        return Err(AuthError::Fatal(format!(
            "--fence requires a cluster without users, but {} has the user {other}, who could still connect: stop \
             the clients instead, and omit --fence",
            source.endpoint
        )));
    }
    Ok(!users.is_empty())
}

/// What the user is told of it at the end.
pub fn removal_hint(source: &Source, name: &str) -> String {
    let endpoint = &source.endpoint;
    format!(
        "The source cluster now accepts only user {name}. To undo this, run: etcdctl --endpoints {endpoint} \
         --user {name} auth disable\n"
    )
}

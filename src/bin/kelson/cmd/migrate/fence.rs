//! `kelson migrate --fence`: locks clients out of the source cluster, so that no write is lost in
//! the cutover. The fence enables authentication with root as the only user.

use kelson::internal::state::auth::ROOT;
use kelson::internal::state::freeze;
use kelson::proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::Status;

use crate::client::session::{Session, Source};

/// Maximum lag, in revisions, at which the source is fenced. Under continuous writes the lag never
/// reaches zero.
pub const LAG_REVISIONS_MAX: i64 = 10_000;

/// A failure to read or change a cluster's authentication settings.
pub enum AuthError {
    /// The cluster is unreachable or rejected a request.
    Source(String),
    /// An error that a retry cannot fix.
    Fatal(String),
}

/// Creates the root user and enables authentication, after which the source rejects all other
/// clients. Reuses the user and role left by an earlier fence.
///
/// Returns false without changing anything if `had_auth` is set: authentication was enabled at the
/// time of the snapshot, so an earlier fence is still in place.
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

/// Freezes the source. Authentication stops its clients, but not the expiry of its leases.
pub async fn freeze(source: &Source, session: &Session) -> Result<(), AuthError> {
    let pb::AlarmMember { member_id, alarm } = freeze::alarm(0);
    let request = pb::AlarmRequest { action: pb::alarm_request::AlarmAction::Activate.into(), member_id, alarm };
    let response = MaintenanceClient::new(session.channel.clone()).alarm(session.request(request)).await;
    response.map(drop).map_err(|status| AuthError::Source(source.describe_error(&status)))
}

/// Checks that `name` is root and that the source has no other user who could pass the fence.
/// Returns true if the user already exists.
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

/// Returns the message that tells the operator how to remove the fence.
pub fn removal_hint(source: &Source, name: &str) -> String {
    let endpoint = &source.endpoint;
    format!(
        "The source cluster is now frozen and accepts only user {name}. To undo this, run: etcdctl --endpoints {endpoint} \
         --user {name} auth disable && etcdctl --endpoints {endpoint} alarm disarm\n"
    )
}

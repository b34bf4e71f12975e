//! `kelson migrate --fence`: the old cluster lets in nobody but one user, so that nothing is written there that would be left behind.

use kelson::internal::state::auth::ROOT;
use kelson::proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use tonic::Status;

use crate::client::session::{Session, Source};

/// Revisions that may be missing when the source is fenced: who is written to all the time is never quite reached.
pub const BEHIND_MAX: i64 = 10_000;

/// Why there is no fence.
pub enum Refusal {
    /// The source does not answer, or not so.
    Source(String),
    /// Trying again would not help.
    Fatal(String),
}

/// Makes a user who may do everything, and then lets in nobody else: whatever was not written by then is refused. What an earlier
/// fence has left there serves again; `false` when that still stands, which is so if `had_users` at the time of the snapshot.
pub async fn raise(
    source: &Source,
    session: &Session,
    (name, password): (&str, &str),
    had_users: bool,
) -> Result<bool, Refusal> {
    let is_there = expect_alone(source, session, name).await?;
    let refused = |status: Status| Refusal::Source(source.refusal(&status));
    let mut auth = AuthClient::new(session.channel.clone());
    if had_users {
        return Ok(false);
    }
    if !is_there {
        let user = pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
        auth.user_add(session.ask(user)).await.map_err(refused)?;
    } else {
        let (name, password) = (name.into(), password.into());
        let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
        auth.user_change_password(session.ask(change)).await.map_err(refused)?;
    }
    if let Err(status) = auth.role_add(session.ask(pb::AuthRoleAddRequest { name: ROOT.into() })).await
        && !status.message().contains("already exists")
    {
        return Err(refused(status));
    }
    let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: ROOT.into() };
    auth.user_grant_role(session.ask(grant)).await.map_err(refused)?;
    auth.auth_enable(session.ask(pb::AuthEnableRequest {})).await.map_err(refused)?;
    Ok(true)
}

/// Refuses a source where a fence would let in others than this user; says whether he is there.
pub async fn expect_alone(source: &Source, session: &Session, name: &str) -> Result<bool, Refusal> {
    if name != ROOT {
        return Err(Refusal::Fatal(
            "--fence needs the user root: etcd turns authentication on for no other".to_owned(),
        ));
    }
    let refused = |status: Status| Refusal::Source(source.refusal(&status));
    let mut auth = AuthClient::new(session.channel.clone());
    let users = auth.user_list(session.ask(pb::AuthUserListRequest {})).await.map_err(refused)?.into_inner().users;
    if let Some(other) = users.iter().find(|user| *user != name) {
        return Err(Refusal::Fatal(format!(
            "--fence is for a cluster without users, and {} has the user {other}, who would be let in: stop the clients \
             instead, and leave out --fence",
            source.endpoint
        )));
    }
    Ok(!users.is_empty())
}

/// What the user is told of it at the end.
pub fn way_back(source: &Source, name: &str) -> String {
    let endpoint = &source.endpoint;
    format!(
        "The old cluster lets in nobody but {name}. To take that back: etcdctl --endpoints {endpoint} --user {name} auth disable\n"
    )
}

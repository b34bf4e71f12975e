//! The three ways in which a migration keeps clients from changing a cluster.
//!
//! | | Rejects | Leases expire | The migration can write | Works on |
//! |---|---|---|---|---|
//! | Freeze | Writes | No | No | etcd and kelson |
//! | Lockout | Reads and writes | Yes | Yes | Clusters without users |
//! | Replica mode | Writes | No | Yes | kelson |
//!
//! The cluster replicates and stores all three, so they outlast this process. Every function here
//! can be repeated after a failure.

use std::time::Duration;

use futures_util::future::join_all;
use kelson_base::clock::Clock;
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::shell::shell_quote;
use kelson_server::api::grpc::maintenance::PROMOTE_REPLICA;
use kelson_server::bootstrap::revision_bump;
use kelson_store::state::auth::ROOT;
use kelson_store::state::freeze;
use pb::alarm_request::AlarmAction;

use super::cluster::{self, Cluster};
use super::connection::{CALL_TIMEOUT, Connection, marked, within};
use super::error::{Error, Result};
use crate::common::describe_bump;

/// The owner of the freeze of `--finish`. Each attempt to switch has an owner of its own.
pub(crate) const FINISH_OWNER: u32 = 0;
/// A role without permissions that tells a lockout from the cluster's own authentication.
pub(crate) const LOCKOUT_ROLE: &str = "kelson-migrate-lockout";
/// The error for a lockout without the credentials that it needs.
pub(crate) const NEEDS_ROOT: &str =
    "--fence requires --user root:PASSWORD, the account that it creates to lock clients out";
/// Time for which a check waits for the slower members.
const MEMBER_GRACE: Duration = Duration::from_secs(1);
/// Time in which a migration that reaches its source reports to its replica, with a margin.
const REPORT_WAIT: Duration = Duration::from_secs(2);

/// Freezes a cluster. Its revision is final when the call returns.
pub(crate) async fn freeze(member: &Connection, owner: u32) -> Result<()> {
    set_freeze(member, owner, AlarmAction::Activate).await?;
    require_frozen(member).await
}

/// Proves that leases cannot expire, by revoking the one lease that never exists. The alarm alone
/// is no proof: etcd 3.4 and 3.5 stop enforcing it when a NOSPACE alarm comes or goes.
pub(crate) async fn require_frozen(member: &Connection) -> Result<()> {
    let request = member.session.request(pb::LeaseRevokeRequest { id: 0 });
    match within(CALL_TIMEOUT, member.session.lease().lease_revoke(request)).await {
        Err(status) if status.message().contains("corrupt cluster") => Ok(()),
        Err(status) if !status.message().contains("lease not found") => Err(member.failure(&status)),
        _ => Err(Error::Fatal(format!(
            "{} does not enforce the freeze: stop any job that disarms its alarms, lift the freeze and try again",
            member.endpoint()
        ))),
    }
}

/// Lifts one freeze.
pub(crate) async fn lift_freeze(member: &Connection, owner: u32) -> Result<()> {
    set_freeze(member, owner, AlarmAction::Deactivate).await
}

async fn set_freeze(member: &Connection, owner: u32, action: AlarmAction) -> Result<()> {
    let pb::AlarmMember { member_id, alarm } = freeze::alarm(owner);
    let request = member.session.request(pb::AlarmRequest { action: action.into(), member_id, alarm });
    member.call(member.session.maintenance().alarm(request)).await.map(drop)
}

/// Starts or ends replica mode on a cluster that has it. Starting needs every member.
pub(crate) async fn set_replica(member: &mut Connection, is_replica: bool) -> Result<()> {
    let action = if is_replica { AlarmAction::Activate } else { AlarmAction::Deactivate };
    let request = marked(member.request(pb::AlarmRequest { action: action.into(), ..Default::default() }));
    member.call(member.session.maintenance().alarm(request)).await?;
    member.is_replicator = is_replica;
    Ok(())
}

/// The part of a cluster's authentication settings that decides about a lockout.
pub(crate) struct Access {
    /// True if authentication is enabled.
    pub is_enabled: bool,
    /// True if there is a user other than root, who would pass a lockout.
    pub has_users: bool,
    /// True if a lockout was begun and not removed.
    pub has_lockout: bool,
}

impl Access {
    /// Reads the settings.
    pub(crate) async fn read(member: &Connection) -> Result<Self> {
        let mut auth = member.session.auth();
        let users = member.call(auth.user_list(member.request(pb::AuthUserListRequest {}))).await?.users;
        let roles = member.call(auth.role_list(member.request(pb::AuthRoleListRequest {}))).await?.roles;
        let (is_enabled, _) = auth_state(member).await?;
        let has_users = users.iter().any(|user| user != ROOT);
        let has_lockout = !has_users && roles.iter().any(|role| role == LOCKOUT_ROLE);
        Ok(Self { is_enabled, has_users, has_lockout })
    }

    /// Returns true if the cluster has authentication other than a lockout.
    pub(crate) fn has_own_auth(&self) -> bool {
        self.is_enabled && !self.has_lockout
    }

    /// Returns true if a lockout keeps, or would keep, every client out.
    pub(crate) fn allows_lockout(&self) -> bool {
        !self.has_users && !self.has_own_auth()
    }
}

/// Returns true if authentication is enabled, and the auth revision if the server reports it.
pub(crate) async fn auth_state(member: &Connection) -> Result<(bool, Option<u64>)> {
    if let Some(status) = member.auth_status().await? {
        return Ok((status.enabled, Some(status.auth_revision)));
    }
    // etcd 3.4 shows it only in the error of a login.
    match within(CALL_TIMEOUT, member.session.auth().authenticate(pb::AuthenticateRequest::default())).await {
        Err(status) if status.message().contains("authentication is not enabled") => Ok((false, None)),
        Err(status) if !status.message().contains("authentication failed") => Err(member.failure(&status)),
        _ => Ok((true, None)),
    }
}

/// Returns true if a lockout is in force. Without a token, this appends nothing to the Raft log.
pub(crate) async fn is_locked_out(member: &Connection) -> Result<bool> {
    Ok(member.session.token.is_some() && Access::read(member).await?.has_lockout)
}

/// Returns true if `cluster` is frozen or has a lockout.
pub(crate) async fn is_closed(cluster: &Cluster) -> Result<bool> {
    let member = cluster.connect().await?;
    Ok(!member.status().await?.freezes().is_empty() || is_locked_out(&member).await?)
}

/// Fails if a freeze would let any client of `cluster` change its users and roles. Under a CORRUPT
/// alarm, etcd before 3.6 applies requests without checking permissions. A lockout does not count,
/// because the cluster was open to every client before it.
pub(crate) async fn require_safe_freeze(cluster: &Cluster, member: &Connection) -> Result<()> {
    if !Access::read(member).await?.has_own_auth() {
        return Ok(());
    }
    let members = cluster.survey(MEMBER_GRACE).await?;
    let Some((old, status)) = members.iter().find(|(_, status)| status.version() < (3, 6, 0)) else { return Ok(()) };
    Err(Error::Fatal(format!(
        "{} runs etcd {} with authentication, and a freeze would let any client change its users and roles. Upgrade \
         it to 3.6, or migrate in place with --migrate-from-etcd. Or block all other access to its client ports until \
         it is stopped, and add --allow-auth-bypass",
        old.endpoint(),
        status.response.version.escape_debug()
    )))
}

/// Returns the password for a lockout.
pub(crate) fn root_password(member: &Connection) -> Result<String> {
    match member.member.credentials() {
        Some((ROOT, password)) => Ok(password.to_owned()),
        _ => Err(Error::Fatal(NEEDS_ROOT.to_owned())),
    }
}

/// Enables authentication with root as the only user, and logs in again. Returns false, and changes
/// nothing, if the cluster has users or authentication of its own.
pub(crate) async fn lock_out(member: &mut Connection) -> Result<bool> {
    let access = Access::read(member).await?;
    if access.is_enabled || !access.allows_lockout() {
        return Ok(access.allows_lockout());
    }
    let password = root_password(member)?;
    let mut auth = member.session.auth();
    // The marker comes first, so that an interrupted lockout is recognized.
    for name in [LOCKOUT_ROLE, ROOT] {
        let role = pb::AuthRoleAddRequest { name: name.into() };
        member.call_expecting("already exists", auth.role_add(member.request(role))).await?;
    }
    let user = pb::AuthUserAddRequest { name: ROOT.into(), password, ..Default::default() };
    // A root that was added with --no-password could not log in after a change of its password.
    let deletion = pb::AuthUserDeleteRequest { name: ROOT.into() };
    member.call_expecting("not found", auth.user_delete(member.request(deletion))).await?;
    member.call(auth.user_add(member.request(user))).await?;
    let grant = pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
    member.call(auth.user_grant_role(member.request(grant))).await?;
    member.call(auth.auth_enable(member.request(pb::AuthEnableRequest {}))).await?;
    *member = Connection::open(member.member.clone()).await?;
    Ok(true)
}

/// Ends replica mode and a lockout, on a cluster that has all revisions. Returns the names of those
/// that were in force.
pub(crate) async fn admit_clients(member: &mut Connection) -> Result<Vec<&'static str>> {
    let mut removed = Vec::new();
    if member.status().await?.is_replica == Some(true) {
        set_replica(member, false).await?;
        removed.push("replica mode");
    }
    if Access::read(member).await?.has_lockout {
        member.call(member.session.auth().auth_disable(member.request(pb::AuthDisableRequest {}))).await?;
        member.session.token = None;
        let marker = pb::AuthRoleDeleteRequest { role: LOCKOUT_ROLE.into() };
        member.call_expecting("not found", member.session.auth().role_delete(member.request(marker))).await?;
        removed.push("the lockout");
    }
    Ok(removed)
}

/// Ends replica mode on a cluster that may lack revisions of its source, and skips those. Returns the
/// line that reports the bump.
async fn promote(member: &Connection) -> Result<String> {
    let revision = member.revision().await?;
    let bumped = revision_bump::for_cluster(revision, &Clock::system());
    let request = pb::AlarmRequest { action: PROMOTE_REPLICA, member_id: bumped.cast_unsigned(), alarm: 0 };
    member.call(member.session.maintenance().alarm(marked(member.request(request)))).await.map_err(|error| {
        Error::Fatal(format!(
            "cannot promote the replica: {error}. Every member must be running and upgraded. If that is not \
             possible, save a snapshot of the replica and restore it"
        ))
    })?;
    Ok(describe_bump(revision, bumped.abs_diff(revision)))
}

/// `--to --finish --without-source`: promotes a replica, and removes whatever else a migration has put
/// on it.
pub(crate) async fn finish_without_source(cluster: &Cluster) -> Result<String> {
    if cluster.connect().await?.status().await?.is_replica != Some(true) {
        return Err(Error::Fatal(format!(
            "{cluster} is not in replica mode: unless it has been promoted already, save a snapshot of it and restore \
             that"
        )));
    }
    let before = last_report(cluster).await;
    tokio::time::sleep(REPORT_WAIT).await;
    if before.is_some() && last_report(cluster).await > before {
        return Err(Error::Fatal(format!(
            "the source of {cluster} is not lost: a kelson migrate still reaches it, and both would take writes. Stop \
             that command, and run it with --finish"
        )));
    }
    let member = cluster.connect().await?;
    let consequence = format!("Any writes that were not replicated are lost.\n{}", promote(&member).await?);
    remove_all(cluster, member, vec!["replica mode"], &consequence).await
}

/// Returns the Unix time at which a migration last told the replica its source's revision.
async fn last_report(replica: &Cluster) -> Option<i64> {
    let scrapes = join_all(replica.members().iter().map(|member| cluster::scrape(member))).await;
    let times = scrapes.into_iter().flatten().filter_map(|scrape| scrape.sum("kelson_replica_heard_timestamp_seconds"));
    times.map(|time| time as i64).max()
}

/// `--unfreeze`: lifts the freeze and the lockout.
pub(crate) async fn unfreeze(cluster: &Cluster) -> Result<String> {
    let member = cluster.connect().await?;
    if member.status().await?.is_replica == Some(true) {
        return Err(Error::Fatal(format!(
            "{cluster} is a replica, and may lack writes of its source. End its migration with --finish or a switch. \
             If the source is lost, give those writes up with: kelson migrate --to {} --finish --without-source",
            shell_quote(&cluster.to_string())
        )));
    }
    let consequence = "If that one has issued later revisions, its writes are not here, and its clients must be \
                       restarted, or their watches will skip writes.\n";
    remove_all(cluster, member, Vec::new(), consequence).await
}

/// Removes the freezes and the lockout, but no other alarm. The summary also names the restrictions
/// that the caller has `removed`.
async fn remove_all(
    cluster: &Cluster,
    mut member: Connection,
    mut removed: Vec<&str>,
    consequence: &str,
) -> Result<String> {
    removed.extend(admit_clients(&mut member).await?);
    for owner in member.status().await?.freezes() {
        lift_freeze(&member, owner).await?;
        removed.push("the freeze");
    }
    removed.dedup();
    let mut summary = match removed.is_empty() {
        true => format!("No migration restricts {cluster}.\n"),
        false => format!(
            "Lifted {} on {cluster}. Stop any running kelson migrate, and the migration's other cluster. {consequence}",
            removed.join(" and ")
        ),
    };
    for error in member.status().await?.response.errors {
        summary += &format!("The cluster still reports: {}\n", error.trim().escape_debug());
    }
    Ok(summary)
}

/// Returns the sentence that tells the operator how to lift a freeze.
pub(crate) fn removal_hint(cluster: &Cluster) -> String {
    let user = cluster.members()[0].credentials().map(|(name, _)| format!(" --user {}", shell_quote(name)));
    format!(
        "To lift the freeze, run this with the same TLS flags: kelson migrate --from {} --unfreeze{}",
        shell_quote(&cluster.to_string()),
        user.unwrap_or_default()
    )
}

//! Checks that a side can serve clients through the proxy, and removes what a switch has left on it.

use kelson_base::escape;

use super::record::Record;
use crate::args::print_stderr;
use crate::cmd::migrate::cluster::Cluster;
use crate::cmd::migrate::connection::Connection;
use crate::cmd::migrate::error::{Error, Result};
use crate::cmd::migrate::fence::{self, Access};
use crate::cmd::migrate::follower::{REPORT_INTERVAL, RETRY_DELAY, Schedule};
use crate::cmd::migrate::passwords;

/// Makes the side that `record` names as active admit clients. Fails if something that this
/// directory has no record of shuts them out, because the latest writes may then be elsewhere.
pub(crate) async fn open(cluster: &Cluster, member: &mut Connection, record: &Record) -> Result<()> {
    let status = member.status().await?;
    let freezes = status.freezes();
    let is_frozen_by_other = freezes.iter().any(|owner| !record.freezes.contains(owner));
    let is_standby = !record.is_opening && (status.is_replica == Some(true) || fence::is_locked_out(member).await?);
    if is_frozen_by_other || is_standby {
        return Err(Error::Fatal(format!(
            "another migration has closed {cluster} to clients, so it may lack the latest writes. Use the --state-dir \
             of that migration, or a new one with the cluster that has the latest writes as --from"
        )));
    }
    if record.is_opening {
        fence::admit_clients(member).await?;
    }
    for owner in freezes {
        fence::lift_freeze(member, owner).await?;
    }
    Ok(())
}

/// Lifts the freezes of abandoned switches whenever one appears. A request that has timed out, or
/// whose process was killed, can still take effect.
pub(crate) async fn lift_late_freezes(cluster: Cluster, abandoned: Vec<u32>) -> ! {
    let mut warnings = Schedule::every(REPORT_INTERVAL);
    loop {
        let Err(error) = poll_freezes(&cluster, &abandoned).await;
        if warnings.take_due() {
            print_stderr(&format!("cannot read the alarms of the active side: {error}; retrying"));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn poll_freezes(cluster: &Cluster, abandoned: &[u32]) -> Result<!> {
    let member = cluster.connect().await?;
    loop {
        for owner in member.status().await?.freezes() {
            if abandoned.contains(&owner) {
                fence::lift_freeze(&member, owner).await?;
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
        member.revision().await?;
    }
}

/// Fails if the cluster names users by their certificates, which a proxy cannot present.
/// `has_certificate` says that the migration itself connects with one.
pub(crate) async fn require_servable(member: &Connection, has_certificate: bool) -> Result<()> {
    if !has_certificate || !Access::read(member).await?.has_own_auth() {
        return Ok(());
    }
    let evidence = match member.session.token {
        None => "it accepted --cert without --user".to_owned(),
        Some(_) => match passwords::user_without_password(member).await? {
            Some(name) => format!("user {} has no password", escape::name(&name)),
            None => return Ok(()),
        },
    };
    Err(Error::Fatal(format!(
        "{} names users by their certificates ({evidence}), and a proxy cannot forward those: omit --listen-addr, and \
         end the migration with --finish",
        member.endpoint()
    )))
}

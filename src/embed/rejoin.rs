//! Runs `bootstrap::self_heal` on real files and ports during [`Server`]'s startup.

use std::sync::Arc;

use super::{Error, Overrides, PeerDial, Server, random_session_id};
use crate::base::clock::Clock;
use crate::base::task;
use crate::bootstrap::self_heal::{self, Applicant};
use crate::bootstrap::{self, identity};
use crate::config::Config;
use crate::raft::Identity;
use crate::raft::transport::Dial;
use crate::storage::data_dir::Lifecycle;
use crate::storage::fs::{Disk, RealDisk};
use crate::tls::Transports;

fn disk() -> Arc<dyn Disk> {
    Arc::new(RealDisk)
}

/// See [`self_heal::resume`].
pub(super) fn resume(config: &Config) -> Result<(), bootstrap::Error> {
    self_heal::resume(config, &disk())
}

/// Makes room for the next repair. Call this only once the member has caught up.
pub(super) async fn free_last_quarantine(config: &Config) {
    let Some(data_dir) = config.data_dir.as_ref().filter(|_| self_heal::may_rejoin(config)) else { return };
    let dir = Lifecycle::new(disk(), data_dir, config.wal_dir.as_deref());
    if let Ok(Err(error)) = task::spawn_blocking(move || dir.free_last_quarantine()).await {
        tracing::warn!(%error, "cannot renumber the last quarantine directory");
    }
}

/// Determines the IDs of a member whose data directory has none. Returns `None` for other members.
pub(super) async fn first_identity(
    config: &Config,
    is_initialized: bool,
    dial: &Arc<dyn Dial>,
    transports: &Transports,
) -> Result<Option<Identity>, Error> {
    Ok(match Applicant::open(config, disk(), dial.clone(), random_session_id()?)? {
        Some(applicant) => Some(self_heal::serve_during(config, transports, &applicant, applicant.run()).await?),
        None if config.data_dir.is_some() && !is_initialized => Some(identity::first_identity(config, dial).await?),
        None => None,
    })
}

/// Calls [`as_new_member`] if that repairs `error` and the flags allow it. Otherwise returns
/// `error`.
pub(super) async fn after_data_loss(config: &Config, error: bootstrap::Error) -> Result<Server, Error> {
    if self_heal::may_rejoin(config) && self_heal::is_data_loss(&error) {
        return Box::pin(as_new_member(config, error.into())).await;
    }
    Err(error.into())
}

/// Waits for the cluster to admit this member, quarantines its data, which must be closed, and
/// starts it again. Returns `cause` if the cluster rejects it. The limit on quarantine directories
/// bounds the recursion.
pub(super) async fn as_new_member(config: &Config, cause: Error) -> Result<Server, Error> {
    tracing::warn!(%cause, "this member cannot use its data; asking the cluster for a new member ID");
    let transports = Transports::open(config, &Clock::system())?;
    let applicant =
        Applicant::with_old_data(config, disk(), PeerDial::shared(config, &transports), random_session_id()?);
    if !self_heal::serve_during(config, &transports, &applicant, applicant.replace()).await? {
        return Err(cause);
    }
    Server::start_with(config.clone(), Overrides::default()).await
}

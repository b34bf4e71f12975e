//! The checks of a start that neither write nor use the network. Every start runs them first, and
//! `dry_run` runs them for `kelson check-config`.
//!
//! They take no lock, because the member may be running while its next configuration is checked.

use std::sync::Arc;

use super::{Error, listeners, rejoin};
use crate::api::grpc::authn::token::Tokens;
use crate::backup::{self, store::BackupStore};
use crate::base::clock::Clock;
use crate::bootstrap::etcd_import::missing_data;
use crate::bootstrap::{self, cluster_guards, discovery, first_start, former_peers, identity, self_heal};
use crate::config::Config;
use crate::storage::data_dir::{self, Lifecycle};
use crate::storage::fs::RealDisk;

/// The results of the checks that a start goes on to use.
pub(super) struct Checked {
    /// True if the data directory has yet to be created.
    pub is_first_start: bool,
    /// True if the members have yet to be discovered.
    pub needs_discovery: bool,
    pub backups: Option<Arc<dyn BackupStore>>,
    pub tokens: Tokens,
}

/// Checks `config`, after completing it with the settings of an interrupted first start.
pub(super) fn check(config: &mut Config, needs_import: bool, clock: &Clock) -> Result<Checked, Error> {
    let is_resumed = first_start::resume(config)?;
    let has_member = !needs_import && identity::check_first_start(config)?;
    let is_empty = !needs_import && !has_member;
    let is_first_start = is_empty && config.data_dir.is_some();
    let needs_discovery = is_empty && !is_resumed && config.discovery.is_enabled();
    if is_first_start {
        missing_data::reject_nearby_data(config)?;
        warn_of_ignored_member(config);
        former_peers::reject_lost_member(config, &RealDisk)?;
    } else {
        // No flag repairs this, because the member may hold the only copy of acknowledged writes.
        cluster_guards::reject_second_cluster(config, &RealDisk)?;
        warn_of_second_member(config);
    }
    if needs_discovery {
        discovery::check_settings(config)?;
    } else if is_first_start {
        identity::check_can_join(config)?;
    }
    listeners::addresses(config)?;
    if let Err(error) = check_data_dir(config, has_member)
        && !is_repairable(config, &error)
    {
        return Err(error.into());
    }
    let backups = backup::configured_store(config).map_err(Error::Backup)?;
    let tokens = Tokens::open(config, clock.clone())?;
    Ok(Checked { is_first_start, needs_discovery, backups, tokens })
}

fn warn_of_ignored_member(config: &Config) {
    if let Some(found) = config.data_dir.as_ref().and_then(|dir| data_dir::find_member_nearby(&RealDisk, dir)) {
        tracing::warn!(
            found = %found.display(),
            "the data directory has no member, but a directory near it has a member's files, which a start ignores: \
             if they should be served, stop this member and correct --data-dir"
        );
    }
}

/// This is no error, because the member in `member/` may be the one that the operator wants.
fn warn_of_second_member(config: &Config) {
    if let Some(found) = config.data_dir.as_ref().and_then(|dir| data_dir::find_misplaced_member(&RealDisk, dir)) {
        tracing::warn!(
            found = %found.display(),
            "the data directory has the files of a second member, which a start ignores: if they should be served, \
             stop this member and put them in place of member/. Otherwise move them elsewhere"
        );
    }
}

fn check_data_dir(config: &Config, has_member: bool) -> Result<(), bootstrap::Error> {
    let Some(dir) = &config.data_dir else { return Ok(()) };
    if has_member {
        cluster_guards::reject_rolled_back(&RealDisk, dir)?;
    }
    data_dir::check_keys(&RealDisk, dir, has_member, &config.encryption)?;
    if has_member && !config.resync_from_peers {
        Lifecycle::new(rejoin::disk(), dir, config.wal_dir.as_deref()).ids()?;
    }
    Ok(())
}

/// Returns true if the flags let a start repair `error` with the help of its peers.
pub(super) fn is_repairable(config: &Config, error: &bootstrap::Error) -> bool {
    config.resync_from_peers && error.is_corruption()
        || self_heal::may_rejoin(config) && self_heal::Cause::of(error).is_some()
}

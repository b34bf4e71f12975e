//! The settings that choose the data with which a member starts: a restore, or an import from etcd.

use std::path::PathBuf;

use super::{Config, Discovery};

/// The value of [`Startup::restore_from`] that names the member with the newest data.
pub const SURVIVOR: &str = "survivor";

/// The source of a member's data, if it is not the data directory. All of it is off by default.
/// Kelson extension.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Startup {
    /// Restore the whole cluster once, from a backup location, a snapshot file, the client URL of a
    /// running etcd, or `survivor`. Every member needs the same value.
    pub restore_from: String,
    /// The revision or time to restore. Empty selects the newest state, unless a later one exists
    /// elsewhere.
    pub restore_at: String,
    /// A label that tells this restore from earlier ones. Only a cluster's first may have none.
    pub restore_id: String,
    /// Restore into replica mode, as the target of `kelson migrate`.
    pub restore_replica: bool,
    /// The TLS files and the login for a running etcd in `restore_from`.
    pub restore_client: Discovery,
    /// Restore the newest backup whenever this single member has no data.
    pub restore_when_empty: bool,
    /// With [`Config::migrate_from_etcd`], allow a new cluster if there is nothing to import.
    pub is_import_optional: bool,
    /// Values of settings that have no effect, but may have been meant as the data directory.
    #[doc(hidden)]
    pub ignored_data_dirs: Vec<PathBuf>,
}

impl Config {
    /// Checks that the restore settings fit together.
    #[doc(hidden)]
    pub fn check_restore(&self) -> Result<(), String> {
        let startup = &self.startup;
        let (is_requested, when_empty) = (!startup.restore_from.is_empty(), startup.restore_when_empty);
        let has_options = !startup.restore_at.is_empty() || !startup.restore_id.is_empty() || startup.restore_replica;
        let has_backups = self.backup.dir.is_some() || !self.backup.url.is_empty();
        let has_peers = self.initial_cluster.len() > 1 || self.discovery.is_enabled();
        let mistakes = [
            (has_options && !is_requested, "--restore-at, --restore-id and --restore-replica need --restore-from"),
            ((is_requested || when_empty) && self.data_dir.is_none(), "a restore needs a data directory"),
            (is_requested && self.force_new_cluster, "--restore-from and --force-new-cluster are mutually exclusive"),
            (is_requested && when_empty, "--restore-from and --restore-when-empty are mutually exclusive"),
            (is_requested && self.discovery.is_enabled(), "--restore-from needs --initial-cluster, not discovery"),
            (
                startup.restore_at.trim_end().ends_with("ago"),
                "--restore-at needs a revision or an absolute time, because a relative time changes while members wait",
            ),
            (when_empty && !has_backups, "--restore-when-empty needs --backup-dir or --backup-url"),
            (when_empty && has_peers, "--restore-when-empty is for a single member; a cluster uses --self-heal"),
        ];
        mistakes.into_iter().find(|(is_made, _)| *is_made).map_or(Ok(()), |(_, reason)| Err(reason.to_owned()))
    }
}

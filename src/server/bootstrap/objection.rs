//! [`Objection`]: evidence that a member must not create a cluster. This module finds the objections
//! in the settings, the file system and the backup location, and words every refusal. `identity` and
//! `former_peers` find those among the peers, and `plan` weighs them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kelson_base::blocking;
use kelson_base::config::{ClusterState, Config, Url};
use kelson_store::storage::data_dir::{self, ETCD_DB, LOST_MEMBER};
use kelson_store::storage::fs::RealDisk;

use super::commands::{self, REPLACE_MEMBER};
use super::{Error, etcd_peers};
use crate::backup::catalog::{Catalog, parse_timeline};
use crate::backup::store::BackupStore;
use crate::raft::transport::Dial;

/// Time allowed for listing the backup location.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
const REFUSING: &str = "refusing to bootstrap an empty cluster";
const NOTHING_IMPORTED: &str = "--migrate-from-etcd imported nothing";

/// A sign that a member has data, or a cluster, that a new cluster would hide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Objection {
    /// A running initial member knows that the member with this ID has served.
    HasServed(u64),
    /// A running initial member has added this member under this ID.
    WasAdded(u64),
    /// A member of a running cluster has called this member's peer URL, as described.
    FormerPeer(String),
    /// Likewise, for a member that has been restored as a cluster of its own.
    RestoredBesideCluster(String),
    /// `--migrate-from-etcd` is set, and the peer at this URL runs etcd.
    EtcdPeer(String),
    /// `--migrate-from-etcd` is set, and the data directory is inside the member of this database.
    InsideEtcd(PathBuf),
    /// `--migrate-from-etcd` is set, so etcd's data is expected.
    NothingToImport,
    /// This directory holds a member. It is near the data directory, or an ignored setting names it.
    UnusedMember(PathBuf),
    /// The cluster has been restored, so it has data.
    WasRestored,
    /// The backup location has this timeline.
    Backups(String),
    /// The backup location cannot be listed, for this reason.
    UnreadableBackups(String),
}

impl Objection {
    pub(super) fn is_about_backups(&self) -> bool {
        matches!(self, Self::Backups(_) | Self::UnreadableBackups(_))
    }

    /// Returns true if there may be data that is newer than any backup.
    pub(super) fn points_to_newer_data(&self) -> bool {
        matches!(self, Self::HasServed(_) | Self::WasAdded(_) | Self::FormerPeer(_) | Self::UnusedMember(_))
    }

    /// Returns the refusal, which names the evidence and the way on.
    pub(crate) fn to_error(&self, config: &Config) -> Error {
        let dir = config.data_dir.as_deref().unwrap_or(Path::new("memory")).display();
        Error::Initial(match self {
            Self::HasServed(id) => format!(
                "member {id:x} has already been bootstrapped: its cluster is running, but its data is missing. Check \
                 --data-dir. If the data is lost, remove the member (etcdctl member remove {id:x}), add it again and \
                 start it with --initial-cluster-state=existing"
            ),
            Self::WasAdded(id) => format!(
                "member {id:x} has been added to a running cluster with this member's peer URLs: start it with \
                 --initial-cluster-state=existing"
            ),
            Self::FormerPeer(evidence) => format!(
                "{REFUSING}, because a running cluster has a member at this address ({evidence}). Check --data-dir \
                 and its mount. If that member's data is lost, {REPLACE_MEMBER}. To create a new cluster instead, \
                 stop the members of that one for good, and run {}",
                commands::remove_file(config, LOST_MEMBER)
            ),
            Self::RestoredBesideCluster(evidence) => format!(
                "refusing to serve a restored copy, because a running cluster has a member at this address \
                 ({evidence}). To return to that cluster, move the copy away with {}, and {REPLACE_MEMBER}. To serve \
                 the copy instead, stop the members of that cluster for good, and run {}",
                commands::set_aside(config),
                commands::remove_file(config, LOST_MEMBER)
            ),
            Self::EtcdPeer(url) => format!(
                "{NOTHING_IMPORTED}: this member has no data, but its peer {url} runs etcd. Set --data-dir to the \
                 directory that etcd used on this host"
            ),
            Self::InsideEtcd(db) => format!(
                "{NOTHING_IMPORTED}: {dir} has no {ETCD_DB}, but {} exists. Set --data-dir to the directory that \
                 contains member/",
                db.display()
            ),
            Self::NothingToImport => format!(
                "{NOTHING_IMPORTED}: {dir} holds no member. Check --data-dir and its mount. If this member's data is \
                 lost, {REPLACE_MEMBER}. To create a new cluster, omit the flag, or use \
                 --migrate-from-etcd-if-present instead"
            ),
            Self::UnusedMember(found) => format!(
                "{REFUSING} in {dir}, because {} holds a member's files. To serve them, set --data-dir to the \
                 directory that contains member/; with --config-file, only its key data-dir counts. To create a new \
                 cluster instead, move them elsewhere",
                found.display()
            ),
            Self::WasRestored => format!(
                "{REFUSING}, because this member has no data, and has taken part in a restore. Check --data-dir and \
                 its mount. If this member's data is lost, {REPLACE_MEMBER}"
            ),
            Self::Backups(timeline) => format!(
                "{REFUSING}, because the backup location holds the timeline {timeline}. Check --data-dir and its \
                 mount, and start the other members. If all data is lost, start every member with --restore-from and \
                 that location. To create a new cluster instead, give it an empty backup location"
            ),
            Self::UnreadableBackups(reason) => format!(
                "{REFUSING}, because the backup location cannot be read, and may hold this cluster's data: {reason}"
            ),
        })
    }
}

/// Returns the objections to a bootstrap in an empty directory that need no network. `was_restored`
/// is true if the directory has a record of a restore.
///
/// # Errors
/// Fails on an I/O error.
pub(crate) fn find_local(config: &Config, dir: &Path, was_restored: bool) -> Result<Vec<Objection>, Error> {
    let is_inside_member = dir.ends_with("member/snap") || dir.ends_with("member/wal");
    let etcd_db = (config.migrate_from_etcd && is_inside_member).then(|| dir.with_file_name("snap").join("db"));
    let etcd_db = etcd_db.filter(|db| db.metadata().is_ok_and(|file| file.len() > 0));
    let named = config.startup.ignored_data_dirs.iter().find_map(|dir| data_dir::find_member_in(&RealDisk, dir));
    let expects_import = config.migrate_from_etcd && !config.startup.is_import_optional;
    let objections = [
        etcd_db.map(Objection::InsideEtcd),
        named.or_else(|| data_dir::find_member_nearby(&RealDisk, dir)).map(Objection::UnusedMember),
        data_dir::read_evidence(&RealDisk, &dir.join(LOST_MEMBER))?.map(Objection::FormerPeer),
        was_restored.then_some(Objection::WasRestored),
        expects_import.then_some(Objection::NothingToImport),
    ];
    Ok(objections.into_iter().flatten().collect())
}

/// Looks for peers that run etcd, if this member was meant to import its data. A majority of such
/// members would serve an empty store in etcd's place.
pub(crate) async fn find_etcd_peer(config: &Config, peers: &[&[Url]], dial: &dyn Dial) -> Option<Objection> {
    if !config.migrate_from_etcd || config.initial_cluster_state == ClusterState::Existing {
        return None;
    }
    etcd_peers::find(peers, dial).await.map(|url| Objection::EtcdPeer(url.to_string()))
}

/// Looks for backups. Those with another cluster ID count too, because the ID changes with the peer
/// URLs, and clusters cannot share a location.
pub(crate) async fn find_backups(store: &Arc<dyn BackupStore>) -> Option<Objection> {
    let store = store.clone();
    let listing = blocking::spawn(move || {
        let newest = Catalog::read(&*store)?.timelines.pop().map(|timeline| timeline.name);
        let mut unreadable = store.unreadable_groups().into_iter().map(|(name, _)| name);
        Ok(newest.or_else(|| unreadable.find(|name| parse_timeline(name).is_some())))
    });
    let listed: io::Result<Option<String>> = match tokio::time::timeout(LIST_TIMEOUT, listing).await {
        Ok(listed) => listed.unwrap_or_else(|error| Err(io::Error::other(error))),
        Err(_) => Err(io::Error::other(format!("no listing within {LIST_TIMEOUT:?}"))),
    };
    match listed {
        Ok(timeline) => timeline.map(Objection::Backups),
        Err(error) => Some(Objection::UnreadableBackups(error.to_string())),
    }
}

//! The seed's work in a cluster restore: builds the restored member from a backup location, a snapshot
//! file, a running etcd or its own data. It writes only to the staging directory.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kelson_base::blocking;
use kelson_base::clock::Clock;
use kelson_base::config::startup::SURVIVOR;
use kelson_base::config::{Config, Discovery};
use kelson_store::persist::applied_state::LoadedState;
use kelson_store::persist::snapshot::StateView;
use kelson_store::state::auth::Auth;
use kelson_store::state::meta::Meta;
use kelson_store::storage::data_dir::{DataDir, Staging};
use kelson_store::storage::fs::{RealDisk, encrypted};

use super::agreement::{self, Chosen, Members};
use super::{ALREADY_USED, MARKS, Setting, Status};
use crate::backup::catalog::{Catalog, RestorePoint, parse_timeline};
use crate::backup::read::Workspace;
use crate::backup::restore::restore_in;
use crate::backup::store::{BackupStore, ObjectInfo};
use crate::backup::{self, parse_at};
use crate::bootstrap::etcd_client::EtcdClient;
use crate::bootstrap::identity::url_strings;
use crate::bootstrap::recover::stopped_member::StoppedMember;
use crate::bootstrap::restore::{self, Restored};
use crate::bootstrap::{replayed_restore, revision_bump};

/// The name of a downloaded or exported snapshot in the scratch directory.
const SNAPSHOT_FILE: &str = "source.db";

/// The meaning of `--restore-from`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Survivor,
    Etcd,
    File,
    Backups,
}

impl Source {
    fn of(from: &str) -> Result<Self, String> {
        match from.split_once("://") {
            _ if from == SURVIVOR => Ok(Self::Survivor),
            Some(("http" | "https" | "unix" | "unixs", _)) => Ok(Self::Etcd),
            Some(_) => Ok(Self::Backups),
            None => match Path::new(from).metadata() {
                Ok(file) => Ok(if file.is_dir() { Self::Backups } else { Self::File }),
                Err(error) => Err(format!(
                    "{error}; expected a backup location, a snapshot file, the URL of a running etcd, or {SURVIVOR}"
                )),
            },
        }
    }
}

/// A restore into the staging directory.
struct Job {
    /// The member's settings, with the staging directory and without spares.
    config: Config,
    point: Option<RestorePoint>,
    /// True if an earlier restore had the same point, which then accepts no loss.
    has_used_point: bool,
    members: Members,
    /// The cluster's own backups. Empty if it has none.
    backups: Result<Catalog, String>,
}

/// Restores `--restore-from` into `staging`, unless that could lose a write that `members` or the
/// cluster's `backups` have.
pub(super) async fn stage(
    config: &Arc<Config>,
    setting: Setting,
    staging: &Staging,
    members: &Members,
    backups: Option<Arc<dyn BackupStore>>,
) -> Result<(), String> {
    let (from, at) = (&config.startup.restore_from, config.startup.restore_at.trim());
    let context = |reason: String| format!("--restore-from={from} on {}: {reason}", config.name);
    let point =
        (!at.is_empty()).then(|| parse_at(at)).transpose().map_err(|reason| format!("--restore-at: {reason}"))?;
    let source = Source::of(from).map_err(context)?;
    if config.startup.restore_replica && source != Source::Etcd {
        return Err("--restore-replica needs a running etcd as the source; if it is left over, remove it".to_owned());
    }
    agreement::check_no_unused_member(members)?;
    let (backups, marks) = run_blocking(move || Ok(read_own_backups(backups.as_deref()))).await?;
    if setting.status(&marks) != Status::Pending {
        return Err(format!(
            "the backup location records that this restore has happened, but no member has its data. Check --data-dir \
             and its mount on every member; {ALREADY_USED}"
        ));
    }
    if let Err(reason) = &backups
        && !agreement::has_survivor(members)
    {
        return Err(format!(
            "no member has data, and the backups cannot be read, so this restore may have happened before ({reason}). \
             Repair the backup location, or remove it from the settings"
        ));
    }
    let has_used_point =
        setting.has_used_point(&marks) || agreement::reports(members).any(|(_, own)| own.has_used_point);
    let mut job =
        Job { config: staged_config(config, staging), point, has_used_point, members: members.clone(), backups };
    for (spare, _) in agreement::reports(members).filter(|(_, report)| report.is_spare) {
        job.config.initial_cluster.remove(spare);
    }
    tracing::info!(from, at, "restoring the cluster");
    let copy = staging.scratch.join(SNAPSHOT_FILE);
    if source == Source::Etcd {
        download(config, &copy).await.map_err(context)?;
    }
    let (config, scratch) = (config.clone(), staging.scratch.clone());
    let restore = move || {
        let from = &config.startup.restore_from;
        let restored = match source {
            Source::Backups => job.restore_backups(from, |meta, voters| job.check(meta, voters)),
            Source::File => job.restore_file(from.into()),
            Source::Etcd => job.restore_file(copy),
            Source::Survivor => {
                agreement::check_one_history(&job.members)?;
                export_own_data(&config, &job.members, &scratch, &copy)?;
                job.restore_file(copy)
            }
        };
        job.finish(&restored?)
    };
    run_blocking(restore).await.map_err(context)
}

/// Restores the newest backup of a single member into `staging`. Blocks.
pub(super) fn stage_own_backup(config: &Config, staging: &Staging) -> Result<(), String> {
    let location =
        config.backup.dir.as_ref().map_or_else(|| config.backup.url.clone(), |dir| dir.display().to_string());
    let backups = backup::open(&location, &config.encryption).map(|(_, catalog)| catalog);
    let job = Job {
        config: staged_config(config, staging),
        point: None,
        has_used_point: false,
        members: Members::new(),
        backups,
    };
    tracing::warn!(from = location, "this member has no data; restoring its newest backup");
    let check = |_: &Meta, voters: &[Vec<String>]| match voters.len() {
        0 | 1 => Ok(()),
        count => Err(format!(
            "the backups come from a cluster of {count} voters, which may still have its data. Replace this member in \
             that cluster, or use --restore-from"
        )),
    };
    let restored = job.restore_backups(&location, check);
    job.finish(&restored.map_err(|reason| format!("--restore-when-empty: {location}: {reason}"))?)
}

fn staged_config(config: &Config, staging: &Staging) -> Config {
    Config { data_dir: Some(staging.data_dir.clone()), wal_dir: None, ..config.clone() }
}

/// Lists the cluster's own backups, and the marks of restores beside them.
fn read_own_backups(store: Option<&dyn BackupStore>) -> (Result<Catalog, String>, Vec<u64>) {
    let objects = store.map_or(Ok(Vec::new()), list_completely).map_err(|error| error.to_string());
    let names = objects.iter().flatten().filter_map(|object| object.name.strip_prefix(MARKS));
    let marks = names.filter_map(|name| u64::from_str_radix(name, 16).ok()).collect();
    (objects.map(|objects| Catalog::from_objects(&objects)), marks)
}

/// Fails if the listing has skipped a directory that may hold later writes or marks.
fn list_completely(store: &dyn BackupStore) -> io::Result<Vec<ObjectInfo>> {
    let objects = store.list()?;
    let is_needed = |name: &str| parse_timeline(name).is_some() || MARKS.strip_suffix('/') == Some(name);
    let skipped = store.unreadable_groups().into_iter().find(|(name, _)| is_needed(name));
    skipped.map_or(Ok(objects), |(_, error)| Err(error))
}

fn describe(error: restore::Error) -> String {
    match error {
        // Its advice to clear the directories would hit the old data. The staged files go by themselves.
        restore::Error::Incomplete { reason, .. } => reason,
        error => error.to_string(),
    }
}

impl Job {
    /// Checks that the source's state may replace the cluster's. `voters` has the peer URLs of the cluster
    /// that the state comes from.
    fn check(&self, meta: &Meta, voters: &[Vec<String>]) -> Result<(), String> {
        let own_urls = url_strings(&self.config.initial_advertise_peer_urls);
        let is_own_cluster = voters.iter().flatten().any(|url| own_urls.contains(url));
        let auth = Auth::new(meta.auth.clone());
        let chosen = Chosen {
            revision: meta.revision,
            auth: (auth.revision(), auth.is_enabled()),
            member_count: if is_own_cluster { voters.len() } else { 0 },
            is_survivor: self.config.startup.restore_from == SURVIVOR,
        };
        let risks = agreement::find_risks(chosen, &self.members, &self.backups_revision());
        let advice = match self.point {
            _ if risks.is_empty() => return Ok(()),
            Some(_) if !self.has_used_point => return Ok(()),
            Some(_) => {
                "An earlier restore had the same --restore-at, so remove it if it is left over. To go back to that \
                        point again, name it in another way, or copy the source to another place"
                    .to_owned()
            }
            None => format!("To restore it all the same, give every member --restore-at={}", meta.revision),
        };
        let risks = risks.join("; ");
        Err(format!("the source ends at revision {}, and later writes could be lost: {risks}. {advice}", meta.revision))
    }

    fn backups_revision(&self) -> Result<i64, String> {
        self.backups.as_ref().map(|catalog| catalog.highest_revision).map_err(String::clone)
    }

    /// Returns the number to add to `revision`. `known` is the highest revision of the source.
    fn bump(&self, revision: i64, known: i64) -> u64 {
        let in_backups = self.backups_revision().unwrap_or(0);
        let known = revision.max(known).max(in_backups).max(agreement::highest_revision(&self.members));
        revision_bump::for_cluster(known, &Clock::system()).abs_diff(revision)
    }

    fn restore_backups(
        &self,
        from: &str,
        check: impl Fn(&Meta, &[Vec<String>]) -> Result<(), String>,
    ) -> Result<Restored, String> {
        let (store, catalog) = backup::open(from, &self.config.encryption)?;
        let is_replica = self.config.startup.restore_replica;
        let restored = replayed_restore::restore(&self.config, is_replica, |files| {
            let workspace = Workspace::new(files.clone(), files.path());
            let found = restore_in(&*store, &catalog, self.point.unwrap_or(RestorePoint::Newest), &workspace)?;
            tracing::info!("found {found}");
            let state = found.state.into_loaded();
            let (revision, membership) = (state.store.revision(), &state.applied_state.membership);
            let voters = membership.voter_ids().filter_map(|id| Some(membership.get_node(&id)?.peer_urls.clone()));
            check(&state.store.meta(), &Vec::from_iter(voters))?;
            Ok((state, self.bump(revision, found.highest_revision)))
        });
        restored.map_err(describe)
    }

    fn restore_file(&self, file: PathBuf) -> Result<Restored, String> {
        let mut source = restore::Source { file, ..restore::Source::default() };
        let (meta, members) = restore::describe(&self.config, &source).map_err(describe)?;
        let revision = meta.revision;
        if self.point.is_some_and(|point| point != RestorePoint::Revision(revision)) {
            return Err(format!("it has only one state, at revision {revision}; other points need a backup location"));
        }
        let voters = members.into_iter().filter(|member| !member.is_learner).map(|member| member.peer_urls);
        self.check(&meta, &Vec::from_iter(voters))?;
        source.bump_revision = Some(self.bump(revision, 0));
        let restored = match self.config.startup.restore_replica {
            true => restore::restore_replica(&self.config, &source, &|_, _| ()),
            false => restore::restore(&self.config, &source),
        };
        restored.map_err(describe)
    }

    /// Gives the member the cluster ID of its own backups, which a new member list would change. One
    /// backup location serves only one cluster ID.
    fn finish(&self, restored: &Restored) -> Result<(), String> {
        if let Some(newest) = self.backups.as_ref().ok().and_then(|catalog| catalog.timelines.last()) {
            DataDir::open(Arc::new(RealDisk), &restored.data_dir, None)
                .and_then(|dir| dir.set_ids(self.config.member_id(), newest.cluster_id))
                .map_err(|error| error.to_string())?;
        }
        let Restored { revision, keys, leases, alarms, .. } = *restored;
        tracing::info!(revision, keys, leases, alarms, "restored the source");
        Ok(())
    }
}

/// Writes the state at the end of this member's WAL to the snapshot `file`. Blocks.
fn export_own_data(config: &Config, members: &Members, scratch: &Path, file: &Path) -> Result<(), String> {
    let has_data = agreement::reports(members).any(|(name, report)| name == config.name && report.data.is_some());
    let Some(dir) = config.data_dir.as_ref().filter(|_| has_data) else {
        let errors = agreement::reports(members).filter(|(_, report)| !report.unreadable.is_empty());
        let errors: String = errors.map(|(name, report)| format!(" ({name}: {})", report.unreadable)).collect();
        return Err(format!("no voter has readable data{errors}; check the mounts and --spare, or name a backup"));
    };
    let member = StoppedMember::open_in(scratch, dir, config.wal_dir.as_deref(), &config.encryption)?;
    let LoadedState { store, applied_state } = member.replay()?.state;
    let disk = encrypted::disk_for(&config.encryption).map_err(|error| error.to_string())?;
    let state = StateView { applied_state, meta: store.meta(), view: store.view() };
    state.write(&disk, file).map(drop).map_err(|error| error.to_string())
}

/// Saves a snapshot of the running etcd at `--restore-from` to `file`.
async fn download(config: &Config, file: &Path) -> Result<(), String> {
    let startup = &config.startup;
    let endpoints = startup.restore_from.split(',').map(str::to_owned).collect();
    // A server disconnects a client that pings more often than every five seconds.
    let keepalive_time = Duration::from_secs(10);
    let discovery = Discovery { endpoints, keepalive_time, ..startup.restore_client.clone() };
    let client = EtcdClient::new(&Config { discovery, ..config.clone() }, "--restore-")?;
    let encryption = config.encryption.clone();
    let is_encrypted = encryption != Default::default();
    let disk = run_blocking(move || encrypted::disk_for(&encryption).map_err(|error| error.to_string())).await?;
    client.save_snapshot(&*disk, file, is_encrypted).await
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    blocking::spawn(work).await.map_err(|error| error.to_string())?
}

//! `--restore-from` and `--restore-when-empty`: a restore that the members carry out by themselves,
//! before Raft starts. Called by `embed`.
//!
//! 1. Each member reads the position of its old data, and reports it in response to `Probe`.
//! 2. Once every member in `--initial-cluster` reports the same setting, one of them, the *seed*,
//!    restores the source beside its old data. `agreement` chooses it, and decides whether the result
//!    may be used.
//! 3. The seed swaps the directories (`storage::data_dir`), and starts as a voter of the new cluster.
//! 4. Each other member sees that, and swaps its data for an empty member with its initial ID. It can
//!    vote for the seed but not campaign, and gets the state as any lagging follower does.
//!
//! # Safety
//!
//! *One state.* Only the seed reads the source, so only one process chooses a revision. The reports do
//! not change while members wait, so all choose the same seed. The seed compares them again before it
//! commits.
//!
//! *No live cluster is replaced.* A member reports only while it does not run Raft. A member outside
//! the list would call the seed, which listens for that.
//!
//! *Once.* A restore leaves marks (`setting`). They are stored with the swap, and reported by running
//! members, from which a member without data learns them. They are also stored in the backup location,
//! which outlives all disks.
//!
//! *No unseen write is dropped.* The seed also marks the data of each member. One that has served since,
//! because the operator withdrew the setting, does not follow.
//!
//! *Crashes.* A crash before the swap leaves the old data in place, and the next start finishes one
//! that has begun. Old data is never deleted.

mod agreement;
mod responder;
mod seed;
mod setting;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use self::agreement::{Member, Members, RestoredCluster, Step};
use self::responder::Responder;
pub(crate) use self::setting::Setting;
pub(crate) use self::setting::Status;
use kelson_base::blocking;
use kelson_base::config::startup::SURVIVOR;
use kelson_base::config::{Config, Url};
use kelson_base::proto::peer::{RestoreReport, Survivor};
use kelson_store::persist::applied_state::LoadedState;
use kelson_store::storage::data_dir::{self, Contents, DataDir, Lifecycle, Staging};
use kelson_store::storage::fs::RealDisk;

use super::cluster_guards::stored_lineage;
use super::identity::url_strings;
use super::objection::{self, Objection};
use super::recover::stopped_member::StoppedMember;
use super::{Error, former_peers, recover, startup_ports};
use crate::autopilot;
use crate::backup::store::BackupStore;
use crate::raft::transport::{Dial, fetch_members, first_response_timeout};
use crate::tls::Transports;

/// Pause between two surveys of the members.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a seed that has failed goes on telling the other members why.
const FAILURE_NOTICE_TIME: Duration = Duration::from_secs(2);
/// Interval at which an unchanged reason to wait is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// The prefix of the objects that hold marks in a backup location.
const MARKS: &str = "restores/";
const ALREADY_USED: &str = "to restore again, give every member a new --restore-id";

/// Returns the marks of restores in the data directory.
///
/// # Errors
/// Fails if the record is unreadable.
pub(crate) fn recorded_marks(config: &Config) -> Result<Vec<u64>, Error> {
    Ok(config.data_dir.as_ref().map(|dir| lifecycle(config, dir).restores()).transpose()?.unwrap_or_default())
}

/// Logs that `--restore-from` has been used.
pub(crate) fn log_used_setting() {
    tracing::info!("--restore-from has no effect, because that restore has happened; {ALREADY_USED}");
}

/// Finishes an interrupted swap, and deletes the files of a restore that did not get that far. Call
/// this before anything else reads the data directory.
///
/// # Errors
/// Fails on an I/O error, or if the operator has withdrawn the restore in the middle of the swap.
pub(crate) fn resume(config: &Config) -> Result<(), Error> {
    let Some(dir) = config.data_dir.as_ref().map(|dir| lifecycle(config, dir)) else { return Ok(()) };
    dir.discard_staging()?;
    let Some(staged) = dir.uninstalled_member()? else { return Ok(()) };
    if config.startup.restore_from.is_empty() && !config.startup.restore_when_empty {
        return Err(Error::Initial(format!(
            "a restore was interrupted while it moved {} into place: start this member with the same --restore-from \
             to finish it",
            staged.display()
        )));
    }
    install(&dir)
}

/// Records a restore in the backup location, so that the setting stays without effect after the loss
/// of every disk. Call this on each start until the restored member has served.
pub(crate) async fn record_in_backups(setting: Setting, backups: &Arc<dyn BackupStore>) {
    let backups = backups.clone();
    let put = move || setting.marks().iter().try_for_each(|mark| backups.put(&format!("{MARKS}{mark:016x}"), b"1\n"));
    // The restored cluster must not wait for its backup location, which may be what has failed.
    if let Err(error) = blocking::spawn(put).await.map_err(std::io::Error::other).flatten() {
        tracing::error!(%error, "cannot record the restore in the backup location; remove --restore-from soon");
    }
}

/// Restores the newest backup of a single member that has no data.
///
/// # Errors
/// Fails if that is impossible, or if the backup comes from a cluster with other members.
pub(crate) async fn restore_own_backup(config: &Arc<Config>, dir: &Path) -> Result<(), Error> {
    let (config, dir) = (config.clone(), lifecycle(config, dir));
    run_blocking(move || {
        let staging = dir.begin_staging()?;
        if let Err(reason) = seed::stage_own_backup(&config, &staging) {
            dir.discard_staging()?;
            return Err(refusal(&reason));
        }
        // No setting has this mark. The record only keeps the directory from bootstrapping.
        dir.commit_staging(&staging, &[0])?;
        install(&dir)
    })
    .await
}

/// One member's part in a restore.
pub(crate) struct Restore {
    config: Arc<Config>,
    setting: Setting,
    dir: Lifecycle,
    dial: Arc<dyn Dial>,
    backups: Option<Arc<dyn BackupStore>>,
    responder: Responder,
}

impl Restore {
    /// Takes part in the restore of `setting`. Returns once the directory has a record of it.
    ///
    /// # Errors
    /// [`Error::Initial`] if the source is unusable or would lose writes. The old data is then unchanged.
    pub(crate) async fn run(
        config: &Arc<Config>,
        data_dir: &Path,
        setting: Setting,
        transports: &Transports,
        dial: &Arc<dyn Dial>,
        backups: Option<Arc<dyn BackupStore>>,
    ) -> Result<(), Error> {
        let responder = Responder::new(&config.name);
        let (dir, dial) = (lifecycle(config, data_dir), dial.clone());
        let restore =
            Arc::new(Self { config: config.clone(), setting, dir, dial, backups, responder: responder.clone() });
        let needs = Arc::new({
            let responder = responder.clone();
            move || responder.needs()
        });
        startup_ports::serve_while_waiting(config, transports, Arc::new(responder), needs, async {
            let result = restore.agree(data_dir).await;
            result.and(restore.dir.discard_staging().map_err(Error::from))
        })
        .await
    }

    async fn agree(self: &Arc<Self>, data_dir: &Path) -> Result<(), Error> {
        let (this, data_dir) = (self.clone(), data_dir.to_owned());
        let own = run_blocking(move || this.read_own_report(&data_dir)).await?;
        self.responder.publish(own.clone());
        // The staged member, with the reports from which it was built.
        let mut staged: Option<(Staging, Members)> = None;
        let mut log_again_at = Instant::now();
        loop {
            let members = self.survey(&own).await;
            let from_survivor = self.config.startup.restore_from == SURVIVOR;
            match agreement::next_step(&self.config.name, &members, from_survivor) {
                Step::Wait(reason) => {
                    if self.responder.set_needs(&reason) || Instant::now() >= log_again_at {
                        tracing::info!(needs = reason, "waiting to restore the cluster");
                        log_again_at = Instant::now() + LOG_INTERVAL;
                    }
                    sleep(PROBE_INTERVAL).await;
                }
                Step::Seed => match staged.take() {
                    Some((staging, reports)) if reports == members => {
                        let data =
                            agreement::reports(&members).map(|(name, report)| self.setting.data_mark(name, report));
                        return self.swap(staging, data.chain(self.setting.marks()).collect()).await;
                    }
                    _ => staged = Some((self.stage_or_announce(&own, &members).await?, members)),
                },
                Step::Follow(cluster) => return self.follow(&own, cluster).await,
                Step::Skip(cluster) => return self.skip(&own, &cluster),
                Step::Fail(reason) => return Err(refusal(&reason)),
            }
        }
    }

    /// Reads the old data to the end of its WAL, because the last entries may be acknowledged writes.
    fn read_own_report(&self, data_dir: &Path) -> Result<RestoreReport, Error> {
        let (config, wal_dir) = (&self.config, self.config.wal_dir.as_deref());
        let mut report = RestoreReport {
            id: self.setting.id,
            member_list: config.cluster_id(),
            is_spare: config.autopilot.spare,
            has_used_point: self.setting.has_used_point(&self.dir.restores()?),
            ..RestoreReport::default()
        };
        let scratch = self.dir.begin_staging()?.scratch;
        if matches!(data_dir::classify(&RealDisk, data_dir, wal_dir), Ok(Contents::Empty)) {
            for objection in objection::find_local(config, data_dir, false)? {
                if let Objection::UnusedMember(found) = objection {
                    report.unused_member = found.display().to_string();
                }
            }
            return Ok(report);
        }
        let member = StoppedMember::open_in(&scratch, data_dir, wal_dir, &config.encryption);
        match member.and_then(|member| member.replay()) {
            Ok(replayed) => {
                let LoadedState { store, applied_state } = replayed.state;
                // A member without a log is still waiting for the state of an earlier restore.
                report.data = applied_state.log_id.map(|last| Survivor {
                    history: stored_lineage(&RealDisk, data_dir).unwrap_or_default().id,
                    term: last.leader_id.term,
                    index: last.index,
                    revision: store.revision(),
                    member_count: applied_state.membership.voter_ids().count() as u64,
                    auth_revision: store.auth().load().revision(),
                    is_auth_enabled: store.auth().load().is_enabled(),
                });
                // A spare keeps its flag after its promotion.
                let own_id = self.dir.ids()?.map(|(member_id, _)| member_id);
                report.is_spare &= applied_state.membership.voter_ids().all(|voter| Some(voter) != own_id);
            }
            Err(reason) => report.unreadable = reason,
        }
        Ok(report)
    }

    async fn survey(&self, own: &RestoreReport) -> Members {
        let probes = self.config.initial_cluster.iter().map(async |(name, urls)| {
            let is_own = *name == self.config.name;
            (name.clone(), if is_own { Member::Waiting(own.clone()) } else { self.probe(urls, own).await })
        });
        join_all(probes).await.into_iter().collect()
    }

    async fn probe(&self, urls: &[Url], own: &RestoreReport) -> Member {
        let absent = |reason: &str| Member::Absent(reason.to_owned());
        let response = match autopilot::probe(self.dial.clone(), url_strings(urls)).await {
            Ok(response) => response,
            Err(error) => return Member::Absent(format!("does not respond ({error})")),
        };
        match response.restore {
            Some(report) if report.id != own.id => absent("has other --restore-* settings"),
            Some(report) if report.member_list != own.member_list => {
                absent("has another --initial-cluster or --initial-cluster-token")
            }
            Some(report) => Member::Waiting(report),
            None if !response.restores.contains(&self.setting.id) => absent("runs without this restore's settings"),
            None => self.describe_cluster(urls, response.history, response.restores).await.unwrap_or_else(|| {
                absent("waits for the restored state; if the member that had it has lost its disk, choose a new --restore-id")
            }),
        }
    }

    /// Returns `None` if the member at `urls` has no member list yet.
    async fn describe_cluster(&self, urls: &[Url], history: u64, marks: Vec<u64>) -> Option<Member> {
        let timeout = first_response_timeout(&*self.dial);
        let list = fetch_members(self.dial.clone(), url_strings(urls), false, timeout).await.ok()?;
        // A member publishes its name before it serves.
        let own_id = self.config.member_id();
        let awaits_member = list.members.iter().any(|member| member.id == own_id && member.name.is_empty());
        let cluster = RestoredCluster { id: list.cluster_id, history, awaits_member, marks };
        (!list.members.is_empty()).then_some(Member::Restored(cluster))
    }

    /// Builds the restored member, or tells the other members why that has failed.
    async fn stage_or_announce(self: &Arc<Self>, own: &RestoreReport, members: &Members) -> Result<Staging, Error> {
        let reason = match self.stage(members).await? {
            Ok(staging) => return Ok(staging),
            Err(reason) => reason,
        };
        if members.len() > 1 {
            self.responder.publish(RestoreReport { failure: reason.clone(), ..own.clone() });
            sleep(FAILURE_NOTICE_TIME).await;
        }
        Err(refusal(&reason))
    }

    async fn stage(self: &Arc<Self>, members: &Members) -> Result<Result<Staging, String>, Error> {
        self.responder.set_needs("this member is restoring the source");
        let (refusal_mark, listen_time) = (self.setting.refusal_mark(), former_peers::listen_time(&self.config));
        if self.dir.restores()?.contains(&refusal_mark)
            || former_peers::can_be_reached(&self.config) && self.responder.is_called_within(listen_time).await
        {
            // The calls end when the operator removes this member, which must not allow a restore.
            self.dir.record_restore(&[refusal_mark])?;
            return Ok(Err(format!(
                "a running cluster has a member at the address of {}, and members or spares that --initial-cluster \
                 does not name. If that cluster needs no restore, remove the --restore-* settings. Otherwise stop or \
                 list those members, and give every member a new --restore-id",
                self.config.name
            )));
        }
        let staging = self.dir.begin_staging()?;
        let staged = seed::stage(&self.config, self.setting, &staging, members, self.backups.clone()).await;
        Ok(staged.map(|()| staging))
    }

    /// Swaps the old data for a member that has IDs and an empty log.
    async fn follow(self: &Arc<Self>, own: &RestoreReport, cluster: RestoredCluster) -> Result<(), Error> {
        let RestoredCluster { id: cluster_id, marks, .. } = cluster;
        let is_agreed = marks.contains(&self.setting.data_mark(&self.config.name, own));
        if own.data.is_some() && !is_agreed && self.config.startup.restore_at.is_empty() {
            return Err(refusal(
                "another member has been restored, but this one has taken writes since then. To keep them, move the \
                 restored member's data away, and restore from survivor with a new --restore-id",
            ));
        }
        let (config, staging) = (self.config.clone(), self.dir.begin_staging()?);
        let staged_dir = staging.data_dir.clone();
        run_blocking(move || {
            let mut dir = DataDir::open(Arc::new(RealDisk), &staged_dir, None)?.unlock(&config.encryption)?;
            drop(recover::open_for_tool(&config, &mut dir)?);
            Ok(dir.set_ids(config.member_id(), cluster_id)?)
        })
        .await?;
        tracing::info!("joining the restored cluster");
        self.swap(staging, marks).await
    }

    async fn swap(self: &Arc<Self>, staging: Staging, marks: Vec<u64>) -> Result<(), Error> {
        let this = self.clone();
        run_blocking(move || {
            this.dir.commit_staging(&staging, &marks)?;
            install(&this.dir)
        })
        .await
    }

    fn skip(&self, own: &RestoreReport, cluster: &RestoredCluster) -> Result<(), Error> {
        log_used_setting();
        // A spare is no voter of the restored cluster, so it joins again without its old data.
        if own.is_spare && own.data.is_some_and(|data| data.history != cluster.history) {
            log_old_data(&self.dir.quarantine()?);
        }
        Ok(self.dir.record_restore(&cluster.marks)?)
    }
}

fn lifecycle(config: &Config, data_dir: &Path) -> Lifecycle {
    Lifecycle::new(Arc::new(RealDisk), data_dir, config.wal_dir.as_deref())
}

fn install(dir: &Lifecycle) -> Result<(), Error> {
    dir.install_staged()?.iter().for_each(log_old_data);
    Ok(())
}

fn log_old_data([data, wal]: &[PathBuf; 2]) {
    tracing::warn!(
        data_dir = %data.display(),
        wal_dir = %wal.display(),
        "moved the data from before the restore aside; delete it once you have checked the restored cluster"
    );
}

fn refusal(reason: &str) -> Error {
    Error::Initial(format!("nothing was restored, and no data was changed: {reason}"))
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, Error> + Send + 'static) -> Result<T, Error> {
    blocking::spawn(work).await.map_err(std::io::Error::other)?
}

//! [`Applicant`]: the rounds in which a member without usable data bootstraps or joins a cluster.
//! Uses only a `Disk`, a `Dial` and Tokio's time, so the simulation runs it unchanged.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use kelson_base::config::{ClusterState, Config, Url, ids};
use kelson_base::proto::peer::{JoinRequest, Mount, ProbeRequest, ProbeResponse};
use kelson_store::storage::data_dir::{Lifecycle, Stage};
use kelson_store::storage::fs::Disk;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::candidates::{self, FormerIds, Running};
use super::initial_record::{self, Round};
use super::{Cause, WAITING, lifecycle, quarantine};
use crate::autopilot::{self, Refusal};
use crate::bootstrap::cluster_guards::stored_lineage;
use crate::bootstrap::identity::url_strings;
use crate::bootstrap::{Error, commands, former_peers};
use crate::raft::Identity;
use crate::raft::transport::{Dial, fetch_members, first_response_timeout};

/// Pause between rounds while no running member is known.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after a failed `Join`.
const JOIN_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a member without a state tries to join, before it asks for the state again.
const JOIN_TURN: Duration = Duration::from_secs(10);
/// Time for which changed directories must stay the same before the member starts over.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// A member that needs an ID. Its peer port must serve [`Applicant::respond`] while
/// [`Applicant::run`] or [`Applicant::replace`] is in progress.
pub struct Applicant {
    config: Config,
    dir: Lifecycle,
    dial: Arc<dyn Dial>,
    token: u64,
    /// True if the directory is durably in [`Stage::Empty`] with `token`.
    is_empty: bool,
    former: FormerIds,
    /// The fingerprint of the directories from which the member concluded that it needs an ID.
    fingerprint: u64,
    /// The start of the first round. The peer port is open by then.
    started_at: OnceLock<Instant>,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    has_seen_cluster: bool,
    /// The reason why this member never agrees to a bootstrap, other than a running cluster.
    objection: Option<String>,
    /// Set before the member uses its ID, because a connection may outlive the listener.
    is_finished: bool,
    /// Peer URLs that a leader has announced and `--initial-cluster` lacks.
    contacts: BTreeSet<String>,
    needs: String,
}

/// The end of [`Applicant::replace`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replacement {
    /// The old data is quarantined, or the directories have changed. The caller must start over.
    StartOver,
    /// An operator has removed the member. Its data is unchanged.
    Removed,
}

/// The result of probing all known members once.
#[derive(Default)]
struct Survey {
    round: Round,
    running: Vec<Running>,
    /// A description of each other initial member that has no data or does not respond.
    remarks: Vec<String>,
}

impl Applicant {
    /// Returns an applicant if the flags ask for one and the data directory has no member yet.
    /// `random` becomes the token, unless the directory has one.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn open(
        config: &Config,
        disk: Arc<dyn Disk>,
        dial: Arc<dyn Dial>,
        random: u64,
    ) -> Result<Option<Arc<Self>>, Error> {
        let Some(dir) = lifecycle(config, disk) else { return Ok(None) };
        // Takes the fingerprint before anything is concluded from the files.
        let mut applicant = Self::new(config, dir, dial, random);
        let (dir, stage) = (&applicant.dir, applicant.dir.stage()?);
        // A first start creates the WAL before it stores the IDs.
        let is_unfinished = matches!(stage, Some(Stage::Empty { .. } | Stage::Joining));
        if dir.ids()?.is_some() || !is_unfinished && dir.has_member()? {
            return Ok(None);
        }
        if dir.has_lost_member()? {
            applicant.note_running_cluster();
        }
        let may_bootstrap = config.initial_cluster.contains_key(&config.name)
            && (config.autopilot.spare || config.initial_cluster_state == ClusterState::New);
        match stage {
            // No peer has seen a record stored here, so the member can decide again.
            Some(Stage::Empty { token, .. }) if may_bootstrap => {
                applicant.token = token;
                applicant.is_empty = true;
            }
            None if may_bootstrap => {
                applicant.dir.set_stage(&Stage::Empty { token: applicant.token, founders: Vec::new() })?;
                applicant.fingerprint = applicant.dir.volumes().fingerprint();
                applicant.is_empty = true;
                if applicant.dir.has_member()? {
                    return Ok(None);
                }
            }
            Some(_) | None => {}
        }
        Ok(Some(Arc::new(applicant)))
    }

    /// Returns an applicant for a member that is incomplete, corrupt, rolled back or removed.
    /// Writes nothing.
    ///
    /// # Panics
    /// Panics if `config` lacks `self_heal` or a data directory.
    pub fn with_old_data(config: &Config, disk: Arc<dyn Disk>, dial: Arc<dyn Dial>, random: u64) -> Arc<Self> {
        let history = config.data_dir.as_ref().and_then(|dir| stored_lineage(&*disk, dir)).unwrap_or_default().id;
        let dir = lifecycle(config, disk).expect("only a self-healing member with a data directory rejoins");
        let former_ids = dir.ids().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the former member ID");
            None
        });
        let (member, cluster) = former_ids.unwrap_or_default();
        let former = FormerIds { member, cluster, history };
        Arc::new(Self { former, ..Self::new(config, dir, dial, random) })
    }

    fn new(config: &Config, dir: Lifecycle, dial: Arc<dyn Dial>, random: u64) -> Self {
        Self {
            fingerprint: dir.volumes().fingerprint(),
            config: config.clone(),
            dir,
            dial,
            token: random | 1,
            is_empty: false,
            former: FormerIds::default(),
            started_at: OnceLock::new(),
            progress: Mutex::new(Progress { needs: "contacting the other members".to_owned(), ..Progress::default() }),
        }
    }

    /// Waits until the member from [`Applicant::open`] has bootstrapped or joined a cluster. The
    /// caller stores the IDs, and then calls [`super::complete`]. Returns `None` if the directories
    /// have changed, so that the caller must start over.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn run(&self) -> Result<Option<Identity>, Error> {
        let mut previous = Round::new();
        let (identity, stage) = loop {
            let survey = self.survey().await;
            if self.have_dirs_changed().await {
                return Ok(None);
            }
            if let Some(founders) = self.bootstrap_record(&previous, &survey) {
                tracing::info!("bootstrapping a new cluster, because no initial member had data");
                let identity =
                    Identity::new(self.config.member_id(), initial_record::cluster_id(&self.config, &founders));
                break (identity, Stage::Empty { token: self.token, founders });
            }
            match self.join(&survey).await {
                Ok(identity) => break (identity, Stage::Joining),
                Err(Refusal { reason, .. }) => self.wait(&survey, reason).await,
            }
            previous = survey.round;
        };
        self.progress.lock().is_finished = true;
        if self.have_dirs_changed().await {
            return Ok(None);
        }
        self.dir.set_stage(&stage)?;
        Ok(Some(identity))
    }

    /// Waits until the cluster admits the member from [`Applicant::with_old_data`], and quarantines
    /// its data, or until its directories change.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn replace(&self, cause: Cause) -> Result<Replacement, Error> {
        // The volume may have been mounted between the failed start and the fingerprint.
        if cause == Cause::Incomplete && self.missing_files().is_none() {
            sleep(PROBE_INTERVAL).await;
            return Ok(Replacement::StartOver);
        }
        let replacement = loop {
            if cause == Cause::StateLost && self.has_listened(JOIN_TURN) {
                return Ok(Replacement::StartOver);
            }
            let survey = self.survey().await;
            if self.have_dirs_changed().await {
                return Ok(Replacement::StartOver);
            }
            if let Some(reason) = self.obstacle()? {
                self.wait(&survey, reason).await;
                continue;
            }
            match self.join(&survey).await {
                Ok(_) => break Replacement::StartOver,
                Err(Refusal { reason, is_final: true }) => {
                    tracing::warn!(reason, "the cluster does not readmit this member");
                    break Replacement::Removed;
                }
                Err(Refusal { reason, .. }) => self.wait(&survey, reason).await,
            }
        };
        self.progress.lock().is_finished = true;
        if replacement == Replacement::StartOver && !self.have_dirs_changed().await {
            quarantine(&self.dir)?;
        }
        Ok(replacement)
    }

    /// Returns the reason why the old data must stay in place, whatever the cluster says.
    fn obstacle(&self) -> Result<Option<String>, Error> {
        if let Some(cause) = self.missing_files().filter(|_| !self.dir.volumes().is_declared_lost()) {
            let command = commands::declare_lost(&self.dir.volumes().loss_marker());
            return Ok(Some(format!(
                "files are missing. Mount their volume or, if it is lost, run {command}. Cause: {cause}"
            )));
        }
        Ok(self.dir.volumes().shortage_for_copy(self.config.disk_reserve)?.map(|shortage| {
            format!(
                "a repair keeps the old files and fetches a second copy ({shortage}). Free that space or, if the other \
                 members are healthy, run {}",
                commands::delete(&self.config)
            )
        }))
    }

    /// Returns true, after the changes have ended, if a volume was mounted or files were put back.
    async fn have_dirs_changed(&self) -> bool {
        if self.is_current() {
            return false;
        }
        self.progress.lock().is_finished = true;
        tracing::info!("this member's directories have changed; starting again");
        self.progress.lock().needs = "its files are changing, and it starts once they stay the same".to_owned();
        let mut previous = None;
        loop {
            let current = self.dir.volumes().fingerprint();
            if previous.replace(current) == Some(current) {
                return true;
            }
            // A copy may be in progress.
            sleep(SETTLE_TIME).await;
        }
    }

    fn is_current(&self) -> bool {
        self.dir.volumes().fingerprint() == self.fingerprint
    }

    fn missing_files(&self) -> Option<Error> {
        self.dir.check().map_err(Error::from).err().filter(|error| Cause::of(error) == Some(Cause::Incomplete))
    }

    /// Probes the other initial members and the announced contacts.
    async fn survey(&self) -> Survey {
        let config = &self.config;
        let others = config.initial_cluster.iter().filter(|(name, _)| **name != config.name);
        let initial_id = |urls: &[Url]| ids::member_id(urls, &config.initial_cluster_token, None);
        let mut targets: Vec<_> =
            others.map(|(name, urls)| (Some((name.clone(), initial_id(urls))), url_strings(urls))).collect();
        targets.extend(self.progress.lock().contacts.iter().map(|url| (None, vec![url.clone()])));
        let probes: Vec<_> =
            targets.iter().map(|(_, urls)| autopilot::probe(self.dial.clone(), urls.clone())).collect();
        let responses = join_all(probes).await;

        let mut survey = Survey::default();
        for ((initial, urls), response) in targets.into_iter().zip(responses) {
            if let Some((name, id)) = initial.clone() {
                survey.remarks.extend(match &response {
                    Ok(response) if response.has_data => None,
                    Ok(response) if initial_record::agrees(config, id, response) => Some(format!("{name} has no data")),
                    Ok(response) if response.cluster_id == 0 => {
                        Some(format!("{name} has no usable data and is waiting"))
                    }
                    Ok(_) => Some(format!("{name} has another --name, --initial-cluster or --initial-cluster-token")),
                    Err(error) => Some(format!("{name} is unreachable ({error})")),
                });
                survey.round.extend(response.as_ref().ok().map(|response| (id, response.clone())));
            }
            if let Some(response) = response.ok().filter(|response| response.has_data) {
                self.note_running_cluster();
                let (expected_name, listed_urls) =
                    (initial.map(|(name, _)| name), self.listed_urls(urls.clone()).await);
                survey.running.push(Running { urls, expected_name, response, listed_urls });
            }
        }
        survey.round.insert(config.member_id(), self.status());
        survey
    }

    /// Returns a running member's bootstrap record, or a new one, if it names this directory.
    fn bootstrap_record(&self, previous: &Round, survey: &Survey) -> Option<Vec<u64>> {
        let config = &self.config;
        let responses = survey.running.iter().map(|running| &running.response);
        let existing = responses.filter(|peer| initial_record::has_bootstrapped(config, peer));
        let mut records =
            existing.map(|peer| peer.founders.clone()).chain(initial_record::propose(config, previous, &survey.round));
        records.find(|record| self.is_empty && initial_record::names(config, record, self.token))
    }

    /// Asks the leader for an ID, through each running member in turn.
    async fn join(&self, survey: &Survey) -> Result<Identity, Refusal> {
        let chosen = candidates::choose(&self.config, self.former, &survey.running);
        let chosen = chosen.map_err(|reason| Refusal { reason, is_final: false })?;
        // The cluster must not give up the former ID for a member that then cannot start.
        self.dir.volumes().check_writable().map_err(|error| Refusal { reason: error.to_string(), is_final: false })?;
        let mounts = self.dir.volumes().mounts().into_iter().map(|(dir, mount_point)| Mount { dir, mount_point });
        let mut request = JoinRequest {
            token: self.token,
            former_id: self.former.member,
            cluster_token: autopilot::token_digest(&self.config),
            mounts: if self.dir.volumes().is_declared_lost() { Vec::new() } else { mounts.collect() },
            ..JoinRequest::default()
        };
        let objection = self.progress.lock().objection.clone();
        let mut reason = objection.unwrap_or_else(|| self.needs_without_cluster().to_owned());
        for Running { urls, response, listed_urls, .. } in chosen {
            request.peer_urls = listed_urls.clone().unwrap_or_else(|| self.unlisted_urls());
            (request.cluster_id, request.history) = (response.cluster_id, response.history);
            match autopilot::join(self.dial.clone(), urls.clone(), &request).await {
                Ok(joined) => {
                    tracing::info!(
                        member_id = format!("{:x}", joined.member_id),
                        "admitted to the cluster as a learner"
                    );
                    return Ok(Identity::new(joined.member_id, joined.cluster_id));
                }
                Err(refusal) if refusal.is_final => return Err(refusal),
                Err(refusal) => reason = refusal.reason,
            }
        }
        Err(Refusal { reason, is_final: false })
    }

    /// Returns this member's advertised URLs, and its URLs in `--initial-cluster`. They differ in
    /// spelling, or after `etcdctl member update`.
    fn own_urls(&self) -> [Vec<String>; 2] {
        let (config, advertised) = (&self.config, &self.config.initial_advertise_peer_urls);
        [advertised, config.initial_cluster.get(&config.name).unwrap_or(advertised)].map(|urls| url_strings(urls))
    }

    /// Returns the URLs to claim in a cluster that lists neither set. In a new cluster, only their
    /// spelling can differ, and the others know the initial one.
    fn unlisted_urls(&self) -> Vec<String> {
        let [advertised, initial] = self.own_urls();
        let is_current =
            self.config.initial_cluster_state == ClusterState::New && self.config.initial_refusal.is_none();
        if is_current { initial } else { advertised }
    }

    /// Returns the set of this member's URLs that the member at `urls` lists, if any.
    async fn listed_urls(&self, urls: Vec<String>) -> Option<Vec<String>> {
        let list = fetch_members(self.dial.clone(), urls, false, first_response_timeout(&*self.dial)).await.ok()?;
        let listed = || list.members.iter().flat_map(|member| &member.peer_ur_ls);
        self.own_urls().into_iter().find(|own| listed().any(|url| own.contains(url)))
    }

    /// Returns true once the member has listened for a running cluster, and for `extra` more.
    fn has_listened(&self, extra: Duration) -> bool {
        self.started_at.get_or_init(Instant::now).elapsed() >= former_peers::listen_time(&self.config) + extra
    }

    fn needs_without_cluster(&self) -> &'static str {
        if self.may_bootstrap() {
            "start the other members. Joining needs a quorum of members with data, and a new cluster needs every \
             initial member to report that it has no data"
        } else {
            "joining needs a quorum of members with data: mount their volumes and start them, or use --restore-from. To \
             bootstrap an empty cluster instead, stop all members, and start them without data, without the \
             file lost-member in the data directory, and with --initial-cluster-state=new"
        }
    }

    /// Publishes what the member is waiting for, and sleeps until the next round.
    async fn wait(&self, survey: &Survey, reason: String) {
        let needs = [vec![reason], survey.remarks.clone()].concat().join("; ");
        // An ordinary first start or repair logs no warning.
        if self.has_listened(JOIN_INTERVAL) {
            tracing::warn!(needs, "{WAITING}");
        }
        self.progress.lock().needs = needs;
        sleep(if survey.running.is_empty() { PROBE_INTERVAL } else { JOIN_INTERVAL }).await;
    }

    /// Returns what the member is waiting for.
    pub(crate) fn needs(&self) -> String {
        self.progress.lock().needs.clone()
    }

    /// Records that a cluster exists, so that this process never agrees to bootstrap one.
    pub(super) fn note_running_cluster(&self) {
        self.progress.lock().has_seen_cluster = true;
    }

    /// Keeps this process from agreeing to a bootstrap, and reports `reason` while no cluster responds.
    pub(crate) fn forbid_bootstrap(&self, reason: String) {
        self.note_running_cluster();
        self.progress.lock().objection = Some(reason);
    }

    fn may_bootstrap(&self) -> bool {
        self.is_empty && !self.progress.lock().has_seen_cluster
    }

    /// Responds to a `Probe`. Returns `None` once the member has an ID.
    pub(super) fn handle_probe(&self, request: &ProbeRequest) -> Option<ProbeResponse> {
        if !request.contacts.is_empty() {
            self.note_running_cluster();
            let known: Vec<String> = self.config.initial_cluster.values().flatten().map(ToString::to_string).collect();
            let contacts = request.contacts.iter().filter(|url| !known.contains(*url));
            self.progress.lock().contacts = contacts.take(autopilot::CONTACTS_MAX).cloned().collect();
        }
        let status = self.status();
        let is_finished = self.progress.lock().is_finished;
        // The leader removes the former ID on this response, which a returning volume makes false.
        (!is_finished && self.is_current()).then_some(status)
    }

    /// Describes this member. The IDs are set only if it agrees to bootstrap that cluster.
    fn status(&self) -> ProbeResponse {
        let config = &self.config;
        let agrees = self.may_bootstrap() && self.has_listened(Duration::ZERO);
        let (member_id, cluster_id) = if agrees { (config.member_id(), config.cluster_id()) } else { (0, 0) };
        let (token, name, spare) = (self.token, config.name.clone(), config.autopilot.spare);
        ProbeResponse { token, name, cluster_id, member_id, spare, is_empty: self.is_empty, ..ProbeResponse::default() }
    }
}

//! [`Applicant`]: the rounds in which a member without usable data founds or joins a cluster. Uses
//! only a `Disk`, a `Dial` and Tokio's time, so the simulation runs it unchanged.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::founding::{self, Round};
use super::{WAITING, lifecycle, quarantine};
use crate::autopilot::{self, Refusal};
use crate::base::mutants::{Mutant, planted};
use crate::bootstrap::Error;
use crate::bootstrap::identity::url_strings;
use crate::config::{ClusterState, Config, Url, ids};
use crate::proto::peer::{JoinRequest, ProbeRequest, ProbeResponse};
use crate::raft::Identity;
use crate::raft::transport::{Dial, fetch_members, first_response_timeout};
use crate::storage::data_dir::{Lifecycle, Stage};
use crate::storage::fs::Disk;

/// Pause between rounds while no running member is known.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after a failed `Join`.
const JOIN_INTERVAL: Duration = Duration::from_secs(1);
/// Election timeouts for which an applicant listens before it agrees to found a cluster. A running
/// cluster calls a missing member at least once per election timeout.
const LISTEN_ELECTION_TIMEOUTS: u32 = 3;

/// A member that needs an ID. Its peer port must serve [`Applicant::respond`] while
/// [`Applicant::run`] or [`Applicant::replace`] is in progress.
pub struct Applicant {
    config: Config,
    dir: Lifecycle,
    dial: Arc<dyn Dial>,
    token: u64,
    /// True if the directory is durably in [`Stage::Empty`] with `token`.
    is_empty: bool,
    /// The member ID and cluster ID of the data that this member still has, if they are readable.
    former_ids: Option<(u64, u64)>,
    listen_until: Instant,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    has_seen_cluster: bool,
    /// Set before the member uses its ID, because a connection may outlive the listener.
    is_finished: bool,
    /// Peer URLs that a leader has announced and `--initial-cluster` lacks.
    contacts: BTreeSet<String>,
    needs: String,
}

/// The result of probing all known members once.
#[derive(Default)]
struct Survey {
    round: Round,
    /// The URLs and response of each member that has data.
    running: Vec<(Vec<String>, ProbeResponse)>,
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
        let stage = dir.stage()?;
        // A first start creates the WAL before it stores the IDs.
        let is_unfinished = matches!(stage, Some(Stage::Empty { .. } | Stage::Joining));
        if dir.ids()?.is_some() || !is_unfinished && dir.has_member()? {
            return Ok(None);
        }
        let mut applicant = Self::new(config, dir, dial, random);
        let may_found = config.initial_cluster.contains_key(&config.name)
            && (config.autopilot().spare || config.initial_cluster_state == ClusterState::New);
        match stage {
            // No peer has seen a record stored here, so the member can decide again.
            Some(Stage::Empty { token, .. }) if may_found => (applicant.token, applicant.is_empty) = (token, true),
            None if may_found => {
                applicant.dir.set_stage(&Stage::Empty { token: applicant.token, founders: Vec::new() })?;
                applicant.is_empty = true;
            }
            Some(_) | None => {}
        }
        Ok(Some(Arc::new(applicant)))
    }

    /// Returns an applicant for a member that is corrupt, rolled back or removed. Writes nothing.
    ///
    /// # Panics
    /// Panics if `config` lacks `self_heal` or a data directory.
    pub fn with_old_data(config: &Config, disk: Arc<dyn Disk>, dial: Arc<dyn Dial>, random: u64) -> Arc<Self> {
        let dir = lifecycle(config, disk).expect("only a self-healing member with a data directory rejoins");
        let former_ids = dir.ids().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the former member ID");
            None
        });
        Arc::new(Self { former_ids, ..Self::new(config, dir, dial, random) })
    }

    fn new(config: &Config, dir: Lifecycle, dial: Arc<dyn Dial>, random: u64) -> Self {
        let listen_time = Duration::from_millis(config.election_timeout_ms) * LISTEN_ELECTION_TIMEOUTS;
        Self {
            config: config.clone(),
            dir,
            dial,
            token: random | 1,
            is_empty: false,
            former_ids: None,
            listen_until: Instant::now() + listen_time,
            progress: Mutex::new(Progress { needs: "contacting the other members".to_owned(), ..Progress::default() }),
        }
    }

    /// Waits until the member from [`Applicant::open`] has founded or joined a cluster. The caller
    /// stores the IDs, and then calls [`super::complete`].
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn run(&self) -> Result<Identity, Error> {
        let mut previous = Round::new();
        let (identity, stage) = loop {
            let survey = self.survey().await;
            if let Some(founders) = self.founding_record(&previous, &survey) {
                tracing::info!("founding a new cluster, because no initial member had data");
                let identity = Identity::new(self.config.member_id(), founding::cluster_id(&self.config, &founders));
                break (identity, Stage::Empty { token: self.token, founders });
            }
            if planted(Mutant::OldIdVotes)
                && let Some(identity) = self.listed_identity(&survey).await
            {
                break (identity, Stage::Joining);
            }
            match self.join(&survey).await {
                Ok(identity) => break (identity, Stage::Joining),
                Err(Refusal { reason, .. }) => self.wait(&survey, reason).await,
            }
            previous = survey.round;
        };
        self.progress.lock().is_finished = true;
        self.dir.set_stage(&stage)?;
        Ok(identity)
    }

    /// Waits until the cluster admits the member from [`Applicant::with_old_data`], and quarantines
    /// its data. The next start joins. Returns false, with the data unchanged, if an operator has
    /// removed the member.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn replace(&self) -> Result<bool, Error> {
        let is_admitted = loop {
            let survey = self.survey().await;
            match self.join(&survey).await {
                Ok(_) => break true,
                Err(Refusal { reason, is_final: true }) => {
                    tracing::warn!(reason, "the cluster does not readmit this member");
                    break false;
                }
                Err(Refusal { reason, .. }) => self.wait(&survey, reason).await,
            }
        };
        self.progress.lock().is_finished = true;
        if is_admitted {
            quarantine(&self.dir)?;
        }
        Ok(is_admitted)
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
            if let Some((name, id)) = initial {
                survey.remarks.extend(match &response {
                    Ok(response) if response.has_data => None,
                    Ok(response) if founding::agrees(config, id, response) => Some(format!("{name} has no data")),
                    Ok(response) if response.cluster_id == 0 => {
                        Some(format!("{name} has no usable data and is waiting"))
                    }
                    Ok(_) => Some(format!("{name} has another --name, --initial-cluster or --initial-cluster-token")),
                    Err(error) if autopilot::is_unimplemented(error) => {
                        Some(format!("{name} runs an older release and must be upgraded"))
                    }
                    Err(error) => Some(format!("{name} is unreachable ({error})")),
                });
                survey.round.extend(response.as_ref().ok().map(|response| (id, response.clone())));
            }
            if let Some(response) = response.ok().filter(|response| response.has_data) {
                self.note_running_cluster();
                survey.running.push((urls, response));
            }
        }
        survey.round.insert(config.member_id(), self.status());
        survey
    }

    /// Returns a running member's founding record, or a new one, if it names this directory.
    fn founding_record(&self, previous: &Round, survey: &Survey) -> Option<Vec<u64>> {
        let config = &self.config;
        let responses = survey.running.iter().map(|(_, response)| response);
        let existing = responses.filter(|peer| founding::cluster_id(config, &peer.founders) == peer.cluster_id);
        let mut records =
            existing.map(|peer| peer.founders.clone()).chain(founding::propose(config, previous, &survey.round));
        records.find(|record| self.is_empty && founding::names(config, record, self.token))
    }

    /// Asks the leader for an ID, through each running member in turn.
    async fn join(&self, survey: &Survey) -> Result<Identity, Refusal> {
        let former_id = self.former_ids.map_or(0, |(member_id, _)| member_id);
        let request = JoinRequest { peer_urls: self.peer_urls(), token: self.token, former_id };
        let mut reason = self.needs_without_cluster().to_owned();
        for (urls, response) in &survey.running {
            if self.former_ids.is_some_and(|(_, cluster_id)| cluster_id != response.cluster_id) {
                reason = format!(
                    "{} belongs to another cluster than this member's data: check --data-dir and --initial-cluster",
                    urls.join(",")
                );
                continue;
            }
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

    /// Returns the ID that the cluster lists at this member's URLs. Only a mutant takes it.
    async fn listed_identity(&self, survey: &Survey) -> Option<Identity> {
        let (urls, timeout) = (survey.running.first()?.0.clone(), first_response_timeout(&*self.dial));
        let list = fetch_members(self.dial.clone(), urls, false, timeout).await.ok()?;
        let member = list.members.iter().find(|member| member.peer_ur_ls == self.peer_urls())?;
        Some(Identity::new(member.id, list.cluster_id))
    }

    /// Returns this member's URLs, preferring the spelling that a founded cluster has recorded.
    fn peer_urls(&self) -> Vec<String> {
        let config = &self.config;
        url_strings(config.initial_cluster.get(&config.name).unwrap_or(&config.initial_advertise_peer_urls))
    }

    fn needs_without_cluster(&self) -> &'static str {
        if self.may_found() {
            "start the other members. Joining needs a quorum of members with data, and a new cluster needs every \
             initial member to report that it has no data"
        } else {
            "joining needs a quorum of members with data: start them, or restore a backup. To found an empty cluster \
             instead, stop all members, and start them without data and with --initial-cluster-state=new"
        }
    }

    /// Publishes what the member is waiting for, and sleeps until the next round.
    async fn wait(&self, survey: &Survey, reason: String) {
        let needs = [vec![reason], survey.remarks.clone()].concat().join("; ");
        // An ordinary first start or repair logs no warning.
        if Instant::now() > self.listen_until + JOIN_INTERVAL {
            tracing::warn!(needs, "{WAITING}");
        }
        self.progress.lock().needs = needs;
        sleep(if survey.running.is_empty() { PROBE_INTERVAL } else { JOIN_INTERVAL }).await;
    }

    /// Returns what the member is waiting for.
    pub fn needs(&self) -> String {
        self.progress.lock().needs.clone()
    }

    /// Records that a cluster exists, so that this process never agrees to found one.
    pub(super) fn note_running_cluster(&self) {
        self.progress.lock().has_seen_cluster = true;
    }

    fn may_found(&self) -> bool {
        self.is_empty && (!self.progress.lock().has_seen_cluster || planted(Mutant::SecondCluster))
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
        (!is_finished).then_some(status)
    }

    /// Describes this member. The IDs are set only if it agrees to found that cluster.
    fn status(&self) -> ProbeResponse {
        let config = &self.config;
        let agrees = self.may_found() && Instant::now() >= self.listen_until;
        let (member_id, cluster_id) = if agrees { (config.member_id(), config.cluster_id()) } else { (0, 0) };
        let (token, name, spare) = (self.token, config.name.clone(), config.autopilot().spare);
        ProbeResponse { token, name, cluster_id, member_id, spare, is_empty: self.is_empty, ..ProbeResponse::default() }
    }
}

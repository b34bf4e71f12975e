//! The local member's autopilot state, shared by the driver and the RPC handlers. It is lost in a
//! restart, which only restarts the timers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::config::tls::TlsConfig;
use kelson_base::config::{Config, DEFAULT_REPLACE_DEAD_AFTER, Url};
use kelson_base::proto::peer::ReportResponse;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use super::profile::{Profile, token_digest};
use super::view::{Health, Member, Role, View};
use crate::raft::{self, Node};

/// Maximum number of `Join` requests in progress.
const JOINS_MAX: usize = 16;
/// Rounds for which a poll by a member with flags, or a rejected `Join`, is remembered.
const MEMORY_ROUNDS: u32 = 10;
/// Time for which a member that gave up leadership because of its disk does not get it back.
const DISK_COOLDOWN: Duration = Duration::from_secs(300);

/// A member's autopilot flags.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// `--name`.
    pub name: String,
    /// `--self-heal`.
    pub self_heal: bool,
    /// `--spare`.
    pub spare: bool,
    /// `--leader-priority`.
    pub leader_priority: Option<u32>,
    /// The TLS settings of the peer and client ports, if every peer listener verifies certificates.
    pub tls: Option<(TlsConfig, TlsConfig)>,
    /// Admits new members as if they had peer certificates. For the simulation, which has no TLS.
    #[cfg(feature = "simulation")]
    pub assumes_certificates: bool,
    /// The digest of the cluster token.
    pub cluster_token: u64,
    /// The settings to replicate.
    pub profile: Profile,
    /// The bootstrap record, which `Probe` returns.
    pub founders: Vec<u64>,
    /// The marks of earlier restores, which `Probe` returns too.
    pub restores: Vec<u64>,
}

impl Settings {
    /// Reads the settings from `config`. `mounts` is for the [`Profile`].
    pub fn new(config: &Config, founders: Vec<u64>, mounts: BTreeMap<String, String>) -> Self {
        let (flags, cluster_token) = (config.autopilot, token_digest(config));
        let verifies_peers =
            config.peer_tls.trusted_ca_file.is_some() && config.listen_peer_urls.iter().all(Url::is_tls);
        let has_grace_period =
            flags.is_replace_dead_after_given || flags.replace_dead_after != DEFAULT_REPLACE_DEAD_AFTER;
        let grace_period_ms = flags.replace_dead_after.as_millis().try_into().unwrap_or(u64::MAX);
        Self {
            name: config.name.clone(),
            self_heal: flags.self_heal,
            spare: flags.spare,
            leader_priority: flags.leader_priority,
            tls: verifies_peers.then(|| (config.peer_tls.clone(), config.client_tls.clone())),
            #[cfg(feature = "simulation")]
            assumes_certificates: false,
            cluster_token,
            profile: Profile {
                replace_dead_after_ms: has_grace_period.then_some(grace_period_ms),
                cluster_token: (flags.self_heal || flags.spare).then_some(cluster_token),
                mounts,
                is_replacement: false,
            },
            founders,
            restores: Vec::new(),
        }
    }

    pub(super) fn has_flags(&self) -> bool {
        self.self_heal || self.spare || self.leader_priority.is_some()
    }
}

/// Measurements and events. Times are clock times.
#[derive(Default)]
pub(super) struct Observations {
    pub health: BTreeMap<u64, Health>,
    pub(crate) fsync_micros: Option<u64>,
    pub(crate) is_low_on_space: bool,
    /// The last poll by a member with flags.
    pub(crate) polled_at: Option<Duration>,
    /// The last transfer because of the local disk.
    pub(crate) disk_transfer_at: Option<Duration>,
    pub(crate) join_refused_at: Option<Duration>,
    pub(crate) join_refusal: String,
    /// The members that are said to have exited with another history: its ID, and the time.
    pub(crate) other_histories: BTreeMap<u64, (u64, Duration)>,
}

/// The autopilot state of one [`Node`].
pub(super) struct Local {
    pub settings: Settings,
    pub(crate) observations: Mutex<Observations>,
    /// Wakes the driver of a member without flags.
    pub polled: Notify,
    pub(crate) join_slots: Arc<Semaphore>,
}

impl Local {
    /// Returns the state of `node`, which the first call creates from `settings`.
    pub(crate) fn get_or_init(node: &Node, settings: impl FnOnce() -> Settings) -> &Self {
        let state = node.autopilot.get_or_init(|| {
            Box::new(Self {
                settings: settings(),
                observations: Mutex::default(),
                polled: Notify::new(),
                join_slots: Arc::new(Semaphore::new(JOINS_MAX)),
            })
        });
        state.downcast_ref().expect("only this function sets the autopilot state")
    }

    pub(crate) fn of(node: &Node) -> &Self {
        Self::get_or_init(node, Settings::default)
    }
}

fn is_recent(node: &Node, time: Option<Duration>, age_max: Duration) -> bool {
    time.is_some_and(|time| node.meter().clock.now().abs_diff(time) < age_max)
}

/// Returns true if this member, or one that polls it, has an autopilot flag.
pub(super) fn is_enabled(node: &Node) -> bool {
    let local = Local::of(node);
    local.settings.has_flags()
        || is_recent(node, local.observations.lock().polled_at, node.election_timeout() * MEMORY_ROUNDS)
}

/// Returns this member's own report.
pub(super) fn report(node: &Node) -> ReportResponse {
    let Local { settings, observations, .. } = Local::of(node);
    let applied_index = node.status().applied_index;
    let observed = observations.lock();
    let has_refused = is_recent(node, observed.join_refused_at, node.election_timeout() * MEMORY_ROUNDS);
    ReportResponse {
        self_heal: settings.self_heal,
        spare: settings.spare,
        leader_priority: settings.leader_priority,
        replace_dead_after_ms: settings.profile.replace_dead_after_ms,
        reachable: observed.health.iter().filter(|(_, health)| health.is_reachable).map(|(id, _)| *id).collect(),
        is_out_of_space: node.would_raise_nospace(),
        applied_index,
        is_disk_hung: node.is_disk_hung(node.status().member_id),
        fsync_micros: observed.fsync_micros,
        is_low_on_space: observed.is_low_on_space,
        is_cooling_down: is_recent(node, observed.disk_transfer_at, DISK_COOLDOWN),
        join_refusal: if has_refused { observed.join_refusal.clone() } else { String::new() },
    }
}

/// Joins the applied membership with the results of the last round.
pub(super) fn view(node: &Node) -> View {
    let (status, voters) = (node.status(), node.established_voters());
    let mut polled = Local::of(node).observations.lock().health.clone();
    let members = node.members().into_iter().map(|member| {
        let id = member.id;
        let mut health = polled.remove(&id).unwrap_or_else(|| {
            if id == status.member_id {
                Health { is_reachable: true, report: report(node), ..Health::default() }
            } else {
                let is_reachable = node.peers().get(id).is_some_and(|peer| peer.is_reachable());
                Health { is_reachable, ..Health::default() }
            }
        });
        // Probes carry this too, so it is known without polling.
        health.report.is_disk_hung = node.is_disk_hung(id);
        health.is_ready &= !health.report.is_disk_hung;
        let role = if voters.contains(&id) {
            Role::Voter
        } else if !member.is_learner {
            Role::Joining
        } else if health.report.spare || health.report.self_heal {
            Role::Spare
        } else {
            Role::Learner
        };
        let has_acknowledged = node.replication_progress(id).1.is_some();
        let (profile, other_history) = (Profile::read(node, id), other_history(node, id));
        Member {
            id,
            name: member.name,
            peer_urls: member.peer_ur_ls,
            role,
            has_acknowledged,
            health,
            profile,
            other_history,
        }
    });
    View {
        local_id: status.member_id,
        leader: status.leader,
        round: node.election_timeout(),
        members: members.collect(),
    }
}

/// Returns the foreign history that member `id` last showed, unless it has responded since.
fn other_history(node: &Node, id: u64) -> Option<u64> {
    let peer = node.peers().get(id)?;
    if peer.has_other_history() {
        return peer.lineage().map(|lineage| lineage.id);
    }
    let (history, at) = *Local::of(node).observations.lock().other_histories.get(&id)?;
    peer.time_since_response().is_none_or(|silence| silence > node.meter().since(at)).then_some(history)
}

/// Commits this member's [`Profile`], if it has changed.
///
/// # Errors
/// Those of [`Node::propose`].
pub async fn publish_profile(node: &Node) -> Result<(), raft::Error> {
    Local::of(node).settings.profile.write(node, node.status().member_id).await
}

//! One machine: its flags and volumes, the member process, and a client that writes through it.

use std::sync::Arc;
use std::time::Duration;

use jepsen::rng::Rng;
use kelson_base::clock::Clock;
use kelson_base::config::ClusterState;
use kelson_base::config::Config;
use kelson_server::api::grpc::peer::PeerService;
use kelson_server::raft::Node;
use kelson_server::raft::membership::Change;
use kelson_server::raft::transport::Dial;
use kelson_store::state::Command;
use kelson_store::storage::wal::WalOptions;
use parking_lot::Mutex;

use super::oracle::{Oracle, put_request};
use super::schedule::{Difference, Schedule};
use super::volumes::{FileSystem, WAL_DIR};
use crate::duplicator::Duplicator;
use crate::fast_elections::FastElections;
use crate::network::{host, peer_url, peer_urls, serve};
use crate::startup::{DATA_DIR, Environment, SEGMENT_BYTES, Started, Startup};

/// `--election-timeout` of every member.
pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause between the writes of one client.
const WRITE_INTERVAL: Duration = Duration::from_millis(800);
/// Time after which a client abandons a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of a member process.
#[derive(Default)]
pub(super) struct Process {
    pub node: Option<Arc<Node>>,
    /// True once the process has opened its data.
    pub has_open_files: bool,
    pub is_serving: bool,
    /// The number of the last write that the process has acknowledged.
    pub last_write: u64,
    pub exit_reason: Option<String>,
    /// See [`Startup::open`].
    pub needs_new_id: bool,
}

/// The state that outlives a member process.
pub(super) struct Machine {
    pub number: usize,
    pub flags: Mutex<Config>,
    /// Set while another cluster has this address.
    pub foreign_cluster: Mutex<Option<Difference>>,
    pub files: Arc<FileSystem>,
    pub state: Mutex<Process>,
    pub has_certificates: bool,
    pub clock: Clock,
    pub dial: Arc<dyn Dial>,
    pub copies: Arc<Duplicator>,
    pub fast_elections: FastElections,
    pub rng: Mutex<Rng>,
    pub oracle: Arc<Mutex<Oracle>>,
    /// The machines that the operator wants to add to the cluster. All machines share the list.
    pub to_add: Arc<Mutex<Vec<usize>>>,
}

/// Returns the flags with which machine `number` bootstraps the cluster.
pub(super) fn initial_flags(schedule: &Schedule, number: usize, self_heals: bool) -> Config {
    let mut config = Config {
        name: host(number),
        data_dir: Some(DATA_DIR.into()),
        wal_dir: schedule.has_wal_dir.then(|| WAL_DIR.into()),
        initial_cluster: (0..schedule.members).map(|machine| (host(machine), peer_urls(machine))).collect(),
        initial_cluster_token: "sim".to_owned(),
        initial_advertise_peer_urls: peer_urls(number),
        election_timeout_ms: ELECTION_TIMEOUT.as_millis() as u64,
        // The check would delay each `member add` by five seconds.
        strict_reconfig_check: false,
        ..Config::for_test()
    };
    let rank = schedule.preferred.iter().rev().position(|machine| *machine == number);
    config.autopilot_mut().leader_priority = rank.map(|rank| rank as u32 + 2);
    config.autopilot_mut().self_heal = self_heals;
    config
}

impl Machine {
    pub fn node(&self) -> Option<Arc<Node>> {
        self.state.lock().node.clone()
    }

    /// Returns the flags of the next process.
    fn config(&self) -> Config {
        let mut config = self.flags.lock().clone();
        if self.to_add.lock().contains(&self.number) {
            config.initial_cluster_state = ClusterState::Existing;
        }
        let Some(differs) = *self.foreign_cluster.lock() else { return config };
        if differs != Difference::Token {
            config.name.push_str("-other");
        }
        if differs != Difference::Name {
            config.initial_cluster_token.push_str("-other");
        }
        config.initial_cluster = [(config.name.clone(), peer_urls(self.number))].into();
        // The other cluster predates its address. An applicant would refuse to bootstrap it here.
        config.autopilot_mut().self_heal = false;
        Config { initial_cluster_state: ClusterState::New, force_new_cluster: false, ..config }
    }

    /// Runs the member, and returns the reason for its exit.
    pub async fn run(&self) -> anyhow::Result<!> {
        let (config, disk) = (Arc::new(self.config()), self.files.clone());
        let startup = Startup { config, disk, dial: self.dial.clone(), environment: self };
        let needs_new_id = std::mem::take(&mut self.state.lock().needs_new_id);
        let mut opened = startup.open(needs_new_id).await?;
        let is_other_cluster = self.foreign_cluster.lock().is_some();
        opened.settings.self_heal |= is_other_cluster;
        opened.settings.assumes_certificates = self.has_certificates || is_other_cluster;
        if opened.is_new && opened.options.initial_members.is_empty() {
            self.oracle.lock().count("join");
        }
        self.oracle.lock().note(format!("{} runs as {:x}", self.number, opened.identity.member_id));
        let started = startup.start(opened, None).await?;
        self.state.lock().node = Some(started.node.clone());
        self.fast_elections.track(&started.node);
        let peer_service = PeerService::new(started.node.clone(), started.lessor.clone());
        tokio::select! {
            biased;
            reason = started.node.failed() => {
                // A serving member restarts, and learns of its removal again.
                let mut state = self.state.lock();
                state.needs_new_id = !state.is_serving && started.needs_new_id();
                anyhow::bail!(reason)
            }
            result = serve(peer_service, self.copies.clone()) => result.map_err(Into::into),
            result = self.serve_client(&started) => result,
        }
    }

    async fn serve_client(&self, started: &Started) -> anyhow::Result<!> {
        let node = &started.node;
        started.ready().await?;
        started.publish().await;
        self.state.lock().is_serving = true;
        self.oracle.lock().note(format!("{} serves", self.number));
        self.oracle.lock().observe(self.number, node, self.foreign_cluster.lock().is_some());
        loop {
            self.add_members(node).await;
            let key = self.oracle.lock().next_key(node);
            if let Some(key) = key {
                let write = async { node.propose(Command::Put(put_request(key))).await.ok()?.response.ok() };
                if tokio::time::timeout(REQUEST_TIMEOUT, write).await.is_ok_and(|response| response.is_some()) {
                    self.oracle.lock().acknowledge(key);
                    self.state.lock().last_write = key.1;
                }
            }
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }

    async fn add_members(&self, node: &Node) {
        let machines = self.to_add.lock().clone();
        for peer_urls in machines.into_iter().map(|machine| vec![peer_url(machine)]) {
            if node.is_leader()
                && node.members().iter().all(|member| member.peer_ur_ls != peer_urls)
                && let Err(error) = node.change_membership(Change::Add { peer_urls, is_learner: false }).await
            {
                tracing::debug!(%error, "cannot add a member yet");
            }
        }
    }
}

impl Environment for Machine {
    fn random(&self) -> u64 {
        self.rng.lock().bits()
    }

    fn wal_options(&self) -> WalOptions {
        WalOptions { segment_bytes: SEGMENT_BYTES, ..WalOptions::in_memory(self.clock.clone()) }
    }

    fn on_recovered(&self) {
        self.state.lock().has_open_files = true;
    }
}

//! Runs one member: kelson's production Raft node and services on a simulated disk, network and
//! clock.

use std::sync::Arc;
use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::config::Config;
use kelson_base::config::{ClusterState, ids};
use kelson_server::api::grpc::Limits;
use kelson_server::api::grpc::authn::Authenticator;
use kelson_server::api::grpc::authn::token::Tokens;
use kelson_server::api::grpc::kv::Kv;
use kelson_server::api::grpc::lease::Lease;
use kelson_server::api::grpc::limits::quota::Quota;
use kelson_server::api::grpc::limits::response_budget::ResponseBudget;
use kelson_server::api::grpc::peer::PeerService;
use kelson_server::raft::membership::Change;
use kelson_server::raft::{Identity, Node};
use kelson_store::storage::wal::WalOptions;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::disk::TracedDisk;
use crate::duplicator::Duplicator;
use crate::fast_elections::FastElections;
use crate::monitor::{Monitor, RaftObserver};
use crate::network::{Connections, SimDial, host, peer_url, peer_urls, serve};
use crate::plan::{GRACE, Mutant, Plan};
use crate::services::Services;
use crate::startup::{DATA_DIR, Environment, SEGMENT_BYTES, Started, Startup};
use crate::{api, clients};

/// Interval of the periodic corruption check, in which members compare hashes.
const CORRUPT_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The exit reason after a requested shutdown.
pub const STOPPED: &str = "graceful shutdown";
/// Prefix of the exit reason after a failed startup.
pub const NOT_STARTED: &str = "failed to start";

/// The identity of the member that occupies a slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberIdentity {
    /// The member ID, or 0 while a self-healing member has none.
    pub member_id: u64,
    /// The cluster ID.
    pub cluster_id: u64,
    /// True for a member that the nemesis has added to the running cluster.
    pub is_added: bool,
}

/// An administrative request to a member.
#[derive(Clone, Debug)]
pub enum AdminRequest {
    /// Changes the membership or transfers leadership.
    Change(Change),
    /// Takes a snapshot.
    Snapshot,
    /// Writes this value to check liveness.
    Probe(String),
    /// Compacts the history, retaining this many revisions.
    Compact(i64),
}

/// The result of an [`AdminRequest`]. Holds the new member's ID if one was added.
type AdminResult = Result<Option<u64>, String>;

/// A simulated machine: the state that outlives a member's process.
pub struct Slot {
    /// The slot's index.
    pub number: usize,
    /// The machine's disk.
    pub disk: Mutex<TracedDisk>,
    /// The machine's clock.
    pub clock: Clock,
    /// The member assigned to this slot.
    pub assigned_member: Mutex<Option<MemberIdentity>>,
    /// The member's services, set while it is running and ready.
    pub live: Mutex<Option<Services>>,
    /// The running node, which may not be ready yet.
    pub node: Mutex<Option<Arc<Node>>>,
    /// The exit reason, set when the process exits without being killed.
    pub exit_reason: Mutex<Option<String>>,
    /// Minimum and maximum sync latency.
    pub sync_micros: Mutex<(u64, u64)>,
    /// Duplicates incoming peer requests.
    pub copies: Arc<Duplicator>,
    /// `--leader-priority` in a self-healing run.
    pub priority: Mutex<Option<u32>>,
    /// The member ID of the previous process, if that needs a new one.
    removed: Mutex<Option<u64>>,
    /// True if a graceful shutdown has been requested.
    stop_requested: Mutex<bool>,
    stop_signal: Notify,
    admin_requests: Mutex<Vec<(u64, AdminRequest)>>,
    admin_signal: Notify,
    admin_results: Mutex<Vec<(u64, AdminResult)>>,
    chance: Mutex<jepsen::rng::Rng>,
}

impl Slot {
    /// Creates an empty slot.
    pub fn new(number: usize, plan: &Plan, monitor: &Arc<Monitor>) -> Arc<Self> {
        Arc::new(Self {
            number,
            disk: Mutex::new(TracedDisk::new(number as u32, monitor.trace.clone())),
            clock: Clock::simulated(),
            assigned_member: Mutex::new(None),
            live: Mutex::new(None),
            node: Mutex::new(None),
            exit_reason: Mutex::new(None),
            sync_micros: Mutex::new(plan.sync_micros),
            copies: Duplicator::new(number, plan, monitor.trace.clone()),
            priority: Mutex::new(None),
            removed: Mutex::new(None),
            stop_requested: Mutex::new(false),
            stop_signal: Notify::new(),
            admin_requests: Mutex::default(),
            admin_signal: Notify::new(),
            admin_results: Mutex::default(),
            chance: Mutex::new(jepsen::rng::Rng::new(plan.seed).fork(1000 + number as u64)),
        })
    }

    /// Returns the ID of the member whose data is in this slot.
    pub fn member_id(&self) -> Option<u64> {
        self.assigned_member.lock().as_ref().map(|assigned_member| assigned_member.member_id).filter(|id| *id != 0)
    }

    /// Queues a request for the member. The result, if there is one, is tagged with `id`.
    pub fn send_admin(&self, id: u64, admin_request: AdminRequest) {
        self.admin_requests.lock().push((id, admin_request));
        self.admin_signal.notify_one();
    }

    /// Requests a graceful shutdown.
    pub fn stop(&self) {
        *self.stop_requested.lock() = true;
        self.stop_signal.notify_one();
    }

    /// Waits for a shutdown request, ignoring notifications meant for a previous process.
    async fn wait_for_stop(&self) {
        while !*self.stop_requested.lock() {
            self.stop_signal.notified().await;
        }
    }

    /// Takes the results of completed requests: an error, or the ID of the added member, if any.
    pub fn admin_results(&self) -> Vec<(u64, Result<Option<u64>, String>)> {
        std::mem::take(&mut self.admin_results.lock())
    }

    /// Drops the slot's references to the member. Called before its process is killed.
    pub fn clear_process(&self) {
        self.live.lock().take();
        self.node.lock().take();
        self.admin_requests.lock().clear();
    }

    /// Draws the latency of the next sync.
    fn sync_latency(&self) -> Duration {
        let (least, most) = *self.sync_micros.lock();
        Duration::from_micros(self.chance.lock().between(least, most.max(least)))
    }
}

/// State shared by all members.
#[derive(Clone)]
pub struct World {
    /// The run's plan.
    pub plan: Arc<Plan>,
    /// Records events and checks invariants.
    pub monitor: Arc<Monitor>,
    /// The open peer connections.
    pub connections: Arc<Connections>,
    /// Client state that survives member restarts.
    pub clients: Arc<clients::Clients>,
    /// The state of the `api` workload.
    pub api: Arc<Mutex<api::Api>>,
    /// Counts the fast elections of all processes.
    pub fast_elections: Arc<FastElections>,
}

impl World {
    fn client_context(&self) -> clients::Context {
        clients::Context { plan: self.plan.clone(), monitor: self.monitor.clone(), clients: self.clients.clone() }
    }
}

/// Returns the flags of the member in `slot`.
fn config(plan: &Plan, slot: &Slot, assigned_member: &MemberIdentity) -> Config {
    let listed = if plan.self_heals || assigned_member.is_added { plan.slots } else { plan.members };
    let mut config = Config {
        name: host(slot.number),
        data_dir: Some(DATA_DIR.into()),
        initial_cluster: (0..listed).map(|slot| (host(slot), peer_urls(slot))).collect(),
        initial_cluster_state: if assigned_member.is_added { ClusterState::Existing } else { ClusterState::New },
        initial_cluster_token: "sim".to_owned(),
        initial_advertise_peer_urls: peer_urls(slot.number),
        heartbeat_interval_ms: plan.timing_ms.0,
        election_timeout_ms: plan.timing_ms.1,
        snapshot_catchup_entries: plan.catchup_entries,
        ..Config::for_test()
    };
    if plan.self_heals {
        let autopilot = config.autopilot_mut();
        autopilot.self_heal = true;
        autopilot.spare = slot.number >= plan.members;
        autopilot.replace_dead_after = GRACE;
        autopilot.leader_priority = *slot.priority.lock();
    }
    config
}

/// The machine of a starting member.
struct SlotEnvironment<'a> {
    world: &'a World,
    slot: &'a Arc<Slot>,
}

impl Environment for SlotEnvironment<'_> {
    fn random(&self) -> u64 {
        self.slot.chance.lock().bits()
    }

    fn wal_options(&self) -> WalOptions {
        let slot = self.slot.clone();
        WalOptions {
            segment_bytes: SEGMENT_BYTES,
            cache_bytes_max: SEGMENT_BYTES as usize,
            spares_max: 1,
            // Even-numbered members recover the WAL from its segment indexes.
            indexed_scan_min_bytes: slot.number.is_multiple_of(2).then_some(0),
            unsafe_no_fsync: self.world.plan.mutant == Some(Mutant::NoSync),
            sync_latency: Some(Arc::new(move || slot.sync_latency())),
            ..WalOptions::in_memory(self.slot.clock.clone())
        }
    }

    fn on_empty(&self) {
        self.world.clients.reset_slot(self.slot.number);
        if self.world.plan.self_heals {
            *self.slot.assigned_member.lock() = Some(MemberIdentity::default());
        }
    }

    fn assigned_identity(&self) -> Option<Identity> {
        let assigned_member = self.slot.assigned_member.lock().clone()?;
        assigned_member.is_added.then(|| Identity::new(assigned_member.member_id, assigned_member.cluster_id))
    }
}

/// Runs the member in `slot` until it exits, and returns the exit reason.
pub async fn run(world: World, slot: Arc<Slot>) -> String {
    match run_until_failure(world, &slot).await {
        Ok(reason) => reason,
        Err(error) => format!("{NOT_STARTED}: {error}"),
    }
}

async fn run_until_failure(world: World, slot: &Arc<Slot>) -> Result<String, Box<dyn std::error::Error>> {
    let assigned_member = slot.assigned_member.lock().clone().ok_or("the slot has no member")?;
    let (plan, monitor, node_number) = (&world.plan, &world.monitor, slot.number as u32);
    *slot.stop_requested.lock() = false;
    let acknowledged = monitor.acknowledged();
    let startup = Startup {
        config: Arc::new(config(plan, slot, &assigned_member)),
        disk: Arc::new(slot.disk.lock().clone()),
        dial: Arc::new(SimDial {
            slot: slot.number,
            connections: world.connections.clone(),
            trace: monitor.trace.clone(),
        }),
        environment: &SlotEnvironment { world: &world, slot },
    };
    let needs_new_id = slot.removed.lock().take() == Some(assigned_member.member_id);
    let mut opened = startup.open(needs_new_id).await?;
    // The nemesis may replace all initial members while one of them is down.
    opened.options.contacts = (0..plan.slots).map(|slot| vec![peer_url(slot)]).collect();
    let assigned_member = MemberIdentity {
        member_id: opened.identity.member_id,
        cluster_id: opened.identity.cluster_id,
        ..assigned_member
    };
    *slot.assigned_member.lock() = Some(assigned_member.clone());
    if plan.self_heals {
        monitor.on_identity(node_number, assigned_member.member_id, !opened.is_new, &opened.settings.founders);
    }
    monitor.starts(node_number, opened.storage.applied_state.log_id.map_or(0, |id| id.index), &opened.storage.store);
    let started =
        startup.start(opened, Some(Arc::new(RaftObserver { node: node_number, monitor: monitor.clone() }))).await?;
    let Started { node, lessor, .. } = &started;
    *slot.node.lock() = Some(node.clone());
    world.fast_elections.track(node);
    let serving = serve(PeerService::new(node.clone(), lessor.clone()), slot.copies.clone());
    let grace = node.election_timeout();
    let working = work(&world, slot, &started, &startup.config, acknowledged);
    let reason = tokio::select! {
        served = serving => match served { Err(error) => error.to_string(), Ok(never) => match never {} },
        reason = node.failed() => reason,
        never = lessor.run(node, grace) => match never {},
        never = kelson_server::maintenance::corrupt::run_periodic(node, CORRUPT_CHECK_INTERVAL) => match never {},
        error = working => error.to_string(),
        () = slot.wait_for_stop() => {
            node.shutdown().await;
            STOPPED.to_owned()
        }
    };
    *slot.removed.lock() = started.needs_new_id().then_some(assigned_member.member_id);
    slot.clear_process();
    Ok(reason)
}

/// Waits for the member to become ready, then serves clients and administrative requests forever.
async fn work(world: &World, slot: &Arc<Slot>, started: &Started, config: &Config, acknowledged: i64) -> anyhow::Error {
    if let Err(error) = started.ready().await {
        return error;
    }
    let node = &started.node;
    world.monitor.is_ready(slot.number as u32, node.store().revision(), acknowledged);
    let quota = Arc::new(Quota::new(node.clone(), None));
    let tokens = Tokens::open(config, node.meter().clock.clone()).expect("the default token type needs no key");
    let access = Arc::new(Authenticator::new(node.clone(), tokens, config));
    let kv = Arc::new(Kv::new(access.clone(), quota.clone(), Limits::from(config), ResponseBudget::new(usize::MAX)));
    let lease = Arc::new(Lease::new(access.clone(), started.lessor.clone(), quota));
    let live = Services { node: node.clone(), kv, lease, hub: node.hub().clone() };
    *slot.live.lock() = Some(live.clone());
    for number in 0..world.plan.clients {
        tokio::spawn(clients::run(world.client_context(), slot.number, number, live.clone()));
    }
    if world.plan.is_pipelined {
        tokio::spawn(clients::read_after_writes(world.client_context(), slot.number, live.clone()));
    }
    if world.plan.is_api {
        tokio::spawn(api::serve(world.api.clone(), slot.number, live.clone(), access, Limits::from(config)));
    } else {
        tokio::spawn(clients::watch(world.client_context(), slot.number, live.clone()));
    }
    started.publish().await;
    loop {
        slot.admin_signal.notified().await;
        for (id, admin_request) in std::mem::take(&mut *slot.admin_requests.lock()) {
            let (live, slot, world) = (live.clone(), slot.clone(), world.clone());
            tokio::spawn(async move {
                let answer = handle_admin(&world, &slot, &live, admin_request).await;
                slot.admin_results.lock().push((id, answer));
            });
        }
    }
}

async fn handle_admin(
    world: &World,
    slot: &Slot,
    live: &Services,
    admin_request: AdminRequest,
) -> Result<Option<u64>, String> {
    world.monitor.trace.note(format_args!("{} handles {admin_request:?}", slot.number));
    match admin_request {
        AdminRequest::Change(change) => {
            let changed = live.node.change_membership(change).await.map_err(|error| error.to_string())?;
            Ok(changed.added.map(|member| member.id))
        }
        AdminRequest::Snapshot => live.node.snapshot_now().await.map(|()| None).map_err(|error| error.to_string()),
        AdminRequest::Probe(value) => {
            let put = jepsen::history::op::Request::put("probe", value);
            match clients::perform(&world.client_context(), slot.number, clients::PROBE, live, put).await {
                jepsen::history::op::Outcome::Ok { .. } => Ok(None),
                other => Err(format!("{other:?}")),
            }
        }
        AdminRequest::Compact(behind) => {
            let revision = live.node.store().revision() - behind;
            let compact = jepsen::history::op::Request::Compact(revision);
            clients::perform(&world.client_context(), slot.number, clients::PROBE, live, compact).await;
            Ok(None)
        }
    }
}

/// Returns the cluster's initial members, indexed by slot.
pub fn initial_identities(members: usize) -> Vec<MemberIdentity> {
    let member_ids: Vec<u64> = (0..members).map(|slot| ids::member_id(&peer_urls(slot), "sim", None)).collect();
    let cluster_id = ids::cluster_id(&member_ids);
    member_ids.into_iter().map(|member_id| MemberIdentity { member_id, cluster_id, is_added: false }).collect()
}

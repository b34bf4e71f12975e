//! Runs one member: kelson's production Raft node and services on a simulated disk, network and
//! clock.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kelson::Config;
use kelson::internal::api::grpc::Limits;
use kelson::internal::api::grpc::authn::Authenticator;
use kelson::internal::api::grpc::authn::token::Tokens;
use kelson::internal::api::grpc::kv::Kv;
use kelson::internal::api::grpc::lease::Lease;
use kelson::internal::api::grpc::limits::quota::Quota;
use kelson::internal::api::grpc::limits::response_budget::ResponseBudget;
use kelson::internal::api::grpc::peer::PeerService;
use kelson::internal::autopilot;
use kelson::internal::base::clock::Clock;
use kelson::internal::bootstrap::self_heal::{self, Applicant};
use kelson::internal::lease::{Lessor, ttl_seconds_min};
use kelson::internal::metrics::Metrics;
use kelson::internal::persist::raft_types::MemberInfo;
use kelson::internal::raft::membership::Change;
use kelson::internal::raft::transport::Dial;
use kelson::internal::raft::{Identity, Node, NodeParts, Options};
use kelson::internal::state::Command;
use kelson::internal::storage::fs::Disk;
use kelson::internal::storage::wal::WalOptions;
use kelson::internal::watch::{self, Hub};
use kelson::proto::etcdserverpb as pb;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::clients;
use crate::copies::Copies;
use crate::disk::{SharedEngine, TracedDisk};
use crate::live::Live;
use crate::network::{SimDial, Wires, host, peer_url, serve, serve_applicant};
use crate::plan::{GRACE, Mutant, Plan};
use crate::witness::{Eye, Witness};

/// WAL segment size, small enough that a run fills several segments.
const SEGMENT_BYTES: u64 = 32 << 10;
/// Interval of the periodic corruption check, in which members compare hashes.
const CORRUPT_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between watch progress notifications.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(700);

/// The exit reason after a requested shutdown.
pub const STOPPED: &str = "graceful shutdown";
/// Prefix of the exit reason after a failed startup.
pub const NOT_STARTED: &str = "failed to start";

/// The identity of the member that occupies a slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seat {
    /// The member ID, or 0 while a self-healing member has none.
    pub member_id: u64,
    /// The cluster ID.
    pub cluster_id: u64,
    /// The initial membership. Empty for a member that joins an existing cluster.
    pub initial_members: BTreeMap<u64, MemberInfo>,
}

/// An administrative request to a member.
#[derive(Clone, Debug)]
pub enum Ask {
    /// Changes the membership or transfers leadership.
    Change(Change),
    /// Takes a snapshot.
    Snapshot,
    /// Writes this value to check liveness.
    Probe(String),
    /// Compacts the history, retaining this many revisions.
    Compact(i64),
}

/// The result of an [`Ask`]. Holds the new member's ID if one was added.
type Answer = Result<Option<u64>, String>;

/// A simulated machine: the state that outlives a member's process.
pub struct Slot {
    /// The slot's index.
    pub number: usize,
    /// The machine's disk.
    pub disk: Mutex<TracedDisk>,
    /// The backend that stores checkpoints.
    pub engine: Mutex<SharedEngine>,
    /// The machine's clock.
    pub clock: Clock,
    /// The member assigned to this slot.
    pub seat: Mutex<Option<Seat>>,
    /// The member's services, set while it is running and ready.
    pub live: Mutex<Option<Live>>,
    /// The running node, which may not be ready yet.
    pub node: Mutex<Option<Arc<Node>>>,
    /// The exit reason, set when the process exits without being killed.
    pub ended: Mutex<Option<String>>,
    /// Minimum and maximum sync latency.
    pub sync_micros: Mutex<(u64, u64)>,
    /// Duplicates incoming peer requests.
    pub copies: Arc<Copies>,
    /// `--leader-priority` in a self-healing run.
    pub priority: Mutex<Option<u32>>,
    /// The member ID of the previous process, if it exited because it was removed.
    removed: Mutex<Option<u64>>,
    /// True if a graceful shutdown has been requested.
    is_to_stop: Mutex<bool>,
    told: Notify,
    asks: Mutex<Vec<(u64, Ask)>>,
    asked: Notify,
    answers: Mutex<Vec<(u64, Answer)>>,
    chance: Mutex<jepsen::rng::Rng>,
}

impl Slot {
    /// Creates an empty slot.
    pub fn new(number: usize, plan: &Plan, witness: &Arc<Witness>) -> Arc<Self> {
        Arc::new(Self {
            number,
            disk: Mutex::new(TracedDisk::new(number as u32, witness.trace.clone())),
            engine: Mutex::default(),
            clock: Clock::simulated(),
            seat: Mutex::new(None),
            live: Mutex::new(None),
            node: Mutex::new(None),
            ended: Mutex::new(None),
            sync_micros: Mutex::new(plan.sync_micros),
            copies: Copies::new(number, plan, witness.trace.clone()),
            priority: Mutex::new(None),
            removed: Mutex::new(None),
            is_to_stop: Mutex::new(false),
            told: Notify::new(),
            asks: Mutex::default(),
            asked: Notify::new(),
            answers: Mutex::default(),
            chance: Mutex::new(jepsen::rng::Rng::new(plan.seed).fork(1000 + number as u64)),
        })
    }

    /// Returns the ID of the member whose data is in this slot.
    pub fn member_id(&self) -> Option<u64> {
        self.seat.lock().as_ref().map(|seat| seat.member_id).filter(|id| *id != 0)
    }

    /// Queues a request for the member. The result, if there is one, is tagged with `id`.
    pub fn ask(&self, id: u64, ask: Ask) {
        self.asks.lock().push((id, ask));
        self.asked.notify_one();
    }

    /// Requests a graceful shutdown.
    pub fn stop(&self) {
        *self.is_to_stop.lock() = true;
        self.told.notify_one();
    }

    /// Waits for a shutdown request, ignoring notifications meant for a previous process.
    async fn is_told_to_stop(&self) {
        while !*self.is_to_stop.lock() {
            self.told.notified().await;
        }
    }

    /// Takes the results of completed requests: an error, or the ID of the added member, if any.
    pub fn answers(&self) -> Vec<(u64, Result<Option<u64>, String>)> {
        std::mem::take(&mut self.answers.lock())
    }

    /// Drops the slot's references to the member. Called before its process is killed.
    pub fn forget(&self) {
        self.live.lock().take();
        self.node.lock().take();
        self.asks.lock().clear();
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
    pub witness: Arc<Witness>,
    /// The open peer connections.
    pub wires: Arc<Wires>,
    /// Client state that survives member restarts.
    pub clients: Arc<clients::Clients>,
}

impl World {
    fn client_context(&self) -> clients::Context {
        clients::Context { plan: self.plan.clone(), witness: self.witness.clone(), clients: self.clients.clone() }
    }
}

fn config(plan: &Plan) -> Config {
    Config { heartbeat_interval_ms: plan.timing_ms.0, election_timeout_ms: plan.timing_ms.1, ..Config::for_test() }
}

/// Returns the flags of a self-healing member.
fn self_heal_config(plan: &Plan, slot: &Slot) -> Config {
    let urls = |slot: usize| vec![kelson::config::Url::parse(&peer_url(slot)).expect("generated peer URLs are valid")];
    let mut config = Config {
        name: host(slot.number),
        data_dir: Some("/data".into()),
        initial_cluster: (0..plan.slots).map(|slot| (host(slot), urls(slot))).collect(),
        initial_cluster_token: "sim".to_owned(),
        initial_advertise_peer_urls: urls(slot.number),
        ..config(plan)
    };
    let autopilot = config.autopilot_mut();
    autopilot.self_heal = true;
    autopilot.spare = slot.number >= plan.members;
    autopilot.replace_dead_after = GRACE;
    autopilot.leader_priority = *slot.priority.lock();
    config
}

/// Founds or joins a cluster with kelson's own startup code. Returns `None` if the member already
/// has an identity on its disk.
async fn obtain_identity(
    world: &World,
    slot: &Slot,
    disk: &Arc<dyn Disk>,
    dial: &Arc<dyn Dial>,
) -> Result<Option<Identity>, Box<dyn std::error::Error>> {
    let (config, random) = (self_heal_config(&world.plan, slot), || slot.chance.lock().bits());
    self_heal::resume(&config, disk)?;
    let removed = slot.removed.lock().take();
    if removed.is_some() && removed == slot.member_id() {
        let applicant = Applicant::with_old_data(&config, disk.clone(), dial.clone(), random());
        if !serve_applicant(&applicant, applicant.replace()).await?? {
            return Err("the leader replaced this member and refuses to readmit it".into());
        }
    }
    let Some(applicant) = Applicant::open(&config, disk.clone(), dial.clone(), random())? else { return Ok(None) };
    // The simulated backend is not on the disk, so a quarantine does not move it.
    *slot.engine.lock() = SharedEngine::default();
    *slot.seat.lock() = Some(Seat::default());
    world.clients.reseat(slot.number);
    Ok(Some(serve_applicant(&applicant, applicant.run()).await??))
}

fn options(plan: &Plan, seat: &Seat) -> Options {
    Options {
        initial_members: seat.initial_members.clone(),
        contacts: (0..plan.slots).map(|slot| vec![peer_url(slot)]).collect(),
        heartbeat_interval_ms: plan.timing_ms.0,
        election_timeout_ms: plan.timing_ms.1,
        snapshot_count: 10_000,
        snapshot_log_bytes: 64 << 10,
        snapshot_catchup_entries: plan.catchup_entries,
        pre_vote: true,
        strict_reconfig_check: true,
        max_learners: 1,
        cluster_token: "sim".to_owned(),
        warning_apply_duration: Duration::MAX,
        quota_bytes: None,
        history_bytes: None,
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
    let mut seat = slot.seat.lock().clone().ok_or("the slot has no member")?;
    let (plan, witness, node_number) = (&world.plan, &world.witness, slot.number as u32);
    *slot.is_to_stop.lock() = false;
    let acknowledged = witness.acknowledged();
    let metrics = Arc::new(Metrics::new(&config(plan)));
    let disk: Arc<dyn Disk> = Arc::new(slot.disk.lock().clone());
    let dial: Arc<dyn Dial> =
        Arc::new(SimDial { slot: slot.number, wires: world.wires.clone(), trace: witness.trace.clone() });
    let obtained = if plan.self_heals { obtain_identity(&world, slot, &disk, &dial).await? } else { None };
    let latency = slot.clone();
    let options_log = WalOptions {
        segment_bytes: SEGMENT_BYTES,
        cache_bytes_max: SEGMENT_BYTES as usize,
        spares_max: 1,
        // Even-numbered members recover the WAL from its segment indexes.
        indexed_scan_min_bytes: node_number.is_multiple_of(2).then_some(0),
        unsafe_no_fsync: plan.mutant == Some(Mutant::NoSync),
        sync_latency: Some(Arc::new(move || latency.sync_latency())),
        ..WalOptions::in_memory(slot.clock.clone())
    };
    let engine = slot.engine.lock().clone();
    let opened = kelson::internal::bootstrap::recover::open_simulated(
        &disk,
        Path::new("/data"),
        options_log,
        &metrics,
        move || Box::new(engine.clone()),
    )?;
    let mut settings = None;
    if plan.self_heals {
        let (flags, data_dir) = (self_heal_config(plan, slot), opened.data_dir.as_ref().ok_or("no data directory")?);
        if let Some(identity) = &obtained {
            data_dir.set_ids(identity.member_id, identity.cluster_id)?;
        }
        let (member_id, cluster_id) = data_dir.ids()?.ok_or("the data directory has no identity")?;
        seat = Seat { member_id, cluster_id, initial_members: BTreeMap::new() };
        let record = self_heal::complete(&flags, data_dir, &mut seat.initial_members)?;
        witness.identifies(node_number, member_id, obtained.is_none(), &record);
        *slot.seat.lock() = Some(seat.clone());
        settings = Some(autopilot::Settings::new(&flags, record));
    }
    witness.starts(node_number, opened.applied_state.log_id.map_or(0, |id| id.index), &opened.store);
    let identity = Arc::new(Identity::new(seat.member_id, seat.cluster_id));
    let hub = {
        let identity = identity.clone();
        let options = watch::Options { progress_interval: PROGRESS_INTERVAL, ..watch::Options::default() };
        Arc::new(Hub::new(opened.store.clone(), move |revision| identity.header(revision), options))
    };
    let lessor = Arc::new(Lessor::new(slot.clock.clone(), ttl_seconds_min(&config(plan))));
    let parts = NodeParts {
        identity,
        wal: opened.wal,
        recovered: opened.recovered,
        store: opened.store,
        applied_state: opened.applied_state,
        hub: hub.clone(),
        checkpoint: opened.checkpoint,
        snapshots: opened.snapshots,
        disk_space: opened.disk_space,
        dial,
        links: None,
        on_lease: {
            let lessor = lessor.clone();
            Box::new(move |change| lessor.on_change(change))
        },
        metrics,
        clock: slot.clock.clone(),
        observer: Some(Arc::new(Eye { node: node_number, witness: witness.clone() })),
    };
    let origin = slot.chance.lock().bits();
    let node = Node::start(options(plan, &seat), origin, parts).await?;
    kelson::internal::maintenance::start_storage_tasks(&node, false);
    if let Some(settings) = settings {
        autopilot::start(&node, settings);
    }
    *slot.node.lock() = Some(node.clone());
    let _data_dir = opened.data_dir;
    let serving = serve(PeerService::new(node.clone(), lessor.clone()), slot.copies.clone());
    let grace = node.election_timeout();
    let working = work(world.clone(), slot.clone(), node.clone(), hub, lessor.clone(), acknowledged);
    let reason = tokio::select! {
        served = serving => match served { Err(error) => error.to_string(), Ok(never) => match never {} },
        reason = node.failed() => reason,
        never = lessor.run(&node, grace) => match never {},
        never = kelson::internal::maintenance::corrupt::run_periodic(&node, CORRUPT_CHECK_INTERVAL) => match never {},
        error = working => error.to_string(),
        () = slot.is_told_to_stop() => {
            node.shutdown().await;
            STOPPED.to_owned()
        }
    };
    *slot.removed.lock() = node.was_removed().then_some(seat.member_id);
    slot.forget();
    Ok(reason)
}

/// Waits for the member to become ready, then serves clients and administrative requests forever.
async fn work(
    world: World,
    slot: Arc<Slot>,
    node: Arc<Node>,
    hub: Arc<Hub>,
    lessor: Arc<Lessor>,
    acknowledged: i64,
) -> io::Error {
    if let Err(error) = node.ready().await {
        return io::Error::other(error);
    }
    world.witness.is_ready(slot.number as u32, node.store().revision(), acknowledged);
    let quota = Arc::new(Quota::new(node.clone(), None));
    let config = config(&world.plan);
    let tokens = Tokens::open(&config, node.meter().clock.clone()).expect("the default token type needs no key");
    let access = Arc::new(Authenticator::new(node.clone(), tokens, &config));
    let kv = Arc::new(Kv::new(access.clone(), quota.clone(), Limits::from(&config), ResponseBudget::new(usize::MAX)));
    let lease = Arc::new(Lease::new(access, lessor, quota));
    let live = Live { node: node.clone(), kv, lease, hub };
    *slot.live.lock() = Some(live.clone());
    for number in 0..world.plan.clients {
        tokio::spawn(clients::run(world.client_context(), slot.number, number, live.clone()));
    }
    if world.plan.is_pipelined {
        tokio::spawn(clients::read_after_writes(world.client_context(), slot.number, live.clone()));
    }
    tokio::spawn(clients::watch(world.client_context(), slot.number, live.clone()));
    let name = host(slot.number);
    let member = pb::Member { id: node.status().member_id, name, ..pb::Member::default() };
    while let Err(error) = node.propose(Command::Publish(member.clone())).await {
        tracing::debug!(%error, "failed to publish member attributes; retrying");
    }
    loop {
        slot.asked.notified().await;
        for (id, ask) in std::mem::take(&mut *slot.asks.lock()) {
            let (live, slot, world) = (live.clone(), slot.clone(), world.clone());
            tokio::spawn(async move {
                let answer = answer(&world, &slot, &live, ask).await;
                slot.answers.lock().push((id, answer));
            });
        }
    }
}

async fn answer(world: &World, slot: &Slot, live: &Live, ask: Ask) -> Result<Option<u64>, String> {
    world.witness.trace.note(format_args!("{} handles {ask:?}", slot.number));
    match ask {
        Ask::Change(change) => {
            let changed = live.node.change_membership(change).await.map_err(|error| error.to_string())?;
            Ok(changed.added.map(|member| member.id))
        }
        Ask::Snapshot => live.node.snapshot_now().await.map(|()| None).map_err(|error| error.to_string()),
        Ask::Probe(value) => {
            let put = jepsen::history::op::Request::put("probe", value);
            match clients::perform(&world.client_context(), slot.number, clients::PROBE, live, put).await {
                jepsen::history::op::Outcome::Ok { .. } => Ok(None),
                other => Err(format!("{other:?}")),
            }
        }
        Ask::Compact(behind) => {
            let revision = live.node.store().revision() - behind;
            let compact = jepsen::history::op::Request::Compact(revision);
            clients::perform(&world.client_context(), slot.number, clients::PROBE, live, compact).await;
            Ok(None)
        }
    }
}

/// Returns the cluster's initial members, indexed by slot.
pub fn founders(members: usize) -> Vec<Seat> {
    let url = |slot: usize| kelson::config::Url::parse(&peer_url(slot)).expect("generated peer URLs are valid");
    let ids: Vec<u64> = (0..members).map(|slot| kelson::config::ids::member_id(&[url(slot)], "sim", None)).collect();
    let cluster_id = kelson::config::ids::cluster_id(&ids);
    let info = |slot: usize| MemberInfo { peer_urls: vec![peer_url(slot)], ..MemberInfo::default() };
    let initial_members: BTreeMap<u64, MemberInfo> =
        ids.iter().enumerate().map(|(slot, id)| (*id, info(slot))).collect();
    ids.iter().map(|id| Seat { member_id: *id, cluster_id, initial_members: initial_members.clone() }).collect()
}

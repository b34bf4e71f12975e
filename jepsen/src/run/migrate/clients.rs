//! The load of a migration run: the `watch`, `kubernetes` and `lease` workloads at the same time,
//! with a steady series of lease expiries.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use tokio::task::JoinSet;

use crate::client::Client;
use crate::history::files::{History, Plan};
use crate::history::op::Op;
use crate::history::stream::{Entry, Stream};
use crate::nemesis::Windows;
use crate::overload::OverloadMonitor;
use crate::rng::Rng;
use crate::run::load::{self, DEADLINE, RunState};
use crate::run::watchers::{self, Collected};
use crate::workload::expiring::Expiring;
use crate::workload::lease::{self, Lease};
use crate::workload::script::Script;
use crate::workload::{Kind, reader};

/// The node number of the requests and events that the migration procedure records itself.
pub const OPERATOR_NODE: u32 = 3;
/// The workloads of the clients that share `--rate`.
const WRITERS: [Kind; 4] = [Kind::Watch, Kind::Watch, Kind::Watch, Kind::Kubernetes];
/// Number of clients of the `lease` workload.
const LEASE_CLIENTS: u32 = 4;
/// The workloads with watchers, and the number of each one's watchers.
const READERS: [(Kind, usize); 2] = [(Kind::Watch, 6), (Kind::Kubernetes, 2)];
/// Number of waits for the last expiry. Together they last more than twice the longest TTL.
const EXPIRY_WAITS_MAX: usize = 3;

/// The parameters of the load.
#[derive(Clone, Copy)]
pub struct Settings {
    pub seed: u64,
    /// Requests per second across [`WRITERS`].
    pub rate: u32,
    /// The shortest lease TTL.
    pub ttl_seconds: u64,
}

/// The running clients, watchers and collectors.
pub struct Clients {
    settings: Settings,
    pub windows: Windows,
    /// One connection to each of the router's addresses.
    pub nodes: Vec<Client>,
    state: RunState,
    overload: OverloadMonitor,
    drivers: JoinSet<Vec<Op>>,
    collectors: JoinSet<Collected>,
    readers: JoinSet<Vec<Stream>>,
    /// The events that [`Clients::read_history`] has fetched.
    entries: Vec<Entry>,
}

impl Clients {
    /// Starts the load on a new cluster.
    pub fn start(urls: &[String], settings: Settings) -> anyhow::Result<Self> {
        let count = urls.len() as u32;
        let connect = |number: u32| Client::connect_lazy(&urls[(number % count) as usize], None, DEADLINE);
        let state = RunState::new(1);
        let rng = Rng::new(settings.seed);
        let mut drivers = JoinSet::new();
        let mut collectors = JoinSet::new();
        for node in 0..count {
            collectors.spawn(watchers::collect(connect(node)?, node, state.clone()));
            drivers.spawn(load::sample(connect(node)?, node, state.clone()));
        }
        let mut readers = JoinSet::new();
        let plans = READERS.into_iter().flat_map(|(kind, count)| reader::readers(kind, &mut rng.fork(2), count));
        for (number, mut plan) in (0..).zip(plans) {
            // Compactions are rare here, so rereading all history would slow a slow run further.
            if plan.from == reader::From::Compacted {
                plan.drop_after_ms = 0;
            }
            readers.spawn(watchers::read(connect(number)?, number % count, number, plan, state.clone()));
        }
        let interval = Duration::from_secs(WRITERS.len() as u64) / settings.rate;
        for process in 0..=WRITERS.len() as u32 + LEASE_CLIENTS {
            let rng = rng.fork(1000 + u64::from(process));
            // As process 0, a writer would compact revisions that the copy still needs.
            let script: Box<dyn Script> = match process.checked_sub(1).map(|index| WRITERS.get(index as usize)) {
                None => Box::new(Expiring::new(settings.ttl_seconds, rng)),
                Some(Some(kind)) => kind.script(process, rng),
                Some(None) => Box::new(Lease::new(process, rng).with_shortest_ttl(settings.ttl_seconds)),
            };
            drivers.spawn(load::drive(script, connect(process)?, process, process % count, interval, state.clone()));
        }
        Ok(Self {
            settings,
            windows: Windows::new(state.started, state.collected.clone()),
            nodes: (0..count).map(connect).collect::<Result<_, _>>()?,
            overload: OverloadMonitor::start(state.started),
            state,
            drivers,
            collectors,
            readers,
            entries: Vec::new(),
        })
    }

    /// Records a member's own events in `after + 1..=head`. The collectors resume like any watch, so
    /// they cannot see that a new side gives another meaning to a revision that they have passed.
    pub async fn read_history(&mut self, client: Client, after: i64, head: i64) -> anyhow::Result<()> {
        let state = RunState {
            base: after,
            settled: Arc::new(AtomicI64::new(head)),
            stopped_at: Arc::new(AtomicU64::new(self.state.now())),
            collected: Arc::default(),
            ..self.state.clone()
        };
        let collected = watchers::collect(client, OPERATOR_NODE, state).await;
        anyhow::ensure!(collected.behind.is_none(), "timed out reading the events up to revision {head}");
        self.entries.extend(collected.entries);
        Ok(())
    }

    /// Stops the load, lets the leases expire, reads the final state and returns the history.
    pub async fn finish(mut self) -> anyhow::Result<History> {
        let state = &self.state;
        let healed = state.now();
        let mut ops = load::recover(&self.nodes, state).await?;
        state.stop.store(true, Ordering::Relaxed);
        while let Some(done) = self.drivers.join_next().await {
            ops.extend(done.context("a client panicked")?);
        }
        for wait in 1..=EXPIRY_WAITS_MAX {
            ops.extend(load::wait_for_lease_expiry(&self.nodes, lease::PREFIX, state).await);
            match ops.last().and_then(Op::reply).map(|reply| reply.kvs.first()) {
                Some(None) => break,
                Some(Some(kv)) if wait == EXPIRY_WAITS_MAX => {
                    self.windows.broken("lease never expired", OPERATOR_NODE, format!("{kv:?}"));
                }
                _ => anyhow::ensure!(wait < EXPIRY_WAITS_MAX, "cannot list the leased keys"),
            }
        }
        for (kind, _) in READERS {
            ops.extend(load::final_reads(&self.nodes, kind, state, healed).await.map_err(anyhow::Error::msg)?);
        }
        let head = self.nodes[0].head().await.context("reading the final revision")?;
        let stopped = state.now();
        state.stopped_at.store(stopped, Ordering::Relaxed);
        state.settled.store(head, Ordering::Relaxed);
        // The new side's events come first, so that the checkers believe them in a disagreement.
        let mut entries = self.entries;
        let mut streams = Vec::new();
        while let Some(done) = self.collectors.join_next().await {
            let collected = done.context("a collector panicked")?;
            entries.extend(collected.entries);
            streams.extend(collected.behind);
        }
        while let Some(done) = self.readers.join_next().await {
            streams.extend(done.context("a watcher panicked")?);
        }
        ops.extend(self.windows.requests());
        ops.sort_by_key(|op| (op.end, op.id));
        streams.sort_by_key(|stream| stream.id);
        let plan = Plan {
            seed: self.settings.seed,
            nodes: self.nodes.len() as u32,
            clients: WRITERS.len() as u32 + LEASE_CLIENTS + 1,
            rate: self.settings.rate.into(),
            seconds: Duration::from_nanos(healed).as_secs(),
            base: state.base,
            healed,
            stopped,
            busy: self.overload.end(),
            ..Plan::default()
        };
        Ok(History { plan, ops, streams, entries, faults: self.windows.faults(), api: Vec::new() })
    }
}

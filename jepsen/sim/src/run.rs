//! Runs one seed in three phases: apply load and faults, heal and wait for recovery, then check the
//! history.

use std::collections::BTreeMap;
use std::time::Duration;

use jepsen::check::finding::{Finding, Judgement};
use jepsen::check::{lease, revisions, watch};
use jepsen::history::files::{Fault, History};
use jepsen::report::coverage::Gaps;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, STOP_DEADLINE};
use crate::invariant::InvariantViolation;
use crate::member::{AdminRequest, STOPPED};
use crate::monitor::Counts;
use crate::nemesis::Nemesis;
use crate::plan::Plan;
use crate::repair;

/// Time allowed after healing for all members to serve, accept a write and converge.
const LIVENESS_DEADLINE: Duration = Duration::from_secs(20);
/// The same for a self-healing cluster, whose leader avoids a flapping member for 60 election
/// timeouts.
const REPAIR_DEADLINE: Duration = Duration::from_secs(75);
/// Interval between polls for membership changes.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_millis(50);
/// Retry interval of each member's probe write during recovery.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A run with fewer successful operations is inconclusive.
const SUCCESSES_MIN: u64 = 10;
/// Until that many have succeeded, load and faults continue for up to this multiple of their time.
const LOAD_FACTOR_MAX: u32 = 4;

/// Recorded panic messages. A panic terminates only its own task and would otherwise go unnoticed.
static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Installs a panic hook that makes any panic fail the run.
pub fn install_panic_hook() {
    std::panic::set_hook(Box::new(|panic| PANICS.lock().push(panic.to_string().replace('\n', " "))));
}

/// Returns a failure for each recorded panic.
pub fn panics() -> Vec<String> {
    PANICS.lock().iter().map(|panic| format!("panic: {panic}")).collect()
}

/// The result of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// The violations found. Empty if the run is valid.
    pub failures: Vec<String>,
    /// Reasons why the run is inconclusive, if any.
    pub inconclusive: Vec<String>,
    /// Hash of all trace events.
    pub trace_hash: String,
    /// Number of trace events.
    pub events: u64,
    /// Simulated time.
    pub simulated_seconds: f64,
    /// Simulation steps.
    pub steps: u64,
    /// Time from healing all faults to full recovery.
    pub recovery_seconds: f64,
    /// Client operations.
    pub operations: u64,
    /// Operations that succeeded.
    pub answered: u64,
    /// Indeterminate operations.
    pub unknown: u64,
    /// Log entries that were applied.
    pub entries: u64,
    /// Batches that were appended while their predecessor was in flight.
    pub overlapped: u64,
    /// Batches that committed after a later one of their session.
    pub overtaken: u64,
    /// Terms with a leader.
    pub terms: u64,
    /// Elections that followed a refused redial.
    pub fast_elections: u64,
    /// Snapshots installed by lagging followers.
    pub installs: u64,
    /// Watch responses.
    pub messages: u64,
    /// Processes that were killed or exited during the run.
    pub crashes: u64,
    /// Duplicated peer requests that were handled.
    pub copies: u64,
    /// Faults by kind.
    pub faults: BTreeMap<String, u64>,
    /// With `--operator`: true if the cluster recovered, without and with `--self-heal`.
    pub recovered: Option<[bool; 2]>,
    /// The parts of the API that the clients did not exercise. `None` with `--operator`.
    pub not_exercised: Option<Gaps>,
}

/// Runs a plan and returns its outcome and the nemesis log. Call at most once per process; see
/// `determinism`.
pub fn run(plan: Plan, prints: bool) -> (Outcome, Vec<(Duration, String)>) {
    let (seed, load) = (plan.seed, plan.load);
    let mut cluster = Cluster::new(plan, prints);
    let mut nemesis = Nemesis::new(seed);
    let mut membership_at = Duration::ZERO;
    let is_starved = |cluster: &Cluster| counts(cluster).answered < SUCCESSES_MIN;
    while cluster.elapsed() < load || cluster.elapsed() < load * LOAD_FACTOR_MAX && is_starved(&cluster) {
        let ended = cluster.step();
        nemesis.step(&mut cluster, ended);
        if cluster.elapsed() >= membership_at {
            membership_at = cluster.elapsed() + MEMBERSHIP_INTERVAL;
            cluster.follow_membership();
        }
    }
    nemesis.heal(&mut cluster);
    let healed = cluster.elapsed();
    // Waiting for the repair of a cluster that is already invalid would only cost time.
    let plan = &cluster.world.plan;
    let is_decided = (plan.self_heals || plan.mutant.is_some()) && !cluster.world.monitor.broken().is_empty();
    if !is_decided && let Err(why) = recover(&mut cluster) {
        cluster.world.monitor.record_violation("liveness", why);
    }
    let recovery = cluster.elapsed() - healed;
    let mut failures: Vec<String> = cluster.world.monitor.broken().iter().map(describe).collect();
    failures.extend(panics());
    let mut inconclusive = Vec::new();
    let (findings, gaps) = judge(&cluster, healed);
    for finding in findings {
        let anomalies = finding
            .anomalies
            .iter()
            .map(|one| format!("{} {}: {}{}", finding.checker, one.name, one.text, one.details));
        failures.extend(anomalies.take(3));
        if finding.judgement == Judgement::Unknown {
            inconclusive.extend(finding.undecided.iter().map(|why| format!("{}: {why}", finding.checker)));
        }
    }
    let counts = counts(&cluster);
    if counts.answered < SUCCESSES_MIN {
        inconclusive.push(format!("too few successful operations: {}", counts.answered));
    }
    let copies = nemesis.count_copies(&cluster);
    let (events, hash) = cluster.world.monitor.trace.sum();
    let outcome = Outcome {
        seed,
        failures,
        inconclusive,
        trace_hash: format!("{hash:016x}"),
        events,
        simulated_seconds: cluster.elapsed().as_secs_f64(),
        steps: cluster.steps(),
        recovery_seconds: recovery.as_secs_f64(),
        operations: counts.operations,
        answered: counts.answered,
        unknown: counts.unknown,
        entries: counts.entries,
        overlapped: counts.overlapped,
        overtaken: counts.overtaken,
        terms: counts.terms,
        fast_elections: cluster.world.fast_elections.total(),
        installs: counts.installs,
        messages: counts.messages,
        crashes: nemesis.crashes,
        copies,
        faults: nemesis.counts.iter().map(|(kind, count)| (kind.name().to_owned(), *count)).collect(),
        recovered: None,
        not_exercised: Some(gaps),
    };
    (outcome, nemesis.list)
}

/// Returns the witness's counts, plus the requests of the `api` workload.
fn counts(cluster: &Cluster) -> Counts {
    let (mut counts, [all, ok, indeterminate]) = (cluster.world.monitor.counts(), cluster.world.api.lock().counts);
    counts.operations += all;
    counts.answered += ok;
    counts.unknown += indeterminate;
    counts
}

fn describe(broken: &InvariantViolation) -> String {
    format!("{}: {}", broken.invariant, broken.text)
}

/// Waits until every member is serving, has accepted a write and has converged.
fn recover(cluster: &mut Cluster) -> Result<(), String> {
    let healed = cluster.elapsed();
    let self_heals = cluster.world.plan.self_heals;
    let limit = if self_heals { REPAIR_DEADLINE } else { LIVENESS_DEADLINE };
    let mut deadline = healed + limit;
    let mut probes: BTreeMap<usize, Probe> = BTreeMap::new();
    let mut asked = 1 << 32;
    let mut clients_stopped = false;
    loop {
        for ended in cluster.step() {
            // A removed member may learn of its removal only after healing.
            if ended.reason.contains("removed from the cluster") {
                if self_heals {
                    cluster.start(ended.slot);
                } else {
                    cluster.vacate(ended.slot);
                }
                probes.remove(&ended.slot);
            } else if ended.reason == STOPPED || ended.disk_failed && cluster.elapsed() <= healed + STOP_DEADLINE {
                // The shutdown request or disk failure predates the healing, so a restart must
                // succeed.
                probes.remove(&ended.slot);
                cluster.start(ended.slot);
            } else {
                return Err(format!("node {} exited unexpectedly: {}", ended.slot, ended.reason));
            }
        }
        cluster.follow_membership();
        let now = cluster.elapsed();
        if cluster.world.plan.is_api {
            let mut api = cluster.world.api.lock();
            match &api.finding {
                // The probes must wait, because the workload has to be the only writer.
                None => {
                    (api.is_healed, api.voters, deadline) = (true, voters(cluster), now + limit);
                    continue;
                }
                Some(finding) if finding.judgement != Judgement::Valid => return Ok(()),
                Some(_) => {}
            }
        }
        for slot in cluster.live() {
            let probe = probes.entry(slot).or_default();
            let admin_results = cluster.slots[slot].admin_results();
            probe.is_done |= admin_results.iter().any(|(id, answer)| *id == probe.id && answer.is_ok());
            if !probe.is_done && now >= probe.retry_at {
                asked += 1;
                *probe = Probe { id: asked, retry_at: now + PROBE_INTERVAL, is_done: false };
                cluster.slots[slot].send_admin(asked, AdminRequest::Probe(format!("p{asked}")));
            }
        }
        let member_slots = member_slots(cluster);
        let all_probed = member_slots.iter().all(|slot| probes.get(slot).is_some_and(|probe| probe.is_done));
        if all_probed && !member_slots.is_empty() && !clients_stopped {
            cluster.world.clients.stop();
            clients_stopped = true;
        }
        let repaired = repair::check_complete(cluster);
        if clients_stopped && repaired.is_ok() && (all_probed || !self_heals) && has_converged(cluster, &member_slots) {
            return Ok(());
        }
        if now >= deadline {
            let states = member_slots.iter().map(|&slot| state(cluster, slot)).collect::<Vec<_>>();
            repaired.map_err(|unmet| format!("the repair is incomplete after {limit:?}: {unmet}: {states:?}"))?;
            return Err(format!("members did not recover and converge within {limit:?}: {states:?}"));
        }
    }
}

#[derive(Default)]
struct Probe {
    id: u64,
    retry_at: Duration,
    is_done: bool,
}

/// Returns the slots of the current members.
fn member_slots(cluster: &Cluster) -> Vec<usize> {
    let ids: Vec<u64> = cluster.members().unwrap_or_default().iter().map(|member| member.id).collect();
    let sits = |slot: &usize| {
        cluster.slots[*slot]
            .assigned_member
            .lock()
            .as_ref()
            .is_some_and(|assigned_member| ids.contains(&assigned_member.member_id))
    };
    (0..cluster.slots.len()).filter(sits).collect()
}

/// Returns the slots of the current voters.
fn voters(cluster: &Cluster) -> Vec<u32> {
    let members = cluster.members().unwrap_or_default();
    let is_voter = |id| members.iter().any(|member| member.id == id && !member.is_learner);
    cluster.slots.iter().filter(|slot| slot.member_id().is_some_and(is_voter)).map(|slot| slot.number as u32).collect()
}

fn state(cluster: &Cluster, slot: usize) -> String {
    let Some(node) = cluster.slots[slot].node.lock().clone() else { return format!("node {slot} is down") };
    let status = node.status();
    let live = cluster.slots[slot].live.lock().is_some();
    format!("node {slot} serving: {live}, revision {}, {status:?}", node.store().revision())
}

/// Returns true if no proposals are pending and all members have the same applied index, revision
/// and hash. The invariants check the intermediate states.
fn has_converged(cluster: &Cluster, member_slots: &[usize]) -> bool {
    let all: Option<Vec<_>> =
        member_slots.iter().map(|&slot| Some(cluster.slots[slot].live.lock().as_ref()?.node.clone())).collect();
    let Some(nodes) = all else { return false };
    let place = |node: &kelson_server::raft::Node| {
        (node.status().applied_index, node.store().revision(), node.store().hash_kv(0))
    };
    let first = place(&nodes[0]);
    nodes.iter().all(|node| node.proposals_pending() == 0 && place(node) == first)
}

/// Checks the client history with the checkers that the harness uses for real clusters.
fn judge(cluster: &Cluster, healed: Duration) -> (Vec<Finding>, Gaps) {
    if cluster.world.plan.is_api {
        let mut api = cluster.world.api.lock();
        let gaps = Gaps::of(&History { api: std::mem::take(&mut api.history), ..History::default() });
        return (api.finding.take().into_iter().collect(), gaps);
    }
    let (ops, streams, log) = cluster.world.monitor.history();
    let mut findings = vec![revisions::check(&ops, &log), watch::check(&streams, &ops, &log)];
    if cluster.world.plan.drift_permille.iter().all(|drift| *drift == 0) {
        // Declare one fault window over the whole run, so that no expiry counts as late.
        let nodes = (0..cluster.slots.len() as u32).collect();
        let (start, end) = (0, healed.as_nanos() as u64 * 100);
        let faults = [Fault { name: "all".into(), nodes, start, end, ..Fault::default() }];
        findings.push(lease::check(&ops, &log, &faults));
    }
    (findings, Gaps::of(&History { ops, streams, ..History::default() }))
}

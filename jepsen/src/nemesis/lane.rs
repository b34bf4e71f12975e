//! Executes one lane of a fault schedule. Each step waits, injects a fault, holds it, heals it, and
//! records a window with evidence of the effect.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::schedule::{FaultCategory, FaultTarget, Kind, Step};
use super::{HARNESS, Nemesis, SILENT, Windows};
use crate::cluster::Cluster;
use crate::rng::Rng;

/// After a fault is healed, its window stays open until a member responds, for at most this long. A
/// longer outage is not just a slow recovery.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of retries of a fault that had no effect.
const REPEATS_MAX: usize = 2;
/// The [`Lane::overtime`] of suites.
pub const OVERTIME_MAX: Duration = Duration::from_secs(90);
/// Maximum duration of a fault during overtime, in milliseconds.
const LATE_HOLD_MS_MAX: u64 = 2500;
/// Attempts per fault kind during overtime.
const LATE_TRIES_MAX: usize = 4;
/// Quiet period before each overtime attempt.
const LATE_WAIT: Duration = Duration::from_millis(500);

/// The observed effect of a fault.
pub(super) struct Outcome {
    /// Evidence that the fault took effect. Empty if there is none.
    pub evidence: String,
    /// Size of the effect, in a unit that depends on the fault kind.
    pub effect: u64,
}

/// The context of a fault in progress.
pub(super) struct Fault<'a> {
    pub cluster: &'a Arc<Cluster>,
    pub step: &'a Step,
    pub rng: Rng,
    pub windows: &'a Windows,
    /// The window's number.
    pub number: usize,
    pub stop: watch::Receiver<bool>,
}

impl Fault<'_> {
    /// Waits for the step's hold time, or until the run stops.
    pub async fn hold(&mut self) {
        wait(Duration::from_millis(self.step.hold_ms), &mut self.stop).await;
    }

    /// Resolves the step's target to members and records them in the window.
    pub async fn resolve_targets(&mut self) -> Vec<u32> {
        let size = self.cluster.size();
        let mut all: Vec<u32> = (0..size).collect();
        // Shuffle, so that any prefix is a random subset.
        (1..all.len()).rev().for_each(|last| all.swap(last, self.rng.below(last as u64 + 1) as usize));
        let leader = match self.step.whom {
            FaultTarget::Leader | FaultTarget::Follower => self.cluster.leader().await.map(|(leader, _)| leader),
            _ => None,
        };
        let count = match self.step.whom {
            FaultTarget::Leader | FaultTarget::Follower => 1,
            FaultTarget::Minority => ((size - 1) / 2).max(1),
            FaultTarget::Majority => size / 2 + 1,
            FaultTarget::All => size,
        };
        match (self.step.whom, leader) {
            (FaultTarget::Leader, Some(leader)) => all = vec![leader],
            (FaultTarget::Follower, Some(leader)) if size > 1 => all.retain(|member| *member != leader),
            _ => {}
        }
        all.truncate(count as usize);
        all.sort_unstable();
        self.windows.set_targets(self.number, &all);
        all
    }
}

/// Sleeps for `time`. Returns false if the run stops first.
pub(super) async fn wait(time: Duration, stop: &mut watch::Receiver<bool>) -> bool {
    // An error means that the sender was dropped, which also counts as a stop.
    tokio::time::timeout(time, stop.wait_for(|stop| *stop)).await.is_err()
}

/// Offloads a blocking network operation to the blocking pool.
pub(super) async fn offload<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> anyhow::Result<T> {
    Ok(tokio::task::spawn_blocking(call).await?)
}

/// Replaces the fault's window if the server lacks its RPC, so that no retry can succeed.
fn skip_if_unsupported(outcome: &anyhow::Result<Outcome>, fault: &Fault<'_>) -> bool {
    let Some(error) = outcome.as_ref().err().map(|error| format!("{error:#}")) else { return false };
    let is_unsupported = crate::api::is_unsupported(&error);
    if is_unsupported {
        fault.windows.abandon(fault.number);
        fault.windows.unsupported(fault.step.kind.name(), &error);
    }
    is_unsupported
}

/// A nemesis that executes one lane of a schedule.
pub struct Lane {
    /// The cluster under test.
    pub cluster: Arc<Cluster>,
    /// The steps, in order.
    pub steps: Vec<Step>,
    /// The fault category of this lane.
    pub lane: FaultCategory,
    /// Maximum overtime for fault kinds whose last fault had no effect, or that were not reached.
    pub overtime: Duration,
    /// A token that keeps the [`Supervisor`](super::supervisor::Supervisor) running until this lane finishes.
    pub running_lanes: Arc<()>,
}

impl Lane {
    /// Injects and heals one fault. Returns true if there is evidence of an effect.
    async fn perform(&self, step: &Step, windows: &Windows, stop: &watch::Receiver<bool>) -> bool {
        let number = windows.open(step.kind.name(), &[]);
        let rng = Rng::new(step.seed);
        let mut fault = Fault { cluster: &self.cluster, step, rng, windows, number, stop: stop.clone() };
        let outcome = match step.kind {
            Kind::Kill | Kind::Rolling | Kind::Pause | Kind::PowerCut | Kind::Clock => {
                fault.inject_process_fault().await
            }
            Kind::DiskFull | Kind::SyncError | Kind::SlowSync => fault.inject_disk_fault().await,
            Kind::Member | Kind::Ghost => fault.inject_membership_fault().await,
            Kind::Wipe | Kind::Spare | Kind::Priority => fault.inject_repair_fault().await,
            Kind::NoConnect | Kind::SlowResolver | Kind::HungDisk | Kind::BlockedLog => {
                fault.inject_environment_fault().await
            }
            Kind::Impostor => fault.impostor().await,
            Kind::Stranger => fault.inject_rogue_peer().await,
            Kind::LongWork | Kind::Unread | Kind::Flood => fault.inject_hostile_clients().await,
            Kind::Partition | Kind::Isolate | Kind::Loss | Kind::Slow => fault.inject_network_fault().await,
            Kind::MoveLeader | Kind::Compact | Kind::Defrag | Kind::Snapshot => {
                let outcome = fault.inject_admin_request().await;
                if skip_if_unsupported(&outcome, &fault) {
                    return true;
                }
                let had_effect = outcome.as_ref().is_ok_and(|outcome| outcome.effect > 0);
                match outcome {
                    Ok(outcome) => windows.close_with(number, outcome.evidence, outcome.effect),
                    // The request was rejected or lost to another fault, so it cannot explain any
                    // anomaly.
                    Err(_) => windows.abandon(number),
                }
                return had_effect;
            }
        };
        let healed_at = windows.now();
        let answered = self.cluster.wait_available(RECOVERY_TIMEOUT).await;
        if answered.is_none() && outcome.is_ok() {
            // Record the outage now, because the next fault may end it and so hide it. If the
            // harness failed, the outage may be its own doing and is not recorded.
            let all: Vec<u32> = (0..self.cluster.size()).collect();
            let text = format!("no member responded for {RECOVERY_TIMEOUT:?} after the fault was healed");
            windows.suspect(format!("{SILENT} {}", step.kind.name()), &all, healed_at, text);
        }
        let after = answered.map_or_else(
            || format!("; no member responded for {RECOVERY_TIMEOUT:?}"),
            |time| format!("; available {:.1} s after healing", time.as_secs_f64()),
        );
        match outcome {
            Ok(Outcome { evidence, effect }) if effect > 0 => {
                windows.close_with(number, format!("{evidence}{after}"), effect);
                return true;
            }
            // The run ended before the fault could take effect.
            Ok(_) if *stop.borrow() => windows.abandon(number),
            Ok(Outcome { evidence, .. }) => {
                eprintln!("jepsen: {} had no effect: {evidence}", step.kind.name());
                windows.close_with(number, "", 0);
            }
            Err(error) => {
                eprintln!("jepsen: {}: {error:#}", step.kind.name());
                windows.close_with(number, "", 0);
                let failed = windows.open(format!("{HARNESS}{}", step.kind.name()), &[]);
                windows.close_with(failed, format!("{error:#}"), 0);
            }
        }
        false
    }

    /// Injects a fault and retries if it has no effect. An idle network drops no packets, and an
    /// idle disk fails no I/O.
    async fn perform_with_retries(&self, step: &Step, windows: &Windows, stop: &watch::Receiver<bool>) -> bool {
        for repeat in 0..=REPEATS_MAX {
            // Change the seed, because its random choices may be why the fault had no effect.
            let step = Step { seed: step.seed.wrapping_add(repeat as u64), ..step.clone() };
            if self.perform(&step, windows, stop).await {
                return true;
            }
            if *stop.borrow() {
                break;
            }
        }
        false
    }

    /// Extends the workload until each kind in `missing` has had an effect, within the overtime
    /// limits.
    async fn late(&self, missing: &[Kind], windows: &Windows) {
        // The sender is unused but must stay alive, because a closed channel counts as a stop.
        let (open, go_on) = watch::channel(false);
        let until = tokio::time::Instant::now() + self.overtime;
        for kind in missing {
            let Some(step) = self.steps.iter().find(|step| step.kind == *kind) else { continue };
            for number in 0..LATE_TRIES_MAX {
                if tokio::time::Instant::now() > until || !windows.allows_overtime() {
                    break;
                }
                tokio::time::sleep(LATE_WAIT).await;
                let (hold_ms, seed) = (step.hold_ms.min(LATE_HOLD_MS_MAX), step.seed.wrapping_add(100 + number as u64));
                if self.perform(&Step { hold_ms, seed, ..step.clone() }, windows, &go_on).await {
                    break;
                }
            }
        }
        drop(open);
    }
}

impl Nemesis for Lane {
    fn name(&self) -> String {
        format!("{:?}", self.lane)
    }

    fn run(
        self: Box<Self>,
        windows: Windows,
        mut stop: watch::Receiver<bool>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            let mut missing: Vec<Kind> = Vec::new();
            self.steps.iter().for_each(|step| missing.extend((!missing.contains(&step.kind)).then_some(step.kind)));
            for step in &self.steps {
                if !wait(Duration::from_millis(step.wait_ms), &mut stop).await {
                    break;
                }
                missing.retain(|kind| *kind != step.kind);
                // The checker needs an effective fault after an ineffective one, even if an earlier
                // one of the kind had an effect.
                if !self.perform_with_retries(step, &windows, &stop).await {
                    missing.push(step.kind);
                }
            }
            // A lane that finishes early waits for the end of the workload, because it may need
            // overtime.
            wait(Duration::MAX, &mut stop).await;
            self.late(&missing, &windows).await;
        })
    }
}

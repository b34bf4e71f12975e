//! `sim --operator`: faults of volumes, flags and addresses, which can create several histories.
//!
//! A seed yields a [`Schedule`], which runs twice: without and with `--self-heal`. Every member that
//! recovers in the first run must also recover in the second. `oracle` checks the safety of both.

mod firewall;
mod machine;
mod oracle;
mod recovery;
mod schedule;
mod site;
mod volumes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub use self::schedule::{Fault, Schedule};
use self::site::Site;
use crate::run::{Outcome, panics};
use crate::trace::Trace;

/// Time allowed for recovery after the last step: twelve election timeouts.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(6);
/// The same if a failure to recover would be a violation.
const REQUIRED_RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `schedule` both ways, and returns the outcome and the event log. Call at most once per
/// process; see `determinism`.
pub fn run(schedule: &Schedule, prints: bool) -> (Outcome, Vec<(Duration, String)>) {
    let trace = Arc::new(Trace::new(prints));
    let (mut outcome, mut log) = (Outcome { seed: schedule.seed, ..Outcome::default() }, Vec::new());
    let (mut required, mut recovered, mut elapsed) = (BTreeSet::new(), [false; 2], Duration::ZERO);
    for (self_heals, label) in [(false, "without --self-heal"), (true, "with --self-heal")] {
        log.push((Duration::ZERO, format!("-- {label}")));
        let mut site = Site::new(schedule, self_heals, trace.clone(), elapsed);
        if site.play() {
            let timeout = if required.is_empty() { RECOVERY_TIMEOUT } else { REQUIRED_RECOVERY_TIMEOUT };
            if !self_heals {
                site.restart_waiting();
            }
            let began = site.elapsed();
            let serving = recovery::wait(&mut site, timeout);
            if !serving.is_superset(&required) {
                let text =
                    format!("{required:?} recover without the flag, but {serving:?} with it: {}", site.describe());
                site.oracle.lock().fail("never-worse", &text);
            }
            recovered[usize::from(self_heals)] = !serving.is_empty();
            outcome.recovery_seconds = (site.elapsed() - began).as_secs_f64();
            required = serving;
            if self_heals {
                recovery::observe_repairs(&mut site);
            }
        }
        elapsed += site.elapsed();
        outcome.fast_elections += site.machines.iter().map(|machine| machine.fast_elections.total()).sum::<u64>();
        let mut oracle = site.oracle.lock();
        outcome.failures.extend(oracle.failures.iter().map(|(name, text)| format!("{name}: {label}: {text}")));
        outcome.operations += oracle.writes;
        outcome.answered += oracle.acknowledged_writes();
        for (effect, count) in &oracle.effects {
            *outcome.faults.entry((*effect).to_owned()).or_default() += count;
        }
        log.append(&mut oracle.log);
    }
    outcome.failures.extend(panics());
    outcome.recovered = Some(recovered);
    outcome.simulated_seconds = elapsed.as_secs_f64();
    let (events, hash) = trace.sum();
    (Outcome { events, trace_hash: format!("{hash:016x}"), ..outcome }, log)
}

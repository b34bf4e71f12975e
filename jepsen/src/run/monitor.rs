//! Follows a workload while it runs: it updates the progress line, and prints the first anomaly.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::state::RunState;
use crate::check::context;
use crate::nemesis::Windows;
use crate::workload::Kind;

/// Interval between checks. It is short, because a check delays the clients.
const INTERVAL: Duration = Duration::from_millis(100);

/// Runs until it is aborted. `time` is the planned duration of the load.
pub async fn follow(kind: Kind, time: Duration, run_state: RunState, windows: Windows) {
    let started = tokio::time::Instant::now();
    loop {
        let faults = windows.faults();
        let phase = match started.elapsed() < time {
            true => format!("{} of {} s of load", started.elapsed().as_secs(), time.as_secs()),
            false => "finishing the faults, and repeating those without effect".into(),
        };
        let revision = run_state.head.load(Ordering::Relaxed);
        let effective = faults.iter().filter(|fault| fault.effect > 0).count();
        crate::progress::set(format!("{}: {phase}; revision {revision}, {effective} faults so far", kind.name()));
        let found = run_state.live.lock().as_mut().and_then(|live| live.check());
        if let Some(anomaly) = found {
            let faults = context::faults(&faults, run_state.now());
            println!("ANOMALY: {}: {}{}{faults}", anomaly.name, anomaly.text, anomaly.details);
            *run_state.live.lock() = None;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

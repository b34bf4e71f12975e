//! Runs one workload against a single server that the harness starts, without faults.

use std::time::{Duration, Instant};

use super::chaos::{broken, panics};
use super::load;
use crate::cluster::log_name;
use crate::overload::OverloadMonitor;
use crate::report::{RunDir, Verdict};
use crate::target::{NotReady, ServerFailed, Template};

/// Server startup timeout.
const START_MAX: Duration = Duration::from_secs(30);

/// Starts the server, runs the workload, and checks the history and that the process did not crash.
/// Overwrites the fields of `load` that describe the target.
pub async fn run(template: &Template, mut load: load::Options) -> anyhow::Result<Verdict> {
    let dir = RunDir::begin(load.out.as_deref(), load.kind.name(), load.seed)?;
    // Logs are appended to, so remove the old one. An earlier run's panic must not count.
    dir.remove(&log_name(0))?;
    let (data, log) = (tempfile::Builder::new().prefix("jepsen-").tempdir()?, dir.join(&log_name(0)));
    let pulse = OverloadMonitor::start(Instant::now());
    let mut server = template.start(&data.path().join("data"), &log)?;
    if let Err(error) = server.ready(START_MAX).await {
        let words = server.log_tail();
        let text = format!("the server failed to start: {error}: {words}");
        // On an idle host the server might have responded in time.
        let is_busy = matches!(error, NotReady::Silent(..)) && !pulse.end().is_empty();
        anyhow::ensure!(!is_busy, "the host was overloaded: {text}");
        return Err(template.first_start_error(ServerFailed::from_log(text, &words)));
    }
    drop(pulse);
    load.endpoints = vec![template.url()];
    load.target = template.binary.display().to_string();
    (load.version, load.sha256) = (template.version(), template.sha256());
    let recorded = load::record(load, None).await;
    let ended = server.ended()?;
    let mut history = match (recorded, ended) {
        (Err(_), Some(status)) => {
            let words = server.log_tail();
            return Err(ServerFailed::from_log(format!("the server exited unexpectedly ({status}): {words}"), &words));
        }
        (recorded, _) => recorded?,
    };
    let at = history.ops.last().map_or(0, |op| op.end);
    if let Some(status) = ended {
        history.faults.push(broken("ended by itself", 0, format!("{status}: {}", server.log_tail()), at));
    }
    if let Some(text) = panics(&log)? {
        history.faults.push(broken("panic", 0, text, at));
    }
    load::store(&history, &dir)
}

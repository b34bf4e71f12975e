//! Supervises the members during a run. An unexpected exit is recorded as a server failure, and the
//! member is restarted.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::{Nemesis, Windows};
use crate::cluster::Cluster;

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before a member that exited is restarted.
const RESTART_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of restarts per run, to end crash loops.
const RESTARTS_MAX: usize = 10;

/// A nemesis that injects no faults and only restarts crashed members.
pub struct Supervisor {
    /// The supervised cluster.
    pub cluster: Arc<Cluster>,
    /// A token shared with the lanes. The guard runs until the run has stopped and every lane has
    /// dropped its clone.
    pub running_lanes: Arc<()>,
}

impl Nemesis for Supervisor {
    fn name(&self) -> String {
        "guard".into()
    }

    fn run(self: Box<Self>, windows: Windows, stop: watch::Receiver<bool>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            let mut restarts = 0;
            while !*stop.borrow() || Arc::strong_count(&self.running_lanes) > 1 {
                for (member, status, log) in self.cluster.ended() {
                    windows.broken("ended by itself", member, format!("{status}: {log}"));
                    eprintln!("jepsen: member {member} exited unexpectedly ({status}): {log}");
                    tokio::time::sleep(RESTART_AFTER).await;
                    restarts += 1;
                    if restarts <= RESTARTS_MAX
                        && let Err(error) = self.cluster.start(member)
                    {
                        windows.broken("not started", member, error.to_string());
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        })
    }
}

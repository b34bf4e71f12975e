//! Pads the Raft log, so that an isolated member needs a snapshot even if the server cannot be
//! configured to retain fewer entries. The `isolate` nemesis calls it.

use std::time::Duration;

use tokio::task::JoinSet;

use super::{Cluster, POLL, PROBE_TIMEOUT};
use crate::history::op::{Delete, Outcome, Request};

/// Number of concurrent requests.
const WRITERS: usize = 100;
/// Entries per writer. The total exceeds the 5,000 entries that etcd retains after a snapshot.
const ENTRIES: usize = 53;
/// Time limit, because another fault may have cost the cluster its quorum.
const TIME_MAX: Duration = Duration::from_secs(10);

impl Cluster {
    /// Appends entries that change no state, through a member other than `isolated`. Does nothing
    /// if the server needs no padding.
    pub async fn pad_log(&self, isolated: u32) -> anyhow::Result<()> {
        if self.size() < 3 || !self.template.needs_log_padding() {
            return Ok(());
        }
        let client = self.client((isolated + 1) % self.size(), PROBE_TIMEOUT)?;
        let mut writers = JoinSet::new();
        for client in std::iter::repeat_n(client, WRITERS) {
            writers.spawn(async move {
                let delete = Request::Delete(Delete { key: "absent".into(), ..Delete::default() });
                for _ in 0..ENTRIES {
                    while !matches!(client.call(&delete).await, Outcome::Ok { .. }) {
                        tokio::time::sleep(POLL).await;
                    }
                }
            });
        }
        if tokio::time::timeout(TIME_MAX, writers.join_all()).await.is_err() {
            eprintln!("jepsen: member {isolated} may not need a snapshot: padding the log took over {TIME_MAX:?}");
        }
        Ok(())
    }
}

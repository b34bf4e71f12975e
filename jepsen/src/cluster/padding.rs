//! Pads the Raft log, so that an isolated member needs a snapshot even if the server cannot be
//! configured to retain fewer entries. The `isolate` nemesis calls it.

use tokio::task::JoinSet;

use super::{ASK_DEADLINE, Cluster};
use crate::history::op::{Delete, Outcome, Request};

/// Number of concurrent requests.
const WRITERS: usize = 100;
/// Entries per writer. The total exceeds the 5,000 entries that etcd retains after a snapshot.
const ENTRIES: usize = 53;

impl Cluster {
    /// Appends entries that change no state, through a member other than `isolated`. Does nothing
    /// if the server needs no padding, and stops early if another fault makes requests fail.
    pub async fn pad_log(&self, isolated: u32) -> anyhow::Result<()> {
        if !self.template.needs_log_padding() {
            return Ok(());
        }
        let client = self.client((isolated + 1) % self.size(), ASK_DEADLINE)?;
        let mut writers = JoinSet::new();
        for client in std::iter::repeat_n(client, WRITERS) {
            writers.spawn(async move {
                let delete = Request::Delete(Delete { key: "absent".into(), ..Delete::default() });
                for _ in 0..ENTRIES {
                    if !matches!(client.call(&delete).await, Outcome::Ok { .. }) {
                        break;
                    }
                }
            });
        }
        writers.join_all().await;
        Ok(())
    }
}

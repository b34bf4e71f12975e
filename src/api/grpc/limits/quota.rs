//! The space quota, at the door: what a request would add is weighed before it is proposed, as etcd's `quota.go` does.
//! The store refuses writes by itself once the NOSPACE alarm is up; this is what raises it.
//!
//! A member whose disk has touched its reserve (`crate::reserve`) refuses at once what the alarm will refuse a moment later.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::api::grpc::Error;
use crate::base::mutants::{Mutant, planted};
use crate::proto::etcdserverpb as pb;
use crate::raft::Node;
use crate::raft::quota::used_bytes;
pub use crate::raft::quota::{lease_cost, put_cost, txn_cost};
use crate::state::{self, Command};

/// Refuses what would not fit. Shared by the KV and Lease services.
pub struct Quota {
    node: Arc<Node>,
    bytes_max: Option<u64>,
    /// Set while one caller raises the alarm, so that a burst of refused writes raises it once.
    raising: AtomicBool,
}

impl Quota {
    /// A quota of `bytes_max` bytes; `None` admits everything.
    pub fn new(node: Arc<Node>, bytes_max: Option<u64>) -> Self {
        Self { node, bytes_max, raising: AtomicBool::new(false) }
    }

    /// Admits a request that adds `cost` bytes, by [`put_cost`] and its like; one that adds none always passes.
    ///
    /// # Errors
    /// [`state::Error::NoSpace`], after the alarm was raised.
    pub async fn admit(&self, cost: u64) -> Result<(), Error> {
        if cost > 0 && self.node.disk_space().is_low() && !planted(Mutant::FullDiskFatal) {
            return Err(state::Error::NoSpace.into());
        }
        let Some(bytes_max) = self.bytes_max else { return Ok(()) };
        if cost == 0 || used_bytes(self.node.store()).saturating_add(cost) < bytes_max {
            return Ok(());
        }
        // Boxed, for it would make every put's future larger.
        Box::pin(self.raise_alarm()).await;
        Err(state::Error::NoSpace.into())
    }

    async fn raise_alarm(&self) {
        let member_id = self.node.status().member_id;
        let alarm = pb::AlarmMember { member_id, alarm: pb::AlarmType::Nospace.into() };
        if self.node.store().alarms().contains(&alarm) || self.raising.swap(true, Ordering::Relaxed) {
            return;
        }
        let _guard = ClearOnDrop(&self.raising);
        let used_bytes = used_bytes(self.node.store());
        tracing::warn!(member_id, used_bytes, "space quota exceeded, raising alarm NOSPACE");
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id,
            alarm: pb::AlarmType::Nospace.into(),
        };
        if let Err(error) = self.node.propose(Command::Alarm(request)).await {
            // The write is refused all the same, and the next one tries again.
            tracing::warn!(member_id, %error, "failed to raise the NOSPACE alarm");
        }
    }
}

/// Clears the flag, also when the caller that raises the alarm goes away.
struct ClearOnDrop<'a>(&'a AtomicBool);

impl Drop for ClearOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

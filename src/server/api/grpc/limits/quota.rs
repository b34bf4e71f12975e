//! Storage quota check. As in etcd's `quota.go`, the size of a write is estimated before it is
//! proposed. Exceeding the quota raises the NOSPACE alarm, after which the state machine rejects
//! writes too.
//!
//! A member whose disk is full (see `storage::disk_space`) rejects
//! writes without waiting for the alarm. Shortly before that, it paces them (`storage::write_budget`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kelson_base::proto::etcdserverpb as pb;
use kelson_base::{member_scope, memory_budget, os};
use kelson_store::state::{self, Command};
use kelson_store::storage::write_budget::WritePermit;
use tokio::sync::SemaphorePermit;

use super::copy_budget::{Copies, CopyBudget};
use crate::api::faults::Faults;
use crate::api::grpc::{Error, validate};
use crate::raft::quota::used_bytes;
use crate::raft::{self, Node};

pub(crate) use crate::raft::quota::{lease_cost, put_cost, txn_cost};

/// Rejects writes that would exceed the quota. Shared by the KV and Lease services.
pub struct Quota {
    node: Arc<Node>,
    bytes_max: Option<u64>,
    /// Set while an alarm proposal is in flight, so that a burst of rejected writes proposes only
    /// one.
    raising: AtomicBool,
    faults: Option<Arc<Faults>>,
    copy_budget: CopyBudget,
}

impl Quota {
    /// Creates a quota of `bytes_max` bytes. `None` disables it.
    pub fn new(node: Arc<Node>, bytes_max: Option<u64>) -> Self {
        Self { node, bytes_max, raising: AtomicBool::new(false), faults: None, copy_budget: CopyBudget::default() }
    }

    /// Lets a test cluster simulate a full disk.
    #[must_use]
    pub(crate) fn with_faults(self, faults: Option<Arc<Faults>>) -> Self {
        Self { faults, ..self }
    }

    /// Admits a request that may delete keys. An alarm does not stop those, although their tombstones
    /// take memory. The first one after a compaction always passes, so there is always a way out.
    ///
    /// # Errors
    /// Fails during an alarm, once half of the memory reserve is used.
    pub(crate) fn admit_delete(&self) -> Result<(), Error> {
        let store = self.node.store();
        // The memory of an embedding process says nothing about its member.
        if !memory_budget::is_tight() || member_scope::is_embedded() || store.alarms().is_empty() {
            return Ok(());
        }
        let bytes_max = memory_budget::limit_bytes() - memory_budget::RESERVE.bytes() as u64 / 2;
        let is_short = os::memory::ResidentSet::current().is_some_and(|resident| resident.anon_bytes > bytes_max);
        if is_short && store.compact_revision() < store.revision() {
            return Err(validate::Error::CompactionRequired.into());
        }
        Ok(())
    }

    /// Admits the values that a request copies to their memory budget. The caller keeps
    /// the permit until the request has been applied.
    ///
    /// # Errors
    /// See [`CopyBudget::admit`]. Times out if earlier writes hold the budget for too long.
    pub(crate) async fn admit_copies(&self, copies: Copies) -> Result<Option<SemaphorePermit<'_>>, Error> {
        if copies.bytes == 0 {
            return Ok(None);
        }
        let permit = Box::pin(tokio::time::timeout(self.node.request_timeout(), self.copy_budget.admit(copies))).await;
        permit.map_err(|_| raft::Error::Timeout)?.map(Some)
    }

    /// Admits a request that adds `cost` bytes, as estimated by functions such as [`put_cost`]. A
    /// cost of 0 always passes. The caller keeps the permit until the request has been applied.
    ///
    /// # Errors
    /// Returns [`state::Error::NoSpace`] if the disk is nearly full, or, after raising the alarm,
    /// if the quota is exceeded. Times out if earlier writes hold the budget for too long.
    pub(crate) async fn admit(&self, cost: u64) -> Result<Option<WritePermit<'_>>, Error> {
        // A spare only forwards the write, and the voters check their own space.
        if cost == 0 || self.node.is_learner() {
            return Ok(None);
        }
        let space = &self.node.storage().disk_space;
        if space.is_full() {
            return Err(state::Error::NoSpace.into());
        }
        // The rare paths are boxed, so that they do not enlarge every put's future.
        if !self.fits(cost) {
            Box::pin(self.raise_alarm()).await;
            return Err(state::Error::NoSpace.into());
        }
        let pace = self.node.storage().snapshots.dir().transfer_pace();
        if pace.is_behind() {
            Box::pin(pace.delay_write()).await;
        }
        let permit = match space.write_budget.try_acquire(cost) {
            Some(permit) => permit,
            None => Box::pin(self.wait_for_budget(cost)).await?,
        };
        Ok(Some(permit))
    }

    /// Without a quorum, the writes in flight use up the budget, so a timeout is not a full disk.
    async fn wait_for_budget(&self, cost: u64) -> Result<WritePermit<'_>, Error> {
        let space = &self.node.storage().disk_space;
        let permit = space.write_budget.acquire(cost, || space.is_full());
        let permit = tokio::time::timeout(self.node.request_timeout(), permit).await;
        Ok(permit.map_err(|_| raft::Error::Timeout)?.ok_or(state::Error::NoSpace)?)
    }

    fn fits(&self, cost: u64) -> bool {
        self.bytes_max.is_none_or(|bytes_max| used_bytes(self.node.store()).saturating_add(cost) < bytes_max)
            && self.faults.as_ref().is_none_or(|faults| !faults.is_disk_full.load(Ordering::SeqCst))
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
            // The write is rejected regardless, and the next write retries the alarm.
            tracing::warn!(member_id, %error, "failed to raise the NOSPACE alarm");
        }
    }
}

/// Clears a flag on drop, so that a cancelled request does not leave it set.
struct ClearOnDrop<'a>(&'a AtomicBool);

impl Drop for ClearOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

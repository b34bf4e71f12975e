//! Stops client writes before the disk or memory runs out. Runs as a background task of the server.
//!
//! The task raises the cluster-wide NOSPACE alarm when one of this member's file systems is full
//! (`storage::disk_space`), or the member nears `--memory-limit`. It clears the alarm when the shortage
//! ends. A learner only warns, because the voters do not depend on it. A member that cannot write its
//! files raises no alarm either, because no client could end its shortage.
//!
//! An operator can raise the same alarm. A marker file in the data directory ensures that this task
//! clears only its own, even after a restart. The leader clears the alarms of removed members. The
//! storage quota has an alarm of its own (`api::grpc::limits::quota_alarm`).

pub mod memory;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::Command;
use kelson_store::storage::fs::{Disk, OpenMode, parent_of};
use kelson_store::storage::write_gate::WriteGate;
use pb::alarm_request::AlarmAction;

use self::memory::MemoryGuard;
use crate::raft::guards::hang_monitor::Hang;
use crate::raft::{Error, Node};

/// Poll interval.
const INTERVAL: Duration = Duration::from_millis(250);
/// Delay after a failed proposal.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A file whose presence records that this task raised the alarm.
#[derive(Clone)]
pub struct AlarmMarker {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    write_gate: Arc<WriteGate>,
}

impl AlarmMarker {
    /// Creates a handle for the marker at `path`. Changes go through `write_gate`.
    pub fn new(disk: Arc<dyn Disk>, path: PathBuf, write_gate: Arc<WriteGate>) -> Self {
        Self { disk, path, write_gate }
    }

    fn exists(&self) -> bool {
        self.disk.exists(&self.path).unwrap_or(false)
    }

    /// Creates or removes the marker and waits for the result. Uses the blocking pool, because the
    /// disk may be busy or full.
    async fn set(&self, present: bool) {
        let marker = self.clone();
        let result = kelson_base::blocking::spawn(move || marker.set_blocking(present)).await;
        if let Err(error) = result.map_err(io::Error::other).and_then(|result| result) {
            tracing::warn!(
                %error,
                path = %self.path.display(),
                "cannot update the NOSPACE marker file; after a restart, the alarm may have to be disarmed manually"
            );
        }
    }

    /// The marker is empty, so it needs only a directory entry. That entry must survive a power
    /// failure, or the alarm would never be cleared.
    fn set_blocking(&self, present: bool) -> io::Result<()> {
        let _guard = self.write_gate.enter()?;
        match present {
            true => drop(self.disk.open(&self.path, OpenMode::Create)?),
            false => self.disk.remove(&self.path)?,
        }
        self.disk.sync_dir(parent_of(&self.path))
    }
}

/// Monitors disk space and memory until the future is dropped.
pub async fn run(node: Arc<Node>, marker: AlarmMarker, mut memory: MemoryGuard) -> ! {
    let mut owns_alarm = marker.exists();
    loop {
        let disk = node.storage().disk_space.shortage();
        let ram = memory.poll(&node);
        node.storage().disk_space.set_tmpfs_low(ram.as_ref().is_some_and(memory::Shortage::includes_tmpfs));
        node.storage().disk_space.set_memory_low(ram.is_some());
        let shortage = disk.map(|shortage| shortage.to_string()).or(ram.map(|shortage| shortage.to_string()));
        node.set_spare_memory(memory.spare_bytes());
        let member_id = node.status().member_id;
        let alarm = pb::AlarmMember { member_id, alarm: pb::AlarmType::Nospace.into() };
        let is_raised = node.store().stored_alarms().contains(&alarm);
        // A member that is about to stop must not leave its alarm behind.
        let shortage = shortage.filter(|_| !matches!(node.hang(), Some(Hang::Unwritable | Hang::Flush(_))));
        let transition = match &shortage {
            Some(_) if node.storage().flusher.failures().is_blocked() => None,
            Some(shortage) if !node.voters().contains(&member_id) => {
                tracing::warn!(%shortage, "this member does not vote and is short of space, so it may fall behind");
                None
            }
            Some(shortage) if !is_raised => {
                tracing::warn!(%shortage, "raising alarm NOSPACE: writes are rejected until space is freed");
                Some((member_id, AlarmAction::Activate))
            }
            // Clear the alarm even if it is not active yet. An earlier proposal may still commit
            // after a timeout or a restart.
            None if owns_alarm && !memory.is_reclaiming() => {
                tracing::info!("space is available again; clearing alarm NOSPACE");
                Some((member_id, AlarmAction::Deactivate))
            }
            Some(_) | None => None,
        };
        let is_clearing = matches!(transition, Some((_, AlarmAction::Deactivate)));
        let Some((member_id, action)) = transition.or_else(|| orphaned_alarm(&node)) else {
            tokio::time::sleep(node.meter().clock.until_next(INTERVAL)).await;
            continue;
        };
        if action == AlarmAction::Activate && !owns_alarm {
            marker.set(true).await;
            owns_alarm = true;
        }
        if let Err(error) = propose(&node, member_id, action).await {
            tracing::warn!(%error, "cannot update alarm NOSPACE; will retry");
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else if is_clearing {
            marker.set(false).await;
            owns_alarm = false;
        }
    }
}

/// On the leader, finds a NOSPACE alarm of a removed member. Operators often remove a member with a
/// full disk, and its alarm would then block writes forever.
fn orphaned_alarm(node: &Node) -> Option<(u64, AlarmAction)> {
    if !node.is_leader() {
        return None;
    }
    let mut alarms = node.store().stored_alarms().into_iter();
    let orphan =
        alarms.find(|alarm| alarm.alarm == pb::AlarmType::Nospace as i32 && node.is_removed(alarm.member_id))?;
    tracing::info!(member_id = format!("{:x}", orphan.member_id), "clearing alarm NOSPACE of a removed member");
    Some((orphan.member_id, AlarmAction::Deactivate))
}

async fn propose(node: &Node, member_id: u64, action: AlarmAction) -> Result<(), Error> {
    let alarm = pb::AlarmRequest { action: action.into(), member_id, alarm: pb::AlarmType::Nospace.into() };
    node.propose(Command::Alarm(alarm)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_store::storage::fs::SimDisk;

    /// Without the marker, writes would be rejected until an operator disarms the alarm.
    #[tokio::test]
    async fn marker_survives_a_power_cut() {
        let disk = SimDisk::new();
        let marker = AlarmMarker::new(Arc::new(disk.clone()), "/nospace".into(), Arc::default());
        for present in [true, false] {
            marker.set(present).await;
            disk.crash(0.0, 1);
            assert_eq!(marker.exists(), present);
        }
    }
}

//! Ends the clients' writes while disk and memory still have a reserve: raises the alarm NOSPACE, which every member obeys, when
//! a file system of this member has less left than `--disk-reserve-bytes`, or its process comes near `--memory-limit`, and
//! lowers it when there is room again.
//!
//! The alarm is the same as the quota's (`rpc::quota`), and an operator's `alarm disarm` does not tell them apart. So that
//! this member lowers only what it raised itself, also after a restart, it leaves a marker file in the data directory meanwhile.
//! The leader lowers what removed members have left behind.

pub mod memory;
mod system_limit;

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use self::memory::Memory;
use crate::base::mutants::{Mutant, planted};
use crate::proto::etcdserverpb as pb;
use crate::raft::{Error, Node};
use crate::state::Command;
use crate::storage::fs::{Disk, Open, parent_of};
use crate::storage::write_gate::Workplace;
use pb::alarm_request::AlarmAction;

/// How often disk and memory are looked at: often enough for a disk that fills as fast as it writes.
const INTERVAL: Duration = Duration::from_millis(250);
/// Pause after a proposal that failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The marker file that says who raised the alarm.
#[derive(Clone)]
pub struct Marker {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    workplace: Arc<Workplace>,
}

impl Marker {
    /// At `path`, among the files of that workplace.
    pub fn new(disk: Arc<dyn Disk>, path: PathBuf, workplace: Arc<Workplace>) -> Self {
        Self { disk, path, workplace }
    }

    fn is_there(&self) -> bool {
        self.disk.exists(&self.path).unwrap_or(false)
    }

    /// On a helper thread, for the disk may be busy, or full; it is done on return.
    async fn set(&self, is_there: bool) {
        let marker = self.clone();
        let set = crate::base::blocking::spawn(move || marker.change(is_there)).await;
        if let Err(error) = set.map_err(io::Error::other).and_then(|set| set) {
            tracing::warn!(%error, path = %self.path.display(), "whose alarm NOSPACE is will not be known after a restart");
        }
    }

    /// An empty file takes no room but for its name, which a power cut must not take: nobody else lowers the alarm.
    fn change(&self, is_there: bool) -> io::Result<()> {
        let _present = self.workplace.enter()?;
        match is_there {
            true => drop(self.disk.open(&self.path, Open::Create)?),
            false => self.disk.remove(&self.path)?,
        }
        self.disk.sync_dir(parent_of(&self.path))
    }
}

/// Looks after the reserve for ever.
pub async fn run(node: Arc<Node>, marker: Marker, mut memory: Memory) -> Infallible {
    let mut is_mine = marker.is_there();
    loop {
        let disk = node.room().look().filter(|_| !planted(Mutant::FullDiskFatal));
        let ram = memory.poll();
        node.room().set_tmpfs_short(ram.as_ref().is_some_and(memory::Shortage::includes_tmpfs));
        let shortage = disk.map(|shortage| shortage.to_string()).or(ram.map(|shortage| shortage.to_string()));
        node.note_spare_memory(memory.spare_bytes());
        let member_id = node.status().member_id;
        let alarm = pb::AlarmMember { member_id, alarm: pb::AlarmType::Nospace.into() };
        let is_raised = node.store().alarms().contains(&alarm);
        let wanted = match &shortage {
            Some(shortage) if !is_raised => {
                tracing::warn!(%shortage, "raising alarm NOSPACE: writes are refused until there is room");
                Some((member_id, AlarmAction::Activate))
            }
            // Also one that is not raised yet: this member may have proposed it and ended, or have had no answer.
            None if is_mine => {
                tracing::info!("there is room again, lowering alarm NOSPACE");
                Some((member_id, AlarmAction::Deactivate))
            }
            Some(_) | None => None,
        };
        let is_lowered = matches!(wanted, Some((_, AlarmAction::Deactivate)));
        let Some((member_id, action)) = wanted.or_else(|| left_behind(&node)) else {
            tokio::time::sleep(node.meter().clock.until_next(INTERVAL)).await;
            continue;
        };
        if action == AlarmAction::Activate && !is_mine {
            marker.set(true).await;
            is_mine = true;
        }
        if let Err(error) = propose(&node, member_id, action).await {
            tracing::warn!(%error, "the alarm NOSPACE is not changed yet");
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else if is_lowered {
            marker.set(false).await;
            is_mine = false;
        }
    }
}

/// The alarm of a member that was removed meanwhile, as one with a full disk often is, and will not lower it any more: writes
/// would be refused for ever.
fn left_behind(node: &Node) -> Option<(u64, AlarmAction)> {
    if !node.is_leader() {
        return None;
    }
    let mut alarms = node.store().alarms().into_iter();
    let left = alarms.find(|alarm| alarm.alarm == pb::AlarmType::Nospace as i32 && node.is_removed(alarm.member_id))?;
    tracing::info!(member_id = format!("{:x}", left.member_id), "lowering alarm NOSPACE of a member that was removed");
    Some((left.member_id, AlarmAction::Deactivate))
}

async fn propose(node: &Node, member_id: u64, action: AlarmAction) -> Result<(), Error> {
    let alarm = pb::AlarmRequest { action: action.into(), member_id, alarm: pb::AlarmType::Nospace.into() };
    node.propose(Command::Alarm(alarm)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::fs::SimDisk;

    /// The alarm stayed up, and writes were refused until somebody disarmed it.
    #[tokio::test]
    async fn whose_alarm_it_is_is_known_after_a_power_cut() {
        let disk = SimDisk::new();
        let marker = Marker::new(Arc::new(disk.clone()), "/nospace".into(), Arc::default());
        for is_there in [true, false] {
            marker.set(is_there).await;
            disk.crash(0.0, 1);
            assert_eq!(marker.is_there(), is_there);
        }
    }
}

//! Judges a self-healing cluster: which disks the nemesis may wipe, and when a repair is complete.

use std::collections::BTreeSet;

use crate::cluster::Cluster;
use crate::plan::Kind;

/// The priority of a member without `--leader-priority`.
const DEFAULT_PRIORITY: u32 = 1;

/// Returns the leader's slot and the voters, if the leader has applied every committed entry and
/// its membership is not joint.
fn settled(cluster: &Cluster) -> Option<(usize, BTreeSet<u64>)> {
    let committed = cluster.world.monitor.committed();
    let (slot, leader) =
        cluster.nodes().into_iter().find(|(_, node)| node.is_leader() && node.status().applied_index >= committed)?;
    Some((slot, leader.settled_voters()?))
}

/// Returns the slots that hold the data of `voters`.
fn slots_of(cluster: &Cluster, voters: &BTreeSet<u64>) -> Vec<usize> {
    let holders = cluster.slots.iter().filter(|slot| slot.member_id().is_some_and(|id| voters.contains(&id)));
    holders.map(|slot| slot.number).collect()
}

/// Returns true if a majority of the voters keeps its data without `slot`. No protocol can repair
/// a greater loss.
pub fn may_wipe(cluster: &Cluster, slot: usize) -> bool {
    let Some((_, voters)) = settled(cluster) else { return false };
    let intact = slots_of(cluster, &voters).into_iter().filter(|other| *other != slot).count();
    // Wiped learners count too, because their promotion may be in flight.
    let wiped = cluster.slots.iter().filter(|other| other.number == slot || other.member_id().is_none()).count();
    intact > voters.len() / 2 && intact > wiped && wiped <= cluster.world.plan.members / 2
}

/// Checks that every machine is a member again, that the initial number of them vote, and that the
/// preferred voter leads. The error is the first unmet condition.
pub fn check_complete(cluster: &Cluster) -> Result<(), &'static str> {
    let plan = &cluster.world.plan;
    if !plan.self_heals {
        return Ok(());
    }
    let (leader, voters) = settled(cluster).ok_or("no leader has a settled membership")?;
    let members: BTreeSet<u64> = cluster.members().unwrap_or_default().iter().map(|member| member.id).collect();
    if members.len() != plan.slots || slots_of(cluster, &members).len() != plan.slots {
        return Err("the members are not exactly the machines");
    }
    if voters.len() != plan.members {
        return Err("the number of voters has changed");
    }
    // A member that handed over because of its disk rightly stays a follower for minutes.
    let has_disk_faults = plan.kinds.iter().any(|kind| matches!(kind, Kind::SlowDisk | Kind::DiskFull));
    let priority = |slot: usize| cluster.slots[slot].priority.lock().unwrap_or(DEFAULT_PRIORITY);
    if !has_disk_faults && slots_of(cluster, &voters).into_iter().any(|slot| priority(slot) > priority(leader)) {
        return Err("a voter has a higher priority than the leader");
    }
    Ok(())
}

//! The member list by machine, for clusters that repair themselves. A machine keeps its peer URL,
//! but its member ID changes with every repair.

use std::collections::BTreeMap;

use tokio::task::JoinSet;

use super::{Cluster, PROBE_TIMEOUT};
use crate::client::{Client, MemberInfo};

/// The result of a linearizable `MemberList`. A joining member counts as a learner.
pub struct Membership {
    /// The voter that responded.
    pub client: Client,
    members: BTreeMap<u32, MemberInfo>,
}

impl Membership {
    /// Returns the member ID of a machine, if it is listed.
    pub fn id(&self, member: u32) -> Option<u64> {
        self.members.get(&member).map(|listed| listed.id)
    }

    /// Returns the machines that vote, in ascending order.
    pub fn voters(&self) -> Vec<u32> {
        self.members.iter().filter(|(_, listed)| !listed.learner).map(|(member, _)| *member).collect()
    }
}

/// A state that a repair reaches.
#[derive(Clone, Copy, Debug)]
pub enum Goal {
    /// Every initial machine votes and serves linearizable reads.
    AllVote,
    /// The machine is listed under another ID than this one.
    NewId(u32, u64),
    /// The machine runs under its listed ID and has applied every write.
    CaughtUp(u32),
    /// The machine is not listed, and the number of voters is the initial one.
    Replaced(u32),
    /// The machine is the leader.
    Leads(u32),
    /// The spare's machine is listed. Polling requests that, because a cluster without peer
    /// certificates admits no unknown URL.
    SpareAdded,
    /// The spare's machine is not listed. Polling requests its removal.
    SpareRemoved,
}

impl Cluster {
    /// Returns the first member list that any member provides, or `None` without a quorum.
    pub async fn membership(&self) -> Option<Membership> {
        let mut requests = JoinSet::new();
        for member in (0..self.machines()).filter(|member| self.pid(*member).is_some()) {
            let client = self.client(member, PROBE_TIMEOUT).ok()?;
            let plaintext = self.plaintext(member);
            requests.spawn(async move {
                let list = client.members().await.ok()?;
                let voter_ids = client.voter_ids(plaintext).await.ok()?;
                Some((list, voter_ids, client))
            });
        }
        while let Some(response) = requests.join_next().await {
            let Ok(Some((list, voter_ids, client))) = response else { continue };
            let entry = |member: u32| {
                let listed = list.iter().find(|listed| listed.peer_urls.contains(&self.peer_url(member)))?;
                Some((member, MemberInfo { learner: !voter_ids.contains(&listed.id), ..listed.clone() }))
            };
            return Some(Membership { client, members: (0..self.machines()).filter_map(entry).collect() });
        }
        None
    }

    /// Checks once whether the cluster has reached `goal`.
    pub async fn poll(&self, goal: Goal) -> bool {
        let Some(list) = self.membership().await else { return false };
        match goal {
            Goal::AllVote => {
                let mut is_reached = list.voters().into_iter().eq(0..self.size());
                for member in 0..self.size() {
                    is_reached = is_reached && self.answers(member).await;
                }
                is_reached
            }
            Goal::NewId(member, old) => list.id(member).is_some_and(|id| id != old),
            Goal::CaughtUp(member) => {
                let Ok(head) = list.client.head().await else { return false };
                // Followers learn of a commit slightly later than the leader.
                tokio::time::sleep(super::POLL).await;
                let status = self.member_status(member).await;
                status.is_some_and(|status| Some(status.member) == list.id(member) && status.revision >= head)
            }
            Goal::Replaced(member) => list.id(member).is_none() && list.voters().len() == self.size() as usize,
            Goal::Leads(member) => self.leader().await.is_some_and(|(leader, _)| leader == member),
            Goal::SpareAdded => {
                let url = self.peer_url(self.spare());
                list.id(self.spare()).is_some() || list.client.add_member(&url, true).await.is_ok()
            }
            Goal::SpareRemoved => match list.id(self.spare()) {
                Some(id) => list.client.remove_member(id).await.is_ok(),
                None => true,
            },
        }
    }
}

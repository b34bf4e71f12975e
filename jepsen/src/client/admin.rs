//! Administrative RPCs for the nemeses: status, membership, leadership transfer, defragmentation
//! and snapshots. None is retried.

use super::{AuthChannel, Client, Error, RESPONSE_BYTES_MAX, revision};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::auth_client::AuthClient;
use crate::proto::etcdserverpb::cluster_client::ClusterClient;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;

/// A member's Status response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's ID.
    pub member: u64,
    /// The leader's ID, or 0 if there is none.
    pub leader: u64,
    /// The Raft term.
    pub term: u64,
    /// The member's current revision.
    pub revision: i64,
}

/// An entry in the member list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// The member's ID.
    pub id: u64,
    /// The member's peer URLs.
    pub peer_urls: Vec<String>,
    /// True for a learner.
    pub learner: bool,
}

impl Client {
    fn maintenance(&self) -> MaintenanceClient<AuthChannel> {
        MaintenanceClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    fn cluster(&self) -> ClusterClient<AuthChannel> {
        ClusterClient::new(self.channel.clone())
    }

    /// Returns the member's local status, which may be stale.
    pub async fn member_status(&self) -> Result<MemberStatus, Error> {
        let mut client = self.maintenance();
        let answer = self.within(client.status(pb::StatusRequest {})).await?.into_inner();
        let member = answer.header.as_ref().map_or(0, |header| header.member_id);
        Ok(MemberStatus { member, leader: answer.leader, term: answer.raft_term, revision: revision(answer.header) })
    }

    /// Returns the index of the last Raft entry that the member has applied.
    pub async fn applied_index(&self) -> Result<u64, Error> {
        let mut client = self.maintenance();
        Ok(self.within(client.status(pb::StatusRequest {})).await?.into_inner().raft_applied_index)
    }

    /// Transfers leadership to member `to`. Must be sent to the leader.
    pub async fn move_leader(&self, to: u64) -> Result<(), Error> {
        let mut client = self.maintenance();
        self.within(client.move_leader(pb::MoveLeaderRequest { target_id: to })).await.map(drop)
    }

    /// Defragments the member's backend.
    pub async fn defragment(&self) -> Result<(), Error> {
        let mut client = self.maintenance();
        self.within(client.defragment(pb::DefragmentRequest {})).await.map(drop)
    }

    /// Downloads a snapshot file. The timeout applies to each chunk.
    pub async fn snapshot(&self) -> Result<Vec<u8>, Error> {
        let mut client = self.maintenance();
        let mut pieces = self.within(client.snapshot(pb::SnapshotRequest {})).await?.into_inner();
        let mut bytes = Vec::new();
        while let Some(piece) = self.within(pieces.message()).await? {
            bytes.extend_from_slice(&piece.blob);
        }
        Ok(bytes)
    }

    /// Lists the members with a linearizable read.
    pub async fn members(&self) -> Result<Vec<MemberInfo>, Error> {
        let mut client = self.cluster();
        let answer = self.within(client.member_list(pb::MemberListRequest { linearizable: true })).await?.into_inner();
        let listed = |one: pb::Member| MemberInfo { id: one.id, peer_urls: one.peer_ur_ls, learner: one.is_learner };
        Ok(answer.members.into_iter().map(listed).collect())
    }

    /// Removes a member.
    pub async fn remove_member(&self, id: u64) -> Result<(), Error> {
        let mut client = self.cluster();
        self.within(client.member_remove(pb::MemberRemoveRequest { id })).await.map(drop)
    }

    /// Adds a member and returns its ID.
    pub async fn add_member(&self, peer_url: &str, learner: bool) -> Result<u64, Error> {
        let mut client = self.cluster();
        let request = pb::MemberAddRequest { peer_ur_ls: vec![peer_url.to_owned()], is_learner: learner };
        let answer = self.within(client.member_add(request)).await?.into_inner();
        answer.member.map(|member| member.id).ok_or_else(|| Error::Contract("MemberAdd returned no member".into()))
    }

    /// Replaces a member's peer URLs.
    pub async fn update_member(&self, id: u64, peer_url: &str) -> Result<(), Error> {
        let mut client = self.cluster();
        let request = pb::MemberUpdateRequest { id, peer_ur_ls: vec![peer_url.to_owned()] };
        self.within(client.member_update(request)).await.map(drop)
    }

    /// Returns true if the server reports an auth change, a lease or an alarm. None of them raises
    /// the revision.
    pub async fn reports_metadata(&self) -> bool {
        let (mut auth, mut maintenance) = (AuthClient::new(self.channel.clone()), self.maintenance());
        let status = self.within(auth.auth_status(pb::AuthStatusRequest {})).await;
        let alarms = self.within(maintenance.alarm(pb::AlarmRequest::default())).await;
        status.is_ok_and(|status| status.get_ref().auth_revision > 1)
            || alarms.is_ok_and(|alarms| !alarms.get_ref().alarms.is_empty())
            || self.leases().await.is_ok_and(|leases| !leases.is_empty())
    }

    /// Promotes a learner to a voter.
    pub async fn promote_member(&self, id: u64) -> Result<(), Error> {
        let mut client = self.cluster();
        self.within(client.member_promote(pb::MemberPromoteRequest { id })).await.map(drop)
    }
}

//! Replicated records of the members that may return as spares. The leader commits a reservation
//! before it replaces a member, which distinguishes that removal from an operator's.
//!
//! A reservation is a record with peer URLs among the published member attributes. Every release
//! stores those in the same way, and members publish no peer URLs. Its key is the bitwise complement
//! of the member's ID, because a member that restarts during its replacement may overwrite its own
//! record. IDs are 64-bit hashes, so a collision is as unlikely as one between two members.

use kelson_base::proto::etcdserverpb as pb;
use kelson_store::persist::raft_types::LogId;
use kelson_store::state::Command;

use super::view::{Member, View};
use crate::raft::{self, Node};

/// Returns the ID, name and peer URLs of each member with a reservation.
pub(super) fn list(node: &Node) -> Vec<pb::Member> {
    let records = node.store().members().into_iter().filter(|record| !record.peer_ur_ls.is_empty());
    records.map(|record| pb::Member { id: !record.id, ..record }).collect()
}

/// Commits a reservation for `member`.
pub(super) async fn create(node: &Node, member: &Member) -> Result<(), raft::Error> {
    write(node, member.id, member.name.clone(), member.peer_urls.clone()).await
}

/// Ends the reservations of members that are back, so that an operator can remove them for good.
/// `base` is the log ID of the membership in `view`.
pub(super) async fn release_returned(node: &Node, view: &View, base: LogId) -> Result<(), raft::Error> {
    for reserved in list(node) {
        let holder = view.members.iter().find(|member| member.has_any_url(&reserved.peer_ur_ls));
        let is_back = holder.is_some_and(|holder| holder.id != reserved.id || holder.health.is_reachable);
        // A replacement that timed out may still be in the log, and then needs its reservation.
        if is_back && node.is_latest_membership(base).await? {
            write(node, reserved.id, String::new(), Vec::new()).await?;
        }
    }
    Ok(())
}

async fn write(node: &Node, member_id: u64, name: String, peer_urls: Vec<String>) -> Result<(), raft::Error> {
    let record = pb::Member { id: !member_id, name, peer_ur_ls: peer_urls, ..pb::Member::default() };
    node.propose_as_leader(Command::Publish(record)).await.map(drop)
}

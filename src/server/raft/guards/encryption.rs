//! Encryption guard: keeps the data of an encrypted cluster off the disk of a member without a key
//! setting. A key file that begins with `none` is such a setting, and accepts plaintext.
//!
//! A member that has never served takes no message from a peer that encrypts, and exits. One that has
//! served holds plaintext already, and must keep running while an operator enables encryption member
//! by member. `bootstrap::cluster_guards` refuses its next start once all other voters encrypt. If they
//! are down at that start, the member exits when they return.

use std::collections::BTreeSet;

use crate::raft::replica::Replica;
use crate::raft::transport::Peer;

/// Returns true if this member would store the data of `sender` unencrypted without being told to.
pub(in crate::raft) fn lacks_key_for(replica: &Replica, sender: &Peer) -> bool {
    sender.is_encrypted()
        && replica.storage.wal.cipher().is_none()
        && replica.identity.lineage.borrow().as_ref().is_some_and(|own| own.is_new)
}

/// Returns the reason why this member must exit, if any.
pub(in crate::raft) fn failure(replica: &Replica) -> Option<String> {
    if replica.storage.wal.cipher().is_some() {
        return None;
    }
    let peers = replica.peers.all();
    if let Some(peer) = peers.iter().find(|peer| lacks_key_for(replica, peer)) {
        return Some(describe(&format!("member {:x} encrypts its data", peer.id)));
    }
    let encrypted: BTreeSet<u64> =
        peers.iter().filter(|peer| peer.is_encrypted() && !peer.was_unencrypted()).map(|peer| peer.id).collect();
    if encrypted.is_empty() {
        return None;
    }
    let mut others = replica.voters();
    others.remove(&replica.identity.member_id);
    (!others.is_empty() && others.is_subset(&encrypted)).then(|| describe("all other voters encrypt their data"))
}

/// States the fault that `evidence` shows, and the ways on.
pub(crate) fn describe(evidence: &str) -> String {
    format!(
        "this member has no encryption key, but {evidence}: set --encryption-key-file or --encryption-kms. To store \
         the data unencrypted on this member, give it a key file whose first line is none"
    )
}

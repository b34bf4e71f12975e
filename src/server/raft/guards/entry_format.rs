//! Entry format gate: keeps a command out of the log unless every member can decode it. Called by
//! `Proposer::propose`.
//!
//! A committed command cannot be skipped, so a member that cannot decode it exits, and exits again
//! on every restart. Each command therefore declares the format it needs (`Command::entry_format`),
//! and each member reports the format it supports. A command above the first format triggers a
//! query of all other members, including learners. An unreachable member fails the check, because
//! it may return with an older binary.
//!
//! The result is not stored, so a cluster can be downgraded until a new format is actually used.
//! This suits rare commands. A format needed by every write would have to be enabled once, by an
//! entry that passes this gate.

use futures_util::future::join_all;
use kelson_base::proto::peer::ConfirmRequest;

use crate::raft::error::Error;
use crate::raft::reads::Reads;
use crate::raft::replica::Replica;

/// Checks that every current member supports `format`. Members added later are not checked.
///
/// # Errors
/// [`Error::Unreadable`], or any error of `Reads::read_barrier`.
pub(in crate::raft) async fn check_entry_format(replica: &Replica, reads: &Reads, format: u32) -> Result<(), Error> {
    // The local membership may lack a recently added member.
    reads.read_barrier().await?;
    let others = replica.members().into_iter().map(|member| member.id).filter(|id| *id != replica.identity.member_id);
    let reports = join_all(others.map(|id| async move { (id, query_entry_format(replica, id).await) })).await;
    check(format, &reports)
}

/// Returns the format that member `id` supports, or `None` if it does not respond.
async fn query_entry_format(replica: &Replica, id: u64) -> Option<u32> {
    let peer = replica.peers.get(id)?;
    let request = ConfirmRequest { envelope: peer.envelope(), ..ConfirmRequest::default() };
    let response = peer.call_control(peer.response_timeout * 2, &request).await;
    response.ok().map(|response| response.entry_format)
}

/// Checks that every reported format is at least `format`.
fn check(format: u32, reports: &[(u64, Option<u32>)]) -> Result<(), Error> {
    let can_decode = |supported: Option<u32>| supported.is_some_and(|supported| supported >= format);
    reports.iter().find(|(_, supported)| !can_decode(*supported)).map_or(Ok(()), |(id, _)| Err(Error::Unreadable(*id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_requires_support_from_every_member() {
        assert_eq!(check(2, &[]), Ok(()));
        assert_eq!(check(2, &[(7, Some(2)), (8, Some(3))]), Ok(()));
        for supported in [None, Some(0), Some(1)] {
            assert_eq!(check(2, &[(7, Some(2)), (8, supported)]), Err(Error::Unreadable(8)), "{supported:?}");
        }
        assert_eq!(check(3, &[(7, Some(2)), (8, Some(3))]), Err(Error::Unreadable(7)));
    }
}

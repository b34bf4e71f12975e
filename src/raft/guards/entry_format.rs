//! The gate before the log: what an older member could not read is not proposed while there may be one. Called by [`Node::propose`].
//!
//! A member ends at a committed command that it cannot read, and again at each start, for it cannot be passed over. So each command says
//! which format it takes (`Command::entry_format`), and each member which one it reads. For a command above the first format all other
//! members are asked, learners too, and one that is away counts as one that cannot read it: it may come back with an older program.
//!
//! Nothing is remembered, so that a cluster can go back for as long as nobody has used anything new. That suits commands which are
//! seldom. One that every write needs would have to be switched on once, by an entry that passes this gate.

use futures_util::future::join_all;

use crate::proto::peer::ConfirmRequest;
use crate::raft::Node;
use crate::raft::error::Error;

impl Node {
    /// Returns when every member has said that it reads entries of this format. One that is added afterwards is not asked.
    ///
    /// # Errors
    /// [`Error::Unreadable`]; what [`Node::read_barrier`] gives.
    pub(crate) async fn check_entry_format(&self, format: u32) -> Result<(), Error> {
        // This member may be the last to hear of a new one.
        self.read_barrier().await?;
        let others = self.members().into_iter().map(|member| member.id).filter(|id| *id != self.identity.member_id);
        let reports = join_all(others.map(|id| async move { (id, self.query_entry_format(id).await) })).await;
        check(format, &reports)
    }

    /// What a member says that it reads; `None` when it does not answer.
    async fn query_entry_format(&self, id: u64) -> Option<u32> {
        let peer = self.peers.get(id)?;
        let request = ConfirmRequest { envelope: peer.envelope(), ..ConfirmRequest::default() };
        let response = peer.call_control(peer.response_timeout * 2, &request).await;
        response.ok().map(|response| response.entry_format)
    }
}

/// Whether all members read a format, by what each has told. A build from before members told it says 0.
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

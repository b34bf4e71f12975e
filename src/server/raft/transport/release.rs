//! Recognizes a peer whose release is too old to share a cluster with this one. A rolling upgrade starts
//! from the previous release, so the protocol has no fallback for anything older.
//!
//! `Peer` exchanges no Raft messages with such a member. `bootstrap::cluster_guards` also refuses to
//! convert a data directory beside one.

use kelson_base::proto::peer::ConfirmResponse;

/// The oldest release that may run beside this one.
const PREVIOUS_RELEASE: &str = "0.3.0";
/// The entry format that [`PREVIOUS_RELEASE`] reports. Every older release reports a lower one.
const PREVIOUS_ENTRY_FORMAT: u32 = 3;

/// Returns true if `response` comes from a release that is too old. A member that is still repairing
/// its data reports neither a format nor a vote, and the first release reports only the vote.
pub(crate) fn is_outdated(response: &ConfirmResponse) -> bool {
    response.entry_format < PREVIOUS_ENTRY_FORMAT && (response.entry_format != 0 || response.vote.is_some())
}

/// States that `member` is too old, and names the ways on.
pub(crate) fn describe_outdated(member: &str) -> String {
    format!(
        "member {member} runs a release before {PREVIOUS_RELEASE}, and cannot share a cluster with this one: upgrade \
         all members to {PREVIOUS_RELEASE} first, or stop them all and start them with this release"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_store::state::command::ENTRY_FORMAT;

    #[test]
    fn only_releases_before_the_previous_one_are_outdated() {
        for (entry_format, has_vote, expected) in
            [(0, true, true), (2, false, true), (3, true, false), (ENTRY_FORMAT, true, false), (0, false, false)]
        {
            let response =
                ConfirmResponse { entry_format, vote: has_vote.then(Default::default), ..Default::default() };
            assert_eq!(is_outdated(&response), expected, "{response:?}");
        }
    }
}

//! Converts between openraft's messages and their protobuf form in `proto::peer`. Used by
//! `raft::network` and `peer_handler`. Decoding validates its input, because peer messages
//! are untrusted.

use kelson_base::proto::peer;
use kelson_store::persist::raft_types::{Entry, LogId, TypeConfig, Vote, log_id};
use kelson_store::persist::wal_entry::{from_wal_entry, to_wal_entry};
use kelson_store::storage::wal::{INDEX_MAX, LogEntry};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use openraft::vote::RaftLeaderId as _;

/// The error for a peer message with a missing or invalid field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed peer message: {0}")]
pub struct Malformed(pub String);

/// Encodes a vote.
pub(crate) fn encode_vote(vote: &Vote) -> peer::Ballot {
    let leader = vote.leader_id();
    peer::Ballot { term: leader.term(), member_id: *leader.node_id(), committed: vote.is_committed() }
}

/// Decodes a vote. Fails if it is missing or its term is out of range.
pub(crate) fn decode_vote(ballot: Option<peer::Ballot>) -> Result<Vote, Malformed> {
    let ballot = ballot.ok_or_else(|| Malformed("no vote".to_owned()))?;
    if ballot.term > INDEX_MAX {
        return Err(Malformed(format!("a vote in term {} is out of range", ballot.term)));
    }
    Ok(if ballot.committed {
        Vote::new_committed(ballot.term, ballot.member_id)
    } else {
        Vote::new(ballot.term, ballot.member_id)
    })
}

/// Encodes a log ID.
pub(crate) fn encode_log_id(id: LogId) -> peer::LogId {
    peer::LogId { term: id.leader_id.term, index: id.index }
}

/// Decodes a log ID. Does not check its range.
pub(crate) fn decode_log_id(id: peer::LogId) -> LogId {
    log_id(id.term, id.index)
}

/// Checks that all indexes and terms are in the valid range.
fn check_ids(ids: impl IntoIterator<Item = Option<LogId>>) -> Result<(), Malformed> {
    let is_out_of_range = |id: &LogId| id.index > INDEX_MAX || id.leader_id.term > INDEX_MAX;
    match ids.into_iter().flatten().find(is_out_of_range) {
        Some(id) => Err(Malformed(format!("log ID {id} is out of range"))),
        None => Ok(()),
    }
}

/// Encodes an AppendEntries request. On a stream, only the first request has an envelope.
pub(crate) fn encode_append(
    envelope: Option<peer::Envelope>,
    request: AppendEntriesRequest<TypeConfig>,
) -> peer::AppendRequest {
    let entries = request.entries.into_iter().map(encode_entry).collect();
    peer::AppendRequest {
        envelope,
        vote: Some(encode_vote(&request.vote)),
        previous: request.prev_log_id.map(encode_log_id),
        committed: request.leader_commit.map(encode_log_id),
        entries,
        is_commit_notice: false,
    }
}

fn encode_entry(entry: Entry) -> peer::Entry {
    let LogEntry { index, term, kind, payload } = to_wal_entry(entry);
    peer::Entry { term, index, kind: u32::from(kind), payload }
}

/// Decodes an AppendEntries request. Fails on an invalid vote, log ID or entry, or if the entries
/// are not consecutive.
pub(crate) fn decode_append(request: peer::AppendRequest) -> Result<AppendEntriesRequest<TypeConfig>, Malformed> {
    if request.is_commit_notice && !request.entries.is_empty() {
        return Err(Malformed("a commit notice with entries".to_owned()));
    }
    let entries = request.entries.into_iter().map(decode_entry).collect::<Result<Vec<_>, _>>()?;
    let (previous, committed) = (request.previous.map(decode_log_id), request.committed.map(decode_log_id));
    // Entries must be consecutive, so checking the first and the last suffices.
    check_ids([
        previous,
        committed,
        entries.first().map(|entry| entry.log_id),
        entries.last().map(|entry| entry.log_id),
    ])?;
    let are_consecutive =
        entries.windows(2).all(|pair| pair[0].log_id.index.checked_add(1) == Some(pair[1].log_id.index));
    let next_index = previous.map_or(0, |id| id.index + 1);
    if !are_consecutive || entries.first().is_some_and(|first| first.log_id.index != next_index) {
        return Err(Malformed("entries are not consecutive".to_owned()));
    }
    Ok(AppendEntriesRequest {
        vote: decode_vote(request.vote)?,
        prev_log_id: previous,
        leader_commit: committed,
        entries,
    })
}

fn decode_entry(entry: peer::Entry) -> Result<Entry, Malformed> {
    let peer::Entry { term, index, kind, payload } = entry;
    let kind = u8::try_from(kind).map_err(|_| Malformed(format!("entry {index} has unknown kind {kind}")))?;
    from_wal_entry(LogEntry { index, term, kind, payload }).map_err(|error| Malformed(error.to_string()))
}

/// Returns the last log ID that a follower has after it accepts `request`.
pub(crate) fn last_log_id(request: &peer::AppendRequest) -> Option<LogId> {
    let newest = request.entries.last().map(|entry| log_id(entry.term, entry.index));
    newest.or(request.previous.map(decode_log_id))
}

/// Returns the total payload size of `request`, for flow control.
pub(crate) fn payload_bytes(request: &peer::AppendRequest) -> usize {
    request.entries.iter().map(|entry| entry.payload.len()).sum()
}

/// Encodes an AppendEntries response. The protocol has no conflict hints, so the leader finds the
/// last common entry by binary search.
pub fn encode_append_response(result: AppendResult<TypeConfig>) -> peer::AppendResponse {
    let response = peer::AppendResponse { accepts_commit_notices: true, ..Default::default() };
    match result {
        Ok(matching) => peer::AppendResponse { matching: matching.map(encode_log_id), ..response },
        Err(AppendError::Conflict { log_id: at, .. }) => {
            peer::AppendResponse { conflict: Some(encode_log_id(at)), ..response }
        }
        Err(AppendError::HigherVote(higher)) => peer::AppendResponse { higher: Some(encode_vote(&higher)), ..response },
    }
}

/// Decodes an AppendEntries response. Fails on an invalid vote.
pub fn decode_append_response(response: peer::AppendResponse) -> Result<AppendResult<TypeConfig>, Malformed> {
    Ok(match (response.conflict, response.higher) {
        (Some(at), _) => Err(AppendError::Conflict { log_id: decode_log_id(at), hint: None }),
        (None, higher @ Some(_)) => Err(AppendError::HigherVote(decode_vote(higher)?)),
        (None, None) => Ok(response.matching.map(decode_log_id)),
    })
}

/// Encodes a vote or pre-vote request.
pub(crate) fn encode_vote_request(
    envelope: Option<peer::Envelope>,
    request: VoteRequest<TypeConfig>,
    pre_vote: bool,
) -> peer::VoteRequest {
    peer::VoteRequest {
        envelope,
        vote: Some(encode_vote(&request.vote)),
        last: request.last_log_id.map(encode_log_id),
        leadership_transfer: request.leadership_transfer_from.is_some(),
        pre_vote,
    }
}

/// Decodes a vote or pre-vote request. Fails on an invalid vote or log ID.
///
/// A request does not name the leader that authorized a transfer, so the leader of `own_vote` is
/// assumed. That leader's lease is safe from an earlier leader's target, whose term is too low.
pub(crate) fn decode_vote_request(
    request: peer::VoteRequest,
    own_vote: Option<Vote>,
) -> Result<VoteRequest<TypeConfig>, Malformed> {
    check_ids([request.last.map(decode_log_id)])?;
    let mut vote_request = VoteRequest::new(decode_vote(request.vote)?, request.last.map(decode_log_id));
    vote_request.leadership_transfer_from = own_vote.filter(|_| request.leadership_transfer);
    Ok(vote_request)
}

/// Encodes a vote response.
pub fn encode_vote_response(response: &VoteResponse<TypeConfig>) -> peer::VoteResponse {
    peer::VoteResponse {
        vote: Some(encode_vote(&response.vote)),
        last: response.last_log_id.map(encode_log_id),
        granted: response.vote_granted,
    }
}

/// Decodes a vote response. Fails on an invalid vote.
pub fn decode_vote_response(response: peer::VoteResponse) -> Result<VoteResponse<TypeConfig>, Malformed> {
    Ok(VoteResponse::new(decode_vote(response.vote)?, response.last.map(decode_log_id), response.granted))
}

/// Encodes a leadership transfer request.
pub(crate) fn encode_transfer(
    envelope: Option<peer::Envelope>,
    request: &TransferLeaderRequest<TypeConfig>,
) -> peer::TransferLeaderRequest {
    peer::TransferLeaderRequest {
        envelope,
        from_leader: Some(encode_vote(request.from_leader())),
        to_member: *request.to_node_id(),
        last: request.last_log_id().copied().map(encode_log_id),
    }
}

/// Decodes a leadership transfer request. Fails on an invalid vote.
pub(crate) fn decode_transfer(
    request: peer::TransferLeaderRequest,
) -> Result<TransferLeaderRequest<TypeConfig>, Malformed> {
    let from = decode_vote(request.from_leader)?;
    Ok(TransferLeaderRequest::new(from, request.to_member, request.last.map(decode_log_id)))
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use kelson_store::persist::raft_types::Proposal;
    use openraft::EntryPayload;

    use super::*;

    #[test]
    fn append_request_round_trips() {
        let mut payload = BytesMut::new();
        Proposal::begin(7, &mut payload);
        payload.extend_from_slice(b"commands");
        let proposal = Proposal::finish(payload, 9);
        let entries = vec![
            Entry { log_id: log_id(3, 11), payload: EntryPayload::Blank },
            Entry { log_id: log_id(3, 12), payload: EntryPayload::Normal(proposal) },
        ];
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(3, 1),
            prev_log_id: Some(log_id(2, 10)),
            leader_commit: None,
            entries,
        };
        let decoded = decode_append(encode_append(None, request.clone())).unwrap();
        assert_eq!(format!("{decoded:?}"), format!("{request:?}"));
    }

    #[test]
    fn malformed_requests_are_rejected() {
        let vote = Some(peer::Ballot { term: 1, member_id: 2, committed: true });
        let entry = |index, kind| peer::Entry { term: 1, index, kind, payload: Bytes::new() };
        let previous = Some(peer::LogId { term: 1, index: 0 });
        let request = |entries| peer::AppendRequest { vote, previous, entries, ..Default::default() };
        assert!(decode_append(request(vec![entry(2, 0)])).is_err(), "a gap after the previous entry");
        assert!(
            decode_append(peer::AppendRequest { is_commit_notice: true, previous: None, ..request(vec![entry(0, 0)]) })
                .is_err()
        );
        let headless = peer::AppendRequest { previous: None, ..request(vec![entry(1, 0)]) };
        assert!(decode_append(headless).is_err(), "a gap at the start of the log");
        assert!(decode_append(request(vec![entry(1, 0), entry(2, 0)])).is_ok());
        assert!(decode_append(request(vec![entry(1, 0), entry(3, 0)])).is_err(), "a gap");
        assert!(decode_append(request(vec![entry(1, 9)])).is_err(), "an unknown kind");
        assert!(decode_append(request(vec![entry(1, 1)])).is_err(), "a proposal without header");
        assert!(decode_append(request(vec![entry(1, 1000)])).is_err(), "a kind above 255");
        assert!(decode_append(peer::AppendRequest::default()).is_err(), "no vote");
        assert!(decode_append(request(vec![entry(u64::MAX, 0), entry(0, 0)])).is_err(), "an index that wraps");
        assert!(decode_append(request(vec![entry(u64::MAX, 0)])).is_err(), "an index out of range");
        assert!(decode_vote(Some(peer::Ballot { term: u64::MAX, member_id: 2, committed: true })).is_err());
        let last = Some(peer::LogId { term: 1, index: u64::MAX });
        assert!(decode_vote_request(peer::VoteRequest { vote, last, ..Default::default() }, None).is_err());
    }

    #[test]
    fn append_responses_round_trip() {
        for result in [
            Ok(None),
            Ok(Some(log_id(2, 5))),
            Err(AppendError::Conflict { log_id: log_id(1, 4), hint: None }),
            Err(AppendError::HigherVote(Vote::new(9, 3))),
        ] {
            assert_eq!(decode_append_response(encode_append_response(result.clone())), Ok(result));
        }
    }
}

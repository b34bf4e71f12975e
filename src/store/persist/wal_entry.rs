//! Converts between openraft's log entries and WAL entries. Used by the Raft log store, and by
//! everything that replays a WAL without Raft.
//!
//! The payload of a WAL entry is empty for a blank entry, the encoded batch for a proposal, and
//! JSON for a membership.

use std::io;

use bytes::Bytes;
use openraft::EntryPayload;

use super::raft_format;
use super::raft_types::{Entry, Membership, Payload, Proposal, log_id};
use crate::storage::wal::LogEntry;

/// Entry kinds. These values are stored on disk and must never be reused.
const KIND_BLANK: u8 = 0;
const KIND_PROPOSAL: u8 = 1;
const KIND_MEMBERSHIP: u8 = 2;

/// Encodes an entry for the WAL.
pub fn to_wal_entry(entry: Entry) -> LogEntry {
    let (kind, payload) = match entry.payload {
        EntryPayload::Blank => (KIND_BLANK, Bytes::new()),
        EntryPayload::Normal(proposal) => (KIND_PROPOSAL, proposal.bytes().clone()),
        EntryPayload::Membership(membership) => (KIND_MEMBERSHIP, raft_format::encode(&membership)),
    };
    LogEntry { index: entry.log_id.index, term: entry.log_id.leader_id.term, kind, payload }
}

/// Returns true if `entry` holds commands.
pub fn is_proposal(entry: &LogEntry) -> bool {
    entry.kind == KIND_PROPOSAL
}

/// Returns true if `entry` changes the membership.
pub fn is_membership(entry: &LogEntry) -> bool {
    entry.kind == KIND_MEMBERSHIP
}

/// Decodes a WAL entry. Fails with `InvalidData` if it is malformed.
pub fn from_wal_entry(entry: LogEntry) -> io::Result<Entry> {
    let payload: Payload = match entry.kind {
        KIND_BLANK => EntryPayload::Blank,
        KIND_PROPOSAL => EntryPayload::Normal(
            Proposal::from_bytes(entry.payload)
                .ok_or_else(|| invalid(format!("log entry {}: proposal is truncated", entry.index)))?,
        ),
        KIND_MEMBERSHIP => {
            let membership: Membership = raft_format::decode(&entry.payload)
                .map_err(|error| invalid(format!("log entry {}: membership: {error}", entry.index)))?;
            EntryPayload::Membership(membership)
        }
        kind => return Err(invalid(format!("log entry {}: unknown kind {kind}", entry.index))),
    };
    Ok(Entry { log_id: log_id(entry.term, entry.index), payload })
}

fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

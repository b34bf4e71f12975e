//! What is replicated, its bytes, and what applying it gives back.
//!
//! ```text
//! batch   := format:u8 (=1)  command*
//! command := payload_bytes:u32le  kind:u8  payload
//! ```
//! The payload is the encoded protobuf request, written once by the proposer. One batch is one Raft log entry. What a user
//! has asked for where there are users is
//! ```text
//! payload := auth_revision:u64le  name_bytes:u32le  name  kind:u8  payload
//! ```
//! and a name of no bytes is the cluster itself.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;

use super::auth::{Caller, Change, Login};
use super::error::Error;
use super::mvcc::event::SharedBatch;
use super::mvcc::write_txn::OpCounts;
use super::response::DeferredTxn;
use crate::proto::etcdserverpb as pb;

/// Version of the batch format above.
pub const FORMAT: u8 = 1;

/// The format of entries that every member is taken to read: all commands but those that [`Command::entry_format`] names.
pub const FIRST_ENTRY_FORMAT: u32 = 1;
/// The newest one that this build reads. Whoever adds a command, or changes what one does, raises it and gives it to that command.
pub const ENTRY_FORMAT: u32 = 2;
/// Transactions within each other, with the outermost, that the first format has: prost's own code reads no more.
const FIRST_FORMAT_DEPTH_MAX: usize = 50;

/// A replicated operation. The numbers are on disk and on the wire: never reuse one.
#[derive(Clone, Debug, PartialEq)]
#[repr(u8)]
pub enum Command {
    /// Write one key.
    Put(pb::PutRequest) = 1,
    /// Remove a range of keys in one revision.
    DeleteRange(pb::DeleteRangeRequest) = 2,
    /// Compare, then do one of two lists of operations, in one revision.
    Txn(pb::TxnRequest) = 3,
    /// Move the compacted revision.
    Compact(pb::CompactionRequest) = 4,
    /// Make a lease; id and effective TTL were chosen by the proposer.
    LeaseGrant(pb::LeaseGrantRequest) = 5,
    /// End a lease and remove its keys in one revision.
    LeaseRevoke(pb::LeaseRevokeRequest) = 6,
    /// Raise, lower or list alarms.
    Alarm(pb::AlarmRequest) = 7,
    /// A member's name and client URLs (`ID`, `name`, `clientURLs` of `Member` are used).
    Publish(pb::Member) = 8,
    /// Change users or roles.
    Auth(Change) = 9,
    /// Have every member know a user's token.
    Login(Login) = 10,
    /// One of the others, if its caller may do it. Never another one of these.
    WithCaller(Box<(Caller, Command)>) = WITH_CALLER,
    /// Act as an older release, or as this one again.
    Downgrade(pb::DowngradeInfo) = 12,
}

const WITH_CALLER: u8 = 11;
/// What stands before the caller's name.
const CALLER_HEADER_BYTES: usize = 8 + 4;

/// Why bytes are no batch of commands.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// Written by a version with another format.
    #[error("unsupported command batch format {0} (this version supports {FORMAT})")]
    Format(u8),
    /// An unknown command kind.
    #[error("unknown command kind {0}")]
    Kind(u8),
    /// Shorter than its own lengths say.
    #[error("command batch is truncated")]
    Truncated,
    /// An unknown change of users and roles.
    #[error("unknown auth change kind {0}")]
    Change(u8),
    /// Nobody has such a name.
    #[error("caller name is not valid UTF-8")]
    Caller,
    /// The payload is no request.
    #[error("command payload: {0}")]
    Payload(#[from] prost::DecodeError),
}

impl Command {
    /// Starts a batch.
    pub fn begin_batch(out: &mut BytesMut) {
        out.put_u8(FORMAT);
    }

    /// Appends the command to a batch; returns the bytes it took.
    pub fn encode(&self, out: &mut BytesMut) -> usize {
        let start = out.len();
        let (kind, len) = self.kind_and_len();
        out.reserve(5 + len);
        out.put_u32_le(u32::try_from(len).expect("requests are limited far below 4 GiB"));
        out.put_u8(kind);
        self.encode_payload(out);
        out.len() - start
    }

    /// About what it takes in a batch.
    pub fn size(&self) -> usize {
        self.kind_and_len().1
    }

    fn kind_and_len(&self) -> (u8, usize) {
        match self {
            Self::Put(m) => (1, m.encoded_len()),
            Self::DeleteRange(m) => (2, m.encoded_len()),
            Self::Txn(m) => (3, m.encoded_len()),
            Self::Compact(m) => (4, m.encoded_len()),
            Self::LeaseGrant(m) => (5, m.encoded_len()),
            Self::LeaseRevoke(m) => (6, m.encoded_len()),
            Self::Alarm(m) => (7, m.encoded_len()),
            Self::Publish(m) => (8, m.encoded_len()),
            Self::Auth(change) => (9, change.encoded_len()),
            Self::Login(m) => (10, m.encoded_len()),
            Self::Downgrade(m) => (12, m.encoded_len()),
            Self::WithCaller(command) => {
                let (caller, command) = &**command;
                (WITH_CALLER, CALLER_HEADER_BYTES + caller.name().len() + 1 + command.kind_and_len().1)
            }
        }
    }

    fn encode_payload(&self, out: &mut BytesMut) {
        match self {
            Self::Put(m) => m.encode_raw(out),
            Self::DeleteRange(m) => m.encode_raw(out),
            Self::Txn(m) => m.encode_raw(out),
            Self::Compact(m) => m.encode_raw(out),
            Self::LeaseGrant(m) => m.encode_raw(out),
            Self::LeaseRevoke(m) => m.encode_raw(out),
            Self::Alarm(m) => m.encode_raw(out),
            Self::Publish(m) => m.encode_raw(out),
            Self::Auth(change) => change.encode(out),
            Self::Login(m) => m.encode_raw(out),
            Self::Downgrade(m) => m.encode_raw(out),
            Self::WithCaller(command) => {
                let (caller, command) = &**command;
                out.put_u64_le(caller.revision());
                out.put_u32_le(u32::try_from(caller.name().len()).expect("the name is bounded by the request size"));
                out.put_slice(caller.name().as_bytes());
                out.put_u8(command.kind_and_len().0);
                command.encode_payload(out);
            }
        }
    }

    /// The command itself, and on whose behalf it is done.
    pub fn split_caller(&self) -> (Option<&Caller>, &Self) {
        match self {
            Self::WithCaller(command) => (Some(&command.0), &command.1),
            command => (None, command),
        }
    }

    /// The format of entries that a member has to read for this command; `raft` proposes none that some member may not.
    pub fn entry_format(&self) -> u32 {
        match self {
            Self::WithCaller(command) => command.1.entry_format(),
            Self::Txn(txn) if nesting_depth(txn) > FIRST_FORMAT_DEPTH_MAX => 2,
            Self::Downgrade(info) if info.enabled => 2,
            // A downgrade is cancelled only where all have read that it began.
            Self::Downgrade(_)
            | Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Txn(_)
            | Self::Compact(_)
            | Self::LeaseGrant(_)
            | Self::LeaseRevoke(_)
            | Self::Alarm(_)
            | Self::Publish(_)
            | Self::Auth(_)
            | Self::Login(_) => FIRST_ENTRY_FORMAT,
        }
    }

    /// Takes a batch apart; keys and values are slices of it.
    ///
    /// # Errors
    /// [`DecodeError`]; the member must stop, for what a quorum agreed on cannot be read.
    pub fn decode_batch(mut batch: Bytes) -> Result<Vec<Self>, DecodeError> {
        if batch.is_empty() {
            return Err(DecodeError::Truncated);
        }
        let format = batch.get_u8();
        if format != FORMAT {
            return Err(DecodeError::Format(format));
        }
        let mut commands = Vec::with_capacity(Self::count_batch(&batch)?);
        while batch.has_remaining() {
            let len = batch.get_u32_le() as usize;
            let kind = batch.get_u8();
            commands.push(Self::decode(kind, batch.split_to(len))?);
        }
        Ok(commands)
    }

    /// The commands in what follows the format, each of them whole.
    fn count_batch(mut rest: &[u8]) -> Result<usize, DecodeError> {
        let mut count = 0;
        while let Some((len, after)) = rest.split_first_chunk::<4>() {
            let len = u32::from_le_bytes(*len) as usize;
            rest = after.get(1..).and_then(|payload| payload.get(len..)).ok_or(DecodeError::Truncated)?;
            count += 1;
        }
        if rest.is_empty() { Ok(count) } else { Err(DecodeError::Truncated) }
    }

    fn decode(kind: u8, payload: Bytes) -> Result<Self, DecodeError> {
        Ok(match kind {
            1 => Self::Put(pb::PutRequest::decode(payload)?),
            2 => Self::DeleteRange(pb::DeleteRangeRequest::decode(payload)?),
            3 => Self::Txn(pb::TxnRequest::decode(payload)?),
            4 => Self::Compact(pb::CompactionRequest::decode(payload)?),
            5 => Self::LeaseGrant(pb::LeaseGrantRequest::decode(payload)?),
            6 => Self::LeaseRevoke(pb::LeaseRevokeRequest::decode(payload)?),
            7 => Self::Alarm(pb::AlarmRequest::decode(payload)?),
            8 => Self::Publish(pb::Member::decode(payload)?),
            9 => {
                let tag = payload.first().copied().unwrap_or_default();
                Self::Auth(Change::decode(payload)?.ok_or(DecodeError::Change(tag))?)
            }
            10 => Self::Login(Login::decode(payload)?),
            WITH_CALLER => Self::decode_with_caller(payload)?,
            12 => Self::Downgrade(pb::DowngradeInfo::decode(payload)?),
            kind => return Err(DecodeError::Kind(kind)),
        })
    }

    fn decode_with_caller(mut payload: Bytes) -> Result<Self, DecodeError> {
        if payload.len() < CALLER_HEADER_BYTES {
            return Err(DecodeError::Truncated);
        }
        let (revision, name_bytes) = (payload.get_u64_le(), payload.get_u32_le() as usize);
        if payload.len() <= name_bytes {
            return Err(DecodeError::Truncated);
        }
        let name = payload.split_to(name_bytes);
        let name = std::str::from_utf8(&name).map_err(|_| DecodeError::Caller)?;
        match payload.get_u8() {
            WITH_CALLER => Err(DecodeError::Kind(WITH_CALLER)),
            kind => {
                let caller = Caller::user(name.into(), revision).unwrap_or(Caller::Cluster);
                Ok(Self::WithCaller(Box::new((caller, Self::decode(kind, payload)?))))
            }
        }
    }
}

/// How many transactions lie within each other, with this one.
fn nesting_depth(txn: &pb::TxnRequest) -> usize {
    let nested = txn.success.iter().chain(&txn.failure).filter_map(|op| match &op.request {
        Some(pb::request_op::Request::RequestTxn(txn)) => Some(nesting_depth(txn)),
        _ => None,
    });
    1 + nested.max().unwrap_or(0)
}

/// What the proposer of a command gets back. Headers are absent (`rpc` fills them), but for those inside a
/// `TxnResponse`, which carry the revision as etcd's do.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// To [`Command::Put`].
    Put(pb::PutResponse),
    /// To [`Command::DeleteRange`].
    DeleteRange(pb::DeleteRangeResponse),
    /// To [`Command::Txn`].
    Txn(pb::TxnResponse),
    /// To [`Command::Txn`], too, when it has ranges that take long to read.
    DeferredTxn(DeferredTxn),
    /// To [`Command::Compact`].
    Compact,
    /// To [`Command::LeaseGrant`].
    LeaseGrant(pb::LeaseGrantResponse),
    /// To [`Command::LeaseRevoke`].
    LeaseRevoke,
    /// To [`Command::Alarm`]: for GET the alarms asked for, else those the action changed.
    Alarm(Vec<pb::AlarmMember>),
    /// To [`Command::Publish`].
    Published,
    /// To [`Command::Auth`].
    Auth,
    /// To [`Command::Login`].
    LoggedIn,
    /// To [`Command::Downgrade`].
    Downgraded {
        /// What the cluster acted as before.
        from: String,
        /// What it acts as now.
        to: String,
    },
}

/// The result of a command, the same on every member.
#[derive(Clone, Debug, PartialEq)]
pub struct ApplyResult {
    /// The store's revision after the command.
    pub revision: i64,
    /// The answer, or why nothing was done.
    pub response: Result<Response, Error>,
}

/// What a command did besides answering; for the watch hub, the lessor, the checkpoint and the metrics.
#[derive(Clone, Debug, Default)]
pub struct Effects {
    /// Its changes, when the revision advanced.
    pub events: Option<SharedBatch>,
    /// A lease granted or ended.
    pub lease: Option<LeaseChange>,
    /// How many operations it carried out.
    pub operations: OpCounts,
}

/// A change of the lease table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// Granted with a TTL in seconds.
    Granted {
        /// The lease.
        id: i64,
        /// Seconds.
        ttl: i64,
    },
    /// Revoked or expired.
    Revoked {
        /// The lease.
        id: i64,
    },
    /// The state was replaced by another, and the table with it; no command does this.
    Replaced {
        /// Every lease there is now, with its TTL in seconds, as [`super::Store::leases`] has them.
        leases: Vec<(i64, i64)>,
    },
}

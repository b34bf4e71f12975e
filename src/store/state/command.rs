//! Replicated commands, their encoding, and the results of applying them.
//!
//! ```text
//! batch   := format:u8 (=1)  command*
//! command := payload_bytes:u32le  kind:u8  payload
//! ```
//!
//! One batch is one Raft log entry. The payload is the protobuf request, encoded once by the
//! proposer. When authentication is enabled, a command is wrapped with its caller:
//!
//! ```text
//! payload := auth_revision:u64le  name_bytes:u32le  name  kind:u8  payload
//! ```
//!
//! An empty name denotes the cluster itself if the auth revision is 0. Otherwise it denotes the
//! replicator, and the field holds its `at_revision` plus one.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::quota::PrefixQuota;
use prost::Message;

use super::auth::{Caller, Change, Login};
use super::error::Error;
use super::mvcc::event::SharedBatch;
use super::mvcc::response::Deferred;
use super::mvcc::write_txn::OpCounts;

/// Version of the batch format above.
pub(crate) const FORMAT: u8 = 1;

/// The entry format that every member is assumed to support. It covers all commands except those
/// listed in [`Command::entry_format`].
pub const FIRST_ENTRY_FORMAT: u32 = 1;
/// The newest entry format that this build supports. When you add a command or change its
/// behaviour, increment this and assign the new value to that command.
pub const ENTRY_FORMAT: u32 = 4;
/// The deepest transaction nesting in the first format, counting the outermost. prost's generated
/// decoder accepts no more.
const FIRST_FORMAT_DEPTH_MAX: usize = 50;

/// A replicated operation. The discriminants are used on disk and on the wire, and must never be
/// reused.
#[derive(Clone, Debug, PartialEq)]
#[repr(u8)]
pub enum Command {
    /// Writes one key.
    Put(pb::PutRequest) = 1,
    /// Deletes a range of keys in one revision.
    DeleteRange(pb::DeleteRangeRequest) = 2,
    /// Evaluates comparisons and runs one of two operation lists, in one revision.
    Txn(pb::TxnRequest) = 3,
    /// Advances the compacted revision.
    Compact(pb::CompactionRequest) = 4,
    /// Creates a lease. The proposer has chosen its ID and effective TTL.
    LeaseGrant(pb::LeaseGrantRequest) = 5,
    /// Revokes a lease and deletes its keys in one revision.
    LeaseRevoke(pb::LeaseRevokeRequest) = 6,
    /// Activates, deactivates or lists alarms.
    Alarm(pb::AlarmRequest) = 7,
    /// Publishes a member's attributes. Only `ID`, `name` and `clientURLs` are used.
    Publish(pb::Member) = 8,
    /// Changes users or roles.
    Auth(Change) = 9,
    /// Replicates a user's token to every member.
    Login(Login) = 10,
    /// Runs the inner command if the caller has permission. Never nested.
    WithCaller(Box<(Caller, Command)>) = WITH_CALLER,
    /// Enables or cancels a downgrade of the cluster version.
    Downgrade(pb::DowngradeInfo) = 12,
    /// Starts or ends replica mode; see [`super::replica`]. The payload is a `BoolValue`.
    SetReplica(bool) = 13,
    /// Ends replica mode, and bumps the revision to this one. The payload is an `Int64Value`.
    PromoteReplica(i64) = 14,
    /// Sets the quota of a prefix, or removes it if its size is 0.
    SetQuota(PrefixQuota) = 15,
}

const WITH_CALLER: u8 = 11;
/// The size of the auth revision and name length that precede the caller's name.
const CALLER_HEADER_BYTES: usize = 8 + 4;

/// An error decoding a command batch.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// Written by a version with another format.
    #[error("unsupported command batch format {0} (this version supports {FORMAT})")]
    Format(u8),
    /// An unknown command kind.
    #[error("unknown command kind {0}")]
    Kind(u8),
    /// The batch is shorter than its length fields claim.
    #[error("command batch is truncated")]
    Truncated,
    /// An unknown auth change tag.
    #[error("unknown auth change kind {0}")]
    Change(u8),
    /// The caller's name is not valid UTF-8.
    #[error("caller name is not valid UTF-8")]
    Caller,
    /// The payload is not a valid request.
    #[error("command payload: {0}")]
    Payload(#[from] prost::DecodeError),
}

impl Command {
    /// Starts a batch.
    pub fn begin_batch(out: &mut BytesMut) {
        out.put_u8(FORMAT);
    }

    /// Appends the command to a batch and returns the number of bytes written.
    pub fn encode(&self, out: &mut BytesMut) -> usize {
        let start = out.len();
        let (kind, len) = self.kind_and_len();
        out.reserve(5 + len);
        out.put_u32_le(u32::try_from(len).expect("requests are limited far below 4 GiB"));
        out.put_u8(kind);
        self.encode_payload(out);
        out.len() - start
    }

    /// Returns the approximate size of the command in a batch.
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
            Self::SetReplica(m) => (13, m.encoded_len()),
            Self::PromoteReplica(m) => (14, m.encoded_len()),
            Self::SetQuota(m) => (15, m.encoded_len()),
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
            Self::SetReplica(m) => m.encode_raw(out),
            Self::PromoteReplica(m) => m.encode_raw(out),
            Self::SetQuota(m) => m.encode_raw(out),
            Self::WithCaller(command) => {
                let (caller, command) = &**command;
                out.put_u64_le(match caller {
                    Caller::Replicator { at_revision } => at_revision.saturating_add(1),
                    caller => caller.revision(),
                });
                out.put_u32_le(u32::try_from(caller.name().len()).expect("the name is bounded by the request size"));
                out.put_slice(caller.name().as_bytes());
                out.put_u8(command.kind_and_len().0);
                command.encode_payload(out);
            }
        }
    }

    /// Returns the caller, if any, and the unwrapped command.
    pub fn split_caller(&self) -> (Option<&Caller>, &Self) {
        match self {
            Self::WithCaller(command) => (Some(&command.0), &command.1),
            command => (None, command),
        }
    }

    /// Returns the entry format that this command requires. `raft` only proposes commands that all
    /// members support.
    pub fn entry_format(&self) -> u32 {
        match self {
            Self::WithCaller(command) => command.1.entry_format(),
            Self::Txn(txn) if nesting_depth(txn) > FIRST_FORMAT_DEPTH_MAX => 2,
            Self::Downgrade(info) if info.enabled => 2,
            Self::SetReplica(true) => 3,
            Self::PromoteReplica(_) | Self::SetQuota(_) => 4,
            // A downgrade or replica mode can only be ended if all members could decode the entry
            // that started it. The same holds for the replicator's commands.
            Self::Downgrade(_)
            | Self::SetReplica(false)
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

    /// Decodes a batch. Keys and values are zero-copy slices of it.
    ///
    /// # Errors
    /// Returns [`DecodeError`]. The member must then stop, because it cannot apply a committed
    /// entry.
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

    /// Counts the commands after the format byte, and checks that each is complete.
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
            13 => Self::SetReplica(bool::decode(payload)?),
            14 => Self::PromoteReplica(i64::decode(payload)?),
            15 => Self::SetQuota(PrefixQuota::decode(payload)?),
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
                let nameless =
                    revision.checked_sub(1).map_or(Caller::Cluster, |at_revision| Caller::Replicator { at_revision });
                let caller = Caller::user(name.into(), revision).unwrap_or(nameless);
                Ok(Self::WithCaller(Box::new((caller, Self::decode(kind, payload)?))))
            }
        }
    }
}

/// Returns the nesting depth of `txn`, counting `txn` itself.
fn nesting_depth(txn: &pb::TxnRequest) -> usize {
    let nested = txn.success.iter().chain(&txn.failure).filter_map(|op| match &op.request {
        Some(pb::request_op::Request::RequestTxn(txn)) => Some(nesting_depth(txn)),
        _ => None,
    });
    1 + nested.max().unwrap_or(0)
}

/// The response to a command's proposer. `api::grpc` fills in the headers. Only the headers nested
/// in a `TxnResponse` are set here; as in etcd, they carry the revision.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// Response to [`Command::Put`].
    Put(pb::PutResponse),
    /// Response to [`Command::DeleteRange`].
    DeleteRange(pb::DeleteRangeResponse),
    /// Response to [`Command::Txn`].
    Txn(pb::TxnResponse),
    /// Response to a put, a delete or a transaction whose records have yet to be read.
    Deferred(Box<Deferred>),
    /// Response to [`Command::Compact`].
    Compact,
    /// Response to [`Command::LeaseGrant`].
    LeaseGrant(pb::LeaseGrantResponse),
    /// Response to [`Command::LeaseRevoke`].
    LeaseRevoke,
    /// Response to [`Command::Alarm`]: the matching alarms for GET, and otherwise the affected
    /// ones.
    Alarm(Vec<pb::AlarmMember>),
    /// Response to [`Command::Publish`].
    Published,
    /// Response to [`Command::Auth`].
    Auth,
    /// Response to [`Command::Login`].
    LoggedIn,
    /// Response to [`Command::SetReplica`] and [`Command::PromoteReplica`].
    ReplicaSet,
    /// Response to [`Command::SetQuota`]: false if there are too many quotas for another.
    QuotaSet(bool),
    /// Response to [`Command::Downgrade`].
    Downgraded {
        /// The previous cluster version.
        from: String,
        /// The new cluster version.
        to: String,
    },
}

/// The result of a command, the same on every member.
#[derive(Clone, Debug, PartialEq)]
pub struct ApplyResult {
    /// The store's revision after the command.
    pub revision: i64,
    /// The response, or the reason the command was rejected without effect.
    pub response: Result<Response, Error>,
}

/// A command's side effects, for the watch hub, the lessor, the checkpoint and the metrics.
#[derive(Clone, Debug, Default)]
pub struct Effects {
    /// The key changes, if the revision advanced.
    pub events: Option<SharedBatch>,
    /// The lease that was granted or revoked.
    pub lease: Option<LeaseChange>,
    /// The number of operations executed.
    pub operations: OpCounts,
}

/// A change to the lease table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was granted.
    Granted {
        /// The lease ID.
        id: i64,
        /// The TTL in seconds.
        ttl: i64,
    },
    /// A lease was revoked or expired.
    Revoked {
        /// The lease ID.
        id: i64,
    },
    /// Every lease starts again with its full TTL, because the whole state was replaced or replica
    /// mode has ended.
    Replaced {
        /// The ID and TTL in seconds of every lease, as returned by [`super::Store::leases`].
        leases: Vec<(i64, i64)>,
    },
}

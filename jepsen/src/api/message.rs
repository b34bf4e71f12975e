//! The requests and responses of the `api` workload, and the records of its history.

use prost::{DecodeError, Message};
use serde::{Deserialize, Serialize};

use crate::decoded::Value;

/// The messages of all services.
mod pb {
    pub use crate::proto::etcdserverpb::*;
    pub use crate::proto::v3electionpb::*;
    pub use crate::proto::v3lockpb::*;
}

macro_rules! rpcs {
    ($($name:ident = $method:literal: $request:ident => $response:ident,)*) => {
        /// A request of any modelled RPC.
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        pub enum Request {
            $(#[doc = $method] $name(#[serde(with = "hex")] pb::$request),)*
        }

        /// The response to the [`Request`] of the same name. A stream's messages are merged.
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        pub enum Response {
            $(#[doc = $method] $name(#[serde(with = "hex")] pb::$response),)*
        }

        impl Request {
            /// The modelled methods.
            pub const METHODS: &[&str] = &[$($method),*];

            /// Returns the method, such as `KV/Put`.
            pub fn method(&self) -> &'static str {
                match self { $(Self::$name(_) => $method,)* }
            }

            pub(super) fn decoded(&self) -> Value {
                match self { $(Self::$name(request) => Value::of_message(stringify!($request), request),)* }
            }

            fn encode_inner(&self) -> Vec<u8> {
                match self { $(Self::$name(request) => request.encode_to_vec(),)* }
            }

            pub(super) fn decode(method: &str, bytes: &[u8]) -> Option<Self> {
                $(if method == $method { return Message::decode(bytes).ok().map(Self::$name); })*
                None
            }

            pub(super) fn decode_response(&self, bytes: &[u8]) -> Result<Response, DecodeError> {
                match self { $(Self::$name(_) => Message::decode(bytes).map(Response::$name),)* }
            }
        }

        impl Response {
            pub(super) fn decoded(&self) -> Value {
                match self { $(Self::$name(response) => Value::of_message(stringify!($response), response),)* }
            }

            /// Returns the header's revision.
            pub fn revision(&self) -> i64 {
                match self { $(Self::$name(response) => response.header.unwrap_or_default().revision,)* }
            }

            /// Replaces the header with one that has only `revision`.
            pub(super) fn set_header(&mut self, revision: i64) {
                match self { $(Self::$name(response) => response.header = header(revision),)* }
            }
        }
    };
}

rpcs! {
    Range = "KV/Range": RangeRequest => RangeResponse,
    RangeStream = "KV/RangeStream": RangeRequest => RangeResponse,
    Put = "KV/Put": PutRequest => PutResponse,
    DeleteRange = "KV/DeleteRange": DeleteRangeRequest => DeleteRangeResponse,
    Txn = "KV/Txn": TxnRequest => TxnResponse,
    Compact = "KV/Compact": CompactionRequest => CompactionResponse,
    LeaseGrant = "Lease/LeaseGrant": LeaseGrantRequest => LeaseGrantResponse,
    LeaseRevoke = "Lease/LeaseRevoke": LeaseRevokeRequest => LeaseRevokeResponse,
    LeaseKeepAlive = "Lease/LeaseKeepAlive": LeaseKeepAliveRequest => LeaseKeepAliveResponse,
    LeaseTimeToLive = "Lease/LeaseTimeToLive": LeaseTimeToLiveRequest => LeaseTimeToLiveResponse,
    LeaseLeases = "Lease/LeaseLeases": LeaseLeasesRequest => LeaseLeasesResponse,
    Alarm = "Maintenance/Alarm": AlarmRequest => AlarmResponse,
    HashKv = "Maintenance/HashKV": HashKvRequest => HashKvResponse,
    MemberList = "Cluster/MemberList": MemberListRequest => MemberListResponse,
    AuthEnable = "Auth/AuthEnable": AuthEnableRequest => AuthEnableResponse,
    AuthDisable = "Auth/AuthDisable": AuthDisableRequest => AuthDisableResponse,
    AuthStatus = "Auth/AuthStatus": AuthStatusRequest => AuthStatusResponse,
    Authenticate = "Auth/Authenticate": AuthenticateRequest => AuthenticateResponse,
    UserAdd = "Auth/UserAdd": AuthUserAddRequest => AuthUserAddResponse,
    UserGet = "Auth/UserGet": AuthUserGetRequest => AuthUserGetResponse,
    UserList = "Auth/UserList": AuthUserListRequest => AuthUserListResponse,
    UserDelete = "Auth/UserDelete": AuthUserDeleteRequest => AuthUserDeleteResponse,
    UserChangePassword = "Auth/UserChangePassword": AuthUserChangePasswordRequest => AuthUserChangePasswordResponse,
    UserGrantRole = "Auth/UserGrantRole": AuthUserGrantRoleRequest => AuthUserGrantRoleResponse,
    UserRevokeRole = "Auth/UserRevokeRole": AuthUserRevokeRoleRequest => AuthUserRevokeRoleResponse,
    RoleAdd = "Auth/RoleAdd": AuthRoleAddRequest => AuthRoleAddResponse,
    RoleGet = "Auth/RoleGet": AuthRoleGetRequest => AuthRoleGetResponse,
    RoleList = "Auth/RoleList": AuthRoleListRequest => AuthRoleListResponse,
    RoleDelete = "Auth/RoleDelete": AuthRoleDeleteRequest => AuthRoleDeleteResponse,
    RoleGrantPermission = "Auth/RoleGrantPermission": AuthRoleGrantPermissionRequest => AuthRoleGrantPermissionResponse,
    RoleRevokePermission = "Auth/RoleRevokePermission": AuthRoleRevokePermissionRequest => AuthRoleRevokePermissionResponse,
    Lock = "Lock/Lock": LockRequest => LockResponse,
    Unlock = "Lock/Unlock": UnlockRequest => UnlockResponse,
    Campaign = "Election/Campaign": CampaignRequest => CampaignResponse,
    Proclaim = "Election/Proclaim": ProclaimRequest => ProclaimResponse,
    Resign = "Election/Resign": ResignRequest => ResignResponse,
    Leader = "Election/Leader": LeaderRequest => LeaderResponse,
    // The stream's next message.
    Observe = "Election/Observe": LeaderRequest => LeaderResponse,
    WatchCreate = "Watch/Watch": WatchCreateRequest => WatchResponse,
    // A further watch on the stream of the last `WatchCreate`.
    WatchAdd = "Watch/Watch": WatchCreateRequest => WatchResponse,
    WatchCancel = "Watch/Watch": WatchCancelRequest => WatchResponse,
    // All events of an open watch, up to a progress notification.
    WatchEvents = "Watch/Watch": WatchCreateRequest => WatchResponse,
}

pub(super) fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..Default::default() })
}

impl Request {
    /// Returns the message as it is sent.
    pub fn encode(&self) -> Vec<u8> {
        use pb::watch_request::RequestUnion;
        let union = match self {
            Self::WatchCreate(create) | Self::WatchAdd(create) => RequestUnion::CreateRequest(create.clone()),
            Self::WatchEvents(_) => RequestUnion::ProgressRequest(pb::WatchProgressRequest {}),
            Self::WatchCancel(cancel) => RequestUnion::CancelRequest(*cancel),
            _ => return self.encode_inner(),
        };
        pb::WatchRequest { request_union: Some(union) }.encode_to_vec()
    }

    /// Returns true if the request can change the modelled state.
    pub(super) fn may_write(&self) -> bool {
        match self {
            Self::Txn(txn) => leaves(txn).iter().any(|op| !matches!(op, pb::request_op::Request::RequestRange(_))),
            Self::Alarm(alarm) => alarm.action() != pb::alarm_request::AlarmAction::Get,
            Self::Put(_) | Self::DeleteRange(_) | Self::Compact(_) | Self::LeaseGrant(_) | Self::LeaseRevoke(_) => true,
            Self::Lock(_) | Self::Unlock(_) | Self::Campaign(_) | Self::Proclaim(_) | Self::Resign(_) => true,
            _ => self.changes_auth(),
        }
    }

    pub(super) fn changes_auth(&self) -> bool {
        matches!(
            self,
            Self::AuthEnable(_)
                | Self::AuthDisable(_)
                | Self::UserAdd(_)
                | Self::UserDelete(_)
                | Self::UserChangePassword(_)
                | Self::UserGrantRole(_)
                | Self::UserRevokeRole(_)
                | Self::RoleAdd(_)
                | Self::RoleDelete(_)
                | Self::RoleGrantPermission(_)
                | Self::RoleRevokePermission(_)
        )
    }

    /// Returns true if the leader responds from its local state, which may briefly be stale.
    pub(super) fn is_served_by_leader(&self) -> bool {
        matches!(self, Self::LeaseKeepAlive(_) | Self::LeaseTimeToLive(_))
    }

    /// Returns true if the response's header has the revision at which the request took effect.
    pub(super) fn has_exact_revision(&self) -> bool {
        !self.is_served_by_leader()
            && self.method() != "Watch/Watch"
            && !matches!(self, Self::MemberList(_) | Self::Campaign(_) | Self::Observe(_))
    }
}

/// Returns the ranges, puts and deletes of all branches of a transaction.
pub(super) fn leaves(txn: &pb::TxnRequest) -> Vec<&pb::request_op::Request> {
    let ops = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
    ops.flat_map(|op| if let pb::request_op::Request::RequestTxn(nested) = op { leaves(nested) } else { vec![op] })
        .collect()
}

/// The outcome of a request. Errors have the form `Code: message`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// A response, which the model must predict.
    Ok(Response),
    /// An error, which the model must predict.
    Rejected(String),
    /// The request had no effect, for a reason outside the model, such as a refused connection.
    Unserved(String),
    /// The request may have taken effect, or may do so later.
    Indeterminate(String),
}

/// One request and its outcome. A *step* is a list of concurrent records.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// An ID that is unique within the run.
    pub id: u64,
    /// The member that received the request.
    pub node: u32,
    /// Invocation time, in nanoseconds since the start of the run.
    pub start: u64,
    /// Completion time, on the same clock.
    pub end: u64,
    /// The user whose token was sent. Empty without a token.
    pub user: String,
    /// The request.
    pub request: Request,
    /// The outcome.
    pub outcome: Outcome,
}

impl Record {
    /// Returns true if the model must predict the outcome.
    pub fn is_served(&self) -> bool {
        matches!(self.outcome, Outcome::Ok(_) | Outcome::Rejected(_))
    }

    /// Returns the store's revision after the request, if the response shows it.
    pub(super) fn revision(&self) -> Option<i64> {
        let Outcome::Ok(response) = &self.outcome else { return None };
        self.request.has_exact_revision().then(|| response.revision())
    }
}

/// Stores a protobuf message as a hexadecimal string, which preserves invalid enum values.
mod hex {
    use prost::Message;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(message: &impl Message, to: S) -> Result<S::Ok, S::Error> {
        let digits = message.encode_to_vec().into_iter().flat_map(|byte| [byte >> 4, byte & 15]);
        to.serialize_str(&digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])).collect::<String>())
    }

    pub fn deserialize<'a, D: Deserializer<'a>, M: Message + Default>(from: D) -> Result<M, D::Error> {
        let text = String::deserialize(from)?;
        let bytes: Option<Vec<u8>> =
            (0..text.len()).step_by(2).map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok()).collect();
        M::decode(&bytes.ok_or_else(|| Error::custom("invalid hexadecimal string"))?[..]).map_err(Error::custom)
    }
}

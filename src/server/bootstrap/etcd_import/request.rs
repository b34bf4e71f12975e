//! Translates the entries of etcd's WAL into equivalent state machine commands. The etcd import
//! calls it to replay the entries that etcd's database does not contain yet.
//!
//! The translation must be deterministic and match etcd's behaviour, because one member may replay
//! an entry that another member's database already contains.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::Command;
use kelson_store::state::auth::{Caller, Change};
use kelson_store::storage::etcd_snapshot::Member;
use prost::{Message, Oneof};

/// etcd's default bcrypt cost, used for passwords that etcd had not hashed yet.
const BCRYPT_COST: u32 = 10;

/// The subset of etcd's `InternalRaftRequest` that changes keys, leases, alarms, users, roles or
/// member attributes.
#[derive(Clone, PartialEq, Message)]
struct Request {
    #[prost(message, optional, tag = "100")]
    header: Option<Header>,
    #[prost(
        oneof = "Operation",
        tags = "4, 5, 6, 7, 8, 9, 10, 1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204, 1301"
    )]
    operation: Option<Operation>,
}

/// etcd's `RequestHeader`, which identifies the caller.
#[derive(Clone, PartialEq, Message)]
struct Header {
    /// The unique request ID.
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    username: String,
    #[prost(uint64, tag = "3")]
    auth_revision: u64,
}

/// The operation of a request. etcd declares these as separate fields and sets exactly one.
#[derive(Clone, PartialEq, Oneof)]
enum Operation {
    #[prost(message, tag = "4")]
    Put(pb::PutRequest),
    #[prost(message, tag = "5")]
    DeleteRange(pb::DeleteRangeRequest),
    #[prost(message, tag = "6")]
    Txn(pb::TxnRequest),
    #[prost(message, tag = "7")]
    Compaction(pb::CompactionRequest),
    #[prost(message, tag = "8")]
    LeaseGrant(pb::LeaseGrantRequest),
    #[prost(message, tag = "9")]
    LeaseRevoke(pb::LeaseRevokeRequest),
    #[prost(message, tag = "10")]
    Alarm(pb::AlarmRequest),
    #[prost(message, tag = "1000")]
    AuthEnable(pb::AuthEnableRequest),
    #[prost(message, tag = "1011")]
    AuthDisable(pb::AuthDisableRequest),
    #[prost(message, tag = "1100")]
    UserAdd(pb::AuthUserAddRequest),
    #[prost(message, tag = "1101")]
    UserDelete(pb::AuthUserDeleteRequest),
    #[prost(message, tag = "1103")]
    UserChangePassword(pb::AuthUserChangePasswordRequest),
    #[prost(message, tag = "1104")]
    UserGrantRole(pb::AuthUserGrantRoleRequest),
    #[prost(message, tag = "1105")]
    UserRevokeRole(pb::AuthUserRevokeRoleRequest),
    #[prost(message, tag = "1200")]
    RoleAdd(pb::AuthRoleAddRequest),
    #[prost(message, tag = "1201")]
    RoleDelete(pb::AuthRoleDeleteRequest),
    #[prost(message, tag = "1203")]
    RoleGrantPermission(pb::AuthRoleGrantPermissionRequest),
    #[prost(message, tag = "1204")]
    RoleRevokePermission(pb::AuthRoleRevokePermissionRequest),
    #[prost(message, tag = "1301")]
    Publish(Publish),
}

/// etcd's `ClusterMemberAttrSetRequest`: a member publishes its name and client URLs.
#[derive(Clone, PartialEq, Message)]
struct Publish {
    #[prost(uint64, tag = "1")]
    member_id: u64,
    #[prost(message, optional, tag = "2")]
    attributes: Option<Attributes>,
}

#[derive(Clone, PartialEq, Message)]
struct Attributes {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, repeated, tag = "2")]
    client_urls: Vec<String>,
}

/// An etcd v2 request, which members up to 3.5 use to publish their attributes. A non-empty
/// `method` distinguishes it from a v3 request.
#[derive(Clone, PartialEq, Message)]
struct V2Request {
    #[prost(bytes = "bytes", tag = "2")]
    method: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    value: Bytes,
}

impl V2Request {
    /// Returns the publish command, or `None` for any other v2 request.
    fn to_publish_command(&self) -> Option<Command> {
        let id = std::str::from_utf8(&self.path).ok()?.strip_prefix("/0/members/")?.strip_suffix("/attributes")?;
        let Member { name, client_urls, .. } = serde_json::from_slice(&self.value).ok()?;
        Some(publish_command(u64::from_str_radix(id, 16).ok()?, name, client_urls))
    }
}

fn publish_command(id: u64, name: String, client_ur_ls: Vec<String>) -> Command {
    Command::Publish(pb::Member { id, name, client_ur_ls, ..pb::Member::default() })
}

/// Decodes the command in an entry's data. Returns `None` if the entry changes nothing that kelson
/// stores.
///
/// # Errors
/// Fails if the data is not an etcd request or cannot be translated.
pub(crate) fn decode_command(data: &Bytes) -> Result<Option<Command>, String> {
    let decode_error = |error: prost::DecodeError| format!("not a valid etcd request: {error}");
    let v2_request = V2Request::decode(data.clone()).map_err(decode_error)?;
    if !v2_request.method.is_empty() {
        return Ok(v2_request.to_publish_command());
    }
    let Request { header, operation } = Request::decode(data.clone()).map_err(decode_error)?;
    let id = header.as_ref().map_or(0, |header| header.id);
    let Some(command) = operation.map(|operation| operation.into_command(id)).transpose()? else { return Ok(None) };
    let caller = header.and_then(|header| Caller::user(Arc::from(header.username), header.auth_revision));
    Ok(Some(match caller {
        Some(caller) => Command::WithCaller(Box::new((caller, command))),
        None => command,
    }))
}

impl Operation {
    fn into_command(self, request_id: u64) -> Result<Command, String> {
        Ok(match self {
            Self::Put(request) => Command::Put(request),
            Self::DeleteRange(request) => Command::DeleteRange(request),
            Self::Txn(request) => Command::Txn(request),
            Self::Compaction(request) => Command::Compact(request),
            Self::LeaseGrant(request) => Command::LeaseGrant(request),
            Self::LeaseRevoke(request) => Command::LeaseRevoke(request),
            Self::Alarm(request) => Command::Alarm(request),
            Self::AuthEnable(request) => Command::Auth(Change::Enable(request)),
            Self::AuthDisable(request) => Command::Auth(Change::Disable(request)),
            Self::UserAdd(mut request) => {
                hash_password(&mut request.password, &mut request.hashed_password, request_id)?;
                Command::Auth(Change::UserAdd(request))
            }
            Self::UserDelete(request) => Command::Auth(Change::UserDelete(request)),
            Self::UserChangePassword(mut request) => {
                hash_password(&mut request.password, &mut request.hashed_password, request_id)?;
                Command::Auth(Change::UserChangePassword(request))
            }
            Self::UserGrantRole(request) => Command::Auth(Change::UserGrantRole(request)),
            Self::UserRevokeRole(request) => Command::Auth(Change::UserRevokeRole(request)),
            Self::RoleAdd(request) => Command::Auth(Change::RoleAdd(request)),
            Self::RoleDelete(request) => Command::Auth(Change::RoleDelete(request)),
            Self::RoleGrantPermission(request) => Command::Auth(Change::RoleGrantPermission(request)),
            Self::RoleRevokePermission(request) => Command::Auth(Change::RoleRevokePermission(request)),
            Self::Publish(Publish { member_id, attributes }) => {
                let Attributes { name, client_urls } = attributes.unwrap_or_default();
                publish_command(member_id, name, client_urls)
            }
        })
    }
}

/// Replaces a plaintext password with its hash. Up to etcd 3.4, requests carry the plaintext and
/// each member picks its own salt. kelson's members must all compute the same hash.
fn hash_password(password: &mut String, hashed: &mut String, request_id: u64) -> Result<(), String> {
    if password.is_empty() || !hashed.is_empty() {
        return Ok(());
    }
    // The request ID is unique. A salt is public, so it must not depend on the password.
    let seed = digest(&SHA256, &request_id.to_be_bytes());
    let salt: [u8; 16] = *seed.as_ref().first_chunk().expect("a SHA-256 digest has 32 bytes");
    let parts = bcrypt::hash_with_salt(std::mem::take(password), BCRYPT_COST, salt)
        .map_err(|error| format!("cannot hash the password: {error}"))?;
    *hashed = BASE64.encode(parts.format_for_version(bcrypt::Version::TwoA));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(header: Option<Header>, operation: Option<Operation>) -> Bytes {
        Request { header, operation }.encode_to_vec().into()
    }

    #[test]
    fn command_carries_the_caller() {
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        let header = |username: &str| Some(Header { id: 1, username: username.into(), auth_revision: 7 });
        let operation = || Some(Operation::Put(put.clone()));
        assert_eq!(decode_command(&request(header(""), operation())), Ok(Some(Command::Put(put.clone()))));
        let Ok(Some(Command::WithCaller(command))) = decode_command(&request(header("alice"), operation())) else {
            panic!("the command has no caller")
        };
        assert_eq!((command.0.name(), command.0.revision(), &command.1), ("alice", 7, &Command::Put(put)));
    }

    /// A v2 value has the same tag as a v3 put, and both may be empty.
    #[test]
    fn irrelevant_requests_are_skipped() {
        assert_eq!(decode_command(&request(None, None)), Ok(None));
        let v2_request = [&[0x12, 3][..], b"PUT", &[0x1a, 2], b"/0", &[0x22, 0]].concat();
        assert_eq!(decode_command(&v2_request.into()), Ok(None));
        assert!(decode_command(&Bytes::from_static(b"\x22\x05x")).unwrap_err().contains("not a valid etcd request"));
    }

    #[test]
    fn v2_member_attributes_are_published() {
        let value = br#"{"name":"a","clientURLs":["http://a"]}"#;
        let (method, path) =
            (Bytes::from_static(b"PUT"), Bytes::from_static(b"/0/members/8e9e05c52164694d/attributes"));
        let data = V2Request { method, path, value: Bytes::from_static(value) }.encode_to_vec();
        let expected = publish_command(0x8e9e_05c5_2164_694d, "a".to_owned(), vec!["http://a".to_owned()]);
        assert_eq!(decode_command(&data.into()), Ok(Some(expected)));
    }

    /// Needed to import an etcd 3.4 member that was killed right after a user was added.
    #[test]
    fn plaintext_password_is_hashed_deterministically() {
        let header = Header { id: 5, ..Header::default() };
        let user = pb::AuthUserAddRequest { name: "a".into(), password: "secret".into(), ..Default::default() };
        let data = request(Some(header), Some(Operation::UserAdd(user)));
        let Ok(Some(Command::Auth(Change::UserAdd(user)))) = decode_command(&data) else {
            panic!("unexpected command")
        };
        let hash = String::from_utf8(BASE64.decode(&user.hashed_password).unwrap()).unwrap();
        assert!(user.password.is_empty() && bcrypt::verify("secret", &hash).unwrap(), "{hash}");
        assert_eq!(decode_command(&data), Ok(Some(Command::Auth(Change::UserAdd(user)))));
    }
}

//! Stateless request validation, which the gRPC services run before they propose or read.
//!
//! The rules and their order follow etcd's `v3rpc/key.go` and `types/urls.go`. Checks that depend
//! on the store's contents belong to the state machine.

use http::{HeaderMap, HeaderName};
use kelson_base::config::Url;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::TTL_SECONDS_MAX;
use pb::request_op::Request;
use prost::Message;
use prost::encoding::encoded_len_varint;

use super::Limits;

pub(crate) mod intervals;

/// Overhead of etcd's `InternalRaftRequest`: the header (2-byte tag, length, tag, request ID) and
/// the request's tag. The ID takes 9 or 10 bytes, depending on the member ID. Assuming 9 accepts
/// every request that some etcd member would.
const ENVELOPE_BYTES: usize = 2 + 1 + 1 + 9 + 1;
/// Maximum length of a user or role name. Names are bbolt keys in snapshot files, as in etcd's
/// database.
const NAME_BYTES_MAX: usize = 32768;

/// Metadata key for the client's API version.
const CLIENT_API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
/// Metadata key with which a client requires the member to have a leader.
pub(crate) const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// An invalid request. The messages are etcd's, without the prefix that `errors` adds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The key is empty.
    #[error("key is not provided")]
    EmptyKey,
    /// A transaction operation has no request set. The misleading message is etcd's.
    #[error("key not found")]
    EmptyOperation,
    /// A put has both `ignore_value` and a value.
    #[error("value is provided")]
    ValueProvided,
    /// A put has both `ignore_lease` and a lease.
    #[error("lease is provided")]
    LeaseProvided,
    /// A transaction exceeds `--max-txn-ops`, counting nested transactions.
    #[error("too many operations in txn request")]
    TooManyOperations,
    /// One branch writes a key twice, or writes and deletes it.
    #[error("duplicate key given in txn request")]
    DuplicateKey,
    /// The sort order or target is not defined by the API.
    #[error("invalid sort option")]
    InvalidSortOption,
    /// The request exceeds `--max-request-bytes`.
    #[error("request is too large")]
    TooLarge,
    /// A transaction's `ignore_value` puts exceed their memory budget. etcd has no such limit.
    #[error("the ignore_value puts in this transaction copy too much data; split it, or raise --memory-limit")]
    CopiesTooLarge,
    /// Earlier deletes have used half of the memory reserve. etcd has no such limit.
    #[error("too little memory is left for a delete; compact at the current revision, then retry")]
    CompactionRequired,
    /// The TTL exceeds [`TTL_SECONDS_MAX`].
    #[error("too large lease TTL")]
    LeaseTtlTooLarge,
    /// The peer URLs are missing or not of the form `scheme://host:port`.
    #[error("given member URLs are invalid")]
    MemberUrls,
    /// The metadata's `client-api-version` is not UTF-8.
    #[error("invalid client api version")]
    ClientApiVersion,
    /// `RangeStream` sorts by key only.
    #[error("RangeStream does not support custom sort orders")]
    StreamSort,
    /// `RangeStream` does not support revision filters.
    #[error("RangeStream does not support revision filters")]
    StreamFilter,
}

/// Returns the API version in the client's metadata, or `unknown` if there is none.
///
/// # Errors
/// Returns [`Error::ClientApiVersion`] if the value is not UTF-8.
pub(crate) fn client_api_version(metadata: &HeaderMap) -> Result<&str, Error> {
    match metadata.get(CLIENT_API_VERSION) {
        None => Ok("unknown"),
        Some(version) => std::str::from_utf8(version.as_bytes()).map_err(|_| Error::ClientApiVersion),
    }
}

/// Returns true if the call must fail on a member without a leader (clientv3's
/// `WithRequireLeader`).
pub(crate) fn requires_leader(metadata: &HeaderMap) -> bool {
    metadata.get(HAS_LEADER).is_some_and(|value| value.as_bytes() == b"true")
}

/// Validates a range request.
///
/// # Errors
/// Returns [`Error::EmptyKey`] or [`Error::InvalidSortOption`].
pub fn range(request: &pb::RangeRequest) -> Result<(), Error> {
    key(&request.key)?;
    let order = pb::range_request::SortOrder::try_from(request.sort_order);
    let target = pb::range_request::SortTarget::try_from(request.sort_target);
    if order.is_err() || target.is_err() { Err(Error::InvalidSortOption) } else { Ok(()) }
}

/// Validates a `RangeStream` request. Unlike etcd, allows sorting by key in either direction.
///
/// # Errors
/// Returns [`Error::StreamSort`], [`Error::StreamFilter`] or an error from [`range`].
pub(crate) fn range_stream(request: &pb::RangeRequest) -> Result<(), Error> {
    range(request)?;
    let by_key = request.sort_target() == pb::range_request::SortTarget::Key;
    if request.sort_order() != pb::range_request::SortOrder::None && !by_key {
        return Err(Error::StreamSort);
    }
    let bounds =
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    if bounds.iter().any(|&bound| bound != 0) { Err(Error::StreamFilter) } else { Ok(()) }
}

/// Validates a put.
///
/// # Errors
/// Returns [`Error::EmptyKey`], [`Error::ValueProvided`] or [`Error::LeaseProvided`].
pub(crate) fn put(request: &pb::PutRequest) -> Result<(), Error> {
    key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    Ok(())
}

/// Validates a delete.
///
/// # Errors
/// Returns [`Error::EmptyKey`].
pub(crate) fn delete_range(request: &pb::DeleteRangeRequest) -> Result<(), Error> {
    key(&request.key)
}

/// Validates each operation of a transaction, then checks each branch for conflicting writes.
///
/// # Errors
/// Returns [`Error::EmptyOperation`], [`Error::TooManyOperations`], [`Error::DuplicateKey`] or the
/// error of an operation.
pub fn txn(request: &pb::TxnRequest, limits: &Limits) -> Result<(), Error> {
    operations(request, limits.txn_ops_max)?;
    intervals::check_branch(&request.success)?;
    intervals::check_branch(&request.failure)
}

/// Validates the operations and their count. A nested transaction gets the part of `ops_max` that
/// its parent leaves unused.
fn operations(request: &pb::TxnRequest, ops_max: usize) -> Result<(), Error> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    if ops > ops_max {
        return Err(Error::TooManyOperations);
    }
    for compare in &request.compare {
        key(&compare.key)?;
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(request)) => range(request)?,
            Some(Request::RequestPut(request)) => put(request)?,
            Some(Request::RequestDeleteRange(request)) => delete_range(request)?,
            Some(Request::RequestTxn(request)) => operations(request, ops_max - ops)?,
            None => return Err(Error::EmptyOperation),
        }
    }
    Ok(())
}

/// Validates the name of a new user or role.
///
/// # Errors
/// Returns [`Error::TooLarge`].
pub fn name(name: &str) -> Result<(), Error> {
    if name.len() > NAME_BYTES_MAX { Err(Error::TooLarge) } else { Ok(()) }
}

/// Validates a lease TTL. A short TTL is not an error; the lessor raises it to the minimum.
///
/// # Errors
/// Returns [`Error::LeaseTtlTooLarge`].
pub(crate) fn lease_ttl(seconds: i64) -> Result<(), Error> {
    if seconds > TTL_SECONDS_MAX { Err(Error::LeaseTtlTooLarge) } else { Ok(()) }
}

/// Validates peer URLs and returns them sorted, as etcd does.
///
/// # Errors
/// Returns [`Error::MemberUrls`] unless there is at least one URL and each has a supported scheme,
/// a host, a port and no path.
pub fn peer_urls(urls: &[String]) -> Result<Vec<String>, Error> {
    if urls.is_empty() {
        return Err(Error::MemberUrls);
    }
    let mut parsed = urls.iter().map(|url| Url::parse(url)).collect::<Result<Vec<_>, _>>();
    if let Ok(urls) = &mut parsed {
        urls.sort();
    }
    let urls = parsed.map_err(|_| Error::MemberUrls)?;
    Ok(urls.iter().map(ToString::to_string).collect())
}

/// Checks the size of a request to be replicated. As in etcd, the size includes the Raft envelope.
///
/// # Errors
/// Returns [`Error::TooLarge`].
pub fn size(request: &impl Message, limits: &Limits) -> Result<(), Error> {
    let len = request.encoded_len();
    let bytes = ENVELOPE_BYTES + encoded_len_varint(len as u64) + len;
    if bytes > limits.request_bytes_max { Err(Error::TooLarge) } else { Ok(()) }
}

fn key(key: &[u8]) -> Result<(), Error> {
    if key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

#[cfg(test)]
mod tests;

//! etcd's gRPC services, one per file. Each validates a request, proposes it or reads the store,
//! and builds the response. The state itself lives in the layers below.
//!
//! `validate` checks requests, `errors` maps failures to gRPC statuses, and `header` builds
//! response headers. `api::services` assembles the services and puts the JSON gateway in front of
//! them.

use kelson_base::config::Config;

pub mod auth;
pub mod authn;
pub mod cluster;
pub(crate) mod concurrency;
pub mod election;
pub mod errors;
pub mod header;
pub mod health;
mod keepalive_batch;
pub mod kv;
pub mod lease;
pub(crate) mod lease_lists;
pub mod limits;
pub mod lock;
pub mod maintenance;
pub mod peer;
pub(crate) mod prefix_quotas;
mod service_impl;
pub mod validate;
pub mod watch;

pub use errors::Error;
pub(crate) use errors::SessionError;

/// Allowance for gRPC overhead on top of the request size limit (etcd's `grpcOverheadBytes`).
const MESSAGE_OVERHEAD_BYTES: usize = 512 * 1024;

/// Configured limits on requests, such as `--max-request-bytes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of a replicated request.
    pub(crate) request_bytes_max: usize,
    /// Maximum number of compares in a transaction, and of operations in each branch.
    pub(crate) txn_ops_max: usize,
    /// Size of live data plus history at which writes are rejected; `None` disables the quota.
    pub quota_bytes: Option<u64>,
}

impl Limits {
    /// Returns the size of the largest message that a service decodes.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.request_bytes_max + MESSAGE_OVERHEAD_BYTES
    }
}

impl From<&Config> for Limits {
    fn from(config: &Config) -> Self {
        Self {
            request_bytes_max: config.max_request_bytes,
            txn_ops_max: config.max_txn_ops,
            quota_bytes: config.quota_backend_bytes,
        }
    }
}

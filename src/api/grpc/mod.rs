//! The gRPC edge: a request comes in as protobuf, is checked, proposed or read, and answered. No state, no lock, no
//! clock but to measure by. One file serves one gRPC service; `check` validates, `status` words every refusal, `header`
//! heads every answer. `server` makes the services, and puts the JSON gateway before them.

use crate::config::Config;

pub mod auth;
pub mod authn;
pub mod cluster;
pub mod concurrency;
pub mod election;
pub mod errors;
pub mod header;
pub mod health;
mod keepalive_batch;
pub mod kv;
pub mod lease;
pub mod limits;
pub mod lock;
pub mod maintenance;
pub mod peer;
pub mod validate;
pub mod watch;

pub use errors::{Error, SessionError};

/// What gRPC's framing may add to the largest request (etcd's `grpcOverheadBytes`).
const MESSAGE_OVERHEAD_BYTES: usize = 512 * 1024;

/// The limits that requests are held against; `--max-request-bytes` and the like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// A replicated request's bytes.
    pub request_bytes_max: usize,
    /// A transaction's compares, and operations of each branch.
    pub txn_ops_max: usize,
    /// Live and historic bytes at which writes are refused; `None` = no quota.
    pub quota_bytes: Option<u64>,
}

impl Limits {
    /// The largest message that a service decodes, in bytes.
    pub fn message_bytes_max(&self) -> usize {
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

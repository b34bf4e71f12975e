//! The steps of a differential test. Steps are plain data, so they can be generated, recorded in
//! fixtures and replayed.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Placeholder for the server's own member ID, which differs between servers.
pub const OWN_MEMBER: &str = "own";

/// A request to send, which also determines the response to wait for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// A unary call.
    Call {
        /// The method name, such as `KV/Put`.
        method: String,
        /// The request.
        message: Value,
    },
    /// A unary call through the JSON gateway.
    Gateway {
        /// The method name, such as `KV/Put`.
        method: String,
        /// The request.
        message: Value,
    },
    /// An HTTP GET of the given path.
    Page(String),
    /// A `KV/RangeStream` call. Its messages are merged into one response.
    RangeStream(Value),
    /// One round trip on the session's keep-alive stream.
    KeepAlive(i64),
    /// Grants a lease and revokes it immediately. Used for short TTLs and server-assigned IDs.
    GrantAndRevoke(Value),
    /// Opens the watch stream with the given number.
    WatchOpen(u64),
    /// Creates a watcher and waits for the response.
    WatchCreate {
        /// The stream number.
        stream: u64,
        /// The `WatchCreateRequest`.
        message: Value,
    },
    /// Cancels a watcher and, if it exists, waits for the response.
    WatchCancel {
        /// The stream number.
        stream: u64,
        /// The ID of the watcher to cancel.
        watch_id: i64,
    },
    /// Waits until all watchers on the stream have caught up to `revision`. The result lists what
    /// each received since the previous sync.
    WatchSync {
        /// The stream number.
        stream: u64,
        /// Must be at least every watcher's start revision and at most the current revision.
        revision: i64,
    },
    /// Closes a watch stream.
    WatchClose(u64),
    /// Discards the token from the last `Auth/Authenticate` call.
    LogOut,
}

impl Step {
    /// Returns the method and request of a unary call, over gRPC or the gateway.
    pub fn call(&self) -> Option<(&str, &Value)> {
        match self {
            Self::Call { method, message } | Self::Gateway { method, message } => Some((method, message)),
            _ => None,
        }
    }

    /// Returns the method of a unary call, or an empty string for other steps.
    pub fn method(&self) -> &str {
        self.call().map_or("", |(method, _)| method)
    }
}

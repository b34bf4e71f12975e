//! Deprecated names of the public API. Programs written against an earlier release use them.

use std::time::Duration;

use crate::client::Client;
use crate::config::Discovery;
use crate::config::flag::Flag;
use crate::embed::Server;
use crate::testing::{Cluster, blocking};

impl Client {
    /// Sets how long a request is retried.
    #[deprecated(note = "renamed to `with_timeout`")]
    #[must_use]
    pub fn patience(self, timeout: Duration) -> Self {
        self.with_timeout(timeout)
    }
}

impl blocking::Client {
    /// Sets how long a request is retried.
    #[deprecated(note = "renamed to `with_timeout`")]
    #[must_use]
    pub fn patience(self, timeout: Duration) -> Self {
        self.with_timeout(timeout)
    }
}

impl Cluster {
    /// Stops the member if the cluster has removed it.
    #[deprecated(note = "renamed to `stop_if_removed`")]
    pub async fn let_go(&mut self, index: usize) -> bool {
        self.stop_if_removed(index).await
    }
}

impl Server {
    /// Returns the additional time that a shutdown may take.
    #[deprecated(note = "renamed to `extra_shutdown_time`")]
    pub fn more_time_to_end(&self) -> Duration {
        self.extra_shutdown_time()
    }
}

impl Discovery {
    /// Returns true if discovery is configured.
    #[deprecated(note = "renamed to `is_enabled`")]
    pub fn is_asked_for(&self) -> bool {
        self.is_enabled()
    }
}

impl Flag {
    /// Marks the flag as accepted but ignored.
    #[deprecated(note = "renamed to `ignored`")]
    pub const fn without(self, reason: &'static str) -> Self {
        self.ignored(reason)
    }

    /// Returns the name of the flag's environment variable.
    #[deprecated(note = "renamed to `env_var`")]
    pub fn variable(&self) -> String {
        self.env_var()
    }
}

// Former paths of the error types that `Error` and `restore::Error` wrap.

#[doc(hidden)]
pub mod cipher {
    pub use crate::storage::encryption::Error;
}

#[doc(hidden)]
pub mod corrupt {
    pub use crate::maintenance::corrupt::Error;
}

#[doc(hidden)]
pub mod rpc {
    pub use crate::api::grpc::authn as access;
}

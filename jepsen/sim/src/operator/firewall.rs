//! One-sided links: a machine cannot open connections to a peer that can still connect to it.
//! Dropping packets in one direction would break the connections of both.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::config::Url;
use kelson_server::raft::transport::{Dial, DialFuture};
use parking_lot::Mutex;

use crate::network::{SimDial, slot_of};

/// The blocked pairs of caller and callee, each with true once it has rejected a connection.
pub(super) type Rules = Arc<Mutex<BTreeMap<(usize, usize), bool>>>;

/// A dialer that obeys the [`Rules`].
pub(super) struct FilteredDial {
    pub inner: SimDial,
    pub rules: Rules,
    pub election_timeout: Duration,
}

impl Dial for FilteredDial {
    fn dial<'a>(&'a self, url: &'a Url) -> DialFuture<'a> {
        if let Some(has_rejected) = self.rules.lock().get_mut(&(self.inner.slot, slot_of(url.host()))) {
            *has_rejected = true;
            return Box::pin(async { Err(io::ErrorKind::HostUnreachable.into()) });
        }
        self.inner.dial(url)
    }

    fn election_timeout(&self) -> Duration {
        self.election_timeout
    }
}

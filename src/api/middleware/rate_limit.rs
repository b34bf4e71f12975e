//! How many calls an address or a user may begin in a second, where the operator sets a limit: one client that runs wild
//! then costs the others nothing. Called by `services` before a call is served. Off, it costs a look at two options.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tonic::Status;

use crate::config::RateLimits;

/// The limits of one member.
pub struct Rates {
    by_address: Option<Limit<IpAddr>>,
    by_user: Option<Limit<Arc<str>>>,
}

/// So many calls a second of each caller.
struct Limit<K> {
    calls: u32,
    // Guards what was begun in the present second; as many callers as have a connection.
    begun: Mutex<Begun<K>>,
}

struct Begun<K> {
    second: u64,
    calls: HashMap<K, u32>,
}

impl Rates {
    /// As the operator chose.
    pub fn new(limits: RateLimits) -> Self {
        Self { by_address: Limit::new(limits.by_address), by_user: Limit::new(limits.by_user) }
    }

    /// Counts a call that begins now; `user` is asked for his name only where that matters.
    ///
    /// # Errors
    /// His calls of this second are used up.
    pub fn take(
        &self,
        now: Duration,
        address: Option<IpAddr>,
        user: impl FnOnce() -> Option<Arc<str>>,
    ) -> Result<(), Status> {
        let by_address = self.by_address.as_ref().zip(address).is_none_or(|(limit, address)| limit.take(now, address));
        let is_let_in =
            by_address && self.by_user.as_ref().is_none_or(|limit| user().is_none_or(|user| limit.take(now, user)));
        if is_let_in { Ok(()) } else { Err(Status::resource_exhausted("etcdserver: too many requests")) }
    }
}

impl<K: Eq + Hash> Limit<K> {
    fn new(calls: u32) -> Option<Self> {
        (calls > 0).then(|| Self { calls, begun: Mutex::new(Begun { second: 0, calls: HashMap::new() }) })
    }

    fn take(&self, now: Duration, who: K) -> bool {
        let mut begun = self.begun.lock();
        if begun.second != now.as_secs() {
            (begun.second, begun.calls) = (now.as_secs(), HashMap::new());
        }
        let calls = begun.calls.entry(who).or_default();
        let is_left = *calls < self.calls;
        *calls += u32::from(is_left);
        is_left
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_caller_has_his_own_calls_and_new_ones_every_second() {
        let rates = Rates::new(RateLimits { by_address: 2, by_user: 1 });
        let take = |millis, address: &str, user: Option<&str>| {
            let address = Some(address.parse().unwrap());
            rates.take(Duration::from_millis(millis), address, || user.map(Arc::from)).is_ok()
        };
        assert!(take(1000, "10.0.0.1", None) && take(1900, "10.0.0.1", None));
        assert!(!take(1999, "10.0.0.1", None));
        assert!(take(1999, "10.0.0.2", Some("alice")));
        assert!(!take(1999, "10.0.0.3", Some("alice")), "wherever she is");
        assert!(take(2000, "10.0.0.1", Some("alice")));
    }

    #[test]
    fn without_limits_nobody_is_asked_for_his_name() {
        let rates = Rates::new(RateLimits::default());
        assert!(rates.take(Duration::ZERO, None, || panic!("nobody asks")).is_ok());
    }
}

//! Optional rate limits per client address and per user, so that a runaway client cannot starve the
//! others. Calls are counted in fixed one-second windows.
//!
//! `services` checks the limits before it serves a call. When disabled, they cost two `Option`
//! checks.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::config::RateLimits;
use parking_lot::Mutex;
use tonic::Status;

/// The rate limits of one member.
pub(crate) struct RateLimiter {
    by_address: Option<Limit<IpAddr>>,
    by_user: Option<Limit<Arc<str>>>,
}

/// A fixed-window limit for each key.
struct Limit<K> {
    calls_per_second: u32,
    // The map is reset every second, so it holds only recently connected clients.
    window: Mutex<Window<K>>,
}

struct Window<K> {
    second: u64,
    calls: HashMap<K, u32>,
}

impl RateLimiter {
    /// Creates a limiter. A limit of 0 is disabled.
    pub(crate) fn new(limits: RateLimits) -> Self {
        Self { by_address: Limit::new(limits.by_address), by_user: Limit::new(limits.by_user) }
    }

    /// Counts a new call. `user` is evaluated only if there is a per-user limit.
    ///
    /// # Errors
    /// Returns `ResourceExhausted` if the address or the user has reached its limit for this
    /// second.
    pub(crate) fn admit(
        &self,
        now: Duration,
        address: Option<IpAddr>,
        user: impl FnOnce() -> Option<Arc<str>>,
    ) -> Result<(), Status> {
        let by_address =
            self.by_address.as_ref().zip(address).is_none_or(|(limit, address)| limit.try_acquire(now, address));
        let is_allowed = by_address
            && self.by_user.as_ref().is_none_or(|limit| user().is_none_or(|user| limit.try_acquire(now, user)));
        if is_allowed { Ok(()) } else { Err(Status::resource_exhausted("etcdserver: too many requests")) }
    }
}

impl<K: Eq + Hash> Limit<K> {
    fn new(calls_per_second: u32) -> Option<Self> {
        (calls_per_second > 0)
            .then(|| Self { calls_per_second, window: Mutex::new(Window { second: 0, calls: HashMap::new() }) })
    }

    fn try_acquire(&self, now: Duration, key: K) -> bool {
        let mut window = self.window.lock();
        if window.second != now.as_secs() {
            (window.second, window.calls) = (now.as_secs(), HashMap::new());
        }
        let calls = window.calls.entry(key).or_default();
        let is_allowed = *calls < self.calls_per_second;
        *calls += u32::from(is_allowed);
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_per_client_and_reset_every_second() {
        let limiter = RateLimiter::new(RateLimits { by_address: 2, by_user: 1 });
        let take = |millis, address: &str, user: Option<&str>| {
            let address = Some(address.parse().unwrap());
            limiter.admit(Duration::from_millis(millis), address, || user.map(Arc::from)).is_ok()
        };
        assert!(take(1000, "10.0.0.1", None) && take(1900, "10.0.0.1", None));
        assert!(!take(1999, "10.0.0.1", None));
        assert!(take(1999, "10.0.0.2", Some("alice")));
        assert!(!take(1999, "10.0.0.3", Some("alice")), "the user limit spans addresses");
        assert!(take(2000, "10.0.0.1", Some("alice")));
    }

    #[test]
    fn user_is_not_resolved_without_a_limit() {
        let limiter = RateLimiter::new(RateLimits::default());
        assert!(limiter.admit(Duration::ZERO, None, || panic!("the user must not be resolved")).is_ok());
    }
}

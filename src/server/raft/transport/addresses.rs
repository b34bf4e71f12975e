//! The URLs at which the transport dials a peer. The membership's URLs come first. If the peer
//! moved while this member was down, other members report its new URLs (see `guards::peer_auth`),
//! which serve as fallbacks.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

/// Maximum number of fallback URLs per peer.
const DISCOVERED_URLS_MAX: usize = 8;

/// The URLs of one member.
#[derive(Debug, Default)]
pub(crate) struct Addresses {
    advertised: ArcSwap<Vec<String>>,
    // URLs reported by other members since the advertised URLs last changed.
    discovered: Mutex<Vec<String>>,
    /// Number of times that a dial reached the wrong member. Rotates the dial order.
    misses: AtomicUsize,
}

impl Addresses {
    /// Creates the list from the peer URLs in the membership.
    pub(crate) fn new(advertised: Vec<String>) -> Self {
        Self { advertised: ArcSwap::from_pointee(advertised), ..Self::default() }
    }

    /// Returns the peer URLs in the membership.
    pub(crate) fn advertised(&self) -> Arc<Vec<String>> {
        self.advertised.load_full()
    }

    /// Sets the peer URLs from the membership. A change discards the fallback URLs.
    pub(crate) fn set_advertised(&self, urls: &[String]) {
        if **self.advertised.load() != urls {
            self.advertised.store(Arc::new(urls.to_vec()));
            self.discovered.lock().clear();
            self.misses.store(0, Ordering::Relaxed);
        }
    }

    /// Adds fallback URLs reported by another member.
    pub(crate) fn add_discovered(&self, urls: Vec<String>) {
        let (advertised, mut discovered) = (self.advertised.load(), self.discovered.lock());
        for url in urls {
            if discovered.len() < DISCOVERED_URLS_MAX && !advertised.contains(&url) && !discovered.contains(&url) {
                discovered.push(url);
            }
        }
    }

    /// Records that a dial reached the wrong member, so that the next dial starts at the next URL.
    pub(crate) fn record_miss(&self) {
        self.misses.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns true if a dial has reached the wrong member since the advertised URLs last changed.
    pub(crate) fn has_missed(&self) -> bool {
        self.misses.load(Ordering::Relaxed) > 0
    }

    /// Returns all URLs in the order in which to dial them.
    pub(crate) fn dial_order(&self) -> Vec<String> {
        let mut urls = self.advertised().to_vec();
        urls.extend(self.discovered.lock().iter().cloned());
        let misses = self.misses.load(Ordering::Relaxed) % urls.len().max(1);
        urls.rotate_left(misses);
        urls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovered_urls_are_fallbacks_until_membership_changes() {
        let urls = |names: &[&str]| names.iter().map(ToString::to_string).collect::<Vec<String>>();
        let addresses = Addresses::new(urls(&["a"]));
        addresses.add_discovered(urls(&["a", "b", "b"]));
        addresses.set_advertised(&urls(&["a"]));
        assert_eq!(addresses.dial_order(), urls(&["a", "b"]));
        addresses.record_miss();
        assert_eq!(addresses.dial_order(), urls(&["b", "a"]), "the first URL reached the wrong member");
        addresses.record_miss();
        assert_eq!(addresses.dial_order(), urls(&["a", "b"]), "the name may resolve differently by now");
        addresses.record_miss();
        addresses.set_advertised(&urls(&["c", "d"]));
        assert_eq!(addresses.dial_order(), urls(&["c", "d"]));
        addresses.add_discovered((0..100).map(|n| n.to_string()).collect());
        assert_eq!(addresses.dial_order().len(), 2 + DISCOVERED_URLS_MAX);
        assert!(Addresses::default().dial_order().is_empty());
    }
}

//! Where a member is reached: first of all where the membership has it. A member that was away may be the last to hear that another one has
//! moved, and then it hears it from those who know (`admission`). Used by `peers`, which dials.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

/// URLs that are remembered by others' word.
const DISCOVERED_URLS_MAX: usize = 8;

/// The URLs of one member.
#[derive(Debug, Default)]
pub struct Addresses {
    advertised: ArcSwap<Vec<String>>,
    // Guards what others have told since the list changed last; held to add to it or to copy it.
    discovered: Mutex<Vec<String>>,
    /// How often somebody else was found where this member was looked for.
    misses: AtomicUsize,
}

impl Addresses {
    /// Those that the membership has.
    pub fn new(advertised: Vec<String>) -> Self {
        Self { advertised: ArcSwap::from_pointee(advertised), ..Self::default() }
    }

    /// Those that the membership has.
    pub fn advertised(&self) -> Arc<Vec<String>> {
        self.advertised.load_full()
    }

    /// Follows the membership.
    pub fn set_advertised(&self, urls: &[String]) {
        if **self.advertised.load() != urls {
            self.advertised.store(Arc::new(urls.to_vec()));
            self.discovered.lock().clear();
            self.misses.store(0, Ordering::Relaxed);
        }
    }

    /// Notes where it is by others' word.
    pub fn add_discovered(&self, urls: Vec<String>) {
        let (advertised, mut discovered) = (self.advertised.load(), self.discovered.lock());
        for url in urls {
            if discovered.len() < DISCOVERED_URLS_MAX && !advertised.contains(&url) && !discovered.contains(&url) {
                discovered.push(url);
            }
        }
    }

    /// Notes that somebody else is where it was looked for.
    pub fn record_miss(&self) {
        self.misses.fetch_add(1, Ordering::Relaxed);
    }

    /// All of them, in the order in which they are to be tried.
    pub fn dial_order(&self) -> Vec<String> {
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

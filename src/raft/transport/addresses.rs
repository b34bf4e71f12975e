//! Where a member is reached: first of all where the membership has it. A member that was away may be the last to hear that another one has
//! moved, and then it hears it from those who know (`admission`). Used by `peers`, which dials.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

/// URLs that are remembered by others' word.
const TOLD_MAX: usize = 8;

/// The URLs of one member.
#[derive(Debug, Default)]
pub struct Addresses {
    listed: ArcSwap<Vec<String>>,
    // Guards what others have told since the list changed last; held to add to it or to copy it.
    told: Mutex<Vec<String>>,
    /// How often somebody else was found where this member was looked for.
    misses: AtomicUsize,
}

impl Addresses {
    /// Those that the membership has.
    pub fn new(listed: Vec<String>) -> Self {
        Self { listed: ArcSwap::from_pointee(listed), ..Self::default() }
    }

    /// Those that the membership has.
    pub fn listed(&self) -> Arc<Vec<String>> {
        self.listed.load_full()
    }

    /// Follows the membership.
    pub fn list(&self, urls: &[String]) {
        if **self.listed.load() != urls {
            self.listed.store(Arc::new(urls.to_vec()));
            self.told.lock().clear();
            self.misses.store(0, Ordering::Relaxed);
        }
    }

    /// Notes where it is by others' word.
    pub fn tell(&self, urls: Vec<String>) {
        let (listed, mut told) = (self.listed.load(), self.told.lock());
        for url in urls {
            if told.len() < TOLD_MAX && !listed.contains(&url) && !told.contains(&url) {
                told.push(url);
            }
        }
    }

    /// Notes that somebody else is where it was looked for.
    pub fn miss(&self) {
        self.misses.fetch_add(1, Ordering::Relaxed);
    }

    /// All of them, in the order in which they are to be tried.
    pub fn to_try(&self) -> Vec<String> {
        let mut urls = self.listed().to_vec();
        urls.extend(self.told.lock().iter().cloned());
        let misses = self.misses.load(Ordering::Relaxed) % urls.len().max(1);
        urls.rotate_left(misses);
        urls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_word_comes_behind_the_membership_and_goes_when_that_changes() {
        let urls = |names: &[&str]| names.iter().map(ToString::to_string).collect::<Vec<String>>();
        let addresses = Addresses::new(urls(&["a"]));
        addresses.tell(urls(&["a", "b", "b"]));
        addresses.list(&urls(&["a"]));
        assert_eq!(addresses.to_try(), urls(&["a", "b"]));
        addresses.miss();
        assert_eq!(addresses.to_try(), urls(&["b", "a"]), "somebody else is at the first");
        addresses.miss();
        assert_eq!(addresses.to_try(), urls(&["a", "b"]), "a name may lead elsewhere by now");
        addresses.miss();
        addresses.list(&urls(&["c", "d"]));
        assert_eq!(addresses.to_try(), urls(&["c", "d"]));
        addresses.tell((0..100).map(|n| n.to_string()).collect());
        assert_eq!(addresses.to_try().len(), 2 + TOLD_MAX);
        assert!(Addresses::default().to_try().is_empty());
    }
}

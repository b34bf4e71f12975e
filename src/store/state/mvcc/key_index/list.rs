//! A persistent, unrolled linked list of items in revision order, newest first. Clones share their
//! chunks, and pushing stays cheap while views hold the list. Used for a key's older versions and
//! for the key count log.

use std::sync::Arc;

/// The most items per chunk.
const CHUNK_MAX: usize = 256;

/// A push copies a shared chunk of up to this length, and starts a new chunk otherwise. This bounds
/// the copying without degrading the list into single-item chunks.
const COPY_MAX: usize = 8;

/// An item that belongs to a main revision.
pub(crate) trait HasRevision {
    /// Returns the item's main revision.
    fn main_revision(&self) -> i64;
}

/// Items in revision order. The list is one pointer wide, because many keys have one.
#[derive(Clone, Debug)]
pub(crate) struct List<T> {
    head: Option<Arc<Chunk<T>>>,
}

/// Consecutive items of a list. Chunks are linked from newer to older.
#[derive(Clone, Debug)]
struct Chunk<T> {
    /// Never empty. Oldest first, so that a push appends.
    items: Vec<T>,
    older: Option<Arc<Chunk<T>>>,
}

impl<T> Default for List<T> {
    fn default() -> Self {
        Self { head: None }
    }
}

impl<T: Clone> List<T> {
    /// Returns true if the list has no items.
    pub(crate) fn is_empty(&self) -> bool {
        self.head.is_none()
    }

    /// Returns the memory used by the chunks.
    pub(crate) fn bytes(&self) -> usize {
        // Include the two reference counts of the `Arc`.
        let overhead = size_of::<[usize; 2]>() + size_of::<Chunk<T>>();
        self.chunks().map(|chunk| overhead + chunk.items.capacity() * size_of::<T>()).sum()
    }

    /// Iterates over the items, newest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks().flat_map(|chunk| chunk.items.iter().rev())
    }

    /// Returns the newest item that satisfies `is_old`. If `is_old` holds for an item, it must hold
    /// for all older ones.
    pub(crate) fn find_newest(&self, is_old: impl Fn(&T) -> bool) -> Option<&T> {
        let chunk = self.chunks().find(|chunk| is_old(&chunk.items[0]))?;
        chunk.items.get(chunk.items.partition_point(is_old).checked_sub(1)?)
    }

    /// Like [`List::find_newest`], but returns the item's chunk (oldest first) and its position
    /// there. The caller must not change the items' revision order.
    pub(crate) fn find_newest_mut(&mut self, is_old: impl Fn(&T) -> bool) -> Option<(&mut [T], usize)> {
        let chunk = Arc::make_mut(Self::find_link(&mut self.head, &is_old).as_mut()?);
        let pos = chunk.items.partition_point(is_old).checked_sub(1)?;
        Some((&mut chunk.items, pos))
    }

    /// Counts the items newer than `at_rev`, in about one step per chunk. Stops counting above
    /// `max`.
    pub(crate) fn count_newer(&self, at_rev: i64, max: u64) -> usize
    where
        T: HasRevision,
    {
        let mut newer = 0;
        for chunk in self.chunks() {
            if newer as u64 > max {
                break;
            }
            if chunk.items[0].main_revision() <= at_rev {
                return newer + chunk.items.len() - chunk.items.partition_point(|item| item.main_revision() <= at_rev);
            }
            newer += chunk.items.len();
        }
        newer
    }

    /// Adds the newest item.
    pub(crate) fn push(&mut self, item: T) {
        if let Some(head) = &mut self.head {
            if let Some(chunk) = Arc::get_mut(head)
                && chunk.items.len() < CHUNK_MAX
            {
                chunk.items.push(item);
                return;
            }
            if head.items.len() <= COPY_MAX {
                let mut items = Vec::with_capacity(head.items.len() + 1);
                items.extend_from_slice(&head.items);
                items.push(item);
                *head = Arc::new(Chunk { items, older: head.older.clone() });
                return;
            }
        }
        self.head = Some(Arc::new(Chunk { items: vec![item], older: self.head.take() }));
    }

    /// Removes the items at or before `at_rev`. The newest of them stays if `keep` returns true for
    /// it.
    pub(crate) fn remove_up_to(&mut self, at_rev: i64, keep: impl FnOnce(&T) -> bool) -> RemovedItems<T>
    where
        T: HasRevision,
    {
        self.remove_old(|item| item.main_revision() <= at_rev, keep)
    }

    /// Like [`List::remove_up_to`], for the items that satisfy `is_old` (see
    /// [`List::find_newest`]).
    pub(crate) fn remove_old(&mut self, is_old: impl Fn(&T) -> bool, keep: impl FnOnce(&T) -> bool) -> RemovedItems<T> {
        let link = Self::find_link(&mut self.head, &is_old);
        let mut removed = RemovedItems::default();
        let Some(head) = link else { return removed };
        let end = head.items.partition_point(is_old);
        let end = if keep(&head.items[end - 1]) { end - 1 } else { end };
        if end == head.items.len() {
            removed.rest.head = link.take();
        } else if end > 0 || head.older.is_some() {
            let chunk = Arc::make_mut(head);
            removed.rest.head = chunk.older.take();
            removed.items = chunk.items.drain(..end).collect();
            debug_assert!(!chunk.items.is_empty(), "no chunk is empty");
            chunk.items.shrink_to_fit();
        }
        removed
    }

    /// Returns the link to the newest chunk with an item that satisfies `is_old`.
    fn find_link(mut link: &mut Option<Arc<Chunk<T>>>, is_old: impl Fn(&T) -> bool) -> &mut Option<Arc<Chunk<T>>> {
        while link.as_ref().is_some_and(|chunk| !is_old(&chunk.items[0])) {
            let chunk = link.as_mut().expect("checked by the loop condition");
            link = &mut Arc::make_mut(chunk).older;
        }
        link
    }

    fn chunks(&self) -> impl Iterator<Item = &Chunk<T>> {
        std::iter::successors(self.head.as_deref(), |chunk| chunk.older.as_deref())
    }
}

/// Items removed from a list. There may be many, so drop them outside any lock.
#[derive(Debug)]
pub(crate) struct RemovedItems<T> {
    items: Vec<T>,
    rest: List<T>,
}

impl<T> Default for RemovedItems<T> {
    fn default() -> Self {
        Self { items: Vec::new(), rest: List::default() }
    }
}

impl<T: Clone> RemovedItems<T> {
    /// Returns true if nothing was removed.
    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty() && self.rest.is_empty()
    }

    /// Iterates over the removed items in no particular order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.items.iter().chain(self.rest.iter())
    }
}

/// Frees the chain iteratively, because recursive drops of a long list would overflow the stack.
impl<T> Drop for Chunk<T> {
    fn drop(&mut self) {
        let mut next = self.older.take();
        while let Some(mut chunk) = next.and_then(Arc::into_inner) {
            next = chunk.older.take();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Debug, PartialEq)]
    struct TestItem(i64);

    impl HasRevision for TestItem {
        fn main_revision(&self) -> i64 {
            self.0
        }
    }

    /// Builds the list `1..=to`, holding a clone at every `pin`-th push.
    fn list(to: i64, pin: i64) -> List<TestItem> {
        let mut list = List::default();
        let mut pinned = List::default();
        for at_rev in 1..=to {
            list.push(TestItem(at_rev));
            if at_rev % pin == 0 {
                pinned = list.clone();
            }
        }
        assert!(pin > to || pinned.iter().next() == Some(&TestItem(to / pin * pin)), "a clone is unaffected");
        list
    }

    #[test]
    fn lookups_are_independent_of_sharing() {
        for pin in [1, 2, 7, 300, 100_000] {
            let list = list(1_000, pin);
            assert!(list.iter().map(|item| item.0).eq((1..=1_000).rev()));
            for at_rev in [0, 1, 255, 256, 257, 999, 1_000, 5_000] {
                assert_eq!(list.find_newest(|item| item.0 <= at_rev).map_or(0, |item| item.0), at_rev.min(1_000));
                assert_eq!(list.count_newer(at_rev, u64::MAX) as i64, (1_000 - at_rev).max(0));
            }
            assert!(list.iter().map(|item| item.0).eq((1..=1_000).rev()));
        }
    }

    #[test]
    fn remove_up_to_optionally_keeps_the_newest_match() {
        for (pin, at_rev, keep) in [(1, 500, true), (300, 500, false), (100_000, 256, true), (100_000, 256, false)] {
            let mut list = list(1_000, pin);
            let before = list.clone();
            let removed = list.remove_up_to(at_rev, |_| keep);
            let first = if keep { at_rev } else { at_rev + 1 };
            assert!(list.iter().map(|item| item.0).eq((first..=1_000).rev()));
            let mut revisions: Vec<i64> = removed.iter().map(|item| item.0).collect();
            revisions.sort_unstable();
            assert!(revisions.into_iter().eq(1..first));
            assert_eq!(before.iter().count(), 1_000, "a clone is unaffected");
        }
        assert!(list(10, 100).remove_up_to(0, |_| true).is_empty());
    }

    #[test]
    fn long_list_is_dropped_without_recursion() {
        let mut long = list(1, 2);
        // Frequent clones force pushes to start new chunks, so that every chunk is short.
        for at_rev in 2..2_000_000 {
            let _pinned = (at_rev % 10 == 0).then(|| long.clone());
            long.push(TestItem(at_rev));
        }
        drop(long);
    }
}

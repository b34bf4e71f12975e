//! Shares measured and encoded pages among the cursors of a hub, within one budget. A stalled cursor
//! owns no page: if its page is evicted, it encodes the page again.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::pages::{Pages, Selection};

/// The memory of a cached page beyond its bytes.
const PAGE_OVERHEAD_BYTES: usize = 512;

/// The pages of one selection. They are freed with their last cursor.
pub(super) struct SharedPages {
    pub pages: Pages,
    /// By page number.
    encoded: Mutex<BTreeMap<usize, Bytes>>,
}

impl SharedPages {
    /// Returns the encoding of page `number` if it is cached.
    pub(crate) fn encoded(&self, number: usize) -> Option<Bytes> {
        self.encoded.lock().get(&number).cloned()
    }
}

/// The selections that cursors are sending.
#[derive(Default)]
pub(super) struct PageCache {
    selections: Mutex<HashMap<Selection, Weak<SharedPages>>>,
    queue: Mutex<EvictionQueue>,
}

#[derive(Default)]
struct EvictionQueue {
    /// The owner, number and memory of each cached page, oldest first.
    pages: VecDeque<(Weak<SharedPages>, usize, usize)>,
    bytes: usize,
}

impl PageCache {
    /// Returns the pages of `selection`, which other cursors may have begun to measure.
    pub(crate) fn open(&self, selection: Selection, page_bytes_max: usize) -> Arc<SharedPages> {
        let mut selections = self.selections.lock();
        if let Some(shared) = selections.get(&selection).and_then(Weak::upgrade) {
            return shared;
        }
        if selections.len() == selections.capacity() {
            selections.retain(|_, shared| shared.strong_count() > 0);
            // Leave as many free slots as live ones, which keeps the cost per selection constant.
            let live = selections.len();
            selections.reserve(live);
        }
        let pages = Pages::new(selection.clone(), page_bytes_max);
        let shared = Arc::new(SharedPages { pages, encoded: Mutex::default() });
        selections.insert(selection, Arc::downgrade(&shared));
        shared
    }

    /// Makes later cursors measure `selection` again.
    pub(crate) fn invalidate(&self, selection: &Selection) {
        self.selections.lock().remove(selection);
    }

    /// Caches the encoding of page `number`, and evicts older pages to stay within `bytes_max`.
    pub(crate) fn insert(&self, shared: &Arc<SharedPages>, number: usize, encoded: Bytes, bytes_max: usize) {
        let bytes = PAGE_OVERHEAD_BYTES + encoded.len();
        let mut queue = self.queue.lock();
        if shared.encoded.lock().insert(number, encoded).is_some() {
            return;
        }
        queue.bytes += bytes;
        while queue.bytes > bytes_max
            && let Some((owner, number, bytes)) = queue.pages.pop_front()
        {
            queue.bytes -= bytes;
            if let Some(owner) = owner.upgrade() {
                owner.encoded.lock().remove(&number);
            }
        }
        queue.pages.push_back((Arc::downgrade(shared), number, bytes));
    }
}

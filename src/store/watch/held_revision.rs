//! Access to a revision that is too large for one response in memory. Used by `pages`.

use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;

use kelson_base::blocking;
use kelson_base::proto::{Record, Version};

use super::range_index::KeyRange;
use crate::state::store::hold::Hold;
use crate::state::{Change, Store, View};

/// A revision that stays readable through a compaction, unless the member needs its memory or its
/// files. The methods that return an `Option` block, and return `None` after such an eviction.
pub trait HeldRevision: Debug + Send + Sync {
    /// Returns false if the previous records were already compacted when the hold began.
    fn has_previous(&self) -> bool;

    /// See [`View::sub_revisions_in`].
    fn sub_revisions_in(&self, range: &KeyRange) -> Option<Range<u32>>;

    /// See [`View::read_part`].
    fn read_part(&self, subs: Range<u32>, needs_previous: bool) -> Option<Vec<(u32, Change)>>;

    /// Reads the previous record of a change to `key`.
    fn read_previous(&self, key: &[u8], version: Version) -> Option<Record>;
}

/// A held revision of the store.
#[derive(Debug)]
pub(super) struct StoreRevision {
    store: Arc<Store>,
    main: i64,
    has_previous: bool,
    /// `None` only while it is dropped.
    hold: Option<Hold>,
}

impl StoreRevision {
    /// Holds revision `main`. Returns `None` if it is compacted.
    pub(crate) fn new(store: Arc<Store>, main: i64) -> Option<Self> {
        let with_previous = store.try_hold(main - 1);
        let has_previous = with_previous.is_some();
        let hold = Some(with_previous.or_else(|| store.try_hold(main))?);
        Some(Self { store, main, has_previous, hold })
    }

    fn view(&self) -> Option<View> {
        let hold = self.hold.as_ref()?;
        self.store.held_view(hold).or_else(|| {
            // Wait for a snapshot that is being loaded, because it may have the revision too.
            drop(self.store.view());
            self.store.held_view(hold)
        })
    }
}

impl HeldRevision for StoreRevision {
    fn has_previous(&self) -> bool {
        self.has_previous
    }

    fn sub_revisions_in(&self, range: &KeyRange) -> Option<Range<u32>> {
        let (key, range_end) = range.to_request();
        Some(self.view()?.sub_revisions_in(self.main, key, range_end))
    }

    fn read_part(&self, subs: Range<u32>, needs_previous: bool) -> Option<Vec<(u32, Change)>> {
        let view = self.view()?;
        Some(kelson_base::proto::must_read(|| view.read_part(self.main, subs.clone(), needs_previous)))
    }

    fn read_previous(&self, key: &[u8], version: Version) -> Option<Record> {
        let record = self.view()?.locate_version(key, version)?;
        Some(record.must_load())
    }
}

impl Drop for StoreRevision {
    fn drop(&mut self) {
        if let Some(hold) = self.hold.take().filter(Hold::is_pinned) {
            blocking::drop_later(hold);
        }
    }
}

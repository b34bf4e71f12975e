//! The keys that a range request selects at a fixed point in the history. Every view that still has
//! this point yields the same versions, so a response can be read from many views in turn.

use std::ops::ControlFlow;

use kelson_base::proto::{Revision, Version, etcdserverpb as pb};
use pb::range_request::{SortOrder, SortTarget};

use super::Reader;
use crate::state::mvcc::key_index::{Entry, KeyRange};

/// A range request with a resolved revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Selection {
    /// The range and the options. Its `revision` is not used.
    pub request: pb::RangeRequest,
    /// The first change that is not visible. Its `sub` is above 0 after a write in the same transaction.
    pub before: Revision,
    /// The number of keys in the range, if it is known. Invariant: it is known if `before.sub` is above
    /// 0, because the index counts only whole revisions.
    pub count: Option<u64>,
}

impl Selection {
    /// Returns the newest revision that is visible as a whole. It must not be compacted.
    pub(crate) fn revision(&self) -> i64 {
        self.before.main - 1
    }

    pub(super) fn range(&self) -> KeyRange<'_> {
        KeyRange::new(&self.request.key, &self.request.range_end)
    }

    pub(super) fn limit(&self) -> u64 {
        // A limit of 0 or less means no limit.
        u64::try_from(self.request.limit).ok().filter(|limit| *limit > 0).unwrap_or(u64::MAX)
    }

    /// Returns true if the records are ordered by something other than their keys.
    pub(crate) fn is_sorted(&self) -> bool {
        is_sorted(&self.request)
    }

    pub(super) fn is_descending(&self) -> bool {
        self.request.sort_order() == SortOrder::Descend
    }

    pub(super) fn has_filters(&self) -> bool {
        let request = &self.request;
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision]
            != [0; 4]
    }

    /// Returns the visible version of `entry`, if it passes the filters.
    #[inline]
    pub(super) fn version(&self, entry: Entry<'_>) -> Option<Version> {
        entry.live_before(self.before).filter(|version| matches_filters(&self.request, version))
    }

    /// Visits the selected keys in ascending order, while `visit` returns true and the budget lasts.
    pub(super) fn scan<'a>(&self, reader: Reader<'a>, mut visit: impl FnMut(Entry<'a>, Version) -> bool) {
        let _: ControlFlow<()> = reader.index.scan(self.range(), self.revision(), |entry| {
            match reader.charge(1) && self.version(entry).is_none_or(|version| visit(entry, version)) {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        });
    }
}

/// Returns true if `request` orders several keys by something other than the key.
pub fn is_sorted(request: &pb::RangeRequest) -> bool {
    request.sort_target() != SortTarget::Key && !request.range_end.is_empty()
}

#[inline]
pub(super) fn matches_filters(request: &pb::RangeRequest, version: &Version) -> bool {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(version.main, request.min_mod_revision, request.max_mod_revision)
        && within(version.create_revision, request.min_create_revision, request.max_create_revision)
}

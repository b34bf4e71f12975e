//! Finds the changes to a key range in the key index, in revision order. Used by unsynced watchers,
//! whose cost then follows their own events and not the length of the history.

use std::ops::{ControlFlow, RangeInclusive};

use kelson_base::proto::{Revision, Version};

use super::key_index::KeyRange;
use super::view::View;

/// The changes to a key range in the revisions `from..=to`.
#[derive(Debug, Default)]
pub struct ChangeList {
    /// The first revision.
    pub from: i64,
    /// The last revision.
    pub to: i64,
    /// In revision order.
    pub versions: Vec<Version>,
    /// True if the only changes are those of revision `to`, and they are too many to list.
    pub is_too_large: bool,
    /// The steps of the search, if it has left later changes for another search. Otherwise 0.
    pub repeated_steps: usize,
}

/// Bounds the search for a [`ChangeList`].
#[derive(Clone, Copy, Debug)]
pub struct ListLimits {
    /// The most changes to list. It is not 0.
    pub changes_max: usize,
    /// The most index entries and versions to visit.
    pub steps_max: usize,
}

impl View {
    /// Lists the first changes to a key range in `revisions`, which must not start below the compacted
    /// revision. Returns `None` if that takes too many steps. Reads no file.
    pub(crate) fn list_changes(
        &self,
        key: &[u8],
        range_end: &[u8],
        revisions: RangeInclusive<i64>,
        ListLimits { changes_max, steps_max }: ListLimits,
    ) -> Option<ChangeList> {
        let (from, up_to) = (*revisions.start(), self.revision.min(*revisions.end()));
        let mut list = ChangeList { from, to: up_to, ..ChangeList::default() };
        let mut steps = 0;
        let flow = self.index.scan_changed(KeyRange::new(key, range_end), from, |entry| {
            steps += 1;
            let wanted = Revision { main: from, sub: 0 }..Revision { main: list.to + 1, sub: 0 };
            for version in entry.versions_in(wanted).take(steps_max.saturating_sub(steps)) {
                steps += 1;
                if version.main <= list.to {
                    list.versions.push(version);
                }
                if list.versions.len() / 2 >= changes_max {
                    list.keep_first(changes_max);
                }
            }
            if steps >= steps_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        flow.continue_value()?;
        list.keep_first(changes_max);
        list.versions.sort_unstable_by_key(Version::revision);
        list.versions.shrink_to_fit();
        if list.to < up_to {
            list.repeated_steps = steps;
            list.is_too_large = list.versions.is_empty();
            list.to += i64::from(list.is_too_large);
        }
        Some(list)
    }
}

impl ChangeList {
    /// Drops the newest revisions until at most `changes_max` changes are left.
    fn keep_first(&mut self, changes_max: usize) {
        if self.versions.len() > changes_max {
            let (_, first_dropped, _) = self.versions.select_nth_unstable_by_key(changes_max, |version| version.main);
            self.to = first_dropped.main - 1;
            self.versions.retain(|version| version.main <= self.to);
        }
    }
}

//! A position in the records of a range. A cursor refers to no view, so it costs the same however
//! many records remain and however long it waits. `api::grpc::kv` advances it as the client reads.

use std::ops::ControlFlow;

use bytes::Bytes;
use kelson_base::proto::etcdserverpb::range_request::SortTarget;
use kelson_base::proto::txn::len_with_header;
use kelson_base::proto::{RecordRef, Version};

use super::sort::{self, Position};
use super::{Reader, Selection};
use crate::state::mvcc::key_index::Entry;
use crate::state::{ReadBudget, View};

/// The unread records of a [`Selection`].
#[derive(Clone, Debug)]
pub struct Cursor {
    /// In key order, the range shrinks to its unread part.
    selection: Selection,
    /// The exact number of unread records.
    remaining: u64,
    /// In another order, the last record that was read.
    position: Option<Position>,
    /// In another order, the next records from `window_offset` on. It is a cache of [`sort::window`].
    window: Bytes,
    window_offset: usize,
    /// The records of the last window. Long keys leave room for far fewer than a sort could select.
    window_records: u64,
}

/// A key that is copied only if the response needs it.
#[derive(Clone, Copy)]
enum Key<'a> {
    InIndex(Entry<'a>),
    InWindow(&'a [u8]),
}

impl Cursor {
    /// Starts at the first of the `records` that `selection` returns.
    pub(super) fn new(selection: Selection, records: u64) -> Self {
        Self {
            selection,
            remaining: records,
            position: None,
            window: Bytes::new(),
            window_offset: 0,
            window_records: records,
        }
    }

    /// Returns a copy of a new cursor that ignores the sort target.
    pub(super) fn in_key_order(&self) -> Self {
        let mut selection = self.selection.clone();
        selection.request.set_sort_target(SortTarget::Key);
        Self::new(selection, self.remaining)
    }

    /// Copies the bounds, which otherwise keep the buffer of a whole request or log entry alive.
    pub(super) fn detach(&mut self) {
        let request = &mut self.selection.request;
        request.key = Bytes::copy_from_slice(&request.key);
        request.range_end = Bytes::copy_from_slice(&request.range_end);
    }

    /// Returns the revision that a view must have for this cursor.
    pub fn revision(&self) -> i64 {
        self.selection.revision()
    }

    /// Returns the number of unread records.
    pub fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Returns the number of keys that the range has in `view`, which approximates the work of a sort.
    pub fn keys_in_range(&self, view: &View) -> i64 {
        view.count(&self.selection.request.key, &self.selection.request.range_end)
    }

    /// Returns true if the records have no values.
    pub fn is_keys_only(&self) -> bool {
        self.selection.request.keys_only
    }

    /// Returns true if the next page needs a call of [`Cursor::sort`].
    pub fn needs_sort(&self) -> bool {
        self.remaining > 0 && self.selection.is_sorted() && self.window_offset >= self.window.len()
    }

    /// Finds the next records of a sorted range, which takes a scan of the whole range. It finds none
    /// if the budget runs out.
    pub fn sort(&mut self, view: &View, budget: &ReadBudget) {
        self.sort_if_needed(view.reader(Some(budget)));
    }

    pub(super) fn sort_if_needed(&mut self, reader: Reader<'_>) {
        if self.needs_sort() {
            let records_max = self.remaining.min(2 * self.window_records);
            self.window = sort::window(reader, &self.selection, self.position, records_max).unwrap_or_default();
            self.window_offset = 0;
            if !self.window.is_empty() {
                let mut items = &self.window[..];
                self.window_records = std::iter::from_fn(|| sort::take_item(&mut items)).count() as u64;
            }
        }
    }

    /// Returns the approximate maximum size of a sort's result.
    pub fn window_bytes_max(&self) -> usize {
        sort::window_bytes()
    }

    /// Takes the result of the last sort. Unless it is restored, the cursor sorts again.
    pub fn take_window(&mut self) -> Bytes {
        std::mem::take(&mut self.window)
    }

    /// Restores the result of the last [`Cursor::take_window`].
    pub fn restore_window(&mut self, window: Bytes) {
        self.window = window;
    }

    /// Advances by records that encode to at most `bytes_max`, or by one larger record. The page may
    /// be short or empty if the budget runs out or a sort is needed. Reads no file.
    pub fn next_page(&mut self, view: &View, bytes_max: usize, budget: &ReadBudget) -> Vec<(Version, RecordRef)> {
        self.page(view.reader(Some(budget)), bytes_max)
    }

    pub(super) fn page(&mut self, reader: Reader<'_>, bytes_max: usize) -> Vec<(Version, RecordRef)> {
        let is_keys_only = self.is_keys_only();
        let mut page = Vec::new();
        let mut bytes = 0;
        self.advance(reader, |key, version| {
            bytes += field_bytes(key, &version, is_keys_only);
            if bytes > bytes_max && !page.is_empty() {
                return false;
            }
            let record = match key {
                _ if !is_keys_only => reader.records.locate(version),
                Key::InIndex(entry) => RecordRef::Loaded(version.without_value(&entry.key())),
                Key::InWindow(key) => RecordRef::Loaded(version.without_value(key)),
            };
            page.push((version, record));
            true
        });
        page
    }

    /// Returns the encoded size of the unread records as a repeated field.
    pub(super) fn measure(mut self, reader: Reader<'_>) -> usize {
        let is_keys_only = self.is_keys_only();
        let mut bytes = 0;
        while self.remaining > 0 && !reader.is_exhausted() {
            self.sort_if_needed(reader);
            self.advance(reader, |key, version| {
                bytes += field_bytes(key, &version, is_keys_only);
                true
            });
        }
        bytes
    }

    /// Moves past the records for which `accept` returns true, up to the first that it rejects.
    fn advance(&mut self, reader: Reader<'_>, accept: impl FnMut(Key<'_>, Version) -> bool) {
        if self.selection.is_sorted() {
            self.advance_in_window(accept);
        } else if self.remaining > 0 {
            self.advance_in_index(reader, accept);
        }
    }

    fn advance_in_window(&mut self, mut accept: impl FnMut(Key<'_>, Version) -> bool) {
        let mut unread = self.window.get(self.window_offset..).unwrap_or_default();
        while let Some((position, key)) = sort::take_item(&mut unread)
            && accept(Key::InWindow(key), position.version)
        {
            self.position = Some(position);
            self.window_offset = self.window.len() - unread.len();
            self.remaining -= 1;
        }
    }

    fn advance_in_index<'a>(&mut self, reader: Reader<'a>, mut accept: impl FnMut(Key<'_>, Version) -> bool) {
        let Self { selection, remaining, .. } = self;
        // Breaks with the first unread entry, or with `None` after the last record.
        let visit = |entry: Entry<'a>| {
            if !reader.charge(1) {
                return ControlFlow::Break(Some(entry));
            }
            let Some(version) = selection.version(entry) else { return ControlFlow::Continue(()) };
            if !accept(Key::InIndex(entry), version) {
                return ControlFlow::Break(Some(entry));
            }
            *remaining -= 1;
            if *remaining == 0 { ControlFlow::Break(None) } else { ControlFlow::Continue(()) }
        };
        let flow = match selection.is_descending() {
            true => reader.index.scan_reverse(selection.range(), selection.revision(), visit),
            false => reader.index.scan(selection.range(), selection.revision(), visit),
        };
        let unread = flow.break_value().expect("every view of a revision has the records that were counted");
        let Some(mut key) = unread.map(Entry::key) else { return };
        if selection.is_descending() {
            // The upper bound is exclusive.
            key.push(0);
            selection.request.range_end = key.into();
        } else {
            selection.request.key = key.into();
        }
    }
}

/// Returns the encoded size of a record with its tag and length.
#[inline]
fn field_bytes(key: Key<'_>, version: &Version, is_keys_only: bool) -> usize {
    len_with_header(match key {
        _ if !is_keys_only => version.size as usize,
        Key::InIndex(entry) => version.size_without_value(entry.key_len()),
        Key::InWindow(key) => version.size_without_value(key.len()),
    })
}

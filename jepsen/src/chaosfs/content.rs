//! File contents on the [`Disk`](super::disk::Disk): a live copy, a durable copy and the set of
//! dirty pages.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use crate::rng::Rng;

/// Page size in bytes. Dirty data is tracked per page.
pub const PAGE: usize = 4096;
/// The atomic write unit of a disk with small sectors, in bytes. A torn page mixes old and new
/// sectors.
pub const SECTOR: usize = 512;
/// One surviving dirty page in this many is torn.
const TORN_ONE_IN: u64 = 8;

/// The effects of a power cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Cut {
    /// Pages that were not durable.
    pub pages_dirty: u64,
    /// Dirty pages whose new contents were lost.
    pub pages_lost: u64,
    /// Surviving dirty pages that hold a mix of old and new sectors, or garbage.
    pub pages_torn: u64,
    /// Directory changes that were rolled back.
    pub entries_lost: u64,
}

/// A copy-on-write page, shared between the live and durable contents.
pub(super) type Page = Arc<[u8; PAGE]>;

/// The live or durable contents of a file. Missing pages read as zeros.
#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    pub(super) size: u64,
    pub(super) pages: BTreeMap<u64, Page>,
}

/// A regular file.
#[derive(Debug, Default)]
pub(super) struct File {
    pub(super) live: Content,
    pub(super) durable: Content,
    /// Modified pages that the next sync makes durable.
    pub(super) dirty: BTreeSet<u64>,
    /// Pages that a failed or faked sync marked clean. They are readable, but no later sync
    /// persists them.
    pub(super) forgotten: BTreeSet<u64>,
}

impl File {
    /// Marks a page dirty.
    pub(super) fn touch(&mut self, page: u64) {
        self.forgotten.remove(&page);
        self.dirty.insert(page);
    }

    /// Persists the file size and the dirty pages selected by `chosen`.
    pub(super) fn sync(&mut self, chosen: impl Fn(u64) -> bool) {
        let (live, durable) = (&self.live, &mut self.durable);
        self.dirty.retain(|page| {
            if chosen(*page) {
                match live.pages.get(page) {
                    Some(data) => durable.pages.insert(*page, data.clone()),
                    None => durable.pages.remove(page),
                };
            }
            !chosen(*page)
        });
        durable.size = live.size;
        // A synchronous write to another page also persists a truncation. The truncated bytes must
        // not reappear when the file grows.
        durable.zero_from(live.size);
        self.dirty.retain(|page| *page < first_page_from(live.size));
    }

    /// See [`Disk::power_cut`](super::disk::Disk::power_cut).
    pub(super) fn power_cut(&mut self, keep: f64, small_sectors: bool, rng: &mut Rng, cut: &mut Cut) {
        let (live, durable) = (&self.live, &mut self.durable);
        if durable.size != live.size && rng.chance(keep) {
            durable.size = live.size;
        }
        let dirty = std::mem::take(&mut self.dirty);
        cut.pages_dirty += (dirty.len() + self.forgotten.len()) as u64;
        cut.pages_lost += self.forgotten.len() as u64;
        self.forgotten.clear();
        for page in dirty {
            if !rng.chance(keep) {
                cut.pages_lost += 1;
                continue;
            }
            match live.pages.get(&page) {
                Some(new) if rng.below(TORN_ONE_IN) == 0 => {
                    cut.pages_torn += 1;
                    let old = durable.pages.entry(page).or_insert_with(|| Arc::new([0; PAGE]));
                    let old = Arc::make_mut(old);
                    if !small_sectors && rng.chance(0.5) {
                        old.fill_with(|| rng.below(256) as u8);
                        continue;
                    }
                    for sector in (0..PAGE).step_by(SECTOR).filter(|_| rng.chance(0.5)) {
                        old[sector..sector + SECTOR].copy_from_slice(&new[sector..sector + SECTOR]);
                    }
                }
                Some(new) => {
                    durable.pages.insert(page, new.clone());
                }
                None => {
                    durable.pages.remove(&page);
                }
            }
        }
        // As on ext4 and XFS, pages within the durable size stay allocated even if never written.
        let zeros = Arc::new([0; PAGE]);
        for page in live.pages.keys() {
            durable.pages.entry(*page).or_insert_with(|| zeros.clone());
        }
        durable.zero_from(durable.size);
        self.live = durable.clone();
    }
}

impl Content {
    /// Discards all data from offset `size` on. Returns the number of pages freed.
    pub(super) fn zero_from(&mut self, size: u64) -> u64 {
        let dropped = self.pages.split_off(&first_page_from(size)).len() as u64;
        let within = (size % PAGE as u64) as usize;
        if within > 0
            && let Some(page) = self.pages.get_mut(&(size / PAGE as u64))
            && page[within..].iter().any(|&byte| byte != 0)
        {
            Arc::make_mut(page)[within..].fill(0);
        }
        dropped
    }
}

/// The part of an I/O request that lies within one page.
pub(super) struct PageSlice {
    pub(super) page: u64,
    pub(super) within: usize,
    pub(super) data: Range<usize>,
}

/// Splits an I/O request at page boundaries.
pub(super) fn page_slices(offset: u64, length: usize) -> impl Iterator<Item = PageSlice> {
    pages_of(offset, length).map(move |page| {
        let start = (page * PAGE as u64).max(offset);
        let end = ((page + 1) * PAGE as u64).min(offset + length as u64);
        let data = (start - offset) as usize..(end - offset) as usize;
        PageSlice { page, within: (start % PAGE as u64) as usize, data }
    })
}

/// Returns the pages that a byte range overlaps.
pub(super) fn pages_of(offset: u64, length: usize) -> Range<u64> {
    if length == 0 { 0..0 } else { offset / PAGE as u64..(offset + length as u64).div_ceil(PAGE as u64) }
}

/// Returns the first page that starts at or after offset `size`.
pub(super) fn first_page_from(size: u64) -> u64 {
    size.div_ceil(PAGE as u64)
}

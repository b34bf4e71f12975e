//! The blocks that a pass over many records has looked at. What is read of a file counts as memory until it is given back, so a
//! hash or a snapshot gives back what is behind it, and takes a few megabytes however much it reads. Used by `order` and `settle`.

use std::ops::Range;
use std::sync::Arc;

use crate::proto::Block;

/// A pass has about so much in memory. Whoever else reads in these blocks pays a fault for each [`AROUND_BYTES`], once.
const TRAIL_BYTES: usize = 4 << 20;
/// What one look brings, with the pages around it.
const AROUND_BYTES: usize = 64 << 10;

/// See the module. The rest is given back when it is dropped.
#[derive(Default)]
pub struct Trail<'a> {
    /// With the end of the last look at each; a few may take turns, where their revisions do. `len <= TRAIL_BYTES / AROUND_BYTES`.
    blocks: Vec<(&'a Block, usize)>,
    bytes: usize,
}

impl<'a> Trail<'a> {
    /// Notes where the record lies that is read next, if that is in a block; those before it have been.
    #[inline]
    pub fn note(&mut self, lies: Option<(&'a Arc<Block>, Range<usize>)>) {
        let Some((block, place)) = lies else { return };
        if self.bytes >= TRAIL_BYTES {
            self.give_back();
        }
        let passed = match self.blocks.iter_mut().rfind(|(known, _)| std::ptr::eq(*known, &**block)) {
            Some((_, end)) => place.start.abs_diff(std::mem::replace(end, place.end)),
            None => {
                self.blocks.push((block, place.end));
                AROUND_BYTES
            }
        };
        self.bytes += passed.min(AROUND_BYTES) + place.len();
    }

    fn give_back(&mut self) {
        self.blocks.drain(..).for_each(|(block, _)| block.give_back());
        self.bytes = 0;
    }
}

impl Drop for Trail<'_> {
    fn drop(&mut self) {
        self.give_back();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;

    use super::*;
    use crate::base::mmap::Mapped;
    use crate::proto::{Record, etcdserverpb as pb};
    use crate::state::{Command, Packing, Store, Use};

    /// Files that count how often they are given back.
    #[derive(Default)]
    struct Files(Vec<(Mapped, Arc<AtomicUsize>)>);

    impl Files {
        fn add(&mut self, bytes: &[u8]) -> Bytes {
            let (bytes, count) = (Bytes::copy_from_slice(bytes), Arc::new(AtomicUsize::new(0)));
            let held = (bytes.clone(), count.clone());
            let forget = move || {
                let (_, count) = &held;
                count.fetch_add(1, Ordering::Relaxed);
            };
            self.0.push((Mapped::new(&bytes, Arc::new(forget)), count));
            bytes
        }

        /// Since the last call.
        fn given_back(&self) -> Vec<usize> {
            self.0.iter().map(|(_, count)| count.swap(0, Ordering::Relaxed)).collect()
        }
    }

    /// Behind a compaction, whose hash reads everything, a member had twice its usual memory.
    #[test]
    fn a_pass_gives_back_what_is_behind_it() {
        let (store, mut files) = (Store::new(), Files::default());
        for key in 0..160 {
            let (key, value) = (format!("{key}").into(), vec![0; TRAIL_BYTES / 64].into());
            store.apply(&Command::Put(pb::PutRequest { key, value, ..Default::default() }));
        }
        let mut file = |packing: Packing| {
            let bytes = files.add(packing.as_bytes());
            Some(packing.at(bytes))
        };
        assert!(store.put_all_away(TRAIL_BYTES / 4, &mut file));
        assert!(!files.given_back().contains(&0), "to put records away reads their keys");
        let view = store.view();
        assert_eq!(view.in_order(Use::Sizes).count(), 160);
        assert!(files.given_back().iter().all(|count| *count == 0), "nothing was read");
        let mut pass = view.in_order(Use::Bytes);
        pass.nth(100).unwrap();
        let counts = files.given_back();
        assert!(counts.first() > Some(&0) && counts.last() == Some(&0), "{counts:?}");
        drop(pass);
        files.given_back();
        view.hash_kv(0).unwrap();
        assert!(files.given_back().iter().all(|count| (1..=2).contains(count)));
    }

    #[test]
    fn blocks_that_take_turns_are_not_given_back_at_each_turn() {
        let mut files = Files::default();
        let blocks = [(); 2].map(|()| Block::new(files.add(&vec![0; TRAIL_BYTES / 4])));
        let places = (0..TRAIL_BYTES / 4).step_by(128).flat_map(|at| blocks.each_ref().map(|block| (block, at)));
        let records: Vec<_> = places.map(|(block, at)| Record::within(block, at..at + 100)).collect();
        let mut trail = Trail::default();
        records.iter().for_each(|record| trail.note(record.in_block()));
        drop(trail);
        assert_eq!(files.given_back(), [1, 1]);
    }
}

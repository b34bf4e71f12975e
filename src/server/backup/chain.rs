//! Checks the *chain*: the latest base backup and the segments after it, which a restore of the
//! newest state reads. The uploader runs one check at a time, on the blocking pool.
//!
//! A check lists the store, and reads every object that is new or has changed in size. It also
//! rereads known objects in rotation, at a limited rate, to find corruption. In an object store, a
//! [receipt](super::receipt) takes the place of reading the base backup.

use std::collections::BTreeMap;
use std::io;
use std::thread;
use std::time::Duration;

use super::catalog::{BaseBackup, Catalog, Segment, Timeline};
use super::read::ReadError;
use super::segment::NEWER_FORMAT;
use super::store::{BackupStore, ObjectInfo};
use super::verify::{check_base, check_segment};
use super::{EncryptedStore, receipt};

/// Average rate at which known objects are reread. Object stores bill for it.
const SCRUB_BYTES_PER_SECOND: f64 = 65_536.0;
/// Size that a small object counts as, which limits the rate of requests.
const SCRUB_BYTES_MIN: u64 = 16 << 10;
/// Segments that one check rereads in a store that bills for requests.
const METERED_SCRUB_SEGMENTS_MAX: usize = 8;
/// Threads that read a long inherited chain, and the segments that justify each.
const READERS_MAX: usize = 8;
const SEGMENTS_PER_READER_MIN: usize = 32;
/// Larger segments are read one at a time, which saves memory.
const CONCURRENT_SEGMENT_BYTES_MAX: u64 = 256 << 10;

/// The chain that the uploader expects.
pub(crate) struct Chain {
    /// Name of the timeline.
    pub timeline: String,
    /// The base backup at which the chain starts.
    pub base: BaseBackup,
    /// Index of the last uploaded entry.
    pub last_index: u64,
    /// Segments uploaded since the previous check. A listing may not show them yet.
    pub(crate) uploaded: Vec<String>,
    /// Interval between base backups.
    pub interval: Duration,
}

/// The memory of earlier checks of one chain.
#[derive(Default)]
pub(crate) struct ChainChecker {
    /// The sizes of the segments that were read and found intact.
    intact: BTreeMap<String, u64>,
    /// The segment that was last reread.
    scrubbed: String,
    scrub_credit_bytes: u64,
    /// The base backup as it was when it was found intact.
    base: Option<IntactBase>,
}

struct IntactBase {
    bytes: u64,
    /// Name of its receipt, in an object store.
    receipt: Option<String>,
    /// Time since it was read.
    age: Duration,
}

impl ChainChecker {
    /// Creates a checker for a base backup that this member has just uploaded and read back.
    pub(crate) fn after_upload(base: &BaseBackup, receipt: Option<String>) -> Self {
        Self { base: Some(IntactBase { bytes: base.bytes, receipt, age: Duration::ZERO }), ..Self::default() }
    }

    /// Lists the store. An expected object that the listing omits is looked up by name, because a
    /// listing may be incomplete.
    ///
    /// # Errors
    /// Fails if the store is unavailable, or omits an object that was already checked. A restore
    /// would not find that object.
    pub(crate) fn list(&self, store: &dyn BackupStore, chain: &Chain) -> io::Result<Catalog> {
        let mut sizes: BTreeMap<_, _> = store.list()?.into_iter().map(|item| (item.name, item.bytes)).collect();
        for name in [&chain.base.name].into_iter().chain(self.intact.keys()).chain(&chain.uploaded) {
            if sizes.contains_key(name) {
                continue;
            }
            // One lost object usually breaks the chain, and there may be thousands.
            if !store.exists(name)? {
                break;
            }
            if *name == chain.base.name || self.intact.contains_key(name) {
                return Err(io::Error::other(format!("{name} exists, but the store does not list it")));
            }
            sizes.insert(name.clone(), 0);
        }
        let items: Vec<_> = sizes.into_iter().map(|(name, bytes)| ObjectInfo { name, bytes }).collect();
        Ok(Catalog::from_objects(&items))
    }

    /// Follows the chain as a restore does. `elapsed` is the time since the previous check.
    ///
    /// # Errors
    /// Names the object that is missing, corrupt or unavailable.
    pub(crate) fn check(
        &mut self,
        store: &EncryptedStore,
        catalog: &Catalog,
        chain: &Chain,
        elapsed: Duration,
    ) -> Result<(), ReadError> {
        let missing = || ReadError::Missing(format!("{} is missing", chain.base.name));
        let timeline = catalog.timelines.iter().find(|timeline| timeline.name == chain.timeline);
        let Timeline { bases, segments, .. } = timeline.ok_or_else(missing)?;
        let base = bases.iter().find(|base| base.name == chain.base.name).ok_or_else(missing)?;
        self.check_base(store, base, chain.interval, elapsed).map_err(|error| unreadable(&base.name, &error))?;
        self.select_for_scrub(elapsed, if store.is_metered() { METERED_SCRUB_SEGMENTS_MAX } else { usize::MAX });
        let segments: Vec<_> = segments.iter().filter(|segment| segment.last > base.index).collect();
        self.read_concurrently(store, &segments);
        let mut reached = base.index;
        let mut loss = None;
        let mut used = BTreeMap::new();
        for segment in segments {
            if reached >= chain.last_index || !(segment.first..=segment.last).contains(&(reached + 1)) {
                continue;
            }
            let result = if self.is_intact(segment) { Ok(()) } else { check_segment(store, segment) };
            match result.map_err(|error| unreadable(&segment.name, &error)) {
                Ok(()) => {
                    used.insert(segment.name.clone(), segment.bytes);
                    reached = segment.last;
                    loss = None;
                }
                // An overlapping segment may hold the same entries.
                Err(error) if error.is_loss() => loss = Some(error),
                Err(error) => {
                    self.intact.append(&mut used);
                    return Err(error);
                }
            }
        }
        self.intact = used;
        if reached < chain.last_index {
            let gap = || ReadError::Missing(format!("entry {} is missing from {}", reached + 1, chain.timeline));
            return Err(loss.unwrap_or_else(gap));
        }
        Ok(())
    }

    fn is_intact(&self, segment: &Segment) -> bool {
        self.intact.get(&segment.name) == Some(&segment.bytes)
    }

    /// Reads the base backup, unless it is known to be intact. In a directory, that knowledge expires
    /// after half of `interval` at the latest.
    fn check_base(
        &mut self,
        store: &EncryptedStore,
        base: &BaseBackup,
        interval: Duration,
        elapsed: Duration,
    ) -> Result<(), ReadError> {
        let receipt = receipt::name(store, &base.name)?;
        if let Some(known) = &mut self.base {
            known.age += elapsed;
            let age_max = Duration::from_secs_f64(base.bytes as f64 / SCRUB_BYTES_PER_SECOND).min(interval / 2);
            if known.bytes == base.bytes && known.receipt == receipt && (receipt.is_some() || known.age < age_max) {
                return Ok(());
            }
        }
        self.base = None;
        let key = receipt::current_key(store);
        match receipt.as_ref().map(|name| store.get(name).map_err(ReadError::from)) {
            Some(Ok(content)) if content == key.as_bytes() => {}
            Some(Err(error)) if !error.is_loss() => return Err(error),
            _ => {
                check_base(store, base)?;
                if let Some(name) = &receipt {
                    receipt::write(store, name, &key);
                }
            }
        }
        self.base = Some(IntactBase { bytes: base.bytes, receipt, age: Duration::ZERO });
        Ok(())
    }

    /// Reads many small segments at once, which hides the store's latency. A reader stops at its
    /// first error and leaves the rest to the caller, as does a thread that fails.
    fn read_concurrently(&mut self, store: &EncryptedStore, segments: &[&Segment]) {
        let is_wanted = |segment: &&Segment| segment.bytes <= CONCURRENT_SEGMENT_BYTES_MAX && !self.is_intact(segment);
        let unread: Vec<_> = segments.iter().copied().filter(is_wanted).collect();
        if unread.len() <= SEGMENTS_PER_READER_MIN {
            return;
        }
        let read = |batch: &[&Segment]| -> Vec<(String, u64)> {
            let intact = batch.iter().take_while(|segment| check_segment(store, segment).is_ok());
            intact.map(|segment| (segment.name.clone(), segment.bytes)).collect()
        };
        thread::scope(|scope| {
            let mut readers = Vec::new();
            for batch in unread.chunks(unread.len().div_ceil(READERS_MAX).max(SEGMENTS_PER_READER_MIN)) {
                let builder = thread::Builder::new().name("backup-check".to_owned());
                readers.extend(builder.spawn_scoped(scope, move || read(batch)));
            }
            self.intact.extend(readers.into_iter().flat_map(|reader| reader.join().unwrap_or_default()));
        });
    }

    /// Removes up to `count_max` segments from `intact`, so that they are read again. The rotation
    /// runs from the newest to the oldest, so that new segments cannot keep it from the old ones.
    fn select_for_scrub(&mut self, elapsed: Duration, count_max: usize) {
        self.scrub_credit_bytes += (elapsed.as_secs_f64() * SCRUB_BYTES_PER_SECOND) as u64;
        for _ in 0..count_max {
            let next = self.intact.range(..self.scrubbed.clone()).next_back().or(self.intact.last_key_value());
            let Some((name, &bytes)) = next else { break };
            let Some(credit) = self.scrub_credit_bytes.checked_sub(bytes.max(SCRUB_BYTES_MIN)) else { return };
            self.scrub_credit_bytes = credit;
            self.scrubbed = name.clone();
            self.intact.remove(&self.scrubbed);
        }
        self.scrub_credit_bytes = 0;
    }
}

/// Adds the name of the object to `error`.
fn unreadable(name: &str, error: &ReadError) -> ReadError {
    let text = format!("{name} is unreadable: {error}");
    // A segment of an unknown format stays unreadable here, so it needs a new base backup too.
    if error.is_loss() || text.ends_with(NEWER_FORMAT) {
        ReadError::Corrupt(text)
    } else {
        ReadError::Unavailable(text)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::backup::store::DirectoryStore;
    use kelson_base::config::DiskReserve;

    #[test]
    fn large_base_backup_in_a_directory_is_reread_within_its_interval() {
        let dir = tempfile::tempdir().unwrap();
        let store = EncryptedStore::new(Arc::new(DirectoryStore::new(dir.path(), DiskReserve::Off)), None);
        let base = BaseBackup { name: "t/base".to_owned(), bytes: 30 << 30, index: 1, revision: 1, unix_millis: 1 };
        store.put(&base.name, b"corrupt").unwrap();
        let mut checker = ChainChecker::after_upload(&base, None);
        let hour = Duration::from_secs(3600);
        assert!(checker.check_base(&store, &base, hour * 6, hour * 2).is_ok());
        assert!(checker.check_base(&store, &base, hour * 6, hour * 2).is_err());
    }
}

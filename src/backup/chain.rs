//! Checks the *chain*: the latest base backup and the segments after it, which a restore of the
//! newest state reads. The uploader runs one check at a time, on the blocking pool.
//!
//! A check lists the store, and reads every object that is new or has changed in size. It also
//! rereads known objects in rotation, at a limited rate, to find corruption.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use super::catalog::{BaseBackup, Catalog, Timeline};
use super::store::{BackupStore, ObjectInfo};
use super::verify::{check_base, check_segment};

/// Average rate at which known objects are reread. Object stores bill for it.
const SCRUB_BYTES_PER_SECOND: f64 = 65_536.0;
/// Size that a small object counts as, which limits the rate of requests.
const SCRUB_BYTES_MIN: u64 = 16 << 10;

/// The chain that the uploader expects.
pub struct Chain {
    /// Name of the timeline.
    pub timeline: String,
    /// The base backup at which the chain starts.
    pub base: BaseBackup,
    /// Index of the last uploaded entry.
    pub last_index: u64,
    /// Segments uploaded since the previous check. A listing may not show them yet.
    pub uploaded: Vec<String>,
}

/// The memory of earlier checks of one chain.
#[derive(Default)]
pub struct ChainChecker {
    /// The sizes of the objects that were read and found intact.
    intact: BTreeMap<String, u64>,
    /// The object that was last reread.
    scrubbed: String,
    scrub_credit_bytes: u64,
}

impl ChainChecker {
    /// Creates a checker for a base backup that this member has just uploaded and read back.
    pub fn after_upload(base: &BaseBackup) -> Self {
        Self { intact: [(base.name.clone(), base.bytes)].into(), ..Self::default() }
    }

    /// Lists the store. An expected object that the listing omits is looked up by name, because a
    /// listing may be incomplete.
    ///
    /// # Errors
    /// Fails if the store is unavailable, or omits an object that was already checked. A restore
    /// would not find that object.
    pub fn list(&self, store: &dyn BackupStore, chain: &Chain) -> io::Result<Catalog> {
        let mut sizes: BTreeMap<_, _> = store.list()?.into_iter().map(|item| (item.name, item.bytes)).collect();
        for name in self.intact.keys().chain(&chain.uploaded) {
            if sizes.contains_key(name) {
                continue;
            }
            // One lost object usually breaks the chain, and there may be thousands.
            if !store.exists(name)? {
                break;
            }
            if self.intact.contains_key(name) {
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
    /// Names the missing or unreadable object.
    pub fn check(
        &mut self,
        store: &dyn BackupStore,
        catalog: &Catalog,
        chain: &Chain,
        elapsed: Duration,
    ) -> Result<(), String> {
        let missing = || format!("{} is missing", chain.base.name);
        let timeline = catalog.timelines.iter().find(|timeline| timeline.name == chain.timeline);
        let Timeline { bases, segments, .. } = timeline.ok_or_else(missing)?;
        let base = bases.iter().find(|base| base.name == chain.base.name).ok_or_else(missing)?;
        self.select_for_scrub(elapsed);
        let known = std::mem::take(&mut self.intact);
        let mut check = |name: &str, bytes: u64, read: &dyn Fn() -> Result<(), String>| {
            if known.get(name) != Some(&bytes) {
                read().map_err(|reason| format!("{name} is unreadable: {reason}"))?;
            }
            self.intact.insert(name.to_owned(), bytes);
            Ok::<(), String>(())
        };
        check(&base.name, base.bytes, &|| check_base(store, base).map_err(|error| error.to_string()))?;
        let (mut reached, mut failure) = (base.index, None);
        for segment in segments {
            // After a failure, an overlapping segment may hold the same entries.
            if reached < chain.last_index && (segment.first..=segment.last).contains(&(reached + 1)) {
                match check(&segment.name, segment.bytes, &|| {
                    check_segment(store, segment).map_err(|error| error.to_string())
                }) {
                    Ok(()) => (reached, failure) = (segment.last, None),
                    Err(reason) => failure = Some(reason),
                }
            }
        }
        if reached < chain.last_index {
            return Err(failure.unwrap_or_else(|| format!("entry {} is missing from {}", reached + 1, chain.timeline)));
        }
        Ok(())
    }

    /// Removes the next objects from `intact`, so that they are read again. The rotation runs from
    /// the newest to the oldest, so that new segments cannot keep it from reaching the base backup.
    fn select_for_scrub(&mut self, elapsed: Duration) {
        self.scrub_credit_bytes += (elapsed.as_secs_f64() * SCRUB_BYTES_PER_SECOND) as u64;
        loop {
            let next = self.intact.range(..self.scrubbed.clone()).next_back().or(self.intact.last_key_value());
            let Some((name, &bytes)) = next else {
                self.scrub_credit_bytes = 0;
                return;
            };
            let Some(credit) = self.scrub_credit_bytes.checked_sub(bytes.max(SCRUB_BYTES_MIN)) else { return };
            (self.scrub_credit_bytes, self.scrubbed) = (credit, name.clone());
            self.intact.remove(&self.scrubbed);
        }
    }
}

//! Online key rotation: rewrites all files after encryption is enabled or disabled, or the key
//! changes. Driven by the retention task.
//!
//! Nothing is overwritten in place. New data always uses the current key, and old files are
//! replaced through the normal mechanisms:
//!
//! 1. Garbage collection rewrites the data files, and a new manifest replaces the old one.
//! 2. The WAL starts a segment with the new key and is purged up to it.
//!
//! A serving member has no on-disk index, so that needs no rewrite.
//!
//! A crash during rotation therefore needs no special recovery, and the next start resumes the
//! work. Old keys are durably deleted once no file needs them.
//!
//! Leftovers, such as quarantines and etcd's files, are never rewritten or deleted, so they count
//! as stale until an operator removes them.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::task::Task;
use kelson_store::persist::Storage;
use kelson_store::storage::disk_usage;
use kelson_store::storage::encryption::{self, Cipher};

/// Interval for polling the key provider. Matches how often the Kubernetes API server polls an
/// unhealthy KMS.
const KEY_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The progress of key rotation.
pub(super) struct KeyRotation {
    storage: Arc<Storage>,
    /// Time of the next key provider poll.
    next_poll: Duration,
    /// The poll in flight. It is not awaited until it has finished, because a KMS can be slow.
    poll_task: Option<Task<Result<(), encryption::Error>>>,
    /// The stale data at the last check. `None` before the first check.
    stale: Option<StaleData>,
    /// The leftovers at the last check.
    leftovers: Vec<PathBuf>,
    /// True if a rotation has started and its completion has not been logged yet.
    in_progress: bool,
    /// The error of the last key provider poll, if it failed.
    last_error: Option<String>,
    /// The labels of `kelson_encryption_info`.
    published_key: Option<(&'static str, String)>,
}

/// The amount of data that does not use the current key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct StaleData {
    wal_bytes: u64,
    snapshot_bytes: u64,
}

impl StaleData {
    fn bytes(&self) -> u64 {
        self.wal_bytes + self.snapshot_bytes
    }
}

/// Returns the leftovers of an encrypted member and their total size. Blocks.
fn find_leftovers(storage: &Storage) -> io::Result<(Vec<PathBuf>, u64)> {
    let paths = storage.leftovers()?;
    let bytes = disk_usage::total_bytes(&paths)?;
    Ok((paths, bytes))
}

impl KeyRotation {
    pub(super) fn new(storage: Arc<Storage>) -> Self {
        let mut rotation = Self {
            storage,
            next_poll: Duration::ZERO,
            poll_task: None,
            stale: None,
            leftovers: Vec::new(),
            in_progress: false,
            last_error: None,
            published_key: None,
        };
        if rotation.storage.wal.cipher().is_none() {
            rotation.publish_key(encryption::active_key(None));
        }
        rotation
    }

    /// Publishes a key. Its stale data must be measured first, so that a scrape never sees a new key
    /// with nothing left to rewrite.
    fn publish_key(&mut self, key: (&'static str, String)) {
        if self.published_key.as_ref() != Some(&key) {
            let info = &self.storage.state.metrics.disk.encryption_info;
            info.reset();
            info.with_label_values(&[key.0, key.1.as_str()]).set(1);
            self.published_key = Some(key);
        }
    }

    /// Collects the result of the last key provider poll, and starts another one if it is due.
    async fn poll_key_provider(&mut self, cipher: &Cipher, now: Duration) {
        if self.poll_task.as_ref().is_some_and(Task::is_finished)
            && let Some(task) = self.poll_task.take()
        {
            let result = task.await.map_err(|error| error.to_string());
            let last_error = result.and_then(|result| result.map_err(|error| error.to_string())).err();
            if let Some(error) = last_error.as_ref().filter(|_| last_error != self.last_error) {
                tracing::warn!(%error, "encryption: cannot refresh the keys; continuing with the current ones");
            }
            if last_error.is_none() && self.last_error.is_some() {
                tracing::info!("encryption: the key provider is available again");
            }
            let gauge = &self.storage.state.metrics.disk.kms_available;
            match encryption::active_key(Some(cipher)) {
                ("kms", _) => gauge.with_label_values::<&str>(&[]).set(last_error.is_none().into()),
                _ => gauge.reset(),
            }
            self.last_error = last_error;
        }
        if self.poll_task.is_none() && now >= self.next_poll {
            self.next_poll = now + KEY_POLL_INTERVAL;
            let cipher = cipher.clone();
            let gauge = self.storage.state.metrics.disk.key_file_available.clone();
            self.poll_task = Some(kelson_base::blocking::spawn(move || {
                if let Some(is_usable) = cipher.is_key_file_usable() {
                    gauge.with_label_values::<&str>(&[]).set(is_usable.into());
                }
                cipher.refresh().and_then(|_| cipher.check_providers())
            }));
        }
    }

    /// Advances key rotation by one step. Returns true if it needs a snapshot after `snapshot_index`.
    pub(super) async fn advance(&mut self, snapshot_index: u64) -> bool {
        let Some(cipher) = self.storage.wal.cipher().cloned() else { return false };
        self.poll_key_provider(&cipher, self.storage.state.clock.now()).await;
        let (provider, key_id) = encryption::active_key(Some(&cipher));
        let (storage, key) = (self.storage.clone(), cipher.current_id());
        let inspect = move || Ok((storage.snapshots.outdated_bytes(), find_leftovers(&storage)?));
        let result = kelson_base::blocking::spawn(inspect).await.map_err(io::Error::other);
        let (snapshot, (leftovers, leftover_bytes)) = match result.and_then(|result| result) {
            Ok(found) => found,
            Err(error) => {
                tracing::debug!(%error, "encryption: cannot list the leftovers");
                return false;
            }
        };
        let (stale, wants_snapshot) = self.replace_stale_data(key, snapshot, snapshot_index);
        let StaleData { wal_bytes, snapshot_bytes } = stale;
        let is_done = stale.bytes() == 0;
        self.storage
            .state
            .metrics
            .disk
            .outdated_bytes
            .set(i64::try_from(stale.bytes() + leftover_bytes).unwrap_or(i64::MAX));
        self.storage.state.metrics.disk.leftover_files.set(leftovers.len() as i64);
        self.publish_key((provider, key_id.clone()));
        if !leftovers.is_empty() && (self.leftovers != leftovers || is_done && self.stale != Some(stale)) {
            tracing::warn!(
                count = leftovers.len(),
                bytes = leftover_bytes,
                paths = ?leftovers,
                "encryption: unencrypted files or files with an old key may remain; move or delete these paths"
            );
        }
        if self.stale == Some(stale) && self.leftovers == leftovers {
            return wants_snapshot;
        }
        (self.stale, self.leftovers) = (Some(stale), leftovers);
        // A resync rewrites every file before the first poll, and leaves only the old key to drop.
        self.in_progress |= stale.bytes() > 0 || cipher.has_other_keys(key);
        let name = if key == 0 { "none".to_owned() } else { format!("{key:016x}") };
        if stale.bytes() > 0 {
            tracing::info!(key = name, key_id, wal_bytes, snapshot_bytes, "encryption: key rotation in progress");
        }
        if !is_done {
            return wants_snapshot;
        }
        let keys = cipher.clone();
        if let Ok(Err(error)) = kelson_base::blocking::spawn(move || keys.retain_only(key)).await {
            tracing::warn!(%error, "encryption: cannot delete the old keys; will retry");
            self.stale = None;
        } else if cipher.current_id() != key {
            // The key has changed since the measurement.
            self.stale = None;
        } else if !self.leftovers.is_empty() {
            self.in_progress = true;
        } else if std::mem::take(&mut self.in_progress) {
            // Operators may revoke the old keys as soon as they see this line.
            tracing::info!(key = name, key_id, "encryption: everything on the disk has the current key");
        }
        wants_snapshot
    }

    /// Measures the stale data, and starts replacing the WAL. The flag is true if a new snapshot is needed first.
    fn replace_stale_data(&self, key: u64, snapshot_bytes: u64, snapshot_index: u64) -> (StaleData, bool) {
        let wal = self.storage.wal.stale_segments(key);
        if wal.includes_active {
            self.storage.wal.rekey(Box::new(|rekeyed| {
                if let Err(error) = rekeyed {
                    tracing::debug!(%error, "cannot start a WAL segment with the new key");
                }
            }));
        }
        let is_wal_uncovered = wal.last_index > snapshot_index && wal.last_index <= self.storage.state.applied_index();
        (StaleData { wal_bytes: wal.bytes, snapshot_bytes }, is_wal_uncovered)
    }
}

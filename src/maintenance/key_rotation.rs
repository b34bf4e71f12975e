//! Writes everything anew after encryption was turned on or off, or its key was changed, while the member serves.
//!
//! Nothing is written over for that. What is new is encrypted with the current key anyhow, and what is old is superseded, as it
//! would be sooner or later: first the snapshot by a new one, then the log by a segment with the new key and a purge up to there,
//! and the checkpoint by an empty one that is filled from memory. So a member that is killed on the way finds what it finds after
//! any other kill, and goes on at its next start. Old keys are forgotten, durably, when nothing needs them any more.

use std::io;
use std::time::Duration;

use tokio::task::JoinHandle;

use crate::persist::snapshot;
use crate::raft::Node;
use crate::storage::encryption::{self, Cipher};

/// How often it is asked whether the keeper has another key; as often as Kubernetes' API server asks a KMS that is not well.
const KEY_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// How far it is.
#[derive(Default)]
pub(super) struct KeyRotation {
    /// When the keeper is asked next.
    next_poll: Duration,
    /// Asks it now. Nothing waits for that: a KMS may take its time.
    poll_task: Option<JoinHandle<Result<bool, encryption::Error>>>,
    /// What was left at the last look; `None` before the first one.
    stale: Option<StaleData>,
    /// Whether there was something that it has not said to be done.
    in_progress: bool,
    /// Why the keeper could not be asked, if so.
    last_error: Option<String>,
}

/// What is not encrypted as it would be now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct StaleData {
    log_bytes: u64,
    snapshot_bytes: u64,
    checkpoint_bytes: u64,
    /// Whether there is nothing: a part may have no bytes yet.
    is_done: bool,
}

impl StaleData {
    fn bytes(&self) -> u64 {
        self.log_bytes + self.snapshot_bytes + self.checkpoint_bytes
    }
}

impl KeyRotation {
    /// Asks the keeper for its key, now and then, and hears what it has said.
    async fn poll_key_provider(&mut self, cipher: &Cipher, now: Duration) {
        if self.poll_task.as_ref().is_some_and(JoinHandle::is_finished)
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
            self.last_error = last_error;
        }
        if self.poll_task.is_none() && now >= self.next_poll {
            self.next_poll = now + KEY_POLL_INTERVAL;
            let cipher = cipher.clone();
            self.poll_task = Some(crate::base::blocking::spawn(move || cipher.refresh()));
        }
    }
}

impl Node {
    /// Whether what this member writes to its disk is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.wal.cipher().and_then(Cipher::current).is_some()
    }

    /// Looks what is left, and sees to it that it becomes less; whether it takes another snapshot.
    pub(super) async fn advance_key_rotation(&self, rotation: &mut KeyRotation) -> bool {
        let Some(cipher) = self.wal.cipher() else { return false };
        rotation.poll_key_provider(cipher, self.meter().clock.now()).await;
        let (snapshots, key) = (self.snapshots.clone(), cipher.current_id());
        let result = crate::base::blocking::spawn(move || snapshots.stale_files(key)).await.map_err(io::Error::other);
        let snapshot = match result.and_then(|result| result) {
            Ok(snapshot) => snapshot,
            Err(error) => {
                tracing::debug!(%error, "encryption: cannot check the keys of the snapshots");
                return false;
            }
        };
        let (stale, wants_snapshot) = self.replace_stale_data(key, snapshot);
        let StaleData { log_bytes, snapshot_bytes, checkpoint_bytes, is_done } = stale;
        self.meter().metrics.disk.outdated_bytes.set(i64::try_from(stale.bytes()).unwrap_or(i64::MAX));
        if rotation.stale == Some(stale) {
            return wants_snapshot;
        }
        rotation.stale = Some(stale);
        // A resync rewrites every file before the first poll, and leaves only the old key to drop.
        rotation.in_progress |= stale.bytes() > 0 || cipher.has_other_keys(key);
        let name = if key == 0 { "none".to_owned() } else { format!("{key:016x}") };
        if stale.bytes() > 0 {
            tracing::info!(
                key = name,
                log_bytes,
                snapshot_bytes,
                checkpoint_bytes,
                "encryption: key rotation in progress"
            );
        }
        if !is_done {
            return wants_snapshot;
        }
        let cipher = cipher.clone();
        if let Ok(Err(error)) = crate::base::blocking::spawn(move || cipher.retain_only(key)).await {
            tracing::warn!(%error, "encryption: cannot delete the old keys; will retry");
            rotation.stale = None;
        } else if std::mem::take(&mut rotation.in_progress) {
            // Whoever reads this may take the old keys away at once.
            tracing::info!(key = name, "encryption: everything on the disk has the current key");
        }
        wants_snapshot
    }

    /// What there is besides the snapshots, each of which is replaced when the one before it was; and whether that needs another
    /// snapshot.
    fn replace_stale_data(&self, key: u64, snapshot: snapshot::StaleSnapshots) -> (StaleData, bool) {
        let wal = self.wal.stale_segments(key);
        if wal.includes_active {
            self.wal.rekey(Box::new(|rekeyed| {
                if let Err(error) = rekeyed {
                    tracing::debug!(%error, "cannot start a WAL segment with the new key");
                }
            }));
        }
        let is_wal_uncovered = wal.last_index > self.snapshot_index() && wal.last_index <= self.applier.applied_index();
        let wants_snapshot = snapshot.needs_snapshot || is_wal_uncovered;
        let is_checkpoint_new = self.checkpoint.uses_key(key);
        self.checkpoint.allow_rekey(!is_checkpoint_new && !wants_snapshot);
        let stale = StaleData {
            log_bytes: wal.bytes,
            snapshot_bytes: snapshot.bytes,
            checkpoint_bytes: if is_checkpoint_new { 0 } else { self.checkpoint.size_on_disk() },
            is_done: wal.bytes + snapshot.bytes == 0 && is_checkpoint_new,
        };
        (stale, wants_snapshot)
    }

    /// Up to which entry the log is to be purged for the sake of encryption, as far as a snapshot goes. Not while a member is
    /// being sent one: the log behind that has to be there when it arrives.
    pub(super) fn rotation_purge_index(&self, snapshot: u64) -> u64 {
        let old = self.wal.cipher().map_or(0, |cipher| self.wal.stale_segments(cipher.current_id()).last_index);
        if old <= snapshot && !self.peers.is_sending_snapshot() { old } else { 0 }
    }
}

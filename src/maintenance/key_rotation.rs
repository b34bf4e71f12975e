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
const FOLLOW_INTERVAL: Duration = Duration::from_secs(10);

/// How far it is.
#[derive(Default)]
pub(super) struct Renewal {
    /// When the keeper is asked next.
    due: Duration,
    /// Asks it now. Nothing waits for that: a KMS may take its time.
    asking: Option<JoinHandle<Result<bool, encryption::Error>>>,
    /// What was left at the last look; `None` before the first one.
    left: Option<Left>,
    /// Whether there was something that it has not said to be done.
    is_busy: bool,
    /// Why the keeper could not be asked, if so.
    trouble: Option<String>,
}

/// What is not encrypted as it would be now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Left {
    log_bytes: u64,
    snapshot_bytes: u64,
    checkpoint_bytes: u64,
    /// Whether there is nothing: a part may have no bytes yet.
    is_done: bool,
}

impl Left {
    fn bytes(&self) -> u64 {
        self.log_bytes + self.snapshot_bytes + self.checkpoint_bytes
    }
}

impl Renewal {
    /// Asks the keeper for its key, now and then, and hears what it has said.
    async fn follow(&mut self, cipher: &Cipher, now: Duration) {
        if self.asking.as_ref().is_some_and(JoinHandle::is_finished)
            && let Some(asked) = self.asking.take()
        {
            let followed = asked.await.map_err(|error| error.to_string());
            let trouble = followed.and_then(|followed| followed.map_err(|error| error.to_string())).err();
            if let Some(error) = trouble.as_ref().filter(|_| trouble != self.trouble) {
                tracing::warn!(%error, "encryption: it goes on with the keys there are");
            }
            if trouble.is_none() && self.trouble.is_some() {
                tracing::info!("encryption: the keys can be had again");
            }
            self.trouble = trouble;
        }
        if self.asking.is_none() && now >= self.due {
            self.due = now + FOLLOW_INTERVAL;
            let cipher = cipher.clone();
            self.asking = Some(crate::base::blocking::spawn(move || cipher.follow()));
        }
    }
}

impl Node {
    /// Whether what this member writes to its disk is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.log.cipher().and_then(Cipher::current).is_some()
    }

    /// Looks what is left, and sees to it that it becomes less; whether it takes another snapshot.
    pub(super) async fn renew(&self, renewal: &mut Renewal) -> bool {
        let Some(cipher) = self.log.cipher() else { return false };
        renewal.follow(cipher, self.meter().clock.now()).await;
        let (snapshots, key) = (self.snapshots.clone(), cipher.current_id());
        let looked = crate::base::blocking::spawn(move || snapshots.outdated(key)).await.map_err(io::Error::other);
        let snapshot = match looked.and_then(|looked| looked) {
            Ok(snapshot) => snapshot,
            Err(error) => {
                tracing::debug!(%error, "encryption: the snapshots cannot be looked at");
                return false;
            }
        };
        let (left, wants_snapshot) = self.left(key, snapshot);
        let Left { log_bytes, snapshot_bytes, checkpoint_bytes, is_done } = left;
        self.meter().metrics.disk.outdated_bytes.set(i64::try_from(left.bytes()).unwrap_or(i64::MAX));
        if renewal.left == Some(left) {
            return wants_snapshot;
        }
        renewal.left = Some(left);
        // A resync rewrites every file before the first poll, and leaves only the old key to drop.
        renewal.is_busy |= left.bytes() > 0 || cipher.has_other_keys(key);
        let name = if key == 0 { "none".to_owned() } else { format!("{key:016x}") };
        if left.bytes() > 0 {
            tracing::info!(
                key = name,
                log_bytes,
                snapshot_bytes,
                checkpoint_bytes,
                "encryption: still to be written anew"
            );
        }
        if !is_done {
            return wants_snapshot;
        }
        let cipher = cipher.clone();
        if let Ok(Err(error)) = crate::base::blocking::spawn(move || cipher.forget_all_but(key)).await {
            tracing::warn!(%error, "encryption: old keys are not forgotten yet");
            renewal.left = None;
        } else if std::mem::take(&mut renewal.is_busy) {
            // Whoever reads this may take the old keys away at once.
            tracing::info!(key = name, "encryption: everything on the disk has the current key");
        }
        wants_snapshot
    }

    /// What there is besides the snapshots, each of which is replaced when the one before it was; and whether that needs another
    /// snapshot.
    fn left(&self, key: u64, snapshot: snapshot::Outdated) -> (Left, bool) {
        let log = self.log.outdated(key);
        if log.is_tail {
            self.log.rekey(Box::new(|rekeyed| {
                if let Err(error) = rekeyed {
                    tracing::debug!(%error, "no segment with the new key");
                }
            }));
        }
        let is_behind = log.last_index > self.snapshot_index() && log.last_index <= self.replica.applied_index();
        let wants_snapshot = snapshot.is_due || is_behind;
        let is_checkpoint_new = self.checkpoint.is_with_key(key);
        self.checkpoint.let_renew(!is_checkpoint_new && !wants_snapshot);
        let left = Left {
            log_bytes: log.bytes,
            snapshot_bytes: snapshot.bytes,
            checkpoint_bytes: if is_checkpoint_new { 0 } else { self.checkpoint.size_on_disk() },
            is_done: log.bytes + snapshot.bytes == 0 && is_checkpoint_new,
        };
        (left, wants_snapshot)
    }

    /// Up to which entry the log is to be purged for the sake of encryption, as far as a snapshot goes. Not while a member is
    /// being sent one: the log behind that has to be there when it arrives.
    pub(super) fn outdated_log(&self, snapshot: u64) -> u64 {
        let old = self.log.cipher().map_or(0, |cipher| self.log.outdated(cipher.current_id()).last_index);
        if old <= snapshot && !self.peers.is_sending_snapshot() { old } else { 0 }
    }
}

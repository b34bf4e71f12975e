//! [`Storage`]: the storage components of a running member, shared by Raft, the maintenance tasks
//! and backups.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use tokio::sync::Notify;

use super::flusher::Flusher;
use super::live_state::LiveState;
use super::snapshot::{ClientSnapshot, Snapshots, StateView};
use super::wal_readers::WalReaders;
use crate::storage::disk_space::DiskSpace;
use crate::storage::encryption::Cipher;
use crate::storage::wal::Wal;

/// The WAL may take 1/N of the headroom that the disk would have without it.
const WAL_HEADROOM_DIVISOR: u64 = 3;

/// A member's state and its durable copies.
pub struct Storage {
    /// The applied state in memory.
    pub state: Arc<LiveState>,
    /// The WAL that stores the Raft log.
    pub wal: Arc<Wal>,
    /// The thread that writes data files and manifests.
    pub flusher: Flusher,
    /// The manifest and its data files.
    pub snapshots: Snapshots,
    /// Free space on the member's file systems.
    pub disk_space: Arc<DiskSpace>,
    /// Asks the retention task for a snapshot ahead of schedule.
    pub snapshot_requested: Notify,
    /// Last index in the newest corrupt WAL segment, or 0 if there is none. The scrubber sets it,
    /// and the retention task purges up to it.
    pub corrupt_wal_index: AtomicU64,
    /// The positions of the readers that Raft does not know of.
    pub wal_readers: WalReaders,
}

impl Storage {
    /// Captures the state and prepares it for streaming to clients. See
    /// [`Snapshots::prepare_for_client`]. Blocks.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn snapshot_file(&self) -> io::Result<ClientSnapshot> {
        self.snapshots.prepare_for_client(StateView::capture(&self.state), &self.disk_space)
    }

    /// Returns the size of the WAL entries that the disk can afford to retain.
    pub fn affordable_wal_bytes(&self) -> u64 {
        match self.disk_space.wal_headroom_bytes() {
            0 => 0,
            bytes => bytes.saturating_add(self.wal.bytes_after(0)) / WAL_HEADROOM_DIVISOR,
        }
    }

    /// Returns true if writes are waiting for the space of replaced data files that readers still use.
    pub fn must_release_files(&self) -> bool {
        let dir = self.snapshots.dir();
        let current_bytes = || self.state.store.files().iter().map(|file| file.bytes()).sum::<u64>();
        self.disk_space.must_evict_readers() && dir.total_bytes() > current_bytes() + dir.file_bytes() as u64
    }

    /// Returns the current disk problems that do not stop this member from serving.
    pub fn warnings(&self) -> Vec<String> {
        self.flusher.last_error().into_iter().collect()
    }

    /// Returns true if this member encrypts the data that it writes to disk.
    pub fn is_encrypted(&self) -> bool {
        self.wal.cipher().and_then(Cipher::current).is_some()
    }

    /// Returns the copies of the data that encryption does not cover, if it is on. Blocks.
    ///
    /// # Errors
    /// Fails if a directory cannot be listed.
    pub fn leftovers(&self) -> std::io::Result<Vec<std::path::PathBuf>> {
        match self.disk_space.dirs() {
            [state_dir, wal_dir] if self.is_encrypted() => crate::storage::data_dir::list_leftovers(state_dir, wal_dir),
            _ => Ok(Vec::new()),
        }
    }

    /// Returns the last index of the current manifest, or 0 if there is none.
    pub fn snapshot_index(&self) -> u64 {
        self.snapshots.manifest().map_or(0, |manifest| manifest.applied_state.index())
    }
}

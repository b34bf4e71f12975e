//! The point at which an imported member takes etcd's place. Called by `raft` and `embed`.
//!
//! An import is *provisional* until the member first votes or follows a leader. Until then it holds
//! nothing that etcd's files lack, so etcd may start on them again, and kelson then repeats the
//! import. While kelson runs, its lock on etcd's database keeps etcd out.
//!
//! The marker `member/importing` stays for that time. Earlier releases take it for an interrupted
//! import, which they repeat, so they leave no marker on data that they have served.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::error::io_error;
use super::etcd_files::EtcdInventory;
use super::{DataDir, ETCD_DB, Error, IMPORTING, Paths, WAL_OF_IMPORT, set_marker};
use crate::storage::etcd_wal;
use crate::storage::fs::{self, Disk};
use crate::storage::write_gate::WriteGate;

/// A handle that makes a provisional import final.
pub struct Takeover {
    disk: Arc<dyn Disk>,
    paths: Paths,
    write_gate: Arc<WriteGate>,
    is_done: AtomicBool,
    /// Held while the files are written.
    writing: parking_lot::Mutex<()>,
}

impl Takeover {
    pub(super) fn new(dir: &DataDir) -> Self {
        Self {
            disk: dir.disk.clone(),
            paths: dir.paths.clone(),
            write_gate: dir.write_gate.clone(),
            is_done: AtomicBool::new(false),
            writing: parking_lot::Mutex::default(),
        }
    }

    /// Returns true once [`Takeover::run`] has succeeded.
    pub fn is_done(&self) -> bool {
        self.is_done.load(Ordering::Acquire)
    }

    /// Durably keeps etcd from starting, and the import from being repeated. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error. The member must then neither vote nor accept an entry.
    pub fn run(&self) -> Result<(), Error> {
        let _writer = self.write_gate.enter().map_err(io_error("write", &self.paths.member))?;
        let _writing = self.writing.lock();
        if self.is_done() {
            return Ok(());
        }
        let disk = &*self.disk;
        for segment in EtcdInventory::find(disk, &self.paths)?.wals {
            let dir = fs::parent_of(&segment);
            etcd_wal::write_guard(disk, dir).map_err(io_error("write the guard file in", dir))?;
            // A killed process may have left a guard that is not durable.
            disk.sync_dir(dir).map_err(io_error("sync", dir))?;
        }
        set_marker(disk, &self.paths.wal.join(WAL_OF_IMPORT), false)?;
        // This marker goes last, so that the next start repeats an interrupted takeover.
        set_marker(disk, &self.paths.member.join(IMPORTING), false)?;
        self.is_done.store(true, Ordering::Release);
        tracing::info!("the import is final; etcd no longer starts on this data directory");
        Ok(())
    }
}

impl DataDir {
    /// Returns the takeover of a provisional import, until [`DataDir::finish_takeover`].
    pub fn takeover(&self) -> Option<&Arc<Takeover>> {
        self.takeover.as_ref()
    }

    /// Runs the takeover, if there is one, and renames etcd's database. The renaming reads etcd's
    /// WAL, which would take too long during an election.
    pub fn finish_takeover(&mut self) -> Result<(), Error> {
        let Some(takeover) = &self.takeover else { return Ok(()) };
        takeover.run()?;
        self.takeover = None;
        self.guard_against_etcd();
        self.locks.release(&self.paths.root.join(ETCD_DB));
        Ok(())
    }
}

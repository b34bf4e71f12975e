//! Small files in `member/` that the Raft guards write at run time. `bootstrap::cluster_guards`
//! reads them at startup.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_store::storage::data_dir::{DataDir, Takeover, write_evidence};
use kelson_store::storage::fs::{self, Disk};
use kelson_store::storage::write_gate::WriteGate;

/// Exists from the detection of a rollback until its repair. Only its existence counts; it holds
/// the evidence as text for the operator.
pub(crate) const ROLLED_BACK_FILE: &str = "member/rolled-back";
/// Exists once a former peer has shown that the member should not have bootstrapped its cluster
/// (see `second_cluster`). It holds the evidence as text, and only an operator removes it.
pub(crate) const SECOND_CLUSTER_FILE: &str = "member/second-cluster";
/// Holds the origin (see `transport::restore_digest`) of a cluster that was restored from a
/// snapshot.
pub(crate) const ORIGIN_FILE: &str = "member/origin";
/// Holds the member's lineage (see `transport::lineage`).
pub(crate) const HISTORY_FILE: &str = "member/history";

/// Access to the member files in an open data directory.
#[derive(Clone)]
pub(crate) struct MemberFiles {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    write_gate: Arc<WriteGate>,
    /// Set if the member has started on a provisional import.
    pub(in crate::raft) takeover: Option<Arc<Takeover>>,
}

impl std::fmt::Debug for MemberFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.root.fmt(f)
    }
}

impl MemberFiles {
    /// Returns a handle to the files in `dir`.
    pub(crate) fn new(dir: &DataDir) -> Self {
        Self {
            disk: dir.disk().clone(),
            root: dir.root().to_owned(),
            write_gate: dir.write_gate().clone(),
            takeover: dir.takeover().cloned(),
        }
    }

    /// Reads a file. Returns `None` if it does not exist. Blocks.
    ///
    /// # Errors
    /// Returns I/O errors with the path added.
    pub(crate) fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.with_path(name, |path| self.disk.exists(path)?.then(|| fs::read(&*self.disk, path)).transpose())
    }

    /// Replaces a file atomically and durably, on the blocking pool.
    ///
    /// # Errors
    /// Returns I/O errors with the path added.
    pub(crate) async fn write(&self, name: &'static str, text: String) -> io::Result<()> {
        let files = self.clone();
        let write = move || files.with_path(name, |path| fs::replace(&*files.disk, path, text.as_bytes()));
        kelson_base::blocking::spawn(write).await.map_err(io::Error::other)?
    }

    /// Writes a marker that holds `evidence`, on the blocking pool.
    ///
    /// # Errors
    /// Returns I/O errors with the path added.
    pub(crate) async fn write_evidence(&self, name: &'static str, evidence: String) -> io::Result<()> {
        let files = self.clone();
        let write = move || files.with_path(name, |path| write_evidence(&*files.disk, path, &evidence));
        kelson_base::blocking::spawn(write).await.map_err(io::Error::other)?
    }

    /// Removes a file durably, if it exists. Blocks.
    ///
    /// # Errors
    /// Returns I/O errors with the path added.
    pub(crate) fn remove(&self, name: &str) -> io::Result<()> {
        self.with_path(name, |path| {
            if self.disk.exists(path)? {
                self.disk.remove(path)?;
                self.disk.sync_dir(fs::parent_of(path))?;
            }
            Ok(())
        })
    }

    fn with_path<T>(&self, name: &str, operation: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
        let (_guard, path) = (self.write_gate.enter()?, self.root.join(name));
        operation(&path).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }
}

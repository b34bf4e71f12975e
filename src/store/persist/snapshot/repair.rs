//! Commits a repair at a start, and identifies the files of an interrupted one, so that a crash loop
//! does not fill the disk. Called by `bootstrap::resync` and `raft::resync`.
//!
//! A file is not redundant merely because the manifest omits it: if an older manifest was put back,
//! it may hold the only copy of its records. A repair therefore creates an empty marker, named after
//! its first file number. The next successful start deletes the marker.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use super::Snapshots;
use crate::persist::applied_state::AppliedState;
use crate::persist::manifest::{Manifest, StoredManifest};
use crate::storage::data_file::{DataFile, number_of, with_path};
use crate::storage::fs::OpenMode;

pub(super) const MARKER_PREFIX: &str = "repair-from-";

fn first_received_number(names: &BTreeSet<String>) -> Option<u64> {
    names.iter().filter_map(|name| name.strip_prefix(MARKER_PREFIX)?.parse().ok()).max()
}

impl Snapshots {
    /// Durably replaces the manifest with `stored`, which names the new files `rebuilt`. Its other
    /// files may still be damaged, so it does not become the current snapshot.
    pub fn commit_rebuilt(&self, stored: StoredManifest, rebuilt: &[Arc<DataFile>]) -> io::Result<()> {
        let mut committer = self.0.committer.lock();
        let files = [&committer.files, rebuilt].concat();
        committer.commit(self.dir(), &Manifest { applied_state: AppliedState::default(), stored, files })
    }

    /// Records that all further files are copies of a peer's, until [`Snapshots::adopt`].
    pub fn begin_repair(&self) -> io::Result<()> {
        // Without a manifest, the member's own files may be absent and return with any number.
        if self.0.committer.lock().sequence == 0 {
            return Ok(());
        }
        let (_guard, dir) = (self.dir().enter()?, self.dir());
        if let Some(first) = first_received_number(&dir.list()?) {
            dir.reserve_number(first);
            return Ok(());
        }
        let path = dir.path().join(format!("{MARKER_PREFIX}{}", dir.next_number()));
        dir.disk().open(&path, OpenMode::Create).map_err(|error| with_path(&path, error))?;
        dir.disk().sync_dir(dir.path())
    }

    /// Lets the next transfer delete the files of an earlier repair, unless `stored` names them.
    pub fn release_interrupted_repair(&self, stored: Option<&StoredManifest>) -> io::Result<()> {
        let names = self.dir().list()?;
        let Some(first) = first_received_number(&names) else { return Ok(()) };
        let named: BTreeSet<u64> =
            stored.iter().flat_map(|stored| &stored.files).map(|file| file.meta.number).collect();
        for number in names.iter().filter_map(|name| number_of(name)) {
            if number >= first && !named.contains(&number) {
                self.dir().mark_unused(number);
            }
        }
        Ok(())
    }
}

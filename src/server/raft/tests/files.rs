//! Checks that files are created, renamed and removed on the blocking pool, never on the Raft
//! thread, which must not wait for the disk.

use std::path::PathBuf;
use std::thread::{self, ThreadId};

use kelson_store::storage::fs::{Disk, File, Kind, Lock, OpenMode};
use parking_lot::Mutex;

use super::*;

/// A disk that records the directory operations made by the thread that created it.
#[derive(Clone)]
struct RecordingDisk {
    disk: SimDisk,
    thread: ThreadId,
    changed: Arc<Mutex<Vec<PathBuf>>>,
    /// The files that any thread has opened to bypass the page cache.
    uncached: Arc<Mutex<Vec<PathBuf>>>,
}

impl RecordingDisk {
    fn new() -> Self {
        Self { disk: SimDisk::new(), thread: thread::current().id(), changed: Arc::default(), uncached: Arc::default() }
    }

    fn record(&self, path: &Path) -> &SimDisk {
        if thread::current().id() == self.thread {
            self.changed.lock().push(path.to_owned());
        }
        &self.disk
    }
}

impl Disk for RecordingDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        if mode == OpenMode::Create { self.record(path).open(path, mode) } else { self.disk.open(path, mode) }
    }

    fn open_uncached(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.uncached.lock().push(path.to_owned());
        self.disk.open_uncached(path)
    }

    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        self.disk.kind(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.disk.read_dir(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.record(path).create_dir(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.record(from).rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.record(path).remove(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.record(path).remove_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.record(path).sync_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        self.record(path).lock(path)
    }
}

#[tokio::test]
async fn raft_thread_makes_no_directory_changes() {
    let disk = RecordingDisk::new();
    let snapshots = open(&disk);
    let node = node_with(Arc::new(SimDisk::new()), 1, snapshots.clone(), |_| ()).await;
    disk.changed.lock().clear();

    let vote = Some(peer::Ballot { term: 1, member_id: 9, committed: true });
    let header = peer::SnapshotHead { vote, bytes: 80, ..peer::SnapshotHead::default() };
    let truncated = futures_util::stream::iter([bytes::Bytes::from_static(b"half of a file")]);
    node.handle_snapshot(header, Box::pin(truncated)).await.unwrap_err();
    wait_until("the partial file is removed", || disk.read_dir(Path::new(DIR)).unwrap().is_empty()).await;

    node.propose(put("k", "v")).await.unwrap();
    node.snapshot_now().await.unwrap();
    wait_until("a snapshot is written", || snapshots.manifest().is_some()).await;
    let path = snapshots.manifest().unwrap().files[0].path();
    disk.disk.flip_bit(&path, 0, 3).unwrap();
    Scrubber::new(node.storage().clone()).scrub().await;
    wait_until("the corrupt file is replaced", || !disk.exists(&path).unwrap()).await;
    node.shutdown().await;
    let changed = disk.changed.lock();
    assert!(changed.is_empty(), "{changed:?}");
}

#[tokio::test]
async fn scrubber_bypasses_the_page_cache_for_every_kind_of_file() {
    let disk = RecordingDisk::new();
    let node = node_with(Arc::new(disk.clone()), 1, open(&disk), |_| ()).await;
    node.propose(put("k", &"v".repeat(10_000))).await.unwrap();
    node.storage().flusher.commit().await.unwrap();
    disk.uncached.lock().clear();
    Scrubber::new(node.storage().clone()).scrub().await;
    for suffix in [".log", ".data", "MANIFEST", "MANIFEST.copy"] {
        assert!(disk.uncached.lock().iter().any(|path| path.to_string_lossy().ends_with(suffix)), "{suffix}");
    }
    node.shutdown().await;
}

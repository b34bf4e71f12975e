//! Shared helpers for the WAL tests, which run on a simulated disk that loses power, fills up,
//! fails and ignores syncs.

mod corruption;
mod crash;
mod indexed_scan;
mod lost_tail;
mod lost_truncation;
mod running;

use std::cell::RefCell;
use std::sync::mpsc::sync_channel;

use super::*;
use crate::storage::fs::{Disk, SimDisk};

/// Small enough that every test rolls over and recycles segments.
const SMALL_SEGMENT_BYTES: u64 = 24 << 10;
const NEVER: Duration = Duration::from_secs(3_600);

thread_local! {
    /// The cipher for all WALs that the current test opens.
    static CIPHER: RefCell<Option<Cipher>> = const { RefCell::new(None) };
}

/// Enables encryption for the WALs that this test opens from now on.
fn enable_encryption() -> Cipher {
    let cipher = crate::storage::encryption::for_test("AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=", &Arc::default());
    CIPHER.set(Some(cipher.clone()));
    cipher
}

fn options() -> WalOptions {
    WalOptions {
        cipher: CIPHER.with_borrow(Clone::clone),
        segment_bytes: SMALL_SEGMENT_BYTES,
        cache_bytes_max: 4 << 10,
        preallocate: false,
        idle_delay: NEVER,
        ..WalOptions::new(Clock::system())
    }
}

fn dir() -> &'static Path {
    Path::new("log")
}

fn new_disk() -> SimDisk {
    let disk = SimDisk::new();
    disk.create_dir_all(dir()).unwrap();
    disk
}

fn open_with(disk: &SimDisk, options: WalOptions) -> Result<(Wal, WalState), Error> {
    Wal::open(Arc::new(disk.clone()), dir(), options)
}

fn open(disk: &SimDisk) -> (Wal, WalState) {
    open_with(disk, options()).unwrap()
}

fn open_error(disk: &SimDisk) -> Error {
    match open_with(disk, options()) {
        Ok((_, recovered)) => panic!("expected an error, but recovered {recovered:?}"),
        Err(error) => error,
    }
}

/// Submits a request and waits for its completion.
fn wait(request: impl FnOnce(Completion)) -> io::Result<()> {
    let (sender, receiver) = sync_channel(1);
    request(Box::new(move |result| sender.send(result).unwrap()));
    receiver.recv().unwrap()
}

/// Returns an entry whose payload is unique to its index and term.
fn entry(index: u64, term: u64, payload_bytes: usize) -> LogEntry {
    let mut payload = format!("{index}/{term}/").into_bytes();
    let filler = (index * 31 + term * 7) as u8 | 1;
    payload.resize(payload_bytes.max(payload.len()), filler);
    LogEntry { index, term, kind: (index % 5) as u8, payload: payload.into() }
}

fn append(wal: &Wal, entries: Vec<LogEntry>) -> io::Result<()> {
    wait(|done| wal.append(entries, done))
}

fn all_entries(wal: &Wal) -> Vec<LogEntry> {
    let first = wal.state().first_index;
    wal.read(first, u64::MAX, usize::MAX).unwrap()
}

fn segment_path(number: u32) -> PathBuf {
    segment::path(dir(), number, segment::LOG)
}

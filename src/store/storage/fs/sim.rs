//! An in-memory disk that simulates power failures and I/O errors.
//!
//! Killing a process says nothing about durability, because the page cache survives. Crash tests
//! therefore run on this disk.
//!
//! Every file has *live* pages, which a running process reads, and *durable* pages, which survive a
//! power failure. Directory entries have the same two states. [`SimDisk::crash`] resets the live
//! state to the durable one and keeps each unsynced change with a given probability. Some unsynced
//! pages are torn at sector boundaries. Others turn into garbage, as on a disk with larger physical
//! sectors.
//!
//! Pages are copy-on-write and zero pages take no memory, so the disk is also cheap enough to back
//! an in-memory server.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;

use super::{Disk, File, Kind, Lock, OpenMode, PAGE_BYTES, Space, parent_of};

/// The atomic write unit of a disk with small sectors.
const SECTOR_BYTES: usize = 512;
/// A crash tears or garbles one in this many dirty pages.
const TORN_ONE_IN: u64 = 3;

type Page = [u8; PAGE_BYTES];

/// The faults to inject. Each counter is decremented by every call of its kind. At 0, the next call
/// fails.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// Number of write boundaries (writes, resizes, directory changes and syncs) before the power
    /// fails. All calls then fail until [`SimDisk::crash`].
    pub power_off_after: Option<u64>,
    /// Number of file syncs that succeed. The next one fails with EIO and, as on Linux, marks the
    /// unwritten pages clean.
    pub fail_sync_after: Option<u64>,
    /// Number of writes that succeed. The next one writes about half of its bytes and fails with
    /// EIO.
    pub fail_write_after: Option<u64>,
    /// Number of reads that succeed. The next one fails with EIO.
    pub fail_read_after: Option<u64>,
    /// A page number that is permanently unreadable in every file.
    pub bad_page: Option<u64>,
    /// Number of opens that succeed. The next one fails with EMFILE.
    pub fail_open_after: Option<u64>,
    /// Limit on the total length of all files. Growing past it fails with ENOSPC.
    pub capacity_bytes: Option<u64>,
    /// Every change fails with EROFS.
    pub read_only: bool,
    /// File syncs report success but persist nothing. Shows that the crash tests detect data loss.
    pub fake_sync: bool,
    /// Direct writes fail with EOPNOTSUPP, although the open succeeded.
    pub fail_direct_writes: bool,
}

/// An in-memory disk. Clones share the same files.
#[derive(Clone)]
pub struct SimDisk(Arc<Machine>);

struct Machine {
    /// Directory entries. They have their own lock, so writes to open files do not contend for it.
    names: Mutex<Namespace>,
    faults: Mutex<FaultState>,
    /// Incremented by `crash`. Handles of an earlier generation are invalid.
    generation: AtomicU64,
    boundaries: AtomicU64,
    /// Total length of all files. Shared with the inodes, which release their bytes on drop.
    used_bytes: Arc<AtomicU64>,
}

#[derive(Default)]
struct FaultState {
    faults: Faults,
    powered_off: bool,
    lock_error: Option<Errno>,
}

#[derive(Default)]
struct Namespace {
    live: BTreeMap<PathBuf, Node>,
    durable: BTreeMap<PathBuf, Node>,
    /// Unsynced directory changes, oldest first.
    pending: Vec<DirChange>,
    locks: BTreeSet<PathBuf>,
}

#[derive(Clone)]
enum Node {
    Dir,
    File(Arc<Inode>),
}

enum DirChange {
    Set(PathBuf, Node),
    Remove(PathBuf),
    Rename(PathBuf, PathBuf, Node),
}

struct Inode {
    data: RwLock<FileData>,
    used_bytes: Arc<AtomicU64>,
}

#[derive(Default)]
struct FileData {
    len: u64,
    durable_len: u64,
    len_dirty: bool,
    slots: Vec<PageSlot>,
    /// Pages written since the last sync, whether that sync succeeded or not.
    dirty: BTreeSet<usize>,
}

/// The live and durable versions of one page. `None` is a zero page.
#[derive(Clone, Default)]
struct PageSlot {
    live: Option<Arc<Page>>,
    durable: Option<Arc<Page>>,
}

struct SimFile {
    machine: Arc<Machine>,
    inode: Arc<Inode>,
    generation: u64,
    writable: bool,
    /// True if the file was opened for direct I/O.
    is_direct: bool,
}

struct SimLock {
    machine: Arc<Machine>,
    path: PathBuf,
    generation: u64,
}

impl Default for SimDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl SimDisk {
    /// Creates an empty disk without faults. The directories `/` and `.` always exist.
    pub fn new() -> Self {
        Self(Arc::new(Machine {
            names: Mutex::new(Namespace::default()),
            faults: Mutex::new(FaultState::default()),
            generation: AtomicU64::new(0),
            boundaries: AtomicU64::new(0),
            used_bytes: Arc::new(AtomicU64::new(0)),
        }))
    }

    /// Replaces the injected faults.
    pub fn set_faults(&self, faults: Faults) {
        self.0.faults.lock().faults = faults;
    }

    /// Makes every attempt to take a lock fail with `errno`, until the next crash.
    pub fn fail_locks(&self, errno: Errno) {
        self.0.faults.lock().lock_error = Some(errno);
    }

    /// Returns the number of write boundaries so far.
    #[cfg(test)]
    pub(crate) fn boundaries(&self) -> u64 {
        self.0.boundaries.load(Ordering::Relaxed)
    }

    /// Returns the total length of all files, including unlinked files that are still open.
    pub fn used_bytes(&self) -> u64 {
        self.0.used_bytes.load(Ordering::Relaxed)
    }

    /// Simulates a power failure and a reboot. Each unsynced change survives with probability
    /// `keep` (0 to 1), as determined by `seed`. Invalidates all handles and locks, and clears the
    /// faults.
    pub fn crash(&self, keep: f64, seed: u64) {
        self.crash_with(CrashRng { state: seed, keep, is_garbage: false });
    }

    /// The worst case of [`SimDisk::crash`]: every unsynced page turns into garbage. Directory
    /// changes survive.
    #[cfg(test)]
    pub(crate) fn crash_to_garbage(&self, seed: u64) {
        self.crash_with(CrashRng { state: seed, keep: 1.0, is_garbage: true });
    }

    fn crash_with(&self, mut rng: CrashRng) {
        let mut names = self.0.names.lock();
        self.0.generation.fetch_add(1, Ordering::SeqCst);
        *self.0.faults.lock() = FaultState::default();
        for change in std::mem::take(&mut names.pending) {
            if rng.survives() {
                change.apply(&mut names.durable);
            }
        }
        let mut live = BTreeMap::new();
        for (path, node) in &names.durable {
            let reachable = is_root(parent_of(path)) || live.contains_key(parent_of(path));
            if reachable {
                if let Node::File(inode) = node {
                    inode.crash(&mut rng);
                }
                live.insert(path.clone(), node.clone());
            }
        }
        names.durable = live.clone();
        names.live = live;
        names.locks.clear();
    }

    /// Flips one bit in both the live and the durable copy of a file, to simulate bit rot. `offset`
    /// must be within the file.
    pub fn flip_bit(&self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        let inode = self.0.inode(path)?;
        let mut data = inode.data.write();
        let (page, page_offset) = (offset as usize / PAGE_BYTES, offset as usize % PAGE_BYTES);
        let slot = data.slots.get_mut(page).ok_or_else(not_found)?;
        for page in [&mut slot.live, &mut slot.durable] {
            Arc::make_mut(page.get_or_insert_with(|| Arc::new([0; PAGE_BYTES])))[page_offset] ^= 1 << bit;
        }
        Ok(())
    }
}

fn not_found() -> io::Error {
    io::ErrorKind::NotFound.into()
}

fn is_root(path: &Path) -> bool {
    path.as_os_str().is_empty() || path == Path::new(".") || path == Path::new("/")
}

impl Machine {
    fn inode(&self, path: &Path) -> io::Result<Arc<Inode>> {
        match self.names.lock().live.get(path) {
            Some(Node::File(inode)) => Ok(inode.clone()),
            Some(Node::Dir) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(not_found()),
        }
    }

    /// Counts a write boundary. Called before every change; fails if the power is off or the disk
    /// is read-only.
    fn count_boundary(&self) -> io::Result<()> {
        self.boundaries.fetch_add(1, Ordering::Relaxed);
        let mut active = self.faults.lock();
        if let Some(remaining) = &mut active.faults.power_off_after {
            if *remaining == 0 {
                active.powered_off = true;
            } else {
                *remaining -= 1;
            }
        }
        if active.powered_off {
            return Err(Errno::IO.into());
        }
        if active.faults.read_only { Err(Errno::ROFS.into()) } else { Ok(()) }
    }

    fn check_power(&self) -> io::Result<()> {
        if self.faults.lock().powered_off { Err(Errno::IO.into()) } else { Ok(()) }
    }

    /// Decrements the fault counter chosen by `select`. Returns true if this call must fail.
    fn should_fail(&self, select: impl Fn(&mut Faults) -> &mut Option<u64>) -> bool {
        let mut active = self.faults.lock();
        let remaining = select(&mut active.faults);
        match remaining {
            Some(0) => {
                *remaining = None;
                true
            }
            Some(count) => {
                *count -= 1;
                false
            }
            None => false,
        }
    }

    fn change_names(&self, change: impl FnOnce(&mut Namespace) -> io::Result<DirChange>) -> io::Result<()> {
        self.count_boundary()?;
        let mut names = self.names.lock();
        let change = change(&mut names)?;
        change.apply(&mut names.live);
        names.pending.push(change);
        Ok(())
    }
}

impl Namespace {
    fn require_dir(&self, path: &Path) -> io::Result<()> {
        match self.live.get(path) {
            Some(Node::Dir) => Ok(()),
            Some(Node::File(_)) => Err(io::ErrorKind::NotADirectory.into()),
            None if is_root(path) => Ok(()),
            None => Err(not_found()),
        }
    }
}

impl DirChange {
    fn apply(&self, names: &mut BTreeMap<PathBuf, Node>) {
        match self {
            Self::Set(path, node) => {
                names.insert(path.clone(), node.clone());
            }
            Self::Remove(path) => {
                names.remove(path);
            }
            Self::Rename(from, to, node) => {
                names.remove(from);
                names.insert(to.clone(), node.clone());
                // Renaming a directory moves its contents too.
                let children = names.extract_if(.., |path, _| path.starts_with(from)).collect::<Vec<_>>();
                let moved = |path: &Path| Some(to.join(path.strip_prefix(from).ok()?));
                names.extend(children.into_iter().filter_map(|(path, node)| Some((moved(&path)?, node))));
            }
        }
    }

    fn is_in(&self, dir: &Path) -> bool {
        match self {
            Self::Set(path, _) | Self::Remove(path) => parent_of(path) == dir,
            Self::Rename(from, to, _) => parent_of(from) == dir || parent_of(to) == dir,
        }
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        self.0.check_power()?;
        if self.0.should_fail(|faults| &mut faults.fail_open_after) {
            return Err(Errno::MFILE.into());
        }
        if mode == OpenMode::Create && !self.exists(path)? {
            let used_bytes = self.0.used_bytes.clone();
            self.0.change_names(|names| {
                names.require_dir(parent_of(path))?;
                let inode = Inode { data: RwLock::default(), used_bytes };
                Ok(DirChange::Set(path.to_owned(), Node::File(Arc::new(inode))))
            })?;
        }
        let generation = self.0.generation.load(Ordering::SeqCst);
        let inode = self.0.inode(path)?;
        let file = SimFile {
            machine: self.0.clone(),
            inode,
            generation,
            writable: mode != OpenMode::Read,
            is_direct: mode == OpenMode::Direct,
        };
        if mode == OpenMode::Create && file.len()? > 0 {
            file.set_len(0)?;
        }
        Ok(Arc::new(file))
    }

    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        self.0.check_power()?;
        match self.0.names.lock().live.get(path) {
            Some(Node::File(_)) => Ok(Some(Kind::File)),
            Some(Node::Dir) => Ok(Some(Kind::Dir)),
            None => Ok(is_root(path).then_some(Kind::Dir)),
        }
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.0.check_power()?;
        let names = self.0.names.lock();
        names.require_dir(path)?;
        let children = names.live.keys().filter(|name| parent_of(name) == path && *name != path);
        Ok(children.filter_map(|name| Some(name.file_name()?.to_string_lossy().into_owned())).collect())
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.0.change_names(|names| {
            names.require_dir(parent_of(path))?;
            match names.live.contains_key(path) {
                true => Err(io::ErrorKind::AlreadyExists.into()),
                false => Ok(DirChange::Set(path.to_owned(), Node::Dir)),
            }
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.change_names(|names| {
            names.require_dir(parent_of(to))?;
            let node = names.live.get(from).cloned().ok_or_else(not_found)?;
            Ok(DirChange::Rename(from.to_owned(), to.to_owned(), node))
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.change_names(|names| match names.live.get(path) {
            Some(Node::File(_)) => Ok(DirChange::Remove(path.to_owned())),
            Some(Node::Dir) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(not_found()),
        })
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.0.change_names(|names| match names.live.get(path) {
            Some(Node::Dir) if names.live.keys().any(|name| parent_of(name) == path) => {
                Err(io::ErrorKind::DirectoryNotEmpty.into())
            }
            Some(Node::Dir) => Ok(DirChange::Remove(path.to_owned())),
            Some(Node::File(_)) => Err(io::ErrorKind::NotADirectory.into()),
            None => Err(not_found()),
        })
    }

    fn space(&self, _dir: &Path) -> io::Result<Option<Space>> {
        let capacity = self.0.faults.lock().faults.capacity_bytes;
        let space = |total_bytes: u64| Space { free_bytes: total_bytes.saturating_sub(self.used_bytes()), total_bytes };
        Ok(capacity.map(space))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.0.count_boundary()?;
        let mut names = self.0.names.lock();
        names.require_dir(path)?;
        let all = std::mem::take(&mut names.pending);
        let (synced, pending): (Vec<_>, Vec<_>) = all.into_iter().partition(|change| change.is_in(path));
        names.pending = pending;
        for change in synced {
            change.apply(&mut names.durable);
        }
        Ok(())
    }

    fn boot_id(&self) -> Option<String> {
        Some(self.0.generation.load(Ordering::SeqCst).to_string())
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        if let Some(errno) = self.0.faults.lock().lock_error {
            return Err(errno.into());
        }
        if !self.exists(path)? {
            self.open(path, OpenMode::Create)?;
        }
        let generation = self.0.generation.load(Ordering::SeqCst);
        if !self.0.names.lock().locks.insert(path.to_owned()) {
            return Ok(None);
        }
        Ok(Some(Box::new(SimLock { machine: self.0.clone(), path: path.to_owned(), generation })))
    }
}

impl Lock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut names = self.machine.names.lock();
        if self.generation == self.machine.generation.load(Ordering::SeqCst) {
            names.locks.remove(&self.path);
        }
    }
}

impl SimFile {
    fn check_valid(&self) -> io::Result<()> {
        if self.generation != self.machine.generation.load(Ordering::SeqCst) {
            return Err(Errno::IO.into());
        }
        self.machine.check_power()
    }

    fn before_change(&self) -> io::Result<()> {
        self.check_valid()?;
        self.machine.count_boundary()?;
        if self.writable { Ok(()) } else { Err(Errno::BADF.into()) }
    }

    /// Extends the file to `len` if it is shorter. Fails with ENOSPC if the disk is full.
    fn grow(&self, data: &mut FileData, len: u64) -> io::Result<()> {
        if len <= data.len {
            return Ok(());
        }
        let capacity = self.machine.faults.lock().faults.capacity_bytes;
        if capacity.is_some_and(|capacity| self.machine.used_bytes.load(Ordering::Relaxed) + len - data.len > capacity)
        {
            return Err(Errno::NOSPC.into());
        }
        self.inode.set_len(data, len);
        Ok(())
    }
}

impl File for SimFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.check_valid()?;
        let pages = offset / PAGE_BYTES as u64..(offset + buffer.len() as u64).div_ceil(PAGE_BYTES as u64);
        let bad_page = self.machine.faults.lock().faults.bad_page;
        let is_bad = bad_page.is_some_and(|page| pages.contains(&page));
        if is_bad || self.machine.should_fail(|faults| &mut faults.fail_read_after) {
            return Err(Errno::IO.into());
        }
        if self.is_direct {
            assert_page_aligned(offset, buffer);
        }
        Ok(self.inode.data.read().read_at(offset, buffer, self.is_direct))
    }

    fn try_read_at(&self, offset: u64, buffer: &mut [u8]) -> bool {
        self.read_at(offset, buffer).is_ok_and(|read| read == buffer.len())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.before_change()?;
        if self.is_direct {
            assert_page_aligned(offset, bytes);
            if self.machine.faults.lock().faults.fail_direct_writes {
                return Err(Errno::OPNOTSUPP.into());
            }
        }
        let mut data = self.inode.data.write();
        self.grow(&mut data, offset + bytes.len() as u64)?;
        if self.machine.should_fail(|faults| &mut faults.fail_write_after) {
            data.write_at(offset, &bytes[..bytes.len() / 2]);
            return Err(Errno::IO.into());
        }
        data.write_at(offset, bytes);
        Ok(())
    }

    fn preallocate(&self, len: u64) -> io::Result<()> {
        self.before_change()?;
        self.grow(&mut self.inode.data.write(), len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.before_change()?;
        let mut data = self.inode.data.write();
        self.grow(&mut data, len)?;
        self.inode.set_len(&mut data, len);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.before_change()?;
        let failed = self.machine.should_fail(|faults| &mut faults.fail_sync_after);
        let persist = !failed && !self.machine.faults.lock().faults.fake_sync;
        self.inode.data.write().sync(persist);
        if failed { Err(Errno::IO.into()) } else { Ok(()) }
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        self.check_valid()?;
        Ok(self.inode.data.read().len)
    }
}

/// Asserts that offset, length and buffer address are page-aligned, as direct I/O requires.
fn assert_page_aligned(offset: u64, bytes: &[u8]) {
    let numbers = [offset as usize, bytes.len(), bytes.as_ptr().addr()];
    assert!(
        numbers.iter().all(|number| number.is_multiple_of(PAGE_BYTES)),
        "direct I/O is not page-aligned: {numbers:x?}"
    );
}

impl Inode {
    fn set_len(&self, data: &mut FileData, len: u64) {
        self.used_bytes.fetch_add(len.wrapping_sub(data.len), Ordering::Relaxed);
        data.set_len(len);
    }

    fn crash(&self, rng: &mut CrashRng) {
        let mut data = self.data.write();
        let len = if data.len_dirty && rng.survives() { data.len } else { data.durable_len };
        for page in std::mem::take(&mut data.dirty) {
            data.slots[page].durable = rng.page_after_crash(&data.slots[page]);
        }
        for slot in &mut data.slots {
            slot.live = slot.durable.clone();
        }
        self.set_len(&mut data, len);
        data.sync(true);
    }
}

impl Drop for Inode {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.data.get_mut().len, Ordering::Relaxed);
    }
}

impl FileData {
    /// Reads from the page cache, or from the disk if `direct` is set. A direct read also sees
    /// dirty pages, because the kernel writes them back first.
    fn read_at(&self, offset: u64, buffer: &mut [u8], direct: bool) -> usize {
        let bytes = (self.len.saturating_sub(offset) as usize).min(buffer.len());
        let mut done = 0;
        while done < bytes {
            let (page, page_offset) = ((offset as usize + done) / PAGE_BYTES, (offset as usize + done) % PAGE_BYTES);
            let chunk_len = (PAGE_BYTES - page_offset).min(bytes - done);
            let slot = &self.slots[page];
            let source = if direct && !self.dirty.contains(&page) { &slot.durable } else { &slot.live };
            match source {
                Some(page) => {
                    buffer[done..done + chunk_len].copy_from_slice(&page[page_offset..page_offset + chunk_len])
                }
                None => buffer[done..done + chunk_len].fill(0),
            }
            done += chunk_len;
        }
        bytes
    }

    /// Writes `bytes`, which must fit within the current length.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) {
        let mut done = 0;
        while done < bytes.len() {
            let (page, page_offset) = ((offset as usize + done) / PAGE_BYTES, (offset as usize + done) % PAGE_BYTES);
            let chunk_len = (PAGE_BYTES - page_offset).min(bytes.len() - done);
            self.slots[page].write(page_offset, &bytes[done..done + chunk_len]);
            self.dirty.insert(page);
            done += chunk_len;
        }
    }

    fn set_len(&mut self, len: u64) {
        if len == self.len {
            return;
        }
        let pages = (len as usize).div_ceil(PAGE_BYTES);
        if len < self.len {
            for page in pages..self.slots.len() {
                self.slots[page].live = None;
                self.dirty.insert(page);
            }
            let page_offset = len as usize % PAGE_BYTES;
            if page_offset > 0 {
                self.slots[pages - 1].write(page_offset, &[0; PAGE_BYTES][page_offset..]);
                self.dirty.insert(pages - 1);
            }
        } else if pages > self.slots.len() {
            self.slots.resize(pages, PageSlot::default());
        }
        self.len = len;
        self.len_dirty = true;
    }

    /// Marks all pages clean. They become durable only if `persist` is set.
    fn sync(&mut self, persist: bool) {
        let dirty = std::mem::take(&mut self.dirty);
        self.len_dirty = false;
        if persist {
            for page in dirty {
                self.slots[page].durable = self.slots[page].live.clone();
            }
            self.durable_len = self.len;
            self.slots.truncate((self.len as usize).div_ceil(PAGE_BYTES));
        }
    }
}

impl PageSlot {
    fn write(&mut self, page_offset: usize, bytes: &[u8]) {
        let zeroes = bytes.iter().all(|byte| *byte == 0);
        if zeroes && (bytes.len() == PAGE_BYTES || self.live.is_none()) {
            self.live = None;
            return;
        }
        let page = self.live.get_or_insert_with(|| Arc::new([0; PAGE_BYTES]));
        Arc::make_mut(page)[page_offset..page_offset + bytes.len()].copy_from_slice(bytes);
    }
}

/// A seeded generator (SplitMix64) that makes crashes reproducible.
struct CrashRng {
    state: u64,
    keep: f64,
    /// True if every unsynced page turns into garbage.
    is_garbage: bool,
}

impl CrashRng {
    fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn survives(&mut self) -> bool {
        ((self.next() >> 11) as f64 / (1_u64 << 53) as f64) < self.keep
    }

    /// Returns the contents of an unsynced page after a power failure.
    fn page_after_crash(&mut self, slot: &PageSlot) -> Option<Arc<Page>> {
        if !self.is_garbage && !self.next().is_multiple_of(TORN_ONE_IN) {
            return if self.survives() { slot.live.clone() } else { slot.durable.clone() };
        }
        // The write was interrupted.
        if self.is_garbage || self.survives() && !self.survives() {
            let mut garbage = [0; PAGE_BYTES];
            garbage.chunks_mut(8).for_each(|bytes| bytes.copy_from_slice(&self.next().to_le_bytes()));
            return Some(Arc::new(garbage));
        }
        let mut torn: Page = slot.durable.as_deref().copied().unwrap_or([0; PAGE_BYTES]);
        let live: Page = slot.live.as_deref().copied().unwrap_or([0; PAGE_BYTES]);
        for sector in (0..PAGE_BYTES).step_by(SECTOR_BYTES) {
            if self.survives() {
                torn[sector..sector + SECTOR_BYTES].copy_from_slice(&live[sector..sector + SECTOR_BYTES]);
            }
        }
        Some(Arc::new(torn))
    }
}

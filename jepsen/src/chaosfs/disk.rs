//! The disk model of [`ChaosFs`](super::ChaosFs). It separates *live* state, which processes see,
//! from *durable* state, which survives a power cut.
//!
//! The model is independent of FUSE, so unit tests drive it directly. The two states share 4 KiB
//! pages, which are copied on the first write after a sync.
//!
//! A page becomes durable, together with the file size, when its file is synced or it is written
//! with `O_DSYNC`.
//!
//! Creates, renames and unlinks wait in one ordered journal. [`Directories`] selects when they
//! become durable. Renames are atomic, as on any journaling file system.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use rustix::io::Errno;

pub use super::content::Cut;
use super::content::{File, PAGE, Page, first_page_from, page_slices, pages_of};
use super::faults::Faults;
use crate::rng::Rng;

/// An inode number. Never reused, even across power cuts.
pub type Ino = u64;

/// The root directory.
pub const ROOT: Ino = 1;
/// Maximum number of unsynced directory changes. Above it the oldest are committed, which imitates
/// a journal's commit timer.
const PENDING_CHANGES_MAX: usize = 20_000;
/// Maximum file size.
const FILE_BYTES_MAX: u64 = 1 << 40;
/// Disk capacity, unless [`Faults`] lowers it.
pub const CAPACITY_BYTES: u64 = 16 << 30;

/// The durability model for creates, renames and unlinks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Directories {
    /// A change is durable only after a sync of its directory. This is all that POSIX guarantees.
    Strict,
    /// Any sync commits all earlier changes, as the ext4 and XFS journals do in practice.
    Journal,
}

/// Cumulative I/O statistics of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Counters {
    /// Write requests, including synchronous writes.
    pub writes: u64,
    /// Synchronous writes (`O_DSYNC`, `O_SYNC`).
    pub synchronous_writes: u64,
    /// Syncs of files and directories.
    pub syncs: u64,
    /// Faults that took effect: failed syncs, writes and reads, slow reads, a full disk and faked
    /// syncs.
    pub faults_hit: u64,
}

/// Inode metadata, as reported by `stat`.
#[derive(Clone, Debug)]
pub struct Attributes {
    /// The inode number.
    pub ino: Ino,
    /// File, directory or symlink.
    pub kind: Kind,
    /// Size in bytes.
    pub size: u64,
    /// Allocated pages.
    pub pages: u64,
    /// Permission bits.
    pub mode: u16,
    /// Hard links.
    pub links: u32,
    /// User and group ID.
    pub owner: (u32, u32),
    /// Modification time.
    pub modified: SystemTime,
}

/// The three kinds of inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
}

#[derive(Debug)]
struct Directory {
    parent: Ino,
    live: BTreeMap<OsString, Ino>,
    durable: BTreeMap<OsString, Ino>,
}

#[derive(Debug)]
enum InodeData {
    File(File),
    Directory(Directory),
    Symlink(PathBuf),
}

#[derive(Debug)]
struct Inode {
    body: InodeData,
    mode: u16,
    owner: (u32, u32),
    modified: SystemTime,
    opens: u32,
    live_links: u32,
    durable_links: u32,
    pending_links: u32,
}

/// An atomic update of directory entries. Each item binds a name in a directory to an inode, or
/// removes the name.
#[derive(Debug)]
struct Change(Vec<(Ino, OsString, Option<Ino>)>);

/// An in-memory file system with separate live and durable state.
#[derive(Debug)]
pub struct Disk {
    directories: Directories,
    inodes: BTreeMap<Ino, Inode>,
    next: Ino,
    pending: Vec<Change>,
    pages_used: u64,
    zero: Page,
    /// The active faults.
    pub faults: Faults,
    /// I/O statistics.
    pub counters: Counters,
}

type Result<T> = std::result::Result<T, Errno>;

impl Disk {
    /// Creates an empty disk with a durable root directory.
    pub fn new(directories: Directories) -> Self {
        let root = Directory { parent: ROOT, live: BTreeMap::new(), durable: BTreeMap::new() };
        let mut root = Inode::new(InodeData::Directory(root), 0o755);
        root.live_links = 1;
        root.durable_links = 1;
        Self {
            directories,
            inodes: BTreeMap::from([(ROOT, root)]),
            next: ROOT + 1,
            pending: Vec::new(),
            pages_used: 0,
            zero: Arc::new([0; PAGE]),
            faults: Faults::default(),
            counters: Counters::default(),
        }
    }

    // ---- directory entries ----

    /// Looks up `name` in a directory. Fails with `ENOENT` if it does not exist.
    pub fn lookup(&self, parent: Ino, name: &OsStr) -> Result<Ino> {
        self.directory(parent)?.live.get(name).copied().ok_or(Errno::NOENT)
    }

    /// Resolves a path relative to the root, without following symlinks.
    pub fn resolve(&self, path: &Path) -> Result<Ino> {
        path.components().try_fold(ROOT, |at, part| match part {
            Component::Normal(name) => self.lookup(at, name),
            Component::RootDir | Component::CurDir => Ok(at),
            Component::ParentDir | Component::Prefix(_) => Err(Errno::INVAL),
        })
    }

    /// Creates an empty file, a directory or a symlink to `target`. Fails with `EEXIST` if the name
    /// exists.
    pub fn make(&mut self, parent: Ino, name: &OsStr, kind: Kind, mode: u16, target: Option<&Path>) -> Result<Ino> {
        self.check_writable()?;
        self.check_absent(parent, name)?;
        let body = match kind {
            Kind::File => InodeData::File(File::default()),
            Kind::Directory => {
                InodeData::Directory(Directory { parent, live: BTreeMap::new(), durable: BTreeMap::new() })
            }
            Kind::Symlink => InodeData::Symlink(target.ok_or(Errno::INVAL)?.to_owned()),
        };
        let ino = self.next;
        self.next += 1;
        self.inodes.insert(ino, Inode::new(body, mode));
        self.change(vec![(parent, name.to_owned(), Some(ino))])?;
        Ok(ino)
    }

    /// Creates a hard link to a file.
    pub fn link(&mut self, ino: Ino, parent: Ino, name: &OsStr) -> Result<()> {
        self.check_writable()?;
        self.file(ino)?;
        self.check_absent(parent, name)?;
        self.change(vec![(parent, name.to_owned(), Some(ino))])
    }

    /// Unlinks a file or symlink.
    pub fn unlink(&mut self, parent: Ino, name: &OsStr) -> Result<()> {
        self.check_writable()?;
        let ino = self.lookup(parent, name)?;
        if matches!(self.inode(ino)?.body, InodeData::Directory(_)) {
            return Err(Errno::ISDIR);
        }
        self.change(vec![(parent, name.to_owned(), None)])
    }

    /// Removes an empty directory.
    pub fn remove_directory(&mut self, parent: Ino, name: &OsStr) -> Result<()> {
        self.check_writable()?;
        let ino = self.lookup(parent, name)?;
        if !self.directory(ino)?.live.is_empty() {
            return Err(Errno::NOTEMPTY);
        }
        self.change(vec![(parent, name.to_owned(), None)])
    }

    /// Renames atomically, replacing the destination unless `keep_existing` is set.
    pub fn rename(&mut self, from: (Ino, &OsStr), to: (Ino, &OsStr), keep_existing: bool) -> Result<()> {
        self.check_writable()?;
        let ino = self.lookup(from.0, from.1)?;
        if from == to {
            return Ok(());
        }
        match self.lookup(to.0, to.1) {
            Ok(_) if keep_existing => return Err(Errno::EXIST),
            Ok(replaced) if replaced == ino => return Ok(()),
            Ok(replaced) => match (&self.inode(replaced)?.body, &self.inode(ino)?.body) {
                (InodeData::Directory(old), InodeData::Directory(_)) if old.live.is_empty() => {}
                (InodeData::Directory(_), InodeData::Directory(_)) => return Err(Errno::NOTEMPTY),
                (InodeData::Directory(_), _) => return Err(Errno::ISDIR),
                (_, InodeData::Directory(_)) => return Err(Errno::NOTDIR),
                _ => {}
            },
            Err(Errno::NOENT) => {}
            Err(error) => return Err(error),
        }
        self.directory(to.0)?;
        self.change(vec![(from.0, from.1.to_owned(), None), (to.0, to.1.to_owned(), Some(ino))])?;
        if let InodeData::Directory(moved) = &mut self.inode_mut(ino)?.body {
            moved.parent = to.0;
        }
        Ok(())
    }

    /// Lists a directory in a stable order, including `.` and `..`.
    pub fn entries(&self, ino: Ino) -> Result<Vec<(OsString, Ino, Kind)>> {
        let directory = self.directory(ino)?;
        let mut entries = vec![(".".into(), ino, Kind::Directory), ("..".into(), directory.parent, Kind::Directory)];
        for (name, &child) in &directory.live {
            entries.push((name.clone(), child, self.inode(child)?.kind()));
        }
        Ok(entries)
    }

    /// Returns the target of a symlink.
    pub fn target(&self, ino: Ino) -> Result<PathBuf> {
        match &self.inode(ino)?.body {
            InodeData::Symlink(target) => Ok(target.clone()),
            _ => Err(Errno::INVAL),
        }
    }

    // ---- attributes ----

    /// Returns an inode's metadata.
    pub fn attributes(&self, ino: Ino) -> Result<Attributes> {
        let inode = self.inode(ino)?;
        let (size, pages) = match &inode.body {
            InodeData::File(file) => (file.live.size, file.live.pages.len() as u64),
            InodeData::Directory(_) => (PAGE as u64, 1),
            InodeData::Symlink(target) => (target.as_os_str().len() as u64, 0),
        };
        let links = if inode.kind() == Kind::Directory { 2 } else { inode.live_links };
        let (mode, owner, modified) = (inode.mode, inode.owner, inode.modified);
        Ok(Attributes { ino, kind: inode.kind(), size, pages, mode, links, owner, modified })
    }

    /// Changes permission bits and owner. They are not part of the power-cut model.
    pub fn set_mode(&mut self, ino: Ino, mode: Option<u16>, uid: Option<u32>, gid: Option<u32>) -> Result<()> {
        self.check_writable()?;
        let inode = self.inode_mut(ino)?;
        inode.mode = mode.unwrap_or(inode.mode) & 0o7777;
        inode.owner = (uid.unwrap_or(inode.owner.0), gid.unwrap_or(inode.owner.1));
        Ok(())
    }

    /// Records an open handle, which keeps the inode alive after its last unlink.
    pub fn opened(&mut self, ino: Ino) -> Result<()> {
        self.inode_mut(ino)?.opens += 1;
        Ok(())
    }

    /// Releases a handle recorded by [`Disk::opened`].
    pub fn closed(&mut self, ino: Ino) {
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.opens = inode.opens.saturating_sub(1);
        }
        self.reap(ino);
    }

    // ---- data ----

    /// Reads `length` bytes at `offset`, or fewer at the end of the file.
    pub fn read(&mut self, ino: Ino, offset: u64, length: usize) -> Result<Vec<u8>> {
        if self.faults.read_fails() {
            self.counters.faults_hit += 1;
            return Err(Errno::IO);
        }
        self.counters.faults_hit += u64::from(self.faults.slow_read.is_some());
        let content = &self.file(ino)?.live;
        let end = content.size.min(offset.saturating_add(length as u64));
        let mut data = vec![0; end.saturating_sub(offset) as usize];
        for piece in page_slices(offset, data.len()) {
            if let Some(page) = content.pages.get(&piece.page) {
                data[piece.data.clone()].copy_from_slice(&page[piece.within..piece.within + piece.data.len()]);
            }
        }
        Ok(data)
    }

    /// Writes to the live pages and marks them dirty. [`Faults`] can inject `ENOSPC` or `EIO`.
    pub fn write(&mut self, ino: Ino, offset: u64, data: &[u8]) -> Result<()> {
        self.counters.writes += 1;
        self.check_writable()?;
        if self.faults.write_fails() {
            self.counters.faults_hit += 1;
            return Err(Errno::IO);
        }
        let end = offset.checked_add(data.len() as u64).filter(|&end| end <= FILE_BYTES_MAX).ok_or(Errno::FBIG)?;
        self.reserve(ino, offset, data.len() as u64)?;
        let file = self.file_mut(ino)?;
        for piece in page_slices(offset, data.len()) {
            let page = file.live.pages.get_mut(&piece.page).expect("`reserve` allocated every page in the range");
            Arc::make_mut(page)[piece.within..piece.within + piece.data.len()].copy_from_slice(&data[piece.data]);
            file.touch(piece.page);
        }
        file.live.size = file.live.size.max(end);
        self.inode_mut(ino)?.modified = SystemTime::now();
        Ok(())
    }

    /// Truncates a file or extends it with zeros.
    pub fn set_size(&mut self, ino: Ino, size: u64) -> Result<()> {
        self.check_writable()?;
        if size > FILE_BYTES_MAX {
            return Err(Errno::FBIG);
        }
        let file = self.file_mut(ino)?;
        if size < file.live.size {
            let gone = file.live.zero_from(size);
            let cut: Vec<u64> = file.durable.pages.range(first_page_from(size)..).map(|(&page, _)| page).collect();
            file.dirty.extend(cut);
            if !size.is_multiple_of(PAGE as u64) && file.live.pages.contains_key(&(size / PAGE as u64)) {
                file.touch(size / PAGE as u64);
            }
            // Forget dirty pages past the new end unless they have a durable copy to remove.
            let (dirty, durable) = (&mut file.dirty, &file.durable);
            dirty.retain(|page| *page < first_page_from(size) || durable.pages.contains_key(page));
            file.forgotten.retain(|page| *page < first_page_from(size));
            file.live.size = size;
            self.pages_used -= gone;
        } else {
            file.live.size = size;
        }
        self.inode_mut(ino)?.modified = SystemTime::now();
        Ok(())
    }

    /// Allocates zeroed pages for the holes in a range, like `fallocate`. Extends the file unless
    /// `keep_size` is set.
    pub fn allocate(&mut self, ino: Ino, offset: u64, length: u64, keep_size: bool) -> Result<()> {
        self.check_writable()?;
        let end = offset.checked_add(length).filter(|&end| end <= FILE_BYTES_MAX).ok_or(Errno::FBIG)?;
        self.reserve(ino, offset, length)?;
        let file = self.file_mut(ino)?;
        if !keep_size {
            file.live.size = file.live.size.max(end);
        }
        Ok(())
    }

    /// Makes a range read as zeros.
    pub fn zero_range(&mut self, ino: Ino, offset: u64, length: u64) -> Result<()> {
        self.check_writable()?;
        let file = self.file_mut(ino)?;
        let end = file.live.size.min(offset.saturating_add(length));
        let zeros = [0; PAGE];
        let mut touched = Vec::new();
        for piece in page_slices(offset, end.saturating_sub(offset) as usize) {
            if let Some(page) = file.live.pages.get_mut(&piece.page) {
                Arc::make_mut(page)[piece.within..piece.within + piece.data.len()]
                    .copy_from_slice(&zeros[..piece.data.len()]);
                touched.push(piece.page);
            }
        }
        touched.into_iter().for_each(|page| file.touch(page));
        Ok(())
    }

    // ---- durability ----

    /// Persists the pages of one synchronous write and the file size. Other pages stay dirty.
    pub fn sync_written(&mut self, ino: Ino, offset: u64, length: usize) -> Result<()> {
        self.counters.synchronous_writes += 1;
        self.sync_pages(ino, |page| pages_of(offset, length).contains(&page))
    }

    /// Implements `fsync` and `fdatasync` for a file or directory.
    pub fn sync(&mut self, ino: Ino) -> Result<()> {
        self.counters.syncs += 1;
        self.sync_pages(ino, |_| true)
    }

    fn sync_pages(&mut self, ino: Ino, chosen: impl Fn(u64) -> bool) -> Result<()> {
        let failed = self.faults.sync_fails();
        if failed || self.faults.lying_sync {
            self.counters.faults_hit += 1;
            if let InodeData::File(file) = &mut self.inode_mut(ino)?.body {
                // The pages are marked clean though nothing was written, as Linux does after a failed write-back.
                let taken: Vec<u64> = file.dirty.iter().copied().filter(|&page| chosen(page)).collect();
                for page in taken {
                    file.dirty.remove(&page);
                    file.forgotten.insert(page);
                }
            }
            return if failed { Err(Errno::IO) } else { Ok(()) };
        }
        let is_directory = match &mut self.inode_mut(ino)?.body {
            InodeData::File(file) => {
                file.sync(chosen);
                false
            }
            InodeData::Directory(_) => true,
            InodeData::Symlink(_) => false,
        };
        match self.directories {
            Directories::Journal => self.commit_oldest(self.pending.len()),
            Directories::Strict if is_directory => self.commit_directory(ino),
            Directories::Strict => {}
        }
        Ok(())
    }

    /// Returns the capacity and the free space, in bytes. Reporting a full disk counts as a fault
    /// hit, because the caller may then not attempt a write.
    pub fn space(&mut self) -> (u64, u64) {
        let capacity = self.faults.capacity_bytes.unwrap_or(CAPACITY_BYTES);
        let free = capacity.saturating_sub(self.pages_used * PAGE as u64);
        self.counters.faults_hit += u64::from(free == 0);
        (capacity, free)
    }

    /// Returns the number of pages that a power cut with `keep` = 0 would lose.
    pub fn pages_dirty(&self) -> u64 {
        self.files().map(|file| (file.dirty.len() + file.forgotten.len()) as u64).sum()
    }

    /// Simulates power loss by reverting to the durable state. Each dirty page survives with
    /// probability `keep` and may be torn. A random prefix of the pending directory changes also
    /// survives. Processes with open files must have exited.
    pub fn power_cut(&mut self, keep: f64, rng: &mut Rng) -> Cut {
        let mut cut = Cut::default();
        let surviving = (0..self.pending.len()).take_while(|_| rng.chance(keep)).count();
        cut.entries_lost = (self.pending.len() - surviving) as u64;
        self.commit_oldest(surviving);
        self.pending.clear();
        let small_sectors = self.faults.small_sectors;
        for inode in self.inodes.values_mut() {
            inode.opens = 0;
            inode.pending_links = 0;
            inode.live_links = inode.durable_links;
            match &mut inode.body {
                InodeData::File(file) => file.power_cut(keep, small_sectors, rng, &mut cut),
                InodeData::Directory(directory) => directory.live = directory.durable.clone(),
                InodeData::Symlink(_) => {}
            }
        }
        self.drop_unreachable();
        self.pages_used = self.files().map(|file| file.live.pages.len() as u64).sum();
        cut
    }

    /// Flips one bit in a file's live and durable contents. Fails with `ENOENT` for a missing file
    /// and `EINVAL` past its end.
    pub fn flip_bit(&mut self, path: &Path, offset: u64, bit: u8) -> Result<()> {
        let ino = self.resolve(path)?;
        let file = self.file_mut(ino)?;
        let (page, within) = (offset / PAGE as u64, (offset % PAGE as u64) as usize);
        let mut found = false;
        for content in [&mut file.live, &mut file.durable] {
            if let Some(page) = content.pages.get_mut(&page).filter(|_| offset < content.size) {
                Arc::make_mut(page)[within] ^= 1 << (bit % 8);
                found = true;
            }
        }
        if found { Ok(()) } else { Err(Errno::INVAL) }
    }

    // ---- internals ----

    fn inode(&self, ino: Ino) -> Result<&Inode> {
        self.inodes.get(&ino).ok_or(Errno::NOENT)
    }

    fn inode_mut(&mut self, ino: Ino) -> Result<&mut Inode> {
        self.inodes.get_mut(&ino).ok_or(Errno::NOENT)
    }

    fn file(&self, ino: Ino) -> Result<&File> {
        match &self.inode(ino)?.body {
            InodeData::File(file) => Ok(file),
            InodeData::Directory(_) => Err(Errno::ISDIR),
            InodeData::Symlink(_) => Err(Errno::INVAL),
        }
    }

    fn file_mut(&mut self, ino: Ino) -> Result<&mut File> {
        match &mut self.inode_mut(ino)?.body {
            InodeData::File(file) => Ok(file),
            InodeData::Directory(_) => Err(Errno::ISDIR),
            InodeData::Symlink(_) => Err(Errno::INVAL),
        }
    }

    fn files(&self) -> impl Iterator<Item = &File> {
        self.inodes.values().filter_map(|inode| match &inode.body {
            InodeData::File(file) => Some(file),
            _ => None,
        })
    }

    fn directory(&self, ino: Ino) -> Result<&Directory> {
        match &self.inode(ino)?.body {
            InodeData::Directory(directory) => Ok(directory),
            _ => Err(Errno::NOTDIR),
        }
    }

    fn check_writable(&self) -> Result<()> {
        if self.faults.read_only { Err(Errno::ROFS) } else { Ok(()) }
    }

    fn check_absent(&self, parent: Ino, name: &OsStr) -> Result<()> {
        match self.lookup(parent, name) {
            Ok(_) => Err(Errno::EXIST),
            Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Allocates all missing pages in a range, or fails with `ENOSPC` and allocates none.
    fn reserve(&mut self, ino: Ino, offset: u64, length: u64) -> Result<()> {
        let used = self.pages_used;
        let capacity = self.faults.capacity_bytes.unwrap_or(CAPACITY_BYTES) / PAGE as u64;
        let zero = self.zero.clone();
        let file = self.file_mut(ino)?;
        let span = pages_of(offset, length as usize);
        let missing = (span.end - span.start) - file.live.pages.range(span.clone()).count() as u64;
        if missing > 0 {
            if used + missing > capacity {
                self.counters.faults_hit += 1;
                return Err(Errno::NOSPC);
            }
            for page in span {
                file.live.pages.entry(page).or_insert_with(|| zero.clone());
            }
            self.pages_used += missing;
        }
        Ok(())
    }

    /// Applies a directory change to the live state and appends it to the journal.
    fn change(&mut self, sets: Vec<(Ino, OsString, Option<Ino>)>) -> Result<()> {
        let mut unnamed = Vec::new();
        for (parent, name, ino) in &sets {
            if let Some(ino) = ino {
                let inode = self.inode_mut(*ino)?;
                inode.live_links += 1;
                inode.pending_links += 1;
            }
            let InodeData::Directory(directory) = &mut self.inode_mut(*parent)?.body else { return Err(Errno::NOTDIR) };
            let replaced = match ino {
                Some(ino) => directory.live.insert(name.clone(), *ino),
                None => directory.live.remove(name),
            };
            if let Some(replaced) = replaced {
                self.inode_mut(replaced)?.live_links -= 1;
                unnamed.push(replaced);
            }
        }
        self.pending.push(Change(sets));
        if self.pending.len() > PENDING_CHANGES_MAX {
            self.commit_oldest(PENDING_CHANGES_MAX / 2);
        }
        unnamed.into_iter().for_each(|ino| self.reap(ino));
        Ok(())
    }

    fn commit_oldest(&mut self, count: usize) {
        let committed: Vec<Change> = self.pending.drain(..count).collect();
        committed.into_iter().for_each(|change| self.commit(change));
    }

    /// Commits the changes to directory `ino`, and all earlier changes to the names they involve.
    fn commit_directory(&mut self, ino: Ino) {
        let mut names: BTreeSet<(Ino, OsString)> = BTreeSet::new();
        let mut chosen = vec![false; self.pending.len()];
        for (index, Change(sets)) in self.pending.iter().enumerate().rev() {
            let needed = sets.iter().any(|(dir, name, _)| *dir == ino || names.contains(&(*dir, name.clone())));
            if needed {
                names.extend(sets.iter().map(|(dir, name, _)| (*dir, name.clone())));
                chosen[index] = true;
            }
        }
        let all = std::mem::take(&mut self.pending);
        for (change, chosen) in all.into_iter().zip(chosen) {
            if chosen { self.commit(change) } else { self.pending.push(change) }
        }
    }

    fn commit(&mut self, Change(sets): Change) {
        let mut unnamed = Vec::new();
        for (parent, name, ino) in sets {
            let replaced = match self.inodes.get_mut(&parent).map(|inode| &mut inode.body) {
                Some(InodeData::Directory(directory)) => match ino {
                    Some(ino) => directory.durable.insert(name, ino),
                    None => directory.durable.remove(&name),
                },
                _ => None,
            };
            if let Some(inode) = ino.and_then(|ino| self.inodes.get_mut(&ino)) {
                inode.pending_links -= 1;
                inode.durable_links += 1;
            }
            if let Some(inode) = replaced.and_then(|ino| self.inodes.get_mut(&ino)) {
                inode.durable_links -= 1;
            }
            unnamed.extend(replaced);
            unnamed.extend(ino);
        }
        unnamed.into_iter().for_each(|ino| self.reap(ino));
    }

    /// Frees an inode if it has no open handles and no live, durable or pending links.
    fn reap(&mut self, ino: Ino) {
        let Some(inode) = self.inodes.get(&ino) else { return };
        if ino == ROOT || inode.opens + inode.live_links + inode.durable_links + inode.pending_links > 0 {
            return;
        }
        if let Some(Inode { body: InodeData::File(file), .. }) = self.inodes.remove(&ino) {
            self.pages_used = self.pages_used.saturating_sub(file.live.pages.len() as u64);
        }
    }

    /// Frees the inodes that are unreachable after a power cut, and repairs parent pointers.
    fn drop_unreachable(&mut self) {
        let mut reached = BTreeSet::from([ROOT]);
        let mut queue = vec![ROOT];
        while let Some(parent) = queue.pop() {
            let children: Vec<Ino> =
                self.directory(parent).map(|d| d.live.values().copied().collect()).unwrap_or_default();
            for child in children {
                if let Some(InodeData::Directory(directory)) = self.inodes.get_mut(&child).map(|inode| &mut inode.body)
                {
                    directory.parent = parent;
                    queue.push(child);
                }
                reached.insert(child);
            }
        }
        self.inodes.retain(|ino, _| reached.contains(ino));
    }
}

impl Inode {
    fn new(body: InodeData, mode: u16) -> Self {
        let modified = SystemTime::now();
        let mode = mode & 0o7777;
        Self { body, mode, owner: (0, 0), modified, opens: 0, live_links: 0, durable_links: 0, pending_links: 0 }
    }

    fn kind(&self) -> Kind {
        match self.body {
            InodeData::File(_) => Kind::File,
            InodeData::Directory(_) => Kind::Directory,
            InodeData::Symlink(_) => Kind::Symlink,
        }
    }
}

//! Translates FUSE requests into calls on the [`Disk`](super::disk::Disk) model, which holds all
//! policy.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fuser::{
    Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr, WriteFlags,
};
use parking_lot::Mutex;
use rustix::fs::OFlags;
use rustix::io::Errno as Code;

use super::Shared;
use super::content::PAGE;
use super::disk::{Attributes, Disk, Ino, Kind};
use super::held::Sync;

/// TTL of the kernel's dentry and attribute caches. Caching is safe because all changes to a
/// mounted disk go through the kernel.
const CACHE_TIME: Duration = Duration::from_secs(60);
/// Maximum size of one write request.
const WRITE_BYTES_MAX: u32 = 1 << 20;
const GENERATION: Generation = Generation(0);

/// The request handler of one FUSE session.
pub(super) struct Fuse {
    shared: Arc<Shared>,
    handles: AtomicU64,
    /// The entries of each open directory when its listing began. Offsets into the live directory
    /// would skip entries after a deletion.
    listings: Mutex<BTreeMap<u64, Listing>>,
}

type Listing = Vec<(OsString, Ino, Kind)>;

impl Fuse {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, handles: AtomicU64::new(1), listings: Mutex::default() }
    }

    fn handle(&self) -> FileHandle {
        FileHandle(self.handles.fetch_add(1, Ordering::Relaxed))
    }

    fn with<T>(&self, act: impl FnOnce(&mut Disk) -> Result<T, Code>) -> Result<T, Errno> {
        act(&mut self.shared.disk.lock()).map_err(|code| Errno::from_i32(code.raw_os_error()))
    }

    fn make(&self, parent: INodeNo, name: &OsStr, kind: Kind, mode: u16, target: Option<&Path>, reply: ReplyEntry) {
        let made = self.with(|disk| {
            let ino = disk.make(parent.0, name, kind, mode, target)?;
            disk.attributes(ino)
        });
        match made {
            Ok(attributes) => reply.entry(&CACHE_TIME, &attr(&attributes), GENERATION),
            Err(error) => reply.error(error),
        }
    }

    fn sync(&self, sync: Sync) {
        let slow = self.shared.disk.lock().faults.slow_sync;
        if let Some(sync) = self.shared.held.take(sync, slow) {
            sync.perform(&self.shared.disk, &self.shared.sync_writers);
        }
    }
}

fn attr(from: &Attributes) -> FileAttr {
    FileAttr {
        ino: INodeNo(from.ino),
        size: from.size,
        blocks: from.pages * (PAGE as u64 / 512),
        atime: from.modified,
        mtime: from.modified,
        ctime: from.modified,
        crtime: from.modified,
        kind: file_type(from.kind),
        perm: from.mode,
        nlink: from.links,
        uid: from.owner.0,
        gid: from.owner.1,
        rdev: 0,
        blksize: PAGE as u32,
        flags: 0,
    }
}

fn file_type(kind: Kind) -> FileType {
    match kind {
        Kind::File => FileType::RegularFile,
        Kind::Directory => FileType::Directory,
        Kind::Symlink => FileType::Symlink,
    }
}

fn done(result: Result<(), Errno>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

impl Filesystem for Fuse {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        // The parts of a direct write must arrive in order, and from the thread that then syncs them.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        config
            .set_max_write(WRITE_BYTES_MAX)
            .map_err(|max| std::io::Error::other(format!("FUSE limits writes to {max} bytes")))?;
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.with(|disk| {
            let ino = disk.lookup(parent.0, name)?;
            disk.attributes(ino)
        });
        match found {
            Ok(attributes) => reply.entry(&CACHE_TIME, &attr(&attributes), GENERATION),
            Err(error) => reply.error(error),
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.with(|disk| disk.attributes(ino.0)) {
            Ok(attributes) => reply.attr(&CACHE_TIME, &attr(&attributes)),
            Err(error) => reply.error(error),
        }
    }

    fn setattr(&self, _: &Request, ino: INodeNo, changes: SetAttr, _: Option<FileHandle>, _: bool, reply: ReplyAttr) {
        let SetAttr { mode, uid, gid, size, .. } = changes;
        let changed = self.with(|disk| {
            if let Some(size) = size {
                disk.set_size(ino.0, size)?;
            }
            if mode.is_some() || uid.is_some() || gid.is_some() {
                disk.set_mode(ino.0, mode.map(|mode| mode.bits()), uid, gid)?;
            }
            disk.attributes(ino.0)
        });
        match changed {
            Ok(attributes) => reply.attr(&CACHE_TIME, &attr(&attributes)),
            Err(error) => reply.error(error),
        }
    }

    fn readlink(&self, _: &Request, ino: INodeNo, reply: ReplyData) {
        match self.with(|disk| disk.target(ino.0)) {
            Ok(target) => reply.data(target.as_os_str().as_encoded_bytes()),
            Err(error) => reply.error(error),
        }
    }

    fn mknod(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        _: Mode,
        _: u32,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        match kind {
            FileType::RegularFile => self.make(parent, name, Kind::File, mode.bits(), None, reply),
            _ => reply.error(Errno::EPERM),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.make(parent, name, Kind::Directory, mode.bits(), None, reply);
    }

    fn symlink(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.make(parent, name, Kind::Symlink, 0o777, Some(target), reply);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        done(self.with(|disk| disk.unlink(parent.0, name)), reply);
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        done(self.with(|disk| disk.remove_directory(parent.0, name)), reply);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if !(flags & !RenameFlags::RENAME_NOREPLACE).is_empty() {
            return reply.error(Errno::EINVAL);
        }
        let keep = flags.contains(RenameFlags::RENAME_NOREPLACE);
        done(self.with(|disk| disk.rename((parent.0, name), (newparent.0, newname), keep)), reply);
    }

    fn link(&self, _: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let linked = self.with(|disk| {
            disk.link(ino.0, newparent.0, newname)?;
            disk.attributes(ino.0)
        });
        match linked {
            Ok(attributes) => reply.entry(&CACHE_TIME, &attr(&attributes), GENERATION),
            Err(error) => reply.error(error),
        }
    }

    fn open(&self, _: &Request, ino: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        match self.with(|disk| disk.opened(ino.0)) {
            Ok(()) => reply.opened(self.handle(), FopenFlags::FOPEN_KEEP_CACHE),
            Err(error) => reply.error(error),
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let made = self.with(|disk| {
            let ino = disk.make(parent.0, name, Kind::File, mode.bits(), None)?;
            disk.opened(ino)?;
            disk.attributes(ino)
        });
        match made {
            Ok(attributes) => {
                reply.created(&CACHE_TIME, &attr(&attributes), GENERATION, self.handle(), FopenFlags::FOPEN_KEEP_CACHE);
            }
            Err(error) => reply.error(error),
        }
    }

    fn release(
        &self,
        _: &Request,
        ino: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.shared.sync_writers.lock().retain(|(open, _)| *open != handle);
        self.shared.disk.lock().closed(ino.0);
        reply.ok();
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        // Closing a file makes nothing durable.
        reply.ok();
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.with(|disk| Ok((disk.read(ino.0, offset, size as usize)?, disk.faults.slow_read))) {
            Ok((data, None)) => reply.data(&data),
            // Sleep on another thread so that other requests proceed. The kernel bounds the number
            // of concurrent reads.
            Ok((data, Some(delay))) => drop(std::thread::spawn(move || {
                std::thread::sleep(delay);
                reply.data(&data);
            })),
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        if let Err(error) = self.with(|disk| disk.write(ino.0, offset, data)) {
            return reply.error(error);
        }
        // O_SYNC includes the O_DSYNC bit, and the kernel also sets that bit for RWF_DSYNC.
        if flags.0 as u32 & OFlags::DSYNC.bits() != 0 {
            self.sync(Sync::Written(ino.0, offset, data.len(), (handle, request.pid()), reply));
        } else {
            reply.written(data.len() as u32);
        }
    }

    fn fsync(&self, request: &Request, ino: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        if self.shared.sync_writers.lock().remove(&(handle, request.pid())) {
            return reply.ok();
        }
        self.sync(Sync::Fsync(ino.0, reply));
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.sync(Sync::Fsync(ino.0, reply));
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        reply.opened(self.handle(), FopenFlags::empty());
    }

    fn readdir(&self, _: &Request, ino: INodeNo, handle: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let mut listings = self.listings.lock();
        let listing = listings.entry(handle.0).or_default();
        if offset == 0 {
            match self.with(|disk| disk.entries(ino.0)) {
                Ok(entries) => *listing = entries,
                Err(error) => return reply.error(error),
            }
        }
        for (index, (name, ino, kind)) in listing.iter().enumerate().skip(offset as usize) {
            if reply.add(INodeNo(*ino), index as u64 + 1, file_type(*kind), name) {
                break;
            }
        }
        reply.ok();
    }

    fn releasedir(&self, _: &Request, _: INodeNo, handle: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.listings.lock().remove(&handle.0);
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let (capacity, free) = self.shared.disk.lock().space();
        let (blocks, free) = (capacity / PAGE as u64, free / PAGE as u64);
        reply.statfs(blocks, free, free, 1 << 20, 1 << 20, PAGE as u32, 255, PAGE as u32);
    }

    fn fallocate(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let keep = mode.contains(FallocateFlags::FALLOC_FL_KEEP_SIZE);
        let result = self.with(|disk: &mut Disk| {
            allocate(disk, ino.0, offset, length, mode - FallocateFlags::FALLOC_FL_KEEP_SIZE, keep)
        });
        done(result, reply);
    }
}

fn allocate(disk: &mut Disk, ino: Ino, offset: u64, length: u64, mode: FallocateFlags, keep: bool) -> Result<(), Code> {
    if mode.is_empty() {
        disk.allocate(ino, offset, length, keep)
    } else if mode == FallocateFlags::FALLOC_FL_PUNCH_HOLE {
        disk.zero_range(ino, offset, length)
    } else if mode == FallocateFlags::FALLOC_FL_ZERO_RANGE {
        disk.allocate(ino, offset, length, keep)?;
        disk.zero_range(ino, offset, length)
    } else {
        Err(Code::OPNOTSUPP)
    }
}

//! Files that are memory for bytes which are seldom read: written once, mapped, and gone when nobody holds the bytes any more.
//! Never the only copy of anything. Called by the checkpoint and while a member starts.
//!
//! A process that ends in good order may [leave](Shelf::leave) them to the next one. Of what a killed one had, that is
//! taken which its [`STILL`] names, and the rest is [swept](Shelf::sweep).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::fs::{self, Disk, File, Map, Open};
use crate::blocking::Bin;
use crate::paging::{self, Mapped};

/// What lies beside the files and says what a process may make of them if this one is killed. There is none once a file was found damaged.
pub const STILL: &str = "still";

/// Fewer bytes than this may stay in memory.
const FORGET_BYTES_MIN: u64 = 32 << 20;
/// Bytes written at a time. Linux caches what one call writes as one piece of up to 2 MiB, all of which a look at one record then keeps in memory.
const WRITTEN_BYTES: usize = 64 << 10;
/// Bytes read at a time from a file that is not mapped yet.
const READ_BYTES: usize = 256 << 10;

/// What is done with a file when it was written.
type Syncing = fn(&dyn File) -> io::Result<()>;

/// Where such files are made.
pub struct Shelf {
    place: Arc<Place>,
    made: AtomicU64,
    // Guards what was given out, by the address where it lies; held to add one, and to go through all.
    files: Mutex<BTreeMap<usize, Weak<Shelved>>>,
    /// What an earlier process left, until somebody takes it or it is swept.
    found: Mutex<BTreeSet<String>>,
    /// As all files know it.
    was_crowded: AtomicBool,
    // Held while all files are told how they are read, so that the last word is that of `was_crowded`.
    advising: Mutex<()>,
    /// Where files go that nobody reads any more.
    bin: Bin<Arc<Shelved>>,
}

struct Place {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Whether a file was found that is not as it was written.
    is_damaged: AtomicBool,
}

/// A file that was left, for [`Shelf::take`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Left {
    /// What it is called.
    pub number: u64,
    /// The CRC-32 of its bytes.
    pub crc: u32,
}

/// What holds a mapped file for as long as its bytes are held.
struct Shelved {
    map: Arc<dyn Map>,
    /// What it is called here, until nobody holds it. One that is somebody else's as well may have no name of ours.
    name: Option<(Arc<Place>, u64)>,
    crc: u32,
    /// Whether the name outlives the process.
    stays: AtomicBool,
    _mapped: Mapped,
}

impl Drop for Shelved {
    fn drop(&mut self) {
        let name = self.name.as_ref().filter(|_| !*self.stays.get_mut());
        if let Some(Err(error)) = name.map(|(place, number)| place.remove(*number)) {
            tracing::debug!(%error, "a file of records stays until the next start");
        }
    }
}

/// A file from which somebody reads, to be compared with what was put there.
pub struct Held(Weak<Shelved>);

impl Held {
    /// Whether nobody reads from it any more, so that it was removed.
    pub fn is_gone(&self) -> bool {
        self.0.strong_count() == 0
    }

    /// Reads all of it, and keeps none in memory; how many bytes that were, which is none if it has gone meanwhile. Blocks.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] when they are others.
    pub fn check(&self) -> io::Result<u64> {
        let Some(file) = self.0.upgrade() else { return Ok(0) };
        let bytes = file.map.bytes();
        let crc = crc32fast::hash(bytes);
        forget(&*file.map, paging::is_crowded());
        if crc != file.crc {
            paging::condemn(bytes);
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a file of records is not as it was written"));
        }
        Ok(bytes.len() as u64)
    }
}

/// Whoever lets go of the last bytes may serve clients: any read that is under way while a compaction empties files holds them all.
struct MappedBytes {
    /// Until it is dropped.
    file: Option<Arc<Shelved>>,
    bin: Bin<Arc<Shelved>>,
}

impl Drop for MappedBytes {
    fn drop(&mut self) {
        if let Some(file) = self.file.take() {
            self.bin.put(file);
        }
    }
}

impl AsRef<[u8]> for MappedBytes {
    fn as_ref(&self) -> &[u8] {
        self.file.as_ref().map_or(&[], |file| file.map.bytes())
    }
}

impl Place {
    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(number.to_string())
    }

    fn remove(&self, number: u64) -> io::Result<()> {
        self.disk.remove(&self.path(number))
    }

    /// One that stays, or that a power cut brings back, is found wanting by whoever takes it.
    fn remove_still(&self) {
        match self.disk.remove(&self.dir.join(STILL)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::debug!(%error, "a still stays until the next start");
            }
            _ => {}
        }
    }

    fn condemn(&self) {
        self.is_damaged.store(true, Ordering::SeqCst);
        self.remove_still();
    }
}

impl Shelf {
    /// A shelf in a directory of its own, which is made if need be. What an earlier process left there is to be taken, or swept.
    ///
    /// # Errors
    /// The file system's.
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf) -> io::Result<Self> {
        disk.create_dir_all(&dir)?;
        let found: BTreeSet<String> = disk.read_dir(&dir)?.into_iter().collect();
        // Whoever still holds a file of theirs, in this process, may remove its name later.
        let made = found.iter().filter_map(|name| name.parse::<u64>().ok()).max().map_or(0, |last| last + 1);
        let place = Arc::new(Place { disk, dir, is_damaged: AtomicBool::new(false) });
        let (files, was_crowded, advising) = Default::default();
        let (made, found) = (AtomicU64::new(made), Mutex::new(found));
        Ok(Self { place, made, files, found, was_crowded, advising, bin: Bin::default() })
    }

    /// Removes what an earlier process left and nobody took. What lies beside the files says what to make of them, and not even a
    /// power cut brings it back.
    ///
    /// # Errors
    /// The file system's.
    pub fn sweep(&self) -> io::Result<()> {
        let found = std::mem::take(&mut *self.found.lock());
        let has_beside = found.iter().any(|name| name.parse::<u64>().is_err());
        found.into_iter().try_for_each(|name| match self.place.disk.remove(&self.place.dir.join(name)) {
            // Whoever still held it in this process was faster.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        })?;
        if has_beside { self.place.disk.sync_dir(&self.place.dir) } else { Ok(()) }
    }

    /// Whether an earlier process left a file of this name.
    pub fn has_found(&self, name: &str) -> bool {
        self.found.lock().contains(name)
    }

    /// Opens a file that lies beside the others, under a name that is no number.
    ///
    /// # Errors
    /// The file system's.
    pub fn open_beside(&self, name: &str, how: Open) -> io::Result<Arc<dyn File>> {
        self.place.disk.open(&self.place.dir.join(name), how)
    }

    /// Removes such a file; not even a power cut brings it back.
    ///
    /// # Errors
    /// The file system's.
    pub fn remove_beside(&self, name: &str) -> io::Result<()> {
        self.place.disk.remove(&self.place.dir.join(name))?;
        self.place.disk.sync_dir(&self.place.dir)?;
        // Where that failed it is still to be swept.
        self.found.lock().remove(name);
        Ok(())
    }

    /// Gives such a file, which an earlier process left, another name, under which it is still to be swept. Not durably.
    ///
    /// # Errors
    /// The file system's.
    pub fn rename_found(&self, from: &str, to: &str) -> io::Result<()> {
        self.place.disk.rename(&self.place.dir.join(from), &self.place.dir.join(to))?;
        let mut found = self.found.lock();
        found.remove(from);
        found.insert(to.to_owned());
        Ok(())
    }

    /// Makes such a file the [`STILL`], in the place of the one before. Not durably.
    ///
    /// # Errors
    /// The file system's.
    pub fn make_still(&self, name: &str) -> io::Result<()> {
        self.place.disk.rename(&self.place.dir.join(name), &self.place.dir.join(STILL))?;
        if self.place.is_damaged.load(Ordering::SeqCst) {
            self.remove_still();
        }
        Ok(())
    }

    /// Removes the [`STILL`], if there is one and that can be done. Not durably.
    pub fn remove_still(&self) {
        self.place.remove_still();
    }

    /// Puts bytes into a file and gives them back as they lie there. They are on the disk by then: where that fails the
    /// caller still has his own.
    ///
    /// # Errors
    /// The file system's.
    pub fn put(&self, bytes: &[u8]) -> io::Result<Bytes> {
        self.put_with(bytes, |file| file.sync_data())
    }

    /// The same without waiting for the disk, as for what is [left](Shelf::leave).
    ///
    /// # Errors
    /// The file system's.
    pub fn put_unsynced(&self, bytes: &[u8]) -> io::Result<Bytes> {
        self.put_with(bytes, |_| Ok(()))
    }

    fn put_with(&self, bytes: &[u8], sync: Syncing) -> io::Result<Bytes> {
        let number = self.number();
        let file = self.place.disk.open(&self.place.path(number), Open::Create)?;
        let put = self.fill(&*file, bytes, sync, Some((self.place.clone(), number)));
        if put.is_err() {
            // It would take the room that was lacking.
            self.place.remove(number)?;
        }
        put
    }

    /// As [`Shelf::put`], in a file that is the caller's and keeps its name; to make that durable is his, too.
    ///
    /// # Errors
    /// The file system's; then there is no file.
    pub fn put_at(&self, path: &Path, bytes: &[u8]) -> io::Result<Bytes> {
        let file = self.place.disk.open(path, Open::Create)?;
        let number = self.number();
        // Not every file system can.
        let is_named = self.place.disk.link(path, &self.place.path(number)).is_ok();
        let put = self.fill(&*file, bytes, |file| file.sync_data(), is_named.then(|| (self.place.clone(), number)));
        if put.is_err() {
            self.place.disk.remove(path)?;
            // It would take the room that was lacking.
            if is_named {
                self.place.remove(number)?;
            }
        }
        put
    }

    /// The bytes of such a file that is there already. All of it is read before it is mapped: at a place that the disk cannot read,
    /// a look at the map would end the process, and each one after it that finds the file.
    ///
    /// The system maps only so many files for a process (`vm.max_map_count`). What is beyond that lies on the heap, as whatever cannot be
    /// [put](Shelf::put) here, or no start would succeed any more.
    ///
    /// # Errors
    /// The file system's.
    pub fn share(&self, path: &Path) -> io::Result<Bytes> {
        let file = self.place.disk.open(path, Open::Read)?;
        let crc = read_through(&*file)?;
        let map = match file.map() {
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                tracing::warn!(%error, "the system maps no more files (vm.max_map_count); records stay in memory");
                return fs::read(&*self.place.disk, path).map(Bytes::from);
            }
            map => map?,
        };
        let number = self.number();
        let is_named = self.place.disk.link(path, &self.place.path(number)).is_ok();
        Ok(self.hold(map, is_named.then(|| (self.place.clone(), number)), crc))
    }

    /// Bytes of files that have no name here, and are copied when they are [left](Shelf::leave).
    pub fn nameless_bytes(&self) -> u64 {
        let files: Vec<_> = self.files.lock().values().filter_map(Weak::upgrade).collect();
        files.iter().filter(|file| file.name.is_none()).map(|file| file.map.bytes().len() as u64).sum()
    }

    /// Whether so much can be left, and as much room stays for others; as far as anybody can tell.
    pub fn has_room(&self, bytes: u64) -> bool {
        self.place
            .disk
            .space(&self.place.dir)
            .is_ok_and(|space| space.is_none_or(|space| space.free_bytes / 2 >= bytes))
    }

    /// See [`Disk::life`].
    pub fn life(&self) -> Option<String> {
        self.place.disk.life()
    }

    /// Lets the next process find bytes that came from here or not.
    ///
    /// # Errors
    /// The file system's.
    pub fn leave(&self, bytes: &[u8]) -> io::Result<Left> {
        let file = self.files.lock().get(&bytes.as_ptr().addr()).and_then(Weak::upgrade);
        if let Some((file, (_, number))) = file.as_ref().and_then(|file| Some((file, file.name.as_ref()?))) {
            file.stays.store(true, Ordering::Relaxed);
            return Ok(Left { number: *number, crc: file.crc });
        }
        let number = self.number();
        // Not synced: after a power cut whoever takes it has to see whether it is whole.
        write(&*self.place.disk.open(&self.place.path(number), Open::Create)?, bytes)?;
        Ok(Left { number, crc: file.map_or_else(|| crc32fast::hash(bytes), |file| file.crc) })
    }

    /// The file at whose beginning these bytes lie, if it has a name here. The next process finds it if this one is killed while it is held.
    pub fn name_of(&self, bytes: &[u8]) -> Option<(Left, Held)> {
        let file = self.files.lock().get(&bytes.as_ptr().addr()).and_then(Weak::upgrade)?;
        Some((Left { number: file.name.as_ref()?.1, crc: file.crc }, Held(Arc::downgrade(&file))))
    }

    /// Takes a file that an earlier process left.
    ///
    /// # Errors
    /// The file system's.
    pub fn take(&self, left: Left) -> io::Result<Bytes> {
        let Left { number, crc } = left;
        let map = self.place.disk.open(&self.place.path(number), Open::Read)?.map()?;
        self.found.lock().remove(&number.to_string());
        Ok(self.hold(map, Some((self.place.clone(), number)), crc))
    }

    /// Compares the file at whose beginning these bytes lie, if there is one, with what was put there. Blocks.
    ///
    /// # Errors
    /// As [`Held::check`].
    pub fn check(&self, bytes: &[u8]) -> io::Result<()> {
        let file = self.files.lock().get(&bytes.as_ptr().addr()).cloned();
        file.map_or(Ok(0), |file| Held(file).check()).map(drop)
    }

    /// All files from which somebody reads.
    pub fn held(&self) -> Vec<Held> {
        self.files.lock().values().cloned().map(Held).collect()
    }

    fn number(&self) -> u64 {
        self.made.fetch_add(1, Ordering::Relaxed)
    }

    fn fill(&self, file: &dyn File, bytes: &[u8], sync: Syncing, name: Option<(Arc<Place>, u64)>) -> io::Result<Bytes> {
        write(file, bytes)?;
        sync(file)?;
        let map = file.map()?;
        if map.bytes().len() != bytes.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(self.hold(map, name, crc32fast::hash(bytes)))
    }

    fn hold(&self, map: Arc<dyn Map>, name: Option<(Arc<Place>, u64)>, crc: u32) -> Bytes {
        let forgotten = map.clone();
        let mapped = Mapped::new(map.bytes(), Arc::new(move || forget(&*forgotten, paging::is_crowded())));
        let place = self.place.clone();
        let mapped = mapped.condemned_by(Arc::new(move || place.condemn()));
        map.read_around(!self.was_crowded.load(Ordering::Relaxed));
        let file = Arc::new(Shelved { map, name, crc, stays: AtomicBool::new(false), _mapped: mapped });
        let mut files = self.files.lock();
        files.retain(|_, file| file.strong_count() > 0);
        files.insert(file.map.bytes().as_ptr().addr(), Arc::downgrade(&file));
        Bytes::from_owner(MappedBytes { file: Some(file), bin: self.bin.clone() })
    }

    /// Finds out whether the memory holds all files, and has the system read them accordingly. To be called now and then, when
    /// whoever started has read everything.
    pub fn judge(&self) {
        let is_crowded = paging::judge();
        if self.was_crowded.swap(is_crowded, Ordering::Relaxed) != is_crowded {
            if is_crowded {
                tracing::info!("there are more records than the memory holds; some are read from the disk");
            } else {
                tracing::info!("the memory holds all records again");
            }
            let files: Vec<_> = self.files.lock().values().filter_map(Weak::upgrade).collect();
            let _advising = self.advising.lock();
            files.iter().for_each(|file| file.map.read_around(!self.was_crowded.load(Ordering::Relaxed)));
        }
    }

    /// Lets go of the memory that reading has taken, if that may be much; what is read again comes from the system's cache or
    /// from the disk.
    pub fn forget(&self) {
        self.forget_pages();
        self.judge();
    }

    /// Whether there is enough for that to be done between its usual times; not where the system has to choose among the pages anyway.
    pub fn is_to_be_trimmed(&self) -> bool {
        !self.was_crowded.load(Ordering::Relaxed) && paging::mapped_bytes() >= FORGET_BYTES_MIN
    }

    /// Whether [`Shelf::forget`] has anything to give back.
    pub fn is_to_be_forgotten(&self) -> bool {
        self.was_crowded.load(Ordering::Relaxed) || paging::mapped_bytes() >= FORGET_BYTES_MIN
    }

    fn forget_pages(&self) {
        let files: Vec<_> = self.files.lock().values().filter_map(Weak::upgrade).collect();
        let _advising = self.advising.lock();
        let is_crowded = self.was_crowded.load(Ordering::Relaxed);
        if is_crowded || files.iter().map(|file| file.map.bytes().len() as u64).sum::<u64>() >= FORGET_BYTES_MIN {
            files.iter().for_each(|file| forget(&*file.map, is_crowded));
        }
    }
}

/// Gives back a file's pages so that the system learns which of them were read. It keeps those of which it hears that twice before those
/// that a list or a snapshot has passed once. But Linux, since 6.3, takes no note of reads in a file around which it is not to read.
fn forget(map: &dyn Map, is_crowded: bool) {
    if is_crowded {
        map.read_around(true);
    }
    map.forget();
    if is_crowded {
        map.read_around(false);
    }
}

/// Fills an empty file.
fn write(file: &dyn File, bytes: &[u8]) -> io::Result<()> {
    bytes.chunks(WRITTEN_BYTES).zip((0..).step_by(WRITTEN_BYTES)).try_for_each(|(piece, at)| file.write_at(at, piece))
}

/// The checksum of a file.
fn read_through(file: &dyn File) -> io::Result<u32> {
    let (mut hasher, mut buffer, mut at) = (crc32fast::Hasher::new(), vec![0; READ_BYTES], 0);
    loop {
        let read = file.read_at(at, &mut buffer)?;
        if read == 0 {
            return Ok(hasher.finalize());
        }
        hasher.update(&buffer[..read]);
        at += read as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::super::fs::{Faults, RealDisk, SimDisk};
    use super::*;

    fn what_is_put_there_is_read_and_leaves_nothing(disk: Arc<dyn Disk>, dir: &Path) {
        disk.create_dir_all(dir).unwrap();
        let left = dir.join("5");
        disk.open(&left, Open::Create).unwrap().write_at(0, b"of a killed process").unwrap();
        let shelf = Shelf::open(disk.clone(), dir.to_owned()).unwrap();
        shelf.sweep().unwrap();
        let bytes: Vec<u8> = (0..100_000_u32).flat_map(u32::to_le_bytes).collect();
        let put = shelf.put(&bytes).unwrap();
        assert_eq!(disk.read_dir(dir).unwrap().len(), 1);
        let some = put.slice(4000..8000);
        drop(put);
        shelf.files.lock().values().filter_map(Weak::upgrade).for_each(|file| file.map.forget());
        assert_eq!(some, bytes[4000..8000]);
        drop(some);
        assert!(
            shelf.files.lock().values().all(|file| file.upgrade().is_none()),
            "the file goes with the last who reads it"
        );
        assert!(disk.read_dir(dir).unwrap().is_empty());
    }

    fn what_is_left_is_there_for_the_next_process(disk: Arc<dyn Disk>, dir: &Path) {
        disk.create_dir_all(dir).unwrap();
        let (path, shared) = (dir.join("another's"), [7; 9000]);
        let open = || Shelf::open(disk.clone(), dir.join("shelf")).unwrap();
        let first = open();
        let kept = [first.put(&[1; 5000]).unwrap(), first.put_at(&path, &shared).unwrap(), Bytes::from_static(b"heap")];
        let left = kept.each_ref().map(|bytes| first.leave(bytes).unwrap());
        drop((first, kept));
        disk.remove(&path).unwrap();
        let next = open();
        let [own, of_another, heap] = left.map(|left| next.take(left).unwrap());
        assert!(own == [1; 5000][..] && of_another == shared[..] && heap == b"heap"[..]);
        next.sweep().unwrap();
        // They are left once more, or go with whoever holds them.
        let again = next.leave(&of_another).unwrap();
        assert_eq!(again.crc, crc32fast::hash(&shared));
        drop((next, own, of_another, heap));
        let last = open();
        assert_eq!(last.take(again).unwrap(), shared[..]);
        last.sweep().unwrap();
        drop(last);
        assert!(disk.read_dir(&dir.join("shelf")).unwrap().is_empty());
    }

    /// A state that was left and not taken could come back when the checkpoint had gone on, and dropped what that state needs.
    #[test]
    fn what_is_swept_from_beside_the_files_does_not_come_back() {
        let (disk, dir) = (SimDisk::new(), Path::new("/shelf"));
        let open = || Shelf::open(Arc::new(disk.clone()), dir.to_owned()).unwrap();
        drop(open().open_beside("a state", Open::Create).unwrap());
        disk.sync_dir(dir).unwrap();
        open().sweep().unwrap();
        disk.crash(0.0, 1);
        assert!(disk.read_dir(dir).unwrap().is_empty());
    }

    /// The sweep passed over it, and the next start found it.
    #[test]
    fn what_could_not_be_removed_from_beside_the_files_is_swept() {
        let (disk, dir) = (SimDisk::new(), Path::new("/shelf"));
        let open = || Shelf::open(Arc::new(disk.clone()), dir.to_owned()).unwrap();
        drop(open().open_beside("a state", Open::Create).unwrap());
        let shelf = open();
        disk.set_faults(Faults { read_only: true, ..Faults::default() });
        assert!(shelf.remove_beside("a state").is_err());
        disk.set_faults(Faults::default());
        shelf.sweep().unwrap();
        assert!(disk.read_dir(dir).unwrap().is_empty());
    }

    #[test]
    fn what_is_held_is_compared_with_what_was_put_there() {
        let shelf = Shelf::open(Arc::new(SimDisk::new()), "/shelf".into()).unwrap();
        let whole = shelf.put(&[7; 9000]).unwrap();
        drop(shelf.put(&[8; 9000]).unwrap());
        let checked = || -> Vec<io::Result<u64>> { shelf.held().iter().map(Held::check).collect() };
        assert!(checked().into_iter().all(|checked| checked.is_ok_and(|bytes| [0, 9000].contains(&bytes))));
        let left = shelf.leave(&[9; 5000]).unwrap();
        let damaged = shelf.take(Left { crc: left.crc ^ 1, ..left }).unwrap();
        assert_eq!(checked().iter().filter(|checked| checked.is_err()).count(), 1);
        drop((whole, damaged));
        assert!(checked().into_iter().all(|checked| checked.is_ok_and(|bytes| bytes == 0)));
    }

    /// Kilobytes of the file that lies in these bytes which count as this process's memory.
    fn resident_kilobytes(bytes: &[u8]) -> u64 {
        let (maps, start) = (std::fs::read_to_string("/proc/self/smaps").unwrap(), bytes.as_ptr().addr());
        let mut lines = maps.lines().skip_while(|line| !line.starts_with(&format!("{start:08x}-")));
        let resident = lines.find_map(|line| line.strip_prefix("Rss:")).unwrap();
        resident.trim_end_matches("kB").trim().parse().unwrap()
    }

    /// The scrub, and each snapshot, left all files in memory.
    #[test]
    fn a_file_that_was_compared_or_given_back_takes_no_memory() {
        let dir = tempfile::tempdir().unwrap();
        let shelf = Shelf::open(Arc::new(RealDisk), dir.path().to_owned()).unwrap();
        let (on_heap, put) = (vec![7; 1 << 20], shelf.put(&vec![7; 1 << 20]).unwrap());
        shelf.check(&put).unwrap();
        assert_eq!(resident_kilobytes(&put), 0);
        paging::bring(&put);
        paging::give_back(&put);
        assert_eq!(resident_kilobytes(&put), 0);
        paging::give_back(&on_heap);
        assert!(put == on_heap, "nothing is lost of either");
    }

    /// In a crowd the system never heard which pages were in use, and one pass over everything took them all from the memory.
    #[test]
    fn pages_are_given_back_while_the_system_takes_note_of_reads() {
        #[derive(Default)]
        struct Noting {
            reads_around: AtomicBool,
            is_noted: AtomicBool,
        }
        impl Map for Noting {
            fn bytes(&self) -> &[u8] {
                b"records"
            }
            fn forget(&self) {
                self.is_noted.store(self.reads_around.load(Ordering::Relaxed), Ordering::Relaxed);
            }
            fn read_around(&self, is_on: bool) {
                self.reads_around.store(is_on, Ordering::Relaxed);
            }
        }
        for is_crowded in [false, true] {
            let map = Noting::default();
            map.read_around(!is_crowded);
            forget(&map, is_crowded);
            assert!(map.is_noted.into_inner());
            assert_eq!(map.reads_around.into_inner(), !is_crowded);
        }
    }

    #[test]
    fn a_process_may_leave_bytes_to_the_next_one() {
        let dir = tempfile::tempdir().unwrap();
        what_is_left_is_there_for_the_next_process(Arc::new(RealDisk), dir.path());
        what_is_left_is_there_for_the_next_process(Arc::new(SimDisk::new()), Path::new("/"));
    }

    #[test]
    fn bytes_lie_in_files_that_go_with_them() {
        let dir = tempfile::tempdir().unwrap();
        what_is_put_there_is_read_and_leaves_nothing(Arc::new(RealDisk), &dir.path().join("shelf"));
        what_is_put_there_is_read_and_leaves_nothing(Arc::new(SimDisk::new()), Path::new("/shelf"));
    }

    /// A start needs as many maps as the process before had, and each one failed.
    #[test]
    fn what_cannot_be_mapped_any_more_is_read_into_memory() {
        let disk = SimDisk::new();
        let shelf = Shelf::open(Arc::new(disk.clone()), "/shelf".into()).unwrap();
        let path = Path::new("/another's");
        drop(shelf.put_at(path, &[7; 9000]).unwrap());
        disk.set_faults(Faults { refuse_maps: true, ..Faults::default() });
        assert!(shelf.put(&[8; 9000]).is_err(), "whoever puts it there still has it");
        assert_eq!(shelf.share(path).unwrap(), [7; 9000][..]);
    }

    /// A checkpoint has such files. The member died of one bad sector, and again at each start, though snapshot and log had all that
    /// it held.
    #[test]
    fn a_file_that_the_disk_cannot_read_is_refused_before_it_is_mapped() {
        let disk = SimDisk::new();
        let shelf = Shelf::open(Arc::new(disk.clone()), "/shelf".into()).unwrap();
        let path = Path::new("/another's");
        let put = shelf.put_at(path, &[7; 3 * READ_BYTES / 2]).unwrap();
        for reads in 0..2 {
            disk.set_faults(Faults { fail_read_after: Some(reads), ..Faults::default() });
            assert!(shelf.share(path).is_err(), "after {reads} reads");
        }
        assert_eq!(shelf.share(path).unwrap(), put);
    }
}

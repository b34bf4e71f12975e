//! Blob store: immutable, memory-mapped files that hold cold records, and the index image that
//! names them. Never the only copy of anything. Called by the checkpoint and by a start.
//!
//! A blob file is deleted when its last reference is dropped and the [`IMAGE`] does not name it.
//! Opening the store and reading from it change nothing: the files of the previous process stay
//! until [`Shelf::sweep`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::fs::{self, Disk, File, Map, Open};
use crate::base::blocking::Bin;
use crate::base::mmap::{self, Mapped};

/// The index image. It is deleted when a blob file is found corrupt.
pub const IMAGE: &str = "image";
/// The next image until it is durable.
const NEW_IMAGE: &str = "image.new";
/// A sparse file whose length counts the starts from an image since the last graceful stop.
const STARTS: &str = "starts";

/// Fewer bytes than this may stay in memory.
const FORGET_BYTES_MIN: u64 = 32 << 20;
/// Bytes written at a time. Linux caches what one call writes as one piece of up to 2 MiB, all of which a look at one record then keeps in memory.
const WRITTEN_BYTES: usize = 64 << 10;
/// Bytes read at a time from a file that is not mapped yet.
const READ_BYTES: usize = 256 << 10;

/// The blob store.
pub struct Shelf {
    place: Arc<Place>,
    made: AtomicU64,
    // Guards what was given out, by the address where it lies; held to add one, and to go through all.
    files: Mutex<BTreeMap<usize, Weak<Shelved>>>,
    put_bytes: AtomicU64,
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
    // Not held during disk calls.
    names: Mutex<Names>,
    has_dir: AtomicBool,
    /// Whether a file was found that is not as it was written.
    is_damaged: AtomicBool,
}

/// The files that must not be deleted with their last reference.
#[derive(Default)]
struct Names {
    /// The files of the previous process, until they are adopted or swept.
    found: BTreeSet<String>,
    /// The blob files that the image names.
    pinned: BTreeSet<u64>,
    /// Those of them that have no reference left, with their sizes in bytes.
    retained: BTreeMap<u64, u64>,
}

/// A blob file as an image names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Blob {
    /// Its name.
    pub number: u64,
    /// The CRC-32 of its bytes.
    pub crc: u32,
    /// Its length, if known.
    pub bytes: Option<u64>,
}

/// What holds a mapped file for as long as its bytes are held.
struct Shelved {
    map: Arc<dyn Map>,
    /// What it is called here, until nobody holds it. One that is somebody else's as well may have no name of ours.
    name: Option<(Arc<Place>, u64)>,
    crc: u32,
    _mapped: Mapped,
}

impl Drop for Shelved {
    fn drop(&mut self) {
        let Some((place, number)) = &self.name else { return };
        let mut names = place.names.lock();
        if names.pinned.contains(number) {
            names.retained.insert(*number, self.map.bytes().len() as u64);
        } else if !names.found.contains(&number.to_string()) {
            drop(names);
            place.discard(&number.to_string());
        }
    }
}

/// A file from which somebody reads, to be compared with what was put there.
pub struct Held(Weak<Shelved>);

impl Held {
    /// Verifies the file's checksum and returns its size in bytes, or 0 if it is gone. Blocks.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] when it is corrupt or unreadable.
    pub fn check(&self) -> io::Result<u64> {
        let Some(file) = self.0.upgrade() else { return Ok(0) };
        let bytes = file.map.bytes();
        // Through the mapping, an unreadable or truncated file would raise SIGBUS.
        let opened =
            file.name.as_ref().and_then(|(place, number)| place.disk.open(&place.path(*number), Open::Read).ok());
        let crc = match opened.map(|opened| read_through(&*opened)) {
            Some(Err(error)) if !fs::is_passing(&error) => Err(error),
            Some(Ok(crc)) => Ok(crc),
            _ => Ok(crc32fast::hash(bytes)),
        };
        forget(&*file.map, mmap::is_crowded());
        let reason = match crc {
            Ok(crc) if crc == file.crc => return Ok(bytes.len() as u64),
            Ok(_) => "a file of records is not as it was written".to_owned(),
            Err(error) => format!("a blob file cannot be read: {error}"),
        };
        mmap::condemn(bytes);
        Err(io::Error::new(io::ErrorKind::InvalidData, reason))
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

    /// Deletes a file that nothing needs. If that fails, the next start sweeps it.
    fn discard(&self, name: &str) {
        match self.disk.remove(&self.dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::debug!(%error, name, "a file of the blob store stays until the next start");
            }
            _ => {}
        }
    }

    /// Pins exactly these blob files, and deletes the others that only an image retained.
    fn pin(&self, numbers: BTreeSet<u64>) {
        let mut names = self.names.lock();
        let released: Vec<_> = names.retained.extract_if(.., |number, _| !numbers.contains(number)).collect();
        names.pinned = numbers;
        drop(names);
        released.into_iter().for_each(|(number, _)| self.discard(&number.to_string()));
    }

    fn condemn(&self) {
        self.is_damaged.store(true, Ordering::SeqCst);
        if !self.names.lock().found.contains(IMAGE) {
            self.discard(IMAGE);
        }
    }

    fn create_dir(&self) -> io::Result<()> {
        if !self.has_dir.load(Ordering::Acquire) {
            self.disk.create_dir_all(&self.dir)?;
            self.has_dir.store(true, Ordering::Release);
        }
        Ok(())
    }
}

impl Shelf {
    /// Opens the blob store in a directory of its own, without changing the disk. A missing
    /// directory is created by the first write.
    ///
    /// # Errors
    /// The file system's.
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf) -> io::Result<Self> {
        let has_dir = disk.exists(&dir)?;
        let found: BTreeSet<String> =
            if has_dir { disk.read_dir(&dir)?.into_iter().collect() } else { BTreeSet::new() };
        // Whoever still holds a file of theirs, in this process, may remove its name later.
        let made = found.iter().filter_map(|name| name.parse::<u64>().ok()).max().map_or(0, |last| last + 1);
        let names = Mutex::new(Names { found, ..Names::default() });
        let place = Arc::new(Place { disk, dir, names, has_dir: has_dir.into(), is_damaged: false.into() });
        let (files, put_bytes, was_crowded, advising) = Default::default();
        Ok(Self { place, made: made.into(), files, put_bytes, was_crowded, advising, bin: Bin::default() })
    }

    /// Deletes the files of the previous process that were not [adopted](Shelf::adopt_image). An
    /// image is deleted durably.
    ///
    /// # Errors
    /// The file system's.
    pub fn sweep(&self) -> io::Result<()> {
        self.place.create_dir()?;
        let found = std::mem::take(&mut self.place.names.lock().found);
        let has_image = found.iter().any(|name| name.parse::<u64>().is_err());
        // Names sort after numbers, so an image goes before its blob files.
        found.into_iter().rev().try_for_each(|name| match self.place.disk.remove(&self.place.dir.join(name)) {
            // Whoever still held it in this process was faster.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        })?;
        if has_image { self.place.disk.sync_dir(&self.place.dir) } else { Ok(()) }
    }

    /// Whether the previous process left a file of this name.
    pub fn has_found(&self, name: &str) -> bool {
        self.place.names.lock().found.contains(name)
    }

    /// Opens such a file for reading.
    ///
    /// # Errors
    /// The file system's.
    pub fn open_found(&self, name: &str) -> io::Result<Arc<dyn File>> {
        self.place.disk.open(&self.place.dir.join(name), Open::Read)
    }

    /// Makes such a file the current [`IMAGE`], pins its blob files and counts a start.
    ///
    /// # Errors
    /// The file system's.
    pub fn adopt_image(&self, name: &str, blobs: &[u64]) -> io::Result<()> {
        let Place { disk, dir, .. } = &*self.place;
        if name != IMAGE {
            disk.rename(&dir.join(name), &dir.join(IMAGE))?;
        }
        self.place.pin(blobs.iter().copied().collect());
        let kept = [name, STARTS].map(str::to_owned).into_iter().chain(blobs.iter().map(u64::to_string));
        let kept: BTreeSet<String> = kept.collect();
        self.place.names.lock().found.retain(|name| !kept.contains(name));
        let starts = self.starts() + 1;
        if let Err(error) = disk.open(&dir.join(STARTS), Open::Create).and_then(|file| file.set_len(starts)) {
            tracing::debug!(%error, "this start is not counted");
        }
        Ok(())
    }

    /// The number of starts from an image since the last graceful stop; 0 if that is unknown.
    pub fn starts(&self) -> u64 {
        self.open_found(STARTS).and_then(|file| file.len()).unwrap_or(0)
    }

    /// Records a graceful stop.
    pub fn reset_starts(&self) {
        self.place.discard(STARTS);
    }

    /// Replaces the [`IMAGE`] with the file that `write` fills and syncs. The caller holds a
    /// reference to each of `blobs`. The old image and its blob files stay until the new one is
    /// durable.
    ///
    /// # Errors
    /// The file system's, and those of `write`.
    pub fn replace_image<T>(
        &self,
        blobs: &[Blob],
        write: impl FnOnce(Arc<dyn File>) -> io::Result<T>,
    ) -> io::Result<T> {
        let Place { disk, dir, .. } = &*self.place;
        self.place.create_dir()?;
        let numbers: BTreeSet<u64> = blobs.iter().map(|blob| blob.number).collect();
        let replaced = disk.open(&dir.join(NEW_IMAGE), Open::Create).and_then(write).and_then(|written| {
            // The names of the blob files are durable before an image that needs them.
            disk.sync_dir(dir)?;
            disk.rename(&dir.join(NEW_IMAGE), &dir.join(IMAGE))?;
            // Until the next sync, a power cut may leave either image.
            self.place.names.lock().pinned.extend(&numbers);
            disk.sync_dir(dir).map(|()| written)
        });
        match &replaced {
            Ok(_) => self.place.pin(numbers),
            Err(_) => self.place.discard(NEW_IMAGE),
        }
        if self.place.is_damaged.load(Ordering::SeqCst) {
            self.remove_image();
        }
        replaced
    }

    /// Deletes the [`IMAGE`] and the blob files that only it retains. Not durable: a start rejects
    /// an image that is invalid or lacks a blob file.
    pub fn remove_image(&self) {
        self.place.discard(IMAGE);
        self.place.pin(BTreeSet::new());
    }

    /// Bytes of the blob files that only the image retains.
    pub fn retained_bytes(&self) -> u64 {
        self.place.names.lock().retained.values().sum()
    }

    /// Bytes that [`Shelf::put`] has written so far.
    pub fn put_bytes(&self) -> u64 {
        self.put_bytes.load(Ordering::Relaxed)
    }

    /// Puts bytes into a file and gives them back as they lie there. They are on the disk by then: where that fails the
    /// caller still has his own.
    ///
    /// # Errors
    /// The file system's.
    pub fn put(&self, bytes: &[u8]) -> io::Result<Bytes> {
        let number = self.number()?;
        let file = self.place.disk.create_new(&self.place.path(number))?;
        let put = self.fill(&*file, bytes, Some((self.place.clone(), number)));
        self.put_bytes.fetch_add(put.as_ref().map_or(0, |put| put.len() as u64), Ordering::Relaxed);
        if put.is_err() {
            // It would take the room that was lacking.
            self.place.remove(number)?;
        }
        put
    }

    /// As [`Shelf::put`], in a file that is the caller's and keeps its name; to make that durable is his, too.
    ///
    /// # Errors
    /// The file system's; then no file was created. An existing file is never overwritten.
    pub fn put_at(&self, path: &Path, bytes: &[u8]) -> io::Result<Bytes> {
        let number = self.number()?;
        // Truncating a file that is mapped would raise SIGBUS in its readers.
        let file = self.place.disk.create_new(path)?;
        // Not every file system can.
        let is_named = self.place.disk.link(path, &self.place.path(number)).is_ok();
        let put = self.fill(&*file, bytes, is_named.then(|| (self.place.clone(), number)));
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
        let number = self.number()?;
        let is_named = self.place.disk.link(path, &self.place.path(number)).is_ok();
        Ok(self.hold(map, is_named.then(|| (self.place.clone(), number)), crc))
    }

    /// Bytes of files that have no name here, and are copied for an image.
    pub fn nameless_bytes(&self) -> u64 {
        let files: Vec<_> = self.files.lock().values().filter_map(Weak::upgrade).collect();
        files.iter().filter(|file| file.name.is_none()).map(|file| file.map.bytes().len() as u64).sum()
    }

    /// Whether so much can be written, and as much room stays for others; as far as anybody can tell.
    pub fn has_room(&self, bytes: u64) -> bool {
        let space = self.place.create_dir().and_then(|()| self.place.disk.space(&self.place.dir));
        space.is_ok_and(|space| space.is_none_or(|space| space.free_bytes / 2 >= bytes))
    }

    /// See [`Disk::life`].
    pub fn life(&self) -> Option<String> {
        self.place.disk.life()
    }

    /// The blob file that is mapped at these bytes, if it has a name here.
    pub fn name_of(&self, bytes: &[u8]) -> Option<Blob> {
        let file = self.files.lock().get(&bytes.as_ptr().addr()).and_then(Weak::upgrade)?;
        Some(Blob { number: file.name.as_ref()?.1, crc: file.crc, bytes: Some(file.map.bytes().len() as u64) })
    }

    /// Maps a blob file of the previous process. With `verifies`, checks its checksum first.
    ///
    /// # Errors
    /// The file is missing, unreadable or not the one described. The error names it.
    pub fn take(&self, blob: Blob, verifies: bool) -> io::Result<Bytes> {
        let (Blob { number, crc, bytes }, path) = (blob, self.place.path(blob.number));
        let map = self.place.disk.open(&path, Open::Read).and_then(|file| {
            let len = file.len()?;
            if bytes.is_some_and(|bytes| bytes != len) || verifies && read_through(&*file)? != crc {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "length or checksum mismatch"));
            }
            file.map()
        });
        let map =
            map.map_err(|error| io::Error::new(error.kind(), format!("blob file {}: {error}", path.display())))?;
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

    /// The name of a new blob file, in a directory that exists.
    fn number(&self) -> io::Result<u64> {
        self.place.create_dir().map(|()| self.made.fetch_add(1, Ordering::Relaxed))
    }

    fn fill(&self, file: &dyn File, bytes: &[u8], name: Option<(Arc<Place>, u64)>) -> io::Result<Bytes> {
        write(file, bytes)?;
        file.sync_data()?;
        let map = file.map()?;
        if map.bytes().len() != bytes.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(self.hold(map, name, crc32fast::hash(bytes)))
    }

    fn hold(&self, map: Arc<dyn Map>, name: Option<(Arc<Place>, u64)>, crc: u32) -> Bytes {
        let forgotten = map.clone();
        let mapped = Mapped::new(map.bytes(), Arc::new(move || forget(&*forgotten, mmap::is_crowded())));
        let place = self.place.clone();
        let mapped = mapped.condemned_by(Arc::new(move || place.condemn()));
        map.read_around(!self.was_crowded.load(Ordering::Relaxed));
        let file = Arc::new(Shelved { map, name, crc, _mapped: mapped });
        let mut files = self.files.lock();
        files.retain(|_, file| file.strong_count() > 0);
        files.insert(file.map.bytes().as_ptr().addr(), Arc::downgrade(&file));
        Bytes::from_owner(MappedBytes { file: Some(file), bin: self.bin.clone() })
    }

    /// Finds out whether the memory holds all files, and has the system read them accordingly. To be called now and then, when
    /// whoever started has read everything.
    pub fn judge(&self) {
        let is_crowded = mmap::judge();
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
        !self.was_crowded.load(Ordering::Relaxed) && mmap::mapped_bytes() >= FORGET_BYTES_MIN
    }

    /// Whether [`Shelf::forget`] has anything to give back.
    pub fn is_to_be_forgotten(&self) -> bool {
        self.was_crowded.load(Ordering::Relaxed) || mmap::mapped_bytes() >= FORGET_BYTES_MIN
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
    use super::*;
    use crate::storage::fs::{Faults, RealDisk, SimDisk};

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

    fn name_in_image(shelf: &Shelf, files: &[&Bytes]) -> io::Result<Vec<Blob>> {
        let blobs: Vec<Blob> = files.iter().map(|bytes| shelf.name_of(bytes).unwrap()).collect();
        shelf.replace_image(&blobs, |file| file.sync_all()).map(|()| blobs)
    }

    fn an_image_retains_its_blob_files(disk: Arc<dyn Disk>, root: &Path) {
        let dir = root.join("blobs");
        let (open, names) = (|| Shelf::open(disk.clone(), dir.clone()).unwrap(), || disk.read_dir(&dir).unwrap());
        let first = open();
        assert!(!disk.exists(&dir).unwrap(), "opening creates nothing");
        let (own, shared) = (first.put(&[1; 5000]).unwrap(), first.put(&[7; 9000]).unwrap());
        let blobs = name_in_image(&first, &[&own, &shared]).unwrap();
        drop((own, shared, first.put(b"garbage").unwrap()));
        assert_eq!(first.retained_bytes(), 14_000);
        assert_eq!(names(), ["0", "1", IMAGE]);

        drop(open().take(blobs[0], true).unwrap());
        assert_eq!(names(), ["0", "1", IMAGE], "reading deletes nothing");

        let next = open();
        let [own, shared] = [0, 1].map(|at| next.take(blobs[at], true).unwrap());
        assert!(own == [1; 5000][..] && shared == [7; 9000][..]);
        next.adopt_image(IMAGE, &[0, 1]).unwrap();
        next.sweep().unwrap();
        drop(own);
        assert!(next.replace_image(&[], |_| Err::<(), _>(io::ErrorKind::StorageFull.into())).is_err());
        assert_eq!(names(), ["0", "1", IMAGE, STARTS], "a failed write leaves the old image");
        name_in_image(&next, &[&shared]).unwrap();
        drop(shared);
        assert_eq!(names(), ["1", IMAGE, STARTS]);
        next.remove_image();
        assert_eq!(names(), [STARTS]);
    }

    #[test]
    fn a_swept_image_does_not_return_after_a_power_cut() {
        let (disk, dir) = (SimDisk::new(), Path::new("/shelf"));
        let open = || Shelf::open(Arc::new(disk.clone()), dir.to_owned()).unwrap();
        name_in_image(&open(), &[]).unwrap();
        open().sweep().unwrap();
        disk.crash(0.0, 1);
        assert!(disk.read_dir(dir).unwrap().is_empty());
    }

    /// Through the mapping, the truncated file would raise SIGBUS.
    #[test]
    fn a_check_finds_a_corrupt_or_truncated_blob_file_and_deletes_the_image() {
        for is_truncated in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let shelf = Shelf::open(Arc::new(RealDisk), dir.path().to_owned()).unwrap();
            let put = shelf.put(&[7; 90_000]).unwrap();
            name_in_image(&shelf, &[&put]).unwrap();
            assert_eq!(shelf.held()[0].check().unwrap(), 90_000);
            let file = RealDisk.open(&dir.path().join("0"), Open::Write).unwrap();
            if is_truncated { file.set_len(1) } else { file.write_at(5, b"x") }.unwrap();
            assert_eq!(shelf.check(&put).unwrap_err().kind(), io::ErrorKind::InvalidData);
            assert!(!dir.path().join(IMAGE).exists());
            name_in_image(&shelf, &[&put]).unwrap();
            assert!(!dir.path().join(IMAGE).exists(), "no later image stays either");
        }
    }

    #[test]
    fn a_mapped_file_is_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        for disk in [Arc::new(RealDisk) as Arc<dyn Disk>, Arc::new(SimDisk::new())] {
            let (shelf, path) = (Shelf::open(disk.clone(), dir.path().join("blobs")).unwrap(), dir.path().join("1"));
            let put = shelf.put_at(&path, &[7; 90_000]).unwrap();
            assert_eq!(shelf.put_at(&path, b"short").unwrap_err().kind(), io::ErrorKind::AlreadyExists);
            assert!(put == [7; 90_000][..] && fs::read(&*disk, &path).unwrap() == put);
        }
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
        mmap::bring(&put);
        mmap::give_back(&put);
        assert_eq!(resident_kilobytes(&put), 0);
        mmap::give_back(&on_heap);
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
    fn blob_files_stay_until_no_image_names_them() {
        let dir = tempfile::tempdir().unwrap();
        an_image_retains_its_blob_files(Arc::new(RealDisk), dir.path());
        an_image_retains_its_blob_files(Arc::new(SimDisk::new()), Path::new("/"));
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

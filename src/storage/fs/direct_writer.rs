//! A long file that is written once, from its start to its end, past the system's cache. There it would take as much memory as it is long,
//! from what is being read, and filling that costs more than all else that is done for it.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;

use super::{File, Map, PAGE_BYTES};

/// Bytes that go to the disk at a time; a shorter file is written as any other.
const GATHERED_BYTES: usize = if cfg!(test) { 4 * PAGE_BYTES } else { 2 << 20 };

/// See the module. An error of a write may be that of bytes given before; a sync says all.
pub struct LongFile {
    file: Arc<dyn File>,
    /// Held for each call. `None` once the file was used otherwise than by adding to it: it is as any other then.
    end: Mutex<Option<End>>,
}

/// What was added and is not on the disk yet.
struct End {
    /// The same file, opened by [`Open::WritePages`](super::Open::WritePages).
    pages: Arc<dyn File>,
    /// Where `open` belongs; at the start of a page.
    at: u64,
    open: Gathered,
    /// What lies before, which a thread writes meanwhile, and gives back.
    writing: Option<JoinHandle<io::Result<Gathered>>>,
    /// Why the file has a hole.
    failure: Option<io::ErrorKind>,
}

/// Bytes that begin at the start of a page in memory.
struct Gathered {
    /// It never grows, and so stays where it is.
    buffer: Vec<u8>,
    start: usize,
}

impl Gathered {
    fn new() -> Self {
        let mut buffer = Vec::<u8>::with_capacity(GATHERED_BYTES + PAGE_BYTES);
        let start = buffer.as_ptr().align_offset(PAGE_BYTES).min(PAGE_BYTES);
        buffer.resize(start, 0);
        Self { buffer, start }
    }

    fn bytes(&self) -> &[u8] {
        &self.buffer[self.start..]
    }

    /// Writes as much as fills pages, and keeps the rest; says how much that was.
    fn write_pages(&mut self, pages: &dyn File, file: &dyn File, at: u64) -> io::Result<u64> {
        let whole = self.bytes().len() / PAGE_BYTES * PAGE_BYTES;
        match pages.write_at(at, &self.bytes()[..whole]) {
            // This disk has larger pages.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => file.write_at(at, &self.bytes()[..whole])?,
            written => written?,
        }
        self.buffer.drain(self.start..self.start + whole);
        Ok(whole as u64)
    }
}

impl End {
    fn add(&mut self, file: &Arc<dyn File>, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(GATHERED_BYTES - self.open.bytes().len()));
            self.open.buffer.extend_from_slice(part);
            if self.open.bytes().len() == GATHERED_BYTES {
                let empty = self.wait()?.unwrap_or_else(Gathered::new);
                let (mut full, at) = (std::mem::replace(&mut self.open, empty), self.at);
                let (pages, file) = (self.pages.clone(), file.clone());
                self.at += GATHERED_BYTES as u64;
                let writing =
                    std::thread::Builder::new().spawn(move || full.write_pages(&*pages, &*file, at).map(|_| full));
                self.writing = Some(writing.inspect_err(|error| self.failure = Some(error.kind()))?);
            }
            bytes = rest;
        }
        Ok(())
    }

    /// Until all that lies before `at` is written.
    fn wait(&mut self) -> io::Result<Option<Gathered>> {
        if let Some(kind) = self.failure {
            return Err(kind.into());
        }
        let written =
            self.writing.take().map(|writing| writing.join().unwrap_or_else(|_| Err(io::ErrorKind::Other.into())));
        written.transpose().inspect_err(|error| self.failure = Some(error.kind()))
    }

    /// Has the file hold everything. What does not fill a page is written again when it does.
    fn show(&mut self, file: &dyn File) -> io::Result<()> {
        self.wait()?;
        if self.at > 0 {
            self.at += self.open.write_pages(&*self.pages, file, self.at)?;
        }
        file.write_at(self.at, self.open.bytes())
    }
}

impl Drop for End {
    fn drop(&mut self) {
        // Nobody writes to a file any more that is closed.
        drop(self.wait());
    }
}

impl LongFile {
    /// Of an empty file that is open twice: as usual, and for pages.
    pub fn new(file: Arc<dyn File>, pages: Arc<dyn File>) -> Self {
        let end = End { pages, at: 0, open: Gathered::new(), writing: None, failure: None };
        Self { file, end: Mutex::new(Some(end)) }
    }

    /// The file with everything in it.
    fn shown(&self) -> io::Result<&dyn File> {
        self.end.lock().as_mut().map_or(Ok(()), |end| end.show(&*self.file))?;
        Ok(&*self.file)
    }

    /// The same, to be changed in any way.
    fn usual(&self) -> io::Result<&dyn File> {
        let mut end = self.end.lock();
        end.as_mut().map_or(Ok(()), |end| end.show(&*self.file))?;
        *end = None;
        Ok(&*self.file)
    }
}

impl File for LongFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.shown()?.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if let Some(end) = self.end.lock().as_mut().filter(|end| offset == end.at + end.open.bytes().len() as u64) {
            return end.add(&self.file, bytes);
        }
        self.usual()?.write_at(offset, bytes)
    }

    fn preallocate(&self, len: u64) -> io::Result<()> {
        self.usual()?.preallocate(len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.usual()?.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.shown()?.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.shown()?.sync_all()
    }

    fn map(&self) -> io::Result<Arc<dyn Map>> {
        self.usual()?.map()
    }

    fn len(&self) -> io::Result<u64> {
        self.shown()?.len()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use proptest::prelude::*;

    use super::*;
    use crate::storage::fs::{self, Disk, Faults, Open, RealDisk, SimDisk};

    /// Bytes to add, and what is done then.
    fn steps() -> impl Strategy<Value = Vec<(usize, u8)>> {
        prop::collection::vec((prop_oneof![0..40_000_usize, Just(PAGE_BYTES), Just(GATHERED_BYTES)], 0..12_u8), 1..12)
    }

    fn write(file: &dyn File, steps: &[(usize, u8)]) -> Vec<u8> {
        let mut expected = Vec::new();
        for &(bytes, then) in steps {
            let at = expected.len();
            expected.extend((at..at + bytes).map(|place| (place % 251) as u8));
            file.write_at(at as u64, &expected[at..]).unwrap();
            match then {
                0 | 1 => file.sync_data().unwrap(),
                2 => assert_eq!(file.len().unwrap(), expected.len() as u64),
                3 if !expected.is_empty() => {
                    expected[0] = 255;
                    file.write_at(0, &[255]).unwrap();
                }
                _ => {}
            }
        }
        file.sync_all().unwrap();
        expected
    }

    #[test]
    fn a_write_that_failed_meanwhile_fails_each_sync() {
        let (disk, path) = (SimDisk::new(), Path::new("/long"));
        let file = disk.open(path, Open::Create).unwrap();
        let file = LongFile::new(file, disk.open(path, Open::WritePages).unwrap());
        disk.set_faults(Faults { fail_write_after: Some(0), ..Faults::default() });
        file.write_at(0, &[1; GATHERED_BYTES + 1]).unwrap();
        assert!(file.sync_all().is_err() && file.sync_all().is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn the_file_holds_what_was_written_however_that_was_done(steps in steps()) {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("long");
            let expected = write(&*RealDisk.create_long(&path).unwrap(), &steps);
            prop_assert!(fs::read(&RealDisk, &path).unwrap() == expected);
        }

        #[test]
        fn what_was_synced_outlives_a_power_cut(steps in steps()) {
            let (disk, path) = (SimDisk::new(), Path::new("/long"));
            let file = LongFile::new(disk.open(path, Open::Create).unwrap(), disk.open(path, Open::WritePages).unwrap());
            let expected = write(&file, &steps);
            disk.sync_dir(Path::new("/")).unwrap();
            disk.crash(0.0, 1);
            prop_assert!(fs::read(&disk, path).unwrap() == expected);
        }
    }
}

//! Double-buffered direct I/O for large files that are written once, sequentially. Created by
//! `Disk::create_sequential`.
//!
//! Writing such a file through the page cache would displace an equal amount of hot data, and
//! filling the cache costs more than all the other work for the file.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use kelson_base::tunable::Tunable;
use kelson_base::{os, pending_io};
use parking_lot::Mutex;

use super::{File, PAGE_BYTES};

/// Size of each direct write. A smaller file is written through the page cache.
const BUFFER_BYTES: Tunable<usize> = Tunable::new(2 << 20, 4 * PAGE_BYTES);

/// A [`File`] that appends with direct I/O. A write may report the failure of an earlier write, and
/// a sync reports every failure.
pub(crate) struct DirectWriter {
    file: Arc<dyn File>,
    /// Locked for each call. `None` after any modification other than an append, from which point
    /// all I/O uses the page cache.
    appender: Mutex<Option<Appender>>,
}

/// Appended data that has not been written yet.
struct Appender {
    /// A second handle to the file, opened with [`OpenMode::Direct`](super::OpenMode::Direct).
    direct: Arc<dyn File>,
    /// The page-aligned file offset of `active`.
    offset: u64,
    active: AlignedBuffer,
    /// The thread that writes the previous buffer, and then returns it for reuse.
    in_flight: Option<JoinHandle<io::Result<AlignedBuffer>>>,
    /// Set permanently once a failed write has left a hole in the file.
    failure: Option<io::ErrorKind>,
}

/// A buffer whose content starts on a page boundary in memory.
struct AlignedBuffer {
    /// Never grows beyond its initial capacity, so the alignment is preserved.
    buffer: Vec<u8>,
    start: usize,
}

impl AlignedBuffer {
    fn new() -> Self {
        let mut buffer = Vec::<u8>::with_capacity(BUFFER_BYTES.get() + PAGE_BYTES);
        let start = buffer.as_ptr().align_offset(PAGE_BYTES).min(PAGE_BYTES);
        buffer.resize(start, 0);
        Self { buffer, start }
    }

    fn bytes(&self) -> &[u8] {
        &self.buffer[self.start..]
    }

    /// Writes all full pages and keeps the remainder. Returns the number of bytes written.
    fn write_pages(&mut self, direct: &dyn File, file: &dyn File, offset: u64) -> io::Result<u64> {
        debug_assert!(offset.is_multiple_of(PAGE_BYTES as u64), "direct writes start on a page boundary");
        debug_assert!(self.bytes().len() <= BUFFER_BYTES.get(), "the buffer never grows");
        let aligned_len = self.bytes().len() / PAGE_BYTES * PAGE_BYTES;
        match direct.write_at(offset, &self.bytes()[..aligned_len]) {
            // The device needs a larger alignment, or the file system has no direct writes.
            Err(error) if os::fs::is_refused(&error) => file.write_at(offset, &self.bytes()[..aligned_len])?,
            written => written?,
        }
        self.buffer.drain(self.start..self.start + aligned_len);
        Ok(aligned_len as u64)
    }
}

impl Appender {
    fn append(&mut self, file: &Arc<dyn File>, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(BUFFER_BYTES.get() - self.active.bytes().len()));
            self.active.buffer.extend_from_slice(part);
            if self.active.bytes().len() == BUFFER_BYTES.get() {
                self.write_active(file).inspect_err(|error| self.failure = Some(error.kind()))?;
            }
            bytes = rest;
        }
        Ok(())
    }

    /// Writes the full buffer on a new thread, or on this one if none can be created.
    fn write_active(&mut self, file: &Arc<dyn File>) -> io::Result<()> {
        let empty = self.wait()?.unwrap_or_else(AlignedBuffer::new);
        let (direct, buffered, offset) = (self.direct.clone(), file.clone(), self.offset);
        self.offset += BUFFER_BYTES.get() as u64;
        let (sender, receiver) = std::sync::mpsc::sync_channel::<AlignedBuffer>(1);
        let write = move || {
            let mut full = receiver.recv().map_err(io::Error::other)?;
            full.write_pages(&*direct, &*buffered, offset).map(|_| full)
        };
        self.in_flight = std::thread::Builder::new().spawn(write).ok();
        if self.in_flight.is_none() {
            return self.active.write_pages(&*self.direct, &**file, offset).map(drop);
        }
        sender.send(std::mem::replace(&mut self.active, empty)).map_err(|_| io::Error::other("the writer has exited"))
    }

    /// Waits until all data before `offset` has been written.
    fn wait(&mut self) -> io::Result<Option<AlignedBuffer>> {
        if let Some(kind) = self.failure {
            return Err(kind.into());
        }
        let _operation = pending_io::begin();
        let written = self
            .in_flight
            .take()
            .map(|in_flight| in_flight.join().unwrap_or_else(|_| Err(io::ErrorKind::Other.into())));
        written.transpose().inspect_err(|error| self.failure = Some(error.kind()))
    }

    /// Writes all buffered data. A partial last page stays buffered and is rewritten when it is
    /// full.
    fn flush(&mut self, file: &dyn File) -> io::Result<()> {
        self.wait()?;
        if self.offset > 0 {
            self.offset += self.active.write_pages(&*self.direct, file, self.offset)?;
        }
        file.write_at(self.offset, self.active.bytes())
    }
}

impl Drop for Appender {
    fn drop(&mut self) {
        // Do not let the background write outlive the file handle.
        drop(self.wait());
    }
}

impl DirectWriter {
    /// Takes two handles to the same empty file: a regular one and one for direct I/O.
    pub(crate) fn new(file: Arc<dyn File>, direct: Arc<dyn File>) -> Self {
        let appender = Appender { direct, offset: 0, active: AlignedBuffer::new(), in_flight: None, failure: None };
        Self { file, appender: Mutex::new(Some(appender)) }
    }

    /// Flushes buffered data and returns the regular handle.
    fn flushed(&self) -> io::Result<&dyn File> {
        self.appender.lock().as_mut().map_or(Ok(()), |appender| appender.flush(&*self.file))?;
        Ok(&*self.file)
    }

    /// Flushes buffered data and permanently switches to the regular handle.
    fn disable_direct_io(&self) -> io::Result<&dyn File> {
        let mut appender = self.appender.lock();
        appender.as_mut().map_or(Ok(()), |appender| appender.flush(&*self.file))?;
        *appender = None;
        Ok(&*self.file)
    }
}

impl File for DirectWriter {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.flushed()?.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if let Some(appender) = self
            .appender
            .lock()
            .as_mut()
            .filter(|appender| offset == appender.offset + appender.active.bytes().len() as u64)
        {
            return appender.append(&self.file, bytes);
        }
        self.disable_direct_io()?.write_at(offset, bytes)
    }

    fn preallocate(&self, len: u64) -> io::Result<()> {
        self.disable_direct_io()?.preallocate(len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disable_direct_io()?.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.flushed()?.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.flushed()?.sync_all()
    }

    fn len(&self) -> io::Result<u64> {
        self.flushed()?.len()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use proptest::prelude::*;

    use super::*;
    use crate::storage::fs::{self, Disk, Faults, OpenMode, RealDisk, SimDisk};

    /// Generates pairs of an append length and a follow-up operation.
    fn steps() -> impl Strategy<Value = Vec<(usize, u8)>> {
        prop::collection::vec(
            (prop_oneof![0..40_000_usize, Just(PAGE_BYTES), Just(BUFFER_BYTES.get())], 0..12_u8),
            1..12,
        )
    }

    fn write(file: &dyn File, steps: &[(usize, u8)]) -> Vec<u8> {
        let mut expected = Vec::new();
        for &(bytes, operation) in steps {
            let offset = expected.len();
            expected.extend((offset..offset + bytes).map(|index| (index % 251) as u8));
            file.write_at(offset as u64, &expected[offset..]).unwrap();
            match operation {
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
    fn failed_background_write_fails_every_sync() {
        let (disk, path) = (SimDisk::new(), Path::new("/long"));
        let file = disk.open(path, OpenMode::Create).unwrap();
        let file = DirectWriter::new(file, disk.open(path, OpenMode::Direct).unwrap());
        disk.set_faults(Faults { fail_write_after: Some(0), ..Faults::default() });
        file.write_at(0, &vec![1; BUFFER_BYTES.get() + 1]).unwrap();
        assert!(file.sync_all().is_err() && file.sync_all().is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn content_is_correct_for_any_write_pattern(steps in steps()) {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("long");
            let expected = write(&*RealDisk.create_sequential(&path).unwrap(), &steps);
            prop_assert!(fs::read(&RealDisk, &path).unwrap() == expected);
        }

        #[test]
        fn synced_data_survives_power_failure(steps in steps()) {
            let (disk, path) = (SimDisk::new(), Path::new("/long"));
            let file = DirectWriter::new(disk.open(path, OpenMode::Create).unwrap(), disk.open(path, OpenMode::Direct).unwrap());
            let expected = write(&file, &steps);
            disk.sync_dir(Path::new("/")).unwrap();
            disk.crash(0.0, 1);
            prop_assert!(fs::read(&disk, path).unwrap() == expected);
        }
    }
}

//! A pipe between a server and its log file, as under a container runtime. The `blocked-log`
//! nemesis stops its reader.

use std::fs::File;
use std::io::{self, ErrorKind, PipeReader, PipeWriter, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{OFlags, fcntl_setfl};

const COPY_INTERVAL: Duration = Duration::from_millis(10);
/// The byte that fills a blocked pipe. It is not copied to the file.
const FILLER: u8 = 0;
const PAGE_BYTES: usize = 4096;

/// Copies a pipe to a file, on a thread that exits when this is dropped.
pub struct LogPipe(Arc<Mutex<Copier>>);

struct Copier {
    reader: PipeReader,
    file: File,
    is_blocked: bool,
}

impl LogPipe {
    /// Starts copying to `file`, and returns the server's end of the pipe.
    pub fn new(file: File) -> io::Result<(Self, PipeWriter)> {
        let (reader, writer) = io::pipe()?;
        fcntl_setfl(&reader, OFlags::NONBLOCK)?;
        let copier = Arc::new(Mutex::new(Copier { reader, file, is_blocked: false }));
        let weak = Arc::downgrade(&copier);
        std::thread::Builder::new().name("log-pipe".into()).spawn(move || {
            while let Some(result) = weak.upgrade().map(|copier| copier.lock().copy()) {
                report(result);
                std::thread::sleep(COPY_INTERVAL);
            }
        })?;
        Ok((Self(copier), writer))
    }

    /// Copies pending output now, unless the pipe is blocked.
    pub fn flush(&self) -> io::Result<()> {
        self.0.lock().copy()
    }

    /// Stops reading and fills the pipe, so that the server's next write blocks.
    pub fn block(&self) -> io::Result<()> {
        let mut copier = self.0.lock();
        copier.is_blocked = true;
        let mut writer = open_nonblocking(&copier.reader)?;
        // Single bytes fill a last page that the server has started.
        for size in [PAGE_BYTES, 1] {
            loop {
                match writer.write_all(&[FILLER; PAGE_BYTES][..size]) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    result => result?,
                }
            }
        }
        Ok(())
    }

    /// Resumes reading.
    pub fn unblock(&self) -> io::Result<()> {
        self.0.lock().is_blocked = false;
        self.flush()
    }
}

impl Drop for LogPipe {
    fn drop(&mut self) {
        report(self.unblock());
    }
}

impl Copier {
    fn copy(&mut self) -> io::Result<()> {
        if self.is_blocked {
            return Ok(());
        }
        let mut bytes = Vec::new();
        if let Err(error) = self.reader.read_to_end(&mut bytes)
            && error.kind() != ErrorKind::WouldBlock
        {
            return Err(error);
        }
        bytes.retain(|byte| *byte != FILLER);
        self.file.write_all(&bytes)
    }
}

/// Opens another writer of a pipe. A duplicate would share `O_NONBLOCK` with the server.
fn open_nonblocking(pipe: &impl AsRawFd) -> io::Result<File> {
    let path = format!("/proc/self/fd/{}", pipe.as_raw_fd());
    File::options().write(true).custom_flags(OFlags::NONBLOCK.bits() as i32).open(path)
}

fn report(result: io::Result<()>) {
    if let Err(error) = result {
        eprintln!("jepsen: cannot copy a server's log: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_pipe_accepts_no_byte_and_loses_no_line() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let (pipe, mut writer) = LogPipe::new(log.reopen().unwrap()).unwrap();
        writer.write_all(b"before\n").unwrap();
        pipe.block().unwrap();
        pipe.flush().unwrap();
        assert_eq!(open_nonblocking(&writer).unwrap().write_all(b"x").unwrap_err().kind(), ErrorKind::WouldBlock);
        pipe.unblock().unwrap();
        writer.write_all(b"after\n").unwrap();
        drop(pipe);
        assert_eq!(std::fs::read_to_string(log.path()).unwrap(), "before\nafter\n");
    }
}

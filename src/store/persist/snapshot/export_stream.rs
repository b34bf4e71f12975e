//! A state in etcd's format, with its hash, as a stream that takes no disk space. Used for base
//! backups.

use std::io::{self, BufWriter, Write};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use bytes::Bytes;
use kelson_base::member_scope;

use super::StateView;
use crate::state::Export;

const CHUNK_BYTES: usize = 256 << 10;
/// The interval at which a thread that waits for its reader checks whether it must give up.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The chunks that a thread produces. Iterating blocks.
pub struct ExportStream {
    /// The total size of the chunks.
    pub bytes: u64,
    /// The bytes before the hash that have yet to arrive.
    missing_bytes: u64,
    /// `None` after the end of the stream.
    hash: Option<Context>,
    chunks: Receiver<io::Result<Bytes>>,
    thread: JoinHandle<()>,
}

impl ExportStream {
    /// Starts the thread. Once `check` fails, it releases `state`, even if the reader has stalled. Blocks.
    ///
    /// # Errors
    /// Fails if a data file is unreadable, or the thread cannot be spawned.
    pub fn start(state: StateView<Export>, check: impl Fn() -> io::Result<()> + Send + 'static) -> io::Result<Self> {
        let (missing_bytes, produce) = state.stream()?;
        let (sender, chunks) = sync_channel(1);
        let thread = member_scope::spawn_thread("export", move || {
            let pipe = Pipe { sender: sender.clone(), check };
            if let Err(error) = produce(Box::new(BufWriter::with_capacity(CHUNK_BYTES, pipe))) {
                // The reader may be gone.
                drop(sender.send(Err(error)));
            }
        })?;
        let bytes = missing_bytes + SHA256_OUTPUT_LEN as u64;
        Ok(Self { bytes, missing_bytes, hash: Some(Context::new(&SHA256)), chunks, thread })
    }
}

impl Iterator for ExportStream {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut hash = self.hash.take()?;
        let received = self.chunks.recv();
        self.thread.thread().unpark();
        Some(match received {
            Ok(Ok(chunk)) => {
                hash.update(&chunk);
                self.hash = Some(hash);
                self.missing_bytes = self.missing_bytes.wrapping_sub(chunk.len() as u64);
                Ok(chunk)
            }
            // A reader would retry an interruption, and take the end of the stream for a success.
            Ok(Err(error)) => Err(io::Error::other(error)),
            Err(_) if self.missing_bytes == 0 => Ok(Bytes::copy_from_slice(hash.finish().as_ref())),
            Err(_) => Err(io::Error::other("the snapshot is truncated")),
        })
    }
}

struct Pipe<F> {
    sender: SyncSender<io::Result<Bytes>>,
    check: F,
}

impl<F: Fn() -> io::Result<()>> Write for Pipe<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = Bytes::copy_from_slice(&bytes[..bytes.len().min(CHUNK_BYTES)]);
        loop {
            (self.check)()?;
            match self.sender.try_send(Ok(chunk.clone())) {
                Ok(()) => return Ok(chunk.len()),
                Err(TrySendError::Full(_)) => std::thread::park_timeout(CHECK_INTERVAL),
                Err(TrySendError::Disconnected(_)) => return Err(io::ErrorKind::BrokenPipe.into()),
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

//! The Maintenance service's `Snapshot` RPC: streams the store in etcd's database format, followed
//! by the SHA-256 that etcd's tools use to verify the file.
//!
//! An export is expensive and may spill to disk (see `spool`), so exports are limited:
//!
//! - Clients that arrive before an export starts share it.
//! - At most `EXPORTS_MAX` exist at a time.
//! - A new export waits until a client has read the previous one in full, or for `ABORT_COOLDOWN`.
//! - A client that stops reading loses its export ([`Reclaimable`]).
//!
//! Readers hold no thread: the blocking pool reads a chunk when HTTP/2 polls for it. Chunks are
//! four times the size of etcd's, which nearly halves `etcdctl`'s CPU time.

mod spool;

use std::io::{self, Write};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout_at};
use tokio_stream::Stream;
use tonic::Status;

use self::spool::{CHUNK_BYTES, Chunk, Position};
use super::Error;
use crate::api::grpc::limits::slow_client::{Reclaimable, SLOW_CLIENT_TIMEOUT};
use crate::base::blocking::{self, Pool, PoolError, SingleFlight, StartGuard};
use crate::base::mutants::{Mutant, planted};
use crate::base::task;
use crate::proto::etcdserverpb as pb;
use crate::storage::fs::File;

/// Maximum number of live exports, including the one being written.
const EXPORTS_MAX: usize = 3;
/// Maximum number of concurrent downloads. Further requests are rejected.
const READERS_MAX: usize = 256;
/// Delay after an export that no client has read in full. Limits the work that aborting clients can
/// cause.
const ABORT_COOLDOWN: Duration = Duration::from_secs(20);

/// Timeouts for snapshot clients. Tests shorten them.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    abort_cooldown: Duration,
    stall_timeout: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { abort_cooldown: ABORT_COOLDOWN, stall_timeout: SLOW_CLIENT_TIMEOUT }
    }
}

/// An etcd database to be exported, without the trailing checksum. Clients read it while it is
/// being written.
pub struct SnapshotExport {
    /// Size of the database.
    pub bytes: u64,
    /// An empty spill file for chunks that clients do not read promptly. Closing it frees its disk
    /// space.
    pub file: Arc<dyn File>,
    /// Writes the database. Runs on a blocking thread.
    pub fill: FillFn,
}

/// Writes a database sequentially to a stream. An error message is passed on to the client.
pub type FillFn = Box<dyn FnOnce(Box<dyn Write + Send>) -> Result<(), String> + Send>;

/// Starts a [`SnapshotExport`]. Runs on a blocking thread. An error message is passed on to the
/// client.
pub type SnapshotSource = Arc<dyn Fn() -> Result<SnapshotExport, String> + Send + Sync>;

/// Response stream of the `Snapshot` RPC.
pub type ChunkStream = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

/// Schedules exports and shares them between clients.
pub struct SnapshotExporter {
    source: SnapshotSource,
    timeouts: Timeouts,
    next_export: SingleFlight<Result<ExportCursor, Error>>,
    write_pool: Pool,
    export_slots: Arc<Semaphore>,
    /// Cloned by each task that waits for an export slot, so its reference count shows contention.
    waiters: Arc<()>,
    reader_slots: Arc<Semaphore>,
    read_pool: Pool,
    /// Earliest start of the next export. Cleared when a client has read the previous export in
    /// full.
    not_before: watch::Sender<Option<Instant>>,
}

/// An export that is complete or still being written.
struct SharedExport {
    bytes: u64,
    /// The writer's progress, or the error that stopped it.
    written: watch::Receiver<Result<Progress, String>>,
    /// `Some` until drop.
    file: Option<Arc<dyn File>>,
    /// The cooldown deadline of the [`SnapshotExporter`].
    not_before: watch::Sender<Option<Instant>>,
    _permit: OwnedSemaphorePermit,
}

/// An export and one reader's position in it.
type ExportCursor = (Arc<SharedExport>, Position);

/// The readable prefix of an export.
#[derive(Default)]
struct Progress {
    bytes: u64,
    /// SHA-256 of the export, set once it is complete.
    checksum: Option<Bytes>,
}

impl Drop for SharedExport {
    fn drop(&mut self) {
        // Closing the file frees its blocks, which is slow for a large file.
        blocking::drop_later(self.file.take());
    }
}

/// State of one client's download.
struct Reader {
    read_pool: Pool,
    export: Reclaimable<ExportCursor>,
    offset: u64,
    _permit: OwnedSemaphorePermit,
}

impl SnapshotExporter {
    /// Creates an exporter that takes its snapshots from `source`.
    pub fn new(source: SnapshotSource, timeouts: Timeouts) -> Self {
        Self {
            source,
            timeouts,
            next_export: SingleFlight::default(),
            write_pool: Pool::new(1, EXPORTS_MAX),
            export_slots: Arc::new(Semaphore::new(EXPORTS_MAX)),
            waiters: Arc::default(),
            reader_slots: Arc::new(Semaphore::new(READERS_MAX)),
            read_pool: Pool::new(2, READERS_MAX),
            not_before: watch::Sender::new(None),
        }
    }

    /// Streams a snapshot that is at least as new as this call.
    ///
    /// # Errors
    /// Fails with "too many requests" if `READERS_MAX` downloads are in progress.
    pub fn send(self: &Arc<Self>) -> Result<ChunkStream, Error> {
        let permit = self.reader_slots.clone().try_acquire_owned().map_err(|_| Error::from(PoolError::Full))?;
        let unshared = planted(Mutant::CopyForEach).then(|| Arc::new(Self::new(self.source.clone(), self.timeouts)));
        let (export, read_pool, timeouts, waiters) = (
            unshared.as_ref().unwrap_or(self).join_next_export(),
            self.read_pool.clone(),
            self.timeouts,
            Arc::downgrade(&self.waiters),
        );
        let start = async move {
            Ok::<_, Error>(Reader::new(export.await?, read_pool, permit, timeouts.stall_timeout, waiters))
        };
        let chunks = stream::try_unfold(Step::Start(Box::pin(start)), |step| async {
            let next = async {
                let mut reader = match step {
                    Step::Start(start) => start.await?,
                    Step::Read(reader) => reader,
                };
                Ok::<_, Error>(reader.next().await?.map(|blob| (blob, Step::Read(reader))))
            };
            next.await.map_err(|error| {
                tracing::warn!(%error, "failed to send snapshot to client");
                Status::from(error)
            })
        });
        Ok(Box::pin(chunks))
    }

    /// Joins the next export that has not started yet.
    fn join_next_export(self: &Arc<Self>) -> impl Future<Output = Result<ExportCursor, Error>> + Send + use<> {
        let exporter = self.clone();
        self.next_export.join(|begin| async move { exporter.start_export(begin).await })
    }

    async fn start_export(&self, begin: StartGuard<Result<ExportCursor, Error>>) -> Result<ExportCursor, Error> {
        let waiter = self.waiters.clone();
        let permit =
            self.export_slots.clone().acquire_owned().await.map_err(|_| Error::from(PoolError::ShuttingDown))?;
        drop(waiter);
        let mut last = self.not_before.subscribe();
        let not_before = *last.borrow();
        if let Some(not_before) = not_before {
            let fully_read = last.wait_for(Option::is_none);
            // Proceed on either outcome.
            drop(timeout_at(not_before, fully_read).await);
        }
        let (source, not_before, cooldown) =
            (self.source.clone(), self.not_before.clone(), self.timeouts.abort_cooldown);
        let (progress, written) = watch::channel(Ok(Progress::default()));
        let make = move || {
            begin.mark_started();
            let SnapshotExport { bytes, file, fill } = source().map_err(Error::Snapshot)?;
            not_before.send_replace(Some(Instant::now() + cooldown));
            let spool = spool::create(file.clone());
            Ok::<_, Error>((
                SharedExport { bytes, written, file: Some(file), not_before, _permit: permit },
                fill,
                spool,
            ))
        };
        let (export, fill, (spool, start)) = self.write_pool.run(make).await??;
        let write_pool = self.write_pool.clone();
        // The task exits by itself once all readers have dropped the export.
        task::spawn(async move { write_pool.run(move || write_export(fill, spool, progress)).await });
        Ok((Arc::new(export), start))
    }
}

impl SharedExport {
    /// Waits until the progress satisfies `is_enough`. Returns the checksum if the export is
    /// complete.
    async fn wait(&self, is_enough: impl Fn(&Progress) -> bool) -> Result<Option<Bytes>, Error> {
        let mut written = self.written.clone();
        let result = written.wait_for(|written| written.as_ref().map_or(true, &is_enough)).await;
        match result.as_deref() {
            Ok(Ok(written)) => Ok(written.checksum.clone()),
            Ok(Err(reason)) => Err(Error::Snapshot(reason.clone())),
            Err(_) => Err(Error::Snapshot("export stopped before it was complete".into())),
        }
    }
}

/// Writes an export and publishes its progress to the readers.
fn write_export(fill: FillFn, spool: spool::Writer, progress: watch::Sender<Result<Progress, String>>) {
    let sink = Arc::new(Mutex::new(Sink { spool, hash: Context::new(&SHA256), progress }));
    let filled = fill(Box::new(SharedSink(sink.clone())));
    let Sink { spool, hash, progress } = &mut *sink.lock();
    let result = filled.and_then(|()| spool.finish_chunk().map_err(|error| error.to_string()));
    let checksum = Some(Bytes::copy_from_slice(hash.clone().finish().as_ref()));
    drop(progress.send_replace(result.map(|()| Progress { bytes: spool.bytes(), checksum })));
}

/// Destination of an export: spools and hashes the bytes.
struct Sink {
    spool: spool::Writer,
    hash: Context,
    progress: watch::Sender<Result<Progress, String>>,
}

/// The writer passed to [`FillFn`]. Shared so that `write_export` can finish the sink afterwards.
struct SharedSink(Arc<Mutex<Sink>>);

impl Write for SharedSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Sink { spool, hash, progress } = &mut *self.0.lock();
        let (before, accepted) = (spool.bytes(), spool.append(bytes)?);
        hash.update(&bytes[..accepted]);
        if spool.bytes() > before {
            // Fails once all readers are gone, which aborts the export.
            progress
                .send(Ok(Progress { bytes: spool.bytes(), checksum: None }))
                .map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
        Ok(accepted)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

enum Step {
    Start(Pin<Box<dyn Future<Output = Result<Reader, Error>> + Send>>),
    Read(Reader),
}

impl Reader {
    fn new(
        export: ExportCursor,
        read_pool: Pool,
        permit: OwnedSemaphorePermit,
        stall_timeout: Duration,
        waiters: Weak<()>,
    ) -> Self {
        let export = Reclaimable::new(export, stall_timeout, move || waiters.strong_count() > 1);
        Self { read_pool, export, offset: 0, _permit: permit }
    }

    /// Returns the next message: each chunk, then the checksum, then `None`.
    async fn next(&mut self) -> Result<Option<pb::SnapshotResponse>, Error> {
        let stalled = || Error::Snapshot("client read too slowly".into());
        let export = self.export.consume(|(export, _)| (export.clone(), CHUNK_BYTES as u64)).ok_or_else(stalled)?;
        let (offset, bytes) = (self.offset, export.bytes);
        if offset > bytes {
            return Ok(None);
        }
        if offset == bytes {
            self.offset += 1;
            let checksum = export.wait(|written| written.checksum.is_some()).await?;
            // The download is complete, so the next export needs no cooldown.
            export.not_before.send_replace(None);
            return Ok(checksum.map(|checksum| response(0, checksum)));
        }
        let end = bytes.min(offset + CHUNK_BYTES as u64);
        export.wait(|written| written.bytes >= end).await?;
        let blob = match self.export.consume(|(_, position)| (position.advance(end), 0)).ok_or_else(stalled)? {
            Chunk::Memory(blob) => blob,
            Chunk::Spilled(chunk) => {
                let read = move || chunk.read(export.file.as_deref().expect("the file is set until drop"));
                self.read_pool.run_in_task(read).await?.map_err(|error| Error::Snapshot(error.to_string()))?
            }
        };
        self.offset = end;
        Ok(Some(response(bytes - end, blob)))
    }
}

/// Builds a response. The Maintenance service fills in `version`.
fn response(remaining_bytes: u64, blob: Bytes) -> pb::SnapshotResponse {
    pb::SnapshotResponse { header: None, remaining_bytes, blob, version: String::new() }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::atomic::{AtomicU64, Ordering};

    use tokio::time::sleep;
    use tokio_stream::StreamExt;

    use super::*;
    use crate::storage::fs::{Disk, OpenMode, SimDisk};

    /// Returns an exporter that writes `content` but declares a size of `bytes`, and its export
    /// counter.
    fn exporter(bytes: u64, content: Vec<u8>, timeouts: Timeouts) -> (Arc<SnapshotExporter>, Arc<AtomicU64>) {
        let export_count = Arc::new(AtomicU64::new(0));
        let count = export_count.clone();
        let source: SnapshotSource = Arc::new(move || {
            count.fetch_add(1, Ordering::Relaxed);
            let file = SimDisk::new().open(Path::new("/copy"), OpenMode::Create).unwrap();
            let content = content.clone();
            let fill: FillFn = Box::new(move |mut to| {
                content.chunks(50_000).try_for_each(|chunk| to.write_all(chunk)).map_err(|error| error.to_string())
            });
            Ok(SnapshotExport { bytes, file, fill })
        });
        (Arc::new(SnapshotExporter::new(source, timeouts)), export_count)
    }

    #[tokio::test]
    async fn snapshot_is_chunked_and_ends_with_its_checksum() {
        let content: Vec<u8> = (0..200_000_u32).map(|i| i as u8).collect();
        let (exporter, _) = exporter(200_000, content.clone(), Timeouts::default());
        let messages: Vec<_> = exporter.send().unwrap().map(Result::unwrap).collect().await;
        let shape: Vec<_> = messages.iter().map(|message| (message.blob.len(), message.remaining_bytes)).collect();
        assert_eq!(shape, [(131_072, 68_928), (68_928, 0), (32, 0)]);
        let (checksum, chunks) = messages.split_last().unwrap();
        assert_eq!(chunks.iter().flat_map(|message| message.blob.to_vec()).collect::<Vec<_>>(), content);
        assert_eq!(checksum.blob, ring::digest::digest(&SHA256, &content).as_ref());
        assert!(messages.iter().all(|message| message.header.is_none()));
    }

    #[tokio::test]
    async fn truncated_export_is_an_error() {
        let (exporter, _) = exporter(1_000_000, vec![0; 200_000], Timeouts::default());
        let messages: Vec<_> = exporter.send().unwrap().collect().await;
        assert_eq!(messages.len(), 2);
        assert_eq!(messages[1].as_ref().unwrap_err().code(), tonic::Code::Internal);
    }

    #[tokio::test]
    async fn aborting_clients_cause_one_export_per_cooldown() {
        let timeouts = Timeouts { abort_cooldown: Duration::from_secs(3600), ..Timeouts::default() };
        let (exporter, export_count) = exporter(1_000_000, vec![0; 1_000_000], timeouts);
        let mut open: Vec<_> = (0..30).map(|_| exporter.send().unwrap()).collect();
        for chunks in &mut open {
            chunks.next().await.unwrap().unwrap();
        }
        drop(open);
        for _ in 0..30 {
            let mut chunks = exporter.send().unwrap();
            assert!(tokio::time::timeout(Duration::from_millis(1), chunks.next()).await.is_err());
        }
        assert_eq!(export_count.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn complete_download_clears_the_cooldown() {
        let timeouts = Timeouts { abort_cooldown: Duration::from_millis(10), ..Timeouts::default() };
        let (exporter, export_count) = exporter(1_000_000, vec![0; 1_000_000], timeouts);
        let mut aborted = exporter.send().unwrap();
        aborted.next().await.unwrap().unwrap();
        drop(aborted);
        assert!(exporter.send().unwrap().all(|blob| blob.is_ok()).await, "an export starts after the cooldown");
        assert_eq!(*exporter.not_before.borrow(), None);
        assert!(exporter.send().unwrap().all(|blob| blob.is_ok()).await);
        assert_eq!(export_count.load(Ordering::Relaxed), 3, "each request gets a fresh export");
    }

    #[tokio::test]
    async fn stalled_client_releases_its_export() {
        let timeouts = Timeouts { stall_timeout: Duration::from_millis(10), ..Timeouts::default() };
        let (exporter, _) = exporter(1_000_000, vec![0; 1_000_000], timeouts);
        let mut chunks = exporter.send().unwrap();
        // On a busy machine, the timeout may pass before the first chunk is ready.
        let first = chunks.next().await.unwrap();
        while exporter.export_slots.available_permits() < EXPORTS_MAX {
            sleep(Duration::from_millis(5)).await;
        }
        let rest: Vec<_> = chunks.collect().await;
        assert!(rest.last().unwrap_or(&first).as_ref().unwrap_err().message().ends_with("client read too slowly"));
    }

    #[tokio::test]
    async fn readers_over_the_limit_are_rejected() {
        let (exporter, _) = exporter(0, Vec::new(), Timeouts::default());
        let _open: Vec<_> = (0..READERS_MAX).map(|_| exporter.send().unwrap()).collect();
        assert!(exporter.send().is_err());
    }
}

//! The Maintenance service's `Snapshot` RPC: streams the store in etcd's database format, followed
//! by the SHA-256 that etcd's tools use to verify the file.
//!
//! An export is expensive and may spill to disk (see `spool`), so exports are limited:
//!
//! - Clients that arrive before an export starts share it.
//! - At most `SPOOLED_EXPORTS_MAX` have a spill file.
//! - While those are in use, each client gets a *paced* export, which is written as fast as the
//!   client reads. It pins the data files until then, but not the key index.
//! - An export that might not fit on the disk never spills, and waits for its clients instead.
//! - An export stops when its last client has gone.
//! - A client that stops reading loses its export ([`Reclaimable`]).
//!
//! Readers hold no thread: the blocking pool reads a chunk when HTTP/2 polls for it. Chunks are
//! four times the size of etcd's, which nearly halves `etcdctl`'s CPU time.

mod spool;

use std::io::{self, Write};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use futures_util::stream;
use kelson_base::blocking::{self, Pool, PoolError, SingleFlight, StartGuard};
use kelson_base::memory_budget;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::storage::fs::File;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_stream::Stream;
use tonic::Status;

use self::spool::{CHUNK_BYTES, Chunk, EvictionCheck, Position};
use super::Error;
use crate::api::grpc::limits::slow_client::{Reclaimable, SLOW_CLIENT_TIMEOUT};

/// Maximum number of exports that have a spill file.
const SPOOLED_EXPORTS_MAX: usize = 3;
/// Maximum number of paced exports, each of which holds a thread. A simulation has no threads.
const PACED_EXPORTS_MAX: u64 = if cfg!(feature = "simulation") { 0 } else { 32 };
/// One paced export is allowed for each this much of the memory limit.
const MEMORY_PER_PACED_EXPORT_BYTES: u64 = 256 << 20;
/// Maximum number of concurrent downloads. Further requests are rejected.
const READERS_MAX: usize = 256;

/// Timeouts for snapshot clients. Tests shorten them.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    stall_timeout: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { stall_timeout: SLOW_CLIENT_TIMEOUT }
    }
}

/// An etcd database to be exported, without the trailing checksum. Clients read it while it is
/// being written.
pub struct SnapshotExport {
    /// Size of the database.
    pub bytes: u64,
    /// An empty spill file for chunks that clients do not read promptly. Closing it frees its disk
    /// space. `None` if the database does not fit on the disk, so that the clients set the pace.
    pub file: Option<Arc<dyn File>>,
    /// Writes the database. Runs on a blocking thread.
    pub fill: FillFn,
    /// Ends an export whose pace the clients set.
    pub(crate) is_evicted: Option<EvictionCheck>,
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
    start_pool: Pool,
    spooled_slots: Arc<Semaphore>,
    paced_slots: Arc<Semaphore>,
    /// Cloned by each task that waits for an export slot, so its reference count shows contention.
    waiters: Arc<()>,
    reader_slots: Arc<Semaphore>,
    read_pool: Pool,
}

/// An export that is complete or still being written.
struct SharedExport {
    bytes: u64,
    /// The writer's progress, or the error that stopped it.
    written: watch::Receiver<Result<Progress, String>>,
    /// The spill file. A paced export has none.
    file: Option<Arc<dyn File>>,
    /// Shared with the writer, which may outlive the readers.
    _permit: Arc<OwnedSemaphorePermit>,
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
        let paced_max = u64::min(memory_budget::limit_bytes() / MEMORY_PER_PACED_EXPORT_BYTES, PACED_EXPORTS_MAX);
        Self {
            source,
            timeouts,
            next_export: SingleFlight::default(),
            start_pool: Pool::new(1, READERS_MAX),
            spooled_slots: Arc::new(Semaphore::new(SPOOLED_EXPORTS_MAX)),
            paced_slots: Arc::new(Semaphore::new(paced_max as usize)),
            waiters: Arc::default(),
            reader_slots: Arc::new(Semaphore::new(READERS_MAX)),
            read_pool: Pool::new(2, READERS_MAX),
        }
    }

    /// Streams a snapshot that is at least as new as this call.
    ///
    /// # Errors
    /// Fails with "too many requests" if `READERS_MAX` downloads are in progress.
    pub(crate) fn send(self: &Arc<Self>) -> Result<ChunkStream, Error> {
        let permit = self.reader_slots.clone().try_acquire_owned().map_err(|_| Error::from(PoolError::Full))?;
        let (export, read_pool, timeouts, waiters) =
            (self.join_next_export(), self.read_pool.clone(), self.timeouts, Arc::downgrade(&self.waiters));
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

    /// Joins the next spooled export, or starts a paced one if that would have to wait. A paced
    /// export is not shared, because its slowest client would delay the others.
    fn join_next_export(self: &Arc<Self>) -> impl Future<Output = Result<ExportCursor, Error>> + Send + use<> {
        let exporter = self.clone();
        let spooled = self.next_export.join(|begin| async move {
            let waiter = exporter.waiters.clone();
            let permit = exporter.spooled_slots.clone().acquire_owned().await;
            drop(waiter);
            exporter.start_export(permit.map_err(|_| Error::from(PoolError::ShuttingDown))?, Some(begin)).await
        });
        let (exporter, must_wait) = (self.clone(), self.spooled_slots.available_permits() == 0);
        async move {
            let permit = tokio::select! {
                biased;
                export = spooled => return export,
                Ok(permit) = exporter.paced_slots.clone().acquire_owned(), if must_wait => permit,
            };
            exporter.start_export(permit, None).await
        }
    }

    /// Starts a spooled export for the clients of `flight`, or else a paced one.
    async fn start_export(
        &self,
        permit: OwnedSemaphorePermit,
        flight: Option<StartGuard<Result<ExportCursor, Error>>>,
    ) -> Result<ExportCursor, Error> {
        let (source, permit, is_spooled) = (self.source.clone(), Arc::new(permit), flight.is_some());
        let writer_permit = permit.clone();
        let (progress, written) = watch::channel(Ok(Progress::default()));
        let make = move || {
            if let Some(flight) = flight {
                flight.mark_started();
            }
            let SnapshotExport { bytes, file, fill, is_evicted } = source().map_err(Error::Snapshot)?;
            let file = file.filter(|_| is_spooled);
            let (mut spool, start) = spool::create(file.clone());
            spool.is_evicted = is_evicted;
            Ok::<_, Error>((SharedExport { bytes, written, file, _permit: permit }, fill, spool, start))
        };
        let (export, fill, spool, start) = self.start_pool.run_in_task(make).await??;
        let write = move || {
            write_export(fill, spool, progress);
            drop(writer_permit);
        };
        // Each writer has a thread, because it waits for its readers. It exits once they are gone.
        drop(blocking::run_on_thread("export", write));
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
    let _chunks = memory_budget::charge_reader(memory_budget::SNAPSHOT_CHUNKS.bytes());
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
            return Ok(checksum.map(|checksum| response(0, checksum)));
        }
        let end = bytes.min(offset + CHUNK_BYTES as u64);
        export.wait(|written| written.bytes >= end).await?;
        let blob = match self.export.consume(|(_, position)| (position.advance(end), 0)).ok_or_else(stalled)? {
            Chunk::Memory(blob) => blob,
            Chunk::Spilled(chunk) => {
                let read = move || chunk.read(export.file.as_deref().expect("a spilled chunk has a file"));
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

    use kelson_store::storage::fs::{Disk, OpenMode, SimDisk};
    use tokio::time::sleep;
    use tokio_stream::StreamExt;

    use super::*;

    /// Returns an exporter that writes `content` but declares a size of `bytes`, and its export
    /// counter.
    fn exporter(bytes: u64, content: Vec<u8>, timeouts: Timeouts) -> (Arc<SnapshotExporter>, Arc<AtomicU64>) {
        let export_count = Arc::new(AtomicU64::new(0));
        let count = export_count.clone();
        let source: SnapshotSource = Arc::new(move || {
            count.fetch_add(1, Ordering::Relaxed);
            let file = Some(SimDisk::new().open(Path::new("/copy"), OpenMode::Create).unwrap());
            let content = content.clone();
            let fill: FillFn = Box::new(move |mut to| {
                content.chunks(50_000).try_for_each(|chunk| to.write_all(chunk)).map_err(|error| error.to_string())
            });
            Ok(SnapshotExport { bytes, file, fill, is_evicted: None })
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
        assert_eq!(checksum.blob, aws_lc_rs::digest::digest(&SHA256, &content).as_ref());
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
    async fn simultaneous_clients_share_an_export() {
        let (exporter, export_count) = exporter(1_000_000, vec![0; 1_000_000], Timeouts::default());
        let mut open: Vec<_> = (0..30).map(|_| exporter.send().unwrap()).collect();
        for chunks in &mut open {
            chunks.next().await.unwrap().unwrap();
        }
        assert_eq!(export_count.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn shared_export_without_a_spill_file_outlasts_an_interrupted_client() {
        let source: SnapshotSource = Arc::new(|| {
            let fill: FillFn = Box::new(|mut to| to.write_all(&vec![0; 2_000_000]).map_err(|error| error.to_string()));
            Ok(SnapshotExport { bytes: 2_000_000, file: None, fill, is_evicted: None })
        });
        let exporter = Arc::new(SnapshotExporter::new(source, Timeouts::default()));
        let download = |messages_max| {
            let chunks = exporter.send().unwrap().take(messages_max);
            chunks.fold(0, |bytes, message| bytes + message.unwrap().blob.len())
        };
        let downloads = async { tokio::join!(download(usize::MAX), download(1), download(usize::MAX)) };
        let bytes = tokio::time::timeout(SLOW_CLIENT_TIMEOUT, downloads).await.expect("no download hangs");
        assert_eq!(bytes, (2_000_032, CHUNK_BYTES, 2_000_032));
    }

    #[tokio::test]
    async fn slow_and_interrupted_downloads_delay_no_other() {
        let (exporter, _) = exporter(1_000_000, vec![0; 1_000_000], Timeouts::default());
        let (mut slow, paced_max) = (Vec::new(), exporter.paced_slots.available_permits());
        let downloads = async {
            for number in 0..4 * SPOOLED_EXPORTS_MAX {
                let mut chunks = exporter.send().unwrap();
                chunks.next().await.unwrap().unwrap();
                slow.extend((number % 2 == 0).then_some(chunks));
            }
            assert!(exporter.send().unwrap().all(|blob| blob.is_ok()).await);
            for mut chunks in slow {
                assert!(chunks.all(|blob| blob.is_ok()).await);
            }
            drop(exporter.paced_slots.acquire_many(paced_max as u32).await.unwrap());
        };
        tokio::time::timeout(SLOW_CLIENT_TIMEOUT, downloads).await.expect("no download or writer hangs");
    }

    #[tokio::test]
    async fn stalled_client_releases_its_export() {
        let timeouts = Timeouts { stall_timeout: Duration::from_millis(10) };
        let (exporter, _) = exporter(1_000_000, vec![0; 1_000_000], timeouts);
        let mut chunks = exporter.send().unwrap();
        // On a busy machine, the timeout may pass before the first chunk is ready.
        let first = chunks.next().await.unwrap();
        while exporter.spooled_slots.available_permits() < SPOOLED_EXPORTS_MAX {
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

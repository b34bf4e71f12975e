//! The answer to `Snapshot`: a copy of the data in etcd's file format, in blobs, and at its end the SHA-256 of it all,
//! by which etcd's tools check the file that they make of it.
//!
//! A copy costs, and may be a file on this member's disk (`parts`): so those who ask before one is begun share it, there are at most
//! `COPIES_MAX`, and the next waits until somebody has read the last one to its end, or for `UNREAD_PAUSE`. Who reads holds no
//! thread: a helper reads a blob when HTTP/2 asks for it. Who does not read loses his copy ([`Lent`]).
//!
//! A blob is a part, four times as long as etcd's: with these `etcdctl` takes little more than half the processor's time.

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

use self::spool::{PART_BYTES, Part, Position};
use super::Error;
use crate::api::grpc::limits::slow_client::{Lent, PATIENCE};
use crate::base::blocking::{self, Begin, Pool, PoolError, Together};
use crate::base::mutants::{Mutant, planted};
use crate::proto::etcdserverpb as pb;
use crate::storage::fs::File;

/// Copies on the disk, one of which may be being made.
const COPIES_MAX: usize = 3;
/// Clients that are sent a copy at the same time; more are refused.
const READERS_MAX: usize = 256;
/// From a copy that nobody has read to its end to the next one: clients that break off cost one in this time.
const UNREAD_PAUSE: Duration = Duration::from_secs(20);

/// How long clients are waited for; tests have less.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    unread_pause: Duration,
    stalled_after: Duration,
}

impl Default for Patience {
    fn default() -> Self {
        Self { unread_pause: UNREAD_PAUSE, stalled_after: PATIENCE }
    }
}

/// A copy of the data: etcd's database, without the checksum at its end. Clients read it while it is written.
pub struct Copy {
    /// How long the database is.
    pub bytes: u64,
    /// Empty, for what they do not take at once. Its disk space is free again when it is closed.
    pub file: Arc<dyn File>,
    /// Writes it; called on a thread that may block.
    pub fill: Fill,
}

/// Writes a copy to a stream, from its start to its end. The text of an error is for the client.
pub type Fill = Box<dyn FnOnce(Box<dyn Write + Send>) -> Result<(), String> + Send>;

/// Begins a [`struct@Copy`]; called on a thread that may block. The text of an error is for the client.
pub type SnapshotSource = Arc<dyn Fn() -> Result<Copy, String> + Send + Sync>;

/// The stream of a copy's blobs.
pub type Blobs = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

/// Copies for clients.
pub struct Copies {
    source: SnapshotSource,
    patience: Patience,
    next: Together<Result<Share, Error>>,
    maker: Pool,
    room: Arc<Semaphore>,
    /// Held by whoever waits for room, too.
    waiting: Arc<()>,
    readers: Arc<Semaphore>,
    reads: Pool,
    /// When the next copy may be begun, unless somebody reads the last one to its end before.
    not_before: watch::Sender<Option<Instant>>,
}

/// A copy that is there, or comes.
struct SharedCopy {
    bytes: u64,
    /// How much of it is there, or why there is no more.
    written: watch::Receiver<Result<Written, String>>,
    /// There until this is dropped.
    file: Option<Arc<dyn File>>,
    /// As in [`Copies`].
    not_before: watch::Sender<Option<Instant>>,
    _room: OwnedSemaphorePermit,
}

/// A copy, and where one reader is in it.
type Share = (Arc<SharedCopy>, Position);

/// The beginning of a copy.
#[derive(Default)]
struct Written {
    bytes: u64,
    /// SHA-256 of all of it, when it is whole.
    checksum: Option<Bytes>,
}

impl Drop for SharedCopy {
    fn drop(&mut self) {
        // Closing it frees its blocks, which takes long for a large one.
        blocking::drop_later(self.file.take());
    }
}

/// One client's way through a copy.
struct Reader {
    reads: Pool,
    copy: Lent<Share>,
    at: u64,
    _place: OwnedSemaphorePermit,
}

impl Copies {
    /// Copies that `source` makes.
    pub fn new(source: SnapshotSource, patience: Patience) -> Self {
        Self {
            source,
            patience,
            next: Together::default(),
            maker: Pool::new(1, COPIES_MAX),
            room: Arc::new(Semaphore::new(COPIES_MAX)),
            waiting: Arc::default(),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
            reads: Pool::new(2, READERS_MAX),
            not_before: watch::Sender::new(None),
        }
    }

    /// Sends a copy of the state as it is after this call.
    ///
    /// # Errors
    /// [`Error::Raft`] with too many requests.
    pub fn send(self: &Arc<Self>) -> Result<Blobs, Error> {
        let place = self.readers.clone().try_acquire_owned().map_err(|_| Error::from(PoolError::Full))?;
        let own = planted(Mutant::CopyForEach).then(|| Arc::new(Self::new(self.source.clone(), self.patience)));
        let (copy, reads, patience, waiting) =
            (own.as_ref().unwrap_or(self).copy(), self.reads.clone(), self.patience, Arc::downgrade(&self.waiting));
        let start =
            async move { Ok::<_, Error>(Reader::new(copy.await?, reads, place, patience.stalled_after, waiting)) };
        let blobs = stream::try_unfold(Step::Start(Box::pin(start)), |step| async {
            let next = async {
                let mut reader = match step {
                    Step::Start(start) => start.await?,
                    Step::Read(reader) => reader,
                };
                Ok::<_, Error>(reader.next().await?.map(|blob| (blob, Step::Read(reader))))
            };
            next.await.map_err(|error| {
                tracing::warn!(%error, "snapshot not sent");
                Status::from(error)
            })
        });
        Ok(Box::pin(blobs))
    }

    /// The next copy to be made.
    fn copy(self: &Arc<Self>) -> impl Future<Output = Result<Share, Error>> + Send + use<> {
        let copies = self.clone();
        self.next.join(|begin| async move { copies.make(begin).await })
    }

    async fn make(&self, begin: Begin<Result<Share, Error>>) -> Result<Share, Error> {
        let waits = self.waiting.clone();
        let room = self.room.clone().acquire_owned().await.map_err(|_| Error::from(PoolError::Ended))?;
        drop(waits);
        let mut last = self.not_before.subscribe();
        let not_before = *last.borrow();
        if let Some(not_before) = not_before {
            let is_read = last.wait_for(Option::is_none);
            // Either way it is time.
            drop(timeout_at(not_before, is_read).await);
        }
        let (source, not_before, pause) = (self.source.clone(), self.not_before.clone(), self.patience.unread_pause);
        let (progress, written) = watch::channel(Ok(Written::default()));
        let make = move || {
            begin.now();
            let Copy { bytes, file, fill } = source().map_err(Error::Snapshot)?;
            not_before.send_replace(Some(Instant::now() + pause));
            let parts = spool::begin(file.clone());
            Ok::<_, Error>((SharedCopy { bytes, written, file: Some(file), not_before, _room: room }, fill, parts))
        };
        let (copy, fill, (parts, start)) = self.maker.run(make).await??;
        let maker = self.maker.clone();
        // It ends by itself when nobody holds the copy any more.
        tokio::spawn(async move { maker.run(move || write(fill, parts, progress)).await });
        Ok((Arc::new(copy), start))
    }
}

impl SharedCopy {
    /// Waits until so much of it is there as is wanted; gives its checksum, if that is known.
    async fn wait(&self, is_enough: impl Fn(&Written) -> bool) -> Result<Option<Bytes>, Error> {
        let mut written = self.written.clone();
        let found = written.wait_for(|written| written.as_ref().map_or(true, &is_enough)).await;
        match found.as_deref() {
            Ok(Ok(written)) => Ok(written.checksum.clone()),
            Ok(Err(reason)) => Err(Error::Snapshot(reason.clone())),
            Err(_) => Err(Error::Snapshot("it was not written to its end".into())),
        }
    }
}

/// Writes a copy, and tells whoever reads it how far it is.
fn write(fill: Fill, parts: spool::Writer, progress: watch::Sender<Result<Written, String>>) {
    let out = Arc::new(Mutex::new(Out { parts, hash: Context::new(&SHA256), progress }));
    let filled = fill(Box::new(ToReaders(out.clone())));
    let Out { parts, hash, progress } = &mut *out.lock();
    let ended = filled.and_then(|()| parts.end_part().map_err(|error| error.to_string()));
    let checksum = Some(Bytes::copy_from_slice(hash.clone().finish().as_ref()));
    drop(progress.send_replace(ended.map(|()| Written { bytes: parts.bytes(), checksum })));
}

/// Where a copy is written.
struct Out {
    parts: spool::Writer,
    hash: Context,
    progress: watch::Sender<Result<Written, String>>,
}

/// Locked by the one who writes, and when he is done.
struct ToReaders(Arc<Mutex<Out>>);

impl Write for ToReaders {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Out { parts, hash, progress } = &mut *self.0.lock();
        let (before, taken) = (parts.bytes(), parts.add(bytes)?);
        hash.update(&bytes[..taken]);
        if parts.bytes() > before {
            // It fails when nobody reads any more.
            progress
                .send(Ok(Written { bytes: parts.bytes(), checksum: None }))
                .map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
        Ok(taken)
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
    fn new(copy: Share, reads: Pool, place: OwnedSemaphorePermit, stalled_after: Duration, waiting: Weak<()>) -> Self {
        let copy = Lent::new(copy, stalled_after, move || waiting.strong_count() > 1);
        Self { reads, copy, at: 0, _place: place }
    }

    /// The next blob; behind the last the checksum, and then nothing.
    async fn next(&mut self) -> Result<Option<pb::SnapshotResponse>, Error> {
        let taken_back = || Error::Snapshot("it was not read for too long".into());
        let copy = self.copy.take(|(copy, _)| (copy.clone(), PART_BYTES as u64)).ok_or_else(taken_back)?;
        let (at, bytes) = (self.at, copy.bytes);
        if at > bytes {
            return Ok(None);
        }
        if at == bytes {
            self.at += 1;
            let checksum = copy.wait(|written| written.checksum.is_some()).await?;
            // Somebody has it all: the next copy need not wait.
            copy.not_before.send_replace(None);
            return Ok(checksum.map(|checksum| response(0, checksum)));
        }
        let end = bytes.min(at + PART_BYTES as u64);
        copy.wait(|written| written.bytes >= end).await?;
        let blob = match self.copy.take(|(_, position)| (position.advance(end), 0)).ok_or_else(taken_back)? {
            Part::Held(blob) => blob,
            Part::Filed(part) => {
                let read = move || part.read(copy.file.as_deref().expect("it is there until the copy is dropped"));
                self.reads.run_for_reader(read).await?.map_err(|error| Error::Snapshot(error.to_string()))?
            }
        };
        self.at = end;
        Ok(Some(response(bytes - end, blob)))
    }
}

/// Whoever asked for the copy adds the version.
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
    use crate::storage::fs::{Disk, Open, SimDisk};

    /// Copies of `content` that say they had `bytes`, and how many were made.
    fn copies(bytes: u64, content: Vec<u8>, patience: Patience) -> (Arc<Copies>, Arc<AtomicU64>) {
        let made = Arc::new(AtomicU64::new(0));
        let count = made.clone();
        let source: SnapshotSource = Arc::new(move || {
            count.fetch_add(1, Ordering::Relaxed);
            let file = SimDisk::new().open(Path::new("/copy"), Open::Create).unwrap();
            let content = content.clone();
            let fill: Fill = Box::new(move |mut to| {
                content.chunks(50_000).try_for_each(|part| to.write_all(part)).map_err(|error| error.to_string())
            });
            Ok(Copy { bytes, file, fill })
        });
        (Arc::new(Copies::new(source, patience)), made)
    }

    #[tokio::test]
    async fn a_copy_comes_in_blobs_and_ends_with_its_checksum() {
        let content: Vec<u8> = (0..200_000_u32).map(|i| i as u8).collect();
        let (copies, _) = copies(200_000, content.clone(), Patience::default());
        let messages: Vec<_> = copies.send().unwrap().map(Result::unwrap).collect().await;
        let shape: Vec<_> = messages.iter().map(|message| (message.blob.len(), message.remaining_bytes)).collect();
        assert_eq!(shape, [(131_072, 68_928), (68_928, 0), (32, 0)]);
        let (checksum, blobs) = messages.split_last().unwrap();
        assert_eq!(blobs.iter().flat_map(|message| message.blob.to_vec()).collect::<Vec<_>>(), content);
        assert_eq!(checksum.blob, ring::digest::digest(&SHA256, &content).as_ref());
        assert!(messages.iter().all(|message| message.header.is_none()));
    }

    #[tokio::test]
    async fn a_copy_that_breaks_off_is_an_error_and_not_a_shorter_file() {
        let (copies, _) = copies(1_000_000, vec![0; 200_000], Patience::default());
        let messages: Vec<_> = copies.send().unwrap().collect().await;
        assert_eq!(messages.len(), 2);
        assert_eq!(messages[1].as_ref().unwrap_err().code(), tonic::Code::Internal);
    }

    #[tokio::test]
    async fn sixty_clients_that_break_off_cost_one_copy_and_then_a_pause() {
        let patience = Patience { unread_pause: Duration::from_secs(3600), ..Patience::default() };
        let (copies, made) = copies(1_000_000, vec![0; 1_000_000], patience);
        let mut open: Vec<_> = (0..30).map(|_| copies.send().unwrap()).collect();
        for blobs in &mut open {
            blobs.next().await.unwrap().unwrap();
        }
        drop(open);
        for _ in 0..30 {
            let mut blobs = copies.send().unwrap();
            assert!(tokio::time::timeout(Duration::from_millis(1), blobs.next()).await.is_err());
        }
        assert_eq!(made.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn once_a_copy_is_read_to_its_end_nobody_waits() {
        let patience = Patience { unread_pause: Duration::from_millis(10), ..Patience::default() };
        let (copies, made) = copies(1_000_000, vec![0; 1_000_000], patience);
        let mut aborted = copies.send().unwrap();
        aborted.next().await.unwrap().unwrap();
        drop(aborted);
        assert!(copies.send().unwrap().all(|blob| blob.is_ok()).await, "who waits gets one");
        assert_eq!(*copies.not_before.borrow(), None);
        assert!(copies.send().unwrap().all(|blob| blob.is_ok()).await);
        assert_eq!(made.load(Ordering::Relaxed), 3, "each has the state as it was when it asked");
    }

    #[tokio::test]
    async fn a_client_that_does_not_read_is_let_go_and_the_disk_is_free_again() {
        let patience = Patience { stalled_after: Duration::from_millis(10), ..Patience::default() };
        let (copies, _) = copies(1_000_000, vec![0; 1_000_000], patience);
        let mut blobs = copies.send().unwrap();
        blobs.next().await.unwrap().unwrap();
        while copies.room.available_permits() < COPIES_MAX {
            sleep(Duration::from_millis(5)).await;
        }
        let rest: Vec<_> = blobs.collect().await;
        assert!(rest.last().unwrap().is_err());
    }

    #[tokio::test]
    async fn more_clients_than_there_are_places_for_are_refused() {
        let (copies, _) = copies(0, Vec::new(), Patience::default());
        let _open: Vec<_> = (0..READERS_MAX).map(|_| copies.send().unwrap()).collect();
        assert!(copies.send().is_err());
    }
}

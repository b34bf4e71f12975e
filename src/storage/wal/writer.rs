//! The log thread: takes what is queued, writes it with as few calls as possible, syncs once, reports in order.

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::preallocate::Preallocator;
use super::recover::ResumeState;
use super::segment::{self, FIRST_OFFSET, Segment, SegmentBuilder};
use super::segment_index::SegmentIndexBuilder;
use super::watermark::{Watermark, WatermarkFile};
use super::{Error, QueuedRequest, Request, Shared, WalOptions};
use crate::base::mutants::{Mutant, planted};
use crate::storage::encryption::{Cipher, DataKey};
use crate::storage::fs::{Disk, File, PAGE_BYTES, PageBuffer};
use crate::storage::wal::format::{
    Kind, Position, RECORD_HEADER_BYTES, Record, SegmentHeader, StreamState, TAIL_PAGES, record_bytes,
};

/// The buffer is written out when it has this many bytes, so that it stays small whatever is queued.
const WRITE_BYTES_MAX: usize = 1 << 20;
/// A buffer grown past this by a large entry is given back.
const BUFFER_RETAINED_BYTES: usize = 4 << 20;
/// How often a full disk is tried again.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The next segment is asked for when this part of the current one is used.
const PREALLOCATE_DIVISOR: u64 = 4;

/// The next segment is written with zeroes where a sync writes less than this, on average. Space that is only reserved costs
/// each sync a commit of the file system's journal, of 12 to 16 KiB; zeroes cost as many bytes as are written later.
const FILL_SYNC_BYTES_MAX: u64 = 32 << 10;

/// Starts a log in an empty directory; durable on return.
pub(super) fn create(disk: &dyn Disk, dir: &Path, options: &WalOptions) -> io::Result<()> {
    // Only reserved, so that a first start does not wait for zeroes to be written.
    let key = options.cipher.as_ref().and_then(Cipher::current);
    let key_id = key.as_ref().map_or(0, |key| key.id());
    let header = SegmentHeader::new(1, segment::epoch_after(0), options.segment_bytes(), key_id);
    let payload = StreamState::default().encode();
    SegmentBuilder { disk, dir, header, key }.reserve(Some(&Record::plain(Kind::Start, &payload))).map(|_| ())
}

fn open_direct(disk: &dyn Disk, segment: &Segment, options: &WalOptions) -> Option<Arc<dyn File>> {
    // Without syncs nobody waits for the disk.
    if options.unsafe_no_fsync { None } else { segment::open_direct(disk, &segment.path) }
}

/// What the log thread does next.
enum Work {
    Requests,
    /// Nothing came for a while.
    Idle,
    Close,
}

/// An entry encoded but not yet known to the readers' index as written.
struct UnpublishedEntry {
    index: u64,
    generation: u32,
    position: Position,
    end: Position,
}

/// Owned by the log thread.
pub(super) struct Writer {
    shared: Arc<Shared>,
    options: WalOptions,
    disk: Arc<dyn Disk>,
    /// The disk's when the log was opened.
    boot_id: Option<String>,
    preallocator: Preallocator,
    segment: Arc<Segment>,
    /// With which the entries of new segments are encrypted; those of the current one, as soon as anything is put.
    key: Option<Arc<DataKey>>,
    /// There is a segment since the last sync whose key is another than that of the one before.
    is_rekeyed: bool,
    /// The segment's file past the cache; `None` where the disk cannot, or when nobody wants to wait for it.
    direct_file: Option<Arc<dyn File>>,
    /// Encoded, and not yet at its place; its first byte belongs at `written`. Less than a page of it is in a stub.
    buffer: Vec<u8>,
    pages: PageBuffer,
    /// End of the pages that are at their place.
    written: u32,
    /// The same, and how many syncs there had been, when this segment was begun or found.
    segment_baseline: (u32, u64),
    /// The stub to be written next; the other one holds what was synced last.
    next_tail_page: usize,
    /// It was written since then.
    is_tail_page_dirty: bool,
    /// Everything before was synced. `stated ≤ durable ≤ end`.
    durable: Position,
    /// The highest `durable` that a record states.
    recorded_durable: Position,
    /// End of the last record that was promised to anybody.
    content_end: Position,
    /// As of the last record encoded; ahead of it, the callers' state may hold more.
    stream: StreamState,
    /// Of each segment in use, an index from which on no entry stands in an older one.
    starts: VecDeque<(u32, u64)>,
    /// Of the current segment.
    index_builder: SegmentIndexBuilder,
    unpublished: Vec<UnpublishedEntry>,
    /// The requests being written; its memory is reused.
    batch: Vec<QueuedRequest>,
    /// The hint taken with them. Written behind them, so that the entries it is about are on disk if it is.
    committed: Option<Bytes>,
    watermark: Option<WatermarkFile>,
}

impl Writer {
    pub fn new(disk: Arc<dyn Disk>, tail: ResumeState, shared: Arc<Shared>, options: WalOptions) -> io::Result<Self> {
        let preallocator = Preallocator::start(disk.clone(), tail.inventory, options.preallocate)?;
        let direct_file = open_direct(&*disk, &tail.segment, &options);
        let key = options.cipher.as_ref().and_then(Cipher::current);
        let watermark = options.watermark.clone().map(|path| WatermarkFile::new(disk.clone(), path));
        let mut writer = Self {
            shared,
            options,
            boot_id: disk.boot_id(),
            disk,
            preallocator,
            segment: tail.segment,
            key,
            is_rekeyed: false,
            direct_file,
            buffer: Vec::new(),
            pages: PageBuffer::default(),
            written: tail.end.offset(),
            segment_baseline: (tail.end.offset(), 0),
            next_tail_page: 0,
            is_tail_page_dirty: false,
            durable: tail.end,
            recorded_durable: tail.recorded_durable,
            content_end: tail.content_end,
            stream: tail.stream,
            starts: tail.starts,
            index_builder: tail.index_builder,
            unpublished: Vec::new(),
            batch: Vec::new(),
            committed: None,
            watermark,
        };
        writer.advance_watermark();
        Ok(writer)
    }

    /// Runs until the last handle is dropped or the disk fails.
    pub async fn run(mut self) {
        self.retire();
        loop {
            let work = self.next_work().await;
            let result = match work {
                Work::Requests => self.write_requests().await,
                Work::Idle => self.record_durable(),
                Work::Close => self.close(),
            };
            match result {
                Ok(()) => self.complete(),
                Err(error) => return self.fail(&error),
            }
            if matches!(work, Work::Close) {
                return;
            }
        }
    }

    /// Waits until there is work, without spinning.
    async fn next_work(&mut self) -> Work {
        let mut is_idle = false;
        loop {
            match self.poll_work(is_idle) {
                ControlFlow::Break(work) => return work,
                ControlFlow::Continue(notified) => is_idle = !notified.await,
            }
        }
    }

    /// Takes what there is to do, or waits for it.
    fn poll_work(&mut self, is_idle: bool) -> ControlFlow<Work, impl Future<Output = bool> + Send> {
        let mut state = self.shared.state.lock();
        let work = if !state.queue.is_empty() {
            std::mem::swap(&mut state.queue, &mut self.batch);
            state.queued_bytes = 0;
            self.shared.queue_not_full.notify_all();
            Work::Requests
        } else if state.closing {
            Work::Close
        } else if is_idle {
            Work::Idle
        } else {
            self.shared.is_parked.store(!self.should_record_durable(), Ordering::SeqCst);
            let needs_idle_write = self.should_record_durable() || self.shared.hint.lock().is_unwritten;
            self.shared.is_parked.store(!needs_idle_write, Ordering::SeqCst);
            return ControlFlow::Continue(
                self.shared.work_ready.wait(state, needs_idle_write.then_some(self.options.idle_delay)),
            );
        };
        self.shared.is_parked.store(false, Ordering::SeqCst);
        self.committed = self.shared.hint.lock().take_unwritten();
        ControlFlow::Break(work)
    }

    /// Whether a record of what is durable would tell recovery more than the records do.
    fn should_record_durable(&self) -> bool {
        self.recorded_durable < self.durable && self.recorded_durable < self.content_end
    }

    async fn write_requests(&mut self) -> io::Result<()> {
        let may_retire = self.put_requests()?;
        // Between the write and the sync the power may go.
        #[cfg(feature = "simulation")]
        if let Some(latency) = &self.options.sync_latency {
            tokio::time::sleep(latency()).await;
        }
        self.commit_batch(may_retire)
    }

    /// Writes the batch; says whether it purges.
    fn put_requests(&mut self) -> io::Result<bool> {
        if let Some(cipher) = &self.options.cipher {
            self.key = cipher.current();
        }
        let batch = std::mem::take(&mut self.batch);
        let purged = self.stream.purged.as_ref().map(|(index, _)| *index);
        let encoded = batch.iter().try_for_each(|queued| self.put_request(&queued.request));
        self.batch = batch;
        encoded?;
        self.put_committed()?;
        self.write_full_pages()?;
        if !self.buffer.is_empty() {
            self.write_tail_page()?;
        }
        // What the new segment begins with says what is purged, so that the last of those with the old key can go with it.
        let is_rekeyed = std::mem::take(&mut self.is_rekeyed);
        Ok(is_rekeyed || self.stream.purged.as_ref().map(|(index, _)| *index) != purged)
    }

    /// Makes what was written durable and shows it.
    fn commit_batch(&mut self, may_retire: bool) -> io::Result<()> {
        // Files are given away on the strength of the purge record, so that one is synced whatever the options say.
        if may_retire || !self.options.unsafe_no_fsync {
            self.sync()?;
        }
        self.publish();
        if may_retire {
            self.retire();
        }
        if u64::from(self.written) > self.segment.header.bytes / PREALLOCATE_DIVISOR {
            let syncs = self.shared.fsyncs.load(Ordering::Relaxed) - self.segment_baseline.1;
            let zero_fill = u64::from(self.written - self.segment_baseline.0) < syncs * FILL_SYNC_BYTES_MAX;
            self.preallocator.request(self.segment.number() + 1, zero_fill);
        }
        Ok(())
    }

    fn put_request(&mut self, request: &Request) -> io::Result<()> {
        match request {
            Request::Append(entries, generation) => {
                for entry in entries {
                    let encrypted = self.key.as_deref().map(|key| segment::encrypt(key, entry));
                    let payload = encrypted.as_deref().unwrap_or(&entry.payload);
                    let record =
                        Record { kind: Kind::Entry, tag: entry.kind, index: entry.index, term: entry.term, payload };
                    let position = self.put(&record)?;
                    self.stream.next_index = entry.index + 1;
                    let end = self.end();
                    self.unpublished.push(UnpublishedEntry {
                        index: entry.index,
                        generation: *generation,
                        position,
                        end,
                    });
                }
            }
            Request::Vote(vote) => {
                self.put(&Record::plain(Kind::Vote, vote))?;
                self.stream.vote = Some(vote.clone());
            }
            Request::Truncate(from) => {
                if *from < self.stream.next_index {
                    if !planted(Mutant::TruncationNotKept) {
                        self.put(&Record { index: *from, ..Record::plain(Kind::Truncate, &[]) })?;
                    }
                    self.stream.next_index = *from;
                    // What older segments have from there on is void, and no reason to keep them.
                    self.starts.iter_mut().for_each(|(_, start)| *start = (*start).min(*from));
                }
            }
            Request::Rekey => {
                if self.segment.header.key != self.key_id() {
                    self.roll(0)?;
                }
            }
            Request::RemoveSpares => self.preallocator.remove_spares(),
            Request::Purge(index, id) => {
                self.put(&Record { index: *index, ..Record::plain(Kind::Purge, id) })?;
                self.stream.next_index = self.stream.next_index.max(index + 1);
                self.stream.purged = Some((*index, id.clone()));
            }
        }
        Ok(())
    }

    fn put_committed(&mut self) -> io::Result<()> {
        let Some(committed) = self.committed.take() else { return Ok(()) };
        self.put(&Record::plain(Kind::Committed, &committed))?;
        self.stream.committed = Some(committed);
        Ok(())
    }

    /// Writes down what is durable, and the newest hint.
    fn record_durable(&mut self) -> io::Result<()> {
        self.put_committed()?;
        self.write_full_pages()?;
        self.write_tail_page()
    }

    /// The last words: everything durable, and a stub that says so.
    fn close(&mut self) -> io::Result<()> {
        self.put_committed()?;
        if self.durable < self.end() {
            self.record_durable()?;
            self.sync()?;
        }
        if self.should_record_durable() {
            self.write_tail_page()?;
            self.sync()?;
        }
        Ok(())
    }

    fn key_id(&self) -> u64 {
        self.key.as_ref().map_or(0, |key| key.id())
    }

    /// Where the next record goes.
    fn end(&self) -> Position {
        Position::new(self.segment.number(), self.written + self.buffer.len() as u32)
    }

    /// Encodes a record, in the next segment if it does not fit in this one.
    fn put(&mut self, record: &Record<'_>) -> io::Result<Position> {
        if u64::from(self.end().offset()) + record.bytes() as u64 > self.segment.append_limit(self.key_id()) {
            self.roll(record.bytes())?;
        } else if self.buffer.len() >= WRITE_BYTES_MAX {
            self.write_full_pages()?;
        }
        let position = self.end();
        self.encode(record);
        self.index_builder.add(record, position);
        // A hint is one: whoever loses it has lost nothing.
        if record.kind != Kind::Committed {
            self.content_end = self.end();
        }
        Ok(position)
    }

    fn encode(&mut self, record: &Record<'_>) {
        record.encode(self.segment.header.epoch, self.durable, &mut self.buffer);
        let next = self.segment.header.next_offset(self.end().offset() as usize);
        self.buffer.resize(next - self.written as usize, 0);
    }

    /// Goes on in the next segment, which will have room for a record of `record_bytes_min` bytes.
    ///
    /// The old segment is always synced first: so a bad record in any but the last one is damage, never a torn tail.
    fn roll(&mut self, record_bytes_min: usize) -> io::Result<()> {
        let end = self.end();
        self.buffer.resize(self.buffer.len().next_multiple_of(PAGE_BYTES), 0);
        self.write_full_pages()?;
        self.sync()?;
        self.durable = end;
        self.stream.previous_end = end;
        let payload = self.stream.encode();
        let records = record_bytes(payload.len()) + RECORD_HEADER_BYTES + record_bytes_min;
        let bytes_min = FIRST_OFFSET as usize + records.next_multiple_of(PAGE_BYTES) + TAIL_PAGES * PAGE_BYTES;
        let number = self.segment.number().checked_add(1).expect("no disk outlasts 2^32 segments");
        let next = Arc::new(self.next_segment(number, bytes_min as u64)?);
        self.is_rekeyed |= next.header.key != self.segment.header.key;
        let index_builder =
            std::mem::replace(&mut self.index_builder, SegmentIndexBuilder::new(&next.header, &self.stream));
        if self.options.indexed_scan_min_bytes.is_some() {
            index_builder.write(&*self.disk, &self.segment, end);
        }
        self.segment = next;
        self.direct_file = open_direct(&*self.disk, &self.segment, &self.options);
        self.shared.state.lock().segments.insert(number, self.segment.clone());
        self.starts.push_back((number, self.stream.next_index));
        self.written = FIRST_OFFSET;
        self.segment_baseline = (FIRST_OFFSET, self.shared.fsyncs.load(Ordering::Relaxed));
        self.encode(&Record { index: self.stream.next_index, ..Record::plain(Kind::Start, &payload) });
        self.content_end = self.end();
        Ok(())
    }

    /// The segment `number`, as soon as the disk has room for it.
    fn next_segment(&self, number: u32, bytes_min: u64) -> io::Result<Segment> {
        let mut has_logged = false;
        loop {
            match self.preallocator.take(number, bytes_min, self.key.as_ref()) {
                Err(error)
                    if error.kind() == io::ErrorKind::StorageFull
                        && !planted(Mutant::FullDiskFatal)
                        && self.wait_for_space() =>
                {
                    if !has_logged {
                        tracing::error!(%error, "the WAL disk is full; writes are blocked until space is freed");
                        has_logged = true;
                    }
                }
                result => return result,
            }
        }
    }

    /// Lets a moment pass; `false` when the log must not wait.
    fn wait_for_space(&self) -> bool {
        let mut state = self.shared.state.lock();
        // In a simulation nobody makes room while the log holds the only thread.
        !state.closing && !state.fail_on_full_disk && self.shared.work_ready.pause(&mut state, DISK_FULL_RETRY_INTERVAL)
    }

    /// Writes the full pages of the buffer to their place.
    fn write_full_pages(&mut self) -> io::Result<()> {
        let full = self.buffer.len() / PAGE_BYTES * PAGE_BYTES;
        if full == 0 {
            return Ok(());
        }
        let buffer = std::mem::take(&mut self.buffer);
        self.write_pages(self.written.into(), &buffer[..full])?;
        self.written += full as u32;
        self.buffer = buffer;
        self.buffer.drain(..full);
        self.buffer.shrink_to(BUFFER_RETAINED_BYTES);
        Ok(())
    }

    /// Writes the rest, which is less than a page, and how far the log is durable.
    fn write_tail_page(&mut self) -> io::Result<()> {
        let header = self.segment.header;
        let page = header.encode_tail_page(self.written as usize, &self.buffer, self.durable);
        self.write_pages(header.records_end() + (self.next_tail_page * PAGE_BYTES) as u64, &page)?;
        self.is_tail_page_dirty = true;
        self.recorded_durable = self.durable;
        Ok(())
    }

    /// Writes whole pages, as soon as the disk has room for them: some file systems take some for what is written over, too.
    fn write_pages(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut has_logged = false;
        loop {
            match self.try_write_pages(offset, bytes) {
                // Nothing that was acknowledged lies there.
                Err(error) if error.kind() == io::ErrorKind::StorageFull && self.wait_for_space() => {
                    if !has_logged {
                        tracing::error!(%error, "the WAL disk is full; writes are blocked until space is freed");
                        has_logged = true;
                    }
                }
                written => return written,
            }
        }
    }

    /// Writes whole pages, past the cache where the disk has that.
    fn try_write_pages(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if let Some(file) = &self.direct_file {
            let written = file.write_at(offset, self.pages.fill_from(&[bytes]));
            self.pages.shrink_to(BUFFER_RETAINED_BYTES);
            match written {
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    tracing::debug!(%error, file = %self.segment.path.display(), "direct I/O is unavailable; writing the WAL through the page cache");
                    self.direct_file = None;
                }
                written => written?,
            }
        }
        if self.direct_file.is_none() {
            self.segment.file.write_at(offset, bytes)?;
        }
        self.shared.written_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Syncs what was written to the current segment.
    fn sync(&mut self) -> io::Result<()> {
        let clock = &self.options.clock;
        let started = self.options.observe_fsync.as_ref().map(|observe| (observe, clock.now()));
        self.segment.file.sync_data()?;
        if let Some((observe, started)) = started {
            observe(clock.now().saturating_sub(started));
        }
        self.shared.fsyncs.fetch_add(1, Ordering::Relaxed);
        self.durable = self.end();
        if std::mem::take(&mut self.is_tail_page_dirty) && !planted(Mutant::StubInPlace) {
            self.next_tail_page = (self.next_tail_page + 1) % TAIL_PAGES;
        }
        self.advance_watermark();
        Ok(())
    }

    /// Everything that was encoded must be durable.
    fn advance_watermark(&mut self) {
        if let Some(file) = &mut self.watermark {
            let (epoch, next_index) = (self.segment.header.epoch, self.stream.next_index);
            file.advance(Watermark { end: self.content_end, epoch, next_index });
        }
    }

    /// Tells the readers' index where the entries stand that are at their place.
    fn publish(&mut self) {
        let written = Position::new(self.segment.number(), self.written);
        let count = self.unpublished.partition_point(|entry| entry.end <= written);
        let mut state = self.shared.state.lock();
        for entry in self.unpublished.drain(..count) {
            state.index.mark_written(entry.index, entry.generation, entry.position);
        }
        state.index.evict();
    }

    /// Gives away the segments before the newest one that starts within what is purged.
    fn retire(&mut self) {
        let needed_from = self.stream.purged.as_ref().map_or(0, |(index, _)| index + 1);
        let keep = self.starts.iter().rposition(|(_, next_index)| *next_index <= needed_from).unwrap_or(0);
        if keep == 0 {
            return;
        }
        let mut state = self.shared.state.lock();
        let retired = self.starts.drain(..keep).filter_map(|(number, _)| state.segments.remove(&number));
        let paths = retired.map(|segment| segment.path.clone()).collect();
        drop(state);
        self.preallocator.retire(paths);
    }

    fn complete(&mut self) {
        for queued in self.batch.drain(..) {
            (queued.done)(Ok(()));
        }
    }

    /// Takes nothing more, and tells everybody who waits.
    fn fail(&mut self, error: &io::Error) {
        let reason = format!("{}: {error}", self.segment.path.display());
        // Only a disk in memory outlasts the power, and a member there is killed by cutting it: nothing is wrong then.
        if self.disk.boot_id().zip(self.boot_id.as_ref()).is_some_and(|(now, then)| now != *then) {
            tracing::debug!(file = %self.segment.path.display(), "WAL writer stopped by a simulated power failure");
        } else {
            tracing::error!(file = %self.segment.path.display(), %error, "the WAL has failed and accepts no more writes");
        }
        let queued = {
            let mut state = self.shared.state.lock();
            state.failed = Some(reason.clone());
            std::mem::take(&mut state.queue)
        };
        self.shared.queue_not_full.notify_all();
        for queued in self.batch.drain(..).chain(queued) {
            (queued.done)(Err(io::Error::new(error.kind(), Error::Failed(reason.clone()))));
        }
    }
}

impl Drop for Writer {
    /// A thread that died of a broken invariant must not leave callers waiting for it.
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.fail(&io::Error::other("the WAL writer thread panicked"));
        }
    }
}

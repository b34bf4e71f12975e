//! The WAL writer thread. It implements group commit: drain the request queue, write the batch with
//! as few system calls as possible, sync once, and run the completions in order.

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kelson_base::os;

use super::preallocate::Preallocator;
use super::recover::ResumeState;
use super::segment::{self, FIRST_OFFSET, Segment, SegmentBuilder};
use super::segment_index::SegmentIndexBuilder;
use super::watermark::{Watermark, WatermarkFile};
use super::{Error, QueuedRequest, Request, Shared, WalOptions};
use crate::storage::encryption::{Cipher, DataKey};
use crate::storage::fs::{self, Disk, File, PAGE_BYTES, PageBuffer};
use crate::storage::wal::format::{
    Kind, Position, RECORD_HEADER_BYTES, Record, SegmentHeader, StreamState, TAIL_PAGES, record_bytes,
};

/// The buffer is written out at this size, so that it stays small however much is queued.
const WRITE_BYTES_MAX: usize = 1 << 20;
/// The interval at which a delayed sync checks whether the delay has changed.
const SYNC_DELAY_STEP_MICROS: u64 = 10_000;
/// A buffer that a large entry has grown is shrunk back to this capacity.
const BUFFER_RETAINED_BYTES: usize = 4 << 20;
/// Interval between retries on a full disk.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The next segment is preallocated once 1/N of the active one is used.
const PREALLOCATE_DIVISOR: u64 = 4;

/// The next segment is zero-filled if the average sync writes less than this. Writing to space that
/// is only reserved costs a file system journal commit of 12 to 16 KiB per sync, whereas
/// zero-filling doubles the bytes written.
const FILL_SYNC_BYTES_MAX: u64 = 32 << 10;

/// Creates a WAL in an empty directory. It is durable on return.
pub(super) fn create(disk: &dyn Disk, dir: &Path, options: &WalOptions) -> io::Result<()> {
    // Skip zero-filling, which would delay the first start.
    let key = options.cipher.as_ref().and_then(Cipher::current);
    let key_id = key.as_ref().map_or(0, |key| key.id());
    let header = SegmentHeader::new(1, segment::epoch_after(0), options.segment_bytes(), key_id);
    let payload = StreamState::default().encode();
    SegmentBuilder { disk, dir, header, key }.reserve(Some(&Record::plain(Kind::Start, &payload))).map(|_| ())
}

fn open_direct(disk: &dyn Disk, segment: &Segment, options: &WalOptions) -> Option<Arc<dyn File>> {
    // Direct writes wait for the disk, which would defeat `unsafe_no_fsync`.
    if options.unsafe_no_fsync { None } else { segment::open_direct(disk, &segment.path) }
}

/// The writer's next action.
enum Work {
    Requests,
    /// No request arrived within the idle delay.
    Idle,
    Close,
}

/// An encoded entry whose position has not been published to the entry index yet.
struct UnpublishedEntry {
    index: u64,
    generation: u32,
    position: Position,
    end: Position,
}

/// The state of the writer thread.
pub(super) struct Writer {
    shared: Arc<Shared>,
    options: WalOptions,
    disk: Arc<dyn Disk>,
    /// The disk's boot ID when the WAL was opened.
    boot_id: Option<String>,
    preallocator: Preallocator,
    segment: Arc<Segment>,
    /// The current data key. The writer switches to a new segment before appending if the active
    /// one uses another key.
    key: Option<Arc<DataKey>>,
    /// True if the current batch started a segment with a different data key.
    is_rekeyed: bool,
    /// The active segment, opened for direct I/O. `None` if that is unsupported or syncs are
    /// disabled.
    direct_file: Option<Arc<dyn File>>,
    /// Encoded records that belong at offset `written`. Between batches this is less than a page,
    /// and a tail page holds a copy.
    buffer: Vec<u8>,
    pages: PageBuffer,
    /// End of the full pages written to the active segment.
    written: u32,
    /// The value of `written` and the sync count when the active segment was started or recovered.
    segment_baseline: (u32, u64),
    /// The tail page to write next. The other one holds the last synced data.
    next_tail_page: usize,
    /// True if that tail page has been written since the last sync.
    is_tail_page_dirty: bool,
    /// Everything before this position is synced. Invariant: `recorded_durable ≤ durable ≤ end`.
    durable: Position,
    /// The highest `durable` field written to disk.
    recorded_durable: Position,
    /// End of the last record that needs to be durable. Commit hints do not count.
    content_end: Position,
    /// The state as of the last encoded record. The shared state may be ahead of it.
    stream: StreamState,
    /// Each live segment's number and start index. Older segments hold no live entry at or after
    /// that index.
    starts: VecDeque<(u32, u64)>,
    /// The partial index of the active segment.
    index_builder: SegmentIndexBuilder,
    unpublished: Vec<UnpublishedEntry>,
    /// The requests being written. The allocation is reused.
    batch: Vec<QueuedRequest>,
    /// The commit hint taken with `batch`. It is written after the batch, so a recovered hint never
    /// refers to missing entries.
    committed: Option<Bytes>,
    watermark: Option<WatermarkFile>,
}

impl Writer {
    /// Creates a writer that resumes at the repaired `tail`, and updates the watermark. Fails if
    /// the preallocation thread cannot be started.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        tail: ResumeState,
        shared: Arc<Shared>,
        options: WalOptions,
    ) -> io::Result<Self> {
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

    /// Runs until the WAL is closed or the disk fails.
    pub(crate) async fn run(mut self) {
        self.retire();
        loop {
            let work = self.next_work().await;
            let _operation = self.shared.pending_io.begin();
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

    /// Takes the next piece of work, or returns a future that waits for some.
    fn poll_work(&mut self, is_idle: bool) -> ControlFlow<Work, impl Future<Output = bool> + Send> {
        let mut state = self.shared.state.lock();
        state.batch_bytes = std::mem::take(&mut state.queued_bytes);
        let work = if !state.queue.is_empty() {
            std::mem::swap(&mut state.queue, &mut self.batch);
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

    /// Returns true if recording the durable position would give recovery new information.
    fn should_record_durable(&self) -> bool {
        self.recorded_durable < self.durable && self.recorded_durable < self.content_end
    }

    async fn write_requests(&mut self) -> io::Result<()> {
        let may_retire = self.put_requests()?;
        // Lets the simulator cut the power between the write and the sync.
        #[cfg(feature = "simulation")]
        if let Some(latency) = &self.options.sync_latency {
            tokio::time::sleep(latency()).await;
        }
        self.commit_batch(may_retire)
    }

    /// Writes the batch. Returns true if segments may have become obsolete.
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
        // The new segment's start record repeats the purge index, so the last segment with the old
        // key may now be retired.
        let is_rekeyed = std::mem::take(&mut self.is_rekeyed);
        Ok(is_rekeyed || self.stream.purged.as_ref().map(|(index, _)| *index) != purged)
    }

    /// Syncs the batch, publishes its positions, and retires or preallocates segments as needed.
    fn commit_batch(&mut self, may_retire: bool) -> io::Result<()> {
        // Segments are retired based on the purge record, so it is synced even with
        // `unsafe_no_fsync`.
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
                    // The entry index has accepted the same requests in the same order.
                    assert_eq!(entry.index, self.stream.next_index, "the written entries are contiguous");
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
                    self.put(&Record { index: *from, ..Record::plain(Kind::Truncate, &[]) })?;
                    self.stream.next_index = *from;
                    // Truncated entries must not keep older segments alive.
                    self.starts.iter_mut().for_each(|(_, start)| *start = (*start).min(*from));
                }
            }
            Request::Rekey => {
                if self.segment.header.key != self.key_id() {
                    self.roll(0)?;
                }
            }
            Request::TrimSpares => self.preallocator.retire(Vec::new()),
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

    /// Writes the durable position and the latest commit hint.
    fn record_durable(&mut self) -> io::Result<()> {
        self.put_committed()?;
        self.write_full_pages()?;
        self.write_tail_page()
    }

    /// Syncs all records, followed by a tail page that marks them as durable.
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

    /// Returns the position of the next record.
    fn end(&self) -> Position {
        Position::new(self.segment.number(), self.written + self.buffer.len() as u32)
    }

    /// Buffers a record and returns its position. Rolls over to the next segment if the record does
    /// not fit.
    fn put(&mut self, record: &Record<'_>) -> io::Result<Position> {
        if u64::from(self.end().offset()) + record.bytes() as u64 > self.segment.append_limit(self.key_id()) {
            self.roll(record.bytes())?;
        } else if self.buffer.len() >= WRITE_BYTES_MAX {
            self.write_full_pages()?;
        }
        let position = self.end();
        self.encode(record);
        self.index_builder.add(record, position);
        // Losing a commit hint is harmless.
        if record.kind != Kind::Committed {
            self.content_end = self.end();
        }
        Ok(position)
    }

    fn encode(&mut self, record: &Record<'_>) {
        assert!(self.durable <= self.end(), "no record precedes its own durable position");
        record.encode(self.segment.header.epoch, self.durable, &mut self.buffer);
        let next = self.segment.header.next_offset(self.end().offset() as usize);
        self.buffer.resize(next - self.written as usize, 0);
    }

    /// Rolls over to a new segment with space for a record of `record_bytes_min` bytes.
    ///
    /// The old segment is always synced first, so only the last segment can have a torn tail. A bad
    /// record in any other segment is corruption.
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

    /// Returns segment `number`, waiting for disk space or a file descriptor if necessary.
    fn next_segment(&self, number: u32, bytes_min: u64) -> io::Result<Segment> {
        let mut has_logged = false;
        loop {
            match self.preallocator.take(number, bytes_min, self.key.as_ref()) {
                Err(error) if error.kind() == io::ErrorKind::StorageFull && self.wait_for_space() => {
                    if !has_logged {
                        tracing::error!(%error, "the WAL disk is full; writes are blocked until space is freed");
                        has_logged = true;
                    }
                }
                Err(error) if fs::is_transient(&error) && self.wait_to_retry() => {
                    tracing::error!(%error, "cannot open the next WAL segment; writes are blocked until that succeeds");
                }
                result => return result,
            }
        }
    }

    fn wait_for_space(&self) -> bool {
        self.shared.lacks_space.store(true, Ordering::Relaxed);
        self.wait_to_retry()
    }

    /// Sleeps for one retry interval. Returns false if the WAL must fail instead of waiting.
    fn wait_to_retry(&self) -> bool {
        let mut state = self.shared.state.lock();
        // A simulation cannot wait: no task could free space while the writer blocks the only
        // thread.
        !state.closing && !state.fail_on_full_disk && self.shared.work_ready.pause(&mut state, DISK_FULL_RETRY_INTERVAL)
    }

    /// Writes the buffer's full pages to their final offsets.
    fn write_full_pages(&mut self) -> io::Result<()> {
        let full = self.buffer.len() / PAGE_BYTES * PAGE_BYTES;
        if full == 0 {
            return Ok(());
        }
        // The repair pads the last page, and a segment of format 1 is never appended to.
        assert!((self.written as usize).is_multiple_of(PAGE_BYTES), "a page of records is written once");
        let last_page = u64::from(self.written) + (full - PAGE_BYTES) as u64;
        assert!(last_page < self.segment.header.records_end(), "a page of records starts before the tail pages");
        let buffer = std::mem::take(&mut self.buffer);
        self.write_pages(self.written.into(), &buffer[..full])?;
        self.written += full as u32;
        self.buffer = buffer;
        self.buffer.drain(..full);
        self.buffer.shrink_to(BUFFER_RETAINED_BYTES);
        Ok(())
    }

    /// Writes the remaining partial page and the durable position to a tail page.
    fn write_tail_page(&mut self) -> io::Result<()> {
        let header = self.segment.header;
        debug_assert!((self.recorded_durable..=self.end()).contains(&self.durable), "the durable position is in range");
        let page = header.encode_tail_page(self.written as usize, &self.buffer, self.durable);
        self.write_pages(header.records_end() + (self.next_tail_page * PAGE_BYTES) as u64, &page)?;
        self.is_tail_page_dirty = true;
        self.recorded_durable = self.durable;
        Ok(())
    }

    /// Writes full pages, waiting for disk space if necessary. Copy-on-write file systems need free
    /// space even for an overwrite.
    fn write_pages(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut has_logged = false;
        loop {
            match self.try_write_pages(offset, bytes) {
                // Retrying is safe, because these pages hold no acknowledged data.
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

    /// Writes full pages with direct I/O, or with buffered I/O if that is unsupported.
    fn try_write_pages(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if let Some(file) = &self.direct_file {
            let written = file.write_at(offset, self.pages.fill_from(&[bytes]));
            self.pages.shrink_to(BUFFER_RETAINED_BYTES);
            match written {
                Err(error) if os::fs::is_refused(&error) => {
                    tracing::debug!(
                        %error,
                        file = %self.segment.path.display(),
                        "direct I/O is unavailable; writing the WAL through the page cache"
                    );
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

    /// Returns at once, unless a test cluster simulates a slow disk.
    fn sleep_for_sync_delay(&self) {
        let mut slept_micros = 0;
        while let left @ 1.. = self.shared.sync_delay_micros.load(Ordering::Relaxed).saturating_sub(slept_micros) {
            let step_micros = left.min(SYNC_DELAY_STEP_MICROS);
            std::thread::sleep(Duration::from_micros(step_micros));
            slept_micros += step_micros;
        }
    }

    /// Syncs the active segment.
    fn sync(&mut self) -> io::Result<()> {
        let clock = &self.options.clock;
        let started = self.options.observe_fsync.as_ref().map(|observe| (observe, clock.now()));
        self.sleep_for_sync_delay();
        assert!(self.buffer.len() < PAGE_BYTES, "full pages are written before a sync");
        self.segment.file.sync_data()?;
        if let Some((observe, started)) = started {
            observe(clock.now().saturating_sub(started));
        }
        self.shared.fsyncs.fetch_add(1, Ordering::Relaxed);
        self.durable = self.end();
        if std::mem::take(&mut self.is_tail_page_dirty) {
            self.next_tail_page = (self.next_tail_page + 1) % TAIL_PAGES;
        }
        self.advance_watermark();
        Ok(())
    }

    /// Updates the watermark file. All encoded records must be durable.
    fn advance_watermark(&mut self) {
        assert!(self.content_end <= self.durable, "the watermark covers only durable records");
        if let Some(file) = &mut self.watermark {
            let (epoch, next_index) = (self.segment.header.epoch, self.stream.next_index);
            let result = file.advance(Watermark { end: self.content_end, epoch, next_index });
            *self.shared.watermark_result.lock() = Some(result);
        }
    }

    /// Publishes the positions of the entries that have reached their final offsets to the entry
    /// index.
    fn publish(&mut self) {
        let written = Position::new(self.segment.number(), self.written);
        let count = self.unpublished.partition_point(|entry| entry.end <= written);
        let mut state = self.shared.state.lock();
        for entry in self.unpublished.drain(..count) {
            state.index.mark_written(entry.index, entry.generation, entry.position);
        }
        state.index.evict();
    }

    /// Hands the fully purged segments to the preallocator.
    fn retire(&mut self) {
        let needed_from = self.stream.purged.as_ref().map_or(0, |(index, _)| index + 1);
        let keep = self.starts.iter().rposition(|(_, next_index)| *next_index <= needed_from).unwrap_or(0);
        if keep == 0 {
            return;
        }
        let mut state = self.shared.state.lock();
        debug_assert!(self.starts[keep].1 <= state.index.first(), "a retired segment holds no live entry");
        let retired = self.starts.drain(..keep).filter_map(|(number, _)| state.segments.remove(&number));
        let paths = retired.map(|segment| segment.path.clone()).collect();
        drop(state);
        self.preallocator.retire(paths);
    }

    fn complete(&mut self) {
        // An idle write completes no request, and may start a segment without syncing it.
        assert!(
            self.batch.is_empty() || self.content_end <= self.durable || self.options.unsafe_no_fsync,
            "a request completes only when it is durable"
        );
        self.shared.lacks_space.store(false, Ordering::Relaxed);
        for queued in self.batch.drain(..) {
            (queued.done)(Ok(()));
        }
    }

    /// Marks the WAL as failed and completes all pending requests with the error.
    fn fail(&mut self, error: &io::Error) {
        let reason = format!("{}: {error}", self.segment.path.display());
        // Only a simulated disk reboots under a running process. In-memory members are killed that
        // way, so it is not an error.
        if self.disk.boot_id().zip(self.boot_id.as_ref()).is_some_and(|(now, then)| now != *then) {
            tracing::debug!(file = %self.segment.path.display(), "WAL writer stopped by a simulated power failure");
        } else {
            tracing::error!(
                file = %self.segment.path.display(),
                %error,
                "the WAL has failed and accepts no more writes"
            );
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
    /// Fails the pending requests if the thread panics, so that callers do not wait forever.
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.fail(&io::Error::other("the WAL writer thread panicked"));
        }
    }
}

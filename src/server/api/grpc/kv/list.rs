//! Reads the records of a [`Cursor`] for a task that must not block, one frame at a time. Used by
//! `reply` and `stream`.
//!
//! While the response budget has room, a long list is read in growing *batches* on the blocking pool,
//! each while the previous one is being sent.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::OptionFuture;
use kelson_base::file_reads::{self, ReadKind};
use kelson_base::proto::txn::{len_with_header, put_field_header};
use kelson_base::proto::{Record, RecordRef, Version, encode_records, load_records};
use kelson_store::response_cache::Parked;
use kelson_store::state::Cursor;
use tokio::sync::oneshot;

use super::reads::{SHORT_SORT_KEYS_MAX, Source, inline_budget};
use crate::api::grpc::Error;
use crate::api::grpc::limits::large_record::LargeRecord;
use crate::api::grpc::limits::response_budget::ResponseBudget;
use crate::raft;

type Page = Vec<(Version, RecordRef)>;

/// A cursor whose sort result waits in the response cache.
pub(crate) struct ListReader {
    cursor: Cursor,
    window: Option<Parked>,
    /// The size of the records that have left the cursor. The next batch is as large, so that a client
    /// holds no more than it has read.
    read_bytes: usize,
    /// The unsent chunks of the current batch.
    batch: VecDeque<Bytes>,
    /// What follows `batch`.
    next: Option<Next>,
}

enum Next {
    Batch(oneshot::Receiver<Option<VecDeque<Bytes>>>),
    Large(Version),
}

/// The next records of a list.
pub(crate) enum Chunk {
    /// Records that fit into one frame.
    Records(Vec<Record>),
    /// The same from a batch, with their tags and lengths.
    Encoded(Bytes),
    /// One record that does not.
    Large(Version),
}

impl ListReader {
    pub(crate) fn new(cursor: Cursor) -> Self {
        Self { cursor, window: None, read_bytes: 0, batch: VecDeque::new(), next: None }
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.cursor.remaining() == 0 && self.batch.is_empty() && self.next.is_none()
    }

    /// Reads the next chunk of the repeated `field`, which is empty only at the end.
    pub(crate) async fn next_chunk(&mut self, field: u32, source: &Arc<Source>) -> Result<Chunk, Error> {
        if self.batch.is_empty() {
            self.read_ahead(field, source).await?;
            match self.next.take() {
                Some(Next::Batch(read)) => self.batch = read.await.ok().flatten().ok_or(raft::Error::Stopped)?,
                Some(Next::Large(version)) => return Ok(Chunk::Large(version)),
                None => return self.read_frame(source).await,
            }
            self.read_ahead(field, source).await?;
        }
        Ok(Chunk::Encoded(self.batch.pop_front().expect("a batch has a record")))
    }

    async fn read_frame(&mut self, source: &Arc<Source>) -> Result<Chunk, Error> {
        let budget = &source.context.response_budget;
        let page = self.next_page(source, budget.frame_bytes()).await?;
        if let Some(version) = self.as_large(&page, budget) {
            return Ok(Chunk::Large(version));
        }
        // Many responses may wait for the disk at once, before any has a frame to be charged for.
        let _charge = budget.charge(memory_bytes(&page));
        load(page).await.map(Chunk::Records)
    }

    /// Starts to read the next batch, unless there is no need or no room for one.
    async fn read_ahead(&mut self, field: u32, source: &Arc<Source>) -> Result<(), Error> {
        let budget = &source.context.response_budget;
        let bytes = self.read_bytes.min(budget.batch_bytes());
        let is_useful = self.cursor.remaining() > 0 && !self.cursor.is_keys_only() && bytes > budget.frame_bytes();
        if self.next.is_some() || !is_useful || !budget.has_room_for(bytes) {
            return Ok(());
        }
        let page = self.next_page(source, bytes).await?;
        self.next = Some(self.as_large(&page, budget).map_or_else(|| read_batch(field, page, budget), Next::Large));
        Ok(())
    }

    fn as_large(&self, page: &Page, budget: &ResponseBudget) -> Option<Version> {
        let [(version, record)] = &page[..] else { return None };
        (record.size() > budget.frame_bytes() && !self.cursor.is_keys_only()).then_some(*version)
    }

    /// Reads all remaining records.
    pub(crate) async fn read_to_end(mut self, source: &Arc<Source>) -> Result<Vec<Record>, Error> {
        let bytes = source.context.response_budget.frame_bytes();
        let mut records = load(self.next_page(source, bytes).await?).await?;
        while !self.is_finished() {
            tokio::task::yield_now().await;
            records.extend(load(self.next_page(source, bytes).await?).await?);
        }
        Ok(records)
    }

    async fn next_page(&mut self, source: &Arc<Source>, bytes_max: usize) -> Result<Page, Error> {
        loop {
            source.context.wait_for_index().await?;
            let window = self.window.as_ref().map(Parked::get);
            let was_evicted = matches!(window, Some(None));
            if let Some(window) = window.flatten() {
                self.cursor.restore_window(window);
            }
            if self.cursor.needs_sort() {
                self.window = None;
                self.cursor.sort(&source.view()?, &inline_budget());
            }
            if self.cursor.needs_sort() {
                Box::pin(self.sort_on_pool(source, was_evicted)).await?;
                continue;
            }
            let page = self.cursor.next_page(&source.view()?, bytes_max, &inline_budget());
            self.park_window(source);
            if !page.is_empty() || self.cursor.remaining() == 0 {
                self.read_bytes += page.iter().map(|(_, record)| record.size()).sum::<usize>();
                return Ok(page);
            }
            // The cursor is passing many deleted or filtered keys.
            tokio::task::yield_now().await;
        }
    }

    async fn sort_on_pool(&mut self, source: &Arc<Source>, needs_turn: bool) -> Result<(), Error> {
        let turn =
            needs_turn.then(|| source.context.response_budget.turns().wait_for_turn(self.cursor.window_bytes_max()));
        let turn = OptionFuture::from(turn).await;
        let mut cursor = self.cursor.clone();
        let shared_source = source.clone();
        source.context.wait_for_index().await?;
        let is_long = self.cursor.keys_in_range(&source.view()?) > SHORT_SORT_KEYS_MAX;
        let sort = source.context.offload(is_long, move |budget| {
            cursor.sort(&shared_source.view()?, budget);
            // A stalled client may not poll for the result.
            let window = cursor.take_window();
            let parked = match turn {
                Some(turn) => {
                    turn.put(window);
                    turn
                }
                None => shared_source.context.response_budget.cache().park(window),
            };
            Ok((cursor, Some(parked)))
        });
        (self.cursor, self.window) = sort.await?;
        Ok(())
    }

    fn park_window(&mut self, source: &Source) {
        let window = self.cursor.take_window();
        if self.window.is_none() && !window.is_empty() {
            self.window = Some(source.context.response_budget.cache().park(window));
        }
    }
}

fn memory_bytes(page: &Page) -> usize {
    page.iter().map(|(_, record)| size_of::<RecordRef>() + record.size()).sum()
}

/// Encodes `page` on the blocking pool, and divides it into chunks of whole records.
fn read_batch(field: u32, page: Page, budget: &ResponseBudget) -> Next {
    let charge = budget.charge(memory_bytes(&page));
    let budget = budget.clone();
    Next::Batch(file_reads::read(ReadKind::Records, move || {
        let _charge = charge;
        let records: Vec<_> = page.into_iter().map(|(_, record)| record).collect();
        let mut encoded = budget.attach_charge(encode_records(field, &records).ok()?.into());
        let mut chunks = VecDeque::new();
        let (mut chunk_bytes, chunk_bytes_max) = (0, budget.frame_bytes());
        for bytes in records.iter().map(|record| len_with_header(record.size())) {
            if chunk_bytes > 0 && chunk_bytes + bytes > chunk_bytes_max {
                chunks.push_back(encoded.split_to(std::mem::take(&mut chunk_bytes)));
            }
            chunk_bytes += bytes;
        }
        chunks.push_back(encoded);
        Some(chunks)
    }))
}

async fn load(page: Page) -> Result<Vec<Record>, Error> {
    let records = page.into_iter().map(|(_, record)| record).collect();
    load_records(records).await.map_err(|_| raft::Error::Stopped.into())
}

impl Chunk {
    /// Returns the encoded size as a repeated field.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Records(records) => records.iter().map(|record| len_with_header(record.size())).sum(),
            Self::Encoded(bytes) => bytes.len(),
            Self::Large(version) => len_with_header(version.size as usize),
        }
    }

    /// Appends the chunk to `frame` as the repeated `field`. Of a large record, it appends only the tag
    /// and the length, and returns the rest.
    pub(crate) fn encode(&self, field: u32, frame: &mut BytesMut) -> Option<LargeRecord> {
        match self {
            Self::Records(records) => {
                frame.reserve(self.bytes());
                for record in records {
                    put_field_header(field, record.size(), frame);
                    frame.extend_from_slice(record.as_bytes());
                }
                None
            }
            Self::Encoded(bytes) => {
                frame.extend_from_slice(bytes);
                None
            }
            Self::Large(version) => {
                put_field_header(field, version.size as usize, frame);
                Some(LargeRecord::new(*version))
            }
        }
    }
}

/// Returns the next frame of a large record of `source`, and the rest if there is one.
pub(crate) async fn next_piece(record: LargeRecord, source: &Source) -> Result<(Bytes, Option<LargeRecord>), Error> {
    let locate = |version| async move {
        source.context.wait_for_index().await?;
        Ok(source.view()?.locate(version))
    };
    record.next_frame(&source.context.response_budget, locate).await
}

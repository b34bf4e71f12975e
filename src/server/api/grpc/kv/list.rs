//! Reads the records of a [`Cursor`] for a task that must not block, one frame at a time. Used by
//! `reply` and `stream`.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kelson_base::proto::txn::{len_with_header, put_field_header};
use kelson_base::proto::{Record, RecordRef, Version, load_records};
use kelson_store::state::Cursor;

use super::reads::{SHORT_SORT_KEYS_MAX, Source, inline_budget};
use crate::api::grpc::Error;
use crate::api::grpc::limits::large_record::LargeRecord;
use crate::api::grpc::limits::response_cache::Parked;
use crate::raft;

/// A cursor whose sort result waits in the response cache.
pub(crate) struct ListReader {
    cursor: Cursor,
    window: Option<Parked>,
}

/// The next records of a list.
pub(crate) enum Chunk {
    /// Records that fit into one frame.
    Records(Vec<Record>),
    /// One record that does not.
    Large(Version),
}

impl ListReader {
    pub(crate) fn new(cursor: Cursor) -> Self {
        Self { cursor, window: None }
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.cursor.remaining() == 0
    }

    /// Reads the next chunk, which is empty only at the end.
    pub(crate) async fn next_chunk(&mut self, source: &Arc<Source>) -> Result<Chunk, Error> {
        let budget = &source.context.response_budget;
        let page = self.next_page(source).await?;
        if let [(version, record)] = &page[..]
            && record.size() > budget.frame_bytes()
            && !self.cursor.is_keys_only()
        {
            return Ok(Chunk::Large(*version));
        }
        // Many responses may wait for the disk at once, before any has a frame to be charged for.
        let _charge = budget.charge(page.iter().map(|(_, record)| size_of::<RecordRef>() + record.size()).sum());
        load(page).await.map(Chunk::Records)
    }

    /// Reads all remaining records.
    pub(crate) async fn read_to_end(mut self, source: &Arc<Source>) -> Result<Vec<Record>, Error> {
        let mut records = load(self.next_page(source).await?).await?;
        while !self.is_finished() {
            tokio::task::yield_now().await;
            records.extend(load(self.next_page(source).await?).await?);
        }
        Ok(records)
    }

    async fn next_page(&mut self, source: &Arc<Source>) -> Result<Vec<(Version, RecordRef)>, Error> {
        let budget = &source.context.response_budget;
        loop {
            source.context.wait_for_index().await?;
            if let Some(window) = self.window.take().and_then(Parked::take) {
                self.cursor.restore_window(window);
            }
            if self.cursor.needs_sort() {
                self.cursor.sort(&source.view()?, &inline_budget());
            }
            if self.cursor.needs_sort() {
                Box::pin(self.sort_on_pool(source)).await?;
                continue;
            }
            let page = self.cursor.next_page(&source.view()?, budget.frame_bytes(), &inline_budget());
            self.park_window(source);
            if !page.is_empty() || self.is_finished() {
                return Ok(page);
            }
            // The cursor is passing many deleted or filtered keys.
            tokio::task::yield_now().await;
        }
    }

    async fn sort_on_pool(&mut self, source: &Arc<Source>) -> Result<(), Error> {
        let mut sorted = Self::new(self.cursor.clone());
        let shared_source = source.clone();
        let is_long = self.cursor.keys_in_range(&source.view()?) > SHORT_SORT_KEYS_MAX;
        let sort = source.context.offload(is_long, move |budget| {
            sorted.cursor.sort(&shared_source.view()?, budget);
            // A stalled client may not poll for the result.
            sorted.park_window(&shared_source);
            Ok(sorted)
        });
        *self = sort.await?;
        Ok(())
    }

    fn park_window(&mut self, source: &Source) {
        let window = self.cursor.take_window();
        self.window = (!window.is_empty()).then(|| source.context.response_budget.cache().park(window));
    }
}

async fn load(page: Vec<(Version, RecordRef)>) -> Result<Vec<Record>, Error> {
    let records = page.into_iter().map(|(_, record)| record).collect();
    load_records(records).await.map_err(|_| raft::Error::Stopped.into())
}

impl Chunk {
    /// Returns the encoded size as a repeated field.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Records(records) => records.iter().map(|record| len_with_header(record.size())).sum(),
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

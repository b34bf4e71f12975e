//! Sends a record that is larger than a frame. Used by the encoders of responses.
//!
//! While the response budget has room, the record goes out whole and without a copy. Otherwise it goes
//! out in pieces and waits in the response cache, so that a stalled client holds only one piece. A
//! record that has been evicted is loaded again only in its turn.

use std::time::Duration;

use bytes::Bytes;
use kelson_base::file_reads::{self, ReadKind};
use kelson_base::proto::{Record, RecordRef, Version};
use kelson_store::response_cache::Parked;

use super::response_budget::ResponseBudget;
use crate::api::grpc::Error;
use crate::raft;

/// A new response waits this long for a turn, which saves it a second load if many are in flight.
const FIRST_WAIT_MAX: Duration = Duration::from_millis(250);
/// A smaller record is cheap to load twice, so its new response does not wait.
const FIRST_WAIT_BYTES_MIN: usize = 256 << 10;

/// The unsent part of a record.
#[derive(Debug)]
pub(crate) struct LargeRecord {
    version: Version,
    sent_bytes: usize,
    parked: Option<Parked>,
}

struct RecordBytes(Record);

impl AsRef<[u8]> for RecordBytes {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl LargeRecord {
    /// Starts at the first byte of the record of `version`.
    pub(crate) fn new(version: Version) -> Self {
        Self { version, sent_bytes: 0, parked: None }
    }

    /// Returns the next frame, and the rest if there is one. `locate` finds the record again.
    ///
    /// # Errors
    /// Fails if `locate` does, or if the record is unreadable.
    pub(crate) async fn next_frame<Located: Future<Output = Result<RecordRef, Error>>>(
        mut self,
        budget: &ResponseBudget,
        locate: impl FnOnce(Version) -> Located,
    ) -> Result<(Bytes, Option<Self>), Error> {
        if let Some(bytes) = self.parked.as_ref().and_then(Parked::get) {
            return Ok(self.split(bytes, budget));
        }
        let bytes = self.version.size as usize;
        let turn = budget.turns().wait_for_turn(bytes);
        self.parked = match self.sent_bytes {
            0 if bytes < FIRST_WAIT_BYTES_MIN => None,
            0 => tokio::time::timeout(FIRST_WAIT_MAX, turn).await.ok(),
            _ => Some(turn.await),
        };
        let record = locate(self.version).await?;
        if let Some(record) = record.try_load() {
            return Ok(self.begin_turn(record, budget));
        }
        // Split on the reading thread, because a stalled client may not poll for the result.
        let budget = budget.clone();
        let read = move || record.load().map(|record| self.begin_turn(record, &budget));
        let result = file_reads::read(ReadKind::Records, read).await;
        result.ok().and_then(Result::ok).ok_or(raft::Error::Stopped.into())
    }

    fn begin_turn(self, record: Record, budget: &ResponseBudget) -> (Bytes, Option<Self>) {
        let record = Bytes::from_owner(RecordBytes(record));
        if let Some(parked) = &self.parked {
            parked.put(record.clone());
        }
        self.split(record, budget)
    }

    fn split(mut self, record: Bytes, budget: &ResponseBudget) -> (Bytes, Option<Self>) {
        if budget.has_room_for(record.len()) {
            return (budget.attach_charge(record).slice(self.sent_bytes..), None);
        }
        let end = record.len().min(self.sent_bytes + budget.frame_bytes());
        let piece = budget.attach_charge(Bytes::copy_from_slice(&record[self.sent_bytes..end]));
        if end == record.len() {
            return (piece, None);
        }
        self.sent_bytes = end;
        self.parked.get_or_insert_with(|| budget.cache().park(record));
        (piece, Some(self))
    }
}

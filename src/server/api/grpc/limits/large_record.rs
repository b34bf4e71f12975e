//! Sends a record that is larger than a frame. Used by the encoders of responses.
//!
//! While the response budget has room, the record goes out whole and without a copy. Otherwise it goes
//! out in pieces and waits in the response cache, so that a stalled client holds only one piece.

use bytes::Bytes;
use kelson_base::file_reads::{self, ReadKind};
use kelson_base::proto::{Record, RecordRef, Version};

use super::response_budget::ResponseBudget;
use super::response_cache::Parked;
use crate::api::grpc::Error;
use crate::raft;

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
        if let Some(bytes) = self.parked.take().and_then(Parked::take) {
            return Ok(self.split(bytes, budget));
        }
        if self.sent_bytes > 0 {
            budget.cache().wait_to_reload(self.version.size as usize).await;
        }
        let record = locate(self.version).await?;
        if let Some(record) = record.try_load() {
            return Ok(self.split(Bytes::from_owner(RecordBytes(record)), budget));
        }
        // Split on the reading thread, because a stalled client may not poll for the result.
        let budget = budget.clone();
        let read = move || record.load().map(|record| self.split(Bytes::from_owner(RecordBytes(record)), &budget));
        let result = file_reads::read(ReadKind::Records, read).await;
        result.ok().and_then(Result::ok).ok_or(raft::Error::Stopped.into())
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
        self.parked = Some(budget.cache().park(record));
        (piece, Some(self))
    }
}

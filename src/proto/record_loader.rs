//! Loads [stored](Record::stored) records for a task that must not block. Used where responses and
//! watch events are sent.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::sync::oneshot;
use tonic::Status;

use super::{Record, RecordRef};
use crate::base::file_reads::{self, ReadKind};

/// The record bytes that one poll loads from the caches, which takes up to a millisecond.
const INLINE_BYTES_MAX: usize = 256 << 10;
/// The fixed cost of loading a record, in bytes.
const RECORD_COST_BYTES: usize = 384;

/// Replaces stored records with their content: inline if they are cached, and otherwise on the
/// blocking pool.
#[derive(Default)]
pub struct Loader(Option<oneshot::Receiver<io::Result<Vec<Record>>>>);

impl Loader {
    /// Loads all `records`. After `Pending`, the caller must pass the same records again.
    ///
    /// # Errors
    /// Fails if a record is unreadable, which stops the member.
    pub fn poll_load<'a>(
        &mut self,
        cx: &mut Context<'_>,
        records: impl Iterator<Item = &'a mut Record>,
    ) -> Poll<Result<(), Status>> {
        let stored = records.filter(|record| record.is_stored());
        if let Some(read) = &mut self.0 {
            let loaded = ready!(Pin::new(read).poll(cx));
            self.0 = None;
            let Ok(Ok(loaded)) = loaded else { return Poll::Ready(Err(unreadable_status())) };
            stored.zip(loaded).for_each(|(record, loaded)| *record = loaded);
            return Poll::Ready(Ok(()));
        }
        let (mut missing, mut bytes) = (Vec::new(), 0);
        for record in stored {
            // A failed attempt starts readahead, so the reads of the missing records overlap.
            match (bytes < INLINE_BYTES_MAX).then(|| record.try_load()).flatten() {
                Some(loaded) => *record = loaded,
                None => missing.push(record.clone()),
            }
            bytes += RECORD_COST_BYTES + record.size();
        }
        if missing.is_empty() {
            return Poll::Ready(Ok(()));
        }
        self.0 = Some(file_reads::read(ReadKind::Records, move || missing.iter().map(Record::load).collect()));
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Like [`Loader::poll_load`], as a future.
    ///
    /// # Errors
    /// See [`Loader::poll_load`].
    pub async fn load(mut records: Vec<&mut Record>) -> Result<(), Status> {
        let mut loader = Self::default();
        poll_fn(|cx| loader.poll_load(cx, records.iter_mut().map(|record| &mut **record))).await
    }
}

/// Loads `records`: inline if they are cached, and otherwise on the blocking pool.
///
/// # Errors
/// Fails if a record is unreadable.
pub async fn load_records(mut records: Vec<RecordRef>) -> Result<Vec<Record>, Status> {
    let mut bytes = 0;
    for record in records.iter_mut().filter(|record| record.is_stored()) {
        // A failed attempt starts readahead, so the reads of the missing records overlap.
        if let Some(loaded) = record.try_load() {
            *record = RecordRef::Loaded(loaded);
        }
        bytes += RECORD_COST_BYTES + record.size();
        if bytes >= INLINE_BYTES_MAX {
            break;
        }
    }
    let must_wait = records.iter().any(RecordRef::is_stored);
    let load = move || records.iter().map(RecordRef::load).collect::<io::Result<_>>().ok();
    let loaded = if must_wait { file_reads::read(ReadKind::Records, load).await.ok().flatten() } else { load() };
    loaded.ok_or_else(unreadable_status)
}

/// Returns the status for a request that needed an unreadable record. Clients retry it elsewhere.
pub fn unreadable_status() -> Status {
    Status::unavailable("etcdserver: server stopped")
}

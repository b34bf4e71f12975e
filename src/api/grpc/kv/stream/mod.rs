//! Response stream of the KV service's `RangeStream`: a range at a fixed revision, read in chunks.
//!
//! There is no read-ahead; HTTP/2 flow control decides when the next chunk is read. Each chunk
//! takes a new view and reads at the stream's revision, so a slow client holds one chunk and pins
//! nothing in the store. If that revision is compacted, the stream fails, as in etcd. An expensive
//! chunk, such as one that follows a million tombstones, is read on the blocking pool.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use pb::range_request::{SortOrder, SortTarget};
use tokio_stream::Stream;
use tonic::Status;

use super::{Error, INLINE_STEPS};
use crate::base::blocking::{Pool, PoolError};
use crate::proto::Loader;
use crate::proto::{Record, etcdserverpb as pb};
use crate::state::{self, ReadBudget, Store, View};

/// Target size of a message's records. A larger record is sent in a message of its own.
const MESSAGE_BYTES: usize = 512 * 1024;
/// Maximum number of records per message.
const MESSAGE_KEYS_MAX: usize = 10_000;
/// Records in the first message of a descending stream. Small, because record sizes are not known
/// yet.
const DESCEND_KEYS_FIRST: usize = 10;
/// Maximum factor by which the record count grows from one descending message to the next.
const DESCEND_GROWTH_MAX: usize = 8;

/// A stream of `RangeStreamResponse`. Only the last message has `header`, `more` and `count`.
pub struct RangeStream {
    reads: Pool,
    state: State,
    /// The next message, while its records are being loaded.
    next: Option<pb::RangeResponse>,
    loader: Loader,
}

enum State {
    /// No read is in progress.
    Idle(Box<Cursor>),
    /// The blocking pool is reading the next message.
    Offloaded(PendingRead),
    Done,
}

/// An offloaded read, which returns the cursor along with the message.
type PendingRead = Pin<Box<dyn Future<Output = Result<(Box<Cursor>, NextMessage), PoolError>> + Send>>;

/// The next message, or `None` at the end of the stream.
type NextMessage = Result<Option<pb::RangeResponse>, state::Error>;

/// A stream's position in its range.
struct Cursor {
    store: Arc<Store>,
    /// The unread part of the range. `key` or `range_end` advances; `revision` is fixed.
    request: pb::RangeRequest,
    remaining_keys: usize,
    /// Key limit for the next message of a descending stream.
    descend_keys: usize,
    /// The last message, without its records. `None` once it has been sent.
    last: Option<pb::RangeResponse>,
}

impl RangeStream {
    /// Starts a stream for a request that has already been validated. `authorize` rechecks
    /// permissions once the view is taken, and `header` builds the response header for a revision.
    pub(super) async fn start(
        store: &Arc<Store>,
        reads: &Pool,
        authorize: impl Fn(&Store, &pb::RangeRequest) -> Result<(), state::Error> + Send + 'static,
        header: impl Fn(i64) -> pb::ResponseHeader + Send + 'static,
        request: pb::RangeRequest,
    ) -> Result<Self, Error> {
        let budget = ReadBudget::new(INLINE_STEPS);
        let cursor = Cursor::start(store.clone(), &authorize, &header, request.clone(), Some(&budget));
        let cursor = if budget.is_exhausted() {
            let store = store.clone();
            reads.run(move || Cursor::start(store, &authorize, &header, request, None)).await?
        } else {
            cursor
        };
        Ok(Self { reads: reads.clone(), state: State::Idle(Box::new(cursor?)), next: None, loader: Loader::default() })
    }
}

impl Cursor {
    fn start(
        store: Arc<Store>,
        authorize: &impl Fn(&Store, &pb::RangeRequest) -> Result<(), state::Error>,
        header: &impl Fn(i64) -> pb::ResponseHeader,
        mut request: pb::RangeRequest,
        budget: Option<&ReadBudget>,
    ) -> Result<Self, state::Error> {
        let view = store.view();
        // Authorize after taking the view, so that the client sees nothing written after its
        // permission was revoked.
        authorize(&store, &request)?;
        if request.revision <= 0 {
            request.revision = view.revision();
        }
        // Counting also checks that the revision is readable.
        let count = read(&view, &pb::RangeRequest { count_only: true, ..request.clone() }, budget)?.count;
        let limited_count = if request.limit > 0 { count.min(request.limit) } else { count };
        let remaining_keys =
            if request.count_only { 0 } else { usize::try_from(limited_count).expect("a count is not negative") };
        let more = !request.count_only && limited_count < count;
        let last = pb::RangeResponse { header: Some(header(view.revision())), kvs: Vec::new(), more, count };
        Ok(Self { store, request, remaining_keys, descend_keys: DESCEND_KEYS_FIRST, last: Some(last) })
    }

    /// Reads the next message. If the budget runs out, the cursor does not advance and the caller
    /// must discard the result.
    fn next_message(&mut self, budget: Option<&ReadBudget>) -> NextMessage {
        if self.last.is_none() {
            return Ok(None);
        }
        let kvs = if self.remaining_keys == 0 { Vec::new() } else { self.read_chunk(budget)? };
        if budget.is_some_and(ReadBudget::is_exhausted) {
            return Ok(None);
        }
        self.remaining_keys -= kvs.len();
        if self.remaining_keys > 0 {
            return Ok(Some(pb::RangeResponse { kvs, ..Default::default() }));
        }
        Ok(self.last.take().map(|last| pb::RangeResponse { kvs, ..last }))
    }

    /// Reads at least one record and advances the request's bounds past the records read.
    fn read_chunk(&mut self, budget: Option<&ReadBudget>) -> Result<Vec<Record>, state::Error> {
        let view = self.store.view();
        let records = match (self.request.sort_order(), self.request.sort_target()) {
            (SortOrder::Descend, _) => self.read_descending(&view, budget),
            (SortOrder::Ascend, _) | (SortOrder::None, SortTarget::Key) => self.read_ascending(&view, budget),
            // Given a sort target without an order, etcd applies the limit and then sorts. That
            // requires a single read.
            (SortOrder::None, SortTarget::Version | SortTarget::Create | SortTarget::Mod | SortTarget::Value) => {
                read(&view, &self.request, budget).map(|response| response.kvs)
            }
        }?;
        assert!(
            (1..=self.remaining_keys).contains(&records.len()) || budget.is_some_and(ReadBudget::is_exhausted),
            "{} counted keys remain at this revision, but {} were read",
            self.remaining_keys,
            records.len()
        );
        Ok(records)
    }

    fn read_ascending(&mut self, view: &View, budget: Option<&ReadBudget>) -> Result<Vec<Record>, state::Error> {
        let keys_max = self.remaining_keys.min(MESSAGE_KEYS_MAX);
        let page = view.page(&self.request, keys_max, MESSAGE_BYTES, budget)?;
        if let Some(next) = page.next.filter(|_| !budget.is_some_and(ReadBudget::is_exhausted)) {
            self.request.key = next;
        }
        Ok(page.records)
    }

    fn read_descending(&mut self, view: &View, budget: Option<&ReadBudget>) -> Result<Vec<Record>, state::Error> {
        let keys_max = self.remaining_keys.min(self.descend_keys);
        let limit = i64::try_from(keys_max).expect("the key limit fits in i64");
        let records = read(view, &pb::RangeRequest { limit, ..self.request.clone() }, budget)?.kvs;
        if budget.is_some_and(ReadBudget::is_exhausted) {
            return Ok(records);
        }
        let bytes: usize = records.iter().map(|record| record.size()).sum();
        let estimated_keys = keys_max * MESSAGE_BYTES / bytes.max(1);
        self.descend_keys = estimated_keys.clamp(1, MESSAGE_KEYS_MAX.min(keys_max * DESCEND_GROWTH_MAX));
        if let Some(last) = records.last() {
            self.request.range_end = Bytes::copy_from_slice(last.key());
        }
        Ok(records)
    }
}

fn read(
    view: &View,
    request: &pb::RangeRequest,
    budget: Option<&ReadBudget>,
) -> Result<pb::RangeResponse, state::Error> {
    budget.map_or_else(|| view.range(request), |budget| view.range_with_budget(request, budget))
}

impl Stream for RangeStream {
    type Item = Result<pb::RangeStreamResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let mut message = loop {
            if let Some(next) = this.next.take() {
                break Ok(Some(next));
            }
            match std::mem::replace(&mut this.state, State::Done) {
                State::Idle(mut cursor) => {
                    let budget = ReadBudget::new(INLINE_STEPS);
                    let message = cursor.next_message(Some(&budget));
                    if !budget.is_exhausted() {
                        this.state = State::Idle(cursor);
                        break message.map_err(Error::from);
                    }
                    let reads = this.reads.clone();
                    let pending = async move {
                        let read = move || {
                            let message = cursor.next_message(None);
                            (cursor, message)
                        };
                        reads.run_in_task(read).await
                    };
                    this.state = State::Offloaded(Box::pin(pending));
                }
                State::Offloaded(mut pending) => match pending.as_mut().poll(cx) {
                    Poll::Ready(Ok((cursor, message))) => {
                        this.state = State::Idle(cursor);
                        break message.map_err(Error::from);
                    }
                    Poll::Ready(Err(error)) => break Err(error.into()),
                    Poll::Pending => {
                        this.state = State::Offloaded(pending);
                        return Poll::Pending;
                    }
                },
                State::Done => return Poll::Ready(None),
            }
        };
        if let Ok(Some(next)) = &mut message
            && this.loader.poll_load(cx, next.kvs.iter_mut())?.is_pending()
        {
            this.next = Some(std::mem::take(next));
            return Poll::Pending;
        }
        if message.is_err() {
            this.state = State::Done;
        }
        let wrap = |response| pb::RangeStreamResponse { range_response: Some(response) };
        Poll::Ready(message.map_err(Status::from).transpose().map(|message| message.map(wrap)))
    }
}

#[cfg(test)]
mod tests;

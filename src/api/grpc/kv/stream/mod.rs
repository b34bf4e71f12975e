//! The answer to `RangeStream`: one revision's range, read piece by piece while the client takes it.
//!
//! Nothing is read ahead: HTTP/2's flow control asks for the next message only when there is room for it. Each piece
//! takes its own view at the revision of the first, so that a slow client holds one piece of the range and keeps
//! nothing of the store alive; a compaction that overtakes it ends its stream as compacted, as in etcd. A piece that takes
//! long to find, behind a million removed keys perhaps, is read by a helper thread.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio_stream::Stream;
use tonic::Status;

use super::{Error, INLINE_STEPS};
use crate::base::blocking::{Pool, PoolError};
use crate::proto::{Record, etcdserverpb as pb};
use crate::state::{self, ReadBudget, Store, View};
use pb::range_request::{SortOrder, SortTarget};

/// A message's records, in bytes; a single larger record still makes one message.
const MESSAGE_BYTES: usize = 512 * 1024;
/// A message's records.
const MESSAGE_KEYS_MAX: usize = 10_000;
/// Records of a descending stream's first message; how large they are is only known once they are read.
const DESCEND_KEYS_FIRST: usize = 10;
/// How much longer than the last a descending stream's message may be, in records.
const DESCEND_GROWTH_MAX: usize = 8;

/// A stream of `RangeStreamResponse`; header, `more` and `count` come with the last.
pub struct RangeStream {
    reads: Pool,
    state: State,
}

enum State {
    /// Between two messages.
    Idle(Box<Cursor>),
    /// A helper thread reads the next one.
    Offloaded(PendingRead),
    Done,
}

/// A walk that comes back with its next message.
type PendingRead = Pin<Box<dyn Future<Output = Result<(Box<Cursor>, NextMessage), PoolError>> + Send>>;

/// What a message is, `None` behind the last.
type NextMessage = Result<Option<pb::RangeResponse>, state::Error>;

/// How far a stream has come.
struct Cursor {
    store: Arc<Store>,
    /// `key` or `range_end` moves behind what was sent; `revision` is the one that is read, whatever happens.
    request: pb::RangeRequest,
    /// Keys still to be sent.
    remaining_keys: usize,
    /// Keys of the next message at most, of a descending stream.
    descend_keys: usize,
    /// The last message without its records; `None` once it is sent.
    last: Option<pb::RangeResponse>,
}

impl RangeStream {
    /// Starts a stream over the store as it is now; the request passed [`super::check::range_stream`]. `permit` says whether it is
    /// still allowed when the state is looked at, and `header` makes the header for a revision.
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
        Ok(Self { reads: reads.clone(), state: State::Idle(Box::new(cursor?)) })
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
        // Behind the view, so that nothing is shown that was written after a permission was taken.
        authorize(&store, &request)?;
        if request.revision <= 0 {
            request.revision = view.revision();
        }
        // Also says whether the revision can be read at all.
        let count = read(&view, &pb::RangeRequest { count_only: true, ..request.clone() }, budget)?.count;
        let limited_count = if request.limit > 0 { count.min(request.limit) } else { count };
        let remaining_keys =
            if request.count_only { 0 } else { usize::try_from(limited_count).expect("a count is not negative") };
        let more = !request.count_only && limited_count < count;
        let last = pb::RangeResponse { header: Some(header(view.revision())), kvs: Vec::new(), more, count };
        Ok(Self { store, request, remaining_keys, descend_keys: DESCEND_KEYS_FIRST, last: Some(last) })
    }

    /// The next message. When the budget is spent it is worth nothing, and the walk stands where it stood.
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

    /// Reads the next records, at least one, and moves the request's bounds behind them.
    fn read_chunk(&mut self, budget: Option<&ReadBudget>) -> Result<Vec<Record>, state::Error> {
        let view = self.store.view();
        let records = match (self.request.sort_order(), self.request.sort_target()) {
            (SortOrder::Descend, _) => self.read_descending(&view, budget),
            (SortOrder::Ascend, _) | (SortOrder::None, SortTarget::Key) => self.read_ascending(&view, budget),
            // etcd takes a target without an order, which sorts what was limited: only all of it at once can.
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
        let message = loop {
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
        if message.is_err() {
            this.state = State::Done;
        }
        let wrap = |response| pb::RangeStreamResponse { range_response: Some(response) };
        Poll::Ready(message.map_err(Status::from).transpose().map(|message| message.map(wrap)))
    }
}

#[cfg(test)]
mod tests;

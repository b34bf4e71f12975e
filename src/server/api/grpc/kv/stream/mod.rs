//! Response stream of the KV service's `RangeStream`: a range at a fixed revision, in many messages.
//!
//! A message holds the records of one frame, or one larger record. Between two messages the stream
//! does not hold its revision, so it fails if its revision is compacted, as in etcd.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{Stream, stream};
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::txn::{len_with_header, put_field_header};
use kelson_store::state::{self, ReadBudget, Store, View};
use prost::Message;

use super::list::{ListReader, next_piece};
use super::reads::{ReadContext, Source, inline_budget};
use crate::api::grpc::Error;
use crate::api::grpc::limits::large_record::LargeRecord;

/// A stream of `RangeStreamResponse`. Only the last message has `header`, `more` and `count`.
pub struct RangeStream {
    context: Arc<ReadContext>,
    list: ListReader,
    revision: i64,
    /// The last message, without its records. `None` once it has begun.
    last: Option<pb::RangeResponse>,
    /// The rest of the current message: a large record, and the fields after the records.
    large: Option<(LargeRecord, Arc<Source>)>,
    tail: Bytes,
}

impl RangeStream {
    /// Starts a stream for a request that has already been validated. `authorize` rechecks
    /// permissions once the view is taken, and `header` builds the response header for a revision.
    pub(super) async fn start(
        context: &Arc<ReadContext>,
        authorize: impl Fn(&Store, &pb::RangeRequest) -> Result<(), state::Error> + Send + 'static,
        header: impl Fn(i64) -> pb::ResponseHeader + Send + 'static,
        request: pb::RangeRequest,
    ) -> Result<Self, Error> {
        let open = move |context: &Arc<ReadContext>, view: &View, budget: &ReadBudget| {
            // Authorize after taking the view, so that the client sees nothing written after its
            // permission was revoked.
            authorize(&context.store, &request)?;
            let (last, cursor) = view.open_range(&request, budget)?;
            Ok(Self {
                context: context.clone(),
                revision: cursor.revision(),
                list: ListReader::new(cursor),
                last: Some(pb::RangeResponse { header: Some(header(view.revision())), ..last }),
                large: None,
                tail: Bytes::new(),
            })
        };
        let budget = inline_budget();
        let stream = open(context, &context.store.view(), &budget);
        if budget.is_exhausted() { context.offload_new(false, open).await } else { stream }
    }

    /// Yields the messages with their gRPC prefixes, one frame at a time.
    pub(crate) fn into_frames(self) -> impl Stream<Item = Result<Bytes, Error>> + Send {
        stream::try_unfold(self, |mut this| async move { Ok(this.next_frame().await?.map(|frame| (frame, this))) })
    }

    async fn next_frame(&mut self) -> Result<Option<Bytes>, Error> {
        if let Some((record, source)) = self.large.take() {
            let (piece, rest) = next_piece(record, &source).await?;
            self.large = rest.map(|rest| (rest, source));
            return Ok(Some(piece));
        }
        if !self.tail.is_empty() {
            return Ok(Some(std::mem::take(&mut self.tail)));
        }
        if self.last.is_none() {
            return Ok(None);
        }
        self.begin_message().await.map(Some)
    }

    async fn begin_message(&mut self) -> Result<Bytes, Error> {
        self.context.wait_for_index().await?;
        let source = self.hold_revision()?;
        let chunk = self.list.next_chunk(2, &source).await?;
        let mut after_records = self.last.take_if(|_| self.list.is_finished()).unwrap_or_default();
        let before_records = pb::RangeResponse { header: after_records.header.take(), ..Default::default() };
        self.tail = after_records.encode_to_vec().into();
        let len = before_records.encoded_len() + chunk.bytes() + self.tail.len();
        let mut frame = BytesMut::new();
        frame.put_u8(0);
        frame.put_u32(u32::try_from(len_with_header(len)).expect("a record is smaller than a WAL entry"));
        put_field_header(1, len, &mut frame);
        before_records.encode_raw(&mut frame);
        self.large = chunk.encode(2, &mut frame).map(|record| (record, source));
        Ok(frame.freeze())
    }

    fn hold_revision(&self) -> Result<Arc<Source>, Error> {
        let view = self.context.store.view();
        if self.revision < view.compact_revision() && !self.list.is_finished() {
            return Err(state::Error::Compacted.into());
        }
        Ok(self.context.source(self.context.store.hold(&view, self.revision)))
    }
}

#[cfg(test)]
mod tests;

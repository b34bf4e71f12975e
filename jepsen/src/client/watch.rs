//! The watch client. Each watcher has its own gRPC stream and never resumes automatically.

use std::time::Duration;

use tokio::sync::mpsc;
use tonic::Streaming;

use super::{Client, Error, Login, RESPONSE_BYTES_MAX, bytes_of};
use crate::history::protobuf::event_of;
use crate::history::stream::{Message, Watch};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::watch_client::WatchClient;

/// Capacity of a stream's queue of create and progress requests.
const REQUESTS_MAX: usize = 8;
/// IDs of the watches that congest a stream. Their responses are discarded.
const BALLAST_IDS: std::ops::Range<i64> = 1000..1003;
/// Time for their events to fill the server's buffers.
const FILL_TIME: Duration = Duration::from_secs(3);
/// Time for which the stream stays unread after the checked watch was requested.
const CONGESTED_TIME: Duration = Duration::from_millis(500);

/// An open watch.
pub struct Watcher {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
    login: Login,
}

impl Client {
    /// Opens a watch. The timeout applies until the server accepts the stream. If `asks` is set, a
    /// progress request directly follows the create request, before the server can have sent any
    /// events.
    pub async fn watch(&self, watch: &Watch, asks: bool) -> Result<Watcher, Error> {
        self.open_stream([create_of(watch)].into_iter().chain(asks.then(progress_request))).await
    }

    /// Opens a watch while the server cannot send on its stream, as happens to a slow client that
    /// multiplexes watches. Takes seconds, and needs [`Client::connect_with_small_window`].
    pub async fn watch_congested(&self, watch: &Watch) -> Result<Watcher, Error> {
        use pb::watch_request::RequestUnion;
        let ballast = |watch_id| {
            let (key, range_end) = (bytes_of("\0"), bytes_of("\0"));
            let create = pb::WatchCreateRequest { key, range_end, watch_id, ..Default::default() };
            pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
        };
        let watcher = self.open_stream(BALLAST_IDS.map(ballast)).await?;
        tokio::time::sleep(FILL_TIME).await;
        enqueue(&watcher.requests, create_of(watch))?;
        tokio::time::sleep(CONGESTED_TIME).await;
        for watch_id in BALLAST_IDS {
            let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
            enqueue(&watcher.requests, pb::WatchRequest { request_union: Some(cancel) })?;
        }
        Ok(watcher)
    }

    async fn open_stream(&self, mut first: impl Iterator<Item = pb::WatchRequest>) -> Result<Watcher, Error> {
        let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
        first.try_for_each(|request| enqueue(&requests, request))?;
        let mut client = WatchClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
        let responses = self.within(client.watch(stream)).await?.into_inner();
        Ok(Watcher { requests, responses, login: self.login.clone() })
    }
}

impl Watcher {
    /// Waits, without a timeout, for the next response. Its timestamp is left unset. Returns `None`
    /// when the stream closes.
    pub async fn next(&mut self) -> Result<Option<Message>, Error> {
        while let Some(answer) = self.responses.message().await? {
            self.login.discard_if_rejected(&answer.cancel_reason);
            if !BALLAST_IDS.contains(&answer.watch_id) {
                return Ok(Some(message_of(answer)));
            }
        }
        Ok(None)
    }

    /// Requests a progress notification. The request is dropped if the queue is full, and the
    /// server may ignore it.
    pub fn request_progress(&self) {
        // A full queue already holds a progress request. A closed stream is reported by the next
        // read.
        drop(self.requests.try_send(progress_request()));
    }
}

fn enqueue(requests: &mpsc::Sender<pb::WatchRequest>, request: pb::WatchRequest) -> Result<(), Error> {
    requests.try_send(request).map_err(|error| Error::Contract(format!("cannot queue a watch request: {error}")))
}

fn progress_request() -> pb::WatchRequest {
    let ask = pb::watch_request::RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
    pb::WatchRequest { request_union: Some(ask) }
}

/// Builds the create request for `watch`.
pub fn create_of(watch: &Watch) -> pb::WatchRequest {
    use pb::watch_create_request::FilterType;
    let filters = [(watch.no_put, FilterType::Noput), (watch.no_delete, FilterType::Nodelete)];
    let create = pb::WatchCreateRequest {
        key: bytes_of(&watch.key),
        range_end: watch.end.as_deref().map(bytes_of).unwrap_or_default(),
        start_revision: watch.start_revision,
        progress_notify: watch.progress_notify,
        filters: filters.into_iter().filter(|(on, _)| *on).map(|(_, filter)| filter.into()).collect(),
        prev_kv: watch.prev_kv,
        fragment: watch.fragment,
        ..Default::default()
    };
    pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) }
}

/// Converts a watch response from protobuf, leaving the timestamp unset.
pub fn message_of(answer: pb::WatchResponse) -> Message {
    Message {
        t: 0,
        rev: super::revision(answer.header),
        created: answer.created,
        canceled: answer.canceled,
        compact_revision: answer.compact_revision,
        reason: answer.cancel_reason,
        fragment: answer.fragment,
        events: answer.events.into_iter().map(event_of).collect(),
    }
}

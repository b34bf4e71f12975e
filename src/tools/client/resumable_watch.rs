//! A watch that survives connection failures by resuming on the next member after the last revision
//! seen. Used by `watch`, `make-mirror`, `history` and `undo`.

use std::time::Duration;

use kelson_base::proto::etcdserverpb::watch_request::RequestUnion;
use kelson_base::proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Status, Streaming};

use super::{Client, Error};

/// Capacity of a stream's request queue, which holds the create request and progress requests.
const REQUESTS_MAX: usize = 8;

/// A resumable watch on one key range.
pub(crate) struct ResumableWatch {
    /// The request that opens each stream. Its start revision advances with each response.
    create: WatchCreateRequest,
    stream: Option<Stream>,
}

struct Stream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl ResumableWatch {
    /// Creates the watch. The first call to [`Self::next`] opens the stream.
    pub(crate) fn new(create: WatchCreateRequest) -> Self {
        Self { create, stream: None }
    }

    /// Returns the next response, skipping creation acknowledgments. A canceled response is the
    /// last one. This method is cancel safe.
    pub(crate) async fn next(&mut self, client: &Client) -> Result<WatchResponse, Error> {
        loop {
            let Some(stream) = &mut self.stream else {
                match Stream::open(client, self.create.clone()).await {
                    Ok(stream) => self.stream = Some(stream),
                    Err(status) => fail_over(client, status).await?,
                }
                continue;
            };
            match stream.responses.message().await {
                Ok(Some(response)) => {
                    self.advance(&response);
                    if response.canceled || !response.created {
                        return Ok(response);
                    }
                }
                Ok(None) => self.stream = None,
                Err(status) => {
                    self.stream = None;
                    fail_over(client, status).await?;
                }
            }
        }
    }

    /// Moves the resume revision past `response`.
    fn advance(&mut self, response: &WatchResponse) {
        let last_revision = match response.events.last().and_then(|event| event.kv.as_ref()) {
            // The next fragment may continue the same revision.
            Some(last) if response.fragment => last.mod_revision() - 1,
            Some(last) => last.mod_revision(),
            // Either the watch started at the current revision, or this is a progress notification.
            None if self.create.start_revision == 0 || !response.created => {
                response.header.map_or(0, |header| header.revision)
            }
            None => return,
        };
        self.create.start_revision = self.create.start_revision.max(last_revision + 1);
    }

    /// Requests a progress notification. The request is dropped if the queue is full, because a
    /// notification is then already pending.
    pub(crate) fn request_progress(&self) {
        if let Some(Stream { requests, .. }) = &self.stream {
            drop(requests.try_send(request(RequestUnion::ProgressRequest(WatchProgressRequest {}))));
        }
    }
}

impl Stream {
    async fn open(client: &Client, create: WatchCreateRequest) -> Result<Self, Status> {
        let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
        let sent = requests.try_send(request(RequestUnion::CreateRequest(create)));
        sent.expect("a new channel has capacity");
        let session = client.session();
        let mut request = session.request(ReceiverStream::new(receiver));
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let responses = session.watch().watch(request).await?.into_inner();
        Ok(Self { requests, responses })
    }
}

fn request(union: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(union) }
}

/// Delay before trying the next member.
const FAILOVER_DELAY: Duration = Duration::from_millis(100);

/// Reconnects to another member if `status` is transient, retrying indefinitely. Returns any other
/// error.
async fn fail_over(client: &Client, status: Status) -> Result<(), Error> {
    let error = Error::Refused(status);
    if !error.is_transient() {
        return Err(error);
    }
    loop {
        // A member without a leader rejects the watch immediately, so avoid a busy loop.
        tokio::time::sleep(FAILOVER_DELAY).await;
        if client.reconnect().await.is_ok() {
            return Ok(());
        }
    }
}

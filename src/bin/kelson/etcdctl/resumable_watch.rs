//! What happens to a range of keys, as it comes, for as long as somebody wants it: where a connection breaks, it goes
//! on with the next member at the revision where it was.

use std::time::Duration;

use kelson::proto::etcdserverpb::watch_request::RequestUnion;
use kelson::proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Status, Streaming};

use super::client::{Client, Error};

/// Requests that wait to be sent on one stream: to begin, and for progress.
const REQUESTS_MAX: usize = 8;

/// Of one range.
pub struct ResumableWatch {
    /// What is asked for when a stream begins; the revision moves on with what has come.
    create: WatchCreateRequest,
    stream: Option<Stream>,
}

struct Stream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl ResumableWatch {
    /// As the request says.
    pub fn new(create: WatchCreateRequest) -> Self {
        Self { create, stream: None }
    }

    /// The next answer, but for the first, which only says that there will be more. One that was canceled is the last.
    /// May be dropped and called again.
    pub async fn next(&mut self, client: &Client) -> Result<WatchResponse, Error> {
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

    /// Where to go on after this answer.
    fn advance(&mut self, response: &WatchResponse) {
        let last_revision = match response.events.last().and_then(|event| event.kv.as_ref()) {
            Some(last) => last.mod_revision(),
            // From now on was asked for, or the member says how far it has looked.
            None if self.create.start_revision == 0 || !response.created => {
                response.header.map_or(0, |header| header.revision)
            }
            None => return,
        };
        self.create.start_revision = self.create.start_revision.max(last_revision + 1);
    }

    /// Has the member say how far it is. Whoever was asked so often that he cannot take more will say it anyway.
    pub fn request_progress(&self) {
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

/// Before another member is asked.
const FAILOVER_DELAY: Duration = Duration::from_millis(100);

/// Turns to the next member, if another one may do what this one does not. Somebody will answer one day.
async fn fail_over(client: &Client, status: Status) -> Result<(), Error> {
    let error = Error::Refused(status);
    if !error.is_transient() {
        return Err(error);
    }
    loop {
        // Who knows no leader says so at once.
        tokio::time::sleep(FAILOVER_DELAY).await;
        if client.reconnect().await.is_ok() {
            return Ok(());
        }
    }
}

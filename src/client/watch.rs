//! A watch: what changes, one event at a time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use tonic::{Status, Streaming};

use super::{ChannelPool, Error, Route, revision};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::watch_client::WatchClient;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::mvccpb;
use crate::proto::mvccpb::event::EventType;

/// Between two attempts to go on when no member answers.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The key.
    pub key: Bytes,
    /// Its new value; `None` if it was deleted.
    pub value: Option<Bytes>,
    /// The revision that changed it.
    pub revision: i64,
}

impl From<mvccpb::Event> for Event {
    fn from(event: mvccpb::Event) -> Self {
        let is_put = event.r#type() == EventType::Put;
        let record = event.kv.unwrap_or_default();
        Self {
            key: Bytes::copy_from_slice(record.key()),
            value: is_put.then(|| Bytes::copy_from_slice(record.value())),
            revision: record.mod_revision(),
        }
    }
}

/// Changes as they come, each once and in order. It ends when it is dropped.
///
/// When its member ends, is paused or cut off, it goes on at the one that the client's calls go to by then, or at the same one when that is
/// back, and misses nothing.
pub struct Watch {
    route: Route,
    /// What is watched, from the first revision on that has not come yet; 0 until a member has said which that is.
    request: pb::WatchCreateRequest,
    /// Where it watches now.
    stream: Option<(Arc<ChannelPool>, Streaming<pb::WatchResponse>)>,
    events: VecDeque<Event>,
    timeout: Duration,
}

impl Watch {
    /// Returns when a member watches: nothing that is written from then on is missed.
    pub(super) async fn start(route: Route, request: pb::WatchCreateRequest, timeout: Duration) -> Result<Self, Error> {
        let mut watch = Self { route, request, stream: None, events: VecDeque::new(), timeout };
        tokio::time::timeout(timeout, watch.connect()).await.unwrap_or(Err(Error::Late(timeout)))?;
        Ok(watch)
    }

    /// The next change.
    ///
    /// # Errors
    /// [`Error::Late`] when there is none for as long as the client [is patient](super::Client::patience), after which it can
    /// be asked for again; [`Error::WatchEnded`] when there will be none.
    pub async fn next(&mut self) -> Result<Event, Error> {
        let timeout = self.timeout;
        let next_event = async {
            loop {
                if let Some(event) = self.events.pop_front() {
                    return Ok(event);
                }
                match self.receive().await {
                    Ok(()) => {}
                    Err(Error::NobodyRuns | Error::Status(_)) => {
                        self.stream = None;
                        tokio::time::sleep(RETRY_INTERVAL).await;
                    }
                    Err(error) => return Err(error),
                }
            }
        };
        tokio::time::timeout(timeout, next_event).await.unwrap_or(Err(Error::Late(timeout)))
    }

    /// Takes one message from where it watches, or begins to watch where the client's calls go now.
    async fn receive(&mut self) -> Result<(), Error> {
        let Some((pool, responses)) = &mut self.stream else { return self.connect().await };
        let response = tokio::select! {
            response = responses.message() => response?,
            () = self.route.changed_from(pool) => {
                self.stream = None;
                return Ok(());
            }
        };
        self.handle_response(response)
    }

    async fn connect(&mut self) -> Result<(), Error> {
        let pool = self.route.current().ok_or(Error::NobodyRuns)?;
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(self.request.clone())) };
        // The member ends the watch when this stream does.
        let requests = stream::once(async { request }).chain(stream::pending());
        let mut client = WatchClient::new(pool.channel()).max_decoding_message_size(usize::MAX);
        let mut responses = client.watch(requests).await?.into_inner();
        let created = responses.message().await?;
        self.handle_response(created)?;
        self.stream = Some((pool, responses));
        Ok(())
    }

    fn handle_response(&mut self, response: Option<pb::WatchResponse>) -> Result<(), Error> {
        let response = response.ok_or_else(|| Status::unavailable("the server closed the stream"))?;
        if response.canceled {
            let reason = match response.compact_revision {
                0 => response.cancel_reason,
                compacted => format!("the start revision is older than the compacted revision {compacted}"),
            };
            return Err(Error::WatchEnded(reason));
        }
        if self.request.start_revision == 0 {
            self.request.start_revision = revision(response.header) + 1;
        }
        self.events.extend(response.events.into_iter().map(Event::from));
        // What one revision has changed comes in one message.
        if let Some(last) = self.events.back() {
            self.request.start_revision = last.revision + 1;
        }
        Ok(())
    }
}

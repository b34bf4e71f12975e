//! The client's watch, which yields one event at a time and resumes after a failover.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::Either;
use futures_util::stream::{self, StreamExt};
use kelson_base::proto::etcdserverpb::watch_client::WatchClient;
use kelson_base::proto::etcdserverpb::watch_request::RequestUnion;
use kelson_base::proto::mvccpb::event::EventType;
use kelson_base::proto::{etcdserverpb as pb, mvccpb};
use tonic::{Status, Streaming};

use super::{ChannelPool, Error, Route, revision, value_of};
use crate::api::services::direct::WatchReceiver;

/// Delay between attempts to reconnect.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The responses of a direct or a remote call.
type Responses = Either<WatchReceiver, Streaming<pb::WatchResponse>>;

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The key.
    pub key: Bytes,
    /// The new value, or `None` if the key was deleted.
    pub value: Option<Bytes>,
    /// The revision of the change.
    pub revision: i64,
}

impl From<mvccpb::Event> for Event {
    fn from(event: mvccpb::Event) -> Self {
        let is_put = event.r#type() == EventType::Put;
        let record = event.kv.unwrap_or_default();
        Self {
            key: Bytes::copy_from_slice(record.key()),
            value: is_put.then(|| value_of(&record)),
            revision: record.mod_revision(),
        }
    }
}

/// A stream of changes, delivered in order and exactly once. Dropping it cancels the watch.
///
/// If the member stops, is paused or is partitioned, the watch resumes without missing events. It
/// moves to the client's current member, or waits for the same member to come back.
pub struct Watch {
    route: Route,
    /// The request to resume with. `start_revision` is the next expected revision, or 0 until the
    /// first response.
    request: pb::WatchCreateRequest,
    /// The current member and its response stream.
    stream: Option<(Arc<ChannelPool>, Responses)>,
    events: VecDeque<Event>,
    /// The events of `request.start_revision` that earlier fragments held, and those of them that the
    /// current stream has yet to repeat.
    partial_events: usize,
    repeated_events: usize,
    timeout: Duration,
}

impl Watch {
    /// Returns once a member has created the watch, so that no later write is missed.
    pub(super) async fn start(route: Route, request: pb::WatchCreateRequest, timeout: Duration) -> Result<Self, Error> {
        // A direct watch shares the member's memory, so a large revision must come in fragments.
        let request = pb::WatchCreateRequest { fragment: true, ..request };
        let mut watch = Self {
            route,
            request,
            stream: None,
            events: VecDeque::new(),
            partial_events: 0,
            repeated_events: 0,
            timeout,
        };
        tokio::time::timeout(timeout, watch.connect()).await.unwrap_or(Err(Error::Late(timeout)))?;
        Ok(watch)
    }

    /// Waits for the next event.
    ///
    /// # Errors
    /// [`Error::Late`] if no event arrives within the [timeout](super::Client::with_timeout); the
    /// watch stays usable. [`Error::WatchEnded`] if the server cancelled the watch.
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

    /// Handles one response, or connects to the current member if there is no stream.
    async fn receive(&mut self) -> Result<(), Error> {
        let Some((pool, responses)) = &mut self.stream else { return self.connect().await };
        let response = tokio::select! {
            response = responses.next() => response.transpose()?,
            () = self.route.changed_from(pool) => {
                self.stream = None;
                return Ok(());
            }
        };
        self.handle_response(response)
    }

    async fn connect(&mut self) -> Result<(), Error> {
        let pool = self.route.current().ok_or(Error::NobodyRuns)?;
        self.repeated_events = self.partial_events;
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(self.request.clone())) };
        let mut responses = if let Some(direct) = pool.direct() {
            Either::Left(direct.watch(request)?)
        } else {
            // Keep the request stream open, because closing it ends the watch.
            let requests = stream::once(async { request }).chain(stream::pending());
            let mut client = WatchClient::new(pool.channel()).max_decoding_message_size(usize::MAX);
            Either::Right(client.watch(requests).await?.into_inner())
        };
        let created = responses.next().await.transpose()?;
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
        let ends_revision = !response.fragment && !response.events.is_empty();
        for event in response.events.into_iter().map(Event::from) {
            if event.revision > self.request.start_revision {
                self.resume_at(event.revision);
            }
            if self.repeated_events > 0 {
                self.repeated_events -= 1;
            } else {
                self.partial_events += 1;
                self.events.push_back(event);
            }
        }
        if ends_revision {
            self.resume_at(self.request.start_revision + 1);
        }
        Ok(())
    }

    fn resume_at(&mut self, revision: i64) {
        self.request.start_revision = revision;
        self.partial_events = 0;
        self.repeated_events = 0;
    }
}

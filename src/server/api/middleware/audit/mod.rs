//! Audit log (`--audit-log`): one JSON line per API call, on any transport, with the user, the
//! request and the result. A client-streaming call gets one line for each request that has a
//! response.
//!
//! `services` passes calls through [`Audit::observe`], which copies messages from both bodies
//! without changing them. A background thread decodes, hashes and writes them, and calls never wait
//! for it:
//!
//! - When `QUEUED_ENTRIES_MAX` entries are queued, new ones are dropped and their count is
//!   logged.
//! - When too many bytes are buffered, requests are truncated to the part that holds the key. A
//!   client that stalls its own requests therefore cannot hide those of others.
//!
//! Without the flag, the cost is one `Option` check per call.

mod writer;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::BodyExt;
use kelson_base::clock::Clock;
use kelson_base::config::{AuditFilter, AuditLog};
use kelson_base::log_backlog::Unwritten;
use kelson_base::logging::{RotatingFile, Rotation};
use kelson_base::member_scope;
use kelson_base::metrics::code_name;
use kelson_base::proto::etcdserverpb as pb;
use parking_lot::Mutex;
use pb::watch_request::RequestUnion;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use rustix::fs::OFlags;
use tonic::body::Body;
use tonic::{Code, Status};

use super::response_body::PREFIX_BYTES;
use crate::api::grpc::authn::{Authenticator, Credentials};
use crate::api::grpc::limits::request_size::GRPC_STATUS;
use crate::api::router::ResponseFuture;
use writer::{AuditEntry, Backlog, CapturedMessage, Writer, payload};

/// Capacity of the writer's queue.
const QUEUED_ENTRIES_MAX: usize = 8192;
/// Bytes captured per response: enough for the header, or a watch's cancel reason.
const RESPONSE_BYTES_MAX: usize = 1024;
/// Time for which shutdown waits for queued entries to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// The audit log of one member.
pub(crate) struct Audit {
    access: Arc<Authenticator>,
    message_bytes_max: usize,
    clock: Clock,
    filter: Arc<AuditFilter>,
    backlog: Arc<Backlog>,
    /// Set to `None` on drop, which stops the writer.
    entries: Option<SyncSender<(AuditEntry, Unwritten)>>,
    // Locked only on drop.
    writer_done: Mutex<Receiver<()>>,
}

impl Audit {
    /// Opens the audit log and starts its writer thread. Returns `None` if none is configured.
    ///
    /// # Errors
    /// Fails if the output cannot be opened or the thread cannot be spawned.
    pub(crate) fn open(
        config: &AuditLog,
        message_bytes_max: usize,
        access: Arc<Authenticator>,
        clock: &Clock,
    ) -> io::Result<Option<Arc<Self>>> {
        let Some(path) = &config.path else { return Ok(None) };
        let out = open_output(path, config).map_err(|error| unusable_output(path, &error))?;
        let (entries, receiver) = sync_channel(QUEUED_ENTRIES_MAX);
        let (done_sender, writer_done) = sync_channel(1);
        let (filter, backlog) = (Arc::new(config.filter.clone()), Arc::<Backlog>::default());
        let mut writer = Writer {
            out,
            filter: filter.clone(),
            backlog: backlog.clone(),
            clock: clock.clone(),
            sample_interval: config.sample.into(),
            successes: 0,
            has_partial_line: false,
            message_bytes_max,
        };
        member_scope::spawn_thread("audit", move || {
            writer.run(&receiver);
            // The receiver is gone if the flush timed out.
            let _is_awaited = done_sender.send(()).is_ok();
        })?;
        Ok(Some(Arc::new(Self {
            access,
            message_bytes_max,
            clock: clock.clone(),
            filter,
            backlog,
            entries: Some(entries),
            writer_done: Mutex::new(writer_done),
        })))
    }

    /// Serves a call with `serve` and audits it. `is_streaming` is true for a streaming response,
    /// whose result is known only from its trailers.
    pub(crate) fn observe<B>(
        self: &Arc<Self>,
        request: Request<B>,
        remote_addr: Option<SocketAddr>,
        is_streaming: bool,
        serve: impl FnOnce(Request<Body>) -> ResponseFuture,
    ) -> ResponseFuture
    where
        B: http_body::Body<Data = Bytes, Error: Into<tonic::codegen::StdError>> + Send + 'static,
    {
        if !self.filter.admits_method(request.uri().path()) {
            return serve(request.map(Body::new));
        }
        let call = Arc::new(self.begin(&request, remote_addr));
        let (request_call, mut messages) =
            (call.clone(), MessageAssembler::new(PREFIX_BYTES + self.message_bytes_max, &self.backlog));
        let response = serve(request.map(|body| {
            Body::new(body.map_frame(move |frame| {
                messages.push(&frame, |message| request_call.on_request(message));
                frame
            }))
        }));
        let tap = ResponseTap::new(call, is_streaming);
        Box::pin(async move { tap.wrap(response.await) })
    }

    /// Starts to audit a direct call. It has no bodies, so the caller reports its messages.
    pub(crate) fn observe_direct(self: &Arc<Self>, call: &Request<()>) -> Option<ResponseTap> {
        self.filter.admits_method(call.uri().path()).then(|| ResponseTap::new(Arc::new(self.begin(call, None)), true))
    }

    /// Audits a call that was rejected before it reached a service.
    pub(crate) fn record_rejection(
        self: &Arc<Self>,
        call: &Request<()>,
        remote_addr: Option<SocketAddr>,
        status: &Status,
    ) {
        if self.filter.admits_method(call.uri().path()) {
            self.begin(call, remote_addr).emit(None, 0, code_name(status.code()).into(), status.message().to_owned());
        }
    }

    fn begin<B>(self: &Arc<Self>, request: &Request<B>, remote_addr: Option<SocketAddr>) -> Call {
        let credentials = Credentials::from_headers(request.headers(), request.extensions());
        Call {
            audit: self.clone(),
            user: self.access.display_name(&credentials),
            credentials,
            remote_addr,
            method: request.uri().path().into(),
            started: self.clock.now(),
            pending: Mutex::default(),
        }
    }

    fn enqueue(&self, entry: AuditEntry) {
        if self.entries.as_ref().is_none_or(|entries| entries.try_send((entry, Unwritten::default())).is_err())
            && self.backlog.dropped.fetch_add(1, Ordering::Relaxed) == 0
        {
            tracing::warn!("the audit log is blocked or too slow; dropping records");
        }
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        self.entries = None;
        if self.writer_done.lock().recv_timeout(FLUSH_TIMEOUT).is_err() {
            tracing::warn!("timed out flushing the audit log; its last entries are lost");
        }
    }
}

fn unusable_output(path: &Path, error: &io::Error) -> io::Error {
    let text = format!("--audit-log {}: {error}; specify a writable file, or - for standard output", path.display());
    io::Error::new(error.kind(), text)
}

fn open_file(path: &Path) -> io::Result<File> {
    // Mode 0600 because key and user names are sensitive. `O_NONBLOCK` makes
    // opening a FIFO without a reader fail instead of hang.
    let nonblocking = OFlags::NONBLOCK.bits().cast_signed();
    OpenOptions::new().create(true).append(true).mode(0o600).custom_flags(nonblocking).open(path)
}

fn open_output(path: &Path, config: &AuditLog) -> io::Result<Box<dyn Write + Send>> {
    if path == Path::new("-") {
        return Ok(Box::new(io::stdout()));
    }
    let file = open_file(path)?;
    if !file.metadata()?.is_file() {
        // A terminal or pipe is not rotated. Clear `O_NONBLOCK`, because the writer thread may
        // block.
        rustix::fs::fcntl_setfl(&file, OFlags::APPEND)?;
        return Ok(Box::new(file));
    }
    let rotation = Rotation { size_megabytes: config.size_megabytes, files: config.files, ..Rotation::default() };
    Ok(Box::new(RotatingFile::open(path, &rotation)?))
}

/// Audit state of a call in flight.
struct Call {
    audit: Arc<Audit>,
    credentials: Credentials,
    user: Option<Arc<str>>,
    remote_addr: Option<SocketAddr>,
    method: Arc<str>,
    started: Duration,
    // Requests that await a response, with their arrival times. Shared by the request and response
    // bodies.
    pending: Mutex<VecDeque<(Duration, CapturedMessage)>>,
}

impl Call {
    /// Queues a request. On a watch stream, only create requests are audited.
    fn on_request(&self, request: CapturedMessage) {
        if *self.method != *WATCH || creates_watch(request.bytes(), self.audit.message_bytes_max) {
            self.pending.lock().push_back((self.audit.clock.now(), request));
        }
    }

    /// Emits an entry for the `pending` request, or for the call as a whole if it is `None`.
    fn emit(
        &self,
        pending: Option<(Duration, CapturedMessage)>,
        revision: i64,
        result: Cow<'static, str>,
        error: String,
    ) {
        let (started, request) = pending.map_or((self.started, None), |(started, captured)| (started, Some(captured)));
        let elapsed = self.audit.clock.now().saturating_sub(started);
        self.audit.enqueue(AuditEntry {
            started_unix_nanos: i128::from(self.audit.clock.unix_millis()) * 1_000_000
                - elapsed.as_nanos().cast_signed(),
            elapsed,
            // This member may not have applied the client's login when the call arrived.
            user: self.user.clone().or_else(|| self.audit.access.display_name(&self.credentials)),
            remote_addr: self.remote_addr,
            method: self.method.clone(),
            request,
            revision,
            result,
            error,
        });
    }
}

/// Returns true for a create request. A request that was truncated and cannot be decoded counts as
/// one, because cancel requests are short.
fn creates_watch(message: &[u8], bytes_max: usize) -> bool {
    let request = pb::WatchRequest::decode(&*payload(message, bytes_max)).map(|request| request.request_union);
    matches!(request, Ok(Some(RequestUnion::CreateRequest(_))) | Err(_))
}

/// Observes a call's response. A response that is dropped before it is complete is audited as
/// cancelled.
pub(crate) struct ResponseTap {
    call: Arc<Call>,
    is_streaming: bool,
    messages: MessageAssembler,
    revision: i64,
    /// True once a unary response's message has been sent. The call has then succeeded, even if the
    /// trailers are never read.
    is_complete: bool,
    /// True once an entry has been emitted for this call.
    has_entry: bool,
    is_finished: bool,
}

impl ResponseTap {
    fn new(call: Arc<Call>, is_streaming: bool) -> Self {
        let messages = MessageAssembler::new(RESPONSE_BYTES_MAX, &call.audit.backlog);
        Self { call, is_streaming, messages, revision: 0, is_complete: false, has_entry: false, is_finished: false }
    }

    /// Notes the request of a direct call.
    pub(crate) fn on_request(&self, request: &impl Message) {
        let mut captured = CapturedMessage::new(&self.call.audit.backlog);
        let encoded = request.encode_to_vec();
        for part in [&[0][..], &(encoded.len() as u32).to_be_bytes(), &encoded] {
            captured.push(part, PREFIX_BYTES + self.call.audit.message_bytes_max);
        }
        self.call.on_request(captured);
    }

    /// Notes the revision of a direct call's response.
    pub(crate) fn set_revision(&mut self, revision: i64) {
        self.revision = revision;
    }

    fn wrap(mut self, response: Response<Body>) -> Response<Body> {
        if response.headers().contains_key(GRPC_STATUS) {
            self.on_trailers(response.headers());
            return response;
        }
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                self.on_frame(&frame);
                frame
            }))
        })
    }

    fn on_frame(&mut self, frame: &Frame<Bytes>) {
        let mut responses = Vec::new();
        self.messages.push(frame, |message| responses.push(message));
        for response in responses {
            self.on_message(&payload(response.bytes(), RESPONSE_BYTES_MAX));
        }
        if let Some(trailers) = frame.trailers_ref() {
            self.on_trailers(trailers);
        }
    }

    /// Notes an encoded response.
    pub(crate) fn on_message(&mut self, response: &[u8]) {
        self.revision = header_revision(response).unwrap_or(self.revision);
        let (result, error) = match &*self.call.method {
            KEEP_ALIVE => (code_name(Code::Ok).into(), String::new()),
            // Event responses are not audited, and may be truncated.
            WATCH => match pb::WatchResponse::decode(response) {
                Ok(response) if response.created => watch_result(response.cancel_reason),
                Ok(_) | Err(_) => return,
            },
            _ => {
                self.is_complete = !self.is_streaming;
                return;
            }
        };
        let pending = self.call.pending.lock().pop_front();
        if pending.is_some() {
            self.has_entry = true;
            self.call.emit(pending, self.revision, result, error);
        }
    }

    fn on_trailers(&mut self, trailers: &HeaderMap) {
        let status = Status::from_header_map(trailers).unwrap_or_else(|| Status::unknown(""));
        self.finish(status.code(), status.message());
    }

    /// Emits entries with the call's final status for all requests that are still pending.
    pub(crate) fn finish(&mut self, code: Code, error: &str) {
        self.is_finished = true;
        let pending = std::mem::take(&mut *self.call.pending.lock());
        if pending.is_empty() && !self.has_entry {
            self.call.emit(None, self.revision, code_name(code).into(), error.to_owned());
        }
        for pending in pending {
            self.call.emit(Some(pending), self.revision, code_name(code).into(), error.to_owned());
        }
    }
}

impl Drop for ResponseTap {
    fn drop(&mut self) {
        if !self.is_finished {
            self.finish(if self.is_complete { Code::Ok } else { Code::Cancelled }, "");
        }
    }
}

/// Extracts the gRPC code from a watch's cancel reason. An empty reason means success.
fn watch_result(reason: String) -> (Cow<'static, str>, String) {
    if reason.is_empty() {
        return (code_name(Code::Ok).into(), reason);
    }
    let code = reason.split_once("code = ").and_then(|(_, rest)| rest.split(' ').next());
    (code.unwrap_or(code_name(Code::InvalidArgument)).to_owned().into(), reason)
}

/// Decodes the revision from a response's header, which is always field 1.
fn header_revision(mut response: &[u8]) -> Option<i64> {
    let (1, WireType::LengthDelimited) = decode_key(&mut response).ok()? else { return None };
    let len = decode_varint(&mut response).ok()?;
    let header = response.get(..usize::try_from(len).ok()?)?;
    pb::ResponseHeader::decode(header).ok().map(|header| header.revision)
}

/// Reassembles gRPC messages, including their 5-byte prefix, from body frames.
struct MessageAssembler {
    current: CapturedMessage,
    /// Bytes of the current message that have not arrived yet.
    remaining: usize,
    /// Longer messages are truncated to this size.
    bytes_max: usize,
    backlog: Arc<Backlog>,
}

impl MessageAssembler {
    fn new(bytes_max: usize, backlog: &Arc<Backlog>) -> Self {
        Self { current: CapturedMessage::new(backlog), remaining: 0, bytes_max, backlog: backlog.clone() }
    }

    fn push(&mut self, frame: &Frame<Bytes>, mut on_message: impl FnMut(CapturedMessage)) {
        let mut data = frame.data_ref().map_or(&[][..], |data| data);
        while !data.is_empty() {
            let prefix_remaining = PREFIX_BYTES.saturating_sub(self.current.bytes().len());
            if prefix_remaining > 0 {
                let (prefix, rest) = data.split_at(data.len().min(prefix_remaining));
                self.current.push(prefix, self.bytes_max);
                data = rest;
                let Ok([_, len @ ..]) = <[u8; PREFIX_BYTES]>::try_from(self.current.bytes()) else { return };
                self.remaining = u32::from_be_bytes(len) as usize;
            }
            let (part, rest) = data.split_at(data.len().min(self.remaining));
            self.current.push(part, self.bytes_max);
            (self.remaining, data) = (self.remaining - part.len(), rest);
            if self.remaining == 0 {
                on_message(std::mem::replace(&mut self.current, CapturedMessage::new(&self.backlog)));
            }
        }
    }
}

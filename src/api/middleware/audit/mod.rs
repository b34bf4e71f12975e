//! `--audit-log`: a line of JSON for each call, whichever way it came, with who called, what for, and how it ended.
//!
//! `services` lets a call pass through here, which listens to its bodies and changes nothing. What was heard goes to a thread
//! that reads, hashes and writes it. No call waits for that: beyond [`WAITING_MAX`] lines calls are left out, and the log says how
//! many. Where too many bytes are under way, a line has the key alone, so that nobody who holds requests back can hide those of
//! others. Without the flag there is nothing of this but a look at an option.
//!
//! A call that streams its requests has a line for each of them that is answered.

mod writer;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fs::OpenOptions;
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
use parking_lot::Mutex;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use rustix::fs::OFlags;
use tonic::body::Body;
use tonic::{Code, Status};

use super::response_body::HEAD_BYTES;
use crate::api::grpc::authn::{Access, Credentials};
use crate::api::grpc::limits::request_size::GRPC_STATUS;
use crate::api::router::Answer;
use crate::base::blocking::become_helper;
use crate::base::clock::Clock;
use crate::config::{AuditFilter, AuditLog};
use crate::logging::{Rotating, Rotation};
use crate::metrics::code_name;
use crate::proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use writer::{Heard, Line, Pressure, Writer, plain};

/// Lines that wait to be written.
const WAITING_MAX: usize = 8192;
/// So much of an answer is looked at: a header, or why there is no watch.
const ANSWER_BYTES_MAX: usize = 1024;
/// How long the end of the member waits for the last lines.
const END_TIMEOUT: Duration = Duration::from_secs(1);

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// The audit log of one member.
pub struct Audit {
    access: Arc<Access>,
    message_bytes_max: usize,
    clock: Clock,
    filter: Arc<AuditFilter>,
    pressure: Arc<Pressure>,
    /// `None` once the member ends.
    lines: Option<SyncSender<Line>>,
    // Locked once, at the end.
    ended: Mutex<Receiver<()>>,
}

impl Audit {
    /// Opens the log that is asked for, if one is.
    ///
    /// # Errors
    /// The file cannot be written, or there is no thread.
    pub fn open(
        config: &AuditLog,
        message_bytes_max: usize,
        access: Arc<Access>,
        clock: &Clock,
    ) -> io::Result<Option<Arc<Self>>> {
        let Some(path) = &config.path else { return Ok(None) };
        let out = output(path, config).map_err(|error| {
            let text = format!("--audit-log {}: {error}; name a file that this user may write, or -", path.display());
            io::Error::new(error.kind(), text)
        })?;
        let (lines, waiting) = sync_channel(WAITING_MAX);
        let (end, ended) = sync_channel(1);
        let (filter, pressure) = (Arc::new(config.filter.clone()), Arc::<Pressure>::default());
        let mut writer = Writer {
            out,
            filter: filter.clone(),
            pressure: pressure.clone(),
            clock: clock.clone(),
            sample: config.sample.into(),
            successes: 0,
            is_broken_off: false,
            message_bytes_max,
        };
        std::thread::Builder::new().name("audit".into()).spawn(move || {
            become_helper();
            writer.run(&waiting);
            // Whoever waited may have lost patience.
            let _is_awaited = end.send(()).is_ok();
        })?;
        Ok(Some(Arc::new(Self {
            access,
            message_bytes_max,
            clock: clock.clone(),
            filter,
            pressure,
            lines: Some(lines),
            ended: Mutex::new(ended),
        })))
    }

    /// Has a call answered by `serve`, and listens to it; `streams` says whether the answer has a code at its end.
    pub fn hear<B>(
        self: &Arc<Self>,
        request: Request<B>,
        from: Option<SocketAddr>,
        streams: bool,
        serve: impl FnOnce(Request<Body>) -> Answer,
    ) -> Answer
    where
        B: http_body::Body<Data = Bytes, Error: Into<tonic::codegen::StdError>> + Send + 'static,
    {
        if !self.filter.admits_method(request.uri().path()) {
            return serve(request.map(Body::new));
        }
        let call = Arc::new(self.begin(&request, from));
        let (listening, mut messages) =
            (call.clone(), Messages::new(HEAD_BYTES + self.message_bytes_max, &self.pressure));
        let answer = serve(request.map(|body| {
            Body::new(body.map_frame(move |frame| {
                messages.push(&frame, |message| listening.ask(message));
                frame
            }))
        }));
        let answering = Answering {
            call,
            streams,
            messages: Messages::new(ANSWER_BYTES_MAX, &self.pressure),
            revision: 0,
            is_answered: false,
            has_line: false,
            is_over: false,
        };
        Box::pin(async move { answering.listen(answer.await) })
    }

    /// Writes a line for a call that was refused before anybody served it.
    pub fn refused(self: &Arc<Self>, call: &Request<()>, from: Option<SocketAddr>, refusal: &Status) {
        if self.filter.admits_method(call.uri().path()) {
            self.begin(call, from).write(None, 0, code_name(refusal.code()).into(), refusal.message().to_owned());
        }
    }

    fn begin<B>(self: &Arc<Self>, request: &Request<B>, from: Option<SocketAddr>) -> Call {
        let who = Credentials::of(request.headers(), request.extensions());
        Call {
            audit: self.clone(),
            user: self.access.name(&who),
            who,
            from,
            method: request.uri().path().into(),
            began: self.clock.now(),
            asked: Mutex::default(),
        }
    }

    fn write(&self, line: Line) {
        if self.lines.as_ref().is_none_or(|lines| lines.try_send(line).is_err()) {
            self.pressure.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        self.lines = None;
        if self.ended.lock().recv_timeout(END_TIMEOUT).is_err() {
            tracing::warn!("the last lines of the audit log are not written: its output takes too long");
        }
    }
}

fn output(path: &Path, config: &AuditLog) -> io::Result<Box<dyn Write + Send>> {
    if path == Path::new("-") {
        return Ok(Box::new(io::stdout()));
    }
    // Names of keys and users are not for everybody; whoever wants it otherwise changes the file's mode.
    // A pipe that nobody reads is an error, and not waited for.
    let nonblocking = OFlags::NONBLOCK.bits().cast_signed();
    let file = OpenOptions::new().create(true).append(true).mode(0o600).custom_flags(nonblocking).open(path)?;
    if !file.metadata()?.is_file() {
        // A terminal or a pipe, which has no size and is not put aside. Its thread may wait for it.
        rustix::fs::fcntl_setfl(&file, OFlags::APPEND)?;
        return Ok(Box::new(file));
    }
    let rotation = Rotation { size_megabytes: config.size_megabytes, files: config.files, ..Rotation::default() };
    Ok(Box::new(Rotating::open(path, &rotation)?))
}

/// A call, while it lasts.
struct Call {
    audit: Arc<Audit>,
    who: Credentials,
    user: Option<Arc<str>>,
    from: Option<SocketAddr>,
    method: Arc<str>,
    began: Duration,
    // Guards the requests that have no answer yet, between the body of the requests and that of the answers.
    asked: Mutex<VecDeque<(Duration, Heard)>>,
}

impl Call {
    /// A request has come.
    fn ask(&self, request: Heard) {
        if *self.method != *WATCH || creates_watch(request.bytes(), self.audit.message_bytes_max) {
            self.asked.lock().push_back((self.audit.clock.now(), request));
        }
    }

    /// Writes a line for the oldest request without an answer, or for the call itself.
    fn write(&self, asked: Option<(Duration, Heard)>, revision: i64, result: Cow<'static, str>, error: String) {
        let (began, request) = asked.map_or((self.began, None), |(began, heard)| (began, Some(heard)));
        let took = self.audit.clock.now().saturating_sub(began);
        self.audit.write(Line {
            started_unix_nanos: i128::from(self.audit.clock.unix_millis()) * 1_000_000 - took.as_nanos().cast_signed(),
            took,
            // His login may have been unknown here when the call came.
            user: self.user.clone().or_else(|| self.audit.access.name(&self.who)),
            from: self.from,
            method: self.method.clone(),
            request,
            revision,
            result,
            error,
        });
    }
}

/// One that cannot be read, for it is long, is none that ends a watch.
fn creates_watch(message: &[u8], bytes_max: usize) -> bool {
    let request = pb::WatchRequest::decode(&*plain(message, bytes_max)).map(|request| request.request_union);
    matches!(request, Ok(Some(RequestUnion::CreateRequest(_))) | Err(_))
}

/// The answer to a call, until its end: as cancelled, unless it comes to another.
struct Answering {
    call: Arc<Call>,
    streams: bool,
    messages: Messages,
    revision: i64,
    /// Whether all that was asked for has gone; nobody need read on then.
    is_answered: bool,
    /// Whether any request of the call has its line.
    has_line: bool,
    is_over: bool,
}

impl Answering {
    fn listen(mut self, response: Response<Body>) -> Response<Body> {
        if response.headers().contains_key(GRPC_STATUS) {
            self.end(response.headers());
            return response;
        }
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                self.hear(&frame);
                frame
            }))
        })
    }

    fn hear(&mut self, frame: &Frame<Bytes>) {
        let mut answers = Vec::new();
        self.messages.push(frame, |message| answers.push(message));
        for answer in answers {
            self.answered(&plain(answer.bytes(), ANSWER_BYTES_MAX));
        }
        if let Some(trailers) = frame.trailers_ref() {
            self.end(trailers);
        }
    }

    fn answered(&mut self, answer: &[u8]) {
        self.revision = revision(answer).unwrap_or(self.revision);
        let (result, error) = match &*self.call.method {
            KEEP_ALIVE => (code_name(Code::Ok).into(), String::new()),
            // One with events is cut, and no news.
            WATCH => match pb::WatchResponse::decode(answer) {
                Ok(answer) if answer.created => ending_of_watch(answer.cancel_reason),
                Ok(_) | Err(_) => return,
            },
            _ => {
                self.is_answered = !self.streams;
                return;
            }
        };
        let asked = self.call.asked.lock().pop_front();
        if asked.is_some() {
            self.has_line = true;
            self.call.write(asked, self.revision, result, error);
        }
    }

    fn end(&mut self, trailers: &HeaderMap) {
        let status = Status::from_header_map(trailers).unwrap_or_else(|| Status::unknown(""));
        self.finish(status.code(), status.message());
    }

    /// What has no answer by now ends as the call does.
    fn finish(&mut self, code: Code, error: &str) {
        self.is_over = true;
        let asked = std::mem::take(&mut *self.call.asked.lock());
        if asked.is_empty() && !self.has_line {
            self.call.write(None, self.revision, code_name(code).into(), error.to_owned());
        }
        for asked in asked {
            self.call.write(Some(asked), self.revision, code_name(code).into(), error.to_owned());
        }
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        if !self.is_over {
            self.finish(if self.is_answered { Code::Ok } else { Code::Cancelled }, "");
        }
    }
}

/// The code in the words by which a watch is refused; none are well.
fn ending_of_watch(reason: String) -> (Cow<'static, str>, String) {
    if reason.is_empty() {
        return (code_name(Code::Ok).into(), reason);
    }
    let code = reason.split_once("code = ").and_then(|(_, rest)| rest.split(' ').next());
    (code.unwrap_or(code_name(Code::InvalidArgument)).to_owned().into(), reason)
}

/// The revision in an answer's header, which is its first field.
fn revision(mut answer: &[u8]) -> Option<i64> {
    let (1, WireType::LengthDelimited) = decode_key(&mut answer).ok()? else { return None };
    let len = decode_varint(&mut answer).ok()?;
    let header = answer.get(..usize::try_from(len).ok()?)?;
    pb::ResponseHeader::decode(header).ok().map(|header| header.revision)
}

/// The messages of a body with their heads, put together from its frames.
struct Messages {
    begun: Heard,
    /// Bytes that are still to come of the one that has begun.
    left: usize,
    /// Of a longer one only the beginning is kept.
    bytes_max: usize,
    pressure: Arc<Pressure>,
}

impl Messages {
    fn new(bytes_max: usize, pressure: &Arc<Pressure>) -> Self {
        Self { begun: Heard::new(pressure), left: 0, bytes_max, pressure: pressure.clone() }
    }

    fn push(&mut self, frame: &Frame<Bytes>, mut take: impl FnMut(Heard)) {
        let mut data = frame.data_ref().map_or(&[][..], |data| data);
        while !data.is_empty() {
            let head_left = HEAD_BYTES.saturating_sub(self.begun.bytes().len());
            if head_left > 0 {
                let (head, rest) = data.split_at(data.len().min(head_left));
                self.begun.push(head, self.bytes_max);
                data = rest;
                let Ok([_, len @ ..]) = <[u8; HEAD_BYTES]>::try_from(self.begun.bytes()) else { return };
                self.left = u32::from_be_bytes(len) as usize;
            }
            let (part, rest) = data.split_at(data.len().min(self.left));
            self.begun.push(part, self.bytes_max);
            (self.left, data) = (self.left - part.len(), rest);
            if self.left == 0 {
                take(std::mem::replace(&mut self.begun, Heard::new(&self.pressure)));
            }
        }
    }
}

//! What comes back: one JSON object for a unary call, a line for each message of a stream, and refusals in the form of
//! etcd's gateway.

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use prost_reflect::MessageDescriptor;
use serde::Serialize;
use tonic::body::Body;
use tonic::{Code, Status};

use super::json::{Method, Object, whole_fields};

/// How much of a message is turned into JSON at once, so that others have their turns.
const PART_BYTES: usize = 8 << 10;
/// A field is turned at once. Only transactions have larger ones, each the answer to one of their ranges; as a tree it takes
/// many times its bytes.
const FIELD_BYTES_MAX: usize = 16 << 20;
/// Before each message: whether it is compressed, which those of our own calls are not, and its length.
const HEAD_BYTES: usize = 5;
/// Go's gateway passes on the call's own headers, of which there is one.
const GRPC_CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");

/// The answer to a call as HTTP has it.
///
/// # Errors
/// The call's own.
pub async fn of(answer: Response<Body>, method: &Method) -> Result<Response<Body>, Status> {
    let (head, body) = answer.into_parts();
    if let Some(status) = Status::from_header_map(&head.headers).filter(|status| status.code() != Code::Ok) {
        return if method.server_streams { Ok(refused_stream(&status)) } else { Err(status) };
    }
    let messages = Messages { body, bytes: BytesMut::new() };
    let mut answer = if method.server_streams {
        // As etcd's, the head waits for the first message.
        match line(messages, method.output.clone()).await {
            Ok(Some((first, messages))) => streamed(Some(Ok(first)), lines(messages, method.output.clone())),
            Ok(None) => streamed(None, stream::empty()),
            Err(status) => return Ok(refused_stream(&status)),
        }
    } else {
        let mut parts = Box::pin(parts(messages, method.output.clone()));
        let first = parts.next().await.unwrap_or_else(|| Ok(Bytes::new()))?;
        match parts.next().await {
            None => json(StatusCode::OK, Body::new(Full::new(first))),
            second => streamed(Some(Ok(first)), stream::iter(second).chain(parts)),
        }
    };
    answer.headers_mut().insert(GRPC_CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    Ok(answer)
}

/// A refusal.
pub fn refusal(status: &Status) -> Response<Body> {
    let text = serde_json::to_vec(&ErrorBody::of(status)).expect("a number and a text");
    json(http_status(status.code()), Body::new(Full::new(Bytes::from(text))))
}

/// A refusal of a call that answers line by line.
fn refused_stream(status: &Status) -> Response<Body> {
    json(http_status(status.code()), Body::new(Full::new(last_line(status))))
}

fn last_line(status: &Status) -> Bytes {
    let refusal = serde_json::to_string(&ErrorBody::of(status)).expect("a number and a text");
    format!("{{\"error\":{refusal}}}\n").into()
}

#[derive(Serialize)]
struct ErrorBody<'a> {
    code: i32,
    message: &'a str,
}

impl<'a> ErrorBody<'a> {
    fn of(status: &'a Status) -> Self {
        Self { code: status.code() as i32, message: status.message() }
    }
}

/// As grpc-gateway maps them.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::REQUEST_TIMEOUT),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn json(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn streamed(
    first: Option<Result<Bytes, Status>>,
    rest: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
) -> Response<Body> {
    let frames = stream::iter(first).chain(rest).map(|part| part.map(Frame::data));
    json(StatusCode::OK, Body::new(StreamBody::new(frames)))
}

/// The messages of a gRPC body, read as far as they are wanted.
struct Messages {
    body: Body,
    bytes: BytesMut,
}

impl Messages {
    /// The length of the next message; `None` when the call has ended well.
    async fn next(&mut self) -> Result<Option<usize>, Status> {
        while self.bytes.len() < HEAD_BYTES {
            if !self.read().await? {
                return Ok(None);
            }
        }
        let head = self.bytes.split_to(HEAD_BYTES);
        let len = head[1..].iter().fold(0, |len, &byte| len << 8 | usize::from(byte));
        Ok(Some(len))
    }

    /// Some whole fields of a message of which `left` bytes are not taken yet.
    async fn fields(&mut self, left: usize) -> Result<Bytes, Status> {
        loop {
            let here = self.bytes.len().min(left);
            let whole = whole_fields(&self.bytes[..here], PART_BYTES);
            // A short part cannot grow if the next field is complete and did not fit into it.
            let is_full =
                |whole| whole >= PART_BYTES / 2 || whole_fields(&self.bytes[whole..here], PART_BYTES).is_some();
            if let Some(whole) = whole.filter(|&whole| here == left || is_full(whole)) {
                return Ok(self.bytes.split_to(whole).freeze());
            }
            if here > FIELD_BYTES_MAX {
                let text = "etcdserver: the answer to one operation is too large for JSON, ask for fewer keys";
                return Err(Status::resource_exhausted(text));
            }
            if here == left || !self.read().await? {
                return Err(Status::internal("an answer that is no message"));
            }
        }
    }

    /// Reads on; `false` at the end.
    async fn read(&mut self) -> Result<bool, Status> {
        let Some(frame) = self.body.frame().await else { return Ok(false) };
        match frame?.into_data() {
            Ok(data) => {
                self.bytes.extend_from_slice(&data);
                Ok(true)
            }
            Err(frame) => match frame.trailers_ref().and_then(Status::from_header_map) {
                Some(status) if status.code() != Code::Ok => Err(status),
                Some(_) | None => Ok(false),
            },
        }
    }
}

/// One message that is being turned into JSON.
struct Turning {
    messages: Messages,
    object: Object,
    left: usize,
}

impl Turning {
    /// Writes the next part; `false` when it was the last.
    async fn write(&mut self, json: &mut Vec<u8>) -> Result<bool, Status> {
        if self.left > 0 {
            let fields = self.messages.fields(self.left).await?;
            self.left -= fields.len();
            self.object.write(fields, json).map_err(|error| Status::internal(error.to_string()))?;
        }
        Ok(self.left > 0)
    }
}

/// The only message of an answer, in parts.
fn parts(messages: Messages, output: MessageDescriptor) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    enum State {
        Begin(Messages, MessageDescriptor),
        Within(Turning),
    }
    stream::try_unfold(Some(State::Begin(messages, output)), |state| async {
        let mut turning = match state {
            None => return Ok(None),
            Some(State::Within(turning)) => turning,
            Some(State::Begin(mut messages, output)) => {
                let left = messages.next().await?.ok_or_else(|| Status::internal("no answer"))?;
                Turning { messages, object: Object::new(output), left }
            }
        };
        let mut json = Vec::new();
        let goes_on = turning.write(&mut json).await?;
        if goes_on {
            return Ok(Some((json.into(), Some(State::Within(turning)))));
        }
        turning.object.end(&mut json);
        Ok(Some((json.into(), None)))
    })
}

/// A line for each message, and one for an error at the end.
fn lines(messages: Messages, output: MessageDescriptor) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    stream::unfold(Some(messages), move |messages| {
        let output = output.clone();
        async move {
            match line(messages?, output).await {
                Ok(Some((line, messages))) => Some((Ok(line), Some(messages))),
                Ok(None) => None,
                Err(status) => Some((Ok(last_line(&status)), None)),
            }
        }
    })
}

async fn line(mut messages: Messages, output: MessageDescriptor) -> Result<Option<(Bytes, Messages)>, Status> {
    let Some(left) = messages.next().await? else { return Ok(None) };
    let mut json = br#"{"result":"#.to_vec();
    let mut turning = Turning { messages, object: Object::new(output), left };
    while turning.write(&mut json).await? {
        tokio::task::yield_now().await;
    }
    turning.object.end(&mut json);
    json.extend_from_slice(b"}\n");
    Ok(Some((json.into(), turning.messages)))
}

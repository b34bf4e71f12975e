//! Translates gRPC responses for the gateway: one JSON object for a unary call, one line per
//! message for a stream, and errors in the format of etcd's gateway.

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use prost_reflect::MessageDescriptor;
use serde::Serialize;
use tonic::body::Body;
use tonic::{Code, Status};

use super::json::{Method, ObjectWriter, complete_fields_len};

/// Protobuf bytes converted per step, so that other tasks can run in between.
const PART_BYTES: usize = 8 << 10;
/// Maximum size of a top-level field. A field is decoded in one step and takes many times its size
/// in memory. Only a range result inside a transaction can be larger.
const FIELD_BYTES_MAX: usize = 16 << 20;
/// A longer line of a stream is sent in parts. Some clients expect each HTTP chunk to be a whole line,
/// so this exceeds an event with two values of the default maximum size.
const LINE_PART_BYTES: usize = 5 << 20;
/// Size of the gRPC message prefix: a compression flag, never set for the gateway's calls, and the
/// length.
const PREFIX_BYTES: usize = 5;
/// grpc-gateway forwards the call's response metadata, which consists of this one header.
const GRPC_CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");

/// Converts a gRPC response to an HTTP response with a JSON body.
///
/// # Errors
/// Returns the status of a failed unary call.
pub async fn from_grpc(grpc_response: Response<Body>, method: &Method) -> Result<Response<Body>, Status> {
    let (grpc_parts, body) = grpc_response.into_parts();
    if let Some(status) = Status::from_header_map(&grpc_parts.headers).filter(|status| status.code() != Code::Ok) {
        return if method.server_streams { Ok(stream_error_response(&status)) } else { Err(status) };
    }
    let messages = MessageReader { body, bytes: BytesMut::new() };
    let mut response = if method.server_streams {
        // As in etcd, the headers are not sent until the first message arrives.
        match next_part(Position::BetweenLines(messages), method.output.clone()).await {
            Ok(Some((first, position))) => streaming_response(Some(Ok(first)), lines(position, method.output.clone())),
            Ok(None) => streaming_response(None, stream::empty()),
            Err(status) => return Ok(stream_error_response(&status)),
        }
    } else {
        let mut parts = Box::pin(unary_parts(messages, method.output.clone()));
        let first = parts.next().await.unwrap_or_else(|| Ok(Bytes::new()))?;
        match parts.next().await {
            None => json_response(StatusCode::OK, Body::new(Full::new(first))),
            second => streaming_response(Some(Ok(first)), stream::iter(second).chain(parts)),
        }
    };
    response.headers_mut().insert(GRPC_CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    Ok(response)
}

/// Builds the error response of a unary call.
pub fn error_response(status: &Status) -> Response<Body> {
    let text = serde_json::to_vec(&ErrorBody::new(status)).expect("an error body always serializes");
    json_response(http_status(status.code()), Body::new(Full::new(Bytes::from(text))))
}

/// Builds the response of a streaming call that failed before its first message.
fn stream_error_response(status: &Status) -> Response<Body> {
    json_response(http_status(status.code()), Body::new(Full::new(error_line(status))))
}

fn error_line(status: &Status) -> Bytes {
    let error = serde_json::to_string(&ErrorBody::new(status)).expect("an error body always serializes");
    format!("{{\"error\":{error}}}\n").into()
}

#[derive(Serialize)]
struct ErrorBody<'a> {
    code: i32,
    message: &'a str,
}

impl<'a> ErrorBody<'a> {
    fn new(status: &'a Status) -> Self {
        Self { code: status.code() as i32, message: status.message() }
    }
}

/// Maps a gRPC code to an HTTP status, as grpc-gateway does.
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

fn json_response(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn streaming_response(
    first: Option<Result<Bytes, Status>>,
    rest: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
) -> Response<Body> {
    let frames = stream::iter(first).chain(rest).map(|part| part.map(Frame::data));
    json_response(StatusCode::OK, Body::new(StreamBody::new(frames)))
}

/// Reads the messages of a gRPC body on demand.
struct MessageReader {
    body: Body,
    bytes: BytesMut,
}

impl MessageReader {
    /// Returns the length of the next message, or `None` if the call finished successfully.
    async fn next_len(&mut self) -> Result<Option<usize>, Status> {
        while self.bytes.len() < PREFIX_BYTES {
            if !self.read().await? {
                return Ok(None);
            }
        }
        let prefix = self.bytes.split_to(PREFIX_BYTES);
        let len = prefix[1..].iter().fold(0, |len, &byte| len << 8 | usize::from(byte));
        Ok(Some(len))
    }

    /// Returns the next run of complete fields of a message that has `remaining` unread bytes.
    async fn next_fields(&mut self, remaining: usize) -> Result<Bytes, Status> {
        loop {
            let available = self.bytes.len().min(remaining);
            let complete_len = complete_fields_len(&self.bytes[..available], PART_BYTES);
            // A short part cannot grow if the next field is complete and did not fit into it.
            let is_full = |complete_len| {
                complete_len >= PART_BYTES / 2
                    || complete_fields_len(&self.bytes[complete_len..available], PART_BYTES).is_some()
            };
            if let Some(complete_len) =
                complete_len.filter(|&complete_len| available == remaining || is_full(complete_len))
            {
                return Ok(self.bytes.split_to(complete_len).freeze());
            }
            if available > FIELD_BYTES_MAX {
                let text = "etcdserver: the response to one operation is too large for JSON; request fewer keys";
                return Err(Status::resource_exhausted(text));
            }
            if available == remaining || !self.read().await? {
                return Err(Status::internal("malformed response message"));
            }
        }
    }

    /// Buffers the next frame. Returns false at the end of the body.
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

/// The conversion of one message to JSON.
struct Conversion {
    messages: MessageReader,
    writer: ObjectWriter,
    remaining: usize,
}

impl Conversion {
    /// Converts the next part. Returns true if more remains.
    async fn write(&mut self, json: &mut Vec<u8>) -> Result<bool, Status> {
        if self.remaining > 0 {
            let fields = self.messages.next_fields(self.remaining).await?;
            self.remaining -= fields.len();
            self.writer.write(fields, json).map_err(|error| Status::internal(error.to_string()))?;
        }
        Ok(self.remaining > 0)
    }
}

/// Streams the single message of a unary response as JSON fragments.
fn unary_parts(messages: MessageReader, output: MessageDescriptor) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    enum State {
        Start(MessageReader, MessageDescriptor),
        Converting(Conversion),
    }
    stream::try_unfold(Some(State::Start(messages, output)), |state| async {
        let mut conversion = match state {
            None => return Ok(None),
            Some(State::Converting(conversion)) => conversion,
            Some(State::Start(mut messages, output)) => {
                let remaining =
                    messages.next_len().await?.ok_or_else(|| Status::internal("missing response message"))?;
                Conversion { messages, writer: ObjectWriter::new(output), remaining }
            }
        };
        let mut json = Vec::new();
        let has_more = conversion.write(&mut json).await?;
        if has_more {
            return Ok(Some((json.into(), Some(State::Converting(conversion)))));
        }
        conversion.writer.finish(&mut json);
        Ok(Some((json.into(), None)))
    })
}

/// The progress of a streaming call.
enum Position {
    BetweenLines(MessageReader),
    WithinLine(Conversion),
}

/// Streams one line per message, and a final line if the call fails. A failure within a line aborts
/// the response instead.
fn lines(position: Position, output: MessageDescriptor) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    stream::unfold(Some(position), move |position| {
        let output = output.clone();
        async move {
            let is_within_line = matches!(position, Some(Position::WithinLine(_)));
            match next_part(position?, output).await {
                Ok(Some((part, position))) => Some((Ok(part), Some(position))),
                Ok(None) => None,
                Err(status) if is_within_line => Some((Err(status), None)),
                Err(status) => Some((Ok(error_line(&status)), None)),
            }
        }
    })
}

/// Returns the next line, or its next [`LINE_PART_BYTES`].
async fn next_part(position: Position, output: MessageDescriptor) -> Result<Option<(Bytes, Position)>, Status> {
    let (mut json, mut conversion) = match position {
        Position::WithinLine(conversion) => (Vec::new(), conversion),
        Position::BetweenLines(mut messages) => {
            let Some(remaining) = messages.next_len().await? else { return Ok(None) };
            (br#"{"result":"#.to_vec(), Conversion { messages, writer: ObjectWriter::new(output), remaining })
        }
    };
    while conversion.write(&mut json).await? {
        if json.len() >= LINE_PART_BYTES {
            return Ok(Some((json.into(), Position::WithinLine(conversion))));
        }
        tokio::task::yield_now().await;
    }
    conversion.writer.finish(&mut json);
    json.extend_from_slice(b"}\n");
    Ok(Some((json.into(), Position::BetweenLines(conversion.messages))))
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::super::json;
    use super::*;
    use crate::proto::mvccpb::Event;
    use crate::proto::{Put, Record, etcdserverpb as pb};

    /// Returns the gRPC frame of a watch response with `count` values of 1 MiB.
    fn frame(count: usize) -> Vec<u8> {
        let put =
            Put { key: b"k", value: &vec![0; 1 << 20], create_revision: 2, mod_revision: 2, version: 1, lease: 0 };
        let events = vec![Event { kv: Some(Record::put(put)), ..Default::default() }; count];
        let message = pb::WatchResponse { events, ..Default::default() }.encode_to_vec();
        [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
    }

    async fn parts(frames: Vec<u8>) -> Vec<Result<Bytes, Status>> {
        let watch = json::methods().into_values().find(|method| method.path.ends_with("/Watch")).unwrap();
        let response = from_grpc(Response::new(Body::new(Full::new(Bytes::from(frames)))), &watch).await.unwrap();
        response.into_body().into_data_stream().collect().await
    }

    #[tokio::test]
    async fn only_long_lines_are_sent_in_parts() {
        let parts: Vec<_> = parts([frame(3), frame(6)].concat()).await.into_iter().map(Result::unwrap).collect();
        assert_eq!(parts.iter().map(|part| part.ends_with(b"\n")).collect::<Vec<_>>(), [true, false, true]);
        let line: serde_json::Value = serde_json::from_slice(&parts[1..].concat()).unwrap();
        assert_eq!(line["result"]["events"].as_array().unwrap().len(), 6);
    }

    #[tokio::test]
    async fn failure_within_a_line_aborts_the_response() {
        let mut truncated = frame(6);
        truncated.pop();
        assert_eq!(parts(truncated).await.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, false]);
    }
}

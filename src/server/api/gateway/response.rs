//! Translates gRPC responses for the gateway: one JSON object for a unary call, one line per
//! message for a stream, and errors in the format of etcd's gateway.

use bytes::Bytes;
use futures_util::future::OptionFuture;
use futures_util::{Stream, StreamExt, stream};
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use prost_reflect::MessageDescriptor;
use serde::Serialize;
use tonic::body::Body;
use tonic::{Code, Status};

use super::conversion::{Conversion, MessageReader, PART_BYTES};
use super::json::Method;
use crate::api::grpc::limits::response_budget::ResponseBudget;

/// Some clients expect each HTTP chunk of a stream to be a whole line. A message up to this size is
/// sent so if the response budget has room. It exceeds an event with two values of the default maximum.
const WHOLE_LINE_BYTES_MAX: usize = 3200 << 10;
/// A message up to this size is always sent as a whole line.
const WHOLE_LINE_BYTES_MIN: usize = 64 << 10;
/// grpc-gateway forwards the call's response metadata, which consists of this one header.
const GRPC_CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");

/// Converts a gRPC response to an HTTP response with a JSON body.
///
/// # Errors
/// Returns the status of a failed unary call.
pub(crate) async fn from_grpc(
    grpc_response: Response<Body>,
    method: &Method,
    budget: &ResponseBudget,
) -> Result<Response<Body>, Status> {
    let (grpc_parts, body) = grpc_response.into_parts();
    if let Some(status) = Status::from_header_map(&grpc_parts.headers).filter(|status| status.code() != Code::Ok) {
        return if method.server_streams { Ok(stream_error_response(&status)) } else { Err(status) };
    }
    let mut messages = MessageReader::new(body);
    let output = method.output.clone();
    let mut response = if method.server_streams {
        // As in etcd, the headers are not sent until the first message arrives.
        match next_part(Position::BetweenLines(messages), output.clone(), budget).await {
            Ok(Some((first, position))) => streaming_response(Some(Ok(first)), lines(position, output, budget.clone())),
            Ok(None) => streaming_response(None, stream::empty()),
            Err(status) => return Ok(stream_error_response(&status)),
        }
    } else {
        let len = messages.next_len().await?.ok_or_else(|| Status::internal("missing response message"))?;
        match unary_part(Conversion::new(messages, output, len)).await? {
            (whole, None) => json_response(StatusCode::OK, Body::new(Full::new(whole))),
            (first, rest) => {
                let next = |rest: Option<_>| async { OptionFuture::from(rest.map(unary_part)).await.transpose() };
                streaming_response(Some(Ok(first)), stream::try_unfold(rest, next))
            }
        }
    };
    response.headers_mut().insert(GRPC_CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    Ok(response)
}

/// Builds the error response of a unary call.
pub(crate) fn error_response(status: &Status) -> Response<Body> {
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

/// Returns the next JSON fragment of a unary response, and the conversion unless it is finished.
async fn unary_part(mut conversion: Conversion) -> Result<(Bytes, Option<Conversion>), Status> {
    let mut json = Vec::new();
    while conversion.write(&mut json).await? {
        if json.len() >= PART_BYTES {
            return Ok((json.into(), Some(conversion)));
        }
    }
    Ok((json.into(), None))
}

/// The progress of a streaming call.
enum Position {
    BetweenLines(MessageReader),
    WithinLine(Conversion),
}

/// Streams one line per message, and a final line if the call fails. A failure within a line aborts
/// the response instead.
fn lines(
    position: Position,
    output: MessageDescriptor,
    budget: ResponseBudget,
) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    stream::unfold(Some(position), move |position| {
        let output = output.clone();
        let budget = budget.clone();
        async move {
            let is_within_line = matches!(position, Some(Position::WithinLine(_)));
            match next_part(position?, output, &budget).await {
                Ok(Some((part, position))) => Some((Ok(part), Some(position))),
                Ok(None) => None,
                Err(status) if is_within_line => Some((Err(status), None)),
                Err(status) => Some((Ok(error_line(&status)), None)),
            }
        }
    })
}

/// Returns the next line, or the next part of a long one.
async fn next_part(
    position: Position,
    output: MessageDescriptor,
    budget: &ResponseBudget,
) -> Result<Option<(Bytes, Position)>, Status> {
    let mut json = Vec::new();
    // The charge of a whole line that is being built.
    let mut whole_line = None;
    let mut conversion = match position {
        Position::WithinLine(conversion) => conversion,
        Position::BetweenLines(mut messages) => {
            let Some(len) = messages.next_len().await? else { return Ok(None) };
            if len <= WHOLE_LINE_BYTES_MIN || len <= WHOLE_LINE_BYTES_MAX && budget.has_room_for(len) {
                whole_line = Some(budget.charge(len));
            }
            json.extend_from_slice(br#"{"result":"#);
            Conversion::new(messages, output, len)
        }
    };
    while conversion.write(&mut json).await? {
        if whole_line.is_none() && json.len() >= PART_BYTES {
            return Ok(Some((json.into(), Position::WithinLine(conversion))));
        }
        tokio::task::yield_now().await;
    }
    json.extend_from_slice(b"}\n");
    json.shrink_to_fit();
    // A WebSocket does not charge what it sends.
    Ok(Some((budget.attach_charge(json.into()), Position::BetweenLines(conversion.messages))))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use kelson_base::proto::mvccpb::Event;
    use kelson_base::proto::{Put, Record, etcdserverpb as pb};
    use prost::Message;

    use super::super::json;
    use super::*;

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
        let response = from_grpc(
            Response::new(Body::new(Full::new(Bytes::from(frames)))),
            &watch,
            &ResponseBudget::new(usize::MAX),
        )
        .await
        .unwrap();
        response.into_body().into_data_stream().collect().await
    }

    #[tokio::test]
    async fn only_long_lines_are_sent_in_parts() {
        let parts: Vec<_> = parts([frame(3), frame(6)].concat()).await.into_iter().map(Result::unwrap).collect();
        assert!(parts[0].ends_with(b"\n"));
        assert!(parts[1..].iter().all(|part| part.len() < 3 * PART_BYTES));
        let line: serde_json::Value = serde_json::from_slice(&parts[1..].concat()).unwrap();
        assert_eq!(line["result"]["events"].as_array().unwrap().len(), 6);
    }

    #[tokio::test]
    async fn failure_within_a_line_aborts_the_response() {
        let mut truncated = frame(6);
        truncated.pop();
        let parts = parts(truncated).await;
        assert!(parts[0].is_ok() && parts.last().unwrap().is_err());
    }
}

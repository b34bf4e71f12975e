//! Schema-driven gRPC client for the differential tests. Responses are returned as JSON:
//! `{"ok": response}` or `{"error": {code, message}}`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use test_support::codec::Raw;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

use super::schema::Schema;

/// Timeout for a single call.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Flow-control window. Watch streams are read only occasionally and must not block other responses
/// on the connection.
const WINDOW_BYTES: u32 = 1 << 30;
/// Capacity of a stream's request queue. Requests are sent one at a time, so it never fills.
const STREAM_QUEUE: usize = 64;

/// One connection to a server.
#[derive(Clone)]
pub struct Client {
    grpc: Grpc<Channel>,
    /// The server's `host:port`.
    pub endpoint: String,
    /// Schema used to encode requests and decode responses.
    pub schema: Arc<Schema>,
    /// Auth token sent with every call.
    pub token: Option<String>,
}

impl Client {
    /// Connects to `host:port`.
    pub async fn connect(address: &str, schema: Arc<Schema>) -> Result<Self, tonic::transport::Error> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?
            .initial_connection_window_size(WINDOW_BYTES)
            .initial_stream_window_size(WINDOW_BYTES);
        let channel = endpoint.connect().await?;
        let grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
        Ok(Self { grpc, endpoint: address.to_owned(), schema, token: None })
    }

    /// Makes a unary call.
    pub async fn call(&mut self, method: &str, message: &Value) -> Value {
        let request = self.request(Bytes::from(self.schema.request_bytes(method, message)));
        let called = async {
            self.ready().await?;
            self.grpc.unary(request, path(method), Raw).await
        };
        match with_timeout(called).await {
            Ok(answer) => json!({"ok": self.schema.response_json(method, answer.get_ref())}),
            Err(status) => error(&status),
        }
    }

    /// Makes a server-streaming call and returns all of its messages as a list.
    pub async fn list(&mut self, method: &str, message: &Value) -> Value {
        let request = self.request(Bytes::from(self.schema.request_bytes(method, message)));
        let called = async {
            self.ready().await?;
            let mut stream = self.grpc.server_streaming(request, path(method), Raw).await?.into_inner();
            let mut answers = Vec::new();
            while let Some(answer) = stream.message().await? {
                answers.push(self.schema.response_json(method, &answer));
            }
            Ok(answers)
        };
        match with_timeout(called).await {
            Ok(answers) => json!({"ok": answers}),
            Err(status) => error(&status),
        }
    }

    /// Opens a bidirectional stream. etcd sends headers only with its first response, so a separate
    /// task waits for them to avoid blocking the first request.
    pub fn duplex(&self, method: &'static str) -> Duplex {
        let (requests, queue) = mpsc::channel(STREAM_QUEUE);
        let mut client = self.clone();
        let opening = tokio::spawn(async move {
            client.ready().await?;
            let requests = client.request(ReceiverStream::new(queue));
            let stream = client.grpc.streaming(requests, path(method), Raw).await?;
            Ok(stream.into_inner())
        });
        Duplex { method, schema: Arc::clone(&self.schema), requests, answers: Responses::Opening(opening) }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().expect("a token is a header"));
        }
        request
    }

    async fn ready(&mut self) -> Result<(), Status> {
        self.grpc.ready().await.map_err(|error| Status::unknown(format!("not connected: {error}")))
    }
}

/// A bidirectional stream, closed on drop.
pub struct Duplex {
    method: &'static str,
    schema: Arc<Schema>,
    requests: mpsc::Sender<Bytes>,
    answers: Responses,
}

enum Responses {
    Opening(tokio::task::JoinHandle<Result<Streaming<Bytes>, Status>>),
    Open(Box<Streaming<Bytes>>),
}

impl Drop for Duplex {
    fn drop(&mut self) {
        if let Responses::Opening(opening) = &self.answers {
            opening.abort();
        }
    }
}

impl Duplex {
    /// Sends one message. If the stream is broken, [`Self::next`] reports the error.
    pub async fn send(&mut self, message: &Value) {
        let bytes = Bytes::from(self.schema.request_bytes(self.method, message));
        let sent = self.requests.send(bytes).await;
        drop(sent);
    }

    /// Returns the next message, or the error that ended the stream. This method is cancel safe.
    pub async fn next(&mut self) -> Result<Value, Value> {
        loop {
            match &mut self.answers {
                Responses::Opening(opening) => {
                    let opened = opening.await.map_err(|error| json!({"error": error.to_string()}))?;
                    self.answers = Responses::Open(Box::new(opened.map_err(|status| error(&status))?));
                }
                Responses::Open(stream) => {
                    return match stream.message().await {
                        Ok(Some(bytes)) => Ok(self.schema.response_json(self.method, &bytes)),
                        Ok(None) => Err(json!({"error": "the stream has ended"})),
                        Err(status) => Err(error(&status)),
                    };
                }
            }
        }
    }
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(result) => result,
        Err(_) => Err(Status::unknown(format!("no answer within {CALL_TIMEOUT:?}"))),
    }
}

fn path(method: &str) -> http::uri::PathAndQuery {
    let package = match method.split_once('/') {
        Some(("Lock", _)) => "v3lockpb",
        Some(("Election", _)) => "v3electionpb",
        _ => "etcdserverpb",
    };
    format!("/{package}.{method}").parse().expect("method names are path-safe")
}

fn error(status: &Status) -> Value {
    json!({"error": {"code": format!("{:?}", status.code()), "message": status.message()}})
}

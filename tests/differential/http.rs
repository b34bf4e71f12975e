//! HTTP client for the differential tests, covering the JSON gateway and the monitoring endpoints.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use kelson_server::api::gateway::paths::PATHS;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, SerializeOptions};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;

use super::schema::Schema;

/// Timeout for a single request.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A client for the JSON gateway.
pub struct Http {
    /// Maps a method name such as `KV/Put` to its path under `/v3/` and its descriptor.
    methods: HashMap<String, (&'static str, MethodDescriptor)>,
}

/// An HTTP response.
struct HttpResponse {
    status: u16,
    kind: String,
    body: String,
}

impl Http {
    /// Builds the method table from kelson's protobuf descriptors.
    pub fn load() -> Self {
        let pool = DescriptorPool::decode(kelson_base::proto::DESCRIPTORS).expect("they were encoded by prost");
        let mut methods = HashMap::new();
        for (json_path, path) in PATHS {
            let (service, name) = path[1..].split_once('/').expect("a service and its method");
            let service = pool.get_service_by_name(service).expect("a service of the protocol");
            let method = service.methods().find(|method| method.name() == name).expect("a method of the service");
            methods.entry(format!("{}/{name}", service.name())).or_insert((json_path, method));
        }
        Self { methods }
    }

    /// Makes a unary call through the gateway and returns the result in the same form as a gRPC
    /// call.
    pub async fn call(
        &self,
        endpoint: &str,
        token: Option<&str>,
        schema: &Schema,
        name: &str,
        message: &Value,
    ) -> Result<Value, String> {
        let (path, method) = &self.methods[name];
        let request = DynamicMessage::decode(method.input(), &schema.request_bytes(name, message)[..]);
        let request = to_json(&request.map_err(|error| error.to_string())?).to_string();
        let answer = exchange(endpoint, "POST", &format!("/v3/{path}"), token, &request).await?;
        let mut body: Value =
            serde_json::from_str(&answer.body).map_err(|error| format!("{error}: {}", answer.body))?;
        if answer.status != 200 {
            let code = body["code"].as_i64().and_then(|code| i32::try_from(code).ok()).unwrap_or(-1);
            body["code"] = Value::from(format!("{:?}", Code::from_i32(code)));
            body["status"] = Value::from(answer.status);
            return Ok(json!({ "error": body }));
        }
        let decoded = DynamicMessage::deserialize(method.output(), &body).map_err(|error| error.to_string())?;
        let ok = schema.response_json(name, &decoded.encode_to_vec());
        let mut told = json!({ "ok": ok, "type": answer.kind });
        // Non-canonical JSON, such as a number that should be quoted, also counts as a difference.
        if to_json(&decoded) != body {
            told["form"] = body;
        }
        Ok(told)
    }
}

/// Fetches an endpoint and returns it in comparable form. For `/metrics`, only names and types are
/// kept.
pub async fn page(endpoint: &str, path: &str) -> Result<Value, String> {
    let HttpResponse { status, kind, body } = exchange(endpoint, "GET", path, None, "").await?;
    let lines: BTreeSet<&str> = match path {
        "/metrics" => body.lines().filter_map(|line| line.strip_prefix("# TYPE ")).collect(),
        // Health checks are listed in any order.
        _ => body.lines().collect(),
    };
    Ok(json!({ "status": status, "type": kind, "lines": lines }))
}

fn to_json(message: &DynamicMessage) -> Value {
    let options =
        SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(true).skip_default_fields(true);
    message.serialize_with_options(serde_json::value::Serializer, &options).expect("messages have JSON")
}

/// Sends one request on a new connection.
async fn exchange(
    endpoint: &str,
    method: &str,
    path: &str,
    token: Option<&str>,
    body: &str,
) -> Result<HttpResponse, String> {
    let token = token.map(|token| format!("authorization: {token}\r\n")).unwrap_or_default();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{token}content-length: {}\r\n\r\n{body}",
        body.len()
    );
    let exchanged = async {
        let mut socket = TcpStream::connect(endpoint).await?;
        socket.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        socket.read_to_end(&mut answer).await?;
        Ok::<_, std::io::Error>(answer)
    };
    let answer = tokio::time::timeout(TIMEOUT, exchanged).await.map_err(|_| format!("{path}: no answer"))?;
    let answer = String::from_utf8(answer.map_err(|error| format!("{path}: {error}"))?);
    let answer = answer.map_err(|error| format!("{path}: {error}"))?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or_else(|| format!("{path}: no answer but {answer:?}"))?;
    let header = |name: &str| {
        let mut lines = head.lines().filter_map(|line| line.split_once(": "));
        lines.find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value.to_owned())
    };
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    Ok(HttpResponse {
        status: status.ok_or_else(|| format!("{path}: no status in {head:?}"))?,
        kind: header("content-type").unwrap_or_default(),
        body: if header("transfer-encoding").is_some() { decode_chunked(body) } else { body.to_owned() },
    })
}

/// Decodes a chunked body.
fn decode_chunked(mut body: &str) -> String {
    let mut whole = String::new();
    while let Some((len, rest)) = body.split_once("\r\n") {
        let len = usize::from_str_radix(len, 16).unwrap_or(0);
        let Some((chunk, rest)) = rest.split_at_checked(len).filter(|_| len > 0) else { break };
        whole.push_str(chunk);
        body = rest.trim_start_matches("\r\n");
    }
    whole
}

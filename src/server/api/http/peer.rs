//! etcd's HTTP endpoints on `--listen-peer-urls`. kelson members talk gRPC to each other; these
//! endpoints exist for scripts and tools that inspect an etcd cluster.

use bytes::Bytes;
use http::header::{HeaderName, HeaderValue};
use http::{Method, Request, StatusCode};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::HttpEndpoints;
use super::response::{self, HttpResponse};

const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");

/// Request body of `/members/hashkv`.
#[derive(Deserialize)]
struct HashRequest {
    #[serde(default)]
    revision: i64,
}

/// Returns the cluster ID and the member ID of an etcd member that asks for its Raft messages, as
/// `rafthttp` does of every peer several times a second.
pub(crate) fn etcd_caller<B>(request: &Request<B>) -> Option<(u64, u64)> {
    let (_, from) = request.uri().path().strip_prefix("/raft/stream/")?.rsplit_once('/')?;
    let cluster_id = request.headers().get(CLUSTER_ID)?.to_str().ok()?;
    u64::from_str_radix(cluster_id, 16).ok().zip(u64::from_str_radix(from, 16).ok())
}

/// Handles any path on a peer listener except `/version`.
pub async fn handle(endpoints: &HttpEndpoints, request: &Request<Bytes>) -> HttpResponse {
    if let Some((cluster_id, from)) = etcd_caller(request) {
        endpoints.probe.record_etcd_call(cluster_id, from);
    }
    let cluster_id = format!("{:x}", endpoints.probe.cluster_id());
    let (path, is_get) = (request.uri().path(), request.method() == Method::GET);
    let mut response = match path {
        "/members" | "/members/hashkv" | "/downgrade/enabled" if !is_get => return response::method_not_allowed(),
        "/members" => response::json(members(endpoints), "application/json"),
        "/downgrade/enabled" => {
            response::typed(if endpoints.probe.is_downgrading() { "true" } else { "false" }, "text/plain")
        }
        "/members/hashkv" => match hash(endpoints, request, &cluster_id).await {
            Ok(response) => response,
            Err(rejection) => return rejection,
        },
        _ => return response::not_found(),
    };
    response
        .headers_mut()
        .insert(CLUSTER_ID, HeaderValue::from_str(&cluster_id).expect("hex digits are a valid header value"));
    response
}

/// Renders the members like the JSON encoding of etcd's `membership.Member`, which omits empty
/// fields.
fn members(endpoints: &HttpEndpoints) -> String {
    let members = endpoints.probe.members().into_iter().map(|member| {
        let mut fields =
            Map::from_iter([("id".to_owned(), json!(member.id)), ("peerURLs".to_owned(), json!(member.peer_ur_ls))]);
        if member.is_learner {
            fields.insert("isLearner".into(), true.into());
        }
        if !member.name.is_empty() {
            fields.insert("name".into(), member.name.into());
        }
        if !member.client_ur_ls.is_empty() {
            fields.insert("clientURLs".into(), json!(member.client_ur_ls));
        }
        Value::from(fields)
    });
    format!("{}\n", members.collect::<Value>())
}

async fn hash(
    endpoints: &HttpEndpoints,
    request: &Request<Bytes>,
    cluster_id: &str,
) -> Result<HttpResponse, HttpResponse> {
    let bad_request = |text: &str| response::error(StatusCode::BAD_REQUEST, text);
    let requested_id = request.headers().get(CLUSTER_ID);
    if requested_id.is_some_and(|requested_id| !requested_id.is_empty() && requested_id != cluster_id) {
        return Err(response::error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch"));
    }
    let HashRequest { revision } =
        serde_json::from_slice(request.body()).map_err(|_| bad_request("error unmarshalling request"))?;
    let hash = endpoints.probe.hash_kv(revision).await.map_err(|error| bad_request(&error))?;
    let body = json!({
        "header": { "revision": hash.header.map_or(0, |header| header.revision) },
        "hash": hash.hash,
        "compact_revision": hash.compact_revision,
        "hash_revision": hash.hash_revision,
    });
    Ok(response::json(body.to_string(), "application/json"))
}

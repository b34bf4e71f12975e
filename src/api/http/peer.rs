//! The pages on `--listen-peer-urls`. Members of this server ask each other by gRPC; these are for scripts, and for those who
//! look at an etcd cluster from outside.

use http::header::{HeaderName, HeaderValue};
use http::{Method, Request, StatusCode};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::Pages;
use super::response::{self, Page};
use bytes::Bytes;

const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");

/// What `/members/hashkv` is asked for.
#[derive(Deserialize)]
struct HashRequest {
    #[serde(default)]
    revision: i64,
}

/// The answer to a request for any page but `/version`.
pub async fn answer(pages: &Pages, request: &Request<Bytes>) -> Page {
    let cluster_id = format!("{:x}", pages.probe.cluster_id());
    let (path, is_get) = (request.uri().path(), request.method() == Method::GET);
    let mut page = match path {
        "/members" | "/members/hashkv" | "/downgrade/enabled" if !is_get => return response::only_get(),
        "/members" => response::json(members(pages), "application/json"),
        "/downgrade/enabled" => {
            response::typed(if pages.probe.is_downgrading() { "true" } else { "false" }, "text/plain")
        }
        "/members/hashkv" => match hash(pages, request, &cluster_id).await {
            Ok(page) => page,
            Err(refusal) => return refusal,
        },
        _ => return response::not_found(),
    };
    page.headers_mut().insert(CLUSTER_ID, HeaderValue::from_str(&cluster_id).expect("digits are a header's value"));
    page
}

/// As Go encodes etcd's `membership.Member`: what is empty is left out.
fn members(pages: &Pages) -> String {
    let members = pages.probe.members().into_iter().map(|member| {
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

async fn hash(pages: &Pages, request: &Request<Bytes>, cluster_id: &str) -> Result<Page, Page> {
    let refuse = |text: &str| response::error(StatusCode::BAD_REQUEST, text);
    let asked = request.headers().get(CLUSTER_ID);
    if asked.is_some_and(|asked| !asked.is_empty() && asked != cluster_id) {
        return Err(response::error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch"));
    }
    let HashRequest { revision } =
        serde_json::from_slice(request.body()).map_err(|_| refuse("error unmarshalling request"))?;
    let hash = pages.probe.hash_kv(revision).await.map_err(|error| refuse(&error))?;
    let answer = json!({
        "header": { "revision": hash.header.map_or(0, |header| header.revision) },
        "hash": hash.hash,
        "compact_revision": hash.compact_revision,
        "hash_revision": hash.hash_revision,
    });
    Ok(response::json(answer.to_string(), "application/json"))
}

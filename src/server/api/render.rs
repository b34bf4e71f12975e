//! The bodies of `/debug/render`, through which the status page uses `readable`.
//!
//! The page posts values that it has read through the JSON gateway. Permissions and the audit log
//! therefore apply to them as to any other read.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use kelson_base::escape;
use serde::Deserialize;
use serde_json::json;

use crate::readable::{Renderer, VALUE_BYTES_MAX, diff_lines, is_secret};

/// Enough for two values in base64.
const BODY_BYTES_MAX: usize = 3 * VALUE_BYTES_MAX;
const BODY_TIMEOUT: Duration = Duration::from_secs(20);
/// A diff takes memory for each line, however short.
const DIFF_LINES_MAX: usize = 200_000;

#[derive(Deserialize)]
struct Request {
    /// The key of the stored values, in base64.
    #[serde(default)]
    key: String,
    value: Input,
    /// Asks for a diff from this value.
    previous: Option<Input>,
    #[serde(default)]
    show_secrets: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Input {
    /// A stored value in base64, which is decoded if it is a Kubernetes object.
    Stored(String),
    /// A value that the page has formatted, which is compared as it is.
    Text(String),
}

struct Rendered {
    text: String,
    is_object: bool,
    is_secret: bool,
}

impl Input {
    fn render(self, key: &[u8], renderer: &Renderer) -> Option<Rendered> {
        let value = match self {
            Self::Text(text) => return Some(Rendered { text, is_object: false, is_secret: false }),
            Self::Stored(base64) => {
                BASE64_STANDARD.decode(base64).ok().filter(|value| value.len() <= VALUE_BYTES_MAX)?
            }
        };
        let yaml = renderer.yaml_of_any_kind(key, &value);
        Some(Rendered {
            is_object: yaml.is_some(),
            is_secret: is_secret(key, &value),
            text: yaml.unwrap_or_else(|| escape::text(&value)),
        })
    }
}

/// Returns `None` if the body is too large, too slow or incomplete.
pub(crate) async fn read_body(mut body: Incoming) -> Option<Vec<u8>> {
    let reading = async {
        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            bytes.extend_from_slice(&frame.ok()?.into_data().unwrap_or_default());
            if bytes.len() > BODY_BYTES_MAX {
                return None;
            }
        }
        Some(bytes)
    };
    tokio::time::timeout(BODY_TIMEOUT, reading).await.ok()?
}

/// Returns `None` for a malformed request. In the response, `yaml` is null unless the value is a
/// Kubernetes object or is masked, and `diff` is null without `previous` or with too many lines.
pub(crate) fn respond(body: &[u8]) -> Option<String> {
    let request: Request = serde_json::from_slice(body).ok()?;
    let key = BASE64_STANDARD.decode(request.key).ok()?;
    let renderer = Renderer::new(request.show_secrets);
    let value = request.value.render(&key, &renderer)?;
    let mut diff = None;
    if let Some(previous) = request.previous {
        let previous = previous.render(&key, &renderer)?;
        let lines = previous.text.bytes().chain(value.text.bytes()).filter(|byte| b"\r\n".contains(byte)).count();
        diff = (lines <= DIFF_LINES_MAX).then(|| diff_lines(&previous.text, &value.text));
    }
    let yaml = value.is_object.then_some(value.text);
    Some(format!("{}\n", json!({ "yaml": yaml, "diff": diff, "is_secret": value.is_secret })))
}

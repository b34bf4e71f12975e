//! Shows stored Kubernetes objects as YAML, and changes as diffs of lines. `history`, `diff` and the
//! status page use it.
//!
//! A value is decoded into a JSON tree (`protobuf`, with the tables of `schema`), masked if it is a
//! Secret (`mask`), and printed (`yaml`). Any client can store any bytes, so each step has limits.

mod budget;
mod mask;
mod protobuf;
mod schema;
mod wire;
mod yaml;

use std::time::Duration;

use serde_json::{Map, Value};

use budget::Budget;
use mask::Mask;
use protobuf::Envelope;

/// Larger values are not decoded. Kubernetes accepts requests of up to 3 MiB.
pub const VALUE_BYTES_MAX: usize = 4 << 20;
/// After this time, a diff is completed without searching for the shortest one.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);

type Object = Map<String, Value>;

/// Prints Kubernetes objects. Masked values are comparable only within the output of one renderer.
pub struct Renderer {
    mask: Option<Mask>,
}

impl Renderer {
    /// Creates a renderer that masks Secrets unless `show_secrets` is set.
    pub fn new(show_secrets: bool) -> Self {
        Self { mask: (!show_secrets).then(Mask::default) }
    }

    /// Returns the object as YAML that is safe for a terminal. Like kubectl, it omits
    /// `metadata.managedFields`.
    ///
    /// Returns `None` for other values, unknown protobuf kinds, and malformed or oversized objects.
    /// Such a Secret is masked as a whole instead, because the caller would print its bytes.
    pub fn yaml(&self, value: &[u8]) -> Option<String> {
        let object = decode(value);
        match &self.mask {
            Some(mask) if is_secret_object(value, object.as_ref()) => {
                let text = object.and_then(|mut object| {
                    mask.object(&mut object);
                    print(object)
                });
                Some(text.unwrap_or_else(|| format!("# This Secret cannot be decoded: {}\n", mask.placeholder(value))))
            }
            _ => print(object?),
        }
    }

    /// Like [`Renderer::yaml`], but also prints an unknown kind, with numbers for the fields outside
    /// its metadata.
    pub fn yaml_of_any_kind(&self, value: &[u8]) -> Option<String> {
        self.yaml(value).or_else(|| print(Envelope::parse(value)?.decode_unknown_kind()?))
    }
}

/// Returns true if `value` is a Kubernetes Secret, or an object that embeds one.
pub fn is_secret(value: &[u8]) -> bool {
    is_secret_object(value, decode(value).as_ref())
}

/// Returns a unified diff without a file header, or an empty string if the texts are equal.
pub fn diff_lines(before: &str, after: &str) -> String {
    let diff = similar::TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(before, after);
    diff.unified_diff().missing_newline_hint(false).to_string()
}

fn is_secret_object(value: &[u8], decoded: Option<&Object>) -> bool {
    if let Some(object) = decoded {
        return mask::contains_secret(object);
    }
    let contains = |part: &[u8]| value.windows(part.len()).any(|window| window == part);
    // The API server's `--storage-media-type` is protobuf, JSON or YAML.
    Envelope::parse(value).is_some_and(|found| found.kind == "Secret")
        || (value.starts_with(b"{") && contains(br#""kind":"Secret""#))
        || (value.starts_with(b"apiVersion: v1\n") && contains(b"\nkind: Secret\n"))
}

/// The result always has `apiVersion` and `kind`.
fn decode(value: &[u8]) -> Option<Object> {
    if value.len() > VALUE_BYTES_MAX {
        return None;
    }
    if !value.trim_ascii_start().starts_with(b"{") {
        return Envelope::parse(value)?.decode();
    }
    let Value::Object(object) = Budget::new().parse_json(value)? else { return None };
    (object.get("apiVersion")?.is_string() && object.get("kind")?.is_string()).then_some(object)
}

fn print(mut object: Object) -> Option<String> {
    if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
        metadata.remove("managedFields");
    }
    yaml::print(&object)
}

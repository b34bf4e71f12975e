//! Shows stored Kubernetes objects as YAML, and changes as diffs of lines. `history`, `diff` and the
//! status page use it.
//!
//! A value is decoded into a JSON tree (`protobuf`, with the tables of `schema`), masked if it may
//! hold a Secret (`detect`, `mask`), and printed (`yaml`). Any client can store any bytes, so each
//! step has limits.

mod budget;
mod detect;
mod mask;
pub(crate) mod metadata;
mod protobuf;
mod schema;
mod wire;
mod yaml;

use std::time::Duration;

use serde_json::{Map, Value};

use budget::Budget;
pub use detect::CBOR_MAGIC;
use mask::Mask;
use protobuf::Envelope;

/// Larger values are not decoded. Kubernetes accepts requests of up to 3 MiB.
pub(crate) const VALUE_BYTES_MAX: usize = 4 << 20;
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
    /// If such a value may be a Secret, it is masked as a whole, because the caller would print it.
    pub fn yaml(&self, key: &[u8], value: &[u8]) -> Option<String> {
        let object = decode(value);
        match &self.mask {
            Some(mask) if may_be_secret(key, value, object.as_ref()) => {
                let text = object.filter(detect::object_has_secret).and_then(|mut object| {
                    mask.object(&mut object);
                    print(object)
                });
                Some(text.unwrap_or_else(|| format!("# This may be a Secret: {}\n", mask.placeholder(value))))
            }
            _ => print(object?),
        }
    }

    /// Like [`Renderer::yaml`], but also prints an unknown kind, with numbers for the fields outside
    /// its metadata.
    pub fn yaml_of_any_kind(&self, key: &[u8], value: &[u8]) -> Option<String> {
        self.yaml(key, value).or_else(|| print(Envelope::parse(value)?.decode_unknown_kind()?))
    }
}

/// Returns true if `value` may be a Kubernetes Secret, or may contain one.
pub fn is_secret(key: &[u8], value: &[u8]) -> bool {
    may_be_secret(key, value, decode(value).as_ref())
}

/// Returns the kind of an object in protobuf.
pub(crate) fn kind(value: &[u8]) -> Option<String> {
    Some(Envelope::parse(value)?.kind)
}

/// Returns a unified diff without a file header, or an empty string if the texts are equal.
pub fn diff_lines(before: &str, after: &str) -> String {
    let diff = similar::TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(before, after);
    diff.unified_diff().missing_newline_hint(false).to_string()
}

fn may_be_secret(key: &[u8], value: &[u8], decoded: Option<&Object>) -> bool {
    detect::is_secret_key(key)
        || match decoded {
            Some(object) => detect::object_has_secret(object),
            None => {
                let unknown = Envelope::parse(value).and_then(Envelope::decode_unknown_kind);
                detect::bytes_have_secret(value) || unknown.as_ref().is_some_and(detect::object_has_secret)
            }
        }
}

/// Decodes an object in JSON, or a built-in kind in protobuf, without masking it. The result always
/// has `apiVersion` and `kind`.
pub fn decode(value: &[u8]) -> Option<Map<String, Value>> {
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

//! Replaces the values of a Kubernetes Secret with placeholders.

use std::hash::{BuildHasher, RandomState};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Map, Value};

use super::detect::{bytes_have_secret, is_secret, object_has_secret};

/// All other annotations are masked, because kubectl and other deployment tools each keep a copy of
/// the applied object in one.
const PUBLIC_ANNOTATIONS: [&str; 2] = ["kubernetes.io/service-account.name", "kubernetes.io/service-account.uid"];

/// Tags each placeholder with a hash, so that a diff shows a change. The hash has a random key, so
/// a reader cannot test guesses against it.
#[derive(Default)]
pub(crate) struct Mask(RandomState);

impl Mask {
    pub(crate) fn placeholder(&self, bytes: &[u8]) -> String {
        format!("<masked, {} bytes, tag {:08x}>", bytes.len(), self.0.hash_one(bytes) >> 32)
    }

    /// Masks a Secret, or the Secrets that another object embeds.
    pub(crate) fn object(&self, object: &mut Map<String, Value>) {
        if !object_has_secret(object) {
            return;
        }
        let is_secret = is_secret(object);
        for (name, value) in object {
            match (name.as_str(), value) {
                ("apiVersion" | "kind" | "type" | "immutable", value) => self.embedded(value),
                ("metadata", metadata) => {
                    let annotations = metadata.get_mut("annotations").and_then(Value::as_object_mut);
                    for (name, value) in annotations.into_iter().flatten() {
                        if !PUBLIC_ANNOTATIONS.contains(&name.as_str()) {
                            self.replace(value, false);
                        }
                    }
                }
                (_, value) if !is_secret => self.embedded(value),
                ("data" | "stringData", Value::Object(entries)) => {
                    entries.values_mut().for_each(|value| self.replace(value, name == "data"));
                }
                (_, value) => self.replace(value, false),
            }
        }
    }

    fn embedded(&self, value: &mut Value) {
        match value {
            Value::Object(object) => self.object(object),
            Value::Array(items) => items.iter_mut().for_each(|item| self.embedded(item)),
            Value::String(text) if bytes_have_secret(text.as_bytes()) => self.replace(value, false),
            _ => {}
        }
    }

    fn replace(&self, value: &mut Value, is_base64: bool) {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let decoded = if is_base64 { BASE64_STANDARD.decode(&text).ok() } else { None };
        *value = self.placeholder(decoded.as_deref().unwrap_or(text.as_bytes())).into();
    }
}

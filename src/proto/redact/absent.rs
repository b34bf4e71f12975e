//! In place of the descriptors' names where they are left out: a log says which call it was, and not what was asked.

use serde_json::{Map, Value as Json};

/// Nothing.
pub fn to_text(_: &str, _: &[u8]) -> String {
    String::new()
}

/// Of a request: nothing.
#[derive(Debug, Default)]
pub struct RedactedRequest {
    /// Empty.
    pub fields: Map<String, Json>,
    /// Those that whoever logs has found himself.
    pub keys: Vec<(Vec<u8>, Vec<u8>)>,
    /// Whether there was more of it.
    pub is_truncated: bool,
}

impl RedactedRequest {
    /// None.
    pub fn decode(_: &str, _: &[u8]) -> Option<Self> {
        None
    }
}

/// A key as JSON.
pub fn key_to_json(bytes: &[u8]) -> Json {
    String::from_utf8_lossy(bytes).into()
}

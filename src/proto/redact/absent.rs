//! In place of the descriptors' names where they are left out: a log says which call it was, and not what was asked.

use serde_json::{Map, Value as Json};

/// Nothing.
pub fn loggable(_: &str, _: &[u8]) -> String {
    String::new()
}

/// Of a request: nothing.
#[derive(Debug, Default)]
pub struct Outline {
    /// Empty.
    pub fields: Map<String, Json>,
    /// Those that whoever logs has found himself.
    pub keys: Vec<(Vec<u8>, Vec<u8>)>,
    /// Whether there was more of it.
    pub is_cut: bool,
}

impl Outline {
    /// None.
    pub fn of(_: &str, _: &[u8]) -> Option<Self> {
        None
    }
}

/// A key as JSON.
pub fn key(bytes: &[u8]) -> Json {
    String::from_utf8_lossy(bytes).into()
}

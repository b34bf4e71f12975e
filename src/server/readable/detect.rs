//! Recognizes values that may be a Kubernetes Secret or contain one, for `mask`. A false positive
//! only costs the operator a `--show-secrets`, so these tests err in that direction.
//!
//! `mayNeedMember` in the status page's `values.js` must accept every value that they accept.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Map, Value};

use super::VALUE_BYTES_MAX;
use super::budget::Budget;
use super::protobuf::MAGIC;

/// The tag that starts an object which the API server stores as CBOR (RFC 8949, section 3.4.6).
pub const CBOR_MAGIC: &[u8] = b"\xd9\xd9\xf7";
/// gzip, zlib at three levels, zstd, LZ4, Snappy, xz, bzip2 and zip.
const COMPRESSION_MAGICS: [&[u8]; 10] = [
    b"\x1f\x8b",
    b"\x78\x01",
    b"\x78\x9c",
    b"\x78\xda",
    b"\x28\xb5\x2f\xfd",
    b"\x04\x22\x4d\x18",
    b"\xff\x06\0\0sNaPpY",
    b"\xfd7zXZ\0",
    b"BZh91AY",
    b"PK\x03\x04",
];
/// A value that is wrapped in more layers of JSON strings and base64 counts as a Secret.
const LAYERS_MAX: usize = 8;
/// Shorter text is too short for a Secret, and is often valid base64 by chance.
const BASE64_BYTES_MIN: usize = 32;
/// Limit on the distance from `kind` to the end of its value, in any encoding.
const KIND_BYTES_MAX: usize = 48;

/// Returns true if `key` ends as the API server's keys of Secrets do: `/secrets/NAMESPACE/NAME`.
pub(crate) fn is_secret_key(key: &[u8]) -> bool {
    key.rsplit(|byte| *byte == b'/').nth(2) == Some(b"secrets")
}

/// A reference to a Secret has the same kind, but none of these fields. A template of one has no kind.
pub(crate) fn is_secret(object: &Map<String, Value>) -> bool {
    let has_kind = object.get("kind").is_some_and(|kind| kind == "Secret" || kind == "SecretList");
    (has_kind && ["metadata", "data", "stringData", "items"].iter().any(|name| object.contains_key(*name)))
        || object.get("stringData").and_then(Value::as_object).is_some_and(|data| data.values().all(Value::is_string))
}

/// Returns true if `object` is a Secret, or may embed one as an object or in a string.
pub(crate) fn object_has_secret(object: &Map<String, Value>) -> bool {
    is_secret(object) || object.values().any(|value| tree_has_secret(value, 0))
}

/// Returns true if `bytes`, which are no object that kelson can decode, may hold a Secret.
pub(crate) fn bytes_have_secret(bytes: &[u8]) -> bool {
    layer_has_secret(bytes, 0)
}

fn tree_has_secret(tree: &Value, layer: usize) -> bool {
    match tree {
        Value::Object(object) => is_secret(object) || object.values().any(|value| tree_has_secret(value, layer)),
        Value::Array(items) => items.iter().any(|item| tree_has_secret(item, layer)),
        Value::String(text) => layer_has_secret(text.as_bytes(), layer),
        _ => false,
    }
}

fn layer_has_secret(bytes: &[u8], layer: usize) -> bool {
    // The header of zlib's other levels can also start a text.
    let is_zlib = bytes.starts_with(b"x^") && str::from_utf8(bytes).is_err();
    if layer == LAYERS_MAX || is_zlib || COMPRESSION_MAGICS.iter().any(|magic| bytes.starts_with(magic)) {
        return true;
    }
    if matches!(bytes.trim_ascii_start(), [b'{' | b'[' | b'"', ..])
        && bytes.len() <= VALUE_BYTES_MAX
        && let Some(tree) = Budget::new().parse_json(bytes)
    {
        return tree_has_secret(&tree, layer + 1);
    }
    // Without its zero bytes, UTF-16 has the same words.
    let narrow = || Vec::from_iter(bytes.iter().copied().filter(|byte| *byte != 0));
    if has_words_of_secret(bytes) || (bytes.contains(&0) && has_words_of_secret(&narrow())) {
        return true;
    }
    let has_secret = |decoded: Vec<u8>| layer_has_secret(&decoded, layer + 1);
    match from_base64(bytes) {
        Some(decoded) => has_secret(decoded),
        None => bytes.split(|byte| base64_digit(*byte).is_none()).filter_map(from_base64).any(has_secret),
    }
}

/// Maps a digit of the standard or the URL-safe alphabet to the standard one.
fn base64_digit(byte: u8) -> Option<u8> {
    match byte {
        b'+' | b'-' => Some(b'+'),
        b'/' | b'_' => Some(b'/'),
        _ => byte.is_ascii_alphanumeric().then_some(byte),
    }
}

/// Also decodes text that is wrapped or truncated. Helm stores a release as gzip in base64.
fn from_base64(text: &[u8]) -> Option<Vec<u8>> {
    let is_allowed = |byte: &u8| base64_digit(*byte).is_some() || b"=\r\n".contains(byte);
    if text.len() < BASE64_BYTES_MIN || !text.iter().all(is_allowed) {
        return None;
    }
    let mut digits: Vec<u8> = text.iter().copied().filter_map(base64_digit).collect();
    digits.resize(digits.len().next_multiple_of(4), b'A');
    let mut decoded = BASE64_STANDARD.decode(digits).ok()?;
    decoded.truncate(decoded.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
    Some(decoded)
}

/// Looks for the names that protobuf, CBOR, JSON and YAML all store as plain text.
fn has_words_of_secret(bytes: &[u8]) -> bool {
    let is_cbor = bytes.starts_with(CBOR_MAGIC);
    if (is_cbor || contains(bytes, MAGIC)) && contains(bytes, b"Secret") {
        return true;
    }
    let names_kind = |at: usize| contains(&bytes[at..bytes.len().min(at + KIND_BYTES_MAX)], b"Secret");
    if positions(bytes, b"kind").any(names_kind) {
        return true;
    }
    // Sorted fields put `data` before `kind`, which a truncated object may therefore lack.
    (is_cbor || contains(bytes, b"apiVersion"))
        && (contains(bytes, b"stringData") || positions(bytes, b"data").any(|at| !bytes[..at].ends_with(b"meta")))
        && !contains(bytes, b"ConfigMap")
}

fn positions(bytes: &[u8], word: &[u8]) -> impl Iterator<Item = usize> {
    bytes.windows(word.len()).enumerate().filter(move |(_, window)| *window == word).map(|(at, _)| at)
}

fn contains(bytes: &[u8], word: &[u8]) -> bool {
    positions(bytes, word).next().is_some()
}

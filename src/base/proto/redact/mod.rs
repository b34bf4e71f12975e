//! Renders requests for the server log (in Go's protobuf text format) and for the audit log (as
//! JSON). Values are replaced by their size or keyed hash, passwords are omitted, and the output length
//! is bounded.

use std::fmt::Write;
use std::sync::LazyLock;

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_STANDARD as STANDARD, Engine};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_key, skip_field};
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use serde_json::{Map, Value as Json, json};

use super::DESCRIPTORS;
use super::txn::put_field_header;

/// The length at which text is truncated.
const TEXT_BYTES_MAX: usize = 4 << 10;
/// The most fields rendered as JSON. A transaction can have very many.
const FIELDS_MAX: usize = 2000;

/// The nesting depth examined in a message that cannot be decoded in full, because it is truncated
/// or nested too deeply.
const DEPTH_MAX: usize = 16;

/// Message descriptors, built when the first request is logged or arrives as JSON.
pub static DESCRIPTOR_POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("the embedded descriptors are valid"));

/// Renders an encoded message of type `name`. An `etcdserverpb.PutRequest`, for example, becomes
/// `key:"a" value_size:3`. Returns an empty string if decoding fails.
pub fn to_text(name: &str, encoded: &[u8]) -> String {
    let mut text = String::new();
    if let Some(descriptor) = DESCRIPTOR_POOL.get_message_by_name(name)
        && let Ok(message) = DynamicMessage::decode(descriptor, encoded)
    {
        write_message(&mut text, &message);
    }
    text
}

fn write_message(text: &mut String, message: &DynamicMessage) {
    for (field, value) in message.fields() {
        match value {
            Value::List(values) => values.iter().for_each(|value| write_field(text, &field, value)),
            value => write_field(text, &field, value),
        }
    }
}

fn write_field(text: &mut String, field: &FieldDescriptor, value: &Value) {
    if text.len() >= TEXT_BYTES_MAX {
        if !text.ends_with('…') {
            text.push('…');
        }
        return;
    }
    let name = field.name();
    if is_secret(name) {
        return;
    }
    if !text.is_empty() && !text.ends_with('<') {
        text.push(' ');
    }
    let written = match value {
        Value::Bytes(bytes) if name == "value" => write!(text, "value_size:{}", bytes.len()),
        Value::Bytes(bytes) => write!(text, "{name}:\"{}\"", truncate(bytes).escape_ascii()),
        Value::String(string) => write!(text, "{name}:{string:?}"),
        Value::EnumNumber(number) => match field.kind() {
            Kind::Enum(kind) => match kind.get_value(*number) {
                Some(value) => write!(text, "{name}:{}", value.name()),
                None => write!(text, "{name}:{number}"),
            },
            _ => write!(text, "{name}:{number}"),
        },
        Value::Message(message) => write!(text, "{name}:<").map(|()| {
            write_message(text, message);
            text.push('>');
        }),
        Value::Bool(value) => write!(text, "{name}:{value}"),
        Value::I32(value) => write!(text, "{name}:{value}"),
        Value::I64(value) => write!(text, "{name}:{value}"),
        Value::U32(value) => write!(text, "{name}:{value}"),
        Value::U64(value) => write!(text, "{name}:{value}"),
        Value::F32(value) => write!(text, "{name}:{value}"),
        Value::F64(value) => write!(text, "{name}:{value}"),
        Value::List(_) | Value::Map(_) => write!(text, "{name}:<…>"),
    };
    written.expect("writing to a String cannot fail");
}

fn is_secret(field: &str) -> bool {
    field.to_ascii_lowercase().contains("password")
}

/// A redacted request in JSON form.
#[derive(Debug, Default)]
pub struct RedactedRequest {
    /// The fields, named as in the JSON gateway. Values are replaced by their length and hash.
    pub fields: Map<String, Json>,
    /// The key and range end of every range that the request touches.
    pub keys: Vec<(Vec<u8>, Vec<u8>)>,
    /// True if part of the request was omitted.
    pub is_truncated: bool,
}

impl RedactedRequest {
    /// Decodes a request to the method at `path`, such as `/etcdserverpb.KV/Put`. Returns `None` if
    /// the method is unknown or the request is malformed.
    ///
    /// A truncated message yields only the keys that are present. A very deeply nested transaction
    /// yields only the keys of its outer levels.
    pub fn decode(path: &str, encoded: &[u8]) -> Option<Self> {
        let (service, method) = path.trim_start_matches('/').split_once('/')?;
        let service = DESCRIPTOR_POOL.get_service_by_name(service)?;
        let input = service.methods().find(|candidate| candidate.name() == method)?.input();
        let (mut redacted, mut fields_left) = (Self::default(), FIELDS_MAX);
        let Ok(message) = DynamicMessage::decode(input.clone(), encoded) else {
            let message = DynamicMessage::decode(input.clone(), &*decodable_prefix(&input, encoded, DEPTH_MAX)).ok()?;
            redacted.redact_message(&message, &mut fields_left);
            return Some(Self { is_truncated: true, ..redacted });
        };
        redacted.fields = redacted.redact_message(&message, &mut fields_left);
        redacted.is_truncated = fields_left == 0;
        Some(redacted)
    }

    fn redact_message(&mut self, message: &DynamicMessage, fields_left: &mut usize) -> Map<String, Json> {
        let bytes = |name| message.get_field_by_name(name).and_then(|value| value.as_bytes().map(|key| key.to_vec()));
        if let Some(key) = bytes("key").or_else(|| bytes("name")) {
            self.keys.push((key, bytes("range_end").unwrap_or_default()));
        }
        let mut fields = Map::new();
        for (field, value) in message.fields().filter(|(field, _)| !is_secret(field.name())) {
            fields.insert(field.name().to_owned(), self.redact_value(&field, value, fields_left));
        }
        fields
    }

    fn redact_value(&mut self, field: &FieldDescriptor, value: &Value, fields_left: &mut usize) -> Json {
        *fields_left = fields_left.saturating_sub(1);
        match value {
            Value::List(values) => {
                let mut list = Vec::new();
                for value in values {
                    if *fields_left == 0 {
                        break;
                    }
                    list.push(self.redact_value(field, value, fields_left));
                }
                list.into()
            }
            Value::Message(message) => self.redact_message(message, fields_left).into(),
            Value::Bytes(bytes) if field.name() == "value" => fingerprint(bytes),
            Value::Bytes(bytes) => key_to_json(bytes),
            Value::String(text) => key_to_json(text.as_bytes()),
            Value::EnumNumber(number) => match field.kind() {
                Kind::Enum(kind) => kind.get_value(*number).map_or(json!(number), |value| json!(value.name())),
                _ => json!(number),
            },
            Value::Bool(value) => json!(value),
            Value::I32(value) => json!(value),
            Value::U32(value) => json!(value),
            // Use strings, because JSON parsers lose precision on large numbers.
            Value::I64(value) => json!(value.to_string()),
            Value::U64(value) => json!(value.to_string()),
            Value::F32(value) => json!(value),
            Value::F64(value) => json!(value),
            Value::Map(_) => Json::Null,
        }
    }
}

/// Re-encodes the decodable part of a message: all complete fields and the available part of the
/// last one, without anything nested deeper than `depth`.
fn decodable_prefix(message: &MessageDescriptor, mut encoded: &[u8], depth: usize) -> Vec<u8> {
    let mut fields = Vec::new();
    while let Ok((number, wire_type)) = decode_key(&mut encoded) {
        let kind = message.get_field(number).map(|field| field.kind());
        let has_length = wire_type == WireType::LengthDelimited;
        let Some(kind @ (Kind::Bytes | Kind::Message(_))) = kind.filter(|_| has_length) else {
            let mut rest = encoded;
            if skip_field(wire_type, number, &mut rest, DecodeContext::default()).is_err() {
                break;
            }
            encode_key(number, wire_type, &mut fields);
            fields.extend_from_slice(&encoded[..encoded.len() - rest.len()]);
            encoded = rest;
            continue;
        };
        let Ok(len) = decode_varint(&mut encoded) else { break };
        let (payload, rest) = encoded.split_at(encoded.len().min(usize::try_from(len).unwrap_or(usize::MAX)));
        encoded = rest;
        let payload = match kind {
            Kind::Message(_) if depth == 0 => continue,
            Kind::Message(inner) => decodable_prefix(&inner, payload, depth - 1),
            _ => payload.to_vec(),
        };
        put_field_header(number, payload.len(), &mut fields);
        fields.extend(payload);
    }
    fields
}

/// Renders a key as a JSON string if it is UTF-8, and as base64 otherwise. An overlong key is
/// replaced by its length and hash.
pub fn key_to_json(bytes: &[u8]) -> Json {
    match std::str::from_utf8(bytes) {
        Ok(text) if bytes.len() <= TEXT_BYTES_MAX => json!(text),
        Err(_) if bytes.len() <= TEXT_BYTES_MAX => json!({ "base64": STANDARD.encode(bytes) }),
        Ok(_) | Err(_) => fingerprint(bytes),
    }
}

/// Returns the length and a hash that shows equal values. Its key never leaves this process, so that
/// a reader of the log cannot test guesses.
fn fingerprint(bytes: &[u8]) -> Json {
    static KEY: LazyLock<hmac::Key> = LazyLock::new(|| {
        let mut secret = [0; 32];
        getrandom::fill(&mut secret).expect("the system's random number generator is available");
        hmac::Key::new(hmac::HMAC_SHA256, &secret)
    });
    let hash: String = hmac::sign(&KEY, bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    json!({ "bytes": bytes.len(), "hmac": hash })
}

/// Bounds the length of a key, which can be as large as the whole request.
fn truncate(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.len().min(TEXT_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::etcdserverpb as pb;
    use pb::request_op::Request;

    fn message_to_text(name: &str, message: &impl Message) -> String {
        to_text(name, &message.encode_to_vec())
    }

    #[test]
    fn values_and_passwords_are_redacted() {
        let put = pb::PutRequest { key: "a\0".into(), value: "secret".into(), lease: 7, ..Default::default() };
        assert_eq!(message_to_text("etcdserverpb.PutRequest", &put), r#"key:"a\x00" value_size:6 lease:7"#);
        let op = pb::RequestOp { request: Some(Request::RequestPut(put)) };
        let txn = pb::TxnRequest { success: vec![op.clone(), op], ..Default::default() };
        let put = r#"success:<request_put:<key:"a\x00" value_size:6 lease:7>>"#;
        assert_eq!(message_to_text("etcdserverpb.TxnRequest", &txn), format!("{put} {put}"));
        let user = pb::AuthUserAddRequest { name: "alice".into(), password: "secret".into(), ..Default::default() };
        assert_eq!(message_to_text("etcdserverpb.AuthUserAddRequest", &user), r#"name:"alice""#);
    }

    #[test]
    fn json_has_all_keys_and_no_values() {
        let put = pb::PutRequest { key: "a".into(), value: "secret".into(), lease: 7, ..Default::default() };
        let range = pb::DeleteRangeRequest { key: b"\xff"[..].into(), range_end: "\0".into(), ..Default::default() };
        let ops = [Request::RequestPut(put), Request::RequestDeleteRange(range)];
        let success = ops.map(|request| pb::RequestOp { request: Some(request) }).to_vec();
        let txn = pb::TxnRequest { success, ..Default::default() }.encode_to_vec();
        let RedactedRequest { fields, keys, is_truncated } =
            RedactedRequest::decode("/etcdserverpb.KV/Txn", &txn).unwrap();
        assert_eq!(keys, [(b"a".to_vec(), vec![]), (b"\xff".to_vec(), b"\0".to_vec())]);
        let unkeyed = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";
        let hash = &fingerprint(b"secret")["hmac"];
        assert!(hash != unkeyed && *hash != fingerprint(b"secreT")["hmac"]);
        let put = json!({ "key": "a", "value": { "bytes": 6, "hmac": hash }, "lease": "7" });
        let delete = json!({ "key": { "base64": "/w==" }, "range_end": "\0" });
        let success = json!([{ "request_put": put }, { "request_delete_range": delete }]);
        assert_eq!((Json::from(fields), is_truncated), (json!({ "success": success }), false));
        let user = pb::AuthUserAddRequest {
            name: "bob".into(),
            password: "x".into(),
            hashed_password: "y".into(),
            options: None,
        };
        let redacted = RedactedRequest::decode("/etcdserverpb.Auth/UserAdd", &user.encode_to_vec()).unwrap();
        assert_eq!(Json::from(redacted.fields), json!({ "name": "bob" }));
        assert!(redacted.keys.is_empty());
    }

    #[test]
    fn truncated_message_yields_the_keys_present() {
        let put = pb::PutRequest { key: "a/long/key".into(), value: vec![7; 100].into(), ..Default::default() };
        let op = pb::RequestOp { request: Some(Request::RequestPut(put.clone())) };
        let txn = pb::TxnRequest { success: vec![op.clone(), op], ..Default::default() };
        let keys = |path: &str, message: Vec<u8>| {
            let redacted = RedactedRequest::decode(path, &message).unwrap();
            assert!(redacted.is_truncated && redacted.fields.is_empty());
            redacted.keys.into_iter().map(|(key, _)| String::from_utf8(key).unwrap()).collect::<Vec<_>>()
        };
        let truncate = |message: Vec<u8>, len: usize| message[..len].to_vec();
        assert_eq!(keys("/etcdserverpb.KV/Put", truncate(put.encode_to_vec(), 60)), ["a/long/key"]);
        assert_eq!(keys("/etcdserverpb.KV/Put", truncate(put.encode_to_vec(), 8)), ["a/long"]);
        let len = txn.encoded_len();
        assert_eq!(keys("/etcdserverpb.KV/Txn", truncate(txn.encode_to_vec(), len - 50)), ["a/long/key"; 2]);
    }

    /// Otherwise the audit log would skip the request as touching no keys.
    #[test]
    fn deeply_nested_txn_is_marked_truncated() {
        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let range = pb::RequestOp { request: Some(Request::RequestRange(range)) };
        let txn = (0..100).fold(pb::TxnRequest::default(), |inner, _| {
            let inner = pb::RequestOp { request: Some(Request::RequestTxn(inner)) };
            pb::TxnRequest { success: vec![range.clone(), inner], ..Default::default() }
        });
        let redacted = RedactedRequest::decode("/etcdserverpb.KV/Txn", &txn.encode_to_vec()).unwrap();
        assert!(redacted.is_truncated && redacted.fields.is_empty());
        assert_eq!(redacted.keys[0], (b"k".to_vec(), vec![]));
    }

    #[test]
    fn json_length_is_bounded() {
        let put = |_| pb::RequestOp { request: Some(Request::RequestPut(pb::PutRequest::default())) };
        let txn = pb::TxnRequest { success: (0..100_000).map(put).collect(), ..Default::default() };
        let redacted = RedactedRequest::decode("/etcdserverpb.KV/Txn", &txn.encode_to_vec()).unwrap();
        assert!(redacted.is_truncated && Json::from(redacted.fields).to_string().len() < 100_000);
        assert_eq!(key_to_json(&vec![b'k'; TEXT_BYTES_MAX + 1])["bytes"], TEXT_BYTES_MAX + 1);
        assert!(
            RedactedRequest::decode("/etcdserverpb.KV/Nope", b"").is_none()
                && RedactedRequest::decode("/x", b"").is_none()
        );
    }

    #[test]
    fn text_length_is_bounded() {
        let range = pb::RangeRequest { key: vec![0; 1 << 20].into(), limit: 7, ..Default::default() };
        let text = message_to_text("etcdserverpb.RangeRequest", &range);
        assert!(text.len() < 5 * TEXT_BYTES_MAX && text.ends_with('…'), "{}", text.len());
        assert_eq!(to_text("etcdserverpb.RangeRequest", b"\xff"), "");
    }
}

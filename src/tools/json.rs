//! Encodes protobuf messages as JSON the way Go's `encoding/json` encodes etcd's generated types.
//!
//! Fields keep their `.proto` names and order, and zero values are omitted. Integers are JSON
//! numbers and bytes are base64.

use std::fmt::Write;
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Value};

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(kelson_base::proto::DESCRIPTORS).expect("prost generates valid descriptors")
});

/// Encodes a message. `name` is its full type name, such as `etcdserverpb.PutResponse`.
pub(crate) fn message(name: &str, message: &impl Message) -> String {
    let descriptor = POOL.get_message_by_name(name).expect("every response type has a descriptor");
    let message = DynamicMessage::decode(descriptor, &message.encode_to_vec()[..]);
    let mut text = String::new();
    write_message(&mut text, &message.expect("a freshly encoded message decodes"));
    text
}

fn write_message(text: &mut String, message: &DynamicMessage) {
    text.push('{');
    let mut fields: Vec<_> = message.fields().collect();
    fields.sort_by_key(|(field, _)| field.number());
    for (field, value) in fields {
        // `fields()` skips zero scalars but yields present, empty messages, like Go's `omitempty`.
        if !text.ends_with('{') {
            text.push(',');
        }
        write!(text, "\"{}\":", field.name()).expect("writing to a String cannot fail");
        write_value(text, value);
    }
    text.push('}');
}

fn write_value(text: &mut String, value: &Value) {
    let written = match value {
        Value::Bool(value) => write!(text, "{value}"),
        Value::I32(value) | Value::EnumNumber(value) => write!(text, "{value}"),
        Value::I64(value) => write!(text, "{value}"),
        Value::U32(value) => write!(text, "{value}"),
        Value::U64(value) => write!(text, "{value}"),
        Value::String(value) => write!(text, "{}", string(value)),
        Value::Bytes(value) => write!(text, "\"{}\"", STANDARD.encode(value)),
        Value::Message(value) => return write_message(text, value),
        Value::List(values) => {
            text.push('[');
            for (index, value) in values.iter().enumerate() {
                if index > 0 {
                    text.push(',');
                }
                write_value(text, value);
            }
            write!(text, "]")
        }
        Value::F32(_) | Value::F64(_) | Value::Map(_) => unreachable!("etcd responses contain no floats or maps"),
    };
    written.expect("writing to a String cannot fail");
}

/// Encodes a JSON string. Like Go, also escapes the characters that are unsafe in an HTML script.
pub(crate) fn string(text: &str) -> String {
    let mut quoted = serde_json::Value::from(text).to_string();
    for (plain, escaped) in [('<', "\\u003c"), ('>', "\\u003e"), ('&', "\\u0026")] {
        quoted = quoted.replace(plain, escaped);
    }
    quoted.replace('\u{2028}', "\\u2028").replace('\u{2029}', "\\u2029").replace('\x7f', "\\u007f")
}

/// Builds an object from names and already encoded values.
pub(crate) fn object(fields: &[(&str, String)]) -> String {
    let fields: Vec<_> = fields.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(","))
}

/// Builds an array from already encoded values.
pub(crate) fn list(values: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", values.into_iter().collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_base::proto::etcdserverpb::{DowngradeInfo, ResponseHeader, StatusResponse};

    #[test]
    fn encoding_matches_go() {
        let status = StatusResponse {
            header: Some(ResponseHeader { cluster_id: u64::MAX, ..ResponseHeader::default() }),
            version: "<&>\u{2028}é\n".into(),
            errors: vec!["a".into(), "b".into()],
            downgrade_info: Some(DowngradeInfo::default()),
            ..StatusResponse::default()
        };
        assert_eq!(
            message("etcdserverpb.StatusResponse", &status),
            r#"{"header":{"cluster_id":18446744073709551615},"version":"\u003c\u0026\u003e\u2028é\n","errors":["a","b"],"downgradeInfo":{}}"#
        );
    }
}

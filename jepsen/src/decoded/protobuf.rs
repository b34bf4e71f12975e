//! Decodes any message of etcd's API from its descriptor.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};

use super::Value;
use crate::proto::DESCRIPTORS;

/// The types by their names without a package, which are unique within etcd's API.
#[derive(Default)]
struct Types {
    messages: BTreeMap<String, DescriptorProto>,
    enums: BTreeMap<String, EnumDescriptorProto>,
}

static TYPES: LazyLock<Types> = LazyLock::new(|| {
    let mut types = Types::default();
    let files = FileDescriptorSet::decode(DESCRIPTORS).expect("build.rs encoded the descriptors").file;
    for file in files.iter().filter(|file| file.name().starts_with("etcd/")) {
        let nested = file.message_type.iter().flat_map(|message| &message.enum_type);
        types.enums.extend(file.enum_type.iter().chain(nested).map(|one| (short(one.name()), one.clone())));
        types.messages.extend(file.message_type.iter().map(|one| (short(one.name()), one.clone())));
    }
    types
});

/// Also folds the case, because prost renames `HashKVRequest` to `HashKvRequest`.
fn short(name: &str) -> String {
    name.rsplit(['.', ':']).next().unwrap_or(name).to_lowercase()
}

impl Value {
    /// Converts a message of the type `name`, with the field names of etcd's `.proto` files.
    pub fn of_message(name: &str, message: &impl Message) -> Self {
        let bytes = message.encode_to_vec();
        decode(name, &bytes).unwrap_or(Self::Bytes(bytes))
    }
}

fn decode(name: &str, mut bytes: &[u8]) -> Option<Value> {
    let message = TYPES.messages.get(&short(name))?;
    let mut fields: Vec<(String, Value)> = Vec::new();
    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes).ok()?;
        let field = message.field.iter().find(|field| field.number() == number as i32)?;
        // The API has only varints and length-delimited fields, and both start with a varint.
        let varint = decode_varint(&mut bytes).ok()?;
        let mut values = match wire_type {
            WireType::LengthDelimited => delimited(field, bytes.split_off(..varint as usize)?)?,
            _ => vec![scalar(field, varint)?],
        };
        match fields.last_mut() {
            Some((name, Value::List(items))) if name == field.name() => items.append(&mut values),
            _ if field.label() == Label::Repeated => fields.push((field.name().into(), Value::List(values))),
            _ => fields.push((field.name().into(), values.pop()?)),
        }
    }
    Some(Value::Message(fields))
}

fn delimited(field: &FieldDescriptorProto, mut bytes: &[u8]) -> Option<Vec<Value>> {
    match field.r#type() {
        Type::Message => Some(vec![decode(field.type_name(), bytes)?]),
        Type::Bytes | Type::String => Some(vec![Value::Bytes(bytes.to_vec())]),
        _ => std::iter::from_fn(|| decode_varint(&mut bytes).ok()).map(|varint| scalar(field, varint)).collect(),
    }
}

fn scalar(field: &FieldDescriptorProto, varint: u64) -> Option<Value> {
    Some(match field.r#type() {
        Type::Bool => Value::Scalar { text: (varint != 0).to_string(), default: "false" },
        Type::Enum => {
            let values = &TYPES.enums.get(&short(field.type_name()))?.value;
            let known = values.iter().find(|value| value.number() == varint as i32);
            let text = known.map_or_else(|| (varint as i32).to_string(), |value| value.name().into());
            Value::Scalar { text, default: values.first()?.name() }
        }
        Type::Uint64 | Type::Uint32 => Value::Scalar { text: varint.to_string(), default: "0" },
        _ => Value::Scalar { text: (varint as i64).to_string(), default: "0" },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb as pb;

    #[test]
    fn prints_binary_keys_negative_numbers_and_invalid_enum_values() {
        let watch =
            pb::WatchCreateRequest { key: "a\0".into(), start_revision: -1, filters: vec![1, 7], ..Default::default() };
        let text = Value::of_message("WatchCreateRequest", &watch).to_string();
        assert_eq!(text, r#"{key: "a\x00", start_revision: -1, filters: [NODELETE, 7]}"#);
    }
}

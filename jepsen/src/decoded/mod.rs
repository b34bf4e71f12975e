//! Messages as trees of named fields, which failure reports print and compare.

mod difference;
mod protobuf;

use std::fmt;

use serde::Serialize;

pub use self::difference::{Difference, differences, first_difference};

/// Maximum number of items printed of a list. The alternate format prints all.
const ITEMS_MAX: usize = 4;
/// Maximum number of bytes printed of a string. The alternate format prints all.
const BYTES_MAX: usize = 80;

/// A message or one of its fields. Fields with default values are absent, as on the wire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A number, a boolean or the name of an enum value.
    Scalar {
        /// The value as it is printed.
        text: String,
        /// The value of the same field where it is absent.
        default: &'static str,
    },
    /// A string, which need not be UTF-8.
    Bytes(Vec<u8>),
    /// A repeated field.
    List(Vec<Value>),
    /// Named fields.
    Message(Vec<(String, Value)>),
}

impl Value {
    /// Converts an item of a history.
    pub fn of(item: &impl Serialize) -> Self {
        Self::of_json(serde_json::to_value(item).expect("a history has a JSON form"))
    }

    fn of_json(json: serde_json::Value) -> Self {
        use serde_json::Value as Json;
        match json {
            Json::Null => Self::nothing(),
            Json::Bool(flag) => Self::Scalar { text: flag.to_string(), default: "false" },
            Json::Number(number) => Self::Scalar { text: number.to_string(), default: "0" },
            Json::String(text) => Self::Bytes(text.into_bytes()),
            Json::Array(items) => Self::List(items.into_iter().map(Self::of_json).collect()),
            Json::Object(fields) => {
                // A request is shown as its name and its arguments.
                if let (Some(Json::String(name)), Some(arguments)) = (fields.get("f"), fields.get("in")) {
                    return Self::Message(vec![(name.clone(), Self::of_json(arguments.clone()))]);
                }
                // A lone field is a variant, such as the target of a comparison.
                let is_variant = fields.len() == 1 && !fields.contains_key("rev");
                let set = fields
                    .into_iter()
                    .filter(|(_, json)| is_variant || !(json.is_null() || *json == 0 || json.as_bool() == Some(false)));
                let mut fields: Vec<_> =
                    set.map(|(name, json)| (api_name(&name).to_owned(), Self::of_json(json))).collect();
                fields.sort_by_key(|(name, _)| (name != "key", name == "failure"));
                Self::Message(fields)
            }
        }
    }

    fn nothing() -> Self {
        Self::Scalar { text: "nothing".into(), default: "nothing" }
    }

    /// Returns a field of a message.
    pub fn field(&self, name: &str) -> Option<&Self> {
        let Self::Message(fields) = self else { return None };
        fields.iter().find(|(known, _)| known == name).map(|(_, value)| value)
    }

    /// Returns the fields with one of these names, at any depth.
    pub fn find_all(&self, names: &[&str]) -> Vec<&Self> {
        match self {
            Self::List(items) => items.iter().flat_map(|item| item.find_all(names)).collect(),
            Self::Message(fields) => fields
                .iter()
                .flat_map(
                    |(name, value)| if names.contains(&name.as_str()) { vec![value] } else { value.find_all(names) },
                )
                .collect(),
            _ => Vec::new(),
        }
    }
}

/// Returns etcd's name for a field that the history abbreviates.
fn api_name(name: &str) -> &str {
    match name {
        "create" => "create_revision",
        "mod" => "mod_revision",
        "rev" => "revision",
        "prev" => "prev_kv",
        "replies" => "responses",
        "del" => "deleted",
        name => name,
    }
}

impl fmt::Display for Value {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Scalar { text, .. } => to.write_str(text),
            Self::Bytes(bytes) if bytes.len() > BYTES_MAX && !to.alternate() => {
                write!(to, "\"{}\"… ({} bytes)", bytes[..BYTES_MAX].escape_ascii(), bytes.len())
            }
            Self::Bytes(bytes) => write!(to, "\"{}\"", bytes.escape_ascii()),
            Self::List(items) => {
                to.write_str("[")?;
                for (index, item) in items.iter().enumerate() {
                    if index == ITEMS_MAX && !to.alternate() {
                        write!(to, ", and {} more", items.len() - index)?;
                        break;
                    }
                    to.write_str(if index == 0 { "" } else { ", " })?;
                    item.fmt(to)?;
                }
                to.write_str("]")
            }
            Self::Message(fields) => {
                to.write_str("{")?;
                for (index, (name, value)) in fields.iter().enumerate() {
                    write!(to, "{}{name}: ", if index == 0 { "" } else { ", " })?;
                    value.fmt(to)?;
                }
                to.write_str("}")
            }
        }
    }
}

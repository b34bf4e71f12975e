//! The field tables of Kubernetes' built-in kinds, which `proto/kubernetes/generate.py` writes.
//!
//! ```text
//! kind apps/v1.Deployment                    `kind` or `message`, and a name
//!  2 spec one keep apps/v1.DeploymentSpec    number, JSON name, Shape, Empty, type
//! ```

use std::collections::BTreeMap;
use std::sync::LazyLock;

const TABLES: &str = include_str!("fields.txt");

static MESSAGES: LazyLock<BTreeMap<&str, Message>> =
    LazyLock::new(|| parse(TABLES).expect("the generated tables are well formed"));

pub(crate) struct Message {
    /// True if the message can be stored by itself.
    pub(crate) is_kind: bool,
    pub fields: Vec<Field>,
}

pub(crate) struct Field {
    pub number: u32,
    pub name: &'static str,
    pub shape: Shape,
    pub empty: Empty,
    /// The name of a message, or of a type that the decoder implements.
    pub type_name: &'static str,
}

pub(crate) enum Shape {
    One,
    List,
    Map,
    /// The fields of this message appear in its parent.
    Inline,
}

/// The JSON form of a field without content.
#[derive(PartialEq, Eq)]
pub(crate) enum Empty {
    /// The field appears if it is encoded.
    Keep,
    /// A zero value is encoded, but does not appear.
    Omit,
    /// The field appears as `null` if it is not encoded.
    Null,
}

pub(crate) fn message(name: &str) -> Option<&'static Message> {
    MESSAGES.get(name)
}

fn parse(tables: &'static str) -> Option<BTreeMap<&'static str, Message>> {
    let mut messages: Vec<(&str, Message)> = Vec::new();
    for line in tables.lines().filter(|line| !line.starts_with('#')) {
        match line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            [keyword, name] => messages.push((name, Message { is_kind: keyword == "kind", fields: Vec::new() })),
            [number, name, shape, empty, type_name] => {
                let shape = match shape {
                    "one" => Shape::One,
                    "list" => Shape::List,
                    "map" => Shape::Map,
                    "inline" => Shape::Inline,
                    _ => return None,
                };
                let empty = match empty {
                    "keep" => Empty::Keep,
                    "omit" => Empty::Omit,
                    "null" => Empty::Null,
                    _ => return None,
                };
                let (_, message) = messages.last_mut()?;
                message.fields.push(Field { number: number.parse().ok()?, name, shape, empty, type_name });
            }
            _ => return None,
        }
    }
    Some(messages.into_iter().collect())
}

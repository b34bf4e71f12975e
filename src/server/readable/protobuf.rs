//! Decodes Kubernetes' protobuf encoding into the tree that the API server would send as JSON.
//! Functions return `None` for malformed input and at a limit.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Map, Value, json};
use time::OffsetDateTime;

use super::budget::Budget;
use super::schema::{self, Empty, Field, Shape};
use super::wire::{Wire, take_field};

pub(crate) const MAGIC: &[u8] = b"k8s\0";
/// The built-in kinds nest about half as deep.
const DEPTH_MAX: usize = 32;
/// The fields that all kinds have.
const ANY_KIND: &str = "meta.k8s.io/v1.PartialObjectMetadata";

/// A stored value: [`MAGIC`], then apimachinery's `runtime.Unknown` with the type and the object.
pub(crate) struct Envelope<'a> {
    api_version: String,
    pub kind: String,
    rest: &'a [u8],
}

impl<'a> Envelope<'a> {
    /// Reads only the type.
    pub(crate) fn parse(value: &'a [u8]) -> Option<Self> {
        let mut rest = value.strip_prefix(MAGIC)?;
        let (1, type_meta) = take_field(&mut rest)? else { return None };
        Some(Self { api_version: type_meta.field(1)?.text()?, kind: type_meta.field(2)?.text()?, rest })
    }

    pub(crate) fn decode(self) -> Option<Map<String, Value>> {
        let message = schema::message(&format!("{}.{}", self.api_version, self.kind))?;
        self.decode_with(message.is_kind.then_some(message.fields.as_slice())?)
    }

    pub(crate) fn decode_unknown_kind(self) -> Option<Map<String, Value>> {
        self.decode_with(&schema::message(ANY_KIND)?.fields)
    }

    fn decode_with(self, fields: &[Field]) -> Option<Map<String, Value>> {
        let Wire::Bytes(encoded) = Wire::Bytes(self.rest).field(2)? else { return None };
        let mut object = Decoder { budget: Budget::new() }.message(fields, encoded, 0)?;
        object.insert("apiVersion".to_owned(), self.api_version.into());
        object.insert("kind".to_owned(), self.kind.into());
        Some(object)
    }
}

struct Decoder {
    budget: Budget,
}

impl Decoder {
    fn message(&mut self, fields: &[Field], mut rest: &[u8], depth: usize) -> Option<Map<String, Value>> {
        if depth > DEPTH_MAX {
            return None;
        }
        self.budget.charge(1, 0)?;
        let mut object = Map::new();
        while !rest.is_empty() {
            self.budget.charge(0, 1)?;
            let (number, wire) = take_field(&mut rest)?;
            match fields.iter().find(|field| field.number == number) {
                Some(field) => self.add_field(&mut object, field, wire, depth)?,
                None if wire.is_zero() => {}
                // A field of a later release stays visible, so that a diff does not hide its change.
                None => {
                    let value = self.guess(wire, depth);
                    match object.entry(format!("field {number}")).or_insert(Value::Null) {
                        slot @ Value::Null => *slot = value,
                        Value::Array(items) => items.push(value),
                        slot => *slot = Value::Array(vec![slot.take(), value]),
                    }
                }
            }
        }
        for field in fields.iter().filter(|field| field.empty == Empty::Null) {
            object.entry(field.name).or_insert(Value::Null);
        }
        Some(object)
    }

    fn add_field(&mut self, object: &mut Map<String, Value>, field: &Field, wire: Wire, depth: usize) -> Option<()> {
        match field.shape {
            Shape::One if field.empty == Empty::Omit && wire.is_zero() => {}
            Shape::One => {
                object.insert(field.name.to_owned(), self.value(field.type_name, wire, depth)?);
            }
            Shape::Inline => {
                let Value::Object(inner) = self.value(field.type_name, wire, depth)? else { return None };
                object.extend(inner);
            }
            Shape::List => {
                let items = object.entry(field.name).or_insert_with(|| json!([])).as_array_mut()?;
                items.push(self.value(field.type_name, wire, depth)?);
            }
            Shape::Map => {
                let entries = object.entry(field.name).or_insert_with(|| json!({})).as_object_mut()?;
                self.budget.charge(usize::from(entries.is_empty()), 0)?;
                entries.insert(wire.field(1)?.text()?, self.value(field.type_name, wire.field(2)?, depth)?);
            }
        }
        Some(())
    }

    fn value(&mut self, type_name: &str, wire: Wire, depth: usize) -> Option<Value> {
        Some(match type_name {
            "string" => wire.text()?.into(),
            "bytes" => BASE64_STANDARD.encode(wire.bytes()?).into(),
            "bool" => (wire.integer()? != 0).into(),
            "int" => wire.integer()?.into(),
            "time" | "microtime" | "json" if wire.is_zero() => Value::Null,
            "time" => format!("{}Z", date_and_time(wire)?).into(),
            "microtime" => format!("{}.{:06}Z", date_and_time(wire)?, wire.field(2)?.integer()? / 1000).into(),
            "quantity" => wire.field(1)?.text()?.into(),
            "intorstring" if wire.field(1)?.is_zero() => wire.field(2)?.integer()?.into(),
            "intorstring" => wire.field(3)?.text()?.into(),
            "json" => {
                let raw = wire.field(1)?.bytes()?;
                self.budget.parse_json(raw).unwrap_or_else(|| BASE64_STANDARD.encode(raw).into())
            }
            "strings" => {
                let items =
                    Field { number: 1, name: "items", shape: Shape::List, empty: Empty::Null, type_name: "string" };
                self.message(&[items], wire.bytes()?, depth + 1)?.remove("items")?
            }
            name => self.message(&schema::message(name)?.fields, wire.bytes()?, depth + 1)?.into(),
        })
    }

    /// Decodes a field of unknown type as a number, text, a message or base64.
    fn guess(&mut self, wire: Wire, depth: usize) -> Value {
        let Wire::Bytes(bytes) = wire else { return wire.integer().into() };
        let text = str::from_utf8(bytes).ok();
        // The tags and lengths of a message nearly always include a control character.
        if text.is_none_or(|text| text.contains(char::is_control))
            && let Some(message) = self.message(&[], bytes, depth + 1)
        {
            return message.into();
        }
        text.map_or_else(|| BASE64_STANDARD.encode(bytes), str::to_owned).into()
    }
}

/// Formats the whole seconds of a timestamp in UTC.
fn date_and_time(timestamp: Wire) -> Option<String> {
    let time = OffsetDateTime::from_unix_timestamp(timestamp.field(1)?.integer()?).ok()?;
    Some(format!("{}T{:02}:{:02}:{:02}", time.date(), time.hour(), time.minute(), time.second()))
}

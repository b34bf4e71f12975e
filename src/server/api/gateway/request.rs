//! Transcodes a JSON request to protobuf by the rules of Go's `protojson` with `DiscardUnknown`, as
//! etcd's gateway does. Called by `json`.
//!
//! `prost-reflect`'s deserializer differs in numbers, base64, duplicate fields and nesting depth,
//! and its errors name no field. Errors here have Go's text, followed by the expected form.

use kelson_base::config::text::excerpt;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::scalar;
use crate::api::grpc::limits::txn_depth::TOO_DEEP;

/// Nesting limit for messages. The gRPC decoder accepts 129 transactions, each with an operation,
/// and a request in the last operation.
const DEPTH_MAX: usize = 2 * 129 + 1;
/// Bytes quoted on each side of a syntax error.
const CONTEXT_BYTES: usize = 30;

/// Encodes the first JSON value as `message`. The error is for the client and quotes its input.
pub(crate) fn encode(message: &MessageDescriptor, json: &[u8]) -> Result<Vec<u8>, String> {
    // Skipping a value checks its syntax without recursion.
    IgnoredAny::deserialize(&mut serde_json::Deserializer::from_slice(json))
        .map_err(|error| syntax_error(json, &error))?;
    let mut encoder = Encoder { json: json.trim_ascii_start(), start: 0, end: 0, output: Vec::new() };
    encoder.advance();
    encoder.message(message, message.name(), DEPTH_MAX)?;
    Ok(encoder.output)
}

fn syntax_error(json: &[u8], error: &serde_json::Error) -> String {
    let (line, column) = (error.line(), error.column());
    let text = json.split(|&byte| byte == b'\n').nth(line.saturating_sub(1)).unwrap_or_default();
    let near = text.get(column.saturating_sub(CONTEXT_BYTES)..text.len().min(column + CONTEXT_BYTES));
    let near = excerpt(&String::from_utf8_lossy(near.unwrap_or_default()));
    let error = error.to_string();
    let problem = error.split(" at line ").next().unwrap_or_default();
    format!("proto: syntax error (line {line}:{column}): {problem} near `{near}`; expected a JSON object")
}

/// Walks the tokens of syntactically valid JSON. Each method starts on the first token of its value
/// and stops on the last.
struct Encoder<'a> {
    json: &'a [u8],
    /// Byte range of the current token.
    start: usize,
    end: usize,
    output: Vec<u8>,
}

impl<'a> Encoder<'a> {
    fn token(&self) -> &'a [u8] {
        &self.json[self.start..self.end]
    }

    /// Moves to the next token, skipping commas and colons.
    fn advance(&mut self) -> &'a [u8] {
        let json = self.json;
        let find = |from: usize, is_match: fn(&u8) -> bool| {
            json[from..].iter().position(is_match).map_or(json.len(), |offset| from + offset)
        };
        self.start = find(self.end, |byte| !byte.is_ascii_whitespace() && !b",:".contains(byte));
        self.end = match json[self.start] {
            b'{' | b'}' | b'[' | b']' => self.start + 1,
            b'"' => {
                let mut index = self.start + 1;
                while json[index] != b'"' {
                    index += if json[index] == b'\\' { 2 } else { 1 };
                }
                index + 1
            }
            _ => find(self.start, |byte| byte.is_ascii_whitespace() || b",]}".contains(byte)),
        };
        self.token()
    }

    fn skip_value(&mut self) {
        let mut depth = usize::from(matches!(self.token(), b"{" | b"["));
        while depth > 0 {
            match self.advance() {
                b"{" | b"[" => depth += 1,
                b"}" | b"]" => depth -= 1,
                _ => {}
            }
        }
    }

    fn message(&mut self, message: &MessageDescriptor, name: &str, depth: usize) -> Result<(), String> {
        let depth = depth.checked_sub(1).ok_or(TOO_DEEP)?;
        if self.token() != b"{" {
            return Err(self.unexpected("an object", name));
        }
        let (mut fields, mut oneofs) = (Vec::new(), Vec::new());
        while self.advance() != b"}" {
            let key = scalar::string(self.token()).ok_or_else(|| self.unexpected("Unicode field names", name))?;
            let key_start = self.start;
            self.advance();
            let Some(field) = message.get_field_by_json_name(&key).or_else(|| message.get_field_by_name(&key)) else {
                self.skip_value();
                continue;
            };
            if fields.contains(&field.number()) {
                return Err(format!("proto: {}: duplicate field \"{key}\"", self.position(key_start)));
            }
            fields.push(field.number());
            if self.token() == b"null" {
                continue;
            }
            if let Some(oneof) = field.containing_oneof() {
                if oneofs.contains(&oneof) {
                    let (position, oneof) = (self.position(key_start), oneof.full_name());
                    return Err(format!("proto: {position}: error parsing \"{key}\", oneof {oneof} is already set"));
                }
                oneofs.push(oneof);
            }
            if !field.is_list() {
                self.value(&field, &key, depth)?;
            } else if self.token() == b"[" {
                while self.advance() != b"]" {
                    self.value(&field, &key, depth)?;
                }
            } else {
                return Err(self.unexpected("an array", &key));
            }
        }
        Ok(())
    }

    fn value(&mut self, field: &FieldDescriptor, key: &str, depth: usize) -> Result<(), String> {
        let Kind::Message(message) = field.kind() else { return self.scalar(field, key) };
        encode_key(field.number(), WireType::LengthDelimited, &mut self.output);
        let start = self.output.len();
        self.message(&message, key, depth)?;
        let mut length = Vec::new();
        encode_varint((self.output.len() - start) as u64, &mut length);
        self.output.splice(start..start, length);
        Ok(())
    }

    fn scalar(&mut self, field: &FieldDescriptor, key: &str) -> Result<(), String> {
        let token = self.token();
        let invalid = |kind: &str, expected: &str| {
            let (position, token) = (self.position(self.start), excerpt(&String::from_utf8_lossy(token)));
            let name = field.json_name();
            format!("proto: {position}: invalid value for {kind} field {name}: {token}; expected {expected} for {key}")
        };
        let with_length = |bytes: Vec<u8>| (bytes.len() as u64, Some(bytes));
        let (varint, payload) = match field.kind() {
            Kind::Bytes => with_length(scalar::bytes(token).ok_or_else(|| invalid("bytes", "a base64 string"))?),
            Kind::String => {
                let text = scalar::string(token).ok_or_else(|| invalid("string", "a Unicode string"))?;
                with_length(text.into_owned().into_bytes())
            }
            Kind::Bool if matches!(token, b"true" | b"false") => (u64::from(token == b"true"), None),
            Kind::Bool => return Err(invalid("bool", "true or false without quotes")),
            Kind::Int64 => {
                let number: i64 = scalar::integer(token).ok_or_else(|| invalid("int64", "a 64-bit decimal integer"))?;
                (number.cast_unsigned(), None)
            }
            Kind::Uint64 => {
                (scalar::integer(token).ok_or_else(|| invalid("uint64", "an unsigned 64-bit decimal integer"))?, None)
            }
            Kind::Enum(values) => {
                let number = match scalar::string(token).map(|name| values.get_value_by_name(&name)) {
                    Some(Some(value)) => value.number(),
                    // An unknown name is discarded, like an unknown field.
                    Some(None) => return Ok(()),
                    None => scalar::integer(token).ok_or_else(|| {
                        let names: Vec<_> = values.values().map(|value| value.name().to_owned()).collect();
                        invalid("enum", &format!("{} or a 32-bit integer", names.join(", ")))
                    })?,
                };
                (i64::from(number).cast_unsigned(), None)
            }
            // A test in `json` checks that no request has such a field.
            kind => return Err(format!("proto: field {key} has the unsupported type {kind:?}")),
        };
        if varint != 0 || field.is_list() || field.supports_presence() {
            let wire_type = if payload.is_some() { WireType::LengthDelimited } else { WireType::Varint };
            encode_key(field.number(), wire_type, &mut self.output);
            encode_varint(varint, &mut self.output);
            self.output.extend(payload.unwrap_or_default());
        }
        Ok(())
    }

    fn unexpected(&self, expected: &str, name: &str) -> String {
        let (position, token) = (self.position(self.start), excerpt(&String::from_utf8_lossy(self.token())));
        format!("proto: syntax error {position}: unexpected token {token}; expected {expected} for {name}")
    }

    fn position(&self, offset: usize) -> String {
        let before = String::from_utf8_lossy(&self.json[..offset]);
        let column = before.chars().rev().take_while(|&c| c != '\n').count() + 1;
        format!("(line {}:{column})", before.matches('\n').count() + 1)
    }
}

//! Converts between protobuf and JSON using the descriptors of `proto/`. The mapping matches etcd's
//! gateway: original field names, 64-bit integers as strings, bytes as base64, and default values
//! omitted.
//!
//! A large response is converted incrementally. Any run of complete fields is itself a valid
//! message, so a list of 100,000 keys is never decoded in memory at once.

use std::collections::HashMap;

use bytes::Bytes;
use kelson_base::proto::redact::DESCRIPTOR_POOL;
use prost::DecodeError;
use prost_reflect::{DynamicMessage, FieldDescriptor, MessageDescriptor, SerializeOptions};
use tonic::Status;

use super::nested_txn::{self, skip_next_field};
use super::paths::PATHS;

/// Describes one gRPC method.
#[derive(Clone, Debug)]
pub(crate) struct Method {
    /// The gRPC path, such as `/etcdserverpb.KV/Put`.
    pub path: &'static str,
    /// The request type.
    pub input: MessageDescriptor,
    /// The response type.
    pub output: MessageDescriptor,
    /// True for a client-streaming method.
    pub(crate) client_streams: bool,
    /// True for a server-streaming method.
    pub(crate) server_streams: bool,
}

/// Returns all methods, keyed by their path under `/v3/`.
pub(crate) fn methods() -> HashMap<&'static str, Method> {
    let describe = |path: &'static str| {
        let (service, method) = path[1..].split_once('/').expect("the path has the form /service/method");
        let service = DESCRIPTOR_POOL.get_service_by_name(service).expect("the service is in the descriptors");
        let method =
            service.methods().find(|candidate| candidate.name() == method).expect("the method is in the descriptors");
        Method {
            path,
            input: method.input(),
            output: method.output(),
            client_streams: method.is_client_streaming(),
            server_streams: method.is_server_streaming(),
        }
    };
    PATHS.into_iter().map(|(json, grpc)| (json, describe(grpc))).collect()
}

/// Encodes a JSON request as protobuf. As in Go, input after the first value is ignored, and empty
/// input is an empty request.
///
/// # Errors
/// Returns a parse error message for the client.
pub(crate) fn encode_request(input: &MessageDescriptor, json: &[u8]) -> Result<Vec<u8>, String> {
    if json.trim_ascii_start().is_empty() {
        return Ok(Vec::new());
    }
    super::request::encode(input, json)
}

/// Truncates an error of [`encode_request`] after its position, for the audit log. The rest quotes
/// the request, which may contain values and passwords.
pub(crate) fn redact_error(error: &Status) -> Status {
    match error.message().split_once("): ") {
        Some((position, _)) => Status::new(error.code(), format!("{position}): invalid JSON request")),
        None => error.clone(),
    }
}

/// Incrementally writes one protobuf response as a JSON object.
#[derive(Debug)]
pub(crate) struct ObjectWriter {
    output: MessageDescriptor,
    options: SerializeOptions,
    /// The number of the last field written, and true if it is a list that is still open.
    last: Option<(u32, bool)>,
}

impl ObjectWriter {
    /// Creates a writer for a message of type `output`.
    pub(crate) fn new(output: MessageDescriptor) -> Self {
        let options = SerializeOptions::new()
            .use_proto_field_name(true)
            .stringify_64_bit_integers(true)
            .skip_default_fields(true);
        Self { output, options, last: None }
    }

    /// Appends the next run of complete fields to `json`.
    ///
    /// # Errors
    /// Fails if the fields are not valid for the message type.
    pub(crate) fn write(&mut self, fields: Bytes, json: &mut Vec<u8>) -> Result<(), DecodeError> {
        let Some((first, last)) = first_and_last_field(&fields)? else { return Ok(()) };
        let start = json.len();
        match DynamicMessage::decode(self.output.clone(), fields.clone()) {
            Ok(message) => message
                .serialize_with_options(&mut serde_json::Serializer::new(&mut *json), &self.options)
                .expect("serializing string keys to a Vec cannot fail"),
            // `prost-reflect` decodes only 50 levels of nested transactions.
            Err(error) if error.to_string().ends_with("recursion limit reached") => {
                nested_txn::write_message(&self.output, &fields, &self.options, json)?;
            }
            Err(error) => return Err(error),
        }
        // Drop the closing brace. After the first part, the opening brace is replaced below.
        json.pop();
        let list_field = |number| self.output.get_field(number).filter(|field| field.is_list());
        let separator = match self.last {
            None => None,
            Some((previous, true)) if previous == first => {
                let name_len = list_field(first).map_or(0, |field| field.name().len());
                Some((r#"{"":["#.len() + name_len, ","))
            }
            Some((_, true)) => Some((1, "],")),
            Some((_, false)) => Some((1, ",")),
        };
        if let Some((prefix_len, separator)) = separator {
            json.splice(start..start + prefix_len, separator.bytes());
        }
        let is_list = list_field(last).is_some();
        if is_list {
            json.pop();
        }
        self.last = Some((last, is_list));
        Ok(())
    }

    /// Returns the message's field with this number.
    pub(crate) fn field(&self, number: u32) -> Option<FieldDescriptor> {
        self.output.get_field(number)
    }

    /// Appends what precedes the next value of `field`. The caller appends the value.
    pub(crate) fn begin_field(&mut self, field: &FieldDescriptor, json: &mut Vec<u8>) {
        let separator = match self.last.replace((field.number(), field.is_list())) {
            Some((previous, true)) if previous == field.number() => return json.push(b','),
            Some((_, true)) => "],",
            Some((_, false)) => ",",
            None => "{",
        };
        json.extend_from_slice(format!("{separator}\"{}\":", field.name()).as_bytes());
        json.extend(field.is_list().then_some(b'['));
    }

    /// Closes any open list and the object.
    pub(crate) fn finish(self, json: &mut Vec<u8>) {
        json.extend_from_slice(match self.last {
            None => b"{}",
            Some((_, true)) => b"]}",
            Some((_, false)) => b"}",
        });
    }
}

/// Returns the numbers of the first and last field.
fn first_and_last_field(fields: &[u8]) -> Result<Option<(u32, u32)>, DecodeError> {
    let (mut rest, mut ends) = (fields, None);
    while !rest.is_empty() {
        let number = skip_next_field(&mut rest)?;
        ends = Some((ends.map_or(number, |(first, _)| first), number));
    }
    Ok(ends)
}

/// Returns the length of the longest run of complete fields within `bytes_max`, but at least one
/// field. Returns `None` if the first field is incomplete.
pub(crate) fn complete_fields_len(bytes: &[u8], bytes_max: usize) -> Option<usize> {
    let (mut rest, mut complete_len) = (bytes, None);
    while !rest.is_empty() && skip_next_field(&mut rest).is_ok() {
        let end = bytes.len() - rest.len();
        if end > bytes_max && complete_len.is_some() {
            break;
        }
        complete_len = Some(end);
    }
    complete_len
}

#[cfg(test)]
mod tests {
    use kelson_base::proto::{Put, Record, etcdserverpb as pb};
    use prost::Message;
    use prost_reflect::Kind;

    use super::*;
    use crate::api::grpc::limits::txn_depth::TOO_DEEP;
    use pb::request_op::Request;

    fn method_at(path: &str) -> Method {
        methods().remove(path).unwrap()
    }

    /// Parses JSON into a typed request.
    fn parse<T: Message + Default>(path: &str, json: &str) -> Result<T, String> {
        Ok(T::decode(&*encode_request(&method_at(path).input, json.as_bytes())?).unwrap())
    }

    /// Converts a response in parts of at most `bytes_max` bytes.
    fn to_json(path: &str, response: &impl Message, bytes_max: usize) -> String {
        let (mut rest, mut json) = (Bytes::from(response.encode_to_vec()), Vec::new());
        let mut writer = ObjectWriter::new(method_at(path).output);
        while !rest.is_empty() {
            let part = rest.split_to(complete_fields_len(&rest, bytes_max).unwrap());
            writer.write(part, &mut json).unwrap();
        }
        writer.finish(&mut json);
        String::from_utf8(json).unwrap()
    }

    #[test]
    fn request_accepts_alternative_json_spellings() {
        let expected = pb::RangeRequest { key: "~~~".into(), revision: 7, serializable: true, ..Default::default() };
        for text in [
            r#"{"key":"fn5+","revision":"7","serializable":true}"#,
            r#"{"key":"fn5-","revision":7,"serializable":true,"unknown":[1]}"#,
            r#" {"revision":7.0,"key":"fn5+","limit":null,"serializable":true} trailing"#,
        ] {
            assert_eq!(parse("kv/range", text), Ok(expected.clone()), "{text}");
        }
        let sorted = pb::RangeRequest { key: "a".into(), sort_order: 2, sort_target: 9, ..Default::default() };
        let text = r#"{"key":"YQ","sortOrder":"DESCEND","sort_target":9}"#;
        assert_eq!(parse("kv/range", text), Ok(sorted));
        assert_eq!(parse("lease/leases", ""), Ok(pb::LeaseLeasesRequest {}));
        assert_eq!(parse("lease/grant", r#"{"TTL":"5","ID":-1}"#), Ok(pb::LeaseGrantRequest { ttl: 5, id: -1 }));
        assert!(parse::<pb::RangeRequest>("kv/range", r#"{"key":5}"#).is_err());
        assert!(parse::<pb::RangeRequest>("kv/range", "garbage").is_err());
    }

    /// A JSON object that sets one field, and recursively the first field of nested messages.
    fn sample(field: &prost_reflect::FieldDescriptor) -> String {
        let value = match field.kind() {
            Kind::Message(message) => message.fields().next().map_or("{}".into(), |field| sample(&field)),
            Kind::Bool => "true".into(),
            Kind::String | Kind::Bytes => r#""YQ==""#.into(),
            _ => "1".into(),
        };
        format!(r#"{{"{}":{}}}"#, field.name(), if field.is_list() { format!("[{value},{value}]") } else { value })
    }

    #[test]
    fn request_encoding_matches_prost_reflect() {
        let mut pending: Vec<_> = methods().into_values().map(|method| method.input).collect();
        let mut seen = std::collections::HashSet::new();
        while let Some(message) = pending.pop() {
            for field in message.fields().filter(|field| seen.insert(field.full_name().to_owned())) {
                pending.extend(field.kind().as_message().cloned());
                let text = sample(&field);
                let expected =
                    DynamicMessage::deserialize(message.clone(), &mut serde_json::Deserializer::from_str(&text));
                let encoded = encode_request(&message, text.as_bytes()).unwrap();
                assert_eq!(DynamicMessage::decode(message.clone(), &*encoded).unwrap(), expected.unwrap(), "{text}");
            }
        }
        assert!(seen.contains("etcdserverpb.WatchCreateRequest.filters"));
    }

    #[test]
    fn mutated_request_is_rejected_or_valid_protobuf() {
        let input = method_at("kv/txn").input;
        let valid =
            br#"{"x":[{"\"":"\\"},-1e3],"compare":[{"key":"YQ","version":1.0,"target":"MOD"},{}],"failure":null}"#;
        assert!(encode_request(&input, valid).is_ok());
        for index in 1..valid.len() {
            assert!(encode_request(&input, &valid[..index]).is_err());
            for byte in 0..=u8::MAX {
                let mut mutated = *valid;
                mutated[index - 1] = byte;
                if let Ok(encoded) = encode_request(&input, &mutated) {
                    pb::TxnRequest::decode(&*encoded).unwrap();
                }
            }
        }
    }

    #[test]
    fn duplicate_field_is_rejected_with_go_message() {
        let range = |text| parse::<pb::RangeRequest>("kv/range", text);
        let duplicate_error = |position, name| format!(r#"proto: (line {position}): duplicate field "{name}""#);
        assert_eq!(range(r#"{"key":"YQ==","key":"Yg=="}"#), Err(duplicate_error("1:15", "key")));
        assert_eq!(range("\n {\"range_end\":\"\",\n  \"rangeEnd\" : null}"), Err(duplicate_error("2:3", "rangeEnd")));
        let txn = r#"{"success":[{"request_put":{"any":"}\""}},{"request_put":{"value":"YQ==","x":[{}],"value":""}}]}"#;
        assert_eq!(parse::<pb::TxnRequest>("kv/txn", txn), Err(duplicate_error("1:83", "value")));
        // Unknown fields are not checked for duplicates.
        assert!(range(r#"{"x":{"key":1,"key":-2.5e3},"key":"YQ==","x":[[true, "]"]]}"#).is_ok());
        let unterminated = r#"{"success":[{"request_txn":"#.repeat(50_000);
        for broken in ["{", r#"{"key""#, r#"{"key":"#, r#"{"key":"\"#, r#"{"key" 1}"#, unterminated.as_str()] {
            assert!(parse::<pb::TxnRequest>("kv/txn", broken).is_err(), "{}", &broken[..broken.len().min(20)]);
        }
    }

    #[test]
    fn overly_nested_txn_is_rejected_with_etcd_message() {
        let nested =
            |levels| format!("{}{{}}{}", r#"{"success":[{"request_txn":"#.repeat(levels), "}]}".repeat(levels));
        // The limit is the same as over gRPC. The innermost transaction counts as a level.
        for levels in [40, 50, 128] {
            let mut txn = parse::<pb::TxnRequest>("kv/txn", &nested(levels)).unwrap();
            let mut depth = 0;
            while let Some(pb::RequestOp { request: Some(Request::RequestTxn(inner)) }) = txn.success.pop() {
                (txn, depth) = (inner, depth + 1);
            }
            assert_eq!(depth, levels);
        }
        for levels in [200, 50_000] {
            assert_eq!(parse::<pb::TxnRequest>("kv/txn", &nested(levels)), Err(TOO_DEEP.to_owned()));
        }
        let twice = nested(60).replace("{}", r#"{"compare":[],"compare":[]}"#);
        assert!(parse::<pb::TxnRequest>("kv/txn", &twice).unwrap_err().contains("duplicate field"));
    }

    /// Otherwise a committed transaction would be reported as failed.
    #[test]
    fn response_can_nest_as_deeply_as_request() {
        let response = (0..128).fold(pb::TxnResponse { succeeded: true, ..Default::default() }, |inner, _| {
            let inner = pb::ResponseOp { response: Some(pb::response_op::Response::ResponseTxn(inner)) };
            pb::TxnResponse { responses: vec![inner], ..Default::default() }
        });
        let expected =
            format!(r#"{}{{"succeeded":true}}{}"#, r#"{"responses":[{"response_txn":"#.repeat(128), "}]}".repeat(128));
        assert_eq!(to_json("kv/txn", &response, 1000), expected);
    }

    #[test]
    fn response_is_independent_of_part_size() {
        let record = |key: &str| {
            let put =
                Put { key: key.as_bytes(), value: b"v", create_revision: 1, mod_revision: 2, version: 1, lease: 0 };
            Record::put(put)
        };
        let header = pb::ResponseHeader { cluster_id: u64::MAX, member_id: 1, revision: -1, raft_term: 2 };
        let range = pb::RangeResponse {
            header: Some(header),
            kvs: vec![record("a"), record("b"), record("c")],
            more: true,
            count: 5,
        };
        let kv =
            |key| format!(r#"{{"key":"{key}","create_revision":"1","mod_revision":"2","version":"1","value":"dg=="}}"#);
        let expected = format!(
            r#"{{"header":{{"cluster_id":"18446744073709551615","member_id":"1","revision":"-1","raft_term":"2"}},"kvs":[{},{},{}],"more":true,"count":"5"}}"#,
            kv("YQ=="),
            kv("Yg=="),
            kv("Yw==")
        );
        for bytes_max in [1, 40, 60, 1000] {
            assert_eq!(to_json("kv/range", &range, bytes_max), expected);
        }
        let bare = pb::RangeResponse { header: None, more: false, count: 0, ..range };
        assert_eq!(
            to_json("kv/range", &bare, 1),
            format!(r#"{{"kvs":[{},{},{}]}}"#, kv("YQ=="), kv("Yg=="), kv("Yw=="))
        );
        assert_eq!(to_json("kv/range", &pb::RangeResponse::default(), 1), "{}");
    }
}

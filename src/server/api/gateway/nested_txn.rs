//! Writes responses whose transactions are nested more deeply than `prost-reflect` decodes. Each
//! message is converted separately, which needs little stack. [`super::json`] uses it as a
//! fallback.

use prost::DecodeError;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, SerializeOptions};

/// Skips one field and returns its number.
///
/// # Errors
/// Fails if the field is malformed or incomplete.
pub(crate) fn skip_next_field(rest: &mut &[u8]) -> Result<u32, DecodeError> {
    let (number, wire_type) = decode_key(rest)?;
    skip_field(wire_type, number, rest, DecodeContext::default())?;
    Ok(number)
}

/// Writes a message as a JSON object, converting each nested message separately.
///
/// # Errors
/// Fails if `fields` is not valid for the message type.
pub(crate) fn write_message(
    message: &MessageDescriptor,
    fields: &[u8],
    options: &SerializeOptions,
    json: &mut Vec<u8>,
) -> Result<(), DecodeError> {
    // `scalars` collects non-message fields. `open_list` is the field number of the unclosed list.
    let (mut rest, mut scalars, mut open_list) = (fields, Vec::new(), None);
    json.push(b'{');
    while !rest.is_empty() {
        let before = rest;
        let number = skip_next_field(&mut rest)?;
        let mut field = &before[..before.len() - rest.len()];
        let descriptor = message.get_field(number);
        let Some((Kind::Message(inner), descriptor)) = descriptor.map(|descriptor| (descriptor.kind(), descriptor))
        else {
            scalars.extend_from_slice(field);
            continue;
        };
        flush_scalars(message, &mut scalars, options, &mut open_list, json)?;
        if open_list == Some(number) {
            json.push(b',');
        } else {
            begin_member(&mut open_list, json);
            json.extend_from_slice(format!("\"{}\":", descriptor.name()).as_bytes());
            if descriptor.is_list() {
                json.push(b'[');
                open_list = Some(number);
            }
        }
        decode_key(&mut field)?;
        decode_varint(&mut field)?;
        write_message(&inner, field, options, json)?;
    }
    flush_scalars(message, &mut scalars, options, &mut open_list, json)?;
    if open_list.is_some() {
        json.push(b']');
    }
    json.push(b'}');
    Ok(())
}

/// Writes and clears the collected non-message fields.
fn flush_scalars(
    message: &MessageDescriptor,
    scalars: &mut Vec<u8>,
    options: &SerializeOptions,
    open_list: &mut Option<u32>,
    json: &mut Vec<u8>,
) -> Result<(), DecodeError> {
    if scalars.is_empty() {
        return Ok(());
    }
    let decoded = DynamicMessage::decode(message.clone(), &scalars[..])?;
    scalars.clear();
    let mut object = Vec::new();
    decoded
        .serialize_with_options(&mut serde_json::Serializer::new(&mut object), options)
        .expect("serializing string keys to a Vec cannot fail");
    if let [b'{', members @ .., b'}'] = &object[..]
        && !members.is_empty()
    {
        begin_member(open_list, json);
        json.extend_from_slice(members);
    }
    Ok(())
}

/// Closes any open list, and writes a comma unless this is the object's first member.
fn begin_member(open_list: &mut Option<u32>, json: &mut Vec<u8>) {
    if open_list.take().is_some() {
        json.push(b']');
    }
    if json.last() != Some(&b'{') {
        json.push(b',');
    }
}

#[cfg(test)]
mod tests {
    use kelson_base::proto::{Put, Record, etcdserverpb as pb};
    use prost::Message;
    use prost_reflect::DescriptorPool;

    use super::*;

    fn message(name: &str) -> MessageDescriptor {
        let pool = DescriptorPool::decode(kelson_base::proto::DESCRIPTORS).unwrap();
        pool.get_message_by_name(&format!("etcdserverpb.{name}")).unwrap()
    }

    #[test]
    fn output_matches_prost_reflect() {
        use pb::response_op::Response;
        let op = |response| pb::ResponseOp { response: Some(response) };
        let record = Record::put(Put { key: b"k", value: b"v", mod_revision: 2, ..Put::default() });
        let range = pb::RangeResponse { kvs: vec![record.clone(), record], count: 2, ..Default::default() };
        let inner =
            pb::TxnResponse { succeeded: true, responses: vec![op(Response::ResponseRange(range))], header: None };
        let put = pb::PutResponse { header: Some(pb::ResponseHeader::default()), prev_kv: None };
        let response = pb::TxnResponse {
            header: Some(pb::ResponseHeader { revision: 7, ..Default::default() }),
            succeeded: true,
            responses: vec![
                op(Response::ResponseTxn(inner)),
                op(Response::ResponsePut(put)),
                pb::ResponseOp::default(),
            ],
        };
        let options = SerializeOptions::new().use_proto_field_name(true).skip_default_fields(true);
        let (txn, bytes) = (message("TxnResponse"), response.encode_to_vec());
        let (mut expected, mut actual) = (Vec::new(), Vec::new());
        let decoded = DynamicMessage::decode(txn.clone(), &*bytes).unwrap();
        decoded.serialize_with_options(&mut serde_json::Serializer::new(&mut expected), &options).unwrap();
        write_message(&txn, &bytes, &options, &mut actual).unwrap();
        assert_eq!(String::from_utf8(actual), String::from_utf8(expected));
    }
}

//! Large values. The model and the history hold a short *placeholder*, which the transport pads to
//! its full size in requests, and verifies and strips in responses. A value starts with its
//! placeholder, so both sort in the same order.

use bytes::Bytes;
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;

use super::message::{Request, Response};
use super::random::Random;
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::KeyValue;

/// The length of `large:<seed>:<size>`.
const PLACEHOLDER_BYTES: usize = 22;
/// The period of the padding. It is prime, so that a misplaced page changes the value.
const PERIOD_BYTES: usize = 65_537;

/// Returns the placeholder of a new value of `bytes` bytes, which must be below 10 MB.
pub fn placeholder(random: &mut Random, bytes: usize) -> Bytes {
    format!("large:{:08x}:{:07}", random.next() as u32, bytes.max(PLACEHOLDER_BYTES)).into()
}

fn parse(value: &[u8]) -> Option<(u64, usize)> {
    let (seed, bytes) =
        str::from_utf8(value.get(..PLACEHOLDER_BYTES)?.strip_prefix(b"large:")?).ok()?.split_once(':')?;
    Some((u64::from_str_radix(seed, 16).ok()?, bytes.parse().ok()?))
}

/// Returns the size of a value as it is sent.
pub fn padded_len(value: &[u8]) -> usize {
    parse(value).map_or(value.len(), |(_, bytes)| bytes)
}

fn pad(value: &mut Bytes) {
    let Some((seed, bytes)) = parse(value) else { return };
    // Half of the values resemble each other and use few letters, so that a server compresses them.
    let is_compressible = seed.is_multiple_of(2);
    let mut random = Random::new(if is_compressible { seed % 16 } else { seed });
    let mask = if is_compressible { 0x4747_4747_4747_4747 } else { u64::MAX };
    let mut period = value[..PLACEHOLDER_BYTES].to_vec();
    while period.len() < bytes.min(PERIOD_BYTES) {
        period.extend_from_slice(&(random.next() & mask).to_le_bytes());
    }
    period.truncate(PERIOD_BYTES);
    *value = Bytes::from(period.repeat(bytes.div_ceil(PERIOD_BYTES))).slice(..bytes);
}

/// Returns the request with its values at full size.
pub fn pad_request(mut request: Request) -> Request {
    match &mut request {
        Request::Put(put) => pad(&mut put.value),
        Request::Txn(txn) => pad_txn(txn),
        _ => {}
    }
    request
}

fn pad_txn(txn: &mut pb::TxnRequest) {
    for compare in &mut txn.compare {
        if let Some(pb::compare::TargetUnion::Value(value)) = &mut compare.target_union {
            pad(value);
        }
    }
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Op::RequestPut(put)) => pad(&mut put.value),
            Some(Op::RequestTxn(nested)) => pad_txn(nested),
            _ => {}
        }
    }
}

/// Replaces each intact large value with its placeholder, and each other one with a description.
pub fn strip_response(response: &mut Response) {
    visit_kvs(response, &mut strip);
}

/// Calls `visit` for each key-value pair in a response.
pub fn visit_kvs(response: &mut Response, visit: &mut dyn FnMut(&mut KeyValue)) {
    match response {
        Response::Range(range) | Response::RangeStream(range) => range.kvs.iter_mut().for_each(visit),
        Response::Put(put) => put.prev_kv.iter_mut().for_each(visit),
        Response::DeleteRange(delete) => delete.prev_kvs.iter_mut().for_each(visit),
        Response::Txn(txn) => visit_txn(txn, visit),
        Response::WatchEvents(watch) => {
            watch.events.iter_mut().flat_map(|event| event.kv.iter_mut().chain(&mut event.prev_kv)).for_each(visit);
        }
        _ => {}
    }
}

fn visit_txn(txn: &mut pb::TxnResponse, visit: &mut dyn FnMut(&mut KeyValue)) {
    for response in txn.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
        match response {
            OpResponse::ResponseRange(range) => range.kvs.iter_mut().for_each(&mut *visit),
            OpResponse::ResponsePut(put) => put.prev_kv.iter_mut().for_each(&mut *visit),
            OpResponse::ResponseDeleteRange(delete) => delete.prev_kvs.iter_mut().for_each(&mut *visit),
            OpResponse::ResponseTxn(nested) => visit_txn(nested, visit),
        }
    }
}

fn strip(kv: &mut KeyValue) {
    if let Some((_, bytes)) = parse(&kv.value) {
        let mut expected = kv.value.clone();
        if bytes == expected.len() {
            pad(&mut expected);
        }
        kv.value = match bytes == expected.len() && kv.value == expected {
            true => expected.slice(..PLACEHOLDER_BYTES),
            false => format!("a corrupt value of {} bytes", kv.value.len()).into(),
        };
    }
    // Slices would keep the whole received message in memory.
    (kv.key, kv.value) = (Bytes::copy_from_slice(&kv.key), Bytes::copy_from_slice(&kv.value));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_value_becomes_its_placeholder() {
        let short = placeholder(&mut Random::new(1), 100_000);
        let mut full = short.clone();
        pad(&mut full);
        assert_eq!(full.len(), 100_000);
        let mut flipped = full.to_vec();
        flipped[70_000] ^= 1;
        let matches = [full.clone(), full.slice(..99_999), flipped.into(), short.clone()].map(|value| {
            let mut kv = KeyValue { value, ..Default::default() };
            strip(&mut kv);
            kv.value == short
        });
        assert_eq!(matches, [true, false, false, false]);
    }
}

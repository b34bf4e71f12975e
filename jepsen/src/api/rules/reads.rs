//! The comparisons, ranges and watches of the keys of [`fixtures`](super::fixtures).

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::watch_create_request::FilterType;

use super::{Op, Request, alone, comparing, condition, delete, pb, range, txn};
use crate::api::model::Model;
use crate::proto::mvccpb::KeyValue;

/// All keys, all but the last, one key, a deleted key, and a range with only that key.
const SPANS: [(&str, &str); 5] = [("t/", "t0"), ("t/1", "t/5"), ("t/1", ""), ("t/2", ""), ("t/2", "t/3")];

/// Compares each field in each way with zero and with every key's value, so that any key of a
/// range can decide the result.
pub fn comparisons(model: &Model) -> Vec<Request> {
    use CompareResult::{Equal, Greater, Less, NotEqual};
    use CompareTarget::{Create, Lease, Mod, Value, Version};
    let zero = KeyValue::default();
    let kvs = model.store.kvs().into_iter().filter(|kv| kv.key.starts_with(b"t/")).chain([&zero]);
    let mut flat = Vec::new();
    let mut nested = Vec::new();
    for target in [Version, Create, Mod, Value, Lease] {
        for result in [Equal, NotEqual, Greater, Less] {
            let probes = |(key, end): (&'static str, &'static str)| {
                kvs.clone().map(move |kv| {
                    let operand = match target {
                        Version => TargetUnion::Version(kv.version),
                        Create => TargetUnion::CreateRevision(kv.create_revision),
                        Mod => TargetUnion::ModRevision(kv.mod_revision),
                        Value => TargetUnion::Value(kv.value.clone()),
                        Lease => TargetUnion::Lease(kv.lease),
                    };
                    comparing(vec![pb::Compare {
                        key: key.into(),
                        range_end: end.into(),
                        result: result.into(),
                        target: target.into(),
                        target_union: Some(operand),
                    }])
                })
            };
            flat.extend(probes(SPANS[0]).map(alone));
            // The deletion sends the transaction down the write path.
            nested.push(txn(SPANS.into_iter().flat_map(probes).chain([Op::RequestDeleteRange(delete("absent", ""))])));
        }
    }
    flat.extend((0..=3).map(|failing| alone(comparing((0..3).map(|at| condition(at != failing)).collect()))));
    [flat, nested].concat()
}

/// Combines each order with each other option, with and without a limit.
pub fn ranges(model: &Model) -> Vec<Request> {
    use SortTarget::{Create, Key, Mod, Value, Version};
    let middle = model.store.get(b"t/1").cloned().unwrap_or_default();
    let all = || range("t/", "t0");
    let options = [
        all(),
        pb::RangeRequest { keys_only: true, ..all() },
        pb::RangeRequest { count_only: true, ..all() },
        pb::RangeRequest { revision: middle.mod_revision, ..all() },
        pb::RangeRequest { revision: middle.create_revision, count_only: true, ..all() },
        pb::RangeRequest { min_mod_revision: middle.mod_revision, ..all() },
        pb::RangeRequest { max_mod_revision: middle.mod_revision, ..all() },
        pb::RangeRequest { min_create_revision: middle.create_revision, ..all() },
        pb::RangeRequest { max_create_revision: middle.create_revision, ..all() },
    ];
    let mut requests = Vec::new();
    for option in options {
        for limit in [0, 2, 4] {
            let plain = pb::RangeRequest { limit, ..option.clone() };
            let sorted = [Key, Version, Create, Mod, Value].map(|target| {
                [SortOrder::None, SortOrder::Ascend, SortOrder::Descend].map(|order| pb::RangeRequest {
                    sort_target: target.into(),
                    sort_order: order.into(),
                    ..plain.clone()
                })
            });
            requests.extend([Request::Range(plain), txn(sorted.into_iter().flatten().map(Op::RequestRange))]);
        }
    }
    requests
}

/// Returns watches of equal, nested, adjacent and overlapping ranges that differ in their options.
pub fn watches(start_revision: i64) -> Vec<pb::WatchCreateRequest> {
    let watch = |(key, end): (&'static str, &'static str)| pb::WatchCreateRequest {
        key: key.into(),
        range_end: end.into(),
        start_revision,
        ..Default::default()
    };
    let mut watches: Vec<_> =
        SPANS.into_iter().chain([("t/3", "\0"), ("t/3", "t/4"), ("t", "t/3")]).map(watch).collect();
    for span in [SPANS[0], SPANS[2]] {
        watches.extend([
            pb::WatchCreateRequest { prev_kv: true, ..watch(span) },
            pb::WatchCreateRequest { filters: vec![FilterType::Noput.into()], prev_kv: true, ..watch(span) },
            pb::WatchCreateRequest { filters: vec![FilterType::Nodelete.into()], ..watch(span) },
            pb::WatchCreateRequest { start_revision: start_revision + 2, ..watch(span) },
        ]);
    }
    watches
}

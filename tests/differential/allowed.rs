//! The permitted differences from etcd 3.7.5, each with its reason. Any other difference fails the
//! test.
//!
//! Some differences are not exercised here, because the request is never sent, would crash etcd or
//! needs more than one member:
//!
//! - `Maintenance.Alarm` with an unknown action, or activating an unknown alarm: etcd crashes, and
//!   kelson rejects the request.
//! - `Cluster.MemberUpdate` with an invalid URL: etcd crashes, and kelson rejects the request.
//! - A transaction that deletes an unbounded range and puts a key in it. etcd rejects this only for
//!   bounded ranges. Otherwise it crashes in the put (with `ignore_value` or `ignore_lease`, and
//!   again on every restart) or in a later read of that revision.
//! - etcd's permission check for an inverted range depends on the shape of its interval tree, so
//!   the generated write transactions contain no such ranges.
//! - A compare-only transaction is linearizable in kelson. etcd serves it from local state.
//! - Without a quorum, a write fails with Unavailable. A new voter joins as a learner first.
//! - kelson defers a manual progress request in cases where etcd drops it. The watch steps repeat
//!   the request until they get a response.
//! - `Defragment` never blocks the member. gRPC reflection is enabled.
//!
//! On an overloaded host, etcd can send a new watcher's past events before it has recorded the
//! `prev_kv` option. No rule permits this, because it would also hide an unrequested `prev_kv` from
//! kelson. Repeat the seed on an idle host.

use serde_json::{Value, json};

use crate::step::Step;

/// A permitted difference.
struct Allowed {
    reason: &'static str,
    /// Normalises this difference out of both responses. Returns true if the rule applied.
    normalize: fn(&Step, etcd: &mut Value, kelson: &mut Value) -> bool,
}

/// Tolerance for a lease's remaining TTL, needed because the two grants are not simultaneous.
const LEASE_TTL_TOLERANCE_SECONDS: i64 = 1;
/// Maximum number of keys that etcd's RangeStream returns as a single chunk.
const CHUNK_KEYS: usize = 10;
/// `RangeRequest.SortTarget`.
const KEY: i64 = 0;
const VALUE: i64 = 4;
const TARGETS: [&str; 5] = ["key", "version", "create_revision", "mod_revision", "value"];

const ALLOWED: [Allowed; 9] = [
    Allowed {
        reason: "keys_only: etcd 3.7 lost the lease, because it answers from its index; its API says only the value is left out",
        normalize: keys_only_lease,
    },
    Allowed {
        reason: "keys with equal sort values come in any order, and a limit may cut among them: etcd's sort is not stable",
        normalize: equal_sort_values,
    },
    Allowed { reason: "a lease's remaining seconds depend on when it was granted and asked for", normalize: lease_ttl },
    Allowed {
        reason: "Compact(<= 0) on a store that was never compacted: etcd accepts it once and then has compact revision 0 or -1",
        normalize: compact_nothing,
    },
    Allowed {
        reason: "RangeStream also sorts by key, descending; etcd refuses every sort order",
        normalize: range_stream_order,
    },
    Allowed {
        reason: "RangeStream by another target than KEY: etcd sorts each chunk and goes on after its last key, so keys come twice or never",
        normalize: range_stream_target,
    },
    Allowed {
        reason: "metrics: those of Go's runtime and of the store of version 2 are left out, and there are some of our own",
        normalize: metrics_of_one_side,
    },
    Allowed {
        reason: "a range that ends before it begins holds no key: etcd refuses some of them to users with several permissions",
        normalize: range_without_keys,
    },
    Allowed { reason: "alarms come in any order: etcd keeps them in a Go map", normalize: alarm_order },
];

/// Normalises all permitted differences and returns the reasons of the rules that applied.
pub fn normalize(step: &Step, etcd: &mut Value, kelson: &mut Value) -> Vec<&'static str> {
    if etcd == kelson {
        return Vec::new();
    }
    let mut reasons = Vec::new();
    for allowed in &ALLOWED {
        if (allowed.normalize)(step, etcd, kelson) {
            reasons.push(allowed.reason);
        }
        if etcd == kelson {
            return reasons;
        }
    }
    reasons
}

/// A rule that normalises the two responses to one range request.
type NormalizeRange = fn(range: &Value, etcd: &mut Value, kelson: &mut Value) -> bool;

/// Calls `normalize` for every range of the step, those within transactions included.
fn ranges(step: &Step, etcd: &mut Value, kelson: &mut Value, normalize: NormalizeRange) -> bool {
    let (Some(etcd), Some(kelson)) = (etcd.get_mut("ok"), kelson.get_mut("ok")) else {
        return false;
    };
    match (step, step.call()) {
        (_, Some(("KV/Range", message))) => normalize(message, etcd, kelson),
        (_, Some(("KV/Txn", message))) => txn_ranges(message, etcd, kelson, normalize),
        (Step::RangeStream(message), _) => normalize(message, etcd, kelson),
        _ => false,
    }
}

fn txn_ranges(request: &Value, etcd: &mut Value, kelson: &mut Value, normalize: NormalizeRange) -> bool {
    let branch = if etcd["succeeded"] == true { "success" } else { "failure" };
    let operations = request[branch].as_array().map_or(&[][..], |list| &list[..]);
    let answers = (etcd.get_mut("responses"), kelson.get_mut("responses"));
    let (Some(Value::Array(one)), Some(Value::Array(two))) = answers else {
        return false;
    };
    let mut applied = false;
    for (operation, (one, two)) in operations.iter().zip(one.iter_mut().zip(two)) {
        if let (Some(one), Some(two)) = (one.get_mut("response_range"), two.get_mut("response_range")) {
            applied |= normalize(&operation["request_range"], one, two);
        } else if let (Some(one), Some(two)) = (one.get_mut("response_txn"), two.get_mut("response_txn")) {
            applied |= txn_ranges(&operation["request_txn"], one, two, normalize);
        }
    }
    applied
}

fn keys_only_lease(step: &Step, etcd: &mut Value, kelson: &mut Value) -> bool {
    ranges(step, etcd, kelson, |range, _, kelson| {
        // To sort by value, etcd reads the full records, which include the lease.
        let lost = range["keys_only"] == true && range["sort_target"] != VALUE;
        let mut applied = false;
        for kv in kvs(kelson).into_iter().flatten().filter(|_| lost) {
            applied |= kv.as_object_mut().is_some_and(|kv| kv.remove("lease").is_some());
        }
        applied
    })
}

fn equal_sort_values(step: &Step, etcd: &mut Value, kelson: &mut Value) -> bool {
    ranges(step, etcd, kelson, |range, etcd, kelson| {
        let target = range["sort_target"].as_i64().unwrap_or(KEY);
        let Some(field) = usize::try_from(target).ok().and_then(|target| TARGETS.get(target)) else {
            return false;
        };
        let cut = etcd["more"] == true;
        let (Some(one), Some(two)) = (kvs(etcd), kvs(kelson)) else {
            return false;
        };
        // With `keys_only` the values are not visible, so treat all keys as ties.
        let unseen = range["keys_only"] == true && *field == "value";
        let sort_value = |kv: &Value| if unseen { Value::Null } else { kv[*field].clone() };
        if target == KEY || one == two || !one.iter().map(sort_value).eq(two.iter().map(sort_value)) {
            return false;
        }
        let mut start = 0;
        while start < one.len() {
            let value = sort_value(&one[start]);
            let end = (start..one.len()).find(|at| sort_value(&one[*at]) != value).unwrap_or(one.len());
            one[start..end].sort_by_key(|kv| kv["key"].to_string());
            two[start..end].sort_by_key(|kv| kv["key"].to_string());
            if cut && end == one.len() && common_keys_match(&one[start..], &two[start..]) {
                // The limit fell inside this group of ties. The number of keys is fixed, but not
                // which keys are returned.
                two[start..].clone_from_slice(&one[start..]);
            }
            start = end;
        }
        true
    })
}

/// Returns true if every key that is in both lists has the same record in each.
fn common_keys_match(one: &[Value], two: &[Value]) -> bool {
    two.iter().all(|kv| one.iter().find(|other| other["key"] == kv["key"]).is_none_or(|other| other == kv))
}

fn kvs(range: &mut Value) -> Option<&mut Vec<Value>> {
    range.get_mut("kvs").and_then(Value::as_array_mut)
}

fn lease_ttl(step: &Step, etcd: &mut Value, kelson: &mut Value) -> bool {
    if step.method() != "Lease/LeaseTimeToLive" {
        return false;
    }
    let (Some(one), Some(two)) = (etcd["ok"]["TTL"].as_i64(), kelson["ok"]["TTL"].as_i64()) else {
        return false;
    };
    let near = one >= 0 && two >= 0 && one.abs_diff(two) <= LEASE_TTL_TOLERANCE_SECONDS as u64;
    if near {
        kelson["ok"]["TTL"] = json!(one);
    }
    near
}

fn compact_nothing(step: &Step, etcd: &mut Value, kelson: &mut Value) -> bool {
    let Some((method, message)) = step.call() else {
        return false;
    };
    let nothing = method == "KV/Compact" && message["revision"].as_i64().unwrap_or(0) <= 0;
    if !nothing || etcd.get("ok").is_none() || kelson["error"]["code"] != "OutOfRange" {
        return false;
    }
    *kelson = etcd.clone();
    true
}

fn range_stream_order(step: &Step, etcd: &mut Value, kelson: &mut Value) -> bool {
    let Step::RangeStream(message) = step else {
        return false;
    };
    let by_key = message["sort_target"].as_i64().unwrap_or(KEY) == KEY;
    // Accept any response from kelson: either the keys or a different validation error.
    if !by_key || etcd["error"]["message"] != "RangeStream does not support custom sort orders" {
        return false;
    }
    *kelson = etcd.clone();
    true
}

fn range_stream_target(step: &Step, etcd: &mut Value, kelson: &mut Value) -> bool {
    let Step::RangeStream(message) = step else {
        return false;
    };
    let by_key = message["sort_target"].as_i64().unwrap_or(KEY) == KEY;
    // Check both responses, because etcd may have skipped the keys beyond its first chunk.
    let chunks = [&*etcd, &*kelson]
        .iter()
        .any(|answer| answer["ok"]["kvs"].as_array().is_some_and(|kvs| kvs.len() > CHUNK_KEYS));
    let limited = message["limit"].as_i64().unwrap_or(0) > 0;
    if by_key || !(chunks || limited) || kelson.get("ok").is_none() {
        return false;
    }
    *kelson = etcd.clone();
    true
}

fn range_without_keys(step: &Step, etcd: &mut Value, kelson: &mut Value) -> bool {
    let message = match step {
        Step::RangeStream(message) | Step::WatchCreate { message, .. } => Some(message),
        _ => step.call().map(|(_, message)| message),
    };
    let is_refused = |answer: &Value| {
        let reason = answer["cancel_reason"].as_str().unwrap_or_default();
        answer["error"]["code"] == "PermissionDenied" || reason.contains("code = PermissionDenied")
    };
    if is_refused(etcd) == is_refused(kelson) || !message.is_some_and(has_inverted_range) {
        return false;
    }
    *kelson = etcd.clone();
    true
}

/// Returns true if the request contains a range whose end is not after its start key.
fn has_inverted_range(message: &Value) -> bool {
    match message {
        Value::Array(list) => list.iter().any(has_inverted_range),
        Value::Object(fields) => {
            let text = |name: &str| fields.get(name).and_then(Value::as_str).unwrap_or_default();
            let (key, end) = (text("key"), text("range_end"));
            !end.is_empty() && end != "\0" && end <= key || fields.values().any(has_inverted_range)
        }
        _ => false,
    }
}

fn alarm_order(step: &Step, etcd: &mut Value, kelson: &mut Value) -> bool {
    let index = match step.method() {
        "Maintenance/Alarm" => "/ok/alarms",
        "Maintenance/Status" => "/ok/errors",
        _ => return false,
    };
    let lists = [etcd, kelson].map(|answer| answer.pointer_mut(index)?.as_array_mut());
    let [Some(one), Some(two)] = lists else {
        return false;
    };
    for alarms in [one, two] {
        alarms.sort_by_key(Value::to_string);
    }
    true
}

fn metrics_of_one_side(step: &Step, etcd: &mut Value, kelson: &mut Value) -> bool {
    if !matches!(step, Step::Page(path) if path == "/metrics") {
        return false;
    }
    let lists = [etcd, kelson].map(|answer| answer["lines"].as_array_mut());
    let [Some(one), Some(two)] = lists else {
        return false;
    };
    let begins =
        |line: &Value, with: &[&str]| with.iter().any(|name| line.as_str().is_some_and(|line| line.starts_with(name)));
    one.retain(|line| {
        !begins(line, &["go_", "etcd_debugging_store_reads_total ", "etcd_debugging_store_writes_total "])
    });
    two.retain(|line| !begins(line, &["kelson_", "process_threads ", "etcd_mvcc_db_logical_size_in_bytes "]));
    true
}

//! Generates steps for the Lock and Election services. A contended call would block, so each name
//! is cleared first and released right afterwards.

use kelson_base::proto::etcdserverpb as pb;
use prost::Message;
use serde_json::{Value, json};

use crate::requests::{LEASES, Requests};
use crate::schema::Schema;
use crate::step::Step;

/// Lock and election names. Some overlap with the keys of other requests.
const NAMES: [&str; 3] = ["lock", "a", "k/0"];

fn call(method: &str, message: Value) -> Step {
    Step::Call { method: method.to_owned(), message }
}

/// Returns steps that acquire a lock (sometimes twice) or start an election. The lease may not
/// exist, in which case the request is rejected.
pub fn first_steps(schema: &Schema, requests: &mut Requests) -> Vec<Step> {
    let random = &mut requests.random;
    let (name, lease) = (random.pick(&NAMES), random.pick(&LEASES));
    let (key, range_end) = (format!("{name}/"), format!("{name}0"));
    let clear = pb::DeleteRangeRequest { key: key.clone().into(), range_end: range_end.into(), prev_kv: false };
    let mut steps = vec![call("KV/DeleteRange", schema.request_json("KV/DeleteRange", &clear.encode_to_vec()))];
    let lock = call("Lock/Lock", json!({ "name": name, "lease": lease }));
    match random.below(8) {
        0..=3 => {
            steps.push(lock.clone());
            if random.percent(30) {
                steps.push(lock);
            }
            let sign = if lease < 0 { "-" } else { "" };
            let key = format!("{key}{sign}{:x}", lease.unsigned_abs());
            steps.push(call("Lock/Unlock", json!({ "key": key })));
        }
        4 => steps.push(call("Election/Leader", json!({ "name": name }))),
        5 => steps.push(call(random.pick(&["Election/Proclaim", "Election/Resign"]), json!({}))),
        _ => steps.push(call("Election/Campaign", json!({ "name": name, "lease": lease, "value": "1" }))),
    }
    steps
}

/// Returns the steps that follow a successful campaign. Sometimes the leader key is made stale, as
/// if the leader had been deposed.
pub fn steps_after_campaign(requests: &mut Requests, campaign: &Value, leader: &Value) -> Vec<Step> {
    let random = &mut requests.random;
    let mut leader = leader.clone();
    if random.percent(20) {
        leader["rev"] = json!(1);
    }
    let (proclaim, resign) = (json!({ "leader": leader, "value": "2" }), json!({ "leader": leader }));
    vec![
        call("Election/Leader", json!({ "name": campaign["name"] })),
        call("Election/Proclaim", proclaim.clone()),
        call("Election/Resign", resign),
        call("Election/Proclaim", proclaim),
    ]
}

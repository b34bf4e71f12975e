//! Permitted differences in a lease's remaining TTL that depend on earlier steps. Used by `run`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use crate::step::Step;

/// What happened to each lease since its last grant or renewal, by ID.
#[derive(Default)]
pub struct Leases(BTreeMap<i64, Lease>);

#[derive(Default)]
struct Lease {
    /// The duration of the step that granted or renewed it. The servers did so at most this far apart.
    skew: Duration,
    /// etcd's Lock and Election services start a keep-alive for the caller's lease and cancel it at
    /// once. On a busy host, it is sometimes sent first.
    etcd_may_have_renewed: bool,
}

impl Leases {
    /// Records a step that lasted `took`. If its TTLs differ for a permitted reason, changes kelson's
    /// by the permitted amount and returns the reason.
    pub fn normalize(&mut self, step: &Step, took: Duration, etcd: &Value, kelson: &mut Value) -> Option<&'static str> {
        if let Some(("Lock/Lock" | "Election/Campaign" | "Election/Proclaim" | "Election/Resign", call)) = step.call() {
            let id = call["lease"].as_i64().or(call["leader"]["lease"].as_i64())?;
            self.0.entry(id).or_default().etcd_may_have_renewed = true;
            return None;
        }
        let (id, expected) = (etcd["ok"]["ID"].as_i64()?, etcd["ok"]["TTL"].as_i64()?);
        let lease = self.0.entry(id).or_default();
        if step.method() != "Lease/LeaseTimeToLive" {
            *lease = Lease { skew: took, etcd_may_have_renewed: false };
            return None;
        }
        let ttl = kelson["ok"]["TTL"].as_i64().filter(|ttl| *ttl >= 0 && expected >= 0)?;
        let skew = (took + lease.skew).as_secs() as i64;
        let (settled, reason) = match lease.etcd_may_have_renewed && expected > ttl + 1 {
            true => (expected, "etcd's Lock and Election services sometimes renew the caller's lease"),
            false => (expected.clamp(ttl - skew, ttl + skew), "one server granted or read a lease seconds later"),
        };
        kelson["ok"]["TTL"] = json!(settled);
        (settled != ttl).then_some(reason)
    }
}

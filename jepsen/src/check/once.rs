//! The `once` checker, for the puts that the `api` workload sends during leader changes. Each has a
//! key of its own, so a put that was applied twice leaves version 2.

use std::collections::BTreeMap;

use super::finding::Finding;
use crate::history::op::{Op, Request};

/// The prefix of the keys.
pub const PREFIX: &str = "once/";

/// Compares every read of one such key, or of all of them, with the puts.
pub fn check(ops: &[Op]) -> Finding {
    let mut finding = Finding::new("once");
    let puts = ops.iter().filter_map(|op| match &op.request {
        Request::Put(put) if put.key.starts_with(PREFIX) => Some((&put.key, op)),
        _ => None,
    });
    let puts: Vec<_> = puts.collect();
    for read in ops {
        let (Request::Range(range), Some(reply)) = (&read.request, read.reply()) else { continue };
        let found: BTreeMap<_, _> = reply.kvs.iter().map(|kv| (&kv.key, kv)).collect();
        for (key, put) in puts.iter().filter(|(key, _)| range.key == PREFIX || range.key == **key) {
            finding.checked += 1;
            let (name, text) = match (found.get(key), put.reply()) {
                (Some(kv), _) if kv.version > 1 => ("applied-twice", format!("has version {}, expected 1", kv.version)),
                (Some(_), _) if put.is_rejected() => ("failed-write-applied", "exists, but the put failed".into()),
                (Some(kv), Some(ack)) if kv.mod_revision != ack.rev => {
                    ("wrong-revision", format!("has revision {}, but the put returned {}", kv.mod_revision, ack.rev))
                }
                (None, Some(ack)) if put.end < read.start => {
                    ("write-missing", format!("is missing at revision {}, but the put returned {}", reply.rev, ack.rev))
                }
                _ => continue,
            };
            let text = format!("{key:?} was put once, through node {}. On node {} it {text}", put.node, read.node);
            finding.add_anomaly(name, text, [put.id, read.id]);
        }
    }
    finding
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::op::{Failure, Kv, Outcome, Reply};

    /// Returns the anomaly for a put, and a later read that finds this version and revision.
    fn anomaly(put: &Outcome, found: Option<(i64, i64)>) -> Option<String> {
        let op = |id, request, outcome| Op { id, process: 0, node: 0, start: id, end: id, request, outcome };
        let kv =
            found.map(|(version, mod_revision)| Kv { key: "once/a".into(), version, mod_revision, ..Kv::default() });
        let read = Outcome::Ok { out: Reply { kvs: Vec::from_iter(kv), ..Reply::default() } };
        let ops = [op(1, Request::put("once/a", ""), put.clone()), op(2, Request::list(PREFIX), read)];
        check(&ops).anomalies.pop().map(|anomaly| anomaly.name)
    }

    #[test]
    fn repeated_lost_and_failed_puts_are_reported() {
        let failure = |definite| Failure { code: String::new(), msg: String::new(), definite };
        let acknowledged = Outcome::Ok { out: Reply { rev: 5, ..Reply::default() } };
        let unknown = Outcome::Info { err: failure(false) };
        assert_eq!(anomaly(&acknowledged, Some((1, 5))), None);
        assert_eq!(anomaly(&unknown, Some((1, 5))), None);
        assert_eq!(anomaly(&unknown, None), None);
        assert_eq!(anomaly(&unknown, Some((2, 6))).unwrap(), "applied-twice");
        assert_eq!(anomaly(&acknowledged, Some((1, 6))).unwrap(), "wrong-revision");
        assert_eq!(anomaly(&acknowledged, None).unwrap(), "write-missing");
        assert_eq!(anomaly(&Outcome::Fail { err: failure(true) }, Some((1, 5))).unwrap(), "failed-write-applied");
    }
}

//! Learns from its responses which parts of etcd's API a server lacks, so that the checker and the
//! driver can continue with the rest.

use std::collections::BTreeSet;

use pb::request_op::Request as Op;

use super::message::{Outcome, Record, Request};
use super::{errors, values};
use crate::proto::etcdserverpb as pb;

/// The transport's rejection of a response whose header does not name its sender.
pub(super) const NO_IDS: &str = "the header lacks a cluster or member ID";
/// The entry in a list of lacks for a server that does not count the versions of keys.
pub const NO_VERSIONS: &str = "KeyValue.version: always 0";
/// Keys that kine creates in a new store.
pub const BUILT_IN_KEYS: [&str; 2] = ["/registry/health", "compact_rev_key"];
/// The words in which servers reject what they do not implement.
const PHRASES: [&str; 5] = ["Unimplemented", "not implemented", "not supported", "unsupported", NO_IDS];

/// Returns true if a store with this many [`BUILT_IN_KEYS`] and no others is new at `revision`.
pub fn is_new_store(keys: usize, revision: i64) -> bool {
    (1..=keys as i64 + 1).contains(&revision)
}

/// Returns true if an error of the form `Code: message` says that the server lacks an RPC or an
/// option that etcd has.
pub fn is_unsupported(error: &str) -> bool {
    // A failed system call can also be "not supported", and its request may have taken effect.
    let has_other_cause = ["for learner", "peration not supported"].iter().any(|words| error.contains(words));
    PHRASES.iter().any(|phrase| error.contains(phrase)) && !has_other_cause && !errors::ALL.contains(&error)
}

impl Record {
    /// Returns true if the server rejected the request because it lacks the RPC or an option.
    pub fn is_unsupported(&self) -> bool {
        matches!(&self.outcome, Outcome::Rejected(error) if is_unsupported(error))
    }

    /// Returns whether the first live key in the response has a version, if there is such a key.
    pub fn has_versions(&self) -> Option<bool> {
        let Outcome::Ok(response) = &self.outcome else { return None };
        let mut found = None;
        values::visit_kvs(&mut response.clone(), &mut |kv| {
            found = found.or((kv.create_revision > 0).then_some(kv.version != 0));
        });
        found
    }
}

/// The lacks that a server has shown so far.
#[derive(Default)]
pub struct Support {
    /// The methods of which the server lacks at least an option.
    lacking: BTreeSet<&'static str>,
    has_versions: Option<bool>,
}

impl Support {
    pub(super) fn learn(&mut self, record: &Record) {
        if record.is_unsupported() {
            self.lacking.insert(record.request.method());
        }
        self.has_versions = self.has_versions.or_else(|| record.has_versions());
    }

    /// Returns true if the server lacks some of a service or method, such as `Auth/` or `KV/Txn`.
    pub fn lacks(&self, prefix: &str) -> bool {
        self.lacking.iter().any(|method| method.starts_with(prefix))
    }

    /// Returns the linearizable read that opens a session. `AuthStatus` needs no token, and shows
    /// whether other requests do.
    pub(super) fn barrier(&self) -> Request {
        match self.lacks("Auth/AuthStatus") {
            true => Request::Range(pb::RangeRequest { key: "barrier".into(), ..Default::default() }),
            false => Request::AuthStatus(Default::default()),
        }
    }

    /// Removes from a prediction the fields that the server never sets.
    pub(super) fn reduce(&self, predicted: &mut Outcome) {
        if let (Some(false), Outcome::Ok(response)) = (self.has_versions, predicted) {
            values::visit_kvs(response, &mut |kv| kv.version = 0);
        }
    }

    /// Returns false if leases cannot be revoked. kine grants them, but only to pass on a TTL.
    pub fn has_leases(&self) -> bool {
        !self.lacks("Lease/LeaseGrant") && !self.lacks("Lease/LeaseRevoke")
    }

    /// Returns the request without the parts that depend on a lack, or `None` if nothing is left.
    pub(super) fn adapt(&self, mut request: Request) -> Option<Request> {
        match &mut request {
            // Without `AuthStatus`, a session cannot find out whether it needs a token.
            Request::AuthEnable(_) if self.lacks("Auth/") => return None,
            _ if self.has_leases() => {}
            Request::LeaseGrant(_) => return None,
            Request::Put(put) => put.lease = 0,
            Request::Txn(txn) => remove_leases(txn),
            _ => {}
        }
        Some(request)
    }
}

fn remove_leases(txn: &mut pb::TxnRequest) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Op::RequestPut(put)) => put.lease = 0,
            Some(Op::RequestTxn(nested)) => remove_leases(nested),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_a_complete_server_are_no_lacks() {
        assert!(is_unsupported("Unimplemented: unknown service etcdserverpb.Auth"));
        assert!(is_unsupported("Unknown: alarm is not supported"));
        assert!(!is_unsupported(errors::STREAM_FILTERS));
        assert!(!is_unsupported("Unavailable: etcdserver: rpc not supported for learner"));
        assert!(!is_unsupported("Internal: fallocate: Operation not supported"));
    }
}

//! Lists the parts of etcd's API that a server lacks. The other checkers skip them, and the
//! `support` checker rejects them for kelson, which must lack nothing.

use std::collections::BTreeSet;

use super::finding::Finding;
use crate::api::{NO_VERSIONS, Record};
use crate::history::files::History;
use crate::history::op::{Op, Outcome, Request};
use crate::history::stream::Entry;
use crate::nemesis::UNSUPPORTED_PREFIX;
use crate::target::is_kelson_version;

/// Maximum number of lacks listed, because an error may quote its request.
const LACKS_MAX: usize = 100;

/// Returns each rejected RPC or option with the server's own words.
pub fn lacks(history: &History) -> BTreeSet<String> {
    let mut lacks: BTreeSet<String> = history.ops.iter().filter_map(lack).collect();
    if !has_versions(&history.entries) || history.api.iter().flatten().find_map(Record::has_versions) == Some(false) {
        lacks.insert(NO_VERSIONS.into());
    }
    let reasons = history.streams.iter().flat_map(|stream| &stream.messages).map(|message| &message.reason);
    lacks.extend(
        reasons.filter(|why| !why.is_empty() && crate::api::is_unsupported(why)).map(|why| format!("watch: {why}")),
    );
    for fault in &history.faults {
        lacks.extend(fault.name.strip_prefix(UNSUPPORTED_PREFIX).map(|kind| format!("{kind}: {}", fault.evidence)));
    }
    lacks.into_iter().take(LACKS_MAX).collect()
}

/// Describes the lack for which the server rejected an operation, if it did.
pub fn lack(op: &Op) -> Option<String> {
    let Outcome::Fail { err } = &op.outcome else { return None };
    let name = match &op.request {
        Request::Api(method) if err.msg.starts_with("unknown service") => method.split('/').next()?,
        Request::Api(method) => method,
        Request::HashKv(_) => "Maintenance/HashKV",
        Request::Range(_) => "KV/Range",
        Request::Put(_) => "KV/Put",
        Request::Delete(_) => "KV/DeleteRange",
        Request::Txn(_) => "KV/Txn",
        request => request.name(),
    };
    let words = if err.msg.is_empty() { &err.code } else { &err.msg };
    crate::api::is_unsupported(&format!("{}: {}", err.code, err.msg)).then(|| format!("{name}: {words}"))
}

/// Returns false if there are puts, and none of them has a version.
pub fn has_versions<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> bool {
    let mut puts = entries.into_iter().flat_map(|entry| &entry.events).filter(|event| !event.deleted).peekable();
    puts.peek().is_none() || puts.any(|event| event.kv.version != 0)
}

/// Returns an invalid result if the server is kelson and lacks something.
pub fn check(history: &History) -> Option<Finding> {
    let mut finding = is_kelson_version(&history.plan.version).then(|| Finding::new("support"))?;
    lacks(history).into_iter().for_each(|lack| finding.add_anomaly("unsupported", lack, []));
    (finding.anomaly_count > 0).then_some(finding)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::op::Failure;

    #[test]
    fn lack_is_listed_for_any_server_and_is_an_anomaly_only_for_kelson() {
        let err = Failure { code: "Unimplemented".into(), msg: "no hashes".into(), definite: true };
        let op = Op {
            id: 1,
            process: 0,
            node: 0,
            start: 0,
            end: 1,
            request: Request::HashKv(0),
            outcome: Outcome::Fail { err },
        };
        let mut history = History { ops: vec![op], ..History::default() };
        assert_eq!(Vec::from_iter(lacks(&history)), ["Maintenance/HashKV: no hashes"]);
        assert!(check(&history).is_none());
        history.plan.version = "etcd Version: 3.7.3, Git SHA: kelson-0.2.0".into();
        assert!(check(&history).is_some_and(|finding| finding.has("unsupported")));
    }
}

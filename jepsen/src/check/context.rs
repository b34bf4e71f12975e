//! Describes what led to an anomaly: its operations, the earlier writes to its keys, and the faults.
//!
//! It takes the keys and revisions from the anomaly's text, so it serves every checker.

use std::collections::BTreeSet;

use crate::decoded::Value;
use crate::history::files::Fault;
use crate::history::op::{Op, Outcome, Reply, Request};

/// Maximum number of lines in each list.
const LISTED_MAX: usize = 6;

/// Lists the operations that `ids` or `text` name, and the writes before them.
pub fn operations(text: &str, ids: &[u64], ops: &[Op]) -> String {
    let words: Vec<&str> = text.split(|c: char| " ,:;=\"[](){}".contains(c)).filter(|word| !word.is_empty()).collect();
    let numbers_after = |name: &str| -> Vec<u64> {
        words.windows(2).filter(|pair| pair[0] == name).filter_map(|pair| pair[1].parse().ok()).collect()
    };
    let ids = [ids, &numbers_after("operation")].concat();
    let revisions = numbers_after("revision");
    let mut named: Vec<&Op> = ops.iter().filter(|op| ids.contains(&op.id)).collect();
    if named.is_empty() {
        let is_at_revision = |op: &&Op| op.reply().is_some_and(|reply| revisions.contains(&(reply.rev as u64)));
        named = ops.iter().filter(is_at_revision).filter(|op| !written(op).is_empty()).collect();
    }
    let mut keys: BTreeSet<&str> =
        ops.iter().flat_map(written).map(|(key, _)| key).filter(|key| words.contains(key)).collect();
    if keys.is_empty() {
        keys.extend(named.last().and_then(|op| first_key(&op.request)));
    }
    let until = named.iter().map(|op| op.end).max().unwrap_or(u64::MAX);
    let covers =
        |(start, end): (&str, Option<&str>)| keys.iter().any(|key| *key == start || *key > start && Some(*key) < end);
    let is_cause = |op: &&Op| op.start <= until && !named.contains(op) && written(op).into_iter().any(covers);
    let writes: Vec<&Op> = ops.iter().rev().filter(is_cause).take(LISTED_MAX).collect();
    let keys = Vec::from_iter(keys.iter().copied().take(LISTED_MAX)).join(", ");
    section("the operations involved", named.into_iter().take(LISTED_MAX).map(line))
        + &section(&format!("the last other writes to {keys}, oldest first"), writes.into_iter().rev().map(line))
}

/// Lists the last faults that began before `time`.
pub fn faults(faults: &[Fault], time: u64) -> String {
    let before: Vec<&Fault> = faults.iter().filter(|fault| fault.start <= time).collect();
    if before.is_empty() {
        return "\n  No fault preceded it.".into();
    }
    let line = |fault: &&Fault| {
        let Fault { name, nodes, evidence, .. } = fault;
        match fault.end {
            u64::MAX => format!("since {}: {name} on members {nodes:?}", seconds(fault.start)),
            end if end == fault.start => format!("{}: {name} on members {nodes:?}: {evidence}", seconds(end)),
            end => format!("{} to {}: {name} on members {nodes:?}: {evidence}", seconds(fault.start), seconds(end)),
        }
    };
    section("the last faults before it", before[before.len().saturating_sub(LISTED_MAX)..].iter().map(line))
}

fn section(title: &str, lines: impl Iterator<Item = String>) -> String {
    let lines: Vec<String> = lines.collect();
    if lines.is_empty() { String::new() } else { format!("\n  {title}:\n    {}", lines.join("\n    ")) }
}

fn seconds(nanoseconds: u64) -> String {
    format!("{:.3} s", nanoseconds as f64 / 1e9)
}

fn line(op: &Op) -> String {
    let arguments = Value::of(&op.request).field(op.request.name()).map(Value::to_string).unwrap_or_default();
    let result = match &op.outcome {
        Outcome::Ok { out } => Value::of(out).to_string(),
        Outcome::Fail { err } => format!("error \"{}: {}\"", err.code, err.msg),
        Outcome::Info { err } => format!("indeterminate ({}: {})", err.code, err.msg),
    };
    let time = format!("{} to {}", seconds(op.start), seconds(op.end));
    format!("#{} ({time}, member {}) {} {arguments}\n        => {result}", op.id, op.node, op.request.name())
}

/// Returns the keys and ranges that an operation wrote or may have written.
fn written(op: &Op) -> Vec<(&str, Option<&str>)> {
    if op.is_rejected() { Vec::new() } else { ranges(&op.request, op.reply()) }
}

fn ranges<'a>(request: &'a Request, reply: Option<&Reply>) -> Vec<(&'a str, Option<&'a str>)> {
    match request {
        Request::Put(put) => vec![(&put.key, None)],
        Request::Delete(delete) => vec![(&delete.key, delete.end.as_deref())],
        Request::Txn(txn) => {
            let branch = if reply.is_none_or(|reply| reply.succeeded) { &txn.success } else { &txn.failure };
            branch.iter().flat_map(|request| ranges(request, None)).collect()
        }
        _ => Vec::new(),
    }
}

fn first_key(request: &Request) -> Option<&str> {
    match request {
        Request::Range(range) => Some(&range.key),
        Request::Txn(txn) => txn.success.iter().find_map(first_key),
        _ => ranges(request, None).first().map(|(key, _)| *key),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_only_earlier_writes_to_the_key() {
        let requests =
            [Request::put("a", "old"), Request::put("b", "unrelated"), Request::get("a"), Request::put("a", "later")];
        let op = |(id, request)| Op {
            id,
            process: 0,
            node: 0,
            start: id,
            end: id,
            request,
            outcome: Outcome::Ok { out: Reply::default() },
        };
        let text = operations("a wrong read", &[3], &(1..).zip(requests).map(op).collect::<Vec<_>>());
        assert!(text.contains(r#"range {key: "a"}"#) && text.contains(r#"put {key: "a", value: "old"}"#), "{text}");
        assert!(!text.contains("unrelated") && !text.contains("later"), "{text}");
    }
}

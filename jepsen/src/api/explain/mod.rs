//! Explains a response that the model did not predict: the differing fields, the request, and the
//! earlier writes to the same keys, leases, users or roles. The checker calls it.

mod txn;

use std::collections::VecDeque;

use pb::request_op::Request as Op;

use super::message::{Outcome, Record, Request, leaves};
use super::model::{Model, contains};
use crate::decoded::{Difference, Value, differences};
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::Event;

/// Maximum number of writes that are remembered.
const WRITES_MAX: usize = 20_000;
/// Maximum number of differing fields shown.
const DIFFERENCES_MAX: usize = 5;
/// Maximum number of related writes shown.
const RELATED_MAX: usize = 6;
/// The number of last writes that are shown if none is related.
const LAST_WRITES: usize = 4;
/// Maximum number of changed keys shown per write.
const CHANGES_MAX: usize = 4;
/// Maximum number of lines that show how a transaction must run.
const EVALUATION_LINES_MAX: usize = 30;
/// The fields that name a lease, a user or a role.
const NAMES: [&str; 5] = ["ID", "lease", "name", "user", "role"];
/// Words in a difference, and the methods that can cause such a difference.
const CAUSES: [(&[&str], &[&str]); 4] = [
    (&["compact"], &["KV/Compact"]),
    (&["alarms", "space exceeded", "corrupt cluster"], &["Maintenance/Alarm"]),
    (&["enabled", "user name is empty", "auth token"], &["Auth/AuthEnable", "Auth/AuthDisable"]),
    (&["authRevision", "auth token"], &["Auth/"]),
];

/// A request that can write, with the changes that the model made for it.
struct Write {
    record: Record,
    events: Vec<Event>,
}

/// The writes before the step that is being checked.
#[derive(Default)]
pub struct Trail {
    writes: VecDeque<Write>,
    /// The newest revision that a correct response has shown.
    revision: i64,
    /// The ID of the last such response.
    confirmed_by: u64,
}

impl Trail {
    /// Adds a step that led to `model`.
    pub fn extend(&mut self, step: &[Record], model: &Model) {
        for record in step.iter().filter(|record| record.request.may_write() && !record.is_unsupported()) {
            let created = record.revision().filter(|revision| *revision > self.revision);
            let events = created.map(|revision| model.store.changes(revision).to_vec()).unwrap_or_default();
            self.writes.truncate(WRITES_MAX - 1);
            self.writes.push_front(Write { record: record.clone(), events });
        }
        if let Some(last) = step.iter().rfind(|record| record.revision() == Some(model.store.revision())) {
            self.revision = model.store.revision();
            self.confirmed_by = last.id;
        }
    }

    /// Describes a wrong outcome within `step`. The first line is a summary.
    pub fn mismatch(&self, record: &Record, expected: &Outcome, step: &[Record], model: &Model) -> String {
        let found = match (&record.outcome, expected) {
            (Outcome::Ok(got), Outcome::Ok(expected)) => differences(&got.decoded(), &expected.decoded()),
            _ => Vec::new(),
        };
        let summary = match found.first() {
            Some(first) => first.to_string(),
            None => format!("status: got {}, expected {}", status(&record.outcome), status(expected)),
        };
        let mut lines = vec![headline(record, &summary)];
        lines.extend(found.iter().take(DIFFERENCES_MAX).skip(1).map(|other| format!("also {other}")));
        if found.len() > DIFFERENCES_MAX {
            lines.push(format!("and {} more differences", found.len() - DIFFERENCES_MAX));
        }
        let events = expected_events(record, model);
        let mut subjects = subjects(record, found.first(), &summary, model);
        if found.first().is_some_and(|first| first.key.is_none() && first.path != "succeeded") {
            subjects.extend(events.iter().take(CHANGES_MAX).map(key_of));
        }
        lines.push(format!("request:  {} {}", record.origin(), txn::brief(&record.request, &subjects)));
        lines.push(format!("got:      {}", record.outcome));
        lines.push(format!("expected: {expected}"));
        if !events.is_empty() {
            lines.push(format!("the request should {}", changes(&events, &subjects)));
        }
        if let (Request::Txn(request), Outcome::Rejected(error)) = (&record.request, expected)
            && let Some(cause) = txn::cause(request, &record.user, error, model)
        {
            lines.push(format!("the transaction must be rejected because of {cause}"));
        } else if let Request::Txn(request) = &record.request {
            let focus = summary.strip_prefix("responses[").and_then(|rest| rest.split_once(']')?.0.parse().ok());
            lines.push(format!("at revision {}, the transaction must run like this:", model.store.revision()));
            let mut steps = txn::evaluation(request, focus, model).into_iter();
            lines.extend(steps.by_ref().take(EVALUATION_LINES_MAX).map(|step| format!("  {step}")));
            lines.extend(steps.next().map(|_| "  and so on".into()));
        }
        let others = step.iter().filter(|other| other.id != record.id);
        lines.extend(others.take(RELATED_MAX).map(|other| format!("in flight at the same time: {other}")));

        let mut related = Vec::new();
        if let (Some(got), Outcome::Ok(expected)) = (record.revision(), expected)
            && summary.starts_with("header.revision")
        {
            let (note, suspects) = self.wrong_revision(got, expected.revision());
            lines.push(note);
            related = suspects;
        }
        if related.is_empty() {
            related = self.related(&subjects, &summary);
        }
        lines.extend(self.list(&related, &subjects));
        lines.join("\n  ")
    }

    /// Describes a response that contradicts an earlier one.
    pub fn contradiction(&self, record: &Record, summary: &str) -> String {
        let mut lines = vec![headline(record, summary), format!("request: {record}")];
        lines.extend(self.list(&[], &[]));
        lines.join("\n  ")
    }

    /// Returns the meaning of a wrong revision, and the writes that can have caused it.
    fn wrong_revision(&self, got: i64, expected: i64) -> (String, Vec<&Write>) {
        let Self { revision, confirmed_by, .. } = *self;
        let writes = self.writes.iter();
        if got < revision {
            let note = format!(
                "#{confirmed_by} already showed revision {revision}, so this member is stale or has lost writes."
            );
            let is_lost = |write: &&Write| !write.events.is_empty() && write.record.revision() > Some(got);
            return (note, writes.filter(is_lost).take(RELATED_MAX).collect());
        }
        let before = format!("The store's revision was still right ({revision}) in #{confirmed_by}.");
        if got < expected {
            return (format!("{before} The server then created no revision for a change."), Vec::new());
        }
        let note = format!(
            "{before} Since then, a request changed the store although it was rejected or should change nothing, or \
             a write was applied twice."
        );
        (note, writes.take_while(|write| write.record.id >= confirmed_by).take(RELATED_MAX).collect())
    }

    fn related(&self, subjects: &[Value], summary: &str) -> Vec<&Write> {
        let causes = CAUSES.iter().filter(|(words, _)| words.iter().any(|word| summary.contains(word)));
        let methods: Vec<&str> = causes.flat_map(|(_, methods)| methods.iter().copied()).collect();
        let is_related = |write: &&Write| match methods.is_empty() {
            true => subjects.iter().any(|subject| write.concerns(subject)),
            false => methods.iter().any(|method| write.record.request.method().starts_with(method)),
        };
        // Rejected writes are frequent, and would crowd out those that built the state.
        let mut failed = 0;
        let is_shown = |write: &&Write| {
            let is_acknowledged = matches!(write.record.outcome, Outcome::Ok(_));
            failed += usize::from(!is_acknowledged);
            is_acknowledged || failed <= RELATED_MAX / 3
        };
        // The writes after a wrong event did not lead to it.
        let event =
            summary.split_once(" at revision ").and_then(|(_, rest)| rest.split_once(']')?.0.parse::<i64>().ok());
        let is_later =
            |write: &&Write| event.is_some_and(|event| write.record.revision().is_none_or(|own| own > event));
        self.writes.iter().skip_while(is_later).filter(is_related).filter(is_shown).take(RELATED_MAX).collect()
    }

    fn list(&self, related: &[&Write], subjects: &[Value]) -> Vec<String> {
        let last: Vec<&Write> = self.writes.iter().take(LAST_WRITES).collect();
        let (title, writes) = match related {
            [] if last.is_empty() => return vec!["No write preceded it.".into()],
            [] => ("the last writes before it, oldest first:", &last[..]),
            _ => ("the related writes before it, oldest first:", related),
        };
        [title.to_owned()].into_iter().chain(writes.iter().rev().flat_map(|write| write.lines(subjects))).collect()
    }
}

impl Write {
    fn concerns(&self, subject: &Value) -> bool {
        let Record { request, outcome, .. } = &self.record;
        if self.events.iter().any(|event| key_of(event) == *subject) {
            return true;
        }
        let key = if let Value::Bytes(key) = subject { Some(&key[..]) } else { None };
        let puts = |put: &pb::PutRequest| key == Some(&put.key[..]);
        let deletes =
            |delete: &pb::DeleteRangeRequest| key.is_some_and(|key| contains(&delete.key, &delete.range_end, key));
        match (request, outcome) {
            (Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_), Outcome::Ok(_)) => false,
            (Request::Put(put), _) => puts(put),
            (Request::DeleteRange(delete), _) => deletes(delete),
            (Request::Txn(txn), _) => leaves(txn).iter().any(|op| match op {
                Op::RequestPut(put) => puts(put),
                Op::RequestDeleteRange(delete) => deletes(delete),
                _ => false,
            }),
            // The server may have chosen the ID.
            (Request::LeaseGrant(_), Outcome::Ok(granted)) => granted.decoded().field("ID") == Some(subject),
            _ => request.decoded().find_all(&NAMES).contains(&subject),
        }
    }

    fn lines(&self, subjects: &[Value]) -> [String; 2] {
        let changes = changes(&self.events, subjects);
        let result = match &self.record.outcome {
            Outcome::Ok(response) if changes.is_empty() => format!("ok at revision {}", response.revision()),
            Outcome::Ok(response) => format!("ok; revision {} should {changes}", response.revision()),
            rejected @ Outcome::Rejected(_) => format!("{rejected}, so it must change nothing"),
            other => other.to_string(),
        };
        [
            format!("  {} {}", self.record.origin(), txn::brief(&self.record.request, subjects)),
            format!("      => {result}"),
        ]
    }
}

/// Returns the keys, lease IDs, users and roles that a wrong outcome is about.
fn subjects(record: &Record, difference: Option<&Difference>, summary: &str, model: &Model) -> Vec<Value> {
    let request = record.request.decoded();
    let name = |name: &String| Value::Bytes(name.clone().into_bytes());
    if summary.contains("permission denied") {
        let roles = model.auth.users.get(&record.user).into_iter().flat_map(|user| &user.roles);
        return roles.chain([&record.user]).map(name).collect();
    }
    let mut subjects = request.find_all(&NAMES);
    match difference {
        // The key in a permission does not refer to a stored key.
        Some(Difference { key: Some(_), .. }) if record.request.method().starts_with("Auth/") => {}
        Some(Difference { key: Some(key), .. }) => subjects = vec![key],
        Some(Difference { path, got, expected, .. }) if path.ends_with(']') => {
            subjects.extend([got, expected].map(|item| item.field("ID").unwrap_or(item)));
        }
        Some(Difference { path, .. }) if path == "succeeded" => {
            subjects = request.field("compare").unwrap_or(&request).find_all(&["key"]);
        }
        _ if summary.contains("lease not found") => {}
        _ => subjects.extend(request.find_all(&["key"])),
    }
    subjects.into_iter().cloned().collect()
}

fn headline(record: &Record, summary: &str) -> String {
    format!("{} on member {}: {summary}", record.request.method(), record.node)
}

fn status(outcome: &Outcome) -> String {
    if matches!(outcome, Outcome::Ok(_)) { "success".into() } else { outcome.to_string() }
}

fn key_of(event: &Event) -> Value {
    Value::Bytes(event.kv.as_ref().map(|kv| kv.key.to_vec()).unwrap_or_default())
}

/// Returns the changes that the request makes to `model`.
fn expected_events(record: &Record, model: &Model) -> Vec<Event> {
    let mut after = model.clone();
    let applied = after.apply(&record.user, &record.request, None);
    applied.map(|_| after.store.changes(model.store.revision() + 1).to_vec()).unwrap_or_default()
}

/// Describes the events, first those of `subjects`.
fn changes(events: &[Event], subjects: &[Value]) -> String {
    let mut events: Vec<&Event> = events.iter().collect();
    events.sort_by_key(|event| !subjects.contains(&key_of(event)));
    let mut changes: Vec<String> = events.iter().copied().take(CHANGES_MAX).map(change).collect();
    if events.len() > CHANGES_MAX {
        changes.push(format!("and {} more", events.len() - CHANGES_MAX));
    }
    changes.join(", ")
}

fn change(event: &Event) -> String {
    match event.kv.as_ref().filter(|kv| kv.version > 0) {
        Some(kv) => {
            let lease = if kv.lease == 0 { String::new() } else { format!(", lease {}", kv.lease) };
            format!("put {} = {} (version {}{lease})", key_of(event), Value::Bytes(kv.value.to_vec()), kv.version)
        }
        None => format!("delete {}", key_of(event)),
    }
}

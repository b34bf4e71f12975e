//! Summarizes the `api` workload's records as operations, for the statistics and the charts.

use super::op::{Failure, Op, Outcome, Reply, Request};
use crate::api::{self, Record};

/// Returns one operation per record, with the same ID.
pub fn operations(steps: &[Vec<Record>]) -> impl Iterator<Item = Op> {
    steps.iter().flat_map(|step| (0..).zip(step)).map(|(process, record)| {
        let outcome = match &record.outcome {
            api::Outcome::Ok(response) => Outcome::Ok { out: Reply { rev: response.revision(), ..Reply::default() } },
            api::Outcome::Rejected(text) | api::Outcome::Unserved(text) => Outcome::Fail { err: failure(text, true) },
            api::Outcome::Indeterminate(text) => Outcome::Info { err: failure(text, false) },
        };
        let &Record { id, node, start, end, .. } = record;
        Op { id, process, node, start, end, request: Request::Api(record.request.method().into()), outcome }
    })
}

fn failure(text: &str, definite: bool) -> Failure {
    let (code, msg) = text.split_once(": ").unwrap_or(("", text));
    Failure { code: code.into(), msg: msg.into(), definite }
}

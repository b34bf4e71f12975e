//! Prints the outcomes of `undo`, and asks the operator to confirm a plan.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read};

use serde_json::json;

use super::writer::Outcome;
use super::{INCOMPLETE, Output, base64, failure};
use crate::args::{ExitError, print_progress};
use crate::common::plural;

const REPLY_BYTES_MAX: u64 = 64;

pub(super) struct Report {
    output: Output,
    counts: BTreeMap<Outcome, u64>,
    /// False if neither state has a selected key.
    pub has_keys: bool,
}

impl Report {
    pub fn new(output: Output) -> Self {
        Self { output, counts: BTreeMap::new(), has_keys: true }
    }

    pub fn has(&self, outcome: Outcome) -> bool {
        self.counts.contains_key(&outcome)
    }

    pub fn add(&mut self, key: &[u8], outcome: Outcome) -> Result<(), ExitError> {
        *self.counts.entry(outcome).or_default() += 1;
        let (name, note) = describe(outcome);
        self.output.print(
            || format!("{name:<9} {}{note}", self.output.quote(key)),
            || json!({ "type": name, "key": base64(key) }),
        )
    }

    pub fn finish(&self, is_applying: bool, flags: &str) -> Result<(), ExitError> {
        let skipped: u64 = [Outcome::Conflict, Outcome::TooLarge].iter().filter_map(|kind| self.counts.get(kind)).sum();
        let counts = || self.counts.iter().map(|(outcome, count)| (describe(*outcome).0, *count));
        let list = counts().map(|(name, count)| format!("{name} {count}")).collect::<Vec<_>>().join(", ");
        let counts: BTreeMap<_, _> = counts().collect();
        self.output.print(
            || match is_applying {
                _ if !self.has_keys => "Nothing to undo: no key matches".to_owned(),
                _ if list.is_empty() => "Nothing to undo: no key differs".to_owned(),
                true => format!("Applied: {list}"),
                false => format!("Planned: {list}\nNothing was changed. To apply this plan, pass {flags}"),
            },
            || json!({ "type": "summary", "applied": is_applying, "complete": skipped == 0, "counts": counts }),
        )?;
        if is_applying && skipped > 0 {
            let reason = format!("skipped {}: to review, plan again without --apply", plural(skipped, "key"));
            return Err(ExitError::new(INCOMPLETE, reason));
        }
        Ok(())
    }
}

/// Returns an outcome's name, and the note that follows the key in text output.
fn describe(outcome: Outcome) -> (&'static str, &'static str) {
    match outcome {
        Outcome::Restore => ("restore", ""),
        Outcome::Revert => ("revert", ""),
        Outcome::Delete => ("delete", ""),
        Outcome::Keep => ("keep", " (created since; see --delete-new)"),
        Outcome::Expired => ("expired", " (skipped: its lease has expired)"),
        Outcome::Conflict => ("conflict", " (skipped: changed after the plan was made)"),
        Outcome::TooLarge => ("too-large", " (skipped: its transaction exceeds --max-request-bytes)"),
    }
}

/// Fails unless the next line of stdin is `yes`.
pub(super) async fn confirm() -> Result<(), ExitError> {
    print_progress("Type yes to apply this plan now: ");
    let read_line = || io::stdin().lock().take(REPLY_BYTES_MAX).lines().next().transpose();
    match tokio::task::spawn_blocking(read_line).await.map_err(failure)?.map_err(failure)? {
        Some(reply) if reply.trim() == "yes" => Ok(()),
        _ => Err(failure("the plan was not confirmed, so nothing was changed")),
    }
}

//! Prints the outcomes of `undo`, and asks the operator to confirm a plan.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read};

use kelson_base::escape;
use serde_json::json;

use super::writer::Outcome;
use super::{INCOMPLETE, Output, base64, failure};
use crate::args::{ExitError, print_progress};
use crate::common::plural;

const REPLY_BYTES_MAX: u64 = 64;
const SKIPPED: [Outcome; 3] = [Outcome::Conflict, Outcome::TooLarge, Outcome::Refused];

pub(super) struct Report {
    output: Output,
    counts: BTreeMap<Outcome, u64>,
}

impl Report {
    pub(crate) fn new(output: Output) -> Self {
        Self { output, counts: BTreeMap::new() }
    }

    pub(crate) fn has(&self, outcome: Outcome) -> bool {
        self.counts.contains_key(&outcome)
    }

    pub(crate) fn has_writes(&self) -> bool {
        self.counts.keys().any(|outcome| outcome.is_write())
    }

    /// Prints an outcome. A refusal has a `reason`.
    pub(crate) fn add(&mut self, key: &[u8], outcome: Outcome, reason: Option<&String>) -> Result<(), ExitError> {
        *self.counts.entry(outcome).or_default() += 1;
        let (name, note) = describe(outcome);
        let mut line = json!({ "type": name, "key": base64(key) });
        let mut note = note.to_owned();
        if let Some(reason) = reason {
            line["reason"] = reason.as_str().into();
            note = format!(" ({})", escape::text(reason));
        }
        self.output.print(|| format!("{name:<9} {}{note}", self.output.quote(key)), || line)
    }

    fn count(&self, outcomes: &[Outcome]) -> u64 {
        outcomes.iter().filter_map(|outcome| self.counts.get(outcome)).sum()
    }

    /// Prints the summary of a plan, and `advice` on how to apply it.
    pub(crate) fn finish_plan(&self, advice: &str) -> Result<(), ExitError> {
        self.summarize(false, "Planned", advice)
    }

    /// Prints the summary of the writes. Fails unless all of them were made and have stayed.
    pub(crate) fn finish(&self) -> Result<(), ExitError> {
        let lost = self.count(&[Outcome::Lost]);
        self.summarize(true, if lost > 0 { "Failed" } else { "Applied" }, "")?;
        let reason = match self.count(&SKIPPED) {
            _ if lost > 0 => format!(
                "a controller has deleted {} again: check their owners, stop kube-controller-manager, and plan again",
                plural(lost, "restored object")
            ),
            0 => return Ok(()),
            skipped => format!("skipped {}: to review, plan again without --apply", plural(skipped, "key")),
        };
        Err(ExitError::new(INCOMPLETE, reason))
    }

    fn summarize(&self, is_applied: bool, heading: &str, advice: &str) -> Result<(), ExitError> {
        let counts = || self.counts.iter().map(|(outcome, count)| (describe(*outcome).0, *count));
        let list = counts().map(|(name, count)| format!("{name} {count}")).collect::<Vec<_>>().join(", ");
        let counts: BTreeMap<_, _> = counts().collect();
        let is_complete = self.count(&SKIPPED) == 0 && !self.has(Outcome::Lost);
        self.output.print(
            || match list.is_empty() {
                true => "Nothing to undo: no key differs".to_owned(),
                false => format!("{heading}: {list}{advice}"),
            },
            || json!({ "type": "summary", "applied": is_applied, "complete": is_complete, "counts": counts }),
        )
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
        Outcome::Refused => ("refused", ""),
        Outcome::Lost => ("lost", " (written, but deleted again)"),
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

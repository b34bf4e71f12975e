//! Formats the results of `jepsen prove`: one line per case, the totals and a Markdown table.

use super::Row;
use crate::report::Verdict;

/// Formats the result of one case.
pub fn line(row: &Row) -> String {
    let word = match (row.verdict(), row.is_good) {
        (Verdict::Valid, true) => "valid",
        (Verdict::Valid, false) => "found",
        (Verdict::Invalid, true) => "WRONG",
        (Verdict::Invalid, false) => "MISSED",
        (Verdict::Inconclusive, _) => "UNKNOWN",
    };
    format!(
        "{word:<7} {:<26} {:>3} s, attempt {}, seed {}, plan {}: {}",
        row.name,
        row.seconds,
        row.tries,
        row.seed,
        row.plan,
        summarize(row)
    )
}

/// Summarizes the last attempt.
fn summarize(row: &Row) -> String {
    match (row.seen.by.first(), row.seen.verdict) {
        (Some((checker, text)), _) => format!("{}: {text}", by(row).unwrap_or_else(|| checker.clone())),
        (None, Verdict::Valid) => "no anomalies".into(),
        (None, _) => row.seen.why.clone(),
    }
}

/// Lists the distinct `checker/anomaly` names that fired.
fn by(row: &Row) -> Option<String> {
    let mut names: Vec<&str> = row.seen.by.iter().map(|(checker, _)| checker.as_str()).collect();
    names.dedup();
    names.sort_unstable();
    names.dedup();
    (!names.is_empty()).then(|| names.join(", "))
}

/// Formats the totals.
pub fn totals(rows: &[Row]) -> String {
    let count = |is_good: bool, proven: bool| {
        rows.iter().filter(|row| row.is_good == is_good && (row.proven || !proven)).count()
    };
    let seconds: u64 = rows.iter().map(|row| row.seconds_altogether).sum();
    format!(
        "{} of {} known-bad targets detected, {} of {} known-good targets valid, {} min {} s",
        count(false, true),
        count(false, false),
        count(true, true),
        count(true, false),
        seconds / 60,
        seconds % 60
    )
}

/// Formats the results as a Markdown table.
pub fn markdown(rows: &[Row]) -> String {
    let mut text = String::from(
        "| target | command | plan | seed | attempts | detected by | seconds |\n|---|---|---|---|---|---|---|\n",
    );
    for row in rows {
        let outcome = match (row.is_good, row.proven) {
            (true, true) => "no anomalies: **valid**".to_owned(),
            (false, true) => by(row).unwrap_or_default(),
            _ => format!("**unexpected result**: {}", summarize(row)),
        };
        text += &format!(
            "| {} | `jepsen prove --only {}` | {} | {} | {} | {outcome} | {} |\n",
            row.name, row.name, row.plan, row.seed, row.tries, row.seconds
        );
    }
    text + &format!("\n{}.\n", totals(rows))
}

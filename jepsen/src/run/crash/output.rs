//! Prints the rounds and the result of a crash test.

use crate::check::durability::Ledger;
use crate::report::{CutReport, Summary};

/// Maximum number of violations printed. `verdict.json` has the rest.
const VIOLATIONS_SHOWN: usize = 12;

pub fn progress(report: &CutReport, planned: usize, ledger: &Ledger, violations: usize) -> String {
    let totals = ledger.totals();
    let disk = report.keep.map_or(String::new(), |keep| {
        format!(
            " page survival {keep:<3}, fsync stall {:>2} ms, pages dirty {} lost {} torn {}, directory changes \
             lost {},",
            report.hold_ms, report.pages_dirty, report.pages_lost, report.pages_torn, report.entries_lost
        )
    });
    format!(
        "{:>4}/{planned}: load {:>4} ms,{disk} acked {} ({} total), indeterminate {}, revision {}, startup {} ms, \
         check {} ms, lost writes {}{}",
        report.number,
        report.load_ms,
        report.acknowledged,
        totals.acknowledged,
        report.unknown,
        report.head,
        report.start_ms,
        report.check_ms,
        totals.lost,
        if violations > 0 { format!(", VIOLATIONS {violations}") } else { String::new() }
    )
}

pub fn result(summary: &Summary) -> String {
    let mut text = format!(
        "{:?}: {} crashes ({} power cuts), {} of {} unsynced pages lost, {} writes acknowledged, {} indeterminate \
         ({} applied), {} events checked, {} hashes compared, {} writes lost, {} s{}",
        summary.verdict,
        summary.crashes,
        summary.power_cuts,
        summary.pages_lost,
        summary.pages_dirty,
        summary.totals.writes_acknowledged,
        summary.totals.unknown,
        summary.totals.unknown_applied,
        summary.totals.events_checked,
        summary.totals.hashes_compared,
        summary.totals.lost,
        summary.took_seconds,
        if summary.violations.is_empty() && !summary.reason.is_empty() {
            format!("; {}", summary.reason)
        } else {
            String::new()
        }
    );
    for (index, violation) in summary.violations.iter().enumerate().take(VIOLATIONS_SHOWN) {
        let details = if index == 0 { summary.details.as_str() } else { "" };
        text += &format!("\n{violation}{details}").replace('\n', "\n  ");
    }
    if !summary.violations.is_empty() && !summary.disk_model.is_empty() {
        text += &format!("\n{}", summary.disk_model);
    }
    text
}

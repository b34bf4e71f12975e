//! `jepsen operator`: the long run of the operator nemesis, which is shared with kelson's tests.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use serde_json::json;
use test_support::operator::report::{Kind, Report, Totals};
use test_support::operator::{self, Options};

use crate::report::{RunDir, Verdict};

/// Ends the sequences when the run is dropped, as it is on SIGINT.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs the sequences, and prints each failed one and the totals. With `out`, it also writes
/// `verdict.json` there.
pub async fn run(options: Options, is_verbose: bool, out: Option<PathBuf>) -> anyhow::Result<Verdict> {
    let (_cancel, first_seed) = (CancelOnDrop(options.cancel.clone()), options.seeds.start);
    let total = options.seeds.end - first_seed;
    crate::progress::set(format!("0 of {total} sequences done"));
    let done = AtomicUsize::new(0);
    let print = move |report: &Report| {
        let seed = report.seed;
        if !report.failures.is_empty() {
            println!("{report}  to replay, use the same options with --seeds {seed}..{} --keep", seed + 1);
        } else if is_verbose {
            print!("{report}");
        }
        let done = done.fetch_add(1, Ordering::Relaxed) + 1;
        crate::progress::set(format!("{done} of {total} sequences done"));
    };
    let totals = tokio::task::spawn_blocking(move || operator::run(&options, print)).await?;
    print!("\n{totals}");
    if let Some(out) = out {
        RunDir::create(Some(&out), "operator", first_seed)?.write_json("verdict.json", &findings(&totals))?;
    }
    let verdict = |kind| if kind == Kind::Harness { Verdict::Inconclusive } else { Verdict::Invalid };
    let failures = totals.failed.iter().flat_map(|report| &report.failures);
    Ok(failures.map(|(_, failure)| verdict(failure.kind)).fold(Verdict::Valid, Verdict::worse))
}

/// Returns the violations in the form in which `prove` reads the findings of a checker.
fn findings(totals: &Totals) -> serde_json::Value {
    let mut anomalies = Vec::new();
    for Report { seed, failures, .. } in &totals.failed {
        for (action, failure) in failures {
            let text = format!("seed {seed}, after {action}: {}", failure.text);
            anomalies.push(json!({ "name": failure.kind.name(), "text": text }));
        }
    }
    json!({ "findings": [{ "checker": "operator", "anomalies": anomalies }] })
}

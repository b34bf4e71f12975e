//! Runs the cases of `jepsen prove` that use `sim`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use serde_json::{Value, json};

use super::cases::Target;
use crate::report::Verdict;

/// Simulation seeds per attempt.
const SEEDS: u64 = 4;

/// Returns the path of `sim`, which is built beside this program.
pub fn binary() -> anyhow::Result<PathBuf> {
    let path = std::env::current_exe()?.with_file_name("sim");
    anyhow::ensure!(path.exists(), "{} is missing; run `cargo build --workspace` in jepsen/", path.display());
    Ok(path)
}

/// Runs one attempt, and writes the violations to `verdict.json` in `dir`, as findings of `sim`.
pub fn run(binary: &Path, target: Target, arguments: &[&str], attempt: u64, dir: &Path) -> anyhow::Result<Verdict> {
    std::fs::create_dir_all(dir)?;
    let (summary_path, seeds) = (dir.join("sim.json"), format!("{}..{}", attempt * SEEDS, (attempt + 1) * SEEDS));
    let mut command = Command::new(binary);
    command.args(arguments).args(["--seeds", &seeds, "--out"]).arg(&summary_path);
    if let Target::Mutant(name) = target {
        command.args(["--mutant", name]);
    }
    let status = command.status().context("cannot start sim")?;
    let summary: Value = serde_json::from_slice(&std::fs::read(&summary_path).context("sim wrote no summary")?)?;
    let failed = summary["failed"].as_array().context("sim's summary has no list of failed seeds")?;
    let failures = failed.iter().filter_map(|seed| seed["failures"].as_array()).flatten();
    let anomalies: Vec<Value> = failures
        .filter_map(|failure| failure.as_str()?.split_once(": "))
        .map(|(name, text)| json!({ "name": name, "text": text }))
        .collect();
    let verdict = json!({ "findings": [{ "checker": "sim", "anomalies": anomalies }] });
    std::fs::write(dir.join("verdict.json"), verdict.to_string())?;
    Ok(match status.code() {
        Some(0) => Verdict::Valid,
        Some(1) => Verdict::Invalid,
        _ => Verdict::Inconclusive,
    })
}

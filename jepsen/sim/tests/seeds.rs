//! End-to-end tests of the `sim` binary: sample seeds are valid, runs are deterministic, and
//! mutants are detected.

use std::process::{Command, Output};

fn sim(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_sim")).args(arguments).output().unwrap()
}

fn shown(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// Asserts that a seed up to `last_seed` fails with `finding`. Stops at the first one that does.
#[track_caller]
fn assert_detected(arguments: &[&str], finding: &str, last_seed: u64) {
    let mut last = String::new();
    let is_detected = (1..=last_seed).any(|seed| {
        let output = sim(&[&["--seed", &seed.to_string()], arguments].concat());
        last = shown(&output);
        output.status.code() == Some(1) && last.contains(finding)
    });
    assert!(is_detected, "no seed reports `{finding}` with {arguments:?}. The last one printed:\n{last}");
}

#[test]
fn sample_seeds_are_valid() {
    let output = sim(&["--seeds", "1..11"]);
    assert!(output.status.success(), "{}", shown(&output));
}

/// In this seed, the target of a failed leadership transfer is removed during the retries.
#[test]
fn removing_a_transfer_target_does_not_block_writes() {
    let output = sim(&["--seed", "40"]);
    assert!(output.status.success(), "{}", shown(&output));
}

#[test]
fn kills_and_reject_rules_cause_fast_elections_but_resets_do_not() {
    for (fault, expects_any) in [("kill", true), ("reject", true), ("reset", false)] {
        let output = sim(&["--seeds", "15..16", "--only", fault]);
        assert!(output.status.success(), "{}", shown(&output));
        assert_eq!(!shown(&output).contains("; 0 fast elections"), expects_any, "{}", shown(&output));
    }
}

#[test]
fn runs_are_deterministic_across_processes() {
    let output = sim(&["--seeds", "100..104", "--twice"]);
    assert!(output.status.success(), "{}", shown(&output));
    assert!(shown(&output).contains("4 repeated identically"), "{}", shown(&output));
}

#[test]
fn api_workload_is_valid_and_deterministic() {
    let output = sim(&["--seeds", "1..2", "--api", "--twice"]);
    assert!(output.status.success() && shown(&output).contains("1 repeated identically"), "{}", shown(&output));
}

#[test]
fn detects_lost_acknowledged_writes() {
    for mutant in ["--mutant=no-sync", "--mutant=lying-sync"] {
        assert_detected(&["--only=power-cut,blackout", mutant], "FAILED ", 12);
    }
}

#[test]
fn detects_batch_applied_twice() {
    assert_detected(&["--only=duplicate", "--mutant=batch-twice"], "FAILED ", 12);
}

#[test]
fn detects_data_file_bugs() {
    for (mutant, finding) in [
        ("manifest-before-files", "FAILED member: "),
        ("file-deleted-in-use", "FAILED member: "),
        ("deleted-key-returns", "FAILED state: "),
    ] {
        assert_detected(&["--only=compact,snapshot,power-cut", "--mutant", mutant], finding, 30);
    }
}

/// These bugs have an effect only if batches or ReadIndex rounds overlap.
#[test]
fn detects_pipelining_bugs() {
    for (mutant, finding) in [("overtaken-batch", "FAILED batch: "), ("earlier-round", "FAILED revisions ")] {
        assert_detected(&["--pipelined", "--only=transfer", "--mutant", mutant], finding, 5);
    }
}

#[test]
fn self_healing_seeds_are_valid_and_deterministic() {
    let output = sim(&["--seeds", "1..3", "--self-heal", "--only=wipe,spare,priority", "--twice"]);
    assert!(output.status.success(), "{}", shown(&output));
}

#[test]
fn detects_self_healing_bugs() {
    for (fault, mutant, finding) in [
        ("--only=wipe", "--mutant=old-id-votes", "wiped-id: "),
        ("--only=wipe-majority", "--mutant=second-cluster", "one-cluster: "),
    ] {
        assert_detected(&["--self-heal", fault, mutant], finding, 1);
    }
}

/// These kinds use a second thread for the WAL writer.
#[test]
fn operator_seeds_are_valid_and_deterministic() {
    let output = sim(&["--seeds", "1..3", "--operator", "--only=partial-restore,leftover-force", "--twice"]);
    assert!(output.status.success(), "{}", shown(&output));
    assert!(shown(&output).contains("2 with it"), "{}", shown(&output));
}

#[test]
fn detects_repairs_without_proof() {
    for (mutant, faults, finding) in [
        ("history-unchecked", "all-missing", "FAILED splice: "),
        ("disk-read-once", "late-mount", "FAILED never-worse: "),
        ("missing-is-lost", "late-mount", "FAILED mount-point: "),
        ("any-cluster-joined", "reused-address", "FAILED own-cluster: "),
        ("force-repeated", "leftover-force", "FAILED one-fork: "),
        ("transfer-unchecked", "one-sided", "FAILED transfer: "),
    ] {
        assert_detected(&["--operator", "--only", faults, "--mutant", mutant], finding, 30);
    }
}

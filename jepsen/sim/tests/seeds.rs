//! End-to-end tests of the `sim` binary: sample seeds are valid, runs are deterministic, and
//! mutants are detected.

use std::process::{Command, Output};

fn sim(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_sim")).args(arguments).output().unwrap()
}

fn shown(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

#[test]
fn sample_seeds_are_valid() {
    let output = sim(&["--seeds", "1..21"]);
    assert!(output.status.success(), "{}", shown(&output));
}

/// In this seed, the target of a failed leadership transfer is removed during the retries.
#[test]
fn removing_a_transfer_target_does_not_block_writes() {
    let output = sim(&["--seed", "40"]);
    assert!(output.status.success(), "{}", shown(&output));
}

#[test]
fn runs_are_deterministic_across_processes() {
    let output = sim(&["--seeds", "100..104", "--twice"]);
    assert!(output.status.success(), "{}", shown(&output));
    assert!(shown(&output).contains("4 repeated identically"), "{}", shown(&output));
}

#[test]
fn api_workload_is_valid_and_deterministic() {
    let output = sim(&["--seeds", "1..3", "--api", "--twice"]);
    assert!(output.status.success() && shown(&output).contains("2 repeated identically"), "{}", shown(&output));
}

#[test]
fn detects_lost_acknowledged_writes() {
    for mutant in ["--mutant=no-sync", "--mutant=lying-sync"] {
        let output = sim(&["--seeds", "1..13", "--only=power-cut,blackout", mutant]);
        assert_eq!(output.status.code(), Some(1), "{mutant}: {}", shown(&output));
    }
}

#[test]
fn detects_batch_applied_twice() {
    let output = sim(&["--seeds", "1..13", "--only=duplicate", "--mutant=batch-twice"]);
    assert_eq!(output.status.code(), Some(1), "{}", shown(&output));
}

#[test]
fn detects_data_file_bugs() {
    for (mutant, finding) in [
        ("manifest-before-files", "FAILED member: "),
        ("file-deleted-in-use", "FAILED member: "),
        ("deleted-key-returns", "FAILED state: "),
    ] {
        let run =
            |seed: u64| sim(&["--seed", &seed.to_string(), "--only=compact,snapshot,power-cut", "--mutant", mutant]);
        assert!((1..=30).any(|seed| shown(&run(seed)).contains(finding)), "no seed detects {mutant}");
    }
}

/// These bugs have an effect only if batches or ReadIndex rounds overlap.
#[test]
fn detects_pipelining_bugs() {
    for (mutant, finding) in [("--mutant=overtaken-batch", "batch: "), ("--mutant=earlier-round", "revisions ")] {
        let output = sim(&["--seeds", "1..6", "--pipelined", "--only=transfer", mutant]);
        assert_eq!(output.status.code(), Some(1), "{mutant}: {}", shown(&output));
        assert!(shown(&output).contains(finding), "{mutant}: {}", shown(&output));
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
        let output = sim(&["--seed", "1", "--self-heal", fault, mutant]);
        assert_eq!(output.status.code(), Some(1), "{mutant}: {}", shown(&output));
        assert!(shown(&output).contains(finding), "{mutant}: {}", shown(&output));
    }
}

/// These kinds use a second thread for the WAL writer.
#[test]
fn operator_seeds_are_valid_and_deterministic() {
    let output = sim(&["--seeds", "1..3", "--operator", "--only=partial-restore,leftover-force", "--twice"]);
    assert!(output.status.success(), "{}", shown(&output));
    assert!(shown(&output).contains("2 with it"), "{}", shown(&output));
}

/// Each search ends at its first detection, usually within a few seeds.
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
        let run = |seed: u64| sim(&["--operator", "--seed", &seed.to_string(), "--only", faults, "--mutant", mutant]);
        assert!((1..=30).any(|seed| shown(&run(seed)).contains(finding)), "no seed detects {mutant}");
    }
}

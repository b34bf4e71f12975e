//! Rules that keep a dependency inside, or out of, one part of the source.

use crate::source::{SRC, STORE, Source, load};
use crate::{expect_none, locations, paths};

/// Names that could make two members diverge on the same log, or make applying it block.
const NONDETERMINISTIC: [&str; 7] = ["std::time", "tokio", "getrandom", "HashMap", "HashSet", "std::thread", "std::fs"];

/// The modules that `state` may use. Its only I/O is that of the data files, which hold its records.
const STATE_DEPENDENCIES: [&[&str]; 8] = [
    &["state"],
    &["storage", "data_file"],
    &["kelson_base", "charge"],
    &["kelson_base", "config"],
    &["kelson_base", "member_scope"],
    &["kelson_base", "memory_budget"],
    &["kelson_base", "proto"],
    &["kelson_base", "tunable"],
];

fn nondeterminism_in_state(sources: &[Source]) -> Vec<String> {
    let mut findings = Vec::new();
    for source in sources.iter().filter(|source| source.is_in("src/store/state")) {
        findings.extend(source.forbid(&NONDETERMINISTIC, "is not deterministic"));
        // Matched as a path, because names such as `Operand` contain it.
        let random = paths::starting_with(&source.code, "rand");
        findings.extend(random.iter().map(|path| source.finding(path.offset, "`rand` is not deterministic")));
    }
    findings
}

fn foreign_imports_in_state(sources: &[Source]) -> Vec<String> {
    let mut findings = Vec::new();
    for source in sources.iter().filter(|source| source.is_in("src/store/state")) {
        let from_base = paths::starting_with(&source.code, "kelson_base");
        for path in paths::within_crate(source, STORE).into_iter().chain(from_base) {
            if !STATE_DEPENDENCIES.iter().any(|allowed| path.segments.starts_with(allowed)) {
                let message = format!("the state machine must not use `{}`", path.segments.join("::"));
                findings.push(source.finding(path.offset, &message));
            }
        }
    }
    findings
}

/// sled can panic or hang, so every call must pass the guards in that module.
fn sled_outside_its_module(sources: &[Source]) -> Vec<String> {
    let others = sources.iter().filter(|source| !source.is_in("src/store/storage/sled"));
    others.flat_map(|source| source.forbid(&["sled::Db", "sled::Config"], "belongs in storage::sled")).collect()
}

fn consensus_outside_raft(sources: &[Source]) -> Vec<String> {
    let mut findings = Vec::new();
    for source in sources.iter().filter(|source| !source.is_in("src/server/raft")) {
        let reason = "belongs in src/server/raft";
        // The B-trees declare their own `Node` types.
        if !["struct Node ", "struct Node(", "enum Node "].iter().any(|text| source.code.contains(text)) {
            findings.extend(source.forbid(&["impl Node "], reason));
        }
        findings.extend(source.forbid(&["impl raft::Node ", "impl crate::raft::Node "], reason));
        for path in paths::starting_with(&source.code, "openraft") {
            if path.segments.contains(&"Raft") {
                findings.push(source.finding(path.offset, &format!("openraft's `Raft` {reason}")));
            }
        }
    }
    findings
}

/// A value that depends on `cfg!(test)` leaves the production value untested.
fn test_dependent_values(sources: &[Source]) -> Vec<String> {
    let mut findings = Vec::new();
    for source in sources {
        for (offset, _) in source.code.match_indices("cfg!(") {
            let predicate = source.code[offset..].split(['{', ';']).next().unwrap();
            if predicate.split(['(', ')', ',']).any(|option| option.trim() == "test") {
                findings.push(source.finding(offset, "use base::tunable instead of `cfg!(test)`"));
            }
        }
    }
    findings
}

#[test]
fn state_machine_is_deterministic() {
    expect_none(&nondeterminism_in_state(&load(SRC)));
}

#[test]
fn state_machine_does_io_only_through_data_files() {
    expect_none(&foreign_imports_in_state(&load(SRC)));
}

#[test]
fn only_one_module_opens_sled() {
    expect_none(&sled_outside_its_module(&load(SRC)));
}

#[test]
fn only_raft_implements_node_and_uses_openraft_handle() {
    expect_none(&consensus_outside_raft(&load(SRC)));
}

#[test]
fn only_tunables_differ_under_test() {
    expect_none(&test_dependent_values(&load(SRC)));
}

#[test]
fn detects_nondeterminism_and_io_in_state() {
    let text = "use std::time::Instant;\nuse kelson_base::{clock, tunable};\nuse crate::storage;\nuse super::b;\n\
                use crate::storage::data_file::DataFile;\nuse crate::storage::wal;";
    let sources = ["src/store/state/a.rs", "src/server/raft/a.rs"].map(|path| Source::new(path, text));
    assert_eq!(locations(&nondeterminism_in_state(&sources)), ["src/store/state/a.rs:1"]);
    assert_eq!(
        locations(&foreign_imports_in_state(&sources)),
        ["src/store/state/a.rs:3", "src/store/state/a.rs:6", "src/store/state/a.rs:2"]
    );
}

#[test]
fn detects_rand_only_as_a_crate() {
    let sources = [Source::new("src/store/state/a.rs", "Operand::Value;\nrand::random();")];
    assert_eq!(locations(&nondeterminism_in_state(&sources)), ["src/store/state/a.rs:2"]);
}

#[test]
fn detects_sled() {
    let sources = ["src/a.rs", "src/store/storage/sled/a.rs"].map(|path| Source::new(path, "use sled::Db;"));
    assert_eq!(locations(&sled_outside_its_module(&sources)), ["src/a.rs:1"]);
}

#[test]
fn detects_consensus_code() {
    let text = "impl Node {}\nuse openraft::{\n    Raft,\n    RaftMetrics,\n};";
    let tree = Source::new("src/tree.rs", "enum Node {}\nimpl Node {}");
    let sources = [Source::new("src/a.rs", text), Source::new("src/server/raft/a.rs", text), tree];
    assert_eq!(locations(&consensus_outside_raft(&sources)), ["src/a.rs:1", "src/a.rs:2"]);
}

#[test]
fn detects_test_dependent_values() {
    let text = "cfg!(test);\nif cfg!(any(unix, test)) {}\ncfg!(unix);\n#[cfg(test)]";
    let sources = [Source::new("src/a.rs", text)];
    assert_eq!(locations(&test_dependent_values(&sources)), ["src/a.rs:1", "src/a.rs:2"]);
}

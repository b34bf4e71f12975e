//! Rules for the layout of directories and for what every file must or must not contain.

use std::collections::BTreeMap;

use crate::source::{SRC, Source, TOOLS, load};
use crate::{expect_none, locations};

/// A directory with more Rust files than this usually holds more than one component.
const FILES_PER_DIRECTORY_MAX: usize = 22;

fn oversized_directories(sources: &[Source]) -> Vec<String> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for source in sources {
        *counts.entry(source.path.rsplit_once('/').unwrap().0).or_default() += 1;
    }
    counts.retain(|_, count| *count > FILES_PER_DIRECTORY_MAX);
    counts.iter().map(|(path, count)| format!("{path}: {count} files, limit {FILES_PER_DIRECTORY_MAX}")).collect()
}

fn path_attributes(sources: &[Source]) -> Vec<String> {
    let mut findings = Vec::new();
    for source in sources {
        for (offset, _) in source.code.match_indices("#[") {
            let starts_line = source.code[..offset].rsplit('\n').next().unwrap().trim().is_empty();
            if starts_line && source.code[offset..].split(']').next().unwrap().contains("path = ") {
                findings.push(source.finding(offset, "move the file instead of using `#[path]`"));
            }
        }
    }
    findings
}

fn member_definitions(sources: &[Source]) -> Vec<&str> {
    let defines_member = |line: &str| {
        let words: Vec<_> = line.split([' ', '(', '<', ';']).collect();
        words.windows(2).any(|pair| matches!(pair, ["struct" | "enum" | "type", "Member"]))
    };
    sources.iter().filter(|source| source.code.lines().any(defines_member)).map(|source| &*source.path).collect()
}

fn missing_headers(sources: &[Source]) -> Vec<String> {
    let missing = sources.iter().filter(|source| !source.text.starts_with("//!") && !source.text.starts_with("#![doc"));
    missing.map(|source| format!("{}: start the file with a `//!` comment", source.path)).collect()
}

fn unfinished_code(sources: &[Source]) -> Vec<String> {
    let patterns = [".unwrap()", "todo!(", "unimplemented!(", "dbg!(", "#[ignore"];
    sources.iter().flat_map(|source| source.forbid(&patterns, "is not allowed in production code")).collect()
}

#[test]
fn directories_are_small() {
    expect_none(&oversized_directories(&load(SRC)));
}

#[test]
fn tools_have_no_path_attributes() {
    expect_none(&path_attributes(&load(TOOLS)));
}

#[test]
fn tests_and_benchmarks_have_no_path_attributes() {
    expect_none(&path_attributes(&load("tests")));
    expect_none(&path_attributes(&load("benches")));
}

#[test]
fn tests_share_one_member_type() {
    assert_eq!(member_definitions(&load("tests")), ["tests/support/src/member.rs"]);
}

#[test]
fn every_file_has_a_header() {
    expect_none(&missing_headers(&load(SRC)));
}

#[test]
fn production_code_has_no_unwrap_or_placeholder() {
    expect_none(&unfinished_code(&load(SRC)));
}

#[test]
fn detects_oversized_directory() {
    let sources: Vec<_> = (0..=FILES_PER_DIRECTORY_MAX).map(|n| Source::new(&format!("src/a/{n}.rs"), "")).collect();
    assert_eq!(locations(&oversized_directories(&sources)), ["src/a"]);
    expect_none(&oversized_directories(&sources[1..]));
}

#[test]
fn detects_path_attributes() {
    let text = "#[path = \"b.rs\"]\n#[cfg_attr(unix, path = \"c.rs\")]\n#[cfg(unix)]\nlet path = 1;";
    assert_eq!(locations(&path_attributes(&[Source::new("a.rs", text)])), ["a.rs:1", "a.rs:2"]);
}

#[test]
fn detects_missing_header_and_unwrap() {
    let sources = [Source::new("a.rs", "x.unwrap_or(1);"), Source::new("b.rs", "//! B.\nx.unwrap();")];
    assert_eq!(locations(&missing_headers(&sources)), ["a.rs"]);
    assert_eq!(locations(&unfinished_code(&sources)), ["b.rs:2"]);
}

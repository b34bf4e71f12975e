//! Rules about the source that no compiler knows: who may use whom, what the state machine may not name, how files
//! begin.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The modules, highest first. A module uses only modules below it.
const ORDER: [&[&str]; 17] = [
    &["main"],
    &["testing"],
    &["server"],
    &["gateway"],
    &["rpc", "http"],
    &["lessor", "compactor", "corrupt", "reserve", "backup"],
    &["raft"],
    &["watch"],
    &["state"],
    &["storage"],
    &["metrics"],
    &["tls"],
    &["cipher"],
    &["client", "clock", "blocking", "dns"],
    &["config"],
    &["proto", "shares"],
    &["escape", "mutants", "paging"],
];

/// What would make two members that apply the same log differ, or make applying wait.
const NONDETERMINISTIC: [&str; 8] =
    ["std::time", "tokio", "rand::", "getrandom", "HashMap", "HashSet", "std::thread", "std::fs"];

/// All that `state` names beside itself. Where a record lies, and what a look at it costs, it learns from `proto::Record` and `Block`.
const KNOWN_TO_STATE: [&str; 4] = ["config", "mutants", "proto", "shares"];

/// Files of one module that may use each other, because their types are made of each other.
const INTERWOVEN: [(&str, &[&str]); 1] = [
    // A node is a leaf or a branch, and a branch has nodes.
    ("state/key_index", &["branch", "node"]),
];

struct Source {
    /// Below `src/`, with slashes.
    path: String,
    text: String,
}

impl Source {
    /// The top module: `raft/log_store.rs` and `raft.rs` are `raft`.
    fn module(&self) -> &str {
        let first = self.path.split('/').next().unwrap_or_default();
        first.strip_suffix(".rs").unwrap_or(first)
    }

    /// Its module's path: `raft/log_store.rs` is `raft`, `log_store`, and `raft/mod.rs` is `raft`.
    fn place(&self) -> Vec<&str> {
        let path = self.path.strip_suffix(".rs").unwrap_or(&self.path);
        path.strip_suffix("/mod").unwrap_or(path).split('/').collect()
    }

    fn is_test(&self) -> bool {
        self.path.ends_with("/tests.rs") || self.path.contains("/tests/")
    }

    /// Lines of code outside tests and comments, with their numbers. The test module is last in its file.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let end = if self.is_test() { Some(0) } else { self.text.find("#[cfg(test)]\nmod tests {") };
        let code = &self.text[..end.unwrap_or(self.text.len())];
        let is_comment = |line: &str| line.trim_start().starts_with("//");
        code.lines().enumerate().filter(move |(_, line)| !is_comment(line)).map(|(at, line)| (at + 1, line))
    }
}

fn sources() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut paths = Vec::new();
    collect(&root, &mut paths);
    paths.sort();
    let read = |path: PathBuf| Source {
        path: path.strip_prefix(&root).unwrap().to_str().unwrap().replace('\\', "/"),
        text: fs::read_to_string(&path).unwrap(),
    };
    paths.into_iter().map(read).collect()
}

fn collect(directory: &Path, paths: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            // A crate of its own stands for somebody else's.
            if !path.join("Cargo.toml").exists() {
                collect(&path, paths);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            paths.push(path);
        }
    }
}

/// Fails with all findings at once.
fn expect_none(findings: Vec<String>) {
    assert!(findings.is_empty(), "\n{}\n", findings.join("\n"));
}

fn rank(module: &str) -> Option<usize> {
    ORDER.iter().position(|level| level.contains(&module))
}

/// The modules that a line names after `crate::` or `kelson::`, also in `crate::{a, b::c}`.
fn named_modules(line: &str) -> Vec<&str> {
    let mut modules = Vec::new();
    for root in ["crate::", "kelson::"] {
        for (at, _) in line.match_indices(root) {
            let rest = &line[at + root.len()..];
            match rest.strip_prefix('{') {
                Some(list) => modules.extend(list.split(',').map(|part| part.trim_matches([' ', '}', ';']))),
                None => modules.push(rest),
            }
        }
    }
    let first_word = |path: &'_ str| path.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(path.len());
    modules.into_iter().map(|path| &path[..first_word(path)]).collect()
}

/// Reads the paths that a text begins with, `a::b` or `a::{b, c::d}`, each behind `before`; returns what follows them.
fn read_paths<'a>(text: &'a str, before: &[&'a str], found: &mut Vec<Vec<&'a str>>) -> &'a str {
    let (word, rest) = text.split_at(text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len()));
    let path = [before, &[word]].concat();
    match rest.strip_prefix("::") {
        None => {
            found.push(path);
            rest
        }
        Some(rest) if !rest.starts_with('{') => read_paths(rest, &path, found),
        Some(mut rest) => {
            // Here stands the brace or a comma, and behind it the next path.
            while !rest.is_empty() && !rest.starts_with('}') {
                rest = read_paths(rest[1..].trim_start(), &path, found);
                rest = &rest[rest.find([',', '}']).unwrap_or(rest.len())..];
            }
            rest.get(1..).unwrap_or_default()
        }
    }
}

/// Everything that the code of a module at `place` names by way of `crate`, `super` or `self`, as paths below `src/`.
fn named_places<'a>(code: &'a str, place: &[&'a str]) -> Vec<Vec<&'a str>> {
    let mut paths = Vec::new();
    for root in ["crate::", "super::", "self::"] {
        let begins = |at: usize| !code[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_' || c == ':');
        for (at, _) in code.match_indices(root).filter(|(at, _)| begins(*at)) {
            read_paths(&code[at..], &[], &mut paths);
        }
    }
    let resolved = |path: Vec<&'a str>| {
        let mut full = place.to_vec();
        for word in path {
            match word {
                "crate" => full.clear(),
                "super" => {
                    full.pop();
                }
                "self" => {}
                word => full.push(word),
            }
        }
        full
    };
    paths.into_iter().map(resolved).collect()
}

/// The edges that lie on circles, or between two of them.
fn circles<T: Ord + Clone>(mut edges: BTreeSet<(T, T)>) -> BTreeSet<(T, T)> {
    loop {
        let (from, to): (BTreeSet<T>, BTreeSet<T>) = edges.iter().cloned().unzip();
        let before = edges.len();
        edges.retain(|(a, b)| to.contains(a) && from.contains(b));
        if edges.len() == before {
            return edges;
        }
    }
}

/// A file may use the module that it is in, and that module its files; this is about files side by side.
#[test]
fn the_files_of_a_module_use_each_other_without_circles() {
    let sources = sources();
    let sources: Vec<_> = sources.iter().filter(|source| !source.is_test() && source.path != "lib.rs").collect();
    let files: BTreeSet<Vec<&str>> = sources.iter().map(|source| source.place()).collect();
    let codes: Vec<String> =
        sources.iter().map(|source| source.code().map(|(_, line)| line).collect::<Vec<_>>().join("\n")).collect();
    let mut uses: BTreeMap<String, BTreeSet<(&str, &str)>> = BTreeMap::new();
    for (source, code) in sources.iter().zip(&codes) {
        let own = source.place();
        for named in named_places(code, &own) {
            let shared = own.iter().zip(&named).take_while(|(a, b)| a == b).count();
            let (Some(one), Some(other)) = (own.get(shared), named.get(shared)) else { continue };
            if shared > 0 && files.contains(&named[..=shared]) {
                uses.entry(own[..shared].join("/")).or_default().insert((*one, *other));
            }
        }
    }
    let mut findings = Vec::new();
    for (module, uses) in uses {
        let is_allowed = |one: &str, other: &str| {
            INTERWOVEN.iter().any(|(within, files)| *within == module && files.contains(&one) && files.contains(&other))
        };
        let circles = circles(uses.into_iter().filter(|(one, other)| !is_allowed(one, other)).collect());
        findings.extend(circles.iter().map(|(one, other)| format!("src/{module}: {one} uses {other}, in a circle")));
    }
    expect_none(findings);
}

#[test]
fn circles_are_found_in_every_form_of_use() {
    let code = "use super::{a::B, c::{self, D as E}};\nuse crate::raft::{\n    x,\n};\nlet y = super::super::z();";
    let places = named_places(code, &["raft", "apply"]);
    let texts: BTreeSet<String> = places.iter().map(|place| place.join("/")).collect();
    let expected = ["raft/a/B", "raft/c", "raft/c/D", "raft/x", "raft/", "z"];
    assert_eq!(texts, expected.into_iter().map(str::to_owned).collect());
    let edges = BTreeSet::from([(1, 2), (2, 3), (3, 2), (3, 4)]);
    assert_eq!(circles(edges), BTreeSet::from([(2, 3), (3, 2)]));
}

#[test]
fn a_module_uses_only_modules_below_it() {
    let mut findings = Vec::new();
    for source in sources().iter().filter(|source| source.path != "lib.rs") {
        let module = source.module();
        let Some(own) = rank(module) else {
            findings.push(format!("src/{} is in no module of the order", source.path));
            continue;
        };
        for (at, line) in source.code() {
            let upward = |used: &&str| *used != module && rank(used).is_some_and(|used| used <= own);
            for used in named_modules(line).into_iter().filter(upward) {
                findings.push(format!("src/{}:{at} uses {used}, which is not below {module}", source.path));
            }
        }
    }
    expect_none(findings);
}

#[test]
fn the_state_machine_names_nothing_that_differs_between_members() {
    let mut findings = Vec::new();
    for source in sources().iter().filter(|source| source.module() == "state") {
        for (at, line) in source.code() {
            for word in NONDETERMINISTIC.iter().filter(|word| line.contains(*word)) {
                findings.push(format!("src/{}:{at} names {word}", source.path));
            }
        }
    }
    expect_none(findings);
}

#[test]
fn the_state_machine_knows_no_disk() {
    let mut findings = Vec::new();
    for source in sources().iter().filter(|source| source.module() == "state") {
        let code = source.code().map(|(_, line)| line).collect::<Vec<_>>().join("\n");
        let is_foreign =
            |module: &&str| rank(module).is_some() && *module != "state" && !KNOWN_TO_STATE.contains(module);
        let named = named_places(&code, &source.place());
        for module in named.iter().filter_map(|place| place.first().copied()).filter(is_foreign) {
            findings.push(format!("src/{} uses {module}", source.path));
        }
    }
    expect_none(findings);
}

/// Everybody else knows the trait `Engine`, so that another engine is a change of one file.
#[test]
fn only_one_file_says_which_engine_a_checkpoint_has() {
    let may_know = |path: &str| ["storage/sled", "storage/durable.rs"].iter().any(|own| path.starts_with(own));
    let mut findings = Vec::new();
    for source in sources().iter().filter(|source| !may_know(&source.path)) {
        for (at, line) in source.code().filter(|(_, line)| line.contains("Sled") || line.contains("sled::")) {
            findings.push(format!("src/{}:{at} names sled, which is for storage::durable: {line}", source.path));
        }
    }
    expect_none(findings);
}

#[test]
fn every_file_says_what_it_is() {
    let silent =
        sources().into_iter().filter(|source| !source.text.starts_with("//!") && !source.text.starts_with("#![doc"));
    expect_none(silent.map(|source| format!("src/{} does not open with //!", source.path)).collect());
}

#[test]
fn nothing_unfinished_is_kept_and_only_tests_unwrap() {
    let mut findings = Vec::new();
    for source in sources() {
        for (at, line) in source.code() {
            for word in [".unwrap()", "todo!(", "unimplemented!(", "dbg!(", "#[ignore"] {
                if line.contains(word) {
                    findings.push(format!("src/{}:{at} has {word}", source.path));
                }
            }
        }
    }
    expect_none(findings);
}

#[test]
fn upward_names_are_found_in_every_form_of_use() {
    assert_eq!(named_modules("use crate::state::Store;"), ["state"]);
    assert_eq!(named_modules("use crate::{clock, raft::Node};"), ["clock", "raft"]);
    assert_eq!(named_modules("let a = crate::watch::hub() + kelson::server::x();"), ["watch", "server"]);
}

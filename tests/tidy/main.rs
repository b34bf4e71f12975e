//! Source rules that the compiler cannot check: layering, confinement, file layout and vocabulary.
//!
//! A rule is a function from a source tree to a list of findings. Each runs against the repository,
//! and against a small example that violates it.

mod commands;
mod confinement;
mod files;
mod host;
mod layers;
mod mutants;
mod paths;
mod portability;
mod source;
mod vocabulary;
mod workspaces;

/// Fails with all findings at once.
#[track_caller]
fn expect_none(findings: &[String]) {
    assert!(findings.is_empty(), "\n{}\n", findings.join("\n"));
}

/// Returns the location that each finding starts with.
fn locations(findings: &[String]) -> Vec<&str> {
    findings.iter().map(|finding| finding.split_once(": ").unwrap().0).collect()
}

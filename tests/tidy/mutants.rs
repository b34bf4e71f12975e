//! Rules for the planted bugs: they stay out of `src/`, and their patches in `mutants/` apply.

/// The patcher of the build scripts. A build script exports nothing that a test could import.
mod patch {
    include!("../../mutants/patch.rs");
}

use std::path::Path;

use kelson_base::mutants::Mutant;

use crate::source::{SRC, Source, load};
use crate::{expect_none, locations};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// These select the patched copy, and so are never compiled from it.
const CRATE_ROOTS: [&str; 4] = ["src/base/lib.rs", "src/store/lib.rs", "src/server/lib.rs", "src/tools/lib.rs"];

fn hooks(sources: &[Source]) -> Vec<String> {
    let is_exempt = |source: &Source| source.path == "src/base/mutants.rs" || CRATE_ROOTS.contains(&&*source.path);
    let patterns = ["Mutant", "feature = \"mutants\""];
    let checked = sources.iter().filter(|source| !is_exempt(source));
    checked.flat_map(|source| source.forbid(&patterns, "belongs in a patch in mutants/")).collect()
}

/// Returns the patched `text` and the errors.
fn patched(text: &str, patch: &str) -> (String, Vec<String>) {
    let mut files = patch::Files::from([("src/a.rs".into(), text.to_owned())]);
    let errors = patch::apply(Path::new(ROOT), patch, &mut files);
    (files.into_values().collect(), errors)
}

#[test]
fn source_has_no_hooks() {
    expect_none(&hooks(&load(SRC)));
}

#[test]
fn patches_apply_and_plant_every_mutant() {
    let files = patch::apply_all(Path::new(ROOT)).unwrap_or_else(|errors| panic!("\n{}\n", errors.join("\n")));
    assert!(!CRATE_ROOTS.iter().any(|root| files.contains_key(Path::new(root))), "a crate root cannot be patched");
    let code: String = files.into_values().chain(load("mutants").into_iter().map(|source| source.code)).collect();
    let missing = Mutant::ALL.iter().filter(|mutant| !code.contains(&format!("Mutant::{mutant:?})")));
    expect_none(&missing.map(|mutant| format!("mutants: no patch plants {mutant:?}")).collect::<Vec<_>>());
}

#[test]
fn detects_hooks() {
    let text = "if planted(Mutant::A) {}\n#[cfg(feature = \"mutants\")]\nmutants::warning();";
    assert_eq!(locations(&hooks(&[Source::new("a.rs", text)])), ["a.rs:1", "a.rs:2"]);
}

#[test]
fn hunks_ignore_indentation_and_can_append() {
    let patch = "# A comment.\n@@ src/a.rs\n b\n-a\n+c\n\n@@ src/a.rs\n+d\n";
    assert_eq!(patched("a\n  b\n  a\n", patch), ("a\nb\nc\nd\n".to_owned(), Vec::new()));
}

#[test]
fn detects_stale_ambiguous_and_malformed_hunks() {
    let (_, errors) = patched("a\na\n", "@@ src/a.rs\n-b\n@@ src/a.rs\n-a\n@@ src/missing.rs\n+a\n");
    assert_eq!(locations(&errors), ["1", "3", "5"]);
    assert!(errors[0].contains("`b` are not there") && errors[1].contains("2 times"), "{errors:?}");
    assert_eq!(locations(&patched("a\n", "@@ src/a.rs\na\n").1), ["2"]);
    assert_eq!(locations(&patched("a\n", "-a\n").1), ["1"]);
}

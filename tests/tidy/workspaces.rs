//! Rules that let `jepsen` reuse the dependencies that `cargo test` has compiled.

use crate::expect_none;

/// Lists the locked crate versions of `ours` that `theirs` has only in another version.
fn other_versions(ours: &str, theirs: &str) -> Vec<String> {
    let packages = ours.split("[[package]]\n").skip(1).map(|package| package.lines().take(2).collect::<Vec<_>>());
    let differing = packages.filter(|lines| theirs.contains(lines[0]) && !theirs.contains(&lines.join("\n")));
    differing.map(|lines| format!("jepsen/Cargo.lock: lacks {}", lines.join(", "))).collect()
}

/// Lists the per-crate settings of the `dev` profile in `ours` that `theirs` lacks. Only the binary
/// has an allocator.
fn missing_overrides(ours: &str, theirs: &str) -> Vec<String> {
    let overrides = ours.split_once("[profile.dev.package]\n").unwrap().1.lines().take_while(|line| !line.is_empty());
    let shared = overrides.filter(|line| !line.starts_with("libmimalloc-sys"));
    shared.filter(|line| !theirs.contains(line)).map(|line| format!("jepsen/Cargo.toml: lacks {line}")).collect()
}

#[test]
fn jepsen_uses_the_same_versions_and_settings() {
    expect_none(&other_versions(include_str!("../../Cargo.lock"), include_str!("../../jepsen/Cargo.lock")));
    expect_none(&missing_overrides(include_str!("../../Cargo.toml"), include_str!("../../jepsen/Cargo.toml")));
}

#[test]
fn detects_another_version_and_a_missing_override() {
    let lock = |version| format!("[[package]]\nname = \"a\"\nversion = \"{version}\"\n");
    assert_eq!(other_versions(&lock(1), &lock(2)).len(), 1);
    assert_eq!(missing_overrides("[profile.dev.package]\na = 1\nb = 1\n", "a = 1").len(), 1);
}

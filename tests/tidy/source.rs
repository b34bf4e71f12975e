//! Loads source files and separates production code from comments and tests.

use std::fs;
use std::path::Path;

/// The directory of all the product's crates.
pub const SRC: &str = "src";
pub const BASE: &str = "src/base";
pub const STORE: &str = "src/store";
pub const SERVER: &str = "src/server";
pub const TOOLS: &str = "src/tools";

pub struct Source {
    /// The path from the repository root, with forward slashes.
    pub path: String,
    pub text: String,
    /// The text without tests and comment lines. Line numbers are preserved.
    pub code: String,
}

impl Source {
    pub fn new(path: &str, text: &str) -> Self {
        let is_test = path.ends_with("/tests.rs") || path.ends_with("/test_util.rs") || path.contains("/tests/");
        // Clippy's `items_after_test_module` keeps an inline test module last in its file.
        let lines = text.lines().take_while(|line| !is_test && !line.ends_with("mod tests {"));
        let code: Vec<_> = lines.map(|line| if line.trim_start().starts_with("//") { "" } else { line }).collect();
        Self { path: path.to_owned(), text: text.to_owned(), code: code.join("\n") }
    }

    /// Returns true if `path` is this file or a directory above it.
    pub fn is_in(&self, path: &str) -> bool {
        Path::new(&self.path).starts_with(path)
    }

    /// Returns the module path in the crate at `root`. `raft/mod.rs` is `["raft"]`, and the crate's
    /// `lib.rs` or `main.rs` is `[]`.
    pub fn module(&self, root: &str) -> Vec<&str> {
        match self.path[root.len() + 1..].trim_end_matches(".rs").trim_end_matches("/mod") {
            "lib" | "main" => Vec::new(),
            path => path.split('/').collect(),
        }
    }

    /// Formats a finding at a byte offset of `code`.
    pub fn finding(&self, offset: usize, message: &str) -> String {
        format!("{}:{}: {message}", self.path, self.code[..offset].matches('\n').count() + 1)
    }

    /// Returns a finding for each occurrence of one of `patterns` in `code`.
    pub fn forbid(&self, patterns: &[&str], reason: &str) -> Vec<String> {
        let matches = patterns.iter().flat_map(|pattern| self.code.match_indices(pattern));
        matches.map(|(offset, pattern)| self.finding(offset, &format!("`{pattern}` {reason}"))).collect()
    }
}

/// Loads the Rust files under `directory`, sorted by path, without build scripts and generated code.
pub fn load(directory: &str) -> Vec<Source> {
    let mut sources = Vec::new();
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(directory)).unwrap() {
        let entry = entry.unwrap();
        let path = format!("{directory}/{}", entry.file_name().display());
        if path.ends_with("/generated") || path.ends_with("/build.rs") {
            continue;
        }
        if entry.path().is_dir() {
            sources.extend(load(&path));
        } else if entry.path().extension().is_some_and(|extension| extension == "rs") {
            sources.push(Source::new(&path, &fs::read_to_string(entry.path()).unwrap()));
        }
    }
    sources.sort_by(|a, b| a.path.cmp(&b.path));
    sources
}

#[test]
fn code_excludes_comments_and_tests() {
    let text = "//! x\nx\n    // x\n#[cfg(test)]\nmod tests {\nx\n}";
    assert_eq!(Source::new("src/a.rs", text).forbid(&["x"], "found"), ["src/a.rs:2: `x` found"]);
    assert_eq!(Source::new("src/a/tests.rs", text).code, "");
    assert_eq!(Source::new("src/a/tests/b.rs", text).code, "");
}

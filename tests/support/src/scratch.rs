//! Temporary directories whose paths are strings, for use in command lines.

/// A temporary directory for one test.
pub struct Scratch(pub tempfile::TempDir);

impl Scratch {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }
}

impl Default for Scratch {
    fn default() -> Self {
        Self::new()
    }
}

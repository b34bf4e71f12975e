//! The directory that holds a run's plan, history, logs and verdict.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::Serialize;

/// The output directory of a run.
#[derive(Clone, Debug)]
pub struct RunDir(PathBuf);

impl RunDir {
    /// Creates `out`, or by default `<name>-<time>-<seed>` in [`crate::locate::runs`].
    pub fn create(out: Option<&Path>, name: &str, seed: u64) -> io::Result<Self> {
        let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let default = || crate::locate::runs().join(format!("{name}-{seconds}-{seed}"));
        let path = out.map_or_else(default, Path::to_owned);
        let made = std::fs::create_dir_all(&path).and_then(|()| path.canonicalize());
        made.map(Self).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    /// Creates the directory for a new run and removes any stale verdict, because the new run may
    /// abort before writing its own.
    pub fn begin(out: Option<&Path>, name: &str, seed: u64) -> io::Result<Self> {
        let dir = Self::create(out, name, seed)?;
        ["verdict.json", "failure.txt", "api.txt"].iter().try_for_each(|name| dir.remove(name))?;
        Ok(dir)
    }

    /// Opens an existing run directory.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(path.canonicalize()?))
    }

    /// Returns the path of an entry in the directory.
    pub fn join(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Writes `value` as JSON, replacing the file.
    pub fn write_json(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(self.join(name))?);
        serde_json::to_writer_pretty(&mut file, value)?;
        file.write_all(b"\n")?;
        file.flush()
    }

    /// Writes `items` as JSON Lines, replacing the file.
    pub fn write_lines<T: Serialize>(&self, name: &str, items: &[T]) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(self.join(name))?);
        crate::history::write_lines(&mut file, items)?;
        file.flush()
    }

    /// Removes a file if it exists.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        match std::fs::remove_file(self.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

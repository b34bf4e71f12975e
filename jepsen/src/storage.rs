//! The values of `--storage`, which exercise rare paths of kelson's storage. `target` applies them
//! at every start of a server.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use clap::ValueEnum;

use crate::rng::Rng;

/// Gives data files their minimum size of 64 KiB, and caches two of them.
const SMALL_CACHE: &str = "--hot-bytes=128KiB";
/// A fixed key, so that the files of any run can be inspected.
const KEY: &str = "amVwc2VuLWplcHNlbi1qZXBzZW4tamVwc2VuLWtleSE=";

/// A condition under which kelson's storage runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Storage {
    /// A small block cache and small data files, which are flushed and collected often
    SmallCache,
    /// Encryption at rest, with `encryption.key` beside the server's log
    Encrypted,
    /// The index is deleted before half of the starts
    LostIndex,
}

impl Storage {
    /// Returns the harness's flag that selects this condition.
    pub fn flag(self) -> String {
        format!("--storage={}", self.to_possible_value().expect("no variant is skipped").get_name())
    }

    /// Prepares one start, and returns the flag that the server needs, if any. `output` is the open
    /// file at `log`.
    pub fn prepare(self, data_dir: &Path, log: &Path, output: &mut File) -> io::Result<Option<String>> {
        match self {
            Self::SmallCache => Ok(Some(SMALL_CACHE.to_owned())),
            Self::Encrypted => {
                let path = log.with_file_name("encryption.key");
                // Running members reread the file.
                if !path.exists() {
                    writeln!(File::options().write(true).create_new(true).mode(0o600).open(&path)?, "{KEY}")?;
                }
                Ok(Some(format!("--encryption-key-file={}", path.display())))
            }
            Self::LostIndex => {
                let index = data_dir.join("member/state/index");
                // The log's length differs at every start.
                if Rng::new(output.metadata()?.len()).chance(0.5) && index.exists() {
                    // A disk fault may be active. The server must also tolerate a partial deletion.
                    writeln!(output, "---- deleting the index: {:?} ----", fs::remove_dir_all(index))?;
                }
                Ok(None)
            }
        }
    }
}

//! Size-based rotation for log files (`--enable-log-rotation`) and the audit log.
//!
//! This is implemented here, instead of with a general-purpose crate, because it has to match
//! lumberjack, the Go library that etcd uses. It takes the same `--log-rotation-config-json`
//! options and produces the same file names (`kelson.log` becomes
//! `kelson-2026-12-18T16-41-37.906.log`), so existing configurations and log shippers keep working.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use rustix::process::geteuid;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use crate::config::Rotation;
use crate::os;

const MEGABYTE: u64 = 1 << 20;
const SIZE_MEGABYTES_DEFAULT: u64 = 100;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Format of the timestamp in a rotated file's name; `0` stands for any digit.
const TIMESTAMP_PATTERN: &str = "0000-00-00T00-00-00.000";
/// The permissions of a new file.
const FILE_MODE: u32 = 0o600;
/// The permission bits of all other users.
const OTHERS: u32 = 0o007;
const GZIP_SUFFIX: &str = ".gz";

/// A log file that rotates when it reaches its size limit.
pub struct RotatingFile {
    path: PathBuf,
    rotation: Rotation,
    bytes_max: u64,
    file: File,
    /// Used to detect external rotation.
    inode: u64,
    bytes: u64,
    /// The thread that prunes and compresses rotated files. At most one runs; the next picks up any
    /// files that it misses.
    cleanup: Option<JoinHandle<()>>,
}

impl RotatingFile {
    /// Opens the file for appending, creating it if needed.
    pub fn open(path: &Path, rotation: &Rotation) -> io::Result<Self> {
        let megabytes = if rotation.size_megabytes == 0 { SIZE_MEGABYTES_DEFAULT } else { rotation.size_megabytes };
        Self::with_limit(path, rotation, megabytes.saturating_mul(MEGABYTE))
    }

    fn with_limit(path: &Path, rotation: &Rotation, bytes_max: u64) -> io::Result<Self> {
        let file = open_append(path)?;
        let metadata = file.metadata()?;
        let (bytes, inode) = (metadata.len(), metadata.ino());
        Ok(Self { path: path.to_owned(), rotation: rotation.clone(), bytes_max, file, inode, bytes, cleanup: None })
    }

    /// Returns true if another process has renamed or deleted the file.
    fn was_moved(&self) -> bool {
        fs::metadata(&self.path).map_or(true, |existing| existing.ino() != self.inode)
    }

    /// Reopens the path. A newly created file inherits the old file's permissions, which the
    /// operator may have changed.
    fn reopen(&mut self) -> io::Result<()> {
        let permissions = self.file.metadata()?.permissions();
        let existed = self.path.exists();
        let file = open_append(&self.path)?;
        if !existed {
            file.set_permissions(permissions)?;
        }
        let metadata = file.metadata()?;
        (self.file, self.inode, self.bytes) = (file, metadata.ino(), metadata.len());
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        let rotated = rotated_path(&self.path);
        fs::rename(&self.path, &rotated)?;
        self.reopen()?;
        if self.cleanup.as_ref().is_none_or(JoinHandle::is_finished) {
            let (path, rotation) = (self.path.clone(), self.rotation.clone());
            // Errors are ignored, because the only place to report them is this log.
            let job = move || drop(clean_up(&path, &rotation));
            self.cleanup = Some(std::thread::Builder::new().name("log-files".into()).spawn(job)?);
        }
        Ok(())
    }
}

impl Write for RotatingFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.was_moved() {
            // If reopening fails, keep writing to the old file.
            drop(self.reopen());
        }
        if self.bytes > 0 && self.bytes + line.len() as u64 > self.bytes_max {
            // If rotation fails, keep appending and retry after another `bytes_max` bytes.
            drop(self.rotate());
            self.bytes = 0;
        }
        let written = self.file.write(line)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Opens a log file, which names keys and users. A new one is private. An existing one keeps the access
/// of its group, which an operator can give to a log collector, but not that of all users.
pub(super) fn open_append(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().create(true).append(true).mode(FILE_MODE).open(path)?;
    let metadata = file.metadata()?;
    // Another user's file has the permissions that its owner chose.
    if metadata.is_file() && metadata.uid() == geteuid().as_raw() && metadata.mode() & OTHERS != 0 {
        match file.set_permissions(Permissions::from_mode(metadata.mode() & !OTHERS)) {
            // Some file systems have fixed permissions.
            Err(error) if os::fs::is_refused(&error) => {}
            result => result?,
        }
    }
    Ok(file)
}

/// Splits a file name into its stem and its extension, including the dot.
fn split_name(path: &Path) -> (String, String) {
    let text = |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    let extension = path.extension().map(|extension| format!(".{}", extension.to_string_lossy()));
    (text(path.file_stem()), extension.unwrap_or_default())
}

fn rotated_path(path: &Path) -> PathBuf {
    let mut now = String::new();
    SystemTime.format_time(&mut Writer::new(&mut now)).expect("writing to a String cannot fail");
    let stamp: String = now.chars().take(TIMESTAMP_PATTERN.len()).map(|ch| if ch == ':' { '-' } else { ch }).collect();
    let (name, extension) = split_name(path);
    path.with_file_name(format!("{name}-{stamp}{extension}"))
}

/// Returns true if `text` is a timestamp in the format of [`rotated_path`].
fn is_timestamp(text: &str) -> bool {
    let fits = |(ch, pattern): (u8, u8)| if pattern == b'0' { ch.is_ascii_digit() } else { ch == pattern };
    text.len() == TIMESTAMP_PATTERN.len() && text.bytes().zip(TIMESTAMP_PATTERN.bytes()).all(fits)
}

/// Deletes rotated files beyond the count or age limit, and compresses the rest if configured.
fn clean_up(path: &Path, rotation: &Rotation) -> io::Result<()> {
    let (name, extension) = split_name(path);
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // Group by timestamp, because an interrupted compression leaves both forms of a file.
    let mut stamps = BTreeSet::new();
    for entry in fs::read_dir(directory)? {
        let file = entry?.file_name().to_string_lossy().into_owned();
        let uncompressed = file.strip_suffix(GZIP_SUFFIX).unwrap_or(&file);
        let stamp = uncompressed.strip_prefix(&format!("{name}-")).and_then(|rest| rest.strip_suffix(&extension));
        stamps.extend(stamp.filter(|stamp| is_timestamp(stamp)).map(str::to_owned));
    }
    // The active file was just created, so its mtime serves as the current time.
    let now = fs::metadata(path)?.modified()?;
    for (newer, stamp) in stamps.into_iter().rev().enumerate() {
        let plain = path.with_file_name(format!("{name}-{stamp}{extension}"));
        let compressed = path.with_file_name(format!("{name}-{stamp}{extension}{GZIP_SUFFIX}"));
        let existing = [&plain, &compressed].into_iter().filter(|path| path.exists());
        let modified = fs::metadata(if plain.exists() { &plain } else { &compressed })?.modified()?;
        let age = now.duration_since(modified).unwrap_or_default();
        let is_too_old = rotation.age_days > 0 && age > DAY * rotation.age_days;
        if is_too_old || rotation.files > 0 && newer >= rotation.files {
            existing.into_iter().try_for_each(fs::remove_file)?;
        } else if rotation.compress && plain.exists() {
            let file = OpenOptions::new().write(true).create(true).truncate(true).mode(FILE_MODE).open(&compressed)?;
            let mut encoder = GzEncoder::new(file, Compression::default());
            io::copy(&mut File::open(&plain)?, &mut encoder)?;
            match encoder.finish()?.set_modified(modified) {
                // The file's age then counts from now.
                Err(error) if os::fs::is_refused(&error) => {}
                result => result?,
            }
            fs::remove_file(&plain)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn full_file_is_rotated_and_old_files_are_pruned() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kelson.log");
        let others = ["kelson-2020-01-01T00-00-00.000.log.gz", "kelson-notes.log", "etcd-2020-01-01T00-00-00.000.log"];
        for other in others {
            fs::write(directory.path().join(other), "").unwrap();
        }
        fs::write(&path, "before\n").unwrap();
        let rotation = Rotation { files: 2, compress: true, ..Rotation::default() };
        let mut log = RotatingFile::with_limit(&path, &rotation, 10).unwrap();
        for line in ["one\n", "two\n", "three\n", "four\n"] {
            log.write_all(line.as_bytes()).unwrap();
            if let Some(cleanup) = log.cleanup.take() {
                cleanup.join().unwrap();
            }
            // File names have millisecond resolution.
            std::thread::sleep(Duration::from_millis(2));
        }
        assert_eq!(fs::read_to_string(&path).unwrap(), "four\n");
        let files = fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().path());
        let mut rotated: Vec<_> = files.filter(|file| *file != path).collect();
        rotated.sort();
        let text = |path: &Path| {
            let mut text = String::new();
            GzDecoder::new(File::open(path).unwrap()).read_to_string(&mut text).unwrap();
            text
        };
        assert_eq!(rotated.len(), 4, "{rotated:?}");
        assert!(rotated[0].ends_with(others[2]) && rotated[3].ends_with(others[1]), "{rotated:?}");
        assert_eq!([text(&rotated[1]), text(&rotated[2])], ["one\ntwo\n", "three\n"]);
    }

    #[test]
    fn file_is_reopened_after_external_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let mut log = RotatingFile::with_limit(&path, &Rotation::default(), 100).unwrap();
        log.write_all(b"one\n").unwrap();
        fs::rename(&path, path.with_file_name("old")).unwrap();
        log.write_all(b"two\n").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "two\n");
        fs::remove_file(&path).unwrap();
        log.write_all(b"three\n").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "three\n");
    }

    #[test]
    fn files_past_the_age_limit_are_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        fs::write(&path, "").unwrap();
        let now = fs::metadata(&path).unwrap().modified().unwrap();
        let [old, new] =
            ["log-2026-01-01T00-00-00.000", "log-2026-01-02T00-00-00.000"].map(|name| path.with_file_name(name));
        for (path, days) in [(&old, 3), (&new, 1)] {
            File::create(path).unwrap().set_modified(now - DAY * days).unwrap();
        }
        clean_up(&path, &Rotation { age_days: 2, ..Rotation::default() }).unwrap();
        assert!(!old.exists() && new.exists());
    }
}

//! `etcdutl defrag` and `migrate`: rewrite the database of a stopped etcd member. A kelson data
//! directory needs neither.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_store::storage::data_dir::{DataDir, ETCD_DB, ETCD_WAL};
use kelson_store::storage::etcd_snapshot::{self, SnapshotReader};
use kelson_store::storage::etcd_wal;
use kelson_store::storage::fs::{RealDisk, reject_pipe};
use prost::Message;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::{go_error_text, require_exists};
use crate::args::quote::quote;
use crate::args::{Command, ExitError, Matches, print_stderr, switch, text};

/// The `defrag` command.
pub(crate) const DEFRAG: Command = Command {
    name: "defrag",
    short: "Defragments the storage of the etcd",
    flags: &[text("data-dir", "", "Required. Defragments a data directory not in use by etcd.").required()],
    run: Some(|matches| Box::pin(defrag(matches))),
    ..Command::EMPTY
};

/// The `migrate` command.
pub(crate) const MIGRATE: Command = Command {
    name: "migrate",
    short: "Migrates schema of etcd data dir files to make them compatible with different etcd version",
    flags: &[
        text("data-dir", "", "Path to the etcd data dir").required(),
        text(
            "target-version",
            "",
            "Target etcd version to migrate contents of data dir. Minimal value 3.5. Format \"X.Y\" for example 3.6.",
        )
        .required(),
        switch("force", "Ignore migration failure and forcefully override storage version. Not recommended."),
    ],
    run: Some(|matches| Box::pin(migrate(matches))),
    ..Command::EMPTY
};

/// The first etcd release that records a storage version in its database.
const FIRST_VERSIONED: (u32, u32) = (3, 6);
/// The newest supported storage version.
const LATEST_SUPPORTED: (u32, u32) = (3, 7);
/// The etcd log message that scripts wait for.
const DEFRAG_FINISHED: &str = "finished defragmenting directory";
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

async fn defrag(matches: Matches) -> Result<(), ExitError> {
    defrag_directory(matches.text("data-dir"), matches.duration("timeout")).await
}

/// Defragments a stopped member. Waits up to `timeout` for its lock, or indefinitely if that is 0.
pub(crate) async fn defrag_directory(directory: &str, timeout: Duration) -> Result<(), ExitError> {
    let failed = |reason: String| ExitError::error(format!("Failed to defragment etcd data[{directory}] ({reason})"));
    if is_kelson_dir(directory)? {
        print_stderr(&format!(
            "{DEFRAG_FINISHED} {directory}: nothing to do, because kelson reclaims space while it runs"
        ));
        return Ok(());
    }
    let database =
        lock_database(directory, timeout).await.map_err(|failure| failed(failure.text.unwrap_or_default()))?;
    etcd_snapshot::rewrite(&database.path, None).map_err(|error| failed(error.to_string()))?;
    print_stderr(&format!("{DEFRAG_FINISHED} {directory}"));
    Ok(())
}

pub(super) fn is_kelson_dir(directory: &str) -> Result<bool, ExitError> {
    DataDir::has_member(&RealDisk, Path::new(directory)).map_err(ExitError::error)
}

/// An etcd database file, locked so that etcd cannot open it.
struct LockedDatabase {
    path: PathBuf,
    _lock: File,
}

async fn lock_database(directory: &str, timeout: Duration) -> Result<LockedDatabase, ExitError> {
    let path = Path::new(directory).join(ETCD_DB);
    let path_text = path.to_string_lossy();
    require_exists(&path_text)?;
    let file = reject_pipe(&path)
        .and_then(|()| File::open(&path))
        .map_err(|error| ExitError::error(format!("open {path_text}: {}", go_error_text(&error))))?;
    let clock = Clock::system();
    let start = clock.now();
    loop {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(LockedDatabase { path, _lock: file }),
            Err(Errno::WOULDBLOCK) if timeout.is_zero() || clock.now() - start < timeout => {
                tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
            }
            Err(Errno::WOULDBLOCK) => {
                return Err(ExitError::error(format!("{path_text} is in use: stop etcd first")));
            }
            Err(error) => return Err(ExitError::error(format!("cannot lock {path_text}: {error}"))),
        }
    }
}

async fn migrate(matches: Matches) -> Result<(), ExitError> {
    let (directory, target) = (matches.text("data-dir"), matches.text("target-version"));
    if target.matches('.').count() != 1 {
        let reason = format!("wrong target version format, expected \"X.Y\", got {}", quote(target));
        return Err(ExitError::args(reason));
    }
    let target_version =
        parse_version(target).ok_or_else(|| ExitError::args(format!("failed to parse target version: {target}")))?;
    if target_version < (3, 5) {
        return Err(ExitError::args(format!("target version {} not supported. Minimal \"3.5\"", quote(target))));
    }
    if is_kelson_dir(directory)? {
        return Err(ExitError::error(format!(
            "{directory} is a kelson data directory and has no etcd storage version: convert it with `kelson \
             export etcd-data-dir`"
        )));
    }
    let database = lock_database(directory, matches.duration("timeout")).await?;
    let meta = SnapshotReader::open(&database.path).and_then(|file| file.meta()).map_err(ExitError::error)?;
    let current = match meta.storage_version.as_str() {
        "" if meta.term == 0 => return Err(ExitError::error("missing term information")),
        "" => (3, 5),
        storage_version => parse_version(storage_version)
            .ok_or_else(|| ExitError::error(format!("unknown storage version {}", quote(storage_version))))?,
    };
    if current == target_version {
        print_stderr(&format!("storage version up-to-date: {target}"));
        return Ok(());
    }
    let rejection = if target_version > LATEST_SUPPORTED {
        Some(format!("cannot create migration plan: version \"{target}.0\" is not supported"))
    } else if target_version < current {
        let required = min_version_for_wal(Path::new(directory), meta.consistent_index)?;
        required.filter(|required| target_version < *required).map(|(major, minor)| {
            format!(
                "cannot downgrade storage, WAL contains newer entries, as the target version ({target}.0) is lower \
                 than the version ({major}.{minor}.0) detected from WAL logs"
            )
        })
    } else {
        None
    };
    match rejection {
        Some(reason) if !matches.is_on("force") => return Err(ExitError::error(reason)),
        Some(reason) => print_stderr(&format!("normal migrate failed, trying with force: {reason}")),
        None => {}
    }
    let storage_version = if target_version < FIRST_VERSIONED { String::new() } else { format!("{target}.0") };
    etcd_snapshot::rewrite(&database.path, Some(&storage_version)).map_err(ExitError::error)
}

/// Parses the major and minor numbers of a version.
fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

/// Returns the oldest etcd version that can read the WAL entries after index `after`, or `None` if
/// any version can.
fn min_version_for_wal(directory: &Path, after: u64) -> Result<Option<(u32, u32)>, ExitError> {
    /// The only part of etcd's `InternalRaftRequest` that is newer than 3.5: a request for testing
    /// downgrades.
    #[derive(Clone, PartialEq, Message)]
    struct Request {
        #[prost(message, optional, tag = "9900")]
        downgrade_version_test: Option<DowngradeVersionTest>,
    }
    #[derive(Clone, PartialEq, Message)]
    struct DowngradeVersionTest {
        #[prost(string, tag = "1")]
        version: String,
    }
    let wal = etcd_wal::read(&RealDisk, &directory.join(ETCD_WAL), after).map_err(ExitError::error)?;
    let tests = wal.entries.into_iter().filter(|entry| entry.kind.unwrap_or_default() == 0).filter_map(|entry| {
        let test = Request::decode(entry.data.unwrap_or_default()).ok()?.downgrade_version_test?;
        Some(parse_version(&test.version).unwrap_or_default().max(FIRST_VERSIONED))
    });
    Ok(tests.max())
}

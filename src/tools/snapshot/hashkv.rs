//! `kelson snapshot hashkv`: computes a snapshot file's KV hash, the hash used to compare members.

use std::path::Path;
use std::sync::Arc;

use kelson_store::storage::etcd_snapshot::{HashKv, SnapshotReader};
use kelson_store::storage::fs::encrypted::disk_for;
use kelson_store::storage::fs::{Disk, progress};
use parking_lot::Mutex;

use super::output::{self, Item};
use super::status::{SKIP_HASH_CHECK, open_with_trailer};
use crate::args::{Command, CommandError, Flag, Matches, exit, option};
use crate::common::{KEY_FILE, KMS, encryption};
use crate::progress::Progress;

/// The `hashkv` command.
pub(crate) const COMMAND: Command = Command {
    name: "hashkv",
    usage: "FILE [--rev N]",
    short: "Print the KV hash of a snapshot file",
    long: "Hashes the keys and their history in a kelson or etcd snapshot file. The hash is the one printed by
`etcdutl hashkv` and `etcdctl endpoint hashkv`. Equal hashes at the same revision and compaction
revision mean equal data. The file's SHA-256 trailer is verified, unless --skip-hash-check is given.",
    example: "  kelson snapshot hashkv backup.db
  kelson snapshot hashkv backup.db --rev 1234 -w json",
    flags: FLAGS,
    run_blocking: Some(run),
    usage_exit_code: exit::USAGE,
    ..Command::EMPTY
};

/// Flags of `snapshot hashkv`.
pub(crate) const FLAGS: &[Flag] =
    &[KEY_FILE, KMS, option("rev", "N", "Last revision to hash. Default: the latest"), SKIP_HASH_CHECK, output::FLAG];

/// Runs the command.
pub(crate) fn run(matches: &Matches) -> Result<String, CommandError> {
    let file = matches.single_arg("FILE").map_err(CommandError::Usage)?;
    let revision = matches.value("rev").unwrap_or("0");
    let revision = revision
        .parse()
        .map_err(|_| CommandError::Usage(format!("invalid value \"{revision}\" for --rev: expected a revision")))?;
    let format = matches.value("write-out").unwrap_or("simple");
    output::render(format, &[]).map_err(CommandError::Usage)?;
    super::status::reject_stale_db(file).map_err(CommandError::Failed)?;
    let disk = disk_for(&encryption(matches)).map_err(CommandError::failed)?;
    if !matches.try_is_on("skip-hash-check").map_err(CommandError::Usage)? {
        let reader = open_with_trailer(&*disk, file)?;
        if reader.has_hash() {
            reader.verify_hash().map_err(CommandError::failed)?;
        }
    }
    output::render(format, &items(disk, Path::new(file), revision).map_err(CommandError::Failed)?)
        .map_err(CommandError::Usage)
}

/// Hashes the file up to `revision` (0 for the latest) and returns the output fields.
///
/// # Errors
/// Fails if the file is unreadable or corrupt, or does not contain `revision`.
pub(crate) fn items(disk: Arc<dyn Disk>, path: &Path, revision: i64) -> Result<[Item; 3], String> {
    let open = |disk: &dyn Disk| SnapshotReader::open_on(disk, path).map_err(|error| error.to_string());
    let file = open(&*disk)?;
    let meta = file.meta().map_err(|error| error.to_string())?;
    // A compacted file takes an extra pass to find the records that the compaction kept.
    let passes = if meta.scheduled_compact.or(meta.finished_compact).is_some() { 2 } else { 1 };
    let (bytes, progress) = (file.used_bytes(), Mutex::new(Progress::new()));
    let on_progress = Arc::new(move |read, total| progress.lock().update(read / passes, total / passes));
    let hash = open(&*progress::wrap(disk, bytes.saturating_mul(passes), on_progress))?.hash_kv(revision);
    let HashKv { hash, revision, compact_revision } = hash.map_err(|error| error.to_string())?;
    let item = |names, value: i64| Item { names, display: value.to_string(), value: value.into() };
    Ok([
        item(["HASH", "Hash", "hash"], hash.into()),
        item(["HASH REVISION", "Hash revision", "hashRevision"], revision),
        item(["COMPACT REVISION", "Compact revision", "compactRevision"], compact_revision),
    ])
}

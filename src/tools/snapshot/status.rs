//! `kelson snapshot status`: summarizes a snapshot file like `etcdutl snapshot status`.

use std::path::Path;

use kelson_base::config::go_parse::byte_size;
use kelson_base::proto::Fields;
use kelson_store::storage::data_dir::frozen_database_note;
use kelson_store::storage::etcd_snapshot::{Bucket, Error, LiveKeys, SnapshotReader};
use kelson_store::storage::fs::Disk;
use kelson_store::storage::fs::encrypted::disk_for;
use kelson_store::storage::revision_key::RevisionKey;

use super::output::{self, Item};
use crate::args::{Command, CommandError, Flag, Matches, exit, print_stderr, switch};
use crate::common::{KEY_FILE, KMS, encryption};
use crate::progress::Progress;

/// The `status` command.
pub(crate) const COMMAND: Command = Command {
    name: "status",
    usage: "FILE",
    short: "Summarize a snapshot file",
    long: "Prints the hash, revision, key count, size and version of a kelson or etcd snapshot file. The hash
is the one that `etcdutl snapshot status` prints; equal hashes mean equal content. Unlike etcdutl,
this command also verifies the file's SHA-256 trailer, unless --skip-hash-check is given.",
    example: "  kelson snapshot status backup.db
  kelson snapshot status backup.db -w table",
    flags: FLAGS,
    run_blocking: Some(run),
    usage_exit_code: exit::USAGE,
    ..Command::EMPTY
};

/// The flag that accepts a file whose SHA-256 trailer is missing or wrong.
pub(crate) const SKIP_HASH_CHECK: Flag =
    switch("skip-hash-check", "Skip verifying the SHA-256 trailer, which takes most of the time.");

/// Flags of `snapshot status`.
pub(crate) const FLAGS: &[Flag] = &[output::FLAG, SKIP_HASH_CHECK, KEY_FILE, KMS];

/// Summary of a snapshot file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Status {
    /// CRC-32C over all bucket names, keys and values.
    hash: u32,
    /// Revision of the last record.
    revision: i64,
    /// Number of live keys.
    total_key: usize,
    /// Size of the pages in use, in bytes.
    total_size: u64,
    /// Storage schema version; empty before etcd 3.6.
    version: String,
}

/// Runs the command.
pub(crate) fn run(matches: &Matches) -> Result<String, CommandError> {
    let file = matches.single_arg("FILE").map_err(CommandError::Usage)?;
    let format = matches.value("write-out").unwrap_or("simple");
    output::render(format, &[]).map_err(CommandError::Usage)?;
    reject_stale_db(file).map_err(CommandError::Failed)?;
    let disk = disk_for(&encryption(matches)).map_err(CommandError::failed)?;
    let skips_hash = matches.try_is_on("skip-hash-check").map_err(CommandError::Usage)?;
    if !skips_hash {
        open_with_trailer(&*disk, file)?;
    }
    let status = read(&*disk, Path::new(file), skips_hash).map_err(CommandError::failed)?;
    output::render(format, &status.items()).map_err(CommandError::Usage)
}

/// Opens a snapshot file or an etcd database. A database never has a SHA-256 trailer, and gets a
/// warning.
///
/// # Errors
/// Fails if the file is unreadable or has lost its trailer.
pub(crate) fn open_with_trailer(disk: &dyn Disk, file: &str) -> Result<SnapshotReader, CommandError> {
    let reader = SnapshotReader::open_on(disk, Path::new(file)).map_err(CommandError::failed)?;
    if reader.has_hash() {
        return Ok(reader);
    }
    let is_in_data_dir = std::path::absolute(file).is_ok_and(|path| path.ends_with("snap/db"));
    if is_in_data_dir || !reader.has_lost_hash().map_err(CommandError::failed)? {
        print_stderr(&format!(
            "warning: {file} has no checksum, so its integrity is not verified, and a restore needs --skip-hash-check"
        ));
        return Ok(reader);
    }
    Err(CommandError::Failed(format!(
        "{file} has no trailing hash, so it may be truncated: save it again, or pass --skip-hash-check if it was \
         copied from a data directory"
    )))
}

/// Rejects the `member/snap/db` of a kelson member, which does not hold the member's data.
///
/// # Errors
/// Returns a message that explains how to take a current backup.
pub(crate) fn reject_stale_db(file: &str) -> Result<(), String> {
    frozen_database_note(&kelson_store::storage::fs::RealDisk, Path::new(file)).map_or(Ok(()), Err)
}

/// Verifies the file and returns its status as output fields.
///
/// # Errors
/// Fails if the file is unreadable or corrupt.
pub(crate) fn items(disk: &dyn Disk, path: &Path) -> Result<[Item; 5], Error> {
    Ok(read(disk, path, false)?.items())
}

impl Status {
    fn items(&self) -> [Item; 5] {
        let Self { hash, revision, total_key, total_size, version } = self;
        let item = |names, display: String, value: serde_json::Value| Item { names, display, value };
        [
            item(["HASH", "Hash", "hash"], format!("{hash:x}"), (*hash).into()),
            item(["REVISION", "Revision", "revision"], revision.to_string(), (*revision).into()),
            item(["TOTAL KEYS", "Keys", "totalKey"], total_key.to_string(), (*total_key).into()),
            item(["TOTAL SIZE", "Size", "totalSize"], byte_size(*total_size), (*total_size).into()),
            item(["VERSION", "Version", "version"], version.clone(), version.as_str().into()),
        ]
    }
}

fn read(disk: &dyn Disk, path: &Path, skips_hash: bool) -> Result<Status, Error> {
    let file = SnapshotReader::open_on(disk, path)?;
    if skips_hash || !file.has_hash() {
        return scan(&file, path);
    }
    let (verified, status) = file.while_verifying(disk, || scan(&file, path))?;
    verified?;
    status
}

fn scan(file: &SnapshotReader, path: &Path) -> Result<Status, Error> {
    let mut status =
        Status { total_size: file.used_bytes(), version: file.meta()?.storage_version, ..Status::default() };
    let (mut keys, mut progress, mut scanned_bytes) = (LiveKeys::default(), Progress::new(), 0);
    for name in file.buckets()? {
        status.hash = crc32c::crc32c_append(status.hash, &name);
        let is_key_bucket = name == Bucket::Key.name().as_bytes();
        let Some(mut entries) = file.bucket_named(&name)? else { continue };
        while let Some((key, value)) = entries.advance()? {
            status.hash = crc32c::crc32c_append(crc32c::crc32c_append(status.hash, key), value);
            scanned_bytes += (key.len() + value.len()) as u64;
            progress.update(scanned_bytes, status.total_size);
            if !is_key_bucket {
                continue;
            }
            let corrupt = || Error::Corrupt { path: path.to_owned(), reason: format!("key/{}", key.escape_ascii()) };
            let revision = RevisionKey::decode(key).ok_or_else(corrupt)?;
            let fields = Fields::parse(value).map_err(|_| corrupt())?;
            status.revision = revision.main;
            keys.add(&value[fields.key], revision.tombstone, false);
        }
    }
    status.total_key = keys.finish().keys;
    Ok(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_matches_etcdutl() {
        let status = Status { hash: 0xb039281c, revision: 2, total_key: 1, total_size: 57344, version: "3.7.0".into() };
        let expected = "\
┌──────────┬──────────┬────────────┬────────────┬─────────┐
│   HASH   │ REVISION │ TOTAL KEYS │ TOTAL SIZE │ VERSION │
├──────────┼──────────┼────────────┼────────────┼─────────┤
│ b039281c │        2 │          1 │      57 kB │   3.7.0 │
└──────────┴──────────┴────────────┴────────────┴─────────┘
";
        assert_eq!(output::render("table", &status.items()).unwrap(), expected);
    }
}

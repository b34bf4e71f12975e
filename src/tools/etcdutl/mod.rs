//! An `etcdutl` replacement, run as `kelson utl` or when the binary is named `etcdutl`.
//!
//! It works on snapshot files and the data directories of stopped members. Output and exit codes
//! match the original's, but `snapshot restore` creates a kelson data directory.

pub(crate) mod database;
mod kubernetes;
pub(crate) mod legacy;

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use kelson_store::storage::data_dir::is_vacant;
use kelson_store::storage::etcd_snapshot::SnapshotReader;
use kelson_store::storage::fs::encrypted::disk_for;
use kelson_store::storage::fs::{Disk, RealDisk};

use crate::args::native::with_key_variables;
use crate::args::{
    self, Command, ExitError, Flag, Matches, complete, duration, exit, int, print, print_stderr, switch, text, uint,
};
use crate::common::{encryption, go_error_text, member_config, print_version};
use crate::snapshot::output::{self, Item};
use crate::snapshot::{hashkv, restore, status};

/// The command tree.
pub(crate) const ROOT: Command = Command {
    name: "etcdutl",
    short: "An administrative command line tool for etcd3.",
    persistent_flags: FLAGS,
    legacy_commands: &[&legacy::BACKUP, &legacy::CHECK],
    commands: &[
        &database::DEFRAG,
        &database::MIGRATE,
        &SNAPSHOT,
        &Command {
            name: "hashkv",
            usage: "<filename>",
            short: "Prints the KV history hash of a given file",
            args: Some(1),
            flags: &[int("rev", "0", "maximum revision to hash (default: latest revision)")],
            run: Some(|matches| Box::pin(hash_kv(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "version",
            short: "Prints the version of etcdutl",
            run: Some(|_| Box::pin(async { print_version("etcdutl") })),
            ..Command::EMPTY
        },
        &Command {
            name: "completion",
            usage: "[bash|zsh|fish|powershell]",
            short: "Generate completion script",
            choices: complete::SHELLS,
            args: Some(1),
            run: Some(|matches| Box::pin(complete::print_script(matches))),
            ..Command::EMPTY
        },
        &Command {
            name: "help",
            usage: "[command]",
            short: "Help about any command",
            run: Some(|matches| Box::pin(complete::print_help(matches))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

/// Global flags, inherited by every command.
const FLAGS: &[Flag] = &[
    duration("timeout", "10s", "time to wait to obtain a file lock on db file, 0 to block indefinitely"),
    text("write-out", "simple", "set the output format (fields, json, protobuf, simple, table)").short('w'),
];

const SNAPSHOT: Command = Command {
    name: "snapshot",
    usage: "<subcommand>",
    short: "Manages etcd node snapshots",
    legacy_commands: &[&legacy::SAVE],
    commands: &[
        &RESTORE,
        &Command {
            name: "status",
            usage: "<filename>",
            short: "Gets backend snapshot status of a given file",
            run: Some(|matches| Box::pin(snapshot_status(matches))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

/// The `snapshot restore` command, which etcdctl also had before 3.6.
pub(crate) const RESTORE: Command = Command {
    name: "restore",
    usage: "<filename> --data-dir {output dir} [options]",
    short: "Restores an etcd member snapshot to an etcd directory",
    flags: &[
        text("data-dir", "", "Path to the output data directory"),
        text("wal-dir", "", "Path to the WAL directory (use --data-dir if none given)"),
        text("initial-cluster", "default=http://localhost:2380", "Initial cluster configuration for restore bootstrap"),
        text(
            "initial-cluster-token",
            "etcd-cluster",
            "Initial cluster token for the etcd cluster during restore bootstrap",
        ),
        text(
            "initial-advertise-peer-urls",
            "http://localhost:2380",
            "List of this member's peer URLs to advertise to the rest of the cluster",
        ),
        text("name", "default", "Human-readable name for this member"),
        switch("skip-hash-check", "Ignore snapshot integrity hash value (required if copied from data directory)"),
        uint(
            "initial-memory-map-size",
            "10737418240",
            "Initial memory map size of the database in bytes. It uses the default value if not defined \
             or defined to 0",
        ),
        uint("bump-revision", "0", "How much to increase the latest revision after restore"),
        switch(
            "mark-compacted",
            "Mark the latest revision after restore as the point of scheduled compaction (required if \
             --bump-revision > 0, disallowed otherwise)",
        ),
    ],
    run: Some(|matches| Box::pin(restore_snapshot(matches))),
    ..Command::EMPTY
};

/// Runs etcdutl with `args`.
pub(crate) fn run(args: Vec<OsString>) -> ExitCode {
    args::run(&ROOT, args)
}

async fn snapshot_status(matches: Matches) -> Result<(), ExitError> {
    print_items(&matches, &status_items(&matches)?)
}

/// Verifies the snapshot that the only argument names, and returns its status.
pub(crate) fn status_items(matches: &Matches) -> Result<[Item; 5], ExitError> {
    let [file] = &matches.args[..] else {
        return Err(ExitError::args("snapshot status requires exactly one argument"));
    };
    let file = String::from_utf8_lossy(file);
    status::reject_stale_db(&file).map_err(ExitError::error)?;
    require_exists(&file)?;
    check_format(matches)?;
    status::items(&*keyed_disk()?, Path::new(&*file)).map_err(ExitError::error)
}

async fn hash_kv(matches: Matches) -> Result<(), ExitError> {
    check_format(&matches)?;
    let file = String::from_utf8_lossy(&matches.args[0]);
    status::reject_stale_db(&file).map_err(ExitError::error)?;
    require_exists(&file)?;
    print_items(
        &matches,
        &hashkv::items(keyed_disk()?, Path::new(&*file), matches.int("rev")).map_err(ExitError::error)?,
    )
}

/// Returns a disk that also reads the files that `etcdctl snapshot save` has encrypted with the key in
/// the server's variables.
fn keyed_disk() -> Result<Arc<dyn Disk>, ExitError> {
    let keys = with_key_variables(Matches::from_values(Vec::new())).map_err(ExitError::args)?;
    disk_for(&encryption(&keys)).map_err(ExitError::error)
}

fn require_exists(file: &str) -> Result<(), ExitError> {
    match fs::metadata(file) {
        Ok(_) => Ok(()),
        Err(error) => Err(ExitError::error(format!("stat {file}: {}", go_error_text(&error)))),
    }
}

fn check_format(matches: &Matches) -> Result<(), ExitError> {
    match matches.text("write-out") {
        "simple" | "table" | "json" | "fields" | "protobuf" => Ok(()),
        _ => Err(ExitError::new(exit::FEATURE, "unsupported output format")),
    }
}

/// Prints `items` in the format of `--write-out`.
pub(crate) fn print_items(matches: &Matches, items: &[Item]) -> Result<(), ExitError> {
    match matches.text("write-out") {
        "protobuf" => Err(ExitError::new(exit::FEATURE, "protobuf not supported as output format")),
        format => print(output::render(format, items).map_err(ExitError::error)?),
    }
}

async fn restore_snapshot(matches: Matches) -> Result<(), ExitError> {
    let [file] = &matches.args[..] else {
        return Err(ExitError::args("snapshot restore requires exactly one argument"));
    };
    if (matches.uint("bump-revision") > 0) != matches.is_on("mark-compacted") {
        return Err(ExitError::args("--mark-compacted required if --revision-bump > 0"));
    }
    require_listed_name(&matches)?;
    let directory = match matches.text("data-dir") {
        "" => format!("{}.etcd", matches.text("name")),
        directory => directory.to_owned(),
    };
    if Path::new(&directory).is_dir() && !is_vacant(&RealDisk, Path::new(&directory)).unwrap_or(false) {
        return Err(ExitError::error(format!("data-dir \"{directory}\" not empty or could not be read")));
    }
    let file = String::from_utf8_lossy(file).into_owned();
    status::reject_stale_db(&file).map_err(ExitError::error)?;
    fs::metadata(&file).map_err(|error| ExitError::error(format!("open {file}: {}", go_error_text(&error))))?;
    let names = restore::FLAGS.iter().map(|flag| flag.name).filter(|name| {
        // Always pass `--initial-cluster`. Its default has a fixed peer URL, so any other
        // advertised URL is rejected, as in etcdutl.
        (matches.is_given(name) || *name == "initial-cluster") && *name != "write-out"
    });
    let mut values: Vec<_> = names.map(|name| (name, matches.text(name).to_owned())).collect();
    // Scripts compare the revision with the snapshot's, but an API server must not see it go back.
    if !matches.is_given(restore::BUMP.name) && !kubernetes::has_written(Path::new(&file)) {
        values.push((restore::BUMP.name, "0".to_owned()));
    }
    let mut restore_args = with_key_variables(Matches::from_values(values)).map_err(ExitError::args)?;
    restore_args.args.push(file.clone().into());
    match restore::run(&restore_args) {
        // etcdutl prints nothing to stdout.
        Ok(restored) => {
            for (name, urls) in member_config(&restore_args).map_err(ExitError::error)?.initial_cluster {
                let urls: Vec<_> = urls.iter().map(ToString::to_string).collect();
                print_stderr(&format!("added member {name} ({})", urls.join(",")));
            }
            print_stderr(restored.trim_end());
        }
        Err(error) => {
            let mismatch = if matches.is_on("skip-hash-check") { None } else { hash_mismatch(&file) };
            return Err(ExitError::error(mismatch.unwrap_or_else(|| error.to_string())));
        }
    }
    Ok(())
}

/// Rejects a `--name` that `--initial-cluster` lacks. The server would derive a single-member cluster
/// from the name, but etcdutl does not.
fn require_listed_name(matches: &Matches) -> Result<(), ExitError> {
    let name = matches.text("name");
    let is_other = |entry: &str| entry.trim().split_once('=').is_some_and(|(listed, _)| listed != name);
    if !name.is_empty() && matches.text("initial-cluster").split(',').all(is_other) {
        let reason = format!("couldn't find local name {name:?} in the initial cluster configuration");
        return Err(ExitError::error(reason));
    }
    Ok(())
}

/// Returns etcdutl's error text if the snapshot does not match its SHA-256 trailer. This reads the
/// file again, so it is called only after a failed restore.
fn hash_mismatch(file: &str) -> Option<String> {
    let [expected, actual] = SnapshotReader::open(Path::new(file)).and_then(|file| file.hashes()).ok()?;
    let go_format = |hash: [u8; 32]| format!("{hash:?}").replace(',', "");
    (expected != actual).then(|| format!("expected sha256 {}, got {}", go_format(expected), go_format(actual)))
}

//! `etcdutl`: this program under that name, and `kelson utl`. It works on files and on the directories of members that
//! do not run; what it prints and how it ends is what etcd's own program prints, and how that ends. Where `snapshot
//! restore` makes a member's directory, it is one of kelson's.

mod database;

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use kelson::internal::storage::data_dir::is_vacant;
use kelson::internal::storage::etcd_snapshot::SnapshotReader;
use kelson::internal::storage::fs::RealDisk;

use crate::args::{
    self, Command, ExitError, Flag, Given, complete, duration, exit, int, note, print, switch, text, uint,
};
use crate::cmd::snapshot::output::{self, Item};
use crate::cmd::snapshot::{self, hashkv, restore, status};
use crate::{etcdctl, flags};

const ROOT: Command = Command {
    name: "etcdutl",
    short: "An administrative command line tool for etcd3.",
    inherited: FLAGS,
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
            run: Some(|given| Box::pin(hash_kv(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "version",
            short: "Prints the version of etcdutl",
            run: Some(|_| Box::pin(async { etcdctl::print_version("etcdutl") })),
            ..Command::EMPTY
        },
        &Command {
            name: "completion",
            usage: "[bash|zsh|fish|powershell]",
            short: "Generate completion script",
            choices: complete::SHELLS,
            args: Some(1),
            run: Some(|given| Box::pin(complete::script(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "help",
            usage: "[command]",
            short: "Help about any command",
            run: Some(|given| Box::pin(complete::help_about(given))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

/// Flags of every command.
const FLAGS: &[Flag] = &[
    duration("timeout", "10s", "time to wait to obtain a file lock on db file, 0 to block indefinitely"),
    text("write-out", "simple", "set the output format (fields, json, protobuf, simple, table)").short('w'),
];

const SNAPSHOT: Command = Command {
    name: "snapshot",
    usage: "<subcommand>",
    short: "Manages etcd node snapshots",
    commands: &[
        &Command {
            name: "restore",
            usage: "<filename> --data-dir {output dir} [options]",
            short: "Restores an etcd member snapshot to an etcd directory",
            flags: &[
                text("data-dir", "", "Path to the output data directory"),
                text("wal-dir", "", "Path to the WAL directory (use --data-dir if none given)"),
                text(
                    "initial-cluster",
                    "default=http://localhost:2380",
                    "Initial cluster configuration for restore bootstrap",
                ),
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
                switch(
                    "skip-hash-check",
                    "Ignore snapshot integrity hash value (required if copied from data directory)",
                ),
                uint(
                    "initial-memory-map-size",
                    "10737418240",
                    "Initial memory map size of the database in bytes. It uses the default value if not defined or defined \
                     to 0",
                ),
                uint("bump-revision", "0", "How much to increase the latest revision after restore"),
                switch(
                    "mark-compacted",
                    "Mark the latest revision after restore as the point of scheduled compaction (required if \
                     --bump-revision > 0, disallowed otherwise)",
                ),
            ],
            run: Some(|given| Box::pin(restore_snapshot(given))),
            ..Command::EMPTY
        },
        &Command {
            name: "status",
            usage: "<filename>",
            short: "Gets backend snapshot status of a given file",
            run: Some(|given| Box::pin(show_status(given))),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

/// Runs the command that the arguments name.
pub fn run(args: Vec<OsString>) -> ExitCode {
    args::run(&ROOT, args)
}

async fn show_status(given: Given) -> Result<(), ExitError> {
    let [file] = &given.args[..] else {
        return Err(ExitError::args("snapshot status requires exactly one argument"));
    };
    let file = String::from_utf8_lossy(file);
    status::refuse_frozen(&file).map_err(ExitError::error)?;
    find(&file)?;
    check_format(&given)?;
    show(&given, &status::items(&RealDisk, Path::new(&*file)).map_err(ExitError::error)?)
}

async fn hash_kv(given: Given) -> Result<(), ExitError> {
    check_format(&given)?;
    let file = String::from_utf8_lossy(&given.args[0]);
    status::refuse_frozen(&file).map_err(ExitError::error)?;
    find(&file)?;
    show(&given, &hashkv::items(Arc::new(RealDisk), Path::new(&*file), given.int("rev")).map_err(ExitError::error)?)
}

fn find(file: &str) -> Result<(), ExitError> {
    match fs::metadata(file) {
        Ok(_) => Ok(()),
        Err(error) => Err(ExitError::error(format!("stat {file}: {}", gos_words(&error)))),
    }
}

/// What the system says, as Go writes it.
pub fn gos_words(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    text[..1].to_lowercase() + &text[1..]
}

fn check_format(given: &Given) -> Result<(), ExitError> {
    match given.text("write-out") {
        "simple" | "table" | "json" | "fields" | "protobuf" => Ok(()),
        _ => Err(ExitError::new(exit::FEATURE, "unsupported output format")),
    }
}

fn show(given: &Given, items: &[Item]) -> Result<(), ExitError> {
    match given.text("write-out") {
        "protobuf" => Err(ExitError::new(exit::FEATURE, "protobuf not supported as output format")),
        format => print(output::write(format, items).map_err(ExitError::error)?),
    }
}

async fn restore_snapshot(given: Given) -> Result<(), ExitError> {
    let [file] = &given.args[..] else {
        return Err(ExitError::args("snapshot restore requires exactly one argument"));
    };
    if (given.uint("bump-revision") > 0) != given.is_on("mark-compacted") {
        return Err(ExitError::args("--mark-compacted required if --revision-bump > 0"));
    }
    let directory = match given.text("data-dir") {
        "" => format!("{}.etcd", given.text("name")),
        directory => directory.to_owned(),
    };
    if Path::new(&directory).is_dir() && !is_vacant(&RealDisk, Path::new(&directory)).unwrap_or(false) {
        return Err(ExitError::error(format!("data-dir \"{directory}\" not empty or could not be read")));
    }
    let file = String::from_utf8_lossy(file).into_owned();
    status::refuse_frozen(&file).map_err(ExitError::error)?;
    fs::metadata(&file).map_err(|error| ExitError::error(format!("open {file}: {}", gos_words(&error))))?;
    let said = restore::FLAGS.iter().map(|flag| flag.name).filter(|name| {
        // Without a cluster etcd's is that of a member `default`, so that any other name is refused.
        (given.is_given(name) || *name == "initial-cluster") && *name != "write-out"
    });
    let mut said = flags::Given::of(said.map(|name| (name, given.text(name).to_owned())));
    said.positional.push(file);
    match restore::run(&said) {
        // On standard output etcd says nothing.
        Ok(restored) => {
            for (name, urls) in restore::config(&said).map_err(ExitError::error)?.initial_cluster {
                let urls: Vec<_> = urls.iter().map(ToString::to_string).collect();
                note(&format!("added member {name} ({})", urls.join(",")));
            }
            note(restored.trim_end());
        }
        Err(snapshot::CommandError::Usage(reason) | snapshot::CommandError::Failed(reason)) => {
            let mismatch = said.positional.first().filter(|_| !given.is_on("skip-hash-check"));
            return Err(ExitError::error(mismatch.and_then(|file| hash_mismatch(file)).unwrap_or(reason)));
        }
    }
    Ok(())
}

/// What etcd says of a snapshot that is not as its hash has it; `None` of any other. Only a restore that has failed reads it once
/// more for that.
fn hash_mismatch(file: &str) -> Option<String> {
    let [promised, found] = SnapshotReader::open(Path::new(file)).and_then(|file| file.hashes()).ok()?;
    let as_in_go = |hash: [u8; 32]| format!("{hash:?}").replace(',', "");
    (promised != found).then(|| format!("expected sha256 {}, got {}", as_in_go(promised), as_in_go(found)))
}

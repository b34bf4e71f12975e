//! `kelson export etcd-data-dir`: creates an etcd data directory from a snapshot file or a stopped
//! member.

use std::path::Path;
use std::sync::Arc;

use kelson_base::config::Encryption;
use kelson_server::bootstrap::restore::Source;
use kelson_server::offline::export::{ExportSummary, export};
use parking_lot::Mutex;

use super::restore::{BUMP, MARK, parse_bump};
use crate::args::{Command, CommandError, Flag, Matches, exit, option, switch};
use crate::common::{KEY_FILE, KMS, describe_bump, member_config, plural};
use crate::progress::Progress;

/// The `export` command group.
pub(crate) const GROUP: Command = Command {
    name: "export",
    usage: "COMMAND",
    long: "Exports kelson's data in another format.",
    commands: &[&COMMAND],
    usage_exit_code: exit::USAGE,
    ..Command::EMPTY
};

/// The `etcd-data-dir` command.
pub(crate) const COMMAND: Command = Command {
    name: "etcd-data-dir",
    usage: "SOURCE --data-dir DIR",
    short: "Create an etcd data directory from a snapshot file or a stopped member",
    long: "Creates an etcd data directory from a kelson or etcd snapshot file, or from the data directory of a
stopped kelson member. Use it to migrate back to etcd.

All keys, leases, alarms, users and roles are exported. The previous membership, auth tokens (users
log in again) and remaining lease times (TTLs restart) are not. etcd cannot read encrypted files, so an
export with encryption keys needs --in-clear.

As in a restore, the revision is bumped and marked as compacted. A target of kelson migrate --to
needs --bump-revision 0.

The directory belongs to a new cluster with one member, or with the members of --initial-cluster.
For several, export the same snapshot file once per member, with that member's --name. Start etcd
with the same --name and --initial-* flags as given here.",
    example: "  kelson export etcd-data-dir /var/lib/kelson --data-dir /var/lib/etcd
  etcd --data-dir /var/lib/etcd",
    flags: FLAGS,
    run_blocking: Some(run),
    usage_exit_code: exit::USAGE,
    ..Command::EMPTY
};

/// Flags of `export etcd-data-dir`.
pub(crate) const FLAGS: &[Flag] = &[
    option("data-dir", "DIR", "Data directory to create. Default: NAME.etcd"),
    option("wal-dir", "DIR", "WAL directory for etcd, if it should be outside the data directory."),
    option("from-wal-dir", "DIR", "WAL directory of the stopped member, if it used --wal-dir."),
    option("name", "NAME", "The member's name. Default: default"),
    option(
        "initial-cluster",
        "NAME=URL,…",
        "Member names and peer URLs. Default: from --name and --initial-advertise-peer-urls",
    ),
    option(
        "initial-cluster-token",
        "TEXT",
        "Token from which the cluster and member IDs are derived. Default: etcd-cluster",
    ),
    option("initial-advertise-peer-urls", "URLS", "The member's peer URLs. Default: http://localhost:2380"),
    switch("skip-hash-check", "Do not verify the snapshot file's SHA-256 trailer."),
    BUMP,
    MARK,
    KEY_FILE,
    KMS,
    switch("in-clear", "Accept that the directory is unencrypted, although the source is encrypted."),
];

/// Runs the command.
pub(crate) fn run(matches: &Matches) -> Result<String, CommandError> {
    let file = matches.single_arg("SOURCE").map_err(CommandError::Usage)?.into();
    let skip_hash_check = matches.try_is_on("skip-hash-check").map_err(CommandError::Usage)?;
    let from = Source { file, skip_hash_check, bump_revision: parse_bump(matches).map_err(CommandError::Usage)? };
    let config = member_config(matches).map_err(CommandError::Usage)?;
    if config.encryption != Encryption::default() && !matches.try_is_on("in-clear").map_err(CommandError::Usage)? {
        return Err(CommandError::usage("etcd's data directory cannot be encrypted: pass --in-clear to accept that"));
    }
    if from.file.is_dir() && config.initial_cluster.len() > 1 {
        return Err(CommandError::usage(
            "the directories of stopped members can hold different states, so an export for several members needs a \
             snapshot file: save one with kelson snapshot save, or export one member and add the others to it",
        ));
    }
    let progress = Mutex::new(Progress::new());
    progress.lock().set_message(&format!("reading {}", from.file.display()));
    let on_progress = Arc::new(move |bytes, total| progress.lock().update(bytes, total));
    let from_wal_dir = matches.value("from-wal-dir").map(Path::new);
    let exported = export(&config, &from, from_wal_dir, on_progress).map_err(CommandError::Failed)?;
    let ExportSummary { data_dir, revision, bump_revision, keys, leases, users } = exported;
    let bump = describe_bump(revision.saturating_sub_unsigned(bump_revision), bump_revision);
    let counts = [plural(keys, "key"), plural(leases, "lease"), plural(users, "user")].join(", ");
    let dir = data_dir.display();
    Ok(format!("Exported into {dir} for etcd: revision {revision}, {counts}\n{bump}"))
}

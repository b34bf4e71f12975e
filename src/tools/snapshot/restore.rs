//! `kelson restore`: creates a data directory from a snapshot file or from backups. Takes the flags
//! of `etcdutl snapshot restore`.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

use kelson_base::config::Config;
use kelson_server::backup::read::Workspace;
use kelson_server::bootstrap::restore::{self, Restored, Source};
use kelson_server::bootstrap::{replayed_restore, revision_bump};

use super::single_member;
use crate::args::{Command, CommandError, Flag, Matches, exit, option, switch};
use crate::common::{KEY_FILE, KMS, describe_bump, member_config, plural};
use crate::files::backups::replay;
use crate::process::memory_tuning;
use crate::progress::Progress;

/// The `restore` command.
pub(crate) const COMMAND: Command = Command {
    name: "restore",
    usage: "FILE --data-dir DIR\n--from LOCATION [--at REVISION|TIME] --data-dir DIR",
    short: "Create a data directory from a snapshot file or from backups",
    long: "Creates the data directory for a member of a new cluster from a kelson or etcd snapshot file. All
keys, leases (TTLs restart) and alarms are restored. The directory must not already hold a member.
Start the member with the same --name and --initial-* flags as given here. For several members,
restore each from the same file, with the same --initial-cluster and its own --name.

The revision is bumped and marked as compacted, so that no revision of the old cluster is issued
again. Resumed watches fail, and their clients list again. --replica and --bump-revision 0 keep the
revision and the history.

With --from, performs a point-in-time restore from backups (see kelson --backup-dir).

`kelson restore`, `kelson snapshot restore` and `kelson backup restore` are the same command.",
    example: "  kelson snapshot restore backup.db --data-dir /var/lib/kelson
  kelson --data-dir /var/lib/kelson

  To a given revision:
  kelson restore --from /backup/kelson --at 1234 --data-dir /var/lib/kelson

  With its history, to read old revisions:
  kelson snapshot restore backup.db --data-dir /tmp/kelson --bump-revision 0

  One of three members:
  kelson snapshot restore backup.db --data-dir /var/lib/kelson --name a \\
      --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,c=http://10.0.0.3:2380 \\
      --initial-advertise-peer-urls http://10.0.0.1:2380

  From a stopped etcd's database (kelson --migrate-from-etcd also keeps writes that are only in the WAL):
  kelson snapshot restore /var/lib/etcd/member/snap/db --data-dir /var/lib/kelson --skip-hash-check",
    flags: FLAGS,
    run_blocking: Some(run),
    usage_exit_code: exit::USAGE,
    ..Command::EMPTY
};

/// Flags of `restore`.
pub(crate) const FLAGS: &[Flag] = &[
    option("from", "LOCATION", "Restore from backups instead of a file: the member's --backup-dir or --backup-url."),
    option(
        "at",
        "REVISION|TIME",
        "With --from: the point to restore, such as 1234, 2026-12-19T01:07:33Z or \"10m ago\". Default: the latest",
    ),
    option("data-dir", "DIR", "Data directory to create. Default: NAME.etcd"),
    option("wal-dir", "DIR", "WAL directory, if it should be outside the data directory."),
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
    switch(
        "skip-hash-check",
        "Do not verify the SHA-256 trailer. Required for a copy of etcd's member/snap/db, which has none.",
    ),
    BUMP,
    MARK,
    switch(
        "replica",
        "Start as the target of kelson migrate --to: reject other writes, and let no lease expire. Give it for every \
         member.",
    ),
    KEY_FILE,
    KMS,
    option("initial-memory-map-size", "BYTES", "Accepted for etcdutl compatibility; has no effect."),
    option("write-out", "FORMAT", "Has no effect, as in etcdutl.").short('w'),
];

/// The `--bump-revision` flag.
pub(crate) const BUMP: Flag = option(
    "bump-revision",
    "N",
    "Increase the latest revision by N, with --mark-compacted. 0 keeps the revision and the history. Default: \
     enough to skip the old cluster's revisions",
);
/// The `--mark-compacted` flag.
pub(crate) const MARK: Flag = switch(
    "mark-compacted",
    "Mark all revisions as compacted, so that old watches are canceled and clients relist. Goes with a \
     --bump-revision above 0.",
);

/// Runs the command.
pub(crate) fn run(matches: &Matches) -> Result<String, CommandError> {
    let source = parse_source(matches).map_err(CommandError::Usage)?;
    let config = member_config(matches).map_err(CommandError::Usage)?;
    let is_replica = matches.try_is_on("replica").map_err(CommandError::Usage)?;
    if is_replica && source.bump_revision.is_some_and(|bump| bump > 0) {
        return Err(CommandError::usage("--replica and --bump-revision are mutually exclusive"));
    }
    check_kind_of_source(matches, &source).map_err(CommandError::Failed)?;
    let Some(from) = matches.value("from") else {
        single_member::reject_split(matches, || single_member::may_list_several(&source.file, &config.encryption))?;
        return Ok(format_summary(&restore(&config, &source, is_replica)?));
    };
    let mut restore_point = String::new();
    let restored = replayed_restore::restore(&config, is_replica, |files| {
        let workspace = Workspace::new(files.clone(), files.path());
        let replayed = replay(from, matches.value("at"), &config.encryption, workspace)?;
        restore_point = replayed.to_string();
        let state = replayed.state.into_loaded();
        single_member::reject_split(matches, || state.applied_state.membership.nodes().count() > 1)?;
        let default = || revision_bump::default_amount(&config, state.store.revision(), replayed.highest_revision);
        let bump = source.bump_revision.unwrap_or_else(default);
        Ok((state, bump))
    });
    let restored = restored.map_err(CommandError::failed)?;
    Ok(format!("Found {restore_point}\n{}", format_summary(&restored)))
}

fn restore(config: &Config, source: &Source, is_replica: bool) -> Result<Restored, CommandError> {
    memory_tuning::tune_for_throughput();
    let progress = RefCell::new(Progress::new());
    let on_progress = |bytes, total| progress.borrow_mut().update(bytes, total);
    let restore = if is_replica { restore::restore_replica } else { restore::restore_with_progress };
    restore(config, source, &on_progress).map_err(CommandError::failed)
}

/// Reads [`BUMP`] and [`MARK`]. Returns `None` if kelson is to choose the amount.
pub(crate) fn parse_bump(matches: &Matches) -> Result<Option<u64>, String> {
    let parse = |number: &str| {
        let invalid = |_| format!("invalid value \"{number}\" for --bump-revision: expected a number of revisions");
        number.parse::<u64>().map_err(invalid)
    };
    let bump = matches.value(BUMP.name).map(parse).transpose()?;
    if bump.is_some_and(|bump| bump > 0) != matches.try_is_on(MARK.name)? {
        return Err("--bump-revision and --mark-compacted must be used together".to_owned());
    }
    Ok(bump)
}

fn parse_source(matches: &Matches) -> Result<Source, String> {
    let bump_revision = parse_bump(matches)?;
    let file = match (matches.value("from"), matches.value("at"), &matches.args[..]) {
        (Some(_), _, []) => PathBuf::new(),
        (Some(_), _, [file, ..]) => {
            let file = String::from_utf8_lossy(file);
            return Err(format!("--from and a snapshot file ({file}) are mutually exclusive"));
        }
        (None, Some(_), _) => return Err("--at requires --from".to_owned()),
        (None, None, _) => matches.single_arg("FILE")?.into(),
    };
    Ok(Source { file, skip_hash_check: matches.try_is_on("skip-hash-check")?, bump_revision })
}

/// Rejects a snapshot file that is given as backups, and the reverse.
fn check_kind_of_source(matches: &Matches, source: &Source) -> Result<(), String> {
    if let Some(from) = matches.value("from").filter(|from| Path::new(from).is_file()) {
        return Err(format!("{from} is a file: to restore a snapshot file, name it without --from"));
    }
    let name = source.file.to_string_lossy();
    if source.file.is_dir() || name.contains("://") && !source.file.exists() {
        return Err(format!("{name} is not a snapshot file: to restore continuous backups, use kelson restore --from"));
    }
    Ok(())
}

fn format_summary(restored: &Restored) -> String {
    let Restored { data_dir, revision, compact_revision, bump_revision, keys, leases, alarms, users, roles } = restored;
    let counts = [
        plural(keys, "key"),
        plural(leases, "lease"),
        plural(alarms, "alarm"),
        plural(users, "user"),
        plural(roles, "role"),
    ]
    .join(", ");
    let (dir, bump) =
        (data_dir.display(), describe_bump(revision.saturating_sub_unsigned(*bump_revision), *bump_revision));
    format!("Restored into {dir}: revision {revision}, compacted at {compact_revision}, {counts}\n{bump}")
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;

    fn source_of(args: &[&str]) -> Result<Source, String> {
        parse_source(&Matches::parse(&[&COMMAND], args.iter().map(OsString::from).collect()).unwrap())
    }

    #[test]
    fn bump_revision_and_mark_compacted_require_each_other() {
        assert_eq!(source_of(&["f", "--bump-revision", "5", "--mark-compacted"]).unwrap().bump_revision, Some(5));
        assert_eq!(source_of(&["f", "--bump-revision=0"]).unwrap().bump_revision, Some(0));
        assert_eq!(source_of(&["f"]).unwrap().bump_revision, None);
        for args in [&["f", "--bump-revision=5"][..], &["f", "--mark-compacted"]] {
            assert!(source_of(args).unwrap_err().contains("must be used together"), "{args:?}");
        }
        assert!(source_of(&["f", "--bump-revision=-1", "--mark-compacted"]).is_err());
    }

    #[test]
    fn source_is_either_file_or_backups() {
        assert_eq!(source_of(&["--from", "d", "--at=5"]).unwrap().file, PathBuf::new());
        assert!(source_of(&["f", "--from", "d"]).unwrap_err().contains("mutually exclusive"));
        assert!(source_of(&["f", "--at", "5"]).unwrap_err().contains("--from"));
        assert!(source_of(&[]).is_err());
    }
}

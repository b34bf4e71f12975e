//! Errors from opening or modifying a data directory. Operators see these messages at startup and
//! in the offline tools.

use std::io;
use std::path::{Path, PathBuf};

use super::{ETCD_DB, FORMAT};
use crate::storage::encryption;

/// The reason a data directory cannot be used. Each message gives the cause and the next step.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The path exists but is not a directory.
    #[error("{} is not a directory: choose another --data-dir", .0.display())]
    NotADirectory(PathBuf),
    /// Permission was denied, or the file system is read-only.
    #[error(
        "{} cannot be written ({source}): check its owner and permissions, and that its file system is not mounted \
         read-only",
        .dir.display()
    )]
    NotWritable {
        /// The directory.
        dir: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another process holds the lock.
    #[error(
        "{} is in use by another process{}: stop that process if it is still running, or choose another \
         directory",
        .dir.display(), .pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default()
    )]
    InUse {
        /// The directory.
        dir: PathBuf,
        /// The holder's PID, if the lock file records it.
        pid: Option<u32>,
    },
    /// The directory belongs to an etcd member.
    #[error(
        "{dir} is the data directory of an etcd member. To continue with its data, as the same member of the same \
         cluster, stop etcd and start kelson with --migrate-from-etcd (or KELSON_MIGRATE_FROM_ETCD=true); etcd's \
         data is kept. For a new cluster: `etcdctl snapshot save FILE`, then `kelson snapshot restore FILE \
         --data-dir NEW_DIRECTORY`",
        dir = .0.display()
    )]
    Etcd(PathBuf),
    /// A restore, export or migration into the directory has not finished.
    #[error(
        "{} is incomplete. If `kelson migrate` is populating it, complete the migration with --finish. If a restore \
         or an export was interrupted, move it and the contents of any --wal-dir away, and run that command again",
        .0.display()
    )]
    Restoring(PathBuf),
    /// A resync quarantined the corrupt data but did not finish replacing it.
    #[error(
        "the data in {} was corrupt, and the resync from the other members did not finish: start with \
         --resync-from-peers again",
        .0.display()
    )]
    Refetching(PathBuf),
    /// A newer release wrote the directory.
    #[error(
        "{} has format {found}, this version reads up to {FORMAT}: start the version that wrote it, or save a \
         snapshot with that version and restore it with `kelson snapshot restore`",
        .dir.display()
    )]
    Newer {
        /// The directory.
        dir: PathBuf,
        /// The directory's format version.
        found: u32,
    },
    /// The version file does not contain a valid number.
    #[error(
        "{} does not hold a format number: if the rest of the directory is intact, write \"{FORMAT}\" into the \
         file; otherwise restore a snapshot into a new directory",
        .0.display()
    )]
    BadVersion(PathBuf),
    /// The member exists, but its WAL directory does not.
    #[error(
        "{data_dir} has a member whose WAL should be in {log_dir}, but that directory does not exist: check \
         --wal-dir, and that its file system is mounted. If the WAL is lost, `kelson recover` salvages the \
         remaining state",
        data_dir = .data_dir.display(), log_dir = .log_dir.display()
    )]
    NoLog {
        /// The data directory.
        data_dir: PathBuf,
        /// The expected WAL directory.
        log_dir: PathBuf,
    },
    /// The member exists, but its WAL directory has no segments.
    #[error(
        "there is no WAL in {}, but the data directory shows that there was one: check --wal-dir, and that its \
         file system is mounted. If the WAL is lost, `kelson recover` salvages the remaining state",
        .0.display()
    )]
    EmptyLog(PathBuf),
    /// `--wal-dir` names the data directory.
    #[error(
        "--wal-dir and --data-dir are the same directory, {}: give the WAL a directory of its own, or omit --wal-dir",
        .0.display()
    )]
    SameDirectory(PathBuf),
    /// The WAL is in `member/log` instead of `--wal-dir`.
    #[error(
        "this member's WAL is in {own}, not in --wal-dir {log_dir} (member/wal is etcd's): move everything in {own} \
         into {log_dir}, or omit --wal-dir",
        own = .own.display(), log_dir = .log_dir.display()
    )]
    WalElsewhere {
        /// `member/log`.
        own: PathBuf,
        /// The value of `--wal-dir`.
        log_dir: PathBuf,
    },
    /// `--wal-dir` and the member each have a WAL, and the two are unrelated.
    #[error(
        "--wal-dir {log_dir} holds a different WAL from the one in {own}, which happens after a restore without \
         --wal-dir. To serve the restored data, empty {log_dir} and move everything in {own} into it, or omit \
         --wal-dir",
        own = .own.display(), log_dir = .log_dir.display()
    )]
    TwoWals {
        /// `member/log`, or etcd's `member/wal`.
        own: PathBuf,
        /// The value of `--wal-dir`.
        log_dir: PathBuf,
    },
    /// The WAL directory holds a kelson WAL, but `member/` holds no kelson member.
    #[error(
        "{log_dir} holds the WAL of a member that is not in {member}: check --data-dir, or that its file system is \
         mounted. If that member was removed, or replaced by a restore, move its files out of {log_dir}",
        member = .member.display(), log_dir = .log_dir.display()
    )]
    OrphanWal {
        /// `member/`.
        member: PathBuf,
        /// The WAL directory.
        log_dir: PathBuf,
    },
    /// The WAL or the state belongs to a different incarnation than `member/`.
    #[error(
        "{dir} belongs to a different member than {member}, or to the same member before or after a restore: put \
         this member's own directory there, or check --wal-dir and --data-dir",
        dir = .dir.display(), member = .member.display()
    )]
    Foreign {
        /// `member/`.
        member: PathBuf,
        /// The WAL directory or the state directory.
        dir: PathBuf,
    },
    /// Only one of `member/` and the WAL directory names an incarnation.
    #[error(
        "{file} is missing, so the WAL may be another member's or from before a restore: check --wal-dir, and move \
         every file when you move the WAL. If you are sure that it is this member's WAL, create that file, empty",
        file = .0.display()
    )]
    Unpaired(PathBuf),
    /// One member's files were copied over another's.
    #[error(
        "{} holds files of two members, because one was copied over the other: move member/ and the WAL away, then \
         copy or restore again",
        .0.display()
    )]
    Mixed(PathBuf),
    /// etcd's files are not the ones that kelson imported.
    #[error(
        "{dir} holds two different stores, kelson's and etcd's: {reason}. Choose one. To keep etcd's data, move \
         member/state and the *.log files of {log} elsewhere, remove every ffffffffffffffff-ffffffffffffffff.wal, and \
         start with --migrate-from-etcd. To keep kelson's data, move the files in member/snap and all *.wal files \
         elsewhere",
        dir = .data_dir.display(), log = .log_dir.display()
    )]
    TwoStores {
        /// The data directory.
        data_dir: PathBuf,
        /// The directory of kelson's WAL.
        log_dir: PathBuf,
        /// A description of the difference.
        reason: String,
    },
    /// kelson's guard file is among etcd's files, but kelson's data is missing.
    #[error(
        "kelson has served here since etcd last did, but its WAL and state are missing from {member}: put them \
         back. To continue with etcd's older data instead, remove {guard}",
        member = .member.display(), guard = .guard.display()
    )]
    Superseded {
        /// `member/`.
        member: PathBuf,
        /// The guard file.
        guard: PathBuf,
    },
    /// The two directories that make up an etcd member were removed.
    #[error(
        "member/snap and member/wal were removed from {dir}, which empties etcd, but kelson's data is still there. To \
         start empty, remove {dir}/member. To keep the data, create the directory {dir}/member/snap",
        dir = .0.display()
    )]
    HalfRemoved(PathBuf),
    /// The directory contains only `member/snap/db`.
    #[error(
        "{db} is a snapshot or a database without a WAL: check --wal-dir, or move the file elsewhere and run `kelson \
         snapshot restore FILE --data-dir {dir}`, with --skip-hash-check if it is a copy of a database",
        db = .0.join(ETCD_DB).display(), dir = .0.display()
    )]
    BareDatabase(PathBuf),
    /// A member's files are one level above or below `member/`.
    #[error(
        "{found} holds a member's files, but they belong in {expected}: move them there. If --data-dir names a \
         member/ directory, set it to the parent instead. To start empty, move them elsewhere. A snap, member or \
         identity there that this user may not read also counts as such a file",
        found = .found.display(), expected = .expected.display()
    )]
    Misplaced {
        /// The directory that has the files.
        found: PathBuf,
        /// The `member/` of the configured data directory.
        expected: PathBuf,
    },
    /// No copy of the identity can be read, or the copies differ.
    #[error(
        "{file} is corrupt or differs from its copy: if one of the two is intact, remove the other. Otherwise restore \
         this member from a backup, or use `kelson recover`",
        file = .0.display()
    )]
    BadIdentity(PathBuf),
    /// The directory holds no kelson member or, for an import, no etcd member.
    #[error("{} is not a member's data directory", .0.display())]
    NoMember(PathBuf),
    /// The member's encryption keys are unavailable.
    #[error("{}: {source}", .data_dir.display())]
    Encryption {
        /// The member's directory.
        data_dir: PathBuf,
        /// Identifies the key and the cause.
        source: encryption::Error,
    },
    /// Any other I/O error.
    #[error("cannot {what} {}: {source}", .path.display())]
    Io {
        /// The failed operation, as a verb.
        what: &'static str,
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl Error {
    /// Returns true if a write failed for lack of space.
    pub(super) fn is_disk_full(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
    }
}

/// Returns a `map_err` closure that adds the operation and path to an I/O error.
pub(super) fn io_error<'a>(operation: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> Error + 'a {
    move |source| match source.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            Error::NotWritable { dir: path.to_owned(), source }
        }
        io::ErrorKind::NotADirectory => Error::NotADirectory(path.to_owned()),
        _ => Error::Io { what: operation, path: path.to_owned(), source },
    }
}

//! `kelson snapshot save|status|hashkv|restore|export`: kelson's equivalents of the snapshot
//! commands in `etcdctl` and `etcdutl`.
//!
//! Each command has a submodule. Restore and export are implemented in the library.

pub(crate) mod export;
pub(crate) mod hashkv;
pub(crate) mod output;
pub(crate) mod restore;
pub(crate) mod save;
mod single_member;
pub(crate) mod status;

use crate::args::{Command, exit};

/// The `snapshot` command group.
pub(crate) const GROUP: Command = Command {
    name: "snapshot",
    usage: "COMMAND",
    long: "Saves, inspects and restores snapshots. The files use etcd's format, so kelson and etcd's tools can
read each other's snapshots.",
    example: "  From etcd to kelson, with the same keys and leases:
    etcdctl snapshot save backup.db
    kelson snapshot restore backup.db --data-dir /var/lib/kelson
    kelson --data-dir /var/lib/kelson
  From kelson to etcd:
    kelson snapshot save backup.db
    kelson export etcd-data-dir backup.db --data-dir /var/lib/etcd
    etcd --data-dir /var/lib/etcd",
    commands: &[
        &save::COMMAND,
        &status::COMMAND,
        &hashkv::COMMAND,
        &restore::COMMAND,
        &Command { name: "export", ..export::COMMAND },
    ],
    usage_exit_code: exit::USAGE,
    ..Command::EMPTY
};

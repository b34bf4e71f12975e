//! The shell commands that startup suggests when it may not repair a member by itself.

use std::path::Path;

use kelson_base::config::Config;
use kelson_base::shell::shell_quote;

/// Gives a member that has lost its data a new ID.
pub(super) const REPLACE_MEMBER: &str = "remove the member from its cluster (etcdctl member remove), add it again \
    (etcdctl member add), and start it with the --initial-cluster and --initial-cluster-state=existing that etcdctl \
    prints. If that cluster has lost its quorum, start all its members with --restore-from=survivor instead";

/// Removes the file `name` of the data directory.
pub(super) fn remove_file(config: &Config, name: &str) -> String {
    format!("`rm {}`", quote(&config.data_dir.clone().unwrap_or_default().join(name)))
}

/// Declares the member's missing volume lost, which allows `--self-heal` to repair it.
pub(super) fn declare_lost(marker: &Path) -> String {
    format!("`touch {}`", quote(marker))
}

/// Moves the member's files aside.
pub(super) fn set_aside(config: &Config) -> String {
    let member = member_dir(config);
    let wal = wal_files(config).map(|files| format!("mkdir -p {member}/log && mv {files} {member}/log && "));
    format!("`{}mv {member} {member}.old-$(date +%s)`", wal.unwrap_or_default())
}

/// Deletes the member's files.
pub(super) fn delete(config: &Config) -> String {
    format!("`rm -r {}{}`", member_dir(config), wal_files(config).map(|files| format!(" {files}")).unwrap_or_default())
}

fn member_dir(config: &Config) -> String {
    quote(&config.data_dir.clone().unwrap_or_default().join("member"))
}

/// Returns patterns for the segments and the label in `--wal-dir`, which may hold other files too.
fn wal_files(config: &Config) -> Option<String> {
    config.wal_dir.as_deref().map(quote).map(|dir| format!("{dir}/0?????????.* {dir}/wal-of-*"))
}

fn quote(path: &Path) -> String {
    shell_quote(&std::path::absolute(path).as_deref().unwrap_or(path).to_string_lossy())
}

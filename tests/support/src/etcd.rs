//! Finds etcd's binaries, for the tests that compare kelson with them.

use std::path::PathBuf;

/// Returns `$KELSON_PEERS`, or else `~/.cache/kelson-peers`.
pub fn search_dir() -> PathBuf {
    let default = || PathBuf::from(std::env::var_os("HOME").unwrap_or_default()).join(".cache/kelson-peers");
    std::env::var_os("KELSON_PEERS").map_or_else(default, PathBuf::from)
}

/// Returns the path of one of etcd's binaries, if it is installed.
pub fn etcd_tool(name: &str) -> Option<PathBuf> {
    Some(search_dir().join(name)).filter(|path| path.is_file())
}

/// Returns the directory with etcd's binaries, or prints a skip notice if one is missing.
pub fn etcd_dir() -> Option<PathBuf> {
    if ["etcd", "etcdctl", "etcdutl"].iter().all(|name| etcd_tool(name).is_some()) {
        return Some(search_dir());
    }
    println!("skipped: no etcd, etcdctl, etcdutl in {}", search_dir().display());
    println!(
        "take them from https://github.com/etcd-io/etcd/releases/tag/v3.7.5 and set KELSON_PEERS to their directory"
    );
    None
}

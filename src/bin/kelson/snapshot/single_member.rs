//! Warns when `restore` makes a single-member cluster that the operator may not expect.

use std::path::Path;

use kelson::internal::storage::etcd_snapshot::SnapshotReader;

use crate::args::Matches;

/// Warns if `--initial-cluster` is missing, although the snapshot `file` lists several members.
pub fn warn_if_unintended(matches: &Matches, file: &Path) {
    if matches.value("initial-cluster").is_some() {
        return;
    }
    let members = file.is_file().then(|| SnapshotReader::open(file).and_then(|file| file.members()));
    let is_suspect = match members {
        Some(Ok(members)) if !members.is_empty() => members.len() > 1,
        // The members of a backup are not known yet, and the restore reports an unreadable file.
        _ => ["name", "initial-advertise-peer-urls"].iter().any(|flag| matches.value(flag).is_some()),
    };
    if is_suspect {
        eprintln!(
            "warning: without --initial-cluster, this member becomes the only member of its cluster, whatever flags \
             it starts with. To restore several members, give each restore the same --initial-cluster"
        );
    }
}

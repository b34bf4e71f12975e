//! Warns when `restore` makes a single-member cluster that the operator may not expect.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use kelson::config::Encryption;
use kelson::internal::storage::etcd_snapshot::SnapshotReader;
use kelson::internal::storage::fs::encrypted::disk_for;

use crate::args::Matches;

/// Returns the number of members that a snapshot file lists, or `None` if that is unknown.
pub fn count_members(file: &Path, encryption: &Encryption) -> Option<usize> {
    // A device, such as a terminal, would ask for the keys again.
    let is_device = |path: &PathBuf| path.metadata().is_ok_and(|file| file.file_type().is_char_device());
    if encryption.key_file.as_ref().is_some_and(is_device) {
        return None;
    }
    let disk = disk_for(encryption).ok()?;
    let reader = SnapshotReader::open_on(&*disk, file).ok()?;
    Some(reader.members().ok()?.len()).filter(|&count| count > 0)
}

/// Warns if `--initial-cluster` is missing, although the source had several members. If their number
/// is unknown, the flags of one member count as a sign of several.
pub fn warn_if_unintended(matches: &Matches, member_count: Option<usize>) {
    let names_member = ["name", "initial-advertise-peer-urls"].iter().any(|flag| matches.value(flag).is_some());
    if matches.value("initial-cluster").is_none() && member_count.map_or(names_member, |count| count > 1) {
        eprintln!(
            "warning: without --initial-cluster, this member becomes the only member of its cluster, whatever flags \
             it starts with. To restore several members, give each restore the same --initial-cluster"
        );
    }
}

//! Keeps `restore` from turning each member of a cluster into a cluster of its own.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use kelson_base::config::Encryption;
use kelson_store::storage::etcd_snapshot::SnapshotReader;
use kelson_store::storage::fs::encrypted::disk_for;

use crate::args::Matches;

/// Returns true if a snapshot file may list several members. An unreadable file lists none, because
/// the restore reports its error.
pub(crate) fn may_list_several(file: &Path, encryption: &Encryption) -> bool {
    // A device, such as a terminal, would ask for the keys again.
    let is_device = |path: &PathBuf| path.metadata().is_ok_and(|file| file.file_type().is_char_device());
    let read_members = || SnapshotReader::open_on(&*disk_for(encryption).ok()?, file).ok()?.members().ok();
    encryption.key_file.as_ref().is_some_and(is_device) || read_members().is_some_and(|members| members.len() > 1)
}

/// Rejects the flags of one member without `--initial-cluster`, as etcdutl does, but only if the source
/// had several members.
pub(crate) fn reject_split(matches: &Matches, had_several_members: impl FnOnce() -> bool) -> Result<(), String> {
    let names_member = ["name", "initial-advertise-peer-urls"].iter().any(|flag| matches.value(flag).is_some());
    if names_member && matches.value("initial-cluster").is_none_or(str::is_empty) && had_several_members() {
        return Err("missing flag --initial-cluster: without it, each restored member becomes a separate cluster. \
                    List all members of the new cluster in it, even if there is only one"
            .to_owned());
    }
    Ok(())
}

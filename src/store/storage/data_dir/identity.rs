//! Stores the member ID and cluster ID. There are two copies, because nothing else on disk
//! identifies the member.
//!
//! ```text
//! {"member_id": "8e9e05c52164694d", "cluster_id": "cdf818194e3a8c32"}
//! ```

use serde::{Deserialize, Serialize};

use super::error::io_error;
use super::{DataDir, Error, IDENTITY, Paths, kind};
use crate::storage::fs::{self, Disk};

/// The IDs in hexadecimal, as etcd prints them.
#[derive(Serialize, Deserialize)]
struct IdentityFile {
    member_id: String,
    cluster_id: String,
}

impl DataDir {
    /// Returns `(member ID, cluster ID)`, or `None` if they are not assigned yet or the directory
    /// comes from a release that did not store them. Writes nothing.
    pub fn ids(&self) -> Result<Option<(u64, u64)>, Error> {
        read(&*self.disk, &self.paths)
    }

    /// Returns the member ID from [`DataDir::ids`].
    pub fn member_id(&self) -> Result<Option<u64>, Error> {
        Ok(self.ids()?.map(|(member_id, _)| member_id))
    }

    /// Durably records the IDs.
    pub fn set_ids(&self, member_id: u64, cluster_id: u64) -> Result<(), Error> {
        let identity = IdentityFile { member_id: format!("{member_id:x}"), cluster_id: format!("{cluster_id:x}") };
        let text = serde_json::to_vec_pretty(&identity).expect("two strings serialize to JSON");
        for path in IDENTITY.map(|name| self.paths.member.join(name)) {
            if !fs::read(&*self.disk, &path).is_ok_and(|existing| existing == text) {
                fs::replace(&*self.disk, &path, &text).map_err(io_error("write", &path))?;
            }
        }
        Ok(())
    }

    /// Rewrites a missing or corrupt copy from the other.
    pub(super) fn repair_identity(&self) -> Result<(), Error> {
        self.ids()?.map_or(Ok(()), |(member_id, cluster_id)| self.set_ids(member_id, cluster_id))
    }
}

/// See [`DataDir::ids`].
pub(super) fn read(disk: &dyn Disk, paths: &Paths) -> Result<Option<(u64, u64)>, Error> {
    let mut copies = Vec::new();
    for path in IDENTITY.map(|name| paths.member.join(name)) {
        if kind(disk, &path)?.is_some() {
            copies.push(decode(&fs::read(disk, &path).map_err(io_error("read", &path))?));
        }
    }
    match copies[..] {
        [] => Ok(None),
        [Some(ids)] | [Some(ids), None] | [None, Some(ids)] => Ok(Some(ids)),
        [Some(ids), Some(copy)] if ids == copy => Ok(Some(ids)),
        _ => Err(Error::BadIdentity(paths.member.join(IDENTITY[0]))),
    }
}

/// Returns the member ID and the cluster ID in an identity file.
pub(super) fn decode(text: &[u8]) -> Option<(u64, u64)> {
    let identity: IdentityFile = serde_json::from_slice(text).ok()?;
    let id = |text: &str| u64::from_str_radix(text, 16).ok();
    id(&identity.member_id).zip(id(&identity.cluster_id))
}

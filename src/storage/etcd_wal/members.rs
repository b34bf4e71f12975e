//! Who was in the cluster, as etcd's Raft had it: the members in the newest snapshot file beside the database, and the changes that
//! the log holds behind that. etcd itself goes by these up to 3.5; its database is not always told (`server::migrate` says of what).
//!
//! ```text
//! member/snap/<term>-<index>.snap    both as 16 hex digits: of the last entry in it
//! file := snappb.Snapshot{crc: CRC-32C of data, data: raftpb.Snapshot{data: JSON}}
//! JSON := the store of etcd's version 2, a tree in which /0/members/<id>/raftAttributes is a member
//! ```

use std::path::Path;

use bytes::Bytes;
use prost::Message;
use serde_json::Value;

use super::message::Entry;
use crate::storage::etcd_snapshot::{Error, Member, io_error};
use crate::storage::fs::{self, Disk};

const SUFFIX: &str = ".snap";
/// Where the members are in the tree.
const MEMBERS: &str = "/Root/Children/0/Children/members/Children";
/// Where one member has its URLs, and whether it votes.
const ATTRIBUTES: &str = "/Children/raftAttributes/Value";

/// See the module.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Members {
    /// Those in the snapshot; nobody where there is none.
    pub initial: Vec<Member>,
    /// What has changed since, as entries of kind [`Entry::CHANGE`].
    pub changes: Vec<Entry>,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct SnapFile {
    #[prost(uint32, optional, tag = "1")]
    crc: Option<u32>,
    #[prost(bytes = "bytes", optional, tag = "2")]
    data: Option<Bytes>,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct RaftSnapshot {
    #[prost(bytes = "bytes", optional, tag = "1")]
    data: Option<Bytes>,
}

impl Members {
    /// Up to entry `until`.
    ///
    /// # Errors
    /// [`Error`]; [`Error::Corrupt`] also when the log does not lead from the snapshot to that entry.
    pub fn read(disk: &dyn Disk, snap_dir: &Path, wal_dir: &Path, until: u64) -> Result<Self, Error> {
        let (after, initial) = newest_snapshot(disk, snap_dir, until)?;
        let mut changes = super::read_conf_changes(disk, wal_dir, after, until)?;
        changes.retain(|change| change.index.unwrap_or_default() <= until);
        Ok(Self { initial, changes })
    }
}

/// The last entry in the newest file that is whole and does not go beyond `until`, and its members; 0 and nobody without one.
fn newest_snapshot(disk: &dyn Disk, dir: &Path, until: u64) -> Result<(u64, Vec<Member>), Error> {
    let names = disk.read_dir(dir).map_err(io_error("read", dir))?;
    let mut files: Vec<((u64, u64), String)> =
        names.into_iter().filter_map(|name| Some((parse_name(&name)?, name))).collect();
    files.retain(|((_, index), _)| *index <= until);
    files.sort();
    for ((_, index), name) in files.into_iter().rev() {
        let path = dir.join(name);
        let bytes = fs::read(disk, &path).map_err(io_error("read", &path))?;
        // As etcd does it, the one before takes the place of one that is damaged.
        if let Some(members) = decode(bytes.into()) {
            return Ok((index, members));
        }
    }
    Ok((0, Vec::new()))
}

/// Term and index in a file's name; `None` if it is no snapshot's.
fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (term, index) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    Some((u64::from_str_radix(term, 16).ok()?, u64::from_str_radix(index, 16).ok()?))
}

/// The members in a file; `None` if it is damaged, or has none.
fn decode(file: Bytes) -> Option<Vec<Member>> {
    let SnapFile { crc, data } = SnapFile::decode(file).ok()?;
    let data = data.filter(|data| crc32c::crc32c(data) == crc.unwrap_or_default())?;
    let tree = RaftSnapshot::decode(data).ok()?.data?;
    let tree: Value = serde_json::from_slice(&tree).ok()?;
    let members = tree.pointer(MEMBERS)?.as_object()?.iter().map(|(id, member)| {
        let attributes = member.pointer(ATTRIBUTES)?.as_str()?;
        let parsed: Member = serde_json::from_str(attributes).ok()?;
        Some(Member { id: u64::from_str_radix(id, 16).ok()?, ..parsed })
    });
    members.collect()
}

/// A file with these members, as etcd writes it.
#[cfg(test)]
pub fn encode(members: &[Member]) -> Vec<u8> {
    let members = members.iter().map(|member| {
        let attributes = serde_json::json!({ "peerURLs": member.peer_urls, "isLearner": member.is_learner });
        let leaf = serde_json::json!({ "Children": { "raftAttributes": { "Value": attributes.to_string() } } });
        (format!("{:x}", member.id), leaf)
    });
    let members: serde_json::Map<String, Value> = members.collect();
    let tree =
        serde_json::json!({ "Root": { "Children": { "0": { "Children": { "members": { "Children": members } } } } } });
    let data: Bytes = RaftSnapshot { data: Some(tree.to_string().into()) }.encode_to_vec().into();
    SnapFile { crc: Some(crc32c::crc32c(&data)), data: Some(data) }.encode_to_vec()
}

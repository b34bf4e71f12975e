//! Recovers the membership as etcd's Raft layer saw it: the members in the newest `.snap` file,
//! plus the later configuration changes in the WAL. Up to etcd 3.5 these are authoritative, and the
//! database can be out of date. See `bootstrap::etcd_import`.
//!
//! ```text
//! member/snap/<term>-<index>.snap    16 hex digits each, of the snapshot's last entry
//! file := snappb.Snapshot{crc: CRC-32C of data, data: raftpb.Snapshot{data: JSON, metadata}}
//! JSON := etcd's v2 store, with each member at /0/members/<id>/raftAttributes
//! ```

use std::path::Path;

use bytes::Bytes;
use prost::Message;
use serde_json::{Value, json};

use super::message::{ConfState, Entry, Snapshot};
use crate::storage::etcd_snapshot::{Error, Member, io_error};
use crate::storage::fs::{self, Disk};

const SUFFIX: &str = ".snap";
/// JSON pointer to the members in the v2 store.
const MEMBERS: &str = "/Root/Children/0/Children/members/Children";
/// JSON pointer, relative to a member, to its peer URLs and learner flag.
const ATTRIBUTES: &str = "/Children/raftAttributes/Value";

/// An initial membership and the changes to apply to it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Members {
    /// The members in the snapshot. Empty if there is no snapshot.
    pub initial: Vec<Member>,
    /// The [`Entry::CONF_CHANGE`] entries after the snapshot.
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
    #[prost(message, optional, tag = "2")]
    metadata: Option<SnapshotMetadata>,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct SnapshotMetadata {
    #[prost(message, optional, tag = "1")]
    conf_state: Option<ConfState>,
    #[prost(uint64, optional, tag = "2")]
    index: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    term: Option<u64>,
}

impl Members {
    /// Reads the membership history through index `until`.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption, or if the WAL does not cover the entries from the
    /// snapshot through `until`.
    pub fn read(disk: &dyn Disk, snap_dir: &Path, wal_dir: &Path, until: u64) -> Result<Self, Error> {
        let (after, initial) = newest_snapshot(disk, snap_dir, until, members)?;
        let mut changes = super::read_conf_changes(disk, wal_dir, after, until)?;
        changes.retain(|change| change.index.unwrap_or_default() <= until);
        Ok(Self { initial, changes })
    }
}

/// Returns the index of the newest intact snapshot at or before `until`, and what `extract` finds
/// in its v2 store. Without one, returns 0 and nothing.
pub(super) fn newest_snapshot<T>(
    disk: &dyn Disk,
    dir: &Path,
    until: u64,
    extract: fn(&Value) -> Option<Vec<T>>,
) -> Result<(u64, Vec<T>), Error> {
    let names = disk.read_dir(dir).map_err(io_error("read", dir))?;
    let mut files: Vec<((u64, u64), String)> =
        names.into_iter().filter_map(|name| Some((parse_name(&name)?, name))).collect();
    files.retain(|((_, index), _)| *index <= until);
    files.sort();
    for ((_, index), name) in files.into_iter().rev() {
        let path = dir.join(name);
        let bytes = fs::read(disk, &path).map_err(io_error("read", &path))?;
        // Like etcd, fall back to an older snapshot if this one is corrupt.
        if let Some(items) = decode(bytes.into()).as_ref().and_then(extract) {
            return Ok((index, items));
        }
    }
    Ok((0, Vec::new()))
}

/// Parses a snapshot's file name into its term and index.
fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (term, index) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    Some((u64::from_str_radix(term, 16).ok()?, u64::from_str_radix(index, 16).ok()?))
}

/// Decodes the v2 store of a snapshot file. Returns `None` if the file is corrupt.
fn decode(file: Bytes) -> Option<Value> {
    let SnapFile { crc, data } = SnapFile::decode(file).ok()?;
    let data = data.filter(|data| crc32c::crc32c(data) == crc.unwrap_or_default())?;
    let tree = RaftSnapshot::decode(data).ok()?.data?;
    serde_json::from_slice(&tree).ok()
}

/// Returns the members in a v2 store, or `None` if it has no member list.
fn members(tree: &Value) -> Option<Vec<Member>> {
    let members = tree.pointer(MEMBERS)?.as_object()?.iter().map(|(id, member)| {
        let attributes = member.pointer(ATTRIBUTES)?.as_str()?;
        let parsed: Member = serde_json::from_str(attributes).ok()?;
        Some(Member { id: u64::from_str_radix(id, 16).ok()?, ..parsed })
    });
    members.collect()
}

/// Returns the name and contents of a snapshot file with these members. etcd before 3.7 needs one
/// to start from a WAL that lacks the first entries.
pub fn snap_file(members: &[Member], position: &Snapshot) -> (String, Vec<u8>) {
    let directory = |path: &str, children: Value| json!({ "Path": path, "Children": children });
    let members = members.iter().map(|member| {
        let path = format!("/0/members/{:x}", member.id);
        let leaf = |name: &str, value: Value| json!({ "Path": format!("{path}/{name}"), "Value": value.to_string() });
        let raft = leaf("raftAttributes", json!({ "peerURLs": member.peer_urls, "isLearner": member.is_learner }));
        let name = leaf("attributes", json!({ "name": member.name }));
        (format!("{:x}", member.id), directory(&path, json!({ "raftAttributes": raft, "attributes": name })))
    });
    let cluster = directory("/0", json!({ "members": directory("/0/members", members.collect()) }));
    let tree = json!({ "Root": directory("/", json!({ "0": cluster, "1": directory("/1", json!({})) })) });
    let name = format!("{:016x}-{:016x}{SUFFIX}", position.term(), position.index());
    (name, encode_tree(&tree, position))
}

/// Encodes a snapshot file with these members and no position.
pub fn encode(members: &[Member]) -> Vec<u8> {
    snap_file(members, &Snapshot::default()).1
}

pub(super) fn encode_tree(tree: &Value, position: &Snapshot) -> Vec<u8> {
    let Snapshot { conf_state, index, term } = position.clone();
    let metadata = Some(SnapshotMetadata { conf_state, index, term });
    let data: Bytes = RaftSnapshot { data: Some(tree.to_string().into()), metadata }.encode_to_vec().into();
    SnapFile { crc: Some(crc32c::crc32c(&data)), data: Some(data) }.encode_to_vec()
}

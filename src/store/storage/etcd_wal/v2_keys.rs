//! Counts the keys of etcd's v2 API, so that the import does not leave them behind unasked. They
//! are not in the database: etcd rebuilds them from the newest `.snap` file and the WAL.

use std::collections::BTreeSet;
use std::path::Path;

use prost::Message;
use serde_json::Value;

use super::members::newest_snapshot;
use super::message::Entry;
use crate::storage::etcd_snapshot::Error;
use crate::storage::fs::Disk;

/// The directory of the clients' keys. etcd keeps its membership in `/0`.
const KEYS_PREFIX: &str = "/1/";

/// The fields of `etcdserverpb.Request` that decide whether a key exists afterwards.
#[derive(Clone, PartialEq, Message)]
struct Request {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(bytes, tag = "3")]
    path: Vec<u8>,
    #[prost(bool, tag = "5")]
    is_dir: bool,
    #[prost(bytes, tag = "6")]
    prev_value: Vec<u8>,
    #[prost(uint64, tag = "7")]
    prev_index: u64,
    #[prost(bool, tag = "8")]
    must_exist: bool,
    #[prost(bool, tag = "12")]
    is_recursive: bool,
}

/// Returns the number of v2 keys, given the WAL's `commit` index. It errs on the high side: after
/// the snapshot, it ignores TTLs, conditional deletes and the names of in-order keys.
///
/// # Errors
/// Fails on I/O errors or corruption, or if the WAL does not reach back to the snapshot.
pub fn count_v2_keys(disk: &dyn Disk, snap_dir: &Path, wal_dir: &Path, commit: u64) -> Result<usize, Error> {
    let (after, keys) = newest_snapshot(disk, snap_dir, commit, |tree| Some(leaves(&tree["Root"]["Children"]["1"])))?;
    let mut keys = BTreeSet::from_iter(keys);
    for entry in super::read_filtered(disk, wal_dir, after, |entry| decode(entry).is_some())?.entries {
        let Some(request) = decode(&entry) else { continue };
        let path = String::from_utf8_lossy(&request.path).into_owned();
        let is_conditional = !request.prev_value.is_empty() || request.prev_index > 0;
        match request.method.as_str() {
            "PUT" if !request.is_dir && !is_conditional && !request.must_exist => keys.extend([path]),
            "POST" if !request.is_dir => keys.extend([format!("{path}/entry {}", entry.index.unwrap_or_default())]),
            "DELETE" if !is_conditional => {
                keys.remove(&path);
                if request.is_recursive && path.starts_with(KEYS_PREFIX) {
                    // `0` is the character after `/`.
                    keys.extract_if(format!("{path}/")..format!("{path}0"), |_| true).for_each(drop);
                }
            }
            _ => {}
        }
    }
    Ok(keys.iter().filter(|key| key.starts_with(KEYS_PREFIX)).count())
}

/// Returns the entry's v2 request, if it has one.
fn decode(entry: &Entry) -> Option<Request> {
    let data = entry.data.clone().filter(|_| entry.kind.unwrap_or_default() == 0)?;
    Request::decode(data).ok().filter(|request| !request.method.is_empty())
}

/// Returns the paths of the keys under a node of the v2 store. Only a directory has `Children`.
fn leaves(node: &Value) -> Vec<String> {
    match node["Children"].as_object() {
        Some(children) => children.values().flat_map(leaves).collect(),
        None => node["Path"].as_str().map(str::to_owned).into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::storage::etcd_wal::{FIRST_FILE, HardState, Snapshot, encode, members};
    use crate::storage::fs::{self, SimDisk};

    #[test]
    fn keys_of_the_snapshot_and_the_wal_are_counted_once() {
        let (disk, dir) = (SimDisk::new(), Path::new("/"));
        let requests = [
            ("PUT", "/1/old"),
            ("PUT", "/0/version"),
            ("PUT", "/1/a"),
            ("PUT", "/1/a"),
            ("POST", "/1/queue"),
            ("PUT", "/1/d/x"),
            ("PUT", "/1/dd"),
            ("DELETE", "/1/d"),
            ("QGET", "/1/read"),
        ];
        let entries = (1..).zip(requests).map(|(index, (method, path))| {
            let request =
                Request { method: method.into(), path: path.into(), is_recursive: true, ..Request::default() };
            Entry { kind: Some(0), term: Some(1), index: Some(index), data: Some(request.encode_to_vec().into()) }
        });
        let wal = encode(1, 1, &entries.collect::<Vec<_>>(), HardState::default(), &Snapshot::default());
        fs::replace(&disk, &dir.join(FIRST_FILE), &wal).unwrap();
        assert_eq!(count_v2_keys(&disk, dir, dir, 9).unwrap(), 4);

        let key = |path: &str| json!({ "Path": path, "Children": null });
        let empty = json!({ "Path": "/1/e", "Children": {} });
        let keys = json!({ "a": key("/1/a"), "b": key("/1/b"), "c": key("/1/c"), "e": empty });
        let snapshot = members::encode_tree(
            &json!({ "Root": { "Children": { "1": { "Children": keys } } } }),
            &Snapshot::default(),
        );
        fs::replace(&disk, &dir.join("0000000000000001-0000000000000001.snap"), &snapshot).unwrap();
        assert_eq!(count_v2_keys(&disk, dir, dir, 9).unwrap(), 5);
    }
}

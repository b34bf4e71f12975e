//! An etcd member's own database, written anew: smaller, or for another version of etcd.

use std::path::Path;

use super::{Bucket, Error, HASH_BYTES, STORAGE_VERSION_KEY, SnapshotReader, SnapshotWriter, io};
use crate::storage::fs::{Disk, Open, RealDisk};

/// Writes the database of an etcd member that does not run anew, without the pages that are free in it. `version` takes
/// the place of the one that it says it is of; an empty one is none, as before etcd 3.6.
///
/// # Errors
/// [`Error`]; the file is as it was then, or whole and anew, with a snapshot's hash still behind it.
pub fn rewrite(path: &Path, version: Option<&str>) -> Result<(), Error> {
    let (from, mut to) = (SnapshotReader::open(path)?, SnapshotWriter::create(path)?);
    for name in from.buckets()? {
        let Some(mut entries) = from.bucket_named(&name)? else { continue };
        let version = version.filter(|_| name == Bucket::Meta.name().as_bytes());
        if let Some(version) = version {
            let mut kept = Vec::new();
            while let Some((key, value)) = entries.advance()? {
                kept.push((key.to_vec(), value.to_vec()));
            }
            kept.retain(|(key, _)| key != STORAGE_VERSION_KEY);
            if !version.is_empty() {
                kept.push((STORAGE_VERSION_KEY.to_vec(), version.as_bytes().to_vec()));
            }
            to.sorted(Bucket::Meta, kept)?;
            continue;
        }
        to.bolt().start(&name)?;
        while let Some((key, value)) = entries.advance()? {
            to.put(key, value)?;
        }
    }
    let bytes = to.finish()?.bytes - HASH_BYTES;
    // What is behind the image is for snapshots.
    let cut = RealDisk.open(path, Open::Write).and_then(|file| file.set_len(bytes).and_then(|()| file.sync_all()));
    cut.map_err(io("truncate", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_is_kept_but_the_version() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        let snapshot = include_bytes!("../../../tests/fixtures/etcd-3.7.3.snapshot");
        std::fs::write(&path, &snapshot[..snapshot.len() - HASH_BYTES as usize]).unwrap();
        let hash = || SnapshotReader::open(&path).unwrap().hash_kv(0).unwrap();
        let (before, version) = (hash(), || SnapshotReader::open(&path).unwrap().meta().unwrap().storage_version);
        for (said, expected) in [(None, "3.7.0"), (Some("3.6.0"), "3.6.0"), (Some(""), ""), (Some("3.7.0"), "3.7.0")] {
            rewrite(&path, said).unwrap();
            assert_eq!((hash(), version().as_str()), (before, expected));
            assert!(!SnapshotReader::open(&path).unwrap().has_hash());
        }
    }
}

//! Rewrites an etcd member's database offline, to defragment it or to change its storage version.

use std::path::Path;

use super::{Bucket, Error, HASH_BYTES, STORAGE_VERSION_KEY, SnapshotReader, SnapshotWriter, io_error};
use crate::storage::fs::{Disk, OpenMode, RealDisk};

/// Rewrites the database of a stopped etcd member without its free pages. `version`, if given,
/// replaces the storage version. An empty string removes it, as before etcd 3.6.
///
/// # Errors
/// After an error, the file is either unchanged, or completely rewritten but still followed by a
/// snapshot hash.
pub fn rewrite(path: &Path, version: Option<&str>) -> Result<(), Error> {
    let (reader, mut writer) = (SnapshotReader::open(path)?, SnapshotWriter::create(path)?);
    for name in reader.buckets()? {
        let Some(mut entries) = reader.bucket_named(&name)? else { continue };
        let version = version.filter(|_| name == Bucket::Meta.name().as_bytes());
        if let Some(version) = version {
            let mut meta_entries = Vec::new();
            while let Some((key, value)) = entries.advance()? {
                meta_entries.push((key.to_vec(), value.to_vec()));
            }
            meta_entries.retain(|(key, _)| key != STORAGE_VERSION_KEY);
            if !version.is_empty() {
                meta_entries.push((STORAGE_VERSION_KEY.to_vec(), version.as_bytes().to_vec()));
            }
            writer.write_sorted(Bucket::Meta, meta_entries)?;
            continue;
        }
        writer.bolt().start_bucket(&name)?;
        while let Some((key, value)) = entries.advance()? {
            writer.put(key, value)?;
        }
    }
    let bytes = writer.finish()?.bytes - HASH_BYTES;
    // Only snapshots have a trailing hash.
    let truncated =
        RealDisk.open(path, OpenMode::Write).and_then(|file| file.set_len(bytes).and_then(|()| file.sync_all()));
    truncated.map_err(io_error("truncate", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewrite_changes_only_the_storage_version() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        let snapshot = include_bytes!("../../../../tests/fixtures/etcd-3.7.3.snapshot");
        std::fs::write(&path, &snapshot[..snapshot.len() - HASH_BYTES as usize]).unwrap();
        let hash = || SnapshotReader::open(&path).unwrap().hash_kv(0).unwrap();
        let (before, version) = (hash(), || SnapshotReader::open(&path).unwrap().meta().unwrap().storage_version);
        for (requested, expected) in
            [(None, "3.7.0"), (Some("3.6.0"), "3.6.0"), (Some(""), ""), (Some("3.7.0"), "3.7.0")]
        {
            rewrite(&path, requested).unwrap();
            assert_eq!((hash(), version().as_str()), (before, expected));
            assert!(!SnapshotReader::open(&path).unwrap().has_hash());
        }
    }
}

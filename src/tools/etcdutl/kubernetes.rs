//! Recognizes the snapshots of a Kubernetes cluster, whose revision `etcdutl snapshot restore` bumps.

use std::path::Path;

use kelson_base::proto::Fields;
use kelson_store::storage::etcd_snapshot::{Bucket, Error, SnapshotReader};

/// Returns true if the snapshot `file` holds a record of an API server. An unreadable file holds none,
/// because the restore reports its error. Blocks.
pub(crate) fn has_written(file: &Path) -> bool {
    let search = || {
        let file = SnapshotReader::open(file)?;
        let Some(mut records) = file.bucket(Bucket::Key)? else { return Ok(false) };
        while let Some((_, record)) = records.advance()? {
            if Fields::parse(record).is_ok_and(|fields| is_kubernetes(&record[fields.key], &record[fields.value])) {
                return Ok(true);
            }
        }
        Ok::<_, Error>(false)
    };
    search().unwrap_or(false)
}

/// The compactor's key and the prefixes of protobuf and encrypted values do not depend on
/// `--etcd-prefix`.
fn is_kubernetes(key: &[u8], value: &[u8]) -> bool {
    key.starts_with(b"/registry/")
        || key == b"compact_rev_key"
        || value.starts_with(b"k8s\0")
        || value.starts_with(b"k8s:enc:")
}

//! Computes the hash of each compaction that the applier has queued, and logs the compaction's
//! result as etcd does.

use std::sync::Arc;

use kelson_base::config::go_parse::byte_size;
use kelson_store::persist::compaction_hash::{NO_HASH_MESSAGE, PendingCompaction};
use kelson_store::state::HashKv;

use super::disk_usage::db_file_bytes;
use crate::raft::Node;

/// Hashes each compaction and logs its result, until the flusher exits.
pub(super) async fn run(node: Arc<Node>) {
    let storage = node.storage();
    let compacted_keys = &storage.state.metrics.mvcc.db_compaction_keys;
    loop {
        let (compaction, revision) = storage.state.compactions.next().await;
        let started = node.meter().clock.now();
        let (hash, dropped) = match compaction {
            PendingCompaction::Applied(scan) => {
                let dropped = compacted_keys.get();
                let store = node.store().clone();
                let hash = kelson_base::blocking::spawn(move || store.hash_before_compaction(&scan, revision)).await;
                (hash.ok().flatten(), dropped)
            }
            // A resumed compaction is the first in this process, so the counter started at 0.
            PendingCompaction::Resumed => (None, 0),
        };
        if let Some(HashKv { hash, compact_revision, revision }) = hash {
            tracing::info!(hash, revision, "compact-revision" = compact_revision, "storing new hash");
        }
        storage.state.compactions.finish(hash);
        if !storage.flusher.compaction_done(revision).await {
            return;
        }
        let (file_bytes, bytes) = (db_file_bytes(&node), node.db_bytes());
        tracing::info!(
            "compact-revision" = revision,
            took = ?node.meter().since(started),
            "number-of-keys-compacted" = compacted_keys.get().saturating_sub(dropped),
            hash = hash.map(|hash| hash.hash),
            "current-db-size-bytes" = file_bytes,
            "current-db-size" = byte_size(file_bytes),
            "current-db-size-in-use-bytes" = bytes,
            "current-db-size-in-use" = byte_size(bytes),
            "finished scheduled compaction"
        );
        if hash.is_none() {
            tracing::info!(revision, "{NO_HASH_MESSAGE}");
        }
    }
}

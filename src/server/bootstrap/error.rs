//! The error type of `bootstrap` and `offline`. `embed` converts each variant to the variant of
//! `kelson::Error` with the same name.

use std::io;
use std::path::{Path, PathBuf};

use kelson_store::storage::{data_dir, encryption, wal};

/// A failure to recover, import or identify a member.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A thread, socket or runtime could not be created.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] data_dir::Error),
    /// The WAL cannot be used.
    #[error(transparent)]
    Log(#[from] wal::Error),
    /// The stored data is inconsistent.
    #[error("{0}")]
    Recovery(String),
    /// No intact state reaches the start of the WAL.
    #[error("{reason}")]
    StateLost {
        /// The index up to which the state is needed.
        index: u64,
        /// The cause and the next step.
        reason: String,
    },
    /// The data of an etcd member cannot be imported.
    #[error("{}", migration_message(.dir, .reason))]
    Migration {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        reason: String,
    },
    /// Discovery of a new cluster's members failed.
    #[error("{0}")]
    Discovery(String),
    /// The member has no data, and the `--initial-*` flags do not describe a valid cluster.
    #[error("{0}")]
    Initial(String),
    /// The member was permanently removed from the cluster.
    #[error("{0}")]
    Removed(String),
    /// A listen address cannot be resolved.
    #[error("listen on {url}: {reason}")]
    Listen {
        /// The configured URL.
        url: String,
        /// The cause.
        reason: String,
    },
}

impl Error {
    /// Returns true if the member has permanently lost data. Files that are only missing or
    /// unreachable do not count, because they may come back.
    pub(crate) fn is_corruption(&self) -> bool {
        matches!(
            self,
            Self::Log(wal::Error::Damaged { .. })
                | Self::DataDir(
                    data_dir::Error::Refetching(_)
                        | data_dir::Error::Unpaired(_)
                        | data_dir::Error::Encryption { source: encryption::Error::Damaged, .. }
                )
                | Self::Recovery(_)
        )
    }
}

/// Formats [`Error::Migration`] and its public counterpart.
pub(crate) fn migration_message(dir: &Path, reason: &str) -> String {
    format!(
        "cannot import the etcd data in {}, which is unchanged: {reason}. Start etcd on it again and stop it with \
         SIGTERM, or take a snapshot of the cluster (`etcdctl snapshot save FILE`) and run `kelson snapshot \
         restore FILE --data-dir NEW_DIRECTORY` on each member",
        dir.display()
    )
}

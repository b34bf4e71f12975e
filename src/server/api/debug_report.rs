//! The body of `/debug/report`: a member's settings, disk space and recent warnings.

use std::sync::Arc;
use std::time::Duration;

use kelson_base::blocking::Pool;
use kelson_base::config::{Config, help};
use serde_json::{Value, json};

use crate::raft::Node;

/// Time for listing files. The report must also work while the disk hangs.
const LISTING_TIMEOUT: Duration = Duration::from_secs(1);
const QUEUED_LISTINGS_MAX: usize = 8;

/// Describes the local member.
pub(crate) struct Reporter {
    node: Arc<Node>,
    config: Arc<Config>,
    listing_pool: Pool,
}

impl Reporter {
    pub(crate) fn new(node: Arc<Node>, config: Arc<Config>) -> Self {
        Self { node, config, listing_pool: Pool::new(1, QUEUED_LISTINGS_MAX) }
    }

    pub(crate) async fn report(&self) -> Value {
        let leftovers = self.leftovers().await;
        let spaces = self.node.storage().disk_space.spaces();
        let disks = spaces.iter().map(|(dir, space)| {
            json!({ "directory": dir, "free_bytes": space.free_bytes, "total_bytes": space.total_bytes })
        });
        json!({
            "version": env!("CARGO_PKG_VERSION"),
            "commit": help::commit(),
            "settings": self.config.settings,
            "disks": disks.collect::<Vec<_>>(),
            "encryption_leftovers": leftovers,
            "warnings": self.config.log.recent.lines(),
        })
    }

    /// Returns the paths that encryption does not cover, or `None` if they cannot be listed now.
    async fn leftovers(&self) -> Option<Vec<String>> {
        let node = self.node.clone();
        let listing = self.listing_pool.run(move || node.storage().leftovers());
        let Ok(Ok(Ok(paths))) = tokio::time::timeout(LISTING_TIMEOUT, listing).await else { return None };
        Some(paths.iter().map(|path| path.display().to_string()).collect())
    }
}

//! `kelson backup drill`: shows that a member starts on the newest backup and holds what the cluster held.

use std::path::Path;
use std::sync::Arc;

use kelson::internal::backup;
use kelson::internal::backup::restore::compare;
use kelson::internal::storage::fs::{Disk, SimDisk};
use kelson::{Config, Server};

use super::{CommandError, Given, open};

/// Before the flags.
pub const HELP: &str =
    "Shows that the backups are good for something, on this machine and without touching any member: makes the newest
state, starts a member on it, in memory and without a port, and compares its hash with that of the backup. Where there
are two snapshots, the newer one is also made from the older one and the log between, and compared.

It takes two to three times as much memory as the data has bytes, and writes nothing of it to a disk. Only a snapshot in
an object store is fetched into the directory for temporary files (TMPDIR), as it is there: encrypted, if it is.

Usage:
  kelson backup drill --from PLACE
";

/// Runs the command.
pub fn run(given: &Given) -> Result<String, CommandError> {
    let (backup_store, catalog) = open(given)?;
    let comparison = compare(&*backup_store, &catalog).map_err(CommandError::Failed)?;
    let (disk, file): (Arc<dyn Disk>, _) = (Arc::new(SimDisk::new()), Path::new("/snapshot.db"));
    let restored = backup::write_snapshot_on(super::location(given)?, None, &given.encryption(), &disk, file)
        .map_err(CommandError::Failed)?;
    let expected = restored.state.store().hash_kv(0).map_err(CommandError::failed)?;
    let restore_point = restored.to_string();
    // The member will need the memory.
    drop(restored);
    // No port: what was encrypted is not for whoever else is on this machine.
    let config = Config { listen_client_urls: Vec::new(), ..Config::for_test() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CommandError::failed)?;
    let (hash, keys) = runtime.block_on(async {
        let server = Server::start_on_snapshot(config, disk, file).await.map_err(CommandError::failed)?;
        let store = server.node().store();
        let actual = (store.hash_kv(0).map_err(CommandError::failed)?, store.sizes().keys);
        server.shutdown().await;
        Ok((actual.0, actual.1))
    })?;
    if hash != expected {
        return Err(CommandError::Failed(format!(
            "found {restore_point}, but the member that started on it has {hash:?}, not {expected:?}"
        )));
    }
    let mut text =
        format!("Found {restore_point}\nA member started on it: {keys} keys, hash {}, as in the backup\n", hash.hash);
    if let Some(comparison) = comparison {
        text += &format!("{} and the log behind it lead to {}\n", comparison.from.name, comparison.to.name);
    }
    Ok(text)
}

//! `kelson backup drill`: shows that a member starts on the newest backup and holds what the cluster held.

use kelson::backup::rewind::compare;
use kelson::backup::{self};
use kelson::restore::{self, Source};
use kelson::{Config, Server};

use super::{CommandError, Given, open};

/// Before the flags.
pub const HELP: &str =
    "Shows that the backups are good for something, on this machine and without touching any member: makes the newest
state, starts a member on it that nobody else sees, and compares its hash with that of the backup. Where there
are two snapshots, the newer one is also made from the older one and the log between, and compared.

It takes as much room in the directory for temporary files (TMPDIR) as two members with these data.

Usage:
  kelson backup drill --from PLACE
";

/// Runs the command.
pub fn run(given: &Given) -> Result<String, CommandError> {
    let (depot, catalogue) = open(given)?;
    let compared = compare(&*depot, &catalogue).map_err(CommandError::Failed)?;
    let scratch = tempfile::tempdir().map_err(CommandError::failed)?;
    let file = scratch.path().join("snapshot.db");
    let rewound =
        backup::write_snapshot(super::from(given)?, None, &given.encryption(), &file).map_err(CommandError::Failed)?;
    let expected = rewound.past.store().hash_kv(0).map_err(CommandError::failed)?;
    let found = rewound.to_string();
    // The member will need the memory.
    drop(rewound);
    let config =
        Config { data_dir: Some(scratch.path().join("member")), encryption: given.encryption(), ..Config::for_test() };
    restore::restore(&config, &Source { file, ..Source::default() }).map_err(CommandError::failed)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CommandError::failed)?;
    let (hash, keys) = runtime.block_on(async {
        let server = Server::start(config).await.map_err(CommandError::failed)?;
        let store = server.node().store();
        let seen = (store.hash_kv(0).map_err(CommandError::failed)?, store.sizes().keys);
        server.shutdown().await;
        Ok((seen.0, seen.1))
    })?;
    if hash != expected {
        return Err(CommandError::Failed(format!(
            "found {found}, but the member that started on it has {hash:?}, not {expected:?}"
        )));
    }
    let mut text =
        format!("Found {found}\nA member started on it: {keys} keys, hash {}, as in the backup\n", hash.hash);
    if let Some(compared) = compared {
        text += &format!("{} and the log behind it lead to {}\n", compared.from.name, compared.to.name);
    }
    Ok(text)
}

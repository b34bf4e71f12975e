//! Reads everything that a member which does not run has on its disk, ours or an etcd member's, and compares it with its
//! checksums. The program's `verify` prints what it finds.
//!
//! A log is opened as at a start, which cuts off half a record at its end; what is damaged stays where it is.

use std::path::Path;
use std::sync::mpsc::sync_channel;

use super::{identify, migrate, recover};
use crate::clock::Clock;
use crate::config::Encryption;
use crate::raft::applied_state::LoadedState;
use crate::raft::checkpoint;
use crate::raft::shelving::keep_on;
use crate::raft::snapshot;
use crate::storage::data_dir::DataDir;
use crate::storage::durable;
use crate::storage::encrypted;
use crate::storage::fs::RealDisk;
use crate::storage::log::{Log, LogOptions};

/// One thing that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Its name.
    pub what: String,
    /// What it holds, or what is wrong with it.
    pub found: Result<String, String>,
}

/// Reads a data directory; blocks. The log may be in a directory of its own, and everything encrypted.
///
/// # Errors
/// When it is none, or somebody has it open.
pub fn verify(dir: &Path, wal_dir: Option<&Path>, encryption: &Encryption) -> Result<Vec<Finding>, String> {
    if !DataDir::is_made(&RealDisk, dir).map_err(|error| error.to_string())? {
        migrate::expect_etcd(dir)?;
        let found = migrate::look(dir, wal_dir).map(|found| {
            let hash = found.store.hash_kv(0).map_or(0, |hash| hash.hash);
            format!("entries up to {}, revision {}, hash {hash}", found.last, found.store.revision())
        });
        return Ok(vec![Finding { what: "etcd's database and log".to_owned(), found }]);
    }
    let dir = DataDir::open(std::sync::Arc::new(RealDisk), dir, wal_dir)
        .and_then(|dir| dir.unlock(&encryption.for_reading()));
    let dir = dir.map_err(|error| error.to_string())?;
    super::lineage::check(&dir).map_err(|error| error.to_string())?;
    let mut findings = vec![Finding { what: "identity".to_owned(), found: identity(&dir) }];
    let (log, purged) = log(&dir);
    findings.push(Finding { what: "log".to_owned(), found: log });
    let (mut reached, mut is_state_there) = (0, false);
    each_state(&dir, recover::engine_options(&dir), |what, loaded| {
        let found = loaded.map(|loaded| {
            let Some(LoadedState { store, applied_state }) = loaded else { return "empty".to_owned() };
            let index = applied_state.log_id.map_or(0, |id| id.index);
            (reached, is_state_there) = (index.max(reached), true);
            let hash = store.hash_kv(0).map_or(0, |hash| hash.hash);
            format!("entry {index}, revision {}, {} keys, hash {hash}", store.revision(), store.sizes().keys)
        });
        findings.push(Finding { what, found });
    });
    if purged > reached {
        let found = match is_state_there {
            true => format!("the log begins behind entry {purged}, and the state ends with entry {reached}"),
            false => format!("the log begins behind entry {purged}, and no state can be read"),
        };
        findings.push(Finding { what: "all together".to_owned(), found: Err(found) });
    }
    Ok(findings)
}

/// Reads the states that a directory holds, one after the other: all snapshots, and the checkpoint, where `config` says that it is.
pub(super) fn each_state(
    dir: &DataDir,
    config: durable::Options,
    mut take: impl FnMut(String, Result<Option<LoadedState>, String>),
) {
    for name in dir.disk().read_dir(&dir.snapshot_dir()).unwrap_or_default() {
        if name.ends_with(".db") {
            let path = dir.snapshot_dir().join(&name);
            let disk = encrypted::on(dir.disk().clone(), dir.cipher());
            let loaded = snapshot::load(&*disk, &path, keep_on(None)).map_err(|error| error.to_string());
            take(format!("snapshot {name}"), loaded.map(Some));
        }
    }
    if config.dir.exists() {
        take("checkpoint".to_owned(), checkpoint(config));
    }
}

fn identity(dir: &DataDir) -> Result<String, String> {
    match identify::kept(dir) {
        Ok(Some((member, cluster))) => Ok(format!("member {member:x} of cluster {cluster:x}")),
        Ok(None) => Ok("none yet".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// What the log holds, and the last entry that it does not hold any more.
fn log(dir: &DataDir) -> (Result<String, String>, u64) {
    let options = LogOptions {
        must_exist: true,
        prepare_ahead: false,
        cipher: dir.cipher().cloned(),
        ..LogOptions::new(Clock::system())
    };
    match Log::open(dir.disk().clone(), dir.log_dir(), options) {
        Ok((log, recovered)) => {
            let (first, last) = (recovered.first_index, recovered.last.map_or(0, |(index, _)| index));
            let found = match last < first {
                true => "empty".to_owned(),
                false => format!("entries {first} to {last}, {} bytes", log.sizes().entry_bytes),
            };
            (Ok(found), if recovered.purged.is_some() { first.saturating_sub(1) } else { 0 })
        }
        Err(error) => (Err(error.to_string()), 0),
    }
}

fn checkpoint(config: durable::Options) -> Result<Option<LoadedState>, String> {
    let (sender, loaded) = sync_channel(1);
    let examined = durable::examine(config, move |engine| {
        let loaded = checkpoint::load(engine, None).map_err(|error| error.to_string())?;
        sender.send(loaded).map_err(|error| error.to_string())
    });
    examined.map_err(|error| error.to_string())??;
    Ok(loaded.recv().ok().flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A slip in the name was called damaged data.
    #[test]
    fn a_directory_that_is_none_of_a_member_is_not_called_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let look = |dir: &Path| verify(dir, None, &Encryption::default()).unwrap_err();
        let absent = directory.path().join("defalt.etcd");
        assert_eq!(look(&absent), format!("there is no directory {}", absent.display()));
        let empty = directory.path();
        assert_eq!(look(empty), format!("{} is no data directory of a member", empty.display()));
        // What keeps etcd from starting in a directory of ours was taken for its data.
        std::fs::create_dir_all(empty.join("member/wal")).unwrap();
        assert_eq!(look(empty), format!("{} is no data directory of a member", empty.display()));
        // `kelson migrate` fills it anew, and went on from half of that when the file was there.
        std::fs::write(empty.join("restoring"), "").unwrap();
        assert!(look(empty).contains("is not finished"), "{}", look(empty));
    }
}

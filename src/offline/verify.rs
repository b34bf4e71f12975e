//! Reads everything that a member which does not run has on its disk, ours or an etcd member's, and compares it with its
//! checksums. The program's `verify` prints what it finds.
//!
//! It also applies the checks of a start, so it fails wherever a start would refuse. Nothing is
//! written to the directory.

use std::path::Path;

use super::stopped_member::Stopped;
use crate::bootstrap::recover::Purpose;
use crate::bootstrap::{cluster_guards, etcd_import, identity};
use crate::config::Encryption;
use crate::persist::applied_state::LoadedState;
use crate::storage::data_dir::DataDir;
use crate::storage::fs::RealDisk;
use crate::storage::wal::Log;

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
        etcd_import::expect_etcd(dir)?;
        let found = etcd_import::look(dir, wal_dir).map(|found| {
            let hash = found.store.hash_kv(0).map_or(0, |hash| hash.hash);
            format!("entries up to {}, revision {}, hash {hash}", found.last, found.store.revision())
        });
        return Ok(vec![Finding { what: "etcd's database and log".to_owned(), found }]);
    }
    let member = Stopped::open(dir, wal_dir, encryption)?;
    let mut findings = vec![
        Finding { what: "identity".to_owned(), found: identity(&member.dir) },
        Finding { what: "log".to_owned(), found: log(&member) },
    ];
    member.each_state(|what, loaded| {
        let found = loaded.map(|loaded| {
            let Some(LoadedState { store, applied_state }) = loaded else { return "empty".to_owned() };
            let index = applied_state.log_id.map_or(0, |id| id.index);
            let hash = store.hash_kv(0).map_or(0, |hash| hash.hash);
            format!("entry {index}, revision {}, {} keys, hash {hash}", store.revision(), store.sizes().keys)
        });
        findings.push(Finding { what, found });
    })?;
    if let Err(refusal) = cluster_guards::refuse_rolled_back(dir).and_then(|()| member.survey(Purpose::Rejoin)) {
        let found = Err(refusal.to_string());
        if findings.iter().all(|finding| finding.found != found) {
            findings.push(Finding { what: "all together".to_owned(), found });
        }
    }
    Ok(findings)
}

fn identity(dir: &DataDir) -> Result<String, String> {
    match identity::kept(dir) {
        Ok(Some((member, cluster))) => Ok(format!("member {member:x} of cluster {cluster:x}")),
        Ok(None) => Ok("none yet".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Reads every segment of the WAL, and says what it holds.
fn log(member: &Stopped) -> Result<String, String> {
    let scanned = Log::scan(member.dir.disk().clone(), member.dir.log_dir(), member.log_options(None));
    let (log, recovered, _) = scanned.map_err(|error| error.to_string())?;
    Ok(match recovered.last {
        Some((last, _)) => format!("entries {} to {last}, {} bytes", recovered.first_index, log.sizes().entry_bytes),
        None => "empty".to_owned(),
    })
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

//! Verifies the checksums of all data of a stopped kelson or etcd member. Called by
//! `kelson verify`.
//!
//! It also runs the checks of startup recovery, so it fails whenever a start would. Nothing is
//! written to the directory.

use std::path::Path;

use kelson_base::config::{Config, Encryption};
use kelson_store::persist::applied_state::LoadedState;
use kelson_store::storage::data_dir::DataDir;
use kelson_store::storage::fs::RealDisk;
use kelson_store::storage::wal::Wal;

use crate::bootstrap::recover::Purpose;
use crate::bootstrap::recover::stopped_member::StoppedMember;
use crate::bootstrap::{cluster_guards, etcd_import, identity};

/// The result of verifying one component of the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The name of the component.
    pub component: String,
    /// A summary of the contents, or the error.
    pub result: Result<String, String>,
}

/// Verifies a data directory, which may be encrypted and have a separate WAL directory. Blocks.
///
/// # Errors
/// Fails if `dir` is not a data directory or is in use.
pub fn verify(dir: &Path, wal_dir: Option<&Path>, encryption: &Encryption) -> Result<Vec<Finding>, String> {
    if !DataDir::has_member(&RealDisk, dir).map_err(|error| error.to_string())? {
        etcd_import::expect_etcd(dir, wal_dir)?;
        let result = etcd_import::inspect_etcd(dir, wal_dir).map(|etcd| {
            let hash = etcd.store.hash_kv(0).map_or(0, |hash| hash.hash);
            format!("entries up to {}, revision {}, hash {hash}", etcd.last, etcd.store.revision())
        });
        return Ok(vec![Finding { component: "etcd's database and log".to_owned(), result }]);
    }
    let member = StoppedMember::open(dir, wal_dir, encryption)?;
    let mut findings = vec![
        Finding { component: "identity".to_owned(), result: verify_identity(&member.dir) },
        Finding { component: "log".to_owned(), result: verify_wal(&member) },
    ];
    member
        .for_each_state(|component, loaded| {
            let result = loaded.map_err(|error| error.to_string()).map(|LoadedState { store, applied_state }| {
                let index = applied_state.log_id.map_or(0, |id| id.index);
                let hash = store.hash_kv(0).map_or(0, |hash| hash.hash);
                let keys = store.sizes().keys;
                let noun = if keys == 1 { "key" } else { "keys" };
                format!("entry {index}, revision {}, {keys} {noun}, hash {hash}", store.revision())
            });
            findings.push(Finding { component, result });
        })
        .map_err(|error| error.to_string())?;
    let config = Config { data_dir: Some(dir.to_owned()), wal_dir: wal_dir.map(Path::to_owned), ..Config::default() };
    let startup_checks = cluster_guards::reject_second_cluster(&config, &RealDisk)
        .and_then(|()| cluster_guards::reject_rolled_back(&RealDisk, dir))
        .and_then(|()| member.survey(Purpose::Rejoin));
    if let Err(error) = startup_checks {
        let result = Err(error.to_string());
        if findings.iter().all(|finding| finding.result != result) {
            findings.push(Finding { component: "startup checks".to_owned(), result });
        }
    }
    Ok(findings)
}

fn verify_identity(dir: &DataDir) -> Result<String, String> {
    match identity::load_ids(dir) {
        Ok(Some((member, cluster))) => Ok(format!("member {member:x} of cluster {cluster:x}")),
        Ok(None) => Ok("none yet".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Reads every segment of the WAL and summarizes its contents.
fn verify_wal(member: &StoppedMember) -> Result<String, String> {
    let scanned = Wal::scan(member.dir.disk().clone(), member.dir.wal_dir(), member.wal_options(None));
    let (wal, recovered, _) = scanned.map_err(|error| error.to_string())?;
    Ok(match recovered.last {
        Some((last, _)) => format!("entries {} to {last}, {} bytes", recovered.first_index, wal.sizes().entry_bytes),
        None => "empty".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separate_wal_of_etcd_is_read_even_without_a_database() {
        let directory = tempfile::tempdir().unwrap();
        let [data, wal] = ["data", "wal"].map(|name| directory.path().join(name));
        std::fs::create_dir_all(data.join("member/snap")).unwrap();
        std::fs::create_dir(&wal).unwrap();
        std::fs::write(wal.join("0000000000000000-0000000000000000.wal"), [1; 100]).unwrap();
        assert!(verify(&data, None, &Encryption::default()).unwrap_err().contains("not a member's"));
        let findings = verify(&data, Some(&wal), &Encryption::default()).unwrap();
        assert!(matches!(&findings[..], [finding] if finding.result.is_err()), "the WAL is corrupt");
    }

    /// A typo in the path must not look like corruption.
    #[test]
    fn non_data_directory_is_not_reported_as_corrupt() {
        let directory = tempfile::tempdir().unwrap();
        let verify_error = |dir: &Path| verify(dir, None, &Encryption::default()).unwrap_err();
        let absent = directory.path().join("defalt.etcd");
        assert_eq!(verify_error(&absent), format!("directory {} does not exist", absent.display()));
        let empty = directory.path();
        assert_eq!(verify_error(empty), format!("{} is not a member's data directory", empty.display()));
        // The guard that keeps etcd from starting in a kelson directory is not etcd data.
        std::fs::create_dir_all(empty.join("member/wal")).unwrap();
        assert_eq!(verify_error(empty), format!("{} is not a member's data directory", empty.display()));
        // A directory that `kelson migrate` is still filling is reported as unfinished.
        std::fs::write(empty.join("restoring"), "").unwrap();
        assert!(verify_error(empty).contains("is incomplete"), "{}", verify_error(empty));
    }
}

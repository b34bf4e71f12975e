//! Runs the read-only phase of recovery for `kelson check-config`, without keeping a member from starting.

use std::path::Path;
use std::sync::Arc;

use kelson_base::clock::Clock;
use kelson_base::config::Config;
use kelson_store::storage::data_dir::DataDir;
use kelson_store::storage::encryption::key_provider::KeyProviders;
use kelson_store::storage::fs::{ReadOnlyDisk, RealDisk};
use kelson_store::storage::wal::{self, Wal, WalOptions};

use super::{Purpose, SurveyOptions, survey, watermark_path};
use crate::bootstrap::{Error, etcd_lineage};
use crate::raft::guards::member_files::{HISTORY_FILE, MemberFiles, ORIGIN_FILE};

/// Checks the WAL and the state of the member in `dir`. Skips a member that needs a KMS, and a
/// running one, whose files change under a reader. Blocks.
///
/// # Errors
/// Returns the error that recovery would report.
pub(crate) fn check(config: &Config, dir: &Path) -> Result<(), Error> {
    let has_kms = KeyProviders::load(&config.encryption).is_ok_and(|providers| providers.has_kms());
    if has_kms || DataDir::is_in_use(&RealDisk, dir) {
        return Ok(());
    }
    match check_stopped(config, dir) {
        Err(_) if DataDir::is_in_use(&RealDisk, dir) => Ok(()),
        result => result,
    }
}

fn check_stopped(config: &Config, dir: &Path) -> Result<(), Error> {
    let disk = Arc::new(ReadOnlyDisk(Arc::new(RealDisk)));
    let data_dir = DataDir::open_without_locks(disk, dir, config.wal_dir.as_deref())?;
    let data_dir = data_dir.unlock(&config.encryption.for_reading())?;
    etcd_lineage::check(&data_dir)?;
    for name in [HISTORY_FILE, ORIGIN_FILE] {
        MemberFiles::new(&data_dir).read(name)?;
    }
    let wal_options = WalOptions {
        must_exist: true,
        indexed_scan_min_bytes: Some(wal::INDEXED_SCAN_MIN_BYTES),
        watermark: Some(watermark_path(&data_dir)),
        cipher: data_dir.cipher().cloned(),
        ..WalOptions::new(Clock::system())
    };
    // The checkpoint of an earlier release can be read only through a copy.
    if data_dir.checkpoint_dir().exists() {
        Wal::scan(data_dir.disk().clone(), data_dir.wal_dir(), wal_options)?;
        return Ok(());
    }
    let purpose = if config.force_new_cluster { Purpose::LastCopy } else { Purpose::Rejoin };
    survey(&data_dir, wal_options, SurveyOptions { purpose, temp_dir: dir, compresses_encrypted: false }).map(drop)
}

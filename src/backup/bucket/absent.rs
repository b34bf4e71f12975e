//! In place of object stores where they are left out.

use std::path::PathBuf;
use std::sync::Arc;

use super::store::BackupStore;
use crate::config::{self, DiskReserve};

/// None can be had.
///
/// # Errors
/// Always.
pub fn open(url: &str, _: PathBuf, _: DiskReserve) -> Result<Arc<dyn BackupStore>, String> {
    Err(format!("{url}: {}", config::missing_feature("object stores")))
}

//! In place of object stores where they are left out.

use std::path::PathBuf;
use std::sync::Arc;

use super::store::Depot;
use crate::config::{self, DiskReserve};

/// None can be had.
///
/// # Errors
/// Always.
pub fn open(url: &str, _: PathBuf, _: DiskReserve) -> Result<Arc<dyn Depot>, String> {
    Err(format!("{url}: {}", config::left_out("object stores")))
}

//! Stand-in for compression in builds without the `full` feature. New files are written
//! uncompressed, and compressed files are rejected.

use std::io;
use std::sync::Arc;

use super::File;

const MAGIC: &[u8; 8] = b"kelsonzs";

/// Returns `file` unchanged.
///
/// # Errors
/// Never fails.
pub fn writer(file: Arc<dyn File>) -> io::Result<Arc<dyn File>> {
    Ok(file)
}

/// Returns the uncompressed length.
///
/// # Errors
/// Never fails.
pub fn compressed_len(data: &[u8]) -> io::Result<usize> {
    Ok(data.len())
}

/// Returns `file` unchanged if it is not compressed.
///
/// # Errors
/// Fails if the file is compressed or unreadable.
pub fn reader(file: Arc<dyn File>) -> io::Result<Arc<dyn File>> {
    let mut header = [0; MAGIC.len()];
    let read = file.read_at(0, &mut header)?;
    match header[..read] == *MAGIC {
        true => Err(io::Error::new(io::ErrorKind::Unsupported, crate::config::missing_feature("compressed snapshots"))),
        false => Ok(file),
    }
}

//! In place of compression where it is left out: new files are written as they are, and compressed ones are not read.

use std::io;
use std::sync::Arc;

use super::File;

const MAGIC: &[u8; 8] = b"kelsonzs";

/// The file itself.
///
/// # Errors
/// None.
pub fn writer(file: Arc<dyn File>) -> io::Result<Arc<dyn File>> {
    Ok(file)
}

/// The text's own length.
///
/// # Errors
/// None.
pub fn compressed_len(data: &[u8]) -> io::Result<usize> {
    Ok(data.len())
}

/// The file itself, if it is not compressed.
///
/// # Errors
/// The disk's.
pub fn reader(file: Arc<dyn File>) -> io::Result<Arc<dyn File>> {
    let mut header = [0; MAGIC.len()];
    let reader = file.read_at(0, &mut header)?;
    match header[..reader] == *MAGIC {
        true => Err(io::Error::new(io::ErrorKind::Unsupported, crate::config::missing_feature("compressed snapshots"))),
        false => Ok(file),
    }
}

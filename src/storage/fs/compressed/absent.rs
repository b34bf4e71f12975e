//! In place of compression where it is left out: new files are written as they are, and compressed ones are not read.

use std::io;
use std::sync::Arc;

use super::File;

const MAGIC: &[u8; 8] = b"kelsonzs";

/// The file itself.
///
/// # Errors
/// None.
pub fn write(file: Arc<dyn File>) -> io::Result<Arc<dyn File>> {
    Ok(file)
}

/// The text's own length.
///
/// # Errors
/// None.
pub fn bytes_of(text: &[u8]) -> io::Result<usize> {
    Ok(text.len())
}

/// The file itself, if it is not compressed.
///
/// # Errors
/// The disk's.
pub fn read(file: Arc<dyn File>) -> io::Result<Arc<dyn File>> {
    let mut head = [0; MAGIC.len()];
    let read = file.read_at(0, &mut head)?;
    match head[..read] == *MAGIC {
        true => Err(io::Error::new(io::ErrorKind::Unsupported, crate::config::left_out("compressed snapshots"))),
        false => Ok(file),
    }
}

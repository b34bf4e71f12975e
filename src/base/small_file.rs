//! Reads the keys, certificates and credentials that settings name.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Enough for the revocation list of a large CA. A mistaken path, such as that of a snapshot or a device,
/// must not exhaust the memory.
const MEBIBYTES_MAX: u64 = 64;

/// Like [`std::fs::read`], but fails if the file is too large to hold keys or certificates.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let bytes_max = MEBIBYTES_MAX << 20;
    let mut bytes = Vec::new();
    File::open(path)?.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        let reason = format!("the file is larger than {MEBIBYTES_MAX} MiB");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, reason));
    }
    Ok(bytes)
}

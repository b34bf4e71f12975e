//! Verifies the SHA-256 of a snapshot that is read as a stream. Called for base backups.

use std::io::{self, Read};

use aws_lc_rs::digest::{Context, SHA256};

use super::layout::HASH_BYTES;

const READ_BYTES: u64 = 256 << 10;

/// Reads `snapshot` to its end, which must be the hash of the rest. Blocks.
///
/// # Errors
/// Fails if a read does, or with [`io::ErrorKind::InvalidData`] if the snapshot is corrupt or truncated.
pub fn verify_stream(mut snapshot: impl Read) -> io::Result<()> {
    let mut hash = Context::new(&SHA256);
    let mut unhashed = Vec::new();
    while snapshot.by_ref().take(READ_BYTES).read_to_end(&mut unhashed)? > 0 {
        let image_bytes = unhashed.len().saturating_sub(HASH_BYTES);
        hash.update(unhashed.drain(..image_bytes).as_slice());
    }
    if unhashed != hash.finish().as_ref() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the SHA-256 does not match"));
    }
    Ok(())
}

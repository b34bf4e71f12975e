//! Adapts a source of chunks to [`Read`], for the streams of backups.

use std::io::{self, Read};

use bytes::{Buf, Bytes};

/// Reads the chunks that a function returns, up to its first `None`.
pub struct ChunkReader<F> {
    /// `None` after the last chunk.
    next: Option<F>,
    rest: Bytes,
}

impl<F: FnMut() -> io::Result<Option<Bytes>>> ChunkReader<F> {
    /// Wraps `next`, which must not fail with [`io::ErrorKind::Interrupted`], because readers retry that.
    pub fn new(next: F) -> Self {
        Self { next: Some(next), rest: Bytes::new() }
    }
}

impl<F: FnMut() -> io::Result<Option<Bytes>>> Read for ChunkReader<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty()
            && let Some(next) = &mut self.next
        {
            match next()? {
                Some(chunk) => self.rest = chunk,
                None => self.next = None,
            }
        }
        (&mut self.rest).reader().read(buffer)
    }
}

/// Reads `bytes` from `source`, or fewer at its end. Returns `None` if nothing is left.
///
/// # Errors
/// Fails if `source` does.
pub fn read_chunk(source: &mut dyn Read, bytes: usize) -> io::Result<Option<Bytes>> {
    let mut chunk = Vec::with_capacity(bytes);
    source.take(bytes as u64).read_to_end(&mut chunk)?;
    Ok((!chunk.is_empty()).then(|| chunk.into()))
}

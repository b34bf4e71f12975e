//! Uploads a base backup in parts. Each request is retried on its own, so that a brief outage does
//! not discard the parts that were already sent.

use std::io::{self, Read, Write};
use std::time::Duration;

use backon::{BlockingRetryable, ExponentialBuilder};
use bytes::Bytes;
use kelson_base::backoff;
use kelson_base::chunk_reader::read_chunk;
use object_store::ObjectStoreExt;

use super::Bucket;
use crate::backup::checksum::Checksum;
use crate::backup::read::is_transient;

/// Bounds on the size of a part, which is held in memory. Only `PARTS_MAX` overrides the upper one.
const PART_BYTES_MIN: u64 = 16 << 20;
const PART_BYTES_MAX: u64 = 64 << 20;
/// Number of parts above which they grow, because each one is billed.
const PARTS_TARGET: u64 = 1000;
/// S3 allows 10,000 parts. The margin covers the overhead of encryption.
const PARTS_MAX: u64 = 9000;
/// The delays between the attempts of one request for a base backup: two minutes in all.
pub(crate) const BASE_RETRIES: ExponentialBuilder =
    backoff::doubling(Duration::from_secs(1), Duration::from_secs(30)).with_max_times(8);

/// Repeats `request` after each of `delays` while it fails with a transient error.
pub(crate) fn retry<T>(delays: ExponentialBuilder, request: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let log = |error: &io::Error, delay| tracing::info!(%error, ?delay, "backup: a request for a base backup failed; retrying");
    request.retry(delays).sleep(std::thread::sleep).when(is_transient).notify(log).call()
}

fn part_bytes(object_bytes: u64) -> usize {
    (object_bytes / PARTS_TARGET).clamp(PART_BYTES_MIN, PART_BYTES_MAX).max(object_bytes / PARTS_MAX) as usize
}

impl Bucket {
    /// Uploads `content`, which has about `bytes`, and adds it to `sent`.
    pub(super) fn upload_parts(
        &self,
        name: &str,
        bytes: u64,
        content: &mut dyn Read,
        sent: &mut Checksum,
    ) -> io::Result<()> {
        let location = self.location(name);
        let part_bytes = part_bytes(bytes);
        let mut next = || -> io::Result<Bytes> {
            let part = read_chunk(content, part_bytes)?.unwrap_or_default();
            sent.write_all(&part)?;
            Ok(part)
        };
        let first = next()?;
        if first.len() < part_bytes {
            return self.send(name, || self.store.put(&location, first.clone().into())).map(drop);
        }
        let id = self.send(name, || self.store.create_multipart(&location))?;
        let mut send_all = |mut part: Bytes| {
            let mut parts = Vec::new();
            while !part.is_empty() {
                let number = parts.len();
                parts.push(self.send(name, || self.store.put_part(&location, &id, number, part.clone().into()))?);
                // Only one part is in memory at a time.
                drop(part);
                part = next()?;
            }
            self.send(name, || self.store.complete_multipart(&location, &id, parts.clone())).map(drop)
        };
        let result = send_all(first);
        if result.is_err()
            && let Err(error) = self.block_on(name, self.store.abort_multipart(&location, &id))
        {
            tracing::warn!(
                %error,
                "backup: cannot abort a multipart upload; its parts remain until a lifecycle rule removes them"
            );
        }
        result
    }

    fn send<T, F>(&self, name: &str, request: impl Fn() -> F) -> io::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        retry(BASE_RETRIES, || self.block_on(name, request()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_grow_with_the_object() {
        let parts = [1_u64, 30, 200, 4000].map(|gib| (gib << 30) / part_bytes(gib << 30) as u64);
        assert_eq!(parts, [64, 1000, 3200, 9000]);
    }
}

//! Searches the sorted keys of a node by their heads.
//!
//! A key's *head* is the eight bytes after the prefix that all keys in the node share, read as a
//! zero-padded big-endian integer. A binary search over the heads touches one short array. The full keys are only read to break ties.

use std::cmp::Ordering;

/// The number of key bytes in a head.
pub(crate) const HEAD_BYTES: usize = 8;

/// Returns the head of `key` in a node whose keys share `prefix_len` bytes.
#[inline]
pub(crate) fn head(key: &[u8], prefix_len: usize) -> u64 {
    let rest = key.get(prefix_len..).unwrap_or_default();
    if let Some(bytes) = rest.first_chunk::<HEAD_BYTES>() {
        return u64::from_be_bytes(*bytes);
    }
    let mut bytes = [0; HEAD_BYTES];
    bytes[..rest.len()].copy_from_slice(rest);
    u64::from_be_bytes(bytes)
}

/// Returns the length of the longest common prefix of two keys.
pub(crate) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Returns `Ok` with the position of `key`, or `Err` with its insertion point. `heads[i]` must be
/// the head of `key_at(i)`, and all those keys must share `prefix_len` bytes.
#[inline]
pub(crate) fn find<'a>(
    heads: &[u64],
    prefix_len: usize,
    key_at: impl Fn(usize) -> &'a [u8],
    key: &[u8],
) -> Result<usize, usize> {
    if heads.is_empty() {
        return Err(0);
    }
    let key_head = head(key, prefix_len);
    let first = heads.partition_point(|head| *head < key_head);
    let (mut low, mut high) = (first, first);
    while heads.get(high) == Some(&key_head) {
        high += 1;
    }
    while low < high {
        let middle = low.midpoint(high);
        match key_at(middle).cmp(key) {
            Ordering::Less => low = middle + 1,
            Ordering::Equal => return Ok(middle),
            Ordering::Greater => high = middle,
        }
    }
    if prefix_len == 0 {
        return Err(low);
    }
    // Heads are meaningless if `key` lacks the shared prefix. It then sorts before or after all
    // keys.
    let prefix = &key_at(first.min(heads.len() - 1))[..prefix_len];
    match key[..prefix_len.min(key.len())].cmp(prefix) {
        Ordering::Less => Err(0),
        Ordering::Equal => Err(low),
        Ordering::Greater => Err(heads.len()),
    }
}

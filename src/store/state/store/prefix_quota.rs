//! The replicated quotas of key prefixes. Only the limits are stored; the sizes come from the key
//! index. `api::grpc::limits::quota` enforces them before a write is proposed.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use kelson_base::proto::prefix_end;
use kelson_base::proto::quota::{PrefixQuota, QuotaStatus};

use super::Store;
use crate::state::mvcc::key_index::{KeyIndex, KeyRange, Space};

/// The most prefixes that can have a quota. Changing it needs a new entry format.
pub const PREFIX_QUOTAS_MAX: usize = 4096;

/// The quotas by prefix.
#[derive(Debug, Default)]
pub(crate) struct PrefixQuotas(BTreeMap<Bytes, Limit>);

#[derive(Debug)]
struct Limit {
    bytes: u64,
    /// The prefix cannot be full before the store's `written_bytes` reach this, even if all writes go
    /// to it. That spares most writes a search of the index. It is not replicated.
    has_room_until: AtomicU64,
}

impl FromIterator<PrefixQuota> for PrefixQuotas {
    fn from_iter<I: IntoIterator<Item = PrefixQuota>>(quotas: I) -> Self {
        let mut all = Self::default();
        for quota in quotas {
            all.set(&quota);
        }
        all
    }
}

impl PrefixQuotas {
    /// Sets or removes a quota. Returns false if there are too many for another.
    pub(crate) fn set(&mut self, PrefixQuota { prefix, bytes }: &PrefixQuota) -> bool {
        self.0.remove(prefix);
        if *bytes > 0 && self.0.len() < PREFIX_QUOTAS_MAX {
            // A slice of the log entry would keep all of it in memory.
            self.0.insert(Bytes::copy_from_slice(prefix), Limit { bytes: *bytes, has_room_until: AtomicU64::new(0) });
        }
        *bytes == 0 || self.0.contains_key(prefix)
    }

    /// Returns the quotas in their stored form.
    pub(crate) fn meta(&self) -> Vec<PrefixQuota> {
        self.0.iter().map(|(prefix, limit)| PrefixQuota { prefix: prefix.clone(), bytes: limit.bytes }).collect()
    }

    /// Iterates over the quotas that apply to `key`, longest prefix first.
    fn covering<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = (&'a Bytes, &'a Limit)> {
        let mut rest = Some(key);
        std::iter::from_fn(move || {
            loop {
                let (prefix, limit) = self.0.range::<[u8], _>((Unbounded, Included(rest?))).next_back()?;
                let shared = prefix.iter().zip(rest?).take_while(|(a, b)| a == b).count();
                if shared == prefix.len() {
                    rest = shared.checked_sub(1).map(|len| &key[..len]);
                    return Some((prefix, limit));
                }
                rest = Some(&key[..shared]);
            }
        })
    }
}

fn status(index: &KeyIndex, prefix: &Bytes, quota_bytes: u64) -> QuotaStatus {
    let end = prefix_end(prefix);
    let range = KeyRange::Span { start: prefix, end: end.as_deref() };
    let Space { live_bytes, history_bytes, .. } = index.space(range);
    QuotaStatus { prefix: prefix.clone(), quota_bytes, live_bytes, history_bytes }
}

impl Store {
    /// Returns all prefix quotas with their use, in key order. The sizes are 0 while the keys are
    /// unloaded.
    pub fn prefix_quotas(&self) -> Vec<QuotaStatus> {
        let data = self.data.read();
        let (index, quotas) = (data.index.clone(), data.prefix_quotas.meta());
        drop(data);
        quotas.iter().map(|quota| status(&index, &quota.prefix, quota.bytes)).collect()
    }

    /// Returns the quotas of `key` that have no room for `bytes` more, or all of them while the keys
    /// are unloaded. A replica has none, because it must follow its source.
    pub fn full_prefixes(&self, key: &[u8], bytes: u64) -> Vec<QuotaStatus> {
        let data = self.data.read();
        let mut full = Vec::new();
        for (prefix, limit) in data.prefix_quotas.covering(key) {
            if data.is_replica || data.written_bytes + bytes <= limit.has_room_until.load(Relaxed) {
                continue;
            }
            let status = status(&data.index, prefix, limit.bytes);
            match limit.bytes.checked_sub(status.live_bytes + status.history_bytes) {
                Some(room) if room >= bytes && !data.is_unloaded => {
                    limit.has_room_until.store(data.written_bytes.saturating_add(room), Relaxed);
                }
                _ => full.push(status),
            }
        }
        full
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kelson_base::proto::etcdserverpb as pb;

    use super::*;
    use crate::state::{Command, Meta, Response};

    fn set(prefix: &str, bytes: u64) -> Command {
        Command::SetQuota(PrefixQuota { prefix: prefix.to_owned().into(), bytes })
    }

    fn full(store: &Store, key: &str, bytes: u64) -> Vec<Bytes> {
        store.full_prefixes(key.as_bytes(), bytes).into_iter().map(|status| status.prefix).collect()
    }

    #[test]
    fn every_prefix_of_a_key_applies() {
        let store = Store::new();
        for prefix in ["a", "a/", "a/b/", "a/a/", "a/b/c/d", "a.", "b"] {
            store.apply(&set(prefix, 1));
        }
        assert_eq!(full(&store, "a/b/c/e", 2), ["a/b/", "a/", "a"]);
        assert_eq!(full(&store, "a/c", 2), ["a/", "a"]);
        assert_eq!(full(&store, "b", 2), ["b"]);
        assert!(full(&store, "c", 2).is_empty() && full(&store, "", 2).is_empty());
    }

    #[test]
    fn remembered_room_never_hides_a_full_prefix() {
        let store = Store::new();
        store.apply(&set("t/", 3000));
        for step in 0..200 {
            let key = Bytes::from(format!("{}/{}", ["t", "t", "u"][step % 3], step % 7));
            store.apply(&match step % 5 {
                0 => Command::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
                _ => Command::Put(pb::PutRequest { key, value: vec![0; step % 40].into(), ..Default::default() }),
            });
            let QuotaStatus { live_bytes, history_bytes, .. } = store.prefix_quotas()[0];
            assert_eq!(full(&store, "t/x", 10).is_empty(), live_bytes + history_bytes + 10 <= 3000, "step {step}");
        }
        assert_eq!(full(&store, "t/x", 10), ["t/"]);
    }

    #[test]
    fn number_of_quotas_is_limited() {
        let store = Store::new();
        let is_set = |prefix: &str, bytes| store.apply(&set(prefix, bytes)).0.response == Ok(Response::QuotaSet(true));
        assert!((0..PREFIX_QUOTAS_MAX).all(|number| is_set(&number.to_string(), 1)));
        assert_eq!([is_set("new", 1), is_set("0", 2), is_set("0", 0), is_set("new", 1)], [false, true, true, true]);
    }

    /// These bytes are stored, and must stay readable.
    #[test]
    fn stored_formats_are_stable() {
        const ENTRY: &[u8] = b"\x01\x06\0\0\0\x0f\x0a\x02t/\x10\x07";
        const METADATA: &[u8] = b"\x08\x04\x10\x01\x52\x06\x0a\x02t/\x10\x07";
        let mut batch = BytesMut::new();
        Command::begin_batch(&mut batch);
        set("t/", 7).encode(&mut batch);
        assert_eq!(batch, ENTRY);
        let store = Store::new();
        store.apply(&Command::decode_batch(Bytes::from_static(ENTRY)).unwrap()[0]);
        assert_eq!(store.meta().encode(), METADATA);
        let loaded = Store::from_new_files(Meta::decode(METADATA).unwrap(), &[]).unwrap();
        assert_eq!(loaded.prefix_quotas(), store.prefix_quotas());
        store.apply(&set("t/", 0));
        assert_eq!(store.meta().format, 1, "earlier releases can read it again");
    }
}

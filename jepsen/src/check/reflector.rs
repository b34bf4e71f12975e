//! The `reflector` checker. It models kube-apiserver's caches, which do a paginated list at one
//! revision and then watch from the next.
//!
//! At every progress notification and at the end of the run, the cache must equal the store at that
//! revision.

use std::collections::BTreeMap;

use super::finding::Finding;
use crate::decoded::first_difference;
use crate::history::op::Kv;
use crate::history::store::Store;
use crate::history::stream::{Log, Stream};

/// Checks all streams that follow a list.
pub fn check(streams: &[Stream], log: &Log) -> Finding {
    check_on(&Store::of(log), streams)
}

/// Like [`check`], but reuses a `store` built from the log across calls.
pub fn check_on(store: &Store, streams: &[Stream]) -> Finding {
    let mut finding = Finding::new("reflector");
    let by_id: BTreeMap<u64, &Stream> = streams.iter().map(|stream| (stream.id, stream)).collect();
    let mut caches: BTreeMap<u64, BTreeMap<&str, &Kv>> = BTreeMap::new();
    for stream in by_id.values() {
        let Some(mut cache) = initial_cache(stream, &caches, store, &mut finding) else { continue };
        // One mismatch makes all later comparisons fail, so report only the first.
        let mut broken = false;
        for message in &stream.messages {
            for event in &message.events {
                match event.deleted {
                    true => cache.remove(event.kv.key.as_str()),
                    false => cache.insert(&event.kv.key, &event.kv),
                };
            }
            if message.is_progress() && !broken {
                broken = !compare(stream, &cache, message.rev, store, &mut finding);
            }
        }
        if let Some(settled) = stream.settled.filter(|_| !broken) {
            compare(stream, &cache, settled, store, &mut finding);
        }
        caches.insert(stream.id, cache);
    }
    finding
}

/// Returns a stream's initial cache: its list, or the cache of the stream it resumes.
fn initial_cache<'a>(
    stream: &'a Stream,
    caches: &BTreeMap<u64, BTreeMap<&'a str, &'a Kv>>,
    store: &Store,
    finding: &mut Finding,
) -> Option<BTreeMap<&'a str, &'a Kv>> {
    if let Some(listing) = &stream.listing {
        let cache: BTreeMap<&str, &Kv> = listing.kvs.iter().map(|kv| (kv.key.as_str(), kv)).collect();
        if cache.len() != listing.kvs.len() {
            finding.add_stream_anomaly("wrong-list", "the paginated list returned a key twice", stream.id);
        }
        if stream.watch.start_revision != listing.rev + 1 {
            finding.undecided(format!("stream {} does not start at the revision after its list", stream.id));
        }
        compare(stream, &cache, listing.rev, store, finding);
        return Some(cache);
    }
    caches.get(&stream.resumes?).cloned()
}

fn compare(stream: &Stream, cache: &BTreeMap<&str, &Kv>, at: i64, store: &Store, finding: &mut Finding) -> bool {
    finding.checked += 1;
    let state = store.range(&stream.watch.key, stream.watch.end.as_deref(), at);
    let missing = state.iter().find(|kv| cache.get(kv.key.as_str()) != Some(kv));
    let extra = cache.keys().find(|key| store.get(key, at).is_none());
    let text = match (missing, extra) {
        (Some(kv), _) => format!(
            "the cache's {} at revision {at}: {}",
            kv.key,
            first_difference("kv", &cache.get(kv.key.as_str()), kv)
        ),
        (None, Some(key)) => format!("at revision {at} the cache has {key}, which is not in the store"),
        (None, None) => return true,
    };
    finding.add_stream_anomaly("cache-differs", text, stream.id);
    false
}

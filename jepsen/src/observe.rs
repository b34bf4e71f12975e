//! Reads the full observable state of a quiescent server, for the durability checker.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::check::durability::{Ledger, Observation};
use crate::client::{Client, Error, Watched};

/// The revision of an empty store. It has no events.
const FIRST_REVISION: i64 = 1;
/// Polls until an acknowledged compaction must reject old reads. That can take a moment, because
/// etcd responds after the logical compaction.
const COMPACTION_POLLS: u32 = 3;

/// Reads the current revision, events, keys, leases and hashes. `clock` returns the time on the
/// history's clock.
pub async fn observe(
    client: &Client,
    ledger: &Ledger,
    compacted: i64,
    clock: impl Fn() -> u64,
) -> Result<Observation, Error> {
    let head = client.head().await?;
    let (head_time, compacted) = (Some(clock()), compacted.max(ledger.compacted()));
    let mut seen = Observation { head, head_time, compacted, ..Observation::default() };
    seen.compaction_holds = compaction_holds(client, seen.compacted).await?;
    loop {
        match client.events(seen.compacted.max(FIRST_REVISION) + 1, head).await? {
            Watched::Events(events) => {
                seen.events = events;
                break;
            }
            // Only live keys survive at the compaction revision itself, so resume after it.
            Watched::Compacted(oldest) if oldest > seen.compacted => seen.compacted = oldest,
            Watched::Compacted(oldest) => {
                return Err(Error::Contract(format!(
                    "a watch from revision {} failed as compacted, but the compaction revision is only {oldest}",
                    seen.compacted + 1
                )));
            }
        }
    }
    seen.state = client.all_keys_at(head).await?;
    seen.hash = client.hash_at(head).await?;
    if let Some(before) = ledger.hash() {
        seen.hash_before = client.hash_at(before.revision).await?;
    }
    let mut leases = BTreeMap::new();
    // The checker still reports every granted lease that is not listed.
    for id in client.leases().await.or_else(|error| if error.is_unsupported() { Ok(Vec::new()) } else { Err(error) })? {
        // Skip a lease that expires between the two calls.
        if let Some(lease) = client.lease(id).await? {
            leases.insert(id, lease);
        }
    }
    seen.leases = leases;
    seen.time = clock();
    Ok(seen)
}

async fn compaction_holds(client: &Client, compacted: i64) -> Result<bool, Error> {
    if compacted <= 1 {
        return Ok(true);
    }
    for _ in 0..COMPACTION_POLLS {
        if client.is_compacted(compacted - 1).await? {
            return Ok(true);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(false)
}

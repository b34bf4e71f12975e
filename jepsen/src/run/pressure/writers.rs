//! The steps that fill, update and empty the store.

use std::time::Duration;

use anyhow::Context;
use tonic::Code;

use super::ballast::{LEASE, side_put, stored_bytes};
use super::fixture::{Fixture, POLL_INTERVAL, TXN_OPS_MAX, retry};
use super::plans::FILL_PERCENT;
use super::watchdog::used_bytes;
use super::{MEMORY_LIMIT_BYTES, MIB};
use crate::client::NO_SPACE;
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::lease_client::LeaseClient;
use crate::target::ServerFailed;

/// A transaction ends with the put that reaches this size.
const BATCH_BYTES: u64 = 512 << 10;
/// A memory fill must last this long without writes, so that it does not consist of write buffers.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// A memory fill pauses this far above its target, which leaves room for those buffers.
const OVERSHOOT_BYTES: u64 = 12 * MIB;
/// Updates are compacted once they take this share of the disk.
const HISTORY_PERCENT: u64 = 1;
const HOT_VALUE_BYTES: (u64, u64) = (100 << 10, 500 << 10);
const SMALL_KEYS_PER_UPDATE: (u64, u64) = (5, 20);
/// Data files may exceed 1.5 times the live data by this much.
const GARBAGE_BYTES_MAX: u64 = 32 * MIB;
/// A refused delete is repeated in this many parts.
const DELETE_PARTS: u64 = 16;
const LEASE_TTL_SECONDS: i64 = 86_400;

/// A transaction of puts.
#[derive(Default)]
struct Batch {
    txn: pb::TxnRequest,
    bytes: u64,
}

impl Batch {
    /// Takes as many of `puts` as fit.
    fn of(puts: impl Iterator<Item = pb::PutRequest>) -> Self {
        let mut batch = Self::default();
        for put in puts.take(TXN_OPS_MAX) {
            batch.bytes += stored_bytes(&put);
            batch.txn.success.push(pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) });
            if batch.bytes >= BATCH_BYTES {
                break;
            }
        }
        batch
    }

    /// Builds the next batch of new keys, and adds them to the ballast.
    fn of_new_keys(fixture: &Fixture) -> Self {
        let ballast = &fixture.ballast;
        let batch = Self::of((ballast.count.get()..).map(|number| ballast.put(number)));
        ballast.count.set(ballast.count.get() + batch.txn.success.len() as u64);
        ballast.bytes.set(ballast.bytes.get() + batch.bytes);
        batch
    }

    async fn write(&self, fixture: &Fixture) -> anyhow::Result<()> {
        fixture.write(async || fixture.kv().txn(self.txn.clone()).await).await.map(drop)
    }
}

/// Treats `code` as a success, because it shows that an earlier attempt took effect.
fn or_done<T>(result: tonic::Result<T>, code: Code) -> tonic::Result<()> {
    match result {
        Err(status) if status.code() != code => Err(status),
        _ => Ok(()),
    }
}

async fn add_keys(fixture: &Fixture) -> anyhow::Result<()> {
    if fixture.plan.shape.is_leased && fixture.ballast.count.get() == 0 {
        let leases = LeaseClient::new(fixture.channel(fixture.entry_member.get()));
        let grant = pb::LeaseGrantRequest { id: LEASE, ttl: LEASE_TTL_SECONDS };
        fixture.write(async || or_done(leases.clone().lease_grant(grant).await, Code::FailedPrecondition)).await?;
    }
    let batch = Batch::of_new_keys(fixture);
    for _ in 0..fixture.plan.shape.versions {
        batch.write(fixture).await?;
    }
    Ok(())
}

pub async fn fill_memory(fixture: &Fixture) -> anyhow::Result<String> {
    let target_bytes = MEMORY_LIMIT_BYTES * FILL_PERCENT / 100;
    let fullest_bytes = || {
        let all = (0..fixture.plan.members).filter_map(|member| used_bytes(&fixture.cluster, member));
        all.max().context("cannot read the members' memory use")
    };
    let mut idle_time = Duration::ZERO;
    loop {
        let bytes = fullest_bytes()?;
        if bytes >= target_bytes && idle_time >= SETTLE_TIME {
            return Ok(format!("{} keys in {} MiB", fixture.ballast.count.get(), bytes / MIB));
        }
        if bytes < target_bytes || (idle_time.is_zero() && bytes < target_bytes + OVERSHOOT_BYTES) {
            let disk_bytes = fixture.ballast.bytes.get() * u64::from(fixture.plan.shape.versions);
            anyhow::ensure!(
                disk_bytes < fixture.plan.disk_bytes * FILL_PERCENT / 100,
                "the fill was not reached: the disk is too small for more than {} MiB of memory",
                bytes / MIB
            );
            add_keys(fixture).await?;
            idle_time = Duration::ZERO;
        } else {
            tokio::time::sleep(POLL_INTERVAL).await;
            idle_time += POLL_INTERVAL;
        }
    }
}

pub async fn fill_disk(fixture: &Fixture, percent: u64) -> anyhow::Result<String> {
    anyhow::ensure!(fixture.has_small_disks(), "the fill needs a small disk");
    let target_bytes = fixture.plan.disk_bytes * percent / 100;
    while fixture.ballast.bytes.get() < target_bytes {
        add_keys(fixture).await?;
    }
    let space = rustix::fs::statvfs(fixture.cluster.volume(fixture.entry_member.get()))?;
    let used_percent = 100 - 100 * space.f_bfree / space.f_blocks;
    anyhow::ensure!(used_percent >= percent, "the fill was not reached: {used_percent}% of the disk is used");
    Ok(format!(
        "{} keys of {} MiB; {used_percent}% of the disk is used",
        fixture.ballast.count.get(),
        target_bytes / MIB
    ))
}

async fn compact(fixture: &Fixture) -> anyhow::Result<()> {
    let request = pb::CompactionRequest { revision: fixture.revision().await?, physical: true };
    fixture.write(async || or_done(fixture.kv().compact(request).await, Code::OutOfRange)).await
}

/// Writes `bytes` of batches, and compacts so often that the history stays small.
async fn update(fixture: &Fixture, bytes: u64, next: impl Fn() -> Batch) -> anyhow::Result<String> {
    let mut written_bytes = 0;
    let mut compactions = 0;
    while written_bytes < bytes {
        let until_bytes = bytes.min(written_bytes + fixture.plan.disk_bytes * HISTORY_PERCENT / 100);
        while written_bytes < until_bytes {
            let batch = next();
            batch.write(fixture).await?;
            written_bytes += batch.bytes;
        }
        compact(fixture).await?;
        compactions += 1;
    }
    Ok(format!("{compactions} compactions"))
}

pub async fn rewrite(fixture: &Fixture, bytes: u64) -> anyhow::Result<String> {
    let count = fixture.ballast.count.get();
    anyhow::ensure!(count > 0, "there are no keys to rewrite");
    let next = || Batch::of((fixture.rng.borrow_mut().below(count)..count).map(|number| fixture.ballast.put(number)));
    update(fixture, bytes, next).await
}

pub async fn rewrite_hot_key(fixture: &Fixture, bytes: u64) -> anyhow::Result<String> {
    let next = || {
        let mut rng = fixture.rng.borrow_mut();
        let value_bytes = rng.between(HOT_VALUE_BYTES.0, HOT_VALUE_BYTES.1);
        let hot = side_put("hot", fixture.ballast.random_value(&mut rng, value_bytes));
        let small_keys = rng.between(SMALL_KEYS_PER_UPDATE.0, SMALL_KEYS_PER_UPDATE.1);
        Batch::of((0..small_keys).map(|_| side_put(&rng.bits().to_string(), "1".into())).chain([hot]))
    };
    update(fixture, bytes, next).await
}

pub async fn reclaim(fixture: &Fixture) -> anyhow::Result<String> {
    // A compaction keeps the tombstones of its own revision.
    fixture.write(async || fixture.kv().put(side_put("reclaim", "1".into())).await).await?;
    compact(fixture).await?;
    let allowed_bytes = fixture.ballast.bytes.get() * 3 / 2 + GARBAGE_BYTES_MAX;
    retry("the garbage was not collected", async || {
        let mut bytes: u64 = 0;
        for member in 0..fixture.plan.members {
            bytes = bytes.max(fixture.data_files(member)?.iter().map(|(_, bytes)| bytes).sum());
        }
        let text = format!("data files take {} MiB, and {} MiB are allowed", bytes / MIB, allowed_bytes / MIB);
        anyhow::ensure!(bytes <= allowed_bytes, text);
        Ok(text)
    })
    .await
}

/// Deletes the keys from number `first` on.
async fn delete_from(fixture: &Fixture, first: u64) -> tonic::Result<()> {
    let range_end = fixture.ballast.all().range_end;
    let request = pb::DeleteRangeRequest { key: fixture.ballast.key(first), range_end, prev_kv: false };
    fixture.kv().delete_range(request).await.map(drop)
}

pub async fn delete_all(fixture: &Fixture) -> anyhow::Result<String> {
    let count = fixture.ballast.count.take();
    fixture.ballast.bytes.set(0);
    if fixture.plan.shape.is_leased {
        let leases = LeaseClient::new(fixture.channel(fixture.entry_member.get()));
        let revoke = pb::LeaseRevokeRequest { id: LEASE };
        fixture.write(async || or_done(leases.clone().lease_revoke(revoke).await, Code::NotFound)).await?;
        return Ok(format!("revoked a lease of {count} keys"));
    }
    // A member may refuse a delete that cannot fit, but it must then accept the parts.
    let attempt = async || match delete_from(fixture, 0).await {
        Err(status) if status.code() == Code::ResourceExhausted => Ok(Some(status)),
        result => result.map(|()| None),
    };
    let Some(refusal) = fixture.write(attempt).await? else { return Ok(format!("{count} keys at once")) };
    for part in (0..DELETE_PARTS).rev() {
        fixture.write(async || delete_from(fixture, count * part / DELETE_PARTS).await).await?;
        compact(fixture).await?;
    }
    Ok(format!("{count} keys in {DELETE_PARTS} parts, after: {}", refusal.message()))
}

pub async fn overflow(fixture: &Fixture) -> anyhow::Result<String> {
    let ballast = &fixture.ballast;
    let count = ballast.count.get();
    let bytes = ballast.bytes.get();
    loop {
        let batch = Batch::of_new_keys(fixture);
        let is_refused = async || match fixture.kv().txn(batch.txn.clone()).await {
            Err(status) if status.message().contains(NO_SPACE) => Ok(true),
            result => result.map(|_| false),
        };
        if fixture.write(is_refused).await? {
            break;
        }
        let fits = ballast.bytes.get() < 2 * fixture.plan.disk_bytes;
        anyhow::ensure!(fits, ServerFailed("the cluster acknowledged twice as much as its disks hold".into()));
    }
    let full_bytes = ballast.bytes.replace(bytes);
    ballast.count.set(count);
    fixture.write(async || delete_from(fixture, count).await).await?;
    compact(fixture).await?;
    let put = async || Ok(fixture.kv().put(side_put("recovered", "1".into())).await?);
    retry("a delete and a compaction did not bring writes back", put).await?;
    Ok(format!("refused at {} MiB, and recovered", full_bytes / MIB))
}

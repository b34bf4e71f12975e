//! The busy-host step. Spinning threads share the members' scheduling group, and a snapshot
//! download must get a comparable share of the CPU. Other load slows both sides alike.

use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::task::JoinSet;

use super::fixture::Fixture;
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::report::Verdict;

const BUSY_TIME: Duration = Duration::from_secs(6);
const THREADS_PER_CORE: u64 = 2;
/// The member's least CPU time, relative to that of one spinning thread.
const SHARE_PERCENT_MIN: u64 = 40;

pub async fn download_snapshots(fixture: &Fixture) -> anyhow::Result<String> {
    // A follower has less other work, which would count towards its share.
    let member = (fixture.leader().await?.0 + 1) % fixture.plan.members;
    let pid = fixture.cluster.pid(member).context("the member is not running")?.to_string();
    let threads = THREADS_PER_CORE * std::thread::available_parallelism()?.get() as u64;
    let until = Instant::now() + BUSY_TIME;
    let mut spinners = JoinSet::new();
    for _ in 0..threads {
        spinners.spawn_blocking(move || spin(until));
    }
    let ticks_before = cpu_ticks(&pid)?;
    if let Ok(Err(status)) = tokio::time::timeout_at(until.into(), download(fixture, member)).await {
        fixture.report(Verdict::Invalid, format!("a snapshot download failed: {status}"));
    }
    let member_ticks = cpu_ticks(&pid)? - ticks_before;
    let spun_ticks = spinners.join_all().await.into_iter().sum::<anyhow::Result<u64>>()?;
    let percent = (100 * member_ticks * threads).checked_div(spun_ticks).context("the busy threads did not run")?;
    let text = format!("the member got {percent}% of a busy thread's CPU time");
    if percent < SHARE_PERCENT_MIN {
        fixture.report(Verdict::Invalid, format!("a snapshot download starved: {text}"));
    }
    Ok(text)
}

async fn download(fixture: &Fixture, member: u32) -> tonic::Result<!> {
    let mut client = MaintenanceClient::new(fixture.channel(member));
    loop {
        let mut chunks = client.snapshot(pb::SnapshotRequest {}).await?.into_inner();
        while chunks.message().await?.is_some() {}
    }
}

/// Uses the CPU until `until`, and returns the clock ticks that it got.
fn spin(until: Instant) -> anyhow::Result<u64> {
    let before = cpu_ticks("thread-self")?;
    while Instant::now() < until {
        std::hint::spin_loop();
    }
    Ok(cpu_ticks("thread-self")? - before)
}

/// Returns `utime` plus `stime` of an entry in `/proc`.
fn cpu_ticks(entry: &str) -> anyhow::Result<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{entry}/stat"))?;
    let (_, fields) = stat.rsplit_once(')').context("malformed process status")?;
    Ok(fields.split_whitespace().skip(11).take(2).map(str::parse::<u64>).sum::<Result<u64, _>>()?)
}

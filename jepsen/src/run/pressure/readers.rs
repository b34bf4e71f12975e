//! The steps that read the store, or that request it and then stall.

use std::time::{Duration, Instant};

use anyhow::Context;
use tonic::codegen::http::uri::PathAndQuery;

use super::fixture::{Fixture, WAIT_MAX, retry};
use crate::overload::OverloadMonitor;
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::report::Verdict;
use crate::siege::{RawConnection, Victim};
use crate::target::ServerFailed;

/// Time for which another client lists beside the stalled readers.
const STALL_TIME: Duration = Duration::from_secs(5);
const LIST_INTERVAL: Duration = Duration::from_millis(500);
const LIST_KEYS: i64 = 5000;
/// A list may take this long beside stalled readers, plus [`SLOWDOWN_MAX`] times its usual time.
const DELAY_MAX: Duration = Duration::from_secs(20);
const SLOWDOWN_MAX: u32 = 20;
const STALLED_WATCHERS: u32 = 3;
/// A verification reads this many evenly spaced pages, which cover all of a store of large values.
const VERIFIED_PAGES: u64 = 100;
const PAGE_KEYS: u64 = 100;

/// A `RangeResponse` without its records, which would take long to decode.
#[derive(prost::Message)]
struct RangeCount {
    #[prost(int64, tag = "4")]
    count: i64,
}

/// Reads the response to a list over the whole ballast, and checks its key count.
async fn read_list(fixture: &Fixture, member: u32, request: pb::RangeRequest) -> anyhow::Result<()> {
    let response: RangeCount = retry("a list was not served", async || {
        let mut grpc = tonic::client::Grpc::new(fixture.channel(member)).max_decoding_message_size(usize::MAX);
        grpc.ready().await?;
        let path = PathAndQuery::from_static("/etcdserverpb.KV/Range");
        let codec = tonic_prost::ProstCodec::<pb::RangeRequest, RangeCount>::default();
        Ok(grpc.unary(tonic::Request::new(request.clone()), path, codec).await?.into_inner())
    })
    .await?;
    let expected = fixture.ballast.count.get();
    anyhow::ensure!(
        response.count as u64 == expected,
        ServerFailed(format!("member {member} has {} keys instead of {expected}", response.count))
    );
    Ok(())
}

fn descending(fixture: &Fixture, target: SortTarget) -> pb::RangeRequest {
    pb::RangeRequest { sort_order: SortOrder::Descend.into(), sort_target: target.into(), ..fixture.ballast.all() }
}

fn watch(fixture: &Fixture, start_revision: i64) -> pb::WatchRequest {
    let pb::RangeRequest { key, range_end, .. } = fixture.ballast.all();
    let create = pb::WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
    pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) }
}

async fn connect(fixture: &Fixture, member: u32) -> anyhow::Result<RawConnection> {
    let address = fixture.cluster.client_socket(member)?;
    Ok(RawConnection::connect(address, Victim::new(address, Instant::now())).await?)
}

/// Watches the ballast's future changes on connections that are never read.
pub async fn stalled_watchers(fixture: &Fixture) -> anyhow::Result<Vec<RawConnection>> {
    let request = watch(fixture, fixture.revision().await? + 1);
    let mut connections = Vec::new();
    for number in 0..STALLED_WATCHERS {
        let mut connection = connect(fixture, number % fixture.plan.members).await?;
        connection.begin("Watch/Watch", &request);
        connection.send().await?;
        connections.push(connection);
    }
    Ok(connections)
}

/// Requests the whole ballast, in a way that depends on `number`, and does not read the response.
async fn stalled_reader(fixture: &Fixture, member: u32, number: usize) -> anyhow::Result<RawConnection> {
    let mut connection = connect(fixture, member).await?;
    let all = fixture.ballast.all();
    match number % 7 {
        0 => connection.call("KV/Range", &all),
        1 => connection.call("KV/Range", &pb::RangeRequest { keys_only: true, ..all }),
        2 => connection.call("KV/Range", &descending(fixture, SortTarget::Key)),
        3 => connection.call("KV/Range", &pb::RangeRequest { min_mod_revision: 2, ..all }),
        4 => connection.call("KV/RangeStream", &all),
        5 => connection.begin("Watch/Watch", &watch(fixture, 1)),
        _ => {
            let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(all)) }];
            connection.call("KV/Txn", &pb::TxnRequest { success, ..Default::default() });
        }
    }
    connection.send().await?;
    Ok(connection)
}

/// Runs `read` against the leader, and reports an election during that time.
async fn on_leader(fixture: &Fixture, read: impl AsyncFn(u32) -> anyhow::Result<String>) -> anyhow::Result<String> {
    let monitor = OverloadMonitor::start(Instant::now());
    let (leader, before) = fixture.leader().await?;
    let summary = read(leader).await?;
    let (_, after) = fixture.leader().await?;
    if after != before {
        match monitor.end().is_empty() {
            true => fixture.report(Verdict::Invalid, "the readers caused an election".into()),
            false => fixture.report(Verdict::Inconclusive, "an election took place on an overloaded host".into()),
        }
    }
    Ok(summary)
}

pub async fn stall(fixture: &Fixture, readers: usize) -> anyhow::Result<String> {
    on_leader(fixture, async |leader| {
        let timed_list = async || {
            let started = Instant::now();
            read_list(fixture, leader, pb::RangeRequest { limit: LIST_KEYS, ..fixture.ballast.all() }).await?;
            anyhow::Ok(started.elapsed())
        };
        let usual = timed_list().await?;
        let mut connections = Vec::new();
        for number in 0..readers {
            connections.push(stalled_reader(fixture, leader, number).await?);
        }
        let started = Instant::now();
        let limit = DELAY_MAX + SLOWDOWN_MAX * usual;
        let mut slowest = Duration::ZERO;
        while started.elapsed() < STALL_TIME {
            tokio::time::sleep(LIST_INTERVAL).await;
            slowest = slowest.max(tokio::time::timeout(limit, timed_list()).await.unwrap_or(Ok(limit))?);
        }
        if slowest >= limit {
            fixture.report(Verdict::Invalid, format!("another client's list was not served within {limit:.0?}"));
        }
        Ok(format!("another client's list took {usual:.1?} before, and up to {slowest:.1?}"))
    })
    .await
}

pub async fn list(fixture: &Fixture) -> anyhow::Result<String> {
    on_leader(fixture, async |leader| {
        tokio::try_join!(
            read_list(fixture, leader, fixture.ballast.all()),
            read_list(fixture, leader, pb::RangeRequest { keys_only: true, ..fixture.ballast.all() }),
            read_list(fixture, leader, descending(fixture, SortTarget::Key)),
            read_list(fixture, leader, pb::RangeRequest { limit: 10, ..descending(fixture, SortTarget::Mod) }),
            read_list(fixture, leader, pb::RangeRequest { limit: 10, ..descending(fixture, SortTarget::Value) }),
        )?;
        Ok("five lists at once".into())
    })
    .await
}

pub async fn verify(fixture: &Fixture) -> anyhow::Result<String> {
    let ballast = &fixture.ballast;
    let count = ballast.count.get();
    let mut compared = 0;
    for member in 0..fixture.plan.members {
        read_list(fixture, member, pb::RangeRequest { count_only: true, ..ballast.all() }).await?;
        for first in (0..count).step_by(PAGE_KEYS.max(count / VERIFIED_PAGES) as usize) {
            let numbers = first..count.min(first + PAGE_KEYS);
            let read = async || Ok(fixture.kv_of(member).range(ballast.range(numbers.clone())).await?.into_inner());
            let page = retry("a page was not served", read).await.with_context(|| format!("member {member}"))?;
            compared += page.kvs.len();
            let expected = numbers.clone().map(|number| ballast.put(number)).map(|put| (put.key, put.value));
            let is_intact = page.kvs.into_iter().map(|kv| (kv.key, kv.value)).eq(expected);
            anyhow::ensure!(is_intact, ServerFailed(format!("member {member} has wrong data in keys {numbers:?}")));
        }
    }
    Ok(format!("{count} keys on every member; {compared} values compared"))
}

pub async fn await_backup(fixture: &Fixture) -> anyhow::Result<String> {
    let revision = fixture.revision().await?;
    retry("the backup did not catch up", async || {
        let (leader, _) = fixture.leader().await?;
        let client = fixture.cluster.client(leader, WAIT_MAX)?;
        let kept = client.gauge("kelson_backup_kept_revision", fixture.cluster.plaintext(leader)).await?;
        anyhow::ensure!(kept >= revision, "it has revision {kept} of {revision}");
        Ok(format!("revision {revision} is backed up"))
    })
    .await
}

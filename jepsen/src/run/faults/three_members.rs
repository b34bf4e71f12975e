//! Three-member scenarios: a shared disk that stalls, as on a single virtual machine, a leader whose
//! disk reads are slow, and a paused leader.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

use super::Finding;
use super::fixture::{START_MAX, evict_from_page_cache};
use crate::chaosfs::{ChaosFs, Directories};
use crate::client::Client;
use crate::history::{Action, Outcome, Value};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::lease_client::LeaseClient;
use crate::target::{Launch, Server, Template};

/// Latency of each fsync, longer than the election timeout. A put waits for up to four sequential
/// fsyncs, within the server's request timeout of 7 s.
const HANG: Duration = Duration::from_millis(1500);
/// Duration of the fault. One put is sent every `PUT_INTERVAL` during it.
const HANGS: Duration = Duration::from_secs(10);
const PUT_INTERVAL: Duration = Duration::from_millis(100);
const PUT_DEADLINE: Duration = Duration::from_secs(15);
/// Latency of each read from the slow disk: longer than any election timeout, and within the
/// server's request timeout.
const COLD_READ: Duration = Duration::from_secs(4);
const COLD_KEY: &str = "cold";
const COLD_VALUE: &str = "a value that only the disk has";
/// Number of leases. Each is renewed on its own connection to the paused leader.
const LEASES: i64 = 50;
const TTL: Duration = Duration::from_secs(10);
/// Duration of the pause. By its end, the new leader refreshed the leases seconds ago, and none has
/// expired on the old leader's clock.
const SLEEP: Duration = Duration::from_secs(6);
/// The leases are checked this long before they may expire.
const MARGIN: Duration = Duration::from_millis(1500);

fn three_of(template: &Template) -> anyhow::Result<[Template; 3]> {
    Ok([template.clone(), template.on_other_ports()?, template.on_other_ports()?])
}

/// Starts three members with their data under `dir`.
fn start_three(templates: &[Template; 3], dir: &Path, log: &Path) -> anyhow::Result<Vec<Server>> {
    let names = ["a", "b", "c"];
    let peer_url = |of: &Template| format!("http://127.0.0.1:{}", of.port + 1);
    let all: Vec<_> = names.iter().zip(templates).map(|(name, one)| format!("{name}={}", peer_url(one))).collect();
    let mut servers = Vec::new();
    for (name, one) in names.iter().zip(templates) {
        let launch = Launch {
            name: (*name).to_owned(),
            client_url: one.url(),
            peer_url: peer_url(one),
            initial_cluster: all.join(","),
            ..Launch::default()
        };
        let log = log.with_extension(format!("{name}.log"));
        servers.push(one.start_as(&launch, &dir.join(name), &log)?);
    }
    Ok(servers)
}

pub async fn hung_disk(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let dir = tempfile::Builder::new().prefix("jepsen-").tempdir()?;
    let fs = ChaosFs::mount(dir.path(), Directories::Journal)?;
    let mut servers = start_three(&three_of(template)?, dir.path(), &log)?;
    let finding = judge(&fs, &mut servers).await;
    fs.faults(|faults| faults.slow_sync = None);
    for server in &mut servers {
        server.kill(|| fs.drop_held_syncs())?;
    }
    finding
}

async fn judge(fs: &ChaosFs, servers: &mut [Server]) -> anyhow::Result<Finding> {
    let mut clients = Vec::new();
    for server in servers {
        clients.push(server.ready(START_MAX).await?.with_deadline(PUT_DEADLINE));
    }
    let before = clients[0].member_status().await?;
    fs.faults(|faults| faults.slow_sync = Some(HANG));
    let syncs = || fs.counters().syncs + fs.counters().synchronous_writes;
    let (begun, synced) = (Instant::now(), syncs());
    let (mut puts, mut leaderless) = (Vec::new(), 0);
    while begun.elapsed() < HANGS {
        puts.push(tokio::spawn(put(clients[puts.len() % clients.len()].clone(), puts.len() as u64 + 1)));
        tokio::time::sleep(PUT_INTERVAL).await;
        leaderless += u32::from(clients[puts.len() % clients.len()].member_status().await?.leader == 0);
    }
    let hung = syncs() - synced;
    fs.faults(|faults| faults.slow_sync = None);
    let mut failed = 0;
    let count = puts.len();
    for put in puts {
        failed += u32::from(!put.await?);
    }
    let after = clients[0].member_status().await?;
    let how = format!(
        "{hung} fsyncs took {HANG:?} each; {failed} of {count} puts failed; {leaderless} status polls showed no \
         leader; term {} before, {} after",
        before.term, after.term
    );
    Ok(match (hung, failed + leaderless, after.term == before.term) {
        (0..2, ..) => Finding::inconclusive(how),
        (_, 0, true) => Finding::valid(how),
        _ => Finding::invalid(how),
    })
}

async fn put(client: Client, operation: u64) -> bool {
    let value = Value { operation, part: 0, length: 200 };
    let action = Action::Put { key: format!("hung/{operation}"), value, lease: 0 };
    matches!(client.perform(&action).await, Outcome::Acknowledged(_))
}

/// The disk makes one entry slow to apply, so the result does not depend on the host's speed.
pub async fn cold_value(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let dir = tempfile::Builder::new().prefix("jepsen-").tempdir()?;
    let fs = ChaosFs::mount(dir.path(), Directories::Journal)?;
    let templates = three_of(template)?;
    // After a restart, the members have the value only on disk.
    store_value_and_stop(start_three(&templates, dir.path(), &log)?).await?;
    let mut servers = start_three(&templates, dir.path(), &log)?;
    let finding = compare_cold_value(&fs, dir.path(), &mut servers).await;
    fs.faults(|faults| faults.slow_read = None);
    for server in &mut servers {
        server.kill(|| fs.drop_held_syncs())?;
    }
    finding
}

async fn store_value_and_stop(mut servers: Vec<Server>) -> anyhow::Result<()> {
    servers[0].ready(START_MAX).await?;
    let mut kv = KvClient::new(Client::channel(servers[0].url(), None, PUT_DEADLINE)?);
    kv.put(pb::PutRequest { key: COLD_KEY.into(), value: COLD_VALUE.into(), ..Default::default() }).await?;
    // The linearizable read of `ready` proves that a member has applied the put.
    for server in &mut servers {
        server.ready(START_MAX).await?;
    }
    for server in &servers {
        server.terminate()?;
    }
    for server in &mut servers {
        server.wait_exit(START_MAX).await?.context("a member is still running after SIGTERM")?;
    }
    Ok(())
}

async fn compare_cold_value(fs: &ChaosFs, dir: &Path, servers: &mut [Server]) -> anyhow::Result<Finding> {
    let (mut leader, mut follower) = (None, None);
    for server in servers {
        let client = server.ready(START_MAX).await?.with_deadline(PUT_DEADLINE);
        let mut kv = KvClient::new(Client::channel(server.url(), None, PUT_DEADLINE)?);
        let status = client.member_status().await?;
        if status.leader == status.member {
            leader = Some((kv, status.term));
        } else {
            // A follower that has cached the value stays free to notice missing heartbeats.
            kv.range(pb::RangeRequest { key: COLD_KEY.into(), ..Default::default() }).await?;
            follower = Some(client);
        }
    }
    let ((mut leader, before), follower) = leader.zip(follower).context("the cluster has no leader")?;
    evict_from_page_cache(dir)?;
    fs.faults(|faults| faults.slow_read = Some(COLD_READ));
    let sent = Instant::now();
    let response = leader.txn(put_if_cold_value()).await;
    let (took, reads) = (sent.elapsed(), fs.counters().faults_hit);
    let after = follower.member_status().await?.term;
    let succeeded = response.is_ok_and(|response| response.into_inner().succeeded);
    let how = format!(
        "{reads} disk reads took {COLD_READ:?} each; the transaction took {took:.1?}; succeeded: {succeeded}; term \
         {before} before, {after} after"
    );
    Ok(match (reads > 0 && took >= COLD_READ, succeeded && after == before) {
        (false, _) => Finding::inconclusive(how),
        (true, true) => Finding::valid(how),
        (true, false) => Finding::invalid(how),
    })
}

/// Returns a transaction that every member applies, and that needs the value to do so.
fn put_if_cold_value() -> pb::TxnRequest {
    let compare = pb::Compare {
        result: pb::compare::CompareResult::Equal.into(),
        target: pb::compare::CompareTarget::Value.into(),
        key: COLD_KEY.into(),
        target_union: Some(pb::compare::TargetUnion::Value(COLD_VALUE.into())),
        ..Default::default()
    };
    let put = pb::PutRequest { key: "compared".into(), ..Default::default() };
    let put = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
    pb::TxnRequest { compare: vec![compare], success: vec![put], failure: Vec::new() }
}

pub async fn paused_leader_leases(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let dir = tempfile::Builder::new().prefix("jepsen-").tempdir()?;
    let mut servers = start_three(&three_of(template)?, dir.path(), &log)?;
    let (mut leader, mut follower) = (None, None);
    for server in &mut servers {
        let client = server.ready(START_MAX).await?.with_deadline(PUT_DEADLINE);
        let member_status = client.member_status().await?;
        if member_status.leader == member_status.member { leader = Some(&*server) } else { follower = Some(client) }
    }
    let (leader, follower) = leader.zip(follower).context("the cluster has no leader")?;
    let mut streams = Vec::new();
    for id in 1..=LEASES {
        let mut leases = LeaseClient::new(Endpoint::from_shared(leader.url().to_owned())?.connect().await?);
        leases.lease_grant(pb::LeaseGrantRequest { ttl: TTL.as_secs() as i64, id }).await?;
        let (renew, renewals) = mpsc::channel(1);
        renew.send(pb::LeaseKeepAliveRequest { id }).await?;
        let mut answers = leases.lease_keep_alive(ReceiverStream::new(renewals)).await?.into_inner();
        answers.message().await?;
        streams.push((id, renew, answers));
    }
    leader.signal(Signal::STOP)?;
    tokio::time::sleep(SLEEP).await;
    let sent = Instant::now();
    for (id, renew, _) in &streams {
        renew.send(pb::LeaseKeepAliveRequest { id: *id }).await?;
    }
    // Wait for the keep-alives to reach the leader's socket buffers.
    tokio::time::sleep(PUT_INTERVAL).await;
    leader.signal(Signal::CONT)?;
    let mut renewed = Vec::new();
    for (id, _, answers) in &mut streams {
        let answer = tokio::time::timeout_at((sent + TTL / 2).into(), answers.message()).await;
        renewed.extend(matches!(answer, Ok(Ok(Some(answer))) if answer.ttl > 0).then_some(*id));
    }
    tokio::time::sleep_until((sent + TTL - MARGIN).into()).await;
    let there = follower.leases().await?;
    let gone = renewed.iter().filter(|id| !there.contains(id)).count();
    let looked = sent.elapsed();
    let how = format!("{gone} of {} leases renewed for {TTL:?} had expired after {looked:.1?}", renewed.len());
    Ok(match (gone, renewed.len()) {
        (0, 1..) => Finding::valid(how),
        (1.., _) if looked < TTL => Finding::invalid(how),
        _ => Finding::inconclusive(how),
    })
}

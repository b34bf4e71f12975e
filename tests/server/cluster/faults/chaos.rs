//! Seeded random faults under write load.
//!
//! Every acknowledged write must be applied exactly once, and no definitely rejected write may be
//! applied. A write with an unknown outcome may go either way, as long as all members agree.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use test_support::random::Random;

use super::*;

const ROUNDS: usize = 8;
/// Client timeout, after which the outcome of a write is unknown.
const DEADLINE: Duration = Duration::from_secs(2);

/// The outcome of a write as the client sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteOutcome {
    Done(i64),
    NotDone,
    Unknown,
}

fn outcome_of(response: Result<tonic::Response<pb::PutResponse>, Status>) -> WriteOutcome {
    match response {
        Ok(response) => WriteOutcome::Done(response.into_inner().header.expect("a header").revision),
        // Only these errors guarantee that nothing was proposed.
        Err(status) if ["etcdserver: no leader", "etcdserver: not leader"].contains(&status.message()) => {
            WriteOutcome::NotDone
        }
        Err(_) => WriteOutcome::Unknown,
    }
}

/// State shared by the writers and the test.
#[derive(Default)]
struct Load {
    acknowledged: AtomicUsize,
    end: AtomicBool,
}

/// Writes unique keys through one member until `load.end` is set.
async fn keep_writing(mut client: KvClient<Channel>, name: usize, load: Arc<Load>) -> Vec<(String, WriteOutcome)> {
    let mut written = Vec::new();
    while !load.end.load(Ordering::Relaxed) {
        let key = format!("{name}-{:05}", written.len());
        let response = tokio::time::timeout(DEADLINE, client.put(put(&key, &key))).await;
        let known = response.map_or(WriteOutcome::Unknown, outcome_of);
        written.push((key, known));
        load.acknowledged.fetch_add(usize::from(matches!(known, WriteOutcome::Done(_))), Ordering::Relaxed);
        // Back off, because requests to a stopped member fail immediately.
        tokio::time::sleep(Duration::from_millis(if known == WriteOutcome::Unknown { 10 } else { 1 })).await;
    }
    written
}

async fn inject_fault(cluster: &mut Cluster, random: &mut Random) {
    let victim = random.pick(&[0, 1, 2]);
    let others = followers(cluster, victim);
    match random.below(6) {
        0 | 1 => {
            cluster.kill(victim).await;
            if random.percent(50) {
                cluster.leader().await;
            }
            cluster.restart(victim).await.unwrap();
        }
        2 => cluster.restart_all(&[0, 1, 2]).await.unwrap(),
        3 => {
            cluster.partition(&[&[victim], &others]);
            cluster.leader_among(&others).await;
            cluster.heal();
        }
        4 => {
            cluster.pause(victim).await;
            cluster.leader().await;
            cluster.resume(victim);
        }
        _ => {
            cluster.cut(victim, others[0]);
            cluster.cut(others[1], victim);
            tokio::time::sleep(Duration::from_millis(random.below(400) as u64)).await;
            cluster.heal();
        }
    }
    cluster.leader().await;
}

async fn run_random_faults(seed: u64) {
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let mut cluster = Cluster::builder().timing(20, 200).seed(seed).start().await.unwrap();
    let load = Arc::new(Load::default());
    let writers: Vec<_> =
        (0..3).map(|name| tokio::spawn(keep_writing(kv(&cluster, name), name, load.clone()))).collect();
    for _ in 0..ROUNDS {
        let before = load.acknowledged.load(Ordering::Relaxed);
        until("writes between faults", || async { load.acknowledged.load(Ordering::Relaxed) > before + 1 }).await;
        tokio::time::sleep(Duration::from_millis(random.below(100) as u64)).await;
        inject_fault(&mut cluster, &mut random).await;
    }
    load.end.store(true, Ordering::Relaxed);
    let mut written = Vec::new();
    for writer in writers {
        written.extend(writer.await.unwrap());
    }
    // This write is a barrier for proposals that are still in flight.
    until("a last write", || async { kv(&cluster, 0).put(put("last", "v")).await.is_ok() }).await;
    cluster.await_same_state().await;

    let all = kv(&cluster, 1).range(range("\0", "\0")).await.unwrap().into_inner();
    let there: std::collections::BTreeMap<String, _> = all.kvs.iter().map(|kv| (text(kv.key()), kv)).collect();
    let mut done = 0;
    for (key, known) in &written {
        let found = there.get(key).map(|kv| (kv.version(), kv.mod_revision(), text(kv.value())));
        match (known, found) {
            (WriteOutcome::Done(revision), Some((1, at, value))) => {
                assert!(at == *revision && value == *key, "{key} was answered with {revision} and is at {at}");
                done += 1;
            }
            (WriteOutcome::Unknown, None | Some((1, ..))) | (WriteOutcome::NotDone, None) => {}
            (known, found) => panic!("{key}: {known:?}, but {found:?}"),
        }
    }
    assert!(done > ROUNDS, "hardly anything was written: {done} of {}", written.len());
}

#[tokio::test]
async fn acknowledged_writes_apply_exactly_once_under_faults_seed_1() {
    run_random_faults(1).await;
}

#[tokio::test]
async fn acknowledged_writes_apply_exactly_once_under_faults_seed_2() {
    run_random_faults(2).await;
}

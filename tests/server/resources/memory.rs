//! Tests of memory use: the reported breakdown matches the kernel's RSS, history leaves the heap,
//! and members stay near `--memory-limit`.

use std::collections::BTreeMap;
use std::process::Command;

use kelson_base::proto::etcdserverpb as pb;
use pb::watch_client::WatchClient;
use serde_json::Value;
use test_support::member::{Member, initial_cluster, start_all};
use test_support::wait::{until, until_stalled};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::helpers::KELSON;
use crate::helpers::clients::{Client, Connect};
use crate::helpers::grpc::{self, Duplex, put_op, range, unconditional_txn};
use crate::helpers::processes::leader;

/// Enough keys that the process's baseline memory is a small fraction of the total.
const TXNS: usize = 1500;
const PUTS: usize = 128;

/// The per-component memory breakdown from `/debug/memory`.
struct MemoryBreakdown(Value);

impl MemoryBreakdown {
    async fn of(member: &Member) -> Self {
        let address = member.client_url.strip_prefix("http://").unwrap();
        let mut socket = TcpStream::connect(address).await.unwrap();
        let request = format!("GET /debug/memory HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 200"), "{response}");
        Self(serde_json::from_str(body).unwrap())
    }

    #[track_caller]
    fn part(&self, name: &str) -> u64 {
        let part = self.parts().find(|(part, _)| *part == name);
        part.unwrap_or_else(|| panic!("no part {name} in {}", self.0)).1
    }

    fn parts(&self) -> impl Iterator<Item = (&str, u64)> {
        let parts = self.0["parts"].as_array().unwrap();
        parts.iter().map(|part| (part["part"].as_str().unwrap(), part["bytes"].as_u64().unwrap()))
    }

    /// Returns true if at most 15% of RSS is unattributed and the components exceed RSS by at most
    /// 15%.
    fn accounts_for_rss(&self) -> bool {
        let resident = self.0["resident_bytes"].as_u64().unwrap();
        let all: u64 = self.parts().map(|(_, bytes)| bytes).sum();
        self.part("other") * 100 <= resident * 15 && all * 100 <= resident * 115
    }
}

#[tokio::test]
async fn memory_report_accounts_for_most_of_rss() {
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, directory.path(), "m");
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    let idle = MemoryBreakdown::of(&member).await;
    let mut kv = member.client().kv(0);
    for txn in 0..TXNS {
        let key = |put| format!("/registry/configmaps/namespace-{}/name-{txn:05}-{put:03}", txn % 50);
        kv.txn(unconditional_txn((0..PUTS).map(|put| put_op(&key(put), "a small value")).collect())).await.unwrap();
    }
    let full = MemoryBreakdown::of(&member).await;
    let keys = (TXNS * PUTS) as u64;
    let grown = full.part("index") - idle.part("index");
    assert!((keys * 32..keys * 60).contains(&grown), "{}", full.0);
    // Poll, because RSS and the breakdown are not sampled together, and the index updates its
    // figure only after a commit.
    until("it is known what memory is used for", async || MemoryBreakdown::of(&member).await.accounts_for_rss()).await;
}

#[tokio::test]
async fn inspect_prints_memory_breakdown_of_running_member() {
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, directory.path(), "m");
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    member.client().put("k", &"v".repeat(1_000_000)).await;
    let inspect = |args: &[&str]| {
        let output = Command::new(KELSON).arg("inspect").args(args).output().unwrap();
        (String::from_utf8(output.stdout).unwrap(), output.status.code())
    };
    let url = member.client_url.clone();
    for args in [&[url.as_str()][..], &["--endpoints", &url]] {
        let (text, code) = inspect(args);
        assert_eq!(code, Some(0), "{text}");
        let (head, parts) = text.split_once('\n').unwrap();
        assert!(head.starts_with("m: ") && head.ends_with("B resident"), "{text}");
        let parts: BTreeMap<_, _> = parts.lines().map(|line| line.trim().split_once(' ').unwrap()).collect();
        for part in ["index", "records", "history", "log", "connections", "watchers", "allocator"] {
            assert!(parts.contains_key(part), "{part}: {text}");
        }
        assert_eq!(parts.len(), MemoryBreakdown::of(&member).await.parts().count(), "{text}");
        assert_eq!([parts["history"].trim(), parts["watchers"].trim()], ["1.0 MB", "0 B"], "{text}");
    }
    member.stop().await;
    let (text, code) = inspect(&[&url]);
    assert!(code == Some(2) && text.contains("is unreachable"), "{text}");
}

/// Number of objects that are rewritten in each round. All rounds together write 64 MiB.
const OBJECTS: usize = 2048;
const OBJECT_BYTES: usize = 4096;
const OBJECTS_PER_BATCH: usize = 16;
const ROUNDS: usize = 8;
/// The newest 8 MiB of history stay on the heap, and older history is flushed 4 MiB at a time. The
/// previous records take the same amount again.
const HEAP_BYTES_MAX: u64 = 14 << 20;

fn object_key(object: usize) -> String {
    format!("/registry/secrets/{object:05}")
}

fn object_value(object: usize, round: usize) -> String {
    format!("{object:05}/{round:02}").repeat(OBJECT_BYTES / 8)
}

/// The revision that wrote an object in a round.
fn object_revision(object: usize, round: usize) -> i64 {
    (2 + (round * OBJECTS + object) / OBJECTS_PER_BATCH) as i64
}

#[track_caller]
fn assert_is_object(record: &kelson_base::proto::Record, object: usize, round: usize) {
    assert_eq!(record.key(), object_key(object).as_bytes());
    assert_eq!((record.mod_revision(), record.version()), (object_revision(object, round), round as i64 + 1));
    assert!(record.value() == object_value(object, round).as_bytes(), "the value of {object} in round {round}");
}

async fn wait_for_history_flush(member: &Member) {
    until("the past has left the heap", async || {
        let split = MemoryBreakdown::of(member).await;
        // `other` is allocated memory that no component accounts for.
        let [records, history, index, other] = ["records", "history", "index", "other"].map(|part| split.part(part));
        println!("records {records}, history {history}, index {index}, other {other}");
        records.max(history) <= HEAP_BYTES_MAX && records + history + index + other <= 3 * HEAP_BYTES_MAX
    })
    .await;
}

/// This is the write pattern of a Kubernetes storage version migration.
#[tokio::test]
async fn uncompacted_history_leaves_the_heap_and_stays_readable() {
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, directory.path(), "m").with_flags(&["--hot-bytes=8MiB"]);
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    let client = member.client();
    let hash_at = async |revision| {
        let response = client.maintenance(0).hash_kv(pb::HashKvRequest { revision }).await;
        response.unwrap().into_inner().hash
    };
    let (mut kv, mut hashes) = (client.kv(0), Vec::new());
    for round in 0..ROUNDS {
        for first in (0..OBJECTS).step_by(OBJECTS_PER_BATCH) {
            let put = |object| put_op(&object_key(object), &object_value(object, round));
            kv.txn(unconditional_txn((first..first + OBJECTS_PER_BATCH).map(put).collect())).await.unwrap();
        }
        hashes.push(hash_at(object_revision(OBJECTS - 1, round)).await);
    }
    wait_for_history_flush(&member).await;

    for (round, hash) in hashes.into_iter().enumerate() {
        let revision = object_revision(OBJECTS - 1, round);
        assert_eq!(hash_at(revision).await, hash, "round {round}");
        let all = pb::RangeRequest { revision, ..range("/", "0") };
        let found = kv.range(all).await.unwrap().into_inner().kvs;
        assert_eq!(found.len(), OBJECTS);
        found.iter().enumerate().for_each(|(object, record)| assert_is_object(record, object, round));
    }
    let mut watches = WatchClient::new(member.route.channel(&member.client_url)).max_decoding_message_size(usize::MAX);
    let mut watch = Duplex::open(|requests| async move { watches.watch(requests).await });
    let (key, range_end) = ("/".into(), "0".into());
    let create = pb::WatchCreateRequest { key, range_end, start_revision: 1, prev_kv: true, ..Default::default() };
    watch.send(pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) }).await;
    let mut seen = 0;
    while seen < ROUNDS * OBJECTS {
        for event in watch.next().await.unwrap().unwrap().events {
            let (round, object) = (seen / OBJECTS, seen % OBJECTS);
            assert_is_object(&event.kv.unwrap(), object, round);
            match round.checked_sub(1) {
                Some(before) => assert_is_object(&event.prev_kv.unwrap(), object, before),
                None => assert!(event.prev_kv.is_none()),
            }
            seen += 1;
        }
    }
    wait_for_history_flush(&member).await;
}

/// Without a cgroup, only the member itself keeps a full list from making all data resident.
#[tokio::test]
async fn rss_stays_near_limit_with_three_times_as_much_data() {
    const LIMIT_BYTES: u64 = 128 << 20;
    const KEYS: usize = 3 * LIMIT_BYTES as usize / VALUE_BYTES;
    const VALUE_BYTES: usize = 16 << 10;
    const BATCH_KEYS: usize = 32;
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, directory.path(), "m").with_flags(&[format!("--memory-limit={LIMIT_BYTES}")]);
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    let value = |number: usize| format!("{number:08}").repeat(VALUE_BYTES / 8);
    let assert_is_near = |member: &Member, after: &str| {
        let peak = member.peak_rss_bytes();
        println!("{} MiB after {after}", peak >> 20);
        assert!(peak <= LIMIT_BYTES * 5 / 4, "{} MiB after {after}", peak >> 20);
    };
    let mut kv = member.client().kv(0);
    for first in (0..KEYS).step_by(BATCH_KEYS) {
        let puts = (first..first + BATCH_KEYS).map(|number| put_op(&object_key(number), &value(number)));
        kv.txn(unconditional_txn(puts.collect())).await.unwrap();
    }
    assert_is_near(&member, "writing");
    for life in ["reading", "a stop", "a kill"] {
        match life {
            "a stop" => member.stop().await,
            "a kill" => member.kill(),
            _ => {}
        }
        if life != "reading" {
            member.restart();
            member.ready().await;
        }
        let client = member.client();
        let mut kv = client.kv(0);
        for first in (0..KEYS).step_by(4 * BATCH_KEYS) {
            let page = pb::RangeRequest { limit: 4 * BATCH_KEYS as i64, ..range(&object_key(first), "0") };
            let page = kv.range(page).await.unwrap().into_inner().kvs;
            assert_eq!(page.len(), 4 * BATCH_KEYS);
            assert!(page.iter().zip(first..).all(|(record, number)| record.value() == value(number).as_bytes()));
        }
        for number in (0..500).map(|step| step * 7919 % KEYS) {
            assert!(client.get(0, &object_key(number)).await.unwrap() == Some(value(number)));
        }
        assert_is_near(&member, life);
    }

    // One response then carries as many values as the limit.
    let mut watches = WatchClient::new(member.route.channel(&member.client_url)).max_decoding_message_size(usize::MAX);
    let mut watch = Duplex::open(|requests| async move { watches.watch(requests).await });
    let create = pb::WatchCreateRequest { key: "/".into(), range_end: "0".into(), prev_kv: true, ..Default::default() };
    watch.send(pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) }).await;
    assert!(watch.next().await.unwrap().unwrap().created);
    let delete =
        pb::DeleteRangeRequest { key: "/".into(), range_end: object_key(KEYS / 3).into(), ..Default::default() };
    member.client().kv(0).delete_range(delete).await.unwrap();
    let events = watch.next().await.unwrap().unwrap().events;
    assert_eq!(events.len(), KEYS / 3);
    assert!(
        events.into_iter().zip(0..).all(|(event, number)| event.prev_kv.unwrap().value() == value(number).as_bytes())
    );
    assert_is_near(&member, "a watched delete");
}

#[tokio::test]
async fn follower_catches_up_by_snapshot_with_data_above_memory_limit() {
    const LIMIT_BYTES: usize = 128 << 20;
    /// Snapshot interval, chosen so that the last snapshot is about as large as the memory limit,
    /// or larger.
    const SNAPSHOT_LOG_BYTES: usize = 32 << 20;
    const KEYS: usize = (LIMIT_BYTES + SNAPSHOT_LOG_BYTES) / VALUE_BYTES;
    const VALUE_BYTES: usize = 64 << 10;
    const BATCH_KEYS: usize = 16;
    const EARLY: usize = 4 * BATCH_KEYS;
    let directory = tempfile::tempdir().unwrap();
    let flags = [
        format!("--memory-limit={LIMIT_BYTES}"),
        format!("--snapshot-log-bytes={SNAPSHOT_LOG_BYTES}"),
        "--snapshot-count=1".to_owned(),
        "--snapshot-catchup-entries=0".to_owned(),
    ];
    let mut members =
        Vec::from(["a", "b", "c"].map(|name| Member::new(KELSON, directory.path(), name).with_flags(&flags)));
    start_all(&mut members).await;
    let value = |number: usize| format!("{number:08}").repeat(VALUE_BYTES / 8);
    // A write stalls, and may time out, while the flusher lags.
    let put = async |client: &Client, key: &str, value: &str| {
        let is_written = async || client.kv(0).put(grpc::put(key, value)).await.is_ok();
        until_stalled(directory.path(), "a write succeeds", is_written).await;
    };
    let write = async |client: &Client, numbers: std::ops::Range<usize>| {
        for first in numbers.step_by(BATCH_KEYS) {
            let put = async |number| put(client, &object_key(number), &value(number)).await;
            futures_util::future::join_all((first..first + BATCH_KEYS).map(put)).await;
        }
    };
    write(&Client::of(&members), 0..EARLY).await;
    let follower = (leader(&members).await + 1) % members.len();
    let mut lagging = members.remove(follower);
    lagging.stop().await;

    let others = Client::of(&members);
    write(&others, EARLY..KEYS).await;
    for member in &members {
        until_stalled(directory.path(), "the log is purged", async || member.log().contains("compacted Raft logs"))
            .await;
    }
    lagging.restart();
    // Keep writing while the follower catches up.
    write(&others, KEYS..KEYS + EARLY).await;
    until_stalled(directory.path(), "it has a snapshot", async || lagging.log().contains("snapshot installed")).await;
    put(&others, "last", "").await;
    members.insert(0, lagging);

    let all = Client::of(&members);
    let mut hashes = Vec::new();
    for position in 0..members.len() {
        until_stalled(directory.path(), "it has everything", async || {
            matches!(all.get(position, "last").await, Ok(Some(_)))
        })
        .await;
        // A write that timed out may have been applied twice, so the revision is read back.
        let last = pb::RangeRequest { serializable: true, ..range("last", "") };
        let revision = all.kv(position).range(last).await.unwrap().into_inner().kvs[0].create_revision();
        hashes.push(all.maintenance(position).hash_kv(pb::HashKvRequest { revision }).await.unwrap().into_inner().hash);
    }
    assert_eq!(hashes, [hashes[0]; 3]);
    for first in (0..KEYS + EARLY).step_by(EARLY) {
        let page = pb::RangeRequest { limit: EARLY as i64, serializable: true, ..range(&object_key(first), "0") };
        let page = all.kv(0).range(page).await.unwrap().into_inner().kvs;
        assert_eq!(page.len(), EARLY);
        assert!(page.iter().zip(first..).all(|(record, number)| record.value() == value(number).as_bytes()));
    }
}

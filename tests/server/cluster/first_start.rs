//! Tests of a member that has not served yet, as installers see it: restarts without the
//! `--initial-*` flags, TCP probes, and peers that run etcd.

use kelson::proto::etcdserverpb as pb;
use test_support::member::{Member, initial_cluster};
use test_support::port::free_url;
use test_support::wait::until;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;

const RECORD: &str = "member/first-start";
const NOTHING_IMPORTED: &str = "--migrate-from-etcd imported nothing";

async fn await_log(member: &Member, text: &str) {
    until(text, async || member.log().contains(text)).await;
}

/// Starts the cluster of `a`, and adds `b` as a learner without starting it.
async fn leader_and_learner(root: &std::path::Path) -> [Member; 2] {
    let mut leader = Member::new(KELSON, root, "a");
    let learner = Member::new(KELSON, root, "b");
    leader.start("", "");
    leader.ready().await;
    let request = pb::MemberAddRequest { peer_ur_ls: vec![learner.peer_url.clone()], is_learner: true };
    leader.client().cluster().member_add(request).await.unwrap();
    [leader, learner]
}

/// Starts a member and kills it before Raft can create its first entry.
async fn interrupt(member: &mut Member, cluster: &str, state: &str) {
    // No peer can reach the member, and its own wait for them does not end.
    let flags = [format!("--listen-peer-urls={}", free_url()), "--election-timeout=50000".to_owned()];
    member.prepare = Box::new(move |command| {
        command.args(&flags);
    });
    member.start(cluster, state);
    await_log(member, "serving peer traffic").await;
    member.kill();
    member.prepare = Box::new(|_| ());
}

#[tokio::test]
async fn an_interrupted_join_resumes_without_flags() {
    let root = tempfile::tempdir().unwrap();
    let [leader, learner] = leader_and_learner(root.path()).await;
    let mut learner = learner.with_flags(&["--migrate-from-etcd"]);
    let cluster = initial_cluster([&leader, &learner]);
    interrupt(&mut learner, &cluster, "existing").await;
    assert!(learner.data.join("member/snap/db").is_file());
    learner.start("", "");
    learner.ready().await;
    assert!(leader.client().members().await.unwrap().iter().any(|member| member.name == "b"));
    assert!(!learner.data.join(RECORD).exists());
    assert!(!learner.log().contains(NOTHING_IMPORTED));
}

#[tokio::test]
async fn a_join_resumes_from_the_record_alone_unless_it_is_corrupt() {
    let root = tempfile::tempdir().unwrap();
    let [leader, mut learner] = leader_and_learner(root.path()).await;
    let record = include_str!("../../fixtures/first-start-1.json")
        .replace("\"http://127.0.0.1:1\"", &format!("{:?}", leader.peer_url))
        .replace("\"http://127.0.0.1:2\"", &format!("{:?}", learner.peer_url));
    std::fs::create_dir_all(learner.data.join("member")).unwrap();
    std::fs::write(learner.data.join(RECORD), &record[..20]).unwrap();
    learner.start("", "");
    let (code, log) = learner.wait_for_exit().await;
    assert!(code == Some(1) && log.contains("cannot resume this member's first start"), "{log}");

    std::fs::write(learner.data.join(RECORD), record).unwrap();
    learner.restart();
    learner.ready().await;
    assert!(learner.client().status(0).await.unwrap().is_learner);
}

#[tokio::test]
async fn an_interrupted_bootstrap_resumes_as_one_cluster() {
    let root = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| Member::new(KELSON, root.path(), name));
    let cluster = initial_cluster(&members);
    for member in &mut members {
        interrupt(member, &cluster, "new").await;
    }
    assert_one_cluster_without_flags(&mut members).await;
}

#[tokio::test]
async fn an_interrupted_bootstrap_resumes_with_the_state_existing() {
    let root = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| Member::new(KELSON, root.path(), name));
    let cluster = initial_cluster(&members);
    for member in &mut members {
        interrupt(member, &cluster, "new").await;
    }
    for member in &mut members {
        member.start(&cluster, "existing");
    }
    members[0].ready().await;
    assert_eq!(members[0].client().members().await.unwrap().len(), 2);
}

#[tokio::test]
async fn an_interrupted_bootstrap_needs_no_second_discovery() {
    let root = tempfile::tempdir().unwrap();
    let mut service = Member::new(KELSON, root.path(), "service");
    service.start("", "");
    service.ready().await;
    service.client().put("/_etcd/registry/t/_config/size", "2").await;
    let flags = [format!("--discovery-endpoints={}", service.client_url), "--discovery-token=t".to_owned()];
    let mut members = ["a", "b"].map(|name| Member::new(KELSON, root.path(), name).with_flags(&flags));
    futures_util::future::join_all(members.iter_mut().map(|member| interrupt(member, "", ""))).await;
    service.kill();
    assert_one_cluster_without_flags(&mut members).await;
}

#[tokio::test]
async fn an_interrupted_self_healing_member_does_not_bootstrap_alone() {
    let root = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| Member::new(KELSON, root.path(), name).with_flags(&["--self-heal"]));
    let cluster = initial_cluster(&members);
    for member in &mut members {
        member.start(&cluster, "new");
        until("the member applies", async || member.data.join("member/self-heal").exists()).await;
        member.kill();
    }
    assert_one_cluster_without_flags(&mut members).await;
}

async fn assert_one_cluster_without_flags(members: &mut [Member; 2]) {
    for member in members.iter_mut() {
        member.start("", "");
    }
    for member in members {
        member.ready().await;
        assert_eq!(member.client().members().await.unwrap().len(), 2);
    }
}

/// Earlier releases wrote no record.
#[tokio::test]
async fn an_interrupted_bootstrap_without_a_record_does_not_continue_alone() {
    let root = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| Member::new(KELSON, root.path(), name));
    let cluster = initial_cluster(&members);
    let member = &mut members[0];
    interrupt(member, &cluster, "new").await;
    std::fs::remove_file(member.data.join(RECORD)).unwrap();
    member.start("", "");
    await_log(member, "no leader yet").await;
}

#[tokio::test]
async fn a_member_without_a_quorum_passes_a_tcp_probe_but_no_health_check() {
    let root = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| Member::new(KELSON, root.path(), name));
    let cluster = initial_cluster(&members);
    members[0].start(&cluster, "new");
    await_log(&members[0], "accepting TCP probes").await;
    let mut stream = TcpStream::connect(members[0].client_url.trim_start_matches("http://")).await.unwrap();
    stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n").await.unwrap();
    assert!(stream.read_u8().await.is_err(), "there is no response");
    assert!(members[0].client().status(0).await.is_err());

    members[1].start(&cluster, "new");
    members[0].ready().await;
}

/// Responds as etcd's peer port does, and returns its URL.
async fn fake_etcd_peer() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        // etcd does not close the connection after its response.
        let mut open = Vec::new();
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut line = String::new();
            if stream.read_line(&mut line).await.is_ok() && line.starts_with("GET /raft/probing ") {
                let response = b"HTTP/1.0 200 OK\r\n\r\n{\"OK\":true,\"Now\":\"2026-01-01T00:00:00Z\"}\n";
                stream.write_all(response).await.unwrap();
                open.push(stream);
            }
        }
    });
    url
}

#[tokio::test]
async fn a_member_without_data_says_that_its_peer_runs_etcd() {
    let root = tempfile::tempdir().unwrap();
    let etcd = fake_etcd_peer().await;
    let start = |name: &str, flags: &[String], state: &str| {
        let mut member = Member::new(KELSON, root.path(), name).with_flags(flags);
        member.start(&format!("etcd={etcd},{name}={}", member.peer_url), state);
        member
    };
    let exiting = [start("joining", &[], "existing"), start("importing", &["--migrate-from-etcd".to_owned()], "new")];
    let waiting = [start("new", &[], "new"), start("healing", &["--self-heal".to_owned()], "existing")];
    for mut member in exiting {
        let (code, log) = member.wait_for_exit().await;
        assert!(code == Some(1) && log.contains(&format!("peer {etcd} runs etcd")), "{log}");
        assert!(!member.data.exists());
    }
    for member in waiting {
        await_log(&member, "a peer runs etcd").await;
    }
}

#[tokio::test]
async fn an_import_of_nothing_warns_on_every_start() {
    let root = tempfile::tempdir().unwrap();
    let mut member = Member::new(KELSON, root.path(), "a").with_flags(&["--migrate-from-etcd"]);
    for _ in 0..2 {
        member.start("", "");
        member.ready().await;
        assert!(member.log().lines().any(|line| line.contains("warn") && line.contains(NOTHING_IMPORTED)));
        member.kill();
    }
}

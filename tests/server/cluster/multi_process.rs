//! Multi-process cluster tests. Members are added, removed, killed, suspended, partitioned and
//! replaced while background writers record their acknowledged writes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use kelson_base::proto::etcdserverpb as pb;
use kelson_server::bootstrap::revision_bump::for_each_member;
use rustix::process::Signal;
use test_support::authority::{Authority, Leaf};
use test_support::etcd::etcd_tool;
use test_support::member::{Member, initial_cluster, start_all};
use test_support::namespaces::Network;
use test_support::route::Route;
use test_support::skip;
use test_support::wait::{WAIT_TIMEOUT, until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::{Code, Status};

use crate::helpers::KELSON;
use crate::helpers::clients::{Client, Connect, ReconnectingWriter, Writer, assert_replicated, members_from_peer_port};
use crate::helpers::grpc::{self, error_of, grpc_error};
use crate::helpers::processes::{leader, start_three};

fn first_eight_bytes(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes).as_ref()[..8].try_into().unwrap())
}

#[tokio::test]
async fn static_bootstrap_yields_same_ids_as_etcd() {
    let directory = tempfile::tempdir().unwrap();
    let members = start_three(directory.path()).await;
    let client = Client::of(&members);
    let mut acknowledged = BTreeMap::new();
    for (index, member) in members.iter().enumerate() {
        let (key, value) = (format!("from-{}", member.name), index.to_string());
        client.kv(index).put(grpc::put(&key, &value)).await.unwrap();
        acknowledged.insert(key, value);
        for reader in 0..members.len() {
            assert_eq!(client.all(reader).await.unwrap().0, acknowledged);
        }
    }
    assert_replicated(&members, &acknowledged).await;

    let ids: Vec<_> =
        members.iter().map(|member| first_eight_bytes(format!("{}etcd-cluster", member.peer_url).as_bytes())).collect();
    let mut sorted = ids.clone();
    sorted.sort_unstable();
    let cluster_id = first_eight_bytes(&sorted.iter().flat_map(|id| id.to_be_bytes()).collect::<Vec<_>>());
    let listed = client.members().await.unwrap();
    assert_eq!(listed.iter().map(|member| member.id).collect::<Vec<_>>(), sorted);
    for (index, member) in members.iter().enumerate() {
        let header = client.status(index).await.unwrap().header.unwrap();
        assert_eq!((header.member_id, header.cluster_id), (ids[index], cluster_id), "{}", member.name);
        let listed = listed.iter().find(|listed| listed.id == ids[index]).unwrap();
        assert_eq!((&listed.name, listed.is_learner), (&member.name, false));
        assert_eq!(listed.peer_ur_ls, std::slice::from_ref(&member.peer_url));
        assert_eq!(listed.client_ur_ls, std::slice::from_ref(&member.client_url));
    }
}

/// Waits until the member logs `logged`, then sends SIGTERM and asserts a clean exit.
async fn stop_after_log(member: &mut Member, logged: &str) {
    until(logged, async || member.log().contains(logged)).await;
    member.signal(Signal::TERM);
    let (code, log) = member.wait_for_exit().await;
    assert_eq!(code, Some(0), "{log}");
}

/// In each case the member is waiting for peers that are not running.
#[tokio::test]
async fn leaderless_member_exits_cleanly_on_sigterm() {
    let directory = tempfile::tempdir().unwrap();
    let [mut a, mut b, mut c] = ["a", "b", "c"].map(|name| Member::new(KELSON, directory.path(), name));
    let cluster = initial_cluster([&a, &b, &c]);
    a.start(&cluster, "new");
    stop_after_log(&mut a, "serving peer traffic").await;
    c.start(&cluster, "existing");
    stop_after_log(&mut c, "cannot join yet").await;

    a.restart();
    b.start(&cluster, "new");
    // Wait for the log line, because the member responds even before it has published its name.
    let serves = "ready to serve client requests";
    until(serves, async || a.log().contains(serves)).await;
    b.kill();
    let client = a.client();
    let put = tokio::spawn(async move { client.kv(0).put(grpc::put("k", "v")).await });
    stop_after_log(&mut a, serves).await;
    put.await.unwrap().unwrap_err();
    b.restart();
    stop_after_log(&mut b, "serving peer traffic").await;
}

#[tokio::test]
async fn stalled_bootstrap_logs_missing_peers_and_suspect_flags() {
    let directory = tempfile::tempdir().unwrap();
    let [mut a, b, c] = ["a", "b", "c"].map(|name| Member::new(KELSON, directory.path(), name));
    let mut b = b.with_flags(&["--initial-cluster-token=another"]);
    let cluster = initial_cluster([&a, &b, &c]);
    a.start(&cluster, "new");
    b.start(&cluster, "new");
    let missing = format!("c at {}", c.peer_url);
    until("c is missed", async || a.log().contains(&missing)).await;
    until("the flag is named", async || a.log().contains("the same --initial-cluster and --initial-cluster-token"))
        .await;
}

/// Retries a membership change while it fails with "unhealthy cluster", which means that the
/// members have not been connected for long enough.
async fn when_healthy<T>(mut change: impl AsyncFnMut() -> Result<T, Status>) -> Result<T, Status> {
    let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
    loop {
        match change().await {
            Err(status)
                if status.message() == "etcdserver: unhealthy cluster" && tokio::time::Instant::now() < deadline =>
            {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            outcome => return outcome,
        }
    }
}

async fn add(client: &Client, member: &Member, is_learner: bool) -> Result<pb::Member, Status> {
    let request = pb::MemberAddRequest { peer_ur_ls: vec![member.peer_url.clone()], is_learner };
    let added = when_healthy(async || client.cluster().member_add(request.clone()).await).await?;
    Ok(added.into_inner().member.expect("the member added"))
}

async fn remove(client: &Client, id: u64) -> Result<(), Status> {
    when_healthy(async || client.cluster().member_remove(pb::MemberRemoveRequest { id }).await.map(drop)).await
}

/// Waits until member `id` has published its name.
async fn wait_for_name(client: &Client, id: u64) {
    until("the new member's name in the list", || async {
        let listed = client.members().await.unwrap_or_default();
        listed.iter().any(|member| member.id == id && !member.name.is_empty())
    })
    .await;
}

/// Adds a voter to a cluster and starts it.
async fn add_voter(members: &mut Vec<Member>, root: &Path, name: &str) {
    let mut new = Member::new(KELSON, root, name);
    let client = members[0].client();
    let id = add(&client, &new, false).await.unwrap().id;
    new.start(&initial_cluster(members.iter().chain([&new])), "existing");
    wait_for_name(&client, id).await;
    new.ready().await;
    assert_eq!(new.client().status(0).await.unwrap().header.unwrap().member_id, id);
    members.push(new);
}

/// Removes a member and asserts that its process exits, both now and after a restart.
async fn remove_voter(members: &mut Vec<Member>, index: usize) {
    let mut leaving = members.remove(index);
    let id = leaving.client().status(0).await.unwrap().header.unwrap().member_id;
    remove(&members[0].client(), id).await.unwrap();
    for _ in ["when it is removed", "when it is started again"] {
        let (code, log) = leaving.wait_for_exit().await;
        assert_eq!(code, Some(0), "a supervisor must not restart it: {log}");
        assert!(log.contains(
            "\"msg\":\"server error\",\"error\":\"the member has been permanently removed from the cluster\"}"
        ));
        assert!(
            log.contains("data-dir used by this member must be removed") && !log.contains("\"level\":\"error\""),
            "{log}"
        );
        leaving.restart();
    }
}

#[tokio::test]
async fn cluster_grows_to_five_and_shrinks_to_one_under_load() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let mut members = vec![Member::new(KELSON, root, "a")];
    start_all(&mut members).await;
    let mut written = Vec::new();
    for name in ["b", "c", "d", "e"] {
        let writer = Writer::start(Client::of(&members), &format!("with-{name}/"));
        add_voter(&mut members, root, name).await;
        writer.wait_for_writes(20).await;
        written.push(writer.stop().await);
    }
    let mut acknowledged: BTreeMap<_, _> = written.into_iter().flat_map(|written| written.acknowledged).collect();
    assert_replicated(&members, &acknowledged).await;

    while members.len() > 1 {
        // Alternate between removing the leader and the newest member.
        let index = if members.len() % 2 == 1 { leader(&members).await } else { members.len() - 1 };
        let writer = Writer::start(Client::of(&members), &format!("of-{}/", members.len()));
        remove_voter(&mut members, index).await;
        writer.wait_for_writes(20).await;
        acknowledged.extend(writer.stop().await.acknowledged);
    }
    assert_replicated(&members, &acknowledged).await;
    let listed = members[0].client().members().await.unwrap();
    assert_eq!(listed.iter().map(|member| &member.name).collect::<Vec<_>>(), [&members[0].name]);
}

/// Returns the value of the first metric sample whose line starts with `name`.
pub async fn metric(member: &Member, name: &str) -> Option<f64> {
    let address = member.client_url.strip_prefix("http://").unwrap();
    let mut stream = TcpStream::connect(address).await.ok()?;
    let request = format!("GET /metrics HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut page = String::new();
    stream.read_to_string(&mut page).await.ok()?;
    let line = page.lines().find(|line| line.starts_with(name))?;
    line.rsplit(' ').next()?.parse().ok()
}

#[tokio::test]
async fn follower_behind_purged_log_receives_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let flags = ["--snapshot-count", "10", "--snapshot-catchup-entries", "1"].map(str::to_owned);
    let mut members: Vec<_> =
        ["a", "b", "c"].map(|name| Member::new(KELSON, directory.path(), name).with_flags(&flags)).into();
    start_all(&mut members).await;
    let away = (leader(&members).await + 1) % members.len();
    let id = members[away].client().status(0).await.unwrap().header.unwrap().member_id;
    members[away].kill();
    let mut others: Vec<_> = members.iter().collect();
    others.remove(away);
    let client = Client::new(&others);
    // Write more bytes than the snapshot interval, because members stagger their snapshots.
    // Compaction keeps the state small, so that a snapshot is taken and the log is purged.
    let mut acknowledged = BTreeMap::new();
    for number in 0..140 {
        let (key, value) = (format!("large/{}", number % 4), format!("{number:07}").repeat(150_000));
        let (revision, _) = client.put(&key, &value).await;
        acknowledged.insert(key, value);
        if number % 8 == 7 {
            client.kv(0).compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
        }
    }
    for member in others {
        until("the log to be purged", || async { member.log().contains("compacted Raft logs") }).await;
        for text in ["triggering snapshot", "saved snapshot to disk"] {
            assert!(member.log().contains(text), "{text}");
        }
    }

    members[away].restart();
    members[away].ready().await;
    let writer = Writer::start(Client::of(&members), "meanwhile/");
    writer.wait_for_writes(20).await;
    acknowledged.extend(writer.stop().await.acknowledged);
    assert_replicated(&members, &acknowledged).await;
    let (mut sent, mut received) = (0.0, 0.0);
    for sender in members.iter().filter(|member| member.name != members[away].name) {
        let from = sender.client().status(0).await.unwrap().header.unwrap().member_id;
        sent += metric(sender, &format!("etcd_network_snapshot_send_success{{To=\"{id:x}\"}}")).await.unwrap();
        let name = format!("etcd_network_snapshot_receive_success{{From=\"{from:x}\"}}");
        received += metric(&members[away], &name).await.unwrap();
    }
    // More than one snapshot is sent if the log is purged again in the meantime.
    assert!(sent >= 1.0 && received >= 1.0, "{sent} {received}");
    assert!(members[away].log().contains("received and saved database snapshot"));
}

/// Follows kubeadm's procedure: add a learner and promote it as soon as possible.
#[tokio::test]
async fn learner_is_promoted_once_caught_up() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let mut members = vec![Member::new(KELSON, root, "a")];
    start_all(&mut members).await;
    let client = members[0].client();
    for number in 0..100 {
        client.put(&format!("before/{number}"), "v").await;
    }
    let mut learner = Member::new(KELSON, root, "b");
    let id = add(&client, &learner, true).await.unwrap().id;
    let promote = async || client.cluster().member_promote(pb::MemberPromoteRequest { id }).await;
    let not_ready = grpc_error(
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member which is in sync with leader",
    );
    assert_eq!(error_of(promote().await), not_ready, "it does not even run");
    let too_many = grpc_error(Code::FailedPrecondition, "etcdserver: too many learner members in cluster");
    assert_eq!(error_of(add(&client, &Member::new(KELSON, root, "c"), true).await), too_many);

    learner.start(&initial_cluster([&members[0], &learner]), "existing");
    learner.ready().await;
    let unsupported = grpc_error(Code::FailedPrecondition, "etcdserver: rpc not supported for learner");
    let at_learner = learner.client();
    assert!(at_learner.status(0).await.unwrap().is_learner);
    assert_eq!(error_of(at_learner.get(0, "before/1").await), unsupported);
    assert_eq!(error_of(at_learner.kv(0).put(grpc::put("x", "y")).await), unsupported);
    assert_eq!(error_of(at_learner.members().await), unsupported);
    let serializable = pb::RangeRequest { serializable: true, ..grpc::range("before/1", "") };
    assert_eq!(at_learner.kv(0).range(serializable).await.unwrap().into_inner().kvs.len(), 1);

    until("the promotion", || async {
        match promote().await {
            Ok(_) => true,
            Err(status) => {
                assert_eq!((status.code(), status.message().to_owned()), not_ready);
                false
            }
        }
    })
    .await;
    let voter = grpc_error(Code::FailedPrecondition, "etcdserver: can only promote a learner member");
    assert_eq!(error_of(promote().await), voter);
    until("the member hears that it votes", || async { !at_learner.status(0).await.unwrap().is_learner }).await;
    at_learner.put("after", "v").await;
    members.push(learner);
    assert_replicated(&members, &[("after".to_owned(), "v".to_owned())].into()).await;
}

#[tokio::test]
async fn rolling_restart_only_causes_client_retries() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_three(directory.path()).await;
    let writers = ["x/", "y/"].map(|prefix| Writer::start(Client::of(&members), prefix));
    // Stop the leader first, so that it transfers leadership. The others may be leader by the time
    // they stop.
    let first = leader(&members).await;
    for index in [first, (first + 1) % 3, (first + 2) % 3] {
        writers[0].wait_for_writes(50).await;
        members[index].stop().await;
        if index == first {
            let log = members[index].log();
            // The transfer may be missing if the leader had already changed or a slow disk used up
            // the shutdown timeout.
            let excuses = ["leadership transfer failed", "graceful shutdown timed out"];
            let was_followed = log.matches("elected leader").count() > 1;
            let is_excused = was_followed || excuses.iter().any(|text| log.contains(text));
            assert!(is_excused || log.contains("leadership transferred"), "{log}");
        }
        writers[0].wait_for_writes(50).await;
        members[index].restart();
        members[index].ready().await;
    }
    for writer in writers {
        writer.wait_for_writes(50).await;
        let written = writer.stop().await;
        assert!(written.attempts_max <= members.len(), "{} attempts", written.attempts_max);
        assert_replicated(&members, &written.acknowledged).await;
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_killing_one_and_all_members() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_three(directory.path()).await;
    let writers = ["x/", "y/"].map(|prefix| Writer::start(Client::of(&members), prefix));
    let leading = leader(&members).await;
    for index in [leading, (leading + 1) % 3] {
        writers[0].wait_for_writes(50).await;
        members[index].kill();
        writers[0].wait_for_writes(50).await;
        members[index].restart();
        members[index].ready().await;
    }
    writers[1].wait_for_writes(50).await;
    for member in &mut members {
        member.kill();
    }
    for member in &mut members {
        member.restart();
    }
    for member in &mut members {
        member.ready().await;
    }
    for writer in writers {
        writer.wait_for_writes(20).await;
        assert_replicated(&members, &writer.stop().await.acknowledged).await;
    }
}

#[tokio::test]
async fn suspended_leader_serves_no_stale_reads() {
    let directory = tempfile::tempdir().unwrap();
    let members = start_three(directory.path()).await;
    let cluster_client = Client::of(&members);
    for round in 0..3 {
        let index = leader(&members).await;
        cluster_client.put("k", &format!("{round} before")).await;
        let at_old = members[index].client();
        assert!(at_old.get(0, "k").await.is_ok(), "connected");
        members[index].signal(Signal::STOP);
        let rest: Vec<_> = members.iter().enumerate().filter(|(other, _)| *other != index).map(|(_, m)| m).collect();
        let newest = format!("{round} after");
        Client::new(&rest).put("k", &newest).await;
        // Queue some reads in the leader's socket, and send more while it resumes.
        let early: Vec<_> = (0..4)
            .map(|_| {
                let client = at_old.clone();
                tokio::spawn(async move { client.get(0, "k").await })
            })
            .collect();
        tokio::time::sleep(Duration::from_millis(100)).await;
        members[index].signal(Signal::CONT);
        for _ in 0..20 {
            if let Ok(value) = at_old.get(0, "k").await {
                assert_eq!(value.as_deref(), Some(&*newest));
            }
        }
        for read in early {
            if let Ok(value) = read.await.unwrap() {
                assert_eq!(value.as_deref(), Some(&*newest));
            }
        }
    }
}

#[tokio::test]
async fn member_that_lost_its_data_must_rejoin_with_new_id() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let mut members = start_three(root).await;
    let writer = Writer::start(Client::of(&members[..2]), "w/");
    let lost = members[2].client().status(0).await.unwrap().header.unwrap().member_id;
    members[2].kill();
    std::fs::remove_dir_all(&members[2].data).unwrap();
    members[2].restart();
    let (code, log) = members[2].wait_for_exit().await;
    assert_eq!(code, Some(1), "{log}");
    assert!(log.contains(&format!("member {lost:x} has already been bootstrapped")), "{log}");
    assert!(log.contains(&format!("etcdctl member remove {lost:x}")), "{log}");
    // Files left by the failed start must not be mistaken for existing data.
    members[2].restart();
    let (code, log) = members[2].wait_for_exit().await;
    assert!(code == Some(1) && log.contains("has already been bootstrapped"), "{log}");

    let client = members[0].client();
    remove(&client, lost).await.unwrap();
    let added = add(&client, &members[2], false).await.unwrap().id;
    assert_ne!(added, lost);
    // With its old flags, the member would store its removed ID, and could never join.
    members[2].restart();
    let (code, log) = members[2].wait_for_exit().await;
    assert!(code == Some(1) && log.contains(&format!("member {added:x} has been added")), "{log}");
    let cluster = initial_cluster(&members);
    members[2].start(&cluster, "existing");
    wait_for_name(&client, added).await;
    members[2].ready().await;
    writer.wait_for_writes(20).await;
    assert_replicated(&members, &writer.stop().await.acknowledged).await;
}

/// The TLS files of a three-member cluster.
struct TlsFiles {
    directory: tempfile::TempDir,
}

impl TlsFiles {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap() }
    }

    /// Writes a file atomically.
    fn write(&self, name: &str, text: &str) {
        let part = self.directory.path().join("part");
        std::fs::write(&part, text).unwrap();
        std::fs::rename(part, self.directory.path().join(name)).unwrap();
    }

    fn trust(&self, authorities: &[&Authority]) {
        self.write("ca.crt", &authorities.iter().map(|authority| authority.pem()).collect::<String>());
    }

    /// Issues a new certificate for each member, replacing each file atomically.
    fn issue(&self, authority: &Authority) {
        let parts = tempfile::tempdir_in(self.directory.path()).unwrap();
        for name in ["a", "b", "c"] {
            let (cert, key) = authority.issue(name, &["127.0.0.1"]).write(parts.path(), name);
            for part in [cert, key] {
                std::fs::rename(&part, self.directory.path().join(part.file_name().unwrap())).unwrap();
            }
        }
    }

    /// Returns three members that require certificates from clients and peers.
    fn members(&self, root: &Path, route: &Route) -> Vec<Member> {
        let member = |name: &str| {
            let path = |file: &str| self.directory.path().join(file).display().to_string();
            let side = |prefix: &str, crl: &str| {
                [
                    format!("--{prefix}cert-file={}", path(&format!("{name}.crt"))),
                    format!("--{prefix}key-file={}", path(&format!("{name}.key"))),
                    format!("--{prefix}trusted-ca-file={}", path("ca.crt")),
                    format!("--{prefix}client-cert-auth=true"),
                    format!("--{crl}-crl-file={}", path("crl")),
                ]
            };
            let flags = [side("", "client"), side("peer-", "peer")].concat();
            let mut member = Member::new(KELSON, root, name).with_schemes("https", "https").with_flags(&flags);
            member.route = route.clone();
            member
        };
        ["a", "b", "c"].map(member).into()
    }
}

#[tokio::test]
async fn mutual_tls_is_enforced_and_ca_rotates_under_load() {
    let directory = tempfile::tempdir().unwrap();
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    let files = TlsFiles::new();
    files.trust(&[&old]);
    files.issue(&old);
    let revoked = old.issue("b", &["127.0.0.1"]);
    files.write("crl", &old.revoke(&[&revoked]).0);
    let route = |authority: &Authority| Route::tls(&[&old, &new], Some(&authority.issue("root", &[])));
    let old_route = route(&old);
    let mut members = files.members(directory.path(), &old_route);
    start_all(&mut members).await;

    let peer_url = &members[0].peer_url;
    assert_eq!(members_from_peer_port(&old_route, peer_url).await.unwrap().members.len(), 3, "with a certificate");
    let shows = |leaf: &Leaf| Route::tls(&[&old], Some(leaf));
    let refused = [
        ("nobody", Route::tls(&[&old], None)),
        ("a stranger", shows(&Authority::new("theirs").issue("b", &["127.0.0.1"]))),
        ("one whose time is over", shows(&old.issue_expired("b", &["127.0.0.1"]))),
        ("one that is revoked", shows(&revoked)),
        ("a plaintext client", Route::default()),
    ];
    for (who, route) in &refused {
        assert!(members_from_peer_port(route, peer_url).await.is_err(), "a peer: {who}");
        assert!(Client::with_route(route, &members).get(0, "x").await.is_err(), "a client: {who}");
    }

    // One writer keeps its connections. The other reconnects for every write.
    let steady = Writer::start(Client::of(&members), "steady/");
    let renewing = ReconnectingWriter::start(&members, &old_route);
    renewing.wait_for_writes(10).await;
    files.trust(&[&old, &new]);
    renewing.wait_for_writes(10).await;
    files.issue(&new);
    renewing.wait_for_writes(10).await;
    let new_route = route(&new);
    renewing.set_route(&new_route);
    renewing.wait_for_writes(10).await;
    files.trust(&[&new]);
    renewing.wait_for_writes(10).await;
    let by_old = Client::with_route(&old_route, &members);
    assert!(by_old.get(0, "x").await.is_err(), "the old certificate");
    let steadily_written = steady.stop().await;
    assert_eq!(steadily_written.attempts_max, 1);
    let mut acknowledged = renewing.stop().await;
    acknowledged.extend(steadily_written.acknowledged);

    // Restart the members so that all peer connections use the new certificates.
    for member in &mut members {
        member.route = new_route.clone();
        member.stop().await;
        member.restart();
        member.ready().await;
    }
    assert_replicated(&members, &acknowledged).await;
}

#[tokio::test]
async fn peer_auto_tls_forms_a_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let auto = ["--peer-auto-tls".to_owned()];
    let mut members: Vec<_> = ["a", "b", "c"]
        .iter()
        .map(|name| Member::new(KELSON, directory.path(), name).with_schemes("http", "https").with_flags(&auto))
        .collect();
    start_all(&mut members).await;
    assert!(members_from_peer_port(&Route::default(), &members[0].peer_url).await.is_err(), "plaintext");
    let client = Client::of(&members);
    client.put("k", "v").await;
    members[1].stop().await;
    members[1].restart();
    members[1].ready().await;
    assert_replicated(&members, &[("k".to_owned(), "v".to_owned())].into()).await;
}

/// Runs a command that must succeed and returns its stdout.
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert!(output.status.success(), "{command:?}: {out}{err}");
    out
}

fn endpoints(members: &[Member]) -> String {
    members.iter().map(|member| member.client_url.as_str()).collect::<Vec<_>>().join(",")
}

#[tokio::test]
async fn etcdctl_inspects_and_reconfigures_cluster() {
    let Some(etcdctl) = etcd_tool("etcdctl") else { return skip("there is no etcdctl") };
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let mut members = start_three(root).await;
    let all = endpoints(&members);
    let ctl = |endpoints: &str, args: &[&str]| {
        run(Command::new(&etcdctl).env_clear().args(["--endpoints", endpoints, "--command-timeout", "20s"]).args(args))
    };
    let json = |endpoints: &str, args: &[&str]| -> serde_json::Value {
        serde_json::from_str(&ctl(endpoints, &[args, &["-w", "json"]].concat())).unwrap()
    };
    assert_eq!(ctl(&all, &["put", "k", "v"]), "OK\n");

    let leading = leader(&members).await;
    let statuses = json(&all, &["endpoint", "status"]);
    let id = |index: usize| statuses[index]["Status"]["header"]["member_id"].as_u64().unwrap();
    for index in 0..3 {
        assert_eq!(statuses[index]["Status"]["leader"].as_u64().unwrap(), id(leading));
    }
    let following = (leading + 1) % 3;
    let to = format!("{:x}", id(following));
    let moved = ctl(&all, &["move-leader", &to]);
    assert_eq!(moved, format!("Leadership transferred from {:x} to {to}\n", id(leading)));
    assert_eq!(leader(&members).await, following);

    let hashes = json(&members[0].client_url, &["endpoint", "hashkv", "--cluster"]);
    let hashes: Vec<_> = hashes.as_array().unwrap().iter().map(|one| &one["HashKV"]["hash"]).collect();
    assert!(hashes.len() == 3 && hashes.iter().all(|hash| *hash == hashes[0] && hash.is_u64()), "{hashes:?}");
    assert_eq!(ctl(&all, &["alarm", "list"]), "");

    let mut learner = Member::new(KELSON, root, "d");
    let urls = format!("--peer-urls={}", learner.peer_url);
    // Retry, because a newly started cluster rejects membership changes.
    let mut added = String::new();
    until("the addition", || {
        let output = Command::new(&etcdctl)
            .env_clear()
            .args(["--endpoints", &all, "member", "add", "d", &urls, "--learner"])
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() || text.contains("unhealthy cluster"), "{text}");
        added = String::from_utf8(output.stdout).unwrap();
        std::future::ready(output.status.success())
    })
    .await;
    let cluster = setting(&added, "ETCD_INITIAL_CLUSTER");
    let state = setting(&added, "ETCD_INITIAL_CLUSTER_STATE");
    assert_eq!(state, "existing", "{added}");
    let named: BTreeSet<_> = cluster.split(',').map(str::to_owned).collect();
    let expected = initial_cluster(members.iter().chain([&learner]));
    assert_eq!(named, expected.split(',').map(str::to_owned).collect());
    learner.start(&cluster, &state);
    learner.ready().await;
    let id = format!("{:x}", learner.client().status(0).await.unwrap().header.unwrap().member_id);
    assert!(added.starts_with(&format!("Member {id:>16} added as learner to cluster")), "{added}");
    until("the promotion", || async {
        let promoted =
            Command::new(&etcdctl).env_clear().args(["--endpoints", &all, "member", "promote", &id]).output().unwrap();
        let text = String::from_utf8_lossy(&promoted.stderr);
        assert!(promoted.status.success() || text.contains("in sync with leader"), "{text}");
        promoted.status.success()
    })
    .await;
    let list = ctl(&all, &["member", "list"]);
    let line = format!("{id}, started, d, {}, {}, false\n", learner.peer_url, learner.client_url);
    assert!(list.contains(&line), "{list}");
    members.push(learner);

    // The member stays reachable under another host name for the same address.
    let other = members[3].peer_url.replace("127.0.0.1", "localhost");
    ctl(&all, &["member", "update", &id, &format!("--peer-urls={other}")]);
    assert!(ctl(&all, &["member", "list"]).contains(&format!("{id}, started, d, {other}, ")));
    assert_eq!(ctl(&members[3].client_url, &["put", "after", "update"]), "OK\n");
    assert_replicated(&members, &[("after".to_owned(), "update".to_owned())].into()).await;

    let removed = ctl(&all, &["member", "remove", &id]);
    assert!(removed.starts_with(&format!("Member {id:>16} removed from cluster")), "{removed}");
    let (code, log) = members.pop().unwrap().wait_for_exit().await;
    assert_eq!(code, Some(0), "{log}");
}

/// Extracts a variable from the output of `etcdctl member add`.
fn setting(text: &str, name: &str) -> String {
    let prefix = format!("{name}=\"");
    let line = text.lines().find_map(|line| line.strip_prefix(&prefix));
    line.unwrap_or_else(|| panic!("{text}")).trim_end_matches('"').to_owned()
}

/// Restores a member's data directory from a snapshot, using the member's startup flags.
fn restore(file: &Path, member: &Member, cluster: &str) {
    run(Command::new(KELSON)
        .env_clear()
        .args(["snapshot", "restore"])
        .arg(file)
        .args(["--name", &member.name, "--initial-cluster", cluster])
        .args(["--initial-advertise-peer-urls", &member.peer_url, "--data-dir"])
        .arg(&member.data));
}

/// The restored member has its old IDs. If it rejoined, it could vote twice in a term, and it would
/// lack entries that it had acknowledged.
#[tokio::test]
async fn individually_restored_member_cannot_rejoin() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_three(directory.path()).await;
    let (client, cluster, file) = (members[0].client(), initial_cluster(&members), directory.path().join("backup.db"));
    client.put("k", "before").await;
    let endpoint = ["--endpoints", &members[0].client_url];
    run(Command::new(KELSON).env_clear().args(["snapshot", "save"]).arg(&file).args(endpoint));
    client.put("k", "after").await;
    members[2].kill();
    std::fs::remove_dir_all(&members[2].data).unwrap();
    restore(&file, &members[2], &cluster);
    members[2].restart();
    let reason = "was restored from a snapshot, but member";
    let (code, log) = members[2].wait_for_exit().await;
    assert!(code == Some(1) && log.contains(reason), "{log}");

    // The member is also rejected if it starts before its peers.
    for member in &mut members[..2] {
        member.kill();
    }
    members[2].restart();
    let restored = &members[2];
    until("it waits for the others", async || restored.log().contains("serving peer traffic")).await;
    for member in &mut members[..2] {
        member.restart();
    }
    let (code, log) = members[2].wait_for_exit().await;
    assert!(code == Some(1) && log.contains(reason), "{log}");
    for member in &mut members[..2] {
        member.ready().await;
    }
    assert_eq!(members[1].client().get(0, "k").await.unwrap().as_deref(), Some("after"));
}

/// Otherwise the member would assume that its applied entries match the restored cluster's, and
/// would diverge silently.
#[tokio::test]
async fn unrestored_member_cannot_rejoin_restored_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_three(directory.path()).await;
    let (cluster, file) = (initial_cluster(&members), directory.path().join("backup.db"));
    members[0].client().put("k", "before").await;
    let endpoint = ["--endpoints", &members[0].client_url];
    run(Command::new(KELSON).env_clear().args(["snapshot", "save"]).arg(&file).args(endpoint));
    // Advance the term, so that the old history also uses the term of the restored cluster's first
    // leader.
    let led = leader(&members).await;
    members[led].kill();
    members[led].restart();
    members[led].ready().await;
    // Write through the third member, which applies each write before responding.
    for number in 0..10 {
        members[2].client().put("k", &number.to_string()).await;
    }
    for member in &mut members {
        member.kill();
    }
    for member in &mut members[..2] {
        std::fs::remove_dir_all(&member.data).unwrap();
        restore(&file, member, &cluster);
        member.restart();
    }
    for member in &mut members[..2] {
        member.ready().await;
    }
    members[0].client().put("k", "after").await;
    members[2].restart();
    let (code, log) = members[2].wait_for_exit().await;
    assert!(code == Some(1) && log.contains("restored from a snapshot"), "{log}");

    // Restoring the member from the same snapshot fixes it.
    std::fs::remove_dir_all(&members[2].data).unwrap();
    restore(&file, &members[2], &cluster);
    members[2].restart();
    members[2].ready().await;
    assert_eq!(members[2].client().get(0, "k").await.unwrap().as_deref(), Some("after"));
}

#[tokio::test]
async fn snapshot_restores_into_new_three_member_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let members = start_three(root).await;
    let client = Client::of(&members);
    let mut acknowledged = BTreeMap::new();
    for number in 0..50 {
        let (key, value) = (format!("k{number:02}"), number.to_string());
        client.put(&key, &value).await;
        acknowledged.insert(key, value);
    }
    let (_, revision) = client.all(1).await.unwrap();
    let file = root.join("backup.db");
    let (program, endpoints) = match etcd_tool("etcdctl") {
        Some(etcdctl) => (etcdctl, &members[1].client_url),
        None => (KELSON.into(), &members[1].client_url),
    };
    run(Command::new(program).env_clear().args(["snapshot", "save"]).arg(&file).args(["--endpoints", endpoints]));
    drop(members);

    let new_root = root.join("new");
    std::fs::create_dir(&new_root).unwrap();
    let mut members: Vec<_> = ["x", "y", "z"].iter().map(|name| Member::new(KELSON, &new_root, name)).collect();
    let cluster = initial_cluster(&members);
    for member in &members {
        restore(&file, member, &cluster);
    }
    // Start one member only after the others have formed the cluster.
    let (late, early) = members.split_last_mut().unwrap();
    for member in early.iter_mut() {
        member.start(&cluster, "new");
    }
    for member in early {
        member.ready().await;
    }
    late.start(&cluster, "new");
    late.ready().await;
    let client = Client::of(&members);
    for index in 0..3 {
        assert_eq!(client.all(index).await.unwrap(), (acknowledged.clone(), for_each_member(revision)));
    }
    client.put("after", "restore").await;
    acknowledged.insert("after".to_owned(), "restore".to_owned());
    assert_replicated(&members, &acknowledged).await;
    let mut names: Vec<_> = client.members().await.unwrap().into_iter().map(|member| member.name).collect();
    names.sort_unstable();
    assert_eq!(names, ["x", "y", "z"]);
    for member in &mut members {
        member.stop().await;
    }
    for member in &mut members {
        member.restart();
    }
    for member in &mut members {
        member.ready().await;
    }
    assert_replicated(&members, &acknowledged).await;
}

#[tokio::test]
async fn partitioned_leader_serves_no_stale_reads_and_loses_no_writes() {
    let network = match Network::new(3) {
        Ok(network) => network,
        Err(reason) => return skip(&format!("no network namespaces: {reason}")),
    };
    let directory = tempfile::tempdir().unwrap();
    let member = |(index, name): (usize, &&str)| {
        Member::new(KELSON, directory.path(), name).with_namespace(network.name(index), &Network::address(index))
    };
    let mut members: Vec<_> = ["a", "b", "c"].iter().enumerate().map(member).collect();
    start_all(&mut members).await;
    let cluster_client = Client::of(&members);
    cluster_client.put("k", "before").await;
    let writer = Writer::start(Client::of(&members), "w/");
    writer.wait_for_writes(50).await;

    let index = leader(&members).await;
    let at_old = members[index].client();
    network.cut(index);
    let rest: Vec<_> = members.iter().enumerate().filter(|(other, _)| *other != index).map(|(_, m)| m).collect();
    Client::new(&rest).put("k", "after").await;
    let mut kv = at_old.kv(0);
    let (read, put) = tokio::join!(at_old.get(0, "k"), kv.put(grpc::put("lost", "v")));
    for status in [read.unwrap_err(), put.unwrap_err()] {
        assert_eq!(status.code(), Code::Unavailable, "{status}");
    }
    let serializable = pb::RangeRequest { serializable: true, ..grpc::range("k", "") };
    let old = at_old.kv(0).range(serializable).await.unwrap().into_inner();
    assert_eq!(old.kvs[0].value(), b"before");
    writer.wait_for_writes(50).await;

    network.heal(index);
    until("the old leader follows", || async { at_old.get(0, "k").await.is_ok() }).await;
    assert_eq!(at_old.get(0, "k").await.unwrap().as_deref(), Some("after"));
    writer.wait_for_writes(20).await;
    assert_replicated(&members, &writer.stop().await.acknowledged).await;
    drop(members);
}

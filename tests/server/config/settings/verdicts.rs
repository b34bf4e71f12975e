//! `check-config`, `verify` and `explain` pass nothing that a start rejects or that splits a cluster.

use std::fs;

use test_support::member::{Member, initial_cluster};
use test_support::wait::until;

use super::{FIXTURES, KEY, Shell};
use crate::helpers::KELSON;
use crate::helpers::processes::start_three;

/// Any request for an object store would go to a closed port on the loopback interface.
const STORE: &str = "AWS_ENDPOINT_URL=http://127.0.0.1:1 AWS_ACCESS_KEY_ID=dummy";

#[tokio::test]
async fn check_config_fails_where_a_start_does() {
    let shell = Shell::new();
    let root = shell.0.path();
    shell.write("other", KEY.replace("AQEB", "AgIC"));
    shell.write("s.db", fs::read(format!("{FIXTURES}/etcd-3.7.3.snapshot")).unwrap());
    shell.run("snapshot restore s.db --data-dir=encrypted --encryption-key-file=keys").unwrap();
    shell.run("snapshot restore s.db --data-dir=plain").unwrap();
    for (name, files) in [("bad-wal", "log"), ("bad-state", "state/data")] {
        shell.run(&format!("snapshot restore s.db --data-dir={name}")).unwrap();
        for file in fs::read_dir(root.join(name).join("member").join(files)).unwrap() {
            let path = file.unwrap().path();
            if path.extension().is_some_and(|extension| extension == "log" || extension == "data") {
                fs::write(path, vec![7; 1 << 16]).unwrap();
            }
        }
    }
    std::os::unix::fs::symlink("missing/file", root.join("dangling")).unwrap();
    std::os::unix::fs::symlink("loop", root.join("loop")).unwrap();
    shell.run("snapshot restore s.db --data-dir=bad-history").unwrap();
    fs::create_dir(root.join("bad-history/member/history")).unwrap();
    fs::create_dir(root.join("blocked")).unwrap();
    shell.write("blocked/fixtures", "");
    for link in ["unmounted/member", "no-log/member/log", "no-snap/member/snap"].map(|name| root.join(name)) {
        fs::create_dir_all(link.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink("missing/target", link).unwrap();
    }
    let cases = [
        ("--data-dir=blocked --peer-auto-tls --listen-peer-urls=https://127.0.0.1:0", "blocked/fixtures/peer"),
        ("--data-dir=unmounted", "unmounted/member"),
        ("--data-dir=no-log", "no-log/member/log"),
        ("--data-dir=no-snap", "no-snap/member/snap"),
        ("--data-dir=dangling/", "dangling/"),
        ("--data-dir=other-wal --wal-dir=dangling/", "dangling/"),
        ("--data-dir=bad-wal", "bad-wal/member/log"),
        ("--data-dir=bad-wal --resync-from-peers", "bad-wal/member/log"),
        ("--data-dir=bad-state", "no intact state"),
        ("--encryption-kms=unix:///missing.sock", "missing.sock"),
        ("--data-dir=bad-history", "member/history"),
        ("--audit-log=dangling", "--audit-log"),
        ("--audit-log=loop", "--audit-log"),
        ("--data-dir=new --audit-log=new", "--audit-log"),
        ("--backup-dir=keys/b", "not a directory"),
        ("--backup-url=bucket/prod", "not a valid URL"),
        ("--backup-url=gcs://b", "gcs://b"),
        ("--backup-url=s3://b", "AWS_SECRET_ACCESS_KEY"),
        ("--audit-log=.", "--audit-log"),
        ("--log-outputs=.", "directory"),
        ("--data-dir=encrypted", "is encrypted with key"),
        ("--data-dir=encrypted --encryption-key-file=other", "is encrypted with key"),
        ("--data-dir=plain --wal-dir=elsewhere", "--wal-dir"),
        ("--initial-cluster-state=existing", "names no other member"),
        ("--listen-peer-urls=https://127.0.0.1:0 --peer-cert-file=none.crt --peer-key-file=none.key", "none.crt"),
        ("--listen-metrics-urls=unix:///dev/null/socket", "listen on"),
        ("--discovery-token=t --discovery-endpoints=https://127.0.0.1:1 --discovery-cacert=none.crt", "none.crt"),
    ];
    for (index, (flags, part)) in cases.into_iter().enumerate() {
        shell.assert_rejects(&format!("{STORE} check-config {flags}"), part);
        let flags: Vec<_> = flags.split(' ').map(str::to_owned).collect();
        let mut member = Member::new(KELSON, root, &format!("m{index}")).with_flags(&flags);
        let directory = root.to_owned();
        member.prepare = Box::new(move |command| {
            command.current_dir(&directory).envs(STORE.split(' ').filter_map(|pair| pair.split_once('=')));
        });
        member.start("", "");
        assert_eq!(member.wait_for_exit().await.0, Some(1), "{flags:?}");
        assert!(member.log().lines().last().unwrap().contains(part), "{}", member.log());
    }
    shell.assert_rejects("check-config --backup-dir=keys", "is not a directory");
    shell.assert_rejects("check-config --listen-metrics-urls=http://0.0.0.0:2380", "the same port");
    shell.run("check-config --data-dir=encrypted --encryption-key-file=keys").unwrap();
    let peers = "--initial-cluster=default=http://localhost:2380,b=http://127.0.0.1:1";
    shell.run(&format!("check-config --data-dir=bad-state {peers}")).unwrap();
    shell.run("check-config --peer-auto-tls --listen-peer-urls=https://127.0.0.1:1 --audit-log=default.etcd/audit --backup-dir=b").unwrap();
    assert!(!root.join("default.etcd").exists() && !root.join("b").exists());
}

#[tokio::test]
async fn members_restored_without_their_cluster_are_reported() {
    let shell = Shell::new();
    let mut members = start_three(shell.0.path()).await;
    shell.run(&format!("snapshot save s.db --endpoints={}", members[0].client_url)).unwrap();
    let endpoints = members.iter().map(|member| member.client_url.as_str()).collect::<Vec<_>>().join(",");
    for member in &mut members {
        member.kill();
        fs::remove_dir_all(&member.data).unwrap();
        let Member { name, peer_url, data, .. } = &*member;
        let data = data.display();
        let restore =
            format!("snapshot restore s.db --name={name} --initial-advertise-peer-urls={peer_url} --data-dir={data}");
        shell.assert_rejects(&format!("utl {restore}"), "couldn't find local name");
        shell.assert_rejects(&restore, "missing flag --initial-cluster");
        shell.run(&format!("{restore} --initial-cluster={name}={peer_url} --bump-revision=0")).unwrap();
        member.restart();
        member.ready().await;
        let member = &*member;
        until("the warning", async || member.log().contains("although --initial-cluster lists others")).await;
        shell.assert_rejects(&format!("verify --endpoints={endpoints}"), "DIFFERENT: the endpoints belong to separate");
    }
    shell.assert_rejects(&format!("explain --time=10ms --endpoints={endpoints}"), "separate clusters");
}

#[tokio::test]
async fn explain_reports_a_deleted_key_file() {
    let shell = Shell::new();
    let keys = shell.0.path().join("keys");
    let mut member =
        Member::new(KELSON, shell.0.path(), "m").with_flags(&[format!("--encryption-key-file={}", keys.display())]);
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    shell.run("check-config --data-dir=m.data --encryption-key-file=keys").unwrap();
    let explain = format!("explain --time=1s {}", member.client_url);
    let is_reported = || shell.run(&explain).is_err_and(|text| text.contains("could not start again"));
    assert!(!is_reported());
    fs::remove_file(keys).unwrap();
    until("the problem", async || is_reported()).await;
}

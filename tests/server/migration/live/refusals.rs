//! A migration refuses to leave two writable clusters, an open source or a plaintext copy.

use test_support::command::run;

use super::*;
use crate::helpers::processes::stderr_of_failure;

#[tokio::test]
async fn finish_freezes_the_source_without_a_password() {
    for program in source_programs() {
        let scratch = Scratch::new();
        let source = start_source(&program, &scratch).await;
        stdout_of(KELSON, &["migrate", "--from", &source.client_url, "--data-dir", &scratch.path("copy"), "--finish"]);
        assert!(try_put(&source.connect().await, "/late").await.unwrap_err().message().contains("corrupt cluster"));
    }
}

/// `KELSON_OLD_ETCD` names a binary of etcd 3.4 or 3.5.
#[tokio::test]
async fn old_etcd_with_authentication_is_frozen_only_with_consent() {
    let Some(program) = std::env::var_os("KELSON_OLD_ETCD") else { return println!("skipped: no KELSON_OLD_ETCD") };
    let scratch = Scratch::new();
    let source = start_source(Path::new(&program), &scratch).await;
    source.connect().await.enable_auth("root", "secret").await;
    let dir = scratch.path("copy");
    let finish = [&["migrate", "--from", &source.client_url, "--data-dir", &dir, "--finish"], ROOT].concat();
    assert!(stderr_of_failure(&finish).contains("--allow-auth-bypass"));
    stdout_of(KELSON, &[&["ctl", "--endpoints", &source.client_url, "put", "/still", "open"], ROOT].concat());
    stdout_of(KELSON, &[&finish[..], &["--allow-auth-bypass"]].concat());
}

#[tokio::test]
async fn encrypted_cluster_is_copied_to_plaintext_only_with_consent() {
    const SECRET: &str = "sesame-4f1c9a";
    let scratch = Scratch::new();
    let keys = scratch.path("keys");
    fs::write(&keys, "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=\n").unwrap();
    let with_keys = ["--encryption-key-file", &keys];
    let source = Member::on_data_dir(KELSON, scratch.path("source")).with_flags(&with_keys).started().await;
    let file = scratch.path("snapshot.db");
    let replica_dir = scratch.path("replica");
    stdout_of(KELSON, &["snapshot", "save", &file, "--endpoints", &source.client_url, "--in-clear"]);
    stdout_of(KELSON, &["snapshot", "restore", &file, "--data-dir", &replica_dir, "--replica"]);
    let replica = Member::on_data_dir(KELSON, &replica_dir).started().await;
    source.connect().await.put("/secret", SECRET.as_bytes(), 0).await;

    let finish = ["migrate", "--from", &source.client_url, "--finish"];
    let has_secret = |dir: &str| run("grep", &["-rqa", SECRET, dir]).status.success();
    let dir = scratch.path("copy");
    for (flag, target, dir) in [("--data-dir", &dir, &dir), ("--to", &replica.client_url, &replica_dir)] {
        assert!(stderr_of_failure(&[&finish[..], &[flag, target]].concat()).contains("--in-clear"));
        assert!(!has_secret(dir));
    }
    source.connect().await.put("/still", b"open", 0).await;

    stdout_of(KELSON, &[&finish[..], &["--data-dir", &dir], &with_keys].concat());
    assert!(!has_secret(&dir));
    assert_eq!(stdout_of("find", &[&dir, "-perm", "/077"]), "");
    stdout_of(KELSON, &[&finish[..], &["--to", &replica.client_url, "--in-clear"]].concat());
    assert_eq!(key_count(&replica.connect().await).await, 2);
}

#[tokio::test]
async fn replica_reports_its_lag_and_is_not_promoted_while_its_source_is_reached() {
    let scratch = Scratch::new();
    let source = start_source(Path::new(KELSON), &scratch).await;
    let target = start_target(&source, &scratch, &["--replica"]).await;
    let explain = || String::from_utf8(run(KELSON, &["explain", "--time=10ms", &target.client_url]).stdout).unwrap();
    assert!(explain().contains("read-only replica, and it is unknown how far behind"));

    let migration = Migration::start(&scratch, &source.client_url, &target.client_url, &[]);
    migration.wait_until_verified(2).await;
    until("the lag", || async { explain().contains("read-only replica, 0 revisions behind") }).await;
    let error = stderr_of_failure(&["migrate", "--to", &target.client_url, "--finish", "--without-source"]);
    assert!(error.contains("is not lost"), "{error}");
}

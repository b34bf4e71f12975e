//! Tests of full stores and full prefixes on real processes, and of `kelson usage` and `kelson quota`.

use kelson_base::proto::etcdserverpb as pb;
use serde_json::Value;
use test_support::member::{Member, start_all};
use test_support::wait::until;
use tonic::Code;

use super::explain::run_kelson;
use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::helpers::grpc::{delete, put};
use crate::helpers::processes::{leader, start_three};
use crate::operations::status_page::http_get;

const LEASE: &str = "/registry/leases/kube-system/manager";

async fn write(member: &Member, key: &str, value: &str) -> Result<i64, tonic::Status> {
    Ok(member.client().kv(0).put(put(key, value)).await?.into_inner().header.unwrap().revision)
}

/// Writes until the member refuses for lack of space, and returns the message.
async fn flood(member: &Member, key: impl Fn(usize) -> String, value: &str) -> String {
    for number in 0..1000 {
        if let Err(status) = write(member, &key(number), value).await
            && status.code() == Code::ResourceExhausted
        {
            return status.message().to_owned();
        }
    }
    panic!("no write was refused");
}

async fn compact(member: &Member) {
    let revision = write(member, "compact_rev_key", "1").await.unwrap();
    member.client().kv(0).compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
}

fn succeed(command: &str, member: &Member, args: &[&str]) -> String {
    let (text, code) = run_kelson(command, &member.client_url, args);
    assert_eq!(code, Some(0), "{text}");
    text
}

#[tokio::test]
async fn full_store_names_the_cause_and_recovers_without_the_member_that_raised_the_alarm() {
    let directory = tempfile::tempdir().unwrap();
    let member = |name| Member::new(KELSON, directory.path(), name).with_flags(&["--quota-backend-bytes=1000000"]);
    let mut members = ["a", "b", "c"].map(member);
    start_all(&mut members).await;
    for key in [LEASE, "/registry/pods/a/old", "/lock"] {
        write(&members[0], key, "holder").await.unwrap();
    }
    let object =
        format!(r#"{{"metadata":{{"managedFields":[{{"manager":"argo"}}]}},"data":"{}"}}"#, "v".repeat(50_000));
    let refusal = flood(&members[0], |_| "/registry/configmaps/argo/state".into(), &object).await;
    assert_eq!(refusal, "etcdserver: mvcc: database space exceeded");

    let usage = succeed("usage", &members[0], &["--prefix", "/registry/"]);
    let first = usage.lines().nth(1).unwrap();
    assert!(first.starts_with("/registry/configmaps/argo/state ") && first.ends_with("argo"), "{usage}");
    let (explanation, _) = run_kelson("explain", &members[0].client_url, &["--time=10ms"]);
    assert!(explanation.contains("of history is /registry/configmaps/argo/state: 50 kB live"), "{explanation}");
    assert!(explanation.contains("alarm NOSPACE on a") && !explanation.contains("Delete"), "{explanation}");

    members[0].kill();
    let survivor = &members[1];
    until("a renewal", async || write(survivor, LEASE, "holder").await.is_ok()).await;
    assert_eq!(write(survivor, "/new", "").await.unwrap_err().code(), Code::ResourceExhausted);
    write(survivor, "/lock", "other").await.unwrap();
    let terminating =
        format!(r#"{{"metadata":{{"deletionTimestamp":"2027-01-01T00:00:00Z"}},"a":"{}"}}"#, "v".repeat(9000));
    write(survivor, "/registry/pods/a/old", &terminating).await.unwrap();
    survivor.client().kv(0).delete_range(delete("/registry/pods/a/old", "")).await.unwrap();
    compact(survivor).await;
    until("writes to resume", async || write(survivor, "/new", "").await.is_ok()).await;
    assert!(survivor.client().status(0).await.unwrap().errors.is_empty());
}

#[tokio::test]
async fn full_prefix_alone_is_refused_also_after_a_failover_and_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_three(directory.path()).await;
    let first = leader(&members).await;
    let quota = |member: &Member, args: &[&str]| {
        let mut command = std::process::Command::new(KELSON);
        let output = command.arg("quota").args(args).args(["--endpoints", &member.client_url]).output().unwrap();
        (String::from_utf8([output.stdout, output.stderr].concat()).unwrap(), output.status.success())
    };
    for prefix in ["/a/", "/b/"] {
        assert!(quota(&members[first], &["set", prefix, "20KiB"]).1);
    }
    for args in [
        &["set", "", "1MiB"][..],
        &["set", "/c/", "0"],
        &["set", "/c/*", "1MiB"],
        &["set", "/c/", "big"],
        &["remove", "/c/"],
    ] {
        assert!(!quota(&members[first], args).1, "{args:?}");
    }
    let value = "v".repeat(1000);
    let refusal = flood(&members[first], |number| format!("/a/{number}"), &value).await;
    assert!(refusal.ends_with("database space exceeded: the prefix /a/ has reached its quota of 20 kB"), "{refusal}");
    let (_, metrics) = http_get(&members[first].client_url, "/metrics").await;
    for line in ["kelson_prefix_quota_bytes{prefix=\"/a/\"} 20480", "kelson_quota_prefix_refusals_total 1"] {
        assert!(metrics.lines().any(|found| found == line), "{line}");
    }

    members[first].stop().await;
    let other = &members[(first + 1) % 3];
    until("a neighbour's write", async || write(other, "/b/0", &value).await.is_ok()).await;
    assert_eq!(write(other, "/a/new", &value).await.unwrap_err().code(), Code::ResourceExhausted);
    write(other, "/a/0", &value).await.unwrap();
    assert!(other.client().status(0).await.unwrap().errors.is_empty(), "no alarm is raised");

    members[first].restart();
    members[first].ready().await;
    let restarted = &members[first];
    let listed: Value = quota(restarted, &["list", "-w", "json"]).0.parse().unwrap();
    assert_eq!(listed["quotas"].as_array().unwrap().len(), 2, "{listed}");
    assert_eq!(write(restarted, "/a/new", &value).await.unwrap_err().code(), Code::ResourceExhausted);
    until("a larger quota", async || quota(restarted, &["set", "/a/", "1MiB"]).1).await;
    write(restarted, "/a/new", &value).await.unwrap();

    let [file, data] = ["a.db", "restored"].map(|name| directory.path().join(name).display().to_string());
    succeed("ctl", restarted, &["snapshot", "save", &file]);
    let restore =
        std::process::Command::new(KELSON).args(["utl", "snapshot", "restore", &file, "--data-dir", &data]).output();
    assert!(restore.unwrap().status.success());
    let restored = Member::on_data_dir(KELSON, &data).started().await;
    assert!(quota(&restored, &["list"]).0.contains("/b/"));
}

#[tokio::test]
async fn users_see_only_their_own_usage_and_root_sees_all() {
    let member = Member::temporary(KELSON, "a").with_flags(&["--bcrypt-cost=4"]).started().await;
    for key in ["/shop/prices", "/secret/plans"] {
        write(&member, key, "value").await.unwrap();
    }
    let run = |command: &str| {
        let words = Vec::from_iter(command.split(' '));
        let output = std::process::Command::new(KELSON).args(words).args(["--endpoints", &member.client_url]).output();
        let output = output.unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    for command in [
        "quota set /secret/ 1B",
        "ctl user add root:r",
        "ctl user grant-role root root",
        "ctl role add shop",
        "ctl role grant-permission shop readwrite /shop/ --prefix",
        "ctl user add alice:a",
        "ctl user grant-role alice shop",
        "ctl auth enable",
    ] {
        assert!(!run(command).to_lowercase().contains("error"), "{command}");
    }
    for command in ["usage", "top --once --interval=100ms"] {
        let [alice, root] = ["alice:a", "root:r"].map(|user| run(&format!("{command} --user {user}")));
        assert!(alice.contains("/shop/prices") && !alice.contains("/secret"), "{alice}");
        assert!(root.contains("/secret/plans"), "{root}");
    }
    assert!(run("usage").contains("user name is empty"));
    assert!(
        !run("quota list --user alice:a").contains("/secret") && run("quota list --user root:r").contains("/secret")
    );
    assert!(run("quota remove /secret/ --user alice:a").contains("has no quota"));
    assert!(run("quota set /shop/ 1GiB --user alice:a").contains("permission denied"));
    assert!(run("ctl put /secret/new v --user alice:a").contains("permission denied"), "the quota stays hidden");
}

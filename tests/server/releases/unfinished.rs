//! Operations that a release has begun and this build completes: a migration, a switch and an undo.
//! `tests/fixtures/record_data.py` recorded the fixtures.

use std::fs;
use std::process::Output;
use std::time::Duration;

use kelson_base::clock::Clock;
use serde_json::Value;
use test_support::command::{ChildGuard, spawn};
use test_support::port::free_port;
use test_support::wait::until;
use tokio::net::TcpStream;

use super::fixture::{CLIENT_FLAGS, Fixture, RESPONSES, ctl, last_revision, without_member_list};
use super::{SINCE_59016ED, SINCE_C7D26340, compare};

const FINISH: [&str; 5] =
    ["migrate", "--finish", "--data-dir=a", "--name=a", "--initial-advertise-peer-urls=unix://a:2380"];
const UNDO: [&str; 4] = ["undo", "--prefix=/app/", "--to=4", "--apply"];

/// Keeps the logins and the requests for current keys and leases.
fn current_keys_and_leases(recorded: &str) -> String {
    let is_kept = |line: &&str| {
        let line: Value = serde_json::from_str(line).unwrap();
        match line["ask"].as_str().unwrap() {
            "kv/range" => line["body"]["revision"] == 0,
            path => path == "auth/authenticate" || path.starts_with("lease/"),
        }
    };
    let kept = recorded.lines().filter(is_kept).collect::<Vec<_>>().join("\n");
    assert!(kept.contains("mod_revision") && kept.contains("grantedTTL"), "{kept}");
    kept
}

/// The source `b` has writes, a new lease and a revoked lease that the copy `a` lacks.
#[tokio::test]
async fn a_migration_resumes_and_finishes_with_all_data_of_its_source() {
    for release in SINCE_59016ED {
        let fixture = Fixture::unpack(release, "migration");
        fixture.assert_refused(&[], "kelson migrate").await;

        let source = fixture.start(&["b"], &[]).await;
        let from = ["--from", &source[0].client_url];
        let output = fixture.command().args(FINISH).args(from).args(CLIENT_FLAGS).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        // A migration that starts over would end with the same data.
        assert!(!String::from_utf8_lossy(&output.stderr).contains("new snapshot"), "{output:?}");

        let members = fixture.start(&["a"], &[]).await;
        compare(&members[0].client_url, &without_member_list(&fixture.read(RESPONSES)), &["cluster_id", "member_id"])
            .await;
    }
}

#[tokio::test]
async fn a_migration_finishes_without_its_source_with_the_keys_and_leases_that_it_copied() {
    for release in SINCE_59016ED {
        let fixture = Fixture::unpack(release, "migration");
        fixture.run(&[&FINISH[..], &["--without-source"]].concat());
        let members = fixture.start(&["a"], &[]).await;
        // The source has issued later revisions, so the copy need not keep its revision or history.
        compare(&members[0].client_url, &current_keys_and_leases(&fixture.read("earlier.jsonl")), &["header"]).await;
    }
}

/// The command has neither the peer URL nor the token. The cluster and member IDs depend on the
/// token in `standby-member.json`, and the time of the last contact comes from `standby.prom`.
#[tokio::test]
async fn a_standby_fails_over_with_its_recorded_flags_and_progress() {
    for release in SINCE_C7D26340 {
        let fixture = Fixture::unpack(release, "migration");
        let summary = fixture.run(&["migrate", "--finish", "--without-source", "--data-dir=a", "--name=a"]);
        let recorded = fixture.read("failover.txt");
        let last_contact = recorded.split_once("last contact at ").unwrap().1.lines().next().unwrap();
        assert!(summary.contains(last_contact), "then: {recorded}\nnow:  {summary}");

        let members = fixture.start(&["a"], &[]).await;
        // The clock decides the new revision.
        compare(&members[0].client_url, &fixture.read("failover.jsonl"), &["revision"]).await;
    }
}

/// The clients were switched from `a` to `b`, which has writes that `a` lacks. Without the state
/// directory, the command would take `a` for the active side.
#[tokio::test]
async fn a_switch_resumes_on_its_target_and_switches_back_with_all_data() {
    for release in SINCE_C7D26340 {
        let fixture = Fixture::unpack(release, "switch");
        let recorded = fixture.read(RESPONSES);
        // The state directory names the sides by these URLs.
        let [source, target] = ["a", "b"].map(|name| {
            let mut member = fixture.member(name).with_second_client_url(&format!("unix://{name}:2379"));
            member.start_alone();
            member
        });
        let (source, target) = tokio::join!(source.serving(), target.serving());
        compare(&target.client_url, &recorded, &[]).await;

        let address = format!("127.0.0.1:{}", free_port());
        let migrate = ["migrate", "--from=unix://a:2379", "--to=unix://b:2379", "--state-dir=switch"];
        let mut proxy =
            ChildGuard(spawn(fixture.command().args(migrate).args(["--listen-addr", &address]).args(CLIENT_FLAGS)));
        until("the proxy listens", || {
            assert!(!proxy.has_exited());
            async { TcpStream::connect(&address).await.is_ok() }
        })
        .await;
        let get = |endpoint: &str| -> Value {
            let get = ["ctl", "--endpoints", endpoint, "get", "--prefix", "/pods/", "-w=json"];
            serde_json::from_str(&fixture.run(&[&get[..], &CLIENT_FLAGS].concat())).unwrap()
        };
        // The responses include the cluster ID.
        assert_eq!(get(&address), get(&target.client_url));
        assert_eq!(get(&address)["header"]["revision"], last_revision(&recorded));

        fixture.run(&["migrate", "--state-dir=switch", "--switch-to=source", "--hold-timeout=1m"]);
        assert_eq!(get(&address), get(&source.client_url));
        compare(&source.client_url, &without_member_list(&recorded), &["cluster_id", "member_id"]).await;
    }
}

/// Sets the age of the fixture's one plan, because a plan expires after a day.
fn set_plan_age(fixture: &Fixture, age: Duration) {
    let path = fixture.path("home/.local/state/kelson").read_dir().unwrap().next().unwrap().unwrap().path();
    let mut plan: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    // A plan of 59016ed has no time.
    if let Some(unix_millis) = plan.pointer_mut("/details/unix_millis") {
        let time = Clock::system().unix_time() - age;
        *unix_millis = u64::try_from(time.as_millis()).unwrap().into();
        fs::write(&path, plan.to_string()).unwrap();
    }
}

/// Applies the fixture's plan to the member at `url`.
fn apply_plan(fixture: &Fixture, url: &str) -> Output {
    let mut command = fixture.command();
    command.env("HOME", fixture.path("home")).args(UNDO).args(["--endpoints", url]).args(CLIENT_FLAGS);
    command.output().unwrap()
}

/// If `--apply` did not find the plan, it would plan again and revert `/app/later` too.
#[tokio::test]
async fn a_saved_undo_plan_is_applied_and_protects_a_later_write() {
    for release in SINCE_59016ED {
        let fixture = Fixture::unpack(release, "undo-plan");
        set_plan_age(&fixture, Duration::ZERO);
        let members = fixture.start(&["a"], &[]).await;
        let output = apply_plan(&fixture, &members[0].client_url);
        assert_eq!(output.status.code(), Some(3), "{output:?}");
        assert_eq!(
            ctl(&members[0], &["get", "--prefix", "/app/"]),
            "/app/changed\noriginal\n/app/deleted\noriginal\n/app/later\nintended\n"
        );
    }
}

/// A plan is also valid without its `details`, so only a refusal shows that they are read.
#[tokio::test]
async fn a_saved_undo_plan_is_refused_after_a_day() {
    for release in SINCE_C7D26340 {
        let fixture = Fixture::unpack(release, "undo-plan");
        set_plan_age(&fixture, Duration::from_hours(48));
        let members = fixture.start(&["a"], &[]).await;
        let output = apply_plan(&fixture, &members[0].client_url);
        assert!(String::from_utf8_lossy(&output.stderr).contains("over a day old"), "{output:?}");
        assert_eq!(ctl(&members[0], &["get", "--prefix", "/app/"]), "/app/changed\nmistake\n/app/later\nintended\n");
    }
}

//! Tests of which saved plan `undo --apply` runs.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;

use kelson::Config;
use serde_json::{Value, json};
use test_support::etcd::etcd_tool;
use test_support::skip;
use test_support::wait::until;

use super::archives::{backed_up_member, timeline};
use super::{Shell, compact, contents, expect, metric, write};
use crate::helpers::test_server::TestServer;

const DAY_MILLIS: u64 = 86_400_000;
/// A plan with details, as this build stores it. It is finished, and covers the prefix `/`.
const FINISHED_PLAN: &str = r#"{"to":2,"planned_at":3,"details":{"scope":{"prefix":[47],"namespace":null},"unix_millis":1,"is_finished":true}}"#;

fn edit_plans(shell: &Shell, edit: impl Fn(&mut Value)) {
    for entry in fs::read_dir(shell.home.path().join(".local/state/kelson")).unwrap() {
        let path = entry.unwrap().path();
        let mut plan = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        edit(&mut plan);
        fs::write(path, plan.to_string()).unwrap();
    }
}

fn move_plans_in_time(shell: &Shell, change: fn(u64) -> u64) {
    edit_plans(shell, |plan| {
        let time = &mut plan["details"]["unix_millis"];
        *time = change(time.as_u64().unwrap()).into();
    });
}

#[tokio::test]
async fn an_unapplied_plan_stops_a_mistyped_command() {
    let member = TestServer::start().await;
    let shell = Shell::new(&member.endpoint);
    write(&member, "/app/a=1 /apple=1 /b=1 -/app/a /apple=2 -/b").await;
    shell.expect("undo --prefix /app/ --to 4", 0, "Planned: restore 1").await;
    for typed in
        ["/app --to 4", "/app/a --to 4", "/app/ --to 3", "/app --to 4 --planned-at 7", "/app/ --to 3 --planned-at 7"]
    {
        let advice = "pass --prefix \"/app/\" --to 4 --planned-at 7 --apply";
        shell.expect(format!("undo --apply --prefix {typed}"), 1, advice).await;
    }
    assert_eq!(member.revision().await, 7);

    shell.expect("undo --prefix /b --to 4 --apply", 0, "Applied: restore 1").await;
    shell.expect("undo --prefix /app/ --to 4 --apply", 0, "Applied: restore 1").await;
    assert_eq!(contents(&member).await, "/app/a=1 /apple=2 /b=1");

    shell.expect("undo --prefix / --to 6", 0, "Planned").await;
    move_plans_in_time(&shell, |millis| millis - DAY_MILLIS);
    shell.expect("undo --prefix / --to 6 --apply", 1, "over a day old").await;
    shell.expect("undo --prefix /apple --to 6 --apply", 0, "no key differs").await;
}

#[tokio::test]
async fn a_plan_is_not_applied_to_another_cluster_or_without_its_foreign_source() {
    let staging = TestServer::start().await;
    let mut config = Config::for_test();
    config.initial_cluster_token = "other".into();
    let production = TestServer::start_with(config).await;
    write(&staging, "/a=1 -/a").await;
    write(&production, "/b=old /b=good").await;
    let mut shell = Shell::new(&staging.endpoint);
    shell.expect("ctl snapshot save s.db", 0, "").await;
    shell.expect("undo --prefix / --to 2", 0, "Planned: restore 1").await;

    shell.endpoint.clone_from(&production.endpoint);
    let applies = ["undo --prefix / --to 2 --apply", "undo --prefix / --to 2 --planned-at 3 --apply"];
    for line in applies {
        shell.expect(line, 1, "made for another cluster").await;
    }
    let plan = "undo --prefix / --to 2 --from s.db --allow-other-cluster";
    shell.expect(plan, 0, "Planned: restore 1, keep 1").await;
    for line in applies {
        shell.expect(line, 1, "pass both again").await;
    }
    shell.expect(format!("{plan} --apply"), 0, "Applied: restore 1, keep 1").await;
    assert_eq!(contents(&production).await, "/a=1 /b=good");
}

#[tokio::test]
async fn an_unreadable_plan_stops_apply() {
    let member = TestServer::start().await;
    let shell = Shell::new(&member.endpoint);
    write(&member, "/a=1 -/a").await;
    shell.expect("undo --prefix /a --to 2", 0, "Planned").await;
    edit_plans(&shell, |plan| *plan = json!("corrupt"));
    for flags in ["", " --planned-at 3"] {
        shell.expect(format!("undo --prefix / --to 2 --apply{flags}"), 1, "cannot read the saved plans").await;
    }
    assert_eq!(contents(&member).await, "");
}

#[tokio::test]
async fn no_value_is_overwritten_or_deleted_without_a_plan() {
    let member = TestServer::start().await;
    let shell = Shell::new(&member.endpoint);
    write(&member, "/a=1 /a=2 /b=1").await;
    for line in ["undo /a --to 2 --apply", "undo /b --to 2 --apply --delete-new"].repeat(2) {
        shell.expect(line, 1, "no plan was found").await;
    }
    assert_eq!(contents(&member).await, "/a=2 /b=1");
}

#[tokio::test]
async fn a_declined_plan_cannot_be_run_until_it_is_reviewed_again() {
    for is_reviewed in [false, true] {
        let member = TestServer::start().await;
        let shell = Shell::new(&member.endpoint);
        write(&member, "/a=1 -/a").await;
        let plan = "undo --prefix / --to 2";
        if is_reviewed {
            shell.expect(plan, 0, "Planned").await;
        }
        assert!(!shell.expect(format!("{plan} --confirm"), 1, "was not confirmed").await.contains("--apply"));
        for line in [plan, "undo --prefix / --to 2 --planned-at 3", "undo /a --to 2 --planned-at 3"] {
            shell.expect(format!("{line} --apply"), 1, "was declined").await;
        }
        assert_eq!(contents(&member).await, "");
        shell.expect(plan, 0, "Planned").await;
        shell.expect(format!("{plan} --apply"), 0, "Applied: restore 1").await;
    }
}

#[tokio::test]
async fn plans_are_private_and_hold_no_value() {
    let member = TestServer::start().await;
    let shell = Shell::new(&member.endpoint);
    write(&member, "/a=hunter2 -/a").await;
    shell.expect("undo /a", 0, "Planned").await;
    let dir = shell.home.path().join(".local/state/kelson");
    let file = fs::read_dir(&dir).unwrap().next().unwrap().unwrap().path();
    assert_eq!([&dir, &file].map(|path| fs::metadata(path).unwrap().permissions().mode() & 0o777), [0o700, 0o600]);
    assert!(!fs::read_to_string(file).unwrap().contains("hunter"));
}

#[tokio::test]
async fn a_finished_plan_restores_nothing() {
    let member = TestServer::start().await;
    let shell = Shell::new(&member.endpoint);
    write(&member, "/a=1 -/a").await;
    shell.expect("undo --prefix / --to 2", 0, "").await;
    edit_plans(&shell, |plan| *plan = serde_json::from_str(FINISHED_PLAN).unwrap());
    shell.expect("undo --prefix / --to 2 --apply", 3, "Applied: conflict 1").await;
    assert_eq!(member.revision().await, 3);
}

#[tokio::test]
async fn a_relative_time_never_selects_the_plan_of_an_earlier_incident() {
    let dir = tempfile::tempdir().unwrap();
    let member = backed_up_member(dir.path(), Config::for_test()).await;
    let shell = Shell::new(&member.endpoint);
    let plan = format!("undo --prefix / --to 0sago --from {}", dir.path().display());
    let apply = format!("{plan} --apply");
    shell.expect(&plan, 0, "").await;
    move_plans_in_time(&shell, |millis| millis - 120_000);
    shell.expect(&apply, 1, "is outdated").await;
    // An earlier release did not record whether its plan was applied.
    edit_plans(&shell, |plan| *plan = json!({ "to": 6, "planned_at": 6 }));
    shell.expect(&apply, 1, "pass --to 6 --planned-at 6 --apply").await;

    shell.expect(&plan, 0, "").await;
    shell.expect("undo --prefix / --to 6 --planned-at 6 --apply", 0, "").await;
    write(&member, "/d=1").await;
    until("a segment", async || timeline(dir.path()).is_some_and(|timeline| timeline.revision() == 7)).await;
    shell.expect(&apply, 0, "Undo to revision 7, as planned at revision 7").await;
    move_plans_in_time(&shell, |millis| millis + DAY_MILLIS);
    shell.expect(&apply, 1, "now means a time before that").await;
}

#[tokio::test]
async fn a_relative_time_does_not_move_when_its_plan_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let member = backed_up_member(dir.path(), Config::for_test()).await;
    let shell = Shell::new(&member.endpoint);
    let plan = format!("undo --prefix / --to 0sago --from {}", dir.path().display());
    shell.expect(&plan, 0, "Undo to revision 6").await;
    write(&member, "/d=1").await;
    until("a segment", async || timeline(dir.path()).is_some_and(|timeline| timeline.revision() == 7)).await;
    shell.expect(format!("{plan} --planned-at 6 --apply"), 0, "Undo to revision 6").await;
}

#[tokio::test]
async fn a_confirmed_plan_loads_its_source_once_and_keeps_later_changes() {
    let member = TestServer::start().await;
    let shell = Shell::new(&member.endpoint);
    write(&member, "/a=1 /b=1 /c=1").await;
    shell.expect("ctl snapshot save s.db", 0, "").await;
    write(&member, "-/a /b=2 -/c").await;
    let line = "undo --prefix / --to 4 --from s.db --confirm";
    shell.expect(line, 1, "was not confirmed").await;
    shell.expect(format!("{line} --apply"), 1, "either --apply or --confirm").await;
    assert_eq!(contents(&member).await, "/b=2");

    let has_watcher = async || metric(&member, "etcd_debugging_mvcc_watcher_total").await >= 1.0;
    until("the end of the first watch", async || !has_watcher().await).await;
    let (stdin, mut keyboard) = io::pipe().unwrap();
    let mut command = shell.command(line.as_bytes());
    command.stdin(stdin);
    let review = async {
        until("the watch", async || has_watcher().await).await;
        fs::remove_file(shell.home.path().join("s.db")).unwrap();
        write(&member, "/c=3 -/b").await;
        until("the event", async || metric(&member, "etcd_debugging_mvcc_events_total").await >= 1.0).await;
        compact(&member, 9).await;
        keyboard.write_all(b"yes\n").unwrap();
    };
    tokio::join!(expect(command, 3, "Applied: restore 1, conflict 2"), review);
    assert_eq!(contents(&member).await, "/a=1 /c=3");
}

#[tokio::test]
async fn a_plan_after_which_etcd_has_grown_much_needs_permission_to_stall_it() {
    let Some(etcd) = etcd_tool("etcd") else { return skip("etcd is not installed") };
    let member = TestServer::start_etcd(&etcd).await;
    let shell = Shell::new(&member.endpoint);
    write(&member, "/a=1 -/a").await;
    shell.expect("undo /a --to 2", 0, "").await;
    edit_plans(&shell, |plan| {
        let bytes = &mut plan["details"]["etcd_bytes"];
        *bytes = (bytes.as_i64().unwrap() - (1 << 30)).into();
    });
    shell.expect("undo /a --to 2 --apply", 1, "or pass --allow-stall").await;
    shell.expect("undo /a --to 2 --apply --allow-stall", 0, "Applied: restore 1").await;
}

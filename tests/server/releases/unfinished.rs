//! Operations that a release has begun and this build completes: a migration and an undo.
//! `tests/fixtures/record_data.py` recorded the fixtures.

use serde_json::Value;

use super::fixture::{Fixture, RESPONSES, ctl, without_member_list};
use super::{SINCE_59016ED, compare};

const FINISH: [&str; 5] =
    ["migrate", "--finish", "--data-dir=a", "--name=a", "--initial-advertise-peer-urls=unix://a:2380"];
const CLIENT_FLAGS: [&str; 3] = ["--user=root:secret", "--dial-timeout=1m", "--command-timeout=1m"];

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

/// If `--apply` did not find the plan, it would plan again and revert `/app/later` too.
#[tokio::test]
async fn a_saved_undo_plan_is_applied_and_protects_a_later_write() {
    for release in SINCE_59016ED {
        let fixture = Fixture::unpack(release, "undo-plan");
        let members = fixture.start(&["a"], &[]).await;
        let undo = ["undo", "--prefix=/app/", "--to=4", "--apply", "--endpoints", &members[0].client_url];
        let output =
            fixture.command().env("HOME", fixture.path("home")).args(undo).args(CLIENT_FLAGS).output().unwrap();
        assert_eq!(output.status.code(), Some(3), "{output:?}");
        assert_eq!(
            ctl(&members[0], &["get", "--prefix", "/app/"]),
            "/app/changed\noriginal\n/app/deleted\noriginal\n/app/later\nintended\n"
        );
    }
}

//! `kelson migrate --to --finish` compares the users and roles of the two clusters by content.

use std::path::Path;

use test_support::command::{run, stdout_of};
use test_support::etcd::etcd_dir;
use test_support::member::Member;
use test_support::scratch::Scratch;

use crate::helpers::KELSON;
use crate::helpers::dataset::{KEEP_REVISION, restored_etcd};
use crate::helpers::processes::stderr_of_failure;

const FAST_HASHES: &[&str] = &["--bcrypt-cost=4"];
const LOGIN: [&str; 3] = ["--user=root:secret", "--dial-timeout=1m", "--command-timeout=1m"];

/// A source, and a target that was restored from its snapshot.
struct Pair {
    source: Member,
    target: Member,
    _scratch: Scratch,
}

impl Pair {
    /// Runs `commands` on the source before the snapshot. The target is etcd if `etcd` is given.
    async fn start(commands: &[&str], etcd: Option<&Path>) -> Self {
        let scratch = Scratch::new();
        let (file, restored) = (scratch.path("s.db"), scratch.path("target"));
        let source = Member::on_data_dir(KELSON, scratch.path("source")).with_flags(FAST_HASHES).started().await;
        ctl(&source, commands);
        stdout_of(KELSON, &[&["snapshot", "save", &file, "--endpoints", &source.client_url][..], &LOGIN].concat());
        let target = match etcd {
            Some(etcd_tools) => restored_etcd(etcd_tools, &file, &restored, &[]).await,
            None => {
                stdout_of(KELSON, &["snapshot", "restore", &file, "--data-dir", &restored, KEEP_REVISION]);
                Member::on_data_dir(KELSON, &restored).with_flags(FAST_HASHES).started().await
            }
        };
        Self { source, target, _scratch: scratch }
    }

    fn finish<'a>(&'a self, more: &[&'a str]) -> Vec<&'a str> {
        [&["migrate", "--from", &self.source.client_url, "--to", &self.target.client_url, "--finish"][..], &LOGIN, more]
            .concat()
    }

    #[track_caller]
    fn assert_differs(&self, more: &[&str], difference: &str) {
        let error = stderr_of_failure(&self.finish(more));
        assert!(error.contains(difference), "{error}");
    }

    #[track_caller]
    fn assert_finishes(&self, more: &[&str]) {
        assert!(stdout_of(KELSON, &self.finish(more)).contains("Point the clients at the target"));
    }
}

fn ctl(member: &Member, commands: &[&str]) {
    for command in commands {
        let words: Vec<_> = command.split(' ').collect();
        stdout_of(KELSON, &[&["ctl", "--endpoints", &member.client_url][..], &LOGIN, &words].concat());
    }
}

fn can_log_in(member: &Member, user: &str) -> bool {
    let args =
        [&["ctl", "--endpoints", &member.client_url, "--user", user][..], &LOGIN[1..], &["user", "get", "alice"]];
    run(KELSON, &args.concat()).status.success()
}

/// Each side gets the same number of changes, so that the auth revisions are equal.
#[tokio::test]
async fn different_changes_on_the_two_sides_are_listed() {
    let pair = Pair::start(&["user add alice:hers", "role add one", "role add two"], None).await;
    for (at_source, at_target, difference) in [
        (
            "role add left",
            "role add right",
            "role left exists only on the source; role right exists only on the target",
        ),
        (
            "user add bob --no-password",
            "user add eve --no-password",
            "user bob exists only on the source; user eve exists only on the target",
        ),
        ("user grant-role alice one", "user grant-role alice two", "user alice has different roles"),
        (
            "role grant-permission one read /a",
            "role grant-permission one write /b",
            "role one has different permissions",
        ),
    ] {
        ctl(&pair.source, &[at_source]);
        ctl(&pair.target, &[at_target]);
        pair.assert_differs(&[], difference);
        ctl(&pair.source, &[at_target]);
        ctl(&pair.target, &[at_source]);
    }
    // Equal content passes, whatever the number of changes that led to it.
    ctl(&pair.target, &["role add temporary", "role delete temporary"]);
    pair.assert_finishes(&[]);
}

#[tokio::test]
async fn different_passwords_are_found_and_copied_on_request() {
    let users = ["user add root:secret", "user grant-role root root", "user add alice:old", "user add bob:his"];
    let etcd = etcd_dir();
    for etcd in [None].into_iter().chain(etcd.as_deref().map(Some)) {
        let pair = Pair::start(&users, etcd).await;
        ctl(&pair.source, &["auth enable"]);
        pair.assert_differs(&[], "authentication is enabled only on the source");
        ctl(&pair.target, &["auth enable"]);
        for (member, alice) in [(&pair.source, "user add alice:new"), (&pair.target, "user add alice:other")] {
            ctl(member, &["user delete alice", alice]);
        }
        pair.assert_differs(&[], "since its snapshot: user alice has a different password hash. ");
        assert!(can_log_in(&pair.target, "alice:other"), "a refusal changes no password");
        pair.assert_finishes(&["--copy-passwords"]);
        assert!(can_log_in(&pair.target, "alice:new") && !can_log_in(&pair.target, "alice:other"));
        pair.assert_finishes(&[]);
    }
}

#[tokio::test]
async fn the_password_of_the_login_is_checked_against_both_hashes() {
    let pair = Pair::start(&[], None).await;
    ctl(&pair.source, &["user add root:secret"]);
    ctl(&pair.target, &["user add root:other"]);
    pair.assert_differs(&[], "user root has a different password hash");
    ctl(&pair.target, &["user delete root", "user add root --no-password"]);
    pair.assert_differs(&["--copy-passwords"], "was added with --no-password");
    ctl(&pair.target, &["user delete root", "user add root:secret"]);
    pair.assert_finishes(&[]);
}

#[tokio::test]
async fn a_fence_hides_only_its_own_changes() {
    let pair = Pair::start(&[], None).await;
    ctl(&pair.source, &["role add late"]);
    pair.assert_differs(&["--fence"], "since its snapshot: role late exists only on the source. ");
    ctl(&pair.target, &["role add late"]);
    pair.assert_finishes(&["--fence"]);
}

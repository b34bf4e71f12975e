//! Unpacks an archive of `tests/fixtures/record_data.py`, and runs members and commands on it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use futures_util::future::join_all;
use serde_json::Value;
use test_support::command::stdout_of;
use test_support::member::Member;
use test_support::wait::until;

use super::{assert_converted, compare, recorded_file, unpack};
use crate::helpers::KELSON;
use crate::helpers::dataset::KEEP_REVISION;

pub const RESPONSES: &str = "responses.jsonl";
/// The login of every fixture, with timeouts that suit a busy machine.
pub const CLIENT_FLAGS: [&str; 3] = ["--user=root:secret", "--dial-timeout=1m", "--command-timeout=1m"];

/// An unpacked fixture. It is the members' working directory, because their peer URLs are Unix
/// sockets with relative paths.
pub struct Fixture(pub tempfile::TempDir);

impl Fixture {
    pub fn unpack(release: &str, name: &str) -> Self {
        println!("{name} of {release}");
        let directory = tempfile::tempdir().unwrap();
        unpack(&archive(release, name), directory.path());
        Self(directory)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    pub fn command(&self) -> Command {
        let mut command = Command::new(KELSON);
        command.env_clear().current_dir(self.0.path());
        command
    }

    /// Runs a command that must succeed, and returns its stdout.
    pub fn run(&self, args: &[&str]) -> String {
        let output = self.command().args(args).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Returns an unstarted member with the flags that the release was given.
    pub fn member(&self, name: &str) -> Member {
        Member::temporary(KELSON, name)
            .with_current_dir(self.0.path())
            .with_data_dir(name)
            .with_peer_url(&peer_url(name))
            .with_flags(&["--disk-reserve-bytes=-1"])
    }

    /// Spawns a member of the cluster whose initial members are `initial`.
    pub fn spawn(&self, name: &str, initial: &[&str], flags: &[&str]) -> Member {
        let cluster = initial.iter().map(|name| format!("{name}={}", peer_url(name))).collect::<Vec<_>>().join(",");
        let mut member = self.member(name).with_flags(flags);
        member.start(&cluster, "new");
        member
    }

    /// Runs the single member `a` until it has loaded its state, and returns its log.
    pub async fn start_and_kill(&self, flags: &[&str]) -> String {
        let mut member = self.spawn("a", &["a"], flags);
        let mut is_done = || member.has_exited() || member.log().contains("from_index");
        until("the state is loaded", || std::future::ready(is_done())).await;
        member.log()
    }

    /// Checks that the single member `a` fails to start, and logs `reason`.
    pub async fn assert_refused(&self, flags: &[&str], reason: &str) {
        let (code, log) = self.spawn("a", &["a"], flags).wait_for_exit().await;
        assert_ne!(code, Some(0), "{log}");
        assert!(log.contains(reason), "{log}");
    }

    /// Starts a cluster's initial members and waits until they serve requests.
    pub async fn start(&self, names: &[&str], flags: &[&str]) -> Vec<Member> {
        join_all(names.iter().map(|name| self.spawn(name, names, flags).serving())).await
    }

    /// Compares the responses at the first start and after a kill, then checks that a new write
    /// survives a restart and that nothing was quarantined.
    pub async fn assert_served(&self, names: &[&str], flags: &[&str]) {
        let recorded = self.read(RESPONSES);
        let compared = async || {
            let members = self.start(names, flags).await;
            compare(&members[0].client_url, &recorded, &[]).await;
            for member in &members[1..] {
                compare(&member.client_url, &recorded, &["member_id"]).await;
            }
            members
        };
        drop(compared().await);
        let members = compared().await;
        ctl(&members[0], &["put", "/upgraded", "yes"]);
        for mut member in members {
            member.stop().await;
        }
        for member in &self.start(names, flags).await {
            let found: Value = serde_json::from_str(&ctl(member, &["get", "/upgraded", "-w=json"])).unwrap();
            assert_eq!(found["kvs"][0]["mod_revision"], last_revision(&recorded) + 1, "{found}");
        }
        assert_eq!(quarantined(self.0.path()), Vec::<PathBuf>::new());
        for name in names {
            assert_converted(&self.path(name));
        }
    }

    /// Restores member `a` with a command that ends in its source, and compares the responses.
    pub async fn assert_restores(&self, command: &[&str], responses: &str) {
        fs::remove_dir_all(self.path("a")).unwrap();
        let (url, cluster) = (peer_url("a"), format!("a={}", peer_url("a")));
        let member = ["--name=a", "--data-dir=a", "--initial-advertise-peer-urls", &url, "--initial-cluster", &cluster];
        self.run(&[command, &member, &[KEEP_REVISION]].concat());
        let members = self.start(&["a"], &[]).await;
        // A restore creates a new cluster, with new ids.
        compare(&members[0].client_url, &without_member_list(&self.read(responses)), &["cluster_id", "member_id"])
            .await;
    }
}

pub fn archive(release: &str, name: &str) -> PathBuf {
    recorded_file(release, &format!("{name}.tar.zst"))
}

fn peer_url(name: &str) -> String {
    format!("unix://{name}:2380")
}

pub fn ctl(member: &Member, args: &[&str]) -> String {
    stdout_of(KELSON, &[&["ctl", "--endpoints", &member.client_url], &CLIENT_FLAGS, args].concat())
}

pub fn without_member_list(recorded: &str) -> String {
    recorded.lines().filter(|line| !line.contains("cluster/member/list")).collect::<Vec<_>>().join("\n")
}

/// The revision of the last event in the watch that ends a recording.
pub fn last_revision(recorded: &str) -> i64 {
    let watch: Value = serde_json::from_str(recorded.lines().last().unwrap()).unwrap();
    let event = watch["answer"].as_array().unwrap().last().unwrap();
    event["kv"]["mod_revision"].as_str().unwrap().parse().unwrap()
}

pub fn quarantined(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in directory.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.file_name().unwrap().to_str().unwrap();
        if name.contains(".bad") || name.starts_with("damaged") {
            found.push(path);
        } else if path.is_dir() {
            found.extend(quarantined(&path));
        }
    }
    found
}

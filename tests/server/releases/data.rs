//! Data written by release 816d222: every key, revision, lease, user and role is served as that
//! release served it. `tests/fixtures/record_data.py` recorded the fixtures.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use futures_util::future::join_all;
use serde_json::Value;

use super::{assert_embeds, compare, unpack};
use crate::common::until;
use crate::port::free_url;
use crate::stores::{KELSON, Member, spawn, text};

const RECORDS: &str = "a/member/state/records";
const CHECKPOINT: &str = "a/member/state/checkpoint";
const RESPONSES: &str = "responses.jsonl";

/// An unpacked fixture. It is the members' working directory, because their peer URLs are Unix
/// sockets with relative paths.
struct Fixture(tempfile::TempDir);

impl Fixture {
    fn unpack(name: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        unpack(&archive(name), directory.path());
        Self(directory)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn command(&self) -> Command {
        let mut command = Command::new(KELSON);
        command.env_clear().current_dir(self.0.path());
        command
    }

    /// Runs an offline command, which must succeed.
    fn run(&self, args: &[&str]) {
        let output = self.command().args(args).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
    }

    /// Starts members with the flags that the release was given.
    async fn start(&self, names: &[&str], flags: &[&str]) -> Vec<Member> {
        let cluster = names.iter().map(|name| format!("{name}={}", peer_url(name))).collect::<Vec<_>>().join(",");
        let start = |name: &&str| {
            let (url, peer_url) = (free_url(), peer_url(name));
            let mut command = self.command();
            command.args(["--name", name, "--data-dir", name, "--initial-cluster", &cluster]);
            command.args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url]);
            command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
            command.args(["--log-level=error", "--disk-reserve-bytes=-1"]).args(flags);
            Member { child: spawn(&mut command), url, peer_url }.answering()
        };
        join_all(names.iter().map(start)).await
    }

    /// Compares the responses at the first start and after a kill, then checks that a new write
    /// survives a restart and that nothing was quarantined.
    async fn assert_served(&self, names: &[&str], flags: &[&str]) {
        let recorded = self.read(RESPONSES);
        let compared = async || {
            let members = self.start(names, flags).await;
            compare(&members[0].url, &recorded, &[]).await;
            for member in &members[1..] {
                compare(&member.url, &recorded, &["member_id"]).await;
            }
            members
        };
        drop(compared().await);
        let members = compared().await;
        ctl(&members[0], &["put", "/upgraded", "yes"]);
        members.into_iter().for_each(Member::stop);
        for member in &self.start(names, flags).await {
            let found: Value = serde_json::from_str(&ctl(member, &["get", "/upgraded", "-w=json"])).unwrap();
            assert_eq!(found["kvs"][0]["mod_revision"], last_revision(&recorded) + 1, "{found}");
        }
        assert_eq!(quarantined(self.0.path()), Vec::<PathBuf>::new());
    }

    /// Checks that the fixture has the files that it was recorded for.
    fn assert_has_image_and_blob_files(&self, image: &str) {
        assert!(self.path(RECORDS).join(image).exists());
        assert!(self.path(RECORDS).read_dir().unwrap().count() > 2);
    }

    /// Restores member `a` with a command that ends in its source, and compares the responses.
    async fn assert_restores(&self, command: &[&str], responses: &str) {
        fs::remove_dir_all(self.path("a")).unwrap();
        let (url, cluster) = (peer_url("a"), format!("a={}", peer_url("a")));
        let member = ["--name=a", "--data-dir=a", "--initial-advertise-peer-urls", &url, "--initial-cluster", &cluster];
        self.run(&[command, &member].concat());
        let members = self.start(&["a"], &[]).await;
        // A restore creates a new cluster, with new ids.
        let recorded = self.read(responses);
        let lines: Vec<_> = recorded.lines().filter(|line| !line.contains("cluster/member/list")).collect();
        compare(&members[0].url, &lines.join("\n"), &["cluster_id", "member_id"]).await;
    }
}

fn archive(name: &str) -> PathBuf {
    format!("{}/tests/fixtures/816d222/{name}.tar.zst", env!("CARGO_MANIFEST_DIR")).into()
}

fn peer_url(name: &str) -> String {
    format!("unix://{name}:2380")
}

fn ctl(member: &Member, args: &[&str]) -> String {
    let flags = ["ctl", "--endpoints", &member.url, "--user=root:secret", "--dial-timeout=1m", "--command-timeout=1m"];
    text(KELSON, &[&flags, args].concat())
}

/// The revision of the last event in the watch that ends a recording.
fn last_revision(recorded: &str) -> i64 {
    let watch: Value = serde_json::from_str(recorded.lines().last().unwrap()).unwrap();
    let event = watch["answer"].as_array().unwrap().last().unwrap();
    event["kv"]["mod_revision"].as_str().unwrap().parse().unwrap()
}

fn quarantined(directory: &Path) -> Vec<PathBuf> {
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

/// Opens a fixture intact, without the index image and blob files, and without the checkpoint, so
/// that each of the formats has to be read.
async fn assert_each_source_is_served(name: &str, image: Option<&str>, flags: &[&str]) {
    for lost in [None, Some(CHECKPOINT)].into_iter().chain(image.map(|_| Some(RECORDS))) {
        println!("{name}, without {lost:?}");
        let fixture = Fixture::unpack(name);
        if let Some(image) = image {
            fixture.assert_has_image_and_blob_files(image);
        }
        match lost {
            Some(lost) => fs::remove_dir_all(fixture.path(lost)).unwrap(),
            None => fixture.run(&[&["verify", "a"], flags].concat()),
        }
        fixture.assert_served(&["a"], flags).await;
    }
}

#[tokio::test]
async fn a_stopped_member_opens_with_all_its_data() {
    assert_each_source_is_served("stopped", Some("hibernated"), &[]).await;
}

#[tokio::test]
async fn a_killed_member_opens_with_all_its_data() {
    assert_each_source_is_served("killed", Some("still"), &[]).await;
}

#[tokio::test]
async fn an_encrypted_member_opens_with_all_its_data() {
    assert_each_source_is_served("encrypted", None, &["--encryption-key-file=keys"]).await;
}

#[tokio::test]
async fn an_embedded_member_opens_with_all_its_data() {
    for name in ["stopped", "killed", "encrypted", "imported", "restored"] {
        assert_embeds(&archive(name), "a", RESPONSES, name == "encrypted").await;
    }
}

/// One member was stopped, one was killed, and one lags.
#[tokio::test]
async fn three_members_open_with_all_their_data() {
    Fixture::unpack("cluster").assert_served(&["a", "b", "c"], &[]).await;
}

#[tokio::test]
async fn a_member_with_a_wal_dir_opens_with_all_its_data() {
    Fixture::unpack("wal-dir").assert_served(&["a"], &["--wal-dir=wal"]).await;
}

/// etcd's files are still in the directory, and are older than kelson's.
#[tokio::test]
async fn a_member_imported_from_etcd_keeps_its_later_writes() {
    for name in ["imported", "imported-restore"] {
        for flags in [&[][..], &["--migrate-from-etcd"]] {
            println!("{name}, with {flags:?}");
            let fixture = Fixture::unpack(name);
            assert!(fixture.path("a/member/snap/db").exists());
            fixture.assert_served(&["a"], flags).await;
        }
    }
}

#[tokio::test]
async fn a_restored_member_that_never_started_opens_with_all_its_data() {
    Fixture::unpack("restored").assert_served(&["a"], &[]).await;
}

#[tokio::test]
async fn a_snapshot_file_restores_all_its_data() {
    Fixture::unpack("restored").assert_restores(&["snapshot", "restore", "snapshot.db"], RESPONSES).await;
}

#[tokio::test]
async fn a_backup_restores_the_newest_and_an_earlier_revision() {
    let fixture = Fixture::unpack("backup");
    fixture.run(&["backup", "verify", "--from=backups"]);
    fixture.assert_restores(&["restore", "--from=backups"], RESPONSES).await;
    let earlier = last_revision(&fixture.read("earlier.jsonl")).to_string();
    fixture.assert_restores(&["restore", "--from=backups", "--at", &earlier], "earlier.jsonl").await;
}

#[tokio::test]
async fn a_member_continues_its_backup() {
    let fixture = Fixture::unpack("backup");
    let flags = ["--backup-dir=backups", "--backup-log-interval=50ms"];
    fixture.assert_served(&["a"], &flags).await;
    let members = fixture.start(&["a"], &flags).await;
    let written = (last_revision(&fixture.read(RESPONSES)) + 1).to_string();
    let save = ["backup", "save", "continued.db", "--from=backups", "--at", &written];
    until("the new write is in the backup", async || fixture.command().args(save).output().unwrap().status.success())
        .await;
    members.into_iter().for_each(Member::stop);
    fixture.run(&["backup", "verify", "--from=backups"]);
}

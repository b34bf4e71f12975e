//! Data written by each release: every key, revision, lease, user and role is served as that
//! release served it. `tests/fixtures/record_data.py` recorded the fixtures.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::join_all;
use kelson::config::Encryption;
use kelson_store::persist::manifest::StoredManifest;
use kelson_store::persist::upgrade::image_state;
use kelson_store::storage::data_dir::DataDir;
use kelson_store::storage::data_file::{DataFile, DataFiles, Options};
use kelson_store::storage::fs::{RealDisk, encrypted};
use serde_json::Value;
use test_support::member::Member;
use test_support::wait::until;

use super::fixture::{CLIENT_FLAGS, Fixture, RESPONSES, archive, ctl, last_revision, quarantined, without_member_list};
use super::{
    FULLY_RECORDED, RELEASES, SINCE_59016ED, SINCE_C7D26340, assert_converted, assert_embeds, compare, recorded_file,
};
use crate::api::gateway::Http;
use crate::security::encryption::repair::corrupt_files;
use crate::storage::data_files::{DATA_FILES, INDEX};

const RECORDS: &str = "a/member/state/records";
const CHECKPOINT: &str = "a/member/state/checkpoint";
/// The releases with fixtures of embedded members, self-healing and a WAL watermark.
const A1A0F98_AND_59016ED: [&str; 2] = ["a1a0f98", "59016ed"];
/// The releases with a checkpoint, blob files and an index image.
const BEFORE_59016ED: &[&str] = RELEASES.split_at(2).0;

/// Returns the name of a fixture's index image, if it was recorded to have one.
fn image_name(release: &str, name: &str) -> Option<&'static str> {
    match (release, name) {
        ("816d222", "stopped") => Some("hibernated"),
        ("816d222", "killed") => Some("still"),
        (_, "stopped" | "killed") => Some("image"),
        _ => None,
    }
}

/// Opens a fixture intact, without the index image and blob files, and without the checkpoint.
async fn assert_each_source_is_served(release: &str, name: &str, flags: &[&str]) {
    let image = image_name(release, name);
    for lost in [None, Some(CHECKPOINT)].into_iter().chain(image.map(|_| Some(RECORDS))) {
        println!("{name}, without {lost:?}");
        let fixture = Fixture::unpack(release, name);
        if let Some(image) = image {
            assert!(fixture.path(RECORDS).join(image).exists());
            assert!(fixture.path(RECORDS).read_dir().unwrap().count() > 2);
        }
        match lost {
            Some(lost) => fs::remove_dir_all(fixture.path(lost)).unwrap(),
            None => drop(fixture.run(&[&["verify", "a"], flags].concat())),
        }
        fixture.assert_served(&["a"], flags).await;
    }
}

/// Opens an intact fixture with data files. A member rebuilds from the WAL what it cannot read, so
/// the log must show that it has used the files.
async fn assert_data_files_are_served(release: &str, name: &str, flags: &[&str]) {
    let fixture = Fixture::unpack(release, name);
    fixture.run(&[&["verify", "a"], flags].concat());
    let log = fixture.start_and_kill(flags).await;
    assert!(!log.contains("unusable files"), "{log}");
    fixture.assert_served(&["a"], flags).await;
}

async fn assert_each_release_is_served(name: &str, flags: &[&str]) {
    for release in BEFORE_59016ED {
        assert_each_source_is_served(release, name, flags).await;
    }
    assert_data_files_are_served("59016ed", name, flags).await;
}

#[tokio::test]
async fn a_stopped_member_opens_with_all_its_data() {
    assert_each_release_is_served("stopped", &[]).await;
}

#[tokio::test]
async fn a_killed_member_opens_with_all_its_data() {
    assert_each_release_is_served("killed", &[]).await;
}

#[tokio::test]
async fn an_encrypted_member_opens_with_all_its_data() {
    assert_each_release_is_served("encrypted", &["--encryption-key-file=keys"]).await;
}

#[tokio::test]
async fn an_embedded_member_opens_with_all_its_data() {
    for release in FULLY_RECORDED {
        for name in ["stopped", "killed", "encrypted", "imported", "restored"] {
            assert_embeds(&archive(release, name), "a", RESPONSES, name == "encrypted").await;
        }
    }
}

/// One member was stopped, one was killed, and one lags.
#[tokio::test]
async fn three_members_open_with_all_their_data() {
    for release in FULLY_RECORDED {
        let fixture = Fixture::unpack(release, "cluster");
        fixture.assert_served(&["a", "b", "c"], &[]).await;
        let histories =
            ["a", "b", "c"].map(|name| fs::read_to_string(fixture.path(name).join("member/history")).unwrap());
        assert!(histories.iter().all(|file| file.split(' ').nth(1) == histories[0].split(' ').nth(1)), "{histories:?}");
    }
}

#[tokio::test]
async fn a_member_with_a_wal_dir_opens_with_all_its_data() {
    for release in FULLY_RECORDED {
        Fixture::unpack(release, "wal-dir").assert_served(&["a"], &["--wal-dir=wal"]).await;
    }
}

/// etcd's files are still in the directory, and are older than kelson's.
#[tokio::test]
async fn a_member_imported_from_etcd_keeps_its_later_writes() {
    for release in FULLY_RECORDED {
        for name in ["imported", "imported-restore"] {
            for flags in [&[][..], &["--migrate-from-etcd"]] {
                println!("{name}, with {flags:?}");
                let fixture = Fixture::unpack(release, name);
                // The database is named `db` or `INDEX.snap.db`, depending on the release.
                let mut files = fixture.path("a/member/snap").read_dir().unwrap();
                assert!(files.any(|file| file.unwrap().file_name().to_str().unwrap().ends_with("db")));
                fixture.assert_served(&["a"], flags).await;
            }
        }
    }
}

#[tokio::test]
async fn a_restored_member_that_never_started_opens_with_all_its_data() {
    for release in FULLY_RECORDED {
        Fixture::unpack(release, "restored").assert_served(&["a"], &[]).await;
    }
}

#[tokio::test]
async fn a_snapshot_file_restores_all_its_data() {
    for release in FULLY_RECORDED {
        Fixture::unpack(release, "restored").assert_restores(&["snapshot", "restore", "snapshot.db"], RESPONSES).await;
    }
}

#[tokio::test]
async fn a_backup_restores_the_newest_and_an_earlier_revision() {
    for release in RELEASES {
        let fixture = Fixture::unpack(release, "backup");
        fixture.run(&["backup", "verify", "--from=backups"]);
        fixture.assert_restores(&["restore", "--from=backups"], RESPONSES).await;
        let earlier = last_revision(&fixture.read("earlier.jsonl")).to_string();
        fixture.assert_restores(&["restore", "--from=backups", "--at", &earlier], "earlier.jsonl").await;
    }
}

#[tokio::test]
async fn a_member_continues_its_backup() {
    for release in RELEASES {
        let fixture = Fixture::unpack(release, "backup");
        let flags = ["--backup-dir=backups", "--backup-log-interval=50ms"];
        fixture.assert_served(&["a"], &flags).await;
        let members = fixture.start(&["a"], &flags).await;
        let written = (last_revision(&fixture.read(RESPONSES)) + 1).to_string();
        let save = ["backup", "save", "continued.db", "--from=backups", "--at", &written];
        until("the new write is in the backup", async || {
            fixture.command().args(save).output().unwrap().status.success()
        })
        .await;
        for mut member in members {
            member.stop().await;
        }
        fixture.run(&["backup", "verify", "--from=backups"]);
    }
}

/// A member ignores an image that it cannot read, so the responses alone do not show that it can.
#[tokio::test]
async fn the_position_of_every_index_image_is_read() {
    let position = |fixture: &Fixture| {
        let dir = DataDir::open_read_only(Arc::new(RealDisk), &fixture.path("a"), None).unwrap();
        image_state(&dir).map(|state| state.index())
    };
    for release in BEFORE_59016ED {
        for name in ["stopped", "killed"] {
            assert!(position(&Fixture::unpack(release, name)) > Some(0));
        }
    }

    // These files are from another store. They were only a cache, so the conversion must drop them.
    let fixture = Fixture::unpack("a1a0f98", "stopped");
    fs::remove_dir_all(fixture.path(RECORDS)).unwrap();
    fs::create_dir(fixture.path(RECORDS)).unwrap();
    for file in recorded_file("index-image-7", "").read_dir().unwrap().map(Result::unwrap) {
        fs::copy(file.path(), fixture.path(RECORDS).join(file.file_name())).unwrap();
    }
    assert_eq!(position(&fixture), Some(0));
    fixture.assert_served(&["a"], &[]).await;
}

#[tokio::test]
async fn the_checkpoint_is_converted_if_the_snapshot_is_corrupt() {
    // These fixtures have a purged WAL. The others would be rebuilt from theirs.
    for (release, name) in [("816d222", "stopped"), ("816d222", "imported"), ("a1a0f98", "imported")] {
        let fixture = Fixture::unpack(release, name);
        corrupt_files(&fixture.path("a/member/state/snapshot"));
        let log = fixture.start_and_kill(&[]).await;
        assert!(log.contains("the hashes match") && log.contains("starting without unusable files"), "{log}");
        fixture.assert_served(&["a"], &[]).await;
    }
}

#[tokio::test]
async fn the_library_converts_a_checkpoint_that_is_the_only_copy() {
    let fixture = Fixture::unpack("816d222", "stopped");
    corrupt_files(&fixture.path("a/member/state/snapshot"));
    kelson::Server::open_dir(&fixture.path("a")).await.unwrap().kill();
    assert_converted(&fixture.path("a"));
    fixture.assert_served(&["a"], &[]).await;
}

/// A member rebuilds what it cannot read, so the log must show that it has used the files.
#[tokio::test]
async fn recorded_data_files_open_with_and_without_their_index() {
    let key = &["--encryption-key-file=keys"][..];
    for (name, flags) in [("plain", &[][..]), ("encrypted", key)] {
        for (layout, has_index) in [("layout-2", true), ("layout-2", false), ("layout-3", true), ("layout-3", false)] {
            let fixture = Fixture::unpack(layout, name);
            fixture.run(&[&["verify", "a"], flags].concat());
            if !has_index {
                fs::remove_dir_all(fixture.path("a").join(INDEX)).unwrap();
            }
            let log = fixture.start_and_kill(flags).await;
            assert!(!fixture.path("a").join(INDEX).exists() && !log.contains("unusable files"), "{log}");
            fixture.assert_served(&["a"], flags).await;
        }
    }
}

#[tokio::test]
async fn a_member_with_a_purged_wal_is_served_from_its_data_files() {
    let encryption = &["--encryption-key-file=keys"][..];
    for release in SINCE_59016ED {
        for (name, flags) in [("purged", &[][..]), ("purged-encrypted", encryption)] {
            assert_data_files_are_served(release, name, flags).await;
            // The library reads no index.
            assert_embeds(&archive(release, name), "a", RESPONSES, !flags.is_empty()).await;
            assert_data_files_are_needed(release, name, flags).await;
        }
    }
}

/// Checks that the WAL cannot replace a data file, so a member's responses come from those files.
async fn assert_data_files_are_needed(release: &str, name: &str, flags: &[&str]) {
    let fixture = Fixture::unpack(release, name);
    let entries = fixture.path("a").join(DATA_FILES).read_dir().unwrap();
    let mut files: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "data"));
    files.sort();
    assert!(files.len() > 2, "{files:?}");
    fs::remove_file(&files[0]).unwrap();
    fixture.assert_refused(flags, files[0].file_name().unwrap().to_str().unwrap()).await;
}

/// Only the manifest records the mode. The WAL ends with writes of the replicator, which a member
/// outside replica mode would reject.
#[tokio::test]
async fn a_replica_with_a_purged_wal_serves_its_data_and_rejects_writes_until_it_is_promoted() {
    for release in SINCE_C7D26340 {
        let fixture = Fixture::unpack(release, "purged-replica");
        let recorded = fixture.read(RESPONSES);
        fixture.run(&["verify", "a"]);
        let members = fixture.start(&["a"], &[]).await;
        let url = members[0].client_url.as_str();
        compare(url, &recorded, &[]).await;

        let put = [&["ctl", "--endpoints", url, "put", "/upgraded", "yes", "-w=json"][..], &CLIENT_FLAGS].concat();
        let output = fixture.command().args(&put).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains("read-only replica"), "{output:?}");

        fixture.run(&[&["migrate", "--finish", "--without-source", "--to", url][..], &CLIENT_FLAGS].concat());
        let written: Value = serde_json::from_str(&fixture.run(&put)).unwrap();
        assert!(written["header"]["revision"].as_i64().unwrap() > 1_000_000_000, "{written}");
        assert_eq!(quarantined(fixture.0.path()), Vec::<PathBuf>::new());
        assert_data_files_are_needed(release, "purged-replica", &[]).await;
    }
}

/// Checks the fixtures themselves, because the recorder cannot look into encrypted files.
#[test]
fn the_purged_fixtures_have_format_2_and_a_dictionary() {
    // The first byte of a block; see `storage::data_file::format`.
    const DICTIONARY: u8 = 5;
    for release in SINCE_C7D26340 {
        for name in ["purged", "purged-encrypted", "purged-replica"] {
            let fixture = Fixture::unpack(release, name);
            let key_file = (name == "purged-encrypted").then(|| fixture.path("keys"));
            let dir = DataDir::open_read_only(Arc::new(RealDisk), &fixture.path("a"), None).unwrap();
            let dir = dir.unlock_read_only(&Encryption { key_file, ..Encryption::default() }).unwrap();
            let stored = fs::read(dir.data_files_dir().join("MANIFEST")).unwrap();
            let manifest = encrypted::decode(dir.cipher(), stored).unwrap();
            assert!(manifest.starts_with(b"kelsonmf\x02\0\0\0"));

            let options = Options { cipher: dir.cipher().cloned(), ..Options::default() };
            let files = DataFiles::open(Arc::new(RealDisk), dir.data_files_dir(), options).unwrap();
            let mut first_blocks = Vec::new();
            for file in StoredManifest::from_bytes(&manifest).unwrap().files {
                assert_eq!(file.meta.format(), 2);
                first_blocks.push(DataFile::open(&files, file.meta).unwrap().read_block(0).unwrap()[0]);
            }
            assert!(first_blocks.contains(&DICTIONARY), "{first_blocks:?}");
        }
    }
}

/// A member ignores a watermark that it cannot read, so only a failed start shows that it can.
#[tokio::test]
async fn the_watermark_exposes_an_older_copy_of_the_wal() {
    for release in A1A0F98_AND_59016ED {
        let fixture = Fixture::unpack(release, "stale-wal");
        fixture.assert_refused(&[], "an older copy").await;
        // No other file shows the loss.
        fs::remove_file(fixture.path("a/member/state/wal-watermark")).unwrap();
        fixture.start(&["a"], &[]).await;
    }
}

#[tokio::test]
async fn the_directory_of_an_embedded_member_opens_in_the_library_and_the_binary() {
    for release in A1A0F98_AND_59016ED {
        for name in ["embedded-stopped", "embedded-killed"] {
            assert_embeds(&archive(release, name), "a", RESPONSES, false).await;
            let fixture = Fixture::unpack(release, name);
            assert!(!fixture.path(CHECKPOINT).exists());
            fixture.run(&["verify", "a"]);
            fixture.assert_served(&["a"], &[]).await;
        }
    }
}

/// Returns the ID of the member `name`, if `observer` lists it as a learner.
fn learner_id(observer: &Member, name: &str) -> Option<String> {
    let list: Value = serde_json::from_str(&ctl(observer, &["member", "list", "-w=json"])).unwrap();
    let member = list["members"].as_array().unwrap().iter().find(|member| member["name"] == name)?;
    (member["isLearner"] == true).then(|| format!("{:x}", member["ID"].as_u64().unwrap()))
}

/// Waits until `observer` reports the member `name` as its one reachable spare.
async fn await_spare(observer: &Member, name: &str) {
    until(&format!("{name} is the spare"), async || {
        let mut http = Http::to(&observer.client_url).await;
        http.send("GET /metrics", &[], "").await;
        let head = http.head().await;
        http.body(&head).await.contains("\nkelson_autopilot_spares 1\n") && learner_id(observer, name).is_some()
    })
    .await;
}

/// `b` lost its WAL and rejoined, the spare `d` replaced `c`, and `e` is the new spare.
#[tokio::test]
async fn a_healed_cluster_keeps_its_data_and_its_spare_and_readmits_the_replaced_member() {
    for release in A1A0F98_AND_59016ED {
        let fixture = Fixture::unpack(release, "healed");
        let (recorded, quarantines) = (fixture.read(RESPONSES), quarantined(fixture.0.path()));
        assert!(quarantines.contains(&fixture.path("b/member/damaged-1")));
        let spawn =
            |name: &str, flags: &[&str]| fixture.spawn(name, &["a", "b", "c"], &[&["--self-heal"], flags].concat());
        let spare = spawn("e", &["--spare"]);
        let voters = [spawn("a", &[]), spawn("b", &[]), spawn("d", &["--spare"])];
        let voters = join_all(voters.map(Member::serving)).await;
        await_spare(&voters[0], "e").await;
        // A member that could not read its files would heal, but the member list would show a new ID.
        for voter in &voters {
            compare(&voter.client_url, &recorded, &["member_id"]).await;
        }

        // A learner rejects most of the recorded requests.
        let id = learner_id(&voters[0], "e").unwrap();
        let promote = ["ctl", "--endpoints", &voters[0].client_url, "--user=root:secret", "member", "promote", &id];
        until("the spare is promoted", async || {
            let output = fixture.command().args(promote).output().unwrap();
            output.status.success() || learner_id(&voters[0], "e").is_none()
        })
        .await;
        let promoted = spare.serving().await;
        compare(&promoted.client_url, &without_member_list(&recorded), &["member_id"]).await;
        assert_eq!(quarantined(fixture.0.path()).len(), quarantines.len());

        // Without the release's record of the replacement, `c` would count as removed by an operator.
        let _replaced = spawn("c", &[]);
        await_spare(&voters[0], "c").await;
    }
}

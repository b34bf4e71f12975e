//! `/readyz/backup` passes only while the newest state can be restored, and the leader repairs the
//! chain without waiting for a write.

use test_support::bucket_server::Quirks;
use test_support::member::start_all;

use super::*;
use crate::cluster::multi_process::metric;

fn flip_last_byte(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(path, bytes).unwrap();
}

fn newest_hash(from: &Path) -> Result<HashKv, String> {
    let (store, catalog) = backup::open(from.to_str().unwrap(), &Encryption::default())?;
    Ok(restore_to(&*store, &catalog, RestorePoint::Newest)?.state.store().hash_kv(0).unwrap())
}

/// Starts a member, and backs up three writes in a segment each.
async fn with_three_segments(backup: Backup) -> Cluster {
    let cluster = start(1, backup).await;
    wait_for_backup(cluster.member(0).server(), 1).await;
    for value in ["a", "b", "c"] {
        wait_for_backup(cluster.member(0).server(), cluster.client().put("key", value).await.unwrap()).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_leader_replaces_a_broken_chain() {
    type Fault = fn(&Path);
    let remove: Fault = |path| fs::remove_file(path).unwrap();
    let cases: [(&str, Fault); 7] = [
        ("-r3-i", remove),
        ("-r4-i", remove),
        ("-r3-i", flip_last_byte),
        ("-r4-i", |path| fs::write(path, "").unwrap()),
        ("/base-", remove),
        ("/base-", flip_last_byte),
        ("/base-", |path| fs::remove_dir_all(path.parent().unwrap()).unwrap()),
    ];
    let runs = cases.map(async |(part, fault)| {
        let backups = tempfile::tempdir().unwrap();
        let cluster = with_three_segments(fast_backups(backups.path(), LONG_INTERVAL)).await;
        let expected = cluster.member(0).server().node().store().hash_kv(0).unwrap();
        fault(objects(backups.path()).iter().find(|path| path.to_str().unwrap().contains(part)).unwrap());
        until("a restorable backup", async || newest_hash(backups.path()) == Ok(expected)).await;
        until("healthy backups", async || readyz(&cluster, "/backup").await == 200).await;
        shutdown(cluster).await;
        let (code, text) = kelson(&["backup", "drill", "--from", backups.path().to_str().unwrap()]);
        assert_eq!(code, 0, "{part}: {text}");
    });
    futures_util::future::join_all(runs).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_reads_the_chain_before_it_reports_health() {
    let backups = tempfile::tempdir().unwrap();
    let mut cluster = with_three_segments(fast_backups(backups.path(), LONG_INTERVAL)).await;
    for is_corrupt in [false, true] {
        cluster.stop(0).await;
        if is_corrupt {
            flip_last_byte(&objects(backups.path())[0]);
        }
        cluster.restart(0).await.unwrap();
        cluster.leader().await;
        until("healthy backups", async || readyz(&cluster, "/backup").await == 200).await;
        assert_eq!(newest_hash(backups.path()).unwrap().revision, 4);
        assert_eq!(read_catalog(backups.path()).timelines[0].bases.len(), 1 + usize::from(is_corrupt));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_times_survive_a_leader_change_during_an_outage() {
    let scratch = tempfile::tempdir().unwrap();
    let (backups, away) = (scratch.path().join("backups"), scratch.path().join("away"));
    let mut cluster = start(3, fast_backups(&backups, LONG_INTERVAL)).await;
    wait_for_backup_by_any(&cluster, cluster.client().put("key", "").await.unwrap()).await;
    fs::rename(&backups, &away).unwrap();
    fs::write(&backups, "").unwrap();
    let mut times = Vec::new();
    for _ in 0..20 {
        cluster.client().put("key", "").await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
        times.push(cluster.member(0).server().node().meter().clock.unix_millis());
    }
    // A restore needs a backup that reaches past its time.
    let last = cluster.client().put("key", "").await.unwrap();
    cluster.kill(cluster.leader().await).await;
    fs::remove_file(&backups).unwrap();
    fs::rename(&away, &backups).unwrap();
    wait_for_backup_by_any(&cluster, last).await;
    let revisions: BTreeSet<_> =
        times.iter().map(|time| restore_state(&backups, RestorePoint::Time(*time)).unwrap().0.revision).collect();
    // Ideally all 20 differ, but a busy machine merges some.
    assert!(revisions.len() > 2, "{revisions:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_history_neither_deletes_nor_silently_hides_an_idle_one() {
    let (backups, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let config = |backup| kelson::Config { backup, ..kelson::Config::for_test() };
    let source = Server::start(config(fast_backups(backups.path(), LONG_INTERVAL))).await.unwrap();
    wait_for_backup(&source, source.client().put("key", "").await.unwrap()).await;
    stop_member(source).await;
    let before = objects(backups.path());
    let short_retention = Backup { retention: Duration::from_nanos(1), ..fast_backups(backups.path(), LONG_INTERVAL) };
    // A new cluster refuses the location, but one that exists can be pointed at it.
    let data_dir = Some(scratch.path().join("data"));
    stop_member(
        Server::start(kelson::Config { data_dir: data_dir.clone(), ..config(Backup::default()) }).await.unwrap(),
    )
    .await;
    let empty = Server::start(kelson::Config { data_dir, ..config(short_retention) }).await.unwrap();
    wait_for_backup(&empty, 1).await;
    stop_member(empty).await;
    assert!(before.iter().all(|path| path.exists()));
    let file = scratch.path().join("s.db");
    let (code, text) = kelson(&["backup", "save", file.to_str().unwrap(), "--from", backups.path().to_str().unwrap()]);
    assert!(code == 1 && text.contains("reaches revision 2"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_timeline_of_another_cluster_fails_the_health_check() {
    let backups = tempfile::tempdir().unwrap();
    let cluster = with_three_segments(fast_backups(backups.path(), LONG_INTERVAL)).await;
    let other = format!("{}-20991219T010733.123Z", &read_catalog(backups.path()).timelines[0].name[..16]);
    let (store, name) = (DirectoryStore::new(backups.path(), DiskReserve::Off), BaseBackup::name(&other, 1000, 1, 1));
    store.put(&name, b"").unwrap();
    until("failing backups", async || readyz(&cluster, "/backup").await == 503).await;
    store.remove(&name).unwrap();
    until("healthy backups", async || readyz(&cluster, "/backup").await == 200).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiry_keeps_the_fallback_of_a_corrupt_base_backup() {
    let backups = tempfile::tempdir().unwrap();
    let mut cluster =
        with_three_segments(Backup { retention: 2 * LONG_INTERVAL, ..fast_backups(backups.path(), LONG_INTERVAL) })
            .await;
    cluster.stop(0).await;
    let timeline = read_catalog(backups.path()).timelines.remove(0);
    let (base, path) = (&timeline.bases[0], |name: &str| backups.path().join(name));
    let [expired, fallback, corrupt] = [9, 8, 7].map(|hours| {
        let name = BaseBackup::name(&timeline.name, base.unix_millis - hours * 3_600_000, base.revision, base.index);
        fs::copy(path(&base.name), path(&name)).unwrap();
        path(&name)
    });
    fs::remove_file(path(&base.name)).unwrap();
    flip_last_byte(&corrupt);
    cluster.restart(0).await.unwrap();
    until("the oldest base backup to expire", async || !expired.exists()).await;
    shutdown(cluster).await;
    assert!(fallback.exists());
    let (store, catalog) = backup::open(backups.path().to_str().unwrap(), &Encryption::default()).unwrap();
    assert_eq!(restore_to(&*store, &catalog, RestorePoint::Revision(3)).unwrap().corruptions.len(), 1);

    // Without the segments, the older base backup must not pass for the newest state.
    catalog.timelines[0].segments.iter().for_each(|segment| fs::remove_file(path(&segment.name)).unwrap());
    let newer = catalog.timelines[0].bases.iter().filter(|newer| newer.index > base.index);
    newer.for_each(|newer| flip_last_byte(&path(&newer.name)));
    assert!(newest_hash(backups.path()).unwrap_err().contains("a later base backup is unreadable"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unconfirmed_uploads_stay_and_unlisted_ones_are_reported() {
    let (scratch, store) = (tempfile::tempdir().unwrap(), BucketServer::start(1));
    let flags = ["--backup-url=s3://b", "--backup-log-interval=20ms"].map(str::to_owned);
    let mut member = Member::new(KELSON, scratch.path(), "m").with_flags(&flags);
    member.environment = network::s3(&store.url, &[]);
    store.set_quirks(Quirks { fails_reads: true, ..Quirks::default() });
    member.start(&initial_cluster([&member]), "new");
    until("a failed upload", async || member.log().contains("failed to upload")).await;
    let unconfirmed = store.paths();
    store.set_quirks(Quirks::default());
    until("a base backup", async || member.log().contains("backup written")).await;
    assert!(!unconfirmed.is_empty() && unconfirmed.iter().all(|path| store.paths().contains(path)));

    store.set_quirks(Quirks { has_partial_listings: true, ..Quirks::default() });
    until("an incomplete listing", async || member.log().contains("the store does not list it")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timeline_of_another_cluster_id_fails_the_health_check() {
    let backups = tempfile::tempdir().unwrap();
    let store = DirectoryStore::new(backups.path(), DiskReserve::Off);
    let name = BaseBackup::name("0000000000000007-20261219T010733.123Z", 1000, 1, 1);
    let cluster = with_three_segments(fast_backups(backups.path(), LONG_INTERVAL)).await;
    store.put(&name, b"").unwrap();
    until("failing backups", async || readyz(&cluster, "/backup").await == 503).await;
    store.remove(&name).unwrap();
    until("healthy backups", async || readyz(&cluster, "/backup").await == 200).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_written_beneath_an_unmounted_volume() {
    let scratch = tempfile::tempdir().unwrap();
    let backups = scratch.path().canonicalize().unwrap().join("backups");
    let flags = [format!("--backup-dir={}", backups.display()), "--backup-log-interval=20ms".to_owned()];
    let mut member = Member::new(KELSON, scratch.path(), "m").with_flags(&flags);
    member.start(&initial_cluster([&member]), "new");
    until("a base backup", async || member.log().contains("backup written")).await;
    member.stop().await;
    fs::remove_dir_all(&backups).unwrap();

    let path = member.data.join("member/backup-volume");
    let mut other_device: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    other_device["device"] = u64::MAX.into();
    let lost_mount =
        include_str!("../../fixtures/backup-volume-1.json").replace("/mnt/backup", backups.to_str().unwrap());
    for record in [lost_mount, other_device.to_string()] {
        fs::write(&path, record).unwrap();
        member.restart();
        until("a failure", async || metric(&member, "kelson_backup_failures_total").await > Some(0.0)).await;
        assert_eq!(metric(&member, "kelson_backup_healthy").await, Some(0.0));
        member.stop().await;
        assert!(member.log().contains("the backup volume is not mounted") && !backups.exists());
    }
    fs::remove_file(&path).unwrap();
    member.restart();
    until("healthy backups", async || metric(&member, "kelson_backup_healthy").await == Some(1.0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_graceful_stop_of_all_members_uploads_the_last_writes() {
    // On a busy machine, a shutdown may run out of time.
    for _ in 0..5 {
        let scratch = tempfile::tempdir().unwrap();
        let backups = scratch.path().join("backups");
        let flags = [format!("--backup-dir={}", backups.display()), "--backup-log-interval=1h".to_owned()];
        let mut members = ["a", "b", "c"].map(|name| Member::new(KELSON, scratch.path(), name).with_flags(&flags));
        start_all(&mut members).await;
        until("a base backup", async || members.iter().any(|member| member.log().contains("backup written"))).await;
        let (revision, _) = members[0].client().put("key", "last").await;
        futures_util::future::join_all(members.iter_mut().map(Member::stop)).await;
        if newest_hash(&backups).unwrap().revision == revision {
            return;
        }
    }
    panic!("no shutdown uploaded the last write");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_loses_its_quorum_uploads_the_last_writes() {
    let backups = tempfile::tempdir().unwrap();
    let backup = Backup { log_interval: LONG_INTERVAL, ..fast_backups(backups.path(), LONG_INTERVAL) };
    // A long election timeout keeps the leader in place on a busy machine.
    let builder = Cluster::builder().members(2).timing(100, 2000).config(|config| config.backup = backup);
    let mut cluster = builder.start().await.unwrap();
    wait_for_backup_by_any(&cluster, 1).await;
    let revision = cluster.client().put("key", "last").await.unwrap();
    cluster.kill(1 - cluster.leader().await).await;
    until("the last write", async || read_catalog(backups.path()).timelines[0].revision() == revision).await;
    assert_eq!(newest_hash(backups.path()).unwrap().revision, revision);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_in_process_cluster_uploads_the_last_writes_at_its_shutdown() {
    let backups = tempfile::tempdir().unwrap();
    let backup = Backup { dir: Some(backups.path().to_owned()), log_interval: LONG_INTERVAL, ..Backup::default() };
    let cluster = start(1, backup).await;
    wait_for_backup(cluster.member(0).server(), 1).await;
    let revision = cluster.client().put("key", "last").await.unwrap();
    shutdown(cluster).await;
    assert_eq!(newest_hash(backups.path()).unwrap().revision, revision);
}

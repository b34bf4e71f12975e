//! `/readyz/backup` passes only while the newest state can be restored, and the leader repairs the
//! chain without waiting for a write.

use super::*;
use crate::bucket_server::Quirks;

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
    kept(cluster.member(0).server(), 1).await;
    for value in ["a", "b", "c"] {
        kept(cluster.member(0).server(), cluster.client().put("key", value).await.unwrap()).await;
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
        let cluster = with_three_segments(quick(backups.path(), NEVER_AGAIN)).await;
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
    let mut cluster = with_three_segments(quick(backups.path(), NEVER_AGAIN)).await;
    for is_corrupt in [false, true] {
        cluster.stop(0).await;
        if is_corrupt {
            flip_last_byte(&objects(backups.path())[0]);
        }
        cluster.restart(0).await.unwrap();
        cluster.leader().await;
        until("healthy backups", async || readyz(&cluster, "/backup").await == 200).await;
        assert_eq!(newest_hash(backups.path()).unwrap().revision, 4);
        assert_eq!(catalogue(backups.path()).timelines[0].bases.len(), 1 + usize::from(is_corrupt));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_timeline_of_another_cluster_fails_the_health_check() {
    let backups = tempfile::tempdir().unwrap();
    let cluster = with_three_segments(quick(backups.path(), NEVER_AGAIN)).await;
    let other = format!("{}-20991219T010733.123Z", &catalogue(backups.path()).timelines[0].name[..16]);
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
        with_three_segments(Backup { retention: 2 * NEVER_AGAIN, ..quick(backups.path(), NEVER_AGAIN) }).await;
    cluster.stop(0).await;
    let timeline = catalogue(backups.path()).timelines.remove(0);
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
async fn an_upload_whose_read_back_fails_is_not_deleted() {
    let (scratch, store) = (tempfile::tempdir().unwrap(), BucketServer::start(1));
    let flags = ["--backup-url=s3://b", "--backup-log-interval=20ms"].map(str::to_owned);
    let mut member = Member::new(scratch.path(), "m").with(&flags);
    member.environment = network::s3(&store.url, &[]);
    store.set_quirks(Quirks { fails_reads: true, ..Quirks::default() });
    member.start(&initial_cluster([&member]), "new");
    until("a failed upload", async || member.log().contains("failed to upload")).await;
    let unconfirmed = store.paths();
    store.set_quirks(Quirks::default());
    until("a base backup", async || member.log().contains("backup written")).await;
    assert!(!unconfirmed.is_empty() && unconfirmed.iter().all(|path| store.paths().contains(path)));
}

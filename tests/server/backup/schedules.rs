//! Seeded schedules of store faults, leader changes, key rotations and KMS outages, on three
//! processes. Every restore point that a leader reported as good must restore to the right hash.
//!
//! `KELSON_TEST_LONG=1` runs more seeds. A seed fixes the schedule, but not its timing.

use std::sync::atomic::AtomicU64;

use kelson_base::clock::Clock;
use kelson_base::proto::kms::key_management_service_server::KeyManagementService;
use kelson_base::proto::kms::{
    DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, StatusRequest, StatusResponse,
};
use kelson_base::tunable::test_size;
use test_support::bucket_server::Quirks;
use test_support::member::start_all;
use test_support::random::Random;
use test_support::wait::until_unchanged;
use tokio::net::UnixListener;
use tonic::{Request, Response, Status};

use super::*;
use crate::cluster::multi_process::metric;
use crate::helpers::clients::Client;
use crate::helpers::processes::leader;
use crate::security::encryption::serve_plugin;

/// A KMS whose keys are numbers. It does not really encrypt.
#[derive(Default)]
struct Keys {
    current: AtomicU64,
    revoked_below: AtomicU64,
    is_down: AtomicBool,
    has_unknown_version: AtomicBool,
}

struct Kms(Arc<Keys>);

impl Kms {
    /// Serves a new KMS, and returns its keys, its address and its task.
    fn start(dir: &Path) -> (Arc<Keys>, String, tokio::task::JoinSet<()>) {
        let (keys, socket) = (Arc::<Keys>::default(), dir.join("kms"));
        let task = serve_plugin(UnixListener::bind(&socket).unwrap(), Self(keys.clone()));
        (keys, format!("unix://{}", socket.display()), task)
    }

    fn key_id(&self) -> Result<String, Status> {
        match self.0.is_down.load(Ordering::SeqCst) {
            true => Err(Status::unavailable("down")),
            false => Ok(self.0.current.load(Ordering::SeqCst).to_string()),
        }
    }
}

#[tonic::async_trait]
impl KeyManagementService for Kms {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let version = if self.0.has_unknown_version.load(Ordering::SeqCst) { "v3" } else { "v2" };
        Ok(Response::new(StatusResponse { version: version.into(), healthz: "ok".into(), key_id: self.key_id()? }))
    }

    async fn encrypt(&self, request: Request<EncryptRequest>) -> Result<Response<EncryptResponse>, Status> {
        let ciphertext = request.into_inner().plaintext;
        Ok(Response::new(EncryptResponse { ciphertext, key_id: self.key_id()?, ..Default::default() }))
    }

    async fn decrypt(&self, request: Request<DecryptRequest>) -> Result<Response<DecryptResponse>, Status> {
        self.key_id()?;
        if request.get_ref().key_id.parse::<u64>().unwrap() < self.0.revoked_below.load(Ordering::SeqCst) {
            return Err(Status::unknown("revoked"));
        }
        Ok(Response::new(DecryptResponse { plaintext: request.into_inner().ciphertext }))
    }
}

/// Returns the revision that a member reports as restorable.
async fn restorable_revision(member: &Member) -> Option<i64> {
    let revision = metric(member, "kelson_backup_kept_revision").await? as i64;
    (revision > 0 && metric(member, "kelson_backup_healthy").await == Some(1.0)).then_some(revision)
}

async fn newest_restorable_revision(members: &[Member]) -> Option<i64> {
    futures_util::future::join_all(members.iter().map(restorable_revision)).await.into_iter().flatten().max()
}

async fn change_leader(members: &mut [Member], is_crash: bool) {
    let old = leader(members).await;
    if is_crash {
        members[old].kill();
        members[old].restart();
        members[old].ready().await;
    } else if let Ok(status) = members[(old + 1) % 3].client().status(0).await {
        let request = pb::MoveLeaderRequest { target_id: status.header.unwrap().member_id };
        // It fails if an election has changed the leader already.
        drop(members[old].client().maintenance(0).move_leader(request).await);
    }
}

async fn run_schedule(seed: u64) {
    let (scratch, store, mut random) = (tempfile::tempdir().unwrap(), BucketServer::start(seed), Random::new(seed));
    let (keys, kms, _task) = Kms::start(scratch.path());
    // Even seeds also expire backups.
    let (interval, retention) = if seed.is_multiple_of(2) { (3, 12) } else { (3600, 3600) };
    let flags = format!(
        "--backup-url=s3://b --backup-log-interval=100ms --backup-interval={interval}s \
         --backup-retention={retention}s --encryption-kms={kms}"
    );
    let flags: Vec<String> = flags.split(' ').map(str::to_owned).collect();
    let mut members = ["a", "b", "c"].map(|name| Member::new(KELSON, scratch.path(), name).with_flags(&flags));
    members.iter_mut().for_each(|member| member.environment = network::s3(&store.url, &[]));
    start_all(&mut members).await;
    let (client, clock) = (Client::of(&members), Clock::system());
    // For each revision, a time before it was written.
    let (mut written, mut good) = (BTreeMap::new(), BTreeSet::new());
    for step in 0..12 {
        store.fail_one_in(random.pick(&[0, 0, 10, 4]));
        store.set_quirks(Quirks {
            fails_reads: random.percent(20),
            has_partial_listings: random.percent(30),
            ..Quirks::default()
        });
        keys.current.fetch_add(random.percent(25).into(), Ordering::SeqCst);
        let is_down = random.percent(25);
        keys.is_down.store(is_down, Ordering::SeqCst);
        for number in 0..10 {
            let before = clock.now();
            written.insert(client.put(&format!("key {number}"), &step.to_string()).await.0, before);
            tokio::time::sleep(Duration::from_millis(100)).await;
            good.extend(newest_restorable_revision(&members).await);
            if number == 4 && random.percent(70) {
                // A member cannot start without its KMS.
                change_leader(&mut members, random.percent(30) && !is_down).await;
            }
        }
    }
    store.fail_one_in(0);
    store.set_quirks(Quirks::default());
    keys.is_down.store(false, Ordering::SeqCst);
    let before = clock.now();
    let (last, _) = client.put("last", "").await;
    written.insert(last, before);
    good.insert(last);
    // A restart ends the backoffs and the wait for the next poll of the KMS.
    members.iter_mut().for_each(Member::kill);
    members.iter_mut().for_each(Member::restart);
    until_unchanged(
        || store.paths(),
        "backups are healthy",
        async || newest_restorable_revision(&members).await >= Some(last),
    )
    .await;
    store.download(scratch.path());
    good.retain(|revision| {
        *revision == last || written.get(revision).is_some_and(|time| (clock.now() - *time).as_secs() < retention)
    });

    let encryption = Encryption { kms, ..Encryption::default() };
    let restore = |point| {
        let (store, catalog) = backup::open(scratch.path().join("b").to_str().unwrap(), &encryption).unwrap();
        let restored = restore_to(&*store, &catalog, point);
        let restored = restored.unwrap_or_else(|error| panic!("seed {seed}, {point:?}: {error}\n{:#?}", store.list()));
        restored.state.store().hash_kv(0).unwrap()
    };
    let mut maintenance = members[leader(&members).await].client().maintenance(0);
    for &revision in &good {
        let expected = maintenance.hash_kv(pb::HashKvRequest { revision }).await.unwrap().into_inner().hash;
        let found = restore(RestorePoint::Revision(revision));
        assert_eq!((found.revision, found.hash), (revision, expected), "seed {seed}");
    }
    keys.revoked_below.store(keys.current.load(Ordering::SeqCst), Ordering::SeqCst);
    assert!(restore(RestorePoint::Newest).revision >= last, "seed {seed}");
    println!("seed {seed}: {} restore points checked", good.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_points_reported_as_good_survive_faults() {
    for pair in 0..test_size(1, 20) {
        tokio::join!(run_schedule(2 * pair + 1), run_schedule(2 * pair + 2));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_follows_rotations_and_outages_of_the_kms() {
    let scratch = tempfile::tempdir().unwrap();
    let (keys, kms, _task) = Kms::start(scratch.path());
    let (from, kms) = (scratch.path().join("backups").display().to_string(), format!("--encryption-kms={kms}"));
    let flags = [format!("--backup-dir={from}"), "--backup-log-interval=20ms".to_owned(), kms.clone()];
    let mut member = Member::new(KELSON, scratch.path(), "m").with_flags(&flags);
    keys.has_unknown_version.store(true, Ordering::SeqCst);
    member.start(&initial_cluster([&member]), "new");
    assert!(member.wait_for_exit().await.1.contains("expected v2 or v2beta1"));
    keys.has_unknown_version.store(false, Ordering::SeqCst);
    member.restart();
    member.ready().await;
    let (revision, _) = member.client().put("key", "value").await;
    until("healthy backups", async || restorable_revision(&member).await >= Some(revision)).await;

    keys.current.store(1, Ordering::SeqCst);
    until("a second base backup", async || member.log().matches("backup written").count() > 1).await;
    keys.revoked_below.store(1, Ordering::SeqCst);
    let (code, text) = kelson(&["backup", "drill", "--from", &from, &kms]);
    assert!(code == 0 && text.contains("matches the backup") && text.contains("not compared"), "{text}");

    until("healthy backups", async || restorable_revision(&member).await.is_some()).await;
    let kms_available = async || metric(&member, "kelson_encryption_kms_available").await;
    until("an available KMS", async || kms_available().await == Some(1.0)).await;
    keys.is_down.store(true, Ordering::SeqCst);
    until("an unavailable KMS", async || kms_available().await == Some(0.0)).await;
    until("failing backups", async || metric(&member, "kelson_backup_healthy").await == Some(0.0)).await;
}

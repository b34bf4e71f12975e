//! Tests of startup recovery: crashes during snapshot installation, index images and corrupt files.

mod refusals;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::*;
use crate::logging::capture_logs;
use crate::persist::index_image;
use crate::persist::index_image::BackendState;
use crate::persist::raft_types::{MemberInfo, Membership, StoredMembership, log_id};
use crate::persist::snapshot::StateView;
use crate::proto::etcdserverpb as pb;
use crate::raft::applier::Applier;
use crate::raft::batcher::Batcher;
use crate::raft::log_store::save_self_vote;
use crate::raft::metrics::Meter;
use crate::raft::{Identity, Node, NodeParts, Options};
use crate::state::{BlobBuilder, Command, HashKv};
use crate::storage::backend::{WriteBatch, meta_key};
use crate::storage::fs::{self, Faults, OpenMode};
use crate::storage::wal::LogEntry;
use crate::watch::{self, Hub};

/// `OLD` is the index of the initial state and of the last WAL entry; `NEW` is the snapshot's
/// index.
const OLD: u64 = 10;
const NEW: u64 = 20;
/// The log store's entry kind for a blank entry.
const BLANK: u8 = 0;

/// The step of snapshot installation at which the member crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CrashPoint {
    Receiving,
    BeforePurge,
    AfterPurge,
    DuringCheckpointRebuild,
    AfterCheckpointRebuild,
}

struct TestDir(tempfile::TempDir);

impl TestDir {
    fn open(&self) -> Result<MemberStorage, Error> {
        let config = Config { data_dir: Some(self.0.path().to_owned()), ..Config::for_test() };
        let metrics = Arc::new(Metrics::new(&config));
        open(&config, None, &metrics, &Clock::system())
    }

    fn state_dir(&self) -> PathBuf {
        self.0.path().join("member/state")
    }

    fn state_dirs(&self) -> Vec<String> {
        self.list("").into_iter().filter(|name| self.state_dir().join(name).is_dir()).collect()
    }

    fn list(&self, subdir: &str) -> Vec<String> {
        RealDisk.read_dir(&self.state_dir().join(subdir)).unwrap()
    }
}

/// Returns an applied state with this member as the only voter and one unreachable learner.
fn applied_state(index: u64) -> AppliedState {
    let members = BTreeMap::from([(1, MemberInfo::default()), (2, MemberInfo::default())]);
    let membership = Membership::new(vec![BTreeSet::from([1])], members).unwrap();
    AppliedState {
        log_id: Some(log_id(1, index)),
        membership: StoredMembership::new(Some(log_id(1, 1)), membership),
        ..AppliedState::default()
    }
}

fn put(store: &Store, number: u64) {
    let put = pb::PutRequest { key: format!("{}", number % 7).into(), ..pb::PutRequest::default() };
    assert!(store.apply(&Command::Put(put)).0.response.is_ok());
}

/// Returns the store as of entry `index`.
fn store_at(index: u64) -> Store {
    let store = Store::new();
    (1..=index).for_each(|number| put(&store, number));
    if index >= NEW {
        let compact = pb::CompactionRequest { revision: store.revision() - 3, physical: false };
        store.apply(&Command::Compact(compact));
    }
    store
}

fn hub(store: &Arc<Store>) -> Arc<Hub> {
    Arc::new(Hub::new(store.clone(), |_| pb::ResponseHeader::default(), watch::Options::default()))
}

/// Flushes the checkpoint at `applied_state` and closes it.
async fn write_checkpoint(storage: MemberStorage, applied_state: AppliedState) {
    let checkpoint = run_checkpoint(storage, applied_state);
    assert!(checkpoint.flush().await);
    checkpoint.close().await;
}

fn run_checkpoint(storage: MemberStorage, applied_state: AppliedState) -> Checkpoint {
    let metrics = Arc::new(Metrics::new(&Config::for_test()));
    let meter = Meter::new(metrics, Clock::system(), Duration::MAX);
    let store = storage.store;
    let batcher = Arc::new(Batcher::new(1));
    let applier =
        Applier::new(1, store.clone(), hub(&store), applied_state, [batcher.clone(), batcher], Box::new(|_| ()), meter);
    storage.checkpoint.attach(applier.state);
    storage.checkpoint
}

fn append(wal: &Wal, entries: std::ops::RangeInclusive<u64>) {
    let entry = |index| LogEntry { index, term: 1, kind: BLANK, payload: Bytes::new() };
    let (done, durable) = sync_channel(1);
    wal.append(entries.map(entry).collect(), Box::new(move |result| done.send(result).unwrap()));
    durable.recv().unwrap().unwrap();
}

fn purge(wal: &Wal, index: u64) {
    let (done, durable) = sync_channel(1);
    let purged = serde_json::to_vec(&log_id(1, index)).unwrap().into();
    wal.purge(index, purged, Box::new(move |result| done.send(result).unwrap()));
    durable.recv().unwrap().unwrap();
}

/// Creates a member whose WAL and checkpoint both end at [`OLD`].
async fn member() -> TestDir {
    let dir = TestDir(tempfile::tempdir().unwrap());
    let mut storage = dir.open().unwrap();
    storage.store = Arc::new(store_at(OLD));
    append(&storage.wal, 0..=OLD);
    write_checkpoint(storage, applied_state(OLD)).await;
    dir
}

/// Sends the member a snapshot and simulates a crash at `crash_point`.
async fn send_snapshot(dir: &TestDir, crash_point: CrashPoint) {
    let storage = dir.open().unwrap();
    let store = store_at(NEW);
    let sent = Snapshots::memory_only();
    let sent =
        sent.save(&StateView { applied_state: applied_state(NEW), meta: store.meta(), view: store.view() }).unwrap();
    if crash_point == CrashPoint::Receiving {
        let mut incoming = storage.snapshots.receive().unwrap();
        incoming.write_all(b"half a file").unwrap();
        std::mem::forget(incoming);
        return;
    }
    storage.snapshots.install(&sent.meta, &sent.snapshot).unwrap();
    if crash_point >= CrashPoint::AfterPurge {
        purge(&storage.wal, NEW);
    }
    drop(storage);
    if crash_point == CrashPoint::DuringCheckpointRebuild {
        let data_dir = DataDir::open(Arc::new(RealDisk), dir.0.path(), None).unwrap();
        let mut backend = open::reopen(&backend_options(&data_dir), false).unwrap();
        let mut batch = WriteBatch::default();
        batch.delete(&meta_key("mark"));
        batch.delete(&meta_key("state"));
        backend.write(&batch).unwrap();
        backend.flush().unwrap();
    }
    if crash_point == CrashPoint::AfterCheckpointRebuild {
        let storage = dir.open().unwrap();
        write_checkpoint(storage, applied_state(NEW)).await;
    }
}

fn hash(store: &Store) -> HashKv {
    store.hash_kv(0).unwrap()
}

#[tokio::test]
async fn snapshot_install_is_atomic_across_crashes() {
    use CrashPoint::*;
    for crash_point in [Receiving, BeforePurge, AfterPurge, DuringCheckpointRebuild, AfterCheckpointRebuild] {
        let dir = member().await;
        send_snapshot(&dir, crash_point).await;
        let index = if crash_point == Receiving { OLD } else { NEW };
        let storage = dir.open().unwrap();
        assert_eq!(storage.applied_state.log_id, applied_state(index).log_id, "{crash_point:?}");
        assert_eq!(hash(&storage.store), hash(&store_at(index)), "{crash_point:?}");
        assert_eq!(dir.state_dirs(), ["checkpoint", "records", "snapshot"], "nothing is quarantined: {crash_point:?}");
        let files = if crash_point == Receiving { vec![] } else { vec![format!("{NEW:016x}.db")] };
        assert_eq!(dir.list("snapshot"), files, "{crash_point:?}");
        assert_eq!(storage.snapshots.current().is_some(), crash_point != Receiving, "{crash_point:?}");
        if crash_point == Receiving {
            continue;
        }
        // From here on the checkpoint alone is enough.
        purge(&storage.wal, NEW);
        append(&storage.wal, NEW + 1..=NEW + 2);
        write_checkpoint(storage, applied_state(NEW)).await;
        RealDisk.remove(&dir.state_dir().join("snapshot").join(&files[0])).unwrap();
        let storage = dir.open().unwrap();
        assert_eq!(storage.applied_state.log_id, applied_state(NEW).log_id, "{crash_point:?}");
        assert_eq!(hash(&storage.store), hash(&store_at(NEW)), "{crash_point:?}");
        assert_eq!(storage.recovered.last, Some((NEW + 2, 1)));
    }
}

#[tokio::test]
async fn raft_resumes_after_interrupted_snapshot_install() {
    for crash_point in [CrashPoint::BeforePurge, CrashPoint::AfterPurge, CrashPoint::DuringCheckpointRebuild] {
        let dir = member().await;
        send_snapshot(&dir, crash_point).await;
        let storage = dir.open().unwrap();
        let node = start(&storage).await;
        assert_eq!(hash(node.store()), hash(&store_at(NEW)), "{crash_point:?}");
        let request = pb::PutRequest { key: "after".into(), ..pb::PutRequest::default() };
        let applied = node.propose(Command::Put(request)).await.unwrap();
        assert_eq!(applied.revision, store_at(NEW).revision() + 1);
        assert!(node.status().applied_index > NEW);
        node.shutdown().await;
        drop((node, storage));
        let reopened = dir.open().unwrap();
        assert!(reopened.applied_state.log_id > applied_state(NEW).log_id, "{crash_point:?}");
        assert_eq!(reopened.store.view().count(b"after", b""), 1);
        assert_eq!(dir.state_dirs(), ["checkpoint", "records", "snapshot"]);
    }
}

#[tokio::test]
async fn raft_resumes_with_state_ahead_of_wal() {
    let dir = member().await;
    let mut storage = dir.open().unwrap();
    let old = store_at(OLD);
    storage
        .snapshots
        .save(&StateView { applied_state: applied_state(OLD), meta: old.meta(), view: old.view() })
        .unwrap();
    storage.store = Arc::new(store_at(OLD + 2));
    write_checkpoint(storage, applied_state(OLD + 2)).await;
    let storage = dir.open().unwrap();
    assert_eq!((storage.applied_state.log_id, storage.recovered.last), (applied_state(OLD + 2).log_id, Some((OLD, 1))));
    let node = start(&storage).await;
    node.propose(Command::Put(pb::PutRequest { key: "after".into(), ..pb::PutRequest::default() })).await.unwrap();
    assert_eq!(hash(node.store()).revision, store_at(OLD + 2).revision() + 1);
    node.shutdown().await;
    drop((node, storage));
    // The old snapshot ends before the purged index, so it must not be the current snapshot.
    let storage = dir.open().unwrap();
    assert!(
        storage.snapshots.current().is_none_or(|snapshot| snapshot.meta.last_log_id >= applied_state(OLD + 2).log_id)
    );
    let node = start_with_session(2, &storage).await;
    node.propose(Command::Put(pb::PutRequest { key: "again".into(), ..pb::PutRequest::default() })).await.unwrap();
    node.shutdown().await;
}

#[tokio::test]
async fn recovers_from_crash_during_force_new_cluster() {
    let dir = member().await;
    let storage = dir.open().unwrap();
    let removal = Some(log_id(2, OLD + 1));
    let info = MemberInfo { peer_urls: Vec::new(), becomes_voter: false };
    let single_member = Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, info)])).unwrap();
    let membership = StoredMembership::new(removal, single_member);
    let applied_state = AppliedState { log_id: removal, membership, ..AppliedState::default() };
    let store = store_at(OLD);
    save_self_vote(&storage.wal, 1, 2).unwrap();
    storage.snapshots.save(&StateView { applied_state, meta: store.meta(), view: store.view() }).unwrap();
    drop(storage);
    let storage = dir.open().unwrap();
    assert_eq!((storage.applied_state.log_id, hash(&storage.store)), (removal, hash(&store)));
    let node = start(&storage).await;
    node.propose(Command::Put(pb::PutRequest { key: "after".into(), ..pb::PutRequest::default() })).await.unwrap();
    node.shutdown().await;
}

async fn start(storage: &MemberStorage) -> Arc<Node> {
    start_with_session(1, storage).await
}

/// Starts a node. Each process needs its own proposer session ID.
async fn start_with_session(session_id: u64, storage: &MemberStorage) -> Arc<Node> {
    let options = Options {
        initial_members: BTreeMap::new(),
        contacts: Vec::new(),
        heartbeat_interval_ms: 100,
        election_timeout_ms: 1000,
        snapshot_count: 10_000,
        snapshot_log_bytes: 0,
        snapshot_catchup_entries: 5_000,
        pre_vote: true,
        strict_reconfig_check: true,
        max_learners: 1,
        cluster_token: String::new(),
        warning_apply_duration: Duration::MAX,
        quota_bytes: None,
        history_bytes: None,
    };
    let parts = NodeParts {
        identity: Arc::new(Identity::new(1, 8)),
        wal: storage.wal.clone(),
        recovered: storage.recovered.clone(),
        store: storage.store.clone(),
        applied_state: storage.applied_state.clone(),
        hub: hub(&storage.store),
        checkpoint: storage.checkpoint.clone(),
        snapshots: storage.snapshots.clone(),
        disk_space: storage.disk_space.clone(),
        dial: Arc::new(crate::raft::transport::TcpDialer),
        links: None,
        on_lease: Box::new(|_| ()),
        metrics: Arc::new(Metrics::new(&Config::for_test())),
        clock: Clock::system(),
    };
    let node = Node::start(options, session_id, parts).await.unwrap();
    crate::maintenance::start_storage_tasks(&node, false);
    node.ready().await.unwrap();
    node
}

#[tokio::test]
async fn local_snapshot_is_skipped_if_wal_reaches_it() {
    let dir = member().await;
    let storage = dir.open().unwrap();
    append(&storage.wal, OLD + 1..=NEW);
    let store = store_at(NEW);
    storage
        .snapshots
        .save(&StateView { applied_state: applied_state(NEW), meta: store.meta(), view: store.view() })
        .unwrap();
    drop(storage);
    let storage = dir.open().unwrap();
    assert_eq!(storage.applied_state.log_id, applied_state(OLD).log_id, "the WAL is replayed");
    assert_eq!(hash(&storage.store), hash(&store_at(OLD)));
}

/// Writing a large snapshot takes minutes and must not delay serving.
#[tokio::test]
async fn serves_before_rewriting_snapshot_after_crash() {
    let dir = member().await;
    let storage = dir.open().unwrap();
    append(&storage.wal, OLD + 1..=NEW);
    purge(&storage.wal, OLD - 1);
    let store = store_at(NEW);
    storage
        .snapshots
        .save(&StateView { applied_state: applied_state(NEW), meta: store.meta(), view: store.view() })
        .unwrap();
    drop(storage);
    let storage = dir.open().unwrap();
    assert_eq!(storage.applied_state.log_id, applied_state(OLD).log_id, "the WAL is replayed");
    assert!(storage.snapshots.is_missing(), "openraft needs a pending snapshot to start");
    assert_eq!(dir.list("snapshot"), [format!("{NEW:016x}.db")], "the snapshot is kept in case the checkpoint is lost");
    let node = start(&storage).await;
    node.propose(Command::Put(pb::PutRequest { key: "after".into(), ..pb::PutRequest::default() })).await.unwrap();
    let written = async {
        while storage.snapshots.finished().is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), written).await.expect("the snapshot is written promptly");
    node.shutdown().await;
}

/// Briefly running out of file descriptors must not force a rebuild from an old snapshot and a long
/// WAL.
#[tokio::test]
async fn transient_error_does_not_quarantine_checkpoint() {
    let dir = TestDir(tempfile::tempdir().unwrap());
    let storage = dir.open().unwrap();
    append(&storage.wal, 0..=OLD);
    let store = storage.store.clone();
    let checkpoint = run_checkpoint(storage, applied_state(OLD));
    assert!(checkpoint.flush().await);
    // Values of this size are stored in a separate file.
    for number in 0..20_u8 {
        let value = vec![number; 3000].into();
        let put = pb::PutRequest { key: format!("{number}").into(), value, ..pb::PutRequest::default() };
        assert!(store.apply(&Command::Put(put)).0.response.is_ok());
    }
    assert!(checkpoint.flush().await);
    checkpoint.close().await;
    RealDisk.remove(&dir.state_dir().join(IMAGE)).unwrap();

    let data_dir = DataDir::open(Arc::new(RealDisk), dir.0.path(), None).unwrap();
    let disk = SimDisk::new();
    let blob_store = Arc::new(BlobStore::open(Arc::new(disk.clone()), "/records".into()).unwrap());
    disk.set_faults(Faults { fail_open_after: Some(0), ..Faults::default() });
    let span = Span { last: OLD, ..Span::default() };
    let error = open_checkpoint(backend_options(&data_dir), span, 0, Some(blob_store)).map(drop).unwrap_err();
    assert!(matches!(error, Error::Checkpoint(_)), "{error}");
    drop(data_dir);
    assert_eq!(dir.state_dirs(), ["checkpoint", "records", "snapshot"]);
    assert_eq!(hash(&dir.open().unwrap().store), hash(&store));
}

const IMAGE: &str = "records/image";

#[tokio::test]
async fn restart_after_graceful_shutdown_uses_index_image() {
    let dir = member().await;
    let checkpoint = dir.state_dir().join("checkpoint");
    for index in [OLD, OLD + 1] {
        assert!(RealDisk.exists(&dir.state_dir().join(IMAGE)).unwrap());
        // Leave the image as the only source. A missing or stale checkpoint is rebuilt.
        RealDisk.rename(&checkpoint, &dir.0.path().join(format!("gone-{index}"))).unwrap();
        let storage = dir.open().unwrap();
        assert_eq!(storage.applied_state.log_id, applied_state(index).log_id);
        assert_eq!(hash(&storage.store), hash(&store_at(index)));
        append(&storage.wal, index + 1..=index + 1);
        put(&storage.store, index + 1);
        // The checkpoint does not contain this state yet.
        run_checkpoint(storage, applied_state(index + 1)).close().await;
        write_checkpoint(dir.open().unwrap(), applied_state(index + 1)).await;
        RealDisk.remove(&dir.state_dir().join(IMAGE)).unwrap();
        let storage = dir.open().unwrap();
        assert_eq!(hash(&storage.store), hash(&store_at(index + 1)), "the checkpoint has caught up");
        assert_eq!(dir.list("records"), [""; 0], "unreferenced blob files are deleted");
        write_checkpoint(storage, applied_state(index + 1)).await;
    }
}

/// Forgetting to mount the WAL disk must not cost the next start a full load of the checkpoint.
#[tokio::test]
async fn failed_wal_open_preserves_index_image() {
    let dir = member().await;
    let (segment, moved) = (dir.0.path().join("member/log/0000000001.log"), dir.0.path().join("away"));
    let original = dir.list("records");
    RealDisk.rename(&segment, &moved).unwrap();
    assert!(matches!(dir.open().map(drop), Err(Error::DataDir(crate::storage::data_dir::Error::EmptyLog(_)))));
    assert_eq!(dir.list("records"), original);
    RealDisk.rename(&moved, &segment).unwrap();
    // Leave the image as the only source.
    RealDisk.rename(&dir.state_dir().join("checkpoint"), &moved).unwrap();
    assert_eq!(hash(&dir.open().unwrap().store), hash(&store_at(OLD)));
}

#[tokio::test]
async fn corrupt_entry_in_long_wal_fails_start_unless_checkpointed() {
    for (checkpoint_index, should_fail) in [(OLD, true), (NEW, false)] {
        let dir = TestDir(tempfile::tempdir().unwrap());
        let open = || {
            let mut data_dir = DataDir::open(Arc::new(RealDisk), dir.0.path(), None)?;
            let small = WalOptions { segment_bytes: 0, cache_bytes_max: 0, ..WalOptions::in_memory(Clock::system()) };
            let options = WalOptions { indexed_scan_min_bytes: Some(0), ..small };
            let (backend, metrics) = (backend_options(&data_dir), Arc::new(Metrics::new(&Config::for_test())));
            let reopen_options = backend.clone();
            let reopen: BackendOpener = Box::new(move |may_recreate| open::reopen(&reopen_options, may_recreate));
            let probe = Probe { checkpoint: backend.clone(), temp_dir: data_dir.state_dir().join("probe") };
            let survey = survey(&data_dir, options, Some(&probe), Purpose::Rejoin)?;
            commit(survey, &mut data_dir, &Clock::system(), &metrics, reopen, |span, snapshot_index, blob_store| {
                open_checkpoint(backend, span, snapshot_index, blob_store)
            })
        };
        let mut storage = open().unwrap();
        let wal = storage.wal.clone();
        append(&wal, 0..=OLD + 1);
        let marked = LogEntry { index: OLD + 2, term: 1, kind: BLANK, payload: "marked".into() };
        wal.append(vec![marked], Box::new(|_| ()));
        append(&wal, OLD + 3..=2_000);
        storage.store = Arc::new(store_at(checkpoint_index));
        write_checkpoint(storage, applied_state(checkpoint_index)).await;
        wal.close();
        let segment = dir.0.path().join("member/log/0000000001.log");
        let offset = fs::read(&RealDisk, &segment).unwrap().windows(6).position(|part| part == b"marked").unwrap();
        RealDisk.open(&segment, OpenMode::Write).unwrap().write_at(offset as u64, b"rotten").unwrap();
        match open() {
            Ok(storage) => assert!(!should_fail && storage.recovered.last == Some((2_000, 1))),
            Err(error) => assert!(should_fail && matches!(error, Error::Log(wal::Error::Damaged { .. })), "{error}"),
        }
    }
}

#[tokio::test]
async fn image_ahead_of_wal_and_checkpoint_is_ignored() {
    let dir = member().await;
    let mut storage = dir.open().unwrap();
    storage.store = Arc::new(store_at(OLD + 2));
    run_checkpoint(storage, applied_state(OLD + 2)).close().await;
    assert!(RealDisk.exists(&dir.state_dir().join(IMAGE)).unwrap());
    let storage = dir.open().unwrap();
    assert_eq!(storage.applied_state.log_id, applied_state(OLD).log_id);
    assert_eq!(hash(&storage.store), hash(&store_at(OLD)));
}

#[tokio::test]
async fn corrupt_image_falls_back_to_checkpoint() {
    let dir = member().await;
    let original = fs::read(&RealDisk, &dir.state_dir().join(IMAGE)).unwrap();
    let blob_file = dir.list("records").into_iter().find(|name| name.parse::<u64>().is_ok()).unwrap();
    for case in 0..4 {
        let file = RealDisk.open(&dir.state_dir().join(IMAGE), OpenMode::Create).unwrap();
        match case {
            0 => file.write_at(0, &original[..original.len() / 2]).unwrap(),
            1 => file.write_at(0, &[&original[..20], &[original[20] ^ 1], &original[21..]].concat()).unwrap(),
            2 => {}
            _ => {
                file.write_at(0, &original).unwrap();
                RealDisk.remove(&dir.state_dir().join("records").join(&blob_file)).unwrap();
            }
        }
        let storage = dir.open().unwrap();
        assert_eq!(storage.applied_state.log_id, applied_state(OLD).log_id);
        assert_eq!(hash(&storage.store), hash(&store_at(OLD)));
        drop(storage);
        assert_eq!(dir.list("records"), [""; 0]);
        RealDisk.open(&dir.state_dir().join("records").join(&blob_file), OpenMode::Create).unwrap();
    }
}

/// Writes an index image of the state at `index`, with half of the records already in a blob file.
fn write_image(storage: &MemberStorage, index: u64) {
    let (blob_store, store) = (storage.checkpoint.blob_store().unwrap(), store_at(index));
    let mut flush = |packing: BlobBuilder| blob_store.put(packing.as_bytes()).map(|bytes| packing.finish_mapped(bytes));
    store.install_flushed(flush(store.prepare_flush_after(0, store.revision() / 2, 1 << 20)).unwrap(), 0);
    let mut image = store.image();
    image.flush_heap_records(&store, std::iter::empty(), 1 << 20, &mut flush).unwrap();
    index_image::write(&blob_store, &image, &applied_state(index), &BackendState::default(), &|| true).unwrap();
}

#[tokio::test]
async fn image_is_reused_even_if_snapshot_is_newer() {
    let dir = member().await;
    write_image(&dir.open().unwrap(), OLD - 3);
    for start in 0..3 {
        let storage = dir.open().unwrap();
        assert_eq!(storage.applied_state.log_id, applied_state(OLD - 3).log_id);
        assert_eq!(hash(&storage.store), hash(&store_at(OLD - 3)));
        if start == 1 {
            let store = store_at(OLD);
            let view = StateView { applied_state: applied_state(OLD), meta: store.meta(), view: store.view() };
            storage.snapshots.save(&view).unwrap();
            purge(&storage.wal, OLD - 3);
        }
    }
}

/// If a lost WAL tail goes unnoticed, a stale checkpoint must not replace the writes made since.
#[tokio::test]
async fn checkpoint_from_diverged_history_is_ignored() {
    let dir = member().await;
    let storage = dir.open().unwrap();
    let (done, durable) = sync_channel(1);
    storage.wal.truncate_after(Some(OLD - 3), Box::new(drop));
    let entries = (OLD - 2..=OLD + 1).map(|index| LogEntry { index, term: 2, kind: BLANK, payload: Bytes::new() });
    storage.wal.append(entries.collect(), Box::new(move |result| done.send(result).unwrap()));
    durable.recv().unwrap().unwrap();
    drop(storage);
    assert_eq!(dir.open().unwrap().applied_state.log_id, None, "the whole WAL is replayed");
}

#[tokio::test]
async fn invalid_or_corrupt_image_is_ignored() {
    for case in ["purged", "ahead", "long log", "installed", "cut", "flipped", "file gone", "file cut"] {
        let dir = member().await;
        let storage = dir.open().unwrap();
        write_image(&storage, if case == "ahead" { OLD + 1 } else { OLD - 3 });
        let (image, mut expected) = (dir.state_dir().join(IMAGE), OLD);
        let newest = dir.list("records").iter().filter_map(|name| name.parse::<u64>().ok()).max().unwrap();
        let blob_file = dir.state_dir().join(format!("records/{newest}"));
        let bytes = fs::read(&RealDisk, &image).unwrap();
        let open = |path: &Path| RealDisk.open(path, OpenMode::Write).unwrap();
        match case {
            "purged" => purge(&storage.wal, OLD - 2),
            "long log" => {
                let long = LogEntry { index: OLD + 1, term: 1, kind: BLANK, payload: vec![0; 5 << 20].into() };
                storage.wal.append(vec![long], Box::new(drop));
                append(&storage.wal, OLD + 2..=OLD + 2);
            }
            "installed" => {
                let (store, sent) = (store_at(NEW), Snapshots::memory_only());
                let view = StateView { applied_state: applied_state(NEW), meta: store.meta(), view: store.view() };
                let sent = sent.save(&view).unwrap();
                storage.snapshots.install(&sent.meta, &sent.snapshot).unwrap();
                expected = NEW;
            }
            "cut" => open(&image).set_len(bytes.len() as u64 - 1).unwrap(),
            "flipped" => open(&image).write_at(bytes.len() as u64 / 2, &[!bytes[bytes.len() / 2]]).unwrap(),
            "file gone" => RealDisk.remove(&blob_file).unwrap(),
            "file cut" => open(&blob_file).set_len(1).unwrap(),
            _ => {}
        }
        drop(storage);
        let storage = dir.open().unwrap();
        assert_eq!(storage.applied_state.log_id, applied_state(expected).log_id, "{case}");
        assert_eq!(hash(&storage.store), hash(&store_at(expected)), "{case}");
        assert_eq!(dir.list("records"), [""; 0], "{case}");
    }
}

#[test]
fn image_survives_power_cut_if_blob_files_are_intact() {
    for is_intact in [true, false] {
        let (disk, records) = (SimDisk::new(), Path::new("/data/member/state/records"));
        let storage = open_without_checkpoint(&disk).unwrap();
        append(&storage.wal, 0..=OLD);
        write_image(&storage, OLD);
        drop(storage);
        disk.crash(0.0, 1);
        if !is_intact {
            disk.flip_bit(&records.join("0"), 20, 0).unwrap();
        }
        let storage = open_without_checkpoint(&disk).unwrap();
        assert_eq!(storage.applied_state.log_id, applied_state(OLD).log_id.filter(|_| is_intact));
        assert_eq!(hash(&storage.store) == hash(&store_at(OLD)), is_intact);
    }
}

/// Opens a member on `disk` as if there were never enough space to open the checkpoint.
fn open_without_checkpoint(disk: &SimDisk) -> Result<MemberStorage, Error> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let mut data_dir = DataDir::open(disk.clone(), Path::new("/data"), None)?;
    let reopen: BackendOpener = Box::new(|_| Err(backend::Error::NoRoom { path: "/data".into(), free: 0, needed: 1 }));
    let metrics = Arc::new(Metrics::new(&Config::for_test()));
    let options = WalOptions::in_memory(Clock::system());
    let survey = survey(&data_dir, options, None, Purpose::Rejoin)?;
    let storage = commit(survey, &mut data_dir, &Clock::system(), &metrics, reopen, |_, _, _| Ok((None, None)))?;
    Ok(MemberStorage { data_dir: Some(data_dir), ..storage })
}

#[tokio::test]
async fn intact_member_serves_reads_on_full_disk() {
    let disk = SimDisk::new();
    let storage = open_without_checkpoint(&disk).unwrap();
    append(&storage.wal, 0..=OLD);
    let store = store_at(OLD);
    // A record of this size goes to a blob file if there is space.
    let put = pb::PutRequest { key: "long".into(), value: vec![b'v'; 3000].into(), ..pb::PutRequest::default() };
    assert!(store.apply(&Command::Put(put)).0.response.is_ok());
    storage
        .snapshots
        .save(&StateView { applied_state: applied_state(OLD), meta: store.meta(), view: store.view() })
        .unwrap();
    drop(storage);

    disk.set_faults(Faults { capacity_bytes: Some(disk.used_bytes()), ..Faults::default() });
    let storage = open_without_checkpoint(&disk).unwrap();
    let node = start(&storage).await;
    node.read_barrier().await.unwrap();
    assert_eq!(hash(node.store()), hash(&store));
    node.shutdown().await;
}

/// Flips a bit in a snapshot. kelson's own bucket, which every start reads, is near the start of
/// the file.
fn corrupt_snapshot(dir: &TestDir, name: &str, offset: u64) {
    let path = dir.state_dir().join("snapshot").join(name);
    let file = RealDisk.open(&path, OpenMode::Write).unwrap();
    let mut byte = [0];
    file.read_at(offset, &mut byte).unwrap();
    file.write_at(offset, &[byte[0] ^ 1]).unwrap();
}

#[tokio::test]
async fn corrupt_snapshot_is_quarantined_if_redundant() {
    let dir = member().await;
    let storage = dir.open().unwrap();
    let store = store_at(OLD);
    let snapshot = storage
        .snapshots
        .save(&StateView { applied_state: applied_state(OLD), meta: store.meta(), view: store.view() })
        .unwrap();
    let name = snapshot.snapshot.path().file_name().unwrap().to_str().unwrap().to_owned();
    let own_bucket = {
        let bytes = fs::read(&RealDisk, snapshot.snapshot.path()).unwrap();
        bytes.windows(6).position(|part| part == b"log_id").unwrap() as u64
    };
    drop((storage, snapshot));
    corrupt_snapshot(&dir, &name, own_bucket);
    let storage = dir.open().unwrap();
    assert_eq!(storage.applied_state.log_id, applied_state(OLD).log_id);
    assert_eq!(dir.list("snapshot"), [format!("{name}.bad")]);
    drop(storage);

    // Without a checkpoint, the WAL is sufficient as long as it was never purged.
    let bad = dir.state_dir().join("snapshot").join(format!("{name}.bad"));
    RealDisk.rename(&bad, &dir.state_dir().join("snapshot").join(&name)).unwrap();
    let checkpoint = dir.state_dir().join("checkpoint");
    let gone = dir.0.path().join("gone");
    RealDisk.rename(&checkpoint, &gone).unwrap();
    RealDisk.remove(&dir.state_dir().join(IMAGE)).unwrap();
    let storage = dir.open().unwrap();
    assert_eq!((storage.applied_state.log_id, storage.recovered.last), (None, Some((OLD, 1))));
    drop(storage);

    // If the snapshot is needed, the start reports the corruption and leaves the file in place.
    RealDisk.rename(&bad, &dir.state_dir().join("snapshot").join(&name)).unwrap();
    let storage = dir.open().unwrap();
    purge(&storage.wal, OLD);
    drop(storage);
    RealDisk.rename(&bad, &dir.state_dir().join("snapshot").join(&name)).unwrap();
    let error = dir.open().map(drop).unwrap_err().to_string();
    assert!(error.contains(&name) && error.contains("neither checkpoint nor snapshot"), "{error}");
    assert_eq!(dir.list("snapshot"), [name]);
}

#[test]
fn short_wal_is_an_error_only_for_sole_voter() {
    let span = Span { purged: 5, last: 10, ..Span::default() };
    let single_member = AppliedState { log_id: Some(log_id(1, 11)), ..AppliedState::default() };
    assert!(span.check_continues(&single_member).is_err() && span.check_continues(&applied_state(11)).is_ok());
    assert!(
        span.check_continues(&applied_state(10)).is_ok()
            && span.check_continues(&applied_state(5)).is_ok()
            && span.check_continues(&applied_state(4)).is_err()
    );
    let superseded = [(4, 9), (5, 9), (5, 10), (5, 11), (11, 11), (12, 11)];
    let superseded = superseded.map(|(applied, snapshot)| span.is_superseded(&applied_state(applied), snapshot));
    assert_eq!(superseded, [true, false, false, true, false, false]);
}

#[test]
fn slow_wal_fsync_logs_etcd_warning() {
    let config = Config::for_test();
    let options = wal_options(&config, &Arc::new(Metrics::new(&config)), &Clock::system());
    let observe = options.observe_fsync.unwrap();
    assert_eq!(capture_logs(|| observe(Duration::from_millis(900))), "");
    assert!(capture_logs(|| observe(Duration::from_secs(2))).contains("slow fdatasync"));
}

//! Starts of a member that ended somewhere on the way from an old state to a snapshot that it was sent.

mod refusals;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::*;
use crate::logging::logged;
use crate::persist::index_image::{self as index_image, Backend};
use crate::persist::raft_types::{MemberInfo, Membership, StoredMembership, log_id};
use crate::persist::snapshot::StateView;
use crate::proto::etcdserverpb as pb;
use crate::raft::applier::Replica;
use crate::raft::batcher::Batcher;
use crate::raft::log_store::vote_for_itself;
use crate::raft::metrics::Meter;
use crate::raft::{Identity, Node, Options, Parts};
use crate::state::{Command, HashKv, Packing};
use crate::storage::backend::{WriteBatch, meta_key};
use crate::storage::fs::{self, Faults, Open};
use crate::storage::wal::LogEntry;
use crate::watch::{self, Hub};

/// The old state, which is also where the log ends, and the snapshot.
const OLD: u64 = 10;
const NEW: u64 = 20;
/// As the log store numbers what an entry holds.
const BLANK: u8 = 0;

/// Where the member was killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Killed {
    Receiving,
    BeforeThePurge,
    AfterThePurge,
    WhileTheCheckpointWasRebuilt,
    AfterTheCheckpointFollowed,
}

struct Dir(tempfile::TempDir);

impl Dir {
    fn open(&self) -> Result<Opened, Error> {
        let config = Config { data_dir: Some(self.0.path().to_owned()), ..Config::for_test() };
        let metrics = Arc::new(Metrics::new(&config));
        open(&config, None, &metrics, &Clock::system())
    }

    fn state(&self) -> PathBuf {
        self.0.path().join("member/state")
    }

    fn state_dirs(&self) -> Vec<String> {
        self.names("").into_iter().filter(|name| self.state().join(name).is_dir()).collect()
    }

    fn names(&self, below: &str) -> Vec<String> {
        RealDisk.read_dir(&self.state().join(below)).unwrap()
    }
}

/// One voter, which is this member, and a learner that nobody reaches.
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

/// The state at an entry.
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

/// Brings the checkpoint to a state, durably, and ends.
async fn write_checkpoint(opened: Opened, applied_state: AppliedState) {
    let checkpoint = run_checkpoint(opened, applied_state);
    assert!(checkpoint.flush().await);
    checkpoint.close().await;
}

fn run_checkpoint(opened: Opened, applied_state: AppliedState) -> Checkpoint {
    let metrics = Arc::new(Metrics::new(&Config::for_test()));
    let meter = Meter::new(metrics, Clock::system(), Duration::MAX);
    let store = opened.store;
    let batcher = Arc::new(Batcher::new(1));
    let replica =
        Replica::new(1, store.clone(), hub(&store), applied_state, [batcher.clone(), batcher], Box::new(|_| ()), meter);
    opened.checkpoint.attach(Arc::new(replica));
    opened.checkpoint
}

fn append(log: &Log, entries: std::ops::RangeInclusive<u64>) {
    let entry = |index| LogEntry { index, term: 1, kind: BLANK, payload: Bytes::new() };
    let (done, durable) = sync_channel(1);
    log.append(entries.map(entry).collect(), Box::new(move |result| done.send(result).unwrap()));
    durable.recv().unwrap().unwrap();
}

fn purge(log: &Log, index: u64) {
    let (done, durable) = sync_channel(1);
    let purged = serde_json::to_vec(&log_id(1, index)).unwrap().into();
    log.purge(index, purged, Box::new(move |result| done.send(result).unwrap()));
    durable.recv().unwrap().unwrap();
}

/// A member at the old state, with log and checkpoint up to it.
async fn member() -> Dir {
    let dir = Dir(tempfile::tempdir().unwrap());
    let mut opened = dir.open().unwrap();
    opened.store = Arc::new(store_at(OLD));
    append(&opened.log, 0..=OLD);
    write_checkpoint(opened, applied_state(OLD)).await;
    dir
}

/// Sends the member a snapshot and kills it.
async fn send_snapshot(dir: &Dir, killed: Killed) {
    let opened = dir.open().unwrap();
    let store = store_at(NEW);
    let sent = Snapshots::memory_only();
    let sent =
        sent.save(&StateView { applied_state: applied_state(NEW), meta: store.meta(), view: store.view() }).unwrap();
    if killed == Killed::Receiving {
        let mut incoming = opened.snapshots.receive().unwrap();
        incoming.write_all(b"half a file").unwrap();
        std::mem::forget(incoming);
        return;
    }
    opened.snapshots.install(&sent.meta, &sent.snapshot).unwrap();
    if killed >= Killed::AfterThePurge {
        purge(&opened.log, NEW);
    }
    drop(opened);
    if killed == Killed::WhileTheCheckpointWasRebuilt {
        let data_dir = DataDir::open(Arc::new(RealDisk), dir.0.path(), None).unwrap();
        let mut engine = open::reopen(&engine_options(&data_dir), false).unwrap();
        let mut batch = WriteBatch::default();
        batch.delete(&meta_key("mark"));
        batch.delete(&meta_key("state"));
        engine.write(&batch).unwrap();
        engine.flush().unwrap();
    }
    if killed == Killed::AfterTheCheckpointFollowed {
        let opened = dir.open().unwrap();
        write_checkpoint(opened, applied_state(NEW)).await;
    }
}

fn hash(store: &Store) -> HashKv {
    store.hash_kv(0).unwrap()
}

#[tokio::test]
async fn a_member_killed_while_it_installs_a_snapshot_has_the_old_state_or_the_new_one() {
    use Killed::*;
    for killed in [Receiving, BeforeThePurge, AfterThePurge, WhileTheCheckpointWasRebuilt, AfterTheCheckpointFollowed] {
        let dir = member().await;
        send_snapshot(&dir, killed).await;
        let index = if killed == Receiving { OLD } else { NEW };
        let opened = dir.open().unwrap();
        assert_eq!(opened.applied_state.log_id, applied_state(index).log_id, "{killed:?}");
        assert_eq!(hash(&opened.store), hash(&store_at(index)), "{killed:?}");
        assert_eq!(dir.state_dirs(), ["checkpoint", "records", "snapshot"], "nothing was set aside: {killed:?}");
        let files = if killed == Receiving { vec![] } else { vec![format!("{NEW:016x}.db")] };
        assert_eq!(dir.names("snapshot"), files, "{killed:?}");
        assert_eq!(opened.snapshots.current().is_some(), killed != Receiving, "{killed:?}");
        if killed == Receiving {
            continue;
        }
        // From here on the checkpoint alone is enough.
        purge(&opened.log, NEW);
        append(&opened.log, NEW + 1..=NEW + 2);
        write_checkpoint(opened, applied_state(NEW)).await;
        RealDisk.remove(&dir.state().join("snapshot").join(&files[0])).unwrap();
        let opened = dir.open().unwrap();
        assert_eq!(opened.applied_state.log_id, applied_state(NEW).log_id, "{killed:?}");
        assert_eq!(hash(&opened.store), hash(&store_at(NEW)), "{killed:?}");
        assert_eq!(opened.recovered.last, Some((NEW + 2, 1)));
    }
}

#[tokio::test]
async fn raft_goes_on_behind_a_snapshot_whatever_its_log_says() {
    for killed in [Killed::BeforeThePurge, Killed::AfterThePurge, Killed::WhileTheCheckpointWasRebuilt] {
        let dir = member().await;
        send_snapshot(&dir, killed).await;
        let opened = dir.open().unwrap();
        let node = start(&opened).await;
        assert_eq!(hash(node.store()), hash(&store_at(NEW)), "{killed:?}");
        let request = pb::PutRequest { key: "after".into(), ..pb::PutRequest::default() };
        let applied = node.propose(Command::Put(request)).await.unwrap();
        assert_eq!(applied.revision, store_at(NEW).revision() + 1);
        assert!(node.status().applied_index > NEW);
        node.shutdown().await;
        drop((node, opened));
        let again = dir.open().unwrap();
        assert!(again.applied_state.log_id > applied_state(NEW).log_id, "{killed:?}");
        assert_eq!(again.store.view().count(b"after", b""), 1);
        assert_eq!(dir.state_dirs(), ["checkpoint", "records", "snapshot"]);
    }
}

#[tokio::test]
async fn raft_goes_on_with_a_state_that_is_ahead_of_its_log() {
    let dir = member().await;
    let mut opened = dir.open().unwrap();
    let old = store_at(OLD);
    opened
        .snapshots
        .save(&StateView { applied_state: applied_state(OLD), meta: old.meta(), view: old.view() })
        .unwrap();
    opened.store = Arc::new(store_at(OLD + 2));
    write_checkpoint(opened, applied_state(OLD + 2)).await;
    let opened = dir.open().unwrap();
    assert_eq!((opened.applied_state.log_id, opened.recovered.last), (applied_state(OLD + 2).log_id, Some((OLD, 1))));
    let node = start(&opened).await;
    node.propose(Command::Put(pb::PutRequest { key: "after".into(), ..pb::PutRequest::default() })).await.unwrap();
    assert_eq!(hash(node.store()).revision, store_at(OLD + 2).revision() + 1);
    node.shutdown().await;
    drop((node, opened));
    // It has the old snapshot still, with which nobody could go on behind what was purged.
    let opened = dir.open().unwrap();
    assert!(
        opened.snapshots.current().is_none_or(|snapshot| snapshot.meta.last_log_id >= applied_state(OLD + 2).log_id)
    );
    let node = start_as(2, &opened).await;
    node.propose(Command::Put(pb::PutRequest { key: "again".into(), ..pb::PutRequest::default() })).await.unwrap();
    node.shutdown().await;
}

#[tokio::test]
async fn a_member_that_was_killed_while_it_was_made_the_only_one_starts() {
    let dir = member().await;
    let opened = dir.open().unwrap();
    let removal = Some(log_id(2, OLD + 1));
    let info = MemberInfo { peer_urls: Vec::new(), becomes_voter: false };
    let alone = Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, info)])).unwrap();
    let membership = StoredMembership::new(removal, alone);
    let applied_state = AppliedState { log_id: removal, membership, ..AppliedState::default() };
    let store = store_at(OLD);
    vote_for_itself(&opened.log, 1, 2).unwrap();
    opened.snapshots.save(&StateView { applied_state, meta: store.meta(), view: store.view() }).unwrap();
    drop(opened);
    let opened = dir.open().unwrap();
    assert_eq!((opened.applied_state.log_id, hash(&opened.store)), (removal, hash(&store)));
    let node = start(&opened).await;
    node.propose(Command::Put(pb::PutRequest { key: "after".into(), ..pb::PutRequest::default() })).await.unwrap();
    node.shutdown().await;
}

async fn start(opened: &Opened) -> Arc<Node> {
    start_as(1, opened).await
}

/// Each process proposes under a number of its own.
async fn start_as(origin: u64, opened: &Opened) -> Arc<Node> {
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
    let parts = Parts {
        identity: Arc::new(Identity::new(1, 8)),
        log: opened.log.clone(),
        recovered: opened.recovered.clone(),
        store: opened.store.clone(),
        applied_state: opened.applied_state.clone(),
        hub: hub(&opened.store),
        checkpoint: opened.checkpoint.clone(),
        snapshots: opened.snapshots.clone(),
        room: opened.room.clone(),
        dial: Arc::new(crate::raft::transport::Tcp),
        links: None,
        on_lease: Box::new(|_| ()),
        metrics: Arc::new(Metrics::new(&Config::for_test())),
        clock: Clock::system(),
    };
    let node = Node::start(options, origin, parts).await.unwrap();
    node.ready().await.unwrap();
    node
}

#[tokio::test]
async fn a_snapshot_of_its_own_that_the_log_leads_to_is_passed_over() {
    let dir = member().await;
    let opened = dir.open().unwrap();
    append(&opened.log, OLD + 1..=NEW);
    let store = store_at(NEW);
    opened
        .snapshots
        .save(&StateView { applied_state: applied_state(NEW), meta: store.meta(), view: store.view() })
        .unwrap();
    drop(opened);
    let opened = dir.open().unwrap();
    assert_eq!(opened.applied_state.log_id, applied_state(OLD).log_id, "the log is replayed");
    assert_eq!(hash(&opened.store), hash(&store_at(OLD)));
}

/// It wrote another snapshot before it served anybody, which takes minutes where there is much.
#[tokio::test]
async fn a_member_that_was_killed_behind_a_snapshot_serves_before_it_writes_another() {
    let dir = member().await;
    let opened = dir.open().unwrap();
    append(&opened.log, OLD + 1..=NEW);
    purge(&opened.log, OLD - 1);
    let store = store_at(NEW);
    opened
        .snapshots
        .save(&StateView { applied_state: applied_state(NEW), meta: store.meta(), view: store.view() })
        .unwrap();
    drop(opened);
    let opened = dir.open().unwrap();
    assert_eq!(opened.applied_state.log_id, applied_state(OLD).log_id, "the log is replayed");
    assert!(opened.snapshots.is_owed(), "openraft has what it starts with");
    assert_eq!(dir.names("snapshot"), [format!("{NEW:016x}.db")], "whatever becomes of the checkpoint");
    let node = start(&opened).await;
    node.propose(Command::Put(pb::PutRequest { key: "after".into(), ..pb::PutRequest::default() })).await.unwrap();
    let written = async {
        while opened.snapshots.finished().is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), written).await.expect("it is written at once");
    node.shutdown().await;
}

/// The state was read from an old snapshot and a long log instead, because too many files had been open for a moment.
#[tokio::test]
async fn a_checkpoint_is_not_set_aside_for_what_the_machine_lacks() {
    let dir = Dir(tempfile::tempdir().unwrap());
    let opened = dir.open().unwrap();
    append(&opened.log, 0..=OLD);
    let store = opened.store.clone();
    let checkpoint = run_checkpoint(opened, applied_state(OLD));
    assert!(checkpoint.flush().await);
    // These lie in a file of their own.
    for number in 0..20_u8 {
        let value = vec![number; 3000].into();
        let put = pb::PutRequest { key: format!("{number}").into(), value, ..pb::PutRequest::default() };
        assert!(store.apply(&Command::Put(put)).0.response.is_ok());
    }
    assert!(checkpoint.flush().await);
    checkpoint.close().await;
    RealDisk.remove(&dir.state().join(IMAGE)).unwrap();

    let data_dir = DataDir::open(Arc::new(RealDisk), dir.0.path(), None).unwrap();
    let disk = SimDisk::new();
    let shelf = Arc::new(Shelf::open(Arc::new(disk.clone()), "/records".into()).unwrap());
    disk.set_faults(Faults { fail_open_after: Some(0), ..Faults::default() });
    let span = Span { last: OLD, ..Span::default() };
    let refused = open_checkpoint(engine_options(&data_dir), span, 0, Some(shelf)).map(drop).unwrap_err();
    assert!(matches!(refused, Error::Checkpoint(_)), "{refused}");
    drop(data_dir);
    assert_eq!(dir.state_dirs(), ["checkpoint", "records", "snapshot"]);
    assert_eq!(hash(&dir.open().unwrap().store), hash(&store));
}

const IMAGE: &str = "records/image";

#[tokio::test]
async fn a_member_that_ended_in_good_order_goes_on_with_the_state_that_it_had() {
    let dir = member().await;
    let checkpoint = dir.state().join("checkpoint");
    for index in [OLD, OLD + 1] {
        assert!(RealDisk.exists(&dir.state().join(IMAGE)).unwrap());
        // The state comes from nowhere else; and a checkpoint that is gone, or older, is made anew.
        RealDisk.rename(&checkpoint, &dir.0.path().join(format!("gone-{index}"))).unwrap();
        let opened = dir.open().unwrap();
        assert_eq!(opened.applied_state.log_id, applied_state(index).log_id);
        assert_eq!(hash(&opened.store), hash(&store_at(index)));
        append(&opened.log, index + 1..=index + 1);
        put(&opened.store, index + 1);
        // The checkpoint has none of it yet.
        run_checkpoint(opened, applied_state(index + 1)).close().await;
        write_checkpoint(dir.open().unwrap(), applied_state(index + 1)).await;
        RealDisk.remove(&dir.state().join(IMAGE)).unwrap();
        let opened = dir.open().unwrap();
        assert_eq!(hash(&opened.store), hash(&store_at(index + 1)), "the checkpoint has it, too");
        assert_eq!(dir.names("records"), [""; 0], "nothing is left of what nobody took");
        write_checkpoint(opened, applied_state(index + 1)).await;
    }
}

/// It was gone, so that whoever had forgotten to mount the log's disk waited for the checkpoint to be read.
#[tokio::test]
async fn a_start_that_fails_at_the_log_leaves_the_state_to_the_next_one() {
    let dir = member().await;
    let (segment, away) = (dir.0.path().join("member/log/0000000001.log"), dir.0.path().join("away"));
    let left = dir.names("records");
    RealDisk.rename(&segment, &away).unwrap();
    assert!(matches!(dir.open().map(drop), Err(Error::DataDir(crate::storage::data_dir::Error::EmptyLog(_)))));
    assert_eq!(dir.names("records"), left);
    RealDisk.rename(&away, &segment).unwrap();
    // The state comes from nowhere else.
    RealDisk.rename(&dir.state().join("checkpoint"), &away).unwrap();
    assert_eq!(hash(&dir.open().unwrap().store), hash(&store_at(OLD)));
}

#[tokio::test]
async fn damage_in_a_long_log_refuses_a_start_unless_the_checkpoint_has_the_entry() {
    for (checkpoint_index, is_refused) in [(OLD, true), (NEW, false)] {
        let dir = Dir(tempfile::tempdir().unwrap());
        let open = || {
            let mut data_dir = DataDir::open(Arc::new(RealDisk), dir.0.path(), None)?;
            let small = LogOptions { segment_bytes: 0, tail_bytes_max: 0, ..LogOptions::in_memory(Clock::system()) };
            let options = LogOptions { long_bytes: Some(0), ..small };
            let (engine, metrics) = (engine_options(&data_dir), Arc::new(Metrics::new(&Config::for_test())));
            let again = engine.clone();
            let reopen: Reopen = Box::new(move |may_renew| open::reopen(&again, may_renew));
            let probe = Probe { checkpoint: engine.clone(), scratch: data_dir.state_dir().join("probe") };
            let survey = survey(&data_dir, options, Some(&probe), Purpose::Rejoin)?;
            commit(survey, &mut data_dir, &Clock::system(), &metrics, reopen, |span, snapshot_index, shelf| {
                open_checkpoint(engine, span, snapshot_index, shelf)
            })
        };
        let mut opened = open().unwrap();
        let log = opened.log.clone();
        append(&log, 0..=OLD + 1);
        let marked = LogEntry { index: OLD + 2, term: 1, kind: BLANK, payload: "marked".into() };
        log.append(vec![marked], Box::new(|_| ()));
        append(&log, OLD + 3..=2_000);
        opened.store = Arc::new(store_at(checkpoint_index));
        write_checkpoint(opened, applied_state(checkpoint_index)).await;
        log.end();
        let segment = dir.0.path().join("member/log/0000000001.log");
        let at = fs::read(&RealDisk, &segment).unwrap().windows(6).position(|part| part == b"marked").unwrap();
        RealDisk.open(&segment, Open::Write).unwrap().write_at(at as u64, b"rotten").unwrap();
        match open() {
            Ok(opened) => assert!(!is_refused && opened.recovered.last == Some((2_000, 1))),
            Err(error) => assert!(is_refused && matches!(error, Error::Log(wal::Error::Damaged { .. })), "{error}"),
        }
    }
}

#[tokio::test]
async fn a_state_that_is_ahead_of_log_and_checkpoint_is_not_gone_on_with() {
    let dir = member().await;
    let mut opened = dir.open().unwrap();
    opened.store = Arc::new(store_at(OLD + 2));
    run_checkpoint(opened, applied_state(OLD + 2)).close().await;
    assert!(RealDisk.exists(&dir.state().join(IMAGE)).unwrap());
    let opened = dir.open().unwrap();
    assert_eq!(opened.applied_state.log_id, applied_state(OLD).log_id);
    assert_eq!(hash(&opened.store), hash(&store_at(OLD)));
}

#[tokio::test]
async fn a_state_that_was_not_left_whole_is_taken_from_the_checkpoint() {
    let dir = member().await;
    let left = fs::read(&RealDisk, &dir.state().join(IMAGE)).unwrap();
    let volume = dir.names("records").into_iter().find(|name| name.parse::<u64>().is_ok()).unwrap();
    for damage in 0..4 {
        let file = RealDisk.open(&dir.state().join(IMAGE), Open::Create).unwrap();
        match damage {
            0 => file.write_at(0, &left[..left.len() / 2]).unwrap(),
            1 => file.write_at(0, &[&left[..20], &[left[20] ^ 1], &left[21..]].concat()).unwrap(),
            2 => {}
            _ => {
                file.write_at(0, &left).unwrap();
                RealDisk.remove(&dir.state().join("records").join(&volume)).unwrap();
            }
        }
        let opened = dir.open().unwrap();
        assert_eq!(opened.applied_state.log_id, applied_state(OLD).log_id);
        assert_eq!(hash(&opened.store), hash(&store_at(OLD)));
        drop(opened);
        assert_eq!(dir.names("records"), [""; 0]);
        RealDisk.open(&dir.state().join("records").join(&volume), Open::Create).unwrap();
    }
}

/// Writes an image of a state, half of which is in a blob file already.
fn write_image(opened: &Opened, index: u64) {
    let (shelf, store) = (opened.checkpoint.shelf().unwrap(), store_at(index));
    let mut flush = |packing: Packing| shelf.put(packing.as_bytes()).map(|bytes| packing.at(bytes));
    store.settle(flush(store.pack_after(0, store.revision() / 2, 1 << 20)).unwrap(), 0);
    let mut image = store.image();
    image.gather(&store, std::iter::empty(), 1 << 20, &mut flush).unwrap();
    index_image::write(&shelf, &image, &applied_state(index), &Backend::default(), &|| true).unwrap();
}

#[tokio::test]
async fn an_image_serves_every_start_even_if_the_snapshot_is_newer() {
    let dir = member().await;
    write_image(&dir.open().unwrap(), OLD - 3);
    for start in 0..3 {
        let opened = dir.open().unwrap();
        assert_eq!(opened.applied_state.log_id, applied_state(OLD - 3).log_id);
        assert_eq!(hash(&opened.store), hash(&store_at(OLD - 3)));
        if start == 1 {
            let store = store_at(OLD);
            let view = StateView { applied_state: applied_state(OLD), meta: store.meta(), view: store.view() };
            opened.snapshots.save(&view).unwrap();
            purge(&opened.log, OLD - 3);
        }
    }
}

/// With an image nobody saw that the log had lost its end, and the checkpoint came back in the place of what was written since.
#[tokio::test]
async fn a_checkpoint_is_not_gone_on_with_where_the_log_has_gone_another_way() {
    let dir = member().await;
    let opened = dir.open().unwrap();
    let (done, durable) = sync_channel(1);
    opened.log.truncate_after(Some(OLD - 3), Box::new(drop));
    let entries = (OLD - 2..=OLD + 1).map(|index| LogEntry { index, term: 2, kind: BLANK, payload: Bytes::new() });
    opened.log.append(entries.collect(), Box::new(move |result| done.send(result).unwrap()));
    durable.recv().unwrap().unwrap();
    drop(opened);
    assert_eq!(dir.open().unwrap().applied_state.log_id, None, "all of the log is applied anew");
}

#[tokio::test]
async fn an_invalid_or_corrupt_image_is_not_used() {
    for case in ["purged", "ahead", "long log", "installed", "cut", "flipped", "file gone", "file cut"] {
        let dir = member().await;
        let opened = dir.open().unwrap();
        write_image(&opened, if case == "ahead" { OLD + 1 } else { OLD - 3 });
        let (image, mut expected) = (dir.state().join(IMAGE), OLD);
        let newest = dir.names("records").iter().filter_map(|name| name.parse::<u64>().ok()).max().unwrap();
        let volume = dir.state().join(format!("records/{newest}"));
        let bytes = fs::read(&RealDisk, &image).unwrap();
        let open = |path: &Path| RealDisk.open(path, Open::Write).unwrap();
        match case {
            "purged" => purge(&opened.log, OLD - 2),
            "long log" => {
                let long = LogEntry { index: OLD + 1, term: 1, kind: BLANK, payload: vec![0; 5 << 20].into() };
                opened.log.append(vec![long], Box::new(drop));
                append(&opened.log, OLD + 2..=OLD + 2);
            }
            "installed" => {
                let (store, sent) = (store_at(NEW), Snapshots::memory_only());
                let view = StateView { applied_state: applied_state(NEW), meta: store.meta(), view: store.view() };
                let sent = sent.save(&view).unwrap();
                opened.snapshots.install(&sent.meta, &sent.snapshot).unwrap();
                expected = NEW;
            }
            "cut" => open(&image).set_len(bytes.len() as u64 - 1).unwrap(),
            "flipped" => open(&image).write_at(bytes.len() as u64 / 2, &[!bytes[bytes.len() / 2]]).unwrap(),
            "file gone" => RealDisk.remove(&volume).unwrap(),
            "file cut" => open(&volume).set_len(1).unwrap(),
            _ => {}
        }
        drop(opened);
        let opened = dir.open().unwrap();
        assert_eq!(opened.applied_state.log_id, applied_state(expected).log_id, "{case}");
        assert_eq!(hash(&opened.store), hash(&store_at(expected)), "{case}");
        assert_eq!(dir.names("records"), [""; 0], "{case}");
    }
}

#[test]
fn after_a_power_cut_an_image_is_used_if_its_blob_files_are_intact() {
    for is_whole in [true, false] {
        let (disk, records) = (SimDisk::new(), Path::new("/data/member/state/records"));
        let opened = open_without_checkpoint(&disk).unwrap();
        append(&opened.log, 0..=OLD);
        write_image(&opened, OLD);
        drop(opened);
        disk.crash(0.0, 1);
        if !is_whole {
            disk.flip_bit(&records.join("0"), 20, 0).unwrap();
        }
        let opened = open_without_checkpoint(&disk).unwrap();
        assert_eq!(opened.applied_state.log_id, applied_state(OLD).log_id.filter(|_| is_whole));
        assert_eq!(hash(&opened.store) == hash(&store_at(OLD)), is_whole);
    }
}

/// A member whose files all lie on `disk`, where there is never room to open a checkpoint.
fn open_without_checkpoint(disk: &SimDisk) -> Result<Opened, Error> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let mut data_dir = DataDir::open(disk.clone(), Path::new("/data"), None)?;
    let reopen: Reopen = Box::new(|_| Err(backend::Error::NoRoom { path: "/data".into(), free: 0, needed: 1 }));
    let metrics = Arc::new(Metrics::new(&Config::for_test()));
    let options = LogOptions::in_memory(Clock::system());
    let survey = survey(&data_dir, options, None, Purpose::Rejoin)?;
    let opened = commit(survey, &mut data_dir, &Clock::system(), &metrics, reopen, |_, _, _| Ok((None, None)))?;
    Ok(Opened { data_dir: Some(data_dir), ..opened })
}

#[tokio::test]
async fn a_whole_member_that_starts_on_a_full_disk_serves_reads() {
    let disk = SimDisk::new();
    let opened = open_without_checkpoint(&disk).unwrap();
    append(&opened.log, 0..=OLD);
    let store = store_at(OLD);
    // Records of so many bytes go to a file when there is room.
    let put = pb::PutRequest { key: "long".into(), value: vec![b'v'; 3000].into(), ..pb::PutRequest::default() };
    assert!(store.apply(&Command::Put(put)).0.response.is_ok());
    opened
        .snapshots
        .save(&StateView { applied_state: applied_state(OLD), meta: store.meta(), view: store.view() })
        .unwrap();
    drop(opened);

    disk.set_faults(Faults { capacity_bytes: Some(disk.used_bytes()), ..Faults::default() });
    let opened = open_without_checkpoint(&disk).unwrap();
    let node = start(&opened).await;
    node.read_barrier().await.unwrap();
    assert_eq!(hash(node.store()), hash(&store));
    node.shutdown().await;
}

/// Flips a bit in a snapshot: one near the start is in the bucket of our own, which every start reads.
fn damage(dir: &Dir, name: &str, offset: u64) {
    let path = dir.state().join("snapshot").join(name);
    let file = RealDisk.open(&path, Open::Write).unwrap();
    let mut byte = [0];
    file.read_at(offset, &mut byte).unwrap();
    file.write_at(offset, &[byte[0] ^ 1]).unwrap();
}

/// No start went past it, although moving the file away by hand lost nothing.
#[tokio::test]
async fn a_damaged_snapshot_is_set_aside_when_the_rest_is_enough() {
    let dir = member().await;
    let opened = dir.open().unwrap();
    let store = store_at(OLD);
    let snapshot = opened
        .snapshots
        .save(&StateView { applied_state: applied_state(OLD), meta: store.meta(), view: store.view() })
        .unwrap();
    let name = snapshot.snapshot.path().file_name().unwrap().to_str().unwrap().to_owned();
    let own_bucket = {
        let bytes = fs::read(&RealDisk, snapshot.snapshot.path()).unwrap();
        bytes.windows(6).position(|part| part == b"log_id").unwrap() as u64
    };
    drop((opened, snapshot));
    damage(&dir, &name, own_bucket);
    let opened = dir.open().unwrap();
    assert_eq!(opened.applied_state.log_id, applied_state(OLD).log_id);
    assert_eq!(dir.names("snapshot"), [format!("{name}.bad")]);
    drop(opened);

    // Without a checkpoint the log alone has everything, as long as nothing of it was purged.
    let bad = dir.state().join("snapshot").join(format!("{name}.bad"));
    RealDisk.rename(&bad, &dir.state().join("snapshot").join(&name)).unwrap();
    let checkpoint = dir.state().join("checkpoint");
    let gone = dir.0.path().join("gone");
    RealDisk.rename(&checkpoint, &gone).unwrap();
    RealDisk.remove(&dir.state().join(IMAGE)).unwrap();
    let opened = dir.open().unwrap();
    assert_eq!((opened.applied_state.log_id, opened.recovered.last), (None, Some((OLD, 1))));
    drop(opened);

    // Where it is needed, the start says what is wrong with it, and leaves it where it is.
    RealDisk.rename(&bad, &dir.state().join("snapshot").join(&name)).unwrap();
    let opened = dir.open().unwrap();
    purge(&opened.log, OLD);
    drop(opened);
    RealDisk.rename(&bad, &dir.state().join("snapshot").join(&name)).unwrap();
    let refused = dir.open().map(drop).unwrap_err().to_string();
    assert!(refused.contains(&name) && refused.contains("neither checkpoint nor snapshot"), "{refused}");
    assert_eq!(dir.names("snapshot"), [name]);
}

#[test]
fn a_log_that_ends_too_early_is_a_fault_only_where_nobody_else_has_the_rest() {
    let span = Span { purged: 5, last: 10, ..Span::default() };
    let alone = AppliedState { log_id: Some(log_id(1, 11)), ..AppliedState::default() };
    assert!(span.fits(&alone).is_err() && span.fits(&applied_state(11)).is_ok());
    assert!(
        span.fits(&applied_state(10)).is_ok()
            && span.fits(&applied_state(5)).is_ok()
            && span.fits(&applied_state(4)).is_err()
    );
    let superseded = [(4, 9), (5, 9), (5, 10), (5, 11), (11, 11), (12, 11)];
    let superseded = superseded.map(|(applied, snapshot)| span.is_superseded(&applied_state(applied), snapshot));
    assert_eq!(superseded, [true, false, false, true, false, false]);
}

#[test]
fn a_slow_sync_of_the_log_is_told_in_etcds_words() {
    let config = Config::for_test();
    let options = log_options(&config, &Arc::new(Metrics::new(&config)), &Clock::system());
    let observe = options.observe_fsync.unwrap();
    assert_eq!(logged(|| observe(Duration::from_millis(900))), "");
    assert!(logged(|| observe(Duration::from_secs(2))).contains("slow fdatasync"));
}

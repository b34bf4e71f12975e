//! What a leader does for members that are away, or behind.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::network::{RPCOption, RaftNetworkFactory as _, RaftNetworkV2 as _};
use openraft::storage::{IOFlushed, RaftLogStorage as _};
use prost::Message;
use tokio::net::TcpListener;

use super::*;
use crate::raft::replication::{lazy_replication, network};

/// The way to a member at this URL, and a snapshot in this directory that it is to be sent.
async fn snapshot_for(url: String, dir: &Path) -> (network::Connection, snapshot::Snapshot) {
    let (log, recovered) = open(Arc::new(SimDisk::new()));
    let log_store = LogStore::new(log, &recovered).unwrap();
    let (identity, tcp) = (Arc::new(Identity::new(7, 8)), Arc::new(transport::Tcp));
    let peers = Peers::new(identity, tcp, None, metrics(), Clock::system(), Duration::from_millis(100));
    let member = MemberInfo { peer_urls: vec![url], ..MemberInfo::default() };
    let connection = Network(Arc::new(peers), log_store).new_client(9, &member).await;
    let snapshots = Snapshots::open(Arc::new(RealDisk), dir.to_owned()).unwrap();
    let store = Store::new();
    let applied_state = AppliedState { log_id: Some(raft_types::log_id(1, 7)), ..AppliedState::default() };
    let state = snapshot::StateView { applied_state, meta: store.meta(), view: store.view() };
    (connection, snapshots.save(&state).unwrap())
}

async fn send(connection: &mut network::Connection, snapshot: &snapshot::Snapshot) -> bool {
    let (vote, option) = (raft_types::Vote::new_committed(1, 7), RPCOption::new(Duration::from_secs(1)));
    connection.full_snapshot(vote, snapshot.clone(), std::future::pending(), option).await.is_ok()
}

/// For as long as a member was away, a leader read its whole snapshot again twice a second.
#[tokio::test]
async fn no_snapshot_is_read_for_a_member_that_is_not_there() {
    let dir = tempfile::tempdir().unwrap();
    let (mut connection, snapshot) = snapshot_for("http://127.0.0.1:1".to_owned(), dir.path()).await;
    let path = snapshot.snapshot.path().to_owned();
    std::fs::write(&path, "damaged").unwrap();
    assert!(!send(&mut connection, &snapshot).await);
    assert!(path.exists(), "whoever reads it sets it aside");
}

/// The same for as long as it had no room.
#[tokio::test]
async fn no_snapshot_is_read_again_for_a_member_that_still_has_no_room() {
    let dir = tempfile::tempdir().unwrap();
    let (url, offered) = full().await;
    let (mut connection, snapshot) = snapshot_for(url, dir.path()).await;
    let path = snapshot.snapshot.path().to_owned();
    assert!(!send(&mut connection, &snapshot).await);
    assert!(offered.load(Ordering::Relaxed) > 0);
    std::fs::write(&path, "damaged").unwrap();
    assert!(!send(&mut connection, &snapshot).await);
    assert!(path.exists(), "whoever reads it sets it aside");
}

/// A leader sent one eighteen times, 1.2 GB in all, and was refused each time.
#[tokio::test]
async fn no_snapshot_is_sent_that_the_disk_has_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let (url, offered) = full().await;
    let (mut connection, snapshot) = snapshot_for(url, dir.path()).await;
    let path = snapshot.snapshot.path().to_owned();
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    assert!(!send(&mut connection, &snapshot).await);
    assert_eq!(offered.load(Ordering::Relaxed), 0);
    assert!(!path.exists(), "it is set aside");
}

/// A member that has no room for a snapshot, and else says yes; gives its URL, and how often it was offered one.
async fn full() -> (String, Arc<AtomicU64>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let offered = Arc::<AtomicU64>::default();
    let counted = offered.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let counted = counted.clone();
            tokio::spawn(async move {
                let Ok(mut connection) = h2::server::handshake(stream).await else { return };
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    let is_offer = request.uri().path().ends_with("/Snapshot");
                    counted.fetch_add(u64::from(is_offer), Ordering::Relaxed);
                    let code = if is_offer { "8" } else { "0" };
                    let mut answer = respond.send_response(http::Response::new(()), false).unwrap();
                    // A message without any field.
                    answer.send_data(Bytes::from_static(&[0; 5]), false).unwrap();
                    answer.send_trailers(status(code)).unwrap();
                }
            });
        }
    });
    (url, offered)
}

fn status(code: &'static str) -> http::HeaderMap {
    let name = http::HeaderName::from_static("grpc-status");
    http::HeaderMap::from_iter([(name, http::HeaderValue::from_static(code))])
}

/// It counted on that, and left a member without entries that was quicker.
#[tokio::test]
async fn a_leader_knows_what_its_own_disk_has_yet_to_write() {
    const SECOND: i64 = 1_000_000_000;
    let ((log, recovered), clock) = (open(Arc::new(SimDisk::new())), Clock::system());
    let quickest = Arc::<lazy_replication::Quickest>::default();
    quickest.follow(&raft_types::Membership::new_with_defaults(vec![[1].into()], []));
    let mut log_store = LogStore::new(log.clone(), &recovered).unwrap().timed_by(quickest.disk(1), clock.clone());
    let (other, first) = (quickest.feed(2), raft_types::log_id(1, 0));
    other.sent(first, clock.now());
    clock.skew(1000 * SECOND);
    other.answered(Some(first), clock.now());
    assert!(other.rests(false, clock.now()));

    let (go_on, may_go_on) = std::sync::mpsc::sync_channel::<()>(0);
    let hold_up = move |_| {
        may_go_on.recv().ok();
    };
    log.save_vote(Bytes::new(), Box::new(hold_up));
    let entry = raft_types::Entry { log_id: first, payload: openraft::EntryPayload::Blank };
    log_store.append([entry], IOFlushed::noop()).await.unwrap();
    clock.skew(5000 * SECOND);
    assert!(!other.rests(false, clock.now()), "the log's thread is held up");
    clock.skew(-5000 * SECOND);
    drop(go_on);
    log_store::vote_for_itself(&log, 1, 1).unwrap();
    clock.skew(5000 * SECOND);
    assert!(other.rests(false, clock.now()), "it has written the entry");
}

/// The last entry that the slow member takes.
const TAKEN_MAX: u64 = 20;

/// A member that answers to entries alone, and has never more than a few; gives its URL.
async fn slow() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let Ok(mut connection) = h2::server::handshake(stream).await else { return };
                let mut unanswered = Vec::new();
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    if request.uri().path().ends_with("/Append") {
                        let answers = respond.send_response(http::Response::new(()), false).unwrap();
                        tokio::spawn(take_few(request.into_body(), answers));
                    } else {
                        unanswered.push((request, respond));
                    }
                }
            });
        }
    });
    url
}

async fn take_few(mut requests: h2::RecvStream, mut answers: h2::SendStream<Bytes>) {
    let (mut read, mut taken) = (BytesMut::new(), None::<raft_types::LogId>);
    while let Some(Ok(bytes)) = requests.data().await {
        requests.flow_control().release_capacity(bytes.len()).unwrap();
        read.extend_from_slice(&bytes);
        // Each message comes behind a byte and its length.
        while let Some([_, len @ ..]) = read.first_chunk::<5>().copied()
            && read.len() >= 5 + u32::from_be_bytes(len) as usize
        {
            read.advance(5);
            let request = peer::AppendRequest::decode(read.split_to(u32::from_be_bytes(len) as usize)).unwrap();
            let told = [request.previous.map(codec::to_id), codec::last(&request)].into_iter().flatten();
            taken = taken.max(told.filter(|id| id.index <= TAKEN_MAX).max());
            let answer = codec::appended(Ok(taken), false);
            let mut framed = BytesMut::new();
            framed.put_u8(0);
            framed.put_u32(answer.encoded_len() as u32);
            answer.encode(&mut framed).unwrap();
            if answers.send_data(framed.freeze(), false).is_err() {
                return;
            }
        }
    }
    // Whoever asked may have gone.
    answers.send_trailers(status("0")).ok();
}

/// openraft purges nothing that a member is still to be sent. One that was always behind had the leader keep all of its log, until the
/// disk was full and nobody could write any more.
#[tokio::test]
async fn the_log_does_not_grow_for_a_member_that_never_catches_up() {
    let member = node_with(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), |options| {
        options.snapshot_log_bytes = 1000;
        options.snapshot_catchup_entries = 5;
    })
    .await;
    let peer_urls = vec![slow().await];
    member.change(membership::Change::Add { peer_urls, is_learner: true }).await.unwrap();
    let purged = async {
        while member.log().state().first_index <= TAKEN_MAX {
            // Much log, and no state.
            let nothing = pb::DeleteRangeRequest { key: vec![b'k'; 500].into(), ..pb::DeleteRangeRequest::default() };
            member.propose(Command::DeleteRange(nothing)).await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), purged).await.expect("the log is purged");
    member.shutdown().await;
}

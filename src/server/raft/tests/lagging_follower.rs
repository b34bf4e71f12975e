//! Tests of how a leader treats followers that are down, out of space or slow.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kelson_store::persist::snapshot::transfer::{FORMAT, Outgoing};
use openraft::network::{RPCOption, RaftNetworkFactory as _, RaftNetworkV2 as _};
use prost::Message;
use tokio::net::TcpListener;

use super::*;
use crate::raft::network;

/// Returns a client for the peer at `url`, and a snapshot on `disk` to send to it.
async fn client_and_snapshot(url: String, disk: &SimDisk) -> (network::RaftClient, snapshot::Snapshot) {
    let (wal, recovered) = open_wal(Arc::new(SimDisk::new()));
    let log_store = LogStore::new(wal, &recovered).unwrap();
    let (identity, tcp) = (Arc::new(Identity::new(7, 8)), Arc::new(transport::dial::TcpDialer));
    let peers = Peers::new(identity, tcp, None, metrics(), Clock::system(), Duration::from_millis(100));
    let member = MemberInfo { peer_urls: vec![url], ..MemberInfo::default() };
    let client = Network(Arc::new(peers), log_store, Arc::new(Batcher::new(1))).new_client(9, &member).await;
    let snapshots = open(disk);
    let store = Store::new();
    let applied_state = AppliedState { log_id: Some(raft_types::log_id(1, 7)), ..AppliedState::default() };
    store.apply(&put("k", "v"));
    snapshots.save(&store, applied_state).unwrap();
    (client, snapshots.current().unwrap())
}

async fn send(client: &mut network::RaftClient, snapshot: &snapshot::Snapshot) -> bool {
    let (vote, option) = (raft_types::Vote::new_committed(1, 7), RPCOption::new(Duration::from_secs(1)));
    client.full_snapshot(vote, snapshot.clone(), std::future::pending(), option).await.is_ok()
}

/// Otherwise the leader reads its whole snapshot twice per second while a member is down.
#[tokio::test]
async fn snapshot_is_not_read_for_unreachable_member() {
    let disk = SimDisk::new();
    let (mut client, snapshot) = client_and_snapshot("http://127.0.0.1:1".to_owned(), &disk).await;
    let file = &snapshot.snapshot.manifest.files[0];
    disk.flip_bit(&file.path(), 30, 0).unwrap();
    assert!(!send(&mut client, &snapshot).await);
    assert!(!file.is_damaged() && !file.is_suspect().unwrap(), "a read would have marked the file");
}

/// Otherwise the leader reads its whole snapshot on every retry while the member's disk is full.
#[tokio::test]
async fn snapshot_is_not_reread_for_member_with_full_disk() {
    let disk = SimDisk::new();
    let (url, offers) = spawn_full_peer().await;
    let (mut client, snapshot) = client_and_snapshot(url, &disk).await;
    let file = &snapshot.snapshot.manifest.files[0];
    assert!(!send(&mut client, &snapshot).await);
    assert!(offers.load(Ordering::Relaxed) > 0);
    disk.flip_bit(&file.path(), 30, 0).unwrap();
    assert!(!send(&mut client, &snapshot).await);
    assert!(!file.is_damaged() && !file.is_suspect().unwrap(), "a read would have marked the file");
}

/// The follower would reject the file on every retry.
#[tokio::test]
async fn corrupt_snapshot_is_not_sent() {
    let disk = SimDisk::new();
    let (_, snapshot) = client_and_snapshot(spawn_full_peer().await.0, &disk).await;
    let file = &snapshot.snapshot.manifest.files[0];
    disk.flip_bit(&file.path(), 30, 0).unwrap();
    let outgoing = Outgoing::new(&snapshot.snapshot.manifest, &[]);
    let bytes_before_file = outgoing.bytes - file.meta().frame_bytes();
    let (reader, chunks) = network::stream_snapshot(outgoing, Default::default());
    let chunks: Vec<_> = futures_util::StreamExt::collect(chunks).await;
    assert_eq!(chunks.iter().map(|request| request.chunk.len() as u64).sum::<u64>(), bytes_before_file);
    assert!(reader.await.unwrap().is_err() && file.is_damaged(), "a repair is due");
}

/// Starts a mock peer that rejects snapshots for lack of space and accepts all other calls. Returns
/// its URL and a counter of snapshot offers.
async fn spawn_full_peer() -> (String, Arc<AtomicU64>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let offers = Arc::<AtomicU64>::default();
    let counter = offers.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let counter = counter.clone();
            tokio::spawn(async move {
                let Ok(mut server) = h2::server::handshake(stream).await else { return };
                while let Some(Ok((request, mut respond))) = server.accept().await {
                    let is_offer = request.uri().path().ends_with("/Snapshot");
                    counter.fetch_add(u64::from(is_offer), Ordering::Relaxed);
                    let code = if is_offer { "8" } else { "0" };
                    let mut response = respond.send_response(http::Response::new(()), false).unwrap();
                    let message =
                        peer::ConfirmResponse { transfer_format: FORMAT, ..Default::default() }.encode_to_vec();
                    response
                        .send_data([&[0, 0, 0, 0, message.len() as u8][..], &message].concat().into(), false)
                        .unwrap();
                    response.send_trailers(status(code)).unwrap();
                }
            });
        }
    });
    (url, offers)
}

fn status(code: &'static str) -> http::HeaderMap {
    let name = http::HeaderName::from_static("grpc-status");
    http::HeaderMap::from_iter([(name, http::HeaderValue::from_static(code))])
}

/// The last index that the slow peer acknowledges.
const ACKED_INDEX_MAX: u64 = 20;

/// Starts a mock peer that responds only to `Append` and returns its URL. Beyond `ACKED_INDEX_MAX`,
/// it stays `lag` entries behind.
async fn spawn_slow_peer(lag: u64) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let Ok(mut server) = h2::server::handshake(stream).await else { return };
                let mut pending = Vec::new();
                while let Some(Ok((request, mut respond))) = server.accept().await {
                    if request.uri().path().ends_with("/Append") {
                        let responses = respond.send_response(http::Response::new(()), false).unwrap();
                        tokio::spawn(serve_append(request.into_body(), responses, lag));
                    } else {
                        pending.push((request, respond));
                    }
                }
            });
        }
    });
    url
}

async fn serve_append(mut requests: h2::RecvStream, mut responses: h2::SendStream<Bytes>, lag: u64) {
    let (mut buffer, mut acked) = (BytesMut::new(), None::<raft_types::LogId>);
    while let Some(Ok(bytes)) = requests.data().await {
        requests.flow_control().release_capacity(bytes.len()).unwrap();
        buffer.extend_from_slice(&bytes);
        // Each gRPC message is prefixed by a flag byte and its length.
        while let Some([_, len @ ..]) = buffer.first_chunk::<5>().copied()
            && buffer.len() >= 5 + u32::from_be_bytes(len) as usize
        {
            buffer.advance(5);
            let request = peer::AppendRequest::decode(buffer.split_to(u32::from_be_bytes(len) as usize)).unwrap();
            let log_ids =
                [request.previous.map(codec::decode_log_id), codec::last_log_id(&request)].into_iter().flatten();
            acked = acked.max(log_ids.filter(|id| id.index <= ACKED_INDEX_MAX).max());
            if let Some(last) = codec::last_log_id(&request)
                && last.index.saturating_sub(lag) > ACKED_INDEX_MAX
            {
                acked = acked.max(Some(raft_types::log_id(last.leader_id.term, last.index - lag)));
            }
            let response = codec::encode_append_response(Ok(acked));
            let mut framed = BytesMut::new();
            framed.put_u8(0);
            framed.put_u32(response.encoded_len() as u32);
            response.encode(&mut framed).unwrap();
            if responses.send_data(framed.freeze(), false).is_err() {
                return;
            }
        }
    }
    // The leader may have disconnected.
    responses.send_trailers(status("0")).ok();
}

/// openraft does not purge entries that it is still replicating. A follower that never catches up
/// must not make the log fill the leader's disk.
#[tokio::test]
async fn log_is_purged_despite_permanently_lagging_follower() {
    let member = node_with(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), |options| {
        options.snapshot_log_bytes = 1000;
        options.snapshot_catchup_entries = 5;
    })
    .await;
    let peer_urls = vec![spawn_slow_peer(u64::MAX).await];
    member.change_membership(membership::Change::Add { peer_urls, is_learner: true }).await.unwrap();
    let purged = async {
        while member.storage().wal.state().first_index <= ACKED_INDEX_MAX {
            // Grow the log without growing the state.
            let no_op = pb::DeleteRangeRequest { key: vec![b'k'; 500].into(), ..pb::DeleteRangeRequest::default() };
            member.propose(Command::DeleteRange(no_op)).await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), purged).await.expect("the log is purged");
    member.shutdown().await;
}

/// On a slow link, even a member that keeps up always lacks the entries in flight.
#[tokio::test]
async fn new_voter_is_promoted_despite_entries_in_flight() {
    const IN_FLIGHT: u64 = 70;
    let configure = |options: &mut Options| options.strict_reconfig_check = false;
    let member = node_with(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), configure).await;
    let peer_urls = vec![spawn_slow_peer(IN_FLIGHT).await];
    member.change_membership(membership::Change::Add { peer_urls, is_learner: false }).await.unwrap();
    let id = member.member_ids().into_iter().find(|&id| id != member.replica.identity.member_id).unwrap();
    for _ in 0..ACKED_INDEX_MAX + IN_FLIGHT {
        member.propose(put("k", "v")).await.unwrap();
    }
    member.propose(Command::Publish(pb::Member { id, name: "new".into(), ..pb::Member::default() })).await.unwrap();
    let writer = member.clone();
    let writes = tokio::spawn(async move {
        while writer.propose(put("k", "v")).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    let is_voter = || member.replica.raft.server_metrics().borrow_watched().membership_config.voter_ids().count() == 2;
    wait_until("the promotion is in the log", is_voter).await;
    writes.abort();
    member.shutdown().await;
}

/// With the backoff in force, this many attempts would outlast `wait_until`.
#[tokio::test]
async fn handshake_ends_replication_backoff() {
    const ATTEMPTS: u64 = 150;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer_urls = vec![format!("http://{}", listener.local_addr().unwrap())];
    let attempts = Arc::<AtomicU64>::default();
    let counter = attempts.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let counter = counter.clone();
            stream.set_nodelay(true).unwrap();
            tokio::spawn(async move {
                let Ok(mut server) = h2::server::handshake(stream).await else { return };
                while let Some(Ok((request, mut respond))) = server.accept().await {
                    counter.fetch_add(u64::from(request.uri().path().ends_with("/Append")), Ordering::Relaxed);
                    respond.send_reset(h2::Reason::REFUSED_STREAM);
                }
            });
        }
    });
    let configure = |options: &mut Options| options.heartbeat_interval_ms = 5;
    let member = node_with(Arc::new(SimDisk::new()), 1, Snapshots::memory_only(), configure).await;
    member.change_membership(membership::Change::Add { peer_urls, is_learner: true }).await.unwrap();
    let has_retried = || {
        member.handle_confirm(&peer::ConfirmRequest { shown: Some(0), ..peer::ConfirmRequest::default() });
        attempts.load(Ordering::Relaxed) >= ATTEMPTS
    };
    wait_until("the leader has retried", has_retried).await;
    member.shutdown().await;
}

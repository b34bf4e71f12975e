//! Members behind relays that refuse new connections, or are slow and deeply buffered.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use test_support::member::{Member, start_all};
use test_support::wait::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::{SHORT_LOG, write_until_purged};
use crate::cluster::diverged_history::{copy_of, restore_copy};
use crate::helpers::KELSON;
use crate::helpers::clients::Connect;
use crate::helpers::processes::leader;

/// The relay in front of one member's peer port.
#[derive(Default)]
struct Relay {
    refuses: bool,
    /// Limits each connection to 50 kB/s towards the member.
    is_slow: bool,
    /// Ends each connection after this many bytes towards the member.
    bytes_max: Option<usize>,
    connections: Vec<JoinHandle<()>>,
    /// The task that owns the port.
    listener: Option<JoinHandle<()>>,
}

impl Relay {
    /// Closes all connections, now and after each accept. The member can still dial out.
    fn block(&mut self) {
        self.refuses = true;
        self.connections.drain(..).for_each(|connection| connection.abort());
    }
}

type Shared = Arc<Mutex<Relay>>;

async fn forward(mut near: TcpStream, target: String, relay: Shared) {
    let Ok(mut far) = TcpStream::connect(target).await else { return };
    [&near, &far].into_iter().for_each(|socket| socket.set_nodelay(true).unwrap());
    let ((mut near_in, mut near_out), (mut far_in, mut far_out)) = (near.split(), far.split());
    let (mut queue_in, mut queue_out) = duplex(16 << 20);
    let drain = async {
        let (mut buffer, mut total) = ([0; 8192], 0);
        while let Ok(bytes @ 1..) = queue_out.read(&mut buffer).await {
            total += bytes;
            if relay.lock().is_slow {
                tokio::time::sleep(Duration::from_micros(20) * bytes as u32).await;
            }
            let is_cut = relay.lock().bytes_max.is_some_and(|max| total > max);
            if is_cut || far_out.write_all(&buffer[..bytes]).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        _ = copy(&mut near_in, &mut queue_in) => {}
        _ = copy(&mut far_in, &mut near_out) => {}
        () = drain => {}
    }
}

async fn start_behind_relays(root: &Path, flags: &[String]) -> (Vec<Member>, Vec<Shared>) {
    let (mut members, mut relays) = (Vec::new(), Vec::new());
    for name in ["a", "b", "c"] {
        let (listener, relay) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Shared::default());
        let mut member = Member::new(KELSON, root, name).with_flags(flags).with_listen_url_kept();
        let target = member.peer_url.replace("http://", "");
        member.peer_url = format!("http://{}", listener.local_addr().unwrap());
        members.push(member);
        relays.push(relay.clone());
        let shared = relay.clone();
        let accepting = tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let mut state = relay.lock();
                if !state.refuses {
                    state.connections.push(tokio::spawn(forward(near, target.clone(), relay.clone())));
                }
            }
        });
        shared.lock().listener = Some(accepting);
    }
    start_all(&mut members).await;
    (members, relays)
}

#[tokio::test]
async fn failover_needs_no_new_connection() {
    let root = tempfile::tempdir().unwrap();
    let (mut members, relays) = start_behind_relays(root.path(), &[]).await;
    for relay in &relays {
        let is_complete = async || {
            let mut relay = relay.lock();
            relay.connections.retain(|connection| !connection.is_finished());
            relay.refuses = relay.connections.len() == 6;
            relay.refuses
        };
        until("both peers have opened three connections", is_complete).await;
    }
    members.remove(leader(&members).await).kill();
    for member in &members {
        member.client().put("key", "value").await;
    }
    // Any one connection suffices.
    for relay in &relays {
        relay.lock().connections.iter().filter(|open| !open.is_finished()).take(2).for_each(JoinHandle::abort);
    }
    for member in &members {
        member.client().put("key", "again").await;
    }
}

/// The leader authenticates the report by calling its sender, whose peer port may not be open yet.
#[tokio::test]
async fn rollback_is_reported_once_the_leader_can_reach_the_member() {
    let root = tempfile::tempdir().unwrap();
    // The member repeats its report for a time that grows with the election timeout.
    let (mut members, relays) = start_behind_relays(root.path(), &["--election-timeout=10000".to_owned()]).await;
    let first = leader(&members).await;
    let [rolled_back, other] = [1, 2].map(|offset| (first + offset) % 3);
    members[rolled_back].stop().await;
    let copy = copy_of(&members[rolled_back].data);
    members[rolled_back].restart();
    members[rolled_back].ready().await;
    members[other].kill();
    members[first].client().put("key", "value").await;
    members[rolled_back].kill();
    restore_copy(&copy, &members[rolled_back].data);

    relays[rolled_back].lock().block();
    members[rolled_back].restart();
    until("the member logs its rollback", async || members[rolled_back].log().contains("was rolled back")).await;
    // Lets the first report fail.
    tokio::time::sleep(Duration::from_millis(500)).await;
    relays[rolled_back].lock().refuses = false;
    let (code, log) = members[rolled_back].wait_for_exit().await;
    assert_eq!(code, Some(1), "{log}");
    assert!(members[first].log().contains("has lost log entries or votes"), "{}", members[first].log());
}

#[tokio::test]
async fn live_leader_keeps_its_term_until_a_majority_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let (mut members, relays) = start_behind_relays(root.path(), &["--election-timeout=50000".to_owned()]).await;
    let first = leader(&members).await;
    let relay = &relays[first];
    let [refused, other] = [1, 2].map(|offset| (first + offset) % 3);
    let term_after_put = async |member: &Member| {
        member.client().put("key", "value").await;
        member.client().status(0).await.unwrap().raft_term
    };
    let term = term_after_put(&members[other]).await;
    for _ in 0..20 {
        for relay in &relays {
            relay.lock().connections.drain(..).for_each(|connection| connection.abort());
        }
        assert_eq!(term_after_put(&members[other]).await, term, "after a reset");
    }

    // The restart separates the connections of the two followers.
    members[refused].kill();
    let kept = std::mem::take(&mut relay.lock().connections);
    members[refused].restart();
    members[refused].ready().await;
    let listener = relay.lock().listener.take().unwrap();
    listener.abort();
    assert!(listener.await.unwrap_err().is_cancelled());
    relay.lock().connections.iter().for_each(JoinHandle::abort);
    until("the redial is refused", async || members[refused].log().contains("Connection refused")).await;
    // This leaves time for several pre-votes, which change nothing that the test could wait for.
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(term_after_put(&members[other]).await, term, "one follower is refused");

    kept.iter().for_each(JoinHandle::abort);
    assert!(term_after_put(&members[other]).await > term, "both followers are refused");
}

async fn term_of(member: &Member) -> u64 {
    member.client().status(0).await.unwrap().raft_term
}

#[tokio::test]
async fn unreachable_leader_is_replaced() {
    let root = tempfile::tempdir().unwrap();
    let (members, relays) = start_behind_relays(root.path(), &["--election-timeout=1000".to_owned()]).await;
    let term = term_of(&members[0]).await;
    let first = leader(&members).await;
    relays[first].lock().block();
    for follower in [1, 2].map(|offset| &members[(first + offset) % 3]) {
        until("another term begins", async || term_of(follower).await > term).await;
        follower.client().put("key", "value").await;
    }
}

#[tokio::test]
async fn fast_election_needs_a_reachable_candidate() {
    let root = tempfile::tempdir().unwrap();
    let (mut members, relays) = start_behind_relays(root.path(), &["--election-timeout=50000".to_owned()]).await;
    let first = leader(&members).await;
    let [blocked, voter] = [1, 2].map(|offset| (first + offset) % 3);
    for relay in &relays {
        let count = || relay.lock().connections.iter().filter(|open| !open.is_finished()).count();
        until("both peers are authenticated and fully connected", async || count() >= 6).await;
    }
    // The candidate's log is now as long as the voter's.
    members[blocked].client().put("key", "value").await;
    let term = term_of(&members[voter]).await;
    relays[blocked].lock().block();
    relays[first].lock().listener.take().unwrap().abort();
    members[first].kill();
    until("the redial is refused", async || members[blocked].log().contains("Connection refused")).await;
    // This leaves time for several pre-votes, which change nothing that the test could wait for.
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(term_of(&members[voter]).await, term);

    relays[blocked].lock().refuses = false;
    members[voter].client().put("key", "again").await;
}

/// The transfer takes longer than the keepalive and append timeouts.
async fn catches_up_over_a_slow_link(needs_snapshot: bool) {
    let root = tempfile::tempdir().unwrap();
    let flags = if needs_snapshot { SHORT_LOG.map(str::to_owned).into() } else { Vec::new() };
    let (mut members, relays) = start_behind_relays(root.path(), &flags).await;
    members[2].kill();
    let mut random = vec![0; 550_000];
    getrandom::fill(&mut random).unwrap();
    let value: String = random.iter().map(|byte| char::from(byte % 128)).collect();
    members[0].client().put("large", &value).await;
    if needs_snapshot {
        write_until_purged(&members[..2]).await;
    }
    relays[2].lock().bytes_max = Some(100_000);
    members[2].restart();
    until("the leader warns", async || members.iter().any(|member| member.log().contains("keeps restarting"))).await;
    *relays[2].lock() = Relay { is_slow: true, ..Relay::default() };
    members[2].ready().await;
    until("the value has arrived", async || {
        members[2].client().get(0, "large").await.is_ok_and(|read| read.as_ref() == Some(&value))
    })
    .await;
    assert_eq!(members[2].log().contains("receiving database snapshot"), needs_snapshot);
}

#[tokio::test]
async fn entries_cross_a_slow_buffered_link() {
    catches_up_over_a_slow_link(false).await;
}

#[tokio::test]
async fn snapshot_crosses_a_slow_buffered_link() {
    catches_up_over_a_slow_link(true).await;
}

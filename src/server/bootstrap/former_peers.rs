//! Keeps a member without data from bootstrapping a second cluster beside its first. Called by
//! `embed` before anything is created; `self_heal` has its own rounds.
//!
//! `--initial-cluster` does not name the members that joined later. For the first member of a grown
//! cluster, it names no peer to ask. Those members keep calling its peer URL, however, so it
//! listens there before it bootstraps, and refuses to start if one calls.
//!
//! The refusal is recorded in the file `lost-member`, and lasts until the directory has a member. A
//! supervisor restarts the process, and the calls end as soon as the operator removes the member.
//!
//! Silence is no proof. `raft::guards::second_cluster` handles former peers that call later.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use http::{Request, StatusCode};
use hyper::body::Incoming;
use kelson_base::config::{Config, Url};
use kelson_base::proto::peer::{BarrierRequest, Envelope};
use kelson_base::tunable;
use kelson_store::storage::data_dir::{self, LOST_MEMBER};
use kelson_store::storage::fs::RealDisk;
use tokio::sync::mpsc;
use tonic::Status;

use super::Error;
use super::identity::{InitialMembers, ask_initial_members, initial_members, other_peer_urls};
use super::objection::Objection;
use super::startup_ports::{REQUEST_BYTES_MAX, StartupPorts, text_response};
use crate::api::http::peer::etcd_caller;
use crate::api::middleware::peer_stream::RequestStream;
use crate::api::router::{Handler, ResponseFuture, format_remote_addr};
use crate::raft::transport::Dial;
use crate::tls::Transports;

/// Election timeouts for which a member listens before it bootstraps a cluster. A running cluster
/// calls a missing member at least once per election timeout, and that call may need a second dial.
const LISTEN_ELECTION_TIMEOUTS: u32 = 3;
const LISTENING: &str = "listening for former peers before bootstrapping a new cluster";

/// Returns the time for which a member listens before it bootstraps a cluster.
pub(super) fn listen_time(config: &Config) -> Duration {
    Duration::from_millis(config.election_timeout_ms) * LISTEN_ELECTION_TIMEOUTS
}

/// Listens at the peer URLs of a member that is about to bootstrap a cluster, if a former peer could
/// reach it. The ports are free again afterwards.
///
/// # Errors
/// Fails if a port cannot be bound.
pub(crate) async fn listen_before_bootstrap(
    config: &Arc<Config>,
    transports: &Transports,
    dial: &Arc<dyn Dial>,
) -> Result<InitialMembers, Error> {
    let Some(evidence) = listen(config, transports).await? else { return Ok(InitialMembers::KnowNothing) };
    // The other initial members may have bootstrapped this cluster meanwhile, and added the caller.
    Ok(match ask_initial_members(config, dial).await {
        InitialMembers::KnowNothing => InitialMembers::Object(Objection::FormerPeer(record(config, evidence))),
        found => found,
    })
}

/// Like [`listen_before_bootstrap`], for a directory that was restored as a single member. An installer
/// may restore a member that has only lost its disk.
///
/// # Errors
/// Fails on an I/O error, or if a port cannot be bound.
pub(crate) async fn listen_after_restore(
    config: &Arc<Config>,
    transports: &Transports,
) -> Result<Option<Objection>, Error> {
    let Some(dir) = &config.data_dir else { return Ok(None) };
    let evidence = match data_dir::read_evidence(&RealDisk, &dir.join(LOST_MEMBER))? {
        Some(evidence) => Some(evidence),
        None => listen(config, transports).await?.map(|evidence| record(config, evidence)),
    };
    Ok(evidence.map(Objection::RestoredBesideCluster))
}

/// Returns a description of the first call of a former peer, if there is one in time.
async fn listen(config: &Arc<Config>, transports: &Transports) -> Result<Option<String>, Error> {
    if !can_be_reached(config) {
        return Ok(None);
    }
    let (calls, mut first_call) = mpsc::channel(1);
    let mut ports = StartupPorts::new(config, transports);
    ports.listen_for_peers(Arc::new(PeerPort { config: config.clone(), calls }))?;
    tracing::info!(duration = ?listen_time(config), "{LISTENING}");
    let call = tokio::time::timeout(listen_time(config), first_call.recv()).await;
    ports.close().await?;
    Ok(call.ok().flatten())
}

/// Stores `evidence` for later starts, and returns it.
fn record(config: &Config, evidence: String) -> String {
    if let Some(Err(error)) = config.data_dir.as_ref().map(|dir| data_dir::mark_lost_member(&RealDisk, dir, &evidence))
    {
        tracing::error!(%error, "cannot record the refusal; stop restarting this member until it can join");
    }
    evidence
}

/// Returns true if the member has an address that peers can have known. A port that the system picks
/// differs from start to start. A loopback listener without a configured peer URL is what trials and
/// tests use, so it is left to the guard for later calls.
pub(super) fn can_be_reached(config: &Config) -> bool {
    let has_own_url = config.initial_advertise_peer_urls != Config::default().initial_advertise_peer_urls
        || ["initial-advertise-peer-urls", "initial-cluster"].iter().any(|flag| config.settings.contains_key(flag));
    let is_reachable = |url: &Url| url.port() != Some(0) && (has_own_url || url.is_exposed());
    config.listen_peer_urls.iter().any(is_reachable) && !tunable::skips_listening()
}

/// Returns true if a call with `envelope` shows that the member of `config` had a cluster.
fn is_former_peer(config: &Config, envelope: &Envelope) -> bool {
    // The initial members call each other while they bootstrap. The handshake stops a member that
    // has served with them before (`raft::guards::history`).
    let is_initial_member =
        initial_members(config).contains_key(&envelope.from) && envelope.cluster_id == config.cluster_id();
    // As in etcd, a full member list with a new token replaces a cluster at the same addresses. The
    // flags of a lone member may instead be left over from before a restore or a change of address.
    let is_replaced = other_peer_urls(config).next().is_some()
        && envelope.cluster_id != config.cluster_id()
        && envelope.to != config.member_id();
    !envelope.is_bootstrapping && !is_initial_member && !is_replaced
}

/// Rejects every request, and describes the calls of former peers.
#[derive(Clone)]
struct PeerPort {
    config: Arc<Config>,
    calls: mpsc::Sender<String>,
}

impl PeerPort {
    fn report(&self, envelope: &Envelope, evidence: String) {
        if is_former_peer(&self.config, envelope) {
            // The first call is enough.
            self.calls.try_send(evidence).ok();
        }
    }

    async fn report_sender(&self, body: Incoming, address: &str) {
        // This type has only the envelope, with which the other requests begin too.
        let first = RequestStream::<BarrierRequest, _>::new(body, REQUEST_BYTES_MAX).next().await;
        let Some(Ok(BarrierRequest { envelope: Some(envelope) })) = first else { return };
        let Envelope { cluster_id, from, to, .. } = envelope;
        self.report(
            &envelope,
            format!("member {from:x} of cluster {cluster_id:x} called member {to:x} from {address}"),
        );
    }
}

impl Handler for PeerPort {
    fn call(&self, request: Request<Incoming>, remote_addr: Option<SocketAddr>) -> ResponseFuture {
        let (port, address) = (self.clone(), format_remote_addr(remote_addr));
        Box::pin(async move {
            let path = request.uri().path();
            match path.strip_prefix("/kelson_peer.Peer/") {
                // Makes the peer fall back to unary calls.
                Some("Talk") => return Status::unimplemented("Talk").into_http(),
                Some("Append" | "Confirm" | "Heartbeat" | "Vote") => {
                    port.report_sender(request.into_body(), &address).await;
                }
                Some(_) => {}
                None => {
                    if let Some((cluster_id, from)) = etcd_caller(&request) {
                        let evidence =
                            format!("member {from:x} of the etcd cluster {cluster_id:x} called from {address}");
                        // There is no handshake with etcd, so its initial members count too.
                        port.report(&Envelope { cluster_id, ..Envelope::default() }, evidence);
                    }
                    return text_response(StatusCode::SERVICE_UNAVAILABLE, LISTENING);
                }
            }
            Status::unavailable(LISTENING).into_http()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_of_a_running_cluster_is_a_former_peer() {
        let lone = Config::default();
        let mut listed = Config::default();
        listed.initial_cluster.insert("b".into(), Url::parse_list("http://127.0.0.1:1").unwrap());
        for (config, has_peers) in [(lone, false), (listed, true)] {
            let (cluster_id, to) = (config.cluster_id(), config.member_id());
            let later = Envelope { cluster_id, from: 99, to, ..Envelope::default() };
            let initial = initial_members(&config).into_keys().find(|id| *id != to).unwrap_or(to);
            for (case, envelope, expected) in [
                ("a member that joined later", later, true),
                ("a restored cluster", Envelope { cluster_id: 1, ..later }, true),
                ("this member was replaced once", Envelope { to: 1, ..later }, true),
                ("another token", Envelope { cluster_id: 1, to: 1, ..later }, !has_peers),
                ("an initial member", Envelope { from: initial, ..later }, false),
                ("a restore that kept its ID", Envelope { cluster_id: 1, from: initial, ..later }, true),
                ("a newcomer with wrong flags", Envelope { cluster_id: 1, is_bootstrapping: true, ..later }, false),
            ] {
                assert_eq!(is_former_peer(&config, &envelope), expected, "{case}, has_peers: {has_peers}");
            }
        }
    }

    #[test]
    fn only_a_bootstrap_that_a_former_peer_could_reach_listens() {
        const DEFAULT: &str = "http://localhost:2380";
        for (case, listen, advertise, expected) in [
            ("no flags", DEFAULT, DEFAULT, false),
            ("envtest", "http://localhost:41235", DEFAULT, false),
            ("the library", "", DEFAULT, false),
            ("a port that the system picks", "http://0.0.0.0:0", "http://127.0.0.1:0", false),
            ("kubeadm", "https://10.0.0.1:2380", "https://10.0.0.1:2380", true),
            ("a cluster on one host", "http://127.0.0.1:12380", "http://127.0.0.1:12380", true),
            ("behind a sidecar", DEFAULT, "http://a.example:2380", true),
            ("after etcdctl member update", "http://0.0.0.0:2380", DEFAULT, true),
            ("a Unix socket", "unix://a:2380", "unix://a:2380", true),
        ] {
            let config = Config {
                listen_peer_urls: Url::parse_list(listen).unwrap(),
                initial_advertise_peer_urls: Url::parse_list(advertise).unwrap(),
                ..Config::default()
            };
            assert_eq!(can_be_reached(&config), expected, "{case}");
        }
        let mut config = Config::default();
        config.settings.insert("initial-cluster", format!("default={DEFAULT}"));
        assert!(can_be_reached(&config), "the default URL, named in a cluster's flags");
    }
}

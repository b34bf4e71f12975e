//! Rogue-peer nemeses. A non-member sends Raft messages to peer ports that require no certificate,
//! or an unrelated service takes over a member's peer address.

use std::fs::File;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::lane::{Fault, Outcome, wait};
use crate::proto::kelson_peer::peer_client::PeerClient;
use crate::proto::kelson_peer::{
    AppendRequest, Ballot, Entry, Envelope, FetchRequest, LogId, MembersRequest, MembersResponse,
    TransferLeaderRequest, VoteRequest,
};
use crate::target::parent_death_wrapper;

/// Timeout of a rogue peer's request.
const DEADLINE: Duration = Duration::from_secs(2);
/// Delay between rounds of messages.
const PAUSE: Duration = Duration::from_millis(100);
/// Offsets of the forged terms from the cluster's term. The last leaves no later term for an
/// election.
const TERMS_AHEAD: [u64; 3] = [1, 1000, u64::MAX / 2];

impl Fault<'_> {
    /// Repeatedly sends forged votes, entries and leadership transfers to every member, under
    /// either an unknown ID or a real member's ID.
    pub(super) async fn inject_rogue_peer(&mut self) -> anyhow::Result<Outcome> {
        anyhow::ensure!(
            self.cluster.peer_url(0).starts_with("http://"),
            "this nemesis requires plaintext peer ports, but the cluster uses TLS"
        );
        let until = Instant::now() + Duration::from_millis(self.step.hold_ms);
        let (mut sent, mut refused) = (0, 0);
        let all: Vec<u32> = (0..self.cluster.size()).collect();
        self.windows.set_targets(self.number, &all);
        while Instant::now() < until {
            for member in &all {
                let url = self.cluster.resolved_peer_url(*member);
                let Some((mut client, known)) = fetch_membership(&url).await else { continue };
                let another = known.members.iter().map(|member| member.id).find(|id| *id != known.member_id);
                let name = another.filter(|_| self.rng.chance(0.5)).unwrap_or_else(|| self.rng.bits());
                let envelope =
                    Envelope { cluster_id: known.cluster_id, from: name, to: known.member_id, ..Envelope::default() };
                let (term, mut answers) = (self.term().await, Vec::new());
                for ahead in TERMS_AHEAD {
                    answers.extend(claim(&mut client, envelope, term + ahead).await);
                }
                if leaks_data(&mut client, envelope).await {
                    self.windows.broken(
                        "gives its data away",
                        *member,
                        format!("sent its data to an unauthenticated peer that claimed to be member {name:x}"),
                    );
                }
                sent += answers.len() as u64;
                refused += answers.iter().filter(|answer| answer.is_err()).count();
            }
            if !wait(PAUSE, &mut self.stop).await {
                break;
            }
        }
        Ok(Outcome { evidence: format!("{sent} forged peer messages, {refused} rejected"), effect: sent })
    }

    async fn term(&self) -> u64 {
        self.cluster.leader().await.map_or(1, |(_, member_status)| member_status.term)
    }

    /// Kills a member and runs an unrelated service on its peer port.
    pub(super) async fn impostor(&mut self) -> anyhow::Result<Outcome> {
        let member = self.resolve_targets().await.first().copied().context("no member to impersonate")?;
        self.cluster.kill(member)?;
        let output = self.cluster.log(member).with_extension("impostor");
        let mut words = self.cluster.namespace_prefix(member);
        words.extend(parent_death_wrapper().iter().map(|word| (*word).to_owned()));
        words.extend([
            std::env::current_exe()?.display().to_string(),
            "impostor".into(),
            self.cluster.peer_socket(member),
        ]);
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).stdin(Stdio::null()).stdout(File::create(&output)?);
        let mut impostor = command.spawn()?;
        self.hold().await;
        impostor.kill()?;
        impostor.wait()?;
        self.cluster.start(member)?;
        let refused = std::fs::read_to_string(&output)?.lines().count() as u64;
        std::fs::remove_file(&output)?;
        Ok(Outcome {
            evidence: format!("impersonated member {member} and rejected {refused} requests with 403"),
            effect: refused,
        })
    }
}

/// Connects to a member and fetches the membership, which needs no authentication. Returns `None`
/// if the member is unreachable.
async fn fetch_membership(url: &str) -> Option<(PeerClient<Channel>, MembersResponse)> {
    let endpoint = Endpoint::from_shared(url.to_owned()).ok()?;
    let mut client = PeerClient::new(endpoint.connect_timeout(DEADLINE).timeout(DEADLINE).connect().await.ok()?);
    let known = client.members(MembersRequest::default()).await.ok()?.into_inner();
    Some((client, known))
}

/// Returns true if a forged resync request yields any data. The response of an impostor has none.
async fn leaks_data(client: &mut PeerClient<Channel>, envelope: Envelope) -> bool {
    let Ok(mut parts) = client.fetch(FetchRequest { envelope: Some(envelope), index: 0, ..Default::default() }).await
    else {
        return false;
    };
    matches!(tokio::time::timeout(DEADLINE, parts.get_mut().message()).await, Ok(Ok(Some(_))))
}

/// Campaigns in `term` and claims to be its leader.
async fn claim(client: &mut PeerClient<Channel>, envelope: Envelope, term: u64) -> [Result<(), Status>; 4] {
    let (id, envelope) = (envelope.from, Some(envelope));
    let last = Some(LogId { term, index: 1 << 40 });
    let stands = Some(Ballot { term, member_id: id, committed: false });
    let leads = Some(Ballot { term, member_id: id, committed: true });
    let vote = VoteRequest { envelope, vote: stands, last, leadership_transfer: true, pre_vote: false };
    let entry = Entry { term, index: 1, kind: 0, payload: bytes::Bytes::new() };
    let append = AppendRequest {
        envelope,
        vote: leads,
        previous: None,
        committed: last,
        entries: vec![entry],
        ..Default::default()
    };
    let heartbeat = AppendRequest { entries: Vec::new(), ..append.clone() };
    let transfer = TransferLeaderRequest { envelope, from_leader: leads, to_member: id, last };
    [
        client.vote(vote).await.map(drop),
        client.heartbeat(heartbeat).await.map(drop),
        match client.append(tokio_stream::iter([append])).await {
            Ok(answers) => answers.into_inner().message().await.map(drop),
            Err(status) => Err(status),
        },
        client.transfer_leader(transfer).await.map(drop),
    ]
}

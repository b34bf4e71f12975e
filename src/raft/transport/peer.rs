//! The way to one other member, over its three connections; made by [`Peers`], which has one for each.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::Stream;
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::sync::watch as channel;
use tonic::{Code, Status};

use super::{CallError, Dial, GROUP, Links, Peers, answer_deadline};
use crate::base::clock::Clock;
use crate::metrics;
use crate::persist::raft_types::{LogId, Vote};
use crate::proto::etcdserverpb as pb;
use crate::proto::peer::{self, Envelope};
use crate::raft::Identity;
use crate::raft::guards::acks::Acks;
use crate::raft::guards::restore_digest::Origin;
use crate::raft::replication::commit_notify::Haste;
use crate::raft::replication::lazy_replication::Quickest;
use crate::raft::transport::addresses::Addresses;
use crate::raft::transport::codec::Malformed;
use crate::raft::transport::conn_stats::{Wire, Wires};
use crate::raft::transport::connection::{Answers, Ask, Line};
use crate::raft::transport::dial::dial_any;

/// How often a member is looked for anew while somebody else is where it was.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// So many heartbeat intervals a member may take to answer one. For as long a leader that has just lost its quorum may think that it has it.
const ANSWER_INTERVALS: u32 = 3;
/// Secrets that wait until a member is asked which of them is its own. A restart shows one new one, and a stranger as many as he likes.
const SHOWN_MAX: usize = 1024;
/// How often it is asked.
const QUESTION_INTERVAL: Duration = Duration::from_millis(10);
/// A heartbeat that comes so many intervals after the one before is late …
const LATE_INTERVALS: u128 = 3;
/// … and one after so many is the first after a pause, of a new leader or one without a quorum.
const LED_INTERVALS: u128 = 10;

/// The way to one other member.
pub struct Peer {
    /// Its id.
    pub id: u64,
    /// What is counted of it.
    pub metrics: Arc<metrics::peers::Peer>,
    /// Of all peers together.
    heartbeats_late: IntCounter,
    heartbeat_interval: Duration,
    /// How long it may take for what it answers from memory.
    pub answer_deadline: Duration,
    /// When the last heartbeat was sent, and one; 0 before.
    beaten_ms: AtomicU64,
    /// Who speaks to it.
    identity: Arc<Identity>,
    /// By which it knows that.
    secret: u64,
    /// By which it is known itself, once it has said so.
    proven: Mutex<Option<u64>>,
    // Guards the secrets that were shown in its name, and that it has yet to be asked about.
    shown: Mutex<Vec<u64>>,
    /// When it may be asked about them; held while it is.
    next_question: tokio::sync::Mutex<Duration>,
    /// Whether others have told of it since a membership was applied that has it.
    pub(super) is_introduced: AtomicBool,
    /// Whether nothing but others' word has named it yet.
    pub(super) is_told: AtomicBool,
    /// Whether it has said that it knows nothing of this member that this one may have forgotten.
    is_stranger: AtomicBool,
    pub(super) addresses: Arc<Addresses>,
    // Guards when somebody there refused to listen.
    refused_at: Mutex<Option<Duration>>,
    links: Option<Links>,
    clock: Clock,
    control: Line,
    entries: Line,
    files: Line,
    wires: Arc<Wires>,
    /// When it last answered, milliseconds of the clock, plus one; 0 = never.
    answered_ms: AtomicU64,
    /// Whether it is to hear of a commit at once.
    pub haste: Haste,
    /// Whether it is to get entries at once.
    pub quickest: Arc<Quickest>,
    /// Its last answer to a heartbeat, if it follows: whom, and how far it has that leader's log.
    pub followed: channel::Sender<Option<(Vote, Option<LogId>)>>,
    /// Whether the log is not to be kept for it any longer, so that it gets a snapshot.
    pub is_left_behind: AtomicBool,
    /// What all members have acknowledged.
    pub acks: Arc<Acks>,
    /// Its origin, as of the last handshake.
    origin: Mutex<Option<Origin>>,
    /// Whether it had no room for the last one.
    pub lacks_room: AtomicBool,
}

impl Peer {
    pub(super) fn new(peers: &Peers, id: u64, urls: &[String]) -> Self {
        let addresses = Arc::new(Addresses::new(urls.to_vec()));
        let metrics = Arc::new(peers.metrics.peers.peer(peers.identity.member_id, id));
        metrics.known.set(1);
        let wires = Arc::new(Wires::new(id, peers.clock.clone(), metrics.clone()));
        let line = || line(peers.dial.clone(), addresses.clone(), Some(wires.clone()), peers.links.clone());
        Self {
            id,
            metrics,
            heartbeats_late: peers.metrics.server.heartbeat_send_failures.clone(),
            heartbeat_interval: peers.heartbeat_interval,
            answer_deadline: answer_deadline(&*peers.dial),
            beaten_ms: AtomicU64::new(0),
            identity: peers.identity.clone(),
            secret: peers.secret_for(id),
            proven: Mutex::new(None),
            shown: Mutex::default(),
            next_question: tokio::sync::Mutex::default(),
            is_introduced: AtomicBool::new(false),
            is_told: AtomicBool::new(false),
            is_stranger: AtomicBool::new(false),
            control: line(),
            entries: line(),
            files: line(),
            wires,
            addresses,
            refused_at: Mutex::new(None),
            links: peers.links.clone(),
            clock: peers.clock.clone(),
            answered_ms: AtomicU64::new(0),
            haste: Haste::default(),
            quickest: peers.quickest.clone(),
            followed: channel::Sender::new(None),
            is_left_behind: AtomicBool::new(false),
            acks: peers.acks.clone(),
            origin: Mutex::new(None),
            lacks_room: AtomicBool::new(false),
        }
    }

    /// Where the membership has it.
    pub fn urls(&self) -> Arc<Vec<String>> {
        self.addresses.listed()
    }

    /// What every message begins with.
    pub fn envelope(&self) -> Option<Envelope> {
        let Identity { member_id: from, cluster_id, .. } = *self.identity;
        Some(Envelope { cluster_id, from, to: self.id, group: GROUP, secret: self.secret })
    }

    /// Whether a secret is known to be this member's.
    pub fn has_proven(&self, secret: u64) -> bool {
        *self.proven.lock() == Some(secret)
    }

    /// Asks the member itself whether a secret that was shown in its name is its own.
    ///
    /// All that are shown while it is being asked share the next question. So whoever speaks in its name without end costs it next to
    /// nothing, and does not keep it out when it was started again.
    ///
    /// # Errors
    /// It does not say.
    pub async fn prove(self: &Arc<Self>, secret: u64) -> Result<bool, CallError> {
        {
            let mut shown = self.shown.lock();
            if !shown.contains(&secret) {
                if shown.len() >= SHOWN_MAX {
                    return Ok(false);
                }
                shown.push(secret);
            }
        }
        // On its own, for others wait for the same answer, and whoever has shown this one may give up.
        let peer = self.clone();
        let asked = tokio::spawn(async move { peer.ask_whose(secret).await });
        asked.await.unwrap_or_else(|_| Err(CallError::NotSent("this member stops".to_owned())))
    }

    /// Asks about everything that was shown by now, unless somebody has asked about this secret meanwhile.
    async fn ask_whose(&self, secret: u64) -> Result<bool, CallError> {
        let mut next_question = self.next_question.lock().await;
        if self.has_proven(secret) || !self.shown.lock().contains(&secret) {
            return Ok(self.has_proven(secret));
        }
        let pause = next_question.saturating_sub(self.clock.now()).min(QUESTION_INTERVAL);
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        let shown = std::mem::take(&mut *self.shown.lock());
        let (first, others) = (shown[0], shown[1..].to_vec());
        let request =
            peer::ConfirmRequest { envelope: self.envelope(), shown: Some(first), others, ..Default::default() };
        let answer = self.control(self.answer_deadline, &request).await;
        if let Ok(answer) = &answer {
            // Before the secret is proven, so that no message is admitted without it.
            self.note_handshake(answer);
        }
        *next_question = self.clock.now() + QUESTION_INTERVAL;
        let own = match answer? {
            // Of a version that shows none; it has voted, if it has anything to say.
            peer::ConfirmResponse { is_own: None, vote, .. } => vote.map(|_| 0),
            peer::ConfirmResponse { is_own: Some(true), .. } => Some(first),
            peer::ConfirmResponse { own, .. } => Some(own).filter(|own| *own != 0),
        };
        if let Some(own) = own.filter(|own| shown.contains(own)) {
            *self.proven.lock() = Some(own);
        }
        Ok(self.has_proven(secret))
    }

    /// Makes a [handshake](crate::raft::handshake) without a secret to prove.
    pub(in crate::raft) async fn shake_hands(&self) {
        let request = peer::ConfirmRequest { envelope: self.envelope(), shown: Some(0), ..Default::default() };
        match self.control(self.answer_deadline, &request).await {
            Ok(answer) => self.note_handshake(&answer),
            Err(failure) => tracing::debug!(%failure, "no response to a handshake"),
        }
    }

    fn note_handshake(&self, answer: &peer::ConfirmResponse) {
        let origin = Origin::from_wire(&answer.origin);
        let is_news = std::mem::replace(&mut *self.origin.lock(), origin) != origin;
        if !self.has_other_origin() {
            self.acks.merge(&answer.acknowledgements);
        } else if is_news {
            tracing::error!(
                member = format!("{:x}", self.id),
                "a member was not restored from the same snapshot as this one, and its messages are rejected; restore every \
                 member from one file, with the same --bump-revision"
            );
        }
    }

    /// Its origin, as of the last handshake.
    pub fn origin(&self) -> Option<Origin> {
        *self.origin.lock()
    }

    /// Whether it and this member were restored from different snapshots.
    pub fn has_other_origin(&self) -> bool {
        self.identity.origin.get().is_some_and(|own| self.origin().is_some_and(|theirs| theirs != *own))
    }

    /// Who is in the cluster, as this member sees it.
    ///
    /// # Errors
    /// No answer.
    pub async fn members(&self, linearizable: bool, deadline: Duration) -> Result<peer::MembersResponse, CallError> {
        self.control(deadline, &members_request(linearizable)).await
    }

    /// Whether a vote that it answers may be true; see [`Identity::check_term`].
    ///
    /// # Errors
    /// [`Malformed`].
    pub fn check_term(&self, vote: Option<&peer::Ballot>) -> Result<(), Malformed> {
        self.identity.check_term(vote)
    }

    /// How long ago it last answered anything; `None` = never.
    pub fn silence(&self) -> Option<Duration> {
        let answered = self.answered_ms.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.clock.now().saturating_sub(Duration::from_millis(answered)))
    }

    /// For how long it has been connected without a break; `None` when it is not.
    pub fn connected_for(&self) -> Option<Duration> {
        self.wires.open_for().filter(|_| self.reaches() && self.hears())
    }

    /// Whether there is a connection to it. One that is killed has none at once, one that hangs has it for a while.
    pub fn is_connected(&self) -> bool {
        self.wires.open_for().is_some()
    }

    /// Notes that it answered.
    pub fn answered(&self) {
        self.answered_ms.store(self.clock.now().as_millis() as u64 + 1, Ordering::Relaxed);
    }

    /// Notes how long it took to answer what was sent at `started`.
    pub fn went_round(&self, started: Duration) {
        let took = self.clock.now().saturating_sub(started);
        self.metrics.round_trip_seconds.observe(took.as_secs_f64());
    }

    /// Notes that a heartbeat is sent, and whether that is late: then this member is overloaded, and not the other one.
    pub fn beats(&self, now: Duration) {
        let before = self.beaten_ms.swap(now.as_millis() as u64 + 1, Ordering::Relaxed);
        let pause = now.saturating_sub(Duration::from_millis(before.saturating_sub(1)));
        // After a longer one it has not led meanwhile.
        if before > 0
            && (LATE_INTERVALS..LED_INTERVALS)
                .contains(&(pause.as_millis() / self.heartbeat_interval.as_millis().max(1)))
        {
            self.heartbeats_late.inc();
            let expected = self.heartbeat_interval * 2;
            tracing::warn!(
                to = format!("{:x}", self.id),
                "heartbeat-interval" = ?self.heartbeat_interval,
                "expected-duration" = ?expected,
                "exceeded-duration" = ?pause.saturating_sub(expected),
                "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk"
            );
        }
    }

    /// How long it may take to answer a heartbeat.
    pub fn patience(&self) -> Duration {
        self.heartbeat_interval * ANSWER_INTERVALS
    }

    /// The time, for [`Peer::went_round`].
    pub fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Whether messages reach it, as far as tests have their say.
    pub fn reaches(&self) -> bool {
        self.links.as_ref().is_none_or(|links| links.is_open(self.identity.member_id, self.id))
    }

    /// Whether its answers come back, as far as tests have their say.
    pub fn hears(&self) -> bool {
        self.links.as_ref().is_none_or(|links| links.is_open(self.id, self.identity.member_id))
    }

    /// A small call, answered from memory or after one write to the disk.
    ///
    /// # Errors
    /// No answer by the deadline, or a refusal.
    pub async fn control<Q: Ask>(&self, deadline: Duration, request: &Q) -> Result<Q::Answer, CallError> {
        self.answered_in(deadline, self.control.talk(request)).await
    }

    /// A call that carries commands.
    ///
    /// # Errors
    /// As [`Peer::control`].
    pub async fn entries<Q: Ask>(&self, deadline: Duration, request: &Q) -> Result<Q::Answer, CallError> {
        self.answered_in(deadline, self.entries.ask(request)).await
    }

    /// Sends log entries for as long as there are any, once there is a connection. Whether it answers is for the caller to see.
    ///
    /// # Errors
    /// There is none by the deadline.
    pub async fn append(
        &self,
        deadline: Duration,
        requests: impl Stream<Item = peer::AppendRequest> + Send + 'static,
    ) -> Result<Answers<peer::AppendResponse>, CallError> {
        self.in_time(deadline, self.entries.exchange("Append", requests))
            .await
            .inspect_err(|failure| self.note(failure))
    }

    /// Sends a file, which may wait for the network and the other end's disk.
    ///
    /// # Errors
    /// As [`Peer::control`].
    pub async fn send_file(
        &self,
        deadline: Duration,
        parts: impl Stream<Item = peer::SnapshotRequest> + Send + 'static,
    ) -> Result<peer::SnapshotResponse, CallError> {
        let answer = async { self.files.exchange("Snapshot", parts).await?.only().await.map_err(CallError::Unknown) };
        self.answered_in(deadline, answer).await
    }

    /// The answer of a call; counts and notes it.
    async fn answered_in<A>(
        &self,
        deadline: Duration,
        answer: impl Future<Output = Result<A, CallError>>,
    ) -> Result<A, CallError> {
        let answer = self.in_time(deadline, answer).await.and_then(|answer| match self.hears() {
            true => Ok(answer),
            false => Err(CallError::Unknown(Status::deadline_exceeded("the answer is cut off"))),
        });
        match &answer {
            Ok(_) => self.answered(),
            Err(failure) => self.note(failure),
        }
        answer
    }

    async fn in_time<A>(
        &self,
        deadline: Duration,
        answer: impl Future<Output = Result<A, CallError>>,
    ) -> Result<A, CallError> {
        if !self.reaches() {
            return Err(CallError::NotSent(format!("the link to member {:x} is cut", self.id)));
        }
        if !self.identity.amnesia.is_over() {
            // Boxed: it is seldom, and would make every call's future larger.
            let asked = Box::pin(tokio::time::timeout(deadline, self.ask_for_past())).await;
            asked.unwrap_or_else(|_| {
                Err(CallError::NotSent(format!("member {:x} does not say whom it knows", self.id)))
            })?;
        }
        tokio::time::timeout(deadline, answer).await.unwrap_or_else(|_| {
            Err(CallError::Unknown(Status::deadline_exceeded(format!(
                "member {:x} did not answer within {deadline:?}",
                self.id
            ))))
        })
    }

    /// Asks it, before anything else is said, whether it remembers this member; see [`crate::raft::amnesia`]. Whatever it says itself is
    /// not listened to before either, for it takes a call to find out that it is who it says ([`Peer::prove`]).
    async fn ask_for_past(&self) -> Result<(), CallError> {
        let Identity { member_id: me, cluster_id, amnesia, .. } = &*self.identity;
        if !self.is_stranger.load(Ordering::Acquire) {
            let answer = self.control.ask(&members_request(false)).await?;
            // Whoever else is there refuses to listen.
            let is_itself = (answer.cluster_id, answer.member_id) == (*cluster_id, self.id);
            let is_me = |member: &pb::Member| member.id == *me && !member.name.is_empty();
            if is_itself && answer.members.iter().any(is_me) {
                amnesia.note(self.id);
            }
            self.is_stranger.store(is_itself, Ordering::Release);
        }
        match amnesia.noted() {
            Some(other) => Err(CallError::NotSent(format!("member {other:x} remembers what this one has forgotten"))),
            None => Ok(()),
        }
    }

    /// Counts a message that got lost, and says who does not listen.
    pub fn note(&self, failure: &CallError) {
        if failure.is_the_ways() {
            self.metrics.sent_failures.inc();
        }
        if let CallError::Unknown(status) = failure
            && status.code() == Code::FailedPrecondition
            && self.look_again()
        {
            let (member, reason) = (format!("{:x}", self.id), status.message());
            tracing::warn!(member, urls = self.urls().join(","), reason, "a member refuses to listen to this one");
        }
    }

    /// Lets go of the connections, once in a while: most often another member has come to be where this one was, which is at another of
    /// its URLs by now, or where its name leads now. That other one would answer for as long as it runs.
    fn look_again(&self) -> bool {
        let now = self.clock.now();
        {
            let mut refused_at = self.refused_at.lock();
            if refused_at.is_some_and(|last| now.saturating_sub(last) < LOOK_INTERVAL) {
                return false;
            }
            *refused_at = Some(now);
        }
        self.addresses.miss();
        [&self.control, &self.entries, &self.files].into_iter().for_each(Line::hang_up);
        true
    }
}

/// A connection to whatever is at these addresses when it is made.
fn line(dial: Arc<dyn Dial>, addresses: Arc<Addresses>, wires: Option<Arc<Wires>>, links: Option<Links>) -> Line {
    Line::new(Box::new(move || {
        let (dial, urls, wires) = (dial.clone(), addresses.to_try(), wires.clone());
        let are_new = links.as_ref().is_some_and(|links| links.are_new.load(Ordering::Relaxed));
        Box::pin(async move {
            let io = dial_any(&*dial, &urls).await.map_err(|error| {
                if !are_new {
                    tracing::warn!(%error, "no connection to a member");
                }
                error.to_string()
            })?;
            Ok(Wire::new(io, wires))
        })
    }))
}

/// Who is in the cluster that one of `urls` belongs to; for a member that knows nothing else of it. A linearizable answer
/// takes an election timeout when there is no leader.
///
/// # Errors
/// Nobody answers there, or what answers is no member.
pub async fn ask_members(
    dial: Arc<dyn Dial>,
    urls: Vec<String>,
    linearizable: bool,
    deadline: Duration,
) -> Result<peer::MembersResponse, CallError> {
    // Who asks so expects that nobody may be there, and says himself when that matters.
    let unwarned = Links::default();
    unwarned.set_new(true);
    let line = line(dial, Arc::new(Addresses::new(urls)), None, Some(unwarned));
    let request = members_request(linearizable);
    tokio::time::timeout(deadline, line.ask(&request)).await.unwrap_or_else(|_| {
        Err(CallError::Unknown(Status::deadline_exceeded(format!("no answer within {deadline:?}"))))
    })
}

/// A connection to the member behind `urls`, for one that does not take part yet.
pub fn line_to(dial: Arc<dyn Dial>, urls: Vec<String>) -> Line {
    line(dial, Arc::new(Addresses::new(urls)), None, None)
}

/// Of nobody in particular: who asks may know nothing of the cluster yet, or be of it no more.
fn members_request(linearizable: bool) -> peer::MembersRequest {
    peer::MembersRequest { envelope: Some(Envelope { group: GROUP, ..Envelope::default() }), linearizable }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use bytes::Bytes;
    use futures_util::future::join_all;
    use h2::server::SendResponse;
    use http::{HeaderMap, HeaderValue};
    use prost::Message;
    use tokio::io::{DuplexStream, duplex};

    use super::*;
    use crate::config::Url;
    use crate::persist::raft_types::MemberInfo;
    use crate::raft::transport::connection::framed;
    use crate::raft::transport::dial::ANSWER_DEADLINE_MIN;
    use crate::raft::transport::tests::peers;
    use crate::raft::transport::{Dialled, Io, Tcp};

    /// Answers every request with a message without fields, and this code.
    async fn answer_all(far: DuplexStream, code: &'static str) {
        answer_all_with(far, Bytes::from_static(&[0; 5]), code).await;
    }

    /// A member of a former version.
    async fn answer_all_with(far: DuplexStream, message: Bytes, code: &'static str) {
        let mut connection = h2::server::handshake(far).await.unwrap();
        while let Some(Ok((request, respond))) = connection.accept().await {
            match request.uri().path().ends_with("/Talk") {
                true => know_nothing_of(respond),
                false => answer(respond, message.clone(), code),
            }
        }
    }

    fn know_nothing_of(mut respond: SendResponse<Bytes>) {
        let unknown = http::Response::builder().header("grpc-status", "12").body(()).unwrap();
        respond.send_response(unknown, true).unwrap();
    }

    fn answer(mut respond: SendResponse<Bytes>, message: Bytes, code: &'static str) {
        let mut body = respond.send_response(http::Response::new(()), false).unwrap();
        body.send_data(message, false).unwrap();
        let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from_static(code))]);
        body.send_trailers(trailers).unwrap();
    }

    /// Leads to somebody else at first, as a name does for a while that had been another member's.
    #[derive(Default)]
    struct Astray(AtomicUsize);

    impl Dial for Astray {
        fn dial<'a>(&'a self, _: &'a Url) -> Dialled<'a> {
            let (near, far) = duplex(1 << 16);
            let is_first = self.0.fetch_add(1, Ordering::Relaxed) == 0;
            tokio::spawn(answer_all(far, if is_first { "9" } else { "0" }));
            Box::pin(async move { Ok(Box::new(near) as Box<dyn Io>) })
        }
    }

    /// Its connection was kept for as long as the other one ran.
    #[tokio::test]
    async fn a_member_in_whose_place_somebody_else_is_found_is_looked_for_anew() {
        let peers = peers(Astray::default());
        let member =
            peers.peer(2, &MemberInfo { peer_urls: vec!["http://127.0.0.1:1".into()], ..MemberInfo::default() });
        let request = peer::ConfirmRequest::default();
        let ask = || member.control(Duration::from_secs(60), &request);
        let refused = ask().await.unwrap_err();
        assert!(matches!(refused, CallError::Unknown(status) if status.code() == Code::FailedPrecondition));
        assert!(ask().await.is_ok());
    }

    /// On the other side of the world.
    struct Far;

    impl Dial for Far {
        fn dial<'a>(&'a self, _: &'a Url) -> Dialled<'a> {
            let (near, far) = duplex(1 << 16);
            tokio::spawn(async move {
                tokio::time::sleep(ANSWER_DEADLINE_MIN * 3 / 2).await;
                answer_all(far, "0").await;
            });
            Box::pin(async move { Ok(Box::new(near) as Box<dyn Io>) })
        }

        fn election_timeout(&self) -> Duration {
            Duration::from_secs(1000)
        }
    }

    /// Whatever the operator had set, an answer that took more than half a second came too late, so that nobody listened to anybody.
    #[tokio::test]
    async fn members_may_be_as_far_away_as_the_election_timeout_says() {
        let peers = peers(Far);
        let member =
            peers.peer(2, &MemberInfo { peer_urls: vec!["http://127.0.0.1:1".into()], ..MemberInfo::default() });
        assert!(matches!(member.prove(7).await, Ok(false)), "it has answered, though it knows nothing of that secret");
        assert_eq!(answer_deadline(&Tcp), ANSWER_DEADLINE_MIN);
    }

    /// Whoever is at port 1 says that a leader has confirmed a list without member 1, and everybody else that it is in there.
    struct Lists;

    impl Dial for Lists {
        fn dial<'a>(&'a self, url: &'a Url) -> Dialled<'a> {
            let (near, far) = duplex(1 << 16);
            let itself = pb::Member { id: 1, ..pb::Member::default() };
            let members = if url.port() == Some(1) { Vec::new() } else { vec![itself] };
            let list =
                peer::MembersResponse { cluster_id: 1, members, confirmed: true, ..peer::MembersResponse::default() };
            tokio::spawn(answer_all_with(far, framed(&list), "0"));
            Box::pin(async move { Ok(Box::new(near) as Box<dyn Io>) })
        }
    }

    /// Whoever was at the address of one that was down made up others, all of whom said so.
    #[tokio::test]
    async fn only_members_that_the_log_names_have_a_say_in_who_was_removed() {
        let peers = peers(Lists);
        let at = |port: u16| vec![format!("http://127.0.0.1:{port}")];
        let list = |id, port| peers.peer(id, &MemberInfo { peer_urls: at(port), ..MemberInfo::default() });
        let _others = [list(2, 2), list(3, 1)];
        (100..110).for_each(|id| peers.introduce(id, at(1), true));
        peers.ask_for_belonging(Duration::from_secs(60)).await;
        assert!(!peers.have_expelled());
        let _most = list(4, 1);
        peers.ask_for_belonging(Duration::from_secs(60)).await;
        assert!(peers.have_expelled());
    }

    /// One that was removed while it waited for its first snapshot stayed for ever.
    #[tokio::test]
    async fn a_new_member_believes_those_of_whom_it_has_heard_unless_one_of_them_knows_it() {
        for (port_of_last, is_removed) in [(2, false), (1, true)] {
            let peers = peers(Lists);
            for (id, port) in [(2, 1), (3, 1), (4, 1), (5, port_of_last)] {
                peers.introduce(id, vec![format!("http://127.0.0.1:{port}")], true);
            }
            peers.ask_for_belonging(Duration::from_secs(60)).await;
            assert_eq!(peers.have_expelled(), is_removed);
        }
    }

    const SECRET: u64 = 7;

    /// A member with that secret, which counts how often it is asked.
    struct Itself(Arc<AtomicUsize>);

    impl Dial for Itself {
        fn dial<'a>(&'a self, _: &'a Url) -> Dialled<'a> {
            let ((near, far), questions) = (duplex(1 << 16), self.0.clone());
            tokio::spawn(async move {
                let mut connection = h2::server::handshake(far).await.unwrap();
                while let Some(Ok((request, respond))) = connection.accept().await {
                    if request.uri().path().ends_with("/Talk") {
                        know_nothing_of(respond);
                        continue;
                    }
                    questions.fetch_add(1, Ordering::Relaxed);
                    tokio::spawn(async move {
                        let asked = request.into_body().data().await.unwrap().unwrap();
                        let asked = peer::ConfirmRequest::decode(&asked[5..]).unwrap();
                        let own = if asked.others.contains(&SECRET) { SECRET } else { 0 };
                        let is_own = Some(asked.shown == Some(SECRET));
                        answer(respond, framed(&peer::ConfirmResponse { is_own, own, ..Default::default() }), "0");
                    });
                }
            });
            Box::pin(async move { Ok(Box::new(near) as Box<dyn Io>) })
        }

        fn election_timeout(&self) -> Duration {
            Duration::from_secs(120)
        }
    }

    /// It was asked about each of them. Whoever spoke in its name without end had it answer as often, or kept it out when it was started
    /// again.
    #[tokio::test]
    async fn a_member_is_asked_once_about_all_secrets_that_strangers_have_shown() {
        let questions = Arc::<AtomicUsize>::default();
        let peers = peers(Itself(questions.clone()));
        let member =
            peers.peer(2, &MemberInfo { peer_urls: vec!["http://127.0.0.1:1".into()], ..MemberInfo::default() });
        let strangers = join_all((100..120).map(|secret| member.prove(secret)));
        let (strangers, own) = tokio::join!(strangers, member.prove(SECRET));
        assert!(strangers.iter().all(|proof| matches!(proof, Ok(false))), "{strangers:?}");
        assert!(matches!(own, Ok(true)), "{own:?}");
        assert_eq!(questions.load(Ordering::Relaxed), 1);
        assert!(matches!(member.prove(SECRET + 1).await, Ok(false)));
        assert!(member.has_proven(SECRET));
    }
}

//! A real cluster in a test: in milliseconds, in memory, on free ports, gone with the test.
//!
//! ```
//! use kelson::testing::Cluster;
//!
//! #[tokio::test]
//! # async fn hidden() {}
//! async fn a_write_outlasts_its_member() -> Result<(), Box<dyn std::error::Error>> {
//!     let mut cluster = Cluster::start(3).await?;
//!     let client = cluster.client();
//!     client.put("greeting", "hello").await?;
//!
//!     cluster.kill(cluster.leader().await).await;
//!     assert_eq!(client.get("greeting").await?.unwrap().value, "hello");
//!     Ok(())
//! }
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
//! #     .block_on(a_write_outlasts_its_member()).unwrap();
//! ```
//!
//! - **No tokio in your tests?** [`blocking::Cluster`] has the same calls without `async`.
//! - **Another client?** [`Cluster::endpoints`] are URLs that every client of etcd takes.
//! - **One member?** `Cluster::start(1)`. Tests may run in parallel: each has members of its own.
//! - **One cluster for many tests?** Keep it in a `static`, such as a [`tokio::sync::OnceCell`]: each test may have a runtime of its own.
//! - **Other settings?** [`Cluster::builder`]; the flags of `kelson --help` are fields of [`Config`](crate::Config).
//!
//! # Faults
//!
//! Members are called by number, from 0. `restart` brings back a member that was killed or stopped.
//!
//! | what | by |
//! |---|---|
//! | a crash | [`kill`](Cluster::kill), [`restart`](Cluster::restart), [`restart_all`](Cluster::restart_all) |
//! | a member that hangs | [`pause`](Cluster::pause), [`resume`](Cluster::resume) |
//! | a broken network | [`partition`](Cluster::partition), [`cut`](Cluster::cut), [`heal`](Cluster::heal) |
//! | a clock that is wrong | [`skew`](Cluster::skew) |
//! | members that come and go | [`add_member`](Cluster::add_member), [`remove_member`](Cluster::remove_member), [`stop`](Cluster::stop) |
//!
//! A lease that runs out needs no waiting, for the leader's clock says when:
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
//! # use std::time::Duration;
//! # let cluster = kelson::testing::Cluster::start(1).await?;
//! let client = cluster.client();
//! let lease = client.grant(Duration::from_secs(60)).await?;
//! client.put_leased("session", "mine", lease).await?;
//! let mut watch = client.watch("session").await?;
//! cluster.skew(cluster.leader().await, Duration::from_secs(120));
//! assert_eq!(watch.next().await?.value, None); // deleted
//! # Ok(())
//! # })
//! # }
//! ```
//!
//! # What is real
//!
//! Members meet over gRPC on ports of 127.0.0.1; what they tell each other and write is what members in processes of their
//! own do. One in memory has a disk all the same, which loses what was not synced when the member is killed. So a member that
//! is killed and started again has its votes and its log as of the last sync, as after a power cut, and never more.
//!
//! Some of it is in files all the same, in the system's directory for temporary ones. They go with the cluster, and after a test process that
//! was killed when the next cluster starts.

pub mod blocking;
mod builder;
mod member;
mod port;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::{join_all, select_all, try_join_all};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use builder::Builder;
pub use member::Member;
pub use port::Port;

use crate::client::{Client, Route};
use crate::config::ClusterState;
use crate::embed::{self, Server};
use crate::proto::etcdserverpb as pb;
use crate::raft::membership::{self, Change, ChangeError};
use crate::raft::transport::Links;
use crate::storage::temp_dir::ScratchDir;

/// How often something that is waited for is looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Longer than anything that is waited for takes on a busy machine; only a test that fails waits for it.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A member that nobody resumes stands still for so long.
const PAUSE_MAX: Duration = Duration::from_secs(120);

/// After so many election timeouts the members of a cluster that is well have been connected for long enough.
const RECONFIG_ELECTION_TIMEOUTS: u32 = 60;

/// How many election timeouts a member that is stopped looks for somebody to lead after it: on a busy machine it takes long.
const TRANSFER_ELECTION_TIMEOUTS: u32 = 10;

/// Files that a process of tests may have open, if the system permits: a member has some 20, with its connections, and runners start a test
/// on each core.
const OPEN_FILES_TARGET: u64 = 16 << 10;

/// Why a cluster or a member of it could not start, or the membership not be changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A directory or a port could not be had.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// A member did not start.
    #[error("{name}: {error}")]
    Member {
        /// Which.
        name: String,
        /// Why not.
        error: embed::Error,
    },
    /// There are members' data in the directory that was given.
    #[error("{} belongs to another cluster, whose members had other addresses: choose a new directory", .0.display())]
    Kept(PathBuf),
    /// The membership was not changed, or perhaps.
    #[error(transparent)]
    Change(#[from] ChangeError),
}

/// What all members have come to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State {
    /// The newest revision.
    pub revision: i64,
    /// `HashKV` of everything up to it.
    pub hash: u32,
}

/// Members that were started again.
#[doc(hidden)]
pub struct RestartedMembers(Vec<(usize, Server)>);

/// Members of one cluster in this process. They are called by the order in which they were made, from 0; a member that
/// was removed keeps its number. Dropping the cluster ends them all.
pub struct Cluster {
    members: Vec<Member>,
    builder: Builder,
    links: Links,
    /// Where the calls of its own clients go.
    route: Route,
    /// Enters what survives of unsynced bytes; counts the kills.
    kills: u64,
    // Dropped last: the members' directories are in it.
    directory: ScratchDir,
}

impl Cluster {
    /// A cluster of `size` members in memory that have a leader and answer. Its elections are faster than etcd's
    /// defaults: see [`Builder`] for other settings.
    ///
    /// # Errors
    /// [`Error`]; nothing is left running.
    pub async fn start(size: usize) -> Result<Self, Error> {
        Self::builder().members(size).start().await
    }

    /// A cluster with other settings.
    pub fn builder() -> Builder {
        Builder::default()
    }

    async fn from_builder(builder: Builder) -> Result<Self, Error> {
        raise_files_limit();
        let directory = ScratchDir::create()?;
        let links = Links::default();
        let mut members = Vec::new();
        for index in 0..builder.size {
            members.push(Member::new(&builder, index, directory.path())?);
        }
        let initial_cluster = members.iter().map(Member::initial_cluster_entry).collect();
        if !builder.is_as_configured {
            for member in &mut members {
                member.set_initial_cluster(&initial_cluster, ClusterState::New);
            }
        }
        // One of several processes may wait for the others for long, and says so.
        links.set_quiet(!builder.is_as_configured);
        try_join_all(members.iter_mut().map(|member| member.start(&links))).await?;
        links.set_quiet(false);
        let cluster = Self { members, builder, links, route: Route::default(), kills: 0, directory };
        cluster.reroute();
        Ok(cluster)
    }

    /// How many members there have been.
    pub fn size(&self) -> usize {
        self.members.len()
    }

    /// A member.
    ///
    /// # Panics
    /// When there is none of that number, here and in every call that takes one.
    pub fn member(&self, index: usize) -> &Member {
        &self.members[index]
    }

    /// A client of whichever member can serve: one that is killed, paused or cut off from most others is left for another. A
    /// call that is under way just then fails, as it would with any client; a watch goes on and misses nothing.
    pub fn client(&self) -> Client {
        Client::with_route(self.route.clone())
    }

    /// Leads the cluster's clients to the member that reaches the most others, of several the first.
    fn reroute(&self) {
        let running = || self.members.iter().filter(|member| member.is_running());
        let reachable_count = |from: &Member| {
            let is_open =
                |to: &&Member| self.links.is_open(from.id(), to.id()) && self.links.is_open(to.id(), from.id());
            running().filter(|member| !member.is_paused()).filter(is_open).count()
        };
        // Of equals the last is taken. Where all stand still one is waited for, which goes on by itself some time.
        let best = running().rev().max_by_key(|member| (!member.is_paused(), reachable_count(member)));
        self.route.set(best.and_then(Member::channel_pool));
    }

    /// The numbers of the members that run.
    pub fn running(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|&index| self.members[index].is_running()).collect()
    }

    /// Client URLs of all members that were not removed, whether they run or not: a member that is started again has the
    /// ports that it had.
    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().filter(|member| !member.is_removed()).map(|member| member.endpoint().to_owned()).collect()
    }

    /// Who leads among the members that run and are not paused.
    ///
    /// # Panics
    /// When nobody comes to lead within a minute.
    pub async fn leader(&self) -> usize {
        let all: Vec<usize> = (0..self.members.len()).collect();
        self.leader_among(&all).await
    }

    /// As [`Cluster::leader`], among these; for when some are cut off. An old leader counts until it has noticed, for an
    /// election timeout at most, so that a test names those who can elect a new one.
    ///
    /// # Panics
    /// When none of them comes to lead within a minute.
    pub async fn leader_among(&self, indexes: &[usize]) -> usize {
        let waiting = async {
            loop {
                let leaders = indexes.iter().filter_map(|&index| Some((self.members[index].leader_term()?, index)));
                if let Some((_, index)) = leaders.max() {
                    return index;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, waiting)
            .await
            .unwrap_or_else(|_| panic!("timed out waiting for a leader among {indexes:?}"))
    }

    /// Lets messages pass only between members of the same group. Who is named in none of them reaches nobody.
    pub fn partition(&self, groups: &[&[usize]]) {
        self.links.heal();
        let group_of = |index| groups.iter().position(|group| group.contains(&index));
        for from in 0..self.members.len() {
            for to in (0..self.members.len()).filter(|&to| to != from) {
                if group_of(from).is_none() || group_of(from) != group_of(to) {
                    self.links.cut(self.members[from].id(), self.members[to].id());
                }
            }
        }
        self.reroute();
    }

    /// Lets no message of one member reach another any more; those of the other way pass, though without an answer to
    /// them, for an answer is a message too.
    pub fn cut(&self, from: usize, to: usize) {
        self.links.cut(self.members[from].id(), self.members[to].id());
        self.reroute();
    }

    /// Whether messages of one member may reach another: neither [`Cluster::cut`] nor [`Cluster::partition`] keeps them back.
    pub fn is_open(&self, from: usize, to: usize) -> bool {
        self.links.is_open(self.members[from].id(), self.members[to].id())
    }

    /// Lets every message pass again.
    pub fn heal(&self) {
        self.links.heal();
        self.reroute();
    }

    /// Ends a member as a power cut does: nothing is flushed, drained or told, and a disk in memory keeps of what was not
    /// synced only what chance leaves there, the same at every run. Nothing to do if it does not run.
    pub async fn kill(&mut self, index: usize) {
        self.kills += 1;
        let seed = self.builder.seed.wrapping_add(self.kills);
        self.members[index].kill(seed).await;
        self.reroute();
    }

    /// Starts a member that was killed or stopped, on its disk and its ports; one that runs is killed first. Returns when
    /// it answers, which takes a quorum of members that run and reach it.
    ///
    /// # Errors
    /// [`Error::Member`].
    pub async fn restart(&mut self, index: usize) -> Result<(), Error> {
        self.restart_all(&[index]).await
    }

    /// Starts several members at once, for when they are a quorum only together; otherwise as [`Cluster::restart`].
    ///
    /// # Errors
    /// [`Error::Member`].
    pub async fn restart_all(&mut self, indexes: &[usize]) -> Result<(), Error> {
        let started = self.begin_restart(indexes).await.await?;
        self.end_restart(started);
        Ok(())
    }

    /// As [`Cluster::restart_all`], but the cluster can be used while the members start: what comes of it is for
    /// [`Cluster::end_restart`]. Dropped before, it leaves them as if they had been killed.
    #[doc(hidden)]
    pub async fn begin_restart(
        &mut self,
        indexes: &[usize],
    ) -> impl Future<Output = Result<RestartedMembers, Error>> + use<> {
        for &index in indexes {
            self.kill(index).await;
        }
        let links = &self.links;
        let selected = self.members.iter_mut().enumerate().filter(|(index, _)| indexes.contains(index));
        let starting: Vec<_> = selected
            .map(|(index, member)| {
                let starting = member.start_server(links);
                async move { Ok::<_, Error>((index, starting.await?)) }
            })
            .collect();
        async move { try_join_all(starting).await.map(RestartedMembers) }
    }

    /// Lets members serve that have started.
    #[doc(hidden)]
    pub fn end_restart(&mut self, started: RestartedMembers) {
        for (index, server) in started.0 {
            self.members[index].attach_server(server);
        }
        self.reroute();
    }

    /// Stops a member in an orderly way, as SIGTERM does: one that leads gives the leadership to another first.
    /// [`Cluster::restart`] starts it again. Nothing to do if it does not run.
    pub async fn stop(&mut self, index: usize) {
        if let Some(server) = self.members[index].take_server() {
            server.transfer_leadership(server.node().election_timeout() * TRANSFER_ELECTION_TIMEOUTS).await;
            server.stop().await;
        }
        self.reroute();
    }

    /// Holds a member still as SIGSTOP does: its sockets stay open and it does nothing, until it is resumed, killed or
    /// dropped, or two minutes have passed. Nothing to do if it does not run.
    pub async fn pause(&mut self, index: usize) {
        self.members[index].pause(PAUSE_MAX).await;
        self.reroute();
    }

    /// Lets a paused member go on.
    pub fn resume(&mut self, index: usize) {
        self.members[index].resume();
        self.reroute();
    }

    /// Turns a member's clock forward, and so shortens the leases if it leads; until it is started again.
    pub fn skew(&self, index: usize, offset: Duration) {
        self.members[index].skew(offset);
    }

    /// Makes a member write its snapshot file and purge its log behind it, which it otherwise does when the log is long.
    ///
    /// # Panics
    /// When the member does not run or has failed.
    pub async fn snapshot(&self, index: usize) {
        let node = self.members[index].server().node().clone();
        node.snapshot_now().await.expect("a running member accepts a snapshot request");
    }

    /// Adds a member with a vote and starts it; returns its number once it answers.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn add_member(&mut self) -> Result<usize, Error> {
        self.add(false).await
    }

    /// Adds a member without a vote and starts it; returns its number once it answers.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn add_learner(&mut self) -> Result<usize, Error> {
        self.add(true).await
    }

    async fn add(&mut self, is_learner: bool) -> Result<usize, Error> {
        let index = self.members.len();
        let mut member = Member::new(&self.builder, index, self.directory.path())?;
        let leader = self.leader().await;
        self.change_membership(leader, Change::Add { peer_urls: vec![member.peer_url().to_string()], is_learner })
            .await?;
        let existing = self.members.iter().filter(|member| !member.is_removed());
        let initial_cluster = existing.chain([&member]).map(Member::initial_cluster_entry).collect();
        member.set_initial_cluster(&initial_cluster, ClusterState::Existing);
        member.start(&self.links).await?;
        self.members.push(member);
        self.reroute();
        Ok(index)
    }

    /// Gives a member another address for the others, as an operator does: the cluster is told by `by`, then the member is started there.
    ///
    /// # Errors
    /// [`Error`].
    #[doc(hidden)]
    pub async fn relocate(&mut self, index: usize, via: usize) -> Result<(), Error> {
        let url = self.members[index].relocate()?;
        self.change_membership(via, Change::Update { id: self.members[index].id(), peer_urls: vec![url] }).await?;
        self.restart(index).await
    }

    /// Changes the membership; a cluster that is too young for that, as etcd sees it, is given the time.
    async fn change_membership(&self, via: usize, change: Change) -> Result<(), ChangeError> {
        let node = self.members[via].server().node();
        let deadline = tokio::time::Instant::now() + node.election_timeout() * RECONFIG_ELECTION_TIMEOUTS;
        loop {
            match node.change_membership(change.clone()).await {
                Err(ChangeError::Refused(membership::Error::Unhealthy)) if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL * 10).await;
                }
                result => return result.map(drop),
            }
        }
    }

    /// Returns when all members that run have been connected to each other for as long as etcd's rules ask of those who
    /// decide on another member. Never, if one does not run.
    pub async fn await_connections(&self) {
        while !self
            .members
            .iter()
            .filter(|member| member.is_running())
            .all(|member| member.server().node().is_fully_connected())
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Removes a member from the cluster and ends it.
    ///
    /// # Errors
    /// [`Error::Change`]; the member runs on then.
    pub async fn remove_member(&mut self, index: usize) -> Result<(), Error> {
        let others: Vec<usize> = self.running().into_iter().filter(|&other| other != index).collect();
        let via = others.into_iter().find(|&other| !self.members[other].is_paused()).unwrap_or(index);
        self.change_membership(via, Change::Remove(self.members[index].id())).await?;
        self.members[index].remove().await;
        self.reroute();
        Ok(())
    }

    /// Waits until all members that run hold the same revisions, and says which.
    ///
    /// # Panics
    /// When they do not come to agree within a minute, with what each holds.
    pub async fn await_same_state(&self) -> State {
        let mut last = Vec::new();
        let waiting = async {
            loop {
                let states = join_all(self.members.iter().filter_map(Member::state)).await;
                if let Some(first) = states.first().copied().flatten()
                    && states.iter().all(|state| *state == Some(first))
                {
                    return first;
                }
                last = states;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        match tokio::time::timeout(WAIT_TIMEOUT, waiting).await {
            Ok(state) => state,
            Err(_) => panic!("the running members did not converge: {last:?}"),
        }
    }

    /// The members as those that run know them; empty if none does.
    pub fn membership(&self) -> Vec<pb::Member> {
        let running = self.members.iter().find(|member| member.is_running());
        running.map(|member| member.server().node().members()).unwrap_or_default()
    }

    /// Returns when a member has failed by itself, with its name and the reason; never if none runs.
    pub async fn failed(&self) -> String {
        self.first_failed().await.1
    }

    /// The same, with the member's number.
    pub async fn first_failed(&self) -> (usize, String) {
        let running = self.members.iter().enumerate().filter(|(_, member)| member.is_running());
        let failures: Vec<_> = running
            .map(|(index, member)| {
                Box::pin(async move { (index, format!("{}: {}", member.name(), member.server().failed().await)) })
            })
            .collect();
        if failures.is_empty() {
            return std::future::pending().await;
        }
        select_all(failures).await.0
    }

    /// Ends a member that has failed because a client has removed it; `false` if it has not, or was the last one. The others go on.
    pub async fn stop_if_removed(&mut self, index: usize) -> bool {
        let is_removed = self.running().len() > 1 && self.members[index].server().was_removed();
        if is_removed {
            self.members[index].remove().await;
            self.reroute();
        }
        is_removed
    }

    /// Stops all members in an orderly way.
    pub async fn shutdown(mut self) {
        join_all(self.members.iter_mut().map(Member::stop)).await;
    }
}

/// Lets this process open [`FILES`], or as many as it may. It usually begins with 1024.
fn raise_files_limit() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(u64::MAX).min(OPEN_FILES_TARGET);
    if limit.current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit })
    {
        tracing::warn!(%error, current = limit.current, wanted, "cannot raise the open-file limit");
    }
}

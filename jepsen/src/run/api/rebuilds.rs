//! Follows each batch of changes with the four ways of rebuilding a member's state.
//!
//! | Role | During the changes | Afterwards |
//! |---|---|---|
//! | Receiver | Is cut off from its peers | Installs the donor's snapshot over its old state |
//! | Donor | Leads, and truncates its log | Stops gracefully and starts from its manifest |
//! | Replayer | Serves the client, and saves nothing | Crashes and replays; defragments and crashes again |
//!
//! The roles rotate, so each rebuilt state also takes the next changes and another kind of rebuild.
//! A quorum runs throughout, so no step waits for an election timeout.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::control::{crash_kind, cut, heal, links_of};
use super::evidence::{INSTALLED, LOADED, LogTail, data_files, repair};
use super::{Run, WAIT_MAX, fail};
use crate::api::{Action, Driver, HeldWatch, Request, Round, Scenario};
use crate::client::ROOT;
use crate::cluster::Cluster;
use crate::history::pairs::Rebuild;
use crate::nemesis::schedule::Kind;
use crate::run::idle_learner::IdleLearner;

/// With these flags, kelson takes no snapshot because of its WAL's size, and flushes rarely.
const RARE_SAVES: [&str; 3] = ["--snapshot-count=1000000", "--snapshot-log-bytes=1073741824", "--hot-bytes=0"];
/// Lets the first batch add a member while the receiver is cut off.
const NO_RECONFIG_CHECK: &str = "--strict-reconfig-check=false";
/// The number of Raft entries after which other servers have truncated their logs.
const PADDING_ENTRIES: usize = 70;
/// The metric that counts saved snapshots. The log suppresses repeated lines.
const SNAPSHOTS: &str = "etcd_debugging_snap_save_total_duration_seconds_count";
/// Time limit for kelson's next snapshots, which are due every second.
const SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(10);
/// Time for the log truncation that follows a snapshot.
const PURGE_TIME: Duration = Duration::from_millis(200);

/// The members' roles for one batch. With fewer than three members, one does everything.
#[derive(Clone, Copy)]
struct Roles {
    donor: u32,
    replayer: u32,
    receiver: Option<u32>,
}

impl Roles {
    fn new(batch: usize, nodes: u32) -> Self {
        let member = |offset| if nodes < 3 { 0 } else { (batch as u32 + offset) % 3 };
        Self { donor: member(0), replayer: member(1), receiver: (nodes >= 3).then(|| member(2)) }
    }
}

/// The cluster's position before a batch of changes.
struct Batch {
    name: &'static str,
    roles: Roles,
    /// The replayer's applied index and data files.
    index: u64,
    files: BTreeSet<PathBuf>,
    /// The open window of the receiver's partition.
    isolation: Option<usize>,
    watch: Option<HeldWatch>,
}

/// Sets the flags for the first batch. Must precede the first start.
pub fn prepare(cluster: &Cluster) {
    let roles = Roles::new(0, cluster.size());
    let skips_check = roles.receiver.is_some() && cluster.accepts(NO_RECONFIG_CHECK);
    for member in 0..cluster.size() {
        let mut flags = save_flags(cluster, roles.receiver.is_none() || member != roles.donor);
        flags.extend(skips_check.then_some(NO_RECONFIG_CHECK));
        cluster.set_flags(member, flags);
    }
}

/// Returns a member that saves rarely after the rounds.
pub fn next_replayer(nodes: u32) -> u32 {
    Roles::new(Round::all().len(), nodes).replayer
}

pub(super) fn save_flags(cluster: &Cluster, saves_rarely: bool) -> Vec<&'static str> {
    if saves_rarely && cluster.is_kelson() { RARE_SAVES.to_vec() } else { Vec::new() }
}

impl Run {
    /// Runs the rounds of scripted changes.
    pub(super) async fn change_and_rebuild(&mut self) -> anyhow::Result<()> {
        let learner = IdleLearner::new(if self.driver.needs_tokens { "https" } else { "http" })?;
        let first = Roles::new(0, self.nodes);
        self.move_to(first.replayer, "the start").await?;
        for request in Round::preparation() {
            self.apply(first.replayer, &learner, &Action::Write(request)).await?;
        }
        if let Some(cluster) = self.cluster.clone().filter(|_| self.is_kelson) {
            self.pairs.required = Rebuild::ALL.into();
            self.pairs.required.retain(|rebuild| *rebuild != Rebuild::Install || first.receiver.is_some());
            // This gives the first garbage collection a file to rewrite.
            self.defragment(&cluster, first.replayer).await?;
        }
        for (number, round) in Round::all().into_iter().enumerate() {
            self.announce(&format!("{}: {} changes", round.name, round.steps.len()));
            let roles = Roles::new(number, self.nodes);
            let batch = self.begin_batch(round.name, roles, round.watched_write).await?;
            for (kind, action) in &round.steps {
                if !self.apply(roles.replayer, &learner, action).await? {
                    self.pairs.unsupported.insert((*kind).to_owned());
                }
            }
            self.driver.probes = round.probes;
            let kinds: Vec<_> = round.steps.iter().map(|(kind, _)| *kind).collect();
            self.end_batch(batch, &kinds, None).await?;
            self.driver.probes.clear();
        }
        Ok(())
    }

    /// Rebuilds the large state with whatever the random requests have left. Then deletes it, and
    /// crashes all members at once, so that none can repair another.
    pub(super) async fn rebuild_large_state(&mut self) -> anyhow::Result<()> {
        self.announce("large state: writing it");
        let batch = self.begin_batch("large state", Roles::new(Round::all().len(), self.nodes), None).await?;
        self.play(Scenario::Grow).await?;
        self.end_batch(batch, &[], Some(Scenario::Churn)).await?;
        self.announce("large state: deleting it");
        self.play(Scenario::Shrink).await?;
        let Some(cluster) = self.cluster.clone() else { return self.verify_all("deleting the large state").await };
        (0..self.nodes).for_each(|member| cluster.set_flags(member, Vec::<String>::new()));
        self.step("no lease grant", &[], async |driver| driver.start_expiry(WAIT_MAX).await).await?;
        self.restart_all(&cluster, crash_kind(&cluster)).await?;
        (0..self.nodes).try_for_each(|member| self.check_unrepaired(&cluster, member))
    }

    /// Fails if a member has repaired its files, because nothing in the script damages synced data.
    fn check_unrepaired(&self, cluster: &Cluster, member: u32) -> anyhow::Result<()> {
        match repair(cluster, member)? {
            Some(line) => Err(fail(&self.windows, "files damaged without a disk fault", member, line)),
            None => Ok(()),
        }
    }

    /// Stops all members, starts them, and reads each back.
    pub(super) async fn restart_all(&mut self, cluster: &Cluster, kind: Kind) -> anyhow::Result<()> {
        self.announce(&format!("restarting all members ({})", kind.name()));
        let mut members: Vec<u32> = (0..self.nodes).collect();
        if kind == Kind::Rolling {
            // A leader without followers does not wait for a leadership transfer.
            let leader = cluster.leader().await.map(|(leader, _)| leader);
            members.sort_by_key(|member| Some(*member) == leader);
        }
        let window = self.restart(cluster, &members, kind).await?;
        for member in members {
            self.move_to(member, kind.name()).await?;
        }
        self.windows.close(window, "all members stopped and restarted");
        self.step("no lease expiry after a restart", &[], async |driver| driver.await_expiry(WAIT_MAX).await).await?;
        self.verify_all(kind.name()).await
    }

    /// Makes one change through `node`. Returns false if the server or the cluster does not allow it.
    async fn apply(&mut self, node: u32, learner: &IdleLearner, action: &Action) -> anyhow::Result<bool> {
        const SUSPICION: &str = "a scripted change did not complete after isolate";
        match action {
            Action::Write(request) => {
                self.step(SUSPICION, &[node], async |driver| driver.write(ROOT, request, WAIT_MAX).await).await
            }
            Action::Fail(user, request) => {
                let write = async |driver: &mut Driver| driver.write(user, request, WAIT_MAX).await;
                self.step(SUSPICION, &[node], write).await.map(|_| true)
            }
            Action::Compact => self.step(SUSPICION, &[node], async |driver| driver.compact_all(WAIT_MAX).await).await,
            Action::Expire => {
                let expire = async |driver: &mut Driver| {
                    let is_started = driver.start_expiry(WAIT_MAX).await?;
                    driver.await_expiry(WAIT_MAX).await.map(|()| is_started)
                };
                self.step("no lease expiry after isolate", &[node], expire).await
            }
            Action::AddMember | Action::UpdateMember | Action::RemoveMember => {
                self.change_member(node, learner, action).await
            }
        }
    }

    /// Puts the members in their roles. Returns `None` if the harness does not control them.
    async fn begin_batch(
        &mut self,
        name: &'static str,
        roles: Roles,
        watched_write: Option<Request>,
    ) -> anyhow::Result<Option<Batch>> {
        let Some(cluster) = &self.cluster.clone() else { return Ok(None) };
        let mut isolation = None;
        let mut watch = None;
        if let Some(receiver) = roles.receiver {
            self.lead(cluster, roles.replayer).await?;
            self.move_to(receiver, Kind::MoveLeader.name()).await?;
            if let Some(write) = watched_write {
                watch = self.driver.hold_watch(write).await;
            }
            isolation = Some(self.windows.open(Kind::Isolate.name(), &[receiver]));
            self.driver.avoided = Some(receiver);
            cut(cluster, links_of(cluster, receiver)).await?;
            // A new leader only probes the receiver. The old one would queue the changes in a
            // socket, which delivers them after the partition.
            self.lead(cluster, roles.donor).await?;
        }
        self.move_to(roles.replayer, Kind::Isolate.name()).await?;
        let index = self.applied_index(cluster, roles.replayer).await?;
        let files = data_files(cluster, roles.replayer)?;
        Ok(Some(Batch { name, roles, index, files, isolation, watch }))
    }

    /// Rebuilds the state in every way, and records the pairs with these kinds of change. `churn`
    /// makes garbage for a batch that has none.
    async fn end_batch(&mut self, batch: Option<Batch>, kinds: &[&str], churn: Option<Scenario>) -> anyhow::Result<()> {
        let Some((cluster, mut batch)) = self.cluster.clone().zip(batch) else {
            if let Some(scenario) = churn {
                self.play(scenario).await?;
            }
            return self.verify_all("the changes").await;
        };
        let Roles { donor, replayer, receiver } = batch.roles;
        self.move_to(replayer, Kind::Isolate.name()).await?;
        let last = self.applied_index(&cluster, replayer).await?;
        if churn.is_none() {
            // A rebuild would repair a fault of the running member.
            self.verify(replayer, Kind::Isolate.name()).await?;
        }
        for rebuild in Rebuild::ALL {
            let member = match (rebuild, receiver) {
                (Rebuild::Install, None) => continue,
                (Rebuild::Install, Some(receiver)) => receiver,
                (Rebuild::Manifest, _) => donor,
                (Rebuild::Replay | Rebuild::Collection, _) => replayer,
            };
            if let Some(scenario) = churn.filter(|_| rebuild == Rebuild::Manifest) {
                self.play(scenario).await?;
            }
            let log = LogTail::new(&cluster, member)?;
            let window = match batch.isolation.take() {
                Some(window) => self.install(&cluster, donor, member, churn.is_some()).await.map(|()| window)?,
                None => self.reload(&cluster, member, rebuild).await?,
            };
            let replaced = batch.files.difference(&data_files(&cluster, replayer)?).count();
            let evidence = confirm(rebuild, &log, batch.index, last, replaced)?;
            let text = evidence.as_deref().unwrap_or("not confirmed by its log and files");
            let text = format!("{}: {} on member {member} ({text})", batch.name, rebuild.name());
            self.announce(&text);
            self.windows.close(window, text);
            if let Some(watch) = batch.watch.take() {
                self.driver.read_watch(watch).await;
            }
            // Only a leader shows the TTLs and keys of its own leases.
            self.lead(&cluster, member).await?;
            self.verify(member, rebuild.name()).await?;
            self.check_unrepaired(&cluster, member)?;
            for kind in kinds.iter().filter(|kind| evidence.is_some() && !self.pairs.unsupported.contains(**kind)) {
                self.pairs.confirmed.entry((*kind).to_owned()).or_default().insert(rebuild);
            }
        }
        Ok(())
    }

    /// Reconnects the receiver once the donor has a snapshot with all changes. With `marks`, the
    /// entries on both sides of the snapshot's index are puts.
    async fn install(&mut self, cluster: &Cluster, donor: u32, receiver: u32, marks: bool) -> anyhow::Result<()> {
        // An overloaded host may have caused an election.
        self.lead(cluster, donor).await?;
        if self.is_kelson {
            let client = cluster.client(donor, SNAPSHOT_WAIT_MAX)?;
            let count = async || client.gauge(SNAPSHOTS, cluster.plaintext(donor)).await.ok();
            let started = Instant::now();
            // The first snapshot may have begun before the last change.
            for _ in 0..2 {
                let before = count().await;
                if marks {
                    self.mark_log(1).await?;
                } else {
                    self.driver.pad_log(1).await;
                }
                while count().await <= before && started.elapsed() < SNAPSHOT_WAIT_MAX {
                    sleep(PURGE_TIME).await;
                }
            }
        } else {
            self.driver.pad_log(PADDING_ENTRIES).await;
        }
        sleep(PURGE_TIME).await;
        self.mark_log(usize::from(marks)).await?;
        heal(cluster).await?;
        self.driver.avoided = None;
        self.move_to(receiver, Kind::Isolate.name()).await?;
        self.mark_log(usize::from(marks)).await
    }

    /// Restarts a member in the way that `rebuild` needs. Returns the open window.
    pub(super) async fn reload(&mut self, cluster: &Cluster, member: u32, rebuild: Rebuild) -> anyhow::Result<usize> {
        let kind = if rebuild == Rebuild::Manifest { Kind::Rolling } else { crash_kind(cluster) };
        // The member must have applied everything before it saves or crashes.
        self.move_to(member, "the changes").await?;
        if rebuild == Rebuild::Collection {
            self.defragment(cluster, member).await?;
        }
        // The member that is rebuilt last is the next donor.
        cluster.set_flags(member, save_flags(cluster, rebuild != Rebuild::Collection || self.nodes < 3));
        let window = self.restart(cluster, &[member], kind).await?;
        self.move_to(member, kind.name()).await?;
        Ok(window)
    }

    pub(super) async fn defragment(&self, cluster: &Cluster, member: u32) -> anyhow::Result<()> {
        if self.is_kelson {
            return self.admin(cluster, member, "defragmentation", async |client| client.defragment().await).await;
        }
        // Another server may lack the RPC. The read renews a stale token.
        cluster.answers(member).await;
        if let Err(error) = cluster.client(member, WAIT_MAX)?.defragment().await {
            eprintln!("jepsen: member {member} was not defragmented: {error}");
        }
        Ok(())
    }

    /// Returns 0 for a lone member of another server, which may have no Raft log.
    async fn applied_index(&self, cluster: &Cluster, member: u32) -> anyhow::Result<u64> {
        if self.nodes == 1 && !self.is_kelson {
            return Ok(0);
        }
        self.admin(cluster, member, "status", async |client| client.applied_index().await).await
    }
}

/// Returns the evidence that a member has rebuilt the entries after `before` and up to `last` in
/// this way. `replaced` counts the replayer's data files that are gone.
fn confirm(
    rebuild: Rebuild,
    log: &LogTail,
    before: u64,
    last: u64,
    replaced: usize,
) -> std::io::Result<Option<String>> {
    let source = match (rebuild, log.index(LOADED)?, log.index(INSTALLED)?) {
        (Rebuild::Install, _, Some(index)) if index >= last => format!("snapshot at {index}"),
        // A snapshot would have replaced the state that the member has loaded.
        (Rebuild::Replay, Some(index), None) if index <= before => format!("manifest at {index}"),
        (Rebuild::Manifest, Some(index), None) if index >= last => format!("manifest at {index}"),
        (Rebuild::Collection, Some(index), None) if index >= last && replaced > 0 => {
            format!("manifest at {index}, data files replaced: {replaced}")
        }
        _ => return Ok(None),
    };
    Ok(Some(format!("entries {} to {last}, {source}", before + 1)))
}

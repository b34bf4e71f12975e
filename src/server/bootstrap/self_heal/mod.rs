//! The member's side of `--self-heal` and `--spare`: obtains an ID for a member without usable
//! data, before Raft starts. Called by `embed` and the simulation. `autopilot` is the leader's
//! side.
//!
//! Such a member is an [`Applicant`]. It serves `Probe` at its peer URL with a random token, and
//! probes the initial members in rounds, until one of three things happens:
//!
//! 1. **Bootstrap.** All initial members report an empty directory in two consecutive rounds, with
//!    unchanged tokens. The member stores the tokens, the *bootstrap record*, and takes its initial
//!    ID.
//! 2. **Adopt.** A running member's record holds this directory's token. The member takes its
//!    initial ID, so a staggered or interrupted first start needs no quorum to finish.
//! 3. **Join.** The leader checks the token at the member's peer URL, removes the former ID, and
//!    assigns a learner's ID.
//!
//! It also looks at its directories in every round, and starts over if they have changed.
//!
//! # Safety
//!
//! A token is durable before it is shown, and [`complete`] erases it before Raft starts. A wiped
//! directory gets a new token. Each token therefore reports "empty" during one interval of time.
//!
//! *No second cluster.* The same token in two rounds proves that the directory was empty between
//! them. So at the moment between the rounds, no initial member had data. One round would not prove
//! that, because its responses may be arbitrarily far apart. Silence, an error
//! and a corrupt directory never count as empty.
//!
//! *No vote under a former ID.* From that moment on, an initial ID goes only to the directory that
//! the record names, and only once. Every other ID comes from the leader and has never voted. Thus
//! no voter forgets a vote or an entry (Raft thesis, §3.8). `--initial-cluster-state=existing` only
//! forbids a bootstrap; neither argument depends on it.
//!
//! *No change without a quorum.* Old data is quarantined only after the leader of the same history
//! has admitted the member. That leader has every committed entry.
//!
//! *Crashes.* Each step is recorded as a [`Stage`] before it takes effect, and `Join` is
//! idempotent.
//!
//! # Limits
//!
//! A cluster that has grown can outlive the data of all its initial members, which then cannot know
//! of it. An applicant therefore listens for a while before it agrees to bootstrap, and never
//! agrees after a running member has called it. If the later members are unreachable too, only an
//! updated `--initial-cluster` or `--initial-cluster-state=existing` prevents the bootstrap.
//!
//! An old copy of a directory brings its token back. That is a rollback
//! (`raft::guards::rollback`).

mod applicant;
mod candidates;
mod initial_record;
mod responder;

use std::collections::BTreeMap;
use std::sync::Arc;

use kelson_base::config::{Config, ids};
use kelson_store::persist::raft_types::MemberInfo;
use kelson_store::storage::data_dir::{self, DataDir, Lifecycle, Stage};
use kelson_store::storage::fs::Disk;
use kelson_store::storage::wal;

use super::{Error, identity};
use crate::raft::{Identity, Node};

pub use applicant::{Applicant, Replacement};
pub use responder::WAITING;
pub(crate) use responder::serve_during;

/// Finishes an interrupted quarantine. Call this before anything else reads the data directory.
///
/// # Errors
/// Fails on an I/O error, or if the member has lost its IDs, which the flags cannot reproduce.
pub fn resume(config: &Config, disk: &Arc<dyn Disk>) -> Result<(), Error> {
    let Some(dir) = lifecycle(config, disk.clone()) else { return Ok(()) };
    match dir.stage()? {
        Some(Stage::Quarantining { .. }) => quarantine(&dir),
        Some(Stage::Member { .. }) if may_rejoin(config) && dir.ids()?.is_none() && dir.has_member()? => {
            Err(Error::Recovery("member/identity and its copy are missing".to_owned()))
        }
        // The flag may have been added after the first start.
        None if may_rejoin(config) => Ok(dir.ids().map(drop)?),
        Some(_) | None => Ok(()),
    }
}

/// Removes an operator's declaration that a volume is lost. Call this once before a member starts:
/// a mount can hide the marker until the next incident, so it counts only for the waiting process.
///
/// # Errors
/// Fails on an I/O error.
pub(crate) fn withdraw_declared_loss(config: &Config, disk: Arc<dyn Disk>) -> Result<(), Error> {
    if let Some(dir) = lifecycle(config, disk).filter(|dir| dir.volumes().is_declared_lost()) {
        tracing::info!("removing the file volume-lost, which counts only if it is created while the member waits");
        dir.volumes().withdraw_declared_loss()?;
    }
    Ok(())
}

/// Erases the directory's token, and returns the bootstrap record, if any. Replaces
/// `initial_members` with the founders, or with none for a member that joined. Call this on every
/// start, after the IDs are stored and before Raft starts. Also withdraws a declared loss.
///
/// # Errors
/// Fails on an I/O error.
pub fn complete(
    config: &Config,
    data_dir: &DataDir,
    initial_members: &mut BTreeMap<u64, MemberInfo>,
) -> Result<Vec<u64>, Error> {
    withdraw_declared_loss(config, data_dir.disk().clone())?;
    let Some(stage) = data_dir.stage()? else { return Ok(Vec::new()) };
    let founders = match &stage {
        Stage::Empty { founders, .. } | Stage::Member { founders } => founders.clone(),
        Stage::Joining | Stage::Quarantining { .. } => Vec::new(),
    };
    if !matches!(stage, Stage::Member { .. }) {
        data_dir.set_stage(&Stage::Member { founders: founders.clone() })?;
    }
    let (member_id, cluster_id) = data_dir.ids()?.unwrap_or_default();
    // Without a record, the member has joined, or the operator has started it without the flag.
    if !founders.is_empty() {
        *initial_members = initial_record::voters(config, &founders);
    }
    let voter_ids: Vec<u64> = initial_members.keys().copied().collect();
    if !voter_ids.contains(&member_id) || ids::cluster_id(&voter_ids) != cluster_id {
        initial_members.clear();
    }
    Ok(founders)
}

/// Returns true if the flags allow this member to give up its data and join again.
pub fn may_rejoin(config: &Config) -> bool {
    config.autopilot.self_heal
        && !config.force_new_cluster
        && config.data_dir.is_some()
        && identity::other_peer_urls(config).next().is_some()
}

/// The reason why a member cannot use the data that it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The member's own volumes are present, and their data is corrupt, rolled back or removed.
    Unusable,
    /// One of its directories is empty or another member's. The right volume may yet be mounted, so
    /// this proves no loss.
    Incomplete,
    /// No peer has sent it a state. A join needs a quorum, which may need this member, so the two
    /// repairs take turns.
    StateLost,
}

impl Cause {
    /// Classifies an error from opening the data directory. Returns `None` for one that points to a
    /// wrong flag, key or release.
    pub fn of(error: &Error) -> Option<Self> {
        use data_dir::Error::{BadIdentity, BadVersion, EmptyLog, Foreign, HalfRemoved, NoLog, OrphanWal, Unpaired};
        match error {
            Error::DataDir(EmptyLog(_) | Foreign { .. } | NoLog { .. } | OrphanWal { .. } | Unpaired(_)) => {
                Some(Self::Incomplete)
            }
            Error::DataDir(BadIdentity(_) | BadVersion(_) | HalfRemoved(_))
            | Error::Log(wal::Error::Missing { .. }) => Some(Self::Unusable),
            _ => error.is_corruption().then_some(Self::Unusable),
        }
    }
}

/// Returns true if the stopped `node` failed in a way that a new member ID repairs. A diverged
/// member may hold the only copy of acknowledged writes, and a restore is an operator's decision.
pub fn needs_new_id(node: &Node, identity: &Identity) -> bool {
    let is_restored = !identity.restore_guard.is_disarmed();
    (node.was_removed() || node.is_rolled_back()) && !node.has_diverged() && !is_restored
}

/// Returns the mount points for the member's `autopilot::profile`.
pub fn mounts(config: &Config, disk: Arc<dyn Disk>) -> BTreeMap<String, String> {
    lifecycle(config, disk).map(|dir| dir.volumes().mounts()).unwrap_or_default()
}

/// Returns the data directory, if there is one and the flags ask for an [`Applicant`].
fn lifecycle(config: &Config, disk: Arc<dyn Disk>) -> Option<Lifecycle> {
    let data_dir = config.data_dir.as_ref().filter(|_| config.autopilot.self_heal || config.autopilot.spare)?;
    Some(Lifecycle::new(disk, data_dir, config.wal_dir.as_deref()))
}

fn quarantine(dir: &Lifecycle) -> Result<(), Error> {
    let [data, wal] = dir.quarantine()?;
    tracing::warn!(
        data_dir = %data.display(),
        wal_dir = %wal.display(),
        "quarantined the former member's files; they can be deleted once this member has caught up"
    );
    Ok(())
}

//! History guard: tells apart clusters that have the same cluster ID and member IDs.
//!
//! Those IDs derive from the flags, so a second bootstrap, a restore and `--force-new-cluster` all
//! reproduce them, and Raft would splice the logs. A leader whose state has no history record
//! therefore commits one, with a random ID. A new or restored cluster does so before it serves, and
//! an existing cluster when an upgraded member first leads. `--force-new-cluster` replaces the
//! record.
//!
//! Each member copies the ID to `member/history`, which stays readable when the WAL and the state
//! are not. Members exchange their [`Lineage`] in the handshake, and reject every message from
//! another history. A member exits if that leaves it without a possible quorum.
//!
//! A member that starts without data has no ID to compare, and may already be bootstrapping a second
//! history with others like it. If it has served in a peer's history, that peer rejects it, and it
//! exits as rolled back (`rollback`).
//!
//! A member without a data directory has no lineage and is not checked.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::proto::peer::Lineage;
use kelson_store::persist::applied_state::AppliedState;
use kelson_store::state::{Command, Store};
use kelson_store::storage::wal::{Wal, WalState};
use serde::{Deserialize, Serialize};

use super::member_files::HISTORY_FILE;
use crate::raft::log_store::LogStore;
use crate::raft::{Node, cluster_records, reads};

/// The key of the history record: "kelson" and the number 1.
pub(in crate::raft) const KEY: u64 = 0x6b65_6c73_6f6e_0001;
/// Bytes of entries read at a time.
const READ_BYTES: usize = 8 << 20;

/// The replicated history record.
#[derive(Serialize, Deserialize)]
struct Record {
    id: u64,
    /// Set by `--force-new-cluster`: the ID of the history that it ended, or 0 if that had none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    parent: Option<u64>,
    /// Set if the history began with an empty store, or with a single member that restored itself: that
    /// time, in seconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    bootstrapped_at: Option<u64>,
}

impl Record {
    /// Returns the lineage of a member that has applied this record by `index`, and voted in no
    /// term after `term`.
    fn to_lineage(&self, term: u64, index: u64) -> Lineage {
        // A forced history starts with a snapshot, so all of its data includes the record.
        let (term, index) = if self.parent.is_some() { (0, 1) } else { (term, index) };
        Lineage { id: self.id, parent: self.parent.unwrap_or(0), term, index, ..Lineage::default() }
    }
}

/// Returns the command with which `--force-new-cluster` starts a new history in `store`.
pub(crate) fn fork(store: &Store, random: u64) -> Command {
    let parent = cluster_records::read(store, KEY).map_or(0, |record: Record| record.id);
    cluster_records::write(KEY, &Record { id: random | 1, parent: Some(parent), bootstrapped_at: None })
}

/// Returns the time since the Unix epoch at which the history of `store` began, if no operator chose it.
pub(super) fn bootstrapped_at(store: &Store) -> Option<Duration> {
    cluster_records::read::<Record>(store, KEY)?.bootstrapped_at.map(Duration::from_secs)
}

/// Determines the lineage of recovered data, given the one in its history file. Blocks, because it
/// reads the unapplied entries if neither has an ID.
///
/// # Errors
/// Fails if the WAL cannot be read.
pub(crate) fn recover(
    stored: Option<Lineage>,
    wal: &Arc<Wal>,
    recovered: &WalState,
    store: &Store,
    mut applied: AppliedState,
) -> io::Result<Lineage> {
    let log = LogStore::new(wal.clone(), recovered)?;
    let applied_index = applied.log_id.map_or(0, |id| id.index);
    let (term, index) = log.last().max(applied.log_id).map_or((0, 0), |id| (id.leader_id.term, id.index));
    // The state decides, unless it is older than the record.
    match (cluster_records::read::<Record>(store, KEY), stored) {
        (Some(record), Some(stored)) if record.id == stored.id => return Ok(stored),
        (Some(record), _) => {
            return Ok(record.to_lineage(log.vote().map_or(0, |vote| vote.leader_id.term).max(term), applied_index));
        }
        (None, Some(stored)) if applied_index < stored.index => return Ok(stored),
        (None, _) => {}
    }
    let committed_index = log.committed().min(log.last()).map_or(0, |id| id.index).max(applied_index);
    let is_new = store.members().iter().all(|member| member.name.is_empty());
    let mut lineage = Lineage { term, index, committed_index, is_new, ..Lineage::default() };
    loop {
        let next = applied.log_id.map_or(0, |id| id.index + 1).max(wal.state().first_index);
        let entries = wal.read(next, u64::MAX, READ_BYTES).map_err(io::Error::other)?;
        if entries.is_empty() {
            return Ok(lineage);
        }
        for entry in entries {
            let commands = applied.advance_raw(entry)?;
            let records = commands.iter().filter_map(|command| cluster_records::written_by::<Record>(command, KEY));
            lineage.unapplied_ids.extend(records.map(|record| record.id));
            lineage.is_new &= !commands.iter().any(publishes_name);
        }
    }
}

fn publishes_name(command: &Command) -> bool {
    matches!(command.split_caller().1, Command::Publish(member) if !member.name.is_empty())
}

/// Describes a conflict between this member's history and those of `others`, and the way out.
pub(crate) fn conflict_message(own: &Lineage, others: &str) -> String {
    format!(
        "this member's data belongs to {own}, but {others}: one side was bootstrapped again, restored from a \
         snapshot or started with --force-new-cluster, or has the wrong volume. This member's data is unchanged. To \
         keep it, stop the others, and put their volumes back or start this member with --force-new-cluster. To \
         rejoin the others instead, move this member's data away, and start it with --self-heal or after etcdctl \
         member remove and member add"
    )
}

impl Node {
    /// Returns this member's lineage, or `None` without a data directory.
    pub fn lineage(&self) -> Option<Lineage> {
        self.replica.identity.lineage.borrow().clone()
    }

    /// Waits for the history record and stores its ID. Proposes the record while this member leads.
    pub(crate) async fn run_history(self: Arc<Self>, random: u64) {
        let Some(files) = self.replica.identity.files.as_ref().filter(|_| self.replica.identity.history_id() == 0)
        else {
            return;
        };
        let mut leadership = self.watch_leadership();
        let record = loop {
            let progress = self.replica.applier.progress.notified();
            // Read first: such a leader has applied the records of all earlier leaders.
            let is_leading = leadership.borrow_and_update().is_leading;
            if let Some(record) = cluster_records::read::<Record>(self.store(), KEY) {
                break record;
            }
            if !is_leading {
                tokio::select! {
                    biased;
                    () = progress => {}
                    _ = leadership.changed() => {}
                }
                continue;
            }
            let is_empty = self.store().revision() <= 1 && self.lineage().is_some_and(|own| own.is_new);
            let is_unattended = is_empty || self.replica.options.has_restored_itself;
            let bootstrapped_at = is_unattended.then(|| self.meter().clock.unix_time().as_secs());
            let record = Record { id: random | 1, parent: None, bootstrapped_at };
            if let Err(error) = self.propose_as_leader(cluster_records::write(KEY, &record)).await {
                tracing::debug!(%error, "cannot commit the history ID yet");
                tokio::time::sleep(Duration::from_millis(self.replica.options.heartbeat_interval_ms)).await;
            }
        };
        // The lock-free applied index may still trail the store.
        let state = self.replica.applier.state.clone();
        let Ok(Some(applied)) = kelson_base::blocking::spawn(move || state.applied_state.lock().log_id).await else {
            return;
        };
        let term = self.replica.log_store.vote().map_or(0, |vote| vote.leader_id.term).max(applied.leader_id.term);
        let lineage = record.to_lineage(term, applied.index);
        if let Err(error) = files.write(HISTORY_FILE, lineage.to_file()).await {
            tracing::warn!(%error, "cannot store the history ID; the next start tries again");
        }
        tracing::info!("this member's data belongs to {lineage}");
        self.replica.identity.lineage.send_replace(Some(lineage));
    }

    /// Waits until this member knows its history's ID, unless the leader cannot assign one. Must
    /// precede the publication of its name.
    pub async fn await_history(&self) {
        let (mut lineage, mut leadership) = (self.replica.identity.lineage.subscribe(), self.watch_leadership());
        loop {
            let is_pending = lineage.borrow_and_update().as_ref().is_some_and(|lineage| lineage.id == 0);
            if !is_pending || self.leader_peer().is_some_and(|leader| leader.lineage().is_none()) {
                return self
                    .replica
                    .identity
                    .lineage
                    .send_modify(|own| own.iter_mut().for_each(|own| own.is_new = false));
            }
            tokio::select! {
                biased;
                _ = lineage.changed() => {}
                _ = leadership.changed() => {}
            }
        }
    }

    /// Returns the reason to exit, if so many voters hold other histories that no quorum is left.
    pub(crate) fn history_failure(&self) -> Option<String> {
        let mut others = self.replica.peers.all();
        let proven = others.iter().filter(|peer| peer.has_other_history());
        let proven: BTreeSet<u64> = proven.filter_map(|peer| Some(peer.lineage()?.id)).collect();
        if proven.is_empty() {
            return None;
        }
        // Members of one history know different bounds of its commit, and one proof covers them
        // all.
        let is_proven = |theirs: Lineage| theirs.id != 0 && proven.contains(&theirs.id);
        others.retain(|peer| peer.has_other_history() || peer.lineage().is_some_and(is_proven));
        let cluster_members = self.replica.applier.cluster_members();
        let membership = cluster_members.membership.membership();
        let rest: BTreeSet<u64> =
            membership.voter_ids().filter(|id| others.iter().all(|peer| peer.id != *id)).collect();
        if reads::is_quorum(membership, &rest) {
            return None;
        }
        let others =
            others.iter().filter_map(|peer| Some(format!("{} has {}", peer.urls().join(","), peer.lineage()?)));
        Some(conflict_message(&self.lineage()?, &others.collect::<Vec<_>>().join(" and ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_store::state::ResponseMode;

    #[test]
    fn record_format_is_stable() {
        let store = Store::new();
        for (time, text) in [(None, r#"{"id":5}"#), (Some(9), r#"{"id":5,"bootstrapped_at":9}"#)] {
            let record = Record { id: 5, parent: None, bootstrapped_at: time };
            store.apply_with_mode(&cluster_records::write(KEY, &record), ResponseMode::StatusOnly);
            assert_eq!(store.member(KEY).unwrap().client_ur_ls, [text]);
            assert_eq!(bootstrapped_at(&store), time.map(Duration::from_secs));
        }
        store.apply_with_mode(&fork(&store, 7), ResponseMode::StatusOnly);
        assert_eq!(store.member(KEY).unwrap().client_ur_ls, [r#"{"id":7,"parent":5}"#]);
    }
}

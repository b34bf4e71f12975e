//! A data directory that follows another cluster, which goes on serving meanwhile: first its snapshot, then what it writes,
//! revision by revision. A member starts there only after [`Standby::finish`]. The program's `migrate` calls this, and does
//! the talking.
//!
//! No revision is forced upon the state. The same changes in the same order give the same revisions and versions, and each
//! revision is compared as it comes. What lies on the disk is what every member has, a snapshot and a log behind it, so that
//! whoever is killed here goes on where its log ends.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use bytes::BytesMut;

use crate::base::clock::Clock;
use crate::bootstrap::identity;
use crate::bootstrap::restore::{self, LogSuffix, Source};
use crate::config::Config;
use crate::embed::Error;
use crate::persist::applied_state::{AppliedState, LoadedState};
use crate::persist::raft_types::{Entry, LogId, Payload, Proposal, log_id};
use crate::persist::snapshot::{Snapshots, StateView};
use crate::proto::{Record, etcdserverpb as pb, mvccpb};
use crate::raft::{force_new_cluster, log_store};
use crate::state::auth::Caller;
use crate::state::{Command, HashKv, ResponseMode, Store};
use crate::storage::data_dir::{self, DataDir};
use crate::storage::fs::encrypted;
use crate::storage::fs::{self, Disk, OpenMode, RealDisk};
use crate::storage::wal::{Wal, WalOptions};
use pb::request_op::Request;

/// Says which cluster is followed.
const SOURCE_FILE: &str = "follows";
/// Says how far, as Prometheus reads it. What is lost with the source is seen from it, too.
const PROGRESS_FILE: &str = "standby.prom";
const REVISION_METRIC: &str = "kelson_standby_revision";
const SOURCE_REVISION_METRIC: &str = "kelson_standby_source_revision";
const LAST_CONTACT_METRIC: &str = "kelson_standby_heard_timestamp_seconds";
/// A log of more bytes than this, and than the state has, ends with a new snapshot.
const WAL_BYTES_MAX: u64 = 256 << 20;
/// An entry of the log ends behind the revision with which it has as many. Members that join are sent it as one message, which may not
/// be of any length, and a watch that is behind tells of a thousand revisions at once.
const ENTRY_TARGET_BYTES: usize = 4 << 20;
/// Keys looked at under one lock when history is dropped.
const COMPACTION_BATCH_KEYS: usize = 10_000;

/// How far the source was when it was last heard from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceProgress {
    /// Its newest revision.
    pub revision: i64,
    /// When it said so, in seconds since 1970.
    pub unix_seconds: u64,
}

/// The directory, held for as long as this lives.
pub struct Standby {
    config: Config,
    dir: DataDir,
    /// `None` before the first snapshot.
    state: Option<State>,
}

struct State {
    source: u64,
    store: Store,
    applied_state: AppliedState,
    wal: Wal,
    snapshots: Snapshots,
    /// Applied, and not in the log yet.
    pending: Option<BytesMut>,
    /// Writes a snapshot up to an entry; what the log holds up to there may go then.
    snapshot_task: Option<(LogId, JoinHandle<io::Result<()>>)>,
}

impl Standby {
    /// Opens the directory of the member that `config` describes, as it was left, or makes it; blocks.
    ///
    /// # Errors
    /// [`restore::Error::NotEmpty`] where something else is; what is wrong, and with which file.
    pub fn open(config: &Config) -> Result<Self, Error> {
        let Some(data_dir) = &config.data_dir else {
            return Err(recovery_error("no directory to migrate into; set --data-dir"));
        };
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        if !data_dir::is_restoring(&*disk, data_dir)? {
            restore::ensure_vacant(&*disk, "--data-dir", data_dir).map_err(recovery_error)?;
            if let Some(wal_dir) = &config.wal_dir {
                restore::ensure_vacant(&*disk, "--wal-dir", wal_dir).map_err(recovery_error)?;
            }
            data_dir::begin_restore(&*disk, data_dir)?;
        }
        let dir = DataDir::open_for_restore(disk, data_dir, config.wal_dir.as_deref())?.unlock(&config.encryption)?;
        let state = if dir.is_new() { None } else { Some(State::open(&dir)?) };
        let mut standby = Self { config: config.clone(), dir, state };
        // Whoever was killed while a new snapshot took the place of everything has that: the source may be gone by now.
        if standby.state.is_none()
            && standby.dir.disk().exists(&standby.snapshot_path())?
            && let Some(source) = read_source_id(&standby.dir)?
        {
            standby.install_snapshot(source)?;
        }
        Ok(standby)
    }

    /// Where to put the snapshot for [`Standby::begin`].
    pub fn snapshot_path(&self) -> PathBuf {
        self.dir.root().join("image.db")
    }

    /// Through which it is written, so that it is encrypted if the rest is.
    pub fn snapshot_disk(&self) -> Arc<dyn Disk> {
        encrypted::wrap(self.dir.disk().clone(), self.dir.cipher())
    }

    /// Takes the snapshot of a cluster in place of everything that is there, and removes its file; blocks.
    ///
    /// # Errors
    /// What is wrong with the file; the disk's.
    pub fn install_snapshot(&mut self, source: u64) -> Result<(), Error> {
        // The log's thread ends before its files go.
        self.state = None;
        let path = self.snapshot_path();
        let from = Source { file: path.clone(), ..Source::default() };
        let (store, applied) = restore::read_file(&self.config, &from).map_err(recovery_error)?;
        fs::replace(&**self.dir.disk(), &self.dir.root().join(SOURCE_FILE), format!("{source:x}\n").as_bytes())?;
        self.dir.clear()?;
        for active in store.alarms() {
            // They are about disks of members that have no part in this cluster, and would refuse what is to follow.
            let action = pb::alarm_request::AlarmAction::Deactivate.into();
            let deactivate = pb::AlarmRequest { action, member_id: active.member_id, alarm: active.alarm };
            store.apply_with_mode(&Command::Alarm(deactivate), ResponseMode::StatusOnly);
        }
        let membership = restore::membership(&self.config, applied).map_err(recovery_error)?;
        let applied_state = AppliedState { log_id: Some(applied), membership, ..AppliedState::default() };
        let state = StateView { applied_state, meta: store.meta(), view: store.view() };
        drop(store);
        let (member_id, disk) = (self.config.member_id(), self.dir.disk().clone());
        identity::save_ids(&self.dir, member_id, self.config.cluster_id())?;
        let suffix = LogSuffix { term: applied.leader_id.term, entries: Vec::new() };
        restore::write_wal_and_snapshot(&mut self.dir, disk.clone(), member_id, &state, suffix)
            .map_err(recovery_error)?;
        self.dir.commit()?;
        disk.remove(&path)?;
        drop(state);
        self.state = Some(State::open(&self.dir)?);
        Ok(())
    }

    /// What is there so far, if a snapshot is.
    pub fn state(&self) -> Option<&Store> {
        self.state.as_ref().map(|state| &state.store)
    }

    /// The cluster that is followed.
    pub fn source(&self) -> Option<u64> {
        self.state.as_ref().map(|state| state.source)
    }

    /// Notes how far the source is, for whoever watches this one, and for the day on which the source is lost. The file is always
    /// whole, but may be an older one after a power cut.
    ///
    /// # Errors
    /// The disk's.
    pub fn save_progress(&self, progress: SourceProgress) -> io::Result<()> {
        let local_revision = self.state().map_or(0, Store::revision);
        let text = format!(
            "{REVISION_METRIC} {local_revision}\n{SOURCE_REVISION_METRIC} {}\n{LAST_CONTACT_METRIC} {}\n",
            progress.revision, progress.unix_seconds
        );
        let (disk, path) = (self.dir.disk(), self.progress_path());
        let temp_path = path.with_extension("new");
        let file = disk.open(&temp_path, OpenMode::Create)?;
        file.write_at(0, text.as_bytes())?;
        // Else it may have its name after a power cut, and nothing in it.
        file.sync_data()?;
        disk.rename(&temp_path, &path)
    }

    /// What was noted last.
    pub fn load_progress(&self) -> Option<SourceProgress> {
        let bytes = fs::read(&**self.dir.disk(), &self.progress_path()).ok()?;
        let text = std::str::from_utf8(&bytes).ok()?;
        let value = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Some(SourceProgress {
            revision: value(SOURCE_REVISION_METRIC)?.parse().ok()?,
            unix_seconds: value(LAST_CONTACT_METRIC)?.parse().ok()?,
        })
    }

    /// Where [`Standby::note`] writes to.
    pub fn progress_path(&self) -> PathBuf {
        self.dir.root().join(PROGRESS_FILE)
    }

    /// Leases of these events that are not there yet, and must be before [`Standby::write`].
    pub fn missing_leases(&self, events: &[mvccpb::Event]) -> BTreeSet<i64> {
        let leases = events.iter().filter_map(|event| event.kv.as_ref()).map(Record::lease);
        leases.filter(|&id| id != 0 && self.state().is_some_and(|store| store.lease_ttl(id).is_none())).collect()
    }

    /// Does what the events tell of, whole revisions in their order; all of it is durable after [`Standby::commit`].
    ///
    /// # Errors
    /// When a revision is missing, or comes out otherwise: nothing here is worth anything then.
    pub fn apply_events(&mut self, events: Vec<mvccpb::Event>) -> Result<(), Error> {
        let mut events = events.into_iter().peekable();
        while let Some(revision) = events.peek().map(revision_of) {
            let mut ops = Vec::new();
            while let Some(event) = events.next_if(|event| revision_of(event) == revision) {
                ops.push(pb::RequestOp { request: Some(request_for(&event)) });
            }
            let local_revision = self.apply(Command::Txn(pb::TxnRequest { success: ops, ..Default::default() }))?;
            if local_revision != revision {
                return Err(recovery_error(format!(
                    "source revision {revision} was applied as revision {local_revision}"
                )));
            }
            let pending = self.state.as_ref().and_then(|state| state.pending.as_ref());
            if pending.is_some_and(|pending| pending.len() >= ENTRY_TARGET_BYTES) {
                self.commit()?;
            }
        }
        Ok(())
    }

    /// Grants a lease.
    ///
    /// # Errors
    /// As [`Standby::write`].
    pub fn grant(&mut self, id: i64, ttl: i64) -> Result<(), Error> {
        self.apply(Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl })).map(|_| ())
    }

    /// Lets leases last as long as the source has granted them, by id, and grants those that are not here. One that was revoked there and
    /// granted anew may last another time. Here neither can be done with its keys, so that everything is written once more then;
    /// blocks.
    ///
    /// # Errors
    /// As [`Standby::write`].
    pub fn sync_lease_ttls(&mut self, ttls: &BTreeMap<i64, i64>) -> Result<(), Error> {
        let mut changed_ttls = BTreeMap::new();
        for (&id, &ttl) in ttls {
            match self.state().and_then(|store| store.lease_ttl(id)) {
                None => self.grant(id, ttl)?,
                Some(local_ttl) if local_ttl == ttl => {}
                Some(_) => {
                    changed_ttls.insert(id, ttl);
                }
            }
        }
        if changed_ttls.is_empty() {
            return Ok(());
        }
        self.commit()?;
        let Some(state) = &self.state else { return Ok(()) };
        let (source, mut meta) = (state.source, state.store.meta());
        for lease in &mut meta.leases {
            if let Some(&ttl) = changed_ttls.get(&lease.id) {
                (lease.ttl, lease.remaining_ttl) = (ttl, 0);
            }
        }
        let snapshot = StateView { applied_state: state.applied_state.clone(), meta, view: state.store.view() };
        snapshot.write(&self.snapshot_disk(), &self.snapshot_path()).map_err(recovery_error)?;
        drop(snapshot);
        self.install_snapshot(source)
    }

    /// Revokes the leases without keys that are not among these; whoever has keys goes with the revision that removes them.
    ///
    /// # Errors
    /// As [`Standby::write`].
    pub fn retain_leases(&mut self, live_ids: &BTreeSet<i64>) -> Result<(), Error> {
        let Some(store) = self.state() else { return Ok(()) };
        let is_obsolete = |id: &i64| !live_ids.contains(id) && store.lease_key_count(*id) == 0;
        let obsolete: Vec<i64> = store.leases().into_iter().map(|(id, _)| id).filter(is_obsolete).collect();
        obsolete
            .into_iter()
            .try_for_each(|id| self.apply(Command::LeaseRevoke(pb::LeaseRevokeRequest { id })).map(|_| ()))
    }

    /// Compacts as the source has, and hashes what was there at `revision`.
    ///
    /// # Errors
    /// As [`Standby::write`].
    pub fn compact_and_hash(&mut self, compact_revision: i64, revision: i64) -> Result<HashKv, Error> {
        if self.state().is_some_and(|store| store.compact_revision() < compact_revision) {
            self.apply(Command::Compact(pb::CompactionRequest { revision: compact_revision, physical: false }))?;
        }
        let store = self.state().ok_or_else(|| recovery_error("there is no snapshot yet"))?;
        while !store.compact_slice(store.revision(), COMPACTION_BATCH_KEYS).done {}
        store.hash_kv(revision).map_err(recovery_error)
    }

    fn apply(&mut self, command: Command) -> Result<i64, Error> {
        let state = self.state.as_mut().ok_or_else(|| recovery_error("there is no snapshot yet"))?;
        // Whoever did it there was permitted to.
        let command = Command::WithCaller(Box::new((Caller::Cluster, command)));
        let (applied, _) = state.store.apply_with_mode(&command, ResponseMode::StatusOnly);
        applied.response.map_err(|error| {
            recovery_error(format!("cannot apply the source's change after revision {}: {error}", applied.revision))
        })?;
        let pending = state.pending.get_or_insert_with(|| {
            let mut pending = BytesMut::new();
            Proposal::begin(state.source, &mut pending);
            Command::begin_batch(&mut pending);
            pending
        });
        command.encode(pending);
        Ok(applied.revision)
    }

    /// Writes down what was done since the last time; durable on return.
    ///
    /// # Errors
    /// The disk's.
    pub fn commit(&mut self) -> Result<(), Error> {
        let member_id = self.config.member_id();
        let Some(state) = &mut self.state else { return Ok(()) };
        let Some(pending) = state.pending.take() else { return Ok(()) };
        let last = state.applied_state.log_id.ok_or_else(|| recovery_error("the snapshot has no applied entry"))?;
        let index = last.index + 1;
        let entry = Entry {
            log_id: log_id(last.leader_id.term, index),
            payload: Payload::Normal(Proposal::finish(pending, index)),
        };
        state.applied_state.advance(&entry);
        log_store::append(&state.wal, vec![entry])?;
        state.maybe_compact_wal(member_id)
    }

    /// Lets a member start here, with everything that was committed; blocks. Gives the newest revision.
    ///
    /// # Errors
    /// The disk's; when there is no snapshot.
    pub fn finish(mut self) -> Result<i64, Error> {
        self.commit()?;
        let revision = self.state.take().ok_or_else(|| recovery_error("there is no snapshot yet"))?.store.revision();
        self.dir.finish_restore()?;
        // They say nothing to a member; a snapshot is left where its taking over was cut off at the very end.
        for leftover in [self.dir.root().join(SOURCE_FILE), self.progress_path(), self.snapshot_path()] {
            if self.dir.disk().exists(&leftover)? {
                self.dir.disk().remove(&leftover)?;
            }
        }
        Ok(revision)
    }
}

impl State {
    /// Lets a snapshot take the place of a log that has grown long. It takes a while, in which the source must not wait.
    fn maybe_compact_wal(&mut self, member_id: u64) -> Result<(), Error> {
        if let Some((saved, snapshot_task)) =
            self.snapshot_task.take_if(|(_, snapshot_task)| snapshot_task.is_finished())
        {
            snapshot_task.join().map_err(|_| recovery_error("the snapshot thread panicked"))??;
            log_store::start_log_after(&self.wal, member_id, saved, saved.leader_id.term)?;
        }
        let bytes = self.wal.sizes().entry_bytes;
        if self.snapshot_task.is_none()
            && bytes > WAL_BYTES_MAX
            && bytes > self.store.sizes().live_bytes
            && let Some(last) = self.applied_state.log_id
        {
            let state = StateView {
                applied_state: self.applied_state.clone(),
                meta: self.store.meta(),
                view: self.store.view(),
            };
            let snapshots = self.snapshots.clone();
            let save = move || snapshots.save(&state).map(drop);
            self.snapshot_task = Some((last, std::thread::Builder::new().name("snapshot".to_owned()).spawn(save)?));
        }
        Ok(())
    }

    fn open(dir: &DataDir) -> Result<Self, Error> {
        let disk = dir.disk();
        // Without it: a restore that was killed at its very end.
        let source = read_source_id(dir)?.ok_or_else(|| data_dir::Error::Restoring(dir.root().to_owned()))?;
        let cipher = dir.cipher().cloned();
        let options = WalOptions { must_exist: true, cipher, ..WalOptions::new(Clock::system()) };
        let (wal, _) = Wal::open(disk.clone(), dir.wal_dir(), options)?;
        // Whoever follows says why it ends, and goes on when it is started again.
        wal.stop_waiting_for_space();
        let snapshots = Snapshots::open_encrypted(disk.clone(), dir.snapshot_dir(), dir.cipher())?;
        let Some(LoadedState { store, mut applied_state }) = snapshots.load()? else {
            let reason = snapshots.corruption_errors().join("; ");
            return Err(recovery_error(format!("{} has no readable snapshot: {reason}", dir.snapshot_dir().display())));
        };
        force_new_cluster::replay(&wal, &store, &mut applied_state)?;
        Ok(Self { source, store, applied_state, wal, snapshots, pending: None, snapshot_task: None })
    }
}

impl Drop for State {
    fn drop(&mut self) {
        // Whoever empties the directory then must be alone there.
        if let Some((_, snapshot_task)) = self.snapshot_task.take()
            && let Ok(Err(error)) = snapshot_task.join()
        {
            tracing::warn!(%error, "cannot write a snapshot; the WAL still holds all data");
        }
    }
}

/// The cluster whose data a directory holds, or is about to.
fn read_source_id(dir: &DataDir) -> Result<Option<u64>, Error> {
    let path = dir.root().join(SOURCE_FILE);
    if !dir.disk().exists(&path)? {
        return Ok(None);
    }
    let text = fs::read(&**dir.disk(), &path)?;
    let source = std::str::from_utf8(&text).ok().and_then(|text| u64::from_str_radix(text.trim(), 16).ok());
    source.map(Some).ok_or_else(|| recovery_error(format!("{} does not contain a cluster ID", path.display())))
}

fn recovery_error(reason: impl std::fmt::Display) -> Error {
    Error::Recovery(reason.to_string())
}

fn revision_of(event: &mvccpb::Event) -> i64 {
    event.kv.as_ref().map_or(0, Record::mod_revision)
}

/// What makes an event happen.
fn request_for(event: &mvccpb::Event) -> Request {
    let Some(record) = &event.kv else { return Request::RequestDeleteRange(pb::DeleteRangeRequest::default()) };
    let key = record.key().to_vec().into();
    match event.r#type() {
        mvccpb::event::EventType::Put => Request::RequestPut(pb::PutRequest {
            key,
            value: record.value().to_vec().into(),
            lease: record.lease(),
            ..Default::default()
        }),
        mvccpb::event::EventType::Delete => {
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::Put;

    /// Members could not join one that had followed with a longer entry, until it wrote its next snapshot.
    #[test]
    fn large_event_batch_is_split_into_entries() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config { data_dir: Some(dir.path().join("m")), ..Config::default() };
        let mut standby = Standby::open(&config).unwrap();
        let applied_state = AppliedState { log_id: Some(log_id(1, 7)), ..AppliedState::default() };
        let store = Store::new();
        let state = StateView { applied_state, meta: store.meta(), view: store.view() };
        state.write(&standby.snapshot_disk(), &standby.snapshot_path()).unwrap();
        standby.install_snapshot(9).unwrap();
        let value = vec![0_u8; 1 << 20];
        let put = |mod_revision| {
            let record = Record::put(Put { key: b"k", value: &value, mod_revision, ..Put::default() });
            mvccpb::Event { kv: Some(record), ..Default::default() }
        };
        standby.apply_events((2..12).map(put).collect()).unwrap();
        standby.commit().unwrap();
        let last = standby.state.as_ref().and_then(|state| state.applied_state.log_id).unwrap();
        assert_eq!((standby.state().unwrap().revision(), last.index), (11, 10));
    }
}

//! A standby data directory that replicates a live source cluster: first a snapshot, then every
//! later revision. `kelson migrate` drives it and handles the network side. A member can start on
//! the directory only after [`Standby::finish`].
//!
//! A [`ReplicaMember`] writes the files, so they are those of any member, and after a crash
//! replication resumes at the end of the WAL. Revisions are never set explicitly: the same changes
//! in the same order yield the same revisions and versions.

mod member_flags;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use pb::request_op::Request;

pub use self::member_flags::GivenFlags;
use kelson_base::config::{Config, Url};
use kelson_base::proto::{Record, etcdserverpb as pb, mvccpb};
use kelson_store::persist::applied_state::AppliedState;
use kelson_store::persist::snapshot::StateView;
use kelson_store::state::{Command, Meta, ResponseMode, Store};
use kelson_store::storage::data_dir::{self, DataDir};
use kelson_store::storage::fs::{self, Disk, OpenMode, RealDisk, encrypted};

use self::member_flags::MemberFlags;
use crate::bootstrap::recover;
use crate::bootstrap::restore::{self, LogSuffix, Source};
use crate::bootstrap::{Error, identity};
use crate::embed::replica_member::ReplicaMember;
use crate::raft::Identity;

/// Stores the ID of the source cluster in hexadecimal, after [`SOURCE_PREFIX`] since format 2.
const SOURCE_FILE: &str = "follows";
/// Keeps out the releases that would finish the directory without ending replica mode.
const SOURCE_PREFIX: &str = "2 ";
/// Stores replication progress in Prometheus text format. It also shows how much data is missing if
/// the source is lost.
const PROGRESS_FILE: &str = "standby.prom";
const REVISION_METRIC: &str = "kelson_standby_revision";
const SOURCE_REVISION_METRIC: &str = "kelson_standby_source_revision";
const LAST_CONTACT_METRIC: &str = "kelson_standby_heard_timestamp_seconds";
/// The most commands that are proposed together.
const COMMANDS_MAX: usize = 1000;

/// The last known position of the source cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceProgress {
    /// The source's latest revision.
    pub revision: i64,
    /// The time of that report, in seconds since the Unix epoch.
    pub unix_seconds: u64,
}

/// A standby data directory, locked until this value is dropped.
pub struct Standby {
    config: Config,
    /// `None` before the first snapshot. It must stop before `dir` is unlocked.
    state: Option<State>,
    dir: DataDir,
}

struct State {
    source: u64,
    member: ReplicaMember,
}

impl Standby {
    /// Opens or creates the standby directory of the member that `config` describes. If a `given`
    /// flag differs from the recorded one, the whole state is rewritten. Blocks.
    ///
    /// # Errors
    /// Fails if the directory holds other data ([`restore::Error::NotEmpty`]) or a file cannot be
    /// read.
    pub fn open(config: &Config, given: GivenFlags) -> Result<Self, Error> {
        let Some(data_dir) = &config.data_dir else {
            return Err(recovery_error("no directory to migrate into; set --data-dir"));
        };
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        // A standby records its source before its IDs. IDs without a source belong to other data, such as
        // a member that was copied over an interrupted restore.
        let is_foreign = data_dir::has_identity(&*disk, data_dir)? && !disk.exists(&data_dir.join(SOURCE_FILE))?;
        let dir = if !is_foreign && data_dir::is_restoring(&*disk, data_dir)? {
            DataDir::open_for_restore(disk, data_dir, config.wal_dir.as_deref())?
        } else {
            // A `--finish` may have been killed before it could report its success.
            let is_member = data_dir::has_identity(&*disk, data_dir)? && !data_dir::is_restoring(&*disk, data_dir)?;
            let hint = if is_member { ". If an earlier --finish has completed it, start kelson on it" } else { "" };
            restore::ensure_vacant(&*disk, "--data-dir", data_dir)
                .map_err(|error| recovery_error(format!("{error}{hint}")))?;
            if let Some(wal_dir) = &config.wal_dir {
                restore::ensure_vacant(&*disk, "--wal-dir", wal_dir).map_err(recovery_error)?;
            }
            data_dir::RestoreClaim::begin(disk, data_dir)?.open(config.wal_dir.as_deref())?
        };
        let mut dir = dir.unlock(&config.encryption)?;
        let state = if dir.is_new() { None } else { Some(State::open(config, &mut dir)?) };
        let applied_state = state.as_ref().map(|state| state.member.state_view().applied_state);
        let recorded = MemberFlags::load_or_record(&dir, config, applied_state.as_ref())?;
        let mut standby = Self { config: recorded.complete(config, given)?, dir, state };
        standby.apply_flags(&recorded, given)?;
        // Resume an interrupted snapshot installation from the local file, because the source may
        // be gone.
        if standby.state.is_none()
            && standby.dir.disk().exists(&standby.snapshot_path())?
            && let Some(source) = read_source_id(&standby.dir)?
        {
            standby.install_snapshot(source)?;
        }
        Ok(standby)
    }

    /// Gives the directory the member of `self.config`, in place of the `recorded` one.
    fn apply_flags(&mut self, recorded: &MemberFlags, given: GivenFlags) -> Result<(), Error> {
        let flags = MemberFlags::of(&self.config);
        if self.state.is_none() {
            return flags.save(&self.dir);
        }
        // The token of an earlier release's directory is unknown, but its member ID depends on it.
        let has_other_id = identity::load_ids(&self.dir)?.is_some_and(|(id, _)| id != self.config.member_id());
        if flags != *recorded || given.token && has_other_id { self.rewrite(0, |_| ()) } else { Ok(()) }
    }

    /// Returns the peer URLs of the future member.
    pub fn peer_urls(&self) -> &[Url] {
        &self.config.initial_advertise_peer_urls
    }

    /// Returns the path at which [`Standby::install_snapshot`] expects the snapshot.
    pub fn snapshot_path(&self) -> PathBuf {
        self.dir.root().join("image.db")
    }

    /// Returns the disk for writing the snapshot. It encrypts if the directory is encrypted.
    pub fn snapshot_disk(&self) -> Arc<dyn Disk> {
        encrypted::wrap(self.dir.disk().clone(), self.dir.cipher())
    }

    /// Returns true if the data that is written to the directory is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.dir.cipher().is_some_and(|cipher| cipher.current().is_some())
    }

    /// Replaces all data with the snapshot of cluster `source`, then deletes the snapshot file.
    /// Blocks.
    ///
    /// # Errors
    /// Fails if the file is invalid, or on an I/O error.
    pub fn install_snapshot(&mut self, source: u64) -> Result<(), Error> {
        self.install(source, 0)
    }

    /// Advances the revision by `count` and marks it compacted. A client that has seen revisions
    /// which the standby never received then gets an error when it resumes a watch. Blocks.
    ///
    /// # Errors
    /// Fails if no snapshot was installed, or on an I/O error.
    pub fn bump_revision(&mut self, count: u64) -> Result<(), Error> {
        self.rewrite(count, |_| ())
    }

    /// Rewrites the whole state, for a change that no command can make.
    fn rewrite(&mut self, bump_revision: u64, edit: impl FnOnce(&mut Meta)) -> Result<(), Error> {
        let state = self.installed()?;
        let (source, mut snapshot) = (state.source, state.member.state_view());
        edit(&mut snapshot.meta);
        snapshot.write(&self.snapshot_disk(), &self.snapshot_path()).map_err(recovery_error)?;
        drop(snapshot);
        self.install(source, bump_revision)
    }

    fn install(&mut self, source: u64, bump_revision: u64) -> Result<(), Error> {
        // Stop the member before its files are deleted.
        self.state = None;
        let path = self.snapshot_path();
        let from = Source { file: path.clone(), bump_revision: Some(bump_revision), ..Source::default() };
        let (store, applied, _) = restore::read_file(&self.config, &from).map_err(recovery_error)?;
        write_source_id(&self.dir, source)?;
        self.dir.clear()?;
        // Only now, so that the file never contradicts an installed state.
        MemberFlags::of(&self.config).save(&self.dir)?;
        for active in store.stored_alarms() {
            // The alarms concern the source's members and would reject the replicated writes.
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
        restore::write_wal_and_snapshot(&mut self.dir, &self.config, member_id, &state, suffix)
            .map_err(recovery_error)?;
        self.dir.commit()?;
        disk.remove(&path)?;
        drop(state);
        self.state = Some(State::open(&self.config, &mut self.dir)?);
        Ok(())
    }

    /// Returns the replicated state, or `None` before the first snapshot.
    pub fn state(&self) -> Option<&Store> {
        self.state.as_ref().map(|state| state.member.store())
    }

    /// Returns the ID of the source cluster.
    pub fn source(&self) -> Option<u64> {
        self.state.as_ref().map(|state| state.source)
    }

    /// Records the source's progress, for monitoring and in case the source is lost. The file is
    /// replaced atomically, but may be stale after a power cut.
    ///
    /// # Errors
    /// Fails on an I/O error.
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
        // Without the sync, a power cut could leave an empty file under the final name.
        file.sync_data()?;
        disk.rename(&temp_path, &path)
    }

    /// Returns the most recently saved progress.
    pub fn load_progress(&self) -> Option<SourceProgress> {
        let bytes = fs::read(&**self.dir.disk(), &self.progress_path()).ok()?;
        let text = std::str::from_utf8(&bytes).ok()?;
        let value = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Some(SourceProgress {
            revision: value(SOURCE_REVISION_METRIC)?.parse().ok()?,
            unix_seconds: value(LAST_CONTACT_METRIC)?.parse().ok()?,
        })
    }

    /// Returns the path that [`Standby::save_progress`] writes.
    fn progress_path(&self) -> PathBuf {
        self.dir.root().join(PROGRESS_FILE)
    }

    /// Returns the leases that must be granted before `events` are passed to
    /// [`Standby::apply_events`].
    pub fn missing_leases(&self, events: &[mvccpb::Event]) -> BTreeSet<i64> {
        let leases = events.iter().filter_map(|event| event.kv.as_ref()).map(Record::lease);
        leases.filter(|&id| id != 0 && self.state().is_some_and(|store| store.lease_ttl(id).is_none())).collect()
    }

    /// Durably applies `events`, which must be complete revisions in order. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error, or if a revision is missing or does not apply.
    pub fn apply_events(&self, events: &[mvccpb::Event]) -> Result<(), Error> {
        let member = &self.installed()?.member;
        let revisions = events.chunk_by(|a, b| revision_of(a) == revision_of(b));
        let commands: Vec<_> = revisions.map(|events| (revision_of(&events[0]) - 1, transaction_for(events))).collect();
        // A revision that overtakes another is logged in vain, so only those of one kind go together.
        let kinds = commands.chunk_by(|(_, a), (_, b)| member.is_heavy(a) == member.is_heavy(b));
        kinds.flat_map(|commands| commands.chunks(COMMANDS_MAX)).try_for_each(|commands| {
            self.replicate(|store| commands[commands.partition_point(|(at, _)| *at < store.revision())..].to_vec())
        })
    }

    /// Grants those of the leases in `ttls` that are missing. Blocks.
    ///
    /// # Errors
    /// See [`Standby::apply_events`].
    pub fn grant(&self, ttls: &BTreeMap<i64, i64>) -> Result<(), Error> {
        self.replicate(|store| {
            let missing = ttls.iter().filter(|(id, _)| store.lease_ttl(**id).is_none()).take(COMMANDS_MAX);
            missing.map(|(&id, &ttl)| (0, Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl }))).collect()
        })
    }

    /// Grants missing leases and matches all TTLs to the source. `ttls` maps lease IDs to TTLs.
    /// Blocks.
    ///
    /// A lease that the source revoked and granted again may have a new TTL. Revoking it here would
    /// delete its keys, so in that case the whole state is rewritten.
    ///
    /// # Errors
    /// See [`Standby::apply_events`].
    pub fn sync_lease_ttls(&mut self, ttls: &BTreeMap<i64, i64>) -> Result<(), Error> {
        self.grant(ttls)?;
        let store = self.installed()?.member.store();
        let mut changed_ttls = ttls.clone();
        changed_ttls.retain(|id, ttl| store.lease_ttl(*id) != Some(*ttl));
        if changed_ttls.is_empty() {
            return Ok(());
        }
        self.rewrite(0, |meta| {
            for lease in &mut meta.leases {
                if let Some(&ttl) = changed_ttls.get(&lease.id) {
                    lease.ttl = ttl;
                    lease.remaining_ttl = 0;
                }
            }
        })
    }

    /// Revokes every lease that has no keys and is not in `live_ids`. A lease with keys stays until
    /// a replicated revision deletes them.
    ///
    /// # Errors
    /// See [`Standby::apply_events`].
    pub fn retain_leases(&self, live_ids: &BTreeSet<i64>) -> Result<(), Error> {
        self.replicate(|store| {
            let is_obsolete = |id: &i64| !live_ids.contains(id) && store.lease_key_count(*id) == 0;
            let obsolete = store.leases().into_iter().map(|(id, _)| id).filter(is_obsolete).take(COMMANDS_MAX);
            // A request that is repeated later must not delete the keys that the lease has by then.
            obsolete.map(|id| (store.revision(), Command::LeaseRevoke(pb::LeaseRevokeRequest { id }))).collect()
        })
    }

    /// Durably discards the history before `revision`, unless that has been done. Blocks.
    ///
    /// # Errors
    /// See [`Standby::apply_events`].
    pub fn compact(&self, revision: i64) -> Result<(), Error> {
        let compact = (0, Command::Compact(pb::CompactionRequest { revision, physical: false }));
        self.replicate(|store| (store.compact_revision() < revision).then(|| compact.clone()).into_iter().collect())
    }

    fn replicate(&self, missing: impl Fn(&Store) -> Vec<(i64, Command)>) -> Result<(), Error> {
        self.installed()?.member.replicate(missing).map_err(recovery_error)
    }

    fn installed(&self) -> Result<&State, Error> {
        self.state.as_ref().ok_or_else(|| recovery_error("there is no snapshot yet"))
    }

    /// Marks the directory as ready for a member. Blocks.
    ///
    /// # Errors
    /// Fails if no snapshot was installed, or on an I/O error.
    pub fn finish(mut self) -> Result<(), Error> {
        self.state.take().ok_or_else(|| recovery_error("there is no snapshot yet"))?.member.finish()?;
        self.dir.finish_restore()?;
        // A member does not need these files. A snapshot remains only after an interruption.
        let [source_path, flags_path] = [SOURCE_FILE, member_flags::FILE].map(|name| self.dir.root().join(name));
        let partial_path = self.snapshot_path().with_added_extension("tmp");
        for leftover in [source_path, flags_path, self.progress_path(), self.snapshot_path(), partial_path] {
            if self.dir.disk().exists(&leftover)? {
                self.dir.disk().remove(&leftover)?;
            }
        }
        Ok(())
    }
}

impl State {
    fn open(config: &Config, dir: &mut DataDir) -> Result<Self, Error> {
        // Without a source file, this is an ordinary restore that was interrupted at its last step.
        let source = read_source_id(dir)?.ok_or_else(|| data_dir::Error::Restoring(dir.root().to_owned()))?;
        // A new snapshot stops this member, and starts another in the same directory.
        let storage = dir.with_separate_gate(|dir| recover::open_for_tool(config, dir))?;
        write_source_id(dir, source)?;
        let (member_id, cluster_id) = identity::load_ids(dir)?.ok_or_else(|| recovery_error("the IDs are missing"))?;
        Ok(Self { source, member: ReplicaMember::start(config, Identity::new(member_id, cluster_id), storage)? })
    }
}

/// Reads the ID of the cluster whose data the directory holds or is about to hold.
fn read_source_id(dir: &DataDir) -> Result<Option<u64>, Error> {
    let path = dir.root().join(SOURCE_FILE);
    if !dir.disk().exists(&path)? {
        return Ok(None);
    }
    let text = fs::read(&**dir.disk(), &path)?;
    let digits = std::str::from_utf8(&text).ok().map(|text| text.strip_prefix(SOURCE_PREFIX).unwrap_or(text));
    let source = digits.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok());
    source.map(Some).ok_or_else(|| recovery_error(format!("{} does not contain a cluster ID", path.display())))
}

fn write_source_id(dir: &DataDir, source: u64) -> io::Result<()> {
    fs::replace(&**dir.disk(), &dir.root().join(SOURCE_FILE), format!("{SOURCE_PREFIX}{source:x}\n").as_bytes())
}

fn recovery_error(reason: impl std::fmt::Display) -> Error {
    Error::Recovery(reason.to_string())
}

fn revision_of(event: &mvccpb::Event) -> i64 {
    event.kv.as_ref().map_or(0, Record::mod_revision)
}

/// Returns the command that reproduces the `events` of one revision.
fn transaction_for(events: &[mvccpb::Event]) -> Command {
    let success = events.iter().map(|event| pb::RequestOp { request: Some(request_for(event)) }).collect();
    Command::Txn(pb::TxnRequest { success, ..Default::default() })
}

/// Returns the request that reproduces `event`.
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
    use kelson_base::proto::Put;
    use kelson_store::persist::raft_types::log_id;

    fn empty_standby(config: &Config) -> Standby {
        let mut standby = Standby::open(config, GivenFlags::default()).unwrap();
        let applied_state = AppliedState { log_id: Some(log_id(1, 7)), ..AppliedState::default() };
        let store = Store::new();
        let state = StateView { applied_state, meta: store.meta(), view: store.view() };
        state.write(&standby.snapshot_disk(), &standby.snapshot_path()).unwrap();
        standby.install_snapshot(9).unwrap();
        standby
    }

    fn put(key: &str, mod_revision: i64) -> mvccpb::Event {
        let record = Record::put(Put { key: key.as_bytes(), value: b"v", mod_revision, ..Put::default() });
        mvccpb::Event { kv: Some(record), ..Default::default() }
    }

    /// The batcher lets cheap commands overtake expensive ones.
    #[test]
    fn revisions_of_mixed_sizes_keep_their_order_and_survive_a_crash() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config { data_dir: Some(dir.path().join("m")), ..Config::default() };
        let keys = |revision| if revision % 5 == 0 { 400 } else { 1 };
        let revision = |revision| (0..keys(revision)).map(move |n| put(&format!("{revision}/{n}"), revision));
        let events: Vec<_> = (2..=40).flat_map(revision).collect();
        let standby = empty_standby(&config);
        standby.apply_events(&events).unwrap();
        let wal_bytes = standby.installed().unwrap().member.wal_bytes();
        assert!(wal_bytes < 20 * events.len() as u64, "revisions were proposed twice: {wal_bytes} bytes");
        drop(standby);

        let standby = Standby::open(&config, GivenFlags::default()).unwrap();
        let records = standby.state().unwrap().view().records();
        assert_eq!(records.len(), events.len());
        for ((_, _, record), event) in records.iter().zip(&events) {
            assert_eq!((record.key(), record.mod_revision()), (event.kv.as_ref().unwrap().key(), revision_of(event)));
        }
    }

    #[test]
    fn both_formats_of_the_source_file_open_and_become_format_2() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config { data_dir: Some(dir.path().join("m")), ..Config::default() };
        drop(empty_standby(&config));
        let path = dir.path().join("m").join(SOURCE_FILE);
        for fixture in ["cdf818194e3a8c32\n", "2 cdf818194e3a8c32\n"] {
            std::fs::write(&path, fixture).unwrap();
            assert_eq!(Standby::open(&config, GivenFlags::default()).unwrap().source(), Some(0xcdf8_1819_4e3a_8c32));
            assert_eq!(std::fs::read_to_string(&path).unwrap(), "2 cdf818194e3a8c32\n");
        }
    }

    #[test]
    fn a_gap_or_a_change_without_effect_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let standby = empty_standby(&Config { data_dir: Some(dir.path().join("m")), ..Config::default() });
        let delete = mvccpb::Event { r#type: mvccpb::event::EventType::Delete.into(), ..put("missing", 2) };
        for events in [[put("a", 3), put("a", 4)], [delete, put("a", 3)]] {
            let error = standby.apply_events(&events).unwrap_err().to_string();
            assert!(error.contains("cannot apply the source's change after revision 1"), "{error}");
            assert_eq!(standby.state().unwrap().revision(), 1);
        }
    }
}

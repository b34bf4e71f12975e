//! The store: one writer applies commands, many readers take views. Called by `raft`, `watch`, `rpc`, `lessor`,
//! `compactor` and the checkpoint; knows none of them.
//!
//! Locks. Only who holds `writer` takes both others, so their order does not matter:
//! - `writer`: held by whoever changes anything, for as long as it takes. No reader wants it.
//! - `leases`: the lease table, apart from the rest because no range needs it.
//! - `data`: what views are made of. Held for one small command or a swap of roots, never for a long walk.

use std::collections::BTreeMap;

use parking_lot::{Mutex, RwLock};

use super::blob_file::BlobFile;
use super::compaction_cursor::CompactionCursor;
use super::event::SharedBatch;
use super::hash::HashKv;
use super::history::{self, History, ReadLimits};
use super::key_index::KeyIndex;
use super::range::Reader;
use super::view::View;
use super::write_txn::{ByteDelta, WriteOutcome};
use crate::config::ETCD_CLUSTER_VERSION;
use crate::proto::etcdserverpb as pb;
use crate::state::alarm::Alarms;
use crate::state::auth::permission;
use crate::state::auth::{Auth, AuthStore, Caller};
use crate::state::command::Command;
use crate::state::error::Error;
use crate::state::lease::{LeaseInfo, Leases};
use crate::state::meta::{FORMAT, FORMAT_WITH_AUTH, Meta};

/// The history asked for lies before the compacted revision, which is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("compacted at revision {0}")]
pub struct CompactedAt(pub i64);

/// How much the store holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// Keys that exist at the newest revision.
    pub keys: u64,
    /// Bytes of their records.
    pub live_bytes: u64,
    /// Bytes of superseded records and tombstones, which compaction frees.
    pub history_bytes: u64,
    /// Bytes of all records written by puts since the process began; never falls.
    pub put_bytes: u64,
}

/// The replicated state of one member. Everything is locked inside; see the file's head.
#[derive(Debug)]
pub struct Store {
    pub(in crate::state) writer: Mutex<CompactionCursor>,
    pub(in crate::state) leases: RwLock<Leases>,
    pub(in crate::state) data: RwLock<StoreData>,
    /// Changed by who holds `writer`, read without a lock.
    pub(in crate::state) auth: AuthStore,
}

/// What readers share with the writer.
#[derive(Debug)]
pub(crate) struct StoreData {
    pub index: KeyIndex,
    /// The newest revision; 1 before the first change.
    pub revision: i64,
    /// 0 = never compacted.
    pub compact_revision: i64,
    /// At least every batch with `revision >= compact_revision`.
    pub history: History,
    /// Where the records lie that are not on the heap.
    pub blob_files: Vec<BlobFile>,
    /// `keys` is not kept here, the index knows it.
    pub sizes: Sizes,
    pub alarms: Alarms,
    pub members: BTreeMap<u64, pb::Member>,
    /// The older release of etcd that the cluster acts as.
    pub downgrade: Option<String>,
    /// How often [`Store::replace`] put another state here.
    pub generation: u64,
}

impl Default for Store {
    fn default() -> Self {
        Self::new()
    }
}

impl Store {
    /// An empty store at revision 1.
    pub fn new() -> Self {
        let data = StoreData {
            index: KeyIndex::default(),
            revision: 1,
            compact_revision: 0,
            history: History::default(),
            blob_files: Vec::new(),
            sizes: Sizes::default(),
            alarms: Alarms::default(),
            members: BTreeMap::new(),
            downgrade: None,
            generation: 0,
        };
        Self::from_parts(Leases::default(), data, Auth::default())
    }

    pub(in crate::state) fn from_parts(leases: Leases, data: StoreData, auth: Auth) -> Self {
        let (leases, data) = (RwLock::new(leases), RwLock::new(data));
        Self { writer: Mutex::default(), leases, data, auth: AuthStore::new(auth) }
    }

    /// Puts another state in the place of this one: whoever takes a lock next sees all of it and nothing of the old
    /// one. Views keep what they pinned, batches handed out stay as they are, and bytes put are counted on. Gives the
    /// old state back, for freeing it may take long and nobody should wait for that.
    ///
    /// # Panics
    /// When the other state is older: clients would see revisions go back.
    #[must_use = "freeing the old state is slow; drop it in the background"]
    pub fn replace(&self, other: Self) -> Self {
        let (other_cursor, other_leases, mut other_data) =
            (other.writer.into_inner(), other.leases.into_inner(), other.data.into_inner());
        let other_auth = other.auth.load_full();
        let mut cursor = self.writer.lock();
        let mut leases = self.leases.write();
        let mut data = self.data.write();
        assert!(
            other_data.revision >= data.revision && other_data.compact_revision >= data.compact_revision,
            "a state at revision {}, compacted at {}, cannot replace one at {}, compacted at {}",
            other_data.revision,
            other_data.compact_revision,
            data.revision,
            data.compact_revision
        );
        other_data.sizes.put_bytes = data.sizes.put_bytes;
        other_data.generation = data.generation + 1;
        let auth = AuthStore::new(Auth::clone(&self.auth.load()));
        // Before anybody sees what the new users may not.
        self.auth.store(other_auth.with_account_ages(&self.auth.load()).into());
        Self {
            writer: Mutex::new(std::mem::replace(&mut *cursor, other_cursor)),
            leases: RwLock::new(std::mem::replace(&mut *leases, other_leases)),
            data: RwLock::new(std::mem::replace(&mut *data, other_data)),
            auth,
        }
    }

    /// How often the state was replaced. Who reads it in several steps looks at this after each: as long as it has not
    /// changed, the steps were of one state.
    pub fn generation(&self) -> u64 {
        self.data.read().generation
    }

    /// A pinned, consistent view of the newest state.
    pub fn view(&self) -> View {
        self.data.read().view()
    }

    /// The newest revision.
    pub fn revision(&self) -> i64 {
        self.data.read().revision
    }

    /// The compacted revision; 0 when never compacted.
    pub fn compact_revision(&self) -> i64 {
        self.data.read().compact_revision
    }

    /// Batches with `after < revision <= up_to`, oldest first; at most `revisions_max` and about `bytes_max` bytes of
    /// records, but at least one when there is one.
    ///
    /// # Errors
    /// [`CompactedAt`] when `after + 1` lies before the compacted revision.
    pub fn history(
        &self,
        after: i64,
        up_to: i64,
        revisions_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<SharedBatch>, CompactedAt> {
        self.batches_after(after, ReadLimits { up_to, revisions_max, bytes_max }, |data| data.compact_revision)
    }

    /// As [`Store::history`] without an upper bound, but for the checkpoint, which must get every batch once: those that
    /// the compacted revision has passed are still given, because [`Store::compact_slice`] does not drop what is newer than
    /// the checkpoint.
    pub fn backlog(&self, after: i64, revisions_max: usize, bytes_max: usize) -> Vec<SharedBatch> {
        let limits = ReadLimits { up_to: i64::MAX, revisions_max, bytes_max };
        self.batches_after(after, limits, |_| 0).expect("no revision is below 0")
    }

    /// See [`Store::history`]; `first` says before which revision nothing may be asked for.
    fn batches_after(
        &self,
        mut after: i64,
        limits: ReadLimits,
        oldest_readable: impl Fn(&StoreData) -> i64,
    ) -> Result<Vec<SharedBatch>, CompactedAt> {
        loop {
            let (blob_file, view) = {
                let data = self.data.read();
                let oldest_readable = oldest_readable(&data);
                if after.saturating_add(1) < oldest_readable {
                    return Err(CompactedAt(oldest_readable));
                }
                match data.history.blob_file_after(after, limits.up_to) {
                    None => return Ok(data.history.slice(after, limits)),
                    Some(blob_file) => (blob_file.clone(), data.view()),
                }
            };
            let batches = history::read_batches(&blob_file, &view.index, after, limits);
            if !batches.is_empty() {
                return Ok(batches);
            }
            // Of a state that was restored, revisions may be missing.
            after = blob_file.last_revision();
        }
    }

    /// How much the store holds.
    pub fn sizes(&self) -> Sizes {
        let data = self.data.read();
        Sizes { keys: data.index.live_keys(), ..data.sizes }
    }

    /// A lease with its keys. These may be a million, and whoever changes a lease waits while they are copied.
    pub fn lease(&self, id: i64) -> Option<LeaseInfo> {
        self.leases.read().info(id)
    }

    /// What a lease was granted, in seconds; `None` when there is no such lease.
    pub fn lease_ttl(&self, id: i64) -> Option<i64> {
        self.leases.read().ttl(id)
    }

    /// How many keys are attached to a lease.
    pub fn lease_key_count(&self, id: i64) -> usize {
        self.leases.read().key_count(id)
    }

    /// How many leases there are.
    pub fn lease_count(&self) -> usize {
        self.leases.read().len()
    }

    /// All leases as (id, ttl in seconds), by id.
    pub fn leases(&self) -> Vec<(i64, i64)> {
        self.leases.read().meta().iter().map(|lease| (lease.id, lease.ttl)).collect()
    }

    /// As [`Store::leases`], from an id on and so many at most: for whoever must not hold up others with all of them.
    pub fn leases_from(&self, id: i64, max: usize) -> Vec<(i64, i64)> {
        self.leases.read().page(id, max)
    }

    /// Users, roles and what they permit.
    pub fn auth(&self) -> &AuthStore {
        &self.auth
    }

    /// Whether a caller may have a command done, as far as is known now; asked again when it is applied.
    ///
    /// # Errors
    /// Why not.
    pub fn authorize(&self, caller: Option<&Caller>, command: &Command) -> Result<(), Error> {
        Ok(permission::check(&self.auth.load(), caller, command, &self.leases)?)
    }

    /// As [`Store::check`], for a transaction that only reads.
    ///
    /// # Errors
    /// Why not.
    pub fn authorize_txn(&self, caller: Option<&Caller>, request: &pb::TxnRequest) -> Result<(), Error> {
        Ok(permission::check_txn(&self.auth.load(), caller, request, &self.leases)?)
    }

    /// Whether a caller may read what `needs` asks of his [`Guard`](super::Guard).
    ///
    /// # Errors
    /// Why not.
    pub fn authorize_with(
        &self,
        caller: Option<&Caller>,
        check: impl FnOnce(permission::Authorizer<'_>) -> Result<(), crate::state::auth::Error>,
    ) -> Result<(), Error> {
        let auth = self.auth.load();
        Ok(check(permission::Authorizer::new(&auth, caller, &self.leases)?)?)
    }

    /// Raised alarms.
    pub fn alarms(&self) -> Vec<pb::AlarmMember> {
        self.data.read().alarms.list()
    }

    /// Which release of etcd the cluster acts as, and which can take its snapshots over: see [`Meta::cluster_version`].
    pub fn cluster_version(&self) -> String {
        self.data.read().cluster_version()
    }

    /// The release to which somebody wants to go back, if anybody does.
    pub fn downgrade(&self) -> Option<String> {
        self.data.read().downgrade.clone()
    }

    /// Members as they published themselves, by id.
    pub fn members(&self) -> Vec<pb::Member> {
        self.data.read().members.values().cloned().collect()
    }

    /// Hashes what is kept up to `revision` (0 = newest), as etcd does. Works on a view, so that the writer goes on.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`].
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        self.view().hash_kv(revision)
    }

    /// The small state that goes with the records into a checkpoint or snapshot; consistent, so it waits for a command
    /// that is being applied.
    pub fn meta(&self) -> Meta {
        let _writer = self.writer.lock();
        let (leases, auth) = (self.leases.read().meta(), self.auth.load().meta());
        let data = self.data.read();
        Meta {
            format: if auth.is_some() { FORMAT_WITH_AUTH } else { FORMAT },
            revision: data.revision,
            compact_revision: data.compact_revision,
            leases,
            alarms: data.alarms.list(),
            members: data.members.values().cloned().collect(),
            auth,
            downgrade: data.downgrade.clone(),
        }
    }
}

impl StoreData {
    /// Pins the newest state.
    pub fn view(&self) -> View {
        View { index: self.index.clone(), revision: self.revision, compact_revision: self.compact_revision }
    }

    /// See [`Store::cluster_version`].
    pub fn cluster_version(&self) -> String {
        self.downgrade.clone().unwrap_or_else(|| ETCD_CLUSTER_VERSION.to_owned())
    }

    /// Reads of the newest state under the lock.
    pub fn reader(&self) -> Reader<'_> {
        Reader { index: &self.index, revision: self.revision, compact_revision: self.compact_revision, budget: None }
    }

    /// Publishes what a command did to the index; returns the revision after it.
    pub fn publish(&mut self, outcome: &WriteOutcome) -> i64 {
        if let Some(batch) = &outcome.batch {
            self.revision = batch.revision;
            self.history.push(batch.clone());
            self.sizes.add(outcome.bytes);
        }
        self.revision
    }
}

impl Sizes {
    fn add(&mut self, delta: ByteDelta) {
        self.live_bytes = self.live_bytes.saturating_add_signed(delta.live);
        self.history_bytes = self.history_bytes.saturating_add_signed(delta.history);
        self.put_bytes = self.put_bytes.saturating_add_signed(delta.put);
    }
}

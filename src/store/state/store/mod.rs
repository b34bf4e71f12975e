//! The MVCC store: one writer applies commands, and any number of readers take views. Called by
//! `raft`, `watch`, `api::grpc`, the lessor, the compactor and the flusher, and depends on none
//! of them.
//!
//! # Locks
//!
//! - `writer` serializes all changes and is held for their full duration. Readers never take it.
//! - `leases` guards the lease table. It is separate because range reads do not need it.
//! - `data` guards the source of views. It is held for a small command or a root swap, never a
//!   scan.
//!
//! Only the holder of `writer` takes both other locks, so their order does not matter.

pub mod compaction;
pub mod export;
pub mod flush;
pub mod hold;
pub mod lease_keys;
pub mod memory_usage;
pub mod prefix_quota;
pub mod restore;
pub mod scan;
pub mod unload;

use std::collections::BTreeMap;

use kelson_base::config::ETCD_CLUSTER_VERSION;
use kelson_base::member_scope;
use kelson_base::proto::etcdserverpb as pb;
use parking_lot::{Mutex, RwLock};

use self::prefix_quota::PrefixQuotas;
use super::mvcc::compaction_cursor::CompactionCursor;
use super::mvcc::event::SharedBatch;
use super::mvcc::history::{self, ReadLimits};
use super::mvcc::key_index::{KeyIndex, KeyRange, Space};
use super::mvcc::range::Reader;
use super::mvcc::view::View;
use super::mvcc::write_txn::WriteOutcome;
use crate::state::alarm::Alarms;
use crate::state::auth::{Auth, AuthStore, Caller};
use crate::state::command::Command;
use crate::state::error::Error;
use crate::state::lease::{LeaseInfo, Leases};
use crate::state::meta::{FORMAT, Meta};
use crate::state::mvcc::records::Records;
use crate::state::permission;

/// The requested history has been compacted. Holds the compacted revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("compacted at revision {0}")]
pub struct CompactedAt(pub i64);

/// The store's key count and logical size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// Keys that exist at the newest revision.
    pub keys: u64,
    /// The total size of the live keys' records.
    pub live_bytes: u64,
    /// Bytes of superseded records and tombstones, which compaction frees.
    pub history_bytes: u64,
    /// The total size of the records written by puts since the process started. Never decreases.
    pub put_bytes: u64,
}

/// How full the store is.
#[derive(Clone, Copy, Debug)]
pub struct Fill {
    /// Live data plus history. etcd counts the size of its file instead, which a compaction does not
    /// reduce.
    pub used_bytes: u64,
    /// Changes when a compaction is requested and whenever it frees space, but not with writes.
    pub freed_mark: u64,
    /// True if any member has raised [`QUOTA_ALARM`](crate::state::QUOTA_ALARM).
    pub has_quota_alarm: bool,
}

/// The replicated state of one member. It is internally synchronized; the module documentation
/// describes the locks.
#[derive(Debug)]
pub struct Store {
    pub(in crate::state) writer: Mutex<CompactionCursor>,
    pub(in crate::state) leases: RwLock<Leases>,
    pub(in crate::state) data: RwLock<StoreData>,
    /// Replaced under `writer`, and read without a lock.
    pub(in crate::state) auth: AuthStore,
    /// The revisions that responses are still reading.
    pub(in crate::state) holds: hold::Holds,
    /// The scans that physical compaction waits for.
    scans: scan::Scans,
    /// Held while the keys are [unloaded](unload). Lock it before all others.
    reload: Mutex<()>,
}

/// The state that readers share with the writer.
#[derive(Debug)]
pub struct StoreData {
    /// All keys and their retained versions.
    pub index: KeyIndex,
    /// The newest revision; 1 before the first change.
    pub revision: i64,
    /// The compacted revision, or 0 if never compacted.
    pub compact_revision: i64,
    /// The records of all versions in `index`.
    pub records: Records,
    /// The progress of flushing.
    pub(crate) flushed: flush::Flushed,
    /// See [`Sizes::put_bytes`].
    put_bytes: u64,
    /// The total size of the records and tombstones written since this state was loaded.
    pub(crate) written_bytes: u64,
    /// The space that the keys took before they were unloaded.
    unloaded_space: Space,
    /// The total length of the live keys.
    pub key_bytes: u64,
    /// The active alarms.
    pub alarms: Alarms,
    /// The published member attributes, by member ID.
    pub members: BTreeMap<u64, pb::Member>,
    /// The downgrade target version, if a downgrade is enabled.
    pub downgrade: Option<String>,
    /// True in replica mode.
    pub is_replica: bool,
    /// The quotas of key prefixes.
    pub(crate) prefix_quotas: PrefixQuotas,
    /// The number of calls to [`Store::replace`].
    pub(crate) generation: u64,
    /// True after [`Store::unload`]. `index` is then empty, and must not be served.
    pub is_unloaded: bool,
}

impl Default for Store {
    fn default() -> Self {
        Self::new()
    }
}

impl Store {
    /// Creates an empty store at revision 1.
    pub fn new() -> Self {
        let data = StoreData {
            index: KeyIndex::default(),
            revision: 1,
            compact_revision: 0,
            records: Records::default(),
            flushed: flush::Flushed::default(),
            put_bytes: 0,
            written_bytes: 0,
            unloaded_space: Space::default(),
            prefix_quotas: PrefixQuotas::default(),
            key_bytes: 0,
            alarms: Alarms::default(),
            members: BTreeMap::new(),
            downgrade: None,
            is_replica: false,
            generation: 0,
            is_unloaded: false,
        };
        Self::from_parts(Leases::default(), data, Auth::default())
    }

    pub(in crate::state) fn from_parts(leases: Leases, data: StoreData, auth: Auth) -> Self {
        let (leases, data) = (RwLock::new(leases), RwLock::new(data));
        Self {
            writer: Mutex::default(),
            leases,
            data,
            auth: AuthStore::new(auth),
            holds: hold::Holds::default(),
            scans: scan::Scans::default(),
            reload: Mutex::default(),
        }
    }

    /// Atomically replaces the state with `other`, as when installing a snapshot. Existing views
    /// and batches are unaffected, and `put_bytes` carries over. Returns the old state, so that the
    /// caller can free it in the background.
    ///
    /// # Panics
    /// Panics if `other` is older, because clients would see revisions go backwards.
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
        self.holds.pin_below(other_data.compact_revision, &data);
        other_data.put_bytes = data.put_bytes;
        other_data.generation = data.generation + 1;
        let auth = AuthStore::new(Auth::clone(&self.auth.load()));
        // Install the new permissions before the new data becomes visible.
        self.auth.store(other_auth.with_account_ages(&self.auth.load()).into());
        Self {
            writer: Mutex::new(std::mem::replace(&mut *cursor, other_cursor)),
            leases: RwLock::new(std::mem::replace(&mut *leases, other_leases)),
            data: RwLock::new(std::mem::replace(&mut *data, other_data)),
            auth,
            holds: hold::Holds::default(),
            scans: scan::Scans::default(),
            reload: Mutex::default(),
        }
    }

    /// Returns the number of times the state has been replaced. A multi-step reader checks after
    /// each step that this is unchanged, to know that all steps saw the same state.
    pub(crate) fn generation(&self) -> u64 {
        self.data.read().generation
    }

    /// Returns a consistent view of the latest state. Waits while the keys are [unloaded](unload).
    /// Unwinds on a thread of a failed member.
    pub fn view(&self) -> View {
        let view = self.loaded_data().view();
        member_scope::fence();
        view
    }

    /// Like [`Store::view`], for a caller that may itself hold the store's lock. Returns `None` while
    /// it is locked. The view has no keys while they are [unloaded](unload), which the flag reports.
    pub fn try_view(&self) -> Option<(View, bool)> {
        self.data.try_read().map(|data| (data.view(), data.is_unloaded))
    }

    /// Returns the current revision.
    pub fn revision(&self) -> i64 {
        self.data.read().revision
    }

    /// Returns the compacted revision, or 0 if never compacted.
    pub fn compact_revision(&self) -> i64 {
        self.data.read().compact_revision
    }

    /// Skips to `revision` and marks it as compacted. Does nothing unless it is in the future. The
    /// caller must be the store's only writer.
    pub fn bump_revision(&self, revision: i64) {
        let mut data = self.data.write();
        if revision > data.revision {
            self.holds.pin_below(revision, &data);
            data.records.seal();
            data.revision = revision;
            data.compact_revision = revision;
        }
    }

    /// Returns the batches with `after < revision <= up_to`, oldest first. The result has at most
    /// `revisions_max` batches and about `bytes_max` bytes of records, but at least one batch if
    /// any is in range.
    ///
    /// # Errors
    /// Returns [`CompactedAt`] if `after + 1` is below the compacted revision.
    pub fn history(
        &self,
        after: i64,
        up_to: i64,
        revisions_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<SharedBatch>, CompactedAt> {
        self.batches_after(after, ReadLimits { up_to, revisions_max, bytes_max, batch_bytes_max: usize::MAX }, true)
    }

    /// Returns true if the history after revision `after` can be read without blocking.
    pub(crate) fn is_history_on_heap(&self, after: i64) -> bool {
        let data = self.data.read();
        data.records.files().is_empty() || after >= data.revision.min(data.records.first_heap_revision() - 1)
    }

    /// Returns the batches after revision `after` that are on the heap, even if they are compacted.
    pub fn heap_batches(&self, after: i64) -> impl Iterator<Item = SharedBatch> + use<> {
        let View { records, revision, .. } = self.data.read().view();
        member_scope::fence();
        let next = move |after: i64| records.batches(after + 1, revision).next().cloned();
        std::iter::successors(next(after), move |batch| next(batch.revision))
    }

    /// Like [`Store::history`], with all limits. Unless `needs_previous` is set, it omits previous
    /// records that would have to be looked up.
    ///
    /// # Errors
    /// See [`Store::history`].
    pub(crate) fn batches_after(
        &self,
        after: i64,
        limits: ReadLimits,
        needs_previous: bool,
    ) -> Result<Vec<SharedBatch>, CompactedAt> {
        let view = self.loaded_data().view();
        if after.saturating_add(1) < view.compact_revision {
            return Err(CompactedAt(view.compact_revision));
        }
        Ok(kelson_base::proto::must_read(|| history::read(&view, after, limits, needs_previous)))
    }

    /// Returns the key count and logical size.
    pub fn sizes(&self) -> Sizes {
        let data = self.data.read();
        let Space { keys, live_bytes, history_bytes } = data.space();
        Sizes { keys, live_bytes, history_bytes, put_bytes: data.put_bytes }
    }

    /// Returns the state of the store that its quota depends on.
    pub fn fill(&self) -> Fill {
        let data = self.data.read();
        let used_bytes = data.space().bytes();
        Fill {
            used_bytes,
            freed_mark: data.written_bytes.wrapping_sub(used_bytes).wrapping_add_signed(data.compact_revision),
            has_quota_alarm: data.alarms.quota_owners().next().is_some(),
        }
    }

    /// Returns the space that the versions of one key take.
    pub fn space_of(&self, key: &[u8]) -> Space {
        self.data.read().index.space(KeyRange::One(key))
    }

    /// Returns the size of a key's record, or 0 if the key does not exist.
    pub fn record_bytes(&self, key: &[u8]) -> u64 {
        self.space_of(key).live_bytes
    }

    /// Returns a lease with its keys. There may be a million keys, and lease changes block while
    /// they are copied.
    pub fn lease(&self, id: i64) -> Option<LeaseInfo> {
        self.loaded_leases().info(id)
    }

    /// Returns a lease's granted TTL in seconds, or `None` if it does not exist.
    pub fn lease_ttl(&self, id: i64) -> Option<i64> {
        self.leases.read().ttl(id)
    }

    /// Returns the number of keys attached to a lease.
    pub fn lease_key_count(&self, id: i64) -> usize {
        self.loaded_leases().key_count(id)
    }

    /// Returns the number of leases.
    pub fn lease_count(&self) -> usize {
        self.leases.read().len()
    }

    /// Returns the ID and TTL in seconds of every lease, in ID order.
    pub fn leases(&self) -> Vec<(i64, i64)> {
        self.leases.read().meta().iter().map(|lease| (lease.id, lease.ttl)).collect()
    }

    /// Like [`Store::leases`], but returns at most `max` leases starting at `id`, to bound the time
    /// under the lock.
    pub fn leases_from(&self, id: i64, max: usize) -> Vec<(i64, i64)> {
        self.leases.read().page(id, max)
    }

    /// Returns the users, roles and permissions.
    pub fn auth(&self) -> &AuthStore {
        &self.auth
    }

    /// Checks that `caller` may run `command` in the current state. The check is repeated when the
    /// command is applied.
    ///
    /// # Errors
    /// Returns [`Error::Auth`] if the caller is not authenticated or lacks a permission, unless an
    /// alarm rejects the command too.
    pub fn authorize(&self, caller: Option<&Caller>, command: &Command) -> Result<(), Error> {
        permission::check(&self.auth.load(), caller, command, &self.leases)
            .map_err(|denial| self.denial_error(command, denial))
    }

    /// Like [`Store::authorize`], for a read-only transaction.
    ///
    /// # Errors
    /// See [`Store::authorize`].
    pub fn authorize_txn(&self, caller: Option<&Caller>, request: &pb::TxnRequest) -> Result<(), Error> {
        Ok(permission::check_txn(&self.auth.load(), caller, request, &self.leases)?)
    }

    /// Authorizes a read by running `check` on the caller's
    /// [`Authorizer`](crate::state::Authorizer).
    ///
    /// # Errors
    /// See [`Store::authorize`].
    pub fn authorize_with(
        &self,
        caller: Option<&Caller>,
        check: impl FnOnce(permission::Authorizer<'_>) -> Result<(), crate::state::auth::Error>,
    ) -> Result<(), Error> {
        let auth = self.auth.load();
        Ok(check(permission::Authorizer::new(&auth, caller, &self.leases)?)?)
    }

    /// Returns the active alarms as clients see them.
    pub fn alarms(&self) -> Vec<pb::AlarmMember> {
        self.data.read().alarms.list()
    }

    /// Returns the active alarms as they are stored, where [`QUOTA_ALARM`](crate::state::QUOTA_ALARM)
    /// differs from NOSPACE.
    pub fn stored_alarms(&self) -> Vec<pb::AlarmMember> {
        self.data.read().alarms.stored()
    }

    /// Returns the etcd version that the cluster presents and writes snapshots for; see
    /// [`Meta::cluster_version`].
    pub fn cluster_version(&self) -> String {
        self.data.read().cluster_version()
    }

    /// Returns the downgrade target version, if a downgrade is enabled.
    pub fn downgrade(&self) -> Option<String> {
        self.data.read().downgrade.clone()
    }

    /// Returns the published member attributes, in ID order.
    pub fn members(&self) -> Vec<pb::Member> {
        self.data.read().members.values().cloned().collect()
    }

    /// Returns the attributes published under `id`.
    pub fn member(&self, id: u64) -> Option<pb::Member> {
        self.data.read().members.get(&id).cloned()
    }

    /// Returns the metadata that accompanies the records in a manifest or snapshot. Waits for any
    /// command in progress, so that the result is consistent.
    pub fn meta(&self) -> Meta {
        let _writer = self.writer.lock();
        let (leases, auth) = (self.leases.read().meta(), self.auth.load().meta());
        let data = self.data.read();
        let meta = Meta {
            format: FORMAT,
            revision: data.revision,
            compact_revision: data.compact_revision,
            leases,
            alarms: data.alarms.stored(),
            members: data.members.values().cloned().collect(),
            auth,
            downgrade: data.downgrade.clone(),
            is_replica: data.is_replica,
            prefix_quotas: data.prefix_quotas.meta(),
        };
        Meta { format: meta.oldest_format(), ..meta }
    }
}

impl StoreData {
    fn space(&self) -> Space {
        if self.is_unloaded { self.unloaded_space } else { self.index.total_space() }
    }

    /// Pins the newest state.
    pub(crate) fn view(&self) -> View {
        View {
            index: self.index.clone(),
            records: self.records.clone(),
            revision: self.revision,
            compact_revision: self.compact_revision,
        }
    }

    /// See [`Store::cluster_version`].
    pub(crate) fn cluster_version(&self) -> String {
        self.downgrade.clone().unwrap_or_else(|| ETCD_CLUSTER_VERSION.to_owned())
    }

    /// Returns a reader of the latest state, for use under the lock.
    pub fn reader(&self) -> Reader<'_> {
        Reader {
            index: &self.index,
            records: &self.records,
            revision: self.revision,
            compact_revision: self.compact_revision,
            budget: None,
        }
    }

    /// Publishes a command's outcome and returns the resulting revision.
    pub(crate) fn publish(&mut self, outcome: &WriteOutcome) -> i64 {
        if let Some(batch) = &outcome.batch {
            assert!(!self.is_unloaded, "no command is applied while the keys are unloaded");
            assert_eq!(batch.revision, self.revision + 1, "revisions are consecutive");
            self.revision = batch.revision;
            self.records.push(batch.clone());
            self.put_bytes += outcome.bytes.put.cast_unsigned();
            self.written_bytes += outcome.bytes.put.cast_unsigned() + outcome.bytes.tombstones;
            self.key_bytes = self.key_bytes.saturating_add_signed(outcome.bytes.keys);
        }
        self.revision
    }
}

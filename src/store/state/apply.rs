//! Applies committed commands, which is the only way the state changes. Applying is deterministic
//! and total: every command yields a result, and the same one on every member. Called by `raft`.

use kelson_base::proto::{RecordRef, etcdserverpb as pb};
use kelson_base::tunable::Tunable;
use kelson_base::{member_scope, memory_budget};
use parking_lot::RwLockWriteGuard;
use pb::AlarmType;

use super::auth::{self, Change, Login};
use super::command::{ApplyResult, Command, Effects, LeaseChange, Response};
use super::error::Error;
use super::lease;
use super::mvcc::event::{EventBatch, Revision};
use super::mvcc::key_index::{KeyRange, NEWEST};
use super::mvcc::response::{Deferred, Reads, ResponseMode};
use super::mvcc::txn;
use super::mvcc::write_txn::{WriteOutcome, WriteTxn};
use super::store::{Store, StoreData};

/// A command that costs more than this modifies a copy of the index and swaps it in, so that it
/// does not block readers. The copy of a delete shares all keys and versions.
const IN_PLACE_COST_MAX: u64 = 1000;
/// The cost of a command that may wait for a data file. It exceeds every limit on inline work.
const DISK_READ_COST: u64 = 1 << 20;
/// The most record bytes that a command reads from cached files without counting as a disk read.
const CACHED_READ_BYTES_MAX: usize = 256 << 10;
/// Keys moved between leases per acquisition of the lease table's lock.
const LEASE_MOVES_PER_LOCK: usize = 1000;
/// The memory that one command may use to list its deletions, which is enough for about a thousand.
const LISTED_DELETE_BYTES: Tunable<usize> = Tunable::small_in_simulation(128 << 10, 256);
/// Replaces that limit while the flusher is behind, because one entry can hold thousands of commands.
const LISTED_DELETE_BYTES_MIN: Tunable<usize> = Tunable::small_in_simulation(1 << 10, 256);

/// Selects the alarms that reject a command, in addition to CORRUPT.
#[derive(Clone, Copy)]
struct AlarmCheck {
    no_space: bool,
}

impl Store {
    /// Applies a command and builds its full response. Must be called from one thread, in log
    /// order.
    pub fn apply(&self, command: &Command) -> (ApplyResult, Effects) {
        self.apply_with_mode(command, ResponseMode::Full)
    }

    /// Like [`Store::apply`], but `mode` selects how much of the response is built. The state
    /// change does not depend on `mode`.
    pub fn apply_with_mode(&self, command: &Command, mode: ResponseMode) -> (ApplyResult, Effects) {
        let cost = self.estimate_cost(command);
        let _writer = self.writer.lock();
        let (caller, command) = command.split_caller();
        if self.auth.is_enabled()
            && let Err(error) = self.authorize(caller, command)
        {
            return self.write_metadata(|_| Err(error));
        }
        if let Err(error) = self.check_replica_mode(caller, command) {
            return self.write_metadata(|_| Err(error));
        }
        let mut reads = Reads::new(mode);
        let (mut applied, effects) = match command {
            Command::Put(request) => self.write_keys(AlarmCheck { no_space: true }, cost, |write_txn| {
                write_txn.check_put(request)?;
                Ok(Response::Put(reads.put(write_txn, request)))
            }),
            Command::DeleteRange(request) => self.write_keys(AlarmCheck { no_space: false }, cost, |write_txn| {
                Ok(Response::DeleteRange(reads.delete_range(write_txn, request)))
            }),
            Command::Txn(request) => {
                self.write_keys(AlarmCheck { no_space: txn::has_put(request) }, cost, |write_txn| {
                    txn::execute(write_txn, &mut reads, request).map(Response::Txn)
                })
            }
            Command::Compact(request) => self.compact(request),
            Command::LeaseGrant(request) => self.grant(request),
            Command::LeaseRevoke(request) => self.revoke(request, cost),
            Command::Alarm(request) => self.write_metadata(|data| Ok(Response::Alarm(data.alarms.apply(request)))),
            Command::Publish(member) => self.write_metadata(|data| {
                data.members.insert(member.id, member.clone());
                Ok(Response::Published)
            }),
            Command::Downgrade(info) => self.write_metadata(|data| {
                let from = data.cluster_version();
                data.downgrade = info.enabled.then(|| info.target_version.clone());
                Ok(Response::Downgraded { from, to: data.cluster_version() })
            }),
            Command::SetReplica(is_replica) => self.set_replica(*is_replica),
            Command::PromoteReplica(revision) => self.promote_replica(*revision),
            Command::SetQuota(quota) => {
                self.write_metadata(|data| Ok(Response::QuotaSet(data.prefix_quotas.set(quota))))
            }
            Command::Auth(change) => self.change_auth(change),
            Command::Login(login) => self.log_in(login),
            Command::WithCaller(_) => unreachable!("caller wrappers are never nested"),
        };
        if let Some(revision) = reads.oldest_revision() {
            let view = self.data.read().view();
            applied.response = applied.response.and_then(|response| match mode {
                ResponseMode::Full => Ok(view.find(&reads, None, usize::MAX)?.fill(response).message),
                _ => Ok(Response::Deferred(Box::new(Deferred { response, reads, hold: self.hold(&view, revision) }))),
            });
        }
        (applied, effects)
    }

    /// Returns the error for a command that its caller may not run. etcd checks alarms before key
    /// permissions. The command has no effect with either error.
    pub(super) fn denial_error(&self, command: &Command, denial: auth::Error) -> Error {
        let no_space = match command {
            Command::Put(_) => true,
            Command::Txn(request) => txn::has_put(request),
            Command::DeleteRange(_) => false,
            // etcd rejects an anonymous revocation before proposing it.
            Command::LeaseRevoke(_) if denial != auth::Error::UserEmpty => false,
            _ => return denial.into(),
        };
        self.data.read().check_alarms(AlarmCheck { no_space }).err().unwrap_or(denial.into())
    }

    /// Estimates an upper bound on the cost of a command. One unit is writing or deleting a key (a
    /// microsecond or two), or comparing or reading several. The time to compute the estimate does
    /// not grow with the result.
    pub fn estimate_cost(&self, command: &Command) -> u64 {
        if self.may_wait_for_disk(command.split_caller().1) {
            return DISK_READ_COST;
        }
        match command.split_caller().1 {
            Command::DeleteRange(request) => match KeyRange::new(&request.key, &request.range_end) {
                KeyRange::One(_) => 1,
                range @ KeyRange::Span { .. } => self.data.read().index.count(range, NEWEST),
            },
            Command::Txn(request) => txn::estimate_cost(self.data.read().reader(), request),
            Command::LeaseRevoke(request) => self.leases.read().key_count(request.id) as u64,
            Command::SetReplica(_) | Command::PromoteReplica(_) => self.lease_count() as u64,
            Command::Put(_)
            | Command::Compact(_)
            | Command::LeaseGrant(_)
            | Command::Alarm(_)
            | Command::Publish(_)
            | Command::Auth(_)
            | Command::Login(_)
            | Command::Downgrade(_)
            | Command::SetQuota(_)
            | Command::WithCaller(_) => 1,
        }
    }

    /// Returns true if the command needs a value that is not cached. Only comparisons by value and
    /// `ignore_value` need any. The result differs between members, so it may affect where a command
    /// runs but never its outcome.
    fn may_wait_for_disk(&self, command: &Command) -> bool {
        let mut bytes = 0;
        let mut is_cold = |range: KeyRange<'_>| {
            let view = self.data.read().view();
            let KeyRange::One(key) = range else { return !view.records.files().is_empty() };
            let record = view.index.get(key).and_then(|entry| entry.live()).map(|version| view.records.locate(version));
            record.filter(RecordRef::is_stored).is_some_and(|record| {
                bytes += record.size();
                bytes > CACHED_READ_BYTES_MAX || record.try_load().is_none()
            })
        };
        match command {
            Command::Put(put) => put.ignore_value && is_cold(KeyRange::One(&put.key)),
            Command::Txn(request) => txn::needs_values(request, &mut is_cold),
            _ => false,
        }
    }

    /// Runs a command that may change keys.
    fn write_keys(
        &self,
        alarm_check: AlarmCheck,
        cost: u64,
        run: impl FnOnce(&mut WriteTxn<'_>) -> Result<Response, Error>,
    ) -> (ApplyResult, Effects) {
        let (response, outcome, revision) = if cost <= IN_PLACE_COST_MAX {
            let mut data = self.data.write();
            if let Err(error) = data.check_alarms(alarm_check) {
                return (ApplyResult { revision: data.revision, response: Err(error) }, Effects::default());
            }
            let listed_bytes = data.listed_delete_bytes();
            let StoreData { index, records, revision, compact_revision, .. } = &mut *data;
            let mut write_txn = WriteTxn::new(index, records, *revision, *compact_revision, Some(&self.leases))
                .with_listed_deletes(listed_bytes);
            // Readers must not see the part of a command that precedes a panic.
            let response = member_scope::critical(|| run(&mut write_txn));
            let outcome = write_txn.finish();
            let revision = member_scope::critical(|| data.publish(&outcome));
            (response, outcome, revision)
        } else {
            // The caller holds the writer lock, so the index cannot change while the copy is
            // modified.
            let view = {
                let data = self.data.read();
                if let Err(error) = data.check_alarms(alarm_check) {
                    return (ApplyResult { revision: data.revision, response: Err(error) }, Effects::default());
                }
                data.view()
            };
            let mut index = view.index;
            let mut write_txn =
                WriteTxn::new(&mut index, &view.records, view.revision, view.compact_revision, Some(&self.leases))
                    .with_listed_deletes(self.data.read().listed_delete_bytes());
            let response = run(&mut write_txn);
            let outcome = write_txn.finish();
            let mut data = self.data.write();
            std::mem::swap(&mut data.index, &mut index);
            let revision = member_scope::critical(|| data.publish(&outcome));
            drop(data);
            // Free the old index outside the lock.
            drop(index);
            (response, outcome, revision)
        };
        let WriteOutcome { batch: events, moves, has_leased_bulk, operations, .. } = outcome;
        for moves in moves.chunks(LEASE_MOVES_PER_LOCK) {
            let mut leases = self.leases.write();
            leases.apply_moves(moves);
            // Otherwise the next chunk would overtake the readers.
            RwLockWriteGuard::unlock_fair(leases);
        }
        if let Some(batch) = events.as_ref().filter(|_| has_leased_bulk) {
            self.detach_bulk_deletes(batch);
        }
        (ApplyResult { revision, response }, Effects { events, lease: None, operations })
    }

    /// Detaches the bulk deletions of the newest batch from their leases.
    fn detach_bulk_deletes(&self, batch: &EventBatch) {
        let index = self.data.read().index.clone();
        for (sub, key) in batch.bulk.iter().flat_map(|bulk| bulk.iter_from(0)) {
            let entry = index.get(&key).expect("a tombstone stays until a compaction");
            let deleted = entry.version_before(Revision { main: batch.revision, sub: sub.into() });
            let lease = deleted.expect("a deleted key was live").lease;
            // The transaction may have attached the key again.
            if lease != 0 && entry.live().is_none_or(|newest| newest.lease != lease) {
                self.leases.write().move_key(&key, lease, 0);
            }
        }
    }

    /// Runs a command that changes no key.
    fn write_metadata(&self, run: impl FnOnce(&mut StoreData) -> Result<Response, Error>) -> (ApplyResult, Effects) {
        let mut data = self.data.write();
        let response = run(&mut data);
        (ApplyResult { revision: data.revision, response }, Effects::default())
    }

    fn change_auth(&self, change: &Change) -> (ApplyResult, Effects) {
        self.write_metadata(|_| {
            if let Some(changed) = self.auth.load().apply(change)? {
                self.auth.store(changed.into());
            }
            Ok(Response::Auth)
        })
    }

    /// Records a login, unless the user has changed since the password was checked.
    fn log_in(&self, login: &Login) -> (ApplyResult, Effects) {
        self.write_metadata(|_| {
            let auth = self.auth.load();
            if !auth.is_enabled() {
                return Err(auth::Error::NotEnabled.into());
            }
            if !auth.is_login_valid(&login.user, login.revision) {
                return Err(auth::Error::OldRevision.into());
            }
            self.auth.push_login(login.clone());
            Ok(Response::LoggedIn)
        })
    }

    fn compact(&self, request: &pb::CompactionRequest) -> (ApplyResult, Effects) {
        self.write_metadata(|data| {
            data.check_alarms(AlarmCheck { no_space: false })?;
            if request.revision <= data.compact_revision {
                return Err(Error::Compacted);
            }
            if request.revision > data.revision {
                return Err(Error::FutureRevision);
            }
            self.holds.pin_below(request.revision, data);
            data.compact_revision = request.revision;
            Ok(Response::Compact)
        })
    }

    fn grant(&self, request: &pb::LeaseGrantRequest) -> (ApplyResult, Effects) {
        let pb::LeaseGrantRequest { id, ttl } = *request;
        let ttl = ttl.min(lease::TTL_SECONDS_MAX);
        let (mut applied, mut effects) = self.write_metadata(|data| {
            data.check_alarms(AlarmCheck { no_space: true })?;
            Ok(Response::LeaseGrant(pb::LeaseGrantResponse { id, ttl, ..pb::LeaseGrantResponse::default() }))
        });
        if applied.response.is_err() {
            return (applied, effects);
        }
        let mut leases = self.leases.write();
        // The proposer replaces 0 with a generated ID. Lease 0 cannot exist, because 0 in a record
        // means no lease.
        if id == 0 {
            applied.response = Err(Error::LeaseNotFound);
        } else if leases.contains(id) {
            applied.response = Err(Error::LeaseExists);
        } else {
            leases.grant(id, ttl);
            effects.lease = Some(LeaseChange::Granted { id, ttl });
        }
        (applied, effects)
    }

    fn revoke(&self, request: &pb::LeaseRevokeRequest, cost: u64) -> (ApplyResult, Effects) {
        let id = request.id;
        let (applied, mut effects) = self.write_keys(AlarmCheck { no_space: false }, cost, |write_txn| {
            write_txn.delete_lease_keys(id)?;
            Ok(Response::LeaseRevoke)
        });
        if applied.response.is_ok() {
            let keys = self.leases.write().revoke(id);
            // Free the keys outside the lock.
            drop(keys);
            effects.lease = Some(LeaseChange::Revoked { id });
        }
        (applied, effects)
    }
}

impl StoreData {
    /// Returns the memory for the listed deletions of the next command. It differs between members,
    /// and affects only the form of the batch.
    fn listed_delete_bytes(&self) -> usize {
        let is_flush_due = self.unflushed_heap_bytes() > memory_budget::FLUSH.bytes() as u64;
        if is_flush_due { LISTED_DELETE_BYTES_MIN.get() } else { LISTED_DELETE_BYTES.get() }
    }

    /// Rejects every write while the CORRUPT alarm is active, and writes that add data while
    /// NOSPACE is active.
    fn check_alarms(&self, alarm_check: AlarmCheck) -> Result<(), Error> {
        if self.alarms.is_raised(AlarmType::Corrupt) {
            return Err(Error::Corrupt);
        }
        if alarm_check.no_space && self.alarms.is_raised(AlarmType::Nospace) {
            return Err(Error::NoSpace);
        }
        Ok(())
    }
}

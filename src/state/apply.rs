//! Applying commands: the only way the state changes. Deterministic and total: whatever was committed gets an answer,
//! the same on every member. Called by `raft`.

use super::auth::permission;
use super::auth::{self, Change, Login};
use super::command::{Applied, Command, Effects, LeaseChange, Response};
use super::error::Error;
use super::lease;
use super::mvcc::key_index::{KeyRange, NEWEST};
use super::mvcc::store::{Data, Store};
use super::mvcc::txn;
use super::mvcc::write_txn::{Draft, Outcome};
use super::response::{Answers, LongTxn};
use crate::base::mutants::{Mutant, planted};
use crate::proto::Record;
use crate::proto::etcdserverpb as pb;
use pb::AlarmType;

/// A command with more work than this changes a copy of the index and swaps it in, so that readers do not wait for it.
const WORK_IN_PLACE_MAX: u64 = 1000;
/// The same where each key may have to come from a disk.
const FAR_WORK_IN_PLACE_MAX: u64 = 20;
/// Keys whose records are looked for before an entry is applied: some milliseconds.
const FAR_LOOKS_MAX: usize = 4096;
/// Keys that change their lease under one lock of the leases.
const MOVES_AT_ONCE: usize = 1000;

/// Which alarms refuse a command.
#[derive(Clone, Copy)]
struct AlarmCheck {
    no_space: bool,
}

impl Store {
    /// Applies a command and answers it whole. Called by one thread, in log order.
    pub fn apply(&self, command: &Command) -> (Applied, Effects) {
        self.apply_answering(command, Answers::Whole)
    }

    /// As [`Store::apply`], which changes the same whatever it answers.
    pub fn apply_answering(&self, command: &Command, answers: Answers) -> (Applied, Effects) {
        let work = self.work(command);
        let _writer = self.writer.lock();
        let (caller, command) = command.parts();
        if self.auth.is_enabled()
            && let Err(refused) = permission::check(&self.auth.load(), caller, command, &self.leases)
        {
            return self.change(|_| Err(refused.into()));
        }
        match command {
            Command::Put(request) => self.write(AlarmCheck { no_space: true }, work, |draft| {
                draft.check_put(request)?;
                Ok(Response::Put(draft.put(request)))
            }),
            Command::DeleteRange(request) => self.write(AlarmCheck { no_space: false }, work, |draft| {
                draft.answers(answers);
                Ok(Response::DeleteRange(draft.delete_range(request)))
            }),
            Command::Txn(request) => self.write(AlarmCheck { no_space: txn::has_put(request) }, work, |draft| {
                draft.answers(answers);
                let response = txn::execute(draft, request)?;
                Ok(match draft.late() {
                    Some(late) if late.is_empty() => Response::Txn(response),
                    late => Response::LongTxn(LongTxn::new(response, late)),
                })
            }),
            Command::Compact(request) => self.compact(request),
            Command::LeaseGrant(request) => self.grant(request),
            Command::LeaseRevoke(request) => self.revoke(request, work),
            Command::Alarm(request) => self.change(|data| Ok(Response::Alarm(data.alarms.apply(request)))),
            Command::Publish(member) => self.change(|data| {
                data.members.insert(member.id, member.clone());
                Ok(Response::Published)
            }),
            Command::Downgrade(info) => self.change(|data| {
                let from = data.cluster_version();
                data.downgrade = info.enabled.then(|| info.target_version.clone());
                Ok(Response::Downgraded { from, to: data.cluster_version() })
            }),
            Command::Auth(change) => self.change_auth(change),
            Command::Login(login) => self.log_in(login),
            Command::For(_) => unreachable!("what somebody asks for is none of these"),
        }
    }

    /// How much there is to do for a command, at most about: 1 for each key written or removed, which takes a microsecond
    /// or two, and as much for several that are compared or read. What it costs to find out does not grow with that.
    pub fn work(&self, command: &Command) -> u64 {
        match command.parts().1 {
            Command::DeleteRange(request) => match KeyRange::new(&request.key, &request.range_end) {
                KeyRange::One(_) => 1,
                range @ KeyRange::Span { .. } => self.data.read().index.count(range, NEWEST),
            },
            Command::Txn(request) => txn::work(self.data.read().reader(), request),
            Command::LeaseRevoke(request) => self.leases.read().key_count(request.id) as u64,
            Command::Put(_)
            | Command::Compact(_)
            | Command::LeaseGrant(_)
            | Command::Alarm(_)
            | Command::Publish(_)
            | Command::Auth(_)
            | Command::Login(_)
            | Command::Downgrade(_)
            | Command::For(_) => 1,
        }
    }

    /// Records that commands will look at while everybody waits for them, and that are not at hand; only when memory is short.
    pub fn far_records(&self, commands: &[Command]) -> Vec<Record> {
        let mut far = Vec::new();
        if Record::may_be_far() {
            let revoked = commands.iter().filter_map(|command| match command.parts().1 {
                Command::LeaseRevoke(request) => Some(request.id),
                _ => None,
            });
            let leases = self.leases.read();
            let leased = revoked.flat_map(|id| leases.keys(id).map(<[u8]>::to_vec));
            let leased: Vec<Vec<u8>> = leased.take(FAR_LOOKS_MAX).collect();
            drop(leases);
            let data = self.data.read();
            let mut looks = 0;
            let mut look = |key: &[u8]| {
                looks += 1;
                if looks > FAR_LOOKS_MAX {
                    return;
                }
                let looked_at = data.index.records_written_over(key);
                far.extend(looked_at.filter(|record| !record.is_at_hand()).cloned());
            };
            leased.iter().for_each(|key| look(key));
            for command in commands {
                match command.parts().1 {
                    Command::Put(request) => look(&request.key),
                    Command::DeleteRange(request) => look(&request.key),
                    Command::Txn(request) => txn::for_each_key(request, &mut look),
                    _ => {}
                }
            }
        }
        far
    }

    /// Runs a command that may change keys.
    fn write(
        &self,
        refusal: AlarmCheck,
        work: u64,
        run: impl FnOnce(&mut Draft<'_>) -> Result<Response, Error>,
    ) -> (Applied, Effects) {
        let work_max = if Record::may_be_far() { FAR_WORK_IN_PLACE_MAX } else { WORK_IN_PLACE_MAX };
        let (response, outcome, revision) = if work <= work_max {
            let mut data = self.data.write();
            if let Err(refused) = data.check(refusal) {
                return (Applied { revision: data.revision, response: Err(refused) }, Effects::default());
            }
            let (revision, compact_revision) = (data.revision, data.compact_revision);
            let mut draft = Draft::new(&mut data.index, revision, compact_revision, Some(&self.leases));
            let response = run(&mut draft);
            let outcome = draft.finish();
            let revision = data.publish(&outcome);
            (response, outcome, revision)
        } else {
            // Nobody else changes the index meanwhile: the caller holds the writer's lock.
            let view = {
                let data = self.data.read();
                if let Err(refused) = data.check(refusal) {
                    return (Applied { revision: data.revision, response: Err(refused) }, Effects::default());
                }
                data.view()
            };
            let mut index = view.index;
            let mut draft = Draft::new(&mut index, view.revision, view.compact_revision, Some(&self.leases));
            let response = run(&mut draft);
            let outcome = draft.finish();
            let mut data = self.data.write();
            std::mem::swap(&mut data.index, &mut index);
            let revision = data.publish(&outcome);
            drop(data);
            // The old index goes here, after the lock.
            drop(index);
            (response, outcome, revision)
        };
        let Outcome { batch: events, moves, operations, .. } = outcome;
        for moves in moves.chunks(MOVES_AT_ONCE) {
            self.leases.write().follow(moves);
        }
        (Applied { revision, response }, Effects { events, lease: None, operations })
    }

    /// Runs a command that changes no key.
    fn change(&self, run: impl FnOnce(&mut Data) -> Result<Response, Error>) -> (Applied, Effects) {
        let mut data = self.data.write();
        let response = run(&mut data);
        (Applied { revision: data.revision, response }, Effects::default())
    }

    fn change_auth(&self, change: &Change) -> (Applied, Effects) {
        self.change(|_| {
            if let Some(changed) = self.auth.load().after(change)? {
                self.auth.store(changed.into());
            }
            Ok(Response::Auth)
        })
    }

    /// Somebody may have changed the user since his password was checked.
    fn log_in(&self, login: &Login) -> (Applied, Effects) {
        self.change(|_| {
            let auth = self.auth.load();
            if !auth.is_enabled() {
                return Err(auth::Error::NotEnabled.into());
            }
            if !auth.holds(&login.user, login.revision) {
                return Err(auth::Error::OldRevision.into());
            }
            self.auth.log_in(login.clone());
            Ok(Response::LoggedIn)
        })
    }

    fn compact(&self, request: &pb::CompactionRequest) -> (Applied, Effects) {
        self.change(|data| {
            data.check(AlarmCheck { no_space: false })?;
            if request.revision <= data.compact_revision {
                return Err(Error::Compacted);
            }
            if request.revision > data.revision {
                return Err(Error::FutureRevision);
            }
            data.compact_revision = request.revision;
            Ok(Response::Compact)
        })
    }

    fn grant(&self, request: &pb::LeaseGrantRequest) -> (Applied, Effects) {
        let pb::LeaseGrantRequest { id, ttl } = *request;
        let ttl = if planted(Mutant::TtlUnbounded) { ttl } else { ttl.min(lease::TTL_SECONDS_MAX) };
        let (mut applied, mut effects) = self.change(|data| {
            data.check(AlarmCheck { no_space: true })?;
            Ok(Response::LeaseGrant(pb::LeaseGrantResponse { id, ttl, ..pb::LeaseGrantResponse::default() }))
        });
        if applied.response.is_err() {
            return (applied, effects);
        }
        let mut leases = self.leases.write();
        // The proposer replaces 0 by an id of its choice; a lease 0 would mean none in every record.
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

    fn revoke(&self, request: &pb::LeaseRevokeRequest, work: u64) -> (Applied, Effects) {
        let id = request.id;
        let keys: Option<Vec<Box<[u8]>>> = {
            let leases = self.leases.read();
            leases.contains(id).then(|| leases.keys(id).map(Box::from).collect())
        };
        let (applied, mut effects) = self.write(AlarmCheck { no_space: false }, work, |draft| {
            let left = usize::from(planted(Mutant::LeaseLeavesKey));
            for key in keys.as_ref().ok_or(Error::LeaseNotFound)?.iter().skip(left) {
                draft.delete(KeyRange::One(key));
            }
            Ok(Response::LeaseRevoke)
        });
        if applied.response.is_ok() {
            self.leases.write().revoke(id);
            effects.lease = Some(LeaseChange::Revoked { id });
        }
        (applied, effects)
    }
}

impl Data {
    /// Every changing command is refused while an alarm says that data is corrupt, those that add bytes also while one
    /// says that space is used up.
    fn check(&self, refusal: AlarmCheck) -> Result<(), Error> {
        if self.alarms.is_raised(AlarmType::Corrupt) {
            return Err(Error::Corrupt);
        }
        if refusal.no_space && self.alarms.is_raised(AlarmType::Nospace) {
            return Err(Error::NoSpace);
        }
        Ok(())
    }
}

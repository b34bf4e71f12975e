//! Replica mode, in which a cluster is the copy that `kelson migrate --to` maintains.
//!
//! Every revision of a replica must be the source's, so only [`Caller::Replicator`] may change its
//! keys, leases and history, and no lease expires. The rule is enforced when a command is applied,
//! so it also holds for proposals that are in flight when the mode changes. Users, alarms and
//! members stay under the operator's control.
//!
//! The replicator names the revision that each write follows. A write that is early or repeated,
//! or that a second replicator has already made, therefore has no effect.
//!
//! A replica that has all of its source's revisions leaves the mode with [`Command::SetReplica`].
//! Any other is promoted, which skips the revisions that the source may have issued.

use super::auth::Caller;
use super::command::{ApplyResult, Command, Effects, LeaseChange, Response};
use super::error::Error;
use super::meta::REVISION_MAX;
use super::store::Store;

impl Store {
    /// Returns true in replica mode.
    pub fn is_replica(&self) -> bool {
        self.data.read().is_replica
    }

    /// Checks that the current mode admits `command` from `caller`.
    pub(super) fn check_replica_mode(&self, caller: Option<&Caller>, command: &Command) -> Result<(), Error> {
        let changes_data = matches!(
            command,
            Command::Put(_)
                | Command::DeleteRange(_)
                | Command::Txn(_)
                | Command::Compact(_)
                | Command::LeaseGrant(_)
                | Command::LeaseRevoke(_)
        );
        let data = self.data.read();
        match caller {
            Some(Caller::Replicator { .. }) if !data.is_replica => Err(Error::NotReplica),
            Some(Caller::Replicator { at_revision }) if [0, data.revision as u64].contains(at_revision) => Ok(()),
            Some(Caller::Replicator { .. }) => Err(Error::OutOfOrder),
            _ if !data.is_replica && matches!(command, Command::PromoteReplica(_)) => Err(Error::NotReplica),
            _ if data.is_replica && changes_data => Err(Error::Replica),
            _ => Ok(()),
        }
    }

    /// Applies [`Command::SetReplica`].
    pub(super) fn set_replica(&self, is_replica: bool) -> (ApplyResult, Effects) {
        let was_replica = std::mem::replace(&mut self.data.write().is_replica, is_replica);
        // The clients have been renewing their leases on the source.
        let lease = (was_replica && !is_replica).then(|| LeaseChange::Replaced { leases: self.leases() });
        let applied = ApplyResult { revision: self.revision(), response: Ok(Response::ReplicaSet) };
        (applied, Effects { lease, ..Effects::default() })
    }

    /// Applies [`Command::PromoteReplica`].
    pub(super) fn promote_replica(&self, revision: i64) -> (ApplyResult, Effects) {
        self.bump_revision(revision.min(REVISION_MAX));
        self.set_replica(false)
    }
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use kelson_base::proto::etcdserverpb as pb;

    use super::*;
    use crate::state::Meta;

    /// Entry format 3, which every later release must read: the start of replica mode, and the
    /// replicator's grant of lease 7.
    const BATCH: &[u8] = b"\x01\x02\0\0\0\x0d\x08\x01\x11\0\0\0\x0b\x02\0\0\0\0\0\0\0\0\0\0\0\x05\x08\x09\x10\x07";
    /// Metadata format 3, after that batch.
    const META: &[u8] = b"\x08\x03\x10\x01\x22\x04\x08\x07\x10\x09\x48\x01";
    /// Entry format 4, which every later release must read: a promotion at [`PROMOTED`].
    const PROMOTION: &[u8] = b"\x01\x09\0\0\0\x0e\x08\x80\x80\x80\x80\x80\x80\x80\x02";
    const PROMOTED: i64 = 1 << 50;

    const REPLICATOR: Caller = Caller::Replicator { at_revision: 1 };

    fn by(caller: Caller, command: &Command) -> Command {
        Command::WithCaller(Box::new((caller, command.clone())))
    }

    fn replica() -> Store {
        let store = Store::new();
        for command in Command::decode_batch(Bytes::from_static(BATCH)).unwrap() {
            store.apply(&command).0.response.unwrap();
        }
        store
    }

    #[test]
    fn formats_are_stable() {
        let mut batch = BytesMut::new();
        Command::begin_batch(&mut batch);
        Command::SetReplica(true).encode(&mut batch);
        by(REPLICATOR, &Command::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 9 })).encode(&mut batch);
        assert_eq!(batch, BATCH);
        assert_eq!(replica().meta(), Meta::decode(META).unwrap());

        batch.truncate(1);
        Command::PromoteReplica(PROMOTED).encode(&mut batch);
        assert_eq!(batch, PROMOTION);
        assert_eq!(Command::decode_batch(batch.freeze()).unwrap(), [Command::PromoteReplica(PROMOTED)]);
    }

    #[test]
    fn promotion_skips_revisions_once_and_keeps_unflushed_records() {
        let store = replica();
        let put = Command::Put(pb::PutRequest { key: "k".into(), ..Default::default() });
        store.apply(&by(REPLICATOR, &put)).0.response.unwrap();

        let (applied, effects) = store.apply(&Command::PromoteReplica(PROMOTED));
        assert_eq!((applied.revision, store.compact_revision()), (PROMOTED, PROMOTED));
        assert_eq!(effects.lease, Some(LeaseChange::Replaced { leases: vec![(7, 9)] }));
        assert_eq!(store.apply(&Command::PromoteReplica(2 * PROMOTED)).0.response, Err(Error::NotReplica));
        assert_eq!(store.apply(&put).0.revision, PROMOTED + 1);

        let unflushed: Vec<_> = store.unflushed().records().map(|(revision, ..)| revision.main).collect();
        assert_eq!(unflushed, [2, PROMOTED + 1]);
        assert_eq!(store.heap_batches(0).map(|batch| batch.revision).collect::<Vec<_>>(), unflushed);
        assert!(store.history(2, i64::MAX, 10, usize::MAX).is_err());
        assert_eq!(store.history(PROMOTED - 1, i64::MAX, 10, usize::MAX).unwrap()[0].revision, PROMOTED + 1);
    }

    #[test]
    fn only_one_kind_of_writer_is_admitted_at_a_time() {
        let store = replica();
        let put = Command::Put(pb::PutRequest { key: "k".into(), ..Default::default() });
        let expiry = by(Caller::Cluster, &Command::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 }));
        for command in [&put, &expiry] {
            assert_eq!(store.apply(command).0.response, Err(Error::Replica));
        }
        assert_eq!(store.apply(&by(REPLICATOR, &put)).0.revision, 2);
        assert_eq!(store.apply(&by(REPLICATOR, &put)).0.response, Err(Error::OutOfOrder));

        let (_, effects) = store.apply(&Command::SetReplica(false));
        assert_eq!(effects.lease, Some(LeaseChange::Replaced { leases: vec![(7, 9)] }));
        assert_eq!(store.apply(&by(REPLICATOR, &put)).0.response, Err(Error::NotReplica));
        assert_eq!(store.apply(&put).0.revision, 3);
        assert_eq!(store.meta().format, 1);
    }
}

//! Builds a state from data files that have lost records. Called by `salvage`.
//!
//! A lost value whose index entry survives gets an empty placeholder, so that the WAL replays with
//! the same revisions. Afterwards the keys that still have one are deleted and the history is
//! compacted, so that no client reads a placeholder or an older value.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::etcdserverpb::request_op::Request;
use kelson_store::persist::applied_state::{AppliedState, LoadedState};
use kelson_store::persist::snapshot::Snapshots;
use kelson_store::state::{Command, Meta, Store};
use kelson_store::storage::data_file::{DataFile, Salvaged, Writer};
use kelson_store::storage::wal::LogEntry;

use crate::bootstrap::recover::stopped_member::StoppedMember;

/// The records that the data files have lost.
#[derive(Default)]
pub(super) struct Losses {
    /// The newest main revision of each key whose value is lost.
    values: BTreeMap<Vec<u8>, i64>,
    /// The ranges of main revisions whose keys are unknown too.
    revisions: Vec<(i64, i64)>,
    /// The transactions that the replay may have decided differently: WAL index and written keys.
    doubtful: Vec<(u64, BTreeSet<String>)>,
    /// An upper bound on the revision that clients have seen.
    revision_max: i64,
}

/// Loads what is left of the manifest's state. Returns `None` unless it is newer than entry `after`.
pub(super) fn load(member: &StoppedMember, after: u64) -> io::Result<Option<(LoadedState, Losses)>> {
    let (snapshots, copies) = Snapshots::scan_member(&member.dir, false)?;
    let Some(stored) = copies.newest else { return Ok(None) };
    let applied_state = AppliedState::decode(&stored.applied_state)?;
    if applied_state.index() <= after {
        return Ok(None);
    }
    let (mut writer, mut losses) = (Writer::new(&member.files), Losses::default());
    for file in &stored.files {
        DataFile::salvage(snapshots.dir(), file.meta, &file.dead, &mut |found| match found {
            Salvaged::Record(version, record) => writer.push(version.revision(), version.is_tombstone, &record),
            Salvaged::Entry(version, key) => {
                writer.push(version.revision(), version.is_tombstone, &version.without_value(&key))?;
                losses.values.extend(version.live().map(|version| (key, version.main)));
                Ok(())
            }
            Salvaged::Unknown(first, last) => {
                let adjacent = losses.revisions.pop_if(|(_, end)| *end >= first.saturating_sub(1));
                losses.revisions.push((adjacent.map_or(first, |(start, _)| start), last));
                Ok(())
            }
        })?;
    }
    let store = Store::from_new_files(Meta::decode(&stored.meta).map_err(io::Error::other)?, &writer.finish()?)?;
    losses.revision_max = store.revision();
    Ok(Some((LoadedState { store, applied_state }, losses)))
}

impl Losses {
    /// Notes the transactions in `entry`, which follows `applied_state`, that may depend on a loss.
    pub(crate) fn observe(&mut self, entry: &LogEntry, applied_state: &AppliedState) -> io::Result<()> {
        for command in applied_state.clone().advance_raw(entry.clone())? {
            self.revision_max += 1;
            let mut keys = BTreeSet::new();
            if let Command::Txn(txn) = command.split_caller().1
                && self.is_doubtful(txn, &mut keys)
            {
                self.doubtful.push((entry.index, keys));
            }
        }
        Ok(())
    }

    /// Returns true if only values are lost, so that all keys and revisions are as they were.
    fn has_exact_metadata(&self) -> bool {
        self.revisions.is_empty() && self.doubtful.is_empty()
    }

    /// Returns true if a comparison may have had another result. Adds the written keys to `keys`.
    fn is_doubtful(&self, txn: &pb::TxnRequest, keys: &mut BTreeSet<String>) -> bool {
        let mut is_doubtful = txn.compare.iter().any(|compare| {
            let may_read_loss = !compare.range_end.is_empty() || self.values.contains_key(&compare.key[..]);
            !self.has_exact_metadata() || compare.target == pb::compare::CompareTarget::Value as i32 && may_read_loss
        });
        for op in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
            match op {
                Request::RequestPut(pb::PutRequest { key, .. })
                | Request::RequestDeleteRange(pb::DeleteRangeRequest { key, .. }) => {
                    keys.insert(format!("\"{}\"", key.escape_ascii()));
                }
                Request::RequestTxn(nested) => is_doubtful |= self.is_doubtful(nested, keys),
                Request::RequestRange(_) => {}
            }
        }
        is_doubtful
    }

    /// Returns `store` without the placeholders, and a description of each loss.
    pub(crate) fn remove_from(self, store: Store, member: &StoppedMember) -> io::Result<(Store, Vec<String>)> {
        if self.values.is_empty() && self.revisions.is_empty() {
            return Ok((store, Vec::new()));
        }
        // A new revision makes every client that has cached the old state list again.
        let revision = 1 + if self.has_exact_metadata() { store.revision() } else { self.revision_max };
        let describe = |(first, last)| {
            format!("the changes of revisions {first} to {last}: their keys are missing or have older values")
        };
        let mut lost: Vec<String> = self.revisions.into_iter().map(describe).collect();
        let view = store.view();
        let mut removed = BTreeSet::new();
        for (key, revision) in self.values {
            let request = pb::RangeRequest { key: key.into(), ..pb::RangeRequest::default() };
            let current = view.range(&request).map_err(io::Error::other)?.kvs.pop();
            // A later put with `ignore_value` copies the placeholder.
            if current.is_some_and(|record| record.create_revision() <= revision && record.value().is_empty()) {
                lost.push(format!("the key \"{}\"", request.key.escape_ascii()));
                removed.insert(request.key);
            }
        }
        for (index, keys) in self.doubtful {
            let keys = Vec::from_iter(keys).join(", ");
            lost.push(format!("the outcome of a transaction in WAL entry {index}; check the keys {keys}"));
        }
        lost.push(format!("the history before revision {revision}"));
        let records =
            view.read_records().filter(|item| !matches!(item, Ok((_, record)) if removed.contains(record.key())));
        let records =
            records.map(|item| item.map(|(version, record)| (version.revision(), version.is_tombstone, record)));
        Ok((
            Store::restore(Meta { revision, compact_revision: revision, ..store.meta() }, &member.files, records)?,
            lost,
        ))
    }
}

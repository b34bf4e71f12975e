//! Builds a state from data files that have lost records. Called by `salvage`.
//!
//! A lost value whose index entry survives gets an empty placeholder, so that the WAL replays with
//! the same revisions. Afterwards the keys that still have one are deleted and the history is
//! compacted, so that no client reads a placeholder or an older value.

use std::collections::BTreeMap;
use std::io;

use super::stopped_member::StoppedMember;
use crate::persist::applied_state::{AppliedState, LoadedState};
use crate::persist::snapshot::Snapshots;
use crate::proto::etcdserverpb as pb;
use crate::state::{Meta, Store};
use crate::storage::data_file::{DataFile, Salvaged, Writer};

/// The records that the data files have lost.
#[derive(Default)]
pub(super) struct Losses {
    /// The newest main revision of each key whose value is lost.
    values: BTreeMap<Vec<u8>, i64>,
    /// The ranges of main revisions whose keys are unknown too.
    revisions: Vec<(i64, i64)>,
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
    Ok(Some((LoadedState { store, applied_state }, losses)))
}

impl Losses {
    /// Returns `store` without the placeholders, and a description of each loss.
    pub fn remove_from(self, store: Store, member: &StoppedMember) -> io::Result<(Store, Vec<String>)> {
        if self.values.is_empty() && self.revisions.is_empty() {
            return Ok((store, Vec::new()));
        }
        let describe = |(first, last)| {
            format!("the changes of revisions {first} to {last}: their keys are missing or have older values")
        };
        let mut lost: Vec<String> = self.revisions.into_iter().map(describe).collect();
        let view = store.view();
        let mut removed = std::collections::BTreeSet::new();
        for (key, revision) in self.values {
            let request = pb::RangeRequest { key: key.into(), ..pb::RangeRequest::default() };
            let current = view.range(&request).map_err(io::Error::other)?.kvs.pop();
            // A later put with `ignore_value` copies the placeholder.
            if current.is_some_and(|record| record.create_revision() <= revision && record.value().is_empty()) {
                lost.push(format!("the key \"{}\"", request.key.escape_ascii()));
                removed.insert(request.key);
            }
        }
        // A new revision makes every client that has cached the old state list again.
        let revision = view.revision() + 1;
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

//! The state as one file in etcd's snapshot format, which is written only on demand: for
//! `Maintenance.Snapshot`, backups and export.
//!
//! It holds the buckets that etcd's tools read, plus a kelson bucket with the applied state and the
//! store metadata.

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use kelson_base::proto::Version;
use kelson_base::proto::{Record, leasepb};

use super::SnapshotContent;
use crate::persist::LiveState;
use crate::persist::applied_state::{AppliedState, LoadedState};

use crate::state::{Export, Exportable, Meta, Revision, Store, View};
use crate::storage::data_file::{DataFiles, Writer, invalid};
use crate::storage::etcd_snapshot::{
    self, Bucket, ConfState, FileSummary, Layout, SnapshotReader, SnapshotWriter, WriteOptions,
};
use crate::storage::fs::{Disk, File};
use crate::storage::revision_key::RevisionKey;

/// Keys in the kelson bucket.
const APPLIED_STATE_KEY: &[u8] = b"mark";
const META_KEY: &[u8] = b"state";

/// A consistent point-in-time view of the state, to be written as a snapshot.
pub struct StateView<V = View> {
    /// The Raft metadata at that point.
    pub applied_state: AppliedState,
    /// The store's metadata, such as leases, users and alarms.
    pub meta: Meta,
    /// The records.
    pub view: V,
}

impl StateView<Export> {
    /// Captures the current state. Blocks while an entry is being applied, and for a scan of the keys.
    pub fn capture(live: &LiveState) -> Self {
        // Only the installation of a snapshot causes another attempt.
        loop {
            let locked = live.applied_state.lock();
            let applied_state = locked.clone();
            let meta = live.store.meta();
            let pending = live.store.begin_export();
            drop(locked);
            if let Some(view) = pending.select(&live.store) {
                return Self { applied_state, meta, view };
            }
        }
    }
}

impl<V: Exportable + Send + 'static> StateView<V> {
    /// Writes the file at full speed, for a process that is not serving. It appears at `path` only
    /// once it is complete and durable.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write(&self, disk: &Arc<dyn Disk>, path: &Path) -> Result<FileSummary, etcd_snapshot::Error> {
        let options = WriteOptions { hash_in_parallel: true };
        let mut file = SnapshotWriter::create_measured_on(disk.clone(), path, &self.measure()?, options)?;
        self.write_to(&mut file, path)?;
        file.finish()
    }

    /// Writes all buckets to `file`.
    fn write_to(&self, file: &mut SnapshotWriter, path: &Path) -> Result<(), etcd_snapshot::Error> {
        write_buckets(file, &self.applied_state, &self.meta, |file| {
            let written = self.view.for_each_record(|version, record| {
                file.put_record(key_of(&version), &record.as_bytes()[..version.etcd_size()])?;
                Ok(())
            });
            written.map_err(etcd_snapshot::io_error("write", path))
        })
    }

    /// Returns the size of the database and a closure that streams it sequentially.
    pub(super) fn stream(self) -> io::Result<(u64, SnapshotProducer)> {
        let layout = self.measure()?;
        let write = move |out| {
            let mut file = SnapshotWriter::streaming(out, &layout)?;
            self.write_to(&mut file, Path::new("snapshot"))?;
            assert_eq!(file.finish_stream()?, layout, "the written layout must match the measured one");
            Ok(())
        };
        Ok((layout.bytes(), Box::new(write)))
    }

    /// Computes the file layout without reading a record.
    fn measure(&self) -> Result<Layout, etcd_snapshot::Error> {
        let (mut measured, mut zeroes) = (SnapshotWriter::measuring(), Vec::new());
        let written = write_buckets(&mut measured, &self.applied_state, &self.meta, |file| {
            self.view.versions().try_for_each(|version| {
                let version = version.map_err(etcd_snapshot::io_error("read", Path::new("records")))?;
                zeroes.resize(zeroes.len().max(version.etcd_size()), 0);
                file.put_record(key_of(&version), &zeroes[..version.etcd_size()])
            })
        });
        written.and_then(|()| measured.finish_stream())
    }
}

impl SnapshotContent for StateView {
    fn applied_state(&self) -> &AppliedState {
        &self.applied_state
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }

    fn write_records(&self, to: &mut Writer) -> io::Result<()> {
        self.view.read_records().try_for_each(|item| {
            item.and_then(|(version, record)| to.push(version.revision(), version.is_tombstone, &record))
        })
    }
}

fn key_of(version: &Version) -> RevisionKey {
    RevisionKey { main: version.main, sub: version.sub.into(), tombstone: version.is_tombstone }
}

/// Writes all buckets of a snapshot. `put_records` fills the key bucket.
fn write_buckets(
    file: &mut SnapshotWriter,
    applied_state: &AppliedState,
    meta: &Meta,
    put_records: impl FnOnce(&mut SnapshotWriter) -> Result<(), etcd_snapshot::Error>,
) -> Result<(), etcd_snapshot::Error> {
    // Whichever store loads the file checks its own quota.
    let alarms = meta.alarms.iter().filter(|alarm| alarm.alarm != crate::state::QUOTA_ALARM);
    file.write_alarms(&alarms.copied().collect::<Vec<_>>())?;
    if let Some(auth) = &meta.auth {
        file.write_auth(&etcd_snapshot::Auth {
            enabled: auth.enabled,
            revision: auth.revision,
            users: auth.users.iter().filter_map(|user| user.user.clone()).collect(),
            roles: auth.roles.clone(),
        })?;
    }
    file.write_cluster(meta.cluster_version(), meta.downgrade.as_deref())?;
    file.start_bucket(Bucket::Kelson)?;
    file.put(APPLIED_STATE_KEY, &applied_state.encode())?;
    file.put(META_KEY, &meta.encode())?;
    file.start_bucket(Bucket::Key)?;
    put_records(file)?;
    file.write_leases(meta.leases.iter().map(|lease| leasepb::Lease {
        id: lease.id,
        ttl: lease.ttl,
        remaining_ttl: lease.remaining_ttl,
    }))?;
    file.write_members(&members(applied_state, meta))?;
    let compacted =
        (meta.compact_revision > 0).then_some(RevisionKey { main: meta.compact_revision, sub: 0, tombstone: false });
    let voters = applied_state.membership.voter_ids().collect();
    file.write_meta(&etcd_snapshot::Meta {
        consistent_index: applied_state.log_id.map_or(0, |id| id.index),
        term: applied_state.log_id.map_or(0, |id| id.leader_id.term),
        conf_state: ConfState { voters, ..ConfState::default() },
        storage_version: meta.cluster_version().to_owned(),
        scheduled_compact: compacted,
        finished_compact: compacted,
    })
}

fn members(applied_state: &AppliedState, meta: &Meta) -> Vec<etcd_snapshot::Member> {
    let membership = applied_state.membership.membership();
    let members = membership.nodes().map(|(&id, info)| {
        let published = meta.members.iter().find(|member| member.id == id).cloned().unwrap_or_default();
        etcd_snapshot::Member {
            id,
            peer_urls: info.peer_urls.clone(),
            is_learner: membership.non_write_voter_ids().any(|learner| learner == id),
            name: published.name,
            client_urls: published.client_ur_ls,
        }
    });
    members.collect()
}

/// Verifies and loads a snapshot file. Its records go to new files in `dir`, while a second thread
/// hashes it. Calls `on_progress(done_bytes, total_bytes)`.
///
/// # Errors
/// Fails if the file is unreadable, its hash does not match, or kelson did not write it.
pub fn load(
    disk: &dyn Disk,
    path: &Path,
    dir: &Arc<DataFiles>,
    on_progress: &dyn Fn(u64, u64),
) -> io::Result<LoadedState> {
    let reader = SnapshotReader::open_on(disk, path)?;
    let (verified, loaded) = reader.while_verifying(disk, || {
        let (applied_state, meta) = read_kelson_bucket(&reader)?;
        let mut done_bytes = 0;
        let records = records(&reader)?.inspect(|item| {
            done_bytes += item.as_ref().map_or(0, |(.., record)| record.size() as u64);
            on_progress(done_bytes, reader.used_bytes());
        });
        Ok(LoadedState { store: Store::restore(meta, dir, records)?, applied_state })
    })?;
    verified?;
    loaded
}

/// Iterates over the revision, tombstone flag and record of each version in a snapshot file.
///
/// # Errors
/// Fails if the file has no readable `key` bucket.
pub fn records(reader: &SnapshotReader) -> io::Result<impl Iterator<Item = io::Result<(Revision, bool, Record)>>> {
    Ok(reader
        .records()?
        .map(|item| Ok(item.map(|(key, record)| (Revision { main: key.main, sub: key.sub }, key.tombstone, record))?)))
}

/// Reads the metadata of a file that kelson wrote, without verifying its hash.
pub fn read_kelson_bucket(reader: &SnapshotReader) -> io::Result<(AppliedState, Meta)> {
    let (mut applied_state, mut meta) = (None, None);
    if let Some(mut bucket) = reader.bucket(Bucket::Kelson)? {
        while let Some((key, value)) = bucket.advance()? {
            match key {
                APPLIED_STATE_KEY => applied_state = Some(AppliedState::decode(value)?),
                META_KEY => meta = Some(Meta::decode(value).map_err(|error| invalid(error.to_string()))?),
                _ => {}
            }
        }
    }
    applied_state.zip(meta).ok_or_else(|| reader.corrupt("not written by kelson; use `kelson snapshot restore`").into())
}

/// Reads the prefix quotas of a file. etcd has none, but leaves kelson's bucket as it is.
///
/// # Errors
/// Fails if kelson's bucket is unreadable.
pub fn prefix_quotas(reader: &SnapshotReader) -> io::Result<Vec<kelson_base::proto::quota::PrefixQuota>> {
    let Some(mut bucket) = reader.bucket(Bucket::Kelson)? else { return Ok(Vec::new()) };
    while let Some((key, value)) = bucket.advance()? {
        if key == META_KEY {
            return Ok(Meta::decode(value).map_err(|error| invalid(error.to_string()))?.prefix_quotas);
        }
    }
    Ok(Vec::new())
}

/// A snapshot to be streamed to clients, without the trailing hash.
pub struct ClientSnapshot {
    /// Total size of the stream.
    pub bytes: u64,
    /// An empty, unlinked spool file for the data that slow clients have not read yet. `None` if
    /// the stream might not fit on the disk.
    pub file: Option<Arc<dyn File>>,
    /// Produces the stream.
    pub produce: SnapshotProducer,
}

/// Writes a snapshot sequentially to the given stream.
pub type SnapshotProducer = Box<dyn FnOnce(Box<dyn Write + Send>) -> io::Result<()> + Send>;

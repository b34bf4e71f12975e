//! Raft snapshots (Raft thesis §5.1): the state as one verified file in etcd's format, which allows
//! the WAL to be purged.
//!
//! A snapshot is written from memory rather than from the checkpoint, so that corruption in one
//! cannot spread to the other. It holds the buckets that etcd's tools read, plus a kelson bucket
//! with the applied state and the store metadata. The leader sends the same file, byte for byte, to
//! a follower that needs purged entries.
//!
//! [`files`] manages the files, [`build`] provides them to openraft, and [`convert`] creates a
//! snapshot from another snapshot file.

pub mod build;
pub mod convert;
pub mod files;
mod throttle;

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use super::applied_state::{AppliedState, LoadedState};
use super::raft_types::TypeConfig;
use crate::base::tunable::Tunable;
use crate::persist::LiveState;
use crate::proto::{Record, leasepb};
use crate::state::meta::Meta;
use crate::state::{FlushFn, RecordAccess, Revision, Store, View};
use crate::storage::backend::RevisionKey;
use crate::storage::etcd_snapshot::{
    self, Bucket, ConfState, FileSummary, Layout, SnapshotReader, SnapshotWriter, WriteOptions,
};
use crate::storage::fs::{Disk, File};

pub use build::SnapshotBuilder;
pub use files::{IncomingSnapshot, SnapshotFile, Snapshots, StaleSnapshots};

/// A snapshot as openraft sees it: metadata and a handle to the file.
pub type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>;

/// Keys in the kelson bucket.
const APPLIED_STATE_KEY: &[u8] = b"mark";
const META_KEY: &[u8] = b"state";
/// Files of at least this size are verified on a second thread while they are loaded.
const PARALLEL_VERIFY_BYTES_MIN: Tunable<u64> = Tunable::new(8 << 20, 1);

/// Data from which a snapshot file can be written.
pub trait SnapshotContent {
    /// Returns the applied state that the snapshot will have.
    fn applied_state(&self) -> &AppliedState;

    /// Writes the file at full speed, for a process that is not serving. It appears at `path` only
    /// once it is complete and durable.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn write(&self, disk: &Arc<dyn Disk>, path: &Path) -> Result<FileSummary, etcd_snapshot::Error>;
}

/// A consistent point-in-time view of the state, to be written as a snapshot.
pub struct StateView {
    /// The Raft metadata at that point.
    pub applied_state: AppliedState,
    /// The store's metadata, such as leases, users and alarms.
    pub meta: Meta,
    /// The records.
    pub view: View,
}

impl StateView {
    /// Captures the current state. Blocks while an entry is being applied, which can take a long
    /// time.
    pub fn capture(live: &LiveState) -> Self {
        let applied_state = live.applied_state.lock();
        let meta = live.store.meta();
        Self { applied_state: applied_state.clone(), meta, view: live.store.view() }
    }

    /// Writes the file at full speed, for a process that is not serving. It appears at `path` only
    /// once it is complete and durable.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write(&self, disk: &Arc<dyn Disk>, path: &Path) -> Result<FileSummary, etcd_snapshot::Error> {
        self.write_with(disk, path, WriteOptions { hash_in_parallel: true, ..WriteOptions::default() }, |_, _| Ok(()))
    }

    /// Like [`StateView::write`], with options. `on_record` receives each record and its size, and
    /// can abort the write by returning an error.
    fn write_with(
        &self,
        disk: &Arc<dyn Disk>,
        path: &Path,
        options: WriteOptions,
        mut on_record: impl FnMut(&Record, u64) -> io::Result<()>,
    ) -> Result<FileSummary, etcd_snapshot::Error> {
        let mut file = SnapshotWriter::create_measured_on(disk.clone(), path, &self.measure(), options)?;
        let write_error = etcd_snapshot::io_error("write", path);
        self.write_to(&mut file, RecordAccess::Bytes, |record, bytes| on_record(record, bytes).map_err(&write_error))?;
        file.finish()
    }

    /// Writes all buckets to `file`. A writer that only measures the layout needs just the record
    /// sizes.
    fn write_to(
        &self,
        file: &mut SnapshotWriter,
        access: RecordAccess,
        mut on_record: impl FnMut(&Record, u64) -> Result<(), etcd_snapshot::Error>,
    ) -> Result<(), etcd_snapshot::Error> {
        write_buckets(file, &self.applied_state, &self.meta, |file| {
            for (revision, tombstone, record) in self.view.iter_by_revision(access) {
                let key = RevisionKey { main: revision.main, sub: revision.sub, tombstone };
                // etcd stores only the key in a tombstone.
                let key_only = tombstone.then(|| Record::tombstone(record.key(), 0));
                let written = key_only.as_ref().unwrap_or(&record);
                let bytes = if access == RecordAccess::Sizes { written.unverified_bytes() } else { written.as_bytes() };
                file.put_record(key, bytes)?;
                on_record(&record, bytes.len() as u64)?;
            }
            Ok(())
        })
    }

    /// Returns the size of the database and a closure that streams it sequentially. `on_record`
    /// receives each record and can abort the stream by returning an error.
    fn stream(
        self,
        mut on_record: impl FnMut(&Record) -> io::Result<()> + Send + 'static,
    ) -> (u64, impl FnOnce(Box<dyn Write + Send>) -> Result<(), etcd_snapshot::Error>) {
        let layout = self.measure();
        let write = move |out: Box<dyn Write + Send>| -> Result<(), etcd_snapshot::Error> {
            let mut file = SnapshotWriter::streaming(out, &layout)?;
            let read_error = etcd_snapshot::io_error("read", Path::new("records"));
            self.write_to(&mut file, RecordAccess::Bytes, |record, _| on_record(record).map_err(&read_error))?;
            let written = file.finish_stream()?;
            assert_eq!(written, layout, "the written layout must match the measured one");
            Ok(())
        };
        (layout.bytes(), write)
    }

    /// Computes the file layout without writing anything.
    fn measure(&self) -> Layout {
        let mut measured = SnapshotWriter::measuring();
        let layout =
            self.write_to(&mut measured, RecordAccess::Sizes, |_, _| Ok(())).and_then(|()| measured.finish_stream());
        layout.expect("measuring does no I/O")
    }
}

impl SnapshotContent for StateView {
    fn applied_state(&self) -> &AppliedState {
        &self.applied_state
    }

    fn write(&self, disk: &Arc<dyn Disk>, path: &Path) -> Result<FileSummary, etcd_snapshot::Error> {
        StateView::write(self, disk, path)
    }
}

/// Writes all buckets of a snapshot. `put_records` fills the key bucket.
fn write_buckets(
    file: &mut SnapshotWriter,
    applied_state: &AppliedState,
    meta: &Meta,
    put_records: impl FnOnce(&mut SnapshotWriter) -> Result<(), etcd_snapshot::Error>,
) -> Result<(), etcd_snapshot::Error> {
    file.write_alarms(&meta.alarms)?;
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
            is_learner: membership.learner_ids().any(|learner| learner == id),
            name: published.name,
            client_urls: published.client_ur_ls,
        }
    });
    members.collect()
}

/// Verifies and loads a snapshot file. `sink` decides where the records are stored.
///
/// # Errors
/// Fails if the file is unreadable, its hash does not match, or kelson did not write it.
pub fn load(disk: &dyn Disk, path: &Path, sink: FlushFn) -> io::Result<LoadedState> {
    let reader = SnapshotReader::open_on(disk, path).map_err(io::Error::other)?;
    let read = || {
        let (applied_state, meta) = read_kelson_bucket(path, &reader)?;
        Ok(LoadedState { store: restore(&reader, meta, sink)?, applied_state })
    };
    if reader.used_bytes() < PARALLEL_VERIFY_BYTES_MIN.get() || cfg!(feature = "simulation") {
        reader.verify_hash().map_err(io::Error::other)?;
        return read();
    }
    let (verified, loaded) = reader.while_verifying(disk, read).map_err(io::Error::other)?;
    verified.map_err(io::Error::other)?;
    loaded
}

/// Verifies a file against its trailing hash.
fn verify(disk: &dyn Disk, path: &Path) -> io::Result<SnapshotReader> {
    let reader = SnapshotReader::open_on(disk, path).map_err(io::Error::other)?;
    reader.verify_hash().map_err(io::Error::other)?;
    Ok(reader)
}

/// Reads a snapshot's applied state without verifying the hash or reading the records.
pub(crate) fn read_applied_state(disk: &dyn Disk, path: &Path) -> io::Result<AppliedState> {
    let reader = SnapshotReader::open_on(disk, path).map_err(io::Error::other)?;
    read_kelson_bucket(path, &reader).map(|(applied_state, _)| applied_state)
}

fn read_kelson_bucket(path: &Path, reader: &SnapshotReader) -> io::Result<(AppliedState, Meta)> {
    let (mut applied_state, mut meta) = (None, None);
    if let Some(mut bucket) = reader.bucket(Bucket::Kelson).map_err(io::Error::other)? {
        while let Some((key, value)) = bucket.advance().map_err(io::Error::other)? {
            match key {
                APPLIED_STATE_KEY => applied_state = Some(AppliedState::decode(value)?),
                META_KEY => meta = Some(Meta::decode(value).map_err(io::Error::other)?),
                _ => {}
            }
        }
    }
    applied_state.zip(meta).ok_or_else(|| {
        let reason = format!("{}: not written by kelson; use `kelson snapshot restore`", path.display());
        io::Error::new(io::ErrorKind::InvalidData, reason)
    })
}

/// Builds a store from an open snapshot.
///
/// # Errors
/// Fails if a record is unreadable or out of order.
pub fn restore(reader: &SnapshotReader, meta: Meta, sink: FlushFn) -> io::Result<Store> {
    let records = reader.records().map_err(io::Error::other)?.map(|record| {
        record.map(|(key, record)| {
            let record = if key.tombstone { Record::tombstone(record.key(), key.main) } else { record };
            (Revision { main: key.main, sub: key.sub }, key.tombstone, record)
        })
    });
    Store::restore_with(meta, sink, records).map_err(io::Error::other)
}

/// A snapshot to be streamed to clients, without the trailing hash.
pub struct ClientSnapshot {
    /// Total size of the stream.
    pub bytes: u64,
    /// An empty, unlinked spool file for the data that slow clients have not read yet.
    pub file: Arc<dyn File>,
    /// Produces the stream.
    pub produce: SnapshotProducer,
}

/// Writes a snapshot sequentially to the given stream.
pub type SnapshotProducer = Box<dyn FnOnce(Box<dyn Write + Send>) -> io::Result<()> + Send>;

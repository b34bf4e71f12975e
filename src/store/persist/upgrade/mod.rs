//! Converts the state of an earlier release to data files. Nothing else reads the old forms.
//!
//! ```text
//! member/state/snapshot/INDEX.db   the state in etcd's format, possibly compressed or encrypted
//! member/state/checkpoint/         a second copy in sled
//! member/state/records/            a cache: blob files and the index image
//! ```
//!
//! Recovery chooses a source that the WAL continues. [`OldState::convert`] checks the free space,
//! writes new files, and compares their hash with the source's. The old files are only read until
//! the first manifest is durable, so after a crash the conversion starts again or is complete. Every
//! function that returns an [`io::Result`] blocks, and fails if it cannot read or write a file.

mod checkpoint;
mod image;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

pub use self::checkpoint::Checkpoint;
pub use self::image::image_state;
use kelson_base::config::DiskReserve;
use kelson_base::member_scope::check_cancelled;
use kelson_base::proto::{Record, Revision};

use super::applied_state::AppliedState;
use super::manifest::Manifest;
use super::snapshot::bbolt;
use crate::state::{Meta, Store};
use crate::storage::data_dir::{DataDir, remove_all};
use crate::storage::data_file::{DataFiles, Writer, estimate_stored_bytes, with_path};
use crate::storage::disk_space::{Shortage, delete_reserve_bytes, require_free_space, reserve_size_bytes};
use crate::storage::etcd_snapshot::SnapshotReader;
use crate::storage::fs::encrypted;

/// The directories of earlier releases. Quarantined checkpoints add a suffix after a dot.
const OLD_NAMES: [&str; 4] = ["snapshot", "checkpoint", "records", "probe"];
/// The free space that a conversion leaves for the manifest and the WAL.
const HEADROOM_BYTES: u64 = 1 << 20;
/// The space estimate compresses one record in this many. It is prime, to avoid aliasing.
const SAMPLE_INTERVAL: u64 = 7;
const PROGRESS_STEPS: u64 = 10;
const PROGRESS_BYTES_MIN: u64 = 16 << 20;

/// A verified state of an earlier release.
pub struct OldState {
    /// The Raft metadata.
    pub applied_state: AppliedState,
    meta: Meta,
    source: Source,
}

enum Source {
    Snapshot(SnapshotReader),
    Checkpoint(Checkpoint),
}

/// Returns the paths of the snapshot files, oldest first.
pub fn snapshot_paths(dir: &DataDir) -> io::Result<Vec<PathBuf>> {
    let path = dir.snapshot_dir();
    let names = if dir.disk().exists(&path)? {
        dir.disk().read_dir(&path).map_err(|error| with_path(&path, error))?
    } else {
        Vec::new()
    };
    Ok(names.iter().filter(|name| name.ends_with(".db")).map(|name| path.join(name)).collect())
}

fn old_paths(dir: &DataDir) -> io::Result<Vec<PathBuf>> {
    let mut names = dir.disk().read_dir(&dir.state_dir())?;
    names.retain(|name| OLD_NAMES.contains(&name.as_str()) || name.starts_with("checkpoint."));
    Ok(names.iter().map(|name| dir.state_dir().join(name)).collect())
}

/// Deletes the files of earlier releases. The caller must have shown that they are redundant.
pub fn remove_old_files(dir: &DataDir) -> io::Result<()> {
    for path in old_paths(dir)? {
        remove_all(&**dir.disk(), &path).map_err(|error| with_path(&path, error))?;
        dir.disk().sync_dir(&dir.state_dir())?;
    }
    Ok(())
}

/// Fails if the converted `store` would raise NOSPACE even without the old files. That alarm would
/// stop the whole cluster's writes, and the earlier release could no longer take over.
pub fn check_writable_afterwards(dir: &DataDir, store: &Store, reserve: DiskReserve) -> io::Result<()> {
    let Some(space) = dir.disk().space(&dir.state_dir())? else { return Ok(()) };
    let (mut free_bytes, mut pending) = (space.free_bytes, old_paths(dir)?);
    while let Some(path) = pending.pop() {
        match dir.disk().read_dir(&path) {
            Ok(names) => pending.extend(names.iter().map(|name| path.join(name))),
            Err(_) => free_bytes += dir.disk().stat(&path)?.map_or(0, |file| file.allocated_bytes),
        }
    }
    let reserve_bytes = reserve_size_bytes(reserve, space);
    let needed_bytes = reserve_bytes
        .saturating_add(store.flush_bytes_max() + delete_reserve_bytes(store.future_tombstone_bytes_max(), space));
    if reserve_bytes == 0 || free_bytes >= needed_bytes {
        return Ok(());
    }
    let shortage = Shortage { dir: dir.state_dir(), free_bytes, needed_bytes };
    let advice = "Enlarge the file system, delete keys with the old binary, or pass --disk-reserve-bytes=-1";
    Err(io::Error::new(
        io::ErrorKind::StorageFull,
        format!("NOSPACE would be raised afterwards ({shortage}). {advice}"),
    ))
}

impl OldState {
    /// Opens and verifies a snapshot file.
    pub fn from_snapshot(dir: &DataDir, path: &std::path::Path) -> io::Result<Self> {
        // A missing key must not pass for corruption.
        encrypted::check_key(&**dir.disk(), path, dir.cipher())
            .map_err(|error| with_path(path, io::Error::other(error)))?;
        let reader = SnapshotReader::open_on(&*encrypted::wrap(dir.disk().clone(), dir.cipher()), path)?;
        reader.verify_hash()?;
        let (applied_state, meta) = bbolt::read_kelson_bucket(&reader)?;
        Ok(Self { applied_state, meta, source: Source::Snapshot(reader) })
    }

    /// Opens and verifies the checkpoint. Returns `None` if it is empty.
    pub fn from_checkpoint(checkpoint: Checkpoint) -> io::Result<Option<Self>> {
        Ok(checkpoint.read_header()?.map(|(applied_state, meta)| Self {
            applied_state,
            meta,
            source: Source::Checkpoint(checkpoint),
        }))
    }

    /// Writes the records to new files in `dir`, and returns their uncommitted manifest.
    pub fn convert(&self, dir: &Arc<DataFiles>) -> io::Result<Manifest> {
        let sink = |pass| Sink { last_revision: self.meta.revision, hash: 0, records: 0, bytes: 0, pass };
        let source =
            self.read(sink(Pass::Measure { dir: dir.clone(), sampled: 1, stored: 1, previous_key: Vec::new() }))?;
        let Pass::Measure { sampled, stored, .. } = source.pass else { unreachable!("a sink keeps its pass") };
        let needed_bytes = (source.bytes as f64 * stored as f64 / sampled as f64) as u64 + HEADROOM_BYTES;
        require_free_space(&**dir.disk(), dir.path(), needed_bytes)?;
        tracing::info!(
            records = source.records,
            bytes = source.bytes,
            needed_bytes,
            "converting the state of an earlier release"
        );

        let written = self.read(sink(Pass::Write { writer: Box::new(Writer::new(dir)), total_bytes: source.bytes }))?;
        let Pass::Write { writer, .. } = written.pass else { unreachable!("a sink keeps its pass") };
        let (files, mut copy) = (writer.finish()?, sink(Pass::Verify));
        for file in &files {
            file.for_each_record(|version, record| copy.push(version.revision(), version.is_tombstone, record))?;
        }
        if (copy.records, copy.hash) != (source.records, source.hash) {
            return Err(io::Error::other(format!(
                "the converted records have hash {}, expected {}",
                copy.hash, source.hash
            )));
        }
        tracing::info!(hash = copy.hash, files = files.len(), "converted the state; the hashes match");
        Ok(Manifest::new(self.applied_state.clone(), &self.meta, files))
    }

    fn read(&self, mut sink: Sink) -> io::Result<Sink> {
        match &self.source {
            Source::Checkpoint(checkpoint) => checkpoint.read_records(sink),
            Source::Snapshot(reader) => {
                for item in bbolt::records(reader)? {
                    let (revision, is_tombstone, record) = item?;
                    sink.push(revision, is_tombstone, &record)?;
                }
                Ok(sink)
            }
        }
    }
}

/// Receives the records of one pass, and hashes them.
struct Sink {
    /// A checkpoint may hold later records, which the replay of the WAL reproduces.
    last_revision: i64,
    hash: u32,
    records: u64,
    bytes: u64,
    pass: Pass,
}

enum Pass {
    /// Sums the size of some records, and the space that they would take in `dir`.
    Measure {
        dir: Arc<DataFiles>,
        sampled: u64,
        stored: u64,
        previous_key: Vec<u8>,
    },
    Write {
        writer: Box<Writer>,
        total_bytes: u64,
    },
    Verify,
}

impl Sink {
    fn push(&mut self, revision: Revision, is_tombstone: bool, record: &Record) -> io::Result<()> {
        check_cancelled()?;
        if revision.main > self.last_revision {
            return Ok(());
        }
        let (content, size) = (if is_tombstone { record.key() } else { record.as_bytes() }, record.size() as u64);
        let parts = [&revision.main.to_le_bytes()[..], &revision.sub.to_le_bytes(), &[is_tombstone.into()], content];
        self.hash = parts.into_iter().fold(self.hash, crc32c::crc32c_append);
        match &mut self.pass {
            Pass::Measure { dir, sampled, stored, previous_key } => {
                if self.records.is_multiple_of(SAMPLE_INTERVAL) {
                    (*sampled, *stored) = (*sampled + size, *stored + estimate_stored_bytes(dir, record, previous_key));
                }
                record.key().clone_into(previous_key);
            }
            Pass::Write { writer, total_bytes } => {
                writer.push(revision, is_tombstone, record)?;
                let step = (*total_bytes / PROGRESS_STEPS).max(PROGRESS_BYTES_MIN);
                if (self.bytes + size) / step > self.bytes / step {
                    tracing::info!(percent = (self.bytes + size) * 100 / (*total_bytes).max(1), "converting the state");
                }
            }
            Pass::Verify => {}
        }
        (self.records, self.bytes) = (self.records + 1, self.bytes + size);
        Ok(())
    }
}

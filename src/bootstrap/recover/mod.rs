//! Startup recovery: opens a member's WAL, index image, checkpoint and snapshots.
//!
//! A start either serves every acknowledged write, or fails without changing anything. Recovery
//! therefore has two phases. The [`survey()`] only reads, and decides whether the start can
//! proceed. The second phase, in this module, repairs the WAL's tail, removes leftovers and loads
//! the state.
//!
//! The state comes from the index image if the WAL continues it, otherwise from the checkpoint,
//! otherwise from the newest snapshot. The WAL is replayed on top and is never discarded. A corrupt
//! checkpoint or snapshot is quarantined only if the other files hold all the data. A transient
//! error, such as too many open files, fails the start and quarantines nothing. On a full disk the
//! checkpoint stays closed, because opening it takes space.
//!
//! A crash during snapshot installation leaves a snapshot that is ahead of both the checkpoint and
//! the WAL, or a WAL that begins where the snapshot ends. This is not corruption: the snapshot is
//! loaded, the checkpoint catches up, and openraft purges the rest of the old WAL.
//!
//! After a crash between writing a snapshot and updating the checkpoint, the member replays the WAL
//! from the checkpoint and writes the next snapshot while it serves. [`Snapshots::adopt_newest`]
//! explains why that is safe.

mod image;
mod probe;
mod span;
mod survey;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use self::span::{Span, index_of};
use super::etcd_lineage;
use crate::base::clock::Clock;
use crate::base::member_scope;
use crate::bootstrap::Error;
use crate::config::{Config, DiskReserve};
use crate::metrics::Metrics;
use crate::persist::applied_state::{AppliedState, DurablePosition, LoadedState};
use crate::persist::checkpoint::{self, BackendOpener, Checkpoint};
use crate::persist::index_image::IndexImage;
use crate::persist::snapshot::Snapshots;
use crate::state::Store;
use crate::storage::backend::{self, Backend, open};
use crate::storage::blob_store::BlobStore;
use crate::storage::data_dir::DataDir;
use crate::storage::disk_space::DiskSpace;
use crate::storage::encryption;
use crate::storage::fs::{Disk, RealDisk, SimDisk, is_transient};
use crate::storage::wal::{self, Wal, WalOptions, WalState};

pub use self::probe::Probe;
pub use self::survey::{Purpose, Survey, open_blobs, survey, uses_blob_files, watermark_path};

/// Size of the checkpoint's read cache, in key and value bytes. Short entries use four times as
/// much memory. The cache is small because few entries are read twice.
const CHECKPOINT_CACHE_BYTES: usize = 4 << 20;
/// Time allowed to open, load and verify the checkpoint. On timeout it is rebuilt.
const CHECKPOINT_OPEN_TIMEOUT: Duration = Duration::from_secs(300);
/// A WAL fsync that takes longer than this logs a warning, as in etcd.
const SLOW_FSYNC: Duration = Duration::from_secs(1);
/// Rate limit for verifying a checkpoint while the member serves. At this rate
/// [`CHECKPOINT_OPEN_TIMEOUT`] allows for 19 GB.
const VERIFY_BYTES_PER_SECOND: u64 = 64 << 20;

/// The recovered storage that a node starts from.
pub struct MemberStorage {
    /// Holds the directory lock until the member stops; `None` for an in-memory member.
    pub data_dir: Option<DataDir>,
    /// The WAL, which stores the Raft log.
    pub wal: Arc<Wal>,
    /// The result of scanning the WAL.
    pub recovered: WalState,
    /// The state at `applied_state`.
    pub store: Arc<Store>,
    /// The Raft log position and membership of `store`.
    pub applied_state: AppliedState,
    /// The checkpoint, not yet running.
    pub checkpoint: Checkpoint,
    /// The snapshot files.
    pub snapshots: Snapshots,
    /// Tracks free space on the file systems that hold the member's files.
    pub disk_space: Arc<DiskSpace>,
}

/// Storage that survives the restart of an in-memory member in tests. Clones share the same disk.
#[derive(Clone)]
pub struct MemoryDisk {
    /// Holds the WAL and can simulate a power cut.
    pub wal: SimDisk,
    /// Directory for snapshots, which are real files even if the WAL is in memory.
    pub snapshots: PathBuf,
}

/// Opens and recovers a member's storage. Blocks.
///
/// A member without a data directory uses `memory`, or a temporary in-memory disk if that is
/// `None`.
///
/// # Errors
/// The [`Error`] names the affected file and the next step.
pub fn open(
    config: &Config,
    memory: Option<&MemoryDisk>,
    metrics: &Arc<Metrics>,
    clock: &Clock,
) -> Result<MemberStorage, Error> {
    match &config.data_dir {
        Some(dir) => open_dir(config, dir, metrics, clock),
        None => open_memory(config, memory, metrics, clock),
    }
}

fn wal_options(config: &Config, metrics: &Arc<Metrics>, clock: &Clock) -> WalOptions {
    let metrics = metrics.clone();
    let base =
        if config.data_dir.is_some() { WalOptions::new(clock.clone()) } else { WalOptions::in_memory(clock.clone()) };
    WalOptions {
        unsafe_no_fsync: config.unsafe_no_fsync,
        indexed_scan_min_bytes: config.data_dir.is_some().then_some(wal::INDEXED_SCAN_MIN_BYTES),
        observe_fsync: Some(Arc::new(move |took: Duration| {
            metrics.disk.wal_fsync_seconds.observe(took.as_secs_f64());
            if took > SLOW_FSYNC {
                tracing::warn!(?took, "expected-duration" = ?SLOW_FSYNC, "slow fdatasync");
            }
        })),
        ..base
    }
}

fn open_memory(
    config: &Config,
    memory: Option<&MemoryDisk>,
    metrics: &Arc<Metrics>,
    clock: &Clock,
) -> Result<MemberStorage, Error> {
    let disk: Arc<dyn Disk> = Arc::new(memory.map_or_else(SimDisk::new, |memory| memory.wal.clone()));
    let wal_dir = Path::new("/log");
    disk.create_dir_all(wal_dir)?;
    let (wal, recovered) = Wal::open(disk, wal_dir, wal_options(config, metrics, clock))?;
    let wal = Arc::new(wal);
    let (snapshots, loaded) = match memory {
        Some(memory) => {
            let snapshots = Snapshots::open(Arc::new(RealDisk), memory.snapshots.clone())?;
            let loaded = from_snapshot(&snapshots, &Span::new(&wal, &recovered, None)?)?;
            (snapshots, loaded)
        }
        None => (Snapshots::memory_only(), None),
    };
    let LoadedState { store, applied_state } =
        loaded.unwrap_or_else(|| LoadedState { store: Store::new(), applied_state: AppliedState::default() });
    let store = Arc::new(store);
    let checkpoint = Checkpoint::memory_only(&store, clock.clone());
    let disk_space = Arc::new(DiskSpace::new(Arc::new(SimDisk::new()), Vec::new(), config.disk_reserve));
    Ok(MemberStorage { data_dir: None, wal, recovered, store, applied_state, checkpoint, snapshots, disk_space })
}

fn open_dir(config: &Config, dir: &Path, metrics: &Arc<Metrics>, clock: &Clock) -> Result<MemberStorage, Error> {
    let data_dir = DataDir::open(Arc::new(RealDisk), dir, config.wal_dir.as_deref())?;
    let mut data_dir = data_dir.unlock(&config.encryption)?;
    etcd_lineage::check(&data_dir)?;
    log_encryption(&data_dir);
    let unthrottled = backend_options(&data_dir);
    let throttled = open::Options { bytes_per_second: Some(VERIFY_BYTES_PER_SECOND), ..unthrottled.clone() };
    let reopen = Box::new(move |may_recreate| open::reopen(&throttled, may_recreate));
    let options = WalOptions { watermark: Some(watermark_path(&data_dir)), ..wal_options(config, metrics, clock) };
    let probe = Probe { checkpoint: unthrottled.clone(), temp_dir: data_dir.state_dir().join("probe") };
    let purpose = if config.force_new_cluster { Purpose::LastCopy } else { Purpose::Rejoin };
    let survey = survey(&data_dir, options, Some(&probe), purpose)?;
    // The backend runs another program and can leak threads. An embedded member uses it only if an
    // inherited checkpoint holds data that no other file does.
    let has_backend = !member_scope::is_embedded() || !survey.is_checkpoint_redundant(&probe, purpose)?;
    probe.remove_copy();
    let mut opened = commit(survey, &mut data_dir, clock, metrics, reopen, |span, snapshot_index, blob_store| {
        if has_backend { open_checkpoint(unthrottled, span, snapshot_index, blob_store) } else { Ok((None, None)) }
    })?;
    if !has_backend {
        // An unused checkpoint would keep deleted values and old encryption keys on the disk.
        open::discard(&probe.checkpoint)?;
        opened.checkpoint = opened.checkpoint.without_backend();
    } else if member_scope::is_embedded() {
        tracing::warn!("the snapshot and the WAL are incomplete; using the checkpoint until the next start");
    }
    let dirs = vec![data_dir.state_dir(), data_dir.wal_dir().to_owned()];
    let disk_space = Arc::new(DiskSpace::new(Arc::new(RealDisk), dirs, config.disk_reserve));
    Ok(MemberStorage { data_dir: Some(data_dir), disk_space, ..opened })
}

/// Logs the key for new data. Key rotation reports on the existing files.
fn log_encryption(data_dir: &DataDir) {
    match encryption::active_key(data_dir.cipher()) {
        ("none", _) => tracing::info!("encryption at rest is off"),
        (provider, key_id) => tracing::info!(provider, key_id, "encryption at rest is on"),
    }
}

/// Runs the second phase of recovery. Works with any disk and any checkpoint backend.
fn commit(
    survey: Survey,
    data_dir: &mut DataDir,
    clock: &Clock,
    metrics: &Arc<Metrics>,
    reopen: BackendOpener,
    open_checkpoint: impl FnOnce(
        Span,
        u64,
        Option<Arc<BlobStore>>,
    ) -> Result<(Option<OpenedBackend>, Option<LoadedState>), Error>,
) -> Result<MemberStorage, Error> {
    let Survey { wal, recovered, repair, span, snapshots, snapshot_index, blobs, image } = survey;
    // Delete leftovers first, because the repair may need the space.
    image::commit(&blobs, image.as_ref())?;
    snapshots.prepare()?;
    repair.run()?;
    data_dir.commit()?;
    let blob_store = uses_blob_files(data_dir).then_some(blobs);
    if let Some(blob_store) = &blob_store {
        snapshots.set_blob_store(blob_store.clone());
    }
    let (from_image, origin) = image.map(|IndexImage { loaded, origin, .. }| (loaded, origin)).unzip();
    let (backend, loaded, durable) = match from_image {
        // The checkpoint thread opens the backend.
        Some(loaded) => (None, Some(loaded), origin.as_ref().map(|origin| origin.backend_state.durable)),
        None => {
            let (backend, loaded) = open_checkpoint(span.clone(), snapshot_index, blob_store.clone())?;
            let (backend, is_fresh) = backend.unzip();
            let durable = loaded.as_ref().filter(|_| is_fresh == Some(false)).map(DurablePosition::of);
            (backend, loaded, durable)
        }
    };
    let LoadedState { store, applied_state } = match loaded {
        Some(loaded) => {
            // Repeats the survey's check, which cannot probe the checkpoint on a full disk.
            span.check_covers("the checkpoint", &loaded.applied_state)?;
            // The member may have applied entries that were durable only on its peers. openraft
            // must treat them as purged, which requires a snapshot.
            if index_of(&loaded.applied_state) > span.last {
                snapshots.register_placeholder(&loaded.applied_state)?;
            } else {
                snapshots.adopt_newest(&loaded.applied_state, span.purged)?;
            }
            loaded
        }
        None => from_snapshot_or_empty(data_dir, &snapshots, &span)?,
    };
    snapshots.quarantine_corrupt()?;
    let applied_index = index_of(&applied_state);
    tracing::info!(
        revision = store.revision(),
        applied_index,
        entries_left = span.last.saturating_sub(applied_index),
        from_image = origin.is_some(),
        "loaded state; replaying the WAL"
    );
    let disk_space = Arc::new(DiskSpace::new(data_dir.disk().clone(), vec![data_dir.state_dir()], DiskReserve::Usual));
    let store = Arc::new(store);
    let flush_metrics = metrics.clone();
    let checkpoint = Checkpoint::new(
        backend,
        reopen,
        blob_store,
        durable.unwrap_or_default(),
        clock.clone(),
        Box::new(move |took| flush_metrics.disk.backend_commit_seconds.observe(took.as_secs_f64())),
    )
    .with_images(&wal, origin);
    Ok(MemberStorage { data_dir: None, wal, recovered, store, applied_state, checkpoint, snapshots, disk_space })
}

/// Like [`open`], for a simulated member. The WAL and snapshots are on `disk`, and `backend`
/// returns a checkpoint backend that outlives the member.
///
/// # Errors
/// See [`open`].
#[cfg(feature = "simulation")]
pub fn open_simulated(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    wal_dir: Option<&Path>,
    options: WalOptions,
    metrics: &Arc<Metrics>,
    mut backend: impl FnMut() -> Box<dyn Backend> + Send + 'static,
) -> Result<MemberStorage, Error> {
    let mut data_dir = DataDir::open(disk.clone(), dir, wal_dir)?;
    let first = backend();
    let reopen = Box::new(move |_| Ok(backend()));
    let clock = options.clock.clone();
    let survey = survey(&data_dir, options, None, Purpose::Rejoin)?;
    let opened = commit(survey, &mut data_dir, &clock, metrics, reopen, |span, snapshot_index, blob_store| {
        let loaded = load_checkpoint(&*first, &span, snapshot_index, blob_store);
        let loaded = loaded.map_err(|error| Error::Recovery(error.to_string()))?;
        let is_fresh = loaded.is_none();
        Ok((Some((first, is_fresh)), loaded))
    })?;
    Ok(MemberStorage { data_dir: Some(data_dir), ..opened })
}

/// A backend, and true if no state was loaded from it.
type OpenedBackend = (Box<dyn Backend>, bool);

fn open_checkpoint(
    config: open::Options,
    span: Span,
    snapshot_index: u64,
    blob_store: Option<Arc<BlobStore>>,
) -> Result<(Option<OpenedBackend>, Option<LoadedState>), Error> {
    if !config.dir.exists() {
        // The checkpoint thread creates it in the background.
        return Ok((None, None));
    }
    let dir = config.dir.clone();
    let (sender, loaded) = sync_channel(1);
    let opened = open::open(config, move |backend| {
        let loaded = match load_checkpoint(backend, &span, snapshot_index, blob_store) {
            // A transient error must not quarantine the backend. The start fails below.
            Err(error) if is_transient(&error) => Err(error),
            loaded => Ok(loaded.map_err(|error| error.to_string())?),
        };
        sender.send(loaded).map_err(|error| error.to_string())
    });
    let open::OpenedBackend { backend, is_replaced } = match opened {
        Err(error) if error.is_disk_full() => {
            tracing::warn!(
                %error,
                "cannot open the checkpoint on a full disk; recovering from the snapshot and the WAL"
            );
            return Ok((None, None));
        }
        opened => opened?,
    };
    let loaded = if is_replaced { Ok(None) } else { loaded.recv().ok().transpose() };
    let loaded = loaded.map_err(|source| backend::Error::Io { what: "read", path: dir, source })?.flatten();
    let is_fresh = loaded.is_none();
    Ok((Some((backend, is_fresh)), loaded))
}

/// Loads the state from a backend, unless an installed snapshot supersedes it.
///
/// An error quarantines the backend. A state that proves that the WAL lost entries is therefore
/// returned as `Ok`, and the caller fails the start.
fn load_checkpoint(
    backend: &dyn Backend,
    span: &Span,
    snapshot_index: u64,
    blob_store: Option<Arc<BlobStore>>,
) -> io::Result<Option<LoadedState>> {
    let mut loaded = checkpoint::load(backend, blob_store.as_ref())?;
    if let Some(stale) = loaded.take_if(|loaded| span.is_superseded(&loaded.applied_state, snapshot_index)) {
        let index = stale.applied_state.log_id.map_or(0, |id| id.index);
        tracing::info!(index, snapshot_index, "ignoring the checkpoint, which is older than the installed snapshot");
    }
    if let Some(state) = loaded.as_ref().map(|loaded| &loaded.applied_state)
        && !span.has_lost_entries(state)
    {
        span.check_continues(state).map_err(io::Error::other)?;
    }
    Ok(loaded)
}

/// Returns the options for opening a member's checkpoint backend.
pub fn backend_options(dir: &DataDir) -> open::Options {
    open::Options {
        dir: dir.checkpoint_dir(),
        cipher: dir.cipher().cloned(),
        cache_bytes: CHECKPOINT_CACHE_BYTES,
        open_timeout: CHECKPOINT_OPEN_TIMEOUT,
        bytes_per_second: None,
    }
}

/// Loads the newest snapshot, or returns an empty state if there is none and the WAL was never
/// purged.
fn from_snapshot_or_empty(data_dir: &DataDir, snapshots: &Snapshots, span: &Span) -> Result<LoadedState, Error> {
    match from_snapshot(snapshots, span)? {
        Some(loaded) => Ok(loaded),
        None if span.purged > 0 => Err(survey::state_lost(data_dir, span, snapshots, None)),
        None => Ok(LoadedState { store: Store::new(), applied_state: AppliedState::default() }),
    }
}

impl Survey {
    /// Returns true if recovery would use a checkpoint with this state.
    pub fn can_resume_from(&self, state: &AppliedState) -> bool {
        !self.span.is_superseded(state, self.snapshot_index) && self.span.check_continues(state).is_ok()
    }

    /// Loads the state as recovery does without an index image or checkpoint. Records are written
    /// to `blobs`.
    ///
    /// # Errors
    /// Fails if no intact snapshot reaches the start of the WAL.
    pub fn load_snapshot(&self, data_dir: &DataDir, blobs: Option<Arc<BlobStore>>) -> Result<LoadedState, Error> {
        if let Some(blobs) = blobs {
            self.snapshots.set_blob_store(blobs);
        }
        from_snapshot_or_empty(data_dir, &self.snapshots, &self.span)
    }
}

fn from_snapshot(snapshots: &Snapshots, span: &Span) -> Result<Option<LoadedState>, Error> {
    let Some(loaded) = snapshots.load()? else { return Ok(None) };
    span.check_continues(&loaded.applied_state).map_err(|reason| {
        let reasons = [vec![reason], snapshots.corruption_errors()].concat().join("; ");
        let reason = format!("the snapshot file does not match the WAL: {reasons}");
        match loaded.applied_state.log_id.map_or(0, |id| id.index) < span.purged {
            true => Error::StateLost { index: span.purged, reason },
            false => Error::Recovery(reason),
        }
    })?;
    Ok(Some(loaded))
}

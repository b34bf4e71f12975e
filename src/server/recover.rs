//! What a member finds on its disk at its start: log, checkpoint, snapshot file, and how they fit together.
//!
//! What the process before has left is taken first, if the log leads on from it. Else the checkpoint is preferred, being the newest; if it will not open or does not fit the log it is set aside and the
//! snapshot file takes its place; what neither holds is replayed from the log. The log is never thrown away. A damaged
//! snapshot is set aside when the others have everything. Where the machine lacks something, such as room for one more open file, the
//! start fails, and nothing is set aside. A full disk is no reason not to start: then the checkpoint stays closed, for it takes room to
//! open it.
//!
//! A member that was sent a snapshot, and ended before its checkpoint had followed, finds a file that is ahead of both
//! checkpoint and log, or a log that begins where the file ends. Nothing is damaged then: the file is taken, the
//! checkpoint is brought up to it, and openraft purges what is left of the old log.
//!
//! One that ended when it had written a snapshot, and before its checkpoint had followed, replays its log from the checkpoint on, and
//! writes the next snapshot while it serves ([`Snapshots::recall`] says why it may).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::Error;
use crate::clock::Clock;
use crate::config::{Config, DiskReserve};
use crate::metrics::Metrics;
use crate::raft::applied_state::{AppliedState, Durable, LoadedState};
use crate::raft::checkpoint::{self, Checkpoint, Reopen};
use crate::raft::image::Image;
use crate::raft::log_store::LogStore;
use crate::raft::snapshot::Snapshots;
use crate::state::Store;
use crate::storage::data_dir::DataDir;
use crate::storage::durable;
use crate::storage::engine::{self, Engine};
use crate::storage::fs::{Disk, RealDisk, SimDisk, is_passing, of_log};
use crate::storage::log::{self, Log, LogOptions, Recovered};
use crate::storage::room::Room;
use crate::storage::shelf::Shelf;

/// Keys and values of the checkpoint that are kept in memory when read; short ones take four times that. Hardly any is read twice.
const CHECKPOINT_CACHE_BYTES: usize = 4 << 20;
/// The checkpoint must open, load and pass its checks within this, else it is rebuilt.
const CHECKPOINT_DEADLINE: Duration = Duration::from_secs(300);
/// A sync of the log that takes longer is told, as by etcd.
const SLOW_FSYNC: Duration = Duration::from_secs(1);
/// A checkpoint that is opened while the member serves is read no faster than this; the deadline allows for 19 GB.
const RECOUNT_BYTES_PER_SECOND: u64 = 64 << 20;

/// Everything a node starts with.
pub struct Opened {
    /// Held until the member has ended; `None` in memory.
    pub data_dir: Option<DataDir>,
    /// The Raft log.
    pub log: Arc<Log>,
    /// What it holds.
    pub recovered: Recovered,
    /// The state at `applied_state`.
    pub store: Arc<Store>,
    /// How far the log is applied to it.
    pub applied_state: AppliedState,
    /// The checkpoint, not yet running.
    pub checkpoint: Checkpoint,
    /// The snapshot files.
    pub snapshots: Snapshots,
    /// What the file systems of all these have left.
    pub room: Arc<Room>,
}

/// The disk of a member in memory, for tests that end the member and start it again; clones are the same disk.
#[derive(Clone)]
pub struct MemoryDisk {
    /// Holds the log, and can lose power.
    pub log: SimDisk,
    /// A directory for the snapshot files, which are files whatever holds the log.
    pub snapshots: PathBuf,
}

/// Opens a member's files; blocks for as long as that takes. `memory` is the disk of a member without a data directory;
/// if there is none, it has a new one that ends with it.
///
/// # Errors
/// [`Error`] naming the file and the way out.
pub fn open(
    config: &Config,
    memory: Option<&MemoryDisk>,
    metrics: &Arc<Metrics>,
    clock: &Clock,
) -> Result<Opened, Error> {
    match &config.data_dir {
        Some(dir) => open_dir(config, dir, metrics, clock),
        None => open_memory(config, memory, metrics, clock),
    }
}

fn log_options(config: &Config, metrics: &Arc<Metrics>, clock: &Clock) -> LogOptions {
    let metrics = metrics.clone();
    let base =
        if config.data_dir.is_some() { LogOptions::new(clock.clone()) } else { LogOptions::in_memory(clock.clone()) };
    LogOptions {
        unsafe_no_fsync: config.unsafe_no_fsync,
        long_bytes: config.data_dir.is_some().then_some(log::LONG_BYTES),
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
) -> Result<Opened, Error> {
    let disk: Arc<dyn Disk> = Arc::new(memory.map_or_else(SimDisk::new, |memory| memory.log.clone()));
    let log_dir = Path::new("/log");
    disk.create_dir_all(log_dir)?;
    let (log, recovered) = Log::open(disk, log_dir, log_options(config, metrics, clock))?;
    let log = Arc::new(log);
    let (snapshots, loaded) = match memory {
        Some(memory) => {
            let snapshots = Snapshots::open(Arc::new(RealDisk), memory.snapshots.clone())?;
            let loaded = from_snapshot(&snapshots, &Span::of(&log, &recovered)?)?;
            (snapshots, loaded)
        }
        None => (Snapshots::memory_only(), None),
    };
    let LoadedState { store, applied_state } =
        loaded.unwrap_or_else(|| LoadedState { store: Store::new(), applied_state: AppliedState::default() });
    let store = Arc::new(store);
    let checkpoint = Checkpoint::memory_only(&store, clock.clone());
    let room = Arc::new(Room::new(Arc::new(SimDisk::new()), Vec::new(), config.disk_reserve));
    Ok(Opened { data_dir: None, log, recovered, store, applied_state, checkpoint, snapshots, room })
}

fn open_dir(config: &Config, dir: &Path, metrics: &Arc<Metrics>, clock: &Clock) -> Result<Opened, Error> {
    let data_dir = DataDir::open(Arc::new(RealDisk), dir, config.wal_dir.as_deref())?;
    let mut data_dir = data_dir.unlock(&config.encryption)?;
    super::lineage::check(&data_dir)?;
    if data_dir.cipher().is_some_and(|cipher| cipher.current().is_some()) {
        warn_of_etcd(dir);
    }
    // The checkpoint may have entries that only the other members had in their WALs, and a start
    // from an image does not look there.
    let uses_image = !config.force_new_cluster;
    let at_once = engine_options(&data_dir);
    let later = durable::Options { bytes_per_second: Some(RECOUNT_BYTES_PER_SECOND), ..at_once.clone() };
    let reopen = Box::new(move |may_renew| durable::reopen(&later, may_renew));
    let options = log_options(config, metrics, clock);
    let opened = open_on(
        Arc::new(RealDisk),
        &mut data_dir,
        uses_image,
        options,
        metrics,
        reopen,
        |span, snapshot_index, shelf| open_checkpoint(at_once, span, snapshot_index, shelf),
    )?;
    let dirs = vec![data_dir.state_dir(), data_dir.log_dir().to_owned()];
    let room = Arc::new(Room::new(Arc::new(RealDisk), dirs, config.disk_reserve));
    Ok(Opened { data_dir: Some(data_dir), room, ..opened })
}

fn open_shelf(disk: Arc<dyn Disk>, data_dir: &DataDir) -> io::Result<Shelf> {
    Shelf::open(disk, data_dir.state_dir().join("records"))
}

/// An etcd member that was taken over left its files, which are not ours to change.
fn warn_of_etcd(dir: &Path) {
    let left = dir.join("member/snap");
    if left.read_dir().is_ok_and(|mut files| files.next().is_some()) {
        tracing::warn!(file = %left.display(), "etcd's own files are here still, in clear: remove the files in member/snap and the .wal files");
    }
}

/// Opens a data directory on any disk, with any engine behind its checkpoint.
fn open_on(
    disk: Arc<dyn Disk>,
    data_dir: &mut DataDir,
    uses_image: bool,
    options: LogOptions,
    metrics: &Arc<Metrics>,
    reopen: Reopen,
    open_checkpoint: impl FnOnce(
        Span,
        u64,
        Option<Arc<Shelf>>,
    ) -> Result<(Option<OpenedEngine>, Option<LoadedState>), Error>,
) -> Result<Opened, Error> {
    let clock = options.clock.clone();
    let cipher = data_dir.cipher().cloned();
    let options = LogOptions { must_exist: !data_dir.is_new(), cipher: cipher.clone(), ..options };
    let records = Arc::new(open_shelf(disk.clone(), data_dir)?);
    // Its files are in clear, as memory is: what is encrypted elsewhere stays on the heap.
    let shelf = Some(records.clone()).filter(|_| cipher.as_ref().is_none_or(|cipher| cipher.current().is_none()));
    let open_log = || Log::open(of_log(disk.clone()), data_dir.log_dir(), options);
    let (log, found) = image::read_during(shelf.as_deref().filter(|_| uses_image), open_log);
    let (log, recovered) = log?;
    let room = Arc::new(Room::new(disk.clone(), vec![data_dir.state_dir()], DiskReserve::Usual));
    let log = Arc::new(log);
    let span = Span::of(&log, &recovered)?;
    let workplace = data_dir.workplace().clone();
    let snapshots = Snapshots::open_at(workplace, disk, data_dir.snapshot_dir(), cipher.as_ref())?;
    if let Some(shelf) = &shelf {
        snapshots.read_to(shelf.clone());
    }
    let snapshot_index =
        snapshots.newest_applied_state()?.and_then(|applied_state| applied_state.log_id).map_or(0, |id| id.index);
    let accepted = found.and_then(|found| image::accept(found, &log, &span, snapshot_index));
    image::commit(&records, accepted.as_ref())?;
    let (from_image, origin) = accepted.map(|Image { loaded, origin, .. }| (loaded, origin)).unzip();
    let (engine, loaded, durable) = match from_image {
        // The checkpoint's thread opens the engine.
        Some(loaded) => (None, Some(loaded), origin.as_ref().map(|origin| origin.backend.durable)),
        None => {
            let (engine, loaded) = open_checkpoint(span.clone(), snapshot_index, shelf.clone())?;
            let (engine, is_fresh) = engine.unzip();
            let durable = loaded.as_ref().filter(|_| is_fresh == Some(false)).map(Durable::of);
            log.check_from(durable.map_or(0, |durable| durable.index))?;
            (engine, loaded, durable)
        }
    };
    let loaded = match loaded {
        Some(loaded) => {
            // Entries may have been applied that only the others held durably. openraft counts them as purged then, which it does
            // for the sake of a snapshot only.
            if loaded.applied_state.log_id.map_or(0, |id| id.index) > span.last {
                snapshots.owe(&loaded.applied_state)?;
            } else {
                snapshots.recall(&loaded.applied_state, span.purged)?;
            }
            Some(loaded)
        }
        None => from_snapshot(&snapshots, &span)?,
    };
    data_dir.seal()?;
    let LoadedState { store, applied_state } =
        loaded.unwrap_or_else(|| LoadedState { store: Store::new(), applied_state: AppliedState::default() });
    if span.purged > applied_state.log_id.map_or(0, |id| id.index) {
        let damage = snapshots.damage().iter().map(|reason| format!(" ({reason})")).collect::<String>();
        let reason = format!(
            "the log in {} begins behind entry {}, but neither checkpoint nor snapshot reaches that far{damage}; restore \
             this member from a backup, or remove it from the cluster and add it anew",
            data_dir.log_dir().display(),
            span.purged
        );
        return Err(Error::StateLost { index: span.purged, reason });
    }
    snapshots.set_damaged_aside()?;
    // Of a process that was killed, the newest is in the log only.
    let applied_index = applied_state.log_id.map_or(0, |id| id.index);
    tracing::info!(
        revision = store.revision(),
        applied_index,
        entries_left = span.last.saturating_sub(applied_index),
        from_image = origin.is_some(),
        "state read; what the log has behind it is applied next"
    );
    let store = Arc::new(store);
    let flush_metrics = metrics.clone();
    let checkpoint = Checkpoint::new(
        engine,
        reopen,
        shelf,
        durable.unwrap_or_default(),
        clock,
        Box::new(move |took| flush_metrics.disk.backend_commit_seconds.observe(took.as_secs_f64())),
    )
    .with_images(&log, origin);
    Ok(Opened { data_dir: None, log, recovered, store, applied_state, checkpoint, snapshots, room })
}

/// Opens a member of a simulation, whose log and snapshots are on `disk` and whose checkpoint is `engine`, which outlives
/// the member; the same way otherwise.
///
/// # Errors
/// [`Error`]
#[cfg(feature = "simulation")]
pub fn open_simulated(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    options: LogOptions,
    metrics: &Arc<Metrics>,
    mut engine: impl FnMut() -> Box<dyn Engine> + Send + 'static,
) -> Result<Opened, Error> {
    let mut data_dir = DataDir::open(disk.clone(), dir, None)?;
    let first = engine();
    let reopen = Box::new(move |_| Ok(engine()));
    let opened =
        open_on(disk.clone(), &mut data_dir, true, options, metrics, reopen, |span, snapshot_index, shelf| {
            let loaded = load_checkpoint(&*first, &span, snapshot_index, shelf);
            let loaded = loaded.map_err(|error| Error::Recovery(error.to_string()))?;
            let fresh = loaded.is_none();
            Ok((Some((first, fresh)), loaded))
        })?;
    Ok(Opened { data_dir: Some(data_dir), ..opened })
}

/// The entries that the log speaks of.
#[derive(Clone)]
struct Span {
    purged: u64,
    last: u64,
    /// Weak, for a thread that opens a damaged checkpoint may never end.
    log: Weak<Log>,
}

impl Span {
    fn of(log: &Arc<Log>, recovered: &Recovered) -> Result<Self, Error> {
        // Only for its reading of the log ids; the node makes its own.
        let log_store = LogStore::new(log.clone(), recovered).map_err(|error| Error::Recovery(error.to_string()))?;
        let purged = log_store.purged().map_or(0, |id| id.index);
        Ok(Self { purged, last: log_store.last_index(), log: Arc::downgrade(log) })
    }

    /// Whether the log has an entry of a later term where a state has ended. Then it had lost its end, which a start that did not open the
    /// checkpoint could not see, and has gone another way since.
    fn has_left(&self, applied_state: &AppliedState) -> bool {
        let (Some(applied), Some(log)) = (applied_state.log_id, self.log.upgrade()) else { return false };
        let entries = log.read(applied.index, applied.index + 1, 1).unwrap_or_default();
        entries.first().is_some_and(|entry| entry.index == applied.index && entry.term > applied.leader_id.term)
    }

    /// Whether a state at `applied_state` can be continued with this log.
    ///
    /// A member alone applies what its log holds durably, so a log that ends before is not the one it had. One of
    /// several may have applied what only the others held yet, or what came in a snapshot; it goes on behind that.
    fn fits(&self, applied_state: &AppliedState) -> Result<(), String> {
        let applied = applied_state.log_id.map_or(0, |id| id.index);
        if applied < self.purged {
            return Err(format!("it ends at entry {applied}, the log begins behind entry {}", self.purged));
        }
        let is_alone = applied_state.membership.membership().nodes().nth(1).is_none();
        // Killed while it was made the only one of its cluster, a member has the state without the others, and the log before.
        let is_removal = applied == self.last + 1 && *applied_state.membership.log_id() == applied_state.log_id;
        if applied > self.last && is_alone && !is_removal {
            return Err(format!("it has applied entry {applied}, the log ends at entry {}", self.last));
        }
        Ok(())
    }

    /// Whether a snapshot that ends at entry `snapshot` was installed over a state at `applied_state`: it is ahead, and the log
    /// does not lead from one to the other. If it does, the snapshot is this member's own, and replaying is enough.
    fn is_superseded(&self, applied_state: &AppliedState, snapshot: u64) -> bool {
        let applied = applied_state.log_id.map_or(0, |id| id.index);
        snapshot > applied && (applied < self.purged || self.last < snapshot)
    }
}

type OpenedEngine = (Box<dyn Engine>, bool);

fn open_checkpoint(
    config: durable::Options,
    span: Span,
    snapshot_index: u64,
    shelf: Option<Arc<Shelf>>,
) -> Result<(Option<OpenedEngine>, Option<LoadedState>), Error> {
    if !config.dir.exists() {
        // Made by the checkpoint thread: nothing need wait for it.
        return Ok((None, None));
    }
    let dir = config.dir.clone();
    let (sender, loaded) = sync_channel(1);
    let opened = durable::open(config, move |engine| {
        let loaded = match load_checkpoint(engine, &span, snapshot_index, shelf) {
            // The store is as good as before, and the start fails below.
            Err(error) if is_passing(&error) => Err(error),
            loaded => Ok(loaded.map_err(|error| error.to_string())?),
        };
        sender.send(loaded).map_err(|error| error.to_string())
    });
    let durable::Opened { engine, is_replaced } = match opened {
        Err(error) if error.is_disk_full() => {
            tracing::warn!(%error, "the checkpoint is not opened; snapshot and log have to do");
            return Ok((None, None));
        }
        opened => opened?,
    };
    let loaded = if is_replaced { Ok(None) } else { loaded.recv().ok().transpose() };
    let loaded = loaded.map_err(|source| engine::Error::Io { what: "read", path: dir, source })?.flatten();
    let fresh = loaded.is_none();
    Ok((Some((engine, fresh)), loaded))
}

/// The state in an engine, if it can be continued with the log and no snapshot was installed over it.
fn load_checkpoint(
    engine: &dyn Engine,
    span: &Span,
    snapshot_index: u64,
    shelf: Option<Arc<Shelf>>,
) -> io::Result<Option<LoadedState>> {
    let mut loaded = checkpoint::load(engine, shelf.as_ref())?;
    if let Some(behind) = loaded.take_if(|loaded| span.is_superseded(&loaded.applied_state, snapshot_index)) {
        let index = behind.applied_state.log_id.map_or(0, |id| id.index);
        tracing::info!(index, snapshot_index, "the checkpoint had not followed the snapshot that was installed");
    }
    if let Some(loaded) = &loaded {
        span.fits(&loaded.applied_state).map_err(io::Error::other)?;
        if span.has_left(&loaded.applied_state) {
            return Err(io::Error::other("it has applied entries in whose place the log has others"));
        }
    }
    Ok(loaded)
}

/// How the checkpoint of a member is opened.
pub fn engine_options(dir: &DataDir) -> durable::Options {
    durable::Options {
        dir: dir.checkpoint_dir(),
        cipher: dir.cipher().cloned(),
        cache_bytes: CHECKPOINT_CACHE_BYTES,
        open_deadline: CHECKPOINT_DEADLINE,
        bytes_per_second: None,
    }
}

fn from_snapshot(snapshots: &Snapshots, span: &Span) -> Result<Option<LoadedState>, Error> {
    let Some(loaded) = snapshots.load()? else { return Ok(None) };
    span.fits(&loaded.applied_state).map_err(|reason| {
        let reasons = [vec![reason], snapshots.damage()].concat().join("; ");
        let reason = format!("the snapshot file does not fit the log: {reasons}");
        match loaded.applied_state.log_id.map_or(0, |id| id.index) < span.purged {
            true => Error::StateLost { index: span.purged, reason },
            false => Error::Recovery(reason),
        }
    })?;
    Ok(Some(loaded))
}

mod image;
#[cfg(test)]
mod tests;

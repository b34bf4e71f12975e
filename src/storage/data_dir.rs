//! A member's directory: who may open it, what stands where, which format it has.
//!
//! ```text
//! <data-dir>/lock            locked by the process that uses the directory; holds its pid, for people
//! <data-dir>/version         format number and a line end; written last when a member is made
//! <data-dir>/restoring       there while `snapshot restore` fills the directory, which no member is started on then
//! <data-dir>/member/identity the ids of member and cluster, which are fixed when the member is made
//! <data-dir>/member/keys     the data keys, encrypted, if anything else is (`crate::cipher`); keys.copy is the same
//! <data-dir>/member/refetching there while the other members' data takes the place of what is damaged here
//! <data-dir>/member/alone    there since --force-new-cluster has had its effect, until a start without it
//! <data-dir>/member/restored there since a restore, until the member has taken part in its cluster
//! <data-dir>/member/nospace  there while this member's alarm NOSPACE is up because of its disk (`crate::reserve`)
//! <data-dir>/member/log/     the Raft log, unless it has a directory of its own (--wal-dir, locked likewise)
//! <data-dir>/member/state/   the checkpoint behind it
//! <data-dir>/member/wal/     one file that keeps etcd from starting there ([`super::etcd_wal::guard`])
//! ```
//!
//! Log and state that were damaged, and replaced by other members', are kept in `damaged-N` below `log` and `state`.
//!
//! Where an etcd member was taken over, its `member/wal` and `member/snap` stay as they were, beside the rest.
//!
//! The server opens it first and keeps it until everything in it is closed. What the log and the state write into
//! their directories is not known here.

#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::etcd_wal;
use super::fs::{self, Disk, Kind, Lock, Open};
use super::workplace::Workplace;
use crate::cipher::{self, Cipher};
use crate::config::Encryption;
use crate::mutants::{Mutant, planted};

/// Version of the whole directory's layout.
pub const FORMAT: u32 = 1;

const VERSION_FILE: &str = "version";
const LOCK_FILE: &str = "lock";
const RESTORING_FILE: &str = "restoring";
const REFETCHING_FILE: &str = "member/refetching";
const ALONE_FILE: &str = "member/alone";
const RESTORED_FILE: &str = "member/restored";
/// What the directories of damaged data begin with.
const DAMAGED: &str = "damaged-";
/// How many there may be.
const DAMAGED_MAX: u32 = 16;
/// How often a lock that is this process's own is tried, and how far apart. That is a minute, and less in tests.
const OWN_LOCK_TRIES: u32 = if cfg!(test) { 40 } else { 1200 };
const OWN_LOCK_PAUSE: Duration = Duration::from_millis(50);
/// After so many it is said what is waited for.
const OWN_LOCK_TRIES_SILENT: u32 = 20;
const IDENTITY_FILE: &str = "member/identity";
/// Twice, for without them everything else is lost.
const KEY_FILES: [&str; 2] = ["member/keys", "member/keys.copy"];
/// What the names of damaged ones end with.
const KEYS_ASIDE: &str = ".damaged";
/// Where an etcd member has its data.
pub const ETCD_DB: &str = "member/snap/db";
/// And its log, unless that has a directory of its own.
pub const ETCD_WAL: &str = "member/wal";

/// Why a directory cannot be used. Each text says what to do.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The path names something else.
    #[error("{} is not a directory: choose another --data-dir", .0.display())]
    NotADirectory(PathBuf),
    /// No permission, or a file system mounted read-only.
    #[error(
        "{} cannot be written ({source}): check its owner and permissions, and that its file system is not mounted \
         read-only",
        .dir.display()
    )]
    NotWritable {
        /// The directory.
        dir: PathBuf,
        /// The disk's answer.
        source: io::Error,
    },
    /// Another process has it open.
    #[error(
        "{} is in use by another process{}: stop that one, or choose another directory",
        .dir.display(), .pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default()
    )]
    InUse {
        /// The directory.
        dir: PathBuf,
        /// Of the other process, if it said so.
        pid: Option<u32>,
    },
    /// An etcd member lives there.
    #[error(
        "{dir} is the data directory of an etcd member. To go on with its data, as the same member of the same cluster, \
         stop etcd and start kelson with --migrate-from-etcd (or KELSON_MIGRATE_FROM_ETCD=true); etcd's files stay as \
         they are. For a new cluster: `etcdctl snapshot save FILE`, then `kelson snapshot restore FILE --data-dir \
         NEW_DIRECTORY`",
        dir = .0.display()
    )]
    Etcd(PathBuf),
    /// A restore has begun and not ended there.
    #[error(
        "{} is not finished: `kelson migrate` is filling it, and ends that with --finish, or `kelson snapshot restore` was cut \
         off: then remove the directory and restore again",
        .0.display()
    )]
    Restoring(PathBuf),
    /// What was damaged is set aside, and what replaces it is not all there.
    #[error(
        "the data in {} was damaged, and is only partly replaced by that of the other members: start with \
         --resync-from-peers once more",
        .0.display()
    )]
    Refetching(PathBuf),
    /// A later version wrote it.
    #[error(
        "{} has format {found}, this version reads up to {FORMAT}: start the version that wrote it, or save a \
         snapshot with that one and restore it with `kelson snapshot restore`",
        .dir.display()
    )]
    Newer {
        /// The directory.
        dir: PathBuf,
        /// Its format.
        found: u32,
    },
    /// The version file holds no number.
    #[error(
        "{} does not hold a format number: if the rest of the directory is intact, write \"{FORMAT}\" into it; else \
         restore a snapshot into a new directory",
        .0.display()
    )]
    BadVersion(PathBuf),
    /// The member exists, its log does not.
    #[error(
        "{data_dir} has a member whose log should be in {log_dir}, where there is no directory: check --wal-dir, or \
         that its file system is mounted",
        data_dir = .data_dir.display(), log_dir = .log_dir.display()
    )]
    NoLog {
        /// The member's directory.
        data_dir: PathBuf,
        /// Where the log was looked for.
        log_dir: PathBuf,
    },
    /// The keys are not there with which the member's files are encrypted.
    #[error("{}: {source}", .data_dir.display())]
    Encryption {
        /// The member's directory.
        data_dir: PathBuf,
        /// Which key, and why.
        source: cipher::Error,
    },
    /// The disk refused otherwise.
    #[error("cannot {what} {}: {source}", .path.display())]
    Io {
        /// What was tried.
        what: &'static str,
        /// On which file or directory.
        path: PathBuf,
        /// The disk's answer.
        source: io::Error,
    },
}

/// An opened and locked directory; dropping it gives the lock back.
pub struct DataDir {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    log: PathBuf,
    is_new: bool,
    cipher: Option<Cipher>,
    workplace: Arc<Workplace>,
    /// Of the directory, and of the log's if that is elsewhere.
    _locks: Vec<Box<dyn Lock>>,
}

impl DataDir {
    /// Opens `data_dir`, making what is absent; the log is in `wal_dir` if given. Everything made is durable.
    pub fn open(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Error> {
        if holds_etcd(&*disk, data_dir)? {
            return Err(Error::Etcd(data_dir.to_owned()));
        }
        if kind(&*disk, &data_dir.join(RESTORING_FILE)).is_ok_and(|kind| kind.is_some())
            && !planted(Mutant::HalfRestoredStarts)
        {
            return Err(Error::Restoring(data_dir.to_owned()));
        }
        if kind(&*disk, &data_dir.join(REFETCHING_FILE)).is_ok_and(|kind| kind.is_some()) {
            return Err(Error::Refetching(data_dir.to_owned()));
        }
        Self::open_whatever(disk, data_dir, wal_dir)
    }

    /// Opens a directory that [`begin_restore`] has marked.
    pub fn open_restoring(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Error> {
        Self::open_whatever(disk, data_dir, wal_dir)
    }

    /// Opens the directory of a member whose data is damaged, to replace it.
    pub fn open_damaged(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Error> {
        Self::open_whatever(disk, data_dir, wal_dir)
    }

    /// Opens the directory of a member that does not run, to read what is there. Nothing is written or made, so that its file
    /// system may be mounted read-only.
    pub fn open_to_read(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Error> {
        let log = log_of(data_dir, wal_dir);
        if kind(&*disk, &log)? != Some(Kind::Dir) {
            return Err(Error::NoLog { data_dir: data_dir.to_owned(), log_dir: log });
        }
        let mut locks = Vec::new();
        for dir in [Some(data_dir), wal_dir].into_iter().flatten() {
            let path = dir.join(LOCK_FILE);
            // Whoever runs there has made the file.
            if kind(&*disk, &path)?.is_some() {
                locks.push(take_lock(&*disk, dir, || disk.lock_to_read(&path))?);
            }
        }
        let (root, workplace) = (data_dir.to_owned(), Arc::default());
        Ok(Self { disk, root, log, is_new: false, cipher: None, workplace, _locks: locks })
    }

    /// Opens a directory in which there is an etcd member, to make one of ours beside it. What an attempt has left that was
    /// cut off is removed.
    pub fn open_beside_etcd(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Error> {
        let mut dir = Self::open_whatever(disk, data_dir, wal_dir)?;
        assert!(dir.is_new, "{}: a member is there", data_dir.display());
        dir.empty()?;
        Ok(dir)
    }

    /// Removes log and state, which nobody has open, durably: the directory is as new.
    pub fn empty(&mut self) -> Result<(), Error> {
        if !self.is_new {
            let path = self.root.join(VERSION_FILE);
            self.disk.remove(&path).map_err(at("remove", &path))?;
            self.disk.sync_dir(&self.root).map_err(at("sync", &self.root))?;
            self.is_new = true;
        }
        for made in [self.log.clone(), self.state_dir()] {
            clear(&*self.disk, &made).map_err(at("empty", &made))?;
        }
        Ok(())
    }

    /// Sets log and state aside, durably, where nobody has them open: each below the directory that it was in, under the name that
    /// this gives. No member starts here until [`DataDir::end_refetch`]. When it was cut off, or what came after it, calling it
    /// again removes what was new.
    pub fn begin_refetch(&self) -> Result<String, Error> {
        let path = self.root.join(REFETCHING_FILE);
        let dirs = [self.log.clone(), self.state_dir()];
        let name = if kind(&*self.disk, &path)?.is_some() {
            let name = fs::read(&*self.disk, &path).map_err(at("read", &path))?;
            String::from_utf8(name).map_err(|error| at("read", &path)(io::Error::other(error)))?
        } else {
            let is_free = |name: &String| dirs.iter().all(|dir| matches!(kind(&*self.disk, &dir.join(name)), Ok(None)));
            let name = (1..=DAMAGED_MAX).map(|number| format!("{DAMAGED}{number}")).find(is_free);
            let full = "too much damaged data is kept: remove damaged-1 and so on below member/log and member/state";
            let name = name.ok_or_else(|| at("set aside", &self.root)(io::Error::other(full)))?;
            fs::replace(&*self.disk, &path, name.as_bytes()).map_err(at("write", &path))?;
            name
        };
        for dir in &dirs {
            set_aside(&*self.disk, dir, &name).map_err(at("set aside", dir))?;
        }
        Ok(name)
    }

    /// Says that log and state are made anew, and durable.
    pub fn end_refetch(&self) -> Result<(), Error> {
        // They are not a snapshot's any more.
        self.set_restored(false)?;
        self.set_marker(REFETCHING_FILE, false)
    }

    /// Whether [`DataDir::set_restored`] was called last with `true`.
    pub fn was_restored(&self) -> Result<bool, Error> {
        Ok(kind(&*self.disk, &self.root.join(RESTORED_FILE))?.is_some())
    }

    /// Notes, durably, whether everything here comes from a snapshot, and the member has taken no part in its cluster since.
    pub fn set_restored(&self, was_restored: bool) -> Result<(), Error> {
        self.set_marker(RESTORED_FILE, was_restored)
    }

    /// Whether [`DataDir::set_forced_alone`] was called last with `true`.
    pub fn was_forced_alone(&self) -> Result<bool, Error> {
        Ok(kind(&*self.disk, &self.root.join(ALONE_FILE))?.is_some())
    }

    /// Notes, durably, whether --force-new-cluster has had its effect.
    pub fn set_forced_alone(&self, was_forced: bool) -> Result<(), Error> {
        self.set_marker(ALONE_FILE, was_forced)
    }

    fn set_marker(&self, name: &str, is_there: bool) -> Result<(), Error> {
        let path = self.root.join(name);
        if kind(&*self.disk, &path)?.is_some() == is_there {
            return Ok(());
        }
        match is_there {
            true => self.disk.open(&path, Open::Create).map(drop),
            false => self.disk.remove(&path),
        }
        .and_then(|()| self.disk.sync_dir(fs::parent_of(&path)))
        .map_err(at("write", &path))
    }

    fn open_whatever(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Error> {
        create(&*disk, data_dir)?;
        let mut locks = vec![lock(&*disk, data_dir)?];
        let is_new = read_version(&*disk, data_dir)?.is_none();
        let member = data_dir.join("member");
        let log = log_of(data_dir, wal_dir);
        if !is_new && kind(&*disk, &log)? != Some(Kind::Dir) {
            return Err(Error::NoLog { data_dir: data_dir.to_owned(), log_dir: log });
        }
        create(&*disk, &log)?;
        if wal_dir.is_some() {
            create(&*disk, &member)?;
            locks.push(lock(&*disk, &log)?);
        }
        create(&*disk, &member.join("state"))?;
        // A process killed while it made them has left names that are there, but not durable.
        for parent in [data_dir, &member] {
            disk.sync_dir(parent).map_err(at("sync", parent))?;
        }
        let (root, workplace) = (data_dir.to_owned(), Arc::default());
        let dir = Self { disk, root, log, is_new, cipher: None, workplace, _locks: locks };
        if !is_new {
            dir.guard();
        }
        Ok(dir)
    }

    /// Takes the keys with which the member's files are encrypted, or are to be from now on. Everything that reads or writes them
    /// comes after this. Blocks, for a KMS may be asked.
    ///
    /// # Errors
    /// [`Error::Encryption`], which names the key that is missing.
    pub fn unlock(self, encryption: &Encryption) -> Result<Self, Error> {
        let list = self.key_list()?;
        let (disk, paths) = (self.disk.clone(), KEY_FILES.map(|name| self.root.join(name)));
        let workplace = self.workplace.clone();
        let keep = move |list: &[u8]| {
            let _present = workplace.enter()?;
            for path in &paths {
                if !list.is_empty() {
                    fs::replace(&*disk, path, list)?;
                } else if disk.exists(path)? {
                    disk.remove(path)?;
                    disk.sync_dir(fs::parent_of(path))?;
                }
            }
            Ok(())
        };
        let dir = self.unlock_with(encryption, list.as_deref(), Box::new(keep))?;
        if !encryption.is_for_reading {
            dir.restore_key_copies()?;
        }
        Ok(dir)
    }

    /// Writes the list of data keys to where it is damaged, behind or missing: one day the other copy may be.
    fn restore_key_copies(&self) -> Result<(), Error> {
        let Some(list) = self.key_list()?.filter(|list| cipher::is_list(list)) else { return Ok(()) };
        for path in KEY_FILES.map(|name| self.root.join(name)) {
            if fs::read(&*self.disk, &path).is_ok_and(|copy| copy == list) {
                continue;
            }
            match fs::replace(&*self.disk, &path, &list) {
                Ok(()) => tracing::info!(path = %path.display(), "the list of data keys is there twice again"),
                // On a full disk, say; the next start tries again.
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "the list of data keys is there only once");
                }
            }
        }
        Ok(())
    }

    /// As [`DataDir::unlock`], for who only reads what is left of a damaged member. Nothing is written, and a damaged list of keys
    /// is as none: snapshots have their key with them.
    ///
    /// # Errors
    /// As [`DataDir::unlock`].
    pub fn unlock_to_read(self, encryption: &Encryption) -> Result<Self, Error> {
        let list = self.key_list()?.filter(|list| cipher::is_list(list));
        self.unlock_with(encryption, list.as_deref(), Box::new(|_| Ok(())))
    }

    /// Renames the lists of data keys if both are damaged, so that there may be a new one: what they have encrypted is lost here.
    pub fn set_damaged_keys_aside(&self) -> Result<(), Error> {
        if self.key_list()?.is_none_or(|list| cipher::is_list(&list)) {
            return Ok(());
        }
        for path in KEY_FILES.map(|name| self.root.join(name)) {
            if kind(&*self.disk, &path)?.is_some() {
                let mut aside = path.clone().into_os_string();
                aside.push(KEYS_ASIDE);
                self.disk.rename(&path, Path::new(&aside)).map_err(at("rename", &path))?;
            }
        }
        let member = self.root.join("member");
        self.disk.sync_dir(&member).map_err(at("sync", &member))
    }

    /// The list of data keys, from the copy that is whole; if none is, a damaged one.
    fn key_list(&self) -> Result<Option<Vec<u8>>, Error> {
        let is_whole = |list: Option<&[u8]>| list.is_some_and(cipher::is_list);
        let (mut list, mut unreadable): (Option<Vec<u8>>, _) = (None, None);
        for path in KEY_FILES.map(|name| self.root.join(name)) {
            if is_whole(list.as_deref()) || kind(&*self.disk, &path)?.is_none() {
                continue;
            }
            match fs::read(&*self.disk, &path) {
                Ok(found) => list = Some(found),
                Err(error) => unreadable = Some(at("read", &path)(error)),
            }
        }
        match unreadable {
            Some(error) if !is_whole(list.as_deref()) => Err(error),
            Some(_) | None => Ok(list),
        }
    }

    fn unlock_with(mut self, encryption: &Encryption, list: Option<&[u8]>, keep: cipher::Keep) -> Result<Self, Error> {
        let opened = Cipher::open(encryption, list, keep);
        self.cipher = opened.map_err(|source| Error::Encryption { data_dir: self.root.clone(), source })?;
        Ok(self)
    }

    /// Has the member's keys; `None` if everything is in clear.
    pub fn cipher(&self) -> Option<&Cipher> {
        self.cipher.as_ref()
    }

    /// Keeps etcd from starting here: it would see nothing of this data, and begin an empty cluster, or go on with what it
    /// had before.
    fn guard(&self) {
        let etcds = self.root.join(ETCD_WAL);
        let own = Some(&self.log).filter(|log| !log.starts_with(&self.root));
        for dir in [Some(&etcds), own].into_iter().flatten() {
            if let Err(error) = etcd_wal::guard(&*self.disk, dir) {
                // On a full disk, say; the member needs it for nothing.
                tracing::warn!(%error, dir = %dir.display(), "nothing keeps etcd from starting on this data directory");
            }
        }
    }

    /// Whether there is a member in `data_dir`, which is left as it is.
    pub fn is_made(disk: &dyn Disk, data_dir: &Path) -> Result<bool, Error> {
        Ok(read_version(disk, data_dir)?.is_some())
    }

    /// Whether no member was ever sealed here: only then may the log be started anew
    /// ([`super::log::LogOptions::must_exist`]).
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Says that the member's log and state are made and durable; from then on their absence is a loss. Call it on a
    /// new directory once both are open.
    pub fn seal(&mut self) -> Result<(), Error> {
        if self.is_new {
            let path = self.root.join(VERSION_FILE);
            fs::replace(&*self.disk, &path, format!("{FORMAT}\n").as_bytes()).map_err(at("write", &path))?;
            self.is_new = false;
            self.guard();
        }
        Ok(())
    }

    /// Ends a restore: from now on a member may be started here.
    pub fn end_restore(&mut self) -> Result<(), Error> {
        self.seal()?;
        remove_marker(&*self.disk, &self.root)
    }

    /// What [`DataDir::set_identity`] wrote; `None` in a directory of a version that did not, or before.
    pub fn identity(&self) -> Result<Option<Vec<u8>>, Error> {
        let path = self.root.join(IDENTITY_FILE);
        if kind(&*self.disk, &path)?.is_none() {
            return Ok(None);
        }
        fs::read(&*self.disk, &path).map(Some).map_err(at("read", &path))
    }

    /// Writes down who the member is, durably; its meaning is not known here.
    pub fn set_identity(&self, identity: &[u8]) -> Result<(), Error> {
        let path = self.root.join(IDENTITY_FILE);
        fs::replace(&*self.disk, &path, identity).map_err(at("write", &path))
    }

    /// The directory itself, as given.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Where the Raft log is.
    pub fn log_dir(&self) -> &Path {
        &self.log
    }

    /// Where the checkpoint and the member's own snapshot are.
    pub fn state_dir(&self) -> PathBuf {
        state_of(&self.root)
    }

    /// Where the checkpoint lies.
    pub fn checkpoint_dir(&self) -> PathBuf {
        checkpoint_of(&self.root)
    }

    /// Where the member's own snapshot is.
    pub fn snapshot_dir(&self) -> PathBuf {
        snapshot_of(&self.root)
    }

    /// For who changes anything here on a thread that may outlive the member.
    pub fn workplace(&self) -> &Arc<Workplace> {
        &self.workplace
    }

    /// The disk it is on.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }
}

/// Marks a directory, made if need be, as one that is being filled, before anything else is there: whenever the process is
/// killed, no member takes it for its own. Durable on return; whether the directory was made.
pub fn begin_restore(disk: &dyn Disk, data_dir: &Path) -> Result<bool, Error> {
    let is_made = kind(disk, data_dir)?.is_none();
    // Without a slash at its end, behind which it would lie within.
    let mut beside = data_dir.components().collect::<PathBuf>().into_os_string();
    beside.push(".new");
    // One that is not there yet appears with its marker file.
    let dir = if is_made { Path::new(&beside) } else { data_dir };
    // An attempt that was cut off leaves the marker at most; whatever has more is somebody's.
    if is_made && kind(disk, dir)?.is_some() {
        let names = disk.read_dir(dir).map_err(at("read", dir))?;
        if names.iter().any(|name| name != RESTORING_FILE) {
            let reason = io::Error::other(format!("{} is in the way: move it away", dir.display()));
            return Err(at("make", data_dir)(reason));
        }
    }
    create(disk, dir)?;
    let path = dir.join(RESTORING_FILE);
    disk.open(&path, Open::Create).map_err(at("create", &path))?;
    disk.sync_dir(dir).map_err(at("sync", dir))?;
    if is_made {
        disk.rename(dir, data_dir).map_err(at("rename", dir))?;
        let parent = fs::parent_of(data_dir);
        disk.sync_dir(parent).map_err(at("sync", parent))?;
    }
    Ok(is_made)
}

/// Whether [`begin_restore`] has marked a directory, and [`DataDir::end_restore`] has not.
pub fn is_restoring(disk: &dyn Disk, data_dir: &Path) -> Result<bool, Error> {
    Ok(kind(disk, data_dir)?.is_some() && kind(disk, &data_dir.join(RESTORING_FILE))?.is_some())
}

/// Takes back [`begin_restore`], with whatever was put since into the directory and into the log's own, where nobody has them open.
pub fn give_up_restore(disk: &dyn Disk, data_dir: &Path, wal_dir: Option<&Path>, is_made: bool) -> Result<(), Error> {
    for dir in [wal_dir, Some(data_dir)].into_iter().flatten() {
        if kind(disk, dir)?.is_some() {
            remove_within(disk, dir).map_err(at("empty", dir))?;
        }
    }
    // Durably the last: what is left of a member is none.
    remove_marker(disk, data_dir)?;
    if is_made { disk.remove_dir(data_dir).map_err(at("remove", data_dir)) } else { Ok(()) }
}

/// Removes everything in a directory but the marker, durably.
fn remove_within(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    for name in disk.read_dir(dir)? {
        let path = dir.join(&name);
        if name == RESTORING_FILE || name == LOST_AND_FOUND {
            continue;
        }
        if disk.kind(&path)? == Some(Kind::Dir) {
            remove_within(disk, &path)?;
            disk.remove_dir(&path)?;
        } else {
            disk.remove(&path)?;
        }
    }
    disk.sync_dir(dir)
}

fn remove_marker(disk: &dyn Disk, data_dir: &Path) -> Result<(), Error> {
    let path = data_dir.join(RESTORING_FILE);
    disk.remove(&path).map_err(at("remove", &path))?;
    disk.sync_dir(data_dir).map_err(at("sync", data_dir))
}

fn at<'a>(what: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> Error + 'a {
    move |source| match source.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            Error::NotWritable { dir: path.to_owned(), source }
        }
        io::ErrorKind::NotADirectory => Error::NotADirectory(path.to_owned()),
        _ => Error::Io { what, path: path.to_owned(), source },
    }
}

fn kind(disk: &dyn Disk, path: &Path) -> Result<Option<Kind>, Error> {
    disk.kind(path).map_err(at("open", path))
}

/// Whether there is an etcd member in `data_dir`, and none of ours.
pub fn holds_etcd(disk: &dyn Disk, data_dir: &Path) -> Result<bool, Error> {
    let is_there = |path: &&str| kind(disk, &data_dir.join(path)).is_ok_and(|kind| kind.is_some());
    Ok([ETCD_DB, ETCD_WAL].iter().any(is_there) && read_version(disk, data_dir)?.is_none())
}

/// What a file system keeps in its topmost directory, which may be the log's. Only root can move it, or look into it.
pub const LOST_AND_FOUND: &str = "lost+found";

/// Moves everything in a directory into one below it, which has its name only when all is there. Once it has, what lies beside
/// it is newer, and removed.
fn set_aside(disk: &dyn Disk, dir: &Path, name: &str) -> io::Result<()> {
    let (aside, filling) = (dir.join(name), dir.join(format!("{name}.new")));
    let is_done = disk.exists(&aside)?;
    if !is_done && !disk.exists(&filling)? {
        disk.create_dir(&filling)?;
    }
    for entry in disk.read_dir(dir)? {
        let path = dir.join(&entry);
        if entry == LOCK_FILE || entry == LOST_AND_FOUND || entry.starts_with(DAMAGED) {
            continue;
        }
        match (is_done, disk.kind(&path)?) {
            (false, _) => disk.rename(&path, &filling.join(&entry))?,
            (true, Some(Kind::Dir)) => {
                clear(disk, &path)?;
                disk.remove_dir(&path)?;
            }
            (true, _) => disk.remove(&path)?,
        }
    }
    if !is_done {
        disk.sync_dir(&filling)?;
        disk.sync_dir(dir)?;
        disk.rename(&filling, &aside)?;
    }
    disk.sync_dir(dir)
}

/// Removes everything in a directory but locks and what is etcd's.
fn clear(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    for name in disk.read_dir(dir)? {
        let path = dir.join(&name);
        if name == LOST_AND_FOUND {
            continue;
        }
        if disk.kind(&path)? == Some(Kind::Dir) {
            clear(disk, &path)?;
            disk.remove_dir(&path)?;
        } else if name != LOCK_FILE && !name.ends_with(".wal") {
            disk.remove(&path)?;
        }
    }
    Ok(())
}

fn create(disk: &dyn Disk, dir: &Path) -> Result<(), Error> {
    match kind(disk, dir)? {
        Some(Kind::File) => Err(Error::NotADirectory(dir.to_owned())),
        Some(Kind::Dir) => Ok(()),
        None => disk.create_dir_all(dir).map_err(at("create", dir)),
    }
}

/// Where a member's log is.
pub(super) fn log_of(data_dir: &Path, wal_dir: Option<&Path>) -> PathBuf {
    wal_dir.map_or_else(|| data_dir.join("member/log"), Path::to_owned)
}

/// See [`DataDir::state_dir`].
pub(super) fn state_of(data_dir: &Path) -> PathBuf {
    data_dir.join("member/state")
}

/// See [`DataDir::checkpoint_dir`].
pub(super) fn checkpoint_of(data_dir: &Path) -> PathBuf {
    state_of(data_dir).join("checkpoint")
}

/// See [`DataDir::snapshot_dir`].
pub(super) fn snapshot_of(data_dir: &Path) -> PathBuf {
    state_of(data_dir).join("snapshot")
}

/// Takes a directory's lock. A lock file without a living process behind it does not count. One that this process itself has
/// let go may be held longer: a child that it just forked for another program has a copy of every open file until that
/// program runs; and a member that has ended keeps it until the last of its files is written.
fn take_lock(
    disk: &dyn Disk,
    dir: &Path,
    lock: impl Fn() -> io::Result<Option<Box<dyn Lock>>>,
) -> Result<Box<dyn Lock>, Error> {
    let mut tries = 1;
    loop {
        if let Some(lock) = lock().map_err(at("lock", dir))? {
            return Ok(lock);
        }
        let pid = fs::read(disk, &dir.join(LOCK_FILE)).ok();
        let pid = pid.and_then(|bytes| std::str::from_utf8(&bytes).ok()?.trim().parse().ok());
        if pid != Some(std::process::id()) || tries == OWN_LOCK_TRIES {
            return Err(Error::InUse { dir: dir.to_owned(), pid });
        }
        if tries == OWN_LOCK_TRIES_SILENT {
            // In another container that may be another process.
            tracing::info!(dir = %dir.display(), "waiting for the lock, which a process with this one's pid still has");
        }
        tries += 1;
        std::thread::sleep(OWN_LOCK_PAUSE);
    }
}

/// Locks a directory and leaves the pid there.
fn lock(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn Lock>, Error> {
    let path = dir.join(LOCK_FILE);
    let lock = take_lock(disk, dir, || disk.lock(&path))?;
    let file = disk.open(&path, Open::Write).map_err(at("open", &path))?;
    let pid = format!("{}\n", std::process::id());
    // Cut last: on a full disk the file could not grow again.
    file.write_at(0, pid.as_bytes()).and_then(|()| file.set_len(pid.len() as u64)).map_err(at("write", &path))?;
    Ok(lock)
}

fn read_version(disk: &dyn Disk, dir: &Path) -> Result<Option<u32>, Error> {
    let path = dir.join(VERSION_FILE);
    if kind(disk, &path)?.is_none() {
        return Ok(None);
    }
    let bytes = fs::read(disk, &path).map_err(at("read", &path))?;
    let found = std::str::from_utf8(&bytes).ok().and_then(|text| text.trim().parse().ok());
    match found {
        Some(found) if found > FORMAT => Err(Error::Newer { dir: dir.to_owned(), found }),
        Some(found) if found > 0 => Ok(Some(found)),
        _ => Err(Error::BadVersion(path)),
    }
}

//! Repairs the damaged data files of a member that has not started Raft, and serves its intact records
//! meanwhile. Called by `resync_state`, before it resorts to a snapshot.
//!
//! Each file is rebuilt and committed before its original is deleted. A repair therefore needs the
//! space of one file, and a crash loses only the work on that file.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use futures_util::future::join_all;
use kelson_base::blocking;
use kelson_base::member_scope::check_cancelled;
use kelson_base::proto::Revision;
use kelson_base::proto::peer::Envelope;
use kelson_store::persist::manifest::{Manifest, StoredFile, StoredManifest};
use kelson_store::persist::snapshot::Snapshots;
use kelson_store::state::Meta;
use kelson_store::storage::data_file::peer_records::{Compaction, RecordRun, Unfetched, first_success};
use kelson_store::storage::data_file::rebuild::{NamedFile, RunSource};
use kelson_store::storage::data_file::{DataFile, is_data_loss};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::bootstrap::recover::VERIFIED_BYTES_MAX;
use crate::raft::resync::ResyncClient;
use crate::raft::resync::records::is_applied;

/// The repair of one manifest's files.
pub(super) struct FileRepair {
    snapshots: Snapshots,
    client: Arc<ResyncClient>,
    /// The other members in the manifest, with their peer URLs.
    pub members: Vec<(u64, Vec<String>)>,
    revision: i64,
    compaction: Compaction,
    /// The manifest on the disk.
    committed: Mutex<Arc<StoredManifest>>,
    /// In revision order.
    damaged: Vec<Damage>,
}

struct Damage {
    number: u64,
    /// True if the member can start with the file, and repair it while it runs.
    can_wait: bool,
}

/// A peer's URLs, and the envelope for it if it serves records.
type Contact = (Vec<String>, Result<Envelope, Unfetched>);

impl FileRepair {
    /// Finds the damaged files of `stored`. Returns `None` if they are not the problem. Blocks.
    pub(crate) fn plan(
        snapshots: Snapshots,
        client: Arc<ResyncClient>,
        members: Vec<(u64, Vec<String>)>,
        stored: StoredManifest,
    ) -> io::Result<Option<Arc<Self>>> {
        let Ok(Meta { revision, compact_revision, .. }) = Meta::decode(&stored.meta) else { return Ok(None) };
        let mut damaged = Vec::new();
        let mut newer_bytes = 0;
        for described in stored.files.iter().rev() {
            check_cancelled()?;
            let mut can_wait = false;
            let verified = named(&snapshots, described).open_loadable().and_then(|file| {
                can_wait = !file.is_suspect()?;
                if !can_wait || newer_bytes < VERIFIED_BYTES_MAX { file.verify_live() } else { Ok(()) }
            });
            match verified {
                Err(error) if is_data_loss(&error) => damaged.push(Damage { number: described.meta.number, can_wait }),
                verified => verified?,
            }
            newer_bytes += described.meta.frame_bytes();
        }
        damaged.reverse();
        let compaction = Compaction { revision: compact_revision, is_done: stored.is_compaction_done };
        let committed = Mutex::new(Arc::new(stored));
        let repair = Self { snapshots, client, members, revision, compaction, committed, damaged };
        Ok((!repair.damaged.is_empty()).then(|| Arc::new(repair)))
    }

    /// Returns a prefix of `range` for a peer, or `None` if this member has none yet. Blocks.
    pub(crate) fn serve(&self, range: Range<Revision>) -> io::Result<Option<RecordRun>> {
        let mut run = RecordRun { compaction: self.compaction, ..RecordRun::new(range) };
        if run.range.is_empty() {
            return Ok(Some(run));
        }
        if !is_applied(&run.range, self.revision) {
            run.range.end = Revision { main: self.revision + 1, sub: 0 };
        }
        let stored = self.committed.lock().clone();
        stored.files.iter().try_for_each(|file| named(&self.snapshots, file).serve(&mut run))?;
        Ok((!run.range.is_empty()).then_some(run))
    }

    /// Tries each remaining file once. Succeeds if the member can start. Fails with [`Unfetched`] if
    /// the `peers` are the obstacle.
    pub(crate) async fn attempt(self: &Arc<Self>, peers: &[Vec<String>]) -> io::Result<()> {
        let contacts = join_all(peers.iter().cloned().map(|urls| async move {
            let id = self.members.iter().find(|(_, known)| *known == urls).map(|(id, _)| *id);
            let envelope = self.client.reach(id, &urls).await;
            (urls, envelope)
        }))
        .await;
        let repair = self.clone();
        let rebuild = blocking::spawn(move || {
            // An interrupted transfer may have taken the free space.
            repair.snapshots.dir().remove_unused();
            let result = repair.rebuild_files(&contacts);
            repair.snapshots.dir().remove_unused();
            result
        });
        rebuild.await.map_err(io::Error::other)?
    }

    fn rebuild_files(&self, contacts: &[Contact]) -> io::Result<()> {
        let mut sources: Vec<RunSource<'_>> = Vec::new();
        for (urls, to) in contacts {
            sources.push(Box::new(move |range| {
                let to = (*to)?;
                let client = self.client.clone();
                let urls = urls.clone();
                wait_for(async move { client.records(to, &urls, range).await })
            }));
        }
        let mut stored = StoredManifest::clone(&self.committed.lock());
        let mut uncommitted = Vec::new();
        let mut needs_check = false;
        for damage in &self.damaged {
            let Some(pos) = stored.files.iter().position(|file| file.meta.number == damage.number) else { continue };
            let file = named(&self.snapshots, &stored.files[pos]);
            let rebuilt = match file.rebuild(self.bounds(&stored.files, pos)?, self.compaction, &sources) {
                // The running member waits for its peers, and learns of their compactions.
                Err(error) if damage.can_wait && Unfetched::of(&error) > Some(Unfetched::Lacking) => {
                    self.snapshots.dir().remove_unused();
                    continue;
                }
                rebuilt => rebuilt?,
            };
            let described =
                rebuilt.files.iter().map(|file| StoredFile { meta: *file.meta(), dead: file.dead().into() });
            stored.files.splice(pos..=pos, described);
            uncommitted.extend(rebuilt.files);
            // The check loads the state, so it must wait for the other files.
            needs_check |= rebuilt.needs_check;
            if !needs_check {
                self.commit(&stored, &std::mem::take(&mut uncommitted))?;
            }
        }
        if needs_check {
            self.compare_hashes(&stored, contacts)?;
            self.commit(&stored, &uncommitted)?;
        }
        Ok(())
    }

    /// Returns the revisions that belong to file `pos`. It may share a main revision with its neighbours.
    fn bounds(&self, files: &[StoredFile], pos: usize) -> io::Result<Range<Revision>> {
        let open = |file: &StoredFile| DataFile::open(self.snapshots.dir(), file.meta);
        let mut bounds = named(&self.snapshots, &files[pos]).range();
        if let Some(previous) = files[..pos].last() {
            bounds.start = bounds.start.max(open(previous)?.last_revision().successor());
        }
        for next in files[pos + 1..].iter().take_while(|next| next.meta.first_revision == files[pos].meta.last_revision)
        {
            match open(next) {
                Err(error) if is_data_loss(&error) => {}
                next => return Ok(bounds.start..next?.first_revision()),
            }
        }
        Ok(bounds)
    }

    /// Checks that a peer has the same keys at the compacted revision, and the same history since.
    fn compare_hashes(&self, stored: &StoredManifest, contacts: &[Contact]) -> io::Result<()> {
        let store = Manifest::open(self.snapshots.dir(), stored.clone())?.load()?.store;
        for revision in [self.compaction.revision, self.revision].into_iter().filter(|revision| *revision > 0) {
            let own = store.hash_kv(revision).map_err(|_| Unfetched::Lacking)?;
            first_success(contacts.iter().map(|(urls, to)| {
                let to = (*to)?;
                let client = self.client.clone();
                let urls = urls.clone();
                let theirs = wait_for(async move { client.hash(to, &urls, revision).await })?;
                match theirs.compact_revision == own.compact_revision {
                    true if theirs.hash == own.hash => Ok(()),
                    true => Err(Unfetched::Lacking),
                    false => Err(Unfetched::Compacted),
                }
            }))?;
        }
        Ok(())
    }

    fn commit(&self, stored: &StoredManifest, rebuilt: &[Arc<DataFile>]) -> io::Result<()> {
        let dir = self.snapshots.dir();
        self.snapshots.commit_rebuilt(stored.clone(), rebuilt)?;
        let previous = std::mem::replace(&mut *self.committed.lock(), Arc::new(stored.clone()));
        let find = |manifest: &StoredManifest, number| {
            manifest.files.iter().map(|file| file.meta).find(|meta| meta.number == number)
        };
        for Damage { number, .. } in &self.damaged {
            if let (Some(meta), None) = (find(&previous, *number), find(stored, *number)) {
                let path = dir.path().join(meta.name());
                tracing::warn!(path = %path.display(), "rewrote a damaged data file; no record was lost");
                dir.mark_unused(*number);
            }
        }
        dir.remove_unused();
        Ok(())
    }
}

fn named<'a>(snapshots: &'a Snapshots, file: &'a StoredFile) -> NamedFile<'a> {
    NamedFile { dir: snapshots.dir(), meta: file.meta, dead: &file.dead }
}

/// Runs `call` for a job of the blocking pool. As a task, it ends if the start is cancelled.
fn wait_for<T: Send + 'static>(
    call: impl Future<Output = Result<T, Unfetched>> + Send + 'static,
) -> Result<T, Unfetched> {
    Handle::current().block_on(kelson_base::task::spawn(call)).unwrap_or(Err(Unfetched::Offline))
}

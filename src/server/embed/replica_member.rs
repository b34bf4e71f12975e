//! A single member in replica mode that opens no port, for `offline::standby`. It has the Raft
//! node, the flusher and the WAL retention of any member, but no services and no lessor.

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use futures_util::future::join_all;
use kelson_base::clock::Clock;
use kelson_base::config::{Config, Url};
use kelson_base::metrics::Metrics;
use kelson_base::task;
use kelson_store::persist::flusher::Flusher;
use kelson_store::persist::snapshot::StateView;
use kelson_store::state::auth::Caller;
use kelson_store::state::{self, ApplyResult, Command, Store};
use kelson_store::watch::{self, Hub};

use super::storage_guard::StorageGuard;
use super::{raft_options, random_u64};
use crate::bootstrap::recover::MemberStorage;
use crate::maintenance;
use crate::net::io_threads::RuntimeThread;
use crate::raft::batcher::LIGHT_WORK_MAX;
use crate::raft::transport::{Dial, DialFuture};
use crate::raft::{self, Identity, Node, NodeParts};

/// Pause before commands are proposed again, if none of them has taken effect.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A replica with a slow disk waits for this many request timeouts in a row.
const STALLED_ROUNDS_MAX: usize = 600;

/// A running replica. Its methods block. Dropping it is like a crash.
pub(crate) struct ReplicaMember {
    node: Arc<Node>,
    raft: RuntimeThread,
    files: StorageGuard,
}

impl Drop for ReplicaMember {
    /// The caller may delete the files next, so this waits for the writers without a limit.
    fn drop(&mut self) {
        self.files.stop_writers();
    }
}

impl ReplicaMember {
    /// Starts the only member of `storage`, whose directory the caller keeps locked.
    pub(crate) fn start(config: &Config, identity: Identity, storage: MemberStorage) -> io::Result<Self> {
        // Fail on a full disk instead of waiting. The caller reports the error, and the next run
        // resumes.
        storage.wal.stop_waiting_for_space();
        let identity = Arc::new(identity);
        let header = {
            let identity = identity.clone();
            move |revision| identity.header(revision)
        };
        let parts = NodeParts {
            identity,
            wal: storage.wal,
            recovered: storage.recovered,
            hub: Arc::new(Hub::new(storage.store.clone(), header, watch::Options::default())),
            store: storage.store,
            applied_state: storage.applied_state,
            flusher: Flusher::new(storage.snapshots.clone(), None, None),
            snapshots: storage.snapshots,
            disk_space: storage.disk_space,
            dial: Arc::new(NoPeers),
            links: None,
            on_lease: Box::new(|_| ()),
            metrics: Arc::new(Metrics::new(config)),
            clock: Clock::system(),
            #[cfg(feature = "simulation")]
            observer: None,
        };
        let files = StorageGuard::new(&parts, None);
        // The source's quota has admitted every write.
        let options = raft::Options { quota_bytes: None, ..raft_options(config, BTreeMap::new(), false) };
        let session = random_u64().map_err(io::Error::other)?;
        let raft = RuntimeThread::start("raft")?;
        let start = async move {
            let node = Node::start(options, session, parts).await?;
            maintenance::start_storage_tasks(&node, false);
            Ok::<_, raft::Error>(node)
        };
        let member = Self { node: wait(&raft, start)?.map_err(io::Error::other)?, raft, files };
        member.run(async |node| node.ready().await)?.map_err(io::Error::other)?;
        member.set_replica(true)?;
        Ok(member)
    }

    /// Returns the state, which has only durable changes.
    pub(crate) fn store(&self) -> &Store {
        self.node.store()
    }

    /// Returns the state with its position in the log.
    pub(crate) fn state_view(&self) -> StateView {
        let applied_state = self.node.storage().state.applied_state.lock().clone();
        StateView { applied_state, meta: self.store().meta(), view: self.store().view() }
    }

    #[cfg(test)]
    pub(crate) fn wal_bytes(&self) -> u64 {
        self.node.storage().wal.sizes().entry_bytes
    }

    /// Returns true if other commands may overtake `command`, because it is expensive.
    pub(crate) fn is_heavy(&self, command: &Command) -> bool {
        self.store().estimate_cost(command) > LIGHT_WORK_MAX
    }

    /// Proposes the commands that `missing` finds missing from the store, until there are none.
    /// They may be reordered or repeated, so each comes with the only revision at which it may
    /// take effect, or 0 if that does not matter.
    pub(crate) fn replicate(&self, missing: impl Fn(&Store) -> Vec<(i64, Command)>) -> io::Result<()> {
        // No alarm holds back the writes, so the unflushed history would grow without a limit.
        let flusher = &self.node.storage().flusher;
        if let Some(error) = flusher.last_error().filter(|_| flusher.failures().flush_lacks_space()) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, error));
        }
        self.propose_until_done(|store| {
            let wrap = |(revision, command): (i64, Command)| {
                Command::WithCaller(Box::new((Caller::Replicator { at_revision: revision.unsigned_abs() }, command)))
            };
            missing(store).into_iter().map(wrap).collect()
        })
    }

    /// Ends replica mode, so that the next member on these files takes writes, and stops.
    pub(crate) fn finish(self) -> io::Result<()> {
        self.set_replica(false)?;
        let node = self.node.clone();
        wait(&self.raft, async move { node.shutdown().await })
    }

    fn set_replica(&self, is_replica: bool) -> io::Result<()> {
        let change = |store: &Store| (store.is_replica() != is_replica).then_some(Command::SetReplica(is_replica));
        self.propose_until_done(|store| change(store).into_iter().collect())
    }

    fn propose_until_done(&self, missing: impl Fn(&Store) -> Vec<Command>) -> io::Result<()> {
        let mut stalled_rounds = 0;
        let mut commands = missing(self.store());
        while let Some(first) = commands.first().cloned() {
            let propose = async |node: Arc<Node>| join_all(commands.into_iter().map(|c| node.propose(c))).await;
            let result = self.run(propose)?.swap_remove(0);
            commands = missing(self.store());
            // The first command depends on no other, so it alone tells a failure from a reordering.
            if commands.first() != Some(&first) {
                stalled_rounds = 0;
                continue;
            }
            stalled_rounds += 1;
            match result {
                Err(raft::Error::Timeout | raft::Error::TooManyRequests) if stalled_rounds < STALLED_ROUNDS_MAX => {
                    std::thread::sleep(RETRY_DELAY);
                }
                Err(error) => return Err(io::Error::other(error)),
                Ok(ApplyResult { revision, response }) => {
                    let reason = response.err().as_ref().map_or("it has no effect".to_owned(), state::Error::to_string);
                    let message = format!("cannot apply the source's change after revision {revision}: {reason}");
                    return Err(io::Error::other(message));
                }
            }
        }
        Ok(())
    }

    /// Runs `job` on the Raft thread. Fails with the cause if the member stops first.
    fn run<T, F>(&self, job: impl FnOnce(Arc<Node>) -> F) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (job, node) = (job(self.node.clone()), self.node.clone());
        wait(&self.raft, async move {
            tokio::select! {
                biased;
                cause = node.failed() => Err(io::Error::other(cause)),
                output = job => Ok(output),
            }
        })?
    }
}

/// Blocks until `future` has run on `raft`. The caller may be inside another runtime.
fn wait<T: Send + 'static>(raft: &RuntimeThread, future: impl Future<Output = T> + Send + 'static) -> io::Result<T> {
    let (sender, receiver) = sync_channel(1);
    drop(task::spawn_on(raft.handle(), async move { sender.send(future.await).is_ok() }));
    receiver.recv().map_err(|_| io::Error::other(raft::Error::Stopped))
}

/// The dialer of a member that has no peers.
struct NoPeers;

impl Dial for NoPeers {
    fn dial<'a>(&'a self, _: &'a Url) -> DialFuture<'a> {
        Box::pin(ready(Err(io::ErrorKind::NotConnected.into())))
    }
}

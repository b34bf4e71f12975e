//! The threads that serve connections. Each runs a single-threaded runtime, and `listener` assigns
//! connections round-robin.
//!
//! A work-stealing runtime uses 1.3 to 2 times as much CPU per call, mostly for cross-thread
//! wakeups.
//!
//! Peer connections run directly on the Raft thread. Until a member authenticates on one, it is
//! throttled by the [scheduler](super::scheduler).

use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;
use std::task::Poll;
use std::thread::JoinHandle;

use futures_util::future::join_all;
use futures_util::future::{BoxFuture, FutureExt};
use hyper::rt::Executor;
use kelson_base::clock::Clock;
use kelson_base::config::Config;
use kelson_base::member_scope;
use kelson_base::task;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{oneshot, watch as channel};

use super::scheduler::{ConnQueue, Scheduler};
use crate::api::grpc::peer::PeerAuthFlag;

/// Connections that a listener accepts per thread before it waits for them to be served.
pub(crate) const ACCEPT_BATCH: usize = 32;

/// The runtimes that serve connections.
pub struct IoThreads {
    /// Empty if connections are served on the Raft thread.
    dedicated: Vec<RuntimeThread>,
    handles: Vec<Handle>,
    /// The one thread for heavy client connections.
    offload: Option<RuntimeThread>,
    /// One scheduler for each entry of `handles`.
    schedulers: Vec<Scheduler>,
    /// True if the connections come from the peer port.
    serves_peers: bool,
    next: AtomicUsize,
    open_count: channel::Sender<usize>,
}

/// Spawns the tasks of one connection and its streams.
#[derive(Clone)]
pub(crate) enum ConnExecutor {
    /// A client connection, which always goes through the fair scheduler.
    Client(ConnQueue),
    /// A peer connection. Its tasks use `queue` until a member authenticates, and then run directly
    /// on the Raft runtime.
    Peer { runtime: Handle, queue: ConnQueue, auth: PeerAuthFlag },
}

impl ConnExecutor {
    /// Returns the authentication flag of a peer connection that is not authenticated yet.
    pub(crate) fn pending_auth(&self) -> Option<&PeerAuthFlag> {
        match self {
            Self::Client(_) => None,
            Self::Peer { auth, .. } => Some(auth).filter(|auth| !auth.is_member()),
        }
    }

    /// Discards the queued calls of a connection that has closed.
    pub(crate) fn close(&self) {
        let (Self::Client(queue) | Self::Peer { queue, .. }) = self;
        queue.close();
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for ConnExecutor {
    fn execute(&self, future: F) {
        match self {
            Self::Client(queue) => queue.spawn(future),
            Self::Peer { runtime, auth, .. } if auth.is_member() => drop(runtime.spawn(future.boxed())),
            Self::Peer { runtime, queue, auth } => {
                queue.spawn(run_until_authenticated(future.boxed(), runtime.clone(), auth.clone()))
            }
        }
    }
}

/// Polls `future` until its connection is authenticated, then moves it to `runtime`.
async fn run_until_authenticated(mut future: BoxFuture<'static, ()>, runtime: Handle, auth: PeerAuthFlag) {
    let is_finished = std::future::poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(()) => Poll::Ready(true),
        Poll::Pending if auth.is_member() => Poll::Ready(false),
        Poll::Pending => Poll::Pending,
    });
    if !is_finished.await {
        drop(runtime.spawn(future));
    }
}

/// Counts a connection as open until it is dropped.
pub(crate) struct ConnGuard(channel::Sender<usize>);

impl Drop for ConnGuard {
    fn drop(&mut self) {
        self.0.send_modify(|open_count| *open_count -= 1);
    }
}

/// A single-threaded runtime on its own thread. Dropping it stops both.
pub(crate) struct RuntimeThread {
    handle: Handle,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl RuntimeThread {
    /// Starts a runtime on a new thread called `name`.
    ///
    /// # Errors
    /// Fails if the thread or the event queue cannot be created.
    pub(crate) fn start(name: &str) -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel::<()>();
        // The thread comes first. If it cannot start, dropping a runtime in async code would panic.
        let (runtime_sender, runtime_receiver) = sync_channel::<Runtime>(1);
        let thread = member_scope::spawn_thread(name, move || {
            let Ok(runtime) = runtime_receiver.recv() else { return };
            runtime.block_on(async {
                task::spawn(kelson_base::blocking::keep_pool_thread());
                // Stop on the signal, or when the sender is dropped.
                drop(stopped.await);
            });
            // Do not wait for blocking tasks.
            runtime.shutdown_background();
        })?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        runtime_sender.send(runtime).expect("the thread waits for its runtime");
        Ok(Self { handle, stop: Some(stop), thread: Some(thread) })
    }

    /// Returns the handle for spawning on this thread.
    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Runs a future on this thread and returns its output.
    ///
    /// # Errors
    /// Fails if the runtime has stopped or the future panicked.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<T> {
        task::spawn_on(&self.handle, future).await.map_err(io::Error::other)
    }
}

impl Drop for RuntimeThread {
    fn drop(&mut self) {
        if let Some(stop) = self.stop.take()
            && stop.send(()).is_err()
        {
            tracing::debug!("a runtime thread exited early");
        }
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != std::thread::current().id()
            && thread.join().is_err()
        {
            tracing::warn!("a runtime thread panicked");
        }
    }
}

impl Drop for IoThreads {
    fn drop(&mut self) {
        self.schedulers.iter().for_each(Scheduler::shutdown);
    }
}

impl IoThreads {
    /// Returns the number of threads that serve connections: by default half the cores.
    ///
    /// On two cores, sharing one thread between connections, Raft and apply uses a third less CPU per
    /// put than separate threads, because a command does not change threads until it reaches the WAL.
    pub(crate) fn configured_count(config: &Config) -> usize {
        match config.io_threads {
            0 => std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).max(1)),
            threads => threads,
        }
    }

    /// Starts `count` threads for clients. If `count` is 1, clients are served on `raft` instead,
    /// so that a command does not change threads until it reaches the WAL.
    ///
    /// # Errors
    /// See [`RuntimeThread::start`].
    pub fn start(count: usize, raft: &Handle, clock: &Clock) -> io::Result<Self> {
        let dedicated = if count > 1 { count } else { 0 };
        let dedicated: Vec<_> =
            (0..dedicated).map(|n| RuntimeThread::start(&format!("io-{n}"))).collect::<io::Result<_>>()?;
        let mut handles: Vec<_> = dedicated.iter().map(|thread| thread.handle().clone()).collect();
        if handles.is_empty() {
            handles.push(raft.clone());
        }
        let offload = RuntimeThread::start("io-offload")?;
        let schedulers = handles.iter().map(|handle| Scheduler::start(handle, offload.handle(), clock)).collect();
        let (next, open_count) = (AtomicUsize::new(0), channel::channel(0).0);
        Ok(Self { dedicated, handles, offload: Some(offload), schedulers, serves_peers: false, next, open_count })
    }

    /// Serves the peer port's connections on the `raft` runtime.
    pub(crate) fn for_peers(raft: &Handle, clock: &Clock) -> Self {
        let (handles, schedulers) = (vec![raft.clone()], vec![Scheduler::start_throttled(raft, clock)]);
        let (next, open_count) = (AtomicUsize::new(0), channel::channel(0).0);
        Self { dedicated: Vec::new(), handles, offload: None, schedulers, serves_peers: true, next, open_count }
    }

    /// Returns the handles of all owned threads, which excludes the Raft thread.
    pub(crate) fn dedicated_handles(&self) -> Vec<Handle> {
        self.dedicated.iter().chain(&self.offload).map(|thread| thread.handle().clone()).collect()
    }

    /// Counts a connection as open until the guard is dropped.
    pub(crate) fn track_connection(&self) -> ConnGuard {
        self.open_count.send_modify(|open_count| *open_count += 1);
        ConnGuard(self.open_count.clone())
    }

    /// Waits until all connections are closed.
    pub(crate) async fn wait_idle(&self) {
        let mut open_count = self.open_count.subscribe();
        if open_count.wait_for(|&open_count| open_count == 0).await.is_err() {
            tracing::debug!("the connection counter was dropped");
        }
    }

    /// Returns the next runtime in round-robin order, for tasks that are not connections.
    pub(crate) fn next_handle(&self) -> &Handle {
        &self.handles[self.next_index()]
    }

    /// Returns the runtime for long work that must stay off the Raft thread.
    pub(crate) fn offload_handle(&self) -> &Handle {
        self.offload.as_ref().map_or_else(|| self.next_handle(), RuntimeThread::handle)
    }

    /// Assigns a new connection to a thread. `auth` is its peer authentication flag.
    pub(crate) fn new_executor(&self, auth: &PeerAuthFlag) -> ConnExecutor {
        let index = self.next_index();
        let queue = self.schedulers[index].new_queue();
        match self.serves_peers {
            false => ConnExecutor::Client(queue),
            true => ConnExecutor::Peer { runtime: self.handles[index].clone(), queue, auth: auth.clone() },
        }
    }

    /// Applies backpressure to a listener that has accepted `accepted_count` connections. After
    /// each batch, waits until the runnable new connections have had a turn. A connection is new
    /// for a fixed number of turns, so only that many batches can pile up. Silent connections are
    /// not runnable and delay nothing.
    ///
    /// The peer port is exempt. Its connection limit is low, and a member must not wait in the
    /// listen backlog behind throttled connections.
    pub(crate) async fn pace_accepts(&self, accepted_count: usize) {
        if !self.serves_peers && accepted_count.is_multiple_of(ACCEPT_BATCH * self.schedulers.len()) {
            join_all(self.schedulers.iter().map(Scheduler::wait_for_new_connections)).await;
            // The first turn only registers a socket. Let the runtime find out which have input.
            tokio::task::yield_now().await;
        }
    }

    fn next_index(&self) -> usize {
        self.next.fetch_add(1, Ordering::Relaxed) % self.handles.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn authenticated_connection_leaves_the_scheduler() {
        let io_threads = IoThreads::for_peers(&Handle::current(), &Clock::system());
        let auth = PeerAuthFlag::default();
        let executor = io_threads.new_executor(&auth);
        // All unauthenticated connections share one tokio task, so the task ID shows where a future
        // runs.
        let run = async |executor: &ConnExecutor, gate: oneshot::Receiver<()>| {
            let (done, tasks) = oneshot::channel();
            executor.execute(async move {
                let before = tokio::task::id();
                gate.await.unwrap();
                tokio::task::yield_now().await;
                done.send([before, tokio::task::id()]).unwrap();
            });
            tasks.await.unwrap()
        };
        let released = || {
            let (release, gate) = oneshot::channel();
            release.send(()).unwrap();
            gate
        };
        let unauthenticated = run(&executor, released()).await;
        assert_eq!(unauthenticated[0], unauthenticated[1]);
        assert!(executor.pending_auth().is_some());
        let (release, gate) = oneshot::channel();
        let (moved, ()) = tokio::join!(run(&executor, gate), async {
            tokio::task::yield_now().await;
            auth.set();
            release.send(()).unwrap();
        });
        assert!(moved[0] == unauthenticated[0] && moved[1] != unauthenticated[0], "{moved:?}");
        assert!(executor.pending_auth().is_none());
        let member = run(&executor, released()).await;
        assert!(member[0] == member[1] && member[0] != unauthenticated[0]);
    }
}

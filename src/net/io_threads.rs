//! The threads that serve connections: one single-threaded runtime each, connections handed out in turn.
//!
//! A work-stealing runtime costs 1.3 to 2 times the CPU per call, nearly all of it wake-ups across threads.
//!
//! Other members are served by the thread that runs Raft, and wait for nobody there. Whoever connects to their port is a stranger until a
//! member has spoken on that connection, and strangers take [turns](super::turns).

use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::thread::JoinHandle;

use hyper::rt::Executor;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{oneshot, watch as channel};

use super::scheduler::{ConnQueue, Scheduler};
use crate::api::grpc::peer::PeerAuthFlag;
use crate::base::blocking::{BACKGROUND_NICE, init_blocking_thread, lower_priority};
use crate::base::clock::Clock;

/// The runtimes that serve connections.
pub struct IoThreads {
    /// Threads of their own; none when connections are served by the thread that runs Raft.
    dedicated: Vec<RuntimeThread>,
    handles: Vec<Handle>,
    /// Serves clients that are heavy.
    offload: Option<RuntimeThread>,
    /// The turns on each thread, of clients or of strangers.
    schedulers: Vec<Scheduler>,
    /// They are those of strangers.
    serves_peers: bool,
    next: AtomicUsize,
    open_count: channel::Sender<usize>,
}

/// Where a connection runs, and all its streams.
#[derive(Clone)]
pub enum ConnExecutor {
    /// Where connections take turns: a client's.
    Client(ConnQueue),
    /// Among the tasks of the runtime that runs Raft: another member's. As long as it is not known to be one, where strangers take turns.
    Peer { runtime: Handle, queue: ConnQueue, auth: PeerAuthFlag },
}

impl ConnExecutor {
    /// By which it becomes known that a member is there, while that is not known.
    pub fn pending_auth(&self) -> Option<&PeerAuthFlag> {
        match self {
            Self::Client(_) => None,
            Self::Peer { auth, .. } => Some(auth).filter(|auth| !auth.is_member()),
        }
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for ConnExecutor {
    fn execute(&self, future: F) {
        match self {
            Self::Client(queue) => queue.spawn(future),
            Self::Peer { runtime, auth, .. } if auth.is_member() => drop(runtime.spawn(future)),
            Self::Peer { runtime, queue, auth } => {
                queue.spawn(run_until_authenticated(future, runtime.clone(), auth.clone()))
            }
        }
    }
}

/// Runs a task here until a member is known to be at its connection, and from then on among the others of the runtime.
async fn run_until_authenticated(
    future: impl Future<Output = ()> + Send + 'static,
    runtime: Handle,
    auth: PeerAuthFlag,
) {
    let mut future = Box::pin(future);
    let is_finished = std::future::poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(()) => Poll::Ready(true),
        Poll::Pending if auth.is_member() => Poll::Ready(false),
        Poll::Pending => Poll::Pending,
    });
    if !is_finished.await {
        drop(runtime.spawn(future));
    }
}

/// A connection that is open until this is dropped.
pub struct ConnGuard(channel::Sender<usize>);

impl Drop for ConnGuard {
    fn drop(&mut self) {
        self.0.send_modify(|open_count| *open_count -= 1);
    }
}

/// One runtime and its thread; dropping it ends both.
pub struct RuntimeThread {
    handle: Handle,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl RuntimeThread {
    /// Starts a thread named `name` that runs what is spawned on its handle.
    ///
    /// # Errors
    /// When the system gives no thread or no event queue.
    pub fn start(name: &str) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().on_thread_start(init_blocking_thread).build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel::<()>();
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            runtime.block_on(async {
                // Either way it is time to go: told so, or whoever could tell has gone.
                drop(stopped.await);
            });
            // Tasks that block in another thread are not waited for.
            runtime.shutdown_background();
        })?;
        Ok(Self { handle, stop: Some(stop), thread: Some(thread) })
    }

    /// Where to spawn on this worker.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Runs a future on the worker and gives its result to the caller's runtime.
    ///
    /// # Errors
    /// When the worker ended or the future panicked.
    pub async fn run<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> io::Result<T> {
        self.handle.spawn(future).await.map_err(io::Error::other)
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
    /// Starts `count` workers for clients; with one, they are served on `raft`, and no command changes threads before the
    /// log's.
    ///
    /// # Errors
    /// As [`Worker::start`].
    pub fn start(count: usize, raft: &Handle, clock: &Clock) -> io::Result<Self> {
        let dedicated = if count > 1 { count } else { 0 };
        let dedicated: Vec<_> =
            (0..dedicated).map(|n| RuntimeThread::start(&format!("io-{n}"))).collect::<io::Result<_>>()?;
        let mut handles: Vec<_> = dedicated.iter().map(|thread| thread.handle().clone()).collect();
        if handles.is_empty() {
            handles.push(raft.clone());
        }
        let offload = RuntimeThread::start("io-aside")?;
        drop(offload.handle().spawn(async { lower_priority(BACKGROUND_NICE) }));
        let schedulers = handles.iter().map(|handle| Scheduler::start(handle, offload.handle(), clock)).collect();
        let (next, open_count) = (AtomicUsize::new(0), channel::channel(0).0);
        Ok(Self { dedicated, handles, offload: Some(offload), schedulers, serves_peers: false, next, open_count })
    }

    /// Serves other members on `raft`, and strangers who speak at their port.
    pub fn for_peers(raft: &Handle, clock: &Clock) -> Self {
        let (handles, schedulers) = (vec![raft.clone()], vec![Scheduler::start_throttled(raft, clock)]);
        let (next, open_count) = (AtomicUsize::new(0), channel::channel(0).0);
        Self { dedicated: Vec::new(), handles, offload: None, schedulers, serves_peers: true, next, open_count }
    }

    /// Where to spawn on each thread that these have for themselves.
    pub fn dedicated_handles(&self) -> Vec<Handle> {
        self.dedicated.iter().chain(&self.offload).map(|thread| thread.handle().clone()).collect()
    }

    /// Counts a connection.
    pub fn track_connection(&self) -> ConnGuard {
        self.open_count.send_modify(|open_count| *open_count += 1);
        ConnGuard(self.open_count.clone())
    }

    /// Returns when no connection is open.
    pub async fn wait_idle(&self) {
        let mut open_count = self.open_count.subscribe();
        if open_count.wait_for(|&open_count| open_count == 0).await.is_err() {
            tracing::debug!("the connection counter was dropped");
        }
    }

    /// The worker whose turn it is, for what is no connection.
    pub fn next_handle(&self) -> &Handle {
        &self.handles[self.next_index()]
    }

    /// For what must not run on the thread that runs Raft, and is not urgent.
    pub fn offload_handle(&self) -> &Handle {
        self.offload.as_ref().map_or_else(|| self.next_handle(), RuntimeThread::handle)
    }

    /// Where a new connection runs, on which `known` tells whether a member speaks.
    pub fn new_executor(&self, auth: &PeerAuthFlag) -> ConnExecutor {
        let index = self.next_index();
        let queue = self.schedulers[index].new_queue();
        match self.serves_peers {
            false => ConnExecutor::Client(queue),
            true => ConnExecutor::Peer { runtime: self.handles[index].clone(), queue, auth: auth.clone() },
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
        // All strangers are one task of the runtime.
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

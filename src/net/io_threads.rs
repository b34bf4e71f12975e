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

use super::scheduler::{Lane, Turns};
use crate::api::grpc::peer::Known;
use crate::base::blocking::{SECOND_NICE, become_helper, give_way};
use crate::base::clock::Clock;

/// The runtimes that serve connections.
pub struct Workers {
    /// Threads of their own; none when connections are served by the thread that runs Raft.
    own: Vec<Worker>,
    handles: Vec<Handle>,
    /// Serves clients that are heavy.
    aside: Option<Worker>,
    /// The turns on each thread, of clients or of strangers.
    turns: Vec<Turns>,
    /// They are those of strangers.
    are_for_strangers: bool,
    next: AtomicUsize,
    open: channel::Sender<usize>,
}

/// Where a connection runs, and all its streams.
#[derive(Clone)]
pub enum Home {
    /// Where connections take turns: a client's.
    Client(Lane),
    /// Among the tasks of the runtime that runs Raft: another member's. As long as it is not known to be one, where strangers take turns.
    Peer { runtime: Handle, lane: Lane, known: Known },
}

impl Home {
    /// By which it becomes known that a member is there, while that is not known.
    pub fn unknown(&self) -> Option<&Known> {
        match self {
            Self::Client(_) => None,
            Self::Peer { known, .. } => Some(known).filter(|known| !known.is_member()),
        }
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Home {
    fn execute(&self, future: F) {
        match self {
            Self::Client(lane) => lane.spawn(future),
            Self::Peer { runtime, known, .. } if known.is_member() => drop(runtime.spawn(future)),
            Self::Peer { runtime, lane, known } => lane.spawn(until_known(future, runtime.clone(), known.clone())),
        }
    }
}

/// Runs a task here until a member is known to be at its connection, and from then on among the others of the runtime.
async fn until_known(future: impl Future<Output = ()> + Send + 'static, runtime: Handle, known: Known) {
    let mut future = Box::pin(future);
    let has_ended = std::future::poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(()) => Poll::Ready(true),
        Poll::Pending if known.is_member() => Poll::Ready(false),
        Poll::Pending => Poll::Pending,
    });
    if !has_ended.await {
        drop(runtime.spawn(future));
    }
}

/// A connection that is open until this is dropped.
pub struct Open(channel::Sender<usize>);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.send_modify(|open| *open -= 1);
    }
}

/// One runtime and its thread; dropping it ends both.
pub struct Worker {
    handle: Handle,
    end: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    /// Starts a thread named `name` that runs what is spawned on its handle.
    ///
    /// # Errors
    /// When the system gives no thread or no event queue.
    pub fn start(name: &str) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().on_thread_start(become_helper).build()?;
        let handle = runtime.handle().clone();
        let (end, ended) = oneshot::channel::<()>();
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            runtime.block_on(async {
                // Either way it is time to go: told so, or whoever could tell has gone.
                drop(ended.await);
            });
            // Tasks that block in another thread are not waited for.
            runtime.shutdown_background();
        })?;
        Ok(Self { handle, end: Some(end), thread: Some(thread) })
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

impl Drop for Worker {
    fn drop(&mut self) {
        if let Some(end) = self.end.take()
            && end.send(()).is_err()
        {
            tracing::debug!("a worker ended before it was told to");
        }
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != std::thread::current().id()
            && thread.join().is_err()
        {
            tracing::warn!("a worker thread panicked");
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.turns.iter().for_each(Turns::end);
    }
}

impl Workers {
    /// Starts `count` workers for clients; with one, they are served on `raft`, and no command changes threads before the
    /// log's.
    ///
    /// # Errors
    /// As [`Worker::start`].
    pub fn start(count: usize, raft: &Handle, clock: &Clock) -> io::Result<Self> {
        let own = if count > 1 { count } else { 0 };
        let own: Vec<_> = (0..own).map(|n| Worker::start(&format!("io-{n}"))).collect::<io::Result<_>>()?;
        let mut handles: Vec<_> = own.iter().map(|worker| worker.handle().clone()).collect();
        if handles.is_empty() {
            handles.push(raft.clone());
        }
        let aside = Worker::start("io-aside")?;
        drop(aside.handle().spawn(async { give_way(SECOND_NICE) }));
        let turns = handles.iter().map(|handle| Turns::start(handle, aside.handle(), clock)).collect();
        let (next, open) = (AtomicUsize::new(0), channel::channel(0).0);
        Ok(Self { own, handles, aside: Some(aside), turns, are_for_strangers: false, next, open })
    }

    /// Serves other members on `raft`, and strangers who speak at their port.
    pub fn for_members(raft: &Handle, clock: &Clock) -> Self {
        let (handles, turns) = (vec![raft.clone()], vec![Turns::for_strangers(raft, clock)]);
        let (next, open) = (AtomicUsize::new(0), channel::channel(0).0);
        Self { own: Vec::new(), handles, aside: None, turns, are_for_strangers: true, next, open }
    }

    /// Where to spawn on each thread that these have for themselves.
    pub fn own_handles(&self) -> Vec<Handle> {
        self.own.iter().chain(&self.aside).map(|worker| worker.handle().clone()).collect()
    }

    /// Counts a connection.
    pub fn opened(&self) -> Open {
        self.open.send_modify(|open| *open += 1);
        Open(self.open.clone())
    }

    /// Returns when no connection is open.
    pub async fn idle(&self) {
        let mut open = self.open.subscribe();
        if open.wait_for(|&open| open == 0).await.is_err() {
            tracing::debug!("the counter of connections is gone");
        }
    }

    /// The worker whose turn it is, for what is no connection.
    pub fn next(&self) -> &Handle {
        &self.handles[self.next_index()]
    }

    /// For what must not run on the thread that runs Raft, and is not urgent.
    pub fn aside(&self) -> &Handle {
        self.aside.as_ref().map_or_else(|| self.next(), Worker::handle)
    }

    /// Where a new connection runs, on which `known` tells whether a member speaks.
    pub fn home(&self, known: &Known) -> Home {
        let index = self.next_index();
        let lane = self.turns[index].lane();
        match self.are_for_strangers {
            false => Home::Client(lane),
            true => Home::Peer { runtime: self.handles[index].clone(), lane, known: known.clone() },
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
    async fn a_connection_leaves_the_strangers_when_a_member_speaks_there() {
        let workers = Workers::for_members(&Handle::current(), &Clock::system());
        let known = Known::default();
        let home = workers.home(&known);
        // All strangers are one task of the runtime.
        let run = async |home: &Home, until: oneshot::Receiver<()>| {
            let (done, tasks) = oneshot::channel();
            home.execute(async move {
                let before = tokio::task::id();
                until.await.unwrap();
                tokio::task::yield_now().await;
                done.send([before, tokio::task::id()]).unwrap();
            });
            tasks.await.unwrap()
        };
        let at_once = || {
            let (go, until) = oneshot::channel();
            go.send(()).unwrap();
            until
        };
        let strangers = run(&home, at_once()).await;
        assert_eq!(strangers[0], strangers[1]);
        assert!(home.unknown().is_some());
        let (go, until) = oneshot::channel();
        let (moved, ()) = tokio::join!(run(&home, until), async {
            tokio::task::yield_now().await;
            known.note();
            go.send(()).unwrap();
        });
        assert!(moved[0] == strangers[0] && moved[1] != strangers[0], "{moved:?}");
        assert!(home.unknown().is_none());
        let member = run(&home, at_once()).await;
        assert!(member[0] == member[1] && member[0] != strangers[0]);
    }
}

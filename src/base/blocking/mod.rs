//! Runs blocking or long work off the serving threads: file I/O, freeing a large state, or reading
//! a range of a million keys.
//!
//! The work goes to tokio's blocking pool. All threads have the same priority, because a lower one
//! would also yield to every other program on the host. The Raft thread is protected by the number
//! of workers instead: each kind of work that clients can trigger has its own small [`Pool`]. There
//! is no shared limit, under which jobs that wait for a disk, a client or each other could starve
//! the rest.
//!
//! With the `simulation` feature the work runs as an ordinary task, because a simulation is
//! single-threaded, controls the schedule and never blocks.

mod deferred_drop;
mod single_flight;
#[cfg(feature = "simulation")]
mod tasks;
#[cfg(not(feature = "simulation"))]
mod threads;

use std::sync::{Arc, LazyLock, OnceLock};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

#[cfg(not(feature = "simulation"))]
use tokio::sync::oneshot;

#[cfg(not(feature = "simulation"))]
use super::member_scope;
use crate::task::{self, Task};

pub(crate) use deferred_drop::DropQueue;
pub use single_flight::{SingleFlight, StartGuard};
#[cfg(feature = "simulation")]
pub use tasks::{Notifier, WorkerLoop};
#[cfg(not(feature = "simulation"))]
pub use threads::{Notifier, WorkerLoop};

/// A [`Pool`] may have this many threads even on one core, so that one long job does not block it.
const POOL_THREADS_MIN: usize = 2;

/// See [`trim_allocator`]. Global because all members in a process share one allocator.
static TRIM_HOOK: OnceLock<fn()> = OnceLock::new();

/// Registers the function that makes the allocator release the calling thread's cached memory. Only
/// the first call has an effect.
pub fn set_trim_hook(hook: fn()) {
    TRIM_HOOK.get_or_init(|| hook);
}

/// Releases the calling thread's cached memory. Call this before going idle after freeing large
/// buffers: the allocator otherwise only revisits a thread's freed memory on its next allocation.
pub fn trim_allocator() {
    if let Some(hook) = TRIM_HOOK.get() {
        hook();
    }
}

/// Runs `work` on the blocking pool, in the caller's member scope.
#[cfg(not(feature = "simulation"))]
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    task::spawn_blocking(member_scope::inherit(move || member_scope::supervise(work)))
}

/// Runs `work` as a task, because nothing blocks in a simulation.
#[cfg(feature = "simulation")]
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    task::spawn(async move { work() })
}

/// Starts `work` on a dedicated thread, where other work cannot delay it, or on the blocking pool if
/// no thread can be created. The result is `None` if it panicked.
#[cfg(not(feature = "simulation"))]
pub fn run_on_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Option<T>> {
    let (sender, receiver) = oneshot::channel();
    // The send fails if the caller has stopped waiting.
    start_thread_or_job(name, Box::new(move || drop(sender.send(work()))));
    async move { receiver.await.ok() }
}

#[cfg(not(feature = "simulation"))]
fn start_thread_or_job(name: &str, work: Box<dyn FnOnce() + Send>) {
    // A failed spawn drops its closure.
    let work = Arc::new(parking_lot::Mutex::new(Some(work)));
    let run = move || work.lock().take().map_or((), |work| work());
    if let Err(error) = member_scope::spawn_thread(name, run.clone()) {
        tracing::warn!(%error, name, "cannot create a thread; raise the limit on tasks");
        drop(spawn(run));
    }
}

/// Runs `work` as a task. The result is `None` if it panicked.
#[cfg(feature = "simulation")]
pub fn run_on_thread<T: Send + 'static>(
    _name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Option<T>> {
    futures_util::FutureExt::map(spawn(work), Result::ok)
}

/// Keeps a thread in the current runtime's blocking pool. If no thread can be created, tokio queues
/// a job for the existing ones, but panics if there is none.
pub async fn keep_pool_thread() -> ! {
    /// Below the 10 s after which tokio ends an idle thread.
    const INTERVAL: std::time::Duration = std::time::Duration::from_secs(7);
    loop {
        // Fails only at shutdown.
        drop(task::spawn_blocking(|| ()).await);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Drops `value` on the blocking pool. Use this for values that are expensive to drop. All values
/// from one thread share one job, so a drop must not wait for a later one.
pub fn drop_later<T: Send + 'static>(value: T) {
    thread_local! {
        static QUEUE: DropQueue<Box<dyn Send>> = DropQueue::default();
    }
    // Simulated members would share a queue, and a thread that is exiting has none.
    match QUEUE.try_with(DropQueue::clone) {
        Ok(queue) if !cfg!(feature = "simulation") => queue.push(Box::new(value)),
        _ => drop_in_job(value),
    }
}

fn drop_in_job<T: Send + 'static>(value: T) {
    match tokio::runtime::Handle::try_current() {
        Ok(_) => drop(spawn(move || drop(value))),
        // Without a runtime there are no tasks that an inline drop could stall.
        Err(_) => drop(value),
    }
}

/// Wraps a value whose drop may block, such as a file that deletes itself. The value is dropped on
/// the blocking pool, even if the owning task is cancelled.
pub struct DeferredDrop<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> DeferredDrop<T> {
    /// Wraps `value`.
    pub fn new(value: T) -> Self {
        Self(Some(value))
    }

    /// Returns the wrapped value.
    pub fn into_inner(mut self) -> T {
        self.0.take().expect("value is present until taken or dropped")
    }
}

impl<T: Send + 'static> std::ops::Deref for DeferredDrop<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("value is present until taken or dropped")
    }
}

impl<T: Send + 'static> Drop for DeferredDrop<T> {
    fn drop(&mut self) {
        if let Some(value) = self.0.take() {
            drop_later(value);
        }
    }
}

/// Returns the number of cores that the process may use. It is constant in a simulation.
pub(crate) fn cores() -> usize {
    static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    if cfg!(feature = "simulation") { 4 } else { *CORES }
}

/// Limits the concurrency and queue length of one kind of blocking work. Clones share the limits.
#[derive(Clone, Debug)]
pub struct Pool {
    threads: Arc<Semaphore>,
    /// One permit per running or queued job.
    slots: Arc<Semaphore>,
}

/// The reason a [`Pool`] did not run a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// The queue is full.
    #[error("too many queued jobs")]
    Full,
    /// The runtime is shutting down.
    #[error("the member is shutting down")]
    ShuttingDown,
}

impl Pool {
    /// Creates a pool that runs up to `threads` jobs at once and queues up to `queued_max` more.
    /// A small machine runs fewer, because jobs beyond its cores would only take time from Raft.
    pub fn new(threads: usize, queued_max: usize) -> Self {
        let running_max = threads.min(cores().max(POOL_THREADS_MIN));
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        Self { threads: semaphore(running_max), slots: semaphore(threads + queued_max) }
    }

    /// Runs `work` once a thread is free. Dropping the future cancels a queued job, but not one
    /// that has started.
    ///
    /// # Errors
    /// Returns [`PoolError`] if the queue is full or the runtime is shutting down.
    ///
    /// # Panics
    /// Panics if `work` panics.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, PoolError> {
        let permits = self.acquire().await?;
        // Hold the permits until the caller has the result, so that the next job sees what the
        // caller did with it.
        let job = spawn(move || (work(), permits));
        match job.await {
            Ok((result, _)) => Ok(result),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => Err(PoolError::ShuttingDown),
        }
    }

    /// Like [`Pool::run`], but driven by its own task. The thread is released even if the caller
    /// stops polling for a while, as a response stream does when its client is slow.
    ///
    /// # Errors
    /// See [`Pool::run`].
    ///
    /// # Panics
    /// Panics if `work` panics.
    pub async fn run_in_task<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        let pool = self.clone();
        match task::spawn(async move { pool.run(work).await }).abort_on_drop().await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => Err(PoolError::ShuttingDown),
        }
    }

    /// Takes a queue slot and waits for a free thread. Dropping the permits releases both.
    async fn acquire(&self) -> Result<[OwnedSemaphorePermit; 2], PoolError> {
        let slot = self.slots.clone().try_acquire_owned().map_err(|_| PoolError::Full)?;
        let thread = self.threads.clone().acquire_owned().await.map_err(|_| PoolError::ShuttingDown)?;
        Ok([thread, slot])
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::time::Duration;

    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn full_pool_rejects_work_without_blocking_other_pools() {
        let (pool, other) = (Pool::new(1, 1), Pool::new(1, 0));
        let (release, released) = sync_channel::<()>(0);
        let first = tokio::spawn({
            let pool = pool.clone();
            async move { pool.run(move || released.recv().is_ok()).await }
        });
        while pool.threads.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        let second = {
            let pool = pool.clone();
            tokio::spawn(async move { pool.run(|| 2).await })
        };
        while pool.slots.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        assert_eq!(pool.run(|| 3).await, Err(PoolError::Full));
        assert_eq!(other.run(|| 4).await, Ok(4));
        assert!(!second.is_finished());
        release.send(()).unwrap();
        assert_eq!(first.await.unwrap(), Ok(true));
        assert_eq!(second.await.unwrap(), Ok(2));
        assert_eq!(pool.run(|| 5).await, Ok(5), "the pool accepts work again");
    }

    #[tokio::test]
    async fn worker_waits_for_notification_or_timeout() {
        /// The test's phase and, for each wait, whether a notification ended it.
        type LoopState = (Mutex<(u32, Vec<bool>)>, Notifier);
        fn wait((state, notifier): &LoopState) -> Option<impl Future<Output = bool>> {
            let guard = state.lock();
            let timeout = match guard.0 {
                0 => None,
                1 => Some(Duration::from_millis(1)),
                _ => return None,
            };
            Some(notifier.wait(guard, timeout))
        }
        let state: Arc<LoopState> = Arc::default();
        let shared = state.clone();
        let body = async move {
            while let Some(wakeup) = wait(&shared) {
                let is_notified = wakeup.await;
                let mut state = shared.0.lock();
                state.1.push(is_notified);
                if !is_notified {
                    state.0 = 2;
                }
            }
        };
        let running = WorkerLoop::start("test", body).unwrap();
        state.0.lock().0 = 1;
        state.1.notify();
        assert!(running.join_async().await);
        assert_eq!(state.0.lock().1.last(), Some(&false));
    }

    #[tokio::test]
    async fn cancelled_job_releases_its_queue_slot() {
        let pool = Pool::new(1, 1);
        let (release, released) = sync_channel::<()>(0);
        let first = tokio::spawn({
            let pool = pool.clone();
            async move { pool.run(move || released.recv().is_ok()).await }
        });
        while pool.threads.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        assert!(tokio::time::timeout(Duration::from_millis(1), pool.run(|| 2)).await.is_err());
        assert_eq!(pool.slots.available_permits(), 1);
        release.send(()).unwrap();
        assert_eq!(first.await.unwrap(), Ok(true));
    }
}

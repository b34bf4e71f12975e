//! Where work goes that blocks or takes long: a file that is read, written and synced, a state that is freed, a range of a
//! million keys.
//!
//! To a helper thread of the runtime, which runs at a [lower priority](become_helper) than the threads that serve. Each kind
//! of work that clients can ask for has a [`Pool`] of its own, so that none keeps another waiting. With the feature
//! `simulation` it is a task instead, for a simulated world has one thread and an order of its own; nothing there blocks.

mod deferred_drop;
mod single_flight;
#[cfg(feature = "simulation")]
mod tasks;
#[cfg(not(feature = "simulation"))]
mod threads;

use std::sync::{Arc, OnceLock};

#[cfg(not(feature = "simulation"))]
use tokio::sync::oneshot;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

pub use deferred_drop::DropQueue;
pub use single_flight::{SingleFlight, StartGuard};
#[cfg(feature = "simulation")]
pub use tasks::{Notifier, WorkerLoop};
#[cfg(not(feature = "simulation"))]
pub use threads::{Notifier, WorkerLoop};

/// Added to the niceness of helper threads: on one core, the thread that runs Raft gets as much as 28 of them. There may be a dozen.
const BLOCKING_POOL_NICE: i32 = 15;
/// The same for threads that there is one of, and that always have something to do when much is done: as much as nine of them.
pub const BACKGROUND_NICE: i32 = 10;

/// See [`tidy`]. The process has one allocator, however many members.
static TRIM_HOOK: OnceLock<fn()> = OnceLock::new();

/// Gives the function by which a thread has the allocator give back what is kept for it. The first one stays.
pub fn set_trim_hook(hook: fn()) {
    TRIM_HOOK.get_or_init(|| hook);
}

/// For a thread that had large buffers and rests now: an allocator looks at what a thread has freed only when that asks for more.
pub fn trim_allocator() {
    if let Some(hook) = TRIM_HOOK.get() {
        hook();
    }
}

/// Starts work that blocks.
#[cfg(not(feature = "simulation"))]
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    tokio::task::spawn_blocking(work)
}

/// Starts work that would block outside a simulation.
#[cfg(feature = "simulation")]
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(async move { work() })
}

/// Does long work on a thread of its own, which work of others can neither take nor hold up; `None` when it panicked.
///
/// # Errors
/// When there is no thread to be had.
#[cfg(not(feature = "simulation"))]
pub async fn run_on_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> std::io::Result<Option<T>> {
    let (sender, receiver) = oneshot::channel();
    // Whoever waited may have gone meanwhile.
    std::thread::Builder::new().name(name.to_owned()).spawn(move || drop(sender.send(work())))?;
    Ok(receiver.await.ok())
}

/// The same as a task.
#[cfg(feature = "simulation")]
pub async fn run_on_thread<T: Send + 'static>(
    _name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> std::io::Result<Option<T>> {
    Ok(spawn(work).await.ok())
}

/// Lets go of something so large that it takes long, where nobody waits for it.
pub fn drop_later<T: Send + 'static>(value: T) {
    match tokio::runtime::Handle::try_current() {
        Ok(_) => drop(spawn(move || drop(value))),
        // Whoever has no runtime is waited for by nobody.
        Err(_) => drop(value),
    }
}

/// A thing that a helper thread lets go of, whenever that is: a file that is removed then, or a task that ends in the middle.
pub struct DeferredDrop<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> DeferredDrop<T> {
    /// Holds it.
    pub fn new(value: T) -> Self {
        Self(Some(value))
    }

    /// Gives it back.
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

/// Makes the calling thread a helper. Called by runtimes for each thread they start.
pub fn init_blocking_thread() {
    lower_priority(BLOCKING_POOL_NICE);
}

/// Lets the calling thread give way to those that serve, by so much niceness.
#[cfg(not(feature = "simulation"))]
pub fn lower_priority(nice: i32) {
    use rustix::process::{getpid, getpriority_process, setpriority_process};
    // Of the main thread: whoever started this one may be a helper.
    let nice = getpriority_process(Some(getpid())).map(|base_nice| base_nice + nice);
    if let Err(error) = nice.and_then(|nice| setpriority_process(Some(rustix::thread::gettid()), nice)) {
        tracing::debug!(%error, "failed to lower the priority of a background thread");
    }
}

/// Does nothing: a simulation has one thread.
#[cfg(feature = "simulation")]
pub fn lower_priority(_: i32) {}

/// Some of the helper threads, for one kind of work. Clones are the same pool.
#[derive(Clone, Debug)]
pub struct Pool {
    threads: Arc<Semaphore>,
    /// One for each piece of work that runs or waits.
    slots: Arc<Semaphore>,
}

/// Why a pool did not do what it was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// Too much waits already.
    #[error("too many queued jobs")]
    Full,
    /// The runtime ends.
    #[error("the member is shutting down")]
    ShuttingDown,
}

impl Pool {
    /// Work runs on up to `threads` threads, and so many more pieces of it wait.
    pub fn new(threads: usize, queued_max: usize) -> Self {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        Self { threads: semaphore(threads), slots: semaphore(threads + queued_max) }
    }

    /// Runs work when its turn comes. Who is dropped while he waits has no turn; what has begun goes on.
    ///
    /// # Errors
    /// [`PoolError`].
    ///
    /// # Panics
    /// When the work does.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, PoolError> {
        self.run_after(std::future::ready(()), work).await
    }

    /// As [`Pool::run`], for who may stop waiting before he has the outcome, and come back later: the thread is free meanwhile.
    ///
    /// # Errors
    /// [`PoolError`].
    ///
    /// # Panics
    /// When the work does.
    pub async fn run_in_task<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        let pool = self.clone();
        match AbortOnDropHandle::new(tokio::spawn(async move { pool.run(work).await })).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => Err(PoolError::ShuttingDown),
        }
    }

    /// As [`Pool::run`], where work whose turn has come waits for something else, too, and all behind it with it.
    ///
    /// # Errors
    /// [`PoolError`].
    ///
    /// # Panics
    /// When the work does.
    pub async fn run_after<T: Send + 'static>(
        &self,
        precondition: impl Future<Output = ()>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        let permits = self.acquire().await?;
        precondition.await;
        // The thread is free when the caller has the outcome: whoever is next sees what the caller made of it.
        let job = spawn(move || (work(), permits));
        match job.await {
            Ok((result, _)) => Ok(result),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => Err(PoolError::ShuttingDown),
        }
    }

    /// As [`Pool::run`], on a thread of its own, which gives way by so much niceness. For what must not take very long where other
    /// programs keep all processors busy, as it does on the usual helpers.
    ///
    /// # Errors
    /// [`PoolError`]; also when there is no thread to be had.
    ///
    /// # Panics
    /// When the work does.
    pub async fn run_dedicated<T: Send + 'static>(
        &self,
        name: &str,
        nice: i32,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        let permits = self.acquire().await?;
        let job = run_on_thread(name, move || {
            lower_priority(nice);
            (work(), permits)
        });
        let (result, _) = job.await.map_err(|_| PoolError::Full)?.expect("job should not panic");
        Ok(result)
    }

    /// Waits for a thread; holds it and the place until it is dropped.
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
        /// A number that the loop waits for, and whether it was rung for each time that it waited.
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

    #[test]
    fn dedicated_thread_uses_requested_nice_increment() {
        use rustix::process::{getpid, getpriority_process};
        const NICE_MAX: i32 = 19;
        let runtime =
            tokio::runtime::Builder::new_current_thread().on_thread_start(init_blocking_thread).build().unwrap();
        let niceness = || getpriority_process(Some(rustix::thread::gettid())).unwrap();
        let base_nice = getpriority_process(Some(getpid())).unwrap();
        runtime.block_on(async {
            let pool = Pool::new(1, 0);
            assert_eq!(pool.run(niceness).await, Ok(NICE_MAX.min(base_nice + BLOCKING_POOL_NICE)));
            assert_eq!(pool.run_dedicated("test", 3, niceness).await, Ok(NICE_MAX.min(base_nice + 3)));
        });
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

//! The member on whose behalf the current thread runs: its memory settings, its queued reads, its
//! first failure and its [`Host`].
//!
//! `embed` starts each member in a new scope with [`isolate`]. Threads and blocking jobs inherit
//! the scope of their creator, so members in one process neither share limits nor fail together.
//!
//! Code outside any scope uses one process-wide set of values and records no failures. That covers
//! the offline tools, the simulation and all of the binary, which calls [`claim_process`].

use std::any::Any;
use std::cell::RefCell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::{io, thread};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::Notify;
use tracing::Dispatch;

use super::charge::Account;
use super::read_queue::{ReadKind, ReadQueue};

/// The state of code outside any scope.
static PROCESS: State = State::new(false, None);
/// See [`claim_process`].
static END_PROCESS: OnceLock<fn() -> !> = OnceLock::new();

thread_local! {
    static CURRENT: RefCell<MemberScope> = const { RefCell::new(MemberScope(None)) };
}

/// A shared handle to a member's scope, or to the process-wide values.
#[derive(Clone, Debug)]
pub struct MemberScope(Option<Arc<State>>);

#[derive(Debug)]
struct State {
    is_embedded: bool,
    host: Option<Arc<Host>>,
    memory: Memory,
    /// Indexed by [`ReadKind`].
    read_queues: [ReadQueue; 2],
    failure: OnceLock<String>,
    failed: Notify,
}

/// The program that has asked to start or stop a member in its process.
#[derive(Debug)]
pub struct Host {
    /// The subscriber for the member's events. `None` leaves them to the global one.
    pub log: Option<Dispatch>,
    /// Set if the host has stopped waiting; see [`check_cancelled`].
    pub has_cancelled: AtomicBool,
}

/// The settings of [`memory_budget`](super::memory_budget), which documents them.
#[derive(Debug)]
pub(super) struct Memory {
    pub limit_bytes: AtomicU64,
    pub hot_bytes: AtomicU64,
    pub is_granted: AtomicBool,
    pub is_tight: AtomicBool,
    pub readers: LazyLock<Account>,
    pub shortage: Notify,
}

impl State {
    const fn new(is_embedded: bool, host: Option<Arc<Host>>) -> Self {
        let memory = Memory {
            limit_bytes: AtomicU64::new(u64::MAX),
            hot_bytes: AtomicU64::new(0),
            is_granted: AtomicBool::new(false),
            is_tight: AtomicBool::new(false),
            readers: LazyLock::new(Account::default),
            shortage: Notify::const_new(),
        };
        let read_queues = [ReadQueue::new(), ReadQueue::new()];
        Self { is_embedded, host, memory, read_queues, failure: OnceLock::new(), failed: Notify::const_new() }
    }
}

/// Restores the thread's previous scope when dropped.
struct Entered(MemberScope);

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(MemberScope(self.0.0.take()));
    }
}

impl MemberScope {
    pub fn new(is_embedded: bool) -> Self {
        Self(Some(Arc::new(State::new(is_embedded, with(|outer| outer.state().host.clone())))))
    }

    /// Creates a scope for a request of `host`, which the members that start in it inherit.
    pub fn for_host(host: Arc<Host>) -> Self {
        Self(Some(Arc::new(State::new(starts_embedded(), Some(host)))))
    }

    /// Returns the subscriber of the member's host.
    pub fn log(&self) -> Option<&Dispatch> {
        self.state().host.as_ref()?.log.as_ref()
    }

    /// Returns the scope of the current thread.
    pub fn current() -> Self {
        with(Self::clone)
    }

    /// Runs `work` in this scope.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let _entered = Entered(CURRENT.replace(self.clone()));
        let _log = self.log().map(tracing::dispatcher::set_default);
        work()
    }

    /// Records that the member must stop. Only the first reason is kept.
    pub fn fail(&self, reason: String) {
        if let Some(state) = &self.0 {
            state.failure.get_or_init(|| reason);
            state.failed.notify_waiters();
        }
    }

    /// Waits for [`MemberScope::fail`] and returns the reason. Never resolves outside a scope.
    pub async fn failed(&self) -> String {
        loop {
            let notified = self.state().failed.notified();
            if let Some(reason) = self.state().failure.get() {
                return reason.clone();
            }
            notified.await;
        }
    }

    #[inline]
    pub(super) fn memory(&self) -> &Memory {
        &self.state().memory
    }

    pub(super) fn read_queue(&self, kind: ReadKind) -> &ReadQueue {
        &self.state().read_queues[kind as usize]
    }

    #[inline]
    fn state(&self) -> &State {
        self.0.as_deref().unwrap_or(&PROCESS)
    }

    async fn run<F: Future>(self, future: F) -> F::Output {
        let mut future = Box::pin(future);
        poll_fn(move |context| self.enter(|| future.as_mut().poll(context))).await
    }
}

/// Calls `read` with the current scope. A thread that is exiting has none.
#[inline]
pub(super) fn with<T>(read: impl Fn(&MemberScope) -> T) -> T {
    CURRENT.try_with(|current| read(&current.borrow())).unwrap_or_else(|_| read(&MemberScope(None)))
}

/// Declares that kelson owns the process, so members get no scope. [`fatal`] calls `end_process`.
pub fn claim_process(end_process: fn() -> !) {
    END_PROCESS.get_or_init(|| end_process);
}

/// Returns true after [`claim_process`].
pub fn is_process_claimed() -> bool {
    END_PROCESS.get().is_some()
}

fn starts_embedded() -> bool {
    with(|outer| outer.0.as_ref().is_none_or(|outer| outer.is_embedded))
}

/// Lets the long, blocking steps of a start end early.
///
/// # Errors
/// Fails if the host has cancelled the start. The error's kind does not suggest corruption.
pub fn check_cancelled() -> io::Result<()> {
    match with(|scope| scope.state().host.as_ref().is_some_and(|host| host.has_cancelled.load(Ordering::Relaxed))) {
        true => Err(io::Error::other("the start was cancelled")),
        false => Ok(()),
    }
}

/// Returns true if the current member runs in another program's process.
pub fn is_embedded() -> bool {
    with(|scope| scope.state().is_embedded)
}

/// Runs the start of a member in a new scope, unless the process is [claimed](claim_process).
///
/// # Errors
/// Returns the error of `start`, or passes the message of its panic to `panicked`.
pub async fn isolate<T, E>(start: impl Future<Output = Result<T, E>>, panicked: fn(String) -> E) -> Result<T, E> {
    if is_process_claimed() {
        return start.await;
    }
    let scope = MemberScope::new(starts_embedded());
    let result = AssertUnwindSafe(scope.run(start)).catch_unwind().await;
    result.unwrap_or_else(|panic| Err(panicked(describe(&*panic))))
}

/// Makes the members that `start` starts use their files as the binary does. For in-process tests
/// of the on-disk index.
pub async fn standalone<F: Future>(start: F) -> F::Output {
    MemberScope::new(false).run(start).await
}

/// Wraps `work` so that it runs in the caller's scope on any thread.
pub fn inherit<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let scope = MemberScope::current();
    move || scope.enter(work)
}

/// Starts a thread in the caller's scope. A panic on it fails the member.
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<thread::JoinHandle<()>> {
    // Boxed, so that the code that starts a thread is compiled once.
    let work: Box<dyn FnOnce() + Send> = Box::new(work);
    thread::Builder::new().name(name.to_owned()).spawn(inherit(move || supervise(work)))
}

/// Runs `work`. A panic fails the current member and then keeps unwinding.
#[inline]
pub fn supervise<T>(work: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        MemberScope::current().fail(describe(&*panic));
        resume_unwind(panic)
    })
}

/// Like [`supervise`], for a task on one of the member's runtimes.
pub fn supervise_task<T>(mut task: BoxFuture<'static, T>) -> impl Future<Output = T> {
    poll_fn(move |context| supervise(|| task.as_mut().poll(context)))
}

/// Like [`supervise`], but a panic also ends a [claimed](claim_process) process. For work that the
/// member cannot do without, or that would leave a state half changed. Call it while that state is
/// locked, so that the next holder of the lock finds the failure.
#[inline]
pub fn critical<T>(work: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let reason = describe(&*panic);
        if is_process_claimed() {
            fatal(&reason);
        }
        MemberScope::current().fail(reason);
        resume_unwind(panic)
    })
}

/// Like [`critical`], for a task on one of the member's runtimes.
pub fn critical_task<T>(mut task: BoxFuture<'static, T>) -> impl Future<Output = T> {
    poll_fn(move |context| critical(|| task.as_mut().poll(context)))
}

fn describe(panic: &(dyn Any + Send)) -> String {
    let message = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    format!("thread {} panicked: {}", thread::current().name().unwrap_or("?"), message.unwrap_or("no message"))
}

/// Returns the reason why the current member has failed, if it has.
#[inline]
pub fn failure() -> Option<String> {
    with(|scope| scope.state().failure.get().cloned())
}

/// Abandons an operation that has no correct result. Ends a [claimed](claim_process) process.
/// Otherwise fails the member and unwinds, without calling the host's panic hook.
pub fn fatal(reason: &str) -> ! {
    if let Some(end_process) = END_PROCESS.get() {
        tracing::error!(reason, "the member has failed and stops");
        end_process();
    }
    MemberScope::current().fail(reason.to_owned());
    resume_unwind(Box::new(reason.to_owned()))
}

/// Unwinds if the current member has failed, because the failure may have interrupted a command
/// halfway. Call this after locking a state that will be served or persisted.
#[inline]
pub fn fence() {
    // Without unwinding, no command is ever interrupted.
    if let Some(reason) = failure().filter(|_| cfg!(panic = "unwind") && !thread::panicking()) {
        resume_unwind(Box::new(reason));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory_budget;

    #[test]
    fn threads_inherit_the_budgets_of_their_own_member() {
        let members = [64_u64 << 20, 800 << 20].map(|limit| {
            let scope = MemberScope::new(true);
            scope.enter(|| memory_budget::set_limit(limit));
            scope
        });
        let reserve = || thread::spawn(inherit(|| memory_budget::RESERVE.bytes())).join().unwrap();
        assert_eq!(members.map(|scope| scope.enter(reserve)), [8 << 20, 100 << 20]);
        assert!(!is_embedded(), "the thread has left the scopes");
    }

    #[tokio::test]
    async fn panic_fails_and_fences_only_its_own_member() {
        let (broken, healthy) = (MemberScope::new(true), MemberScope::new(true));
        assert!(broken.enter(|| spawn_thread("log", || panic!("a bug"))).unwrap().join().is_err());
        assert_eq!(broken.failed().await, "thread log panicked: a bug");
        assert!(catch_unwind(AssertUnwindSafe(|| broken.enter(fence))).is_err());
        assert_eq!((healthy.enter(failure), failure()), (None, None));
    }

    #[test]
    fn zero_unsets_hot_bytes() {
        MemberScope::new(true).enter(|| {
            for (bytes, expected) in [(1, Some(1)), (0, None)] {
                memory_budget::set_hot_bytes(bytes);
                assert_eq!(memory_budget::hot_bytes(), expected);
            }
        });
    }

    #[tokio::test]
    async fn fatal_error_during_a_start_does_not_reach_the_host() {
        let result: Result<(), String> = isolate(async { fatal("a corrupt file") }, |reason| reason).await;
        assert!(result.unwrap_err().ends_with("a corrupt file"));
    }
}

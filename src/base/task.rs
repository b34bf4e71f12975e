//! Spawns tokio tasks with their types erased.
//!
//! tokio compiles its task machinery at least twice for every type of future or closure that is
//! spawned. Boxing the work and its result leaves one copy for the whole crate.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle};

type AnyOutput = Box<dyn Any + Send>;

/// A handle to a task, like tokio's [`JoinHandle`]. Dropping it detaches the task.
#[derive(Debug)]
pub struct Task<T> {
    handle: JoinHandle<AnyOutput>,
    aborts_on_drop: bool,
    output: PhantomData<fn() -> T>,
}

/// Runs `future` on the current runtime.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> Task<T> {
    spawn_on(&Handle::current(), future)
}

/// Runs `future` on `runtime`.
pub fn spawn_on<T: Send + 'static>(runtime: &Handle, future: impl Future<Output = T> + Send + 'static) -> Task<T> {
    Task::new(runtime.spawn(future.boxed().map(erase).boxed()))
}

/// Runs `work` on the current runtime's blocking pool. A member's own work belongs in
/// [`blocking::spawn`](super::blocking::spawn), which adds the member's scope.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    let work: Box<dyn FnOnce() -> AnyOutput + Send> = Box::new(move || erase(work()));
    Task::new(tokio::task::spawn_blocking(work))
}

fn erase<T: Send + 'static>(output: T) -> AnyOutput {
    Box::new(output)
}

impl<T> Task<T> {
    fn new(handle: JoinHandle<AnyOutput>) -> Self {
        Self { handle, aborts_on_drop: false, output: PhantomData }
    }

    /// Makes dropping this handle abort the task.
    #[must_use]
    pub fn abort_on_drop(mut self) -> Self {
        self.aborts_on_drop = true;
        self
    }

    /// Cancels the task. Blocking work that has started runs to its end.
    pub fn abort(&self) {
        self.handle.abort();
    }

    /// Returns true if the task has returned, panicked or been cancelled.
    pub fn is_finished(&self) -> bool {
        self.handle.is_finished()
    }
}

impl<T: 'static> Future for Task<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.handle.poll_unpin(cx).map_ok(|output| *output.downcast().expect("the task's output has type T"))
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        if self.aborts_on_drop {
            self.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn outputs_and_panics_reach_the_caller() {
        assert_eq!(spawn(async { "future" }).await.unwrap(), "future");
        assert_eq!(spawn_blocking(|| 7).await.unwrap(), 7);
        assert!(spawn_blocking::<()>(|| panic!("expected")).await.unwrap_err().is_panic());
    }

    #[tokio::test]
    async fn dropping_a_handle_aborts_the_task_only_on_request() {
        for aborts in [false, true] {
            let (sender, receiver) = oneshot::channel();
            let task = spawn(async move { sender.send(()) });
            drop(if aborts { task.abort_on_drop() } else { task });
            assert_eq!(receiver.await.is_err(), aborts);
        }
    }
}

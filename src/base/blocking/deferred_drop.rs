//! A queue for values that are expensive to drop and may arrive by the hundred. A single
//! blocking-pool job drops them in order, so they occupy only one thread.

use std::sync::Arc;

use parking_lot::Mutex;

/// Drops values in the background. Clones share the queue.
pub(crate) struct DropQueue<T> {
    // Values waiting to be dropped, or `None` if no drain is scheduled. The lock is not held while
    // dropping.
    pending: Arc<Mutex<Option<Vec<T>>>>,
}

/// Drains the queue when dropped, which happens even if the runtime shuts down before running the
/// job.
struct DrainGuard<T>(DropQueue<T>);

impl<T: Send + 'static> DropQueue<T> {
    /// Queues `value` to be dropped on the blocking pool.
    pub(crate) fn push(&self, value: T) {
        let mut pending = self.pending.lock();
        let is_first = pending.is_none();
        pending.get_or_insert_default().push(value);
        drop(pending);
        if is_first {
            super::drop_in_job(DrainGuard(self.clone()));
        }
    }
}

impl<T> DropQueue<T> {
    /// Takes the queued values. If there are none, ends the drain, so that the next push schedules
    /// a new one.
    fn take(&self) -> Option<Vec<T>> {
        let mut pending = self.pending.lock();
        let batch = pending.take().filter(|batch| !batch.is_empty())?;
        *pending = Some(Vec::new());
        Some(batch)
    }
}

impl<T> Drop for DrainGuard<T> {
    fn drop(&mut self) {
        while let Some(pending) = self.0.take() {
            drop(pending);
        }
    }
}

impl<T> Default for DropQueue<T> {
    fn default() -> Self {
        Self { pending: Arc::default() }
    }
}

impl<T> Clone for DropQueue<T> {
    fn clone(&self) -> Self {
        Self { pending: self.pending.clone() }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
    use std::thread::{self, ThreadId};

    use super::*;

    /// Blocks its drop on `gate`, then reports the dropping thread.
    struct DropProbe {
        gate: Option<Receiver<()>>,
        dropped_on: SyncSender<ThreadId>,
    }

    impl Drop for DropProbe {
        fn drop(&mut self) {
            assert!(self.gate.take().is_none_or(|gate| gate.recv().is_ok()));
            self.dropped_on.send(thread::current().id()).unwrap();
        }
    }

    #[cfg(not(feature = "simulation"))]
    #[tokio::test]
    async fn values_are_dropped_on_one_background_thread() {
        use crate::blocking::drop_later;
        let (dropped_on, threads) = sync_channel(100);
        let (allow, gate) = sync_channel(1);
        drop_later(DropProbe { gate: Some(gate), dropped_on: dropped_on.clone() });
        (1..100).for_each(|_| drop_later(DropProbe { gate: None, dropped_on: dropped_on.clone() }));
        allow.send(()).unwrap();
        let threads: Vec<_> = threads.iter().take(100).collect();
        assert!(threads.iter().all(|id| *id == threads[0] && *id != thread::current().id()));
    }

    #[test]
    fn values_are_dropped_inline_without_a_runtime() {
        let (queue, (dropped_on, threads)) = (DropQueue::default(), sync_channel(1));
        for _ in 0..2 {
            queue.push(DropProbe { gate: None, dropped_on: dropped_on.clone() });
            assert_eq!(threads.try_recv(), Ok(thread::current().id()));
        }
    }
}

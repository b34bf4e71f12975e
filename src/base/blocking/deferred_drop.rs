//! Things that take long to let go of, and may come by the hundred: one helper thread does that for all, one after the other.

use std::sync::Arc;

use parking_lot::Mutex;

/// See the module. Clones are the same bin.
pub struct DropQueue<T> {
    // Guards what has yet to go, which is `None` while nobody sees to that. Not held while anything is dropped.
    pending: Arc<Mutex<Option<Vec<T>>>>,
}

/// Empties a bin when it is dropped, as it is also where a runtime ends before its turn.
struct DrainGuard<T>(DropQueue<T>);

impl<T: Send + 'static> DropQueue<T> {
    /// Has a thing dropped [later](super::drop_later).
    pub fn push(&self, value: T) {
        let mut pending = self.pending.lock();
        let is_first = pending.is_none();
        pending.get_or_insert_default().push(value);
        drop(pending);
        if is_first {
            super::drop_later(DrainGuard(self.clone()));
        }
    }
}

impl<T> DropQueue<T> {
    /// What has come; if nothing has, whoever puts something next calls a helper.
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

    /// Goes when it may, and says on which thread.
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
        let (queue, (dropped_on, threads), (allow, gate)) = (DropQueue::default(), sync_channel(100), sync_channel(1));
        queue.push(DropProbe { gate: Some(gate), dropped_on: dropped_on.clone() });
        (1..100).for_each(|_| queue.push(DropProbe { gate: None, dropped_on: dropped_on.clone() }));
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

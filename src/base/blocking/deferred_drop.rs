//! Things that take long to let go of, and may come by the hundred: one helper thread does that for all, one after the other.

use std::sync::Arc;

use parking_lot::Mutex;

/// See the module. Clones are the same bin.
pub struct Bin<T> {
    // Guards what has yet to go, which is `None` while nobody sees to that. Not held while anything is dropped.
    things: Arc<Mutex<Option<Vec<T>>>>,
}

/// Empties a bin when it is dropped, as it is also where a runtime ends before its turn.
struct Emptying<T>(Bin<T>);

impl<T: Send + 'static> Bin<T> {
    /// Has a thing dropped [later](super::drop_later).
    pub fn put(&self, thing: T) {
        let mut things = self.things.lock();
        let is_first = things.is_none();
        things.get_or_insert_default().push(thing);
        drop(things);
        if is_first {
            super::drop_later(Emptying(self.clone()));
        }
    }
}

impl<T> Bin<T> {
    /// What has come; if nothing has, whoever puts something next calls a helper.
    fn take(&self) -> Option<Vec<T>> {
        let mut things = self.things.lock();
        let taken = things.take().filter(|taken| !taken.is_empty())?;
        *things = Some(Vec::new());
        Some(taken)
    }
}

impl<T> Drop for Emptying<T> {
    fn drop(&mut self) {
        while let Some(things) = self.0.take() {
            drop(things);
        }
    }
}

impl<T> Default for Bin<T> {
    fn default() -> Self {
        Self { things: Arc::default() }
    }
}

impl<T> Clone for Bin<T> {
    fn clone(&self) -> Self {
        Self { things: self.things.clone() }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
    use std::thread::{self, ThreadId};

    use super::*;

    /// Goes when it may, and says on which thread.
    struct Thing {
        may_go: Option<Receiver<()>>,
        gone: SyncSender<ThreadId>,
    }

    impl Drop for Thing {
        fn drop(&mut self) {
            assert!(self.may_go.take().is_none_or(|may_go| may_go.recv().is_ok()));
            self.gone.send(thread::current().id()).unwrap();
        }
    }

    #[cfg(not(feature = "simulation"))]
    #[tokio::test]
    async fn many_things_go_on_one_other_thread() {
        let (bin, (gone, threads), (allow, may_go)) = (Bin::default(), sync_channel(100), sync_channel(1));
        bin.put(Thing { may_go: Some(may_go), gone: gone.clone() });
        (1..100).for_each(|_| bin.put(Thing { may_go: None, gone: gone.clone() }));
        allow.send(()).unwrap();
        let threads: Vec<_> = threads.iter().take(100).collect();
        assert!(threads.iter().all(|id| *id == threads[0] && *id != thread::current().id()));
    }

    #[test]
    fn without_a_runtime_each_goes_at_once() {
        let (bin, (gone, threads)) = (Bin::default(), sync_channel(1));
        for _ in 0..2 {
            bin.put(Thing { may_go: None, gone: gone.clone() });
            assert_eq!(threads.try_recv(), Ok(thread::current().id()));
        }
    }
}

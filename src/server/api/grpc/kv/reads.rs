//! Decides where the reads of the KV service run: on the calling thread if they are cheap, and
//! otherwise on a blocking pool.

use std::sync::Arc;

use kelson_base::blocking::{self, Pool};
use kelson_base::memory_budget;
use kelson_store::state::{Hold, ReadBudget, Store, View, WaiterToken};
use tokio::sync::Semaphore;

use crate::api::grpc::Error;
use crate::api::grpc::limits::response_budget::ResponseBudget;
use crate::raft;

/// [`ReadBudget`] for a read on the I/O thread, where it delays other requests: about 0.5 ms, or
/// 10,000 keys. A read that exceeds it is restarted on the blocking pool.
const INLINE_STEPS: u64 = 11_000;
const SCAN_THREADS: usize = 4;
/// Each running sort takes up to about as much memory as the response cache.
pub(super) const SORT_THREADS: usize = 2;
/// A sort of up to this many keys counts as a scan, so that it does not wait for long sorts.
pub(crate) const SHORT_SORT_KEYS_MAX: i64 = 20_000;
const QUEUED_READS_MAX: usize = 4096;

/// The resources that all reads of a member share.
pub(crate) struct ReadContext {
    pub store: Arc<Store>,
    pub response_budget: ResponseBudget,
    scans: Pool,
    /// Sorts have their own pool, because they can take much longer than other reads.
    sorts: Pool,
    /// Limits the new reads that wait for the pools. A response that has begun, or whose write is
    /// applied, can no longer be rejected.
    queued_reads: Semaphore,
}

/// The revision that one response reads.
pub(crate) struct Source {
    pub context: Arc<ReadContext>,
    /// Present until the drop.
    hold: Option<Hold>,
}

/// Returns the budget for a read on the current thread.
pub(crate) fn inline_budget() -> ReadBudget {
    ReadBudget::new(INLINE_STEPS)
}

impl ReadContext {
    /// Creates the context and its pools.
    pub(crate) fn new(store: Arc<Store>, response_budget: ResponseBudget) -> Arc<Self> {
        let [scans, sorts] = [SCAN_THREADS, SORT_THREADS].map(|threads| Pool::new(threads, u32::MAX as usize));
        let queued_reads = Semaphore::new(QUEUED_READS_MAX);
        Arc::new(Self { store, response_budget, scans, sorts, queued_reads })
    }

    /// Runs a new read on a blocking pool. The view is taken when the job starts, so a queued read pins
    /// no memory.
    pub(crate) async fn offload_new<T: Send + 'static>(
        self: &Arc<Self>,
        is_sorted: bool,
        read: impl FnOnce(&Arc<Self>, &View, &ReadBudget) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let _permit = self.queued_reads.try_acquire().map_err(|_| blocking::PoolError::Full)?;
        let context = self.clone();
        self.offload(is_sorted, move |budget| read(&context, &context.store.view(), budget)).await
    }

    /// Runs `read` on a blocking pool. Dropping the future cancels the read by exhausting its budget.
    pub(crate) async fn offload<T: Send + 'static>(
        &self,
        is_sorted: bool,
        read: impl FnOnce(&ReadBudget) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let cancel_guard = Arc::new(WaiterToken);
        let budget = ReadBudget::until_cancelled(&cancel_guard);
        let pool = if is_sorted { &self.sorts } else { &self.scans };
        let job = move || {
            let _sorting = is_sorted.then(|| memory_budget::charge_reader(memory_budget::RESPONSE_CACHE.bytes()));
            let result = read(&budget);
            // If the caller still waits, a record was unreadable. The client retries on another member.
            if budget.is_exhausted() { Err(raft::Error::Stopped.into()) } else { result }
        };
        tokio::select! {
            biased;
            // A sort can take minutes, during which its view pins every index node that writes replace.
            () = memory_budget::shortage(), if is_sorted => Err(raft::Error::TooManyRequests.into()),
            result = pool.run_in_task(job) => result?,
        }
    }

    /// Waits while a snapshot replaces the key index. A response can continue from the new one.
    pub(crate) async fn wait_for_index(&self) -> Result<(), Error> {
        while self.store.is_unloaded() {
            let store = self.store.clone();
            Box::pin(self.scans.run_in_task(move || drop(store.view()))).await?;
        }
        Ok(())
    }

    /// Wraps the hold of a response.
    pub(crate) fn source(self: &Arc<Self>, hold: Hold) -> Arc<Source> {
        Arc::new(Source { context: self.clone(), hold: Some(hold) })
    }
}

impl Source {
    /// Returns a view for one step of the response.
    pub(crate) fn view(&self) -> Result<View, Error> {
        self.hold.as_ref().and_then(|hold| self.context.store.held_view(hold)).ok_or(Error::ResponseEvicted)
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        if let Some(hold) = self.hold.take().filter(Hold::is_pinned) {
            blocking::drop_later(hold);
        }
    }
}

//! etcd's KV service. Validates requests, proposes writes to Raft and serves reads from a [`View`].
//!
//! A linearizable read waits for the read barrier (ReadIndex, Raft thesis §6.4) and then takes the
//! latest view. A serializable read skips the barrier. No lock is held across an await: a view is
//! immutable and shares its memory with the store. Responses may refer to records in
//! data files, which `middleware::response_body` loads.

use std::sync::Arc;
use std::time::Duration;

use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use tonic::{Request, Response, Status};

use super::authn::{Authenticator, Credentials};
use super::limits::quota::{self, Quota};
use super::limits::response_budget::ResponseBudget;
use super::service_impl::service_impl;
use super::{Error, Limits, header, validate};
use crate::base::blocking::Pool;
use crate::metrics::Op as Kind;
use crate::proto::{etcdserverpb as pb, load_response};
use crate::raft::{self, Node};
use crate::state::{self, ApplyResult, Command, ReadBudget, Response as StateResponse, Store, View, WaiterToken};

mod stream;

pub use stream::RangeStream;

/// [`ReadBudget`] for a read on the I/O thread, where it delays other requests: about 0.5 ms, or
/// 10,000 keys. A read that exceeds it is restarted on the blocking pool.
const INLINE_STEPS: u64 = 11_000;
/// Replaces [`INLINE_STEPS`] while the response budget is exhausted, so that larger reads wait.
const THROTTLED_STEPS: u64 = 1_000;
/// Threads per read pool.
const READ_THREADS: usize = 4;
const QUEUED_READS_MAX: usize = 4096;

/// Floor of the limit on records returned by one transaction. In a large store, the limit is twice
/// the number of keys.
const TXN_RECORDS_MIN: u64 = 1 << 20;

/// etcd's `KV` service.
#[derive(Clone)]
pub struct Kv {
    node: Arc<Node>,
    access: Arc<Authenticator>,
    quota: Arc<Quota>,
    limits: Limits,
    reads: Pool,
    /// Runs `RangeStream` reads, which hold little memory and so bypass the response budget.
    stream_reads: Pool,
    /// Completes the responses of applied transactions. Its queue is unbounded, because they can no
    /// longer be rejected.
    deferred_reads: Pool,
    response_budget: ResponseBudget,
}

impl Kv {
    /// Creates the service and its read pools.
    pub fn new(access: Arc<Authenticator>, quota: Arc<Quota>, limits: Limits, response_budget: ResponseBudget) -> Self {
        let node = access.node().clone();
        let [reads, stream_reads] = [(); 2].map(|()| Pool::new(READ_THREADS, QUEUED_READS_MAX));

        let deferred_reads = Pool::new(READ_THREADS, u32::MAX as usize);
        Self { node, access, quota, limits, reads, stream_reads, deferred_reads, response_budget }
    }

    /// Returns the handle that authenticates and authorizes requests.
    pub fn access(&self) -> &Arc<Authenticator> {
        &self.access
    }

    /// Reads a range of keys.
    ///
    /// # Errors
    /// Fails if the request is invalid or not permitted, the revision is compacted or in the
    /// future, or the read barrier times out.
    pub async fn range(
        &self,
        credentials: &Credentials,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Error> {
        validate::range(request)?;
        let meter = self.node.meter();
        let started = meter.clock.now();
        let mut scan_started = None;
        let result = self.read(credentials, request, &mut scan_started).await;
        let (server, finished) = (&meter.metrics.server, meter.clock.now());
        if let Some(scan_started) = scan_started {
            server.range_duration_seconds.observe(Kind::Range, result.is_ok(), finished.saturating_sub(scan_started));
            meter.metrics.mvcc.range.inc();
        }
        let elapsed = finished.saturating_sub(started);
        server.request_duration_seconds.observe(Kind::Range, result.is_ok(), elapsed);
        meter.record_range(elapsed, request, result.as_ref().ok());
        result
    }

    /// Executes a range request. Sets `scan_started` once the barrier and the permission check have
    /// passed.
    async fn read(
        &self,
        credentials: &Credentials,
        request: &pb::RangeRequest,
        scan_started: &mut Option<Duration>,
    ) -> Result<pb::RangeResponse, Error> {
        if !request.serializable && crate::autopilot::rejects_clients(&self.node) {
            return Err(Error::Learner);
        }
        let view = self.view(request.serializable).await?;
        // Authorize after taking the view, so that the client sees nothing written after its
        // permission was revoked.
        let caller = self.access.require_read(credentials, |guard| guard.check_range(request)).await?;
        *scan_started = Some(self.node.meter().clock.now());
        let budget = self.inline_budget();
        let result = view.range_with_budget(request, &budget);
        let (revision, result) = if budget.is_exhausted() {
            let (store, request) = (self.node.store().clone(), request.clone());
            let read = move |view: &View, budget: &ReadBudget| {
                store.authorize_with(caller.as_ref(), |guard| guard.check_range(&request))?;
                view.range_with_budget(&request, budget)
            };
            // Boxed so that this rare path does not enlarge every read's future.
            Box::pin(self.offload_read(view, read)).await?
        } else {
            (view.revision(), result)
        };
        let mut response = result?;
        response.header = header::at(&self.node, revision);
        Ok(response)
    }

    /// Streams a range of keys in chunks.
    ///
    /// # Errors
    /// Fails before the stream starts if the request is invalid or not permitted, the revision is
    /// compacted or in the future, or the read barrier times out.
    pub async fn range_stream(
        &self,
        credentials: &Credentials,
        request: pb::RangeRequest,
    ) -> Result<RangeStream, Error> {
        validate::range_stream(&request)?;
        drop(self.view(request.serializable).await?);
        let caller = self.access.require_read(credentials, |guard| guard.check_range(&request)).await?;
        self.node.meter().metrics.mvcc.range.inc();
        let node = self.node.clone();
        let permit = move |store: &Store, request: &pb::RangeRequest| {
            store.authorize_with(caller.as_ref(), |guard| guard.check_range(request))
        };
        let header = move |revision| node.header(revision);
        RangeStream::start(self.node.store(), &self.stream_reads, permit, header, request).await
    }

    /// Writes one key.
    ///
    /// # Errors
    /// Fails if the request is invalid, exceeds the quota, is rejected by the state machine or is
    /// not committed in time.
    pub async fn put(&self, credentials: &Credentials, request: pb::PutRequest) -> Result<pb::PutResponse, Error> {
        let _permit = self.quota.admit(quota::put_cost(&request)).await?;
        validate::put(&request)?;
        validate::size(&request, &self.limits)?;
        let ApplyResult { revision, response } = self.access.propose(credentials, Command::Put(request)).await?;
        let StateResponse::Put(mut response) = response? else { unreachable!("Put yields a PutResponse") };
        self.inject_lost_response(|| true)?;
        response.header = header::at(&self.node, revision);
        Ok(response)
    }

    /// Deletes a range of keys.
    ///
    /// # Errors
    /// Fails if the request is invalid, is rejected by the state machine or is not committed in
    /// time.
    pub async fn delete_range(
        &self,
        credentials: &Credentials,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error> {
        validate::delete_range(&request)?;
        validate::size(&request, &self.limits)?;
        let ApplyResult { revision, response } =
            self.access.propose(credentials, Command::DeleteRange(request)).await?;
        let StateResponse::DeleteRange(mut response) = response? else {
            unreachable!("DeleteRange yields a DeleteRangeResponse")
        };
        self.inject_lost_response(|| true)?;
        response.header = header::at(&self.node, revision);
        Ok(response)
    }

    /// Executes a transaction. Read-only transactions are not replicated. Unlike in etcd, a
    /// transaction that contains only comparisons is linearizable.
    ///
    /// # Errors
    /// Fails if the request is invalid, exceeds the quota, is rejected by the state machine or is
    /// not committed in time.
    pub async fn txn(&self, credentials: &Credentials, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        let _permit = self.quota.admit(quota::txn_cost(&request)).await?;
        match validate::txn(&request, &self.limits) {
            // etcd's check misses a deletion without an upper bound, so a source's revision can
            // change a key twice.
            Err(validate::Error::DuplicateKey) if credentials.is_replicator() => {}
            checked => checked?,
        }
        let (revision, mut response) = if let Some(serializable) = read_only_mode(&request) {
            let view = self.view(serializable).await?;
            let to_rpc_error = |error| self.access.map_denial(credentials, error);
            let caller = self
                .access
                .authorize(credentials, |store, caller| store.authorize_txn(caller, &request).map_err(to_rpc_error))
                .await?;
            let budget = self.inline_budget();
            let result = view.txn_with_budget(&request, &budget);
            let (revision, result) = if budget.is_exhausted() {
                let store = self.node.store().clone();
                let read = move |view: &View, budget: &ReadBudget| {
                    store.authorize_txn(caller.as_ref(), &request)?;
                    budget.limit_records(records_max(&store));
                    let result = view.txn_with_budget(&request, budget);
                    if budget.exceeded_record_limit() { Err(state::Error::ResponseTooLarge) } else { result }
                };
                Box::pin(self.offload_read(view, read)).await?
            } else {
                (view.revision(), result)
            };
            let response = result?;
            let mvcc = &self.node.meter().metrics.mvcc;
            mvcc.range.inc_by(response.responses.len() as u64);
            mvcc.txn.inc_by(u64::from(response.responses.len() > 1));
            (revision, response)
        } else {
            // A replicated put of the largest size has grown by its transaction. The limit on gRPC
            // messages still applies.
            if !credentials.is_replicator() {
                validate::size(&request, &self.limits)?;
            }
            // Compute the limit first, because the transaction may delete the keys that it reads.
            let records_max = records_max(self.node.store());
            let ApplyResult { revision, response } = self.access.propose(credentials, Command::Txn(request)).await?;
            let response = match response? {
                StateResponse::Txn(response) => response,
                StateResponse::DeferredTxn(deferred) => {
                    let cancel_guard = Arc::new(WaiterToken);
                    let budget = ReadBudget::until_cancelled(&cancel_guard);
                    budget.limit_records(records_max);
                    let read = move || {
                        let result = deferred.resolve(Some(&budget));
                        // The transaction stays applied, as it does when a response exceeds gRPC's
                        // size limit.
                        if budget.exceeded_record_limit() { Err(state::Error::ResponseTooLarge) } else { Ok(result) }
                    };
                    self.deferred_reads.run(read).await??
                }
                _ => unreachable!("Txn yields a TxnResponse"),
            };
            self.inject_lost_response(|| has_written(&response))?;
            (revision, response)
        };
        response.header = header::at(&self.node, revision);
        Ok(response)
    }

    /// Discards the history before a revision. With `physical`, waits until the space is reclaimed.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future, the proposal is not committed in time,
    /// or the member shuts down during the wait.
    pub async fn compact(
        &self,
        credentials: &Credentials,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Error> {
        self.access.require_root(credentials).await?;
        let ApplyResult { revision, response } =
            self.access.propose_keyless(credentials, Command::Compact(request)).await?;
        response?;
        // A client's next watch may go to any member, and expects the revision to be gone there.
        self.node.await_peers_applied().await;
        if request.physical {
            self.node.compaction_done(request.revision).await?;
        }
        Ok(pb::CompactionResponse { header: header::at(&self.node, revision) })
    }

    /// Fails a committed write with a timeout, if a test cluster is set to lose its response.
    fn inject_lost_response(&self, is_write: impl FnOnce() -> bool) -> Result<(), Error> {
        let is_lost = self.access.faults().is_some_and(|faults| is_write() && faults.cluster.take_lost_response());
        if is_lost { Err(raft::Error::Timeout.into()) } else { Ok(()) }
    }

    /// Returns the budget for a read on the current thread.
    fn inline_budget(&self) -> ReadBudget {
        ReadBudget::new(if self.response_budget.is_full() { THROTTLED_STEPS } else { INLINE_STEPS })
    }

    /// Runs `read` on a blocking pool and returns the revision that it saw, with its result.
    ///
    /// The view is taken when the job starts, so a queued read pins no memory, and is at least as
    /// new as `stale_view`. It waits for capacity in the response budget. Dropping the future cancels
    /// the read by exhausting its budget.
    async fn offload_read<T: Send + 'static>(
        &self,
        stale_view: View,
        read: impl FnOnce(&View, &ReadBudget) -> T + Send + 'static,
    ) -> Result<(i64, T), Error> {
        drop(stale_view);
        let store = self.node.store().clone();
        let cancel_guard = Arc::new(WaiterToken);
        let budget = ReadBudget::until_cancelled(&cancel_guard);
        let read = move || {
            let view = store.view();
            (view.revision(), read(&view, &budget))
        };

        // Check for capacity at the front of the queue. Otherwise a burst of reads would all pass
        // before any of them was charged.
        Ok(self.reads.run_after(self.response_budget.wait_for_capacity(), read).await?)
    }

    async fn view(&self, serializable: bool) -> Result<View, raft::Error> {
        if !serializable {
            self.node.read_barrier().await?;
        }
        self.node.wait_for_index().await?;
        Ok(self.node.store().view())
    }
}

fn records_max(store: &Store) -> u64 {
    TXN_RECORDS_MIN.max(2 * store.sizes().keys)
}

/// Returns `Some(serializable)` if the transaction's operations are all ranges, and `None` if it
/// must be replicated.
///
/// It is serializable if it has at least one range and every range is serializable. As in etcd, a
/// nested transaction is always replicated.
fn read_only_mode(request: &pb::TxnRequest) -> Option<bool> {
    let mut ranges = 0;
    let mut serializable = true;
    for op in request.success.iter().chain(&request.failure) {
        let Some(Op::RequestRange(range)) = &op.request else { return None };
        ranges += 1;
        serializable &= range.serializable;
    }
    Some(serializable && ranges > 0)
}

/// Returns true if a transaction executed a put or a delete.
fn has_written(txn: &pb::TxnResponse) -> bool {
    txn.responses.iter().any(|op| match &op.response {
        Some(OpResponse::ResponsePut(_) | OpResponse::ResponseDeleteRange(_)) => true,
        Some(OpResponse::ResponseTxn(nested)) => has_written(nested),
        Some(OpResponse::ResponseRange(_)) | None => false,
    })
}

service_impl!(
    /// The RPCs of `etcdserverpb.KV`.
    impl pb::kv_server::Kv for Kv {
        type RangeStreamStream = RangeStream;

        async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
            let credentials = Credentials::from(&request);
            load_response(Self::range(self, &credentials, &request.into_inner()).await?).await.map(Response::new)
        }

        async fn range_stream(&self, request: Request<pb::RangeRequest>) -> Result<Response<RangeStream>, Status> {
            let credentials = Credentials::from(&request);
            Ok(Response::new(Self::range_stream(self, &credentials, request.into_inner()).await?))
        }

        async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
            let credentials = Credentials::from(&request);
            load_response(Self::put(self, &credentials, request.into_inner()).await?).await.map(Response::new)
        }

        async fn delete_range(
            &self,
            request: Request<pb::DeleteRangeRequest>,
        ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
            let credentials = Credentials::from(&request);
            load_response(Self::delete_range(self, &credentials, request.into_inner()).await?).await.map(Response::new)
        }

        async fn txn(&self, request: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
            let credentials = Credentials::from(&request);
            load_response(Self::txn(self, &credentials, request.into_inner()).await?).await.map(Response::new)
        }

        async fn compact(
            &self,
            request: Request<pb::CompactionRequest>,
        ) -> Result<Response<pb::CompactionResponse>, Status> {
            let credentials = Credentials::from(&request);
            Ok(Response::new(Self::compact(self, &credentials, request.into_inner()).await?))
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    fn range(serializable: bool) -> pb::RequestOp {
        let range = pb::RangeRequest { key: "k".into(), serializable, ..Default::default() };
        pb::RequestOp { request: Some(Op::RequestRange(range)) }
    }

    fn txn(success: Vec<pb::RequestOp>, failure: Vec<pb::RequestOp>) -> pb::TxnRequest {
        pb::TxnRequest { compare: Vec::new(), success, failure }
    }

    #[test]
    fn txn_is_serializable_only_if_it_has_ranges_and_all_are_serializable() {
        let nested = pb::RequestOp { request: Some(Op::RequestTxn(txn(vec![range(true)], vec![]))) };
        let put = pb::RequestOp { request: Some(Op::RequestPut(pb::PutRequest::default())) };
        assert_eq!(read_only_mode(&txn(vec![range(true)], vec![range(true)])), Some(true));
        assert_eq!(read_only_mode(&txn(vec![range(true)], vec![range(false)])), Some(false));
        assert_eq!(read_only_mode(&txn(vec![], vec![])), Some(false), "only compares");
        assert_eq!(read_only_mode(&txn(vec![range(true)], vec![put])), None);
        assert_eq!(read_only_mode(&txn(vec![nested], vec![])), None);
    }
}

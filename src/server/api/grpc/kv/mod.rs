//! etcd's KV service. Validates requests, proposes writes to Raft and serves reads from a [`View`].
//!
//! A linearizable read waits for the read barrier (ReadIndex, Raft thesis §6.4) and then takes the
//! latest view. A serializable read skips the barrier. No lock is held across an await: a view is
//! immutable and shares its memory with the store. A large response is a [`Reply`] with cursors,
//! whose records are read as it is sent.

use std::sync::Arc;
use std::time::Duration;

use kelson_base::metrics::Op as Kind;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::mvcc::range;
use kelson_store::state::mvcc::txn::has_put;
use kelson_store::state::{ApplyResult, Authorizer, Command, Response as StateResponse, Store, View, auth};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;

use super::authn::{Authenticator, Credentials};
use super::limits::copy_budget::Copies;
use super::limits::quota::{self, Quota};
use super::limits::response_budget::ResponseBudget;
use super::{Error, Limits, header, validate};
use crate::raft::{self, Node};

mod list;
mod reads;
mod reply;
mod stream;

use reads::{ReadContext, SHORT_SORT_KEYS_MAX, inline_budget};
pub use reply::Reply;
pub(crate) use reply::{Encoding, KvResponse};
pub use stream::RangeStream;

/// etcd's `KV` service.
#[derive(Clone)]
pub struct Kv {
    node: Arc<Node>,
    access: Arc<Authenticator>,
    quota: Arc<Quota>,
    limits: Limits,
    reads: Arc<ReadContext>,
}

impl Kv {
    /// Creates the service and its read pools.
    pub fn new(access: Arc<Authenticator>, quota: Arc<Quota>, limits: Limits, response_budget: ResponseBudget) -> Self {
        let node = access.node().clone();
        let reads = ReadContext::new(node.store().clone(), response_budget);
        Self { node, access, quota, limits, reads }
    }

    /// Returns the handle that authenticates and authorizes requests.
    pub(crate) fn access(&self) -> &Arc<Authenticator> {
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
    ) -> Result<Reply<pb::RangeResponse>, Error> {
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
        let size = |reply: &Reply<pb::RangeResponse>| (reply.message.kvs.len() + reply.unread_records(), reply.bytes());
        meter.record_range(elapsed, request, || result.as_ref().map_or((0, 0), size));
        result
    }

    /// Executes a range request. Sets `scan_started` once the barrier and the permission check have
    /// passed.
    async fn read(
        &self,
        credentials: &Credentials,
        request: &pb::RangeRequest,
        scan_started: &mut Option<Duration>,
    ) -> Result<Reply<pb::RangeResponse>, Error> {
        if !request.serializable && crate::autopilot::rejects_clients(&self.node) {
            return Err(Error::Learner);
        }
        let view = self.view(request.serializable).await?;
        // Authorize after taking the view, so that the client sees nothing written after its
        // permission was revoked.
        let caller = self.access.require_read(credentials, |guard| guard.check_range(request)).await?;
        *scan_started = Some(self.node.meter().clock.now());
        let budget = inline_budget();
        let result = view.range_with_budget(request, &budget, self.reads.response_budget.frame_bytes());
        let (revision, mut response) = if budget.is_exhausted() {
            let is_sorted =
                range::is_sorted(request) && view.count(&request.key, &request.range_end) > SHORT_SORT_KEYS_MAX;
            drop((view, result));
            let request = request.clone();
            let read = self.reads.offload_new(is_sorted, move |context, view, budget| {
                context.store.authorize_with(caller.as_ref(), |guard| guard.check_range(&request))?;
                let partial = view.range_with_budget(&request, budget, context.response_budget.frame_bytes())?;
                Ok((view.revision(), Reply::from_view(partial, context, view)))
            });
            // Boxed so that this rare path does not enlarge every read's future.
            Box::pin(read).await?
        } else {
            (view.revision(), Reply::from_view(result?, &self.reads, &view))
        };
        response.message.header = header::at(&self.node, revision);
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
        RangeStream::start(&self.reads, permit, header, request).await
    }

    /// Writes one key.
    ///
    /// # Errors
    /// Fails if the request is invalid, exceeds the quota, is rejected by the state machine or is
    /// not committed in time.
    pub async fn put(
        &self,
        credentials: &Credentials,
        request: pb::PutRequest,
    ) -> Result<Reply<pb::PutResponse>, Error> {
        let copies = Copies::of_put(self.node.store(), &request);
        let _copy_permit = self.quota.admit_copies(copies).await?;
        validate::put(&request)?;
        validate::size(&request, &self.limits)?;
        let cost = quota::put_cost(&request) + copies.bytes;
        if !self.quota.has_room(&[&request], cost) {
            let check = |guard: Authorizer<'_>| guard.check_put(&request);
            Box::pin(self.admit_when_full(credentials, check, &[&request], cost)).await?;
        }
        let _permit = self.quota.admit(cost).await?;
        let ApplyResult { revision, response } = self.access.propose(credentials, Command::Put(request)).await?;
        let extract = |response| match response {
            StateResponse::Put(response) => response,
            _ => unreachable!("Put yields a PutResponse"),
        };
        let mut response = Reply::from_applied(response?, &self.reads, extract).await?;
        self.inject_lost_response(|| true)?;
        response.message.header = header::at(&self.node, revision);
        Ok(response)
    }

    /// Decides on puts that exceed a quota. A client without permission learns nothing about the keys.
    async fn admit_when_full(
        &self,
        credentials: &Credentials,
        check: impl Fn(Authorizer<'_>) -> Result<(), auth::Error> + Send + Sync,
        puts: &[&pb::PutRequest],
        cost: u64,
    ) -> Result<(), Error> {
        self.access.require_read(credentials, check).await?;
        self.quota.admit_when_full(puts, cost).await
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
    ) -> Result<Reply<pb::DeleteRangeResponse>, Error> {
        validate::delete_range(&request)?;
        validate::size(&request, &self.limits)?;
        self.quota.admit_delete()?;
        let ApplyResult { revision, response } =
            self.access.propose(credentials, Command::DeleteRange(request)).await?;
        let extract = |response| match response {
            StateResponse::DeleteRange(response) => response,
            _ => unreachable!("DeleteRange yields a DeleteRangeResponse"),
        };
        let mut response = Reply::from_applied(response?, &self.reads, extract).await?;
        self.inject_lost_response(|| true)?;
        response.message.header = header::at(&self.node, revision);
        Ok(response)
    }

    /// Executes a transaction. Read-only transactions are not replicated. Unlike in etcd, a
    /// transaction that contains only comparisons is linearizable.
    ///
    /// # Errors
    /// Fails if the request is invalid, exceeds the quota, is rejected by the state machine or is
    /// not committed in time.
    pub async fn txn(
        &self,
        credentials: &Credentials,
        request: pb::TxnRequest,
    ) -> Result<Reply<pb::TxnResponse>, Error> {
        let copies = Copies::of_txn(self.node.store(), &request);
        let _copy_permit = self.quota.admit_copies(copies).await?;
        match validate::txn(&request, &self.limits) {
            // etcd's check misses a deletion without an upper bound, so a source's revision can
            // change a key twice.
            Err(validate::Error::DuplicateKey) if credentials.is_replicator() => {}
            checked => checked?,
        }
        let (cost, puts) = (quota::txn_cost(&request) + copies.bytes, quota::puts_of(&request));
        if !self.quota.has_room(&puts, cost) {
            // A request that is too large anyway must not raise the alarm.
            if !credentials.is_replicator() {
                validate::size(&request, &self.limits)?;
            }
            let check = |guard: Authorizer<'_>| guard.check_txn(&request);
            Box::pin(self.admit_when_full(credentials, check, &puts, cost)).await?;
        }
        let _permit = self.quota.admit(cost).await?;
        let (revision, mut response) = if let Some(serializable) = read_only_mode(&request) {
            let view = self.view(serializable).await?;
            let to_rpc_error = |error| self.access.map_denial(credentials, error);
            let caller = self
                .access
                .authorize(credentials, |store, caller| store.authorize_txn(caller, &request).map_err(to_rpc_error))
                .await?;
            let budget = inline_budget();
            let result = view.txn_with_budget(&request, &budget, self.reads.response_budget.frame_bytes());
            let (revision, response) = if budget.is_exhausted() {
                drop((view, result));
                let read = self.reads.offload_new(has_sorted_range(&request), move |context, view, budget| {
                    context.store.authorize_txn(caller.as_ref(), &request)?;
                    let partial = view.txn_with_budget(&request, budget, context.response_budget.frame_bytes())?;
                    Ok((view.revision(), Reply::from_view(partial, context, view)))
                });
                Box::pin(read).await?
            } else {
                (view.revision(), Reply::from_view(result?, &self.reads, &view))
            };
            let mvcc = &self.node.meter().metrics.mvcc;
            mvcc.range.inc_by(response.message.responses.len() as u64);
            mvcc.txn.inc_by(u64::from(response.message.responses.len() > 1));
            (revision, response)
        } else {
            // A replicated put of the largest size has grown by its transaction. The limit on gRPC
            // messages still applies.
            if !credentials.is_replicator() {
                validate::size(&request, &self.limits)?;
            }
            // The alarm itself rejects a transaction with a put.
            if !has_put(&request) {
                self.quota.admit_delete()?;
            }
            let ApplyResult { revision, response } = self.access.propose(credentials, Command::Txn(request)).await?;
            let extract = |response| match response {
                StateResponse::Txn(response) => response,
                _ => unreachable!("Txn yields a TxnResponse"),
            };
            let response = Reply::from_applied(response?, &self.reads, extract).await?;
            self.inject_lost_response(|| has_written(&response.message))?;
            (revision, response)
        };
        response.message.header = header::at(&self.node, revision);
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

    async fn view(&self, serializable: bool) -> Result<View, raft::Error> {
        if !serializable {
            self.node.read_barrier().await?;
        }
        self.node.wait_for_index().await?;
        Ok(self.node.store().view())
    }
}

fn has_sorted_range(request: &pb::TxnRequest) -> bool {
    let mut ops = request.success.iter().chain(&request.failure);
    ops.any(|op| matches!(&op.request, Some(Op::RequestRange(request)) if range::is_sorted(request)))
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

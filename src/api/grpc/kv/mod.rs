//! The KV service: check, then propose what changes something and read the rest from a view of the state.
//!
//! A linearizable read waits for the read barrier and then takes the newest view; a serializable one takes it at once.
//! No lock is held while anything is awaited: a view is pinned and shares its memory with the store.

use std::sync::Arc;
use std::time::Duration;

use tonic::{Request, Response, Status};

use super::authn::{Access, Credentials};
use super::limits::quota::{self, Quota};
use super::limits::response_budget::Untaken;
use super::{Error, Limits, header, validate};
use crate::base::blocking::Pool;
use crate::base::mutants::{Mutant, planted};
use crate::metrics::Op as Kind;
use crate::proto::etcdserverpb as pb;
use crate::raft::{self, Node};
use crate::state::{self, Applied, Budget, Command, Response as Answer, Store, View, Wanted};
use pb::request_op::Request as Op;

mod stream;

pub use stream::RangeStream;

/// What a read may cost (`state::Budget`) on the thread that was asked, where others wait: half a millisecond, or 10,000
/// keys. One that turns out to cost more is done again by a helper thread.
const INLINE_STEPS: u64 = 11_000;
/// The same while clients leave too much unread: what costs more waits.
const SMALL_STEPS: u64 = 1_000;
/// Helper threads that read, and reads that wait for them.
const READERS: usize = 4;
const READS_WAITING_MAX: usize = 4096;
/// The same where they wait for the disk, which does several things at a time.
const FAR_READERS: usize = 32;

/// Records that the ranges of a transaction may have together, whoever has as many keys: nobody needs each more than twice.
const TXN_RECORDS_MIN: u64 = 1 << 20;

/// etcd's `KV` service.
#[derive(Clone)]
pub struct Kv {
    node: Arc<Node>,
    access: Arc<Access>,
    quota: Arc<Quota>,
    limits: Limits,
    reads: Pool,
    /// Of single keys that have to come from a disk.
    far_reads: Pool,
    /// Of streams, which hold little and wait for nobody's answer to be read.
    stream_reads: Pool,
    /// Reads the rest of the answers to transactions that were done, none of which may be refused.
    late_reads: Pool,
    untaken: Untaken,
}

impl Kv {
    /// Serves the node's store.
    pub fn new(access: Arc<Access>, quota: Arc<Quota>, limits: Limits, untaken: Untaken) -> Self {
        let node = access.node().clone();
        let [reads, stream_reads] = [(); 2].map(|()| Pool::new(READERS, READS_WAITING_MAX));
        let far_reads = Pool::new(FAR_READERS, READS_WAITING_MAX);
        let late_reads = Pool::new(READERS, u32::MAX as usize);
        Self { node, access, quota, limits, reads, far_reads, stream_reads, late_reads, untaken }
    }

    /// Who is let in.
    pub fn access(&self) -> &Arc<Access> {
        &self.access
    }

    /// Keys of a range.
    ///
    /// # Errors
    /// [`check::range`]; a compacted or future revision; no leader in time.
    pub async fn range(&self, who: &Credentials, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        validate::range(request)?;
        let meter = self.node.meter();
        let started = meter.clock.now();
        let mut looked = None;
        let answer = self.read(who, request, &mut looked).await;
        let (server, ended) = (&meter.metrics.server, meter.clock.now());
        if let Some(looked) = looked {
            server.range_duration_seconds.observe(Kind::Range, answer.is_ok(), ended.saturating_sub(looked));
            meter.metrics.mvcc.range.inc();
        }
        let took = ended.saturating_sub(started);
        server.request_duration_seconds.observe(Kind::Range, answer.is_ok(), took);
        meter.read(took, request, answer.as_ref().ok());
        answer
    }

    /// Sets `looked` to when it looks into the state.
    async fn read(
        &self,
        who: &Credentials,
        request: &pb::RangeRequest,
        looked: &mut Option<Duration>,
    ) -> Result<pb::RangeResponse, Error> {
        if !request.serializable && self.node.is_learner() {
            return Err(Error::Learner);
        }
        let is_let_in = planted(Mutant::LetInEarly) && self.lets_read(who, request);
        let view = self.view(request.serializable).await?;
        // Behind the view, so that nothing is shown that was written after a permission was taken.
        let caller = if is_let_in { None } else { self.access.reader(who, |guard| guard.range(request)).await? };
        *looked = Some(self.node.meter().clock.now());
        let budget = self.budget();
        let answer = view.range_within(request, &budget);
        let (revision, answer) = if budget.is_spent() {
            let is_one = request.range_end.is_empty();
            let (store, request) = (self.node.store().clone(), request.clone());
            let read = move |view: &View, budget: &Budget| {
                store.permit(caller.as_ref(), |guard| guard.range(&request))?;
                view.range_within(&request, budget)
            };
            // Boxed: it is seldom, and would make every read's future larger.
            Box::pin(self.read_apart(view, is_one, read)).await?
        } else {
            (view.revision(), answer)
        };
        let mut response = answer?;
        response.header = header::at(&self.node, revision - i64::from(planted(Mutant::HeaderOffByOne)));
        Ok(response)
    }

    /// Whether a client may read this as far as this member knows, which may be the last to hear that he may not.
    fn lets_read(&self, who: &Credentials, request: &pb::RangeRequest) -> bool {
        let Ok(caller) = self.access.identify(who) else { return false };
        self.node.store().permit(caller.as_ref(), |guard| guard.range(request)).is_ok()
    }

    /// Keys of a range, piece by piece; refusals come at once, not in the stream.
    ///
    /// # Errors
    /// [`check::range_stream`]; a compacted or future revision; no leader in time.
    pub async fn range_stream(&self, who: &Credentials, request: pb::RangeRequest) -> Result<RangeStream, Error> {
        validate::range_stream(&request)?;
        drop(self.view(request.serializable).await?);
        let caller = self.access.reader(who, |guard| guard.range(&request)).await?;
        self.node.meter().metrics.mvcc.range.inc();
        let node = self.node.clone();
        let permit = move |store: &Store, request: &pb::RangeRequest| {
            store.permit(caller.as_ref(), |guard| guard.range(request))
        };
        let header = move |revision| node.header(revision);
        RangeStream::start(self.node.store(), &self.stream_reads, permit, header, request).await
    }

    /// Writes one key.
    ///
    /// # Errors
    /// [`check::put`]; the quota; the store's refusal; the proposal's fate.
    pub async fn put(&self, who: &Credentials, request: pb::PutRequest) -> Result<pb::PutResponse, Error> {
        self.quota.admit(quota::put_cost(&request)).await?;
        validate::put(&request)?;
        validate::size(&request, &self.limits)?;
        let Applied { revision, response } = self.access.propose(who, Command::Put(request)).await?;
        let Answer::Put(mut response) = response? else { unreachable!("a put is answered as a put") };
        response.header = header::at(&self.node, revision);
        Ok(response)
    }

    /// Removes a range of keys.
    ///
    /// # Errors
    /// [`check::delete_range`]; the store's refusal; the proposal's fate.
    pub async fn delete_range(
        &self,
        who: &Credentials,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error> {
        validate::delete_range(&request)?;
        validate::size(&request, &self.limits)?;
        let Applied { revision, response } = self.access.propose(who, Command::DeleteRange(request)).await?;
        let Answer::DeleteRange(mut response) = response? else { unreachable!("a deletion is answered as one") };
        response.header = header::at(&self.node, revision);
        Ok(response)
    }

    /// Compares, then does one of two lists of operations. What only reads is not replicated; and unlike etcd's, a
    /// transaction that only compares is linearizable.
    ///
    /// # Errors
    /// [`check::txn`]; the quota; the store's refusal; the proposal's fate.
    pub async fn txn(&self, who: &Credentials, mut request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.quota.admit(quota::txn_cost(&request)).await?;
        validate::txn(&request, &self.limits)?;
        if planted(Mutant::CompareBeforePropose) {
            let asked = pb::TxnRequest { compare: std::mem::take(&mut request.compare), ..Default::default() };
            if !self.view(false).await?.txn(&asked)?.succeeded {
                request.compare = vec![never()];
            }
        }
        let (revision, mut response) = if let Some(serializable) = reads_only(&request) {
            let view = self.view(serializable).await?;
            let refusal = |error| self.access.refusal(who, error);
            let caller =
                self.access.admit(who, |store, caller| store.check_txn(caller, &request).map_err(refusal)).await?;
            let budget = self.budget();
            let answer = view.txn_within(&request, &budget);
            let (revision, answer) = if budget.is_spent() {
                let store = self.node.store().clone();
                let read = move |view: &View, budget: &Budget| {
                    store.check_txn(caller.as_ref(), &request)?;
                    budget.limit_records(records_max(&store));
                    let answer = view.txn_within(&request, budget);
                    if budget.is_too_long() { Err(state::Error::AnswerTooLong) } else { answer }
                };
                Box::pin(self.read_apart(view, false, read)).await?
            } else {
                (view.revision(), answer)
            };
            let response = answer?;
            let mvcc = &self.node.meter().metrics.mvcc;
            mvcc.range.inc_by(response.responses.len() as u64);
            mvcc.txn.inc_by(u64::from(response.responses.len() > 1));
            (revision, response)
        } else {
            validate::size(&request, &self.limits)?;
            // It may remove what it has read.
            let records_max = records_max(self.node.store());
            let Applied { revision, response } = self.access.propose(who, Command::Txn(request)).await?;
            let response = match response? {
                Answer::Txn(response) => response,
                Answer::LongTxn(answer) => {
                    let wanted = Arc::new(Wanted);
                    let budget = Budget::while_wanted(&wanted);
                    budget.limit_records(records_max);
                    let read = move || {
                        let answer = answer.read(Some(&budget));
                        // It was done all the same, as where an answer is longer than gRPC can carry.
                        if budget.is_too_long() { Err(state::Error::AnswerTooLong) } else { Ok(answer) }
                    };
                    self.late_reads.run(read).await??
                }
                _ => unreachable!("a transaction is answered as one"),
            };
            (revision, response)
        };
        response.header = header::at(&self.node, revision);
        Ok(response)
    }

    /// Forgets the history before a revision; with `physical`, waits until its space is reclaimed.
    ///
    /// # Errors
    /// A compacted or future revision; the proposal's fate; with `physical`, that the member stops while it waits.
    pub async fn compact(
        &self,
        who: &Credentials,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Error> {
        self.access.root(who).await?;
        let Applied { revision, response } = self.node.propose(Command::Compact(request)).await?;
        response?;
        if request.physical {
            self.node.compaction_done(request.revision).await?;
        }
        Ok(pb::CompactionResponse { header: header::at(&self.node, revision) })
    }

    /// What a read may cost here and now.
    fn budget(&self) -> Budget {
        if planted(Mutant::LongReadsInPlace) {
            return Budget::new(u64::MAX);
        }
        Budget::new(if self.untaken.is_full() { SMALL_STEPS } else { INLINE_STEPS })
    }

    /// Reads on a helper thread, from the state as it is when its turn comes: no older than `seen`, and while it waits it keeps
    /// nothing alive. What is not one key, which only has to come from a disk, waits until there is room for long answers. Also
    /// gives the revision that was read. Whoever is dropped while he waits spends the budget.
    async fn read_apart<T: Send + 'static>(
        &self,
        seen: View,
        is_one: bool,
        read: impl FnOnce(&View, &Budget) -> T + Send + 'static,
    ) -> Result<(i64, T), Error> {
        drop(seen);
        let store = self.node.store().clone();
        let wanted = Arc::new(Wanted);
        let budget = Budget::while_wanted(&wanted);
        let read = move || {
            let view = store.view();
            (view.revision(), read(&view, &budget))
        };
        if is_one {
            return Ok(self.far_reads.run(read).await?);
        }
        // Asked when its turn comes: a thousand reads that come at once would all find room.
        Ok(self.reads.run_after(self.untaken.room(), read).await?)
    }

    async fn view(&self, serializable: bool) -> Result<View, raft::Error> {
        if !serializable {
            self.node.read_barrier().await?;
        }
        Ok(self.node.store().view())
    }
}

/// A comparison that never holds: no version is negative.
fn never() -> pb::Compare {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    let (result, target) = (CompareResult::Less.into(), CompareTarget::Version.into());
    pb::Compare { result, target, target_union: Some(TargetUnion::Version(0)), ..Default::default() }
}

fn records_max(store: &Store) -> u64 {
    TXN_RECORDS_MIN.max(2 * store.sizes().keys)
}

/// For a transaction that consists of ranges only, at the top: whether it may be answered from any state. That takes
/// at least one range and each of them serializable; a nested transaction is replicated whatever it holds, as etcd's.
fn reads_only(request: &pb::TxnRequest) -> Option<bool> {
    let mut ranges = 0;
    let mut serializable = true;
    for op in request.success.iter().chain(&request.failure) {
        let Some(Op::RequestRange(range)) = &op.request else { return None };
        ranges += 1;
        serializable &= range.serializable;
    }
    Some(serializable && ranges > 0)
}

#[tonic::async_trait]
impl pb::kv_server::Kv for Kv {
    type RangeStreamStream = RangeStream;

    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        let who = Credentials::from(&request);
        Ok(Response::new(Self::range(self, &who, &request.into_inner()).await?))
    }

    async fn range_stream(&self, request: Request<pb::RangeRequest>) -> Result<Response<RangeStream>, Status> {
        let who = Credentials::from(&request);
        Ok(Response::new(Self::range_stream(self, &who, request.into_inner()).await?))
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        let who = Credentials::from(&request);
        Ok(Response::new(Self::put(self, &who, request.into_inner()).await?))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let who = Credentials::from(&request);
        Ok(Response::new(Self::delete_range(self, &who, request.into_inner()).await?))
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        let who = Credentials::from(&request);
        Ok(Response::new(Self::txn(self, &who, request.into_inner()).await?))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let who = Credentials::from(&request);
        Ok(Response::new(Self::compact(self, &who, request.into_inner()).await?))
    }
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
    fn a_transaction_is_local_only_when_it_has_ranges_and_all_are_serializable() {
        let nested = pb::RequestOp { request: Some(Op::RequestTxn(txn(vec![range(true)], vec![]))) };
        let put = pb::RequestOp { request: Some(Op::RequestPut(pb::PutRequest::default())) };
        assert_eq!(reads_only(&txn(vec![range(true)], vec![range(true)])), Some(true));
        assert_eq!(reads_only(&txn(vec![range(true)], vec![range(false)])), Some(false));
        assert_eq!(reads_only(&txn(vec![], vec![])), Some(false), "only compares");
        assert_eq!(reads_only(&txn(vec![range(true)], vec![put])), None);
        assert_eq!(reads_only(&txn(vec![nested], vec![])), None);
    }
}

//! Single steps on a chosen member, from which the runner builds its script. Each is repeated
//! until it is served, and returns `None` after `limit` or if the checker has failed.

use std::time::Duration;

use pb::request_op::Request as Op;
use tokio::time::{Instant, sleep};

use super::{BACKOFF, Driver, Outcome, ROOT, Request, Stream, pb};
use crate::api::changes::{ops, txn};
use crate::api::model::waiter_key;

/// The shortest TTL that etcd grants with its default election timeout.
const EXPIRY_TTL_SECONDS: i64 = 2;
/// The TTL of the earlier lease with the same ID.
const LONG_TTL_SECONDS: i64 = 1_000_000;
/// The prefix of the keys of expiring leases.
const EXPIRING: &[u8] = b"expiring";

/// A watch of all keys that stays open while the driver uses other members.
pub struct HeldWatch {
    node: u32,
    user: &'static str,
    create: pb::WatchCreateRequest,
    stream: Stream,
    last_write: Request,
}

impl Driver {
    /// Continues on `node`, once it serves a linearizable read.
    pub async fn move_to(&mut self, node: u32, limit: Duration) -> Option<()> {
        self.node = node;
        // A member that has rebuilt its state may not know them.
        self.tokens.clear();
        let deadline = Instant::now() + limit;
        while self.barrier().await.is_none() {
            self.back_off(deadline).await?;
        }
        Some(())
    }

    /// Sends a write. Returns false if the server rejected it at the first attempt. A later
    /// rejection may only mean that an earlier attempt took effect.
    pub async fn write(&mut self, user: &str, request: &Request, limit: Duration) -> Option<bool> {
        let deadline = Instant::now() + limit;
        let mut is_repeated = false;
        while self.send(user, request.clone()).await.is_none() {
            is_repeated = true;
            self.back_off(deadline).await?;
            self.move_to(self.node, deadline - Instant::now()).await?;
        }
        let last = self.history.last()?.last()?;
        Some(is_repeated || last.request == *request && matches!(last.outcome, Outcome::Ok(_)))
    }

    /// Sends each kind of linearizable read to `node`, without waiting for it to catch up. It makes
    /// one attempt. Auth must be off.
    pub async fn read_at_once(&mut self, node: u32) -> Option<()> {
        self.node = node;
        let one = pb::RangeRequest { key: "s/backlog".into(), ..Default::default() };
        let local = pb::RangeRequest { serializable: true, ..one.clone() };
        let reads = [
            Request::Range(one.clone()),
            Request::Range(pb::RangeRequest { range_end: "\0".into(), count_only: true, ..one.clone() }),
            Request::Range(pb::RangeRequest { revision: self.checker.model().store.revision(), ..one.clone() }),
            Request::RangeStream(one.clone()),
            // One linearizable range makes a transaction linearizable, in either branch.
            txn([local.clone(), one.clone()].map(Op::RequestRange)),
            Request::Txn(pb::TxnRequest {
                compare: Vec::new(),
                success: ops([Op::RequestRange(local)]),
                failure: ops([Op::RequestRange(one)]),
            }),
        ];
        self.send_concurrently("", &reads).await
    }

    /// Compacts at the current revision. Returns false if the server rejected that.
    pub async fn compact_all(&mut self, limit: Duration) -> Option<bool> {
        let revision = self.checker.model().store.revision();
        self.write(ROOT, &Request::Compact(pb::CompactionRequest { revision, physical: true }), limit).await
    }

    /// Attaches a key to a lease that is about to expire. Returns false if the server cannot revoke
    /// leases. [`Driver::await_expiry`] must come before the next read-back.
    pub async fn start_expiry(&mut self, limit: Duration) -> Option<bool> {
        let id = self.next_id as i64;
        let grant = |ttl| Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl });
        let revoke = Request::LeaseRevoke(pb::LeaseRevokeRequest { id });
        // The second grant of an ID must not inherit the deadline of the first.
        if !self.write(ROOT, &grant(LONG_TTL_SECONDS), limit).await? || !self.write(ROOT, &revoke, limit).await? {
            return Some(false);
        }
        // This grant is not repeated, because each attempt could cause another expiry.
        let granted = self.send(ROOT, grant(EXPIRY_TTL_SECONDS)).await;
        self.allow(revoke);
        if granted.is_none() {
            self.move_to(self.node, limit).await?;
        }
        let put = pb::PutRequest { key: waiter_key(EXPIRING, id), lease: id, ..Default::default() };
        self.write(ROOT, &Request::Put(put), limit).await.map(|_| true)
    }

    /// Waits only for the expiry. The `lease` workload checks its time.
    pub async fn await_expiry(&mut self, limit: Duration) -> Option<()> {
        let deadline = Instant::now() + limit;
        while let Some(kv) = self.checker.model().store.kvs().into_iter().find(|kv| kv.key.starts_with(EXPIRING)) {
            let read = Request::Range(pb::RangeRequest { key: kv.key.clone(), ..Default::default() });
            self.back_off(deadline).await?;
            self.send(ROOT, read).await;
        }
        Some(())
    }

    /// Watches all later changes on the current member. It makes one attempt.
    pub async fn hold_watch(&mut self, last_write: Request) -> Option<HeldWatch> {
        let user = self.log_in(ROOT).await?;
        let start_revision = self.checker.model().store.revision() + 1;
        let create =
            pb::WatchCreateRequest { range_end: "\0".into(), start_revision, prev_kv: true, ..Default::default() };
        let (record, stream) = self.call(user, Request::WatchCreate(create.clone()), self.timeout()).await;
        let is_created = matches!(record.outcome, Outcome::Ok(_));
        self.commit(vec![record])?;
        is_created.then_some(HeldWatch { node: self.node, user, create, stream, last_write })
    }

    /// Checks the events of a held watch before and after its last write, unless its stream has broken.
    pub async fn read_watch(&mut self, watch: HeldWatch) -> Option<()> {
        let HeldWatch { node, user, mut create, mut stream, last_write } = watch;
        self.node = node;
        self.continue_stream(user, &mut stream, Request::WatchEvents(create.clone())).await?;
        create.start_revision = self.checker.model().store.revision() + 1;
        self.send(ROOT, last_write).await?;
        self.continue_stream(user, &mut stream, Request::WatchEvents(create)).await.map(drop)
    }

    async fn back_off(&self, deadline: Instant) -> Option<()> {
        (Instant::now() < deadline && self.checker.failure.is_none()).then_some(())?;
        sleep(BACKOFF).await;
        Some(())
    }
}

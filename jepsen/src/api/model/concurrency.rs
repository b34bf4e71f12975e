//! The model's Lock and Election services, after etcd's `concurrency` package. A session waits under
//! the key `<name>/<lease>`, and the oldest key owns the name.

use bytes::Bytes;

use super::{Model, Predicted, Request, Response, ensure, errors, pb};
use crate::proto::mvccpb::KeyValue;
use crate::proto::{v3electionpb as election, v3lockpb as lock};

/// The prediction for a call that must not have returned yet.
const BLOCKED: &str = "no response while another session is the owner";

/// Returns the key under which a session waits.
pub fn waiter_key(name: &[u8], lease: i64) -> Bytes {
    [name, format!("/{lease:x}").as_bytes()].concat().into()
}

impl Model {
    /// Applies a request of either service. A call that has not returned only joins the queue.
    pub(super) fn coordinate(&mut self, request: &Request, has_returned: bool) -> Predicted<Response> {
        let header = None;
        Ok(match request {
            Request::Lock(lock::LockRequest { name, lease }) => {
                let key = self.enqueue(name, *lease, Bytes::new(), has_returned)?.key;
                Response::Lock(lock::LockResponse { header, key })
            }
            Request::Campaign(election::CampaignRequest { name, lease, value }) => {
                let KeyValue { key, create_revision: rev, .. } =
                    self.enqueue(name, *lease, value.clone(), has_returned)?;
                let leader = Some(election::LeaderKey { name: name.clone(), key, rev, lease: *lease });
                Response::Campaign(election::CampaignResponse { header, leader })
            }
            Request::Unlock(unlock) => {
                self.remove(unlock.key.clone())?;
                Response::Unlock(Default::default())
            }
            Request::Proclaim(election::ProclaimRequest { leader, value }) => {
                let leader = leader.as_ref().filter(|leader| self.is_queued(leader)).ok_or(errors::NOT_LEADER)?;
                self.set(leader.key.clone(), value.clone(), leader.lease)?;
                Response::Proclaim(Default::default())
            }
            Request::Resign(resign) => {
                if let Some(leader) = resign.leader.as_ref().filter(|leader| self.is_queued(leader)) {
                    self.remove(leader.key.clone())?;
                }
                Response::Resign(Default::default())
            }
            Request::Leader(query) | Request::Observe(query) => {
                let kv = Some(self.owner(&query.name).ok_or(errors::NO_LEADER)?.clone());
                let wrap = if matches!(request, Request::Leader(_)) { Response::Leader } else { Response::Observe };
                wrap(election::LeaderResponse { header, kv })
            }
            _ => unreachable!("{} is not a Lock or Election method", request.method()),
        })
    }

    fn owner(&self, name: &[u8]) -> Option<&KeyValue> {
        let prefix = [name, b"/"].concat();
        self.store.kvs().into_iter().filter(|kv| kv.key.starts_with(&prefix)).min_by_key(|kv| kv.create_revision)
    }

    fn is_queued(&self, leader: &election::LeaderKey) -> bool {
        self.store.get(&leader.key).map_or(0, |kv| kv.create_revision) == leader.rev
    }

    fn enqueue(&mut self, name: &[u8], lease: i64, value: Bytes, has_returned: bool) -> Predicted<KeyValue> {
        let key = waiter_key(name, lease);
        ensure(!has_returned || self.owner(name).is_none_or(|owner| owner.key == key), BLOCKED)?;
        if self.store.get(&key).is_none_or(|kv| kv.value != value) {
            self.set(key.clone(), value, lease)?;
        }
        Ok(self.store.get(&key).expect("the key was just written").clone())
    }

    fn set(&mut self, key: Bytes, value: Bytes, lease: i64) -> Predicted<()> {
        self.execute(&Request::Put(pb::PutRequest { key, value, lease, ..Default::default() }), None).map(drop)
    }

    fn remove(&mut self, key: Bytes) -> Predicted<()> {
        self.execute(&Request::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }), None).map(drop)
    }
}

//! Sends the history's [`Request`]s over gRPC, and classifies their errors.

use tonic::{ConnectError, Status};

use super::{Client, Error, RESPONSE_BYTES_MAX, is_definite};
use crate::history::op::{Failure, Member, Outcome, Reply, Request};
use crate::history::protobuf::text;
// The simulation sends the same requests without a connection.
pub use crate::history::protobuf::{at, delete_of, of_delete, of_put, of_range, of_txn, put_of, range_of, txn_of};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::lease_client::LeaseClient;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;

impl Client {
    /// Sends one request without retries and returns its outcome.
    pub async fn call(&self, request: &Request) -> Outcome {
        match self.within(self.answer(request)).await {
            Ok(out) => Outcome::Ok { out },
            Err(Error::Status(status)) => outcome_of_error(&status),
            Err(error) => {
                let code = if matches!(error, Error::Deadline(_)) { "deadline" } else { "connection" };
                Outcome::Info { err: Failure { code: code.into(), msg: error.to_string(), definite: false } }
            }
        }
    }

    async fn answer(&self, request: &Request) -> Result<Reply, Status> {
        let mut lease = LeaseClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        Ok(match request {
            Request::Range(range) => of_range(self.kv().range(range_of(range)).await?.into_inner()),
            Request::Put(put) => of_put(self.kv().put(put_of(put)).await?.into_inner()),
            Request::Delete(delete) => of_delete(self.kv().delete_range(delete_of(delete)).await?.into_inner()),
            Request::Txn(txn) => of_txn(self.kv().txn(txn_of(txn)).await?.into_inner()),
            Request::Compact(revision) => {
                let request = pb::CompactionRequest { revision: *revision, physical: false };
                at(self.kv().compact(request).await?.into_inner().header)
            }
            Request::Grant(id, ttl) => {
                let answer = lease.lease_grant(pb::LeaseGrantRequest { id: *id, ttl: *ttl }).await?.into_inner();
                Reply { ttl: answer.ttl, ..at(answer.header) }
            }
            Request::Revoke(id) => {
                at(lease.lease_revoke(pb::LeaseRevokeRequest { id: *id }).await?.into_inner().header)
            }
            Request::KeepAlive(id) => {
                let once = tokio_stream::iter([pb::LeaseKeepAliveRequest { id: *id }]);
                let mut responses = lease.lease_keep_alive(once).await?.into_inner();
                let answer = responses.message().await?.ok_or_else(|| Status::unavailable("the stream ended"))?;
                Reply { ttl: answer.ttl, ..at(answer.header) }
            }
            Request::TimeToLive(id) => {
                let request = pb::LeaseTimeToLiveRequest { id: *id, keys: true };
                let answer = lease.lease_time_to_live(request).await?.into_inner();
                let mut keys: Vec<String> = answer.keys.iter().map(|key| text(key)).collect();
                keys.sort();
                Reply { ttl: answer.ttl, granted: answer.granted_ttl, keys, ..at(answer.header) }
            }
            Request::Permit(prefix, rights) => at(self.permit(prefix, *rights).await?),
            Request::Status => {
                let answer = maintenance.status(pb::StatusRequest {}).await?.into_inner();
                let member = Member {
                    member: answer.header.as_ref().map_or(0, |header| header.member_id).to_string(),
                    leader: answer.leader.to_string(),
                    term: answer.raft_term,
                    applied: answer.raft_applied_index,
                    ..Member::default()
                };
                Reply { member: Some(Box::new(member)), ..at(answer.header) }
            }
            Request::HashKv(revision) => {
                let answer = maintenance.hash_kv(pb::HashKvRequest { revision: *revision }).await?.into_inner();
                let member = Member {
                    member: answer.header.as_ref().map_or(0, |header| header.member_id).to_string(),
                    hash: answer.hash,
                    hash_revision: answer.hash_revision,
                    compact_revision: answer.compact_revision,
                    ..Member::default()
                };
                Reply { member: Some(Box::new(member)), ..at(answer.header) }
            }
            Request::Hold(..) | Request::Api(_) => {
                return Err(Status::invalid_argument("a history record cannot be sent"));
            }
        })
    }
}

/// Classifies an error as a definite failure (`fail`) or as indeterminate (`info`).
pub fn outcome_of_error(status: &Status) -> Outcome {
    let code = format!("{:?}", status.code());
    let definite = is_unsent(status) || is_definite(status);
    let err = Failure { code, msg: status.message().into(), definite };
    if err.definite { Outcome::Fail { err } } else { Outcome::Info { err } }
}

/// Returns true if the connection or its handshake failed, so the request was never sent.
fn is_unsent(status: &Status) -> bool {
    let mut cause: Option<&dyn std::error::Error> = Some(status);
    while let Some(error) = cause {
        if error.is::<ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

//! A sequential model of etcd's API for the checker. It follows etcd 3.7's `etcdserver/apply`
//! package and shares no code with kelson. Clones share their data, so trying a request is cheap.

mod access;
mod auth;
mod kv;
mod validate;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use pb::alarm_request::AlarmAction;
use pb::request_op::Request as Op;

use super::errors;
use super::message::{Request, Response, leaves};
use crate::proto::etcdserverpb as pb;

/// The longest TTL that etcd grants.
pub const TTL_MAX_SECONDS: i64 = 9_000_000_000;

/// A password and its bcrypt hash in base64: the only hash that the workload sends.
pub const PREHASHED: (&str, &str) =
    ("prehashed", "JDJhJDA0JGFiY2RlZmdoaWprbG1ub3BxcnN0dXVSMHJWWG5NTVlLY2hlUnlHU1kzNkpoTmxIeUpYTXZT");

/// A value, or one of [`errors::ALL`].
pub type Predicted<T> = Result<T, &'static str>;

/// The replicated state of a cluster, except for its members. Leases never expire.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Model {
    /// Granted TTLs in seconds, by lease ID.
    pub leases: BTreeMap<i64, i64>,
    /// The member IDs with a NOSPACE alarm.
    pub alarms: BTreeSet<u64>,
    pub auth: Arc<auth::Auth>,
    pub store: kv::Store,
}

impl Model {
    /// Applies a request of `user` and predicts its outcome. An error changes nothing. Where the
    /// API leaves a choice, such as the order of ties, the prediction follows `seen`.
    pub fn apply(&mut self, user: &str, request: &Request, seen: Option<&Response>) -> Predicted<Response> {
        validate::request(request)?;
        self.authorize(user, request)?;
        let mut response = self.execute(request, seen)?;
        let is_exact = request.has_exact_revision();
        response.set_header(if is_exact { self.store.revision() } else { seen.map_or(0, Response::revision) });
        Ok(response)
    }

    fn execute(&mut self, request: &Request, seen: Option<&Response>) -> Predicted<Response> {
        macro_rules! seen {
            ($name:ident) => {
                if let Some(Response::$name(seen)) = seen { Some(seen) } else { None }
            };
        }
        ensure(self.alarms.is_empty() || !needs_space(request), errors::NO_SPACE)?;
        let store = &mut self.store;
        Ok(match request {
            Request::Range(range) => Response::Range(store.begin().range(range, seen!(Range))?),
            Request::RangeStream(range) => Response::RangeStream(store.begin().range(range, seen!(RangeStream))?),
            Request::Put(put) => Response::Put(store.write(|txn| txn.put(put, &self.leases))?),
            Request::DeleteRange(delete) => Response::DeleteRange(store.write(|txn| Ok(txn.delete(delete)))?),
            Request::Txn(request) => Response::Txn(store.write(|txn| txn.txn(request, &self.leases, seen!(Txn)))?),
            Request::Compact(compact) => {
                store.compact(compact.revision)?;
                Response::Compact(Default::default())
            }
            Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl }) => {
                ensure(*ttl <= TTL_MAX_SECONDS, errors::TTL_TOO_LARGE)?;
                ensure(!self.leases.contains_key(id), errors::LEASE_EXISTS)?;
                self.leases.insert(*id, *ttl);
                Response::LeaseGrant(pb::LeaseGrantResponse { id: *id, ttl: *ttl, ..Default::default() })
            }
            Request::LeaseRevoke(revoke) => {
                self.leases.remove(&revoke.id).ok_or(errors::LEASE_NOT_FOUND)?;
                let keys = store.attached(revoke.id);
                store.write(|txn| {
                    for key in keys {
                        txn.delete(&pb::DeleteRangeRequest { key, ..Default::default() });
                    }
                    Ok(Response::LeaseRevoke(Default::default()))
                })?
            }
            Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id }) => {
                let ttl = self.leases.get(id).copied().unwrap_or(0);
                Response::LeaseKeepAlive(pb::LeaseKeepAliveResponse { header: None, id: *id, ttl })
            }
            Request::LeaseTimeToLive(request) => {
                Response::LeaseTimeToLive(self.time_to_live(request, seen!(LeaseTimeToLive)))
            }
            Request::LeaseLeases(_) => {
                let leases = self.leases.keys().map(|&id| pb::LeaseStatus { id }).collect();
                Response::LeaseLeases(pb::LeaseLeasesResponse { header: None, leases })
            }
            Request::Alarm(alarm) => Response::Alarm(self.alarm(alarm)),
            // A member may still have the hash that it computed for a compaction at this revision.
            Request::HashKv(request)
                if seen!(HashKv).is_some_and(|seen| {
                    (seen.compact_revision + 1..=store.compacted).contains(&request.revision) && request.revision > 0
                }) =>
            {
                Response::HashKv(pb::HashKvResponse {
                    hash_revision: request.revision,
                    ..seen!(HashKv).copied().unwrap_or_default()
                })
            }
            // The checker compares hashes and member lists with earlier ones.
            Request::HashKv(request) => Response::HashKv(pb::HashKvResponse {
                header: None,
                hash: seen!(HashKv).map_or(0, |seen| seen.hash),
                compact_revision: store.compacted,
                hash_revision: store.resolve(request.revision)?,
            }),
            Request::MemberList(_) => Response::MemberList(seen!(MemberList).cloned().unwrap_or_default()),
            Request::WatchCreate(create) => {
                ensure(!is_inverted(&create.key, &create.range_end), errors::WATCH_EMPTY)?;
                Response::WatchCreate(pb::WatchResponse {
                    created: true,
                    watch_id: create.watch_id,
                    ..Default::default()
                })
            }
            Request::WatchEvents(create) => {
                Response::WatchEvents(store.events(create, seen.map_or(i64::MAX, Response::revision)))
            }
            Request::WatchCancel(cancel) => Response::WatchCancel(pb::WatchResponse {
                canceled: true,
                watch_id: cancel.watch_id,
                ..Default::default()
            }),
            _ if request.changes_auth() => {
                Arc::make_mut(&mut self.auth).change(request)?;
                request.decode_response(&[]).expect("an empty message is valid")
            }
            _ => self.auth.read(request, seen)?,
        })
    }

    fn time_to_live(
        &self,
        request: &pb::LeaseTimeToLiveRequest,
        seen: Option<&pb::LeaseTimeToLiveResponse>,
    ) -> pb::LeaseTimeToLiveResponse {
        let missing = pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
        let Some(&granted_ttl) = self.leases.get(&request.id) else { return missing };
        // No run lasts half a TTL, and a new leader adds an election timeout.
        let ttl = seen.map_or(granted_ttl, |seen| seen.ttl.clamp(granted_ttl / 2, granted_ttl + 60));
        let keys = if request.keys { self.store.attached(request.id) } else { Vec::new() };
        pb::LeaseTimeToLiveResponse { ttl, granted_ttl, keys, ..missing }
    }

    fn alarm(&mut self, request: &pb::AlarmRequest) -> pb::AlarmResponse {
        let id = request.member_id;
        let ids = match (request.action(), request.alarm()) {
            (AlarmAction::Get, pb::AlarmType::None | pb::AlarmType::Nospace) => self.alarms.iter().copied().collect(),
            (AlarmAction::Activate, pb::AlarmType::Nospace) => {
                self.alarms.insert(id);
                vec![id]
            }
            (AlarmAction::Deactivate, pb::AlarmType::Nospace) => self.alarms.take(&id).into_iter().collect(),
            _ => Vec::new(),
        };
        let alarm = pb::AlarmType::Nospace.into();
        pb::AlarmResponse {
            header: None,
            alarms: ids.into_iter().map(|member_id| pb::AlarmMember { member_id, alarm }).collect(),
        }
    }
}

/// Returns true if a NOSPACE alarm rejects the request.
pub fn needs_space(request: &Request) -> bool {
    match request {
        Request::Txn(txn) => leaves(txn).iter().any(|op| matches!(op, Op::RequestPut(_))),
        _ => matches!(request, Request::Put(_) | Request::LeaseGrant(_)),
    }
}

fn ensure(condition: bool, error: &'static str) -> Predicted<()> {
    if condition { Ok(()) } else { Err(error) }
}

/// Returns true if a request's range, given as `start` and `end`, contains `key`.
fn contains(start: &[u8], end: &[u8], key: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => key >= start,
        _ => key >= start && key < end,
    }
}

/// Returns true if a range ends at or before its start.
pub fn is_inverted(start: &[u8], end: &[u8]) -> bool {
    !contains(start, end, start)
}

/// Returns a watch's start key, which may be given as empty.
fn watch_key(create: &pb::WatchCreateRequest) -> Bytes {
    if create.key.is_empty() { Bytes::from_static(b"\0") } else { create.key.clone() }
}

//! The harness's sequential model of etcd's API. It follows etcd 3.7's `etcdserver/apply` package
//! and shares no code with kelson. Clones share their data, so trying a request is cheap.
//!
//! The `api` checker uses the whole [`Model`]. The other checkers use only its [`Store`].

mod access;
mod auth;
mod concurrency;
mod kv;
mod txn;
mod validate;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use pb::alarm_request::AlarmAction;
use pb::request_op::Request as Op;

pub use self::concurrency::waiter_key;
pub use self::kv::Store;
pub use self::validate::{REQUEST_BYTES_MAX, TXN_OPS_MAX};
use super::errors;
use super::message::{Request, Response, leaves};
use crate::proto::etcdserverpb as pb;

/// The longest TTL that etcd grants.
pub const TTL_MAX_SECONDS: i64 = 9_000_000_000;

/// A password and its bcrypt hash in base64: the only hash that the workload sends.
pub const PREHASHED: (&str, &str) =
    ("prehashed", "JDJhJDA0JGFiY2RlZmdoaWprbG1ub3BxcnN0dXVSMHJWWG5NTVlLY2hlUnlHU1kzNkpoTmxIeUpYTXZT");

/// A server may raise a shorter TTL, depending on its election timeout.
const TTL_EXACT_SECONDS_MIN: i64 = 30;

/// The user of a request whose token the server must have invalidated.
pub const REVOKED: &str = "(revoked token)";

/// A value, or one of [`errors::ALL`].
pub type Predicted<T> = Result<T, &'static str>;

/// The replicated state of a cluster, except for its members. It has no clock: the driver
/// records an expiry as an indeterminate revocation.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Model {
    /// Granted TTLs in seconds, by lease ID.
    pub leases: BTreeMap<i64, i64>,
    /// The TTLs of leases whose server-chosen IDs no response has shown yet.
    unnamed_leases: Vec<i64>,
    /// The active alarms, each with its member ID.
    pub alarms: BTreeSet<(pb::AlarmType, u64)>,
    /// The IDs that the newest watch stream has used. The driver reuses none after canceling it.
    watch_ids: BTreeSet<i64>,
    pub auth: Arc<auth::Auth>,
    pub store: Store,
}

impl Model {
    /// Applies a request of `user` and predicts its outcome. An error changes nothing. Where the
    /// API leaves a choice, such as the order of ties, the prediction follows `seen`.
    pub fn apply(&mut self, user: &str, request: &Request, seen: Option<&Response>) -> Predicted<Response> {
        validate::request(request)?;
        self.authorize(user, request)?;
        self.check_alarms(request)?;
        let mut response = self.execute(request, seen)?;
        let is_exact = request.has_exact_revision();
        response.set_header(if is_exact { self.store.revision() } else { seen.map_or(0, Response::revision) });
        Ok(response)
    }

    /// Returns true if an active alarm explains `error`. The API leaves open whether an alarm or a
    /// missing permission is reported first.
    pub fn is_alarm_error(&self, request: &Request, error: &str) -> bool {
        validate::request(request).is_ok() && self.check_alarms(request) == Err(error)
    }

    pub fn has_alarm(&self, kind: pb::AlarmType) -> bool {
        self.alarms.iter().any(|(active, _)| *active == kind)
    }

    fn check_alarms(&self, request: &Request) -> Predicted<()> {
        let (is_replicated, needs_space) = match request {
            Request::Txn(txn) => (
                txn.success.iter().chain(&txn.failure).any(|op| !matches!(op.request, Some(Op::RequestRange(_)))),
                leaves(txn).iter().any(|op| matches!(op, Op::RequestPut(_))),
            ),
            Request::Put(_) | Request::LeaseGrant(_) => (true, true),
            Request::DeleteRange(_) | Request::Compact(_) | Request::LeaseRevoke(_) => (true, false),
            _ => return Ok(()),
        };
        ensure(!is_replicated || !self.has_alarm(pb::AlarmType::Corrupt), errors::CORRUPT)?;
        ensure(!needs_space || !self.has_alarm(pb::AlarmType::Nospace), errors::NO_SPACE)
    }

    fn execute(&mut self, request: &Request, seen: Option<&Response>) -> Predicted<Response> {
        macro_rules! seen {
            ($name:ident) => {
                if let Some(Response::$name(seen)) = seen { Some(seen) } else { None }
            };
        }
        let store = &mut self.store;
        let leases = &self.leases;
        Ok(match request {
            Request::Range(range) => Response::Range(store.begin(leases).range(range, seen!(Range))?),
            Request::RangeStream(range) => Response::RangeStream(store.begin(leases).range(range, seen!(RangeStream))?),
            Request::Put(put) => Response::Put(store.write(leases, |txn| txn.put(put))?),
            Request::DeleteRange(delete) => Response::DeleteRange(store.write(leases, |txn| Ok(txn.delete(delete)))?),
            Request::Txn(request) => Response::Txn(store.write(leases, |txn| txn.txn(request, seen!(Txn)))?),
            Request::Compact(compact) => {
                store.compact(compact.revision)?;
                Response::Compact(Default::default())
            }
            Request::LeaseGrant(grant) => Response::LeaseGrant(self.grant(grant, seen!(LeaseGrant))?),
            Request::LeaseRevoke(revoke) => {
                self.leases.remove(&revoke.id).ok_or(errors::LEASE_NOT_FOUND)?;
                let keys = store.attached(revoke.id);
                store.write(&self.leases, |txn| {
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
                for lease in seen!(LeaseLeases).iter().flat_map(|seen| &seen.leases) {
                    if !self.leases.contains_key(&lease.id) {
                        self.leases.extend(self.unnamed_leases.pop().map(|ttl| (lease.id, ttl)));
                    }
                }
                let unlisted = self.unnamed_leases.iter().map(|_| &0);
                let leases = self.leases.keys().chain(unlisted).map(|&id| pb::LeaseStatus { id }).collect();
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
                self.watch_ids.clear();
                Response::WatchCreate(self.add_watch(create)?)
            }
            Request::WatchAdd(create) => Response::WatchAdd(self.add_watch(create)?),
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
            _ if request.method().starts_with("Auth/") => self.auth.read(request, seen)?,
            _ => self.coordinate(request, seen.is_some())?,
        })
    }

    fn add_watch(&mut self, create: &pb::WatchCreateRequest) -> Predicted<pb::WatchResponse> {
        ensure(!is_inverted(&create.key, &create.range_end), errors::WATCH_EMPTY)?;
        let mut watch_id = create.watch_id;
        while !self.watch_ids.insert(watch_id) {
            ensure(create.watch_id == 0, errors::WATCH_DUPLICATE)?;
            watch_id += 1;
        }
        Ok(pb::WatchResponse { created: true, watch_id, ..Default::default() })
    }

    fn grant(
        &mut self,
        request: &pb::LeaseGrantRequest,
        seen: Option<&pb::LeaseGrantResponse>,
    ) -> Predicted<pb::LeaseGrantResponse> {
        let pb::LeaseGrantRequest { mut id, mut ttl } = *request;
        ensure(ttl <= TTL_MAX_SECONDS, errors::TTL_TOO_LARGE)?;
        if let Some(seen) = seen {
            id = if id == 0 { seen.id.max(1) } else { id };
            ttl = ttl.max(seen.ttl.min(TTL_EXACT_SECONDS_MIN));
        }
        ensure(!self.leases.contains_key(&id), errors::LEASE_EXISTS)?;
        if id == 0 {
            self.unnamed_leases.push(ttl);
        } else {
            self.leases.insert(id, ttl);
        }
        Ok(pb::LeaseGrantResponse { id, ttl, ..Default::default() })
    }

    fn time_to_live(
        &self,
        request: &pb::LeaseTimeToLiveRequest,
        seen: Option<&pb::LeaseTimeToLiveResponse>,
    ) -> pb::LeaseTimeToLiveResponse {
        let missing = pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
        let Some(&granted_ttl) = self.leases.get(&request.id) else { return missing };
        // No run lasts a tenth of a TTL, and a new leader adds an election timeout.
        let ttl = seen.map_or(granted_ttl, |seen| seen.ttl.clamp(granted_ttl / 10 * 9, granted_ttl + 60));
        let keys = if request.keys { self.store.attached(request.id) } else { Vec::new() };
        pb::LeaseTimeToLiveResponse { ttl, granted_ttl, keys, ..missing }
    }

    fn alarm(&mut self, request: &pb::AlarmRequest) -> pb::AlarmResponse {
        let (kind, any) = (request.alarm(), pb::AlarmType::None);
        let alarm = (kind, request.member_id);
        let listed = match request.action() {
            AlarmAction::Get => {
                self.alarms.iter().copied().filter(|(active, _)| [any, *active].contains(&kind)).collect()
            }
            AlarmAction::Activate if kind == any => Vec::new(),
            AlarmAction::Activate => {
                self.alarms.insert(alarm);
                vec![alarm]
            }
            AlarmAction::Deactivate => self.alarms.take(&alarm).into_iter().collect(),
        };
        let alarms = listed.into_iter().map(|(kind, member_id)| pb::AlarmMember { member_id, alarm: kind.into() });
        pb::AlarmResponse { header: None, alarms: alarms.collect() }
    }
}

fn ensure(condition: bool, error: &'static str) -> Predicted<()> {
    if condition { Ok(()) } else { Err(error) }
}

/// Returns true if a request's range, given as `start` and `end`, contains `key`.
pub fn contains(start: &[u8], end: &[u8], key: &[u8]) -> bool {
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

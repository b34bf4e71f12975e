//! Requests that lack one permission, or that have just enough, for the generator's stable user.

use std::collections::BTreeMap;

use super::{Op, Request, alone, comparing, condition, delete, pb, placements, put, range};
use crate::api::changes::{Action, Round};
use crate::api::generator::{STABLE_LEASE, STABLE_NAME};

/// Ranges within, at the edges of, across and outside the user's permissions.
const SPANS: [(&str, &str); 12] = [
    ("c", "d"),
    ("c", "f"),
    ("c", "\0"),
    ("Z", "b"),
    ("c", "x\0"),
    ("k/099", "k/100"),
    ("k/100", ""),
    ("k/049", "k/051"),
    ("x", ""),
    ("x", "y"),
    ("xx", ""),
    ("zz", "\0"),
];

/// Returns the requests with their users. They need auth to be enabled.
pub fn access() -> Vec<(String, Request)> {
    let compare = |key: &'static str, end: &'static str| {
        let compare = pb::Compare { key: key.into(), range_end: end.into(), ..Default::default() };
        comparing(vec![condition(false), compare])
    };
    // The user may only read "x", and only write "zz".
    let denied = [
        Op::RequestRange(range("zz", "")),
        Op::RequestRange(range("c", "f")),
        Op::RequestPut(put("x", 0)),
        Op::RequestPut(put("c", STABLE_LEASE)),
        Op::RequestPut(pb::PutRequest { prev_kv: true, ..put("zz", 0) }),
        Op::RequestDeleteRange(delete("x", "")),
        Op::RequestDeleteRange(delete("c", "f")),
        Op::RequestDeleteRange(pb::DeleteRangeRequest { prev_kv: true, ..delete("zz", "") }),
        compare("zz", ""),
    ];
    let mut requests: Vec<_> = denied.chunks(1).flat_map(placements).collect();
    for (key, end) in SPANS {
        requests.extend([
            Request::Range(range(key, end)),
            Request::Range(pb::RangeRequest { serializable: true, count_only: true, ..range(key, end) }),
            Request::RangeStream(range(key, end)),
            alone(compare(key, end)),
            Request::WatchCreate(pb::WatchCreateRequest {
                key: key.into(),
                range_end: end.into(),
                ..Default::default()
            }),
            Request::DeleteRange(delete(key, end)),
        ]);
    }
    let methods = each_method();
    let limited = requests.into_iter().chain(methods.clone()).map(|request| (STABLE_NAME.to_owned(), request));
    limited.chain(methods.into_iter().map(|request| (String::new(), request))).collect()
}

/// Returns a request of each method that needs a permission.
fn each_method() -> Vec<Request> {
    let id = STABLE_LEASE;
    let steps = Round::all().into_iter().flat_map(|round| round.steps);
    let writes = steps.filter_map(|(_, action)| if let Action::Write(request) = action { Some(request) } else { None });
    let others = [
        Request::Compact(pb::CompactionRequest { revision: 1, physical: false }),
        Request::HashKv(Default::default()),
        Request::LeaseRevoke(pb::LeaseRevokeRequest { id }),
        Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id }),
        Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys: true }),
        Request::LeaseLeases(Default::default()),
        Request::UserList(Default::default()),
        Request::RoleList(Default::default()),
        Request::UserGet(pb::AuthUserGetRequest { name: "root".into() }),
        Request::RoleGet(pb::AuthRoleGetRequest { role: "root".into() }),
    ];
    let by_method: BTreeMap<_, _> = writes.chain(others).map(|request| (request.method(), request)).collect();
    by_method.into_values().collect()
}

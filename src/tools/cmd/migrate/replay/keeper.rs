//! Keeps the leases of a target without replica mode from expiring. An expiry would take a revision
//! that belongs to another change. The keeper needs no source, and the follower revokes the leases
//! that have ended there.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{try_join, try_join_all};
use futures_util::stream;
use kelson_base::clock::Clock;
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::task::{self, Task};

use crate::args::print_stderr;
use crate::cmd::migrate::cluster::Cluster;
use crate::cmd::migrate::connection::{Connection, LEASE_CALLS_MAX, within};
use crate::cmd::migrate::error::{Error, Result};
use crate::cmd::migrate::follower::{REPORT_INTERVAL, Schedule};

/// Interval between looks for leases that are due. It is well below etcd's minimum TTL.
const INTERVAL: Duration = Duration::from_millis(400);
/// Delay before reconnecting. It is short, because the leases count down meanwhile.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// A lease is renewed after 1/N of its TTL, which leaves the rest for a restart of this process.
const TTL_DIVISOR: u32 = 10;
/// Time after which the keeper gives up on a silent member and tries the others.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Fewer renewals are not worth a stream of their own.
const STREAM_LEASES_MIN: usize = 16;

/// Renews all leases of a cluster until it is dropped.
pub(crate) struct Keeper {
    _task: Task<!>,
}

impl Keeper {
    /// Starts renewing.
    pub(crate) fn start(cluster: Cluster) -> Self {
        Self { _task: task::spawn(run(cluster)).abort_on_drop() }
    }
}

async fn run(cluster: Cluster) -> ! {
    let mut warnings = Schedule::every(REPORT_INTERVAL);
    // A single failure is normal: a lockout or an election ends the connection.
    let mut has_failed = false;
    loop {
        let Err(error) = renew_when_due(&cluster, &mut has_failed).await;
        if std::mem::replace(&mut has_failed, true) && warnings.take_due() {
            print_stderr(&format!("cannot renew the copy's leases: {error}; retrying"));
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

async fn renew_when_due(cluster: &Cluster, has_failed: &mut bool) -> Result<!> {
    let member = cluster.connect().await?;
    let term = member.status().await?.response.raft_term;
    let clock = Clock::system();
    let mut due_at = BTreeMap::new();
    loop {
        let now = clock.now();
        // A long list of leases takes time, so a small read shows if the member is silent.
        let probe = tokio::time::timeout(RESPONSE_TIMEOUT, try_join(member.revision(), member.status())).await;
        let (_, status) =
            probe.map_err(|_| Error::Unavailable(format!("{} is not responding", member.endpoint())))??;
        // The next connection prefers the new leader.
        if status.response.raft_term != term {
            return Err(Error::Unavailable(format!("{cluster} has had an election")));
        }
        let ids = member.leases().await?;
        due_at.retain(|id, due| *due > now && ids.contains(id));
        let due = ids.into_iter().filter(|id| !due_at.contains_key(id)).collect();
        for lease in renew(&member, due).await? {
            due_at.insert(lease.id, now + Duration::from_secs(lease.ttl.unsigned_abs()) / TTL_DIVISOR);
        }
        *has_failed = false;
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Gives every lease its full TTL. A lease that has already expired is revoked before the call
/// returns, so the call fails if a frozen cluster has such a lease.
pub(crate) async fn renew_all(member: &Connection) -> Result<()> {
    renew(member, member.leases().await?.into_iter().collect()).await.map(drop)
}

/// etcd serves the renewals of a stream one by one, and a follower calls the leader for each. Several
/// streams keep a round short if the leader is unreachable from here, or changes during the round.
async fn renew(member: &Connection, ids: Vec<i64>) -> Result<Vec<pb::LeaseKeepAliveResponse>> {
    let chunks = ids.chunks(ids.len().div_ceil(LEASE_CALLS_MAX).max(STREAM_LEASES_MIN));
    Ok(try_join_all(chunks.map(|ids| renew_on_one_stream(member, ids))).await?.concat())
}

async fn renew_on_one_stream(member: &Connection, ids: &[i64]) -> Result<Vec<pb::LeaseKeepAliveResponse>> {
    let count = ids.len();
    let mut renewed = Vec::with_capacity(count);
    let requests: Vec<_> = ids.iter().map(|&id| pb::LeaseKeepAliveRequest { id }).collect();
    let opened =
        within(RESPONSE_TIMEOUT, member.session.lease().lease_keep_alive(member.request(stream::iter(requests)))).await;
    let mut responses = opened.map_err(|status| member.failure(&status))?.into_inner();
    while renewed.len() < count {
        let response = within(RESPONSE_TIMEOUT, responses.message()).await.map_err(|status| member.failure(&status))?;
        let closed = || Error::Unavailable(format!("{} closed a keep-alive stream", member.endpoint()));
        renewed.push(response.ok_or_else(closed)?);
    }
    Ok(renewed)
}

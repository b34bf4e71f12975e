//! Overflow scenarios: extreme TTLs and terms. A member that persists such a value hits it again at
//! every start, so each scenario includes a restart.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::Finding;
use super::fixture::{Fixture, POLL_INTERVAL};
use crate::client::Client;
use crate::history::Action;
use crate::nemesis::impostor::FakePeer;
use crate::proto::kelson_peer::{AppendResponse, Ballot};
use crate::target::Template;

/// etcd's maximum lease TTL, in seconds.
const TTL_MAX: i64 = 9_000_000_000;
/// Time for which writes must keep succeeding, long enough for the lease and election timers to
/// tick.
const WRITE_DURATION: Duration = Duration::from_secs(3);

pub async fn endless_lease(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(template, log, false)?;
    let client = fixture.start_healthy().await?;
    let outcome = client.perform(&Action::Grant { id: 1, ttl: i64::MAX }).await;
    let client = match ensure_running(&mut fixture, client).await? {
        Ok(client) => client,
        Err(wrong) => return Ok(Finding::invalid(format!("{wrong}; the grant returned {outcome:?}"))),
    };
    Ok(match client.lease(1).await? {
        Some((ttl, _)) if ttl > TTL_MAX => Finding::invalid(format!("the lease has a TTL of {ttl}")),
        _ => Finding::valid(format!("the grant returned {outcome:?}")),
    })
}

pub async fn last_term(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut fixture = Fixture::new(template, log, false)?;
    let client = fixture.start_healthy().await?;
    let higher = Some(Ballot { term: u64::MAX - 1, member_id: 1, committed: true });
    let learner = FakePeer::start(&AppendResponse { higher, ..AppendResponse::default() }).await?;
    // A member that crashes on the learner's response may never respond to this request.
    let added = client.add_member(&format!("http://{}", learner.address), true).await;
    let outcome = ensure_running(&mut fixture, client).await?;
    let how = format!("learner responses with the extreme term: {}", learner.answers());
    Ok(match outcome {
        _ if learner.answers() == 0 => {
            Finding::inconclusive(format!("the leader never contacted the learner: {added:x?}"))
        }
        Err(wrong) => Finding::invalid(format!("{how}; {wrong}")),
        Ok(client) => match client.member_status().await?.term {
            term if term > u64::MAX / 2 => Finding::invalid(format!("{how}; the term is {term}")),
            term => Finding::valid(format!("{how}; the term is {term}")),
        },
    })
}

/// Writes for a while, kills and restarts the member, and writes again. The inner error describes a
/// server failure.
async fn ensure_running(fixture: &mut Fixture, client: Client) -> anyhow::Result<Result<Client, String>> {
    if !writes(fixture, &client).await {
        return Ok(Err(format!("a put failed: {}", fixture.last_log_lines())));
    }
    fixture.kill()?;
    Ok(match fixture.start().await? {
        Ok(client) if writes(fixture, &client).await => Ok(client),
        _ => Err(format!("the server accepts no writes after a restart: {}", fixture.last_log_lines())),
    })
}

async fn writes(fixture: &mut Fixture, client: &Client) -> bool {
    let started = Instant::now();
    while started.elapsed() < WRITE_DURATION {
        if !fixture.put(client, 200).await {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

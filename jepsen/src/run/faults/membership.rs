//! Membership scenarios. One adds and removes members within a second, because member IDs are
//! partly derived from the time. The other stops a member that is waiting for its peers.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::Finding;
use super::fixture::Fixture;
use crate::client::Client;
use crate::target::{Launch, Template};

/// Number of member pairs to add. Several are needed, because a pair may straddle a clock tick.
const PAIRS: u32 = 5;
/// Time for which the member waits for its peers before it gets SIGTERM.
const PEER_WAIT: Duration = Duration::from_secs(3);
/// Time limit to exit after SIGTERM, allowing for a busy host.
const EXIT_TIMEOUT: Duration = Duration::from_secs(8);

pub async fn added_at_once(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let mut template = template.clone();
    template.arguments.push("--max-learners=2".into());
    let mut fixture = Fixture::new(&template, log, false)?;
    let client = fixture.start_healthy().await?;
    let mut gone: BTreeSet<u64> = BTreeSet::new();
    for pair in 0..PAIRS {
        // The learners are never started. They do not vote, so the member keeps its quorum.
        let url = |one: u32| format!("http://127.0.0.1:{}", 1 + 2 * pair + one);
        let ids = match (client.add_member(&url(0), true).await, client.add_member(&url(1), true).await) {
            (Ok(first), Ok(second)) => [first, second],
            (first, second) => return Ok(Finding::invalid(format!("adding a member failed: {first:x?}, {second:x?}"))),
        };
        if ids[0] == ids[1] || ids.iter().any(|id| gone.contains(id)) {
            return Ok(Finding::invalid(format!("duplicate or reused member IDs {ids:x?}; removed IDs: {gone:x?}")));
        }
        gone.extend(remove(&client, &ids).await?);
        // Rejecting the URL until the next second is also correct.
        if let Ok(again) = client.add_member(&url(0), true).await {
            if gone.contains(&again) {
                return Ok(Finding::invalid(format!("a new member reuses the ID {again:x} of a removed member")));
            }
            gone.extend(remove(&client, &[again]).await?);
        }
    }
    Ok(Finding::valid(format!("{} members, each with a unique ID", gone.len())))
}

async fn remove(client: &Client, ids: &[u64]) -> anyhow::Result<Vec<u64>> {
    for id in ids {
        client.remove_member(*id).await?;
    }
    Ok(ids.to_vec())
}

/// Names and ports of members that never start. Nothing listens on these ports.
pub const MISSING: [(&str, u16); 2] = [("bertha", 1), ("conrad", 3)];

/// Returns the launch options for the only running member of a three-member cluster.
pub fn one_of_three(template: &Template) -> Launch {
    let alone = template.single_member();
    let others = MISSING.map(|(name, port)| format!("{name}=http://127.0.0.1:{port}")).join(",");
    Launch { initial_cluster: format!("{},{others}", alone.initial_cluster), ..alone }
}

pub async fn stopped_alone(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let dir = tempfile::Builder::new().prefix("jepsen-").tempdir()?;
    let mut server = template.start_as(&one_of_three(template), &dir.path().join("data"), &log)?;
    tokio::time::sleep(PEER_WAIT).await;
    if let Some(status) = server.ended()? {
        return Ok(Finding::invalid(format!(
            "the server exited instead of waiting for its peers ({status}): {}",
            server.log_tail()
        )));
    }
    server.terminate()?;
    let told = Instant::now();
    Ok(match server.wait_exit(EXIT_TIMEOUT).await? {
        Some(status) => Finding::valid(format!("{status} after {} ms", told.elapsed().as_millis())),
        None => Finding::invalid(format!("the server is still running {EXIT_TIMEOUT:?} after SIGTERM")),
    })
}

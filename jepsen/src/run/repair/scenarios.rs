//! One round of each scenario of `jepsen repair`. A round begins and ends with three voters.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::fixture::{Fixture, POLL_INTERVAL, require};
use crate::cluster::Goal;

/// Duration of a partition or of a member's downtime. Long enough for an election.
const OUTAGE: Duration = Duration::from_secs(4);
/// Time for which two wiped members are watched, first without the third member and then with it.
const NO_QUORUM_TIME: Duration = Duration::from_secs(10);
/// Range of fsync latencies when all disks are slow, in milliseconds.
const SLOW_SYNC_MS: (u64, u64) = (100, 300);
/// Each slow disk gets a new latency this often.
const SLOW_SYNC_INTERVAL: Duration = Duration::from_secs(2);
/// Slow disks may cause one leader change per period.
const LEADER_CHANGE_PERIOD: Duration = Duration::from_secs(300);

/// The steps of a repair that are visible from outside.
#[derive(Clone, Copy, Debug)]
enum Step {
    Started,
    Admitted,
    CaughtUp,
    Promoted,
}

#[derive(Clone, Copy, Debug)]
enum Interruption {
    IsolateLeader,
    IsolateJoiner,
    KillLeader,
}

const STEPS: [Step; 4] = [Step::Started, Step::Admitted, Step::CaughtUp, Step::Promoted];
const INTERRUPTIONS: [Interruption; 3] =
    [Interruption::IsolateLeader, Interruption::IsolateJoiner, Interruption::KillLeader];
/// This many rounds of [`interrupted`] cover every combination, because the lengths are coprime.
pub const COMBINATIONS: usize = STEPS.len() * INTERRUPTIONS.len();

pub async fn wipe(fixture: &mut Fixture) -> anyhow::Result<()> {
    let member = fixture.rng.below(3) as u32;
    let old = fixture.id(member).await?;
    let started = Instant::now();
    fixture.cluster.wipe(member)?;
    fixture.cluster.start(member)?;
    fixture.rejoin(member, old).await?;
    fixture.measure(&format!("m{member} wiped: three voters"), started);
    Ok(())
}

/// The replaced member returns with its data and is the spare of the next round.
pub async fn spare(fixture: &mut Fixture, round: usize) -> anyhow::Result<()> {
    if round == 0 {
        fixture.reach(Goal::SpareAdded).await?;
        fixture.cluster.start(fixture.cluster.spare())?;
        fixture.reach(Goal::CaughtUp(fixture.cluster.spare())).await?;
    }
    let voters = fixture.voters().await?;
    let member = *fixture.rng.pick(&voters);
    let started = Instant::now();
    fixture.cluster.kill(member)?;
    fixture.reach(Goal::Replaced(member)).await?;
    fixture.measure(&format!("m{member} killed: the spare votes"), started);
    fixture.cluster.start(member)?;
    fixture.reach(Goal::CaughtUp(member)).await?;
    sleep(OUTAGE).await;
    require(!fixture.voters().await?.contains(&member), format!("m{member} returned as a voter, not as the spare"))
}

/// Two members start with empty disks. One later gets its disk back, which restores the quorum.
pub async fn wipe_two(fixture: &mut Fixture, round: usize) -> anyhow::Result<()> {
    let survivor = fixture.rng.below(3) as u32;
    let (wiped, detached) = ((survivor + 1) % 3, (survivor + 2) % 3);
    let old = fixture.id(wiped).await?;
    let cluster = &fixture.cluster;
    if round.is_multiple_of(2) {
        cluster.kill(survivor)?;
    } else {
        fixture.isolate(survivor)?;
    }
    cluster.wipe(wiped)?;
    cluster.swap_disk(detached)?;
    cluster.wipe(detached)?;
    cluster.start(wiped)?;
    cluster.start(detached)?;
    require_waiting(fixture, [wiped, detached]).await?;
    cluster.traffic().cut(&[])?;
    cluster.start(survivor)?;
    require_waiting(fixture, [wiped, detached]).await?;
    cluster.swap_disk(detached)?;
    cluster.start(detached)?;
    let started = Instant::now();
    fixture.rejoin(wiped, old).await?;
    fixture.measure("no second cluster; one disk returned: three voters", started);
    Ok(())
}

async fn require_waiting(fixture: &Fixture, members: [u32; 2]) -> anyhow::Result<()> {
    let started = Instant::now();
    while started.elapsed() < NO_QUORUM_TIME {
        for member in members {
            let is_serving = fixture.cluster.answers(member).await;
            require(!is_serving, format!("second cluster: m{member} serves reads although two of three are wiped"))?;
        }
    }
    Ok(())
}

pub async fn interrupted(fixture: &mut Fixture, round: usize) -> anyhow::Result<()> {
    let (step, interruption) = (STEPS[round % STEPS.len()], INTERRUPTIONS[round % INTERRUPTIONS.len()]);
    let (leader, _) = fixture.leader().await?;
    let member = (leader + 1 + fixture.rng.below(2) as u32) % 3;
    let old = fixture.id(member).await?;
    fixture.cluster.wipe(member)?;
    fixture.cluster.start(member)?;
    match step {
        Step::Started => sleep(POLL_INTERVAL * fixture.rng.below(3) as u32).await,
        Step::Admitted => fixture.reach(Goal::NewId(member, old)).await?,
        Step::CaughtUp => fixture.reach(Goal::CaughtUp(member)).await?,
        Step::Promoted => fixture.rejoin(member, old).await?,
    }
    match interruption {
        Interruption::IsolateLeader => fixture.isolate(leader)?,
        Interruption::IsolateJoiner => fixture.isolate(member)?,
        Interruption::KillLeader => _ = fixture.cluster.kill(leader)?,
    }
    sleep(OUTAGE).await;
    fixture.cluster.traffic().cut(&[])?;
    fixture.cluster.start(leader)?;
    let started = Instant::now();
    fixture.rejoin(member, old).await?;
    fixture.measure(&format!("{interruption:?} at step {step:?}, then healed: three voters"), started);
    Ok(())
}

pub async fn priority(fixture: &mut Fixture) -> anyhow::Result<()> {
    const PREFERRED: u32 = 0;
    fixture.cluster.kill(PREFERRED)?;
    sleep(OUTAGE).await;
    fixture.leader().await?;
    fixture.cluster.restart_with_priority(PREFERRED, Some(10))?;
    fixture.reach(Goal::CaughtUp(PREFERRED)).await?;
    let started = Instant::now();
    fixture.reach(Goal::Leads(PREFERRED)).await?;
    fixture.measure("the preferred member caught up: it leads", started);
    let failed = fixture.writer.failures_since(started).await;
    require(failed.is_empty(), format!("puts failed on members {failed:?} during the leadership transfer"))
}

pub async fn slow_disks(fixture: &mut Fixture, time: Duration) -> anyhow::Result<()> {
    let (mut leader, mut changes) = (fixture.leader().await?, 0);
    let started = Instant::now();
    while started.elapsed() < time {
        for member in 0..3 {
            let latency = Duration::from_millis(fixture.rng.between(SLOW_SYNC_MS.0, SLOW_SYNC_MS.1));
            fixture.cluster.disk(member, |fs| fs.faults(|faults| faults.slow_sync = Some(latency)));
        }
        sleep(SLOW_SYNC_INTERVAL).await;
        let current = fixture.leader().await?;
        changes += u64::from(current != leader);
        leader = current;
    }
    println!("  leader changes in {time:?} with fsyncs of {} to {} ms: {changes}", SLOW_SYNC_MS.0, SLOW_SYNC_MS.1);
    let allowed = time.as_secs().div_ceil(LEADER_CHANGE_PERIOD.as_secs());
    require(changes <= allowed, format!("{changes} leader changes in {time:?}; the limit is {allowed}"))
}

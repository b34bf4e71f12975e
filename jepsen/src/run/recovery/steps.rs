//! Carries out the steps of a recovery run.

use std::time::{Duration, Instant};

use anyhow::Context;

use super::fixture::Fixture;
use super::plans::{Source, Step};
use crate::check::recovery::{RESTORE, WIPE};
use crate::target::ServerFailed;

const SNAPSHOT_FILE: &str = "snapshot.db";
/// A member that has logged its start, and for this long neither serves nor exits, counts as waiting.
const OBSERVATION_TIME: Duration = Duration::from_secs(20);
/// Number of times that a member is started if it refuses, as by a supervisor.
const START_ATTEMPTS: u32 = 2;
/// Number of kills while the members carry out `--restore-from`.
const KILLS: u32 = 10;
/// Upper bound of the delay before a start, and of the wait for a log line before a kill.
const DELAY_MS_MAX: u64 = 1500;
/// Upper bound of the number of log writes after which a member is killed.
const LOG_WRITES_MAX: u64 = 8;

/// Carries out one step. If members serve afterwards, the clients then write and watch.
pub async fn perform(fixture: &mut Fixture, step: Step) -> anyhow::Result<()> {
    let (members, survivor) = (fixture.members(), fixture.survivor);
    match step {
        Step::Save => {
            let member = fixture.serving[0];
            fixture.point = fixture.revision(member).await?;
            let client = &fixture.connections[member as usize].client;
            let snapshot = fixture.wait_for("a snapshot", async || client.snapshot().await.ok()).await?;
            std::fs::write(fixture.temporary(SNAPSHOT_FILE), snapshot)?;
        }
        Step::StopBackups => {
            members.iter().for_each(|member| fixture.cluster.set_flags(*member, Vec::<String>::new()));
            fixture.is_backing_up = false;
            restart(fixture)?;
        }
        Step::Lag => {
            fixture.point = fixture.revision(survivor).await?;
            // A member's WAL can be behind its reads, and records a commit only with later entries.
            fixture.exercise().await?;
            fixture.kill(survivor)?;
        }
        Step::LoseAll => lose(fixture, |_| true)?,
        Step::LoseOthers => lose(fixture, |member| member != survivor)?,
        Step::LoseOne => lose(fixture, |member| member == (survivor + 1) % members.len() as u32)?,
        Step::Wipe(member) => wipe(fixture, &[member]).await?,
        Step::WipeAll => wipe(fixture, &members).await?,
        Step::Restart => restart(fixture)?,
        Step::StaleSetting(source) => {
            give_setting(fixture, source).await?;
            attempt_start(fixture, &members).await?;
        }
        Step::RestoreCommand(source, size) => {
            restore(fixture, async |fixture| run_restore(fixture, source, (0..size).collect()).await).await?;
        }
        Step::Recover => restore(fixture, run_recover).await?,
        Step::ForceNewCluster => {
            restore(fixture, async |fixture| start_survivor(fixture, "--force-new-cluster")).await?;
        }
        Step::RestoreWhenEmpty => {
            restore(fixture, async |fixture| start_survivor(fixture, "--restore-when-empty")).await?;
        }
        Step::RestoreSetting(source) => {
            restore(fixture, async |fixture| {
                give_setting(fixture, source).await?;
                start_with_kills(fixture).await
            })
            .await?;
        }
    }
    if fixture.serving.is_empty() { Ok(()) } else { fixture.exercise().await }
}

fn restart(fixture: &mut Fixture) -> anyhow::Result<()> {
    let members = fixture.serving.clone();
    fixture.kill_all()?;
    fixture.start(members)
}

fn lose(fixture: &mut Fixture, is_lost: impl Fn(u32) -> bool) -> anyhow::Result<()> {
    fixture.kill_all()?;
    let mut lost = fixture.members().into_iter().filter(|member| is_lost(*member));
    Ok(lost.try_for_each(|member| fixture.cluster.erase(member))?)
}

async fn wipe(fixture: &mut Fixture, members: &[u32]) -> anyhow::Result<()> {
    let window = fixture.windows.open(WIPE, members);
    for &member in members {
        fixture.kill(member)?;
        fixture.cluster.erase(member)?;
    }
    let outcomes = attempt_start(fixture, members).await?;
    fixture.windows.close(window, outcomes);
    Ok(())
}

/// Starts members that may exit, wait or serve, and kills them afterwards. The checker judges what they
/// serve. Returns a description of the outcomes.
async fn attempt_start(fixture: &mut Fixture, members: &[u32]) -> anyhow::Result<String> {
    members.iter().for_each(|member| fixture.cluster.may_exit(*member, true));
    let mut outcomes = Vec::new();
    for _ in 0..START_ATTEMPTS {
        members.iter().try_for_each(|member| fixture.cluster.start(*member))?;
        outcomes = observe(fixture, members).await?;
        if members.iter().all(|member| fixture.cluster.pid(*member).is_some()) {
            break;
        }
    }
    for &member in members {
        fixture.kill(member)?;
        fixture.cluster.may_exit(member, false);
    }
    outcomes.iter().for_each(|outcome| println!("    {outcome}"));
    Ok(outcomes.join("; "))
}

/// Waits until each member has exited, serves or counts as waiting, and describes these outcomes.
async fn observe(fixture: &Fixture, members: &[u32]) -> anyhow::Result<Vec<String>> {
    for &member in members {
        fixture.wait_for("a log line", async || (!fixture.cluster.tail(member).is_empty()).then_some(())).await?;
    }
    let started = Instant::now();
    let mut outcomes = Vec::new();
    for &member in members {
        let connection = &fixture.connections[member as usize];
        let outcome = async || {
            if fixture.cluster.has_exited(member) {
                Some("refuses to start")
            } else if connection.list().await.is_some() && connection.put().await.is_some() {
                Some("serves")
            } else {
                (started.elapsed() > OBSERVATION_TIME).then_some("waits")
            }
        };
        let outcome = fixture.wait_for("the outcome of a start", outcome).await?;
        let log = fixture.cluster.tail(member);
        if fixture.cluster.take_exit_status(member).is_some() {
            // An exit with an external cause, such as a port in use, is no refusal.
            let error = ServerFailed::from_log(format!("member {member} could not start: {log}"), &log);
            error.downcast::<ServerFailed>()?;
        }
        outcomes.push(format!("member {member} {outcome}: {}", log.lines().last().unwrap_or_default()));
    }
    Ok(outcomes)
}

/// Records a restore as a fault window, which ends when the members serve. `begin` describes its work.
async fn restore(
    fixture: &mut Fixture,
    begin: impl AsyncFnOnce(&mut Fixture) -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    let window = fixture.windows.open(RESTORE, &fixture.members());
    let work = begin(fixture).await?;
    fixture.await_serving().await?;
    let (point, revision) = (fixture.point, fixture.revision(fixture.serving[0]).await?);
    let evidence = format!("{work}; from revision {point} to {revision}");
    println!("    {evidence}");
    fixture.windows.close_with(window, evidence, point.unsigned_abs());
    Ok(())
}

fn start_survivor(fixture: &mut Fixture, flag: &str) -> anyhow::Result<String> {
    fixture.configure(vec![flag.into()]);
    fixture.start(vec![fixture.survivor])?;
    Ok(format!("started member {} with {flag}", fixture.survivor))
}

/// Returns the path of a source that is stored, and the revision that selects a state in it.
fn locate(fixture: &Fixture, source: Source) -> anyhow::Result<(String, Option<i64>)> {
    Ok(match source {
        Source::Snapshot | Source::LiveServer => (fixture.temporary(SNAPSHOT_FILE).display().to_string(), None),
        Source::Backups => (fixture.backups(), None),
        Source::BackupsAtPoint => (fixture.backups(), Some(fixture.point)),
        Source::FirstTimeline => {
            let names = std::fs::read_dir(fixture.backups())?.map(|entry| Ok(entry?.file_name().display().to_string()));
            let names = names.collect::<std::io::Result<Vec<_>>>()?;
            // A timeline's name is a cluster ID and a time.
            let oldest = names.iter().filter_map(|name| Some((name.split_once('-')?.1, name))).min();
            let (_, name) = oldest.context("the backup location has no timeline")?;
            (format!("{}/{name}", fixture.backups()), Some(fixture.point))
        }
        Source::Survivor => ("survivor".into(), None),
    })
}

/// Creates the data directory of one member of a new cluster. `command` names the tool and its source.
async fn create_member(fixture: &Fixture, member: u32, members: &[u32], command: &[String]) -> anyhow::Result<()> {
    fixture.cluster.set_initial_cluster(member, members.to_vec());
    let initial_cluster = format!("--initial-cluster={}", fixture.cluster.initial_cluster(member));
    fixture.run(&[command, &fixture.cluster.directory_flags(member), &[initial_cluster]].concat()).await
}

async fn run_restore(fixture: &mut Fixture, source: Source, members: Vec<u32>) -> anyhow::Result<String> {
    let (path, revision) = locate(fixture, source)?;
    let mut command = match source {
        Source::Snapshot => vec!["snapshot".into(), "restore".into(), path],
        _ => vec!["restore".into(), format!("--from={path}")],
    };
    command.extend(revision.map(|revision| format!("--at={revision}")));
    for &member in &members {
        create_member(fixture, member, &members, &command).await?;
    }
    fixture.configure(Vec::new());
    fixture.start(members)?;
    Ok(format!("restored members {:?}", fixture.serving))
}

async fn run_recover(fixture: &mut Fixture) -> anyhow::Result<String> {
    let survivor = fixture.survivor;
    let old = fixture.cluster.swap_disk(survivor)?.display().to_string();
    fixture.run(&[vec!["recover".into(), old], fixture.cluster.directory_flags(survivor)].concat()).await?;
    fixture.cluster.set_initial_cluster(survivor, vec![survivor]);
    fixture.start(vec![survivor])?;
    Ok(format!("recovered member {survivor}"))
}

/// Gives every member the same `--restore-from` and the full `--initial-cluster`.
async fn give_setting(fixture: &mut Fixture, source: Source) -> anyhow::Result<()> {
    let (mut location, revision) = locate(fixture, source)?;
    if source == Source::LiveServer {
        let machine = fixture.plan.members;
        // This spelling keeps the snapshot's revision, as etcd does.
        let command = ["utl".into(), "snapshot".into(), "restore".into(), location];
        create_member(fixture, machine, &[machine], &command).await?;
        fixture.cluster.start(machine)?;
        fixture.wait_for("the source", async || fixture.cluster.answers(machine).await.then_some(())).await?;
        location = fixture.cluster.url(machine);
    }
    let mut flags = vec![format!("--restore-from={location}")];
    // A point that is spelt like an earlier one counts as left over.
    let zeros = if fixture.settings > 0 { "0" } else { "" };
    flags.extend(revision.map(|revision| format!("--restore-at={zeros}{revision}")));
    flags.extend((fixture.settings > 0).then(|| format!("--restore-id=again-{}", fixture.settings)));
    fixture.settings += 1;
    fixture.configure(flags);
    fixture.members().into_iter().for_each(|member| fixture.cluster.set_initial_cluster(member, fixture.members()));
    Ok(())
}

/// Starts all members in a random order, and then kills and restarts some. Each kill hits a member that
/// has just written to its log, so that it interrupts a step of the recovery at any speed of the host.
async fn start_with_kills(fixture: &mut Fixture) -> anyhow::Result<String> {
    let mut order = fixture.members();
    order.sort_by_cached_key(|_| fixture.rng.bits());
    for &member in &order {
        tokio::time::sleep(Duration::from_millis(fixture.rng.below(DELAY_MS_MAX))).await;
        fixture.cluster.start(member)?;
    }
    let mut killed = Vec::new();
    for _ in 0..KILLS {
        let mut member = *fixture.rng.pick(&order);
        let deadline = Instant::now() + Duration::from_millis(DELAY_MS_MAX);
        for _ in 0..fixture.rng.between(1, LOG_WRITES_MAX) {
            member = next_to_log(fixture, deadline).await?.unwrap_or(member);
        }
        fixture.kill(member)?;
        fixture.cluster.start(member)?;
        killed.push(member);
    }
    fixture.serving = fixture.members();
    Ok(format!("started members {order:?}, and killed {killed:?}"))
}

/// Returns the next member whose log grows, or `None` at `deadline`.
async fn next_to_log(fixture: &Fixture, deadline: Instant) -> std::io::Result<Option<u32>> {
    let length = |member| Ok(fixture.cluster.log(member).metadata()?.len());
    let before = fixture.members().into_iter().map(length).collect::<std::io::Result<Vec<_>>>()?;
    while Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(1)).await;
        for member in fixture.members() {
            if length(member)? > before[member as usize] {
                return Ok(Some(member));
            }
        }
    }
    Ok(None)
}
